//! The store: outputs, undeclared files, inputs and named data.

mod client;
mod core;
mod inputs;
mod outputs;
mod stray;
