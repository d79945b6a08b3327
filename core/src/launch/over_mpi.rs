//! `horovod`, `chainer`, `cntk` and `caffe`: MPI programs, which start as with the `mpi` launcher.

use super::Launcher;
use super::mpi::MPI;
use crate::command::capability;
use yard_common::spec::run::Launch;

pub(super) const HOROVOD: Launcher = over_mpi(Launch::Horovod);
pub(super) const CHAINER: Launcher = over_mpi(Launch::Chainer);
pub(super) const CNTK: Launcher = over_mpi(Launch::Cntk);
pub(super) const CAFFE: Launcher = over_mpi(Launch::Caffe);

const fn over_mpi(launch: Launch) -> Launcher {
    // These launchers need launch specs. Any capability that `mpi` needs would imply them.
    let needs: &[&str] = if MPI.needs.is_empty() { &[capability::LAUNCH] } else { MPI.needs };
    Launcher { launch, needs, ..MPI }
}
