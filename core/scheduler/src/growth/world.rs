//! The view of a forecast: a copy of the state as it will be within minutes.
//!
//! It has a **latent** node for each machine that may come. A forecast uses such a node only once a
//! task has found no room without it.

use super::supply::{Requirements, expected_node};
use crate::job_classes::JobClasses;
use std::collections::BTreeMap;
use yard_common::id::{JobId, MachineId, NodeId, PoolId, TokenId};
use yard_common::state::NodeState;
use yard_core::provision::{
    Bootstrap, Machine, MachinePhase, ManagedPool, Offering, OrderId, Reason,
};
use yard_core::state::{Node, State};
use yard_core::table::Ordered;

/// The factor by which the stock of an offering grows when a forecast runs out of it.
const STOCK_GROWTH: usize = 8;

/// A copy of the state, and its latent nodes.
pub(super) struct World {
    pub(super) state: State,
    /// The latent nodes of existing machines, in the order of their pool's offerings.
    pub(super) latent: BTreeMap<PoolId, Vec<Latent>>,
    /// The latent nodes of machines that could be ordered.
    pub(super) stock: BTreeMap<(PoolId, Offering), Vec<NodeId>>,
    /// How many machines each pool may order.
    pub(super) room: BTreeMap<PoolId, u32>,
    requirements: Requirements,
}

/// The node of an existing machine that takes no jobs now.
#[derive(Clone, Copy, Debug)]
pub(super) struct Latent {
    pub(super) node: NodeId,
    pub(super) machine: MachineId,
    /// The job that it was ordered for, if that is a gang.
    pub(super) gang: Option<JobId>,
    /// Whether it drains because it was idle. Otherwise it is on its way.
    pub(super) is_draining: bool,
}

/// A forecast needs more nodes of an offering than the stock has.
#[derive(Debug)]
pub(super) struct Shortfall {
    pub(super) pool: PoolId,
    pub(super) offering: Offering,
    /// The total number of nodes needed so far.
    pub(super) nodes: usize,
}

impl World {
    pub(super) fn new(view: &State, now_ms: u64, classes: &JobClasses) -> World {
        let running = view.flexible.iter().map(|(id, ())| view.allocations[*id].job);
        let jobs = classes.heads().chain(running);
        let mut world = World {
            state: view.clone(),
            latent: BTreeMap::new(),
            stock: BTreeMap::new(),
            room: view.managed_pools.iter().map(|(id, _)| (*id, view.order_room(*id))).collect(),
            requirements: Requirements::of(jobs.flat_map(|id| view.jobs[id].plan.alternatives())),
        };
        for (id, node) in view.nodes.iter() {
            let is_away = node.state == NodeState::Suspect || node.is_away(now_ms);
            if is_away || node.state == NodeState::Up && !node.leftovers.is_empty() {
                settle(&mut world.state.nodes[id]);
            }
        }
        for (pool, managed) in view.managed_pools.iter() {
            let offerings: Vec<Offering> = managed.settings.offerings().collect();
            let mut latent = Vec::new();
            for (id, machine) in view.machines_of(*pool) {
                let position =
                    || offerings.iter().position(|offering| *offering == machine.offering);
                let added = world.add_machine(view, now_ms, managed, id, machine);
                latent.extend(added.map(|added| (position(), added)));
            }
            latent.sort_by_key(|(position, _)| *position);
            world.latent.insert(*pool, latent.into_iter().map(|(_, added)| added).collect());
        }
        world
    }

    /// Adds nodes for new machines of an offering.
    pub(super) fn add_stock(&mut self, shortfall: &Shortfall) {
        let Shortfall { pool, offering, nodes } = shortfall;
        let managed = self.state.managed_pools.get(pool).expect("only managed pools run short");
        let node = self.expected(*pool, managed, &offering.shape);
        let node = node.expect("only described shapes run short");
        // One record gives all of them their zone and capacity. It is in no index.
        let machine = MachineId(self.state.machine_last + 1);
        let record = placeholder(*pool, managed, offering, machine);
        self.state.machine_last = machine.0;
        self.state.machines.insert(machine, record);
        let key = (*pool, offering.clone());
        let mut stock = self.stock.remove(&key).unwrap_or_default();
        let wanted = (stock.len().max(1) * STOCK_GROWTH).min(self.room[pool] as usize).max(*nodes);
        while stock.len() < wanted {
            stock.push(self.push(Node { machine: Some(machine), ..node.clone() }));
        }
        self.stock.insert(key, stock);
    }

