//! PMI-1: how ranks of MPICH and Intel MPI find each other.
//!
//! A rank finds in `PMI_FD` a socket to whoever started it, and on it puts what others need to
//! connect to it, waits until all have done so, and gets what they have put. It is a text protocol
//! of a dozen lines: each command gets one answer, but for `barrier_in`, which gets its own when
//! every rank of the gang has said it. Tried with MPICH 4.0 and 5.0, and with Intel MPI 2021.
//!
//! [`Server`] speaks to the ranks of one node, and does no I/O. What ranks of other nodes need goes
//! into a *part*; all nodes exchange their parts, a round for each barrier.

mod line;
mod server;
#[cfg(test)]
mod tests;

pub(crate) use server::{Act, Server};
