//! The settings of a managed pool, and its orders.

use super::validation::{check_order, check_settings};
use crate::apply::Context;
use crate::apply::validation::limit_reached;
use crate::command::{Object, PoolChange, Rejection, Reply, Scope};
use crate::detail;
use crate::feature;
use crate::limits::BREAKER_FAILURES;
use crate::provision::{
    Bootstrap, Machine, MachinePhase, MachineTime, ManagedPool, Meter, NewMachine, Order, OrderId,
    Payer, Provisioning, ServiceKind, ShapeChoice, ShapeFacts, Waste,
};
use crate::state::State;
use yard_common::id::{MachineId, PoolId};

impl State {
    pub(super) fn configure_pool(
        &mut self,
        context: &mut Context,
        name: &str,
        create: Option<&PoolChange>,
        settings: &Provisioning,
        initial: u32,
    ) -> Result<Reply, Rejection> {
        check_settings(settings)?;
        let provider = self.services.get(&settings.provider);
        if provider.is_none_or(|service| service.kind != ServiceKind::Provider) {
            return Err(Rejection::NotFound(Object::Service(settings.provider)));
        }
        let existing = self.pools.find(name);
        // A change that lowers `max` repeats the number that is still pending.
        let pending = existing.and_then(|id| self.managed_pools.get(&id)).map(|old| old.initial);
        if initial > settings.max && pending != Some(initial) {
            return Err(Rejection::invalid("initial", detail::above_max(initial, settings.max)));
        }
        let (id, reply) = match (create, existing) {
            (Some(set), _) => (self.pools.next_id(), self.add_pool(context, name, set)?),
            (None, Some(id)) => {
                self.check_reconfiguration(id, settings)?;
                context.changed(Object::Pool(id));
                (id, Reply::Done)
            }
            (None, None) => {
                let problem = detail::no_such_pool(detail::quote(name, 80));
                return Err(Rejection::invalid("pool", problem));
            }
        };
        let old = self.managed_pools.get(&id);
        let facts =
            |choice| old.map(|old| retained_shape_facts(old, settings, choice)).unwrap_or_default();
        let pool = ManagedPool {
            settings: settings.clone(),
            shapes: settings.shapes.iter().map(facts).collect(),
            initial: initial.min(settings.max),
            backoffs: Vec::new(),
            failures: 0,
            paused_until_ms: 0,
            repairs_ms: old.map(|old| old.repairs_ms.clone()).unwrap_or_default(),
            errors: old.map(|old| old.errors.clone()).unwrap_or_default(),
            past: old.map_or(MachineTime::default(), |old| old.past),
            waste: (self.feature_level >= feature::BUDGETS).then(Waste::default),
            measured_after: old.and_then(|old| old.measured_after),
        };
        self.managed_pools.insert(id, pool);
        self.drop_tokens(context, |token| token.scope == Scope::Join(id));
        self.measure_pool(id);
        Ok(reply)
    }

    /// Discards what was measured about a pool's shapes. The machines that exist may have been made
    /// from an image that was corrected since, so only new ones are measured.
    pub(super) fn remeasure(&mut self, context: &mut Context, pool: &str) {
        let id = self.pools.find(pool).expect("the pool was just configured");
        self.managed_pools[id].measured_after = Some(MachineId(self.machine_last));
        self.forget_measurements(context, id, true);
    }

    /// Checks that an existing pool can take these settings.
    fn check_reconfiguration(&self, id: PoolId, new: &Provisioning) -> Result<(), Rejection> {
        let Some(old) = self.managed_pools.get(&id) else {
            return match self.pools[id].nodes {
                0 => Ok(()),
                nodes => Err(Rejection::InUse(Object::Pool(id), detail::pool_has_own_nodes(nodes))),
            };
        };
        if old.settings.provider == new.provider {
            return Ok(());
        }
        self.check_no_machines(id)
    }

    /// Fails if a pool has machines that are not deleted.
    pub(in crate::apply) fn check_no_machines(&self, id: PoolId) -> Result<(), Rejection> {
        match self.machines_of(id).count() {
            0 => Ok(()),
            count => {
                let what = detail::pool_has_machines(count, &self.pools[id].name);
                Err(Rejection::InUse(Object::Pool(id), what))
            }
        }
    }

