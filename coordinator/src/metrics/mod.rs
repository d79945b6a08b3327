//! Metrics for `/metrics`.
//!
//! Counters are updated as events occur; gauges are read from the state at each scrape. Only the
//! labels of `usage` name nodes, jobs and users, and that module limits its number of series.
//!
//! The metric names are released and cannot change, even where the code uses other terms: `leads`
//! is "is leader", `unwell` is "unhealthy", `due` is "incomplete", and `told` is "reported".

mod format;
mod usage;

use crate::counters::{SingleLabel, register_counters};
use crate::member::LocalCoordinator;
pub(crate) use format::Format;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use yard_common::condition::ConditionKind;
use yard_common::id::PrincipalId;
use yard_common::state::NodeState;
use yard_core::incidents::IncidentKind;
use yard_core::state::State;

/// Renders the response to a scrape by `user`, which is `None` for an agent or a coordinator.
pub(crate) fn render(
    coordinator: &LocalCoordinator,
    user: Option<PrincipalId>,
    format: Format,
) -> String {
    let LocalCoordinator { counters, raft, .. } = coordinator;
    let mut registry = Registry::with_prefix("yard");
    register_counters(counters, &mut registry);
    let (applied_index, state) = raft.state();
    let to_i64 = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let mut add_gauge = |name: &str, help: &str, value: u64| {
        let gauge: Gauge = Gauge::default();
        gauge.set(to_i64(value));
        registry.register(name, help, gauge);
    };
    add_gauge("applied_index", "Index of the last applied Raft log entry", applied_index.0);
    add_gauge(
        "leads",
        "Whether this coordinator is the leader",
        u64::from(coordinator.is_leader()),
    );
    add_gauge(
        "overloaded",
        "Whether this coordinator receives or handles heartbeats too late",
        u64::from(coordinator.overload.is_overloaded()),
    );
    add_gauge("members", "Coordinators that replicate the Raft log", raft.peers().len() as u64);
    let flush_help = "99th percentile of recent Raft log flush latency";
    add_gauge("log_flush_p99_microseconds", flush_help, raft.flush_p99_us().unwrap_or(0));
    let disk = raft.disk_reports().get(&coordinator.id).copied();
    let (is_full, free_bytes) = disk.map_or((false, 0), |disk| (disk.is_full, disk.free_bytes));
    add_gauge(
        "disk_full",
        "Whether the disk has too little free space for new work",
        u64::from(is_full),
    );
    add_gauge("disk_free_bytes", "Free disk space in bytes", free_bytes);
    // The consistency check compares the state in parts, which it calls slices.
    let (match_count, mismatch_count) = raft.consistency_match_and_difference_counts();
    add_gauge("slices_equal", "State slices that matched another coordinator's", match_count);
    add_gauge("members_differ", "Differences from other coordinators", mismatch_count);
    for (name, help, value) in coordinator.history.health().gauges() {
        add_gauge(name, help, value);
    }
    add_gauge("sessions", "Control streams of agents", coordinator.sessions.stream_count() as u64);
    add_gauge("jobs", "Jobs in the state, ended ones included", state.jobs.len() as u64);
    add_gauge(
        "jobs_pending",
        "Jobs with a task that waits in its queue",
        state.pending_jobs.len() as u64,
    );
    add_gauge("allocations", "Allocations that hold resources", state.allocations.len() as u64);
    let allocations = state.allocations.iter().map(|(_, allocation)| allocation);
    let stalled_count =
        allocations.filter_map(|allocation| allocation.hung_or_stalled_since_ms()).count() as u64;
    let help = "Running attempts that hang, or whose ranks are all stalled";
    add_gauge("attempts_stalled", help, stalled_count);
    register_node_gauges(&state, &mut registry);
    register_health_gauges(coordinator, &state, &mut registry);
    register_incident_gauges(&state, &mut registry);
    counters.provisioning.register(&mut registry);
    crate::provisioning::metrics::register_gauges(&state, &mut registry);
    // A partitioned coordinator would keep attributing GPUs to jobs that have finished.
    if let Some(user) = user.filter(|_| coordinator.is_leader() && raft.holds_leader_lease()) {
        let now_ms = raft.local_cluster_ms().max(state.now_ms());
        usage::register_gauges(&state, user, now_ms, usage::LIMITS, &mut registry);
    }
    let mut text = String::new();
    // Writing to memory does not fail.
    let _ = encode(&mut text, &registry);
    format.render(&text)
}

/// Gauges with a zero series for each label value, so that alerts get 0 rather than no data.
fn zeroed_gauges(
    label: &'static str,
    values: impl IntoIterator<Item = &'static str>,
) -> Family<SingleLabel, Gauge> {
    let gauges: Family<SingleLabel, Gauge> = Family::default();
    for value in values {
        gauges.get_or_create(&[(label, value)]).set(0);
    }
    gauges
}

