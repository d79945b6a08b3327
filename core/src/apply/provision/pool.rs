//! The settings of a managed pool, and its orders.

use super::validation::{check_order, check_settings};
use crate::apply::validation::limit_reached;
use crate::apply::{Context, QUOTED_CHARS_MAX};
use crate::command::{Object, PoolConfig, Rejection, Reply, TokenScope};
use crate::detail;
use crate::feature;
use crate::limits::FAILURES_TO_OPEN_BREAKER;
use crate::provision::{
    BudgetKey, BudgetScope, FirstBootInputs, Machine, MachinePhase, MachineTime, ManagedPool,
    Meter, NewMachine, Order, OrderId, Payer, PoolChange, ProvisioningSettings, ServiceKind,
    ShapeChoice, ShapeInfo, Waste,
};
use crate::state::State;
use yard_common::id::{MachineId, PoolId};

impl State {
    /// Applies all parts of a change, or none. A part can be checked only after the earlier ones,
    /// so a rejection restores the state, which clones in constant time.
    pub(super) fn change_pool(
        &mut self,
        context: &mut Context,
        change: &PoolChange,
    ) -> Result<Reply, Rejection> {
        let before = (self.clone(), context.clone());
        let result = self.change_pool_parts(context, change);
        if result.is_err() {
            (*self, *context) = before;
        }
        result
    }

    fn change_pool_parts(
        &mut self,
        context: &mut Context,
        change: &PoolChange,
    ) -> Result<Reply, Rejection> {
        let name = change.pool.as_str();
        let reply = if change.is_new {
            self.add_pool(context, name, &change.config.clone().unwrap_or_default())?
        } else {
            Reply::Done
        };
        let id = self.pools.find(name).ok_or_else(|| no_such_pool(name))?;
        if let Some(config) = change.config.as_ref().filter(|_| !change.is_new) {
            self.set_pool_settings(context, id, config)?;
        }
        if change.replaces_setup {
            self.set_pool_setup(context, id, change.setup.as_ref())?;
        }
        if let Some(settings) = &change.provisioning {
            let remaining_count =
                self.managed_pools.get(&id).map(|pool| pool.initial_machines_remaining);
            let initial_count = change.initial_count.or(remaining_count).unwrap_or(0);
            let new_pool_config = None;
            self.configure_pool(context, name, new_pool_config, settings, initial_count)?;
            if change.should_remeasure {
                self.reset_measurements(context, name);
            }
        }
        for (period, settings) in &change.budgets {
            let key = BudgetKey { scope: BudgetScope::Pool(id), period: *period };
            self.set_budget(context, key, settings.as_ref())?;
        }
        Ok(reply)
    }

    /// Sets how a pool gets its machines, resets its back-offs and circuit breaker, and drops the
    /// tokens for joining it by hand. With `new_pool_config`, creates the pool first.
    /// `initial_count` machines are ordered even without demand.
    pub(super) fn configure_pool(
        &mut self,
        context: &mut Context,
        name: &str,
        new_pool_config: Option<&PoolConfig>,
        settings: &ProvisioningSettings,
        initial_count: u32,
    ) -> Result<Reply, Rejection> {
        check_settings(settings)?;
        let provider = self.services.get(&settings.provider);
        if provider.is_none_or(|service| service.kind != ServiceKind::Provider) {
            return Err(Rejection::NotFound(Object::Service(settings.provider)));
        }
        let existing_id = self.pools.find(name);
        // `initial_count` may exceed `machines_max` only if it is the pool's remaining initial
        // count: a command that only lowers `machines_max` repeats that count, and must be
        // accepted.
        let remaining_initial_count = existing_id
            .and_then(|id| self.managed_pools.get(&id))
            .map(|old_pool| old_pool.initial_machines_remaining);
        if initial_count > settings.machines_max && remaining_initial_count != Some(initial_count) {
            return Err(Rejection::invalid(
                "initial",
                detail::above_max(initial_count, settings.machines_max),
            ));
        }
        let (id, reply) = match (new_pool_config, existing_id) {
            (Some(pool_config), _) => {
                (self.pools.next_id(), self.add_pool(context, name, pool_config)?)
            }
            (None, Some(id)) => {
                self.check_reconfiguration(id, settings)?;
                context.emit_changed(Object::Pool(id));
                (id, Reply::Done)
            }
            (None, None) => return Err(no_such_pool(name)),
        };
        let old_pool = self.managed_pools.get(&id);
        let retained_info = |choice| {
            old_pool
                .map(|old_pool| retained_shape_info(old_pool, settings, choice))
                .unwrap_or_default()
        };
        let pool = ManagedPool {
            settings: settings.clone(),
            shape_infos: settings.shapes.iter().map(retained_info).collect(),
            initial_machines_remaining: initial_count.min(settings.machines_max),
            backoffs: Vec::new(),
            consecutive_failures: 0,
            paused_until_ms: 0,
            repair_times_ms: old_pool
                .map(|old_pool| old_pool.repair_times_ms.clone())
                .unwrap_or_default(),
            errors: old_pool.map(|old_pool| old_pool.errors.clone()).unwrap_or_default(),
            deleted_machine_totals: old_pool
                .map_or(MachineTime::default(), |old_pool| old_pool.deleted_machine_totals),
            waste: (self.feature_level >= feature::replay::BUDGETS).then(Waste::default),
            measure_only_after_machine_id: old_pool
                .and_then(|old_pool| old_pool.measure_only_after_machine_id),
        };
        self.managed_pools.insert(id, pool);
        self.drop_tokens(context, |token| token.scope == TokenScope::JoinPool(id));
        self.recompute_pool_node_sizes(id);
        Ok(reply)
    }

