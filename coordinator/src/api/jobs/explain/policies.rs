//! The parts of an explanation that come from scheduling policies: the estimated start,
//! reservations, preemption and idle GPUs.

use crate::api::shared::read::View;
use std::collections::BTreeMap;
use yard_common::id::{JobId, TaskIndex};
use yard_convert::TaskIndices;
use yard_core::job::TaskShape;
use yard_core::sharing::{Preemptor, ResourceKind};
use yard_core::state::{Allocation, Job, QuotaUsage, QuotaUsageKey, State, TaskStatus};
use yard_present::text;
use yard_present::view::remark;
use yard_proto::v1;
use yard_proto::v1::constraint::What as ConstraintKind;
use yard_scheduler::{EstimateBasis, StartEstimate};

/// Converts the scheduler's estimate of a task's start. It names only jobs that the user may see.
pub(super) fn start_estimate(
    state: &State,
    start: &StartEstimate,
    now_ms: u64,
    is_visible: &dyn Fn(JobId) -> bool,
) -> v1::StartEstimate {
    let (basis, jobs_without_time_limit) = match &start.basis {
        EstimateBasis::ResourcesFree => (v1::StartBasis::Free, &[][..]),
        EstimateBasis::TimeLimits => (v1::StartBasis::TimeLimits, &[][..]),
        EstimateBasis::Preemption => (v1::StartBasis::Preemption, &[][..]),
        EstimateBasis::NoHoldYet | EstimateBasis::Reservation(_) => {
            (v1::StartBasis::Behind, &[][..])
        }
        EstimateBasis::NoTimeLimit(jobs) => (v1::StartBasis::NoTimeLimit, &jobs[..]),
    };
    let to_victim = |allocation: &Allocation| {
        let compiled = &state.jobs[allocation.job].compiled;
        let task = allocation.remaining_chain().tasks().next().filter(|_| compiled.array.is_some());
        v1::Victim {
            job_id: allocation.job.0,
            task_index: task.map(|(task, _)| TaskIndices::for_job(compiled).to_user_index(task)),
            unsaved_ms: now_ms.saturating_sub(allocation.unsaved_since_ms()),
        }
    };
    let victim_allocations = start.victims.iter().map(|id| &state.allocations[*id]);
    let victims: Vec<_> =
        victim_allocations.filter(|allocation| is_visible(allocation.job)).map(to_victim).collect();
    v1::StartEstimate {
        in_ms: start.at_ms.map(|start_at_ms| start_at_ms.saturating_sub(now_ms)),
        basis: basis.into(),
        nodes: start.nodes.iter().map(|id| state.nodes[*id].name.to_string()).collect(),
        alternative: start.shape_index.into(),
        hidden_victims: (start.victims.len() - victims.len()) as u32,
        victims,
        // The jobs without a time limit that the task waits for.
        unlimited_job_ids: jobs_without_time_limit
            .iter()
            .filter(|job| is_visible(**job))
            .map(|job| job.0)
            .collect(),
    }
}

/// Explains that a task cannot use nodes because other workspaces have reserved them.
/// `reservations` has each reservation's name and node count; the text omits the names.
pub(super) fn reservation_constraint(
    state: &State,
    reservations: &[(Box<str>, u32)],
) -> v1::Constraint {
    let lines = reservations.iter().filter_map(|(name, node_count)| {
        let request = &state.sharing.reservations.get(name)?.request;
        let start = text::timestamp(request.start_wall_ms);
        let duration = text::precise_duration(request.duration_ms);
        let node_count_text = text::count((*node_count).into(), "node");
        Some(format!(
            "another workspace has reserved {node_count_text} from {start} for {duration}"
        ))
    });
    v1::Constraint { text: lines.collect::<Vec<_>>().join("\n"), what: None }
}

/// A note if the node counts in `explanation` include the job's spares.
pub(super) fn spares_note(job: &Job, explanation: &v1::Explanation) -> Option<v1::Remark> {
    let kinds = || explanation.constraints.iter().flat_map(|constraint| &constraint.what);
    let has_node_counts = kinds().any(|kind| matches!(kind, ConstraintKind::Nodes(_)));
    let is_in_repair = kinds().any(|kind| matches!(kind, ConstraintKind::Repair(_)));
    let spare_count = job.compiled.sizing().spare_count;
    (spare_count > 0 && has_node_counts && !is_in_repair)
        .then(|| remark::note(format!("the requested nodes include spares: {spare_count}")))
}

