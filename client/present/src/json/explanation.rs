//! Why a task is waiting, running or has failed: `yard why` and `yard plan`.
//!
//! The released keys use `shares` for assignments, `granted` for scheduled, `silent` for stalled,
//! `unheard` for unreachable, `progress` for the status of an unfinished attempt, and `late` for
//! logs whose export to `logs.dir` is delayed. `Plan` is the output of `yard plan`, not the
//! scheduler's plan. A field "for people" holds human-readable text.

use super::{
    Cause, Checkpoint, Constraint, LateOutput, ManagedCheckpoints, Mount, PreparingStep, Stamp,
    StuckProcesses, SuggestedChange, convert_all,
};
use crate::text;
use crate::view;
use crate::view::terminal::quoted_lines;
use schemars::JsonSchema;
use serde::Serialize;
use yard_proto::v1;

/// Why a task is in its state.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Explanation {
    /// The job's id.
    pub job_id: u64,
    /// The task's index.
    pub task_index: u32,
    /// The task's state, such as `Queued`.
    pub state: String,
    /// Why the task is waiting, such as `Resources`.
    pub reason: Option<String>,
    /// What prevents its start, for people.
    pub constraints: Vec<String>,
    /// The same constraints, for programs.
    pub constraint_details: Vec<Constraint>,
    /// Changes that would each let it start immediately, for people.
    pub changes: Vec<String>,
    /// The same changes, for programs.
    pub change_details: Vec<SuggestedChange>,
    /// The last failure.
    pub failure: Option<FailureReport>,
    /// The current attempt.
    pub progress: Option<ProgressReport>,
    /// The last checkpoint.
    pub checkpoint: Option<Checkpoint>,
    /// Only for a job with managed checkpoints.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managed_checkpoints: Option<ManagedCheckpoints>,
    /// When and where a waiting task is expected to start.
    pub start: Option<StartEstimate>,
    /// Notes and warnings for people.
    pub remarks: Vec<String>,
    /// Those remarks that are warnings, without a label.
    pub warnings: Vec<String>,
}

impl From<&v1::ExplainResponse> for Explanation {
    fn from(response: &v1::ExplainResponse) -> Self {
        let explanation = response.explanation.clone().unwrap_or_default();
        let convert_constraint = |constraint| Constraint::new(constraint, response.now);
        let constraints: Vec<Constraint> =
            explanation.constraints.iter().map(convert_constraint).collect();
        let changes: Vec<SuggestedChange> = convert_all(&explanation.changes);
        let remarks = view::remark::classified(&explanation).task.into_iter();
        let warnings = remarks.filter(|remark| remark.kind() == v1::RemarkKind::Warning);
        Self {
            job_id: explanation.job_id,
            task_index: explanation.task_index,
            state: text::task_state(explanation.state),
            reason: (explanation.reason != 0).then(|| text::reason(explanation.reason)),
            constraints: constraints.iter().map(|constraint| constraint.text.clone()).collect(),
            constraint_details: constraints,
            changes: changes.iter().map(|change| change.text.clone()).collect(),
            change_details: changes,
            failure: explanation.failure.as_ref().map(FailureReport::from),
            progress: explanation.progress.as_ref().map(ProgressReport::from),
            checkpoint: explanation.checkpoint.as_ref().map(Checkpoint::from),
            managed_checkpoints: explanation.managed_checkpoints.as_ref().map(Into::into),
            start: explanation.start.as_ref().map(StartEstimate::from),
            remarks: explanation.remarks.clone(),
            warnings: warnings.map(|remark| remark.text).collect(),
        }
    }
}

/// What would happen to the first task of a job that is submitted now.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Plan {
    /// Why the task would wait, such as `Resources`.
    pub reason: Option<String>,
    /// What would prevent its start, for people.
    pub constraints: Vec<String>,
    /// The same constraints, for programs.
    pub constraint_details: Vec<Constraint>,
    /// Changes that would each let it start immediately, for people.
    pub changes: Vec<String>,
    /// The same changes, for programs.
    pub change_details: Vec<SuggestedChange>,
    /// When and where it would start.
    pub start: Option<StartEstimate>,
    /// Notes and warnings for people.
    pub remarks: Vec<String>,
    /// Those remarks that are warnings, without a label.
    pub warnings: Vec<String>,
}

impl From<Explanation> for Plan {
    fn from(explanation: Explanation) -> Self {
        Self {
            reason: explanation.reason,
            constraints: explanation.constraints,
            constraint_details: explanation.constraint_details,
            changes: explanation.changes,
            change_details: explanation.change_details,
            start: explanation.start,
            remarks: explanation.remarks,
            warnings: explanation.warnings,
        }
    }
}