    /// Discards the measurements of a pool's shapes: the resources that its machines have reported.
    /// Only machines that are ordered later are measured again, since the existing ones may come
    /// from a VM image that has since been fixed.
    pub(super) fn reset_measurements(&mut self, context: &mut Context, pool_name: &str) {
        let id = self.pools.find(pool_name).expect("the pool was just configured");
        self.managed_pools[id].measure_only_after_machine_id =
            Some(MachineId(self.last_machine_id));
        let should_discard_all = true;
        self.discard_measurements(context, id, should_discard_all);
    }

    /// Checks that an existing pool can take these settings.
    fn check_reconfiguration(
        &self,
        id: PoolId,
        new_settings: &ProvisioningSettings,
    ) -> Result<(), Rejection> {
        let Some(old_pool) = self.managed_pools.get(&id) else {
            return match self.pools[id].node_count {
                0 => Ok(()),
                node_count => {
                    Err(Rejection::InUse(Object::Pool(id), detail::pool_has_own_nodes(node_count)))
                }
            };
        };
        if old_pool.settings.provider == new_settings.provider {
            return Ok(());
        }
        self.check_no_machines(id)
    }

    /// Fails if a pool has machines that are not deleted.
    pub(in crate::apply) fn check_no_machines(&self, id: PoolId) -> Result<(), Rejection> {
        match self.machines_of(id).count() {
            0 => Ok(()),
            count => {
                let problem = detail::pool_has_machines(count, &self.pools[id].name);
                Err(Rejection::InUse(Object::Pool(id), problem))
            }
        }
    }

    /// Records the machines of an order. The order is rejected as stale if another order was
    /// applied after the leader decided on this one, or if the pool may no longer order the
    /// offering.
    pub(super) fn apply_order(
        &mut self,
        context: &mut Context,
        order: &Order,
    ) -> Result<Reply, Rejection> {
        let object = Object::Pool(order.pool);
        let pool = self.managed_pools.get(&order.pool).ok_or(Rejection::NotFound(object))?;
        check_order(order)?;
        let is_current = order.last_machine_id.0 == self.last_machine_id
            && pool.settings.offerings().any(|offering| offering == order.offering)
            && !pool.is_paused(context.now_ms)
            && self.exhausted_budget(order.pool, order.workspace).is_none()
            && pool.active_backoff(&order.offering, context.now_ms).is_none();
        if !is_current {
            return Err(Rejection::Stale(object));
        }
        if order.machines.len() > self.orderable_machine_count(order.pool) as usize {
            let problem = detail::too_many_machines(&self.pools[order.pool].name);
            return Err(limit_reached(problem, pool.settings.machines_max.into()));
        }
        for NewMachine { name, .. } in &order.machines {
            let machine = self.machine_named(name).map(|(id, _)| Object::Machine(id));
            if let Some(existing_object) = machine.or(self.nodes.find(name).map(Object::Node)) {
                return Err(Rejection::AlreadyExists(existing_object));
            }
        }
        let first_id = MachineId(self.last_machine_id + 1);
        for ordered_machine in &order.machines {
            let pool = &mut self.managed_pools[order.pool];
            let machine = new_machine(pool, order, OrderId(first_id), ordered_machine, context);
            pool.initial_machines_remaining = pool.initial_machines_remaining.saturating_sub(1);
            self.last_machine_id += 1;
            let id = MachineId(self.last_machine_id);
            self.machines.insert(id, machine);
            self.machine_index.by_name.insert(ordered_machine.name.clone(), id);
            self.machine_index.not_deleted.insert((order.pool, id), ());
            context.emit_changed(Object::Machine(id));
        }
        // Pools track their waste, the spending that gets no work done, only from the feature level
        // `BUDGETS` on.
        if let Some(waste) = &mut self.managed_pools[order.pool].waste {
            // At least 1, because 0 means that the pool has no recorded spending.
            waste.last_spending_at_ms = context.now_ms.max(1);
            self.schedule_spending_review(context);
        }
        Ok(Reply::Created(Object::Machine(first_id)))
    }
}