    /// Gives a machine its latent node, if it takes no jobs now and soon could.
    fn add_machine(
        &mut self,
        view: &State,
        now_ms: u64,
        managed: &ManagedPool,
        id: MachineId,
        machine: &Machine,
    ) -> Option<Latent> {
        let latent =
            |node, is_draining| Latent { node, machine: id, gang: machine.gang, is_draining };
        let Some((node_id, node)) = machine.node.map(|node| (node, &view.nodes[node])) else {
            let expected = self.expected(machine.pool, managed, &machine.offering.shape);
            let expected = expected.filter(|_| machine.counts_toward_min())?;
            return Some(latent(self.push(Node { machine: Some(id), ..expected }), false));
        };
        if !machine.counts_toward_min() {
            let can_stay = machine.phase == MachinePhase::Draining
                && machine.reason == Some(Reason::Idle)
                && node.state == NodeState::Up;
            let node = &mut self.state.nodes[node_id];
            node.drain = None;
            node.cordoned |= !can_stay;
            return node.takes_work(now_ms).then(|| latent(node_id, true));
        }
        if !is_starting(managed, machine, node, now_ms) {
            return None;
        }
        // Its GPUs and capabilities may appear only with its setup.
        let expected = self.expected(machine.pool, managed, &machine.offering.shape)?;
        let copy = &mut self.state.nodes[node_id];
        if node.allocations.is_empty() && node.spare_of.is_none() {
            let name = node.name.clone();
            let drain = node.drain.clone();
            let notice = node.notice.clone();
            *copy = Node { name, drain, notice, machine: Some(id), ..expected };
        } else {
            copy.facts.make_mut().capabilities.clone_from(&expected.facts.capabilities);
            (copy.state, copy.setup_due) = (NodeState::Up, false);
        }
        copy.takes_work(now_ms).then(|| latent(node_id, false))
    }

    fn expected(&self, pool: PoolId, managed: &ManagedPool, shape: &str) -> Option<Node> {
        let is_measured = managed.shapes.get(managed.shape_position(shape)?)?.measured.is_some();
        Some(expected_node(pool, managed.resources(shape)?, is_measured, &self.requirements))
    }

    fn push(&mut self, node: Node) -> NodeId {
        // No real node has a space in its name.
        let name = format!("latent {}", self.state.nodes.next_id());
        self.state.nodes.push(&name, Node { name: name.as_str().into(), ..node })
    }
}

/// Treats a briefly unreachable node as up, and the processes of finished attempts as reaped. Both
/// take less time than a boot.
fn settle(node: &mut Node) {
    (node.state, node.maintenance_until_ms) = (NodeState::Up, 0);
    let leftovers = std::mem::take(&mut node.leftovers);
    let mut in_doubt = Ordered::default();
    for (id, leftover) in leftovers.iter() {
        if leftover.in_doubt {
            in_doubt.insert(*id, leftover.clone());
        } else {
            node.give_back(&leftover.amounts, &leftover.gpus);
        }
    }
    node.leftovers = in_doubt;
}

/// Whether a machine that has joined is still starting, rebooting or running its pool's setup.
fn is_starting(managed: &ManagedPool, machine: &Machine, node: &Node, now_ms: u64) -> bool {
    let deadline_ms = |at_ms: u64| at_ms.saturating_add(managed.settings.boot_timeout_ms);
    let reboots = machine.rebooted_ms.is_some_and(|at_ms| now_ms < deadline_ms(at_ms));
    let is_in_setup = node.setup_due && node.state != NodeState::Lost && !node.cordoned;
    machine.ready_ms.is_none() || is_in_setup || reboots && !node.takes_work(now_ms)
}

/// The record of the machines of an offering that are not ordered yet.
fn placeholder(pool: PoolId, managed: &ManagedPool, offering: &Offering, id: MachineId) -> Machine {
    Machine {
        name: "".into(),
        pool,
        provider: managed.settings.provider,
        order: OrderId(id),
        gang: None,
        offering: offering.clone(),
        capacity: managed.settings.capacity_of(offering),
        price_micros: None,
        bootstrap: Bootstrap::default(),
        token: TokenId::from_u128(0),
        phase: MachinePhase::Requested,
        phase_ms: 0,
        reason: None,
        node: None,
        ordered_ms: 0,
        created_ms: None,
        ready_ms: None,
        idle_since_ms: None,
        busy_since_ms: None,
        busy_ms: 0,
        unhealthy_since_ms: None,
        reboots: 0,
        reboots_done: 0,
        rebooted_ms: None,
        drains: 0,
        unsaved: None,
        retrying: None,
        secret_sha256: [0; 32],
        running: None,
        is_initial: false,
        excused: Vec::new(),
        meter: None,
        kept_since_ms: None,
    }
}
