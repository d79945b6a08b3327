//! A scheduling round: preempting jobs, repairs, and then every pending job get their turns.

use crate::cache::Cache;
use crate::job_classes::{ClassKey, Length};
use crate::ledger::Ledger;
use crate::order::{Order, Tier, Turn};
use crate::placement_request::{PlacementRequest, PoolOptions};
use crate::preemption::Evictions;
use crate::repair::Shortage;
use crate::select::Gang;
use crate::turn::TurnEnd;
use crate::{Budget, Claims, Cursor, Planned, Policy};
use std::cell::Cell;
use std::collections::BTreeMap;
use yard_common::id::{JobId, NodeId, PoolId, QueueId, ShapeId, TaskId, WorkspaceId};
use yard_common::limits::PLAN_PLACEMENTS_MAX;
use yard_core::command::{MoreNodes, Placement, Plan};
use yard_core::fit::Demand;
use yard_core::provision::BudgetScope;
use yard_core::sharing::{Backfill, PolicyDecisions};
use yard_core::state::{Excess, Holding, HoldingKey, Holdings, State};

/// Why a job's remaining queued tasks wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The array has reached its limit of concurrent tasks.
    Throttle,
    /// The task would exceed a quota in every pool.
    Limit(Excess),
    /// The remainder of a quota is claimed by this job ahead.
    Kept(JobId),
    /// The task does not fit now. Later jobs of its class still get their turns.
    NoRoom,
    /// The task does not fit now, and no further task of its class gets a hold.
    Behind,
    /// The task would not fit even if all other jobs finished.
    NoNodes,
}

/// A round's decisions for one job so far.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) placed: Vec<PlacedGang>,
    /// The number of tasks that have a hold.
    pub(crate) held: u32,
    /// How many more tasks would have fit if the round had not been cut short.
    pub(crate) unreached: u32,
    /// The index of the alternative task shape that the job switches to.
    pub(crate) alternative: Option<u8>,
}

pub(crate) struct PlacedGang {
    /// The placement's index in the plan.
    pub(crate) position: usize,
    pub(crate) may_chain: bool,
}

/// Jobs with the same key and time limit may use the same nodes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EligibilityKey {
    shape: ShapeId,
    /// See [`ClassKey::alternatives_key`].
    variant: u64,
    queue: QueueId,
    /// The workspace, if it has a reservation or a budget.
    workspace: Option<WorkspaceId>,
    preemptible: Option<bool>,
    /// The nodes that lack a path which the jobs need.
    lacking: Vec<NodeId>,
}

/// The state of a round.
pub(crate) struct Round<'a> {
    pub(crate) view: &'a State,
    pub(crate) now_ms: u64,
    pub(crate) policy: &'a Policy,
    pub(crate) cache: &'a Cache,
    pub(crate) ledger: Ledger<'a>,
    pub(crate) order: Order<'a>,
    /// Quota in use, plus quota claimed for waiting jobs. Placements are checked against this.
    pub(crate) quota_used_or_claimed: Holdings,
    /// Quota in use, including this round's placements.
    pub(crate) quota_used: Holdings,
    /// Quota that would be in use if every task with a hold had started.
    pub(crate) quota_projected: Holdings,
    /// The job that has claimed each quota.
    pub(crate) quota_claims: BTreeMap<HoldingKey, JobId>,
    pub(crate) placements: Vec<Placement>,
    pub(crate) more_nodes: Vec<MoreNodes>,
    pub(crate) progress: BTreeMap<JobId, Progress>,
    pub(crate) evictions: Evictions,
    /// Repairs that were placed.
    pub(crate) placed_repairs: Vec<TaskId>,
    /// Repairs that wait.
    pub(crate) shortages: BTreeMap<TaskId, Shortage>,
    /// The number of waiting tasks that have a hold, by pool and GPU model.
    pub(crate) depths: BTreeMap<(PoolId, Option<String>), u32>,
    /// The number of waiting tasks that have a hold, by queue.
    pub(crate) queue_holds: BTreeMap<QueueId, u32>,
    /// In a dry run, the job that is being explained. The round ends after its turn.
    watched: Option<JobId>,
    /// The jobs that start because aging promoted them.
    promoted: Vec<JobId>,
    budget_left: Cell<u64>,
    /// The classes whose turn changed nothing.
    passed: Vec<ClassKey>,
    /// The duration of a job that neither fit nor got a hold. Longer jobs with the same key cannot
    /// get either.
    blocked: BTreeMap<EligibilityKey, Length>,
}

