//! `yard rehearse`: restarts a task from the copy of its checkpoint, as after the loss of a node,
//! and reports whether its training has continued.

use crate::args::RehearseArgs;
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use std::time::Duration;
use yard_present::text::sanitize;
use yard_present::view::checkpoint_status::{newest_safe, step_noun};
use yard_proto::v1::{self, ResumeCheck, SnapshotEvidence, TaskState};
use yard_sdk::select::resolve_one;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The task that is rehearsed.
struct Task<'a> {
    session: &'a Session,
    job_id: u64,
    index: Option<u32>,
    /// The warnings that were printed.
    warnings: Vec<String>,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Continued,
    StartedOver,
    /// The node cannot tell whether the job has read its snapshot.
    Unknown,
}

pub(crate) async fn run(session: &Session, args: &RehearseArgs) -> Result<u8, Failure> {
    let selected = resolve_one(session, &args.job).await?;
    let job = session.client.job(v1::GetJobRequest { job_id: selected.job }).await?;
    let is_array = job.job.is_some_and(|job| job.is_array);
    let index = match selected.tasks[..] {
        [range] if range.len == 1 => Some(range.first),
        [] if !is_array => None,
        _ => {
            let fix = format!("name one, as in yard rehearse '{}[INDEX]'", selected.job);
            return Err(Failure::usage(format!("job {selected} has several tasks"), fix));
        }
    };
    let mut task = Task { session, job_id: selected.job, index, warnings: Vec::new() };
    print_message(&format!("{selected}: waiting for a safe checkpoint"));
    let (attempt, before) = loop {
        let (attempt, status) = task.poll().await?;
        if status.task_state() == TaskState::Running
            && attempt > 0
            && newest_safe(&status).is_some()
        {
            break (attempt, status);
        } else if has_finished(&status) {
            print_message(&format!(
                "{selected}: the job has finished, so there is nothing to restart; `yard why \
                 {selected}` shows its result"
            ));
            return Ok(exit::FAILED);
        }
    };
    print_message(&format!("{selected}: restarting from the copy, and waiting for the next save"));
    let tasks = index.map(|first| v1::TaskRange { first, len: 1 });
    session
        .client
        .requeue(v1::RequeueRequest { job_id: selected.job, tasks, ..Default::default() })
        .await?;
    let mut resumed_step = before.resume_step;
    let verdict = loop {
        let (current_attempt, status) = task.poll().await?;
        // The stopped attempt may have saved once more.
        let earlier = status.checkpoints.iter().filter(|stored| stored.attempt <= attempt);
        resumed_step =
            earlier.filter(is_whole).filter_map(|stored| stored.step).max().max(resumed_step);
        let has_failed = current_attempt > attempt + 1 || has_finished(&status);
        match verdict(&status, attempt + 1, resumed_step) {
            None if !has_failed => {}
            verdict => break verdict,
        }
    };
    let name = format!("{} {}", step_noun(before.has_snapshots), resumed_step.unwrap_or(0));
    let (job, attempt) = (selected.job, attempt + 1);
    let logs = format!("`yard logs {job} --attempt {attempt}`");
    print_message(&match verdict {
        Some(Verdict::Continued) => {
            format!("{selected}: passed: attempt {attempt} continued from {name}")
        }
        Some(Verdict::StartedOver) => format!(
            "{selected}: failed: attempt {attempt} did not continue from {name}, but started \
             over; set checkpoint.resume_args to the arguments that make the script resume"
        ),
        Some(Verdict::Unknown) => format!(
            "{selected}: not verified: attempt {attempt} saved again, but its node does not record \
             whether it read {name}; check {logs}"
        ),
        None => {
            format!("{selected}: failed: attempt {attempt} ended before it saved again; see {logs}")
        }
    });
    Ok(if verdict == Some(Verdict::Continued) { 0 } else { exit::FAILED })
}

impl Task<'_> {
    /// Returns the task's running attempt, or 0, and its checkpoints after a pause. Prints new
    /// warnings.
    async fn poll(&mut self) -> Result<(u32, v1::CheckpointStatus), Failure> {
        tokio::time::sleep(POLL_INTERVAL).await;
        let request = v1::ExplainRequest { job_id: self.job_id, task_index: self.index };
        let explanation =
            self.session.client.explain(request).await?.explanation.unwrap_or_default();
        for remark in yard_present::view::remark::classified(&explanation).task {
            // The verdict reports a start-over.
            if remark.kind() == v1::RemarkKind::Warning
                && remark.topic() != v1::RemarkTopic::StartedOver
                && !self.warnings.contains(&remark.text)
            {
                print_message(&format!("warning: {}", sanitize(&remark.text)));
                self.warnings.push(remark.text);
            }
        }
        let status = explanation.managed_checkpoints.ok_or_else(|| {
            Failure::usage(
                format!("the cluster keeps no copies of the checkpoints of job {}", self.job_id),
                "set checkpoint.path; or, with checkpoint.dir, run `yard requeue` and compare the \
                 logs",
            )
        })?;
        Ok((explanation.progress.map_or(0, |progress| progress.attempt), status))
    }
}

fn has_finished(status: &v1::CheckpointStatus) -> bool {
    matches!(status.task_state(), TaskState::Succeeded | TaskState::Failed | TaskState::Cancelled)
}

fn is_whole(stored: &&v1::StoredCheckpoint) -> bool {
    stored.is_safe && stored.evidence() != SnapshotEvidence::Partial
}

/// Judges the first checkpoint that `attempt` has saved; `None` if it has none yet.
fn verdict(
    status: &v1::CheckpointStatus,
    attempt: u32,
    resumed_step: Option<u64>,
) -> Option<Verdict> {
    let saved = status.checkpoints.iter().filter(|stored| stored.attempt == attempt);
    let first = saved.filter(is_whole).rfind(|stored| stored.step.is_some())?;
    Some(match first.resume_check() {
        ResumeCheck::Loaded => Verdict::Continued,
        ResumeCheck::StartedOver => Verdict::StartedOver,
        ResumeCheck::Unspecified if status.has_snapshots => Verdict::Unknown,
        ResumeCheck::Unspecified if first.step > resumed_step => Verdict::Continued,
        ResumeCheck::Unspecified => Verdict::StartedOver,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_checkpoint_shows_a_resume_only_if_its_step_is_higher() {
        let verdict_for = |attempt, step| {
            let stored = v1::StoredCheckpoint {
                attempt,
                step: Some(step),
                is_safe: true,
                ..Default::default()
            };
            let status = v1::CheckpointStatus { checkpoints: vec![stored], ..Default::default() };
            verdict(&status, 2, Some(100))
        };
        assert_eq!(verdict_for(1, 100), None);
        assert_eq!(verdict_for(2, 100), Some(Verdict::StartedOver));
        assert_eq!(verdict_for(2, 200), Some(Verdict::Continued));
    }
}
