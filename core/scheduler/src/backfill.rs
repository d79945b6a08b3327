//! Holds for waiting tasks. They implement EASY backfill (Lifka, 1995): later jobs start only where
//! they delay no task that has a hold.
//!
//! If a task waits for attempts without a time limit, its start is unknown. Its hold then applies
//! from now. The hold of the first in line extends to more nodes as it waits, if attempts without a
//! time limit could free those sooner.

use crate::hold::{HeldShare, Hold, HoldKind};
use crate::limits::RESERVATION_ENDS_MAX;
use crate::limits::{HOLD_EXTENSION_MS, HOLD_EXTENSION_NODES_MAX};
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use crate::select::Slot;
use crate::timeline::{Moment, UNKNOWN_MS};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use yard_common::gpu::GpuGrant;
use yard_common::id::{JobId, NodeId};
use yard_core::limits::UNLIMITED_JOB_MS;
use yard_core::mutant;
use yard_core::sharing::Backfill;

/// The result of holding resources for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldOutcome {
    /// Every task has a hold.
    All,
    /// The backfill depth is reached, or the holds ahead leave too little.
    Partly,
    /// A quota will stop the rest once the tasks with holds have started.
    UpToQuota,
    /// The job would not start even if all others finished.
    Useless,
}

impl Round<'_> {
    /// Holds resources for `tasks` waiting tasks of a job.
    pub(crate) fn hold(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
        tasks: u32,
    ) -> HoldOutcome {
        if tasks == 0 {
            return HoldOutcome::All;
        }
        let mut viable: Vec<_> =
            options.iter().filter(|option| self.could_start(request, option)).collect();
        if viable.is_empty() {
            return match self.hold_until_grown(job, request, options) {
                HoldOutcome::Useless => self.hold_after_reservations(job, request, options),
                held => held,
            };
        }
        let policy = self.view.queues[request.payers.queue].set.policy();
        let viable_count = viable.len();
        for _ in 0..tasks {
            viable.retain(|option| {
                self.quota_projected.excess(&request.payers, &option.least).is_none()
            });
            let slots = viable.iter().filter_map(|option| {
                let is_within_depth =
                    self.depth(option) < policy.backfill_depth && !mutant!("no_holds");
                Some((*option, is_within_depth.then(|| self.earliest(job, request, option))??))
            });
            let best = slots.min_by_key(|(_, slot)| slot.moment);
            let is_held =
                best.map(|(option, slot)| self.hold_slot(job, request, option, slot)).is_some();
            if policy.backfill == Backfill::Off {
                viable.iter().for_each(|option| self.hold_everything(job, request, option));
            }
            if !is_held {
                return if viable.len() < viable_count {
                    HoldOutcome::UpToQuota
                } else {
                    HoldOutcome::Partly
                };
            }
        }
        HoldOutcome::All
    }

    /// How many tasks have holds in the pool and GPU model of an option.
    pub(crate) fn depth(&self, option: &PoolOption<'_>) -> u32 {
        let mut depths = self.depths.iter();
        let entry =
            depths.find(|((pool, model), _)| (*pool, model) == (option.pool, &option.model));
        entry.map_or(0, |(_, depth)| *depth)
    }

    /// Converts a slot into a hold.
    pub(crate) fn hold_for(&self, job: JobId, request: &PlacementRequest<'_>, slot: Slot) -> Hold {
        let start_ms = (slot.moment.at_ms < UNKNOWN_MS).then(|| slot.moment.at_ms.max(self.now_ms));
        let span_ms = (request.release_ms < UNKNOWN_MS).then(|| request.release_ms - self.now_ms);
        let until_ms =
            start_ms.zip(span_ms).map_or(u64::MAX, |(from_ms, ms)| from_ms.saturating_add(ms));
        Hold { start_ms, until_ms, ..Hold::new(job, HoldKind::Waiting, slot.shares) }
    }

    fn hold_slot(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        slot: Slot,
    ) {
        let is_first = slot.moment > Moment::NOW && self.depth(option) == 0;
        let hold = self.hold_for(job, request, slot);
        let extension = is_first.then(|| self.extension(&hold, request, option)).flatten();
        self.ledger.hold(hold);
        if let Some(extension) = extension {
            self.ledger.hold(extension);
        }
        self.count_hold(job, request, option);
    }

    fn count_hold(&mut self, job: JobId, request: &PlacementRequest<'_>, option: &PoolOption<'_>) {
        *self.depths.entry((option.pool, option.model.clone())).or_default() += 1;
        *self.queue_holds.entry(request.payers.queue).or_default() += 1;
        self.progress.entry(job).or_default().held += 1;
        self.claim_quota_share(job, &request.payers, &option.least);
    }

    /// A hold on additional nodes, since attempts without a time limit may finish soon, or never.
    fn extension(
        &self,
        hold: &Hold,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> Option<Hold> {
        let waited_ms = self.now_ms.saturating_sub(self.view.jobs[hold.job].submitted.cluster_ms);
        let start_ms = hold.start_ms.filter(|at_ms| *at_ms > self.now_ms);
        let useful_ms = start_ms.map_or(waited_ms, |at_ms| waited_ms.min(at_ms - self.now_ms));
        let count = (useful_ms / HOLD_EXTENSION_MS).min(HOLD_EXTENSION_NODES_MAX) as usize;
        if count == 0 || mutant!("hold_never_extends") {
            return None;
        }
        let held = hold.nodes().collect::<BTreeSet<NodeId>>();
        let group = request.group_order[0];
        let is_unheld = |(_, id): &(Moment, NodeId)| !held.contains(id);
        let nodes: Vec<_> = match start_ms {
            None => self.by_moment(request, option, group).filter(is_unheld).take(count).collect(),
            Some(at_ms) => {
                let sooner = self.possibly_sooner(request, option, Moment::at(at_ms), count);
                sooner.into_iter().filter(is_unheld).take(count).collect()
            }
        };
        let shares = nodes.into_iter().filter_map(|node| self.share_from(option, group, node));
        // With a known start, jobs that end before it may still run there.
        let extension =
            Hold { start_ms, ..Hold::new(hold.job, HoldKind::Extension, shares.collect()) };
        (!extension.shares.is_empty()).then_some(extension)
    }

    /// The nodes that are free before `start`, then `count` or more on which attempts without a
    /// time limit are in the way. Empty unless those attempts could let the task start sooner.
    fn possibly_sooner(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        start: Moment,
        count: usize,
    ) -> Vec<(Moment, NodeId)> {
        let group = request.group_order[0];
        let wanted = request.shape.groups[group].nodes_min as usize;
        let kinds: Vec<usize> = self.kinds_for(request, option, group).collect();
        let unknown = self.cache.timelines.unlimited.iter().filter_map(|&id| {
            self.cache.slots.get(id).filter(|slot| kinds.contains(&slot.kind))?;
            self.spend(1);
            let moment = self.fits_from(request, option, group, id, Moment::NOW)?;
            (moment.at_ms == UNKNOWN_MS).then_some((moment, id))
        });
        let unknown: Vec<_> = unknown.take(count.max(wanted)).collect();
        if unknown.is_empty() {
            return unknown;
        }
        let early =
            self.by_moment(request, option, group).take_while(|(free_at, _)| *free_at < start);
        let nodes: Vec<_> = early.take(wanted).chain(unknown).collect();
        if nodes.len() < wanted { Vec::new() } else { nodes }
    }

    /// The share of a hold with an unknown start, on a node that has room from `moment` on.
    pub(crate) fn share_from(
        &self,
        option: &PoolOption<'_>,
        group: usize,
        (moment, id): (Moment, NodeId),
    ) -> Option<HeldShare> {
        self.held_share(option, group, id, &self.ledger.room_from(id, moment), false)
    }

    /// Without backfill, nothing overtakes a job on any node that it could use.
    fn hold_everything(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) {
        let groups = 0..option.demands.len();
        let nodes = groups.flat_map(|group| self.capable_nodes(request, option, group));
        let is_fully_held = |id| {
            self.ledger.is_held(id)
                && self
                    .ledger
                    .room_until(id, self.now_ms + 1)
                    .is_some_and(|room| room.amounts.cpu_milli == 0)
        };
        let whole_nodes = nodes.filter(|(id, _)| !is_fully_held(*id)).map(|(id, node)| HeldShare {
            node: id,
            group: 0,
            amounts: node.facts.amounts,
            gpus: GpuGrant::whole(node.healthy().map(|(position, _)| position).collect()),
        });
        let mut shares: Vec<HeldShare> = whole_nodes.collect();
        shares.sort_unstable_by_key(|share| share.node);
        self.spend(shares.len() as u64);
        self.ledger.hold(Hold::new(job, HoldKind::Extension, shares));
    }

    /// A task that needs more nodes than a managed pool has holds the pool's free nodes, and as
    /// many busy ones as the pool's maximum makes it depend on. Otherwise jobs behind it would take
    /// them while its machines boot.
    fn hold_until_grown(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> HoldOutcome {
        let wanted = request.shape.nodes_min() as usize;
        let group = request.group_order[0];
        let growable = options.iter().filter(|option| {
            self.could_grow(request, option)
                && self.quota_projected.excess(&request.payers, &option.least).is_none()
        });
        let choices = growable.map(|option| {
            let busy = wanted.saturating_sub(self.machines_to_come(option.pool));
            let nodes = self.by_moment(request, option, group).take(wanted).enumerate();
            let nodes =
                nodes.take_while(|(nth, (moment, _))| *nth < busy || *moment == Moment::NOW);
            let shares = nodes.filter_map(|(_, node)| self.share_from(option, group, node));
            (option, shares.collect::<Vec<_>>())
        });
        let best = choices.min_by_key(|(_, shares)| Reverse(shares.len()));
        let Some((option, shares)) = best else { return HoldOutcome::Useless };
        self.ledger.hold(Hold::new(job, HoldKind::Waiting, shares));
        self.count_hold(job, request, option);
        HoldOutcome::Partly
    }

    /// Holds the unreserved nodes of a task that also needs reserved ones. A reservation with a
    /// distant end causes no hold, which would keep out all jobs without a time limit until then.
    fn hold_after_reservations(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> HoldOutcome {
        let depth = self.view.queues[request.payers.queue].set.policy().backfill_depth;
        for option in options {
            if self.depth(option) >= depth
                || self.quota_projected.excess(&request.payers, &option.least).is_some()
            {
                continue;
            }
            let opening = self.after_reservations(job, request, option);
            let opening = opening.filter(|(end_ms, _)| *end_ms <= self.now_ms + UNLIMITED_JOB_MS);
            let Some((end_ms, mut slot)) = opening else { continue };
            slot.shares.retain(|share| {
                self.view
                    .reservations_of(share.node)
                    .all(|reservation| reservation.window.from_ms >= end_ms)
            });
            let hold = self.hold_for(job, request, slot);
            self.ledger.hold(Hold { start_ms: hold.start_ms.or(Some(end_ms)), ..hold });
            *self.depths.entry((option.pool, option.model.clone())).or_default() += 1;
            *self.queue_holds.entry(request.payers.queue).or_default() += 1;
            return HoldOutcome::Partly;
        }
        HoldOutcome::Useless
    }

    /// The earliest end of a reservation after which a task has enough nodes, and the task's slot
    /// then.
    pub(crate) fn after_reservations(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> Option<(u64, Slot)> {
        let view = self.view;
        let record = &self.view.jobs[job];
        let reservations = view
            .sharing
            .reservations
            .iter()
            .filter(|(_, reservation)| reservation.request.pool == option.pool);
        let ends: BTreeSet<u64> = reservations
            .map(|(_, reservation)| reservation.window.until_ms.max(self.now_ms))
            .collect();
        ends.into_iter().take(RESERVATION_ENDS_MAX).find_map(|end_ms| {
            let later = PlacementRequest::of(view, record, request.shape, end_ms);
            let later = later.with_needs(view, record);
            let slot =
                self.could_start(&later, option).then(|| self.earliest(job, &later, option))??;
            Some((end_ms, Slot { moment: slot.moment.max(Moment::at(end_ms)), ..slot }))
        })
    }
}
