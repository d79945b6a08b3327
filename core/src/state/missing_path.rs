//! Missing paths: paths that a job did not find on some node, and which nodes have them.
//!
//! If another node has the path, the node that lacks it is at fault, and gets no job that needs the
//! path until the path appears there. If no node has the path, the user is at fault. To decide, the
//! leader requests a path check from a few other nodes; a check needs no free resources.

use super::{Job, State};
use crate::command::{Lack, PathCheck, PathResult};
use crate::limits::{MISSING_ASKED_MS, MISSING_KEPT_MS, MISSING_MAX, MISSING_MS};
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, NodeId, TaskRange};

/// The record of a path that a job did not find on some node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MissingPath {
    /// The check that the nodes run.
    #[n(0)]
    pub look: PathCheck,
    /// The status of the path on each node where a job missed it, or that was asked to check it.
    #[n(1)]
    pub nodes: Vec<(NodeId, PathStatus)>,
    /// When a job last failed to find the path, in cluster time.
    #[n(2)]
    pub at_ms: u64,
    /// When a check of the path was last requested from nodes, in cluster time.
    #[n(3)]
    pub asked_ms: u64,
    /// The tasks whose retry waits for the results of the checks.
    #[n(4)]
    pub waits: Vec<(JobId, TaskRange)>,
}

/// The status of a path on one node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PathStatus {
    /// A check was requested from the node, which has not reported a result yet.
    #[n(0)]
    Asked,
    /// The path exists.
    #[n(1)]
    There,
    /// The path is missing. The three fields are:
    ///
    /// - the part of the path that is missing;
    /// - since when it is missing, in milliseconds since 1970;
    /// - whether the node's own check has confirmed this, which older agents never do.
    #[n(2)]
    Lacks(#[n(0)] Lack, #[n(1)] u64, #[n(2)] bool),
}

/// Who is at fault for a missing path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The node, because another node has the path.
    Node,
    /// The job, because the path was not found on enough other nodes.
    Job,
    /// Undecided: other nodes have not reported the results of their checks yet.
    Open,
}

impl MissingPath {
    /// A record without results. The current time serves as the check's sequence number, so that an
    /// old result is not reused if the record is dropped and the path goes missing again.
    fn new(path: &str, login: Option<Box<str>>, now_ms: u64) -> MissingPath {
        let check = PathCheck { path: path.into(), login, mounted: false, nth: now_ms };
        MissingPath {
            look: check,
            nodes: Vec::new(),
            at_ms: now_ms,
            asked_ms: now_ms,
            waits: Vec::new(),
        }
    }

    fn status(&self, id: NodeId) -> Option<&PathStatus> {
        self.nodes.iter().find(|(node, _)| *node == id).map(|(_, status)| status)
    }

