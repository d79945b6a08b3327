//! The **world** of a forecast: a copy of the state as it will be within minutes.
//!
//! The copy has a **latent** node for each machine that may become available. A forecast uses such
//! a node only for a task that does not fit without it. The latent nodes for machines that could be
//! ordered are an offering's **stock**.

use super::supply::{Requirements, expected_node};
use crate::job_classes::JobClasses;
use std::collections::BTreeMap;
use yard_common::id::{JobId, MachineId, NodeId, PoolId, TokenId};
use yard_common::state::NodeState;
use yard_core::provision::{
    FirstBootInputs, Machine, MachinePhase, ManagedPool, Offering, OrderId, RebootOrRemovalReason,
};
use yard_core::state::{Node, State};
use yard_core::table::OrderedMap;

/// The factor by which the stock of an offering grows when a forecast runs out of it.
const STOCK_GROWTH: usize = 8;

/// A copy of the state, and its latent nodes.
pub(super) struct ForecastWorld {
    pub(super) state: State,
    /// The latent nodes of existing machines, by pool. Each list is in the order of the pool's
    /// offerings.
    pub(super) latent_nodes_of_machines: BTreeMap<PoolId, Vec<LatentNode>>,
    /// The latent nodes of machines that could be ordered.
    pub(super) stock: BTreeMap<(PoolId, Offering), Vec<NodeId>>,
    /// How many machines each pool may order.
    pub(super) orderable_counts: BTreeMap<PoolId, u32>,
    requirements: Requirements,
}

/// The latent node of an existing machine, which accepts no jobs now.
#[derive(Clone, Copy, Debug)]
pub(super) struct LatentNode {
    pub(super) node: NodeId,
    pub(super) machine: MachineId,
    /// The job whose gang needs all machines of this machine's order; `None` if each is useful
    /// alone.
    pub(super) gang_job: Option<JobId>,
    /// Whether the machine is draining because it was idle. Otherwise it is starting.
    pub(super) is_draining: bool,
}

/// The error of a forecast that needs more nodes of an offering than the stock has.
#[derive(Debug)]
pub(super) struct StockExhausted {
    pub(super) pool: PoolId,
    pub(super) offering: Offering,
    /// The total number of nodes needed so far.
    pub(super) needed_node_count: usize,
}

impl ForecastWorld {
    pub(super) fn new(view: &State, now_ms: u64, classes: &JobClasses) -> ForecastWorld {
        // Expandable allocations are those that have spares or can grow.
        let expandable_jobs =
            view.spare_or_elastic_allocations.iter().map(|(id, ())| view.allocations[*id].job);
        // The first job of each class, its head, represents all jobs of that class.
        let jobs = classes.heads().chain(expandable_jobs);
        let mut world = ForecastWorld {
            state: view.clone(),
            latent_nodes_of_machines: BTreeMap::new(),
            stock: BTreeMap::new(),
            orderable_counts: view
                .managed_pools
                .iter()
                .map(|(id, _)| (*id, view.orderable_machine_count(*id)))
                .collect(),
            requirements: Requirements::from_task_shapes(
                jobs.flat_map(|id| view.jobs[id].compiled.alternatives()),
            ),
        };
        for (id, node) in view.nodes.iter() {
            let is_briefly_unavailable =
                node.state == NodeState::Suspect || node.is_away_for_maintenance(now_ms);
            if is_briefly_unavailable
                || node.state == NodeState::Up && !node.leftover_assignments.is_empty()
            {
                assume_recovered(&mut world.state.nodes[id]);
            }
        }
        for (pool, managed_pool) in view.managed_pools.iter() {
            let offerings: Vec<Offering> = managed_pool.settings.offerings().collect();
            let mut latent_nodes = Vec::new();
            for (id, machine) in view.machines_of(*pool) {
                let offering_index =
                    || offerings.iter().position(|offering| *offering == machine.offering);
                let latent_node =
                    world.add_or_update_node_of_machine(view, now_ms, managed_pool, id, machine);
                latent_nodes.extend(latent_node.map(|latent_node| (offering_index(), latent_node)));
            }
            latent_nodes.sort_by_key(|(offering_index, _)| *offering_index);
            world.latent_nodes_of_machines.insert(
                *pool,
                latent_nodes.into_iter().map(|(_, latent_node)| latent_node).collect(),
            );
        }
        world
    }

