//! The parts of a managed pool's page: its size over time, its VMs, their cost and their errors.

use super::parts::{budget_meter, finding_banner};
use crate::html::chart::{Chart, Series};
use crate::html::{self, banner, card, stat_card};
use crate::pools;
use crate::queries::DAY_MS;
use maud::{Markup, html};
use std::collections::BTreeMap;
use yard_present::output::Tone;
use yard_present::text;
use yard_present::view::{access, managed_pool, vm};
use yard_proto::v1::{self, MachineState};
use yard_sdk::pages::Rows;

const MACHINES_SHOWN_MAX: usize = 100;
const HOUR_MS: f64 = 3.6e6;
/// A size chart starts this long before the first VM, so that its curve rises from zero.
const CHART_START_MARGIN_MS: u64 = 10_000;

/// Renders all these parts for the pool `name`. `machines` are the pool's machines, including
/// deleted ones.
pub(super) fn render(
    name: &str,
    managed: &v1::ManagedPool,
    machines: &Rows<v1::Machine>,
) -> Markup {
    let errors = html! {
        @for error in managed.errors.iter().rev() {
            p {
                span.muted { (html::timestamp(error.wall_ms)) } " "
                (managed_pool::describe_error(error))
                @if error.count > 1 { " (" (error.count) " times)" }
            }
        }
    };
    html! {
        (render_problems(name, managed))
        (render_stats(managed))
        @if !managed.budgets.is_empty() {
            div #budgets .split {
                @for budget in &managed.budgets { div.card { (budget_meter(budget)) } }
            }
        }
        @if !machines.rows.is_empty() { (size_chart(machines)) }
        (render_table(machines))
        @if !managed.errors.is_empty() { (card("Recent errors", errors)) }
    }
}

/// The problems that keep a pool from getting VMs, or make it cost more than its page shows.
pub(super) fn render_problems(name: &str, managed: &v1::ManagedPool) -> Markup {
    let price_warning = managed.settings.as_ref().and_then(pools::missing_price_warning);
    // A machine is `stuck` if it is kept for the only copy of some data, or if the provider's calls
    // for it keep failing.
    let unsaved_data_problems = managed.stuck.iter().filter_map(vm::unsaved_data_problem);
    let unknown_vms = access::abbreviated_list(managed.unknown_vms.iter());
    html! {
        @if let Some((shape, error)) = yard_sdk::pools::rejected_shape(managed) {
            @let reason = vm::describe_provider_error(error);
            (banner(Tone::Bad, &format!("the provider rejects the shape {shape}: {reason}")))
        }
        @for (problem, fix) in managed_pool::problems_with_fixes(name, managed) {
            (finding_banner(&problem, &fix))
        }
        @for (problem, fix) in unsaved_data_problems { (finding_banner(&problem, &fix)) }
        @if !unknown_vms.is_empty() {
            @let problem = format!("the provider has unknown VMs: {unknown_vms}");
            (finding_banner(&problem, "delete each with `yard machine rm NAME --force`"))
        }
        @if let Some(warning) = price_warning.filter(|_| !managed.budgets.is_empty()) {
            (banner(Tone::Plain, &warning))
        }
    }
}

/// Formats an amount of this pool's cost; a dash if the pool has never had a price.
pub(super) fn format_cost(managed: &v1::ManagedPool, micros: u64) -> String {
    let mut shapes = managed.settings.iter().flat_map(|settings| &settings.shapes);
    let has_price = micros > 0 || shapes.any(|shape| shape.price_micros.is_some());
    if has_price { text::cost(micros) } else { text::NONE.into() }
}

