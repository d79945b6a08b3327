//! Runs one test job: submits it, waits with a time limit, reads its logs, and removes it.

use super::outcome::{Check, Outcome};
use crate::failure::Failure;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use yard_client::{ClientError, LogItem};
use yard_common::Diagnostic;
use yard_present::text;
use yard_present::view::state::has_ended;
use yard_proto::{TEST_JOB_LABEL, v1};
use yard_sdk::Cluster;
use yard_sdk::code::{self, CodeBundle, GeneratedFiles};

/// A file of the uploaded code, and its only line.
pub(super) const CODE_FILE: &str = "yard-test/marker";
pub(super) const CODE_TEXT: &str = "uploaded";
/// The uploaded package list. It names no package, since the nodes may be unable to reach an index.
pub(super) const REQUIREMENTS_FILE: &str = "yard-test/requirements.txt";

/// How long a job may wait in its queue. It needs no resources, so only a quota delays it.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a job may take in all.
const JOB_TIMEOUT: Duration = Duration::from_secs(90);
/// The time limit for reading a job's logs, and that for removing the job.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// How many lines of a failed job's logs are shown.
const ERROR_LINES_MAX: usize = 3;
/// The most of each rank's stdout that is read.
const STDOUT_BYTES_MAX: usize = 1 << 20;

/// Runs test jobs concurrently.
pub(super) struct JobRunner {
    cluster: Cluster,
    code: Arc<CodeBundle>,
    /// Held during a submission, so that the code is uploaded once.
    submission_lock: tokio::sync::Mutex<()>,
    leftover_job_ids: Mutex<Vec<u64>>,
}

/// A job to run.
pub(super) struct TestJob<'a> {
    pub(super) check: Check,
    /// The job has one rank on each. They are in one pool.
    pub(super) nodes: &'a [&'a v1::Node],
    /// The fields of the job file that are specific to the check.
    pub(super) fields: Value,
    /// Whether the check has its result. A failed job needs no mention here.
    pub(super) is_done: fn(&v1::GetJobResponse) -> bool,
}

/// A job that is done.
pub(super) struct JobResult {
    pub(super) job: v1::GetJobResponse,
    /// The stdout of each rank; `None` if the logs cannot be read.
    pub(super) stdout_by_rank: Option<BTreeMap<u32, String>>,
}

pub(super) fn has_succeeded(response: &v1::GetJobResponse) -> bool {
    response.job.as_ref().is_some_and(|job| job.state() == v1::JobState::Succeeded)
}

impl JobRunner {
    pub(super) fn new(cluster: Cluster) -> Result<JobRunner, Failure> {
        let files = GeneratedFiles::from([
            (CODE_FILE.into(), format!("{CODE_TEXT}\n").into()),
            (REQUIREMENTS_FILE.into(), "--no-index\n".into()),
        ]);
        let code = Arc::new(code::bundle_from_memory(&files)?);
        let (submission_lock, leftover_job_ids) = Default::default();
        Ok(JobRunner { cluster, code, submission_lock, leftover_job_ids })
    }

    /// The jobs that could not be removed.
    pub(super) fn into_leftover_job_ids(self) -> Vec<u64> {
        self.leftover_job_ids.into_inner()
    }

    /// Runs a job. The error, which names no node yet, says why the job failed or did not run.
    pub(super) async fn run(&self, test: TestJob<'_>) -> Result<JobResult, Outcome> {
        let job_id = self.submit(&test).await.map_err(|error| {
            let problem = format!("cannot submit the test job: {}", error.message);
            Outcome::untested(test.check, problem, error.cli_fix())
        })?;
        let result = self.wait_for_result(job_id, &test).await.unwrap_or_else(|error| {
            let Diagnostic { message, fix, .. } = Failure::from(error).diagnostic;
            Err(Outcome::untested(test.check, format!("cannot read the test job: {message}"), fix))
        });
        if !matches!(timeout(CLEANUP_TIMEOUT, self.remove(job_id)).await, Ok(Ok(()))) {
            self.leftover_job_ids.lock().push(job_id);
        }
        result
    }

    async fn submit(&self, test: &TestJob<'_>) -> Result<u64, yard_sdk::Error> {
        let node_names: Vec<&str> = test.nodes.iter().map(|node| node.name.as_str()).collect();
        let mut spec = json!({
            "name": TEST_JOB_LABEL,
            "labels": { TEST_JOB_LABEL: "doctor" },
            "pool": test.nodes[0].pool,
            "nodes": node_names.len(),
            "place": { "only_nodes": node_names },
            // The pool's default image may take long to pull, or be unreachable.
            "image": "host",
            "time_limit": "2m",
            "prepare_timeout": "2m",
            "stop": { "grace": "1s" },
            "retry": "none",
        });
        for (key, value) in test.fields.as_object().into_iter().flatten() {
            spec[key] = value.clone();
        }
        let code = spec.get("code").map(|_| &self.code);
        let request = v1::SubmitRequest {
            spec: spec.to_string(),
            format: v1::SpecFormat::Yaml.into(),
            submit_dir: "/".into(),
            ..v1::SubmitRequest::default()
        };
        let _guard = self.submission_lock.lock().await;
        Ok(code::submit(&self.cluster, request, code).await?.job_id)
    }

