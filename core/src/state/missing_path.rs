//! Missing paths: paths that a job did not find on some node, and which nodes have them.
//!
//! If the job could run on other nodes that have the path, the node that lacks it is at fault.
//! Until the path appears there, that node gets no job that needs it. If the job could not run
//! elsewhere, the job is at fault. To decide, the leader requests a path check from a few other
//! nodes; a check needs no free resources.

use super::{Job, State};
use crate::command::{AbsentPath, PathCheck, PathResult};
use crate::limits::{
    MISSING_PATH_CHECK_TIMEOUT_MS, MISSING_PATH_RETENTION_MS, MISSING_PATHS_MAX,
    PARTLY_MISSING_PATH_RETENTION_MS,
};
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, NodeId, TaskRange};

/// The record of a path that a job did not find on some node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MissingPathRecord {
    /// The check that the nodes run.
    #[n(0)]
    pub check: PathCheck,
    /// The status of the path on each node where a job did not find it, or where a check was
    /// requested.
    #[n(1)]
    pub node_statuses: Vec<(NodeId, PathStatus)>,
    /// When a job last failed to find the path, in cluster time.
    #[n(2)]
    pub missed_at_ms: u64,
    /// When a check of the path was last requested from nodes, in cluster time.
    #[n(3)]
    pub check_requested_at_ms: u64,
    /// The tasks whose retry waits for the results of the checks.
    #[n(4)]
    pub waiting_tasks: Vec<(JobId, TaskRange)>,
}

/// The status of a path on one node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PathStatus {
    /// A check was requested from the node, which has not reported a result yet.
    #[n(0)]
    CheckPending,
    /// The path exists.
    #[n(1)]
    Present,
    /// The path is missing. The three fields are:
    ///
    /// - the part of the path that is missing;
    /// - since when the path has been missing, in milliseconds since 1970;
    /// - whether the node's own check has confirmed this.
    #[n(2)]
    Missing(#[n(0)] AbsentPath, #[n(1)] u64, #[n(2)] bool),
}

/// Whether the node or the job is at fault for a missing path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathBlame {
    /// The node, because the job could run on other nodes that have the path.
    Node,
    /// The job, because too few of the nodes that it may use have the path.
    Job,
    /// Undecided: other nodes have not reported the results of their checks yet.
    Undecided,
}

impl MissingPathRecord {
    /// A record without results. `login` is the Unix account that runs the check. The check's
    /// sequence number is the current time. So if the record is dropped and the path goes missing
    /// again, an old result does not match the new check.
    fn new(path: &str, login: Option<Box<str>>, now_ms: u64) -> MissingPathRecord {
        let check =
            PathCheck { path: path.into(), login, must_be_mounted: false, sequence: now_ms };
        MissingPathRecord {
            check,
            node_statuses: Vec::new(),
            missed_at_ms: now_ms,
            check_requested_at_ms: now_ms,
            waiting_tasks: Vec::new(),
        }
    }

    fn status(&self, id: NodeId) -> Option<&PathStatus> {
        self.node_statuses.iter().find(|(node, _)| *node == id).map(|(_, status)| status)
    }

    /// Whether the record has a status for a node. Such a node has to check the path.
    pub(crate) fn has_status(&self, id: NodeId) -> bool {
        self.status(id).is_some()
    }

    /// Sets the status of the path on a node.
    pub(crate) fn set_status(&mut self, id: NodeId, status: PathStatus) {
        match self.node_statuses.iter_mut().find(|(node, _)| *node == id) {
            Some((_, old_status)) => *old_status = status,
            None => self.node_statuses.push((id, status)),
        }
    }

    /// Records a node's own report that the path is missing.
    pub(crate) fn record_reported_missing(
        &mut self,
        id: NodeId,
        absent_path: &AbsentPath,
        wall_ms: u64,
    ) {
        let since_wall_ms = match self.status(id) {
            Some(PathStatus::Missing(_, since_wall_ms, _)) => *since_wall_ms,
            Some(PathStatus::CheckPending | PathStatus::Present) | None => wall_ms,
        };
        let is_confirmed = true;
        self.set_status(id, PathStatus::Missing(absent_path.clone(), since_wall_ms, is_confirmed));
    }

    /// Records that a job did not find the path on a node. If the node had reported the path as
    /// present, the check gets a new sequence number, which invalidates that result. Returns
    /// whether the sequence number has changed.
    pub(crate) fn record_not_found_by_job(
        &mut self,
        id: NodeId,
        now_ms: u64,
        wall_ms: u64,
    ) -> bool {
        let was_present = self.status(id) == Some(&PathStatus::Present);
        if !matches!(self.status(id), Some(PathStatus::Missing(..))) {
            let is_confirmed = false;
            self.set_status(
                id,
                PathStatus::Missing(AbsentPath::not_found(&self.check.path), wall_ms, is_confirmed),
            );
        }
        if was_present {
            self.check.sequence = self.check.sequence.max(now_ms).saturating_add(1);
        }
        self.missed_at_ms = now_ms;
        was_present
    }

