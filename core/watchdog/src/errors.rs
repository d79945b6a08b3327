//! Classifies the failure of an attempt from the ends of its logs (docs/adr/hangs.md).
//!
//! When one rank fails, the others report lost connections or timeouts, and one of them may exit
//! first. So those errors count only if no rank has an error of its own.
//!
//! A *log rank* is a process that the cluster started. It differs from the program's ranks if it is
//! a launcher such as `torchrun`. The program's ranks are then the launcher's *workers*.

mod launcher;
mod patterns;
mod stream;
#[cfg(test)]
mod tests;

use crate::counters::last_step;
use crate::evidence::Location;
use crate::stack::RankStacks;
use std::collections::BTreeMap;
use stream::LoggedError;

/// In a request for a node's prepare log, the field `local_rank` selects a file instead of a rank.
/// This value selects the stacks that the node sampled when the gang failed, as an encoded
/// [`crate::probe::ProbeAnswer`].
pub const FAILURE_STACKS_LOCAL_RANK: u32 = 2;

/// The identity of an error of which only a non-zero exit is known.
const PLAIN_EXIT: &str = "exit";
const SIGABRT: i32 = 6;
const SIGBUS: i32 = 7;
const SIGKILL: i32 = 9;
const SIGSEGV: i32 = 11;
/// A shell exits with this plus the number of the signal that killed its command.
const SHELL_SIGNAL_BASE: i32 = 128;

/// The kinds of errors that logs can show. All but `Program` are probably transient.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// An error that a restart would repeat.
    Program,
    /// A collective timed out while it waited for a rank.
    CollectiveTimeout,
    /// An error of a GPU, its driver or its libraries.
    Gpu,
    /// An error of NCCL, MPI or the network.
    Network,
    /// A temporary error of a file system or an object store.
    Storage,
    /// A process crashed or was killed.
    Crash,
}

/// How a process failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// It exited with this code.
    Code(i32),
    /// This signal killed it.
    Signal(i32),
}

/// The end of one log rank's logs.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogTail<'a> {
    /// The log rank.
    pub log_rank: u32,
    /// The last lines of stdout.
    pub stdout: &'a str,
    /// The last lines of stderr.
    pub stderr: &'a str,
    /// Whether stdout continued for several seconds after the end of stderr. The program has then
    /// survived the errors in stderr, so they are ignored.
    pub has_outlived_stderr: bool,
    /// How the process failed. `None` unless it is known to have failed without being stopped.
    pub exit: Option<Exit>,
}

/// An error of one rank. [`Postmortem::root_cause`] chooses the one that ended the attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RankError {
    /// The kind of error.
    pub kind: ErrorKind,
    /// The rank that had the error. For a timeout or a network error, this rank only reported the
    /// error, and another rank may have caused it.
    pub rank: u32,
    /// The log rank whose logs have the error.
    pub log_rank: u32,
    /// The innermost frame of the job's own code in the error's traceback.
    pub location: Location,
    /// What identifies the error, without the parts that differ between attempts.
    identity: String,
}

/// What the logs of an attempt show. Each log is reduced to a few facts when it is added.
#[derive(Clone, Debug, Default)]
pub struct Postmortem {
    /// The errors, in the order in which their logs were added.
    errors: Vec<RankError>,
    /// The last training step of each log rank that was added.
    last_steps: BTreeMap<u32, Option<u64>>,
    /// The most workers that one launcher has reported.
    worker_count: u32,
    /// The rank that the others waited for, if a timeout's message names it.
    awaited_rank: Option<u32>,
    /// Whether it is unknown which log rank failed first.
    is_unordered: bool,
}

/// Whether a log contains the failure summary of `torchrun`. The summary follows the workers' own
/// errors, so a short tail of that log may not show them.
#[must_use]
pub fn has_launcher_summary(log_text: &str) -> bool {
    log_text.lines().any(|line| line.starts_with(launcher::ROOT_CAUSE_HEADING))
}

/// Returns a rank, and the lines of a launcher's log that have its prefix, such as `[rank3]:`. That
/// rank is `rank` if it has any lines, and otherwise the first rank that does.
#[must_use]
pub fn worker_lines(log_text: &str, rank: u32) -> Option<(u32, Vec<&str>)> {
    let ranks = || log_text.lines().filter_map(|line| stream::split_rank_prefix(line).0);
    let rank = ranks().find(|marked_rank| *marked_rank == rank).or_else(|| ranks().next())?;
    let is_marked = |line: &&str| stream::split_rank_prefix(line).0 == Some(rank);
    Some((rank, log_text.lines().filter(is_marked).collect()))
}

