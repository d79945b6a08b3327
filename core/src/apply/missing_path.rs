//! Paths that a job did not find on a node. Other nodes are asked to check the path: if they have
//! it, the node is at fault and the task moves; otherwise the job is at fault.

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
    /// Records that tasks failed on a missing path, requests checks of it, and decides whether they
    /// are retried on another node. Returns `None` if the ordinary retry rules apply.
    pub(super) fn judge_missing_path(
        &mut self,
        context: &mut Context,
        job_id: JobId,
        tasks: TaskRange,
        allocation_id: AllocationId,
        cause: ExitCause,
    ) -> Option<Elsewhere> {
        // Below the feature level `REQUIRED_PATHS`, a missing path is always the job's fault.
        let job =
            self.jobs.get(job_id).filter(|_| self.feature_level >= feature::REQUIRED_PATHS)?;
        let path = job.plan.needs.as_ref()?.missed(cause)?.to_string();
        let node = node_with_exit(self.allocations.get(allocation_id)?, cause)?;
        let login = self.principals.get(job.owner).and_then(|owner| owner.unix.clone());
        let path_index = self.missing_at(&path, login, context.now_ms);
        let is_new_node = !self.missing[path_index].knows(node);
        let is_check_renumbered =
            self.missing[path_index].miss(node, context.now_ms, context.wall_ms);
        if is_check_renumbered {
            self.push_path_checks(context, path_index);
        }
        self.set_missing_timer(context.now_ms);
        // Ask further nodes whenever a new node is blamed: it may turn out that most nodes lack the
        // path.
        let is_node_fault =
            self.missing_path_verdict(path_index, job_id, context.now_ms) == Verdict::Node;
        if is_new_node && is_node_fault
            || self.count_asked_nodes(path_index, job_id, node) < MISSING_ASKED
        {
            self.request_path_checks(context, job_id, node, path_index);
        }
        match self.missing_path_verdict(path_index, job_id, context.now_ms) {
            Verdict::Node => Some(Elsewhere::Now),
            Verdict::Job => None,
            Verdict::Open => {
                let waiting_tasks = &mut self.missing[path_index].waits;
                if waiting_tasks.len() < MISSING_WAITS_MAX {
                    waiting_tasks.push((job_id, tasks));
                }
                Some(Elsewhere::After(MISSING_ASKED_MS))
            }
        }
    }

    /// Whether the node or the job is at fault for a missing path.
    fn missing_path_verdict(&self, path_index: usize, job_id: JobId, now_ms: u64) -> Verdict {
        self.verdict(&self.missing[path_index], &self.jobs[job_id], now_ms)
    }

    /// How many other nodes that the job could use were asked to check the path.
    fn count_asked_nodes(&self, path_index: usize, job_id: JobId, failing_node: NodeId) -> usize {
        let checking_nodes = self.missing[path_index].nodes.iter().map(|(node_id, _)| *node_id);
        checking_nodes
            .filter(|node_id| {
                *node_id != failing_node && self.could_use(&self.jobs[job_id], *node_id)
            })
            .count()
    }

    /// Requests a check of the path from a few other nodes that the job could use.
    fn request_path_checks(
        &mut self,
        context: &mut Context,
        job_id: JobId,
        failing_node: NodeId,
        path_index: usize,
    ) {
        // Start after the failing node, so that the same nodes are not always chosen.
        let later_nodes = self.nodes.iter().filter(|(node_id, _)| *node_id > failing_node);
        let earlier_nodes = self.nodes.iter().filter(|(node_id, _)| *node_id < failing_node);
        let candidates = later_nodes.chain(earlier_nodes).filter(|(node_id, candidate)| {
            candidate.state == NodeState::Up
                && !candidate.is_away(context.now_ms)
                && !self.missing[path_index].knows(*node_id)
                && self.could_use(&self.jobs[job_id], *node_id)
        });
        let nodes_to_ask: Vec<NodeId> =
            candidates.map(|(node_id, _)| node_id).take(MISSING_ASKED).collect();
        if nodes_to_ask.is_empty() {
            return;
        }
        self.missing[path_index].asked_ms = context.now_ms;
        for node_id in nodes_to_ask {
            self.missing[path_index].see(node_id, PathStatus::Asked);
            self.bump(context, node_id);
        }
        // The failing node also checks, so that the cluster learns when the path appears there.
        self.bump(context, failing_node);
    }

    /// Sends new desired sets to the nodes that check a path, after the check has changed.
    fn push_path_checks(&mut self, context: &mut Context, path_index: usize) {
        let nodes: Vec<NodeId> = self.missing[path_index].nodes.iter().map(|(id, _)| *id).collect();
        for id in nodes {
            self.bump(context, id);
        }
    }

    /// Records the results of the path checks that a node has reported.
    pub(super) fn note_path_results(&mut self, context: &mut Context, id: NodeId) {
        if self.missing.is_empty() {
            return;
        }
        let inventory = self.nodes[id].facts.clone();
        for record in self.missing.iter_mut().filter(|record| record.knows(id)) {
            let check_result =
                inventory.looked.iter().flatten().find(|result| result.look == record.look);
            match check_result.map(|result| &result.lack) {
                Some(None) => record.see(id, PathStatus::There),
                Some(Some(path_error)) => record.lack(id, path_error, context.wall_ms),
                None => {}
            }
        }
        self.settle_missing(context);
    }

    /// Drops the path check results of a removed node.
    pub(super) fn forget_path_results(&mut self, context: &mut Context, id: NodeId) {
        self.missing.iter_mut().for_each(|record| record.nodes.retain(|(node, _)| *node != id));
        self.settle_missing(context);
    }

    /// Resolves the waiting tasks for which it is now known whether the node or the job is at
    /// fault, and drops obsolete records.
    fn settle_missing(&mut self, context: &mut Context) {
        for path_index in 0..self.missing.len() {
            let waiting_tasks = std::mem::take(&mut self.missing[path_index].waits);
            for (job_id, tasks) in waiting_tasks {
                if self.jobs.get(job_id).is_none() {
                    continue;
                }
                let verdict = self.missing_path_verdict(path_index, job_id, context.now_ms);
                match verdict {
                    Verdict::Open => self.missing[path_index].waits.push((job_id, tasks)),
                    Verdict::Node | Verdict::Job => {
                        let is_node_fault = verdict == Verdict::Node;
                        self.resolve_waiting_tasks(context, job_id, tasks, is_node_fault);
                    }
                }
            }
        }
        for node_id in self.forget_missing(context.now_ms) {
            self.bump(context, node_id);
        }
    }

    /// Handles the timer at which a missing path's record may expire.
    pub(super) fn expire_missing_paths(&mut self, context: &mut Context) {
        self.settle_missing(context);
        self.set_missing_timer(context.now_ms);
    }

    /// Sets the timer for the next expiry of a missing path's record.
    fn set_missing_timer(&mut self, now_ms: u64) {
        let expiry_times_ms = self.missing.iter().flat_map(|record| {
            [MISSING_MS, MISSING_KEPT_MS]
                .map(|retention_ms| record.at_ms.saturating_add(retention_ms))
        });
        if let Some(at_ms) = expiry_times_ms.filter(|at_ms| *at_ms > now_ms).min() {
            self.timers.set(at_ms, Timer::Missing);
        }
    }

    /// Ends the wait of tasks for path checks. Requeues them if the node is at fault, and otherwise
    /// applies their job's retry policy.
    fn resolve_waiting_tasks(
        &mut self,
        context: &mut Context,
        job_id: JobId,
        tasks: TaskRange,
        is_node_fault: bool,
    ) {
        let mut next_task = tasks.first;
        while let Some((subrange, status)) =
            self.jobs[job_id].tasks.next_run(next_task, tasks.end())
        {
            next_task = subrange.end();
            let required_paths = self.jobs[job_id].plan.needs.as_ref();
            let cause = status.cause.filter(|cause| {
                required_paths.is_some_and(|required_paths| required_paths.missed(*cause).is_some())
            });
            let (Some(cause), Phase::Backoff(_)) = (cause, status.phase) else { continue };
            if is_node_fault {
                let new_status = TaskStatus { phase: Phase::Queued, ..status };
                self.set_tasks(context, job_id, subrange, new_status);
                continue;
            }
            let tries_without_moves = Tries { elsewhere: None, ..status.tries };
            let policy = &self.jobs[job_id].plan.retry;
            let verdict = decide(self.feature_level, cause, policy, tries_without_moves);
            self.apply_verdict(context, job_id, subrange, status, cause, verdict);
        }
    }
}

/// The first node whose assignment exited with `cause`.
fn node_with_exit(allocation: &Allocation, cause: ExitCause) -> Option<NodeId> {
    let assignment = allocation.shares.iter().find(|assignment| assignment.exit == Some(cause))?;
    Some(assignment.node)
}
