//! Measures which rank slows a gang down, and caches the result for explanations.
//!
//! A measurement pauses the job's processes many times, so an attempt is measured only on request,
//! only if it makes progress at a regular rhythm, and at most once per `STRAGGLER_CACHE_MS`.

use super::{message, select_task};
use crate::api::Api;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::assignment_location::assignment_ref;
use crate::masking::{mask_texts, secret_masker};
use crate::probes::for_each_answer_within;
use crate::straggler_cache::Measurement;
use crate::usage_samples::fetch_samples;
use std::time::Duration;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::condition::ConditionKind;
use yard_common::id::{AllocationId, TaskIndex};
use yard_core::command::Role;
use yard_core::state::{Job, State, TaskPhase};
use yard_present::view::straggler::{describe_cpu_use, node_facts};
use yard_proto::internal::UsageSamplesRequest;
use yard_proto::v1;
use yard_watchdog::evidence::Culprit;
use yard_watchdog::fold::Observation;
use yard_watchdog::probe::ProbeRequest;
use yard_watchdog::straggler::{self, Straggler};

// Together, these timeouts are shorter than `FORWARDED_STRAGGLER_READ_TIMEOUT` in `peers`.
const RHYTHM_TIMEOUT: Duration = Duration::from_secs(1);
const RANK_COUNT_TIMEOUT: Duration = Duration::from_secs(2);
/// A node returns its samples after about 17 s at the latest, even if it is too overloaded to take
/// all of them. This timeout is longer than that.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(20);
const CPU_USE_TIMEOUT: Duration = Duration::from_secs(1);

