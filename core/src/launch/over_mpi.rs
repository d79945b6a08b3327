//! The launchers `horovod`, `chainer`, `cntk` and `caffe`. Their programs use MPI, and are started
//! as with the `mpi` launcher.

use super::Launcher;
use super::mpi::MPI;
use crate::command::capability;
use yard_common::spec::run::Launch;

pub(super) const HOROVOD: Launcher = over_mpi(Launch::Horovod);
pub(super) const CHAINER: Launcher = over_mpi(Launch::Chainer);
pub(super) const CNTK: Launcher = over_mpi(Launch::Cntk);
pub(super) const CAFFE: Launcher = over_mpi(Launch::Caffe);

/// The `mpi` launcher under another name.
const fn over_mpi(launch: Launch) -> Launcher {
    // Unlike `mpi`, these launchers need an agent that understands launch specs. Any capability
    // that `mpi` itself requires would imply that.
    let needs: &[&str] = if MPI.needs.is_empty() { &[capability::LAUNCH] } else { MPI.needs };
    Launcher { launch, needs, ..MPI }
}
