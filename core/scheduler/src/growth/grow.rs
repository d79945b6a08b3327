//! Chooses latent nodes for one task: the fewest with which the scheduler can place it.
//!
//! The latent nodes for machines that could still be ordered from an offering are its *stock*; see
//! `world`. A latent node is *opened* while a placement on it is tried out, and is *admitted* to
//! the round once it is chosen. An *option* is a pool, zone and GPU model that the task may use. A
//! `shape` variable is a machine type, while `request.shape` is the task shape.
//!
//! Other latent nodes belong to *existing machines*: machines that need no order, but accept no
//! jobs now, because they are starting or are draining after being idle. Once a machine accepts
//! jobs, it has an ordinary node, and this module no longer deals with it.

use super::supply::{self, SuitableShape};
use super::turns::Forecaster;
use super::world::{LatentNode, StockExhausted};
use super::{NewMachines, PoolWait, WaitCause};
use crate::placement_request::{PlacementRequest, PoolOption, PoolOptions};
use crate::round::Round;
use crate::select::Gang;
use yard_common::id::{JobId, MachineId, NodeId, PoolId};
use yard_core::limits::ORDER_MACHINES_MAX;
use yard_core::provision::{Machine, ManagedPool, Offering};

/// A job's preference among starting and draining machines, best first. A job avoids the machines
/// that were ordered for another gang, so that each forecast assigns them to that gang.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MachineTier {
    OrderedForJob,
    Unassigned,
    OrderedForOtherGang,
    Draining,
}

impl MachineTier {
    const ALL: [MachineTier; 4] = [
        MachineTier::OrderedForJob,
        MachineTier::Unassigned,
        MachineTier::OrderedForOtherGang,
        MachineTier::Draining,
    ];

    fn for_job(latent_node: &LatentNode, job_id: JobId) -> MachineTier {
        match latent_node.gang_job {
            _ if latent_node.is_draining => MachineTier::Draining,
            Some(gang_job) if gang_job == job_id => MachineTier::OrderedForJob,
            Some(_) => MachineTier::OrderedForOtherGang,
            None => MachineTier::Unassigned,
        }
    }
}

/// A task that does not fit on the available nodes.
#[derive(Clone, Copy)]
struct UnplacedTask<'t> {
    job: JobId,
    request: &'t PlacementRequest<'t>,
    options: &'t [PoolOption<'t>],
}

/// The result of asking a pool for new machines for a task.
enum OrderOutcome {
    Placed(Gang),
    /// The task waits until the first machine of a shape has joined and reported its resources. No
    /// other pool orders machines for the task.
    AwaitingMeasurement,
    /// The pool cannot order machines that would let the task start.
    NotPlaced,
}

/// One way to let a task start with new machines of one offering.
struct OrderCandidate<'o> {
    /// The number of machines to order.
    new_count: usize,
    option_index: usize,
    /// The latent nodes to use: those of existing machines, and then `new_count` new ones.
    nodes: Vec<NodeId>,
    offering: &'o Offering,
}

