//! The sequence in which jobs get their turns in a round, as defined by [`Precedence`]. See
//! `job_classes` for the terms class, family, head and lane. A *promise* is a promised hold.
//! *Aging* promotes a job that has waited long: one of its tasks gets a turn ahead of the job's
//! regular one. A *deferred* job gets its turn after the other jobs of queues with the same
//! priority.
//!
//! Each placement adds to the fair-share usage of its workspace and user, which can change the
//! order. So the next turn is chosen only after the previous one has finished.

use crate::job_classes::{ClassKey, FamilyEntry, JobClasses, JobDuration, LaneKey, LanePosition};
use crate::precedence::{Precedence, Stage, Standing, Tier, without_reclaim};
use crate::shares::{ShareId, Shares};
use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, btree_map};
use std::ops::Bound;
use yard_common::id::JobId;
use yard_core::mutant;
use yard_core::sharing::{AccountKey, PromiseTier, QueuePosition};
use yard_core::state::State;

/// One job's chance to place tasks or to get holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    pub(crate) position: QueuePosition,
    pub(crate) class: ClassKey,
    pub(crate) tier: Tier,
    /// For the turn of a promise, the index of that promise.
    promise_index: Option<u32>,
    /// Whether the turn ends after one gang: either it is an early turn, or each placement can
    /// change the order of jobs.
    pub(crate) is_for_one_gang: bool,
}

impl Turn {
    pub(crate) fn job(&self) -> JobId {
        self.position.job
    }

    pub(crate) fn is_promised(&self) -> bool {
        self.promise_index.is_some()
    }

    /// Whether the turn is for a single task, ahead of the job's regular turn.
    pub(crate) fn precedes_regular_turn(&self) -> bool {
        self.is_promised() || matches!(self.tier, Tier::Reclaim | Tier::Promoted)
    }

    /// How many of the job's tasks the turn may serve.
    pub(crate) fn tasks_max(&self) -> u32 {
        if self.precedes_regular_turn() { 1 } else { u32::MAX }
    }
}

/// The jobs of one lane (see [`LaneKey`]) that still get a turn.
#[derive(Clone)]
struct Lane<'a> {
    key: LaneKey,
    share_id: ShareId,
    queue_priority: i32,
    uses_fair_share: bool,
    counts_toward_guarantees: bool,
    /// Whether these are the early turns of the lane's jobs, in which they reclaim their guarantee.
    is_reclaim: bool,
    /// The first family that has had no turn yet: the position of its first job, and that job's
    /// class.
    next_family: Option<(&'a LanePosition, &'a FamilyEntry)>,
    /// The families after `next_family`.
    later_families: btree_map::Iter<'a, LanePosition, FamilyEntry>,
    /// Turns that were added during the round: for the next class of a family, for the next job of
    /// a class, or for the same job again.
    added_turns: BTreeMap<LanePosition, FamilyEntry>,
}

impl Lane<'_> {
    /// The lane's next turn: the earlier of `next_family` and the first added turn.
    fn peek(&self) -> Option<(&LanePosition, &FamilyEntry)> {
        self.next_family
            .into_iter()
            .chain(self.added_turns.first_key_value())
            .min_by_key(|(position, _)| **position)
    }

    fn pop(&mut self) -> Option<FamilyEntry> {
        let (&position, &family_head) = self.peek()?;
        if self.next_family.is_some_and(|(next_position, _)| *next_position == position) {
            self.next_family = self.later_families.next();
        }
        self.added_turns.remove(&position);
        Some(family_head)
    }

    /// Whether any of the guarantee that applies to the lane's jobs is unused.
    fn is_below_guarantee(&self, shares: &Shares) -> bool {
        self.counts_toward_guarantees
            && shares.is_below_guarantee(self.share_id, self.key.uses_gpus)
    }

    /// The current precedence of the lane's first job; `None` if the lane has no more turns.
    fn precedence(&self, shares: &Shares) -> Option<Precedence> {
        let (&(priority, position), _) = self.peek()?;
        let tier = match (self.is_reclaim, self.is_below_guarantee(shares)) {
            (true, true) => Tier::Reclaim,
            (true, false) => return None,
            (false, true) => Tier::Guaranteed,
            (false, false) => Tier::Normal,
        };
        let if_fair_share = |usage: u64| if self.uses_fair_share { usage } else { 0 };
        Some(Precedence {
            stage: if self.is_reclaim { Stage::Reclaim } else { Stage::Queues },
            queue_priority: Reverse(self.queue_priority),
            tier,
            standing: Standing::Unpromised,
            job_priority: if mutant!("priority_ignored") { Reverse(0) } else { priority },
            workspace_usage: if_fair_share(shares.weighted_workspace_usage(self.share_id)),
            user_usage: if_fair_share(shares.user_usage(self.share_id)),
            position,
        })
    }
}

