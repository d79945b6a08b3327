//! Missing paths: paths that a job did not find on some node, and which nodes have them.
//!
//! If another node has the path, the node that lacks it is at fault, and gets no job that needs the
//! path until it has it. If no node has the path, the user is at fault. To find out, the leader
//! asks a few other nodes to check the path, which needs no free resources on them.

use super::{Job, State};
use crate::command::{Lack, PathCheck, PathResult};
use crate::limits::{MISSING_ASKED_MS, MISSING_KEPT_MS, MISSING_MAX, MISSING_MS};
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, NodeId, TaskRange};

/// A path that a job did not find.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MissingPath {
    /// The check that the nodes run.
    #[n(0)]
    pub look: PathCheck,
    /// The status of the path on each node that is involved.
    #[n(1)]
    pub nodes: Vec<(NodeId, PathStatus)>,
    /// When a job last failed to find the path, in `cluster_ms`.
    #[n(2)]
    pub at_ms: u64,
    /// When nodes were last asked to check the path, in `cluster_ms`.
    #[n(3)]
    pub asked_ms: u64,
    /// The tasks that wait for the results.
    #[n(4)]
    pub waits: Vec<(JobId, TaskRange)>,
}

/// What is known of a path on a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PathStatus {
    /// The node was asked to check the path, and has not answered yet.
    #[n(0)]
    Asked,
    /// The path exists.
    #[n(1)]
    There,
    /// The path is missing. The fields are: what is missing; since when, in milliseconds since
    /// 1970; and whether the node's own check confirmed it, which older agents never do.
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
    /// Undecided: other nodes were asked, and have not answered yet.
    Open,
}

impl MissingPath {
    /// A record without results. The time serves as the number of the check, so that a path that
    /// was forgotten and goes missing again gets a new check.
    fn new(path: &str, login: Option<Box<str>>, now_ms: u64) -> MissingPath {
        let look = PathCheck { path: path.into(), login, mounted: false, nth: now_ms };
        MissingPath { look, nodes: Vec::new(), at_ms: now_ms, asked_ms: now_ms, waits: Vec::new() }
    }

    fn status(&self, id: NodeId) -> Option<&PathStatus> {
        self.nodes.iter().find(|(node, _)| *node == id).map(|(_, status)| status)
    }

    /// Whether a node has a status for the path, and so has to check it.
    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.status(id).is_some()
    }

    /// Sets the status of the path on a node.
    pub(crate) fn see(&mut self, id: NodeId, status: PathStatus) {
        match self.nodes.iter_mut().find(|(node, _)| *node == id) {
            Some((_, known)) => *known = status,
            None => self.nodes.push((id, status)),
        }
    }

    /// Records a node's own report that the path is missing.
    pub(crate) fn lack(&mut self, id: NodeId, lack: &Lack, wall_ms: u64) {
        let since_ms = match self.status(id) {
            Some(PathStatus::Lacks(_, since_ms, _)) => *since_ms,
            Some(PathStatus::Asked | PathStatus::There) | None => wall_ms,
        };
        self.see(id, PathStatus::Lacks(lack.clone(), since_ms, true));
    }

    /// Records that a job did not find the path on a node. Returns whether the check was
    /// renumbered, which happens if the node had reported the path as present: that earlier result
    /// must no longer count.
    pub(crate) fn miss(&mut self, id: NodeId, now_ms: u64, wall_ms: u64) -> bool {
        let was_present = self.status(id) == Some(&PathStatus::There);
        if !matches!(self.status(id), Some(PathStatus::Lacks(..))) {
            self.see(id, PathStatus::Lacks(Lack::of(&self.look.path), wall_ms, false));
        }
        if was_present {
            self.look.nth = self.look.nth.max(now_ms).saturating_add(1);
        }
        self.at_ms = now_ms;
        was_present
    }

    /// Expires the `Lacks` statuses that the node's own check has not confirmed, because such a
    /// node would never report that the path is back. Returns those nodes.
    fn expire_unconfirmed(&mut self, now_ms: u64) -> Vec<NodeId> {
        if self.at_ms.saturating_add(MISSING_MS) > now_ms {
            return Vec::new();
        }
        let is_unconfirmed =
            |(_, status): &mut (NodeId, PathStatus)| matches!(status, PathStatus::Lacks(.., false));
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
        let kept_ms = if is_present_elsewhere { MISSING_KEPT_MS } else { MISSING_MS };
        is_missing && self.at_ms.saturating_add(kept_ms) > now_ms
    }
}

impl State {
    /// The path checks that a node must run.
    #[must_use]
    pub fn looks(&self, id: NodeId) -> Vec<PathCheck> {
        let Some(node) = self.nodes.get(id) else { return Vec::new() };
        let pool = self.pools[node.pool].looks();
        // If there are too many checks, the oldest missing paths are omitted.
        let missing = self.missing.iter().rev().filter(|path| path.knows(id));
        let missing = missing.map(|path| path.look.clone());
        pool.chain(missing).take(crate::limits::LOOKS_MAX).collect()
    }

