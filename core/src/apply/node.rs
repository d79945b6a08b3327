//! The lifecycle of nodes: joining, loss and return, maintenance, drains, and removal.

use super::Context;
use super::health::check_conditions;
use super::validation::{at_most_bytes, between, check_capacity, check_name};
use crate::command::{
    Actor, DrainPlan, Inventory, NodeCommand, Object, Rejection, Reply, Scope, check_capabilities,
    check_path_results,
};
use crate::detail;
use crate::event::Event;
use crate::feature;
use crate::job::{Floor, IsolationClass, Size};
use crate::lease::{Lift, Lost};
use crate::limits;
use crate::mutant;
use crate::provision::{MachinePhase, Reason};
use crate::state::{Allocation, Drain, Node, State, Timer};
use crate::table::{Ordered, Shared};
use yard_common::id::{Generation, LeaseId, MachineId, NodeId, PoolId, Sequence, TokenId};
use yard_common::state::NodeState;
use yard_common::{Amounts, ExitCause};

impl State {
    pub(super) fn run_node(
        &mut self,
        context: &mut Context,
        command: &NodeCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            NodeCommand::Join { token, secret_sha256, name, inventory } => {
                self.join(context, *token, secret_sha256, name, inventory)
            }
            NodeCommand::Update { node, inventory } => {
                self.update_inventory(context, *node, inventory)
            }
            NodeCommand::Suspect { node, lease } => {
                self.check_reachability_change(context, *node, *lease)?;
                self.transition_node(context, *node, NodeState::Suspect)
            }
            NodeCommand::Lost(lost) => self.mark_lost(context, lost),
            NodeCommand::Returned { node, lease } => {
                self.check_reachability_change(context, *node, *lease)?;
                self.transition_node(context, *node, NodeState::Up)
            }
            NodeCommand::Lift(lift) => self.lift_lease_promises(context, lift),
            NodeCommand::Maintenance { node, for_ms } => {
                self.set_maintenance(context, *node, *for_ms)
            }
            NodeCommand::GoesDown { node, for_ms } => {
                self.prepare_shutdown(context, *node, *for_ms)
            }
            NodeCommand::Notice { node, plan } => self.set_notice(context, *node, plan.as_ref()),
            NodeCommand::PinImage { node, allocation, digest } => {
                self.pin_image(context, *node, *allocation, *digest)
            }
            NodeCommand::Back(node) => self.mark_agent_back(context, *node),
            NodeCommand::Drain { node, plan } => self.drain(context, *node, plan),
            NodeCommand::Undrain(node) => self.undrain(context, *node),
            NodeCommand::ConfirmDead(node) => self.confirm_dead(context, *node),
            NodeCommand::Remove(node) => self.remove_node(context, *node),
            NodeCommand::DrainGpu { node, gpu, reason } => {
                self.drain_gpu(context, *node, gpu, reason)
            }
            NodeCommand::UndrainGpu { node, gpu } => self.undrain_gpu(context, *node, gpu),
            NodeCommand::Check(node) => self.check_node(context, *node),
        }
    }

    pub(super) fn node(&self, id: NodeId) -> Result<&Node, Rejection> {
        self.nodes.get(id).ok_or(Rejection::NotFound(Object::Node(id)))
    }

    fn join(
        &mut self,
        context: &mut Context,
        token: TokenId,
        secret_sha256: &[u8; 32],
        name: &str,
        inventory: &Inventory,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine_to_join(name, token, secret_sha256);
        let is_join_scope = |scope: &Scope| matches!(scope, Scope::Join(_));
        if machine.is_none() {
            // Check the token first: a caller without one must not learn which names are taken.
            self.check_token(context, token, secret_sha256, is_join_scope)?;
        }
        check_name(self.feature_level, "name", name)?;
        check_inventory(inventory)?;
        if let Some(id) = machine.and_then(|id| self.machines[id].node) {
            let Node { lease, generation, .. } = self.nodes[id];
            return Ok(Reply::Node { node: id, lease, generation });
        }
        if let Some(taken) = self.nodes.find(name) {
            return Err(Rejection::AlreadyExists(Object::Node(taken)));
        }
        if let Some((taken, _)) = self.machine_named(name).filter(|_| machine.is_none()) {
            return Err(Rejection::AlreadyExists(Object::Machine(taken)));
        }
        check_capacity(detail::too_many_nodes, self.nodes.len(), limits::NODES_MAX)?;
        let pool = match machine {
            Some(id) => self.machines[id].pool,
            None => match self.redeem_token(context, token, secret_sha256, is_join_scope)? {
                Scope::Join(pool) => pool,
                Scope::Login(_)
                | Scope::Session { .. }
                | Scope::Sso { .. }
                | Scope::Member
                | Scope::Renew(_) => {
                    return Err(Rejection::BadToken);
                }
            },
        };
        Ok(self.add_node(context, name, pool, machine, inventory))
    }

    fn add_node(
        &mut self,
        context: &mut Context,
        name: &str,
        pool: PoolId,
        machine: Option<MachineId>,
        inventory: &Inventory,
    ) -> Reply {
        let facts = inventory.clone();
        let lease = LeaseId(1);
        let generation = Generation(1);
        let device_parts = Shared::from(vec![0; facts.devices.len()]);
        let unwell = self.pools[pool].is_unwell(&facts);
        let setup_due = self.pools[pool].is_setup_due(&facts, machine.is_some());
        let node = Node {
            name: name.into(),
            pool,
            facts: Shared::from(facts),
            state: NodeState::Up,
            lease,
            generation,
            reported: Sequence(0),
            used: Amounts::ZERO,
            device_parts,
            allocations: Ordered::default(),
            leftovers: Ordered::default(),
            drain: None,
            cordoned: false,
            maintenance_until_ms: 0,
            back: false,
            resync: false,
            failures: Vec::new(),
            held_back: Vec::new(),
            cordon: None,
            cordons: 0,
            check: 0,
            unwell,
            setup_due,
            failing_ms: None,
            losses: None,
            boot_before: None,
            notice: None,
            spare_of: None,
            machine,
        };
        let id = self.nodes.push(name, node);
        let gpus = inventory.devices.len() as u32;
        let pool = &mut self.pools[pool];
        pool.nodes += 1;
        pool.floor = Some(Floor::with(pool.floor, &inventory.amounts, gpus));
        if let Some(sizes) = &mut pool.sizes {
            Size::add(sizes, &inventory.amounts, &inventory.devices);
        }
        context.events.push(Event::Node { node: id, state: NodeState::Up });
        if let Some(machine) = machine {
            self.link_machine(context, machine, id);
        }
        Reply::Node { node: id, lease, generation }
    }

    fn update_inventory(
        &mut self,
        context: &mut Context,
        id: NodeId,
        inventory: &Inventory,
    ) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        check_inventory(inventory)?;
        let pool = node.pool;
        let rebooted = node.facts.boot != inventory.boot
            || mutant!("change_is_boot") && node.facts.amounts != inventory.amounts;
        let mut device_pairs = node.facts.devices.iter().zip(&inventory.devices);
        let in_order = inventory.devices.len() >= node.facts.devices.len()
            && device_pairs.all(|(old, new)| old.uuid == new.uuid);
        if !rebooted && !in_order {
            let problem = detail::devices_reordered();
            return Err(Rejection::invalid("devices", problem));
        }
        if rebooted {
            self.note_loss(context, id, |_, _| true);
            self.note_boot(context, id, inventory);
            self.clear_node(context, id);
        }
        let node = &mut self.nodes[id];
        let previous_check = node.facts.checked;
        let is_resized =
            node.facts.amounts != inventory.amounts || node.facts.devices != inventory.devices;
        let facts = inventory.clone();
        node.device_parts.make_mut().resize(facts.devices.len(), 0);
        node.facts = Shared::from(facts);
        let lease = node.lease;
        let generation = node.generation;
        self.settle_health(context, id, previous_check);
        self.note_path_results(context, id);
        // Every new node reports once, and measuring takes time for each node of the pool.
        if is_resized || self.pools[pool].sizes.is_none() || self.feature_level < feature::SHARING {
            self.measure_pool(pool);
        }
        if let Some(machine) = self.nodes[id].machine {
            self.measure_shape(context, machine);
        }
        context.changed(Object::Node(id));
        Ok(Reply::Node { node: id, lease, generation })
    }

    /// Recomputes the node sizes of a pool. A managed pool has sizes even while it is empty.
    pub(super) fn measure_pool(&mut self, pool: PoolId) {
        let records_sizes = self.feature_level >= feature::NODE_FAULTS;
        let mut floor = None;
        let mut sizes = Vec::new();
        for (_, node) in self.nodes.iter().filter(|(_, node)| node.pool == pool) {
            let gpus = node.facts.devices.len() as u32;
            floor = Some(Floor::with(floor, &node.facts.amounts, gpus));
            Size::add(&mut sizes, &node.facts.amounts, &node.facts.devices);
        }
        for shape in
            self.managed_pools.get(&pool).into_iter().flat_map(|managed| managed.known_resources())
        {
            floor = Some(Floor::with(floor, &shape.amounts, shape.gpus.into()));
            Size::add(&mut sizes, &shape.amounts, &shape.devices());
        }
        let pool = &mut self.pools[pool];
        pool.floor = floor;
        pool.sizes = records_sizes.then_some(sizes);
    }

    /// Rejects a command that refers to a superseded lease.
    fn check_lease(&self, id: NodeId, lease: LeaseId) -> Result<&Node, Rejection> {
        let node = self.node(id)?;
        if node.lease == lease { Ok(node) } else { Err(Rejection::Stale(Object::Node(id))) }
    }

    /// Rejects a change of reachability if the lease is superseded, or if the node is away for
    /// maintenance.
    fn check_reachability_change(
        &self,
        context: &Context,
        id: NodeId,
        lease: LeaseId,
    ) -> Result<(), Rejection> {
        if self.check_lease(id, lease)?.is_away(context.now_ms) {
            let state = detail::in_maintenance();
            return Err(Rejection::WrongState(Object::Node(id), state));
        }
        Ok(())
    }

    /// Moves a node to another state.
    fn transition_node(
        &mut self,
        context: &mut Context,
        id: NodeId,
        to: NodeState,
    ) -> Result<Reply, Rejection> {
        let node = &mut self.nodes[id];
        if !node.state.may_become(to) {
            return Err(Rejection::WrongState(Object::Node(id), detail::node_state(node.state)));
        }
        node.state = to;
        context.events.push(Event::Node { node: id, state: to });
        Ok(Reply::Done)
    }

    /// Marks a node `Lost`, after a majority has promised never to renew its lease. Its shares are
    /// abandoned, except those of jobs with `tolerant` isolation.
    fn mark_lost(&mut self, context: &mut Context, lost: &Lost) -> Result<Reply, Rejection> {
        let id = lost.node;
        // Even if the agent is back: ranks that ran when it left rely on the whole maintenance
        // window.
        if self.check_lease(id, lost.lease)?.maintenance_until_ms > context.now_ms {
            let state = detail::maintenance_not_over();
            return Err(Rejection::WrongState(Object::Node(id), state));
        }
        let next = lost.next_lease(self.nodes[id].lease, self.membership.id);
        let next = next.ok_or(Rejection::Stale(Object::Node(id)))?;
        self.transition_node(context, id, NodeState::Lost)?;
        self.nodes[id].lease = next;
        self.bump(context, id);
        let is_tolerant =
            |state: &State, job| state.jobs[job].plan.isolation.class == IsolationClass::Tolerant;
        let is_abandoned =
            |state: &State, allocation: &Allocation| !is_tolerant(state, allocation.job);
        self.note_loss(context, id, is_abandoned);
        self.abandon_shares(context, id, is_abandoned);
        self.confirm_notice(context, id);
        if !self.nodes[id].allocations.is_empty() {
            if self.feature_level >= feature::RECOVERY {
                self.forget_tolerance(id);
            }
            let until_ms = context.in_ms(limits::TOLERANCE_MS);
            self.timers.set(until_ms, Timer::Tolerance(id));
        }
        Ok(Reply::Done)
    }

    /// Cancels the tolerance timers of a node's earlier losses. They would fire while its ranks
    /// rely on the period of the latest loss.
    fn forget_tolerance(&mut self, id: NodeId) {
        let earlier = self.timers.iter().filter(|(_, timer)| *timer == Timer::Tolerance(id));
        for (at_ms, timer) in earlier.collect::<Vec<_>>() {
            self.timers.unset(at_ms, timer);
        }
    }

    /// Issues a new lease, which voids promises about the old one that did not lead to the node's
    /// loss.
    fn lift_lease_promises(
        &mut self,
        context: &mut Context,
        lift: &Lift,
    ) -> Result<Reply, Rejection> {
        let id = lift.node;
        let next = lift.next_lease(self.node(id)?.lease);
        let next = next.ok_or(Rejection::Stale(Object::Node(id)))?;
        if self.nodes[id].state == NodeState::Suspect {
            self.transition_node(context, id, NodeState::Up)?;
        }
        self.nodes[id].lease = next;
        self.bump(context, id);
        let node = &self.nodes[id];
        Ok(Reply::Node { node: id, lease: node.lease, generation: node.generation })
    }

    fn set_maintenance(
        &mut self,
        context: &mut Context,
        id: NodeId,
        for_ms: u64,
    ) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        if node.state == NodeState::Lost {
            return Err(Rejection::WrongState(Object::Node(id), detail::node_state(node.state)));
        }
        if for_ms > limits::MAINTENANCE_MS_MAX {
            let problem = detail::duration_too_long(for_ms, limits::MAINTENANCE_MS_MAX);
            return Err(Rejection::invalid("for_ms", problem));
        }
        // Only the node's agent knows whether ranks still rely on the maintenance window.
        if for_ms == 0 && context.actor != Actor::Node(id) {
            return self.mark_agent_back(context, id);
        }
        let old_ms = node.maintenance_until_ms;
        self.timers.unset(old_ms, Timer::Maintenance(id));
        // Never shorten the window: ranks may rely on the time that was already granted.
        let until_ms = if for_ms == 0 { 0 } else { old_ms.max(context.in_ms(for_ms)) };
        let node = &mut self.nodes[id];
        node.maintenance_until_ms = until_ms;
        node.back = false;
        if until_ms > 0 {
            self.timers.set(until_ms, Timer::Maintenance(id));
        }
        context.changed(Object::Node(id));
        Ok(Reply::Done)
    }

    /// Prepares for a node's shutdown. All ranks of a gang are stopped together, so that they can
    /// checkpoint together, and none fails on a missing peer before the cause is known.
    fn prepare_shutdown(
        &mut self,
        context: &mut Context,
        id: NodeId,
        for_ms: u64,
    ) -> Result<Reply, Rejection> {
        if for_ms == 0 {
            return Err(Rejection::invalid("for_ms", detail::zero_shutdown_time()));
        }
        // Once the provider has reclaimed the machine, missing heartbeats mean a loss as usual.
        let remaining_ms =
            self.node(id)?.taken_ms().map(|at_ms| at_ms.saturating_sub(context.now_ms));
        self.set_maintenance(
            context,
            id,
            remaining_ms.map_or(for_ms, |remaining_ms| remaining_ms.clamp(1, for_ms)),
        )?;
        for allocation in self.allocations_on(id) {
            self.begin_stop_within(context, allocation, ExitCause::PlannedEvent, for_ms);
        }
        Ok(Reply::Done)
    }

    /// Records that a node's agent is back. Does nothing outside a maintenance window.
    fn mark_agent_back(&mut self, context: &mut Context, id: NodeId) -> Result<Reply, Rejection> {
        if self.node(id)?.is_away(context.now_ms) {
            self.nodes[id].back = true;
            context.changed(Object::Node(id));
        }
        Ok(Reply::Done)
    }

    fn drain(
        &mut self,
        context: &mut Context,
        id: NodeId,
        plan: &DrainPlan,
    ) -> Result<Reply, Rejection> {
        self.check_drain_change(id, plan.in_ms == 0)?;
        let latest_ms = plan.in_ms.max(plan.deadline_ms.unwrap_or(0));
        if latest_ms > limits::DURATION_MS_MAX {
            let problem = detail::duration_too_long(latest_ms, limits::DURATION_MS_MAX);
            return Err(Rejection::invalid("at", problem));
        }
        if plan.reason.len() > limits::REASON_BYTES_MAX {
            let problem = detail::text_too_long(limits::REASON_BYTES_MAX);
            return Err(Rejection::invalid("reason", problem));
        }
        self.begin_drain(context, id, plan);
        Ok(Reply::Done)
    }

    /// Replaces the drain of a node.
    pub(super) fn begin_drain(&mut self, context: &mut Context, id: NodeId, plan: &DrainPlan) {
        self.forget_drain(id);
        let at_ms = context.in_ms(plan.in_ms);
        let deadline_ms = plan.deadline_ms.map(|ms| at_ms.saturating_add(ms));
        self.timers.set(at_ms, Timer::Drain(id));
        if let Some(deadline_ms) = deadline_ms {
            self.timers.set(deadline_ms, Timer::Drain(id));
        }
        let reason = plan.reason.as_str().into();
        self.nodes[id].drain = Some(Drain { at_ms, deadline_ms, reason });
        context.changed(Object::Node(id));
    }

    /// Removes a node's drain and its timers.
    pub(super) fn forget_drain(&mut self, id: NodeId) {
        if let Some(drain) = self.nodes[id].drain.take() {
            self.timers.unset(drain.at_ms, Timer::Drain(id));
            if let Some(deadline_ms) = drain.deadline_ms {
                self.timers.unset(deadline_ms, Timer::Drain(id));
            }
        }
    }

    fn undrain(&mut self, context: &mut Context, id: NodeId) -> Result<Reply, Rejection> {
        self.check_drain_change(id, true)?;
        let node = &self.nodes[id];
        if node.drain.is_none() && !node.cordoned {
            if node.notice.is_some() {
                // This is the only way to clear the notice of an agent that no longer polls its
                // cloud.
                return self.set_notice(context, id, None);
            }
            let state = detail::not_drained();
            return Err(Rejection::WrongState(Object::Node(id), state));
        }
        let is_draining = |id: &MachineId| self.machines[*id].phase == MachinePhase::Draining;
        if let Some(machine) = node.machine.filter(is_draining) {
            self.keep_machine(context, machine)?;
        }
        self.forget_drain(id);
        self.end_cordon(id);
        context.changed(Object::Node(id));
        Ok(Reply::Done)
    }

    /// Handles an operator's confirmation that a node is powered off. Refused for a node that is
    /// `Up`, since its tasks would then run twice.
    fn confirm_dead(&mut self, context: &mut Context, id: NodeId) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        if node.state == NodeState::Up {
            let state = detail::node_alive();
            return Err(Rejection::WrongState(Object::Node(id), state));
        }
        let machine = node.machine;
        self.declare_dead(context, id);
        // A VM that is off still costs money.
        if let Some(id) = machine.filter(|id| self.machines[*id].phase < MachinePhase::Deleting) {
            self.begin_deletion(context, id, Reason::Operator);
        }
        Ok(Reply::Done)
    }

    /// Marks a node on which nothing runs any more as `Lost`, and frees all of its resources.
    pub(super) fn declare_dead(&mut self, context: &mut Context, id: NodeId) {
        if self.nodes[id].state != NodeState::Lost {
            self.nodes[id].state = NodeState::Lost;
            context.events.push(Event::Node { node: id, state: NodeState::Lost });
            if self.feature_level >= feature::RECOVERY {
                // Coordinators may have promised not to renew this lease, so the node could never
                // return under it.
                self.nodes[id].lease.0 += 1;
            }
        }
        self.clear_node(context, id);
    }

    fn remove_node(&mut self, context: &mut Context, id: NodeId) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        if node.machine.is_some() {
            let state = detail::node_is_managed(&node.name);
            return Err(Rejection::WrongState(Object::Node(id), state));
        }
        let takes_no_work = node.drain_ms().is_some_and(|at_ms| at_ms <= context.now_ms)
            || node.state == NodeState::Lost;
        if !node.is_idle() {
            let holder_count =
                node.allocations.len() + node.leftovers.len() + node.spare_of().len();
            let what = detail::node_busy(holder_count);
            return Err(Rejection::InUse(Object::Node(id), what));
        }
        if !takes_no_work {
            let state = detail::node_accepts_jobs();
            return Err(Rejection::WrongState(Object::Node(id), state));
        }
        self.drop_node(context, id);
        Ok(Reply::Done)
    }

    /// Removes a node that holds nothing.
    pub(super) fn drop_node(&mut self, context: &mut Context, id: NodeId) {
        let until_ms = self.nodes[id].maintenance_until_ms;
        self.forget_drain(id);
        self.forget_notice(id);
        self.end_cordon(id);
        self.timers.unset(until_ms, Timer::Maintenance(id));
        let name = self.nodes[id].name.clone();
        let pool = self.nodes[id].pool;
        self.nodes.remove(id, &name);
        self.pools[pool].nodes -= 1;
        self.measure_pool(pool);
        self.drop_tokens(context, |token| token.scope == Scope::Renew(id));
        self.drop_promises_of_node(id);
        self.forget_path_results(context, id);
        context.events.push(Event::Node { node: id, state: NodeState::Removed });
    }
}

