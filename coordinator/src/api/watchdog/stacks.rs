//! `yard stacks`: samples the stacks of a running attempt, or reads those that were kept with an
//! attempt that hung or failed.
//!
//! Both need the same permission as an exec session. Sampling pauses the job's processes, so it is
//! also audited as an exec session.

use super::{message, select_task};
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::attempts::AllocationRecord;
use crate::limits::STACKS_RESPONSE_BYTES_MAX;
use crate::masking::{mask_evidence, secret_masker};
use crate::probes::for_each_answer_within;
use std::time::Duration;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskIndex};
use yard_convert::TaskIndices;
use yard_core::command::Interaction;
use yard_core::state::{TaskPhase, TaskStatus};
use yard_proto::v1;
use yard_watchdog::evidence::Evidence;
use yard_watchdog::fold::Observation;
use yard_watchdog::probe::ProbeRequest;

/// Requests several samples, so that the most frequent stack of a busy rank is shown.
const SAMPLING_REQUEST: ProbeRequest =
    ProbeRequest { sample_count: 3, sample_interval_ms: 67, collects_library_state: false };
/// How long the nodes may take. Clients abandon a call after 30 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The stacks of one attempt, grouped by the ranks that share them.
pub(super) struct AttemptEvidence {
    attempt: AttemptNumber,
    /// When the stacks were sampled or kept.
    at_wall_ms: u64,
    pub(super) evidence: Evidence,
}

impl Api {
    pub(super) async fn job_stacks(
        &self,
        caller: &ApiCaller,
        request: v1::GetStacksRequest,
    ) -> Result<v1::GetStacksResponse, Refusal> {
        let view = self.view(caller, None).await?;
        self.check_not_archived(&view, request.job_id).await?;
        let (id, _) = view.job(request.job_id)?;
        let job = view.authorize_session(id)?;
        let task = select_task(&view.state, job, request.task)?;
        let status = job.tasks.get(task).ok_or_else(|| Refusal::not_found("task", task))?;
        let is_array = job.compiled.array.is_some();
        let user_index = is_array.then(|| TaskIndices::for_job(&job.compiled).to_user_index(task));
        // `request.attempt` is 0 unless the user has selected an attempt.
        let running_allocation = match status.phase {
            TaskPhase::Running(allocation) if request.attempt == 0 && !request.kept_only => {
                Some(allocation)
            }
            _ => None,
        };
        let AttemptEvidence { attempt, at_wall_ms, mut evidence } = match running_allocation {
            Some(allocation) => {
                self.audit_session(caller, id, task, Interaction::Exec).await?;
                let evidence = self.sample_stacks(&view, allocation, request.rank).await;
                let at_wall_ms = self.env.wall_ms();
                AttemptEvidence { attempt: status.attempt, at_wall_ms, evidence }
            }
            None => self
                .kept_evidence(id, task, AttemptNumber(request.attempt))
                .ok_or_else(|| no_stacks_error((id, user_index), status, request.attempt))?,
        };
        if let Some(rank) = request.rank {
            evidence.groups.retain(|group| group.ranks.contains(&rank));
            evidence.culprit.take_if(|culprit| culprit.rank != rank);
            if evidence.groups.is_empty() && evidence.problems.is_empty() {
                return Err(Refusal::not_found("rank", rank));
            }
        }
        mask_evidence(secret_masker(self, &view.state, job).await.as_ref(), &mut evidence);
        Ok(v1::GetStacksResponse {
            job_id: id.0,
            task: user_index,
            attempt: attempt.0,
            is_kept: running_allocation.is_none(),
            at_wall_ms,
            groups: evidence.groups.into_iter().map(message::group_to_proto).collect(),
            culprit: evidence.culprit.map(message::culprit_to_proto),
            kept_files: evidence.kept_files,
            problems: evidence.problems,
        })
    }

    /// The current stacks of an attempt's ranks, or of `only_rank`.
    async fn sample_stacks(
        &self,
        view: &View,
        allocation: AllocationId,
        only_rank: Option<u32>,
    ) -> Evidence {
        let mut observation = Observation::default();
        // All nodes are asked even for one rank, because a launcher may number the ranks itself.
        for_each_answer_within(
            self,
            &view.state,
            allocation,
            SAMPLING_REQUEST,
            PROBE_TIMEOUT,
            |mut answer| {
                if let (Ok(probe), Some(rank)) = (&mut answer.probe, only_rank) {
                    probe.ranks.retain(|stacks| stacks.rank == rank);
                }
                observation.add(&answer);
            },
        )
        .await;
        let mut evidence = observation.evidence();
        // A culprit is found by comparing the ranks, so the stacks of a single rank show none.
        evidence.culprit.take_if(|_| only_rank.is_some());
        // Encoding trims the evidence to the size limit.
        Evidence::from_bytes(&evidence.to_bytes(STACKS_RESPONSE_BYTES_MAX)).unwrap_or_default()
    }

    /// The evidence that was kept with an attempt. If `attempt` is 0, uses the newest attempt that
    /// has evidence.
    pub(super) fn kept_evidence(
        &self,
        job: JobId,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Option<AttemptEvidence> {
        if attempt.0 > 0 {
            let (_, record) = self.attempts.find_attempt(job, task, attempt)?;
            return evidence_in(&record, task);
        }
        self.attempts.entries_of_job(job).iter().find_map(|(_, record)| evidence_in(record, task))
    }
}

fn evidence_in(record: &AllocationRecord, task: TaskIndex) -> Option<AttemptEvidence> {
    let watchdog_conclusion = record.watchdog_finding_of(task)?;
    let since_grant_ms =
        watchdog_conclusion.concluded_at_ms.saturating_sub(record.granted_at.cluster_ms);
    Some(AttemptEvidence {
        attempt: record.attempt_of(task)?,
        at_wall_ms: record.granted_at.wall_ms.saturating_add(since_grant_ms),
        evidence: Evidence::from_bytes(watchdog_conclusion.evidence.as_ref()?)?,
    })
}

/// The error for a task without kept stacks. `attempt` is the attempt that the user has selected,
/// or 0 if there is none.
fn no_stacks_error(
    (job, user_index): (JobId, Option<u32>),
    status: &TaskStatus,
    attempt: u32,
) -> Refusal {
    let name = user_index.map_or(format!("job {job}"), |index| format!("task {job}[{index}]"));
    let latest_attempt = status.attempt.0;
    let is_running = matches!(status.phase, TaskPhase::Running(_));
    let kept_when = "stacks are kept only when an attempt hangs, or when a collective times out \
                     and the surviving ranks can be sampled";
    let cause = if attempt > latest_attempt {
        format!("there is no attempt {attempt}; the latest is {latest_attempt}")
    } else if is_running && (attempt == 0 || attempt == latest_attempt) {
        format!("{kept_when}; run `yard stacks` without --attempt to see the current ones")
    } else if attempt > 0 {
        format!("attempt {attempt} has none, because {kept_when}")
    } else if latest_attempt == 0 || matches!(status.phase, TaskPhase::Preparing(_)) {
        format!("its ranks have not started; see `yard why {job}`")
    } else {
        format!("it is not running, and {kept_when}; see `yard why {job}`")
    };
    let message = format!("cannot show the stacks of {name}: {cause}");
    Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message)
}