    /// The nodes that lack a path that a job needs, while other nodes that the job may use have it.
    #[must_use]
    pub fn lacking(&self, job: &Job) -> Vec<(NodeId, &Lack)> {
        let mut lacking: Vec<(NodeId, &Lack)> = Vec::new();
        let Some(needs) = job.plan.needs.as_ref().filter(|_| !self.missing.is_empty()) else {
            return lacking;
        };
        for missing in &self.missing {
            let lacks = missing.nodes.iter().filter_map(|(id, status)| match status {
                PathStatus::Lacks(lack, ..) if needs.paths().any(|path| lack.covers(path)) => {
                    Some((*id, lack))
                }
                PathStatus::Lacks(..) | PathStatus::Asked | PathStatus::There => None,
            });
            let mut lacks = lacks.filter(|(id, _)| !lacking.iter().any(|(known, _)| known == id));
            if let Some(first) = lacks.next()
                && self.others_have(missing, job)
            {
                let additional: Vec<_> = std::iter::once(first).chain(lacks).collect();
                lacking.extend(additional);
            }
        }
        lacking
    }

    /// Decides who is at fault for a path that a job did not find.
    pub(crate) fn verdict(&self, missing: &MissingPath, job: &Job, now_ms: u64) -> Verdict {
        let is_asked = |(id, status): &(NodeId, PathStatus)| {
            *status == PathStatus::Asked && self.could_use(job, *id)
        };
        if self.others_have(missing, job) {
            Verdict::Node
        } else if missing.asked_ms.saturating_add(MISSING_ASKED_MS) > now_ms
            && missing.nodes.iter().any(is_asked)
        {
            Verdict::Open
        } else {
            Verdict::Job
        }
    }

    /// Whether the job could run on nodes that have the path. At least one usable node must be
    /// known to have it, and a gang needs enough usable nodes that are not known to lack it.
    fn others_have(&self, missing: &MissingPath, job: &Job) -> bool {
        let has_path = |(id, status): &(NodeId, PathStatus)| {
            *status == PathStatus::There && self.could_use(job, *id)
        };
        let nodes_needed = self.shapes.get(job.shape).nodes_min() as usize;
        let may_have_path = |id: &NodeId| {
            !matches!(missing.status(*id), Some(PathStatus::Lacks(..))) && self.could_use(job, *id)
        };
        missing.nodes.iter().any(has_path)
            && (nodes_needed <= 1
                || self
                    .nodes
                    .iter()
                    .map(|(id, _)| id)
                    .filter(may_have_path)
                    .take(nodes_needed)
                    .count()
                    == nodes_needed)
    }

    /// The paths that a node lacks although at least half of the nodes with a result have them,
    /// each with the time since when and the check. A directory that a user created on one node is
    /// no fault of the other nodes.
    pub fn lacks_of(&self, id: NodeId) -> impl Iterator<Item = (&Lack, u64, &PathCheck)> {
        let others_have = |missing: &&MissingPath| {
            let count = |predicate: fn(&PathStatus) -> bool| {
                missing.nodes.iter().filter(|(_, status)| predicate(status)).count()
            };
            let present = count(|status| *status == PathStatus::There);
            present > 0 && present >= count(|status| matches!(status, PathStatus::Lacks(..)))
        };
        self.missing.iter().filter(others_have).filter_map(move |missing| {
            match missing.status(id) {
                Some(PathStatus::Lacks(lack, since_ms, _)) => {
                    Some((lack, *since_ms, &missing.look))
                }
                Some(PathStatus::Asked | PathStatus::There) | None => None,
            }
        })
    }

    /// Whether the pools, node names and labels of a job allow it to use a node.
    pub(crate) fn could_use(&self, job: &Job, id: NodeId) -> bool {
        let pools = &self.queues[job.queue].set.pools;
        let shape = self.shapes.get(job.shape);
        self.nodes.get(id).is_some_and(|node| self.allows(shape, pools, node).is_ok())
    }

    /// The index of a path's record in `missing`. Creates the record if necessary, evicting the
    /// oldest one if the list is full.
    pub(crate) fn missing_at(&mut self, path: &str, login: Option<Box<str>>, now_ms: u64) -> usize {
        let is_match =
            |missing: &MissingPath| *missing.look.path == *path && missing.look.login == login;
        self.missing.iter().position(is_match).unwrap_or_else(|| {
            if self.missing.len() >= MISSING_MAX {
                self.missing.remove(0);
            }
            self.missing.push(MissingPath::new(path, login, now_ms));
            self.missing.len() - 1
        })
    }

    /// Drops the records that are no longer relevant. Returns the nodes that can stop checking
    /// them.
    pub(crate) fn forget_missing(&mut self, now_ms: u64) -> Vec<NodeId> {
        let mut freed = Vec::new();
        self.missing.retain_mut(|missing| {
            freed.extend(missing.expire_unconfirmed(now_ms));
            let is_relevant = missing.is_relevant(now_ms);
            if !is_relevant {
                freed.extend(missing.nodes.iter().map(|(id, _)| *id));
            }
            is_relevant
        });
        freed
    }
}

/// Finds the result of a check among the results that a node reported.
pub(crate) fn find_result<'a>(
    results: Option<&'a Vec<PathResult>>,
    check: &PathCheck,
) -> Option<&'a PathResult> {
    results.into_iter().flatten().find(|result| result.look == *check)
}
