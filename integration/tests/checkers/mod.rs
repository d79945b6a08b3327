//! Tests of the consistency checkers in `yard_integration`, which examine a *history*: the recorded
//! calls of clients to a cluster, with their answers.
//!
//! - `reference` generates valid histories, and `valid` tests that they pass.
//! - `violations` injects errors into them, which the checkers must detect.
//! - `oracle` compares the linearizability search with a brute-force search.
#![allow(clippy::unwrap_used)]

mod oracle;
mod reference;
mod valid;
mod violations;