    /// Whether the record has a status for a node. Such a node has to check the path.
    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.status(id).is_some()
    }

    /// Sets the status of the path on a node.
    pub(crate) fn see(&mut self, id: NodeId, status: PathStatus) {
        match self.nodes.iter_mut().find(|(node, _)| *node == id) {
            Some((_, old_status)) => *old_status = status,
            None => self.nodes.push((id, status)),
        }
    }

    /// Records a node's own report that the path is missing.
    pub(crate) fn lack(&mut self, id: NodeId, absence: &Lack, wall_ms: u64) {
        let since_wall_ms = match self.status(id) {
            Some(PathStatus::Lacks(_, since_wall_ms, _)) => *since_wall_ms,
            Some(PathStatus::Asked | PathStatus::There) | None => wall_ms,
        };
        let is_confirmed = true;
        self.see(id, PathStatus::Lacks(absence.clone(), since_wall_ms, is_confirmed));
    }

    /// Records that a job did not find the path on a node. Returns whether the check got a new
    /// sequence number. That happens if the node had reported the path as present, to invalidate
    /// that result.
    pub(crate) fn miss(&mut self, id: NodeId, now_ms: u64, wall_ms: u64) -> bool {
        let was_present = self.status(id) == Some(&PathStatus::There);
        if !matches!(self.status(id), Some(PathStatus::Lacks(..))) {
            let is_confirmed = false;
            self.see(id, PathStatus::Lacks(Lack::of(&self.look.path), wall_ms, is_confirmed));
        }
        if was_present {
            self.look.nth = self.look.nth.max(now_ms).saturating_add(1);
        }
        self.at_ms = now_ms;
        was_present
    }

    /// Expires the `Missing` statuses that the node's own check has not confirmed, because such a
    /// node would never report that the path has appeared. Returns those nodes.
    fn expire_unconfirmed(&mut self, now_ms: u64) -> Vec<NodeId> {
        if self.at_ms.saturating_add(MISSING_MS) > now_ms {
            return Vec::new();
        }
        let is_unconfirmed = |(_, status): &mut (NodeId, PathStatus)| match status {
            PathStatus::Lacks(_, _, is_confirmed) => !*is_confirmed,
            PathStatus::Asked | PathStatus::There => false,
        };
        self.nodes.extract_if(.., is_unconfirmed).map(|(id, _)| id).collect()
    }

    /// Whether the record is still relevant: some node lacks the path, and a job missed it
    /// recently. If other nodes have the path, the record keeps jobs off the node, so no job can
    /// miss it there again; it is therefore kept longer.
    fn is_relevant(&self, now_ms: u64) -> bool {
        let is_missing =
            self.nodes.iter().any(|(_, status)| matches!(status, PathStatus::Lacks(..)));
        let is_present_elsewhere =
            self.nodes.iter().any(|(_, status)| *status == PathStatus::There);
        let retention_ms = if is_present_elsewhere { MISSING_KEPT_MS } else { MISSING_MS };
        is_missing && self.at_ms.saturating_add(retention_ms) > now_ms
    }
}

impl State {
    /// The path checks that a node must run.
    #[must_use]
    pub fn looks(&self, id: NodeId) -> Vec<PathCheck> {
        let Some(node) = self.nodes.get(id) else { return Vec::new() };
        let pool_checks = self.pools[node.pool].looks();
        // If there are too many checks, the oldest missing paths are omitted.
        let records = self.missing.iter().rev().filter(|record| record.knows(id));
        let missing_path_checks = records.map(|record| record.look.clone());
        pool_checks.chain(missing_path_checks).take(crate::limits::LOOKS_MAX).collect()
    }

    /// The nodes that lack a path that the job needs, each with the missing part. A path counts
    /// only if the job could run on other nodes that have it.
    #[must_use]
    pub fn lacking(&self, job: &Job) -> Vec<(NodeId, &Lack)> {
        let mut lacking_nodes: Vec<(NodeId, &Lack)> = Vec::new();
        let Some(required) = job.plan.needs.as_ref().filter(|_| !self.missing.is_empty()) else {
            return lacking_nodes;
        };
        for record in &self.missing {
            let candidates = record.nodes.iter().filter_map(|(id, status)| match status {
                PathStatus::Lacks(absence, ..)
                    if required.paths().any(|path| absence.covers(path)) =>
                {
                    Some((*id, absence))
                }
                PathStatus::Lacks(..) | PathStatus::Asked | PathStatus::There => None,
            });
            let mut unlisted = candidates
                .filter(|(id, _)| !lacking_nodes.iter().any(|(listed_id, _)| listed_id == id));
            if let Some(first_unlisted) = unlisted.next()
                && self.others_have(record, job)
            {
                let additional: Vec<_> = std::iter::once(first_unlisted).chain(unlisted).collect();
                lacking_nodes.extend(additional);
            }
        }
        lacking_nodes
    }