    async fn wait_for_result(
        &self,
        job_id: u64,
        test: &TestJob<'_>,
    ) -> Result<Result<JobResult, Outcome>, ClientError> {
        let submitted_at = Instant::now();
        let is_over = |response: &v1::GetJobResponse| {
            let Some(job) = &response.job else { return true };
            let time_limit = if job.attempt == 0 { START_TIMEOUT } else { JOB_TIMEOUT };
            (test.is_done)(response)
                || has_ended(job) && !has_succeeded(response)
                || submitted_at.elapsed() > time_limit
        };
        let job = self.poll(job_id, is_over).await?;
        if !(test.is_done)(&job) {
            let request = v1::ExplainRequest { job_id, task_index: None };
            let explanation = self.cluster.client.explain(request).await?.explanation;
            let job = job.job.unwrap_or_default();
            return Ok(Err(explain(test.check, &job, explanation.unwrap_or_default())));
        }
        let stdout_by_rank = timeout(CLEANUP_TIMEOUT, self.read_stdout(job_id)).await;
        Ok(Ok(JobResult { job, stdout_by_rank: stdout_by_rank.ok().and_then(Result::ok) }))
    }

    async fn poll(
        &self,
        job_id: u64,
        is_over: impl Fn(&v1::GetJobResponse) -> bool,
    ) -> Result<v1::GetJobResponse, ClientError> {
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            let response = self.cluster.client.job(v1::GetJobRequest { job_id }).await?;
            if is_over(&response) {
                return Ok(response);
            }
            sleep(interval).await;
            interval = (interval + POLL_INTERVAL_MIN).min(POLL_INTERVAL_MAX);
        }
    }

    async fn read_stdout(&self, job_id: u64) -> Result<BTreeMap<u32, String>, ClientError> {
        let stream = v1::LogStream::Stdout.into();
        let request = v1::LogsRequest { job_id, stream, ..v1::LogsRequest::default() };
        let mut logs = self.cluster.client.logs(request);
        let mut stdout_by_rank = BTreeMap::<u32, String>::new();
        while let Some(item) = logs.next().await? {
            let LogItem::Chunk(chunk) = item else { continue };
            let stdout = stdout_by_rank.entry(chunk.rank).or_default();
            if stdout.len() < STDOUT_BYTES_MAX {
                stdout.push_str(&String::from_utf8_lossy(&chunk.data));
            }
        }
        Ok(stdout_by_rank)
    }

    async fn remove(&self, job_id: u64) -> Result<(), ClientError> {
        let client = &self.cluster.client;
        let is_finished =
            |response: &v1::GetJobResponse| response.job.as_ref().is_none_or(has_ended);
        if !is_finished(&client.job(v1::GetJobRequest { job_id }).await?) {
            // This fails if the job has just finished. After other errors, the removal times out.
            let _ = client.cancel(v1::CancelRequest { job_id, ..Default::default() }).await;
            self.poll(job_id, is_finished).await?;
        }
        client.remove_job(v1::RemoveJobRequest { job_id, ..Default::default() }).await.map(drop)
    }
}

/// Why a job has given no result.
fn explain(check: Check, job: &v1::Job, explanation: v1::Explanation) -> Outcome {
    if job.attempt == 0 {
        let problem = format!("the test job did not start: {}", text::reason(explanation.reason));
        return Outcome::untested(check, problem, "see `yard queue ls` and `yard node ls`");
    }
    let log_fix = "see `yard node show NODE`, and `journalctl -u yard-agent` on the node";
    let Some(failure) = explanation.failure else {
        let problem = format!("the test did not finish within {} s", JOB_TIMEOUT.as_secs());
        return Outcome::failed(check, problem, log_fix);
    };
    let cause = failure.cause.unwrap_or_default();
    let problem = format!("the test job failed with {}", text::cause(&cause));
    if matches!(cause.fault(), v1::Fault::Reclaim | v1::Fault::Request) {
        return Outcome::untested(check, problem, "run `yard doctor --deep` again");
    }
    let mut lines = yard_present::view::terminal::quoted_lines(&failure.stderr_tail);
    lines.retain(|line| !line.trim().is_empty());
    let details = match &lines[lines.len().saturating_sub(ERROR_LINES_MAX)..] {
        [] => failure.facts.join("; "),
        last_lines => last_lines.join("; "),
    };
    Outcome::failed(check, problem, log_fix).with_details(details)
}
