//! Harness for tests that span crates: what clients saw, and whether a cluster can have done that.
//!
//! | module | what it holds |
//! |---|---|
//! | [`history`] | calls of clients, with when they began and ended and what was told |
//! | [`model`] | the words that a log is told in, and a small model of what they do |
//! | [`replay`] | whether the answers are those of the model, in the order of the log |
//! | [`linearizability`] | whether answers fit any order at all, without looking at the log |
//! | [`objects`] | what a job, a request and a GPU do, one by one, for the latter |
//!
//! The tests beside it, in `integration/tests`:
//!
//! - `tidy`: rules that can be read off the sources and pages
//! - `checkers`: the checkers above, on legal histories and on planted violations
//! - `turmoil`: three coordinators with clients and agents in one thread, over a network, disks and
//!   clocks that fail as a seed says; both checkers see every run
//! - `cluster`: the real program, with real processes, disks and signals, and machines on a network
//!   whose links are cut; in `faults` under load, with a history for both checkers
//! - `vm`: an emulated machine with systemd, by `scripts/test-vm`
//!
//! `yard-under-test` is the program that tests run, and also its next version (docs/adr/0014);
//! `yard-echo` is a server that jobs of tests run, and `yard-witness` a job that stamps when it
//! runs. `integration/benches` measures what a cluster can do.
//!
//! **Invariant:** nothing here uses the code that is checked, so that a mistake has to be made
//! twice to go unnoticed.
#![forbid(unsafe_code)]

pub mod history;
pub mod linearizability;
pub mod model;
pub mod objects;
pub mod replay;

/// Appended to a copy of `yard-under-test`, it makes the copy act as the next version.
pub const NEXT_VERSION_MARK: &str = "yard-next-version";
