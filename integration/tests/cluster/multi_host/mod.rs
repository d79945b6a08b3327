//! Jobs on several simulated machines. Each machine has its own address, host name, processes and
//! shared memory, and there is no `ssh` between the machines. [`hosts`] creates them.
//!
//! `links` tests the connections between the nodes of a gang. `trials` has fault trials:
//! experiments that inject faults under running jobs.

mod backup;
mod code;
mod control_stream;
mod egress;
mod file_server;
mod frameworks;
mod images;
mod large_host;
mod large_inputs;
mod links;
mod mpi;
mod one_writer;
mod power_cuts;
mod recovery;
mod scheduling;
pub(crate) mod soak;

pub(crate) use yard_harness::hosts;
use yard_harness::trials;
