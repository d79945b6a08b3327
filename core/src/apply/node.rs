//! The lifecycle of nodes: joining, loss and return, maintenance, drains, and removal.
//!
//! A *maintenance window* is a period during which missed heartbeats do not mark a node `Lost`. The
//! node is *away for maintenance* from the start of the window until its agent reconnects.
//!
//! The field names in rejections, such as `for_ms` and `at`, are hashed, so they keep their
//! original spelling.

use super::Context;
use super::health::check_conditions;
use super::validation::{check_capacity, check_max_bytes, check_name, check_range};
use crate::command::{
    Actor, DrainSchedule, Inventory, NodeCommand, Object, Rejection, Reply, TokenScope,
    check_capabilities, validate_path_results,
};
use crate::detail;
use crate::event::Event;
use crate::feature;
use crate::job::{IsolationClass, NodeSize, SmallestNode};
use crate::lease::{LiftPromises, MarkLost};
use crate::limits;
use crate::mutant;
use crate::provision::{MachinePhase, RebootOrRemovalReason};
use crate::state::{Allocation, Drain, Node, State, Timer};
use crate::table::{OrderedMap, Shared};
use yard_common::id::{
    FeatureLevel, Generation, LeaseId, MachineId, NodeId, PoolId, Sequence, TokenId,
};
use yard_common::state::NodeState;
use yard_common::{Amounts, ExitCause};