/// How an attempt failed.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FailureReport {
    /// The attempt's number; 0 if the task never started.
    pub attempt: u32,
    /// Why the attempt failed.
    pub cause: Option<Cause>,
    /// The rank that failed first.
    pub rank: Option<u32>,
    /// The node of the failure; may be empty.
    pub node: String,
    /// When the attempt finished.
    pub ended: Option<Stamp>,
    /// The end of that rank's stderr, or of the preparation log.
    pub stderr_tail: String,
    /// Peak memory use on that node.
    pub memory_peak_bytes: Option<u64>,
    /// The memory limit on that node.
    pub memory_limit_bytes: Option<u64>,
    /// When the task is retried.
    pub retry_cluster_ms: Option<u64>,
    /// What to try; may be empty.
    pub hint: String,
    /// What happened, for people.
    pub facts: Vec<String>,
    /// Why the attempt failed, if it was diagnosed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diagnosis: Option<super::Diagnosis>,
    /// What `auto_resume` did about the failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resume: Option<super::ResumeStatus>,
}

impl From<&v1::FailureReport> for FailureReport {
    fn from(failure: &v1::FailureReport) -> Self {
        Self {
            attempt: failure.attempt,
            cause: failure.cause.as_ref().map(Cause::from),
            rank: failure.rank,
            node: failure.node.clone(),
            ended: failure.ended.as_ref().map(Stamp::from),
            stderr_tail: quoted_lines(&failure.stderr_tail)
                .into_iter()
                .map(|line| line + "\n")
                .collect(),
            memory_peak_bytes: failure.memory_peak_bytes,
            memory_limit_bytes: failure.memory_limit_bytes,
            retry_cluster_ms: failure.retry_cluster_ms,
            hint: failure.hint.clone(),
            facts: failure.facts.clone(),
            diagnosis: failure.diagnosis.as_ref().map(Into::into),
            resume: failure.resume.as_ref().map(Into::into),
        }
    }
}

/// The state of an unfinished attempt.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ProgressReport {
    /// The attempt's number, from 1.
    pub attempt: u32,
    /// Such as `Preparing` or `Running`.
    pub state: String,
    /// When the attempt was scheduled.
    pub granted_cluster_ms: Option<u64>,
    /// When it reaches its preparation timeout or its time limit.
    pub deadline_cluster_ms: Option<u64>,
    /// The number of nodes that are ready.
    pub ready: u32,
    /// The attempt's total number of nodes.
    pub shares: u32,
    /// How long all ranks have been stalled.
    pub silent_ms: Option<u64>,
    /// Killed processes that have not exited.
    pub stuck: Vec<StuckProcesses>,
    /// The logs whose export to `logs.dir` is delayed.
    pub late: Vec<LateOutput>,
    /// Slow preparation steps.
    pub preparing: Vec<PreparingStep>,
    /// The attempt's volumes that have a problem.
    pub mounts: Vec<Mount>,
    /// The attempt's unreachable nodes.
    pub unheard: Option<UnreachableNodes>,
    /// When the stalled attempt is killed.
    pub stall_cluster_ms: Option<u64>,
    /// Why the attempt is being stopped.
    pub stop_cause: Option<Cause>,
    /// Until when the stop waits for a checkpoint.
    pub checkpoint_until_cluster_ms: Option<u64>,
    /// The latest time to which the job can extend that wait, by reporting that it is still saving
    /// a checkpoint.
    pub checkpoint_until_max_cluster_ms: Option<u64>,
    /// When the ranks of a stopping attempt are killed at the latest.
    pub killed_by_cluster_ms: Option<u64>,
    /// The nodes whose ranks are all stalled, while others are not.
    pub silent_nodes: Vec<String>,
    /// The ranks that behave differently from the rest.
    pub contrast: Option<RankContrast>,
    /// Set if the attempt hangs.
    pub hang: Option<super::Hang>,
    /// The rank that slows the gang down, if one was found within the last minute.
    pub straggler: Option<super::Straggler>,
}

impl From<&v1::ProgressReport> for ProgressReport {
    fn from(progress: &v1::ProgressReport) -> Self {
        Self {
            attempt: progress.attempt,
            state: text::attempt_state(progress.state),
            granted_cluster_ms: progress.granted_cluster_ms,
            deadline_cluster_ms: progress.deadline_cluster_ms,
            ready: progress.ready,
            shares: progress.shares,
            silent_ms: progress.silent_ms,
            stuck: convert_all(&progress.stuck),
            late: convert_all(&progress.late),
            preparing: convert_all(&progress.preparing),
            mounts: convert_all(&progress.mounts),
            unheard: progress.unheard.as_ref().map(UnreachableNodes::from),
            stall_cluster_ms: progress.stall_cluster_ms,
            stop_cause: progress.stop_cause.as_ref().map(Cause::from),
            checkpoint_until_cluster_ms: progress.checkpoint_until_cluster_ms,
            checkpoint_until_max_cluster_ms: progress.checkpoint_until_max_cluster_ms,
            killed_by_cluster_ms: progress.killed_by_cluster_ms,
            silent_nodes: progress.silent_nodes.clone(),
            contrast: progress.contrast.as_ref().map(RankContrast::from),
            hang: progress.hang.as_ref().map(Into::into),
            straggler: progress.straggler.as_ref().map(Into::into),
        }
    }
}

