//! Reads what the launcher `torchrun` reports about its *workers*, the processes that it starts.
//! After a failure, it prints a *summary* with an entry for each failed worker. The "root cause" in
//! that summary is only the worker whose exit the launcher noticed first.

use super::Exit;
use super::patterns::leading_number;
use crate::stack::RankStacks;
use std::collections::BTreeSet;

/// The heading of the last part of the summary.
pub(super) const ROOT_CAUSE_HEADING: &str = "Root Cause (first observed failure)";
/// The most workers of one launcher that are read.
const WORKERS_MAX: usize = 1_024;

/// The workers that a launcher's messages mention.
#[derive(Debug, Default)]
pub(super) struct LauncherReport {
    /// The ranks and exits of failed workers: first the launcher's root cause, and then the workers
    /// whose exit cannot be due to the launcher stopping them.
    pub(super) exits: Vec<(u32, Exit)>,
    pids: BTreeSet<u32>,
    is_in_summary: bool,
    is_in_root_cause: bool,
    /// The rank of the summary's current entry.
    entry_rank: Option<u32>,
}

impl LauncherReport {
    /// The number of workers; 0 if the stream is not a launcher's.
    pub(super) fn worker_count(&self) -> u32 {
        u32::try_from(self.pids.len()).unwrap_or(u32::MAX)
    }

    /// Returns whether the line was consumed as a message of the launcher.
    pub(super) fn read_line(&mut self, line: &str) -> bool {
        if let Some((_, rest)) = line.split_once("] Sending process ") {
            self.add_pid(rest);
            return true;
        }
        if line.contains("errors.ChildFailedError:") {
            self.is_in_summary = true;
            // Do not consume the line: the caller needs it to end the launcher's own traceback.
            return false;
        }
        if !self.is_in_summary {
            return false;
        }
        if line.starts_with("=====") && self.is_in_root_cause {
            self.is_in_summary = false;
            self.is_in_root_cause = false;
        }
        self.is_in_root_cause |= line.starts_with(ROOT_CAUSE_HEADING);
        match line.split_once(':').map(|(name, value)| (name.trim(), value)) {
            Some(("rank", value)) => self.entry_rank = leading_number(value),
            Some(("exitcode", value)) => self.add_exit(value),
            _ => {}
        }
        true
    }

    fn add_pid(&mut self, text: &str) {
        if self.pids.len() < WORKERS_MAX {
            self.pids.extend(leading_number::<u32>(text));
        }
    }

    /// Reads a text such as `-11 (pid: 2242)`.
    fn add_exit(&mut self, text: &str) {
        self.add_pid(text.split_once("(pid:").map_or("", |(_, rest)| rest));
        let (Some(rank), Some(code)) = (self.entry_rank.take(), leading_number::<i32>(text)) else {
            return;
        };
        let exit = if code < 0 { Exit::Signal(code.saturating_neg()) } else { Exit::Code(code) };
        // Workers that the launcher stops are killed by its signal, or exit with code 1. Such an
        // exit does not show that the worker itself failed.
        let is_own_exit = matches!(exit, Exit::Code(2..128)) || exit.is_memory_fault();
        if self.is_in_root_cause {
            self.exits.insert(0, (rank, exit));
        } else if is_own_exit && self.exits.len() < WORKERS_MAX {
            self.exits.push((rank, exit));
        }
    }
}

/// Whether a rank's main thread runs Python code other than the launcher's. A process that is
/// already exiting, and has only library frames left, does not count.
pub(super) fn is_worker(stacks: &RankStacks) -> bool {
    let main_thread = stacks.processes.first().and_then(|process| process.threads.first());
    main_thread.and_then(|thread| thread.stacks.first()).is_some_and(|stack| {
        let frames = &stack.python_frames;
        let is_launcher = frames.iter().any(|frame| frame.file.ends_with("distributed/run.py"));
        let is_exiting = frames.iter().all(|frame| frame.file.contains("/lib/python3"))
            && frames.last().is_none_or(|frame| frame.function != "<module>");
        !is_launcher && !is_exiting
    })
}
