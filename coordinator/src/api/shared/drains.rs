//! Describes the drains of nodes, and the notices from their clouds, for `yard node show`,
//! `yard show` and `yard why`.

use super::read::View;
use crate::api::Api;
use crate::limits::DESCRIBED_NODES_MAX;
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, NodeId, TaskIndex};
use yard_common::spec::time::DurationMs;
use yard_core::fit::{self, Unfit};
use yard_core::notice::NoticeKind;
use yard_core::provision::DrainPolicy;
use yard_core::state::{Drain, Job, Node, Notice, TaskStatus};
use yard_proto::v1;

impl Api {
    /// Describes the drains and notices that affect a task: those of the nodes on which the task
    /// runs, of the nodes that it had to leave, and of the nodes that it waits for. For a waiting
    /// task, also lists the nodes that have a bad link or need a burn-in test. If undraining a node
    /// would help, the last line says how.
    pub(crate) fn describe_task_drains(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
        explanation: &v1::Explanation,
    ) -> Vec<String> {
        let mut nodes: Vec<NodeId> = allocation_nodes(view, status.phase.allocation()).collect();
        if matches!(status.cause, Some(ExitCause::Drained | ExitCause::PlannedEvent)) {
            let record = self.attempts.latest_ended_record(id, task);
            let assignments = record.into_iter().flat_map(|record| record.assignments);
            nodes.extend(assignments.map(|(node, _)| node));
        }
        let mut undrain_hint = None;
        let mut unhealthy_node_lines = Vec::new();
        let is_node_constraint = |constraint: &v1::Constraint| {
            matches!(constraint.what, Some(v1::constraint::What::Nodes(_)))
        };
        if explanation.constraints.iter().any(is_node_constraint) {
            unhealthy_node_lines = super::node_repairs::describe_for_job(view, job);
            let pools =
                view.state.queues.get(job.queue).map_or(&[][..], |queue| &queue.settings.pools);
            let is_blocked_by_drain = |node: &Node| {
                let availability =
                    fit::check_accepts_work(node, view.now_ms(), job.compiled.time_limit_ms);
                matches!(availability, Err(Unfit::Draining | Unfit::PlannedDrain))
                    && fit::check_selector(&job.compiled.shape, pools, node).is_ok()
            };
            let blocked_nodes =
                view.state.nodes.iter().filter(|(_, node)| is_blocked_by_drain(node));
            nodes.extend(blocked_nodes.map(|(node_id, _)| node_id));
            let mut all_nodes = view.state.nodes.iter().map(|(_, node)| node);
            // A node cannot be undrained while its machine is being removed.
            let can_undrain =
                |node: &Node| view.state.machine_of(node).is_none_or(|machine| machine.is_active());
            undrain_hint = all_nodes
                .find(|node| node.drain.is_some() && is_blocked_by_drain(node) && can_undrain(node))
                .map(|node| {
                    format!("an operator can end a drain: yard node undrain {}", node.name)
                });
        }
        describe_for_nodes(view, nodes)
            .into_iter()
            .chain(unhealthy_node_lines)
            .chain(undrain_hint)
            .collect()
    }
}

/// Describes the drains and notices on the nodes of these allocations.
pub(crate) fn describe_for_allocations(
    view: &View,
    allocation_ids: impl IntoIterator<Item = AllocationId>,
) -> Vec<String> {
    describe_for_nodes(view, allocation_nodes(view, allocation_ids))
}

fn allocation_nodes(
    view: &View,
    allocation_ids: impl IntoIterator<Item = AllocationId>,
) -> impl Iterator<Item = NodeId> {
    let allocations = allocation_ids.into_iter().filter_map(|id| view.state.allocations.get(id));
    allocations
        .flat_map(|allocation| allocation.assignments.iter().map(|assignment| assignment.node))
}

/// Describes the drains and notices of these nodes, in the given order. Beyond
/// [`DESCRIBED_NODES_MAX`] affected nodes, the rest are only counted.
pub(crate) fn describe_for_nodes(
    view: &View,
    nodes: impl IntoIterator<Item = NodeId>,
) -> Vec<String> {
    let mut seen_ids = BTreeSet::new();
    let now_ms = view.now_ms();
    let nodes = nodes.into_iter().filter(|id| seen_ids.insert(*id));
    let nodes = nodes.filter_map(|id| view.state.nodes.get(id));
    let mut nodes = nodes.filter(|node| node.drain.is_some() || node.notice.is_some());
    let mut lines = Vec::new();
    for node in nodes.by_ref().take(DESCRIBED_NODES_MAX) {
        lines.extend(
            node.notice
                .as_ref()
                .map(|node_notice| describe_notice(&node.name, node_notice, now_ms)),
        );
        let departing_machine = view.state.machine_of(node).filter(|machine| !machine.is_active());
        if departing_machine
            .is_some_and(|machine| machine.last_drain_policy == Some(DrainPolicy::Terminate))
        {
            lines.push(format!("{} is being removed; its jobs are cancelled", node.name));
        } else {
            lines.extend(
                node.drain
                    .as_ref()
                    .map(|node_drain| describe_drain(&node.name, node_drain, now_ms)),
            );
        }
    }
    match nodes.count() {
        0 => {}
        omitted_count => lines.push(format!("and {omitted_count} more: yard node ls")),
    }
    lines
}

