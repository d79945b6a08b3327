//! `yard rehearse`: starts a copy of a task from that task's checkpoint, as after the loss of a
//! node, and reports whether its training has continued.

use crate::args::RehearseArgs;
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use yard_common::save_name::{counters_of, numbers_in};
use yard_present::text::sanitize;
use yard_present::view::checkpoint_status::{newest_safe, step_noun};
use yard_proto::v1::{self, ResumeCheck, SnapshotEvidence, TaskState};
use yard_sdk::retry::submit_rehearsal;
use yard_sdk::select::resolve_one;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a copy is found queued before the user gets a note.
const QUEUED_POLLS_BEFORE_NOTE: u32 = 20;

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
    /// The attempt has ended before its first save.
    Ended,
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
    let name = format!("{} {}", step_noun(before.has_snapshots), before.resume_step.unwrap_or(0));
    let (subject, logs, verdict) = if args.in_place {
        print_message(&format!("{selected}: restarting, and waiting for the next save"));
        let tasks = index.map(|first| v1::TaskRange { first, len: 1 });
        let request = v1::RequeueRequest { job_id: selected.job, tasks, ..Default::default() };
        session.client.requeue(request).await?;
        let attempt = attempt + 1;
        let logs = format!("{} --attempt {attempt}", selected.job);
        (format!("attempt {attempt}"), logs, task.judge(attempt, &before).await?)
    } else {
        let mut interrupt =
            signal(SignalKind::interrupt()).map_err(|it| Failure::local(&it, ""))?;
        task.job_id = submit_rehearsal(session, selected.job, index).await?;
        let copy = task.job_id;
        print_message(&format!("{selected}: waiting for the first save of its copy, job {copy}"));
        let verdict = tokio::select! {
            verdict = task.judge(/* attempt */ 1, &before) => verdict,
            _ = interrupt.recv() => Err(Failure::usage("the rehearsal was interrupted", "")),
        };
        let cleanup = task.discard(matches!(verdict, Ok(Verdict::Continued))).await;
        ("its copy".into(), format!("{copy} --attempt 1"), cleanup.and(verdict)?)
    };
    print_message(&match verdict {
        Verdict::Continued => format!("{selected}: passed: {subject} continued from {name}"),
        Verdict::StartedOver => format!(
            "{selected}: failed: {subject} did not continue from {name}, but started over. To \
             correct the job, cancel it, and run `yard retry {selected} --set \
             checkpoint.resume_args=ARGUMENTS`"
        ),
        Verdict::Unknown => format!(
            "{selected}: not verified: {subject} saved again, but its node does not record \
             whether it read {name}; check `yard logs {logs}`"
        ),
        Verdict::Ended => {
            format!("{selected}: failed: {subject} ended before it saved; see `yard logs {logs}`")
        }
    });
    Ok(if verdict == Verdict::Continued { 0 } else { exit::FAILED })
}

impl Task<'_> {
    /// Waits for the first save of an attempt. `before` has the checkpoints from which it resumes.
    async fn judge(
        &mut self,
        attempt: u32,
        before: &v1::CheckpointStatus,
    ) -> Result<Verdict, Failure> {
        let mut resumed = newest_safe(before).cloned().unwrap_or_default();
        let mut queued_count = 0;
        loop {
            let (current_attempt, status) = self.poll().await?;
            // An attempt that is stopped may save once more.
            let mut earlier = status.checkpoints.iter().filter(|stored| stored.attempt < attempt);
            resumed = earlier
                .find(|it| is_whole(it) && it.step > resumed.step)
                .cloned()
                .unwrap_or(resumed);
            if let Some(verdict) = verdict(&status, attempt, &resumed) {
                return Ok(verdict);
            } else if current_attempt > attempt || has_finished(&status) {
                return Ok(Verdict::Ended);
            }
            queued_count += u32::from(status.task_state() == TaskState::Queued && attempt == 1);
            if queued_count == QUEUED_POLLS_BEFORE_NOTE {
                queued_count += 1;
                print_message(&format!(
                    "note: the copy is queued; see `yard why {}`. If the job occupies all suitable \
                     nodes, press Ctrl-C, and add --in-place",
                    self.job_id
                ));
            }
        }
    }

    /// Cancels a copy. Also removes it, unless its logs are needed.
    async fn discard(&mut self, should_remove: bool) -> Result<(), Failure> {
        let (client, job_id) = (&self.session.client, self.job_id);
        // The copy may finish at any time, and then cannot be canceled.
        let cancel = client.cancel(v1::CancelRequest { job_id, ..Default::default() }).await;
        if !has_finished(&self.poll().await?.1) {
            cancel?;
        }
        while should_remove && !has_finished(&self.poll().await?.1) {}
        if should_remove {
            client.remove_job(v1::RemoveJobRequest { job_id, ..Default::default() }).await?;
        }
        Ok(())
    }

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
                "run `yard set JOB --checkpoint`; or, with checkpoint.dir, run `yard requeue` and \
                 compare the logs",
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
    resumed: &v1::StoredCheckpoint,
) -> Option<Verdict> {
    let saved = status.checkpoints.iter().filter(|stored| stored.attempt == attempt);
    let first = saved.filter(is_whole).rfind(|stored| stored.step.is_some())?;
    Some(match first.resume_check() {
        // A script may read its checkpoint, and still start over.
        ResumeCheck::Loaded if has_lower_step(&first.path, &resumed.path) => Verdict::StartedOver,
        ResumeCheck::Loaded => Verdict::Continued,
        ResumeCheck::StartedOver => Verdict::StartedOver,
        ResumeCheck::Unspecified if status.has_snapshots => Verdict::Unknown,
        ResumeCheck::Unspecified if first.step > resumed.step => Verdict::Continued,
        ResumeCheck::Unspecified => Verdict::StartedOver,
    })
}

/// Whether two saves are in one directory, and the first has the lower step or epoch in its name.
fn has_lower_step(path: &str, other_path: &str) -> bool {
    let [(directory, steps), (other_directory, other_steps)] = [path, other_path].map(|path| {
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        (directory, counters_of(&numbers_in(name, /* is_directory */ true)).collect::<Vec<_>>())
    });
    directory == other_directory && !steps.is_empty() && steps < other_steps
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
            verdict(&status, 2, &v1::StoredCheckpoint { step: Some(100), ..Default::default() })
        };
        assert_eq!(verdict_for(1, 100), None);
        assert_eq!(verdict_for(2, 100), Some(Verdict::StartedOver));
        assert_eq!(verdict_for(2, 200), Some(Verdict::Continued));
    }

    #[test]
    fn a_lower_step_counts_only_in_the_same_directory() {
        assert!(has_lower_step("out/step-5.pt", "out/step-40.pt"));
        assert!(!has_lower_step("out/fold1/epoch-0", "out/fold0/epoch-9"));
        assert!(!has_lower_step("out/last.pt", "out/step-40.pt"));
    }
}