    pub(super) fn order(
        &mut self,
        context: &mut Context,
        order: &Order,
    ) -> Result<Reply, Rejection> {
        let object = Object::Pool(order.pool);
        let pool = self.managed_pools.get(&order.pool).ok_or(Rejection::NotFound(object))?;
        check_order(order)?;
        let is_current = order.after.0 == self.machine_last
            && pool.settings.offerings().any(|offering| offering == order.offering)
            && !pool.is_paused(context.now_ms)
            && self.exhausted_budget(order.pool, order.workspace).is_none()
            && pool.backoff(&order.offering, context.now_ms).is_none();
        if !is_current {
            return Err(Rejection::Stale(object));
        }
        if order.machines.len() > self.order_room(order.pool) as usize {
            let what = detail::too_many_machines(&self.pools[order.pool].name);
            return Err(limit_reached(what, pool.settings.max.into()));
        }
        for NewMachine { name, .. } in &order.machines {
            let machine = self.machine_named(name).map(|(id, _)| Object::Machine(id));
            if let Some(taken) = machine.or(self.nodes.find(name).map(Object::Node)) {
                return Err(Rejection::AlreadyExists(taken));
            }
        }
        let first = MachineId(self.machine_last + 1);
        for new in &order.machines {
            let pool = &mut self.managed_pools[order.pool];
            let machine = new_machine(pool, order, OrderId(first), new, context);
            pool.initial = pool.initial.saturating_sub(1);
            self.machine_last += 1;
            let id = MachineId(self.machine_last);
            self.machines.insert(id, machine);
            self.machine_index.names.insert(new.name.clone(), id);
            self.machine_index.live.insert((order.pool, id), ());
            context.changed(Object::Machine(id));
        }
        if let Some(waste) = &mut self.managed_pools[order.pool].waste {
            waste.active_ms = context.now_ms.max(1);
            self.schedule_review(context);
        }
        Ok(Reply::Made(Object::Machine(first)))
    }
}

/// The facts about a shape that remain valid under new settings. A measurement is kept unless there
/// is a reason to doubt it, so that resizing a pool does not change `auto` amounts.
fn retained_shape_facts(old: &ManagedPool, new: &Provisioning, choice: &ShapeChoice) -> ShapeFacts {
    let index = old.shape_position(&choice.name).filter(|_| old.settings.provider == new.provider);
    let Some(index) = index else { return ShapeFacts::default() };
    let facts = &old.shapes[index];
    let still_holds = facts.unconfirmed.is_none()
        && old.failures < BREAKER_FAILURES
        && old.settings.vm_image == new.vm_image
        && old.settings.shapes[index].resources == choice.resources;
    ShapeFacts {
        described: facts.described.clone().filter(Result::is_ok),
        measured: facts.measured.clone().filter(|_| still_holds),
        unconfirmed: None,
        source: facts.source.clone().filter(|_| still_holds),
    }
}

/// The record of a machine that was just ordered.
fn new_machine(
    pool: &ManagedPool,
    order: &Order,
    id: OrderId,
    new: &NewMachine,
    context: &Context,
) -> Machine {
    let now_ms = context.now_ms;
    let meter = || Meter {
        read_ms: now_ms,
        payers: order
            .workspace
            .map(|workspace| Payer { workspace, weight: 1 })
            .into_iter()
            .collect(),
        ordered_wall_ms: context.wall_ms,
        ..Meter::default()
    };
    let settings = &pool.settings;
    let shape = pool.shape_position(&order.offering.shape);
    Machine {
        name: new.name.clone(),
        pool: order.pool,
        provider: settings.provider,
        order: id,
        gang: order.gang,
        offering: order.offering.clone(),
        capacity: settings.capacity_of(&order.offering),
        price_micros: shape.and_then(|index| match order.offering.fallback {
            None => settings.shapes[index].price_micros,
            Some(_) => settings.shapes[index].fallback_price_micros,
        }),
        // The settings may have changed since the leader read them.
        bootstrap: Bootstrap {
            vm_image: settings.vm_image.clone(),
            create_accounts: settings.create_accounts,
            ..order.bootstrap.clone()
        },
        token: new.token,
        secret_sha256: new.secret_sha256,
        phase: MachinePhase::Requested,
        phase_ms: now_ms,
        reason: None,
        node: None,
        ordered_ms: now_ms,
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
        running: None,
        is_initial: pool.initial > 0,
        excused: Vec::new(),
        meter: pool.waste.is_some().then(meter),
        kept_since_ms: None,
    }
}
