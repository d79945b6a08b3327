//! The launchers `horovod`, `chainer`, `cntk` and `caffe`. Their programs use MPI, and are started
//! as with the `mpi` launcher.

use super::Launcher;
use super::mpi::MPI;
use crate::command::capability;
use yard_common::spec::run::Launch;

pub(super) const HOROVOD: Launcher = mpi_alias(Launch::Horovod);
pub(super) const CHAINER: Launcher = mpi_alias(Launch::Chainer);
pub(super) const CNTK: Launcher = mpi_alias(Launch::Cntk);
pub(super) const CAFFE: Launcher = mpi_alias(Launch::Caffe);

/// The `mpi` launcher under another name.
const fn mpi_alias(launch: Launch) -> Launcher {
    // These launchers need an agent that understands launch specs, which is the capability
    // `LAUNCH`. An agent with a capability that `mpi` requires understands them too, so `LAUNCH` is
    // listed only if `mpi` requires none.
    let required_capabilities: &[&str] = if MPI.required_capabilities.is_empty() {
        &[capability::LAUNCH]
    } else {
        MPI.required_capabilities
    };
    Launcher { launch, required_capabilities, ..MPI }
}
