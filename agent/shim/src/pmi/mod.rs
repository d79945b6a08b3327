//! PMI-1: how ranks of MPICH and Intel MPI find each other.
//!
//! A rank inherits a socket to its launcher in `PMI_FD`. On that socket it puts its connection
//! details, waits in a barrier, and gets the details of the other ranks. It is a text protocol of a
//! dozen commands. Each gets one immediate reply, except `barrier_in`, whose reply comes when every
//! rank of the gang has sent it. Tested with MPICH 4.0 and 5.0, and with Intel MPI 2021.
//!
//! [`Server`] serves the ranks of one node, and does no I/O. The data for other nodes is collected
//! in a *part*. All nodes exchange their parts in one round per barrier.

mod line;
mod server;
#[cfg(test)]
mod tests;

pub(crate) use server::{Action, Server};
