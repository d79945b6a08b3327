//! The launchers `horovod`, `chainer`, `cntk` and `caffe`. Their programs use MPI, and are started
//! as with the `mpi` launcher.

use super::Launcher;
use super::mpi::MPI;
use yard_common::spec::run::Launch;

pub(super) const HOROVOD: Launcher = Launcher { launch: Launch::Horovod, ..MPI };
pub(super) const CHAINER: Launcher = Launcher { launch: Launch::Chainer, ..MPI };
pub(super) const CNTK: Launcher = Launcher { launch: Launch::Cntk, ..MPI };
pub(super) const CAFFE: Launcher = Launcher { launch: Launch::Caffe, ..MPI };
