//! Adds the diagnosis of a failure to its report, and selects the stderr that explains it.

use super::failure_report::task_label;
use crate::api::Api;
use crate::assignment_location::assignment_locations;
use crate::attempts::AllocationRecord;
use crate::diagnosis::{FailedAttempt, diagnose, step_stderr_tail, worker_stderr_tail};
use crate::masking::mask_culprit;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::resume::needs_diagnosis;
use yard_core::state::{Job, State};
use yard_core::watchdog::{Conclusion, Diagnosis, ErrorKind, WatchdogCommand};
use yard_present::view::diagnosis;
use yard_proto::v1;
use yard_watchdog::errors::has_launcher_summary;

/// How long an explanation waits for a diagnosis that is not in the attempt history.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after a gang's failure, the leader may not have committed its diagnosis yet.
const COMMIT_DELAY_MS_MAX: u64 = 30_000;

impl Api {
    /// Completes a failure report. Returns the end of the stderr to show, which is not masked yet.
    pub(super) async fn add_diagnosis(
        &self,
        state: &State,
        (id, job): (JobId, &Job),
        task: TaskIndex,
        report: &mut v1::FailureReport,
    ) -> Bytes {
        use v1::ExitKind::{Exited, Signaled, Stalled, TimedOut};
        if !matches!(
            report.cause.unwrap_or_default().kind(),
            Exited | Signaled | Stalled | TimedOut
        ) {
            return self.failure_stderr_tail(id, task, report.attempt).await;
        }
        let number = AttemptNumber(report.attempt);
        let resume_record = job.resume_record(task);
        report.resume =
            resume_record.and_then(|record| yard_convert::resume_status_to_proto(record, number));
        // Exclude the attempt number 0, for which `find_attempt` would return any attempt.
        let history_entry = self.attempts.find_attempt(id, task, number).filter(|_| number.0 > 0);
        let mut tail = Bytes::new();
        if let Some((allocation, record)) = history_entry {
            let attempt = FailedAttempt { job: id, task, number, allocation };
            let is_resume_decision_pending = report
                .resume
                .is_some_and(|resume| resume.decision() == v1::ResumeDecision::Pending);
            let diagnosis = match recorded_diagnosis(job, &record, task) {
                None if !is_resume_decision_pending => {
                    self.diagnose_now(state, attempt, &record).await
                }
                recorded => recorded,
            };
            if let Some(diagnosis) = diagnosis {
                report.diagnosis = Some(diagnosis_to_proto(state, &record, &diagnosis));
                tail = self
                    .point_report_at_culprit(state, (attempt, &record), &diagnosis, report)
                    .await;
            }
        }
        diagnosis::add_facts_and_hint(
            report,
            &task_label(id, job, task),
            job.compiled.auto_resumes(),
        );
        if job.compiled.has_steps() {
            diagnosis::add_slurm_option(report);
        }
        if job.blockers.hold_reason.is_some() {
            diagnosis::hint_at_release(report, id.0);
        }
        if job.compiled.retry.infra == 0 {
            diagnosis::add_retry_requirement(report);
        }
        if tail.is_empty() {
            tail = self.failure_stderr_tail(id, task, report.attempt).await;
        }
        if job.compiled.has_steps() {
            tail = self.add_merged_output((id, task), report, tail).await;
        }
        tail
    }

    /// Diagnoses an attempt for this request, without committing the result. An attempt with
    /// several assignments is diagnosed only while the leader's diagnosis may still be pending. An
    /// attempt with one assignment is always diagnosed. That is cheap, and the leader may never do
    /// it: the leader skips single-rank jobs, unless they use `auto_resume`.
    async fn diagnose_now(
        &self,
        state: &State,
        attempt: FailedAttempt,
        record: &AllocationRecord,
    ) -> Option<Diagnosis> {
        let end = record.end_of(attempt.task).filter(|end| needs_diagnosis(end.cause))?;
        let now_ms = self.raft.local_cluster_ms().max(state.now_ms());
        let is_recent = now_ms.saturating_sub(end.ended_at.cluster_ms) < COMMIT_DELAY_MS_MAX;
        if record.assignments.len() > 1 && !is_recent {
            return None;
        }
        let findings = timeout(DIAGNOSIS_TIMEOUT, diagnose(self, attempt)).await.ok()?.ok()?;
        if !findings.is_informative {
            return None;
        }
        // This command is never proposed. It exists because `mask_culprit` takes a command.
        let mut command = WatchdogCommand {
            job: attempt.job,
            task: attempt.task,
            attempt: attempt.number,
            allocation: attempt.allocation,
            conclusion: Conclusion::Diagnosed(findings.diagnosis),
            evidence: None,
        };
        mask_culprit(self, &mut command).await;
        let Conclusion::Diagnosed(diagnosis) = command.conclusion else { return None };
        Some(diagnosis)
    }

