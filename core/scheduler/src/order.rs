//! The order of turns in a round, as defined by [`Precedence`].
//!
//! Each placement adds to the fair-share usage of its workspace and user, which can change the
//! order. So the next turn is chosen only after the previous one has finished.

use crate::job_classes::{ClassKey, Head, JobClasses, LaneKey, Length, Position};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, btree_map};
use std::ops::Bound;
use yard_common::Amounts;
use yard_common::id::JobId;
use yard_core::mutant;
use yard_core::sharing::{AccountKey, cost};
use yard_core::state::{Holding, HoldingKey, Payers, State};

/// Scales a workspace's usage before the integer division by its weight, to keep precision.
const USAGE_SCALE: u64 = 1_024;

/// Lower values are served first. The order of the fields is the order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Precedence {
    queue: Reverse<i32>,
    tier: Tier,
    priority: Reverse<i32>,
    /// The workspace's fair-share usage, divided by its weight.
    workspace_usage: u64,
    user_usage: u64,
    job: JobId,
}

/// The ranks among the jobs of queues with equal priority, highest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// Jobs that aging has promoted, for one task each.
    Promoted,
    /// Jobs of workspaces that use less than their guarantee.
    Guaranteed,
    Normal,
    /// Candidates for shortest-first backfill, with the milliseconds that they may occupy
    /// resources.
    Deferred(u64),
}

impl Precedence {
    /// The precedence by priorities and submission order alone, which repairs and spares follow.
    pub(crate) fn fixed(view: &State, job_id: JobId) -> Precedence {
        let job = &view.jobs[job_id];
        let queue_priority = Reverse(view.queues[job.queue].set.priority);
        let job_priority = Reverse(job.plan.priority);
        Precedence {
            queue: queue_priority,
            tier: Tier::Normal,
            priority: job_priority,
            workspace_usage: 0,
            user_usage: 0,
            job: job_id,
        }
    }
}

/// One job's turn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    pub(crate) job: JobId,
    pub(crate) class: ClassKey,
    pub(crate) tier: Tier,
    /// Whether a placement can change the order, so that the turn is for one gang only.
    pub(crate) is_single: bool,
}

/// The jobs of one lane (see [`LaneKey`]) that still get a turn.
struct Lane<'a> {
    key: LaneKey,
    is_fair: bool,
    /// The first family that has had no turn.
    head: Option<(&'a Position, &'a Head)>,
    /// The families after `next_family`.
    heads: btree_map::Iter<'a, Position, Head>,
    /// Further classes of families that have had a turn, and jobs that get another turn.
    rest: BTreeMap<Position, Head>,
}

impl Lane<'_> {
    fn first(&self) -> Option<(&Position, &Head)> {
        self.head
            .into_iter()
            .chain(self.rest.first_key_value())
            .min_by_key(|(position, _)| **position)
    }

    fn pop(&mut self) -> Option<Head> {
        let (&position, &family_head) = self.first()?;
        if self.head.is_some_and(|(next_position, _)| *next_position == position) {
            self.head = self.heads.next();
        }
        self.rest.remove(&position);
        Some(family_head)
    }
}

/// The classes of a family that have had no turn.
#[derive(Clone, Copy)]
struct Remainder {
    /// The class that precedes the remaining ones.
    class: ClassKey,
    /// The first jobs of the remaining classes all come after this job.
    after: JobId,
    /// Classes of this duration or longer get no turn.
    too_long: Option<Length>,
}

impl Remainder {
    fn includes(&self, (job_id, duration): (JobId, Length)) -> bool {
        job_id > self.after && self.too_long.is_none_or(|limit| !duration.is_at_least(limit))
    }
}

