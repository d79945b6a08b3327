//! The store: outputs, undeclared files, inputs and named data.

mod chains;
mod client;
mod core;
mod inputs;
mod outputs;
mod stray;
