//! Missing paths: whether the node or the job is at fault, and which other nodes are asked.

use super::Context;
use crate::feature;
use crate::limits::{
    MISSING_ASKED, MISSING_ASKED_MS, MISSING_KEPT_MS, MISSING_MS, MISSING_WAITS_MAX,
};
use crate::retry::{Elsewhere, Tries, decide};
use crate::state::{Allocation, PathStatus, Phase, State, TaskStatus, Timer, Verdict};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, NodeId, TaskRange};
use yard_common::state::NodeState;

impl State {
    /// Decides whether tasks that failed on a missing path are retried on another node. Returns
    /// `None` if the ordinary retry rules apply.
    pub(super) fn judge_missing_path(
        &mut self,
        context: &mut Context,
        id: JobId,
        run: TaskRange,
        allocation: AllocationId,
        cause: ExitCause,
    ) -> Option<Elsewhere> {
        // Below this level, a missing path is always the job's fault.
        let job = self.jobs.get(id).filter(|_| self.feature_level >= feature::REQUIRED_PATHS)?;
        let path = job.plan.needs.as_ref()?.missed(cause)?.to_string();
        let node = node_with_exit(self.allocations.get(allocation)?, cause)?;
        let login = self.principals.get(job.owner).and_then(|owner| owner.unix.clone());
        let path_index = self.missing_at(&path, login, context.now_ms);
        let is_new_node = !self.missing[path_index].knows(node);
        if self.missing[path_index].miss(node, context.now_ms, context.wall_ms) {
            self.push_path_checks(context, path_index);
        }
        self.set_missing_timer(context.now_ms);
        // Compare each new node that lacks the path with others: most nodes may lack it.
        let is_node_fault =
            self.missing_path_verdict(path_index, id, context.now_ms) == Verdict::Node;
        if is_new_node && is_node_fault
            || self.count_asked_nodes(path_index, id, node) < MISSING_ASKED
        {
            self.request_path_checks(context, id, node, path_index);
        }
        match self.missing_path_verdict(path_index, id, context.now_ms) {
            Verdict::Node => Some(Elsewhere::Now),
            Verdict::Job => None,
            Verdict::Open => {
                let waits = &mut self.missing[path_index].waits;
                if waits.len() < MISSING_WAITS_MAX {
                    waits.push((id, run));
                }
                Some(Elsewhere::After(MISSING_ASKED_MS))
            }
        }
    }

    /// Whether the node or the job is at fault for a missing path.
    fn missing_path_verdict(&self, path_index: usize, id: JobId, now_ms: u64) -> Verdict {
        self.verdict(&self.missing[path_index], &self.jobs[id], now_ms)
    }

    /// How many other nodes that the job could use were asked to check the path.
    fn count_asked_nodes(&self, path_index: usize, id: JobId, node: NodeId) -> usize {
        let others = self.missing[path_index].nodes.iter().map(|(other, _)| *other);
        others.filter(|other| *other != node && self.could_use(&self.jobs[id], *other)).count()
    }

    /// Requests a check of the path from a few other nodes that the job could use.
    fn request_path_checks(
        &mut self,
        context: &mut Context,
        id: JobId,
        node: NodeId,
        path_index: usize,
    ) {
        // Start after the failing node, so that the same nodes are not always chosen.
        let after = self.nodes.iter().filter(|(other, _)| *other > node);
        let before = self.nodes.iter().filter(|(other, _)| *other < node);
        let others = after.chain(before).filter(|(other, candidate)| {
            candidate.state == NodeState::Up
                && !candidate.is_away(context.now_ms)
                && !self.missing[path_index].knows(*other)
                && self.could_use(&self.jobs[id], *other)
        });
        let asked: Vec<NodeId> = others.map(|(other, _)| other).take(MISSING_ASKED).collect();
        if asked.is_empty() {
            return;
        }
        self.missing[path_index].asked_ms = context.now_ms;
        for other in asked {
            self.missing[path_index].see(other, PathStatus::Asked);
            self.bump(context, other);
        }
        // The failing node also checks, so that the cluster learns when the path appears there.
        self.bump(context, node);
    }