fn describe_drain(node_name: &str, drain: &Drain, now_ms: u64) -> String {
    let status = match rounded_time_until(drain.starts_at_ms, now_ms) {
        Some(delay) => format!("is to be drained in {delay}"),
        None => "is drained".into(),
    };
    let reason =
        if drain.reason.is_empty() { String::new() } else { format!(" ({})", drain.reason) };
    let effect_on_jobs = match drain.deadline_at_ms {
        None => "its running jobs may finish".into(),
        Some(deadline_at_ms) => match rounded_time_until(deadline_at_ms, now_ms) {
            Some(delay) => {
                format!("jobs that still run there in {delay} are stopped and queued again")
            }
            None => "its jobs are stopped and queued again".into(),
        },
    };
    format!("{node_name} {status}{reason}; {effect_on_jobs}")
}

fn describe_notice(node_name: &str, notice: &Notice, now_ms: u64) -> String {
    let timing = rounded_time_until(notice.starts_at_ms, now_ms)
        .map_or("now".into(), |delay| format!("in {delay}"));
    let stop_description = match notice
        .drain_at_ms
        .and_then(|at_ms| rounded_time_until(at_ms, now_ms))
    {
        Some(delay) => format!("jobs that still run there in {delay} are stopped and queued again"),
        None => "its jobs are stopped and queued again".into(),
    };
    let (event, effect_on_jobs) = match notice.kind {
        NoticeKind::Gone => (format!("is reclaimed {timing}"), &*stop_description),
        NoticeKind::Down => (format!("goes down {timing}"), &*stop_description),
        NoticeKind::AtRisk if notice.drain_at_ms.is_none() => {
            ("may be reclaimed soon".into(), "jobs start there only if no other node has room")
        }
        NoticeKind::AtRisk => ("may be reclaimed soon".into(), "no new jobs start there"),
        NoticeKind::Freeze => (format!("pauses briefly {timing}"), "its jobs keep running"),
    };
    format!("{node_name} {event} ({}); {effect_on_jobs}", notice.name)
}

/// The time until `at_ms`, rounded up to whole seconds, or to whole minutes if it exceeds ten
/// minutes. Returns `None` if `at_ms` has been reached.
fn rounded_time_until(at_ms: u64, now_ms: u64) -> Option<DurationMs> {
    let remaining_ms = at_ms.checked_sub(now_ms).filter(|remaining_ms| *remaining_ms > 0)?;
    let unit_ms = if remaining_ms > 600_000 { 60_000 } else { 1_000 };
    let rounded_ms = remaining_ms.div_ceil(unit_ms).saturating_mul(unit_ms);
    DurationMs::new(rounded_ms.min(crate::limits::DURATION_MS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptions_state_the_event_its_time_and_the_effect_on_jobs() {
        let future_drain =
            Drain { starts_at_ms: 7_200_000, deadline_at_ms: None, reason: "new disk".into() };
        assert_eq!(
            describe_drain("n1", &future_drain, 40),
            "n1 is to be drained in 2h (new disk); its running jobs may finish"
        );
        let drain_with_deadline =
            Drain { starts_at_ms: 0, deadline_at_ms: Some(90_000), reason: "".into() };
        assert_eq!(
            describe_drain("n1", &drain_with_deadline, 40),
            "n1 is drained; jobs that still run there in 1m30s are stopped and queued again"
        );
        let kind = NoticeKind::Gone;
        let name = "GCP preemption".into();
        let preemption = Notice {
            kind,
            name,
            starts_at_ms: 30_000,
            drain_at_ms: Some(0),
            expires_at_ms: 60_000,
        };
        assert_eq!(
            describe_notice("n1", &preemption, 2_500),
            "n1 is reclaimed in 28s (GCP preemption); its jobs are stopped and queued again"
        );
        assert!(describe_notice("n1", &preemption, 30_000).starts_with("n1 is reclaimed now ("));
    }
}
