//! Queue policies, scheduler settings, fair shares and reservations.

use super::guarantee::{charged_amounts, guaranteed_amounts};
use super::start::abbreviated_list;
use crate::json::{self, to_value};
use crate::output::{Item, Listing, Row, column};
use crate::text::{self, NONE};
use yard_proto::v1;

/// The width of the longest usage bar, in characters.
const BAR_WIDTH_MAX: u64 = 20;

/// The name of a queue's backfill algorithm. `easy` is EASY backfilling, the default.
pub fn backfill_name(policy: &v1::QueuePolicy) -> &'static str {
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
    let describe_delay = |delay_ms| {
        if delay_ms == 0 {
            "never".into()
        } else {
            format!("after {}", text::precise_duration(delay_ms))
        }
    };
    let on_off = |is_on| if is_on { "on" } else { "off" };
    let is_preemptible_by_default =
        queue.settings.as_ref().is_some_and(|settings| settings.preemptible);
    let when_preemptible = if is_preemptible_by_default { "by default" } else { "on request" };
    let warn_delay = describe_delay(policy.idle_gpu_warn_ms());
    let stop_delay = describe_delay(policy.idle_gpu_stop_ms());
    [
        format!("backfill: {}, depth {}\n", backfill_name(policy), policy.backfill_depth()),
        format!(
            "fair share: {}; aging: {}\n",
            on_off(policy.fair_share()),
            describe_delay(policy.aging_ms())
        ),
        format!(
            "preemption: {}; jobs are preemptible {when_preemptible}, ",
            on_off(policy.preemption())
        ),
        format!("after running {}\n", text::duration(policy.min_run_ms())),
        format!(
            "GPUs below {}%: warn {warn_delay}, stop {stop_delay}\n",
            policy.idle_gpu_below_percent()
        ),
        format!("auto_resume by default: {}\n", on_off(policy.auto_resume())),
    ]
    .concat()
}

/// The cluster-wide scheduler settings.
#[must_use]
pub fn settings_item(response: &v1::GetSchedulingResponse) -> Item {
    let mut out =
        format!("fair-share half-life: {}\n", text::precise_duration(response.half_life_ms));
    for v1::TopologyLevel { label, domains, nodes } in &response.topology {
        let nodes = text::count((*nodes).into(), "node");
        let domains = text::count((*domains).into(), "domain");
        out += &format!("topology level {}: {nodes} in {domains}\n", text::sanitize(label));
    }
    if let Some(is_on) = response.recommended_rules {
        out += &format!("recommended rules: {}\n", if is_on { "on" } else { "off" });
    }
    Item::new("Scheduler", "scheduler".into(), to_value(json::Scheduler::from(response)), out)
}

/// The fair-share table of workspaces and their users. The bar shows usage divided by weight; the
/// workspace with the lowest value is scheduled first.
#[must_use]
pub fn fair_share_listing(fair_shares: &[v1::FairShare]) -> Listing {
    let columns = vec![
        column("WORKSPACE"),
        column("USER"),
        column("WEIGHT").right(),
        column("GUARANTEE"),
        column("RUNNING").right(),
        column("AVERAGE").right(),
        column("USAGE/WEIGHT").with_bars_of("usage_per_weight"),
        column("GUARANTEE USED"),
    ];
    // The current and the average usage are given in thousandths of a GPU, with CPUs converted to
    // GPUs.
    let usage_per_weight = |fair_share: &v1::FairShare| {
        (fair_share.running_milli + fair_share.average_milli).checked_div(fair_share.weight.into())
    };
    let highest_usage = fair_shares.iter().filter_map(usage_per_weight).max().unwrap_or(0).max(1);
    let or_dash = |text: String| if text.is_empty() { NONE.into() } else { text };
    let to_row = |fair_share: &v1::FairShare| {
        // `guarantee` is absent for a user.
        let guarantee = fair_share.guarantee.clone().unwrap_or_default();
        let charged = fair_share.guarantee.as_ref().map(charged_amounts).unwrap_or_default();
        let running_usage = fair_share.running_milli as f64 / 1e3;
        let average_usage = fair_share.average_milli as f64 / 1e3;
        let is_workspace_row = fair_share.user.is_empty();
        let weight_cell =
            if is_workspace_row { fair_share.weight.to_string() } else { NONE.into() };
        let bar_length =
            (usage_per_weight(fair_share).unwrap_or(0) * BAR_WIDTH_MAX).div_ceil(highest_usage);
        Row {
            cells: vec![
                fair_share.workspace.clone(),
                or_dash(fair_share.user.clone()),
                weight_cell,
                or_dash(guaranteed_amounts(&guarantee).join(", ")),
                format!("{running_usage:.2}"),
                format!("{average_usage:.2}"),
                "#".repeat(bar_length as usize),
                or_dash(charged.join(", ")),
            ],
            value: to_value(json::FairShare::from(fair_share)),
            name: format!("{}/{}", fair_share.workspace, fair_share.user)
                .trim_end_matches('/')
                .into(),
            ..Row::default()
        }
    };
    Listing { kind: "FairShare", columns, rows: fair_shares.iter().map(to_row).collect() }
}