impl<'a> Round<'a> {
    /// A round over the view that the cache was refreshed for.
    pub(crate) fn new(
        cache: &'a Cache,
        view: &'a State,
        now_ms: u64,
        inputs: &'a Policy,
        budget: Budget,
        explained_job: Option<JobId>,
    ) -> Round<'a> {
        Round {
            view,
            now_ms,
            policy: inputs,
            cache,
            ledger: Ledger::new(cache, view, now_ms),
            order: Order::new(&cache.job_classes, view, now_ms, explained_job),
            quota_used_or_claimed: view.holdings.clone(),
            quota_used: view.holdings.clone(),
            quota_projected: view.holdings.clone(),
            quota_claims: BTreeMap::new(),
            placements: Vec::new(),
            more_nodes: Vec::new(),
            progress: BTreeMap::new(),
            evictions: Evictions::default(),
            placed_repairs: Vec::new(),
            shortages: BTreeMap::new(),
            depths: BTreeMap::new(),
            queue_holds: BTreeMap::new(),
            watched: explained_job,
            promoted: Vec::new(),
            budget_left: Cell::new(budget.0),
            passed: Vec::new(),
            blocked: BTreeMap::new(),
        }
    }

    /// Gives every pending job its turn. Returns how the explained job's turn ended, or else `Done`
    /// if all jobs were considered and `Yielded` if the round was cut short.
    pub(crate) fn run_queues(&mut self) -> TurnEnd {
        let may_preempt = !self.cache.victims.is_empty();
        while let Some(turn) = self.order.pop() {
            if self.must_stop() {
                return TurnEnd::Yielded;
            }
            if self.watched.is_none() && !may_preempt && self.ledger.is_exhausted() {
                break;
            }
            if turn.tier == Tier::Promoted {
                self.take_promoted_turn(turn);
                continue;
            }
            if self.postpones(turn) {
                continue;
            }
            let counts_before = self.decisions();
            match self.take_turn(turn) {
                TurnEnd::Yielded => self.order.repeat(turn),
                turn_end if self.watched == Some(turn.job) => return turn_end,
                TurnEnd::Done | TurnEnd::Stopped(StopReason::Throttle | StopReason::NoRoom) => {
                    self.order.put_back(turn)
                }
                // The same cause would stop the rest of the class.
                TurnEnd::Stopped(_) => {
                    let is_head = self.cache.job_classes.is_head(&turn.class, turn.job);
                    if is_head && counts_before == self.decisions() {
                        self.passed.push(turn.class);
                    }
                }
            }
        }
        TurnEnd::Done
    }

    /// The numbers of placements, holds, preemptions and quota claims, to detect whether a turn
    /// decided anything.
    fn decisions(&self) -> (usize, u32, usize, usize) {
        let hold_count = self.queue_holds.values().sum();
        (self.placements.len(), hold_count, self.evictions.decided.len(), self.quota_claims.len())
    }

    fn take_promoted_turn(&mut self, turn: Turn) {
        let placements_before = self.placements.len();
        let turn_end = self.take_turn(turn);
        if self.placements.len() > placements_before {
            self.promoted.push(turn.job);
        } else if let TurnEnd::Stopped(
            StopReason::Throttle | StopReason::NoNodes | StopReason::Limit(_),
        ) = turn_end
        {
            // A promotion would not help this job, so its owner's next job gets it.
            return;
        }
        self.order.end_promotion(turn);
    }

    /// Skips or defers a turn, and returns whether it did.
    fn postpones(&mut self, turn: Turn) -> bool {
        let class = &turn.class;
        let queue = turn.class.lane.queue;
        let policy = self.view.queues[queue].set.policy();
        let is_depth_reached = || {
            self.queue_holds
                .get(&queue)
                .is_some_and(|hold_count| *hold_count >= policy.backfill_depth)
        };
        if policy.backfill == Backfill::ShortestFirst
            && turn.tier == Tier::Normal
            && is_depth_reached()
        {
            self.order.defer(turn);
            return true;
        }
        if self.watched == Some(turn.job) {
            return false;
        }
        if self.policy.cursor.skipped_classes.contains(class) {
            return true;
        }
        let blocked_duration = self.blocked_from(class, Vec::new());
        let is_blocked =
            blocked_duration.or_else(|| self.blocked_from(class, self.lacking(turn.job))).is_some();
        if !is_blocked || self.has_victims(class.standing(), &Holding::default()) {
            return false;
        }
        self.claim_quota_only(turn.job, class);
        match blocked_duration {
            Some(duration) if !self.has_unclaimed_quota(&class.payers()) => {
                self.order.skip_from(duration)
            }
            Some(_) => {}
            // Other jobs of the class may use the nodes that lack this job's paths.
            None => self.order.put_back(turn),
        }
        true
    }

    /// The nodes that lack a path which a job needs.
    fn lacking(&self, job_id: JobId) -> Vec<NodeId> {
        self.view.lacking(&self.view.jobs[job_id]).into_iter().map(|(node_id, _)| node_id).collect()
    }

    fn eligibility(&self, class: &ClassKey, nodes_lacking_paths: Vec<NodeId>) -> EligibilityKey {
        let ClassKey { shape, variant: alternatives_key, lane, preemptible, .. } = *class;
        let mut reservations = self.view.sharing.reservations.iter();
        let has_reservation =
            reservations.any(|(_, reservation)| reservation.window.workspace == lane.workspace);
        let mut budgets = self.view.spending.budgets.iter();
        let has_budget =
            budgets.any(|(key, _)| key.scope == BudgetScope::Workspace(lane.workspace));
        let workspace = (has_reservation || has_budget).then_some(lane.workspace);
        EligibilityKey {
            shape,
            variant: alternatives_key,
            queue: lane.queue,
            workspace,
            preemptible,
            lacking: nodes_lacking_paths,
        }
    }

    /// If a class is blocked, returns the duration from which jobs with its eligibility key are
    /// blocked.
    fn blocked_from(&self, class: &ClassKey, nodes_lacking_paths: Vec<NodeId>) -> Option<Length> {
        let blocked = self.blocked.get(&self.eligibility(class, nodes_lacking_paths));
        blocked.copied().filter(|blocked| class.length.is_at_least(*blocked))
    }

    /// Records that a job neither fit nor got a hold, so that the round skips similar jobs that are
    /// at least as long.
    pub(crate) fn block(&mut self, job_id: JobId, class: &ClassKey) {
        let key = self.eligibility(class, self.lacking(job_id));
        self.blocked.insert(key, class.length);
    }

    /// Counts work against the budget.
    pub(crate) fn spend(&self, units: u64) {
        self.budget_left.set(self.budget_left.get().saturating_sub(units));
    }

    /// Whether the plan is full, or the budget is used up. In the latter case the round must have
    /// advanced, or the next round would stop at the same point.
    pub(crate) fn must_stop(&self) -> bool {
        let has_advanced = !self.placements.is_empty() || !self.passed.is_empty();
        self.placements.len() >= PLAN_PLACEMENTS_MAX || self.budget_left.get() == 0 && has_advanced
    }

    /// The options that the remaining quotas allow a task.
    pub(crate) fn options<'r>(&self, request: &PlacementRequest<'r>) -> PoolOptions<'r> {
        request.options(self.view, &self.ledger.kinds, &self.quota_used_or_claimed)
    }

    /// Subtracts a gang from the free resources, and adds it to quotas and accounts.
    pub(crate) fn allocate(
        &mut self,
        request: &PlacementRequest<'_>,
        demands: &[Demand<'_>],
        gang: &Gang,
    ) {
        self.quota_used_or_claimed.add(&request.payers, &gang.holding);
        self.quota_used.add(&request.payers, &gang.holding);
        self.quota_projected.add(&request.payers, &gang.holding);
        self.order.charge(&request.payers, &gang.holding);
        let allocation_count = gang.holding.tasks.max(1) as usize;
        self.ledger.place(demands, &gang.shares, request.release_ms, allocation_count);
    }

    pub(crate) fn finish(mut self, is_complete: bool) -> Planned {
        self.assign_tasks();
        let preemptions = self.evictions.decided;
        let shape_switches = self.progress.iter().filter_map(|(job_id, progress)| {
            let shape_index = progress.alternative?;
            let is_used = !progress.placed.is_empty()
                || preemptions.iter().any(|preemption| preemption.job == *job_id);
            is_used.then_some((*job_id, shape_index))
        });
        let alternatives = shape_switches.collect();
        let decisions = PolicyDecisions { alternatives, preemptions, promoted: self.promoted };
        let plan = Plan {
            placements: self.placements,
            more_nodes: Some(self.more_nodes).filter(|additions| !additions.is_empty()),
            decisions: (decisions != PolicyDecisions::default()).then(|| Box::new(decisions)),
            ..Plan::default()
        };
        let mut cursor = Cursor::default();
        if !is_complete && self.budget_left.get() == 0 {
            let skipped_earlier = self.policy.cursor.skipped_classes.iter();
            cursor.skipped_classes.extend(skipped_earlier.chain(&self.passed));
        }
        self.ledger.holds.retain(|hold| !hold.shares.is_empty());
        let withheld = Claims { holds: self.ledger.holds, limits: self.quota_claims };
        let wake_at_ms =
            self.order.next_promotion_ms.into_iter().chain(self.evictions.next_ms.get()).min();
        Planned { plan, complete: is_complete, claims: withheld, cursor, wake_ms: wake_at_ms }
    }
}