impl Api {
    /// Answers `GetStraggler`. The facts about the straggler's node are complete only if this
    /// coordinator is the leader.
    pub(crate) async fn find_straggler(
        &self,
        view: &View,
        request: v1::GetStragglerRequest,
    ) -> Result<v1::GetStragglerResponse, Refusal> {
        let (_, job) = view.job(request.job_id)?;
        if !view.is_owner_or_has_role(job, Role::Operator) {
            let message = "only the owner of the job, or an operator of its workspace, may compare \
                 its ranks: that pauses its processes";
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        let task = select_task(&view.state, job, request.task)?;
        let Some(id) = measurable_allocation(&view.state, job, task) else {
            return Ok(v1::GetStragglerResponse::default());
        };
        if !self.has_rhythm(&view.state, id).await {
            return Ok(v1::GetStragglerResponse::default());
        }
        // Concurrent requests share one cell of the cache, and so one measurement. A full cache
        // returns `None`.
        let Some(cell) = self.stragglers.get_or_insert_cell((id, task), view.now_ms()) else {
            let problem = "too many jobs were measured in the last minute; try again".into();
            return Ok(v1::GetStragglerResponse { straggler: None, problem });
        };
        let measurement = cell.get_or_init(|| self.measure(&view.state, job, id)).await.clone();
        let problem = measurement.problem.clone();
        let straggler = self.straggler_to_proto(view, id, measurement);
        Ok(v1::GetStragglerResponse { straggler, problem })
    }

    /// Adds the cached straggler to the progress section of an attempt's explanation. If none is
    /// cached, records whether the caller may request a measurement.
    pub(crate) fn add_cached_straggler(
        &self,
        progress_report: &mut v1::ProgressReport,
        view: &View,
        job: &Job,
        task: TaskIndex,
    ) {
        let Some(id) = measurable_allocation(&view.state, job, task) else { return };
        let cached = self.stragglers.get((id, task), view.now_ms());
        progress_report.straggler =
            cached.and_then(|measurement| self.straggler_to_proto(view, id, measurement));
        progress_report.can_get_straggler =
            progress_report.straggler.is_none() && view.is_owner_or_has_role(job, Role::Operator);
    }

    /// Whether the attempt makes progress at a regular rhythm, and is not overdue. The probe pauses
    /// no process.
    async fn has_rhythm(&self, state: &State, id: AllocationId) -> bool {
        let mut has_rhythm = false;
        for_each_answer_within(
            self,
            state,
            id,
            ProbeRequest::default(),
            RHYTHM_TIMEOUT,
            |answer| {
                let progress = answer.probe.ok().and_then(|probe| probe.progress);
                has_rhythm |= progress.is_some_and(|progress| {
                    progress.interval_ms.is_some() && !progress.is_overdue()
                });
            },
        )
        .await;
        has_rhythm
    }

    /// Whether the attempt has several ranks. Even if the job requests a single rank, that rank may
    /// be a launcher that starts several. Only a probe shows the ranks that a launcher has started.
    async fn has_several_ranks(&self, state: &State, job: &Job, id: AllocationId) -> bool {
        let groups = &job.compiled.shape.groups;
        if state.allocations[id].assignments.len() > 1
            || groups.iter().any(|group| group.ranks_per_node > 1)
        {
            return true;
        }
        let mut rank_count = 0;
        let request = ProbeRequest { sample_count: 1, ..ProbeRequest::default() };
        for_each_answer_within(self, state, id, request, RANK_COUNT_TIMEOUT, |answer| {
            rank_count += answer.probe.map_or(0, |probe| probe.ranks.len());
        })
        .await;
        rank_count > 1
    }

    async fn measure(&self, state: &State, job: &Job, id: AllocationId) -> Measurement {
        if !self.has_several_ranks(state, job, id).await {
            return Measurement::default();
        }
        let mut observation = Observation::default();
        for_each_answer_within(
            self,
            state,
            id,
            straggler::REQUEST,
            MEASUREMENT_TIMEOUT,
            |answer| {
                observation.add(&answer);
            },
        )
        .await;
        let mut straggler = straggler::find_in(&observation);
        let first_problem = describe_slow_gpu(state, id)
            .or_else(|| observation.evidence().problems.into_iter().next());
        let mut problem = first_problem.filter(|_| straggler.is_none()).unwrap_or_default();
        let masker = secret_masker(self, state, job).await;
        mask_texts(masker.as_ref(), [&mut problem]);
        let mut cpu_use = None;
        if let Some(Straggler { location, node, .. }) = &mut straggler {
            cpu_use = self.cpu_use_on(state, id, node).await;
            mask_texts(masker.as_ref(), [&mut location.function, &mut location.file]);
        }
        Measurement { straggler, problem, cpu_use, at_wall_ms: self.env.wall_ms() }
    }

    /// Describes the attempt's CPU use on a node; `None` if the node does not report it.
    async fn cpu_use_on(&self, state: &State, id: AllocationId, node_name: &str) -> Option<String> {
        let node = yard_convert::node_id(state, node_name).ok()?;
        let allocation = &state.allocations[id];
        let assignment =
            allocation.assignments.iter().find(|assignment| assignment.node == node)?;
        let assignments = vec![assignment_ref(id, allocation.job, assignment)];
        let query = UsageSamplesRequest { assignments, include_ranks: false };
        let samples = fetch_samples(self, node, query, CPU_USE_TIMEOUT).await.ok()?;
        Some(describe_cpu_use(samples.first()?.cpu_milli?, assignment.amounts.cpu_milli))
    }

    fn straggler_to_proto(
        &self,
        view: &View,
        id: AllocationId,
        measurement: Measurement,
    ) -> Option<v1::Straggler> {
        let Straggler { rank, node, location, waiting_percent, others_waiting_percent } =
            measurement.straggler?;
        // These details omit whatever the caller may not see.
        let details = self.node_details(view, &v1::GetNodeRequest { node: node.clone() });
        let job_id = view.state.allocations[id].job.0;
        let mut facts = details.map(|details| node_facts(&details, job_id)).unwrap_or_default();
        facts.extend(measurement.cpu_use);
        Some(v1::Straggler {
            culprit: Some(message::culprit_to_proto(Culprit { rank, node, location })),
            waiting_percent,
            others_waiting_percent,
            node_facts: facts,
            at_wall_ms: measurement.at_wall_ms,
        })
    }
}

/// The task's allocation, if its attempt runs and neither hangs nor has stalled.
fn measurable_allocation(state: &State, job: &Job, task: TaskIndex) -> Option<AllocationId> {
    let TaskPhase::Running(id) = job.tasks.get(task)?.phase else { return None };
    state.allocations.get(id)?.hung_or_stalled_since_ms().is_none().then_some(id)
}

/// Describes a GPU of the attempt that its node reports as slow. The rank of that GPU waits in the
/// driver like all others, so its stacks never make it the straggler.
fn describe_slow_gpu(state: &State, id: AllocationId) -> Option<String> {
    state.allocations[id].assignments.iter().find_map(|assignment| {
        let conditions = &state.nodes.get(assignment.node)?.inventory.conditions;
        conditions.iter().find_map(|condition| {
            let index = condition.device_index?;
            let is_granted = assignment.gpus.devices.contains(index.into());
            (condition.kind == ConditionKind::GpuSlow && is_granted).then(|| {
                let node = yard_convert::node_name(state, assignment.node);
                format!(
                    "stacks do not show a slow GPU, but GPU {index} of {node} is slow: {}",
                    condition.reason
                )
            })
        })
    })
}