/// The table of reservations. `format_time` formats a time in Unix milliseconds.
#[must_use]
pub fn reservation_listing(
    reservations: &[v1::Reservation],
    format_time: impl Fn(u64) -> String,
) -> Listing {
    let columns = ["NAME", "WORKSPACE", "STATE", "FROM", "FOR", "POOL", "NODES", "REPEATS"]
        .map(column)
        .into();
    // The name and the workspace are empty if the caller may not see the workspace.
    let or_dash = |name: &str| if name.is_empty() { NONE.into() } else { name.to_string() };
    let to_row = |reservation: &v1::Reservation| Row {
        cells: vec![
            or_dash(&reservation.name),
            or_dash(&reservation.workspace),
            if reservation.active { "Active" } else { "Planned" }.into(),
            format_time(reservation.from_wall_ms),
            text::precise_duration(
                reservation.until_wall_ms.saturating_sub(reservation.from_wall_ms),
            ),
            reservation.pool.clone(),
            abbreviated_list(&reservation.nodes),
            match reservation.later_from_wall_ms.len() {
                0 => NONE.into(),
                count => text::count(count as u64, "more time"),
            },
        ],
        value: to_value(json::Reservation::from(reservation)),
        name: reservation.name.clone(),
        ..Row::default()
    };
    Listing { kind: "Reservation", columns, rows: reservations.iter().map(to_row).collect() }
}

/// A reservation with all of its nodes and occurrences. `format_time` formats a time in Unix
/// milliseconds.
#[must_use]
pub fn reservation_item(
    reservation: &v1::Reservation,
    format_time: impl Fn(u64) -> String,
) -> Item {
    let duration_ms = reservation.until_wall_ms.saturating_sub(reservation.from_wall_ms);
    let mut out = super::format_fields(&[
        ("reservation", reservation.name.clone()),
        ("workspace", reservation.workspace.clone()),
        ("state", if reservation.active { "Active" } else { "Planned" }.into()),
        ("pool", reservation.pool.clone()),
        ("size", text::count(reservation.nodes_requested.into(), "node")),
        ("nodes", reservation.nodes.join(", ")),
    ]);
    out += "\noccurrences\n";
    for start_wall_ms in
        [&reservation.from_wall_ms].into_iter().chain(&reservation.later_from_wall_ms)
    {
        let end = format_time(start_wall_ms.saturating_add(duration_ms));
        out += &format!("  {} to {end}\n", format_time(*start_wall_ms));
    }
    let value = to_value(json::Reservation::from(reservation));
    Item::new("Reservation", reservation.name.clone(), value, out)
}

/// Warnings that a reservation has fewer nodes than requested, will preempt running jobs, or may
/// begin late.
pub fn reservation_warnings(reservation: &v1::Reservation) -> impl Iterator<Item = String> {
    let name = &reservation.name;
    let reserved_count = reservation.nodes.len();
    let requested_count = reservation.nodes_requested as usize;
    let name = if name.is_empty() { "of another workspace" } else { name };
    let shortage = (reserved_count < requested_count).then(|| {
        format!("reservation {name} has only {reserved_count} of {requested_count} nodes")
    });
    let describe_job = |job_id: &u64| {
        // `stops` says when each job is preempted.
        match reservation.stops.iter().find(|stop| stop.job_id == *job_id).map(|stop| stop.in_ms) {
            None => format!("job {job_id} at its start"),
            Some(0..1_000) => format!("job {job_id} now"),
            Some(in_ms) => format!("job {job_id} in {}", text::duration(in_ms)),
        }
    };
    let jobs = abbreviated_list(reservation.conflicting_job_ids.iter().map(describe_job));
    let preemption = (!jobs.is_empty()).then(|| format!("reservation {name} preempts {jobs}"));
    let late_stops = reservation.stops.iter().filter(|stop| stop.late_ms >= 1_000);
    let late_start = late_stops.clone().map(|stop| stop.late_ms).max().map(|late_ms| {
        format!(
            "reservation {name} may get its nodes up to {} late, because of the time that these \
             jobs may take to stop: {}; `yard requeue --force JOB` kills a job",
            text::duration(late_ms),
            abbreviated_list(late_stops.map(|stop| stop.job_id))
        )
    });
    shortage.into_iter().chain(preemption).chain(late_start)
}