    /// Removes the `Missing` statuses that the node's own check has not confirmed, once
    /// `MISSING_PATH_RETENTION_MS` has passed since a job last failed to find the path. A node that
    /// runs no checks would never report that the path has appeared. Returns the nodes whose
    /// statuses were removed.
    fn expire_unconfirmed(&mut self, now_ms: u64) -> Vec<NodeId> {
        if self.missed_at_ms.saturating_add(MISSING_PATH_RETENTION_MS) > now_ms {
            return Vec::new();
        }
        let is_unconfirmed = |(_, status): &mut (NodeId, PathStatus)| match status {
            PathStatus::Missing(_, _, is_confirmed) => !*is_confirmed,
            PathStatus::CheckPending | PathStatus::Present => false,
        };
        self.node_statuses.extract_if(.., is_unconfirmed).map(|(id, _)| id).collect()
    }

    /// Whether the record is still relevant: some node lacks the path, and a job recently failed to
    /// find it. The record is kept longer if other nodes have the path. In that case jobs avoid the
    /// node that lacks the path, so no new failure can refresh the record.
    fn is_relevant(&self, now_ms: u64) -> bool {
        let is_missing =
            self.node_statuses.iter().any(|(_, status)| matches!(status, PathStatus::Missing(..)));
        let is_present_elsewhere =
            self.node_statuses.iter().any(|(_, status)| *status == PathStatus::Present);
        let retention_ms = if is_present_elsewhere {
            PARTLY_MISSING_PATH_RETENTION_MS
        } else {
            MISSING_PATH_RETENTION_MS
        };
        is_missing && self.missed_at_ms.saturating_add(retention_ms) > now_ms
    }
}

impl State {
    /// The path checks that a node must run.
    #[must_use]
    pub fn path_checks(&self, id: NodeId) -> Vec<PathCheck> {
        let Some(node) = self.nodes.get(id) else { return Vec::new() };
        let pool_checks = self.pools[node.pool].path_checks();
        // If there are too many checks, the oldest missing paths are omitted.
        let records = self.missing_paths.iter().rev().filter(|record| record.has_status(id));
        let missing_path_checks = records.map(|record| record.check.clone());
        pool_checks.chain(missing_path_checks).take(crate::limits::PATH_CHECKS_MAX).collect()
    }

    /// The nodes that lack a path that the job needs, each with the part of the path that is
    /// missing. A node is listed only if the job could run on other nodes that have the path.
    #[must_use]
    pub fn nodes_lacking_paths(&self, job: &Job) -> Vec<(NodeId, &AbsentPath)> {
        let mut lacking_nodes: Vec<(NodeId, &AbsentPath)> = Vec::new();
        let Some(required_paths) =
            job.compiled.required_paths.as_ref().filter(|_| !self.missing_paths.is_empty())
        else {
            return lacking_nodes;
        };
        for record in &self.missing_paths {
            let candidates = record.node_statuses.iter().filter_map(|(id, status)| match status {
                PathStatus::Missing(absent_path, ..)
                    if required_paths.paths().any(|path| absent_path.covers(path)) =>
                {
                    Some((*id, absent_path))
                }
                PathStatus::Missing(..) | PathStatus::CheckPending | PathStatus::Present => None,
            });
            let mut unlisted_nodes = candidates
                .filter(|(id, _)| !lacking_nodes.iter().any(|(listed_id, _)| listed_id == id));
            if let Some(first_unlisted_node) = unlisted_nodes.next()
                && self.can_run_on_nodes_with_path(record, job)
            {
                let additional_nodes: Vec<_> =
                    std::iter::once(first_unlisted_node).chain(unlisted_nodes).collect();
                lacking_nodes.extend(additional_nodes);
            }
        }
        lacking_nodes
    }

    /// Decides who is at fault for a path that a job did not find.
    pub(crate) fn blame_for_missing_path(
        &self,
        record: &MissingPathRecord,
        job: &Job,
        now_ms: u64,
    ) -> PathBlame {
        let has_pending_check = |(id, status): &(NodeId, PathStatus)| {
            *status == PathStatus::CheckPending && self.job_allows_node(job, *id)
        };
        if self.can_run_on_nodes_with_path(record, job) {
            PathBlame::Node
        } else if record.check_requested_at_ms.saturating_add(MISSING_PATH_CHECK_TIMEOUT_MS)
            > now_ms
            && record.node_statuses.iter().any(has_pending_check)
        {
            PathBlame::Undecided
        } else {
            PathBlame::Job
        }
    }

