//! The order of turns in a round, as defined by [`Precedence`].
//!
//! Each placement adds to its accounts, so the next turn is chosen only after the previous one.

use crate::job_classes::{ClassKey, Head, JobClasses, LaneKey, Length, Position};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, btree_map};
use std::ops::Bound;
use yard_common::Amounts;
use yard_common::id::JobId;
use yard_core::mutant;
use yard_core::sharing::{AccountKey, cost};
use yard_core::state::{Holding, HoldingKey, Payers, State};

/// Lower values are served first. The order of the fields is the order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Precedence {
    queue: Reverse<i32>,
    tier: Tier,
    priority: Reverse<i32>,
    workspace_usage: u64,
    user_usage: u64,
    job: JobId,
}

/// The groups within queues of one priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// Jobs that aging has promoted, for one task each.
    Promoted,
    /// Jobs of workspaces that use less than their guarantee.
    Guaranteed,
    Normal,
    /// Candidates for shortest-first backfill, with their span.
    Deferred(u64),
}

impl Precedence {
    /// The order by priorities and submission alone, which repairs and spares follow.
    pub(crate) fn fixed(view: &State, id: JobId) -> Precedence {
        let job = &view.jobs[id];
        let queue = Reverse(view.queues[job.queue].set.priority);
        let priority = Reverse(job.plan.priority);
        Precedence {
            queue,
            tier: Tier::Normal,
            priority,
            workspace_usage: 0,
            user_usage: 0,
            job: id,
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

struct Lane<'a> {
    key: LaneKey,
    is_fair: bool,
    /// The families that have had no turn: the first, and the others.
    head: Option<(&'a Position, &'a Head)>,
    heads: btree_map::Iter<'a, Position, Head>,
    /// Further classes of the other families, and jobs of classes that were put back.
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
        let (&position, &first) = self.first()?;
        if self.head.is_some_and(|(head, _)| *head == position) {
            self.head = self.heads.next();
        }
        self.rest.remove(&position);
        Some(first)
    }
}

/// The classes of a family that have had no turn.
#[derive(Clone, Copy)]
struct Remainder {
    /// The class that precedes the remaining ones.
    class: ClassKey,
    /// The first jobs of the remaining classes all come after this job.
    after: JobId,
    /// Classes of this length or more get no turn.
    too_long: Option<Length>,
}

impl Remainder {
    fn includes(&self, (job, length): (JobId, Length)) -> bool {
        job > self.after && self.too_long.is_none_or(|limit| !length.is_at_least(limit))
    }
}

/// Yields the turns of all queues that start tasks.
pub(crate) struct Order<'a> {
    view: &'a State,
    classes: &'a JobClasses,
    lanes: Vec<Lane<'a>>,
    /// Lanes by a precedence that may be outdated. It can only have become later.
    ranking: BinaryHeap<Reverse<(Precedence, usize)>>,
    /// The lane of the last turn, which is not in the ranking.
    current: Option<usize>,
    /// Promoted and deferred jobs.
    others: BTreeMap<Precedence, (ClassKey, Option<Remainder>)>,
    /// The remaining classes of the last turn's family.
    remainder: Option<Remainder>,
    /// The users whose promotion is used up.
    promoted: BTreeSet<AccountKey>,
    usage: BTreeMap<AccountKey, u64>,
    /// The usage of workspaces that have a guarantee, including this round's placements.
    guaranteed: BTreeMap<HoldingKey, Holding>,
    /// When aging next promotes a job, in `cluster_ms`.
    pub(crate) next_promotion_ms: Option<u64>,
}

