//! Explains a job for `yard why`: the scheduler's reasons, how the last attempt failed, and the
//! status of the current attempt.
//!
//! The public API has its own names for some things that this module handles:
//!
//! - `progress`, `ProgressReport`: the status of the current attempt
//! - `share`: an assignment
//! - `silent`: stalled
//! - `contrast`: the ranks whose activity differs from the others'
//! - `late`: delayed log exports
//! - `unheard`: unreachable nodes
//! - `NodeFacts`: a node's last report, which `Sessions::node_facts` returns

mod exclusive;
mod failure_diagnosis;
mod failure_report;
mod findings;
mod leases;
pub(super) mod message;
mod node_events;
mod plan;
pub(super) mod policies;
pub(super) mod pool_waits;
mod preemption_obstacles;
mod quotas;
mod reported_metrics;
mod retried_task;
mod saving;
mod stderr_tail;
mod unavailable_mounts;
mod unreachable_nodes;

use crate::api::Api;
use crate::api::jobs::{checkpoint_advice, managed_checkpoint_advice, task_positions};
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::watchdog::hung_task;
use crate::attempts::AllocationRecord;
use crate::env::run_blocking;
use failure_diagnosis::recorded_diagnosis_to_proto;
use failure_report::FailureContext;
use retried_task::last_retried_task;
use std::io;
use unreachable_nodes::unreachable_nodes_of;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskIndex};
use yard_common::limits::{
    REPORTED_DELAYED_ASSIGNMENTS_MAX, REPORTED_DELAYED_EXPORTS_MAX, STALL_OUTLIERS_MAX,
};
use yard_common::spec::JobSpec;
use yard_common::spec::policy::Stall;
use yard_common::state::{AssignmentState, AttemptState, TaskState};
use yard_convert::{TaskIndices, ToProto};
use yard_core::fit::Demand;
use yard_core::portal::NotificationTrigger;
use yard_core::stall::{Outliers, find_outliers};
use yard_core::state::{Allocation, Job, State, TaskPhase, TaskStatus};
use yard_present::text;
use yard_present::view::{progress, remark, search};
use yard_proto::v1;
use yard_proto::v1::constraint::What as ConstraintKind;
use yard_scheduler::{Explanation, SchedulerInputs, explain};

/// The last failure of one of a job's tasks.
#[derive(Clone)]
pub(crate) struct TaskFailure {
    /// The task's index as users see it; `None` if the job is not an array.
    pub(crate) array_index: Option<u32>,
    pub(crate) report: v1::FailureReport,
}

/// The scheduler's explanation of a task, and the API message that presents it to the user.
struct SchedulingExplanation {
    explanation: Explanation,
    message: v1::Explanation,
}

