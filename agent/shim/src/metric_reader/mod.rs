//! `read-metrics`: follows the logs and files that a job's `metrics` field names, and writes their
//! values to the job's metrics socket. It runs as the job's user, next to the ranks.
//!
//! `baseline` runs before the ranks, and records the length of each file. `follow` then reads only
//! newer data: older data is from another job, or from an attempt that has reported it.

mod event_writer;
mod files;
mod logs;

use crate::checkpoints::FINISH_SIGNAL;
use files::{Files, Position};
use logs::Logs;
use minicbor::{Decode, Encode};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::SignalFd;
use nix::unistd::getppid;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use yard_agent_base::cache::read_request;
use yard_agent_base::helper::call::connect;
use yard_agent_base::logs::AttemptLogs;
use yard_agent_base::paths::Paths;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::launch::MetricSources;
use yard_metrics::report::Report;

const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The pause is this multiple of the last scan's duration, to spare a slow file system.
const PAUSE_TO_SCAN_RATIO: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Bytes that are read at a time.
const READ_BYTES: usize = 256 * 1024;

/// Receives reports. An error means that the shim is gone.
type Sink<'a> = dyn FnMut(Report) -> io::Result<()> + 'a;

/// The program's configuration, which it reads from stdin.
#[derive(Debug, Encode, Decode)]
pub(crate) struct ReaderConfig {
    /// With absolute paths, as the ranks see them.
    #[n(0)]
    pub(crate) sources: MetricSources,
    /// The ranks' root directory, without a trailing slash.
    #[n(1)]
    pub(crate) root: String,
    #[n(2)]
    pub(crate) socket: PathBuf,
    #[n(3)]
    pub(crate) agent_directory: String,
    #[n(4)]
    pub(crate) job: JobId,
    #[n(5)]
    pub(crate) task: TaskIndex,
    #[n(6)]
    pub(crate) attempt: AttemptNumber,
    /// Errors in the job's settings, to be reported as warnings.
    #[n(7)]
    pub(crate) problems: Vec<String>,
    /// The end positions of the files before the ranks started.
    #[n(8)]
    pub(crate) baseline: BTreeMap<String, Position>,
}

/// Runs the program with the arguments after its name.
#[must_use]
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    // The stop signal is for the ranks, whose last values are still to be read.
    let _ = SigSet::all().thread_block();
    let result = read_request().and_then(|(order, _)| match arguments.next().as_deref() {
        Some("baseline") => save_baseline(order),
        _ => follow(&order),
    });
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("metrics: cannot read the job's metrics: {error}");
    ExitCode::FAILURE
}

fn save_baseline(mut order: ReaderConfig) -> io::Result<()> {
    order.baseline = files::baseline(&order);
    let bytes = minicbor::to_vec(order).map_err(io::Error::other)?;
    File::from(io::stdin().as_fd().try_clone_to_owned()?).write_all_at(&bytes, 0)
}

fn follow(order: &ReaderConfig) -> io::Result<()> {
    let shim = getppid();
    let finish = SignalFd::new(&FINISH_SIGNAL.into())?;
    let mut socket = BufWriter::new(connect(&order.socket)?);
    let directory =
        AttemptLogs::new(&Paths::new(&order.agent_directory), order.job, order.task, order.attempt);
    let mut logs = Logs::new(directory, &order.sources);
    let mut files = Files::new(order);
    let mut problems = order.problems.clone();
    let mut is_last = false;
    while getppid() == shim {
        let start = Instant::now();
        let rank = Some(order.sources.rank);
        let mut send = |report| socket.write_all(Report { rank, ..report }.to_lines().as_bytes());
        problems.drain(..).try_for_each(|problem| send(Report::problem(problem)))?;
        logs.iter_mut().try_for_each(|logs| logs.read(is_last, &mut send))?;
        files.read(is_last, &mut send)?;
        socket.flush()?;
        if is_last {
            break;
        }
        let pause = (start.elapsed() * PAUSE_TO_SCAN_RATIO).clamp(PAUSE_MIN, PAUSE_MAX);
        let timeout = PollTimeout::try_from(pause).unwrap_or(PollTimeout::MAX);
        is_last = poll(&mut [PollFd::new(finish.as_fd(), PollFlags::POLLIN)], timeout) == Ok(1);
    }
    Ok(())
}