/// The job classes of a family that have had no turn yet.
#[derive(Clone, Copy)]
struct FamilyRemainder {
    /// The class that precedes the remaining ones.
    previous_class: ClassKey,
    /// The first jobs of the remaining classes are all behind this queue position.
    after_job: QueuePosition,
    /// Classes of this duration or longer get no turn.
    skipped_from_duration: Option<JobDuration>,
}

impl FamilyRemainder {
    fn includes(&self, (position, duration): (QueuePosition, JobDuration)) -> bool {
        position > self.after_job
            && self.skipped_from_duration.is_none_or(|limit| !duration.is_at_least(limit))
    }
}

/// Yields the turns of the pending jobs. Queues that are set not to start tasks are skipped.
pub(crate) struct TurnOrder<'a> {
    state: &'a State,
    classes: &'a JobClasses,
    lanes: Vec<Lane<'a>>,
    /// Lane indexes by precedence. Placements can only move a lane back in the order, so an
    /// outdated entry comes too early, never too late. Each entry is therefore checked again when
    /// it reaches the top of the heap.
    ranking: BinaryHeap<Reverse<(Precedence, usize)>>,
    /// The index of the last turn's lane, which is not in the ranking; `None` after one of
    /// `extra_turns`.
    current_lane: Option<usize>,
    /// The turns outside the lanes: those of promises, and of promoted and deferred jobs. Each has
    /// its job's class. A deferred turn may also have the remaining classes of its family.
    extra_turns: BTreeMap<Precedence, (ClassKey, Option<FamilyRemainder>)>,
    /// The remaining classes of the last turn's family.
    family_remainder: Option<FamilyRemainder>,
    /// The users who have had their one promotion of this round.
    promoted_users: BTreeSet<AccountKey>,
    pub(crate) shares: Shares,
    /// When aging next promotes a job, in cluster time.
    pub(crate) next_promotion_at_ms: Option<u64>,
}