    /// Decides who is at fault for a path that a job did not find.
    pub(crate) fn verdict(&self, record: &MissingPath, job: &Job, now_ms: u64) -> Verdict {
        let has_pending_check = |(id, status): &(NodeId, PathStatus)| {
            *status == PathStatus::Asked && self.could_use(job, *id)
        };
        if self.others_have(record, job) {
            Verdict::Node
        } else if record.asked_ms.saturating_add(MISSING_ASKED_MS) > now_ms
            && record.nodes.iter().any(has_pending_check)
        {
            Verdict::Open
        } else {
            Verdict::Job
        }
    }

    /// Whether the job could run on nodes that have the path. At least one usable node must be
    /// known to have it, and a gang needs enough usable nodes that are not known to lack it.
    fn others_have(&self, record: &MissingPath, job: &Job) -> bool {
        let has_path = |(id, status): &(NodeId, PathStatus)| {
            *status == PathStatus::There && self.could_use(job, *id)
        };
        let nodes_needed = self.shapes.get(job.shape).nodes_min() as usize;
        let may_have_path = |id: &NodeId| {
            !matches!(record.status(*id), Some(PathStatus::Lacks(..))) && self.could_use(job, *id)
        };
        let has_enough_nodes = || {
            let candidates = self.nodes.iter().map(|(id, _)| id).filter(may_have_path);
            candidates.take(nodes_needed).count() == nodes_needed
        };
        record.nodes.iter().any(has_path) && (nodes_needed <= 1 || has_enough_nodes())
    }

    /// The paths that a node lacks, although at least half of the nodes with a result have them.
    /// Each item has the missing part, the wall-clock time since when it is missing, and the check.
    ///
    /// Rarer paths are omitted: a directory that a user created on one node is no fault of the
    /// others.
    pub fn lacks_of(&self, id: NodeId) -> impl Iterator<Item = (&Lack, u64, &PathCheck)> {
        let is_common = |record: &&MissingPath| {
            let count_statuses = |predicate: fn(&PathStatus) -> bool| {
                record.nodes.iter().filter(|(_, status)| predicate(status)).count()
            };
            let present_count = count_statuses(|status| *status == PathStatus::There);
            present_count > 0
                && present_count >= count_statuses(|status| matches!(status, PathStatus::Lacks(..)))
        };
        self.missing.iter().filter(is_common).filter_map(move |record| match record.status(id) {
            Some(PathStatus::Lacks(absence, since_wall_ms, _)) => {
                Some((absence, *since_wall_ms, &record.look))
            }
            Some(PathStatus::Asked | PathStatus::There) | None => None,
        })
    }

    /// Whether the pools, node names and labels of a job allow it to use a node.
    pub(crate) fn could_use(&self, job: &Job, id: NodeId) -> bool {
        let pools = &self.queues[job.queue].set.pools;
        let request = self.shapes.get(job.shape);
        self.nodes.get(id).is_some_and(|node| self.allows(request, pools, node).is_ok())
    }

    /// The index of a path's record in `State::missing`. Creates the record if necessary, and
    /// evicts the oldest one if the list is full.
    pub(crate) fn missing_at(&mut self, path: &str, login: Option<Box<str>>, now_ms: u64) -> usize {
        let is_match =
            |record: &MissingPath| *record.look.path == *path && record.look.login == login;
        self.missing.iter().position(is_match).unwrap_or_else(|| {
            if self.missing.len() >= MISSING_MAX {
                self.missing.remove(0);
            }
            self.missing.push(MissingPath::new(path, login, now_ms));
            self.missing.len() - 1
        })
    }

    /// Drops the records that are no longer relevant, and expires unconfirmed statuses. Returns the
    /// nodes whose path checks have changed as a result.
    pub(crate) fn forget_missing(&mut self, now_ms: u64) -> Vec<NodeId> {
        let mut affected_nodes = Vec::new();
        self.missing.retain_mut(|record| {
            affected_nodes.extend(record.expire_unconfirmed(now_ms));
            let is_relevant = record.is_relevant(now_ms);
            if !is_relevant {
                affected_nodes.extend(record.nodes.iter().map(|(id, _)| *id));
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
    results.into_iter().flatten().find(|result| result.look == *check)
}
