//! Nodes that are drained or have a notice, in words: for `node show`, `show` and `why`.

use super::read::View;
use crate::api::Api;
use crate::limits::LEAVING_TOLD_MAX;
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, NodeId, TaskIndex};
use yard_common::spec::time::DurationMs;
use yard_core::fit::{self, Unfit};
use yard_core::notice::NoticeKind;
use yard_core::provision::RunningJobs;
use yard_core::state::{Drain, Job, Node, Notice, TaskStatus};
use yard_proto::v1;

impl Api {
    /// Those that concern a task: where it runs, what it had to leave, and what it waits for.
    pub(crate) fn leaving(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
        explanation: &v1::Explanation,
    ) -> Vec<String> {
        let mut nodes: Vec<NodeId> = nodes_of(view, status.phase.allocation()).collect();
        if matches!(status.cause, Some(ExitCause::Drained | ExitCause::PlannedEvent)) {
            let all = self.attempts.of(id);
            let last = all.iter().find(|(_, kept)| kept.end_of(task).is_some());
            nodes.extend(last.iter().flat_map(|(_, kept)| &kept.shares).map(|(node, _)| *node));
        }
        let mut undrain = None;
        let is_for_nodes =
            |one: &v1::Constraint| matches!(one.what, Some(v1::constraint::What::Nodes(_)));
        if explanation.constraints.iter().any(is_for_nodes) {
            let pools = view.state.queues.get(job.queue).map_or(&[][..], |queue| &queue.set.pools);
            let is_missed = |node: &Node| {
                let open = fit::open(node, view.now_ms(), job.plan.time_limit_ms);
                matches!(open, Err(Unfit::Draining | Unfit::PlannedDrain))
                    && fit::allowed(&job.plan.shape, pools, node).is_ok()
            };
            nodes.extend(view.state.nodes.iter().filter(|(_, node)| is_missed(node)).map(|n| n.0));
            let mut all = view.state.nodes.iter().map(|(_, node)| node);
            // The drain of a machine that is being removed cannot be ended.
            let stays = |node: &Node| {
                view.state.machine_of(node).is_none_or(|machine| machine.counts_toward_min())
            };
            undrain = all.find(|node| node.drain.is_some() && is_missed(node) && stays(node)).map(
                |node| format!("an operator can end a drain: yard node undrain {}", node.name),
            );
        }
        of_nodes(view, nodes).into_iter().chain(undrain).collect()
    }
}

/// Those that hold these allocations.
pub(crate) fn of_allocations(
    view: &View,
    held: impl IntoIterator<Item = AllocationId>,
) -> Vec<String> {
    of_nodes(view, nodes_of(view, held))
}

fn nodes_of(
    view: &View,
    held: impl IntoIterator<Item = AllocationId>,
) -> impl Iterator<Item = NodeId> {
    let held = held.into_iter().filter_map(|id| view.state.allocations.get(id));
    held.flat_map(|allocation| allocation.shares.iter().map(|share| share.node))
}

/// Those among these nodes, in their order.
pub(crate) fn of_nodes(view: &View, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let now_ms = view.now_ms();
    let nodes = nodes.into_iter().filter(|id| seen.insert(*id));
    let nodes = nodes.filter_map(|id| view.state.nodes.get(id));
    let mut nodes = nodes.filter(|node| node.drain.is_some() || node.notice.is_some());
    let mut lines = Vec::new();
    for node in nodes.by_ref().take(LEAVING_TOLD_MAX) {
        lines.extend(node.notice.as_ref().map(|one| notice(&node.name, one, now_ms)));
        let machine = view.state.machine_of(node).filter(|it| !it.counts_toward_min());
        if machine.is_some_and(|it| it.running == Some(RunningJobs::Terminate)) {
            lines.push(format!("{} is being removed; its jobs are cancelled", node.name));
        } else {
            lines.extend(node.drain.as_ref().map(|one| drain(&node.name, one, now_ms)));
        }
    }
    match nodes.count() {
        0 => {}
        more => lines.push(format!("and {more} more: yard node ls")),
    }
    lines
}

fn drain(node: &str, drain: &Drain, now_ms: u64) -> String {
    let when = match until(drain.at_ms, now_ms) {
        Some(span) => format!("is to be drained in {span}"),
        None => "is drained".into(),
    };
    let why = if drain.reason.is_empty() { String::new() } else { format!(" ({})", drain.reason) };
    let rest = match drain.deadline_ms.map(|at_ms| until(at_ms, now_ms)) {
        None => "its running jobs may finish".into(),
        Some(Some(span)) => {
            format!("jobs that still run there in {span} are stopped and queued again")
        }
        Some(None) => "its jobs are stopped and queued again".into(),
    };
    format!("{node} {when}{why}; {rest}")
}

fn notice(node: &str, notice: &Notice, now_ms: u64) -> String {
    let when = until(notice.at_ms, now_ms).map_or("now".into(), |span| format!("in {span}"));
    let stops = match notice.drain_ms.and_then(|at_ms| until(at_ms, now_ms)) {
        Some(span) => format!("jobs that still run there in {span} are stopped and queued again"),
        None => "its jobs are stopped and queued again".into(),
    };
    let (what, rest) = match notice.kind {
        NoticeKind::Gone => (format!("is reclaimed {when}"), &*stops),
        NoticeKind::Down => (format!("goes down {when}"), &*stops),
        NoticeKind::AtRisk if notice.drain_ms.is_none() => {
            ("may be reclaimed soon".into(), "jobs start there only if no other node has room")
        }
        NoticeKind::AtRisk => ("may be reclaimed soon".into(), "no new jobs start there"),
        NoticeKind::Freeze => (format!("pauses briefly {when}"), "its jobs keep running"),
    };
    format!("{node} {what} ({}); {rest}", notice.name)
}

/// How long it is until a time, as exact as matters; none: it has come.
fn until(at_ms: u64, now_ms: u64) -> Option<DurationMs> {
    let ms = at_ms.checked_sub(now_ms).filter(|ms| *ms > 0)?;
    let unit_ms = if ms > 600_000 { 60_000 } else { 1_000 };
    let rounded = ms.div_ceil(unit_ms).saturating_mul(unit_ms);
    DurationMs::new(rounded.min(crate::limits::DURATION_MS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_said_what_happens_when_and_what_becomes_of_jobs() {
        let planned = Drain { at_ms: 7_200_000, deadline_ms: None, reason: "new disk".into() };
        assert_eq!(
            drain("n1", &planned, 40),
            "n1 is to be drained in 2h (new disk); its running jobs may finish"
        );
        let bare = Drain { at_ms: 0, deadline_ms: Some(90_000), reason: "".into() };
        assert_eq!(
            drain("n1", &bare, 40),
            "n1 is drained; jobs that still run there in 1m30s are stopped and queued again"
        );
        let kind = NoticeKind::Gone;
        let name = "GCP preemption".into();
        let gone = Notice { kind, name, at_ms: 30_000, drain_ms: Some(0), kept_ms: 60_000 };
        assert_eq!(
            notice("n1", &gone, 2_500),
            "n1 is reclaimed in 28s (GCP preemption); its jobs are stopped and queued again"
        );
        assert!(notice("n1", &gone, 30_000).starts_with("n1 is reclaimed now ("));
    }
}
