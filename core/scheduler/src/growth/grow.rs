//! Chooses latent nodes for one task: the fewest with which the scheduler can place it.

use super::supply::{self, Suitable};
use super::turns::Forecaster;
use super::world::{Latent, Shortfall};
use super::{NewMachines, PoolWait, WaitCause};
use crate::placement_request::{PlacementRequest, PoolOption, PoolOptions};
use crate::round::Round;
use crate::select::Gang;
use yard_common::id::{JobId, MachineId, NodeId, PoolId};
use yard_core::feature;
use yard_core::limits::ORDER_MACHINES_MAX;
use yard_core::provision::{Machine, ManagedPool, Offering};

/// The order in which a job uses existing machines, best first. Machines that were ordered for
/// another gang come late, so that the next forecast gives each order to the job that it was made
/// for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    Own,
    Unassigned,
    OfOtherGang,
    Draining,
}

impl Tier {
    const ALL: [Tier; 4] = [Tier::Own, Tier::Unassigned, Tier::OfOtherGang, Tier::Draining];

    fn of(latent: &Latent, job_id: JobId) -> Tier {
        match latent.gang {
            _ if latent.is_draining => Tier::Draining,
            Some(gang_job) if gang_job == job_id => Tier::Own,
            Some(_) => Tier::OfOtherGang,
            None => Tier::Unassigned,
        }
    }
}

/// A task that does not fit on the available nodes.
#[derive(Clone, Copy)]
struct Task<'t> {
    job: JobId,
    request: &'t PlacementRequest<'t>,
    options: &'t [PoolOption<'t>],
}

/// The result of asking a pool for new machines for a task.
enum Outcome {
    Placed(Gang),
    /// The task waits until the first machine of a shape is measured, and orders nothing elsewhere.
    Measuring,
    /// The pool has no machines to offer that would let the task start.
    Nothing,
}

/// One way to let a task start with new machines of one offering.
struct OrderCandidate<'o> {
    new_count: usize,
    option_index: usize,
    /// The latent nodes to use: those of existing machines, and then `new_count` new ones.
    nodes: Vec<NodeId>,
    offering: &'o Offering,
}

