//! Queue policies, scheduler settings, fair shares and reservations.

use super::start::some_of;
use crate::json::{self, to_value};
use crate::output::{Item, Listing, Row, column};
use crate::text::{self, NONE};
use yard_proto::v1;

/// The width of the longest bar.
const BAR: u64 = 20;

pub(crate) fn backfill(policy: &v1::QueuePolicy) -> &'static str {
    match policy.backfill() {
        v1::Backfill::Easy | v1::Backfill::Unspecified => "easy",
        v1::Backfill::ShortestFirst => "shortest-first",
        v1::Backfill::Off => "off",
    }
}

/// The scheduling settings of a queue, for `yard queue show`.
#[must_use]
pub fn policy_lines(queue: &v1::Queue) -> String {
    let Some(policy) = &queue.policy else { return String::new() };
    let after = |ms| if ms == 0 { "never".into() } else { format!("after {}", text::span(ms)) };
    let on = |is_on| if is_on { "on" } else { "off" };
    let is_default = queue.settings.as_ref().is_some_and(|settings| settings.preemptible);
    let which = if is_default { "by default" } else { "on request" };
    let warn = after(policy.idle_gpu_warn_ms());
    let stop = after(policy.idle_gpu_stop_ms());
    [
        format!("backfill: {}, depth {}\n", backfill(policy), policy.backfill_depth()),
        format!("fair share: {}; aging: {}\n", on(policy.fair_share()), after(policy.aging_ms())),
        format!("preemption: {}; jobs are preemptible {which}, ", on(policy.preemption())),
        format!("after running {}\n", text::duration(policy.min_run_ms())),
        format!("GPUs below {}%: warn {warn}, stop {stop}\n", policy.idle_gpu_below_percent()),
    ]
    .concat()
}

/// The cluster-wide settings.
#[must_use]
pub fn settings(answer: &v1::GetSchedulingResponse) -> Item {
    let mut out = format!("fair-share half-life: {}\n", text::span(answer.half_life_ms));
    for v1::TopologyLevel { label, domains, nodes } in &answer.topology {
        let nodes = text::count((*nodes).into(), "node");
        let domains = text::count((*domains).into(), "domain");
        out += &format!("topology level {}: {nodes} in {domains}\n", text::harmless(label));
    }
    Item::new("Scheduler", "scheduler".into(), to_value(json::Scheduler::from(answer)), out)
}

/// Workspaces and their users. The bar shows the usage per weight, of which the lowest goes first.
#[must_use]
pub fn shares(shares: &[v1::FairShare]) -> Listing {
    let columns = vec![
        column("WORKSPACE"),
        column("USER"),
        column("WEIGHT").right(),
        column("GUARANTEE"),
        column("RUNNING").right(),
        column("AVERAGE").right(),
        column("USAGE/WEIGHT"),
    ];
    let usage =
        |it: &v1::FairShare| (it.running_milli + it.average_milli).checked_div(it.weight.into());
    let most = shares.iter().filter_map(usage).max().unwrap_or(0).max(1);
    let or_none = |text: String| if text.is_empty() { NONE.into() } else { text };
    let row = |it: &v1::FairShare| {
        let gpus = text::gpus(it.guaranteed_gpu_parts);
        let cpus = text::cpus(it.guaranteed_cpu_milli);
        let parts = [
            (it.guaranteed_gpu_parts, format!("{gpus} GPUs")),
            (it.guaranteed_cpu_milli, format!("{cpus} CPUs")),
        ];
        let [running, average] =
            [it.running_milli, it.average_milli].map(|milli| milli as f64 / 1e3);
        let weight = it.user.is_empty().then_some(it.weight);
        Row {
            cells: vec![
                it.workspace.clone(),
                or_none(it.user.clone()),
                or_none(some_of(weight)),
                or_none(some_of(parts.iter().filter(|part| part.0 > 0).map(|part| &part.1))),
                format!("{running:.2}"),
                format!("{average:.2}"),
                "#".repeat((usage(it).unwrap_or(0) * BAR).div_ceil(most) as usize),
            ],
            value: to_value(json::FairShare::from(it)),
            name: format!("{}/{}", it.workspace, it.user).trim_end_matches('/').into(),
            ..Row::default()
        }
    };
    Listing { kind: "FairShare", columns, rows: shares.iter().map(row).collect() }
}

/// `time` formats milliseconds since 1970 for the table.
#[must_use]
pub fn reservations(all: &[v1::Reservation], time: impl Fn(u64) -> String) -> Listing {
    let columns = ["NAME", "WORKSPACE", "STATE", "FROM", "FOR", "POOL", "NODES"].map(column).into();
    let visible = |name: &str| if name.is_empty() { NONE.into() } else { name.to_string() };
    let row = |it: &v1::Reservation| Row {
        cells: vec![
            visible(&it.name),
            visible(&it.workspace),
            if it.active { "Active" } else { "Planned" }.into(),
            time(it.from_wall_ms),
            text::span(it.until_wall_ms.saturating_sub(it.from_wall_ms)),
            it.pool.clone(),
            some_of(&it.nodes),
        ],
        value: to_value(json::Reservation::from(it)),
        name: it.name.clone(),
        ..Row::default()
    };
    Listing { kind: "Reservation", columns, rows: all.iter().map(row).collect() }
}

/// Missing nodes, and jobs that a reservation will stop.
pub fn reservation_warnings(one: &v1::Reservation) -> impl Iterator<Item = String> {
    let name = &one.name;
    let nodes = one.nodes.len();
    let wanted = one.nodes_requested as usize;
    let name = if name.is_empty() { "of another workspace" } else { name };
    let jobs = some_of(&one.conflicting_job_ids);
    let short = format!("reservation {name} has only {nodes} of {wanted} nodes");
    let stops = format!("reservation {name} preempts these jobs if they run at its start: {jobs}");
    (nodes < wanted).then_some(short).into_iter().chain((!jobs.is_empty()).then_some(stops))
}