impl Forecaster<'_> {
    /// Places a task on the available nodes together with latent nodes, and orders a machine for
    /// each latent node that has no machine yet. Returns `None` if that does not let the task
    /// start.
    pub(super) fn place_on_latent_nodes(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> Result<Option<Gang>, StockExhausted> {
        let task = UnplacedTask { job: job_id, request, options };
        let pools = self.growable_pools(request, options);
        for tier in MachineTier::ALL {
            for pool in &pools {
                if let Some(gang) = self.place_on_existing_machines(task, *pool, tier) {
                    return Ok(Some(gang));
                }
            }
        }
        let blocker_count_before = self.order_blockers.len();
        for pool in pools {
            match self.order_in_pool(task, pool)? {
                OrderOutcome::Placed(gang) => {
                    self.order_blockers.truncate(blocker_count_before);
                    return Ok(Some(gang));
                }
                OrderOutcome::AwaitingMeasurement => break,
                OrderOutcome::NotPlaced => {}
            }
        }
        self.order_blockers.extend(supply::budget_waits(self.round.view, request));
        Ok(None)
    }

    /// Adds the latent nodes of the starting machines that suit a waiting task to the round, so
    /// that the task can get a hold on them.
    pub(super) fn add_starting_machines_to_round(
        &mut self,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) {
        for option in &options.allowed {
            let latent_nodes = self.unused_latent_nodes.get(&option.pool).into_iter().flatten();
            let suitable_nodes = latent_nodes.filter(|latent| {
                !latent.is_draining && self.round.latent_node_suits(latent.node, request, option)
            });
            for node_id in suitable_nodes.map(|latent| latent.node).collect::<Vec<_>>() {
                self.admit_existing_machine(option.pool, node_id);
            }
        }
    }

    /// The managed pools in which the task fits the quota that remains after earlier jobs, in order
    /// of preference. For a job without GPUs, pools with GPUs come last.
    fn growable_pools(
        &self,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> Vec<PoolId> {
        let view = self.round.view;
        let is_within_quota = |option: &PoolOption<'_>| {
            self.round
                .quota_projected
                .first_excess(&request.quota_subjects, &option.min_usage)
                .is_none()
        };
        let mut pools = request.allowed_pools(view);
        pools.retain(|pool| {
            self.orderable_counts.contains_key(pool)
                && options.iter().any(|option| option.pool == *pool && is_within_quota(option))
        });
        let has_gpus = |pool: &PoolId| {
            let managed_pool = view.managed_pools.get(pool);
            let first_shape = managed_pool.and_then(|managed_pool| {
                managed_pool.resources(&managed_pool.settings.shapes.first()?.name)
            });
            first_shape.is_some_and(|resources| resources.gpu_count > 0)
        };
        pools.sort_by_key(|pool| !request.shape.uses_gpus() && has_gpus(pool));
        pools
    }

    /// Places a task with the help of a pool's existing machines of `tier` or a better one.
    fn place_on_existing_machines(
        &mut self,
        task: UnplacedTask<'_>,
        pool: PoolId,
        tier: MachineTier,
    ) -> Option<Gang> {
        if !self.unused_latent_nodes[&pool]
            .iter()
            .any(|latent| MachineTier::for_job(latent, task.job) == tier)
        {
            return None;
        }
        for option_index in
            (0..task.options.len()).filter(|option_index| task.options[*option_index].pool == pool)
        {
            let nodes = self.existing_machine_nodes(task, option_index, tier);
            if let Some(node_count) =
                self.shortest_sufficient_prefix_len(task, option_index, &nodes)
            {
                let offering_to_order = None;
                return self.use_latent_nodes(
                    task,
                    option_index,
                    &nodes[..node_count],
                    offering_to_order,
                );
            }
        }
        None
    }

    /// The latent nodes that suit an option and belong to existing machines of `last_tier` or a
    /// better tier. For a task with a single group, returns no more nodes than it needs to start.
    fn existing_machine_nodes(
        &self,
        task: UnplacedTask<'_>,
        option_index: usize,
        last_tier: MachineTier,
    ) -> Vec<NodeId> {
        let task_shape = task.request.shape;
        let option = &task.options[option_index];
        let latent_nodes = &self.unused_latent_nodes[&option.pool];
        let tiers = MachineTier::ALL.into_iter().filter(|tier| *tier <= last_tier);
        let nodes = tiers
            .flat_map(|tier| {
                latent_nodes
                    .iter()
                    .filter(move |latent| MachineTier::for_job(latent, task.job) == tier)
            })
            .map(|latent| latent.node)
            .filter(|node_id| self.round.latent_node_suits(*node_id, task.request, option));
        // With several groups, a node may suit only one of them, so the number needed is unknown.
        let nodes_max =
            if task_shape.groups.len() == 1 { task_shape.nodes_min() as usize } else { usize::MAX };
        nodes.take(nodes_max).collect()
    }

    /// Orders machines in a pool. An offering that is avoided after early losses is used only if no
    /// other lets the task start.
    fn order_in_pool(
        &mut self,
        task: UnplacedTask<'_>,
        pool: PoolId,
    ) -> Result<OrderOutcome, StockExhausted> {
        let avoided_offerings = self.avoided_offerings(task.job, pool);
        if !avoided_offerings.is_empty() {
            let blocker_count_before = self.order_blockers.len();
            match self.order_first_suitable_shape(task, pool, &avoided_offerings)? {
                OrderOutcome::NotPlaced => self.order_blockers.truncate(blocker_count_before),
                outcome @ (OrderOutcome::Placed(_) | OrderOutcome::AwaitingMeasurement) => {
                    return Ok(outcome);
                }
            }
        }
        self.order_first_suitable_shape(task, pool, &[])
    }

    /// The offerings that a job avoids because their machines were lost early. After a single such
    /// loss, a gang may still order a replacement from the offering of its other machines, unless
    /// they are draining or being deleted.
    fn avoided_offerings(&self, job_id: JobId, pool: PoolId) -> Vec<Offering> {
        let view = self.round.view;
        let Some(managed_pool) = view.managed_pools.get(&pool) else { return Vec::new() };
        let mut avoided_offerings = managed_pool.avoided_offerings(self.round.now_ms).to_vec();
        if managed_pool.waste.as_ref().is_some_and(|waste| waste.early_losses <= 1) {
            avoided_offerings.retain(|offering| {
                !view.machines_of(pool).any(|(_, machine)| {
                    machine.gang_job == Some(job_id)
                        && machine.is_active()
                        && machine.offering == *offering
                })
            });
        }
        avoided_offerings
    }

    /// Orders machines of the pool's first shape that lets a task start without using
    /// `avoided_offerings`. If there is no such shape, records the causes in `order_blockers`.
    fn order_first_suitable_shape(
        &mut self,
        task: UnplacedTask<'_>,
        pool: PoolId,
        avoided_offerings: &[Offering],
    ) -> Result<OrderOutcome, StockExhausted> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let Some(managed_pool) = view.managed_pools.get(&pool) else {
            return Ok(OrderOutcome::NotPlaced);
        };
        let nodes_min = task.request.shape.nodes_min();
        let pool_blocker = supply::find_order_blocker(view, now_ms, task.request, pool);
        for assessment in supply::assess_shapes(view, pool, managed_pool, task.request.shape) {
            // A pool may order a second capacity type as a fallback, such as dedicated VMs instead
            // of spot VMs. Use it only if the primary type (`fallback_capacity_type: None`) has no
            // offering to try.
            if let Ok(shape @ SuitableShape { fallback_capacity_type: Some(_), .. }) = assessment
                && self
                    .offerings_to_try(
                        pool,
                        managed_pool,
                        SuitableShape { fallback_capacity_type: None, ..shape },
                        avoided_offerings,
                    )
                    .is_ok()
            {
                continue;
            }
            let cause = match (assessment, pool_blocker.clone()) {
                // An unsuitable shape takes precedence over the pool's blocker. The exception is a
                // shape that the provider has not described yet: the blocker, such as a missing
                // provider, may be the reason why its resources are unknown.
                (Err(WaitCause::UnknownResources(_, None)) | Ok(_), Some(cause))
                | (Err(cause), _) => cause,
                (Ok(shape), None) => {
                    match self.offerings_to_try(pool, managed_pool, shape, avoided_offerings) {
                        Err(cause) => cause,
                        Ok(offerings) if shape.needs_measurement => {
                            return self.order_machine_to_measure(task, pool, shape, &offerings[0]);
                        }
                        Ok(offerings) => match self.order_shape(task, pool, shape, offerings)? {
                            Some(gang) => return Ok(OrderOutcome::Placed(gang)),
                            None if self.orderable_counts[&pool] < nodes_min => {
                                WaitCause::PoolAtMax
                            }
                            // Another obstacle, such as a quota that exclusive nodes would exceed.
                            // Try the next shape.
                            None => continue,
                        },
                    }
                }
            };
            self.order_blockers.push(PoolWait { pool, cause });
        }
        Ok(OrderOutcome::NotPlaced)
    }

    /// The offerings of a machine shape that are worth trying: the first that is not in backoff,
    /// and those in zones where the pool has machines. If none is available, returns the cause.
    fn offerings_to_try(
        &self,
        pool: PoolId,
        managed_pool: &ManagedPool,
        shape: SuitableShape<'_>,
        avoided_offerings: &[Offering],
    ) -> Result<Vec<Offering>, WaitCause> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let offerings = || {
            managed_pool
                .settings
                .offerings()
                .filter(|offering| {
                    *offering.shape == *shape.name
                        && offering.fallback_capacity_type == shape.fallback_capacity_type
                })
                .filter(|offering| !avoided_offerings.contains(offering))
        };
        let mut available_offerings =
            offerings().filter(|offering| managed_pool.active_backoff(offering, now_ms).is_none());
        let Some(first_offering) = available_offerings.next() else {
            let backoffs =
                offerings().filter_map(|offering| managed_pool.active_backoff(&offering, now_ms));
            let first_to_end = backoffs.min_by_key(|backoff| backoff.until_ms).cloned();
            // If no offering is in backoff either, there is none to try, so the pool cannot grow.
            return Err(first_to_end.map_or(WaitCause::PoolAtMax, WaitCause::Backoff));
        };
        let is_zone_in_use = |offering: &Offering| {
            view.machines_of(pool).any(|(_, machine)| machine.offering.zone == offering.zone)
        };
        Ok(std::iter::once(first_offering)
            .chain(available_offerings.filter(is_zone_in_use))
            .collect())
    }

    /// Orders machines of a shape in the zone that needs the fewest new ones.
    fn order_shape(
        &mut self,
        task: UnplacedTask<'_>,
        pool: PoolId,
        shape: SuitableShape<'_>,
        offerings: Vec<Offering>,
    ) -> Result<Option<Gang>, StockExhausted> {
        let new_count_max =
            task.request.shape.nodes_min().min(self.orderable_counts[&pool]) as usize;
        let mut best_candidate: Option<OrderCandidate<'_>> = None;
        for offering in &offerings {
            for (option_index, option) in task.options.iter().enumerate() {
                // No candidate is better than one that needs a single new machine. An option
                // without a zone spans zones, so it is tried only if no single zone works.
                let cannot_improve = best_candidate
                    .as_ref()
                    .is_some_and(|best| best.new_count <= 1 || option.zone.is_none());
                if cannot_improve
                    || option.pool != pool
                    || !shape.matches_offering(offering, option)
                {
                    continue;
                }
                let last_tier = MachineTier::Draining;
                let mut nodes = self.existing_machine_nodes(task, option_index, last_tier);
                let existing_count = nodes.len();
                nodes.extend(self.next_stock_nodes(
                    pool,
                    offering,
                    new_count_max.min(ORDER_MACHINES_MAX),
                )?);
                let Some(node_count) =
                    self.shortest_sufficient_prefix_len(task, option_index, &nodes)
                else {
                    continue;
                };
                nodes.truncate(node_count);
                let new_count = node_count.saturating_sub(existing_count);
                if best_candidate.as_ref().is_none_or(|best| new_count < best.new_count) {
                    best_candidate =
                        Some(OrderCandidate { new_count, option_index, nodes, offering });
                }
            }
        }
        Ok(best_candidate.and_then(|best| {
            self.use_latent_nodes(task, best.option_index, &best.nodes, Some(best.offering))
        }))
    }

    /// Orders one machine to measure the real resources of a shape, since the estimate does not
    /// prove that the task fits. Orders nothing if such a machine is already starting or ordered.
    fn order_machine_to_measure(
        &mut self,
        task: UnplacedTask<'_>,
        pool: PoolId,
        shape: SuitableShape<'_>,
        offering: &Offering,
    ) -> Result<OrderOutcome, StockExhausted> {
        let has_shape = |other: &Offering| *other.shape == *shape.name;
        let view = self.round.view;
        let will_be_measured = |(id, machine): (MachineId, &Machine)| {
            machine.is_active()
                && has_shape(&machine.offering)
                && view.managed_pools[pool].is_representative(id, machine)
        };
        let is_already_ordered = view.machines_of(pool).any(will_be_measured)
            || self
                .ordered_counts
                .keys()
                .any(|(ordered_pool, other)| *ordered_pool == pool && has_shape(other));
        if !is_already_ordered {
            if self.orderable_counts[&pool] == 0 {
                self.order_blockers.push(PoolWait { pool, cause: WaitCause::PoolAtMax });
                return Ok(OrderOutcome::NotPlaced);
            }
            let nodes = self.next_stock_nodes(pool, offering, 1)?;
            let gang_job = None;
            self.add_order(task, pool, offering, &nodes, gang_job);
            // The new machine's node is now in the round, and may be all that the task needs.
            for option_index in (0..task.options.len())
                .filter(|option_index| task.options[*option_index].pool == pool)
            {
                if let Some(gang) = self.try_placing_with(task, option_index, &[]) {
                    return Ok(OrderOutcome::Placed(gang));
                }
            }
        }
        self.order_blockers
            .push(PoolWait { pool, cause: WaitCause::MeasuringShape(shape.name.into()) });
        Ok(OrderOutcome::AwaitingMeasurement)
    }

    /// The next `count` nodes of an offering's stock.
    fn next_stock_nodes(
        &self,
        pool: PoolId,
        offering: &Offering,
        count: usize,
    ) -> Result<Vec<NodeId>, StockExhausted> {
        let key = (pool, offering.clone());
        let used_count = self.ordered_counts.get(&key).copied().unwrap_or(0);
        let stock = self.world.stock.get(&key).map_or(&[][..], Vec::as_slice);
        let nodes = stock.get(used_count..used_count + count).map(<[NodeId]>::to_vec);
        nodes.ok_or(StockExhausted {
            pool,
            offering: offering.clone(),
            needed_node_count: used_count + count,
        })
    }

    /// The length of the shortest prefix of `nodes` with which the task can be placed.
    fn shortest_sufficient_prefix_len(
        &mut self,
        task: UnplacedTask<'_>,
        option_index: usize,
        nodes: &[NodeId],
    ) -> Option<usize> {
        if nodes.is_empty() {
            return None;
        }
        self.try_placing_with(task, option_index, nodes)?;
        let mut failing_len = 0;
        let mut sufficient_len = nodes.len();
        while sufficient_len - failing_len > 1 {
            let middle = failing_len.midpoint(sufficient_len);
            match self.try_placing_with(task, option_index, &nodes[..middle]) {
                Some(_) => sufficient_len = middle,
                None => failing_len = middle,
            }
        }
        Some(sufficient_len)
    }

    /// The gang that the scheduler would choose if these latent nodes accepted placements. If the
    /// gang would exceed a quota, records the option in `over_quota_options`.
    fn try_placing_with(
        &mut self,
        task: UnplacedTask<'_>,
        option_index: usize,
        nodes: &[NodeId],
    ) -> Option<Gang> {
        nodes.iter().for_each(|node_id| self.round.open_node(*node_id));
        let mut single_option =
            PoolOptions { allowed: vec![task.options[option_index].clone()], over_quota: None };
        let gang = self.round.choose_gang(task.request, &mut single_option);
        nodes.iter().for_each(|node_id| self.round.close_node(*node_id));
        self.over_quota_options
            .extend(single_option.over_quota.map(|over_quota| (option_index, over_quota)));
        gang.map(|gang| Gang { option_index, ..gang })
    }

    /// Chooses the gang, and adds its latent nodes to the round. For those that have no machine
    /// yet, orders machines from `offering`.
    fn use_latent_nodes(
        &mut self,
        task: UnplacedTask<'_>,
        option_index: usize,
        nodes: &[NodeId],
        offering: Option<&Offering>,
    ) -> Option<Gang> {
        let gang = self.try_placing_with(task, option_index, nodes)?;
        let pool = task.options[option_index].pool;
        let mut new_nodes = Vec::new();
        for node_id in nodes {
            let is_from_stock =
                self.unused_latent_nodes[&pool].iter().all(|latent| latent.node != *node_id);
            if is_from_stock {
                new_nodes.push(*node_id);
            } else if gang.assignments.iter().any(|assignment| assignment.node == *node_id) {
                self.admit_existing_machine(pool, *node_id);
            }
        }
        if let Some(offering) = offering.filter(|_| !new_nodes.is_empty()) {
            // Use the whole gang's size: during a repair, `request.shape` may have fewer nodes.
            let is_gang = task.request.full_shape.nodes_min() > 1;
            self.add_order(task, pool, offering, &new_nodes, is_gang.then_some(task.job));
        }
        Some(gang)
    }

    /// Adds the latent node of an existing machine to the round.
    fn admit_existing_machine(&mut self, pool: PoolId, node_id: NodeId) {
        let Some(latent_nodes) = self.unused_latent_nodes.get_mut(&pool) else { return };
        let Some(index) = latent_nodes.iter().position(|latent| latent.node == node_id) else {
            return;
        };
        let LatentNode { machine, is_draining, .. } = latent_nodes.remove(index);
        self.round.admit_node(node_id);
        if is_draining {
            self.forecast.machines_to_undrain.push(machine);
        } else {
            self.starting_nodes.insert(node_id, Some(machine));
        }
    }

    /// Orders machines for these nodes of an offering's stock, and adds the nodes to the round.
    /// `gang_job` is the job whose multi-node task needs all of them. Orders without one are merged
    /// where possible.
    fn add_order(
        &mut self,
        task: UnplacedTask<'_>,
        pool: PoolId,
        offering: &Offering,
        nodes: &[NodeId],
        gang_job: Option<JobId>,
    ) {
        let workspace = task.request.quota_subjects.workspace;
        let count = supply::count_u32(nodes.iter());
        for node_id in nodes {
            self.round.admit_node(*node_id);
            self.starting_nodes.insert(*node_id, None);
        }
        *self.ordered_counts.entry((pool, offering.clone())).or_default() += nodes.len();
        self.orderable_counts.entry(pool).and_modify(|orderable_count| *orderable_count -= count);
        let can_merge = |order: &&mut NewMachines| {
            order.gang_job.is_none()
                && gang_job.is_none()
                && order.pool == pool
                && order.offering == *offering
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
                gang_job,
                workspace,
            }),
        }
    }
}

