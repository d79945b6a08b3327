//! Delivery of the stop signal and the checkpoint signal.
//!
//! The main process of a rank is often a shell or a launcher such as `torchrun`, and the program
//! that can save its state runs below it. `tree` reads the processes of a rank, `targets` decides
//! which of them get a signal, and `stop` and `checkpoint` deliver it.

mod checkpoint;
mod stop;
mod targets;
mod tree;

pub(super) use checkpoint::CheckpointSignal;
pub(super) use stop::GracefulStop;
