//! Keeps the stacks of the surviving ranks when a gang fails (docs/adr/hangs.md).
//!
//! A collective can time out before a hang is detected. The culprit, which the other ranks waited
//! for, is then stopped with the gang, and its stack would be lost. So the stop signal is delayed
//! while a separate process, `yard keep-stacks`, samples the ranks and writes the result next to
//! their logs.
//!
//! **Invariant:** sampling delays only the stop signal after a failure, by at most
//! `FAILURE_SAMPLING_MS_MAX`. Any other stop, and any kill, terminates the sampling process.

use super::run::Shim;
use crate::limits::{FAILURE_SAMPLING_MS_MAX, SIBLING_RANK_GRACE_MS};
use minicbor::{Decode, Encode};
use nix::libc;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::io::{self, Write};
use std::process::{ExitCode, Stdio};
use yard_agent_base::cache::read_request;
use yard_agent_base::logs::{AttemptLogs, LogPiece, StreamKind, WriterId};
use yard_agent_base::paths::Paths;
use yard_agent_base::process;
use yard_agent_base::shim_dir::log;
use yard_agent_base::subprogram::{OWN_EXECUTABLE, Subprogram};
use yard_agent_stacks::StackRequest;
use yard_agent_sys as sys;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_watchdog::errors::{ErrorKind, LogTail, Postmortem};
use yard_watchdog::probe::ProbeAnswer;

/// A task that has run for less than this is not sampled: no collective can have timed out yet.
const RUNTIME_MS_MIN: u64 = 3_000;
/// The part of `FAILURE_SAMPLING_MS_MAX` that is reserved for starting the sampling process, and
/// for writing the result.
const OVERHEAD_MS: u64 = 200;
/// How much of the failed rank's stderr is searched for a timeout or a network error.
const STDERR_TAIL_BYTES: usize = 32 * 1_024;
/// The most processes that are listed in a request.
const PIDS_MAX: usize = 4_096;

/// The shim's state for supervising the sampling process of one task.
#[derive(Debug, Default)]
pub(super) struct FailureSampling {
    /// The sampling process, until it is reaped.
    pid: Option<i32>,
    /// When the delayed stop signal is sent at the latest; `None` if none is delayed.
    pub(super) signal_at_ms: Option<u64>,
}

/// The standard input of the sampling process.
#[derive(Debug, Encode, Decode)]
struct Request {
    #[n(0)]
    stacks: StackRequest,
    #[n(1)]
    data_directory: String,
    #[n(2)]
    attempt: (JobId, TaskIndex, AttemptNumber),
    #[n(3)]
    group_index: u8,
    /// The rank that failed, if it is on this node. In that case, the stacks are sampled only if
    /// its stderr shows a collective timeout or a network error.
    #[n(4)]
    failed_rank: Option<u32>,
}

impl FailureSampling {
    pub(super) fn has_pid(&self, pid: i32) -> bool {
        self.pid == Some(pid)
    }

    pub(super) fn is_delaying_signal(&self) -> bool {
        self.signal_at_ms.is_some()
    }

    /// Kills the sampling process, if it still runs. The delayed stop signal is no longer
    /// scheduled, so the caller must send it.
    pub(super) fn cancel(&mut self) {
        if let (Some(_), Some(pid)) = (self.signal_at_ms.take(), self.pid) {
            let descendants = process::descendants(pid);
            process::send_signal(pid, libc::SIGKILL);
            process::kill_all(&descendants);
        }
    }
}

impl Shim {
    /// Starts sampling after a failure on another node, or of the local rank `failed_local_rank`.
    /// Returns whether sampling is in progress; the stop signal is then sent when it has finished.
    pub(super) fn sample_before_stop_signal(&mut self, failed_local_rank: Option<u32>) -> bool {
        let Some(running_task) = &self.running_task else { return false };
        if running_task.failure_sampling.is_delaying_signal() {
            return true;
        }
        let Some(request) = self.sampling_request(failed_local_rank) else { return false };
        // The failed rank's last lines may still be in its pipe.
        self.log_pipes.drain();
        let pid = start_sampling_process(&request)
            .inspect_err(|error| log(format_args!("cannot sample the ranks' stacks: {error}")));
        let (Ok(pid), Some(running_task)) = (pid, &mut self.running_task) else { return false };
        let signal_at_ms = Some(sys::boot_clock_ms() + FAILURE_SAMPLING_MS_MAX);
        running_task.failure_sampling = FailureSampling { pid: Some(pid), signal_at_ms };
        true
    }