fn no_such_pool(name: &str) -> Rejection {
    Rejection::invalid("pool", detail::no_such_pool(detail::quote(name, QUOTED_CHARS_MAX)))
}

/// The part of a shape's information that remains valid under new settings. The resources measured
/// on a real machine are kept unless there is a reason to doubt them, so that resizing a pool does
/// not change the CPU and memory of jobs that request `auto`.
fn retained_shape_info(
    old_pool: &ManagedPool,
    new_settings: &ProvisioningSettings,
    choice: &ShapeChoice,
) -> ShapeInfo {
    let shape_index = old_pool
        .shape_index(&choice.name)
        .filter(|_| old_pool.settings.provider == new_settings.provider);
    let Some(shape_index) = shape_index else { return ShapeInfo::default() };
    let old_info = &old_pool.shape_infos[shape_index];
    let is_measurement_valid = old_info.unconfirmed_measurement.is_none()
        && old_pool.consecutive_failures < FAILURES_TO_OPEN_BREAKER
        && old_pool.settings.vm_image == new_settings.vm_image
        && old_pool.settings.shapes[shape_index].resources == choice.resources;
    ShapeInfo {
        described_resources: old_info.described_resources.clone().filter(Result::is_ok),
        measured_resources: old_info.measured_resources.clone().filter(|_| is_measurement_valid),
        unconfirmed_measurement: None,
        measured_machine: old_info.measured_machine.clone().filter(|_| is_measurement_valid),
    }
}

/// The record of a machine that was just ordered.
fn new_machine(
    pool: &ManagedPool,
    order: &Order,
    order_id: OrderId,
    ordered_machine: &NewMachine,
    context: &Context,
) -> Machine {
    let now_ms = context.now_ms;
    let new_meter = || Meter {
        metered_until_ms: now_ms,
        payers: order
            .workspace
            .map(|workspace| Payer { workspace, weight: 1 })
            .into_iter()
            .collect(),
        ordered_wall_ms: context.wall_ms,
        ..Meter::default()
    };
    let settings = &pool.settings;
    let shape_index = pool.shape_index(&order.offering.shape);
    Machine {
        name: ordered_machine.name.clone(),
        pool: order.pool,
        provider: settings.provider,
        order: order_id,
        gang_job: order.gang_job,
        offering: order.offering.clone(),
        capacity_type: settings.capacity_type_of(&order.offering),
        hourly_price_micros: shape_index.and_then(|index| {
            match order.offering.fallback_capacity_type {
                None => settings.shapes[index].hourly_price_micros,
                Some(_) => settings.shapes[index].fallback_price_micros,
            }
        }),
        // The inputs of the first-boot data. Use the pool's current settings: they may have changed
        // since the leader read them.
        first_boot_inputs: FirstBootInputs {
            vm_image: settings.vm_image.clone(),
            should_create_accounts: settings.should_create_accounts,
            ..order.first_boot_inputs.clone()
        },
        token_id: ordered_machine.token_id,
        token_secret_sha256: ordered_machine.token_secret_sha256,
        phase: MachinePhase::Requested,
        phase_since_ms: now_ms,
        reason: None,
        node: None,
        ordered_at_ms: now_ms,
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
        last_drain_policy: None,
        is_initial: pool.initial_machines_remaining > 0,
        provisionally_free_retries: Vec::new(),
        // Machines are metered from the feature level `BUDGETS` on, when pools also count `waste`.
        meter: pool.waste.is_some().then(new_meter),
        deletion_postponed_since_ms: None,
    }
}