    /// Sends new desired sets to the nodes that check a path, after the check has changed.
    fn push_path_checks(&mut self, context: &mut Context, path_index: usize) {
        let nodes: Vec<NodeId> = self.missing[path_index].nodes.iter().map(|(id, _)| *id).collect();
        nodes.into_iter().for_each(|id| self.bump(context, id));
    }

    /// Records the results of the path checks that a node has reported.
    pub(super) fn note_path_results(&mut self, context: &mut Context, id: NodeId) {
        if self.missing.is_empty() {
            return;
        }
        let facts = self.nodes[id].facts.clone();
        for missing in self.missing.iter_mut().filter(|missing| missing.knows(id)) {
            let reported = facts.looked.iter().flatten().find(|result| result.look == missing.look);
            match reported.map(|result| &result.lack) {
                Some(None) => missing.see(id, PathStatus::There),
                Some(Some(lack)) => missing.lack(id, lack, context.wall_ms),
                None => {}
            }
        }
        self.settle_missing(context);
    }

    /// Drops the path check results of a removed node.
    pub(super) fn forget_path_results(&mut self, context: &mut Context, id: NodeId) {
        self.missing.iter_mut().for_each(|missing| missing.nodes.retain(|(node, _)| *node != id));
        self.settle_missing(context);
    }

    /// Resolves the waiting tasks for which the fault is now known, and drops obsolete records.
    fn settle_missing(&mut self, context: &mut Context) {
        for path_index in 0..self.missing.len() {
            let waits = std::mem::take(&mut self.missing[path_index].waits);
            for (id, run) in waits {
                if self.jobs.get(id).is_none() {
                    continue;
                }
                match self.missing_path_verdict(path_index, id, context.now_ms) {
                    Verdict::Open => self.missing[path_index].waits.push((id, run)),
                    Verdict::Node => self.resolve_waiting_tasks(context, id, run, true),
                    Verdict::Job => self.resolve_waiting_tasks(context, id, run, false),
                }
            }
        }
        for id in self.forget_missing(context.now_ms) {
            self.bump(context, id);
        }
    }

    /// Handles the timer at which a missing path's record may expire.
    pub(super) fn expire_missing_paths(&mut self, context: &mut Context) {
        self.settle_missing(context);
        self.set_missing_timer(context.now_ms);
    }

    /// Sets the timer for the next expiry of a missing path's record.
    fn set_missing_timer(&mut self, now_ms: u64) {
        let expiries = self.missing.iter().flat_map(|missing| {
            [MISSING_MS, MISSING_KEPT_MS].map(|kept_ms| missing.at_ms.saturating_add(kept_ms))
        });
        if let Some(at_ms) = expiries.filter(|at_ms| *at_ms > now_ms).min() {
            self.timers.set(at_ms, Timer::Missing);
        }
    }

    /// Ends the wait of tasks for path checks: requeues them if `elsewhere`, and otherwise applies
    /// their job's retry policy.
    fn resolve_waiting_tasks(
        &mut self,
        context: &mut Context,
        id: JobId,
        run: TaskRange,
        elsewhere: bool,
    ) {
        let mut from = run.first;
        while let Some((part, status)) = self.jobs[id].tasks.next_run(from, run.end()) {
            from = part.end();
            let needs = self.jobs[id].plan.needs.as_ref();
            let cause = status
                .cause
                .filter(|cause| needs.is_some_and(|needs| needs.missed(*cause).is_some()));
            let (Some(cause), Phase::Backoff(_)) = (cause, status.phase) else { continue };
            if elsewhere {
                self.set_tasks(context, id, part, TaskStatus { phase: Phase::Queued, ..status });
                continue;
            }
            let settled = Tries { elsewhere: None, ..status.tries };
            let verdict = decide(self.feature_level, cause, &self.jobs[id].plan.retry, settled);
            self.apply_verdict(context, id, part, status, cause, verdict);
        }
    }
}

/// The first node whose share exited with `cause`.
fn node_with_exit(allocation: &Allocation, cause: ExitCause) -> Option<NodeId> {
    let share = allocation.shares.iter().find(|share| share.exit == Some(cause))?;
    Some(share.node)
}