/// Yields the turns of the pending jobs of all queues that start tasks.
pub(crate) struct Order<'a> {
    view: &'a State,
    classes: &'a JobClasses,
    lanes: Vec<Lane<'a>>,
    /// Lane indexes by precedence. An entry may be outdated, but a lane's true precedence can only
    /// be later.
    ranking: BinaryHeap<Reverse<(Precedence, usize)>>,
    /// The index of the last turn's lane, which is not in the ranking; `None` after a promoted or
    /// deferred turn.
    current: Option<usize>,
    /// The turns of promoted and deferred jobs, which are outside the lanes.
    others: BTreeMap<Precedence, (ClassKey, Option<Remainder>)>,
    /// The remaining classes of the last turn's family.
    remainder: Option<Remainder>,
    /// The users whose promotion is used up.
    promoted: BTreeSet<AccountKey>,
    /// The fair-share usage of workspaces and users, including this round's placements.
    usage: BTreeMap<AccountKey, u64>,
    /// The usage of workspaces that have a guarantee, including this round's placements.
    guaranteed: BTreeMap<HoldingKey, Holding>,
    /// When aging next promotes a job, in `cluster_ms`.
    pub(crate) next_promotion_ms: Option<u64>,
}

impl<'a> Order<'a> {
    /// `explained_job` gets a turn even if the rest of its class is skipped.
    pub(crate) fn new(
        classes: &'a JobClasses,
        view: &'a State,
        now_ms: u64,
        explained_job: Option<JobId>,
    ) -> Order<'a> {
        let fair_share_queues =
            view.queues.iter().filter(|(_, queue)| queue.set.policy().fair_share);
        let fair_share_priorities: BTreeSet<i32> =
            fair_share_queues.map(|(_, queue)| queue.set.priority).collect();
        let guaranteed_keys =
            view.sharing.entitlements.iter().map(|(id, _)| HoldingKey::Workspace(*id));
        let mut order = Order {
            view,
            classes,
            lanes: Vec::new(),
            ranking: BinaryHeap::new(),
            current: None,
            others: BTreeMap::new(),
            remainder: None,
            promoted: BTreeSet::new(),
            usage: BTreeMap::new(),
            guaranteed: guaranteed_keys.map(|key| (key, view.holdings.get(key))).collect(),
            next_promotion_ms: None,
        };
        let explained_job = explained_job.map(|id| (id, ClassKey::of(id, &view.jobs[id])));
        for (key, heads) in &classes.lanes {
            let queue = &view.queues[key.queue].set;
            if !queue.starts {
                continue;
            }
            let uses_fair_share =
                fair_share_priorities.contains(&queue.priority) && !mutant!("usage_ignored");
            for account in accounts(key).into_iter().filter(|_| uses_fair_share) {
                order.usage.entry(account).or_insert_with(|| view.sharing.usage(account, now_ms));
            }
            let explained_in_lane = explained_job.iter().filter(|(_, class)| class.lane == *key);
            let requeued = explained_in_lane
                .map(|&(id, class)| (class.position(id), Head { class, has_more: false }));
            let requeued = requeued.collect();
            let mut later_families = heads.iter();
            let next_family = later_families.next();
            order.lanes.push(Lane {
                key: *key,
                is_fair: uses_fair_share,
                head: next_family,
                heads: later_families,
                rest: requeued,
            });
            order.rank(order.lanes.len() - 1);
            order.promote(key, heads, now_ms);
        }
        order
    }

    /// Aging: queues a promoted turn for each class head of a lane that has waited a whole period
    /// since its submission and its user's last promotion. The oldest of them goes first.
    fn promote(&mut self, lane: &LaneKey, heads: &BTreeMap<Position, Head>, now_ms: u64) {
        let period_ms = self.view.queues[lane.queue].set.policy().promotes_after_ms();
        let Some(period_ms) = period_ms.filter(|_| !mutant!("never_promoted")) else { return };
        let last_promoted_at_ms = self.view.sharing.account(user_account(lane)).promoted_ms;
        let view = self.view;
        let classes = self.classes;
        let due_at_ms = |job_id: JobId| {
            view.jobs[job_id].submitted.cluster_ms.max(last_promoted_at_ms) + period_ms
        };
        // Job ids rise with the time of submission.
        let Some(first_due_at_ms) = heads.keys().map(|(_, job_id)| *job_id).min().map(due_at_ms)
        else {
            return;
        };
        if first_due_at_ms > now_ms {
            return self.wake_at(first_due_at_ms);
        }
        for Head { class, .. } in heads.values() {
            for (&job_id, &duration) in
                classes.family(class).iter().flat_map(|family| &family.heads)
            {
                if due_at_ms(job_id) > now_ms {
                    self.wake_at(due_at_ms(job_id));
                    break;
                }
                self.push_other(
                    job_id,
                    ClassKey { length: duration, ..*class },
                    Tier::Promoted,
                    None,
                );
            }
        }
    }

    fn wake_at(&mut self, at_ms: u64) {
        self.next_promotion_ms = Some(at_ms.min(self.next_promotion_ms.unwrap_or(at_ms)));
    }

    fn push_other(
        &mut self,
        job_id: JobId,
        class: ClassKey,
        tier: Tier,
        new_remainder: Option<Remainder>,
    ) {
        let precedence =
            Precedence { tier, priority: Reverse(0), ..Precedence::fixed(self.view, job_id) };
        let (_, remainder) = self.others.entry(precedence).or_insert((class, None));
        *remainder = remainder.or(new_remainder);
    }

    /// Queues the next class of the last turn's family. Returns `None` if there is no such class.
    fn continue_family(&mut self) -> Option<()> {
        let remainder = self.remainder.take()?;
        let Some(lane_index) = self.current else {
            return self.defer_family(remainder, Bound::Excluded(remainder.class.length));
        };
        let heads = self.classes.family(&remainder.class)?.heads.range(remainder.after..);
        let (job_id, duration) = heads
            .map(|(job_id, duration)| (*job_id, *duration))
            .find(|head| remainder.includes(*head))?;
        let class = ClassKey { length: duration, ..remainder.class };
        self.lanes[lane_index].rest.insert(class.position(job_id), Head { class, has_more: true });
        Some(())
    }

    /// Queues a deferred turn for the shortest remaining class of a family, from the duration
    /// `from` on. Returns `None` if there is no such class.
    fn defer_family(&mut self, remainder: Remainder, from: Bound<Length>) -> Option<()> {
        let (job_id, duration) = self
            .classes
            .family(&remainder.class)?
            .by_length(from)
            .find(|head| remainder.includes(*head))?;
        let class = ClassKey { length: duration, ..remainder.class };
        self.push_other(
            job_id,
            class,
            Tier::Deferred(duration.span_ms),
            Some(Remainder { class, ..remainder }),
        );
        Some(())
    }

    /// Skips the classes of the last turn's family that have at least this duration.
    pub(crate) fn skip_from(&mut self, duration: Length) {
        self.remainder =
            self.remainder.map(|remainder| Remainder { too_long: Some(duration), ..remainder });
    }

    /// The current precedence of a lane's first job; `None` if the lane is empty.
    fn precedence(&self, lane_index: usize) -> Option<Precedence> {
        let (&(priority, job_id), _) = self.lanes[lane_index].first()?;
        let Lane { key, is_fair: uses_fair_share, .. } = self.lanes[lane_index];
        let entitlement = self.view.sharing.entitlement(key.workspace);
        let amounts = Amounts { cpu_milli: 1, ..Amounts::ZERO };
        let smallest_usage = Holding { amounts, gpu_parts: 1, ..Holding::default() };
        let usage = self.guaranteed.get(&HoldingKey::Workspace(key.workspace));
        let is_guaranteed = usage
            .is_some_and(|usage| entitlement.covers(&usage.plus(&smallest_usage), key.uses_gpus));
        let [workspace_usage, user_usage] =
            accounts(&key).map(|account| if uses_fair_share { self.usage[&account] } else { 0 });
        Some(Precedence {
            queue: Reverse(self.view.queues[key.queue].set.priority),
            tier: if is_guaranteed { Tier::Guaranteed } else { Tier::Normal },
            priority: if mutant!("priority_ignored") { Reverse(0) } else { priority },
            workspace_usage: workspace_usage.saturating_mul(USAGE_SCALE)
                / u64::from(entitlement.weight),
            user_usage,
            job: job_id,
        })
    }

    fn rank(&mut self, lane_index: usize) {
        let precedence = self.precedence(lane_index);
        self.ranking.extend(precedence.map(|precedence| Reverse((precedence, lane_index))));
    }

    /// Returns the next turn. The other jobs of its class get no turn unless the caller uses
    /// [`TurnOrder::continue_class`].
    pub(crate) fn pop(&mut self) -> Option<Turn> {
        self.continue_family();
        if let Some(lane_index) = self.current.take() {
            self.rank(lane_index);
        }
        loop {
            let first_ranked = self.ranking.peek().map(|Reverse((precedence, _))| *precedence);
            let extra_turn = self.others.first_entry();
            if let Some(extra_turn) =
                extra_turn.filter(|entry| first_ranked.is_none_or(|ranked| *entry.key() < ranked))
            {
                let (Precedence { job, tier, .. }, (class, remainder)) = extra_turn.remove_entry();
                self.remainder = remainder;
                let is_for_one_gang = tier == Tier::Promoted;
                if is_for_one_gang && self.promoted.contains(&user_account(&class.lane)) {
                    continue;
                }
                return Some(Turn { job, class, tier, is_single: is_for_one_gang });
            }
            let Reverse((precedence, lane_index)) = self.ranking.pop()?;
            if let Some(updated) =
                self.precedence(lane_index).filter(|current| *current != precedence)
            {
                self.ranking.push(Reverse((updated, lane_index)));
                continue;
            }
            self.current = Some(lane_index);
            let lane = &mut self.lanes[lane_index];
            let Precedence { job, tier, .. } = precedence;
            let Head { class, has_more: has_more_classes } = lane.pop()?;
            self.remainder =
                has_more_classes.then_some(Remainder { class, after: job, too_long: None });
            let is_for_one_gang =
                (lane.is_fair || tier == Tier::Guaranteed) && !self.ranking.is_empty();
            return Some(Turn { job, class, tier, is_single: is_for_one_gang });
        }
    }

    /// Gives the job of the last turn another one.
    pub(crate) fn repeat(&mut self, turn: Turn) {
        match (self.current, turn.tier) {
            (Some(lane_index), _) => {
                let head = Head { class: turn.class, has_more: false };
                self.lanes[lane_index].rest.insert(turn.class.position(turn.job), head);
            }
            // The promoted job still has its regular turn ahead.
            (None, Tier::Promoted) => {}
            (None, tier) => self.push_other(turn.job, turn.class, tier, None),
        }
    }

    /// Gives the next job of the last turn's class a turn.
    pub(crate) fn put_back(&mut self, turn: Turn) {
        if let Some(job) = self.classes.next(&turn.class, turn.job) {
            self.repeat(Turn { job, ..turn });
        }
    }

    /// Moves a turn and the rest of its family behind all other jobs of queues with the same
    /// priority, shortest first.
    pub(crate) fn defer(&mut self, turn: Turn) {
        self.push_other(turn.job, turn.class, Tier::Deferred(turn.class.length.span_ms), None);
        if let Some(remainder) = self.remainder.take() {
            self.defer_family(remainder, Bound::Unbounded);
        }
    }

    /// Uses up the promotion of a turn's owner for this round.
    pub(crate) fn end_promotion(&mut self, turn: Turn) {
        self.promoted.insert(user_account(&turn.class.lane));
    }

    /// Adds a placement's usage to the accounts of its workspace and its user.
    pub(crate) fn charge(&mut self, subjects: &Payers, usage: &Holding) {
        for account in [(subjects.workspace, None), (subjects.workspace, Some(subjects.owner))] {
            self.usage.entry(account).and_modify(|sum| *sum = sum.saturating_add(cost(usage)));
        }
        let workspace_usage = self.guaranteed.entry(HoldingKey::Workspace(subjects.workspace));
        workspace_usage.and_modify(|sum| *sum = sum.plus(usage));
    }
}

/// The fair-share accounts of a lane's workspace and of its user.
fn accounts(lane: &LaneKey) -> [AccountKey; 2] {
    [(lane.workspace, None), user_account(lane)]
}

fn user_account(lane: &LaneKey) -> AccountKey {
    (lane.workspace, Some(lane.owner))
}