fn register_node_gauges(state: &State, registry: &mut Registry) {
    let nodes = zeroed_gauges("state", ["up", "suspect", "lost", "removed"]);
    for (_, node) in state.nodes.iter() {
        let label = match node.state {
            NodeState::Up => "up",
            NodeState::Suspect => "suspect",
            NodeState::Lost => "lost",
            NodeState::Removed => "removed",
        };
        nodes.get_or_create(&[("state", label)]).inc();
    }
    registry.register("nodes", "Nodes by their state", nodes);
}

fn register_incident_gauges(state: &State, registry: &mut Registry) {
    let incidents = zeroed_gauges("kind", ["lost", "hardware", "hang", "error", "failed_test"]);
    let per_node_count_max: Gauge = Gauge::default();
    for (_, node) in state.nodes.iter() {
        let mut count = 0;
        for incident in node.recent_incidents(state.now_ms()) {
            let label = match incident.kind {
                IncidentKind::Lost => "lost",
                IncidentKind::Hardware => "hardware",
                IncidentKind::Hang => "hang",
                IncidentKind::Error => "error",
                IncidentKind::FailedTest => "failed_test",
            };
            incidents.get_or_create(&[("kind", label)]).inc();
            count += 1;
        }
        per_node_count_max.set(per_node_count_max.get().max(count));
    }
    registry.register("node_incidents", "Incidents of all nodes in the last 28 days", incidents);
    let help = "The most incidents of one node in the last 28 days";
    registry.register("node_incidents_max", help, per_node_count_max);
}

/// Registers the health gauges. Series are per kind, never per node: there may be thousands of
/// nodes.
fn register_health_gauges(coordinator: &LocalCoordinator, state: &State, registry: &mut Registry) {
    let conditions = zeroed_gauges("kind", ConditionKind::ALL.into_iter().map(|kind| kind.name()));
    let gpus = zeroed_gauges("state", ["free", "used", "bad", "held_back"]);
    let mut cordoned_count = 0;
    let mut unhealthy_count = 0;
    let mut setup_incomplete_count = 0;
    for (_, node) in state.nodes.iter() {
        for condition in node.conditions() {
            conditions.get_or_create(&[("kind", condition.kind.name())]).inc();
        }
        for (device, used_parts) in node.inventory.devices.iter().zip(node.used_device_parts.iter())
        {
            // `held_back` is a healthy GPU that an operator has drained.
            let label = match (device.healthy, node.may_grant(device), *used_parts) {
                (false, _, _) => "bad",
                (true, false, _) => "held_back",
                (true, true, 0) => "free",
                (true, true, _) => "used",
            };
            gpus.get_or_create(&[("state", label)]).inc();
        }
        cordoned_count += i64::from(node.is_cordoned);
        unhealthy_count += i64::from(node.is_unhealthy);
        setup_incomplete_count += i64::from(node.is_setup_incomplete);
    }
    registry.register("conditions", "Health conditions of nodes and GPUs", conditions);
    registry.register("gpus", "GPUs and MIG instances by their state", gpus);
    let mut add_gauge = |name: &str, help: &str, value: i64| {
        let gauge: Gauge = Gauge::default();
        gauge.set(value);
        registry.register(name, help, gauge);
    };
    add_gauge("nodes_cordoned", "Nodes that are cordoned", cordoned_count);
    add_gauge(
        "nodes_unwell",
        "Nodes that accept no jobs because of a health condition",
        unhealthy_count,
    );
    add_gauge(
        "nodes_setup_due",
        "Nodes that have not completed their pool's setup",
        setup_incomplete_count,
    );
    // Nodes send GPU readings over their control streams, so only the leader has any.
    let mut busy_percent_sum = 0_u64;
    let mut power_mw_sum = 0_u64;
    let mut used_bytes_sum = 0_u64;
    let mut reported_gpu_count = 0;
    coordinator.sessions.for_each_node_facts(|_, details| {
        for gpu in &details.gpus {
            reported_gpu_count += 1;
            busy_percent_sum += u64::from(gpu.busy_percent);
            power_mw_sum += u64::from(gpu.power_mw);
            used_bytes_sum = used_bytes_sum.saturating_add(gpu.memory_used_bytes);
        }
    });
    let to_i64 = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    add_gauge("gpus_told", "GPUs that the leader has readings of", reported_gpu_count);
    add_gauge("gpu_busy_percent_sum", "Total utilization of these GPUs", to_i64(busy_percent_sum));
    add_gauge("gpu_power_milliwatts_sum", "Power that these GPUs draw", to_i64(power_mw_sum));
    add_gauge("gpu_memory_used_bytes_sum", "Memory of these GPUs in use", to_i64(used_bytes_sum));
}
