//! The helper `read-metrics`: follows the logs and files that a job's `metrics` field names, and
//! writes their values to the job's metrics socket. It runs as the job's user, next to the ranks.
//!
//! The helper runs twice. In the mode `baseline`, it runs before the ranks, and records the length
//! of each file. In the mode `follow`, it reads only the data beyond those lengths: older data is
//! from another job, or from an earlier attempt that has already reported its values.

mod event_writer;
mod files;
mod logs;

use crate::checkpoints::discovery::FINISH_SIGNAL;
use files::{MetricFileFollower, ReadPosition};
use logs::LogFollower;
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

/// The shortest pause between two scans of the logs and files.
const SCAN_PAUSE_MIN: Duration = Duration::from_millis(500);
/// The pause is this multiple of the last scan's duration, to limit the load on a slow file system.
const PAUSE_TO_SCAN_RATIO: u32 = 20;
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The most bytes that one read returns.
const READ_CHUNK_BYTES: usize = 256 * 1024;

/// Receives reports. An error means that the shim is gone.
type ReportSink<'a> = dyn FnMut(Report) -> io::Result<()> + 'a;

/// The metric reader's configuration, which it reads from stdin.
#[derive(Debug, Encode, Decode)]
pub(crate) struct MetricReaderConfig {
    /// The logs and files to read. Paths are absolute, as the ranks see them.
    #[n(0)]
    pub(crate) sources: MetricSources,
    /// The path by which this process reaches the ranks' root directory, without a trailing slash.
    #[n(1)]
    pub(crate) rank_root_directory: String,
    /// The job's metrics socket, on which the shim listens.
    #[n(2)]
    pub(crate) metrics_socket: PathBuf,
    /// The agent's data directory, which contains the logs.
    #[n(3)]
    pub(crate) data_directory: String,
    #[n(4)]
    pub(crate) job: JobId,
    #[n(5)]
    pub(crate) task: TaskIndex,
    #[n(6)]
    pub(crate) attempt: AttemptNumber,
    /// Errors in the job's settings, to be reported as warnings.
    #[n(7)]
    pub(crate) problems: Vec<String>,
    /// Where each file ended before the ranks started.
    #[n(8)]
    pub(crate) baseline_positions: BTreeMap<String, ReadPosition>,
    /// The values of the task's parameters; `None` if it has none.
    #[n(9)]
    pub(crate) parameter_values: Option<Vec<String>>,
    /// The metric by which a search ranks this task.
    #[n(10)]
    pub(crate) search_metric: Option<String>,
}

/// Runs the helper in the mode `baseline`.
#[must_use]
pub fn baseline_main() -> ExitCode {
    run(save_baseline)
}

/// Runs the helper in the mode `follow`.
#[must_use]
pub fn follow_main() -> ExitCode {
    run(|config| follow_sources(&config))
}

fn run(mode: impl FnOnce(MetricReaderConfig) -> io::Result<()>) -> ExitCode {
    // Block all signals. A stop signal is meant for the ranks, and this process must still read
    // their last values.
    let _ = SigSet::all().thread_block();
    // The configuration arrives on stdin in the same way as the request of a cache helper. This
    // helper writes no response lines.
    let result = read_request().and_then(|(config, _)| mode(config));
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("metrics: cannot read the job's metrics: {error}");
    ExitCode::FAILURE
}

/// Adds the files' current end positions to the configuration, and writes the configuration back to
/// stdin, which is a regular file. The helper later reads the same file in the mode `follow`.
fn save_baseline(mut config: MetricReaderConfig) -> io::Result<()> {
    config.baseline_positions = files::end_positions(&config);
    let bytes = minicbor::to_vec(config).map_err(io::Error::other)?;
    let config_file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    config_file.write_all_at(&bytes, 0)
}

/// Scans the logs and files periodically until the shim exits. When the shim sends `FINISH_SIGNAL`,
/// because the ranks have exited, scans them once more and returns.
fn follow_sources(config: &MetricReaderConfig) -> io::Result<()> {
    let shim_pid = getppid();
    let finish_signal = SignalFd::new(&FINISH_SIGNAL.into())?;
    let mut socket = BufWriter::new(connect(&config.metrics_socket)?);
    let attempt_logs = AttemptLogs::new(
        &Paths::new(&config.data_directory),
        config.job,
        config.task,
        config.attempt,
    );
    // `None` if the job has no metrics in its logs.
    let mut log_follower = LogFollower::new(attempt_logs, &config.sources);
    let mut file_follower = MetricFileFollower::new(config);
    let mut problems = config.problems.clone();
    let mut is_final_scan = false;
    while getppid() == shim_pid {
        let scan_started_at = Instant::now();
        let rank = Some(config.sources.rank);
        let mut send = |report| socket.write_all(Report { rank, ..report }.to_lines().as_bytes());
        problems.drain(..).try_for_each(|problem| send(Report::from_problem(problem)))?;
        log_follower
            .iter_mut()
            .try_for_each(|log_follower| log_follower.read_to_end(is_final_scan, &mut send))?;
        file_follower.read_to_end(is_final_scan, &mut send)?;
        socket.flush()?;
        if is_final_scan {
            break;
        }
        let pause =
            (scan_started_at.elapsed() * PAUSE_TO_SCAN_RATIO).clamp(SCAN_PAUSE_MIN, SCAN_PAUSE_MAX);
        let timeout = PollTimeout::try_from(pause).unwrap_or(PollTimeout::MAX);
        let ready_count =
            poll(&mut [PollFd::new(finish_signal.as_fd(), PollFlags::POLLIN)], timeout);
        is_final_scan = ready_count == Ok(1);
    }
    Ok(())
}
