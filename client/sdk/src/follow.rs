//! Follows a job: its events, its attempts, and their logs.

use crate::cluster::Cluster;
use crate::error::Error;
use std::time::Duration;
use tokio::time::timeout;
use yard_client::{ClientError, LogItem, Logs, Watch, WatchItem};
use yard_proto::v1;

/// How long to wait for a job before the user gets a note that explains the wait.
pub const WAIT_NOTE_DELAY: Duration = Duration::from_secs(1);

/// The note for a job whose ranks have exited, but which has not finished yet.
pub const SAVING_OUTPUTS_NOTE: &str = "its ranks have exited; their outputs are being saved";

/// Waits until an attempt with a number above `after_attempt` can have logs, and returns its
/// number. Returns `None` if the task finishes without such an attempt.
///
/// # Errors
/// If the call fails.
pub async fn next_attempt(
    cluster: &Cluster,
    job_id: u64,
    task: Option<u32>,
    after_attempt: u32,
) -> Result<Option<u32>, Error> {
    let mut last_note = String::new();
    loop {
        let TaskStatus { run: task_info, applied_index } =
            read_task_status(cluster, job_id, task).await?;
        let has_new_attempt = task_info.attempt > after_attempt;
        let mut is_saving_outputs = false;
        match task_info.state() {
            // Keep waiting: the attempt's node may not have received its assignment, and so has no
            // logs yet.
            v1::TaskState::Preparing => {}
            _ if has_new_attempt => return Ok(Some(task_info.attempt)),
            v1::TaskState::Succeeded | v1::TaskState::Failed | v1::TaskState::Cancelled => {
                return Ok(None);
            }
            // The caller has already read the logs of `after_attempt` to their end. So that
            // attempt's ranks have exited, and the task can only be saving its outputs.
            v1::TaskState::Running | v1::TaskState::Stopping => {
                is_saving_outputs = after_attempt > 0
            }
            _ => {}
        }
        // Check the state again after any event of the job. `Progress` only advances the watch's
        // position, and is not an event.
        let mut watch = watch_job(cluster, job_id, applied_index);
        let mut next_event = std::pin::pin!(async {
            while let Some(WatchItem::Progress(_)) = watch.next().await? {}
            Ok::<_, Error>(())
        });
        let note = if is_saving_outputs {
            SAVING_OUTPUTS_NOTE.into()
        } else if after_attempt == 0 {
            format!("waiting for the job to start; see `yard why {job_id}`")
        } else {
            format!("waiting for the next attempt; see `yard why {job_id}`")
        };
        if note != last_note {
            // A short wait needs no note.
            if let Ok(result) = timeout(WAIT_NOTE_DELAY, &mut next_event).await {
                result?;
                continue;
            }
            cluster.emit_note(note.clone());
            last_note = note;
        }
        next_event.await?;
    }
}

/// The state of a task as of one Raft log index.
#[derive(Clone, Debug)]
pub struct TaskStatus {
    /// The task's state and its last attempt. In the API, a `TaskRun` is not an execution, but a
    /// range of consecutive tasks with the same state and attempt. This range has a single task.
    pub run: v1::TaskRun,
    /// The Raft log index at which the state was read.
    pub applied_index: u64,
}

/// Reads the state of a task, by default the first of its job.
///
/// # Errors
/// If the call fails.
pub async fn read_task_status(
    cluster: &Cluster,
    job_id: u64,
    task: Option<u32>,
) -> Result<TaskStatus, Error> {
    // Without a range, the page holds the job's first task, whose index need not be 0.
    let tasks = task.map(|first| v1::TaskRange { first, len: 1 });
    let page = Some(v1::Page { size: 1, ..v1::Page::default() });
    let request = v1::ListTasksRequest { job_id, tasks, page, ..Default::default() };
    let response = cluster.client.tasks(request).await?;
    let applied_index = response.page.map_or(0, |page| page.applied_index);
    Ok(TaskStatus { run: response.runs.into_iter().next().unwrap_or_default(), applied_index })
}

/// Whether the cluster confirms that an attempt still runs. If so, a reader of its logs should keep
/// waiting after a timeout: the node's agent may reconnect until its lease expires, which can take
/// a minute.
pub async fn is_attempt_running(
    cluster: &Cluster,
    job_id: u64,
    task: Option<u32>,
    attempt: u32,
) -> bool {
    let Ok(status) = read_task_status(cluster, job_id, task).await else { return false };
    status.run.attempt == attempt && status.run.state() == v1::TaskState::Running
}

/// Watches the events of a job after the Raft log index `applied_index`.
pub fn watch_job(cluster: &Cluster, job_id: u64, applied_index: u64) -> Watch {
    let request = v1::WatchJobsRequest {
        from_index: applied_index + 1,
        job_ids: vec![job_id],
        ..v1::WatchJobsRequest::default()
    };
    cluster.client.watch_jobs(request)
}

/// Streams the logs of all ranks of a task, from its current attempt until the task finishes.
#[derive(Debug)]
pub struct LogFollower {
    cluster: Cluster,
    job_id: u64,
    task: Option<u32>,
    /// The attempt that was opened last; 0 before the first.
    attempt: u32,
    stream: Option<Logs>,
}

impl LogFollower {
    /// Follows a task, by default the first of its job.
    pub fn new(cluster: &Cluster, job_id: u64, task: Option<u32>) -> LogFollower {
        LogFollower { cluster: cluster.clone(), job_id, task, attempt: 0, stream: None }
    }

    /// The next log chunk of any rank, or `None` once the task has finished. Waits while the task
    /// is queued, and while the node of a running task is disconnected. Bytes that are no longer
    /// stored are reported to the user in a [`crate::Notice::Note`].
    ///
    /// # Errors
    /// If the call fails.
    pub async fn next(&mut self) -> Result<Option<v1::LogChunk>, Error> {
        loop {
            let Some(stream) = &mut self.stream else {
                let attempt =
                    next_attempt(&self.cluster, self.job_id, self.task, self.attempt).await?;
                let Some(attempt) = attempt else { return Ok(None) };
                self.attempt = attempt;
                self.stream = Some(self.cluster.client.logs(v1::LogsRequest {
                    job_id: self.job_id,
                    task: self.task,
                    attempt,
                    follow: true,
                    ..v1::LogsRequest::default()
                }));
                continue;
            };
            let item = match stream.next().await {
                Err(ClientError::TimedOut(reason))
                    if is_attempt_running(&self.cluster, self.job_id, self.task, self.attempt)
                        .await =>
                {
                    self.cluster.emit_note(format!("waiting: {reason}"));
                    continue;
                }
                result => result?,
            };
            match item {
                Some(LogItem::Chunk(chunk)) => return Ok(Some(chunk)),
                Some(LogItem::Gap(gap)) => {
                    let gap_description =
                        if gap.len == 0 { "may be incomplete" } else { "are missing" };
                    self.cluster.emit_note(format!(
                        "logs of rank {} {gap_description}: {}",
                        gap.rank, gap.reason
                    ));
                }
                // These only identify the attempt, and mark the end of a rank's stream.
                Some(LogItem::Head(_) | LogItem::End(_)) => {}
                None => self.stream = None,
            }
        }
    }
}