impl Api {
    /// Explains one task of a job. The explanation is complete only on the leader, which has the
    /// nodes' reports.
    pub(crate) async fn explain_task(
        &self,
        view: View,
        request: v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, Refusal> {
        self.check_not_archived(&view, request.job_id).await?;
        let (id, job) = view.job(request.job_id)?;
        // Convert the array index that the user gave to the task's position in the job.
        let task = match request.task_index {
            Some(user_index) => {
                let range = v1::TaskRange { first: user_index, len: 1 };
                let position =
                    task_positions(job, Some(&range))?.map_or(user_index, |range| range.first);
                job.tasks.get(position).ok_or_else(|| Refusal::not_found("task", user_index))?;
                position
            }
            None => hung_task(&view.state, job).unwrap_or_else(|| most_relevant_task(job)),
        };
        let job_message = Some(yard_convert::job_to_proto(&view.state, id, job));
        let status = job.tasks.get(task).copied();
        let status = status.ok_or_else(|| Refusal::not_found("task", task))?;
        let mut explanation = self.explain_scheduling(&view, id, task).await?.message;
        // The details quote the job's logs.
        if view.may_read_logs(job) {
            let covers_whole_job = request.task_index.is_none();
            let task = (task, &status);
            self.add_details(&view, (id, job), task, covers_whole_job, &mut explanation).await;
        }
        Ok(v1::ExplainResponse {
            explanation: Some(explanation),
            job: job_message,
            applied_index: view.applied_index(),
            now: view.now_proto(),
        })
    }

    /// The failure that a notification describes, as `yard why` shows it to the job's owner;
    /// `None` if it shows none.
    pub(crate) async fn explain_job_failure(
        &self,
        id: JobId,
        trigger: NotificationTrigger,
    ) -> Option<TaskFailure> {
        let (_, state) = self.raft.state();
        let owner = state.jobs.get(id)?.owner;
        let view = self.view_from_state(state, owner);
        let job = &view.state.jobs[id];
        let is_array = job.compiled.array.is_some();
        let task = if is_array && trigger == NotificationTrigger::Retried {
            let entries = self.attempts.entries_of_job(id);
            let attempt_ends = entries.iter().flat_map(|(_, record)| &record.attempt_ends);
            last_retried_task(job.tasks.iter(), attempt_ends)?
        } else {
            most_relevant_task(job)
        };
        let report =
            self.diagnosed_failure_report(&view, (id, job), task, job.tasks.get(task)?).await?;
        let array_index = is_array.then(|| TaskIndices::for_job(&job.compiled).to_user_index(task));
        Some(TaskFailure { array_index, report })
    }

    /// The report on a task's last failure, with its diagnosis and the masked end of its log.
    async fn diagnosed_failure_report(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        task: TaskIndex,
        status: &TaskStatus,
    ) -> Option<v1::FailureReport> {
        let mut report = self.failure_report(view, (id, job), task, status)?;
        let unmasked_stderr_tail =
            self.add_diagnosis(&view.state, (id, job), task, &mut report).await;
        report.stderr_tail =
            self.mask_secrets(&view.state, job, &unmasked_stderr_tail).await.into();
        Some(report)
    }

    /// Adds a task's failure, its progress and the remarks to its explanation.
    async fn add_details(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
        covers_whole_job: bool,
        explanation: &mut v1::Explanation,
    ) {
        let now_ms = self.raft.local_cluster_ms().max(view.state.now_ms());
        explanation.failure = self.diagnosed_failure_report(view, (id, job), task, status).await;
        explanation.progress = self.current_attempt_status(&view.state, job, status, now_ms).await;
        if let Some(attempt_status) = &mut explanation.progress {
            self.add_node_reports(attempt_status, &view.state, (id, task), status, now_ms);
            attempt_status.hang = self.describe_hang(&view.state, (id, job), (task, status)).await;
            self.add_cached_straggler(attempt_status, view, job, task);
        }
        let failed_attempt = explanation.failure.as_ref().map(|it| AttemptNumber(it.attempt));
        if let Some(attempt) = failed_attempt.filter(|attempt| *attempt != status.attempt) {
            explanation.classified_remarks.get_or_insert_default().failure =
                self.storage_remarks(&view.state, (id, job), task, attempt).await;
        }
        self.add_remarks(view, (id, job), (task, status), covers_whole_job, explanation).await;
    }

    /// Explains whether a task waits, and why. Both `yard why` and `yard plan` begin with this.
    async fn explain_scheduling(
        &self,
        view: &View,
        id: JobId,
        task: TaskIndex,
    ) -> Result<SchedulingExplanation, Refusal> {
        let state = view.state.clone();
        let now_ms = view.now_ms();
        // The explanation runs scheduling rounds, which may be slow. So it counts toward the limit
        // on concurrent dry runs, and runs on a blocking thread.
        let permit = self.dry_runs.acquire().await?;
        let inputs =
            SchedulerInputs { locality: self.sessions.locality(), ..SchedulerInputs::default() };
        let dry_run = move || -> io::Result<Option<Explanation>> {
            let _permit = permit;
            Ok(explain(&state, now_ms, &inputs, id, task))
        };
        let explanation = run_blocking(&*self.env, dry_run).await.unwrap_or_else(|error| {
            tracing::error!(%error, job = %id, task, "cannot explain a job");
            None
        });
        let explanation = explanation.ok_or_else(|| {
            Refusal::without_error_code(
                tonic::Code::Internal,
                "cannot explain the job; see the coordinator's log",
            )
        })?;
        let is_visible = |job| view.can_see_job(job);
        let mut message =
            message::explanation_to_proto(&view.state, &explanation, now_ms, &is_visible);
        self.add_memory_reserves(&view.state, &mut message);
        let job = &view.state.jobs[id];
        exclusive::explain_whole_nodes(&view.state, job, &mut message);
        quotas::refine_advice(&view.state, job, &mut message);
        let notes = [policies::spares_note(job, &message), policies::labels_note(job, &message)];
        for note in notes.into_iter().flatten() {
            remark::append(&mut message, note);
        }
        Ok(SchedulingExplanation { explanation, message })
    }

    /// Adds the status of a task's managed checkpoints, and all remarks. `covers_whole_job` is true
    /// if the request names no task.
    async fn add_remarks(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
        covers_whole_job: bool,
        explanation: &mut v1::Explanation,
    ) {
        let state = &view.state;
        explanation.managed_checkpoints =
            yard_convert::task_checkpoint_status(state, (id, job), task);
        let mut remarks = self.task_remarks(view, (id, job), (task, status), explanation).await;
        if covers_whole_job && job.compiled.is_search_or_batch() {
            let details = super::job_details(state, id, job);
            explanation.job_summary = progress::summary(&details).unwrap_or_default();
        }
        let named_task = (!covers_whole_job).then_some(task);
        remarks.extend(self.reported_metrics_note((id, job), named_task).await.map(remark::note));
        let task_id = yard_common::id::TaskId { job: id, index: task };
        remarks.extend(crate::survivors::task_remarks(self, state, task_id));
        let mut checkpoint_warnings = managed_checkpoint_advice::explanation_warnings(
            state,
            (id, job),
            explanation,
            covers_whole_job,
        );
        if let Some(status) = &explanation.managed_checkpoints {
            let quota = self.checkpoint_quota(state);
            let warning = managed_checkpoint_advice::quota_warning(status, quota);
            let growth = || managed_checkpoint_advice::growth_remark(state, task_id, quota.1);
            checkpoint_warnings.extend(warning.map(remark::warning).or_else(growth));
        }
        let output_warnings = self.earlier_output_warnings(view, (id, job), (task, status)).await;
        remarks.extend(output_warnings.into_iter().map(remark::warning));
        for task_remark in remarks.into_iter().chain(checkpoint_warnings) {
            remark::append(explanation, task_remark);
        }
    }

    /// Adds to `attempt_status` the problems that the nodes of the current attempt have reported.
    fn add_node_reports(
        &self,
        attempt_status: &mut v1::ProgressReport,
        state: &State,
        (job, task): (JobId, TaskIndex),
        status: &TaskStatus,
        now_ms: u64,
    ) {
        let allocation_id_of = |stuck: &v1::StuckProcesses| stuck.allocation_id;
        attempt_status.stuck =
            self.reported_entries(state, status, |report| report.stuck, allocation_id_of);
        // Reports lag by seconds, so they may still list a prepare step of a running task.
        if matches!(status.phase, TaskPhase::Preparing(_)) {
            let allocation_id_of = |step: &v1::PreparingStep| step.allocation_id;
            let select_steps = |report: v1::NodeFacts| report.preparing;
            attempt_status.preparing =
                self.reported_entries(state, status, select_steps, allocation_id_of);
        }
        attempt_status.late = self.delayed_log_exports(state, (job, task), status);
        attempt_status.mounts = self.unavailable_mounts(state, status);
        attempt_status.unheard = unreachable_nodes_of(state, status, now_ms);
    }

    /// All remarks about a task.
    async fn task_remarks(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
        explanation: &v1::Explanation,
    ) -> Vec<v1::Remark> {
        let state = &view.state;
        let mut remarks = Vec::new();
        if status.phase != TaskPhase::Succeeded {
            let drains = self.describe_task_drains(view, (id, job), (task, status), explanation);
            remarks.extend(drains.into_iter().map(remark::note));
        }
        remarks.extend(saving::still_saving_note(state, job, status).map(remark::note));
        let reasons =
            self.reported_entries(state, status, |facts| facts.preparing, |it| it.allocation_id);
        let copy_waits = saving::copy_waits(state, status, &reasons);
        remarks.extend(copy_waits.into_iter().map(remark::warning));
        let findings = self.read_findings(state, (id, task, status.attempt)).await;
        remarks.extend(self.warnings_from_findings((id, job), (task, status), &findings).await);
        remarks
            .extend(self.event_remarks(state, job, &findings, status.attempt, explanation).await);
        let note = checkpoint_advice::no_checkpoint_note(state, job, (task, status), explanation);
        remarks.extend(note.map(remark::note));
        remarks.extend(self.step_remarks(view, (id, job), (task, status)).await);
        remarks.extend(self.checkpoint_interval_note(view, (id, job)).await);
        remarks.extend(self.lease_warnings(&view.state, job, status).await);
        remarks.extend(self.auto_resume_remarks(&view.state, job, status, explanation).await);
        remarks.extend(policies::policy_remarks(view, job, task, status));
        let notification_warnings = crate::api::services::portal::notification_warnings(
            &view.state,
            id,
            self.env.wall_ms(),
        );
        remarks.extend(notification_warnings.into_iter().map(remark::warning));
        let is_search_or_batch = job.compiled.is_search_or_batch();
        if is_search_or_batch {
            let batch = self.batch_status(view, id, job);
            let details = v1::GetJobResponse { batch, ..super::job_details(&view.state, id, job) };
            let search_status = details.search.as_ref();
            let decision = search_status.and_then(|status| search::explain_decision(status, task));
            remarks.extend(decision.map(remark::note));
            remarks.extend(progress::warnings(&details).into_iter().map(remark::warning));
        }
        remarks
    }

    /// Explains why a job cannot request a node's whole memory. Each node reserves some memory for
    /// its system. If only that reserve keeps a group from fitting, the reserve's size is added to
    /// the group's message. Only the leader has the nodes' reports of their reserves.
    fn add_memory_reserves(&self, state: &State, explanation: &mut v1::Explanation) {
        let constraints = explanation.constraints.iter_mut();
        let group_lists = constraints.filter_map(|constraint| match &mut constraint.what {
            Some(ConstraintKind::Nodes(list)) => Some(&mut list.groups),
            _ => None,
        });
        for group in group_lists.flatten() {
            let requested_bytes = group.amounts.as_ref().map_or(0, |amounts| amounts.memory_bytes);
            self.sessions.for_each_node_facts(|node, report| {
                let allocatable_bytes =
                    state.nodes.get(node).map_or(0, |node| node.inventory.amounts.memory_bytes);
                let reserved_bytes = report.memory_reserved_bytes;
                if allocatable_bytes < requested_bytes
                    && requested_bytes <= allocatable_bytes.saturating_add(reserved_bytes)
                {
                    group.memory_reserved_bytes = group.memory_reserved_bytes.max(reserved_bytes);
                }
            });
        }
        // The text includes the reserve, so it must be generated again.
        for constraint in &mut explanation.constraints {
            if let Some(kind @ ConstraintKind::Nodes(_)) = &constraint.what {
                constraint.text = yard_present::view::constraint::describe(kind, state.now_ms());
            }
        }
    }

    /// The entries about the current attempt in the reports of its nodes, which only the leader
    /// has. `select` picks a list from a report, and `allocation_id_of` returns an entry's
    /// allocation id.
    fn reported_entries<T: PartialEq>(
        &self,
        state: &State,
        status: &TaskStatus,
        select: fn(v1::NodeFacts) -> Vec<T>,
        allocation_id_of: fn(&T) -> u64,
    ) -> Vec<T> {
        let Some(id) = status.phase.allocation() else { return Vec::new() };
        let assignments = state.allocations.get(id).map(|allocation| &allocation.assignments);
        let reports = assignments
            .into_iter()
            .flatten()
            .filter_map(|assignment| self.sessions.node_facts(assignment.node));
        let entries = reports.flat_map(select).filter(|entry| allocation_id_of(entry) == id.0);
        distinct_entries(entries, REPORTED_DELAYED_ASSIGNMENTS_MAX)
    }

    /// The log exports of the current attempt that are behind, from the reports of its nodes. Only
    /// the leader has these reports.
    fn delayed_log_exports(
        &self,
        state: &State,
        (job, task): (JobId, TaskIndex),
        status: &TaskStatus,
    ) -> Vec<v1::LateOutput> {
        let Some(id) = status.phase.allocation() else { return Vec::new() };
        let assignments = state.allocations.get(id).map(|allocation| &allocation.assignments);
        let reports = assignments
            .into_iter()
            .flatten()
            .filter_map(|assignment| self.sessions.node_facts(assignment.node));
        let delayed_exports = reports.flat_map(|report| report.late).filter(|export| {
            let export_attempt = (export.job_id, export.task_index, export.attempt);
            export_attempt == (job.0, task, status.attempt.0)
        });
        distinct_entries(delayed_exports, REPORTED_DELAYED_EXPORTS_MAX)
    }

    /// How the last finished attempt of a task ended. `None` if there is none, or if it succeeded.
    fn failure_report(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        task: TaskIndex,
        status: &TaskStatus,
    ) -> Option<v1::FailureReport> {
        let state = &view.state;
        let cause = status.cause.filter(|cause| !cause.is_success())?;
        let mut report = v1::FailureReport { cause: Some(cause.into()), ..Default::default() };
        // A task that never started has no attempt history, so ignore any record under its job's
        // id. This matters for `yard plan`, which simulates a job under the next free id: that job
        // can fail because of a dependency, and a real job may have taken the id by now.
        let has_never_started = cause == ExitCause::DependencyFailed && status.attempt.0 == 0;
        let history_record =
            self.attempts.latest_ended_record(id, task).filter(|_| !has_never_started);
        // A task that is cancelled between two attempts has another cause than its last attempt.
        let cause_before_cancellation = history_record
            .as_ref()
            .and_then(|record| Some(record.end_of(task)?.cause))
            .filter(|attempt_cause| cause == ExitCause::Cancelled && *attempt_cause != cause);
        let history_record = history_record.filter(|_| cause_before_cancellation.is_none());
        if let Some(record) = &history_record {
            report.attempt = record.attempt_of(task).map_or(0, |attempt| attempt.0);
            report.ended = record.end_of(task).map(|end| end.ended_at.to_proto());
            if let Some(root_failure) = record.root_failure_of(task) {
                report.node = record.node_names.name_of(state, root_failure.node);
                report.rank = record.global_rank_of(state, root_failure);
            }
        } else {
            // While a new attempt is running, the cause belongs to the previous one.
            let is_running = status.phase.allocation().is_some();
            report.attempt = status.attempt.0 - u32::from(is_running && status.attempt.0 > 0);
        }
        match status.phase {
            TaskPhase::Backoff(retry_at_ms) => {
                report.set_next(v1::NextStep::Retry);
                report.retry_cluster_ms = Some(retry_at_ms);
            }
            TaskPhase::Succeeded | TaskPhase::Failed | TaskPhase::Cancelled => {
                report.set_next(v1::NextStep::None);
            }
            TaskPhase::Blocked
            | TaskPhase::Queued
            | TaskPhase::Preparing(_)
            | TaskPhase::Running(_)
            | TaskPhase::Stopping(_) => report.set_next(v1::NextStep::Retry),
        }
        let root_failure =
            history_record.as_ref().and_then(|record| record.root_failure_of(task).copied());
        let attempt = report.attempt;
        let is_retried = report.next() == v1::NextStep::Retry;
        let failure_context = FailureContext {
            view,
            job_id: id,
            job,
            task,
            status,
            cause,
            attempt,
            is_retried,
            root_failure,
        };
        let failure = failure_context.collect_details();
        report.facts = Vec::from_iter(failure.what_happened());
        report.facts.extend(cause_before_cancellation.map(|cause| {
            format!("attempt {attempt} had already ended: {}", text::cause(&cause.into()))
        }));
        report.hint = failure.hint();
        report.missing_program = failure.missing_program().unwrap_or_default().into();
        let is_infrastructure_fault =
            failure_context.is_relocated_for_missing_path() || failure.pool_image.is_some();
        if let Some(cause) = report.cause.as_mut().filter(|_| is_infrastructure_fault) {
            cause.set_fault(v1::Fault::Infra);
        }
        Some(report)
    }
}

/// The first `len_max` distinct entries from the reports of a gang's nodes. Several groups of the
/// gang may be on the same node, which repeats that node's report.
fn distinct_entries<T: PartialEq>(entries: impl Iterator<Item = T>, len_max: usize) -> Vec<T> {
    let mut distinct = Vec::new();
    for entry in entries {
        if distinct.len() < len_max && !distinct.contains(&entry) {
            distinct.push(entry);
        }
    }
    distinct
}

/// The task to explain if the request names none: a failed one, else a waiting one, else a running
/// one.
fn most_relevant_task(job: &Job) -> TaskIndex {
    let is_search_or_batch_running = job.compiled.is_search_or_batch()
        && !job.blockers.is_blocking()
        && job.cancellations.is_empty();
    let sort_key = |state: TaskState| match state {
        TaskState::Failed => 0,
        TaskState::Backoff => 1,
        TaskState::Queued => 2,
        // In a running search or batch job, these states are normal, so they sort last. They belong
        // to trials that are paused, stopped or not sampled yet, and to workers that were not
        // needed.
        TaskState::Blocked | TaskState::Cancelled if is_search_or_batch_running => 9,
        TaskState::Blocked => 3,
        TaskState::Stopping => 4,
        TaskState::Running => 5,
        TaskState::Preparing => 6,
        TaskState::Cancelled => 7,
        TaskState::Succeeded => 8,
    };
    let task_ranges = job.tasks.iter();
    let most_relevant_range = task_ranges.min_by_key(|(_, status)| sort_key(status.phase.state()));
    most_relevant_range.map_or(job.tasks.range().first, |(range, _)| range.first)
}

impl Api {
    /// The status of the current attempt, including which of its ranks are stalled.
    async fn current_attempt_status(
        &self,
        state: &State,
        job: &Job,
        status: &TaskStatus,
        now_ms: u64,
    ) -> Option<v1::ProgressReport> {
        let id = status.phase.allocation()?;
        let allocation = state.allocations.get(id)?;
        let mut report = attempt_status_from_state(allocation, status);
        if !matches!(status.phase, TaskPhase::Running(_)) {
            return Some(report);
        }
        let stalled_since_ms = allocation.stalled_since_ms();
        report.silent_ms =
            stalled_since_ms.map(|stalled_since_ms| now_ms.saturating_sub(stalled_since_ms));
        report.stall_cluster_ms = allocation.stall_stop_at_ms;
        // During a hang, list no stalled ranks: they may only be waiting for a rank that spins.
        // The description of the hang names the culprit instead.
        if allocation.hang.is_some() {
            return Some(report);
        }
        if stalled_since_ms.is_none() {
            let stalled_assignments = allocation
                .assignments
                .iter()
                .filter(|assignment| assignment.stalled_since_ms.is_some());
            let names = stalled_assignments
                .map(|assignment| yard_convert::node_name(state, assignment.node));
            report.silent_nodes = names.take(STALL_OUTLIERS_MAX).collect();
        }
        let rank_stall_times = self.fetch_rank_stall_times(state, id, allocation).await;
        let spec = JobSpec::from_json(&job.spec).ok();
        let stall_threshold = spec.and_then(|spec| spec.stall.warn.or(spec.stall.kill));
        let stall_threshold = stall_threshold.or(Stall::DEFAULT.warn);
        report.contrast = outlier_ranks(
            &rank_stall_times,
            stall_threshold.map_or(u64::MAX, |threshold| threshold.ms()),
        );
        Some(report)
    }
}

/// The ranks whose activity differs from the others'. A rank counts as stalled after `threshold_ms`
/// without activity.
fn outlier_ranks(ranks: &[v1::SilentRank], threshold_ms: u64) -> Option<v1::RankContrast> {
    use v1::RankContrastKind as Kind;
    let stall_durations: Vec<(u32, u64)> =
        ranks.iter().map(|entry| (entry.rank, entry.silent_ms)).collect();
    let (kind, outlier_rank_numbers, lead_ms) = match find_outliers(&stall_durations, threshold_ms)
    {
        Outliers::None => return None,
        Outliers::FirstStalled { rank, lead_ms } => (Kind::FellSilentFirst, vec![rank], lead_ms),
        Outliers::Stalled(outlier_rank_numbers) => (Kind::Silent, outlier_rank_numbers, 0),
        Outliers::Active(outlier_rank_numbers) => (Kind::Active, outlier_rank_numbers, 0),
    };
    let entry_of = |rank: &u32| ranks.iter().find(|entry| entry.rank == *rank).cloned();
    let mut contrast = v1::RankContrast {
        ranks: outlier_rank_numbers.iter().filter_map(entry_of).collect(),
        lead_ms,
        ranks_known: u32::try_from(ranks.len()).unwrap_or(u32::MAX),
        ..v1::RankContrast::default()
    };
    contrast.set_kind(kind);
    Some(contrast)
}

/// The part of an attempt's status that follows from the state alone.
fn attempt_status_from_state(allocation: &Allocation, status: &TaskStatus) -> v1::ProgressReport {
    let ready_assignments = allocation
        .assignments
        .iter()
        .filter(|assignment| assignment.state >= AssignmentState::Ready);
    let saturating_u32 = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let has_live_ranks = allocation.assignments.iter().any(|assignment| !assignment.is_over());
    let mut report = v1::ProgressReport {
        attempt: status.attempt.0,
        granted_cluster_ms: Some(allocation.granted_at_ms),
        deadline_cluster_ms: allocation.deadline_at_ms,
        ready: saturating_u32(ready_assignments.count()),
        shares: saturating_u32(allocation.assignments.len()),
        checkpoint_until_cluster_ms: allocation.checkpoint_wait().map(|wait| wait.expires_at_ms),
        checkpoint_until_max_cluster_ms: allocation
            .checkpoint_wait()
            .map(|wait| wait.latest_expiry_at_ms),
        stop_cause: allocation.stop_cause.map(Into::into),
        killed_by_cluster_ms: allocation.kill_deadline_at_ms.filter(|_| has_live_ranks),
        ..v1::ProgressReport::default()
    };
    report.set_state(allocation.state.into());
    report
}

/// The finished attempts of an allocation, from its record in this coordinator's attempt journal.
pub(crate) fn ended_attempts(
    state: &State,
    job: &Job,
    id: AllocationId,
    record: &AllocationRecord,
) -> Vec<v1::Attempt> {
    let indices = TaskIndices::for_job(&job.compiled);
    let group_at = |index: u8| job.compiled.shape.groups.get(usize::from(index));
    let mut attempts = Vec::new();
    for end in &record.attempt_ends {
        let assignments = record.assignments.iter().map(|(node, group_index)| {
            let group = group_at(*group_index);
            let requested_amounts = group.zip(state.nodes.get(*node)).map(|(group, node)| {
                Demand::for_group(&job.compiled.shape, group, &state.pools[node.pool])
                    .amounts_on(node)
            });
            let mut assignment = v1::AttemptShare {
                amounts: requested_amounts.as_ref().map(Into::into),
                node: record.node_names.name_of(state, *node),
                node_id: node.0,
                group: group.map_or_else(String::new, |group| group.name.to_string()),
                ranks: group.map_or(0, |group| group.ranks_per_node),
                first_rank: record.first_global_rank(state, *node, *group_index).unwrap_or(0),
                exit: record.exit_cause_of((*node, *group_index), end).map(Into::into),
                ..v1::AttemptShare::default()
            };
            // The assignment's ranks have all exited, unless the attempt ended because the node was
            // lost.
            let is_gone = assignment.exit.is_none() && end.cause == ExitCause::NodeLost;
            let assignment_state =
                if is_gone { AssignmentState::Gone } else { AssignmentState::Exited };
            assignment.set_state(assignment_state.into());
            assignment
        });
        let assignments: Vec<v1::AttemptShare> = assignments.collect();
        for user_range in indices.to_user_ranges(end.tasks) {
            let mut attempt = v1::Attempt {
                tasks: Some(user_range.into()),
                attempt: end.attempt.0,
                allocation_id: id.0,
                cause: Some(end.cause.into()),
                granted_cluster_ms: Some(record.granted_at.cluster_ms),
                granted: Some(record.granted_at.to_proto()),
                shares: assignments.clone(),
                started: record.start_of(end.tasks.first).as_ref().map(ToProto::to_proto),
                ended: Some(end.ended_at.to_proto()),
                network: record.network.clone().unwrap_or_default(),
                diagnosis: recorded_diagnosis_to_proto(state, job, record, end.tasks.first)
                    .filter(|_| end.tasks.len == 1),
                ..v1::Attempt::default()
            };
            attempt.set_state(AttemptState::Ended.into());
            attempts.push(attempt);
        }
    }
    attempts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_a_repeated_node_report_are_listed_once() {
        let entries = ["n1 g0", "n1 g1", "n1 g0", "n1 g1", "n2 g1", "n3 g1"];
        assert_eq!(distinct_entries(entries.into_iter(), 3), ["n1 g0", "n1 g1", "n2 g1"]);
    }
}