impl Forecaster<'_> {
    /// Finds a gang for a task with the help of latent nodes, and orders those that are new.
    pub(super) fn grow(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> Result<Option<Gang>, Shortfall> {
        let task = Task { job: job_id, request, options };
        let pools = self.pools(request, options);
        for tier in Tier::ALL {
            for pool in &pools {
                if let Some(gang) = self.use_existing(task, *pool, tier) {
                    return Ok(Some(gang));
                }
            }
        }
        let blockers_before = self.obstacles.len();
        for pool in pools {
            match self.order_in(task, pool)? {
                Outcome::Placed(gang) => {
                    self.obstacles.truncate(blockers_before);
                    return Ok(Some(gang));
                }
                Outcome::Measuring => break,
                Outcome::Nothing => {}
            }
        }
        self.obstacles.extend(supply::over_budget(self.round.view, request));
        Ok(None)
    }

    /// Adds the starting machines that suit a task which still waits to the round, so that the task
    /// can hold them.
    pub(super) fn admit_arriving(
        &mut self,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) {
        for option in &options.options {
            let latent_nodes = self.latent.get(&option.pool).into_iter().flatten();
            let suitable_nodes = latent_nodes.filter(|latent| {
                !latent.is_draining && self.round.suits(latent.node, request, option)
            });
            for node_id in suitable_nodes.map(|latent| latent.node).collect::<Vec<_>>() {
                self.admit_existing(option.pool, node_id);
            }
        }
    }

    /// The managed pools in which the task fits the quota that remains after earlier jobs, in order
    /// of preference. A job without GPUs uses pools with GPUs last.
    fn pools(&self, request: &PlacementRequest<'_>, options: &[PoolOption<'_>]) -> Vec<PoolId> {
        let view = self.round.view;
        let is_within_quota = |option: &PoolOption<'_>| {
            self.round.quota_projected.excess(&request.payers, &option.least).is_none()
        };
        let mut pools = request.pools(view);
        pools.retain(|pool| {
            self.room.contains_key(pool)
                && options.iter().any(|option| option.pool == *pool && is_within_quota(option))
        });
        let has_gpus = |pool: &PoolId| {
            let managed = view.managed_pools.get(pool);
            let first_shape = managed
                .and_then(|managed| managed.resources(&managed.settings.shapes.first()?.name));
            first_shape.is_some_and(|resources| resources.gpus > 0)
        };
        pools.sort_by_key(|pool| !request.shape.uses_gpus() && has_gpus(pool));
        pools
    }

    /// Places a task with the help of a pool's existing machines of `tier` or a better one.
    fn use_existing(&mut self, task: Task<'_>, pool: PoolId, tier: Tier) -> Option<Gang> {
        if !self.latent[&pool].iter().any(|latent| Tier::of(latent, task.job) == tier) {
            return None;
        }
        for option_index in
            (0..task.options.len()).filter(|option_index| task.options[*option_index].pool == pool)
        {
            let nodes = self.existing(task, option_index, tier);
            if let Some(count) = self.fewest_needed(task, option_index, &nodes) {
                return self.commit(task, option_index, &nodes[..count], None);
            }
        }
        None
    }

    /// The latent nodes of existing machines up to `last_tier` that suit an option, but no more
    /// than the task can use.
    fn existing(&self, task: Task<'_>, option_index: usize, last_tier: Tier) -> Vec<NodeId> {
        let shape = task.request.shape;
        let option = &task.options[option_index];
        let latent_nodes = &self.latent[&option.pool];
        let tiers = Tier::ALL.into_iter().filter(|tier| *tier <= last_tier);
        let nodes = tiers
            .flat_map(|tier| {
                latent_nodes.iter().filter(move |latent| Tier::of(latent, task.job) == tier)
            })
            .map(|latent| latent.node)
            .filter(|node_id| self.round.suits(*node_id, task.request, option));
        // With several groups, a node may suit only one of them, so the number needed is unknown.
        let nodes_max =
            if shape.groups.len() == 1 { shape.nodes_min() as usize } else { usize::MAX };
        nodes.take(nodes_max).collect()
    }

    /// Orders machines in a pool. An avoided offering is used only if no other lets the task start.
    fn order_in(&mut self, task: Task<'_>, pool: PoolId) -> Result<Outcome, Shortfall> {
        let avoided = self.avoided(task.job, pool);
        if !avoided.is_empty() {
            let blockers_before = self.obstacles.len();
            match self.order_except(task, pool, &avoided)? {
                Outcome::Nothing => self.obstacles.truncate(blockers_before),
                outcome @ (Outcome::Placed(_) | Outcome::Measuring) => return Ok(outcome),
            }
        }
        self.order_except(task, pool, &[])
    }

    /// The offerings that a job avoids because their machines were lost early. After a single such
    /// loss, a gang may still order a replacement from the offering of its healthy machines.
    fn avoided(&self, job_id: JobId, pool: PoolId) -> Vec<Offering> {
        let view = self.round.view;
        let Some(managed) = view.managed_pools.get(&pool) else { return Vec::new() };
        let mut avoided = managed.avoided(self.round.now_ms).to_vec();
        if managed.waste.as_ref().is_some_and(|waste| waste.early_losses <= 1) {
            avoided.retain(|offering| {
                !view.machines_of(pool).any(|(_, machine)| {
                    machine.gang == Some(job_id)
                        && machine.counts_toward_min()
                        && machine.offering == *offering
                })
            });
        }
        avoided
    }

    /// Orders the first machine shape of a pool that lets a task start without an `avoided`
    /// offering, or records why there is none.
    fn order_except(
        &mut self,
        task: Task<'_>,
        pool: PoolId,
        avoided: &[Offering],
    ) -> Result<Outcome, Shortfall> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let Some(managed) = view.managed_pools.get(&pool) else { return Ok(Outcome::Nothing) };
        let blocker = supply::outage(view, now_ms, task.request, pool);
        for assessment in supply::assess(view, pool, managed, task.request.shape) {
            // Use the fallback capacity type only if the primary one has no offering to try.
            if let Ok(shape @ Suitable { fallback: Some(_), .. }) = assessment
                && self
                    .offerings_to_try(pool, managed, Suitable { fallback: None, ..shape }, avoided)
                    .is_ok()
            {
                continue;
            }
            let cause = match (assessment, blocker.clone()) {
                // A blocker, such as a missing provider, also explains why a shape's resources are
                // unknown.
                (Err(WaitCause::Undescribed(_, None)) | Ok(_), Some(cause)) | (Err(cause), _) => {
                    cause
                }
                (Ok(shape), None) => match self.offerings_to_try(pool, managed, shape, avoided) {
                    Err(cause) => cause,
                    Ok(offerings) if shape.is_doubtful => {
                        return self.measure(task, pool, shape, &offerings[0]);
                    }
                    Ok(offerings) => match self.order_shape(task, pool, shape, offerings)? {
                        Some(gang) => return Ok(Outcome::Placed(gang)),
                        None if self.room[&pool] < task.request.shape.nodes_min() => {
                            WaitCause::AtMax
                        }
                        // For example, exclusive nodes turned out to exceed a quota.
                        None => continue,
                    },
                },
            };
            self.obstacles.push(PoolWait { pool, cause });
        }
        Ok(Outcome::Nothing)
    }

    /// The offerings of a machine shape that are worth trying: the first that is not in backoff,
    /// and those in zones where the pool has machines. Never empty.
    fn offerings_to_try(
        &self,
        pool: PoolId,
        managed: &ManagedPool,
        shape: Suitable<'_>,
        avoided: &[Offering],
    ) -> Result<Vec<Offering>, WaitCause> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let offerings = || {
            managed
                .settings
                .offerings()
                .filter(|offering| {
                    *offering.shape == *shape.name && offering.fallback == shape.fallback
                })
                .filter(|offering| !avoided.contains(offering))
        };
        let mut available =
            offerings().filter(|offering| managed.backoff(offering, now_ms).is_none());
        let Some(first) = available.next() else {
            let backoffs = offerings().filter_map(|offering| managed.backoff(&offering, now_ms));
            let first_to_end = backoffs.min_by_key(|backoff| backoff.until_ms).cloned();
            return Err(first_to_end.map_or(WaitCause::AtMax, WaitCause::Backoff));
        };
        let is_zone_in_use = |offering: &Offering| {
            view.machines_of(pool).any(|(_, machine)| machine.offering.zone == offering.zone)
        };
        Ok(std::iter::once(first).chain(available.filter(is_zone_in_use)).collect())
    }

    /// Orders machines of a shape in the zone that needs the fewest new ones.
    fn order_shape(
        &mut self,
        task: Task<'_>,
        pool: PoolId,
        shape: Suitable<'_>,
        offerings: Vec<Offering>,
    ) -> Result<Option<Gang>, Shortfall> {
        let new_count_max = task.request.shape.nodes_min().min(self.room[&pool]) as usize;
        let mut best: Option<OrderCandidate<'_>> = None;
        for offering in &offerings {
            for (option_index, option) in task.options.iter().enumerate() {
                // Stop at one new machine, and span zones only if no single zone works.
                let is_done =
                    best.as_ref().is_some_and(|best| best.new_count <= 1 || option.zone.is_none());
                if is_done || option.pool != pool || !shape.serves(offering, option) {
                    continue;
                }
                let mut nodes = self.existing(task, option_index, Tier::Draining);
                let existing_count = nodes.len();
                nodes.extend(self.stock(pool, offering, new_count_max.min(ORDER_MACHINES_MAX))?);
                let Some(count) = self.fewest_needed(task, option_index, &nodes) else { continue };
                nodes.truncate(count);
                let new_count = count.saturating_sub(existing_count);
                if best.as_ref().is_none_or(|best| new_count < best.new_count) {
                    best = Some(OrderCandidate { new_count, option_index, nodes, offering });
                }
            }
        }
        Ok(best.and_then(|best| {
            self.commit(task, best.option_index, &best.nodes, Some(best.offering))
        }))
    }

    /// Orders one machine of a shape that the task might not fit, so that it can be measured,
    /// unless such a machine is already starting or ordered.
    fn measure(
        &mut self,
        task: Task<'_>,
        pool: PoolId,
        shape: Suitable<'_>,
        offering: &Offering,
    ) -> Result<Outcome, Shortfall> {
        let has_shape = |other: &Offering| *other.shape == *shape.name;
        let view = self.round.view;
        let will_be_measured = |(id, machine): (MachineId, &Machine)| {
            machine.counts_toward_min()
                && has_shape(&machine.offering)
                && view.managed_pools[pool].is_representative(id, machine)
        };
        let is_already_ordered = view.machines_of(pool).any(will_be_measured)
            || self
                .ordered
                .keys()
                .any(|(ordered_pool, other)| *ordered_pool == pool && has_shape(other));
        if !is_already_ordered {
            if self.room[&pool] == 0 {
                self.obstacles.push(PoolWait { pool, cause: WaitCause::AtMax });
                return Ok(Outcome::Nothing);
            }
            let nodes = self.stock(pool, offering, 1)?;
            self.order(task, pool, offering, &nodes, None);
            for option_index in (0..task.options.len())
                .filter(|option_index| task.options[*option_index].pool == pool)
            {
                if let Some(gang) = self.try_with(task, option_index, &[]) {
                    return Ok(Outcome::Placed(gang));
                }
            }
        }
        self.obstacles.push(PoolWait { pool, cause: WaitCause::Measuring(shape.name.into()) });
        Ok(Outcome::Measuring)
    }

    /// The next `count` unused latent nodes from an offering's stock.
    fn stock(
        &self,
        pool: PoolId,
        offering: &Offering,
        count: usize,
    ) -> Result<Vec<NodeId>, Shortfall> {
        let key = (pool, offering.clone());
        let used_count = self.ordered.get(&key).copied().unwrap_or(0);
        let stock = self.world.stock.get(&key).map_or(&[][..], Vec::as_slice);
        let nodes = stock.get(used_count..used_count + count).map(<[NodeId]>::to_vec);
        nodes.ok_or(Shortfall { pool, offering: offering.clone(), nodes: used_count + count })
    }

    /// The length of the shortest prefix of `nodes` with which the task can be placed.
    fn fewest_needed(
        &mut self,
        task: Task<'_>,
        option_index: usize,
        nodes: &[NodeId],
    ) -> Option<usize> {
        if nodes.is_empty() {
            return None;
        }
        self.try_with(task, option_index, nodes)?;
        let mut failing_len = 0;
        let mut sufficient_len = nodes.len();
        while sufficient_len - failing_len > 1 {
            let middle = failing_len.midpoint(sufficient_len);
            match self.try_with(task, option_index, &nodes[..middle]) {
                Some(_) => sufficient_len = middle,
                None => failing_len = middle,
            }
        }
        Some(sufficient_len)
    }

    /// The gang that the scheduler would choose if these latent nodes were open. Records the option
    /// if its nodes would exceed a quota.
    fn try_with(&mut self, task: Task<'_>, option_index: usize, nodes: &[NodeId]) -> Option<Gang> {
        nodes.iter().for_each(|node_id| self.round.open_node(*node_id));
        let mut single_option =
            PoolOptions { options: vec![task.options[option_index].clone()], over_quota: None };
        let gang = self.round.choose(task.request, &mut single_option);
        nodes.iter().for_each(|node_id| self.round.close_node(*node_id));
        self.over_quota
            .extend(single_option.over_quota.map(|over_quota| (option_index, over_quota)));
        gang.map(|gang| Gang { option: option_index, ..gang })
    }

    /// Chooses the gang, and adds its latent nodes to the round. Orders the new ones from
    /// `offering`.
    fn commit(
        &mut self,
        task: Task<'_>,
        option_index: usize,
        nodes: &[NodeId],
        offering: Option<&Offering>,
    ) -> Option<Gang> {
        let gang = self.try_with(task, option_index, nodes)?;
        let pool = task.options[option_index].pool;
        let mut new_nodes = Vec::new();
        for node_id in nodes {
            if self.latent[&pool].iter().all(|latent| latent.node != *node_id) {
                new_nodes.push(*node_id);
            } else if gang.shares.iter().any(|assignment| assignment.node == *node_id) {
                self.admit_existing(pool, *node_id);
            }
        }
        if let Some(offering) = offering.filter(|_| !new_nodes.is_empty()) {
            let is_gang = task.request.job_shape.nodes_min() > 1;
            self.order(task, pool, offering, &new_nodes, is_gang.then_some(task.job));
        }
        Some(gang)
    }

    /// Adds the latent node of an existing machine to the round.
    fn admit_existing(&mut self, pool: PoolId, node_id: NodeId) {
        let Some(latent_nodes) = self.latent.get_mut(&pool) else { return };
        let Some(index) = latent_nodes.iter().position(|latent| latent.node == node_id) else {
            return;
        };
        let Latent { machine, is_draining, .. } = latent_nodes.remove(index);
        self.round.admit(node_id);
        if is_draining {
            self.forecast.keep.push(machine);
        } else {
            self.arriving.insert(node_id, Some(machine));
        }
    }

    /// Orders machines for these nodes of an offering's stock, and adds the nodes to the round.
    fn order(
        &mut self,
        task: Task<'_>,
        pool: PoolId,
        offering: &Offering,
        nodes: &[NodeId],
        gang_job: Option<JobId>,
    ) {
        let is_metered = self.round.view.feature_level >= feature::BUDGETS;
        let workspace = is_metered.then_some(task.request.payers.workspace);
        let count = supply::count(nodes.iter());
        for node_id in nodes {
            self.round.admit(*node_id);
            self.arriving.insert(*node_id, None);
        }
        *self.ordered.entry((pool, offering.clone())).or_default() += nodes.len();
        self.room.entry(pool).and_modify(|orderable| *orderable -= count);
        let can_merge = |order: &&mut NewMachines| {
            (order.pool, &order.offering, order.gang, gang_job) == (pool, offering, None, None)
                && order.workspace == workspace
                && (order.count + count) as usize <= ORDER_MACHINES_MAX
        };
        let orders = &mut self.forecast.orders;
        match orders.iter_mut().find(can_merge) {
            Some(order) => order.count += count,
            None => orders.push(NewMachines {
                pool,
                offering: offering.clone(),
                count,
                gang: gang_job,
                workspace,
            }),
        }
    }
}