/// The remarks about a task: its last preemption, which of the job's alternative task shapes
/// (`any_of`) it uses, idle GPUs, reservations and fair share.
pub(super) fn policy_remarks(
    view: &View,
    job: &Job,
    task: TaskIndex,
    status: &TaskStatus,
) -> Vec<v1::Remark> {
    let state = &view.state;
    let mut remarks = Vec::new();
    if let Some(preemption) = &job.last_preemption {
        let array_prefix = if preemption.task == task { "" } else { "the array was " };
        let cause = match &preemption.preemptor {
            Preemptor::Job(id) if view.can_see_job(*id) => format!("job {id}"),
            Preemptor::Job(_) => "a job of another workspace".into(),
            Preemptor::Reservation(_) => "another workspace's reservation".into(),
        };
        remarks.push(remark::note(format!("{array_prefix}last preempted for {cause}")));
    }
    let current_allocation = status.phase.allocation().and_then(|id| state.allocations.get(id));
    if let Some(shape_index) =
        current_allocation.and(job.compiled.shape_index).filter(|shape_index| *shape_index > 0)
    {
        remarks.push(remark::note(format!("the job uses entry {shape_index} of any_of")));
    }
    // In an array, report the idle GPUs of any task, not only those of the explained task.
    let allocations = job
        .tasks
        .iter()
        .filter_map(|(_, task_status)| state.allocations.get(task_status.phase.allocation()?));
    if let Some(idle_since_ms) =
        allocations.filter_map(|allocation| allocation.gpus_idle_since_ms).min()
    {
        let idle_policy = state.queues[job.queue].settings.policy().idle_gpus;
        let idle_duration = text::duration(view.now_ms().saturating_sub(idle_since_ms));
        let stop_warning = (idle_policy.stop_timeout_ms > 0).then(|| {
            format!(
                "; the queue stops it after {}",
                text::precise_duration(idle_policy.stop_timeout_ms)
            )
        });
        let percent = idle_policy.threshold_percent;
        let stop_warning = stop_warning.unwrap_or_default();
        remarks.push(remark::warning(format!(
            "GPU utilization has been below {percent}% for {idle_duration}{stop_warning}"
        )));
    }
    let compiled = &job.compiled;
    let deadline_at_ms = current_allocation.map(|allocation| {
        allocation.started_at_ms().saturating_add(compiled.time_limit_ms.unwrap_or(u64::MAX))
    });
    let nodes = current_allocation
        .into_iter()
        .filter(|allocation| allocation.stop_cause.is_none())
        .flat_map(Allocation::nodes);
    let overlapping_reservations =
        nodes.flat_map(|node| state.reservations_of(node)).filter(|reservation| {
            reservation.window.workspace != job.workspace
                && Some(reservation.window.starts_at_ms) < deadline_at_ms
        });
    if let Some(start_text) = overlapping_reservations
        .map(|reservation| reservation.request.start_wall_ms)
        .min()
        .map(text::timestamp)
    {
        remarks.push(remark::warning(format!(
            "the attempt will be preempted at {start_text} for a reservation"
        )));
    }
    let policy = state.queues[job.queue].settings.policy();
    let is_queued = status.phase == yard_core::state::TaskPhase::Queued;
    if is_queued && policy.uses_fair_share {
        remarks.push(remark::note("the queue is ordered by fair share; see yard share ls"));
    }
    if is_queued {
        remarks.extend(preemption_obstacles(state, job, view.now_ms()).map(remark::note));
    }
    remarks
}

/// Why a waiting job cannot preempt running tasks, although its queue's policy or its workspace's
/// guarantee suggests that it could.
fn preemption_obstacles(state: &State, job: &Job, now_ms: u64) -> Option<String> {
    let waiting_profile = job.preemption_profile();
    let queue = &state.queues[job.queue];
    let usage_of = |workspace| state.quota_table.usage(QuotaUsageKey::Workspace(workspace));
    let usage_with_job =
        usage_of(waiting_profile.workspace).plus_resources(&minimum_resources(&job.compiled.shape));
    let kind = ResourceKind::new(waiting_profile.uses_gpus, None);
    let is_guaranteed = state.is_within_guarantee(waiting_profile, kind, &usage_with_job);
    if !queue.settings.policy().may_preempt {
        let name = &queue.name;
        return is_guaranteed.then(|| {
            format!("the job fits its workspace's guarantee, but queue {name} does not preempt")
        });
    }
    let mut obstacle_counts: BTreeMap<&str, u64> = BTreeMap::new();
    // An allocation with a stop cause is already stopping.
    let running_allocations =
        state.allocations.iter().filter(|(_, allocation)| allocation.stop_cause.is_none());
    for (_, allocation) in running_allocations {
        let running_profile = state.victim_profile(allocation);
        let usage = usage_of(running_profile.job.workspace);
        let obstacle = match state.preemptible_at_ms(allocation) {
            None => "not preemptible",
            Some(_)
                if running_profile.job.workspace != waiting_profile.workspace
                    && state.is_within_guarantee(
                        running_profile.job,
                        running_profile.resource_kind,
                        &usage,
                    ) =>
            {
                "within another workspace's guarantee"
            }
            Some(_)
                if !state.may_preempt(waiting_profile, is_guaranteed, running_profile, &usage) =>
            {
                "of equal or higher priority"
            }
            Some(preemptible_at_ms) if preemptible_at_ms > now_ms => "within the minimum run time",
            Some(_) => continue,
        };
        *obstacle_counts.entry(obstacle).or_default() += 1;
    }
    let parts: Vec<_> = obstacle_counts
        .iter()
        .map(|(obstacle_text, count)| format!("{count} {obstacle_text}"))
        .collect();
    (!parts.is_empty())
        .then(|| format!("running tasks that the job may not preempt: {}", parts.join(", ")))
}

/// The GPUs and CPUs of the smallest gang that a task shape allows, ignoring the default amounts of
/// pools.
fn minimum_resources(shape: &TaskShape) -> QuotaUsage {
    shape.groups.iter().fold(QuotaUsage::default(), |mut sum, group| {
        let node_count = u64::from(group.nodes_min);
        sum.gpu_parts += node_count * group.gpus.parts();
        let no_node_sizes = &[];
        sum.amounts.cpu_milli += node_count * group.auto_amounts(no_node_sizes).cpu_milli;
        sum
    })
}
