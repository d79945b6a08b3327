//! Applies the scheduler's plan. Each placement is validated again, and applied in full or not at
//! all.

use super::Context;
use super::spares::split_spares;
use crate::agent::{Chain, ChainLink};
use crate::command::{Object, Placement, Plan, Promise, Rejection, Reply, ShareChoice};
use crate::detail;
use crate::event::Event;
use crate::feature;
use crate::fit::{self, Demand, FreeResources, Unfit};
use crate::job::{Decides, IsolationClass, JobPlan, Shape};
use crate::limits::{BARRIER_SLACK_MS, CHAIN_TASKS_MAX, GANG_NODES_MAX, PLAN_PLACEMENTS_MAX};
use crate::mutant;
use crate::state::{Allocation, Holding, Job, Phase, Repaired, Share, State, TaskStatus, Timer};
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, PoolId, TaskId, TaskRange};
use yard_common::state::{AssignmentState, AttemptState};

/// A placement that has passed validation, and is ready to be applied.
struct CheckedPlacement {
    /// The tasks, with their new attempt numbers.
    chain: Chain,
    shares: Vec<Share>,
    spares: Vec<Share>,
    /// The resources that count toward quotas, excluding the spares.
    holding: Holding,
    repaired: Option<Box<Repaired>>,
}

impl State {
    pub(super) fn run_plan(
        &mut self,
        context: &mut Context,
        plan: &Plan,
    ) -> Result<Reply, Rejection> {
        let more_nodes = plan.more_nodes.as_deref().unwrap_or_default();
        if plan.placements.len().max(more_nodes.len()) > PLAN_PLACEMENTS_MAX {
            let problem = detail::plan_too_large(plan.placements.len().max(more_nodes.len()));
            return Err(Rejection::invalid("placements", problem));
        }
        if plan
            .stops
            .iter()
            .any(|stop| !matches!(stop.cause, ExitCause::Preempted | ExitCause::Resized))
        {
            return Err(Rejection::invalid("stops", detail::invalid_stop_cause()));
        }
        for stop in &plan.stops {
            if self.allocations.contains(stop.allocation) {
                self.begin_stop(context, stop.allocation, stop.cause);
            }
        }
        let decisions = plan.decisions.as_deref();
        for (job, position) in decisions.iter().flat_map(|decided| &decided.alternatives) {
            self.switch_shape(*job, *position);
        }
        // Checked first: later placements may use up the guarantee that these were decided under.
        let allowed = plan
            .preemptions()
            .iter()
            .filter(|preemption| self.check_preemption(context.now_ms, preemption).is_some());
        let allowed: Vec<_> = allowed.collect();
        let placed = plan.placements.iter().map(|placement| self.place(context, placement));
        let placements: Vec<_> = placed.collect();
        for job in decisions.iter().flat_map(|decided| &decided.promoted) {
            let mut results = plan.placements.iter().zip(&placements);
            if results.any(|(placement, result)| placement.job == *job && result.is_ok()) {
                self.note_promotion(*job);
            }
        }
        allowed.into_iter().for_each(|preemption| self.preempt(context, preemption));
        for addition in more_nodes {
            // Nodes that no longer fit are skipped; the next round tries again.
            let _ = self.add_nodes(context, addition);
        }
        self.reservations = Default::default();
        for promise in &plan.promises {
            self.record_promise(promise);
        }
        Ok(Reply::Planned { placements })
    }

    /// Records the nodes promised to a task, if it is still queued and they still exist.
    fn record_promise(&mut self, promise: &Promise) {
        let job = self.jobs.get(promise.job);
        let status = job.and_then(|job| job.tasks.get(promise.task));
        let is_queued = status.is_some_and(|status| status.phase == Phase::Queued);
        if is_queued && promise.nodes.iter().all(|node| self.nodes.get(*node).is_some()) {
            self.reservations.insert((promise.job, promise.task), promise.clone());
        }
    }

