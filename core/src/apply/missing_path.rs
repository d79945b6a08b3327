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
    /// Tasks ended. If they did not find something, says whether to try them elsewhere; none: the
    /// end is one like any other.
    pub(super) fn weigh_end(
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
        let node = node_of(self.allocations.get(allocation)?, cause)?;
        let login = self.principals.get(job.owner).and_then(|owner| owner.unix.clone());
        let at = self.missing_at(&path, login, context.now_ms);
        let is_first = !self.missing[at].knows(node);
        if self.missing[at].miss(node, context.now_ms, context.wall_ms) {
            self.push_path_checks(context, at);
        }
        self.set_missing_timer(context.now_ms);
        // Each node that lacks it is held against others: most of them may do so.
        let has_others = self.fault(at, id, context.now_ms) == Verdict::Node;
        if is_first && has_others || self.opinions(at, id, node) < MISSING_ASKED {
            self.ask(context, id, node, at);
        }
        match self.fault(at, id, context.now_ms) {
            Verdict::Node => Some(Elsewhere::Now),
            Verdict::Job => None,
            Verdict::Open => {
                let waits = &mut self.missing[at].waits;
                if waits.len() < MISSING_WAITS_MAX {
                    waits.push((id, run));
                }
                Some(Elsewhere::After(MISSING_ASKED_MS))
            }
        }
    }

    /// Whose fault it is that a job missed something.
    fn fault(&self, at: usize, id: JobId, now_ms: u64) -> Verdict {
        self.verdict(&self.missing[at], &self.jobs[id], now_ms)
    }

    /// How many other nodes that a job could use were asked.
    fn opinions(&self, at: usize, id: JobId, node: NodeId) -> usize {
        let others = self.missing[at].nodes.iter().map(|(other, _)| *other);
        others.filter(|other| *other != node && self.could_use(&self.jobs[id], *other)).count()
    }

    /// Asks a few other nodes that the job could use.
    fn ask(&mut self, context: &mut Context, id: JobId, node: NodeId, at: usize) {
        // Those after it first: not always the same are asked.
        let after = self.nodes.iter().filter(|(other, _)| *other > node);
        let before = self.nodes.iter().filter(|(other, _)| *other < node);
        let others = after.chain(before).filter(|(other, found)| {
            found.state == NodeState::Up
                && !found.is_away(context.now_ms)
                && !self.missing[at].knows(*other)
                && self.could_use(&self.jobs[id], *other)
        });
        let asked: Vec<NodeId> = others.map(|(other, _)| other).take(MISSING_ASKED).collect();
        if asked.is_empty() {
            return;
        }
        self.missing[at].asked_ms = context.now_ms;
        for other in asked {
            self.missing[at].see(other, PathStatus::Asked);
            self.bump(context, other);
        }
        // It looks as well, so that it is known when it has it.
        self.bump(context, node);
    }

    /// What nodes are to look for has changed.
    fn push_path_checks(&mut self, context: &mut Context, at: usize) {
        let nodes: Vec<NodeId> = self.missing[at].nodes.iter().map(|(id, _)| *id).collect();
        nodes.into_iter().for_each(|id| self.bump(context, id));
    }

    /// A node has told what it found.
    pub(super) fn note_path_results(&mut self, context: &mut Context, id: NodeId) {
        if self.missing.is_empty() {
            return;
        }
        let facts = self.nodes[id].facts.clone();
        for missing in self.missing.iter_mut().filter(|one| one.knows(id)) {
            let looked = facts.looked.iter().flatten().find(|one| one.look == missing.look);
            match looked.map(|one| &one.lack) {
                Some(None) => missing.see(id, PathStatus::There),
                Some(Some(lack)) => missing.lack(id, lack, context.wall_ms),
                None => {}
            }
        }
        self.settle_missing(context);
    }

    /// A node is gone for good.
    pub(super) fn forget_path_results(&mut self, context: &mut Context, id: NodeId) {
        self.missing.iter_mut().for_each(|one| one.nodes.retain(|(node, _)| *node != id));
        self.settle_missing(context);
    }

    /// Lets those go on whose question is answered, and forgets what means nothing any more.
    fn settle_missing(&mut self, context: &mut Context) {
        for at in 0..self.missing.len() {
            let waits = std::mem::take(&mut self.missing[at].waits);
            for (id, run) in waits {
                if self.jobs.get(id).is_none() {
                    continue;
                }
                match self.fault(at, id, context.now_ms) {
                    Verdict::Open => self.missing[at].waits.push((id, run)),
                    Verdict::Node => self.go_on(context, id, run, true),
                    Verdict::Job => self.go_on(context, id, run, false),
                }
            }
        }
        for id in self.forget_missing(context.now_ms) {
            self.bump(context, id);
        }
    }

    /// The time has come to forget a path.
    pub(super) fn end_missing(&mut self, context: &mut Context) {
        self.settle_missing(context);
        self.set_missing_timer(context.now_ms);
    }

    /// Sets the time at which the next path may be forgotten.
    fn set_missing_timer(&mut self, now_ms: u64) {
        let ends = self.missing.iter().flat_map(|one| {
            [MISSING_MS, MISSING_KEPT_MS].map(|kept_ms| one.at_ms.saturating_add(kept_ms))
        });
        if let Some(at_ms) = ends.filter(|at_ms| *at_ms > now_ms).min() {
            self.timers.set(at_ms, Timer::Missing);
        }
    }

    /// Tasks that waited for an answer go elsewhere, or end as their job's policy says.
    fn go_on(&mut self, context: &mut Context, id: JobId, run: TaskRange, elsewhere: bool) {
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
            self.follow(context, id, part, status, cause, verdict);
        }
    }
}

/// The node on which an attempt ended so first.
fn node_of(allocation: &Allocation, cause: ExitCause) -> Option<NodeId> {
    let share = allocation.shares.iter().find(|share| share.exit == Some(cause))?;
    Some(share.node)
}
