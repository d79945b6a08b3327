//! `custom`: the job's program runs once, as the first rank, and starts the others itself.
//!
//! The program may call the `mpirun` or `mpiexec` of any MPI implementation. As with the `mpi`
//! launcher, environment variables give these commands the hostfile's path, and make them start
//! processes on other nodes with `$YARD_RSH` instead of `ssh`.
//!
//! The `steps` launcher is the same, except that the program can also ask the shims to start steps
//! (docs/adr/slurm.md).

use super::mpi::open_mpi_variables;
use super::{Launcher, LauncherSettings, StartMode, SuccessRule};
use yard_common::spec::run::Launch;

pub(super) const STEPS: Launcher = Launcher { launch: Launch::Steps, ..CUSTOM };

pub(super) const CUSTOM: Launcher = Launcher {
    launch: Launch::Custom,
    success_rule: SuccessRule::FirstRank,
    starter_program: None,
    build_settings: |spec, gang| {
        let settings = LauncherSettings {
            variables: open_mpi_variables(spec, gang),
            ..LauncherSettings::new(StartMode::FirstRank)
        };
        if gang.nodes.len() < 2 {
            // On one node, `mpirun` gets no hostfile, so that it can start any number of ranks, as
            // it can outside a job.
            return settings;
        }
        settings
            .with_variable("OMPI_MCA_orte_default_hostfile", "${YARD_HOSTFILE}")
            .with_variable("PRTE_MCA_prte_default_hostfile", "${YARD_HOSTFILE}")
            // The hostfile has one slot per node, and the program may start more processes.
            .with_variable("OMPI_MCA_rmaps_base_oversubscribe", "1")
            .with_variable("PRTE_MCA_rmaps_default_mapping_policy", ":oversubscribe")
            .with_variable("HYDRA_LAUNCHER", "rsh")
            .with_variable("HYDRA_LAUNCHER_EXEC", "${YARD_RSH}")
            .with_variable("I_MPI_HYDRA_BOOTSTRAP", "rsh")
            .with_variable("I_MPI_HYDRA_BOOTSTRAP_EXEC", "${YARD_RSH}")
    },
};
