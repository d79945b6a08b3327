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
use yard_core::state::Node;

impl DryRun<'_> {
    pub(super) fn run(&self) -> DryRunResult {
        let DryRun { view, now_ms, policy: inputs, task } = *self;
        let mut cache = Cache::default();
        cache.refresh(view, now_ms);
        let mut round = Round::new(&cache, view, now_ms, inputs, Budget::UNLIMITED, Some(task.job));
        round.resume_preemptions();
        round.repair_all();
        let turn_end =
            if view.repairs.contains(&task) { TurnEnd::Done } else { round.run_queues() };
        round.assign_tasks();
        let shortage = round.shortages.remove(&task);
        let wait_reason = match turn_end {
            TurnEnd::Stopped(wait_reason) => Some(wait_reason),
            TurnEnd::Done | TurnEnd::Yielded => shortage.as_ref().map(|shortage| shortage.stop),
        };
        let shape = round.next_shape(task.job);
        let request =
            PlacementRequest::of(view, self.job(), &shape, now_ms).with_needs(view, self.job());
        let start_estimate = self.start(&mut round, &request, wait_reason);
        let held_nodes = self.held_ahead(&mut round, &request);
        let other_placements =
            round.placements.iter().filter(|placement| placement.job != task.job);
        let placed_ahead = other_placements.clone().flat_map(|placement| {
            placement.shares.iter().map(|assignment| GrantedShare {
                node: assignment.node,
                job: placement.job,
                gpu_parts: assignment.gpus.total_parts(),
            })
        });
        let holds_ahead = round.ledger.holds.iter().filter(|hold| !hold.shares.is_empty());
        DryRunResult {
            // If the plan is full before the task's turn, the next round continues with the task.
            starts: turn_end == TurnEnd::Yielded || self.placement(&round).is_some(),
            stop: wait_reason,
            placed: (round.placements.len() - other_placements.count()) as u32,
            claimed: held_nodes,
            rooms: round
                .ledger
                .nodes()
                .map(|(node_id, entry)| (node_id, entry.room.clone()))
                .collect(),
            granted: placed_ahead.collect(),
            shortage,
            start: start_estimate,
            hold_starts_ms: holds_ahead.filter_map(|hold| hold.start_ms).collect(),
        }
    }

    /// Whether a hold belongs to a job or a repair that precedes the task.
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

    /// The nodes on which the task would fit without the holds ahead, each with the job that holds
    /// it. Rolls back all other holds of the round.
    fn held_ahead(
        &self,
        round: &mut Round<'_>,
        request: &PlacementRequest<'_>,
    ) -> BTreeMap<NodeId, JobId> {
        for hold_id in 0..round.ledger.holds.len() {
            if !self.is_ahead(&round.ledger.holds[hold_id]) {
                round.ledger.roll_back(hold_id);
            }
        }
        let mut blocked_nodes = BTreeSet::new();
        for option in &request.options(self.view, &round.ledger.kinds, &round.quota_used).options {
            let domains: BTreeSet<_> = round.domains(request, option).collect();
            let has_several_groups = option.demands.len() > 1;
            for group_index in 0..option.demands.len() {
                let is_blocked = |(id, node): &(NodeId, &Node)| {
                    let free = round.ledger.get(*id).map(|entry| &entry.room);
                    let fits_without_holds =
                        || NodeOffer { node, room: free }.take_at(option, group_index).is_some();
                    let fits_with_holds = || round.has_room(request, option, group_index, *id);
                    // With several groups, the node counts even if this group still fits: the hold
                    // may leave too little for the other groups that need the node too.
                    round.ledger.is_held(*id)
                        && takes_tasks(node, self.now_ms)
                        && domains.contains(&request.domain_of(node))
                        && fits_without_holds()
                        && (has_several_groups || !fits_with_holds())
                };
                let capable_nodes = round.capable_nodes(request, option, group_index);
                blocked_nodes.extend(capable_nodes.filter(is_blocked).map(|(id, _)| id));
            }
        }
        let holds = round.ledger.holds.iter();
        let held_nodes = holds.flat_map(|hold| hold.nodes().map(|node_id| (node_id, hold.job)));
        // Removing each node as it is listed keeps only its first hold.
        held_nodes.filter(|(node_id, _)| blocked_nodes.remove(node_id)).collect()
    }

    /// How many jobs of the same queue precede the task, given the current fair-share usage.
    pub(super) fn jobs_ahead(&self) -> u32 {
        let classes = JobClasses::of(self.view);
        let mut jobs_ahead = BTreeSet::new();
        let mut order = Order::new(&classes, self.view, self.now_ms, None);
        while let Some(turn) = order.pop().filter(|turn| turn.job != self.task.job) {
            let job = &self.view.jobs[turn.job];
            if job.queue == self.job().queue && job.tasks.queued().next().is_some() {
                jobs_ahead.insert(turn.job);
            }
            if turn.tier == Tier::Promoted {
                order.end_promotion(turn)
            } else {
                order.put_back(turn)
            }
        }
        u32::try_from(jobs_ahead.len()).unwrap_or(u32::MAX)
    }
}