impl State {
    pub(super) fn apply_node_command(
        &mut self,
        context: &mut Context,
        command: &NodeCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            NodeCommand::Join { token, secret_sha256, name, inventory } => {
                self.join_node(context, *token, secret_sha256, name, inventory)
            }
            NodeCommand::UpdateInventory { node, inventory } => {
                self.update_inventory(context, *node, inventory)
            }
            NodeCommand::MarkSuspect { node, lease } => {
                self.check_reachability_change(context, *node, *lease)?;
                self.transition_node(context, *node, NodeState::Suspect)
            }
            NodeCommand::MarkLost(loss) => self.mark_lost(context, loss),
            NodeCommand::MarkReachable { node, lease } => {
                self.check_reachability_change(context, *node, *lease)?;
                self.transition_node(context, *node, NodeState::Up)
            }
            NodeCommand::LiftLeasePromises(lift) => self.lift_lease_promises(context, lift),
            NodeCommand::SetMaintenance { node, duration_ms } => {
                self.set_maintenance(context, *node, *duration_ms)
            }
            NodeCommand::ShuttingDown { node, duration_ms } => {
                self.prepare_shutdown(context, *node, *duration_ms)
            }
            NodeCommand::SetNotice { node, notice } => {
                self.set_notice(context, *node, notice.as_ref())
            }
            NodeCommand::PinPackages { node, allocation, pins } => {
                self.pin_packages(*node, *allocation, pins)
            }
            NodeCommand::PinImage { node, allocation, digest } => {
                self.pin_image(context, *node, *allocation, *digest)
            }
            NodeCommand::ReportCheckpointEvent { node, event } => {
                Ok(self.on_checkpoint_event(context, *node, event))
            }
            NodeCommand::AgentReconnected(node) => self.mark_agent_reconnected(context, *node),
            NodeCommand::Drain { node, schedule } => self.drain_node(context, *node, schedule),
            NodeCommand::Undrain(node) => self.undrain_node(context, *node),
            NodeCommand::ConfirmDead(node) => self.confirm_dead(context, *node),
            NodeCommand::Remove(node) => self.remove_node(context, *node),
            NodeCommand::DrainGpu { node, gpu_uuid, reason } => {
                self.drain_gpu(context, *node, gpu_uuid, reason)
            }
            NodeCommand::UndrainGpu { node, gpu_uuid } => {
                self.undrain_gpu(context, *node, gpu_uuid)
            }
            NodeCommand::ForgetHistory { node, forgets_incidents, forgets_links } => {
                self.forget_node_history(context, *node, *forgets_incidents, *forgets_links)
            }
            NodeCommand::KillStoppingAttempts(node) => self.kill_attempts_on_node(context, *node),
            NodeCommand::SetStreamFault { node, reason } => {
                self.set_stream_fault(context, *node, reason.as_deref())
            }
            NodeCommand::RequestHealthCheck(node) => {
                self.apply_health_check_command(context, *node)
            }
        }
    }

    pub(super) fn node(&self, id: NodeId) -> Result<&Node, Rejection> {
        self.nodes.get(id).ok_or(Rejection::NotFound(Object::Node(id)))
    }

    /// Admits a new node: with a pool's join token, or as a machine that the cluster has ordered. A
    /// machine that has already joined gets the same node again.
    fn join_node(
        &mut self,
        context: &mut Context,
        token: TokenId,
        secret_sha256: &[u8; 32],
        name: &str,
        inventory: &Inventory,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine_to_join(name, token, secret_sha256);
        let is_join_scope = |scope: &TokenScope| matches!(scope, TokenScope::JoinPool(_));
        if machine.is_none() {
            // Check the token first: a caller without one must not learn which names are taken.
            self.check_token(context, token, secret_sha256, is_join_scope)?;
        }
        check_name(self.feature_level, "name", name)?;
        check_inventory(inventory, self.feature_level)?;
        if let Some(id) = machine.and_then(|id| self.machines[id].node) {
            let Node { lease, generation, .. } = self.nodes[id];
            return Ok(Reply::Node { node: id, lease, generation });
        }
        if let Some(existing_id) = self.nodes.find(name) {
            return Err(Rejection::AlreadyExists(Object::Node(existing_id)));
        }
        if let Some((existing_id, _)) = self.machine_named(name).filter(|_| machine.is_none()) {
            return Err(Rejection::AlreadyExists(Object::Machine(existing_id)));
        }
        check_capacity(detail::too_many_nodes, self.nodes.len(), limits::NODES_MAX)?;
        let pool = match machine {
            Some(id) => self.machines[id].pool,
            None => match self.redeem_token(context, token, secret_sha256, is_join_scope)? {
                TokenScope::JoinPool(pool) => pool,
                TokenScope::Login(_)
                | TokenScope::Session { .. }
                | TokenScope::SsoLink { .. }
                | TokenScope::JoinAsCoordinator
                | TokenScope::RenewNodeCertificate(_) => {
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
        let lease = LeaseId(1);
        let generation = Generation(1);
        let used_device_parts = Shared::from(vec![0; inventory.devices.len()]);
        let is_unhealthy = self.pools[pool].is_unhealthy(inventory);
        let is_setup_incomplete =
            self.pools[pool].is_setup_incomplete(inventory, machine.is_some());
        let node = Node {
            name: name.into(),
            pool,
            inventory: Shared::from(inventory.clone()),
            state: NodeState::Up,
            lease,
            generation,
            last_report_sequence: Sequence(0),
            used_amounts: Amounts::ZERO,
            used_device_parts,
            allocations: OrderedMap::default(),
            leftover_assignments: OrderedMap::default(),
            copy_wait_count: None,
            drain: None,
            is_cordoned: false,
            maintenance_until_ms: 0,
            has_returned_from_maintenance: false,
            accepts_report_sequence_gap: false,
            recent_faults: Vec::new(),
            drained_gpus: Vec::new(),
            cordon_details: None,
            cordon_count: 0,
            requested_health_check_number: 0,
            burn_in_check_number: None,
            link_reset_number: None,
            last_loss_at_ms: None,
            stream_fault: None,
            is_unhealthy,
            is_setup_incomplete,
            failure_streak_first_and_last_ms: None,
            loss_times_ms: None,
            previous_boot: None,
            notice: None,
            spare_of: None,
            machine,
            incidents: None,
        };
        let id = self.nodes.push(name, node);
        let gpu_count = inventory.devices.len() as u32;
        let pool = &mut self.pools[pool];
        pool.node_count += 1;
        pool.smallest_node =
            Some(SmallestNode::including_node(pool.smallest_node, &inventory.amounts, gpu_count));
        if let Some(sizes) = &mut pool.node_sizes {
            NodeSize::add_node(sizes, &inventory.amounts, &inventory.devices);
        }
        context.events.push(Event::NodeStateChanged { node: id, state: NodeState::Up });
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
        check_inventory(inventory, self.feature_level)?;
        let pool = node.pool;
        let has_rebooted = node.inventory.boot_id != inventory.boot_id
            || mutant!("resource_change_counts_as_reboot")
                && node.inventory.amounts != inventory.amounts;
        let mut device_pairs = node.inventory.devices.iter().zip(&inventory.devices);
        let keeps_device_order = inventory.devices.len() >= node.inventory.devices.len()
            && device_pairs.all(|(old, new)| old.uuid == new.uuid);
        if !has_rebooted && !keeps_device_order {
            let problem = detail::devices_reordered();
            return Err(Rejection::invalid("devices", problem));
        }
        self.record_new_faults(context, id, inventory);
        if has_rebooted {
            // A planned reboot stops the node's attempts first, so remaining ones indicate a crash.
            if !self.nodes[id].allocations.is_empty() {
                self.require_burn_in_after_loss(context, id);
            }
            let is_affected = |_: &State, _: &Allocation| true;
            self.record_node_loss(context, id, is_affected);
            self.record_boot(context, id, inventory);
            self.end_work_of_dead_node(context, id);
        }
        let node = &mut self.nodes[id];
        let previous_check_number = node.inventory.completed_health_check_number;
        let is_resized = node.inventory.amounts != inventory.amounts
            || node.inventory.devices != inventory.devices;
        node.used_device_parts.make_mut().resize(inventory.devices.len(), 0);
        node.inventory = Shared::from(inventory.clone());
        let lease = node.lease;
        let generation = node.generation;
        self.update_node_health(context, id, previous_check_number);
        self.record_path_results(context, id);
        // Recompute the sizes only if necessary: that visits every node of the pool, and every new
        // node sends an update.
        if is_resized
            || self.pools[pool].node_sizes.is_none()
            || self.feature_level < feature::replay::SHARING
        {
            self.recompute_pool_node_sizes(pool);
        }
        if let Some(machine) = self.nodes[id].machine {
            self.record_machine_shape_resources(context, machine);
        }
        context.emit_changed(Object::Node(id));
        Ok(Reply::Node { node: id, lease, generation })
    }

    /// Recomputes the distinct node sizes of a pool, and its smallest node. The machine shapes of a
    /// managed pool count too, so it has sizes even while it is empty.
    pub(super) fn recompute_pool_node_sizes(&mut self, pool: PoolId) {
        let should_record_sizes = self.feature_level >= feature::replay::NODE_FAULTS;
        let mut smallest_node = None;
        let mut sizes = Vec::new();
        for (_, node) in self.nodes.iter().filter(|(_, node)| node.pool == pool) {
            let gpu_count = node.inventory.devices.len() as u32;
            smallest_node = Some(SmallestNode::including_node(
                smallest_node,
                &node.inventory.amounts,
                gpu_count,
            ));
            NodeSize::add_node(&mut sizes, &node.inventory.amounts, &node.inventory.devices);
        }
        for shape in self
            .managed_pools
            .get(&pool)
            .into_iter()
            .flat_map(|managed_pool| managed_pool.known_resources())
        {
            smallest_node = Some(SmallestNode::including_node(
                smallest_node,
                &shape.amounts,
                shape.gpu_count.into(),
            ));
            NodeSize::add_node(&mut sizes, &shape.amounts, &shape.devices());
        }
        let pool = &mut self.pools[pool];
        pool.smallest_node = smallest_node;
        pool.node_sizes = should_record_sizes.then_some(sizes);
    }

    /// Returns the node, or rejects a command that refers to a superseded lease.
    fn node_with_lease(&self, id: NodeId, lease: LeaseId) -> Result<&Node, Rejection> {
        let node = self.node(id)?;
        if node.lease == lease { Ok(node) } else { Err(Rejection::Stale(Object::Node(id))) }
    }

    /// Rejects a change of reachability if the lease is superseded, or if the node's agent is away
    /// for maintenance.
    fn check_reachability_change(
        &self,
        context: &Context,
        id: NodeId,
        lease: LeaseId,
    ) -> Result<(), Rejection> {
        if self.node_with_lease(id, lease)?.is_away_for_maintenance(context.now_ms) {
            let problem = detail::in_maintenance();
            return Err(Rejection::WrongState(Object::Node(id), problem));
        }
        Ok(())
    }

    /// Moves a node to another state.
    fn transition_node(
        &mut self,
        context: &mut Context,
        id: NodeId,
        new_state: NodeState,
    ) -> Result<Reply, Rejection> {
        let node = &mut self.nodes[id];
        if !node.state.may_become(new_state) {
            return Err(Rejection::WrongState(Object::Node(id), detail::node_state(node.state)));
        }
        node.state = new_state;
        context.events.push(Event::NodeStateChanged { node: id, state: new_state });
        Ok(Reply::Done)
    }

    /// Marks a node `Lost`, after a majority of the coordinators has promised never to renew its
    /// lease. Its assignments are abandoned, except those of jobs with `tolerant` isolation: for
    /// those, the node has `TOLERANT_ISOLATION_TIMEOUT_MS` to return.
    fn mark_lost(&mut self, context: &mut Context, loss: &MarkLost) -> Result<Reply, Rejection> {
        let id = loss.node;
        // Refuse until the maintenance window ends, even if the agent has reconnected: ranks that
        // were running when the agent stopped rely on the whole window.
        if self.node_with_lease(id, loss.lease)?.maintenance_until_ms > context.now_ms {
            let problem = detail::maintenance_not_over();
            return Err(Rejection::WrongState(Object::Node(id), problem));
        }
        let next_lease = loss.next_lease(self.nodes[id].lease, self.membership.id);
        let next_lease = next_lease.ok_or(Rejection::Stale(Object::Node(id)))?;
        self.transition_node(context, id, NodeState::Lost)?;
        self.nodes[id].lease = next_lease;
        self.bump_generation(context, id);
        let is_tolerant = |state: &State, job| {
            state.jobs[job].compiled.isolation.class == IsolationClass::Tolerant
        };
        let is_abandoned =
            |state: &State, allocation: &Allocation| !is_tolerant(state, allocation.job);
        self.record_node_loss(context, id, is_abandoned);
        self.abandon_assignments(context, id, is_abandoned);
        self.free_resources_if_taken_by_cloud(context, id);
        self.require_burn_in_after_loss(context, id);
        // The remaining allocations are those of `tolerant` jobs.
        if !self.nodes[id].allocations.is_empty() {
            if self.feature_level >= feature::replay::RECOVERY {
                self.cancel_tolerant_isolation_timers(id);
            }
            let until_ms = context.now_plus_ms(limits::TOLERANT_ISOLATION_TIMEOUT_MS);
            self.timers.set(until_ms, Timer::TolerantIsolationLimit(id));
        }
        Ok(Reply::Done)
    }

    /// Cancels the `TolerantIsolationLimit` timers of a node's earlier losses. Such a timer ends
    /// the `tolerant` jobs on a `Lost` node. One from an earlier loss would fire too early: the
    /// node's ranks rely on the full `TOLERANT_ISOLATION_TIMEOUT_MS` from the latest loss.
    fn cancel_tolerant_isolation_timers(&mut self, id: NodeId) {
        let earlier_timers =
            self.timers.iter().filter(|(_, timer)| *timer == Timer::TolerantIsolationLimit(id));
        for (at_ms, timer) in earlier_timers.collect::<Vec<_>>() {
            self.timers.cancel(at_ms, timer);
        }
    }

    /// Issues a new lease to a node that was not marked `Lost`, although some coordinators promised
    /// not to renew its old lease. Those promises do not cover the new one.
    fn lift_lease_promises(
        &mut self,
        context: &mut Context,
        lift: &LiftPromises,
    ) -> Result<Reply, Rejection> {
        let id = lift.node;
        let next_lease = lift.next_lease(self.node(id)?.lease);
        let next_lease = next_lease.ok_or(Rejection::Stale(Object::Node(id)))?;
        if self.nodes[id].state == NodeState::Suspect {
            self.transition_node(context, id, NodeState::Up)?;
        }
        self.nodes[id].lease = next_lease;
        self.bump_generation(context, id);
        let node = &self.nodes[id];
        Ok(Reply::Node { node: id, lease: node.lease, generation: node.generation })
    }

    /// Starts or extends a node's maintenance window. A `duration_ms` of 0 ends the window if the
    /// node's agent sends it. From any other actor, 0 has the effect of `AgentReconnected`.
    fn set_maintenance(
        &mut self,
        context: &mut Context,
        id: NodeId,
        duration_ms: u64,
    ) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        if node.state == NodeState::Lost {
            return Err(Rejection::WrongState(Object::Node(id), detail::node_state(node.state)));
        }
        if duration_ms > limits::MAINTENANCE_MS_MAX {
            let problem = detail::duration_too_long(duration_ms, limits::MAINTENANCE_MS_MAX);
            return Err(Rejection::invalid("for_ms", problem));
        }
        // Only the agent knows whether ranks still rely on the window. So another actor can make
        // the node available for work again, but cannot end the window.
        if duration_ms == 0 && context.actor != Actor::Node(id) {
            return self.mark_agent_reconnected(context, id);
        }
        let old_until_ms = node.maintenance_until_ms;
        self.timers.cancel(old_until_ms, Timer::Maintenance(id));
        // Never shorten the window: ranks may rely on the time that was already granted.
        let until_ms =
            if duration_ms == 0 { 0 } else { old_until_ms.max(context.now_plus_ms(duration_ms)) };
        let node = &mut self.nodes[id];
        node.maintenance_until_ms = until_ms;
        node.has_returned_from_maintenance = false;
        if until_ms > 0 {
            self.timers.set(until_ms, Timer::Maintenance(id));
        }
        context.emit_changed(Object::Node(id));
        Ok(Reply::Done)
    }

    /// Prepares for a node's shutdown. `shutdown_window_ms` is both the length of the node's
    /// maintenance window and the time within which its attempts must stop. All ranks of a gang are
    /// stopped together, so that they can checkpoint together, and none fails on a missing peer
    /// before the cause is known.
    fn prepare_shutdown(
        &mut self,
        context: &mut Context,
        id: NodeId,
        shutdown_window_ms: u64,
    ) -> Result<Reply, Rejection> {
        if shutdown_window_ms == 0 {
            return Err(Rejection::invalid("for_ms", detail::zero_shutdown_time()));
        }
        // The maintenance window must end by the time the cloud reclaims the machine, so that
        // missed heartbeats then mark the node `Lost` as usual.
        let reclaim_delay_ms =
            self.node(id)?.cloud_reclaim_at_ms().map(|at_ms| at_ms.saturating_sub(context.now_ms));
        let maintenance_ms = reclaim_delay_ms
            .map_or(shutdown_window_ms, |delay_ms| delay_ms.clamp(1, shutdown_window_ms));
        self.set_maintenance(context, id, maintenance_ms)?;
        for allocation_id in self.allocations_on(id) {
            self.begin_stop_within(
                context,
                allocation_id,
                ExitCause::PlannedEvent,
                shutdown_window_ms,
            );
        }
        Ok(Reply::Done)
    }

    /// Records that a node's agent has reconnected during its maintenance window. Does nothing
    /// unless the agent was away for maintenance.
    fn mark_agent_reconnected(
        &mut self,
        context: &mut Context,
        id: NodeId,
    ) -> Result<Reply, Rejection> {
        if self.node(id)?.is_away_for_maintenance(context.now_ms) {
            self.nodes[id].has_returned_from_maintenance = true;
            context.emit_changed(Object::Node(id));
        }
        Ok(Reply::Done)
    }

    fn drain_node(
        &mut self,
        context: &mut Context,
        id: NodeId,
        schedule: &DrainSchedule,
    ) -> Result<Reply, Rejection> {
        let is_immediate = schedule.delay_ms == 0;
        self.check_drain_change(id, is_immediate)?;
        let longest_duration_ms = schedule.delay_ms.max(schedule.grace_ms.unwrap_or(0));
        if longest_duration_ms > limits::DURATION_MS_MAX {
            let problem = detail::duration_too_long(longest_duration_ms, limits::DURATION_MS_MAX);
            return Err(Rejection::invalid("at", problem));
        }
        if schedule.reason.len() > limits::REASON_BYTES_MAX {
            let problem = detail::text_too_long(limits::REASON_BYTES_MAX);
            return Err(Rejection::invalid("reason", problem));
        }
        self.begin_drain(context, id, schedule);
        Ok(Reply::Done)
    }

    /// Starts or schedules the drain of a node, replacing any earlier drain.
    pub(super) fn begin_drain(
        &mut self,
        context: &mut Context,
        id: NodeId,
        schedule: &DrainSchedule,
    ) {
        self.remove_drain(id);
        let starts_at_ms = context.now_plus_ms(schedule.delay_ms);
        let deadline_at_ms =
            schedule.grace_ms.map(|grace_ms| starts_at_ms.saturating_add(grace_ms));
        self.timers.set(starts_at_ms, Timer::Drain(id));
        if let Some(deadline_at_ms) = deadline_at_ms {
            self.timers.set(deadline_at_ms, Timer::Drain(id));
        }
        let reason = schedule.reason.as_str().into();
        self.nodes[id].drain = Some(Drain { starts_at_ms, deadline_at_ms, reason });
        context.emit_changed(Object::Node(id));
    }

    /// Removes a node's drain and its timers.
    pub(super) fn remove_drain(&mut self, id: NodeId) {
        if let Some(drain) = self.nodes[id].drain.take() {
            self.timers.cancel(drain.starts_at_ms, Timer::Drain(id));
            if let Some(deadline_at_ms) = drain.deadline_at_ms {
                self.timers.cancel(deadline_at_ms, Timer::Drain(id));
            }
        }
    }

    /// Returns a node to service: removes its drain and its cordon or, if it has neither, its cloud
    /// notice.
    fn undrain_node(&mut self, context: &mut Context, id: NodeId) -> Result<Reply, Rejection> {
        // Unlike a drain, an undrain cannot be scheduled for later.
        let is_immediate = true;
        self.check_drain_change(id, is_immediate)?;
        let node = &self.nodes[id];
        if node.drain.is_none() && !node.is_cordoned {
            if node.notice.is_some() {
                // This is the only way to clear the notice of an agent that no longer polls its
                // cloud.
                return self.set_notice(context, id, None);
            }
            let problem = detail::not_drained();
            return Err(Rejection::WrongState(Object::Node(id), problem));
        }
        // An operator may have changed the hardware of a node that was drained until it was empty.
        // So the node must pass its burn-in test before it gets work. That test runs as part of a
        // health check. If the drain is cancelled earlier, the hardware cannot have been changed.
        let has_drained = node
            .drain
            .as_ref()
            .is_some_and(|drain| drain.starts_at_ms <= context.now_ms && node.is_idle());
        let needs_burn_in = self.has_burn_in_test(id) && (node.is_cordoned || has_drained);
        let is_draining =
            |machine_id: &MachineId| self.machines[*machine_id].phase == MachinePhase::Draining;
        if let Some(machine) = node.machine.filter(is_draining) {
            self.cancel_machine_drain(context, machine)?;
        }
        self.remove_drain(id);
        self.lift_cordon(id);
        if needs_burn_in {
            self.request_health_check(context, id);
        }
        context.emit_changed(Object::Node(id));
        Ok(Reply::Done)
    }

    /// Handles an operator's confirmation that a node is powered off. Refused for a node that is
    /// `Up`, since its tasks would then run twice.
    fn confirm_dead(&mut self, context: &mut Context, id: NodeId) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        if node.state == NodeState::Up {
            let problem = detail::node_alive();
            return Err(Rejection::WrongState(Object::Node(id), problem));
        }
        let machine = node.machine;
        self.declare_dead(context, id);
        // Delete the VM too: it costs money even while it is off.
        if let Some(machine_id) =
            machine.filter(|machine_id| self.machines[*machine_id].phase < MachinePhase::Deleting)
        {
            self.begin_deletion(context, machine_id, RebootOrRemovalReason::Operator);
        }
        Ok(Reply::Done)
    }

    /// Marks a node as `Lost` and frees all of its resources. The caller must know that nothing
    /// runs on it any more.
    pub(super) fn declare_dead(&mut self, context: &mut Context, id: NodeId) {
        if self.nodes[id].state != NodeState::Lost {
            self.nodes[id].state = NodeState::Lost;
            context.events.push(Event::NodeStateChanged { node: id, state: NodeState::Lost });
            if self.feature_level >= feature::replay::RECOVERY {
                // Coordinators may have promised not to renew this lease, so the node could never
                // return under it.
                self.nodes[id].lease.0 += 1;
            }
            self.require_burn_in_after_loss(context, id);
        }
        self.end_work_of_dead_node(context, id);
    }

    fn remove_node(&mut self, context: &mut Context, id: NodeId) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        if node.machine.is_some() {
            let problem = detail::node_is_managed(&node.name);
            return Err(Rejection::WrongState(Object::Node(id), problem));
        }
        let takes_no_work = node.drain_at_ms().is_some_and(|at_ms| at_ms <= context.now_ms)
            || node.state == NodeState::Lost;
        if !node.is_idle() {
            let occupant_count =
                node.allocations.len() + node.leftover_assignments.len() + node.spare_of().len();
            let problem = detail::node_busy(occupant_count);
            return Err(Rejection::InUse(Object::Node(id), problem));
        }
        if !takes_no_work {
            let problem = detail::node_accepts_jobs();
            return Err(Rejection::WrongState(Object::Node(id), problem));
        }
        self.delete_node_record(context, id);
        Ok(Reply::Done)
    }

    /// Deletes a node's record, and everything that refers to it. No assignment may still hold
    /// resources on the node.
    pub(super) fn delete_node_record(&mut self, context: &mut Context, id: NodeId) {
        let maintenance_until_ms = self.nodes[id].maintenance_until_ms;
        self.remove_drain(id);
        self.remove_notice(id);
        self.lift_cordon(id);
        self.timers.cancel(maintenance_until_ms, Timer::Maintenance(id));
        let name = self.nodes[id].name.clone();
        let pool = self.nodes[id].pool;
        self.nodes.remove(id, &name);
        self.pools[pool].node_count -= 1;
        self.recompute_pool_node_sizes(pool);
        self.drop_tokens(context, |token| token.scope == TokenScope::RenewNodeCertificate(id));
        self.drop_holds_on_node(id);
        self.forget_path_results(context, id);
        context.events.push(Event::NodeStateChanged { node: id, state: NodeState::Removed });
    }
}

