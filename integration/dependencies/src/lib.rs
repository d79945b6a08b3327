//! An empty crate that depends on every third-party package of the workspace.
//!
//! Cargo enables only the features that the selected packages ask for, so `cargo test -p yard-core`
//! and `cargo test --workspace` build different variants of most dependencies. Adding
//! `-p yard-dependencies` selects the same features as `--workspace`, and nothing is built twice.
#![forbid(unsafe_code)]