    /// Whether the job could run on nodes that have the path. Of the nodes that the job may use, at
    /// least one must be known to have the path, and a gang needs enough that are not known to lack
    /// it.
    fn can_run_on_nodes_with_path(&self, record: &MissingPathRecord, job: &Job) -> bool {
        let has_path = |(id, status): &(NodeId, PathStatus)| {
            *status == PathStatus::Present && self.job_allows_node(job, *id)
        };
        let required_node_count = self.task_shapes.get(job.task_shape_id).nodes_min() as usize;
        let may_have_path = |id: &NodeId| {
            !matches!(record.status(*id), Some(PathStatus::Missing(..)))
                && self.job_allows_node(job, *id)
        };
        let has_enough_nodes = || {
            let candidates = self.nodes.iter().map(|(id, _)| id).filter(may_have_path);
            candidates.take(required_node_count).count() == required_node_count
        };
        record.node_statuses.iter().any(has_path)
            && (required_node_count <= 1 || has_enough_nodes())
    }

    /// The paths that a node lacks, although at least half of the nodes with a result have them.
    /// Each item is the missing part of the path, the wall-clock time when it was first missing,
    /// and the path check.
    ///
    /// Paths that fewer nodes have are omitted: if a user creates a directory on one node, the
    /// other nodes are not at fault for lacking it.
    pub fn common_paths_missing_on(
        &self,
        id: NodeId,
    ) -> impl Iterator<Item = (&AbsentPath, u64, &PathCheck)> {
        let is_common = |record: &&MissingPathRecord| {
            let count_statuses = |predicate: fn(&PathStatus) -> bool| {
                record.node_statuses.iter().filter(|(_, status)| predicate(status)).count()
            };
            let present_count = count_statuses(|status| *status == PathStatus::Present);
            present_count > 0
                && present_count
                    >= count_statuses(|status| matches!(status, PathStatus::Missing(..)))
        };
        self.missing_paths.iter().filter(is_common).filter_map(move |record| {
            match record.status(id) {
                Some(PathStatus::Missing(absent_path, since_wall_ms, _)) => {
                    Some((absent_path, *since_wall_ms, &record.check))
                }
                Some(PathStatus::CheckPending | PathStatus::Present) | None => None,
            }
        })
    }

    /// Whether a job's node selector and the pools of its queue allow the job to use a node.
    pub(crate) fn job_allows_node(&self, job: &Job, id: NodeId) -> bool {
        let pools = &self.queues[job.queue].settings.pools;
        let task_shape = self.task_shapes.get(job.task_shape_id);
        self.nodes
            .get(id)
            .is_some_and(|node| self.check_node_allowed(task_shape, pools, node).is_ok())
    }

    /// The index of a path's record in `State::missing_paths`. Creates the record if necessary, and
    /// evicts the oldest one if the list is full.
    pub(crate) fn find_or_insert_missing_path(
        &mut self,
        path: &str,
        login: Option<Box<str>>,
        now_ms: u64,
    ) -> usize {
        let is_match =
            |record: &MissingPathRecord| *record.check.path == *path && record.check.login == login;
        self.missing_paths.iter().position(is_match).unwrap_or_else(|| {
            if self.missing_paths.len() >= MISSING_PATHS_MAX {
                self.missing_paths.remove(0);
            }
            self.missing_paths.push(MissingPathRecord::new(path, login, now_ms));
            self.missing_paths.len() - 1
        })
    }

    /// Drops the records that are no longer relevant, and expires unconfirmed statuses. Returns the
    /// nodes whose path checks have changed as a result.
    pub(crate) fn prune_missing_paths(&mut self, now_ms: u64) -> Vec<NodeId> {
        let mut affected_nodes = Vec::new();
        self.missing_paths.retain_mut(|record| {
            affected_nodes.extend(record.expire_unconfirmed(now_ms));
            let is_relevant = record.is_relevant(now_ms);
            if !is_relevant {
                affected_nodes.extend(record.node_statuses.iter().map(|(id, _)| *id));
            }
            is_relevant
        });
        affected_nodes
    }
}

/// Finds the result of a check among the results that a node reported.
pub(crate) fn find_result<'a>(
    results: Option<&'a Vec<PathResult>>,
    check: &PathCheck,
) -> Option<&'a PathResult> {
    results.into_iter().flatten().find(|result| result.check == *check)
}
