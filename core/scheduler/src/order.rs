//! The order of a round. [`Precedence`] defines it.
//!
//! Each placement adds to its accounts, so the next turn is chosen only after the previous one.

use crate::job_classes::{ClassKey, JobClasses, LaneKey, Position};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, btree_map};
use yard_common::Amounts;
use yard_common::id::JobId;
use yard_core::mutant;
use yard_core::sharing::{AccountKey, cost};
use yard_core::state::{Holding, HoldingKey, Payers, State};

/// Lower goes first. The order of the fields is the order of precedence.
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
    /// The classes that have had no turn.
    heads: btree_map::Iter<'a, Position, ClassKey>,
    /// Jobs of classes that were put back.
    rest: BTreeMap<Position, ClassKey>,
}

impl Lane<'_> {
    fn first(&self) -> Option<(Position, ClassKey)> {
        let both = self.heads.clone().take(1).chain(self.rest.first_key_value());
        both.min_by_key(|(position, _)| **position).map(|(position, class)| (*position, *class))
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
    others: BTreeMap<Precedence, ClassKey>,
    /// The users whose promotion is used up.
    promoted: BTreeSet<AccountKey>,
    usage: BTreeMap<AccountKey, u64>,
    /// What workspaces with a guarantee run, including this round's placements.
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
            let rest = own.map(|(id, class)| (class.position(*id), *class)).collect();
            order.lanes.push(Lane { key: *key, is_fair, heads: heads.iter(), rest });
            order.rank(order.lanes.len() - 1);
            order.promote(key, heads, now_ms);
        }
        order
    }

    /// Aging: once in each period, a user's oldest job that has waited so long goes first.
    fn promote(&mut self, lane: &LaneKey, heads: &BTreeMap<Position, ClassKey>, now_ms: u64) {
        let period_ms = self.view.queues[lane.queue].set.policy().promotes_after_ms();
        let Some(period_ms) = period_ms.filter(|_| !mutant!("never_promoted")) else { return };
        let last_ms = self.view.sharing.account(accounts(lane)[1]).promoted_ms;
        for ((_, job), class) in heads {
            let due_ms = self.view.jobs[*job].submitted.cluster_ms.max(last_ms) + period_ms;
            if due_ms <= now_ms {
                self.push_other(*job, *class, Tier::Promoted);
            } else {
                self.next_promotion_ms = Some(due_ms.min(self.next_promotion_ms.unwrap_or(due_ms)));
            }
        }
    }

    fn push_other(&mut self, job: JobId, class: ClassKey, tier: Tier) {
        let precedence =
            Precedence { tier, priority: Reverse(0), ..Precedence::fixed(self.view, job) };
        self.others.insert(precedence, class);
    }

    fn precedence(&self, lane: usize) -> Option<Precedence> {
        let ((priority, job), _) = self.lanes[lane].first()?;
        let Lane { key, is_fair, .. } = self.lanes[lane];
        let entitlement = self.view.sharing.entitlement(key.workspace);
        let amounts = Amounts { cpu_milli: 1, ..Amounts::ZERO };
        let least = Holding { amounts, gpu_parts: 1, ..Holding::default() };
        let running = self.guaranteed.get(&HoldingKey::Workspace(key.workspace));
        let is_guaranteed =
            running.is_some_and(|it| entitlement.covers(&it.plus(&least), key.uses_gpus));
        let [workspace, user] = accounts(&key).map(|it| if is_fair { self.usage[&it] } else { 0 });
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
        if let Some(lane) = self.current.take() {
            self.rank(lane);
        }
        loop {
            let first = self.ranking.peek().map(|Reverse((precedence, _))| *precedence);
            let other = self.others.first_entry();
            if let Some(other) = other.filter(|it| first.is_none_or(|first| *it.key() < first)) {
                let (Precedence { job, tier, .. }, class) = other.remove_entry();
                let is_single = tier == Tier::Promoted;
                if is_single && self.promoted.contains(&accounts(&class.lane)[1]) {
                    continue;
                }
                return Some(Turn { job, class, tier, is_single });
            }
            let Reverse((precedence, at)) = self.ranking.pop()?;
            if let Some(later) = self.precedence(at).filter(|now| *now != precedence) {
                self.ranking.push(Reverse((later, at)));
                continue;
            }
            self.current = Some(at);
            let (lane, Precedence { job, tier, .. }) = (&mut self.lanes[at], precedence);
            let (position, class) = lane.first()?;
            if lane.heads.clone().next().is_some_and(|(head, _)| *head == position) {
                lane.heads.next();
            }
            lane.rest.remove(&position);
            let is_single = (lane.is_fair || tier == Tier::Guaranteed) && !self.ranking.is_empty();
            return Some(Turn { job, class, tier, is_single });
        }
    }

    /// Gives the job of the last turn another one.
    pub(crate) fn repeat(&mut self, turn: Turn) {
        match (self.current, turn.tier) {
            (Some(at), _) => {
                _ = self.lanes[at].rest.insert(turn.class.position(turn.job), turn.class)
            }
            // Its regular turn is still to come.
            (None, Tier::Promoted) => {}
            (None, tier) => self.push_other(turn.job, turn.class, tier),
        }
    }

    /// Gives the next job of the last turn's class a turn.
    pub(crate) fn put_back(&mut self, turn: Turn) {
        if let Some(job) = self.classes.next(&turn.class, turn.job) {
            self.repeat(Turn { job, ..turn });
        }
    }

    /// Moves a class behind all others of its queue's priority, shortest first.
    pub(crate) fn defer(&mut self, turn: Turn) {
        self.push_other(turn.job, turn.class, Tier::Deferred(turn.class.span_ms));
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
