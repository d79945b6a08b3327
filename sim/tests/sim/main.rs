//! Integration tests of the simulator, in one binary.

mod planted;
mod seeds;