impl<'a> TurnOrder<'a> {
    /// Creates the order of turns for one round. In a dry run, `explained_job` gets a turn even if
    /// the rest of its class is skipped.
    pub(crate) fn new(
        classes: &'a JobClasses,
        state: &'a State,
        now_ms: u64,
        explained_job: Option<JobId>,
    ) -> TurnOrder<'a> {
        let fair_share_queues =
            state.queues.iter().filter(|(_, queue)| queue.settings.policy().uses_fair_share);
        let fair_share_priorities: BTreeSet<i32> =
            fair_share_queues.map(|(_, queue)| queue.settings.priority).collect();
        let mut turn_order = TurnOrder {
            state,
            classes,
            lanes: Vec::new(),
            ranking: BinaryHeap::new(),
            current_lane: None,
            extra_turns: BTreeMap::new(),
            family_remainder: None,
            promoted_users: BTreeSet::new(),
            shares: Shares::default(),
            next_promotion_at_ms: None,
        };
        let explained_job = explained_job.map(|id| (id, ClassKey::for_job(id, &state.jobs[id])));
        for (key, family_heads) in &classes.family_entries_by_lane {
            let queue = &state.queues[key.queue].settings;
            if !queue.starts_tasks {
                continue;
            }
            // Fair share applies if any queue with the same priority uses it.
            let uses_fair_share =
                fair_share_priorities.contains(&queue.priority) && !mutant!("usage_ignored");
            let explained_in_lane = explained_job.iter().filter(|(_, class)| class.lane == *key);
            let added_turns = explained_in_lane.map(|&(id, class)| {
                let position = class.lane_position(state.jobs[id].queue_position(id));
                (position, FamilyEntry { class, has_more_classes: false })
            });
            let mut later_families = family_heads.iter();
            let lane = Lane {
                key: *key,
                share_id: turn_order.shares.add_lane(state, key, now_ms),
                queue_priority: queue.priority,
                uses_fair_share,
                counts_toward_guarantees: queue.counts_toward_guarantees(),
                is_reclaim: false,
                next_family: later_families.next(),
                later_families,
                added_turns: added_turns.collect(),
            };
            if queue.enforces_guarantees() && lane.is_below_guarantee(&turn_order.shares) {
                let added_turns = BTreeMap::new();
                turn_order.add_lane(Lane { is_reclaim: true, added_turns, ..lane.clone() });
            }
            turn_order.add_lane(lane);
            turn_order.add_promoted_turns(key, family_heads, now_ms);
        }
        for (index, promise) in (0u32..).zip(state.sharing.promises()) {
            let class = ClassKey::for_job(promise.job, &state.jobs[promise.job]);
            if !mutant!("promise_loses_its_place") {
                let precedence = Precedence::of_promise(state, index, promise.tier);
                turn_order.extra_turns.insert(precedence, (class, None));
            }
        }
        turn_order
    }

    fn add_lane(&mut self, lane: Lane<'a>) {
        self.lanes.push(lane);
        self.add_to_ranking(self.lanes.len() - 1);
    }

    /// Implements aging: adds a promoted turn for the first job of each class in a lane, if that
    /// job has waited a whole aging period, all of it after its user's last promotion. The job that
    /// has waited longest goes first.
    fn add_promoted_turns(
        &mut self,
        lane: &LaneKey,
        family_heads: &BTreeMap<LanePosition, FamilyEntry>,
        now_ms: u64,
    ) {
        let period_ms = self.state.queues[lane.queue].settings.policy().effective_aging_ms();
        let Some(period_ms) = period_ms.filter(|_| !mutant!("never_promoted")) else { return };
        let last_promoted_at_ms = self.state.sharing.account(user_account(lane)).promoted_at_ms;
        let classes = self.classes;
        let due_at_ms = |position: QueuePosition| {
            position.waiting_since_ms.max(last_promoted_at_ms) + period_ms
        };
        let Some(first_due_at_ms) =
            family_heads.keys().map(|(_, position)| *position).min().map(due_at_ms)
        else {
            return;
        };
        if first_due_at_ms > now_ms {
            self.record_next_promotion(first_due_at_ms);
            return;
        }
        for FamilyEntry { class, .. } in family_heads.values() {
            for (&position, &duration) in
                classes.family(class).iter().flat_map(|family| &family.heads)
            {
                if due_at_ms(position) > now_ms {
                    self.record_next_promotion(due_at_ms(position));
                    break;
                }
                let class = ClassKey { duration, ..*class };
                self.push_extra_turn(position.job, class, Tier::Promoted, None);
            }
        }
    }

    fn record_next_promotion(&mut self, at_ms: u64) {
        self.next_promotion_at_ms = Some(at_ms.min(self.next_promotion_at_ms.unwrap_or(at_ms)));
    }

    fn push_extra_turn(
        &mut self,
        job_id: JobId,
        class: ClassKey,
        tier: Tier,
        new_remainder: Option<FamilyRemainder>,
    ) {
        let precedence = Precedence::in_tier(self.state, job_id, tier);
        let (_, remainder) = self.extra_turns.entry(precedence).or_insert((class, None));
        *remainder = remainder.or(new_remainder);
    }

    /// Queues the next class of the last turn's family. Returns `None` if there is no such class.
    fn continue_family(&mut self) -> Option<()> {
        let remainder = self.family_remainder.take()?;
        let Some(lane_index) = self.current_lane else {
            // Outside the lanes, only a deferred turn has a remainder, which stays deferred.
            return self
                .defer_family(remainder, Bound::Excluded(remainder.previous_class.duration));
        };
        let heads =
            self.classes.family(&remainder.previous_class)?.heads.range(remainder.after_job..);
        let (position, duration) = heads
            .map(|(position, duration)| (*position, *duration))
            .find(|head| remainder.includes(*head))?;
        let class = ClassKey { duration, ..remainder.previous_class };
        self.lanes[lane_index]
            .added_turns
            .insert(class.lane_position(position), FamilyEntry { class, has_more_classes: true });
        Some(())
    }

    /// Queues a deferred turn for the shortest remaining class of a family, starting at the bound
    /// `min_duration`. Returns `None` if there is no such class.
    fn defer_family(
        &mut self,
        remainder: FamilyRemainder,
        min_duration: Bound<JobDuration>,
    ) -> Option<()> {
        let (position, duration) = self
            .classes
            .family(&remainder.previous_class)?
            .heads_by_duration(min_duration)
            .find(|head| remainder.includes(*head))?;
        let class = ClassKey { duration, ..remainder.previous_class };
        self.push_extra_turn(
            position.job,
            class,
            Tier::Deferred(duration.occupancy_ms),
            Some(FamilyRemainder { previous_class: class, ..remainder }),
        );
        Some(())
    }

    /// Skips the classes of the last turn's family that have at least this duration.
    pub(crate) fn skip_family_classes_at_least_as_long(&mut self, duration: JobDuration) {
        self.family_remainder = self.family_remainder.map(|remainder| FamilyRemainder {
            skipped_from_duration: Some(duration),
            ..remainder
        });
    }

    fn add_to_ranking(&mut self, lane_index: usize) {
        let precedence = self.lanes[lane_index].precedence(&self.shares);
        self.ranking.extend(precedence.map(|precedence| Reverse((precedence, lane_index))));
    }

    /// Returns the next turn. The other jobs of its class get no turn unless the caller uses
    /// [`TurnOrder::continue_class`].
    pub(crate) fn next_turn(&mut self) -> Option<Turn> {
        self.continue_family();
        if let Some(lane_index) = self.current_lane.take() {
            self.add_to_ranking(lane_index);
        }
        loop {
            let first_ranked = self.ranking.peek().map(|Reverse((precedence, _))| *precedence);
            let extra_turn = self.extra_turns.first_entry();
            if let Some(extra_turn) =
                extra_turn.filter(|entry| first_ranked.is_none_or(|ranked| *entry.key() < ranked))
            {
                let (precedence, (class, remainder)) = extra_turn.remove_entry();
                self.family_remainder = remainder;
                match self.to_extra_turn(precedence, class) {
                    Some(turn) => return Some(turn),
                    None => continue,
                }
            }
            let mut first_entry = self.ranking.peek_mut()?;
            let Reverse((precedence, lane_index)) = *first_entry;
            let current_precedence = self.lanes[lane_index].precedence(&self.shares);
            if let Some(current) = current_precedence.filter(|current| *current != precedence) {
                *first_entry = Reverse((current, lane_index));
                continue;
            }
            PeekMut::pop(first_entry);
            if current_precedence.is_none() {
                continue;
            }
            self.current_lane = Some(lane_index);
            let lane = &mut self.lanes[lane_index];
            let Precedence { position, tier, .. } = precedence;
            let FamilyEntry { class, has_more_classes } = lane.pop()?;
            self.family_remainder = has_more_classes.then_some(FamilyRemainder {
                previous_class: class,
                after_job: position,
                skipped_from_duration: None,
            });
            let can_placement_change_order =
                (lane.uses_fair_share || tier == Tier::Guaranteed) && !self.ranking.is_empty();
            let is_for_one_gang = lane.is_reclaim || can_placement_change_order;
            return Some(Turn { position, class, tier, promise_index: None, is_for_one_gang });
        }
    }

    /// The turn for an entry of `extra_turns`; `None` if the entry is a promotion, and the job's
    /// owner has already had one in this round.
    fn to_extra_turn(&self, precedence: Precedence, class: ClassKey) -> Option<Turn> {
        let Precedence { stage, position, tier, standing, .. } = precedence;
        let is_for_one_gang = tier == Tier::Promoted;
        let turn = Turn { position, class, tier, promise_index: None, is_for_one_gang };
        match standing {
            Standing::Promised(index) => {
                let stored_tier = self.state.sharing.promises()[index as usize].tier;
                // `demote_promise` moves a turn to `Stage::Queues`, but leaves the stored tier.
                let promise_tier =
                    if stage == Stage::Queues { without_reclaim(stored_tier) } else { stored_tier };
                let promise_index = Some(index);
                Some(Turn {
                    tier: promise_tier.into(),
                    promise_index,
                    is_for_one_gang: true,
                    ..turn
                })
            }
            Standing::Unpromised if tier == Tier::Promoted && self.has_had_promotion(turn) => None,
            Standing::Unpromised => Some(turn),
        }
    }

    /// Queues a turn for the job of `turn`, in the lane or tier of the last turn. Does nothing
    /// after the turn of a promise or a promotion.
    pub(crate) fn enqueue_turn(&mut self, turn: Turn) {
        match self.current_lane {
            Some(lane_index) => {
                let head = FamilyEntry { class: turn.class, has_more_classes: false };
                self.lanes[lane_index]
                    .added_turns
                    .insert(turn.class.lane_position(turn.position), head);
            }
            // The turn of a promise or a promotion is not repeated, since the job's regular turn is
            // still to come.
            None if turn.precedes_regular_turn() => {}
            None => self.push_extra_turn(turn.job(), turn.class, turn.tier, None),
        }
    }

    /// Gives a promise a second turn, in [`Stage::Queues`], after its task has failed to reclaim
    /// its workspace's guarantee.
    pub(crate) fn demote_promise(&mut self, turn: Turn) {
        if let Some(index) = turn.promise_index {
            let precedence = Precedence::of_promise(self.state, index, PromiseTier::Guaranteed);
            self.extra_turns.insert(precedence, (turn.class, None));
        }
    }

    /// Gives the next job of the last turn's class a turn.
    pub(crate) fn continue_class(&mut self, turn: Turn) {
        if let Some(position) = self.classes.next_job(&turn.class, turn.position) {
            self.enqueue_turn(Turn { position, ..turn });
        }
    }

    /// Defers a turn and the rest of its family: they follow all other jobs of queues with the same
    /// priority, shortest job first.
    pub(crate) fn defer(&mut self, turn: Turn) {
        self.push_extra_turn(
            turn.job(),
            turn.class,
            Tier::Deferred(turn.class.duration.occupancy_ms),
            None,
        );
        if let Some(remainder) = self.family_remainder.take() {
            self.defer_family(remainder, Bound::Unbounded);
        }
    }

    /// Whether the owner of a turn's job has had this round's one promotion.
    pub(crate) fn has_had_promotion(&self, turn: Turn) -> bool {
        self.promoted_users.contains(&user_account(&turn.class.lane))
    }

    /// Records that the owner of a turn's job has had this round's one promotion.
    pub(crate) fn use_up_promotion(&mut self, turn: Turn) {
        self.promoted_users.insert(user_account(&turn.class.lane));
    }
}

fn user_account(lane: &LaneKey) -> AccountKey {
    (lane.workspace, Some(lane.owner))
}