/// Validates the inventory that a node reports.
fn check_inventory(inventory: &Inventory, level: FeatureLevel) -> Result<(), Rejection> {
    let Inventory { devices, labels, address, version, amounts, .. } = inventory;
    if devices.len() > limits::NODE_DEVICES_MAX {
        let problem = detail::too_many(devices.len(), limits::NODE_DEVICES_MAX);
        return Err(Rejection::invalid("devices", problem));
    }
    let mut sorted_uuids: Vec<_> = devices.iter().map(|device| &device.uuid).collect();
    sorted_uuids.sort_unstable();
    if sorted_uuids.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(Rejection::invalid("devices", detail::duplicate_gpu()));
    }
    let texts = devices.iter().flat_map(|device| [&device.uuid, &device.model]);
    let texts = texts.chain([address, version]);
    let mut texts = texts.chain(labels.iter().flat_map(|(key, value)| [key, value]));
    if texts.any(|text| text.len() > limits::LABEL_BYTES_MAX) {
        let problem = detail::entry_too_long(limits::LABEL_BYTES_MAX);
        return Err(Rejection::invalid("inventory", problem));
    }
    if labels.len() > limits::LABELS_MAX
        || !labels.is_sorted_by(|(key, _), (next_key, _)| key < next_key)
    {
        let problem = detail::invalid_labels(limits::LABELS_MAX);
        return Err(Rejection::invalid("labels", problem));
    }
    if amounts.cpu_milli == 0 || amounts.cpu_milli > limits::NODE_CPU_MILLI_MAX {
        let problem = detail::invalid_cpus(amounts.cpu_milli);
        return Err(Rejection::invalid("cpus", problem));
    }
    if amounts.memory_bytes.max(amounts.disk_bytes) > limits::NODE_CAPACITY_BYTES_MAX {
        return Err(Rejection::invalid("memory", detail::invalid_capacity()));
    }
    // `looked` is the frozen name of `path_results`.
    if let Some(Err(problem)) = inventory.path_results.as_deref().map(validate_path_results) {
        return Err(Rejection::invalid("looked", problem));
    }
    let capabilities = inventory.capabilities.as_deref().unwrap_or_default();
    if let Err(problem) = check_capabilities(capabilities, level) {
        return Err(Rejection::invalid("capabilities", problem));
    }
    if let Some(unsaved_data) =
        inventory.evacuation.as_ref().and_then(|evacuation| evacuation.unsaved_data.as_ref())
    {
        check_range("evacuation.jobs", unsaved_data.jobs.len(), 0, limits::UNSAVED_JOBS_MAX)?;
        check_max_bytes(
            "evacuation.why",
            unsaved_data.reason.as_bytes(),
            limits::REASON_BYTES_MAX,
        )?;
    }
    check_conditions(inventory)
}
