//! PMI-1: how ranks of MPICH and Intel MPI find each other.
//!
//! A rank inherits a socket to its launcher in `PMI_FD`. On that socket it publishes its connection
//! details (`put`), waits in a barrier, and reads the details of the other ranks (`get`). PMI-1 is
//! a text protocol of a dozen commands. Each gets one immediate reply, except `barrier_in`, whose
//! reply comes when every rank of the gang has sent it. Tested with MPICH 4.0 and 5.0, and with
//! Intel MPI 2021.
//!
//! [`PmiServer`] serves the ranks of one node, and does no I/O. For each barrier, the nodes run one
//! all-gather *round*. Each node contributes a *part*: the values that its ranks have published
//! since the last barrier.

mod line;
mod server;
#[cfg(test)]
mod tests;

pub(crate) use server::{PmiAction, PmiServer};