    /// Builds the request for the sampling process; `None` if sampling is pointless, or would take
    /// too much of the ranks' grace period.
    fn sampling_request(&self, failed_local_rank: Option<u32>) -> Option<Request> {
        let running_task = self.running_task.as_ref()?;
        let sandbox = self.sandbox.as_ref()?;
        let assignment = &sandbox.shim_input.assignment;
        let now_ms = sys::boot_clock_ms();
        let is_useful = assignment.world_size() > 1
            && now_ms >= running_task.started_at_ms + RUNTIME_MS_MIN
            && sandbox.launch.stop.grace_ms >= 2 * FAILURE_SAMPLING_MS_MAX
            && running_task.kill_at_ms.is_none()
            && !running_task.have_main_processes_exited()
            && !self.is_killing;
        if !is_useful {
            return None;
        }
        let mut pids = self.non_auxiliary_child_pids();
        pids.extend(pids.clone().into_iter().flat_map(process::descendants));
        pids.truncate(PIDS_MAX);
        let position_in_chain = running_task.position as usize;
        let (task, attempt) = sandbox.shim_input.chain.tasks().nth(position_in_chain)?;
        let first_rank = assignment.first_rank();
        Some(Request {
            stacks: StackRequest {
                pids,
                first_rank,
                rank_count: assignment.this_node()?.rank_count,
                sample_count: 1,
                sample_interval_ms: 0,
                timeout_ms: FAILURE_SAMPLING_MS_MAX - OVERHEAD_MS,
            },
            data_directory: sandbox.shim_input.settings.data_directory.clone(),
            attempt: (assignment.job, task, attempt),
            group_index: assignment.group_index,
            failed_rank: failed_local_rank.map(|local_rank| first_rank.saturating_add(local_rank)),
        })
    }

    /// Handles a reaped process. Returns whether it is the sampling process.
    pub(super) fn handle_sampling_exit(&mut self, pid: i32) -> bool {
        let sampling = self.running_task.as_mut().map(|task| &mut task.failure_sampling);
        let Some(sampling) = sampling.filter(|sampling| sampling.has_pid(pid)) else {
            return false;
        };
        sampling.pid = None;
        self.send_delayed_stop_signal();
        true
    }

    /// Cancels the sampling and sends the stop signal, if the sampling has exceeded its time limit.
    pub(super) fn enforce_stack_sampling_deadline(&mut self) {
        let task = self.running_task.as_ref();
        let signal_at_ms = task.and_then(|task| task.failure_sampling.signal_at_ms);
        if signal_at_ms.is_some_and(|at_ms| sys::boot_clock_ms() >= at_ms) {
            self.send_delayed_stop_signal();
        }
    }

    /// Ends any sampling, and sends the stop signal that it has delayed.
    pub(super) fn send_delayed_stop_signal(&mut self) {
        let (Some(running_task), Some(sandbox)) = (&mut self.running_task, &self.sandbox) else {
            return;
        };
        if !running_task.failure_sampling.is_delaying_signal() {
            return;
        }
        running_task.send_stop_signal(sandbox);
        // After a local failure, a kill is already scheduled. Reschedule it, so that the grace
        // period begins with the signal.
        let grace_ms = sandbox.launch.stop.grace_ms.min(SIBLING_RANK_GRACE_MS);
        running_task.kill_at_ms = running_task.kill_at_ms.map(|_| sys::boot_clock_ms() + grace_ms);
    }
}

/// Runs the sampling process.
#[must_use]
pub fn main() -> ExitCode {
    let Ok((request, _)) = read_request::<Request>() else {
        eprintln!("cannot keep the stacks: invalid request");
        return ExitCode::FAILURE;
    };
    let (job, task, attempt) = request.attempt;
    let logs = AttemptLogs::new(&Paths::new(&request.data_directory), job, task, attempt);
    if request
        .failed_rank
        .is_some_and(|rank| shows_timeout_or_network_error(&logs, rank) != Some(true))
    {
        return ExitCode::SUCCESS;
    }
    let stacks = yard_agent_stacks::collect(&request.stacks);
    let probe =
        ProbeAnswer { ranks: stacks.ranks, problems: stacks.problems, ..ProbeAnswer::default() };
    let bytes = minicbor::to_vec(probe).expect("writing to a vector cannot fail");
    let file = logs.create_failure_stacks(request.group_index);
    match file.and_then(|mut file| file.write_all(&bytes)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot keep the stacks of job {job}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Starts the sampling process, which the shim reaps like any other child.
fn start_sampling_process(request: &Request) -> io::Result<i32> {
    let mut input = File::from(memfd_create("request", MemfdFlags::CLOEXEC)?);
    input.write_all(&minicbor::to_vec(request).map_err(io::Error::other)?)?;
    let mut command = Subprogram::KeepStacks.command(OWN_EXECUTABLE.as_ref());
    command.envs(yard_agent_stacks::py_spy_path_env_var()).stdin(input).stdout(Stdio::null());
    i32::try_from(command.spawn()?.id()).map_err(io::Error::other)
}

/// Whether the end of a rank's stderr shows a collective timeout or a network error. A network
/// error counts because a peer closes its connections after its own timeout. `None` if the stderr
/// shows no error, or cannot be read.
fn shows_timeout_or_network_error(logs: &AttemptLogs, rank: u32) -> Option<bool> {
    let reader = logs.open(WriterId::Rank(rank), StreamKind::Stderr).ok()?;
    let offset = reader.size().ok()?.saturating_sub(STDERR_TAIL_BYTES as u64);
    let LogPiece::Bytes(bytes) = reader.read(offset, STDERR_TAIL_BYTES).ok()? else { return None };
    let mut postmortem = Postmortem::default();
    postmortem.add(&LogTail { stderr: &String::from_utf8_lossy(&bytes), ..LogTail::default() });
    postmortem.root_cause().map(|cause| cause.kind).map(ErrorKind::may_be_consequence)
}