    /// Starts one attempt, or one chain of attempts.
    fn place(
        &mut self,
        context: &mut Context,
        placement: &Placement,
    ) -> Result<AllocationId, Rejection> {
        let checked = self.check_placement(context.now_ms, placement)?;
        let id = self.allocations.next_id();
        let job = &self.jobs[placement.job];
        let payers = State::payers(job);
        let shape = job.shape;
        let prepare_ms = job.plan.prepare_ms.saturating_add(BARRIER_SLACK_MS);
        // An attempt that saves results ends only once they are saved, which is reported with the
        // reaping of its last process.
        let pool = self.nodes[checked.shares[0].node].pool;
        let saves = self.pools[pool].saves().then_some(true);
        let strict = job.plan.isolation.class == IsolationClass::Strict
            || saves.unwrap_or_else(|| job.plan.saves());
        let first_rank_decides = job.plan.decides == Decides::FirstRank;
        for share in &checked.shares {
            let node = &mut self.nodes[share.node];
            node.take(&share.amounts, &share.gpus);
            node.allocations.insert(id, ());
        }
        self.count_running(&payers, &checked.holding);
        self.use_preemption(placement);
        self.shapes.share(shape);
        self.jobs[placement.job].allocations += 1;
        self.grant(context, id, placement.job, &checked.chain);
        // A single-node attempt has no peers to wait for: it starts as soon as it is prepared.
        let alone = checked.shares.len() == 1;
        let state = if alone { AttemptState::Running } else { AttemptState::Preparing };
        let deadline_ms = context.now_ms.saturating_add(prepare_ms);
        self.timers.set(deadline_ms, Timer::Deadline(id));
        self.allocations.push(Allocation {
            job: placement.job,
            shape,
            len: checked.chain.len(),
            keep: checked.chain.len(),
            chain: checked.chain,
            started: 0,
            ended: 0,
            shares: checked.shares,
            state,
            cause: None,
            granted_ms: context.now_ms,
            deadline_ms: Some(deadline_ms),
            cancelled: Vec::new(),
            first_rank_decides,
            strict,
            stall_ms: None,
            turn_ms: None,
            limit_from_ms: None,
            saves,
            stop: None,
            reports: None,
            spares: None,
            lost: None,
            grow_until_ms: None,
            checkpoint_ms: None,
            idle_since_ms: None,
            repaired: checked.repaired,
        });
        self.begin_spares(context, id, &checked.spares);
        self.begin_turn(context.now_ms, id);
        self.push_desired(context, id);
        Ok(id)
    }

    /// Assigns an allocation to a chain of tasks, and moves them to `Preparing`.
    fn grant(&mut self, context: &mut Context, id: AllocationId, job: JobId, chain: &Chain) {
        for &ChainLink { tasks, attempt } in &chain.0 {
            context.events.push(Event::Granted { allocation: id, job, tasks, attempt });
            // Tasks with the same next attempt number may differ in their retry counts and last
            // causes.
            let mut from = tasks.first;
            while let Some((run, status)) = self.jobs[job].tasks.next_run(from, tasks.end()) {
                from = run.end();
                let new = TaskStatus { phase: Phase::Preparing(id), attempt, ..status };
                self.set_tasks(context, job, run, new);
            }
            self.drop_promises(job, tasks);
        }
    }

    /// Checks a placement against the state as it is now.
    fn check_placement(
        &self,
        now_ms: u64,
        placement: &Placement,
    ) -> Result<CheckedPlacement, Rejection> {
        let object = Object::Job(placement.job);
        let job = self.jobs.get(placement.job).ok_or(Rejection::NotFound(object))?;
        let is_blocked = job.waits.any() && !mutant!("hold_ignored");
        if is_blocked || !self.queues[job.queue].set.starts {
            return Err(Rejection::DoesNotFit(detail::job_not_startable()));
        }
        let shape = self.shapes.get(job.shape);
        let chain = check_chain(job, &placement.tasks)?;
        let running_max = job.plan.array.as_ref().and_then(|array| array.running_max);
        let throttled = running_max.is_some_and(|max| job.allocations >= max);
        if throttled && !mutant!("throttle_ignored") {
            return Err(Rejection::DoesNotFit(detail::array_throttled()));
        }
        let task = TaskId { job: placement.job, index: chain.0[0].tasks.first };
        let repair = self.repairs.get(&task);
        let is_sharing = self.feature_level >= feature::SHARING;
        let has_run =
            is_sharing && job.tasks.get(task.index).is_some_and(|status| status.attempt.0 > 0);
        check_groups(&job.plan, repair.is_some() || has_run, &placement.shares)?;
        let mut shares = self.check_shares(now_ms, job, shape, &placement.shares)?;
        if chain.len() > 1 && self.pools[self.nodes[shares[0].node].pool].saves() {
            let problem = detail::pool_forbids_chains();
            return Err(Rejection::DoesNotFit(problem));
        }
        let mut holding = self.check_holding(job, &shares, 1)?;
        let spares = split_spares(&job.plan, repair, &mut shares);
        if !spares.is_empty() {
            holding = self.check_holding(job, &shares, 1)?;
        }
        let repaired = repair.filter(|_| is_sharing).map(|repair| repair.outcome(&shares).into());
        Ok(CheckedPlacement { chain, shares, spares, holding, repaired })
    }

