//! Asks the node's agent to store and fetch copies on the coordinators (docs/adr/experiments.md). A
//! *copy* is a named set of files: the item list, the results of some batches, or the merged
//! results. Each request has its own connection, so the agent may restart at any time.
//!
//! | request line | meaning |
//! |---|---|
//! | `put NAME BYTES` | store the files of the worker's outbox directory as the copy `NAME` |
//! | `get NAME FILE` | send a file of a copy, as lines `data BYTES`, each followed by its bytes |
//!
//! `put results` is an exception: it stores the files of the job's output `results`, not those of
//! the outbox.
//!
//! A job with `batch.from` can also get `.from-JOB-COPY`. `JOB` is the id of an earlier job or of
//! the job itself, and `COPY` is `items`, a batch number or `results`. If such a copy is missing,
//! the agent sends an empty file. That is much faster than the reply `missing`, which makes the
//! agent reconnect to the coordinators.
//!
//! The last line of a reply is `ok`, or else `full`, `missing` or `error`, followed by the cause.

use super::super::call::connect;
use super::{error_context, io_error, log_to_stderr, report_warning};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a request is retried while the agent or the coordinators are unavailable.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// How long an outage may last, or a required copy be missing, before the user gets a warning.
const OUTAGE_WARNING_DELAY: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The size of the buffer through which a file is received.
const BUFFER_BYTES: usize = 1 << 16;

/// Why a request has failed.
enum Failure {
    /// The storage or the owner's quota is full.
    Full(String),
    /// No reachable coordinator has the copy.
    Missing(String),
    /// The agent or the coordinators are unavailable.
    Outage(String),
    /// The worker cannot write the file that it receives.
    Local(io::Error),
}

pub(super) struct AgentClient {
    pub(super) socket: PathBuf,
    /// How long a request is retried while the storage is full, or a required copy is missing.
    pub(super) timeout: Duration,
}

impl AgentClient {
    /// Stores the copy `name`, whose size is about `size_bytes`. `subject` describes the copy in
    /// messages.
    pub(super) fn put(&self, name: &str, size_bytes: u64, subject: &str) -> io::Result<()> {
        let request = format!("put {name} {size_bytes}");
        self.retry(&format!("store {subject}"), || self.call(&request, &mut io::sink()))
    }

    /// Downloads a file of the item list.
    pub(super) fn get_list_file(&self, name: &str, file: &str, path: &Path) -> io::Result<()> {
        self.retry("fetch the list of items", || self.download(name, file, path))
    }

    /// Downloads a file of results. Returns whether a coordinator has it.
    pub(super) fn get_batch_file(&self, name: &str, file: &str, path: &Path) -> io::Result<bool> {
        self.retry("fetch a finished batch", || match self.download(name, file, path) {
            Err(Failure::Missing(_)) => Ok(false),
            result => result.map(|()| true),
        })
    }

    /// Like `get_batch_file`, but requests `.from-JOB-COPY`, which returns quickly if the copy is
    /// missing. Only a job with `batch.from` may call this.
    pub(super) fn get_optional_file(
        &self,
        job_id: u64,
        copy: impl std::fmt::Display,
        file: &str,
        path: &Path,
    ) -> io::Result<bool> {
        let is_downloaded = self.get_batch_file(&format!(".from-{job_id}-{copy}"), file, path)?;
        Ok(is_downloaded && path.metadata()?.len() > 0)
    }

    fn download(&self, name: &str, file: &str, path: &Path) -> Result<(), Failure> {
        let download_result = File::create(path)
            .map_err(Failure::Local)
            .and_then(|mut destination| self.call(&format!("get {name} {file}"), &mut destination));
        download_result.map_err(|failure| match failure {
            Failure::Local(error) => Failure::Local(error_context("write", path)(error)),
            Failure::Full(_) | Failure::Missing(_) | Failure::Outage(_) => failure,
        })
    }

    /// Repeats a request until it succeeds or times out. Warns the user once while it waits.
    fn retry<T>(&self, action: &str, request: impl Fn() -> Result<T, Failure>) -> io::Result<T> {
        let started_at = Instant::now();
        let mut delay = RETRY_DELAY_MIN;
        let mut has_warned = false;
        loop {
            let (cause, timeout, warning_delay) = match request() {
                Ok(value) => return Ok(value),
                Err(Failure::Local(error)) => return Err(error),
                Err(Failure::Full(cause)) => {
                    let fix = "free space with `yard rm`, or submit the job with batch.output; \
                               the finished batches are kept for `yard retry`";
                    (format!("{cause}; {fix}"), self.timeout, Duration::ZERO)
                }
                Err(Failure::Missing(cause)) => (cause, self.timeout, OUTAGE_WARNING_DELAY),
                Err(Failure::Outage(cause)) => (cause, OUTAGE_TIMEOUT, OUTAGE_WARNING_DELAY),
            };
            if started_at.elapsed() >= timeout {
                return Err(io_error(format!("cannot {action}: {cause}")));
            }
            if !has_warned && started_at.elapsed() >= warning_delay {
                has_warned = true;
                log_to_stderr(format_args!("waiting to {action}: {cause}"));
                report_warning(&format!("batch: a worker had to wait to {action}: {cause}"));
            }
            std::thread::sleep(delay);
            delay = RETRY_DELAY_MAX.min(delay * 2);
        }
    }

    /// Sends one request, and writes the data of the reply to `destination`.
    fn call(&self, request: &str, destination: &mut dyn Write) -> Result<(), Failure> {
        let agent_outage =
            |error| Failure::Outage(format!("cannot reach the node's agent: {error}"));
        let mut stream = connect(&self.socket).map_err(agent_outage)?;
        stream.write_all(format!("{request}\n").as_bytes()).map_err(agent_outage)?;
        let mut reader = BufReader::new(stream);
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).map_err(agent_outage)?;
            let line = line.trim_end();
            let mut remaining_bytes: usize = match line.split_once(' ').unwrap_or((line, "")) {
                ("ok", _) => return Ok(()),
                ("data", len) => len.parse().unwrap_or(0),
                ("full", cause) => return Err(Failure::Full(cause.into())),
                ("missing", cause) => return Err(Failure::Missing(cause.into())),
                ("error", cause) => return Err(Failure::Outage(cause.into())),
                _ => return Err(Failure::Outage("the node's agent has stopped".into())),
            };
            while remaining_bytes > 0 {
                let chunk = &mut buffer[..remaining_bytes.min(BUFFER_BYTES)];
                reader.read_exact(chunk).map_err(agent_outage)?;
                destination.write_all(chunk).map_err(Failure::Local)?;
                remaining_bytes -= chunk.len();
            }
        }
    }
}