    /// Adds latent nodes to the stock of an offering.
    pub(super) fn add_stock(&mut self, exhausted: &StockExhausted) {
        let StockExhausted { pool, offering, needed_node_count } = exhausted;
        let managed_pool =
            self.state.managed_pools.get(pool).expect("only managed pools have a stock");
        let node = self.expected_node_of_shape(*pool, managed_pool, &offering.shape);
        let node = node.expect("a shape with a stock has known resources");
        // All these nodes share one machine record, which gives them their zone and capacity type.
        // The record is in none of the state's indexes.
        let machine_id = MachineId(self.state.last_machine_id + 1);
        let record = placeholder_machine(*pool, managed_pool, offering, machine_id);
        self.state.last_machine_id = machine_id.0;
        self.state.machines.insert(machine_id, record);
        let key = (*pool, offering.clone());
        let mut stock = self.stock.remove(&key).unwrap_or_default();
        let target_len = (stock.len().max(1) * STOCK_GROWTH)
            .min(self.orderable_counts[pool] as usize)
            .max(*needed_node_count);
        while stock.len() < target_len {
            stock.push(self.add_latent_node(Node { machine: Some(machine_id), ..node.clone() }));
        }
        self.stock.insert(key, stock);
    }

    /// Makes the copy of the state show a machine's node as it soon could be. Adds a node if the
    /// machine has not joined yet, and otherwise may change its existing node.
    ///
    /// Returns a latent node if the machine accepts no jobs now, but soon could. The existing node
    /// may have changed even if the result is `None`.
    fn add_or_update_node_of_machine(
        &mut self,
        view: &State,
        now_ms: u64,
        managed_pool: &ManagedPool,
        machine_id: MachineId,
        machine: &Machine,
    ) -> Option<LatentNode> {
        let starting_latent_node = |node| LatentNode {
            node,
            machine: machine_id,
            gang_job: machine.gang_job,
            is_draining: false,
        };
        let Some((node_id, node)) = machine.node.map(|node| (node, &view.nodes[node])) else {
            let expected_node =
                self.expected_node_of_shape(machine.pool, managed_pool, &machine.offering.shape);
            let expected_node = expected_node.filter(|_| machine.is_active())?;
            let node_id = self.add_latent_node(Node { machine: Some(machine_id), ..expected_node });
            return Some(starting_latent_node(node_id));
        };
        if !machine.is_active() {
            let can_undrain = machine.phase == MachinePhase::Draining
                && machine.reason == Some(RebootOrRemovalReason::Idle)
                && node.state == NodeState::Up;
            // Cancel the drain in the copy. If the real drain cannot be cancelled, also cordon the
            // node, so that the forecast does not use it.
            let node = &mut self.state.nodes[node_id];
            node.drain = None;
            node.is_cordoned |= !can_undrain;
            return node
                .accepts_work(now_ms)
                .then(|| LatentNode { is_draining: true, ..starting_latent_node(node_id) });
        }
        if !is_starting(managed_pool, machine, node, now_ms) {
            return None;
        }
        // The machine's GPUs and capabilities may appear only after its setup, so assume the
        // expected ones.
        let expected_node =
            self.expected_node_of_shape(machine.pool, managed_pool, &machine.offering.shape)?;
        let forecast_node = &mut self.state.nodes[node_id];
        let is_unused = node.allocations.is_empty() && node.spare_of.is_none();
        if is_unused {
            let name = node.name.clone();
            let drain = node.drain.clone();
            let notice = node.notice.clone();
            *forecast_node =
                Node { name, drain, notice, machine: Some(machine_id), ..expected_node };
        } else {
            forecast_node
                .inventory
                .make_mut()
                .capabilities
                .clone_from(&expected_node.inventory.capabilities);
            forecast_node.state = NodeState::Up;
            forecast_node.is_setup_incomplete = false;
        }
        forecast_node.accepts_work(now_ms).then(|| starting_latent_node(node_id))
    }