impl Round<'_> {
    /// Takes a latent node out of the round, which reverses `admit_node`.
    pub(super) fn withdraw_node(&mut self, node_id: NodeId) {
        let Some(index_entry) = self.cache.node_index.get(node_id) else {
            return;
        };
        self.ledger.node_kinds[index_entry.kind_index].schedulable_nodes.remove(&node_id);
        self.close_node(node_id);
    }

    /// Adds a latent node to the round's schedulable nodes, and opens it.
    fn admit_node(&mut self, node_id: NodeId) {
        let Some(index_entry) = self.cache.node_index.get(node_id) else {
            return;
        };
        self.ledger.node_kinds[index_entry.kind_index].schedulable_nodes.insert(node_id, ());
        self.open_node(node_id);
    }

    /// Lets placements use a latent node, even if it is not admitted.
    fn open_node(&mut self, node_id: NodeId) {
        let Some(index_entry) = self.cache.node_index.get(node_id) else { return };
        self.ledger.node_kinds[index_entry.kind_index].open_nodes.insert(index_entry.free_key, ());
    }

    /// Stops placements from using a latent node.
    fn close_node(&mut self, node_id: NodeId) {
        let Some(index_entry) = self.cache.node_index.get(node_id) else { return };
        self.ledger.node_kinds[index_entry.kind_index].open_nodes.remove(&index_entry.free_key);
    }

    /// Whether an assignment of some group of a task fits on a latent node.
    fn latent_node_suits(
        &self,
        node_id: NodeId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> bool {
        let Some(index_entry) = self.cache.node_index.get(node_id) else { return false };
        let kind = &self.ledger.node_kinds[index_entry.kind_index];
        (0..option.demands.len()).any(|group_index| {
            self.kind_suits_group(request, option, group_index, kind)
                && self.fits_now(request, option, group_index, node_id)
        })
    }
}