/// Validates the inventory that a node reports.
fn check_inventory(inventory: &Inventory) -> Result<(), Rejection> {
    let Inventory { devices, labels, address, version, amounts, .. } = inventory;
    if devices.len() > limits::NODE_DEVICES_MAX {
        let problem = detail::too_many(devices.len(), limits::NODE_DEVICES_MAX);
        return Err(Rejection::invalid("devices", problem));
    }
    let mut uuids: Vec<_> = devices.iter().map(|device| &device.uuid).collect();
    uuids.sort_unstable();
    if uuids.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(Rejection::invalid("devices", detail::duplicate_gpu()));
    }
    let texts = devices.iter().flat_map(|device| [&device.uuid, &device.model]);
    let texts = texts.chain([address, version]);
    let mut texts = texts.chain(labels.iter().flat_map(|(key, value)| [key, value]));
    if texts.any(|text| text.len() > limits::LABEL_BYTES_MAX) {
        let problem = detail::entry_too_long(limits::LABEL_BYTES_MAX);
        return Err(Rejection::invalid("inventory", problem));
    }
    if labels.len() > limits::LABELS_MAX || !labels.is_sorted_by(|a, b| a.0 < b.0) {
        let problem = detail::invalid_labels(limits::LABELS_MAX);
        return Err(Rejection::invalid("labels", problem));
    }
    if amounts.cpu_milli == 0 || amounts.cpu_milli > limits::NODE_CPU_MILLI_MAX {
        let problem = detail::invalid_cpus(amounts.cpu_milli);
        return Err(Rejection::invalid("cpus", problem));
    }
    if amounts.memory_bytes.max(amounts.disk_bytes) > limits::NODE_BYTES_MAX {
        return Err(Rejection::invalid("memory", detail::invalid_capacity()));
    }
    if let Some(Err(problem)) = inventory.looked.as_deref().map(check_path_results) {
        return Err(Rejection::invalid("looked", problem));
    }
    if let Some(Err(problem)) = inventory.capabilities.as_deref().map(check_capabilities) {
        return Err(Rejection::invalid("capabilities", problem));
    }
    if let Some(unsaved) =
        inventory.evacuation.as_ref().and_then(|evacuation| evacuation.unsaved.as_ref())
    {
        between("evacuation.jobs", unsaved.jobs.len(), 0, limits::UNSAVED_JOBS_MAX)?;
        at_most_bytes("evacuation.why", unsaved.why.as_bytes(), limits::REASON_BYTES_MAX)?;
    }
    check_conditions(inventory)
}