    /// The node that a new machine of a shape is expected to become; `None` if the shape's
    /// resources are unknown.
    fn expected_node_of_shape(
        &self,
        pool: PoolId,
        managed_pool: &ManagedPool,
        shape: &str,
    ) -> Option<Node> {
        let is_measured = managed_pool
            .shape_infos
            .get(managed_pool.shape_index(shape)?)?
            .measured_resources
            .is_some();
        Some(expected_node(pool, managed_pool.resources(shape)?, is_measured, &self.requirements))
    }

    fn add_latent_node(&mut self, node: Node) -> NodeId {
        // No real node has a space in its name.
        let name = format!("latent {}", self.state.nodes.next_id());
        self.state.nodes.push(&name, Node { name: name.as_str().into(), ..node })
    }
}

/// Assumes that a node has recovered, which takes less time than booting a new machine. The node is
/// then up and out of maintenance, and its *leftovers*, the assignments of finished attempts, are
/// reaped. Only a leftover that is in doubt, after the node was marked `Lost`, keeps its resources.
fn assume_recovered(node: &mut Node) {
    node.state = NodeState::Up;
    node.maintenance_until_ms = 0;
    let leftovers = std::mem::take(&mut node.leftover_assignments);
    let mut leftovers_in_doubt = OrderedMap::default();
    for (id, leftover) in leftovers.iter() {
        if leftover.may_still_run {
            leftovers_in_doubt.insert(*id, leftover.clone());
        } else {
            node.release(&leftover.amounts, &leftover.gpus);
        }
    }
    node.leftover_assignments = leftovers_in_doubt;
}

/// Whether a machine that has joined is still starting, rebooting or running its pool's setup.
fn is_starting(managed_pool: &ManagedPool, machine: &Machine, node: &Node, now_ms: u64) -> bool {
    let boot_deadline_at_ms = |requested_at_ms: u64| {
        requested_at_ms.saturating_add(managed_pool.settings.boot_timeout_ms)
    };
    let is_rebooting = machine
        .reboot_requested_at_ms
        .is_some_and(|requested_at_ms| now_ms < boot_deadline_at_ms(requested_at_ms));
    let is_in_setup =
        node.is_setup_incomplete && node.state != NodeState::Lost && !node.is_cordoned;
    machine.ready_at_ms.is_none() || is_in_setup || is_rebooting && !node.accepts_work(now_ms)
}

/// The machine record that stands for all of an offering's machines that are not ordered yet.
fn placeholder_machine(
    pool: PoolId,
    managed_pool: &ManagedPool,
    offering: &Offering,
    id: MachineId,
) -> Machine {
    Machine {
        name: "".into(),
        pool,
        provider: managed_pool.settings.provider,
        order: OrderId(id),
        gang_job: None,
        offering: offering.clone(),
        capacity_type: managed_pool.settings.capacity_type_of(offering),
        hourly_price_micros: None,
        first_boot_inputs: FirstBootInputs::default(),
        token_id: TokenId::from_u128(0),
        phase: MachinePhase::Requested,
        phase_since_ms: 0,
        reason: None,
        node: None,
        ordered_at_ms: 0,
        created_at_ms: None,
        ready_at_ms: None,
        idle_since_ms: None,
        busy_since_ms: None,
        past_busy_ms: 0,
        unusable_since_ms: None,
        reboots_requested: 0,
        reboots_done: 0,
        reboot_requested_at_ms: None,
        evacuation_number: 0,
        unsaved_data: None,
        last_retried_error: None,
        token_secret_sha256: [0; 32],
        last_drain_policy: None,
        is_initial: false,
        provisionally_free_retries: Vec::new(),
        meter: None,
        deletion_postponed_since_ms: None,
    }
}