impl Round<'_> {
    /// Takes a latent node out of the round.
    pub(super) fn withdraw(&mut self, node_id: NodeId) {
        let Some(indexed) = self.cache.slots.get(node_id) else {
            return;
        };
        self.ledger.kinds[indexed.kind].members.remove(&node_id);
        self.close_node(node_id);
    }

    /// Makes a latent node part of the round.
    fn admit(&mut self, node_id: NodeId) {
        let Some(indexed) = self.cache.slots.get(node_id) else {
            return;
        };
        self.ledger.kinds[indexed.kind].members.insert(node_id, ());
        self.open_node(node_id);
    }

    /// Lets placements use a latent node.
    fn open_node(&mut self, node_id: NodeId) {
        let Some(indexed) = self.cache.slots.get(node_id) else { return };
        self.ledger.kinds[indexed.kind].open.insert(indexed.free, ());
    }

    fn close_node(&mut self, node_id: NodeId) {
        let Some(indexed) = self.cache.slots.get(node_id) else { return };
        self.ledger.kinds[indexed.kind].open.remove(&indexed.free);
    }

    /// Whether an assignment of some group of a task fits on a latent node.
    fn suits(
        &self,
        node_id: NodeId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> bool {
        let Some(indexed) = self.cache.slots.get(node_id) else { return false };
        let kind = &self.ledger.kinds[indexed.kind];
        (0..option.demands.len()).any(|group_index| {
            self.could_use(request, option, group_index, kind)
                && self.has_room(request, option, group_index, node_id)
        })
    }
}