impl ErrorKind {
    /// Whether another rank's failure can cause an error of this kind.
    #[must_use]
    pub fn may_be_consequence(self) -> bool {
        matches!(self, ErrorKind::CollectiveTimeout | ErrorKind::Network)
    }
}

impl Exit {
    fn signal(self) -> Option<i32> {
        match self {
            Exit::Signal(signal) => Some(signal),
            Exit::Code(code) => (code > SHELL_SIGNAL_BASE).then(|| code - SHELL_SIGNAL_BASE),
        }
    }

    /// Whether this may be the exit of a healthy process that received a stop signal.
    #[must_use]
    pub fn may_follow_stop_signal(self) -> bool {
        self.signal().is_some() && self.to_error().kind != ErrorKind::Crash
    }

    fn is_memory_fault(self) -> bool {
        matches!(self.signal(), Some(SIGSEGV | SIGBUS))
    }

    /// The error of a process that has logged none. An out-of-memory kill is recognized before the
    /// logs are read, so a `SIGKILL` here came from outside the program.
    fn to_error(self) -> LoggedError {
        let (kind, identity) = match self.signal() {
            Some(signal @ (SIGABRT | SIGBUS | SIGKILL | SIGSEGV)) => {
                (ErrorKind::Crash, format!("signal {signal}"))
            }
            _ => (ErrorKind::Program, PLAIN_EXIT.to_string()),
        };
        LoggedError { kind, identity, location: Location::default() }
    }
}

impl RankError {
    /// Whether the rank's GPU or driver has reported its own failure. A bug of the program can
    /// cause any other error.
    #[must_use]
    pub fn is_gpu_fault(&self) -> bool {
        self.kind == ErrorKind::Gpu && patterns::is_gpu_fault(&self.identity)
    }

    /// A hash that is equal for the same error in different attempts. It omits addresses, process
    /// ids, times, ranks and hosts. For a timeout, `awaited` is the source location of the rank
    /// that the others waited for.
    #[must_use]
    pub fn signature(&self, awaited: Option<&Location>) -> u64 {
        // The rank that reports a timeout first, and its message, are a matter of chance.
        let (identity, location) = match self.kind {
            ErrorKind::CollectiveTimeout => ("timeout", awaited),
            _ => (self.identity.as_str(), Some(&self.location)),
        };
        // The line number is omitted, because a GPU reports an error in whichever call comes next.
        let (function, file) =
            location.map_or(("", ""), |location| (&location.function, &location.file));
        // FNV-1a, because signatures are stored, and compared across versions.
        let bytes = [identity, function, file].join("\n").into_bytes();
        bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        })
    }
}

impl Postmortem {
    /// A postmortem whose logs are added in any order. A plain exit may then be the consequence of
    /// an error that another rank has logged.
    #[must_use]
    pub fn unordered() -> Postmortem {
        Postmortem { is_unordered: true, ..Postmortem::default() }
    }

    /// Adds a log rank that the kernel has killed for exceeding the job's memory limit.
    pub fn add_out_of_memory(&mut self, log_rank: u32) {
        let (kind, identity) = (ErrorKind::Program, "out of memory".to_string());
        let location = Location::default();
        self.errors.insert(0, RankError { kind, rank: log_rank, log_rank, location, identity });
    }

    /// Adds the logs of one log rank. Begin with the log rank that failed first.
    pub fn add(&mut self, tail: &LogTail<'_>) {
        let stdout = stream::read(tail.stdout);
        let stderr = stream::read(tail.stderr);
        let ordinary_text = [stdout.ordinary_text, stderr.ordinary_text].concat();
        self.last_steps.insert(tail.log_rank, last_step(&ordinary_text));
        self.awaited_rank = self.awaited_rank.or(stderr.awaited_rank).or(stdout.awaited_rank);
        let launcher =
            if stderr.launcher.worker_count() > 0 { stderr.launcher } else { stdout.launcher };
        self.worker_count = self.worker_count.max(launcher.worker_count());
        let uses_stderr = !stderr.errors.is_empty() && !tail.has_outlived_stderr;
        let errors = if uses_stderr { stderr.errors } else { stdout.errors };
        let mut exits = launcher.exits;
        if tail.exit.is_none() {
            // The launcher is not known to have failed, so it may have been stopped. Even then it
            // reports a worker as the root cause. Ignore the exits that a stop can explain.
            exits.retain(|(_, exit)| *exit != Exit::Code(1) && !exit.may_follow_stop_signal());
        }
        // The exit of a process says less than any error in its logs.
        if exits.is_empty() && errors.is_empty() {
            exits.extend(tail.exit.map(|exit| (tail.log_rank, exit)));
        }
        // An error without a rank belongs to the first process that failed.
        let first_failed_rank = exits.first().map_or(tail.log_rank, |(rank, _)| *rank);
        let mut errors: Vec<(u32, LoggedError)> = errors
            .into_iter()
            .map(|(rank, error)| (rank.unwrap_or(first_failed_rank), error))
            .collect();
        for (rank, exit) in exits {
            if errors.iter().all(|(other_rank, _)| *other_rank != rank) {
                errors.push((rank, exit.to_error()));
            }
        }
        errors.sort_by_key(|(rank, _)| *rank != first_failed_rank);
        self.errors.extend(errors.into_iter().map(|(rank, error)| RankError {
            kind: error.kind,
            rank,
            log_rank: tail.log_rank,
            location: error.location,
            identity: error.identity,
        }));
    }

