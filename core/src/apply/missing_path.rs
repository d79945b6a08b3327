//! Paths that a job did not find on a node. Other nodes are asked to check the path: if they have
//! it, the node is at fault and the task is retried elsewhere; otherwise the job is at fault.
//!
//! A node receives its path checks whenever its desired set gets a new generation. So this module
//! sends a check by incrementing the node's generation.

use super::Context;
use crate::feature;
use crate::limits::{
    MISSING_PATH_CHECK_NODE_COUNT, MISSING_PATH_CHECK_TIMEOUT_MS, MISSING_PATH_RETENTION_MS,
    MISSING_PATH_WAITERS_MAX, PARTLY_MISSING_PATH_RETENTION_MS,
};
use crate::retry::{self, RelocationTiming, RetryCounts};
use crate::state::{Allocation, PathBlame, PathStatus, State, TaskPhase, TaskStatus, Timer};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, NodeId, TaskRange};
use yard_common::state::NodeState;

impl State {
    /// Records that tasks failed on a missing path, requests checks of that path, and decides
    /// whether the tasks are *relocated*: run again on another node. Returns `None` if the ordinary
    /// retry rules apply.
    pub(super) fn handle_missing_path(
        &mut self,
        context: &mut Context,
        job_id: JobId,
        tasks: TaskRange,
        allocation_id: AllocationId,
        cause: ExitCause,
    ) -> Option<RelocationTiming> {
        // Below the feature level `REQUIRED_PATHS`, a missing path is always the job's fault.
        let job = self
            .jobs
            .get(job_id)
            .filter(|_| self.feature_level >= feature::replay::REQUIRED_PATHS)?;
        let path = job.compiled.required_paths.as_ref()?.missing_path(cause)?.to_string();
        let node = node_with_exit(self.allocations.get(allocation_id)?, cause)?;
        let login = self.principals.get(job.owner).and_then(|owner| owner.unix_login.clone());
        let path_index = self.find_or_insert_missing_path(&path, login, context.now_ms);
        let is_first_miss_on_node = !self.missing_paths[path_index].has_status(node);
        let needs_new_check = self.missing_paths[path_index].record_not_found_by_job(
            node,
            context.now_ms,
            context.wall_ms,
        );
        if needs_new_check {
            self.resend_path_check(context, path_index);
        }
        self.set_missing_path_timer(context.now_ms);
        // Ask further nodes if too few have a status for the path. Also ask whenever a node is
        // blamed for the first time, because most nodes may lack the path. Too few may then remain
        // for the job's gang, in which case the job is at fault.
        let is_node_fault =
            self.blame_by_path_index(path_index, job_id, context.now_ms) == PathBlame::Node;
        if is_first_miss_on_node && is_node_fault
            || self.count_other_nodes_with_status(path_index, job_id, node)
                < MISSING_PATH_CHECK_NODE_COUNT
        {
            self.request_path_checks(context, job_id, node, path_index);
        }
        match self.blame_by_path_index(path_index, job_id, context.now_ms) {
            PathBlame::Node => Some(RelocationTiming::Now),
            PathBlame::Job => None,
            PathBlame::Undecided => {
                let waiting_tasks = &mut self.missing_paths[path_index].waiting_tasks;
                if waiting_tasks.len() < MISSING_PATH_WAITERS_MAX {
                    waiting_tasks.push((job_id, tasks));
                }
                Some(RelocationTiming::AfterPathCheck(MISSING_PATH_CHECK_TIMEOUT_MS))
            }
        }
    }

    /// Whether the node or the job is at fault for the missing path at `path_index`.
    fn blame_by_path_index(&self, path_index: usize, job_id: JobId, now_ms: u64) -> PathBlame {
        self.blame_for_missing_path(&self.missing_paths[path_index], &self.jobs[job_id], now_ms)
    }

    /// How many other nodes that the job could use have a status for the path. A node has one if it
    /// was asked to check the path, or if a job did not find the path there.
    fn count_other_nodes_with_status(
        &self,
        path_index: usize,
        job_id: JobId,
        failing_node: NodeId,
    ) -> usize {
        let nodes_with_status =
            self.missing_paths[path_index].node_statuses.iter().map(|(node_id, _)| *node_id);
        nodes_with_status
            .filter(|node_id| {
                *node_id != failing_node && self.job_allows_node(&self.jobs[job_id], *node_id)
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
                && !candidate.is_away_for_maintenance(context.now_ms)
                && !self.missing_paths[path_index].has_status(*node_id)
                && self.job_allows_node(&self.jobs[job_id], *node_id)
        });
        let nodes_to_ask: Vec<NodeId> =
            candidates.map(|(node_id, _)| node_id).take(MISSING_PATH_CHECK_NODE_COUNT).collect();
        if nodes_to_ask.is_empty() {
            return;
        }
        self.missing_paths[path_index].check_requested_at_ms = context.now_ms;
        for node_id in nodes_to_ask {
            self.missing_paths[path_index].set_status(node_id, PathStatus::CheckPending);
            self.bump_generation(context, node_id);
        }
        // The failing node also checks, so that the cluster learns when the path appears there.
        self.bump_generation(context, failing_node);
    }