impl<'a> Order<'a> {
    /// `watched`: a job that gets a turn even if its class leaves the round.
    pub(crate) fn new(
        classes: &'a JobClasses,
        view: &'a State,
        now_ms: u64,
        watched: Option<JobId>,
    ) -> Order<'a> {
        let queues = view.queues.iter().filter(|(_, queue)| queue.set.policy().fair_share);
        let fair: BTreeSet<i32> = queues.map(|(_, queue)| queue.set.priority).collect();
        let keys = view.sharing.entitlements.iter().map(|(id, _)| HoldingKey::Workspace(*id));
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
            guaranteed: keys.map(|key| (key, view.holdings.get(key))).collect(),
            next_promotion_ms: None,
        };
        let watched = watched.map(|id| (id, ClassKey::of(id, &view.jobs[id])));
        for (key, heads) in &classes.lanes {
            let queue = &view.queues[key.queue].set;
            if !queue.starts {
                continue;
            }
            let is_fair = fair.contains(&queue.priority) && !mutant!("usage_ignored");
            for account in accounts(key).into_iter().filter(|_| is_fair) {
                order.usage.entry(account).or_insert_with(|| view.sharing.usage(account, now_ms));
            }
            let own = watched.iter().filter(|(_, class)| class.lane == *key);
            let rest =
                own.map(|&(id, class)| (class.position(id), Head { class, has_more: false }));
            let rest = rest.collect();
            let mut later = heads.iter();
            order.lanes.push(Lane { key: *key, is_fair, head: later.next(), heads: later, rest });
            order.rank(order.lanes.len() - 1);
            order.promote(key, heads, now_ms);
        }
        order
    }

    /// Aging: once in each period, a user's oldest job that has waited so long goes first.
    fn promote(&mut self, lane: &LaneKey, heads: &BTreeMap<Position, Head>, now_ms: u64) {
        let period_ms = self.view.queues[lane.queue].set.policy().promotes_after_ms();
        let Some(period_ms) = period_ms.filter(|_| !mutant!("never_promoted")) else { return };
        let last_ms = self.view.sharing.account(accounts(lane)[1]).promoted_ms;
        let view = self.view;
        let classes = self.classes;
        let due_ms = |job: JobId| view.jobs[job].submitted.cluster_ms.max(last_ms) + period_ms;
        // Job ids rise with the time of submission.
        let Some(first_ms) = heads.keys().map(|(_, job)| *job).min().map(due_ms) else { return };
        if first_ms > now_ms {
            return self.wake_at(first_ms);
        }
        for Head { class, .. } in heads.values() {
            for (&job, &length) in classes.family(class).iter().flat_map(|family| &family.heads) {
                if due_ms(job) > now_ms {
                    self.wake_at(due_ms(job));
                    break;
                }
                self.push_other(job, ClassKey { length, ..*class }, Tier::Promoted, None);
            }
        }
    }

    fn wake_at(&mut self, at_ms: u64) {
        self.next_promotion_ms = Some(at_ms.min(self.next_promotion_ms.unwrap_or(at_ms)));
    }

    fn push_other(
        &mut self,
        job: JobId,
        class: ClassKey,
        tier: Tier,
        new_remainder: Option<Remainder>,
    ) {
        let precedence =
            Precedence { tier, priority: Reverse(0), ..Precedence::fixed(self.view, job) };
        let (_, remainder) = self.others.entry(precedence).or_insert((class, None));
        *remainder = remainder.or(new_remainder);
    }

    /// Queues the next class of the last turn's family.
    fn continue_family(&mut self) -> Option<()> {
        let remainder = self.remainder.take()?;
        let Some(lane) = self.current else {
            return self.defer_family(remainder, Bound::Excluded(remainder.class.length));
        };
        let heads = self.classes.family(&remainder.class)?.heads.range(remainder.after..);
        let (job, length) =
            heads.map(|(job, length)| (*job, *length)).find(|head| remainder.includes(*head))?;
        let class = ClassKey { length, ..remainder.class };
        self.lanes[lane].rest.insert(class.position(job), Head { class, has_more: true });
        Some(())
    }

    fn defer_family(&mut self, remainder: Remainder, from: Bound<Length>) -> Option<()> {
        let (job, length) = self
            .classes
            .family(&remainder.class)?
            .by_length(from)
            .find(|head| remainder.includes(*head))?;
        let class = ClassKey { length, ..remainder.class };
        self.push_other(
            job,
            class,
            Tier::Deferred(length.span_ms),
            Some(Remainder { class, ..remainder }),
        );
        Some(())
    }

    /// Skips the classes of the last turn's family that have at least this length.
    pub(crate) fn skip_from(&mut self, length: Length) {
        self.remainder =
            self.remainder.map(|remainder| Remainder { too_long: Some(length), ..remainder });
    }

    fn precedence(&self, lane: usize) -> Option<Precedence> {
        let (&(priority, job), _) = self.lanes[lane].first()?;
        let Lane { key, is_fair, .. } = self.lanes[lane];
        let entitlement = self.view.sharing.entitlement(key.workspace);
        let amounts = Amounts { cpu_milli: 1, ..Amounts::ZERO };
        let least = Holding { amounts, gpu_parts: 1, ..Holding::default() };
        let running = self.guaranteed.get(&HoldingKey::Workspace(key.workspace));
        let is_guaranteed =
            running.is_some_and(|running| entitlement.covers(&running.plus(&least), key.uses_gpus));
        let [workspace, user] =
            accounts(&key).map(|account| if is_fair { self.usage[&account] } else { 0 });
        Some(Precedence {
            queue: Reverse(self.view.queues[key.queue].set.priority),
            tier: if is_guaranteed { Tier::Guaranteed } else { Tier::Normal },
            priority: if mutant!("priority_ignored") { Reverse(0) } else { priority },
            workspace_usage: workspace.saturating_mul(1_024) / u64::from(entitlement.weight),
            user_usage: user,
            job,
        })
    }

    fn rank(&mut self, lane: usize) {
        let precedence = self.precedence(lane);
        self.ranking.extend(precedence.map(|precedence| Reverse((precedence, lane))));
    }

    /// The next turn. Its class leaves the round unless it is put back.
    pub(crate) fn pop(&mut self) -> Option<Turn> {
        self.continue_family();
        if let Some(lane) = self.current.take() {
            self.rank(lane);
        }
        loop {
            let first = self.ranking.peek().map(|Reverse((precedence, _))| *precedence);
            let other = self.others.first_entry();
            if let Some(other) =
                other.filter(|entry| first.is_none_or(|first| *entry.key() < first))
            {
                let (Precedence { job, tier, .. }, (class, remainder)) = other.remove_entry();
                self.remainder = remainder;
                let is_single = tier == Tier::Promoted;
                if is_single && self.promoted.contains(&accounts(&class.lane)[1]) {
                    continue;
                }
                return Some(Turn { job, class, tier, is_single });
            }
            let Reverse((precedence, lane_index)) = self.ranking.pop()?;
            if let Some(later) = self.precedence(lane_index).filter(|now| *now != precedence) {
                self.ranking.push(Reverse((later, lane_index)));
                continue;
            }
            self.current = Some(lane_index);
            let lane = &mut self.lanes[lane_index];
            let Precedence { job, tier, .. } = precedence;
            let Head { class, has_more } = lane.pop()?;
            self.remainder = has_more.then_some(Remainder { class, after: job, too_long: None });
            let is_single = (lane.is_fair || tier == Tier::Guaranteed) && !self.ranking.is_empty();
            return Some(Turn { job, class, tier, is_single });
        }
    }

    /// Gives the job of the last turn another one.
    pub(crate) fn repeat(&mut self, turn: Turn) {
        match (self.current, turn.tier) {
            (Some(lane_index), _) => {
                let head = Head { class: turn.class, has_more: false };
                self.lanes[lane_index].rest.insert(turn.class.position(turn.job), head);
            }
            // Its regular turn is still to come.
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

    /// Moves the rest of a family behind all others of its queue's priority, shortest first.
    pub(crate) fn defer(&mut self, turn: Turn) {
        self.push_other(turn.job, turn.class, Tier::Deferred(turn.class.length.span_ms), None);
        if let Some(remainder) = self.remainder.take() {
            self.defer_family(remainder, Bound::Unbounded);
        }
    }

    /// Uses up the promotion of a turn's owner for this round.
    pub(crate) fn end_promotion(&mut self, turn: Turn) {
        self.promoted.insert(accounts(&turn.class.lane)[1]);
    }

    /// Adds a placement to its accounts.
    pub(crate) fn charge(&mut self, payers: &Payers, placed: &Holding) {
        for account in [(payers.workspace, None), (payers.workspace, Some(payers.owner))] {
            self.usage.entry(account).and_modify(|sum| *sum = sum.saturating_add(cost(placed)));
        }
        let workspace = self.guaranteed.entry(HoldingKey::Workspace(payers.workspace));
        workspace.and_modify(|sum| *sum = sum.plus(placed));
    }
}

fn accounts(lane: &LaneKey) -> [AccountKey; 2] {
    [(lane.workspace, None), (lane.workspace, Some(lane.owner))]
}