    /// The resources that `shares` and `tasks` count toward quotas. Fails if they exceed a job's
    /// quota.
    pub(super) fn check_holding(
        &self,
        job: &Job,
        shares: &[Share],
        tasks: u64,
    ) -> Result<Holding, Rejection> {
        let holding = Holding {
            amounts: shares.iter().try_fold(yard_common::Amounts::ZERO, |sum, share| {
                sum.checked_add(&share.amounts).ok_or_else(|| unfit("amounts", Unfit::CpusEver))
            })?,
            gpu_parts: shares.iter().map(|share| share.gpus.total_parts()).sum(),
            tasks,
            ..Holding::default()
        };
        if let Some(excess) = self.holdings.excess(&State::payers(job), &holding) {
            return Err(Rejection::LimitReached {
                what: detail::resource_quota(excess.what),
                limit: excess.limit,
            });
        }
        if !self.holdings.can_add(&State::payers(job), &holding) {
            let what = detail::usage_overflow();
            return Err(Rejection::LimitReached { what, limit: u64::MAX });
        }
        Ok(holding)
    }

    /// Checks that the chosen shares are compatible with each other, and that each fits its node.
    pub(super) fn check_shares(
        &self,
        now_ms: u64,
        job: &Job,
        shape: &Shape,
        choices: &[ShareChoice],
    ) -> Result<Vec<Share>, Rejection> {
        let first = choices.first().and_then(|choice| self.nodes.get(choice.node));
        let first = first.ok_or_else(|| Rejection::DoesNotFit(detail::first_node_missing()))?;
        let pool = &self.pools[first.pool];
        let within = shape.place.within.as_deref();
        let topology_label = within.and_then(|level| fit::label_of(first, level));
        let queue_pools = &self.queues[job.queue].set.pools;
        // Only shares of different groups can be on the same node.
        let mut free_by_node: BTreeMap<NodeId, FreeResources> = BTreeMap::new();
        let may_share_nodes = shape.groups.len() > 1;
        let mut model = None;
        let mut shares = Vec::with_capacity(choices.len());
        for choice in choices {
            let node = self.nodes.get(choice.node);
            let node = node.ok_or_else(|| Rejection::DoesNotFit(detail::node_missing()))?;
            let name = &node.name;
            check_pool(first.pool, node.pool)?;
            if within.is_some_and(|level| fit::label_of(node, level) != topology_label) {
                return Err(unfit(name, Unfit::Label));
            }
            self.allows(shape, queue_pools, node).map_err(|why| unfit(name, why))?;
            fit::open(node, now_ms, job.plan.time_limit_ms).map_err(|why| unfit(name, why))?;
            if let Some(reservation) = self.reserved_against(job, choice.node, now_ms) {
                return Err(Rejection::DoesNotFit(detail::reserved(&reservation.request.name)));
            }
            let group = &shape.groups[usize::from(choice.group)];
            let demand = Demand::of(shape, group, pool);
            let mut unshared_free = None;
            let free = if may_share_nodes {
                free_by_node.entry(choice.node).or_insert_with(|| FreeResources::of(node))
            } else {
                unshared_free.insert(FreeResources::of(node))
            };
            free.take(&demand, node, &choice.gpus).map_err(|why| unfit(name, why))?;
            let share_model = fit::model_of(node, &choice.gpus);
            if share_model.is_some() && *model.get_or_insert(share_model) != share_model {
                return Err(unfit(name, Unfit::GpuKind));
            }
            shares.push(Share {
                node: choice.node,
                group: choice.group,
                amounts: demand.amounts_on(node),
                gpus: choice.gpus,
                state: AssignmentState::Preparing,
                exit: None,
                silent_ms: None,
            });
        }
        Ok(shares)
    }
}

