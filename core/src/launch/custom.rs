//! `custom`: the job's program runs once, as the first rank, and starts the others itself.
//!
//! Environment variables give the `mpirun` or `mpiexec` of any MPI implementation the list of
//! hosts, and the command that reaches those hosts instead of `ssh`, as with the `mpi` launcher.

use super::mpi::settings;
use super::{Decides, Launcher, Starts, Wiring};
use yard_common::spec::run::Launch;

pub(super) const CUSTOM: Launcher = Launcher {
    launch: Launch::Custom,
    decides: Decides::FirstRank,
    needs: &[],
    program: None,
    wire: |spec, gang| {
        let wiring = Wiring { variables: settings(spec, gang), ..Wiring::new(Starts::FirstRank) };
        if gang.nodes.len() < 2 {
            // Without a hostfile, the program may start any number of ranks, as outside a job.
            return wiring;
        }
        wiring
            .set("OMPI_MCA_orte_default_hostfile", "${YARD_HOSTFILE}")
            .set("PRTE_MCA_prte_default_hostfile", "${YARD_HOSTFILE}")
            // The hostfile has one slot per node, and the program may start more processes.
            .set("OMPI_MCA_rmaps_base_oversubscribe", "1")
            .set("PRTE_MCA_rmaps_default_mapping_policy", ":oversubscribe")
            .set("HYDRA_LAUNCHER", "rsh")
            .set("HYDRA_LAUNCHER_EXEC", "${YARD_RSH}")
            .set("I_MPI_HYDRA_BOOTSTRAP", "rsh")
            .set("I_MPI_HYDRA_BOOTSTRAP_EXEC", "${YARD_RSH}")
    },
};