    /// Sets the report's rank and node to those whose logs have the culprit's output. Returns the
    /// end of that stderr, which is empty if no culprit is known.
    async fn point_report_at_culprit(
        &self,
        state: &State,
        (attempt, record): (FailedAttempt, &AllocationRecord),
        diagnosis: &Diagnosis,
        report: &mut v1::FailureReport,
    ) -> Bytes {
        let (Some(culprit), Some(job)) = (&diagnosis.culprit, state.jobs.get(attempt.job)) else {
            return Bytes::new();
        };
        let key = (attempt.job, attempt.task, attempt.number);
        let locations = assignment_locations(job, attempt.allocation, &record.assignments, key);
        let on_node = locations.iter().zip(&record.assignments);
        let on_node = on_node.filter(|(location, _)| location.node == culprit.node);
        // Prefer the assignment that contains the culprit's rank. There may be none: under a
        // launcher such as `torchrun`, all workers of a node write to the logs of its first rank.
        let candidates = on_node.map(|(location, assignment)| {
            let local_rank = culprit.rank.checked_sub(location.first_rank);
            (location, *assignment, local_rank.filter(|rank| *rank < location.rank_count))
        });
        let Some((location, assignment, local_rank)) =
            candidates.min_by_key(|(_, _, local_rank)| local_rank.is_none())
        else {
            return Bytes::new();
        };
        if job.compiled.has_steps() {
            report.rank = Some(culprit.rank);
            report.node = record.node_names.name_of(state, culprit.node);
            let tail = timeout(DIAGNOSIS_TIMEOUT, step_stderr_tail(self, location, culprit.rank));
            return tail.await.ok().flatten().unwrap_or_default().into();
        }
        let local_rank = local_rank.unwrap_or(0);
        report.rank = Some(location.first_rank + local_rank);
        report.node = record.node_names.name_of(state, culprit.node);
        let is_prepare_log = false;
        let tail = self
            .read_log_tail(key, attempt.allocation, assignment, local_rank, is_prepare_log)
            .await;
        if has_launcher_summary(&String::from_utf8_lossy(&tail))
            && let Ok(Some((rank, worker_tail))) =
                timeout(DIAGNOSIS_TIMEOUT, worker_stderr_tail(self, location, culprit.rank)).await
        {
            report.is_stderr_of_waiting_rank = rank != culprit.rank;
            return worker_tail.into();
        }
        // If the culprit's stderr is empty, the caller shows that of the rank that failed. A failed
        // rank other than the culprit is assumed to have waited for the culprit.
        let failure = record.most_relevant_failure_of(attempt.task);
        let failed_rank = failure.and_then(|failure| record.global_rank_of(state, failure));
        report.is_stderr_of_waiting_rank = tail.is_empty() && failed_rank != report.rank;
        tail
    }
}

/// The diagnosis of a finished attempt for the API, without a request to any node.
pub(super) fn recorded_diagnosis_to_proto(
    state: &State,
    job: &Job,
    record: &AllocationRecord,
    task: TaskIndex,
) -> Option<v1::Diagnosis> {
    Some(diagnosis_to_proto(state, record, &recorded_diagnosis(job, record, task)?))
}

/// The diagnosis on which `auto_resume` decided, or else the one in the attempt history.
fn recorded_diagnosis(job: &Job, record: &AllocationRecord, task: TaskIndex) -> Option<Diagnosis> {
    let end = record.end_of(task)?;
    let last_failure = job.resume_record(task).and_then(|record| record.last_failure.as_ref());
    if let Some(failure) = last_failure.filter(|failure| failure.attempt == end.attempt) {
        // If no hang was recorded and there is no culprit, `stall.kill` has stopped the attempt.
        // The exit cause already says so, and the diagnosis would add nothing.
        let is_plain_stall = failure.diagnosis.kind == ErrorKind::Hang
            && record.watchdog_finding_of(task).is_none_or(|finding| finding.hang.is_none())
            && failure.diagnosis.culprit.is_none();
        return (!is_plain_stall).then(|| failure.diagnosis.clone());
    }
    let finding = record.watchdog_finding_of(task)?;
    let was_stopped_hanging = matches!(end.cause, ExitCause::Stalled | ExitCause::TimedOut);
    let hang = finding.hang.as_ref().filter(|_| was_stopped_hanging);
    finding.diagnosis.clone().or_else(|| hang.map(|hang| Diagnosis::of_hang(Some(hang))))
}

/// Converts a diagnosis. The culprit's node name comes from the record, which has it even
/// after the node was removed.
fn diagnosis_to_proto(
    state: &State,
    record: &AllocationRecord,
    diagnosis: &Diagnosis,
) -> v1::Diagnosis {
    let mut message = yard_convert::diagnosis_to_proto(state, diagnosis);
    if let Some((culprit_message, culprit)) =
        message.culprit.as_mut().zip(diagnosis.culprit.as_ref())
    {
        culprit_message.node = record.node_names.name_of(state, culprit.node);
    }
    message
}