/// The rejection for a share that does not fit its node.
fn unfit(node: &str, why: Unfit) -> Rejection {
    Rejection::DoesNotFit(detail::node_unfit(node, why))
}

/// A gang stays in one pool, since `auto` amounts are a fraction of that pool's nodes.
fn check_pool(first: PoolId, pool: PoolId) -> Result<(), Rejection> {
    if first == pool { Ok(()) } else { Err(Rejection::DoesNotFit(detail::mixed_pools())) }
}

/// Checks that all tasks are queued, and assigns their next attempt numbers.
fn check_chain(job: &Job, tasks: &[TaskRange]) -> Result<Chain, Rejection> {
    let mut chain = Chain::default();
    let mut end = None;
    for range in tasks {
        let count = chain.len().saturating_add(range.len);
        if range.len == 0 || end.is_some_and(|end| range.first < end) || count > CHAIN_TASKS_MAX {
            let problem = detail::invalid_chain();
            return Err(Rejection::invalid("tasks", problem));
        }
        end = Some(range.end());
        let mut covered = 0;
        for (run, status) in job.tasks.within(*range) {
            if status.phase != Phase::Queued {
                let what = detail::task_not_queued(run, status.phase.state());
                return Err(Rejection::DoesNotFit(what));
            }
            covered += run.len;
            let attempt = AttemptNumber(match status.attempt.0 {
                // Mutant: a retry reuses the previous attempt's number.
                number if mutant!("attempt_reused") => number.max(1),
                number => number.max(job.attempt_floor.map_or(0, |floor| floor.0)) + 1,
            });
            match chain.0.last_mut() {
                Some(last) if last.attempt == attempt && last.tasks.end() == run.first => {
                    last.tasks.len += run.len;
                }
                Some(_) | None => chain.0.push(ChainLink { tasks: run, attempt }),
            }
        }
        if covered != range.len {
            return Err(Rejection::DoesNotFit(detail::no_such_tasks(range)));
        }
    }
    match chain.len() {
        0 => Err(Rejection::invalid("tasks", detail::no_tasks())),
        1 => Ok(chain),
        _ if job.plan.chains() => Ok(chain),
        _ => Err(Rejection::invalid("tasks", detail::job_forbids_chains())),
    }
}

/// Checks that each group has a valid number of distinct nodes. Only a first attempt needs its
/// spares.
fn check_groups(plan: &JobPlan, has_run: bool, choices: &[ShareChoice]) -> Result<(), Rejection> {
    let shape = &plan.shape;
    if choices.len() > GANG_NODES_MAX as usize {
        return Err(Rejection::invalid("shares", detail::gang_too_large()));
    }
    if !choices.is_sorted_by_key(|choice| choice.group) {
        return Err(Rejection::invalid("shares", detail::shares_unsorted()));
    }
    let key = |choice: &ShareChoice| (choice.group, choice.node);
    // The scheduler normally lists nodes in strictly ascending order, which rules out duplicates.
    if !choices.is_sorted_by(|a, b| key(a) < key(b)) {
        let mut seen: Vec<_> = choices.iter().map(key).collect();
        seen.sort_unstable();
        if seen.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(Rejection::invalid("shares", detail::duplicate_node()));
        }
    }
    for (position, group) in shape.groups.iter().enumerate() {
        let of_group = choices.iter().filter(|choice| usize::from(choice.group) == position);
        let count = of_group.count() as u64;
        let nodes_min =
            if has_run { *plan.running_nodes(position).start() } else { group.nodes_min };
        if count < u64::from(nodes_min) || count > u64::from(group.nodes_max) {
            let what = detail::wrong_node_count(&group.name, count);
            return Err(Rejection::DoesNotFit(what));
        }
    }
    match choices.last() {
        Some(last) if usize::from(last.group) >= shape.groups.len() => {
            Err(Rejection::invalid("shares", detail::no_such_role()))
        }
        Some(_) => Ok(()),
        None => Err(Rejection::invalid("shares", detail::no_nodes())),
    }
}