    /// The error that ended the attempt; `None` if no log has an error, and no exit is known.
    #[must_use]
    pub fn root_cause(&self) -> Option<&RankError> {
        // A rank's own error takes precedence over those that may be its consequences.
        self.errors.iter().min_by_key(|error| match error.kind {
            ErrorKind::Program if self.is_unordered && error.identity == PLAIN_EXIT => 1,
            ErrorKind::Program | ErrorKind::Gpu | ErrorKind::Storage | ErrorKind::Crash => 0,
            ErrorKind::CollectiveTimeout => 2,
            ErrorKind::Network => 3,
        })
    }

    /// The log ranks whose GPU or driver has reported its own failure.
    pub fn log_ranks_with_gpu_faults(&self) -> impl Iterator<Item = u32> {
        self.errors.iter().filter(|error| error.is_gpu_fault()).map(|error| error.log_rank)
    }

    /// Whether the root cause is an exception of the program that no rank of `other` has logged.
    #[must_use]
    pub fn has_exception_besides(&self, other: &Postmortem) -> bool {
        self.root_cause().is_some_and(|cause| {
            cause.kind == ErrorKind::Program
                && cause.location != Location::default()
                && other.errors.iter().all(|error| error.identity != cause.identity)
        })
    }

    /// The ranks that reported a timeout or a lost connection, and so were not the awaited ones.
    pub fn waiting_ranks(&self) -> impl Iterator<Item = u32> {
        self.errors.iter().filter(|error| error.kind.may_be_consequence()).map(|error| error.rank)
    }

    /// Whether `stacks` belong to one of the program's ranks. If the workers of a launcher have
    /// already exited, the node samples the launcher itself as if it were a rank.
    #[must_use]
    pub fn is_rank(&self, stacks: &RankStacks) -> bool {
        self.worker_count == 0 || launcher::is_worker(stacks)
    }

    /// The rank that the others waited for, if a timeout's message names it.
    #[must_use]
    pub fn awaited_rank(&self) -> Option<u32> {
        self.awaited_rank
    }

    /// The rank that has reported no timeout or lost connection, if all other ranks have. `None`
    /// unless the logs of all `log_rank_count` log ranks were added.
    #[must_use]
    pub fn only_quiet_rank(&self, log_rank_count: u32) -> Option<u32> {
        let mut waiting_ranks: Vec<u32> = self.waiting_ranks().collect();
        waiting_ranks.sort_unstable();
        waiting_ranks.dedup();
        let rank_count = log_rank_count.checked_mul(self.worker_count.max(1))?;
        let is_one_missing = self.last_steps.len() == log_rank_count as usize
            && waiting_ranks.len() + 1 == rank_count as usize
            && *waiting_ranks.last()? < rank_count;
        let is_quiet = |rank: &u32| waiting_ranks.binary_search(rank).is_err();
        is_one_missing.then(|| (0..rank_count).find(is_quiet))?
    }

    /// The log rank that runs a rank of the program.
    #[must_use]
    pub fn log_rank_of(&self, rank: u32) -> u32 {
        rank / self.worker_count.max(1)
    }

    /// The last training step in the logs of `log_rank`, or else in those of the lowest log rank
    /// that has one. Pass the culprit's log rank: how far the other ranks get after its failure is
    /// a matter of chance.
    #[must_use]
    pub fn step(&self, log_rank: Option<u32>) -> Option<u64> {
        let own_step = log_rank.and_then(|log_rank| *self.last_steps.get(&log_rank)?);
        own_step.or_else(|| self.last_steps.values().find_map(|step| *step))
    }
}
