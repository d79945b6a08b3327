//! The metrics and alarms of managed pools and services.

use super::provider::undeleted_machines;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use yard_common::ErrorCode;
use yard_common::id::PrincipalId;
use yard_core::command::Object;
use yard_core::provision::{BudgetPeriod, MachinePhase};
use yard_core::state::State;
use yard_proto::v1;

/// All phases of a machine before its deletion is confirmed, each with its label value.
const PHASE_LABELS: [(MachinePhase, &str); 5] = [
    (MachinePhase::Requested, "requested"),
    (MachinePhase::Booting, "booting"),
    (MachinePhase::Joined, "joined"),
    (MachinePhase::Draining, "draining"),
    (MachinePhase::Deleting, "deleting"),
];

/// Gauges with labels.
type Gauges = Family<Vec<(&'static str, String)>, Gauge>;

/// Registers the gauges of managed pools, budgets and services.
pub(crate) fn register_gauges(state: &State, registry: &mut Registry) {
    let machines_by_phase = Gauges::default();
    let failure_gauges = Gauges::default();
    let breaker_open_gauges = Gauges::default();
    let has_instance_gauges = Gauges::default();
    let unknown_vm_gauges = Gauges::default();
    for (id, pool) in state.managed_pools.iter() {
        let pool_label = ("pool", state.pools[*id].name.to_string());
        for (phase, label) in PHASE_LABELS {
            let count =
                state.machines_of(*id).filter(|(_, machine)| machine.phase == phase).count();
            machines_by_phase
                .get_or_create(&vec![pool_label.clone(), ("phase", label.into())])
                .set(count as i64);
        }
        let labels = vec![pool_label];
        failure_gauges.get_or_create(&labels).set(pool.consecutive_failures.into());
        let is_breaker_open = pool.is_paused(state.now_ms());
        breaker_open_gauges.get_or_create(&labels).set(is_breaker_open.into());
    }
    register_budgets(state, registry);
    for (id, service) in state.services.iter() {
        let labels = vec![("service", state.principals[*id].name.to_string())];
        has_instance_gauges.get_or_create(&labels).set(service.active_instance.is_some().into());
        unknown_vm_gauges.get_or_create(&labels).set(service.unknown_vms.len() as i64);
    }
    registry.register("machines", "Machines of managed pools by phase", machines_by_phase);
    registry.register("pool_machine_failures", "Machines that failed in a row", failure_gauges);
    registry.register(
        "pool_paused",
        "Whether the pool's circuit breaker is open",
        breaker_open_gauges,
    );
    registry.register(
        "service_active",
        "Whether the service has an active instance",
        has_instance_gauges,
    );
    registry.register("unknown_machines", "Tagged VMs that have no record", unknown_vm_gauges);
}

/// Registers the limit and the spending of each budget, in millionths of the currency unit.
fn register_budgets(state: &State, registry: &mut Registry) {
    let [limit_gauges, spending_gauges]: [Gauges; 2] = Default::default();
    let to_i64 = |micros: u64| i64::try_from(micros).unwrap_or(i64::MAX);
    for (key, spent) in state.spent_by_budget(&state.spending.costs, state.clock.wall_ms) {
        let Some(budget) = state.spending.budgets.get(&key) else { continue };
        let period = match key.period {
            BudgetPeriod::Day => "day",
            BudgetPeriod::Month => "month",
        };
        let labels = vec![("scope", state.name_of(key.scope.object())), ("period", period.into())];
        limit_gauges.get_or_create(&labels).set(to_i64(budget.settings.limit_micros));
        spending_gauges.get_or_create(&labels).set(to_i64(spent.cost_micros));
    }
    registry.register("budget_limit_micros", "The limit of a budget", limit_gauges);
    registry.register(
        "budget_spent_micros",
        "What was spent in a budget's period",
        spending_gauges,
    );
}

/// The names of the pools that a service provides machines for.
pub(crate) fn pool_names_of_provider(state: &State, service: PrincipalId) -> Vec<String> {
    let pools = state.managed_pools.iter().filter(|(_, pool)| pool.settings.provider == service);
    pools.map(|(id, _)| state.pools[*id].name.to_string()).collect()
}

/// Alarms for providers that have pools or machines but no instance, and for VMs that the cluster
/// has no record of.
pub(crate) fn alarms(state: &State) -> Vec<v1::Alarm> {
    let mut alarms = Vec::new();
    for (id, service) in state.services.iter() {
        let name = state.name_of(Object::Service(*id));
        let mut add_alarm = |code: ErrorCode, message| {
            let no_coordinator = 0;
            alarms.push(v1::Alarm { member_id: no_coordinator, code: code.to_string(), message });
        };
        let is_needed = || {
            !pool_names_of_provider(state, *id).is_empty()
                || undeleted_machines(state, *id).next().is_some()
        };
        if service.active_instance.is_none() && is_needed() {
            let effect = "so its machines are neither created nor deleted; start `yard provider`";
            add_alarm(ErrorCode::ProviderDown, format!("{name} has no running instance, {effect}"));
        }
        if !service.unknown_vms.is_empty() {
            let vm_count = yard_present::text::count(service.unknown_vms.len() as u64, "VM");
            let message = format!(
                "{name} found {vm_count} with this cluster's tag that the cluster has no record of \
                 and does not delete automatically; `yard service ls` has the names"
            );
            add_alarm(ErrorCode::UnknownMachines, message);
        }
    }
    alarms
}