    /// Sends a path check again to all nodes that perform it. Call this when the check's sequence
    /// number has changed, which invalidates earlier results.
    fn resend_path_check(&mut self, context: &mut Context, path_index: usize) {
        let nodes: Vec<NodeId> =
            self.missing_paths[path_index].node_statuses.iter().map(|(id, _)| *id).collect();
        for id in nodes {
            self.bump_generation(context, id);
        }
    }

    /// Records the results of the path checks that a node has reported.
    pub(super) fn record_path_results(&mut self, context: &mut Context, id: NodeId) {
        if self.missing_paths.is_empty() {
            return;
        }
        let inventory = self.nodes[id].inventory.clone();
        for record in self.missing_paths.iter_mut().filter(|record| record.has_status(id)) {
            let check_result =
                inventory.path_results.iter().flatten().find(|result| result.check == record.check);
            match check_result.map(|result| &result.absent_path) {
                // The node reports no absent path, so the path exists there.
                Some(None) => record.set_status(id, PathStatus::Present),
                Some(Some(absent_path)) => {
                    record.record_reported_missing(id, absent_path, context.wall_ms)
                }
                None => {}
            }
        }
        self.resolve_and_prune_missing_paths(context);
    }

    /// Drops the path check results of a removed node.
    pub(super) fn forget_path_results(&mut self, context: &mut Context, id: NodeId) {
        self.missing_paths
            .iter_mut()
            .for_each(|record| record.node_statuses.retain(|(node, _)| *node != id));
        self.resolve_and_prune_missing_paths(context);
    }

    /// Retries or fails the waiting tasks whose blame is now decided, and drops obsolete records.
    fn resolve_and_prune_missing_paths(&mut self, context: &mut Context) {
        for path_index in 0..self.missing_paths.len() {
            let waiting_tasks = std::mem::take(&mut self.missing_paths[path_index].waiting_tasks);
            for (job_id, tasks) in waiting_tasks {
                if self.jobs.get(job_id).is_none() {
                    continue;
                }
                let blame = self.blame_by_path_index(path_index, job_id, context.now_ms);
                match blame {
                    PathBlame::Undecided => {
                        self.missing_paths[path_index].waiting_tasks.push((job_id, tasks))
                    }
                    PathBlame::Node | PathBlame::Job => {
                        let is_node_fault = blame == PathBlame::Node;
                        self.resolve_waiting_tasks(context, job_id, tasks, is_node_fault);
                    }
                }
            }
        }
        for node_id in self.prune_missing_paths(context.now_ms) {
            self.bump_generation(context, node_id);
        }
    }

    /// Handles the timer at which a missing path's record may expire.
    pub(super) fn expire_missing_paths(&mut self, context: &mut Context) {
        self.resolve_and_prune_missing_paths(context);
        self.set_missing_path_timer(context.now_ms);
    }

    /// Sets the timer for the next expiry of a missing path's record.
    fn set_missing_path_timer(&mut self, now_ms: u64) {
        let expiry_times_ms = self.missing_paths.iter().flat_map(|record| {
            [MISSING_PATH_RETENTION_MS, PARTLY_MISSING_PATH_RETENTION_MS]
                .map(|retention_ms| record.missed_at_ms.saturating_add(retention_ms))
        });
        if let Some(at_ms) = expiry_times_ms.filter(|at_ms| *at_ms > now_ms).min() {
            self.timers.set(at_ms, Timer::MissingPaths);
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
            self.jobs[job_id].tasks.first_range_within(next_task, tasks.end())
        {
            next_task = subrange.end();
            let required_paths = self.jobs[job_id].compiled.required_paths.as_ref();
            let cause = status.cause.filter(|cause| {
                required_paths
                    .is_some_and(|required_paths| required_paths.missing_path(*cause).is_some())
            });
            let (Some(cause), TaskPhase::Backoff(_)) = (cause, status.phase) else { continue };
            if is_node_fault {
                let new_status = TaskStatus { phase: TaskPhase::Queued, ..status };
                self.set_task_status(context, job_id, subrange, new_status);
                continue;
            }
            let counts_without_relocations =
                RetryCounts { relocation_count: None, ..status.retry_counts };
            let policy = &self.jobs[job_id].compiled.retry;
            let verdict =
                retry::decide(self.feature_level, cause, policy, counts_without_relocations);
            self.apply_verdict(context, job_id, subrange, status, cause, verdict);
        }
    }
}

/// The first node whose assignment exited with `cause`.
fn node_with_exit(allocation: &Allocation, cause: ExitCause) -> Option<NodeId> {
    let assignment =
        allocation.assignments.iter().find(|assignment| assignment.exit_cause == Some(cause))?;
    Some(assignment.node)
}
