//! A scheduling round up to the turn of one task.

use super::{DryRun, DryRunResult, GrantedShare};
use crate::Budget;
use crate::cache::Cache;
use crate::free_nodes::takes_tasks;
use crate::gpus::NodeOffer;
use crate::hold::{Hold, HoldKind};
use crate::job_classes::JobClasses;
use crate::order::{Order, Tier};
use crate::placement_request::PlacementRequest;
use crate::repair::turn_of;
use crate::round::Round;
use crate::turn::TurnEnd;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{JobId, NodeId, TaskId};

impl DryRun<'_> {
    pub(super) fn run(&self) -> DryRunResult {
        let DryRun { view, now_ms, policy, task } = *self;
        let mut cache = Cache::default();
        cache.refresh(view, now_ms);
        let mut round = Round::new(&cache, view, now_ms, policy, Budget::UNLIMITED, Some(task.job));
        round.resume_preemptions();
        round.repair_all();
        let end = if view.repairs.contains(&task) { TurnEnd::Done } else { round.run_queues() };
        round.assign_tasks();
        let shortage = round.shortages.remove(&task);
        let stop = match end {
            TurnEnd::Stopped(stop) => Some(stop),
            TurnEnd::Done | TurnEnd::Yielded => shortage.as_ref().map(|shortage| shortage.stop),
        };
        let shape = round.next_shape(task.job);
        let request =
            PlacementRequest::of(view, self.job(), &shape, now_ms).with_needs(view, self.job());
        let start = self.start(&mut round, &request, stop);
        let claimed = self.held_ahead(&mut round, &request);
        let others = round.placements.iter().filter(|placement| placement.job != task.job);
        let granted = others.clone().flat_map(|placement| {
            placement.shares.iter().map(|share| GrantedShare {
                node: share.node,
                job: placement.job,
                gpu_parts: share.gpus.total_parts(),
            })
        });
        let ahead = round.ledger.holds.iter().filter(|hold| !hold.shares.is_empty());
        DryRunResult {
            // If the plan is full before the task's turn, the next round continues with the task.
            starts: end == TurnEnd::Yielded || self.placement(&round).is_some(),
            stop,
            placed: (round.placements.len() - others.count()) as u32,
            claimed,
            rooms: round.ledger.nodes().map(|(id, entry)| (id, entry.room.clone())).collect(),
            granted: granted.collect(),
            shortage,
            start,
            hold_starts_ms: ahead.filter_map(|hold| hold.start_ms).collect(),
        }
    }

    fn is_ahead(&self, hold: &Hold) -> bool {
        match hold.kind {
            HoldKind::Survivors(index) | HoldKind::Replacements(index) => {
                !self.view.repairs.contains(&self.task)
                    || turn_of(self.view, TaskId { job: hold.job, index })
                        < turn_of(self.view, self.task)
            }
            HoldKind::Waiting | HoldKind::Extension | HoldKind::Preemption => {
                hold.job != self.task.job
            }
        }
    }

    /// The nodes that would have room for the task without the holds ahead, with the holding jobs.
    fn held_ahead(
        &self,
        round: &mut Round<'_>,
        request: &PlacementRequest<'_>,
    ) -> BTreeMap<NodeId, JobId> {
        for id in 0..round.ledger.holds.len() {
            if !self.is_ahead(&round.ledger.holds[id]) {
                round.ledger.roll_back(id);
            }
        }
        let mut blocked = BTreeSet::new();
        for option in &request.options(self.view, &round.ledger.kinds, &round.quota_used).options {
            let domains: BTreeSet<_> = round.domains(request, option).collect();
            let has_groups = option.demands.len() > 1;
            for group in 0..option.demands.len() {
                let nodes = round.capable_nodes(request, option, group).filter(|(id, node)| {
                    let room = round.ledger.get(*id).map(|entry| &entry.room);
                    round.ledger.is_held(*id)
                        && takes_tasks(node, self.now_ms)
                        && domains.contains(&request.domain_of(node))
                        && NodeOffer { node, room }.take_at(option, group).is_some()
                        // Several groups may need to share a node that has room for only one.
                        && (has_groups || !round.has_room(request, option, group, *id))
                });
                blocked.extend(nodes.map(|(id, _)| id));
            }
        }
        let holds = round.ledger.holds.iter();
        let nodes = holds.flat_map(|hold| hold.nodes().map(|node| (node, hold.job)));
        nodes.filter(|(node, _)| blocked.remove(node)).collect()
    }

    /// How many jobs of the same queue precede the task, given the current usage.
    pub(super) fn jobs_ahead(&self) -> u32 {
        let classes = JobClasses::of(self.view);
        let mut ahead = BTreeSet::new();
        let mut order = Order::new(&classes, self.view, self.now_ms, None);
        while let Some(turn) = order.pop().filter(|turn| turn.job != self.task.job) {
            let job = &self.view.jobs[turn.job];
            if job.queue == self.job().queue && job.tasks.queued().next().is_some() {
                ahead.insert(turn.job);
            }
            if turn.tier == Tier::Promoted {
                order.end_promotion(turn)
            } else {
                order.put_back(turn)
            }
        }
        u32::try_from(ahead.len()).unwrap_or(u32::MAX)
    }
}