fn render_stats(managed: &v1::ManagedPool) -> Markup {
    let settings = managed.settings.clone().unwrap_or_default();
    let time = managed.time.unwrap_or_default();
    let vm_count = managed_pool::count_machines(managed, |_| true);
    let pending_count = managed_pool::count_machines(managed, |state| {
        matches!(state, MachineState::Requested | MachineState::Booting | MachineState::Setup)
    });
    let cost_note = pools::cost_note(&settings).unwrap_or("a price is missing".into());
    let unpriced_note = if time.unpriced_ms > 0 { "; some have no price" } else { "" };
    let vm_hours = format!("{:.2} VM-hours{unpriced_note}", time.total_ms as f64 / HOUR_MS);
    html! {
        div.stats {
            (stat_card("VMs", vm_count, managed_pool::describe_machines(managed)))
            (stat_card("Pending VMs", pending_count, "ordered, and not ready yet"))
            (stat_card("Cost per hour", format_cost(managed, managed.hourly_micros), cost_note))
            (stat_card("Total cost", format_cost(managed, time.cost_micros), vm_hours))
        }
    }
}

fn render_table(machines: &Rows<v1::Machine>) -> Markup {
    let mut existing: Vec<_> =
        machines.rows.iter().filter(|machine| machine.deleted_wall_ms.is_none()).cloned().collect();
    // Machines that are not in service come first.
    existing
        .sort_by_key(|machine| matches!(machine.state(), MachineState::Idle | MachineState::Busy));
    let title = format!("VMs ({} of {})", existing.len().min(MACHINES_SHOWN_MAX), existing.len());
    existing.truncate(MACHINES_SHOWN_MAX);
    let table = html::listing_table(&vm::listing(&existing, &machines.now), |row| {
        if existing.iter().any(|machine| machine.name == row.name && machine.has_node) {
            html::node_link(&row.name)
        } else {
            html! { (row.name) }
        }
    });
    html! { @if !existing.is_empty() { (card(&title, table)) } }
}

fn size_chart(machines: &Rows<v1::Machine>) -> Chart {
    let size_series = |label: &str, counted_from| {
        Series::new(
            label.into(),
            size_over_time(&machines.rows, counted_from, machines.now.wall_ms),
        )
    };
    Chart {
        title: "VMs in the last 24 hours".into(),
        has_time_axis: true,
        is_stepped: true,
        series: vec![
            size_series("ordered", |machine| Some(machine.ordered_wall_ms)),
            size_series("ready", |machine| machine.ready_wall_ms),
        ],
        ..Default::default()
    }
}

/// The number of VMs after each change in the last day, keyed by the time of the change in seconds
/// since 1970. `counted_from` returns the wall-clock time from which a VM counts, until its
/// deletion. The chart covers one day because the cluster keeps the record of a deleted VM only
/// that long.
fn size_over_time(
    machines: &[v1::Machine],
    counted_from: fn(&v1::Machine) -> Option<u64>,
    now_wall_ms: u64,
) -> BTreeMap<u64, f64> {
    let first_order_wall_ms =
        machines.iter().map(|machine| machine.ordered_wall_ms).min().unwrap_or(now_wall_ms);
    // A change that is older than a day is counted at the start of the chart.
    let to_chart_second = |wall_ms: u64| wall_ms.max(now_wall_ms.saturating_sub(DAY_MS)) / 1_000;
    let mut change_by_second = BTreeMap::from([
        (to_chart_second(first_order_wall_ms.saturating_sub(CHART_START_MARGIN_MS)), 0.0),
        (to_chart_second(now_wall_ms), 0.0),
    ]);
    for machine in machines {
        let Some(start_wall_ms) = counted_from(machine) else { continue };
        *change_by_second.entry(to_chart_second(start_wall_ms)).or_default() += 1.0;
        if let Some(deleted_wall_ms) = machine.deleted_wall_ms {
            *change_by_second.entry(to_chart_second(deleted_wall_ms)).or_default() -= 1.0;
        }
    }
    let mut size = 0.0;
    let mut size_by_second = BTreeMap::new();
    for (second, change) in change_by_second {
        size += change;
        size_by_second.insert(second, size);
    }
    size_by_second
}
