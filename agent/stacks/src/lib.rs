//! Samples the Python and native stacks of the ranks on a node (docs/adr/hangs.md).
//!
//! **Invariant:** the caller reads nothing that a job controls. A short-lived process, the
//! *sampler*, does that as the job's user, with limits on its time, memory and output.
//!
//! - `assemble`: turns raw samples into the stacks of a process
//! - `elf`: the unwind tables, symbols and line tables of an executable or library
//! - `field_limits`: shortens each text and stack that a job controls
//! - `limits`: the limits of this crate
//! - `memory`: the memory and the mappings of another process
//! - `observe`: samples the threads of one process
//! - `privileges`: switches the sampler to the job's user
//! - `procfs`: the facts about processes and threads in `/proc`
//! - `py_spy`: finds and runs the `py-spy` program
//! - `ranks`: which process runs the program of which rank
//! - `result_size`: reduces a whole result to its size limit
//! - `sampler`: the sampler's main function, which samples all processes concurrently
//! - `subprocess`: runs a program with a deadline
//! - `unwind`: finds the return addresses on a native stack
//! - `wait`: what a thread waits for, from its system call
#![forbid(unsafe_code)]

mod assemble;
mod elf;
mod field_limits;
mod limits;
mod memory;
mod observe;
mod privileges;
mod procfs;
mod py_spy;
mod ranks;
mod result_size;
mod sampler;
mod subprocess;
#[cfg(test)]
mod tests;
mod unwind;
mod wait;

pub use py_spy::{
    PY_SPY_INSTALL_HINT, PY_SPY_NAME, find_companion, find_py_spy, py_spy_path_env_var,
};
pub use ranks::EXEC_SESSION_VARIABLE;
pub use sampler::main;

use limits::{RESULT_BYTES_MAX, TIMEOUT_MS_MAX};
use minicbor::{Decode, Encode};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};
use yard_watchdog::stack::RankStacks;

/// The hidden subcommand of `yard` that runs the sampler. It must call [`main`].
pub const SUBPROGRAM: &str = "sample-stacks";

/// Which processes to sample, and how often.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StackRequest {
    /// All processes of the assignment.
    #[n(0)]
    pub pids: Vec<i32>,
    /// The assignment's first rank.
    #[n(1)]
    pub first_rank: u32,
    /// The number of ranks of the assignment. The sampler does not use it: it finds the ranks among
    /// `pids`, since a launcher such as `torchrun` may start more.
    #[n(2)]
    pub rank_count: u32,
    /// How many times each stack is sampled. With 0, only processes and counters are listed.
    #[n(3)]
    pub sample_count: u32,
    /// The time between two samples.
    #[n(4)]
    pub sample_interval_ms: u64,
    /// The time after which [`collect`] returns the samples that it has.
    #[n(5)]
    pub timeout_ms: u64,
}

/// The stacks of an assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CollectedStacks {
    /// The ranks that have a process, sorted by rank.
    #[n(0)]
    pub ranks: Vec<RankStacks>,
    /// Why the result is incomplete, each with its fix if there is one.
    #[n(1)]
    pub problems: Vec<String>,
}

impl StackRequest {
    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.min(TIMEOUT_MS_MAX))
    }
}

impl CollectedStacks {
    fn failed(cause: &str) -> CollectedStacks {
        CollectedStacks {
            ranks: Vec::new(),
            problems: vec![format!("cannot sample stacks: {cause}")],
        }
    }
}

/// Samples the stacks of an assignment. Blocks for at most `timeout_ms`, plus a short wait for the
/// killed sampler to exit, and starts no thread. The running executable must call [`main`] when its
/// argument is [`SUBPROGRAM`].
///
/// Sampling stops after three quarters of the timeout, to leave time for reading symbols.
#[must_use]
pub fn collect(request: &StackRequest) -> CollectedStacks {
    if request.pids.is_empty() {
        return CollectedStacks::default();
    }
    let deadline = Instant::now() + request.timeout();
    let mut command = Command::new("/proc/self/exe");
    command.arg0("yard").arg(SUBPROGRAM).process_group(0).current_dir("/");
    command.env_clear().envs(py_spy_path_env_var());
    let input = minicbor::to_vec(request).expect("writing to a vector cannot fail");
    match subprocess::run(&mut command, &input, deadline, 2 * RESULT_BYTES_MAX) {
        Ok(output) => minicbor::decode(&output.stdout).unwrap_or_else(|_| {
            CollectedStacks::failed(&format!("the sampler failed: {}", output.error_line()))
        }),
        Err(error) => CollectedStacks::failed(&format!("the sampler failed: {error}")),
    }
}
