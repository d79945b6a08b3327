//! The parts of an explanation that come from scheduling policies: the estimated start,
//! reservations, preemption, charges, operator locks and idle GPUs.

use super::preemption_obstacles::{self, GangVariant};
use crate::api::jobs::queue_rules::describe_forced_preemption;
use crate::api::shared::read::View;
use yard_common::id::{AllocationId, JobId, TaskIndex};
use yard_convert::TaskIndices;
use yard_core::sharing::Preemptor;
use yard_core::state::{Allocation, Job, QuotaUsage, State, TaskPhase, TaskStatus};
use yard_present::text;
use yard_present::view::remark;
use yard_proto::v1;
use yard_proto::v1::constraint::What as ConstraintKind;
use yard_scheduler::{Commitment, EstimateBasis, StartEstimate};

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
        EstimateBasis::NoHoldYet => (v1::StartBasis::Behind, &[][..]),
        EstimateBasis::Reservation(_) => (v1::StartBasis::Reservation, &[][..]),
        EstimateBasis::NoTimeLimit(jobs) => (v1::StartBasis::NoTimeLimit, &jobs[..]),
    };
    let reservation = if let EstimateBasis::Reservation(name) = &start.basis {
        name.to_string()
    } else {
        String::new()
    };
    let commitment = match start.commitment {
        Commitment::None => v1::StartCommitment::None,
        Commitment::Promised => v1::StartCommitment::Promised,
        Commitment::Firm => v1::StartCommitment::Firm,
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
        commitment: commitment.into(),
        reservation,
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

/// A note with the job's required labels, if `explanation` counts nodes that lack one.
pub(super) fn labels_note(job: &Job, explanation: &v1::Explanation) -> Option<v1::Remark> {
    let lacks_label = |constraint: &v1::Constraint| {
        let Some(ConstraintKind::Nodes(list)) = &constraint.what else { return false };
        list.groups.iter().flat_map(|group| &group.unfit).any(|it| it.why() == v1::Unfit::Label)
    };
    explanation.constraints.iter().any(lacks_label).then(|| {
        let selector = &job.compiled.shape.selector;
        let labels = selector.labels.iter().map(|(key, value)| format!("{key}={value}"));
        let labels: Vec<_> = labels.chain(selector.required_topology_level.clone()).collect();
        remark::note(format!("required node labels: {}", labels.join(", ")))
    })
}

/// The remarks about a task: its last preemption, which of the job's alternative task shapes
/// (`any_of`) it uses, idle GPUs, reservations, its queue's rules and fair share.
pub(super) fn policy_remarks(
    view: &View,
    job: &Job,
    task: TaskIndex,
    status: &TaskStatus,
) -> Vec<v1::Remark> {
    let state = &view.state;
    let mut remarks = Vec::new();
    if let Some(preemption) = &job.last_preemption {
        // A job records only its last preemption, which may have stopped another task of the array.
        let other_task_prefix = if preemption.task == task { "" } else { "the array was " };
        let cause = match &preemption.preemptor {
            Preemptor::Job(id) if view.can_see_job(*id) => format!("job {id}"),
            Preemptor::Job(_) => "a job of another workspace".into(),
            Preemptor::Reservation(_) => "another workspace's reservation".into(),
        };
        remarks.push(remark::note(format!("{other_task_prefix}last preempted for {cause}")));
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
    let reservation_warning =
        status.phase.allocation().and_then(|id| reservation_stop_warning(view, id));
    remarks.extend(reservation_warning.map(remark::warning));
    remarks.extend(rule_notes(state, job, current_allocation).into_iter().map(remark::note));
    if status.phase == TaskPhase::Queued {
        remarks.extend(waiting_notes(state, job, view.now_ms()).into_iter().map(remark::note));
    }
    remarks
}

/// A warning that says when an attempt will be stopped for another workspace's reservation. `None`
/// if no reservation conflicts with the attempt, or if the attempt is already stopping.
pub(in crate::api::jobs) fn reservation_stop_warning(
    view: &View,
    id: AllocationId,
) -> Option<String> {
    let state = &view.state;
    let allocation =
        state.allocations.get(id).filter(|allocation| allocation.stop_cause.is_none())?;
    let conflicting_reservations = allocation.nodes().flat_map(|node_id| {
        state.reservations_of(node_id).filter(move |reservation| {
            let node = &state.nodes[node_id];
            state.reservation_conflicts(reservation.window, node).any(|other| other == id)
        })
    });
    let now = view.now_stamp();
    let stop_at_ms = conflicting_reservations
        .map(|reservation| state.reservation_stop_at_ms(reservation, id, now.cluster_ms))
        .min()?;
    let stop_time = text::timestamp(now.wall_ms + stop_at_ms.saturating_sub(now.cluster_ms));
    Some(format!(
        "the attempt will be preempted at {stop_time} for a reservation, unless another node is \
         free by then"
    ))
}

/// How the rules of its queue affect an unfinished job.
fn rule_notes(state: &State, job: &Job, allocation: Option<&Allocation>) -> Vec<String> {
    if job.state.is_terminal() {
        return Vec::new();
    }
    let locks = job.operator_locks.unwrap_or_default();
    let lowered =
        |name| format!("an operator has lowered the job's {name}; only an operator can raise it");
    let lock_notes = [
        locks.hold.map(|_| remark::HELD_BY_OPERATOR.into()),
        locks.suspension.map(|_| remark::SUSPENDED_BY_OPERATOR.into()),
        locks.priority.map(|_| lowered("priority")),
        locks.time_limit.map(|_| lowered("time limit")),
        locks.running_max.map(|_| lowered("max_running")),
    ];
    let mut notes: Vec<String> = lock_notes.into_iter().flatten().collect();
    notes.extend(describe_forced_preemption(state, job.queue, job.workspace, &job.compiled));
    notes.extend(allocation.and_then(|allocation| charge_note(&allocation.quota_usage())));
    notes
}

/// The notes about a task that waits for resources.
fn waiting_notes(state: &State, job: &Job, now_ms: u64) -> Vec<String> {
    let mut notes = Vec::new();
    if state.queues[job.queue].settings.policy().uses_fair_share {
        notes.push("the queue is ordered by fair share; see yard share ls".into());
    }
    // A variant is the job's smallest gang as it would run on one size of node.
    let variants = GangVariant::list(state, job);
    let usages = variants.iter().map(|variant| &variant.usage);
    let lowest_usage = usages.min_by_key(|usage| usage.charged_total().gpu_parts);
    notes.extend(lowest_usage.and_then(charge_note));
    notes.extend(preemption_obstacles::describe(state, job, &variants, now_ms));
    notes
}

/// A note if a task is charged for more GPUs than it requests or, without GPUs, for more CPUs.
fn charge_note(usage: &QuotaUsage) -> Option<String> {
    let total = usage.charged_total();
    let amounts = if usage.charged.extra.gpu_parts > 0 {
        format!("{} GPUs instead of {}", text::gpus(total.gpu_parts), text::gpus(usage.gpu_parts))
    } else if usage.charged.extra.cpu_milli > 0 {
        let requested_cpus = text::cpus(usage.amounts.cpu_milli);
        format!("{} CPUs instead of {requested_cpus}", text::cpus(total.cpu_milli))
    } else {
        return None;
    };
    Some(format!(
        "guarantees and fair share count the task as {amounts}, for its share of a node's CPUs, \
         memory or disk"
    ))
}