/// The nodes of an attempt that send no heartbeats.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct UnreachableNodes {
    /// The first few names.
    pub nodes: Vec<String>,
    /// The number of nodes.
    pub count: u32,
    /// What the task waits for before it restarts elsewhere.
    pub waits_for: String,
    /// A human-readable description of `waits_for`.
    pub text: String,
}

impl From<&v1::UnheardNodes> for UnreachableNodes {
    fn from(unreachable: &v1::UnheardNodes) -> Self {
        Self {
            nodes: unreachable.nodes.clone(),
            count: unreachable.count,
            waits_for: text::loss_wait(unreachable.waits_for),
            text: unreachable.text.clone(),
        }
    }
}

/// The ranks of a stalling attempt that behave differently from the rest.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct RankContrast {
    /// `FellSilentFirst`, `Silent`, `Active` or `Unknown`.
    pub kind: &'static str,
    /// Those ranks.
    pub ranks: Vec<RankActivity>,
    /// How much earlier than the next rank the first one stalled.
    pub lead_ms: u64,
    /// The number of ranks that were compared.
    pub ranks_known: u32,
}

impl From<&v1::RankContrast> for RankContrast {
    fn from(contrast: &v1::RankContrast) -> Self {
        let kind = match contrast.kind() {
            v1::RankContrastKind::FellSilentFirst => "FellSilentFirst",
            v1::RankContrastKind::Silent => "Silent",
            v1::RankContrastKind::Active => "Active",
            v1::RankContrastKind::Unspecified => "Unknown",
        };
        Self {
            kind,
            ranks: convert_all(&contrast.ranks),
            lead_ms: contrast.lead_ms,
            ranks_known: contrast.ranks_known,
        }
    }
}

/// How long a rank has been inactive.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct RankActivity {
    /// The rank's number.
    pub rank: u32,
    /// The node's name.
    pub node: String,
    /// The time since its last activity.
    pub silent_ms: u64,
}

impl From<&v1::SilentRank> for RankActivity {
    fn from(rank: &v1::SilentRank) -> Self {
        Self { rank: rank.rank, node: rank.node.clone(), silent_ms: rank.silent_ms }
    }
}

/// When and where a task is expected to start.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StartEstimate {
    /// The time until the start, if it can be estimated.
    pub in_ms: Option<u64>,
    /// The basis of the estimate, such as `Free`, `TimeLimits` or `Preemption`.
    pub basis: String,
    /// `Firm` if only an operator or a failure can delay the task, `Promised` if it keeps its place
    /// when the fair-share order changes, or else `None`.
    pub commitment: Option<String>,
    /// The reservation that the task waits for, if the basis is `Reservation`.
    pub reservation: Option<String>,
    /// The names of the expected nodes.
    pub nodes: Vec<String>,
    /// The `any_of` entry that the task would use, counted from 1; 0 for the job's own `nodes` and
    /// `resources`.
    pub alternative: u32,
    /// The tasks that would be preempted.
    pub victims: Vec<Victim>,
    /// The number of other tasks that would be preempted, in workspaces that you cannot read.
    pub hidden_victims: u32,
    /// The jobs without a time limit that the task waits for.
    pub unlimited_job_ids: Vec<u64>,
}

impl From<&v1::StartEstimate> for StartEstimate {
    fn from(start: &v1::StartEstimate) -> Self {
        Self {
            in_ms: start.in_ms,
            basis: text::start_basis(start.basis),
            commitment: (start.commitment != 0).then(|| text::start_commitment(start.commitment)),
            reservation: super::none_if_empty(&start.reservation),
            nodes: start.nodes.clone(),
            alternative: start.alternative,
            victims: convert_all(&start.victims),
            hidden_victims: start.hidden_victims,
            unlimited_job_ids: start.unlimited_job_ids.clone(),
        }
    }
}

/// A task that would be preempted.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Victim {
    /// The job's id.
    pub job_id: u64,
    /// The task's index, in an array.
    pub task_index: Option<u32>,
    /// The run time that would be lost.
    pub unsaved_ms: u64,
}

impl From<&v1::Victim> for Victim {
    fn from(victim: &v1::Victim) -> Self {
        Self { job_id: victim.job_id, task_index: victim.task_index, unsaved_ms: victim.unsaved_ms }
    }
}
