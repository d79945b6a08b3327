//! `/pools` and `/pools/NAME`: each pool's size over time, pending VMs, errors and cost.

use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::chart::{Chart, Series};
use crate::html::{self, banner, card, layout::Page, stat_card};
use crate::input::{encode_segment, with_query};
use crate::queries::{self, DAY_MS};
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use std::collections::BTreeMap;
use yard_present::output::Tone;
use yard_present::text;
use yard_present::view::{managed_pool, vm};
use yard_proto::v1::{self, MachineState};
use yard_sdk::pages::Rows;

const MACHINES_SHOWN_MAX: usize = 100;
const HOUR_MS: f64 = 3.6e6;
/// A size chart starts this long before the first VM, so that its curve rises from zero.
const CHART_START_MARGIN_MS: u64 = 10_000;
/// What may happen to running jobs when a pool shrinks, as the form's values and labels.
const RUNNING_JOBS_OPTIONS: [(&str, &str); 3] =
    [("requeue", "Requeue them"), ("wait", "Let them finish"), ("terminate", "Cancel them")];

pub(super) fn pool_link(name: &str) -> Markup {
    html::link(&format!("pools/{}", encode_segment(name)), name)
}

pub(super) async fn list_page(user: AuthenticatedUser) -> Result<Response> {
    let include_deleted = true;
    let (mut pools, machines) =
        tokio::try_join!(queries::pools(&user), queries::machines(&user, include_deleted))?;
    // Managed pools come first.
    pools.sort_by_key(|pool| pool.managed.is_none());
    let body = html! {
        @for pool in &pools {
            section.stack id={ "pool-" (pool.name) } {
                div.row { h2.grow { (pool_link(&pool.name)) } (resize_button(&user, pool)) }
                (render_summary(pool, &machines))
            }
        }
    };
    Ok(Page::new("Pools", body).respond(&user))
}

pub(super) async fn detail_page(
    user: AuthenticatedUser,
    Path(name): Path<String>,
) -> Result<Response> {
    let response = user.client.pool(v1::GetPoolRequest { pool: name.clone() }).await?;
    let pool = response.pool.unwrap_or_default();
    let include_deleted = true;
    let machines = queries::machines(&user, include_deleted).await?;
    let mut existing_machines: Vec<_> = machines
        .rows
        .iter()
        .filter(|machine| machine.pool == name && machine.deleted_wall_ms.is_none())
        .cloned()
        .collect();
    // Machines that are not in service come first.
    existing_machines
        .sort_by_key(|machine| matches!(machine.state(), MachineState::Idle | MachineState::Busy));
    let title = format!(
        "VMs ({} of {})",
        existing_machines.len().min(MACHINES_SHOWN_MAX),
        existing_machines.len()
    );
    existing_machines.truncate(MACHINES_SHOWN_MAX);
    let table = html::listing_table(&vm::listing(&existing_machines, &machines.now), |row| {
        if existing_machines.iter().any(|machine| machine.name == row.name && machine.has_node) {
            html::node_link(&row.name)
        } else {
            html! { (row.name) }
        }
    });
    let body = html! {
        (render_summary(&pool, &machines))
        @if !existing_machines.is_empty() { (card(&title, table)) }
    };
    let subtitle = html! { span.muted { "Pool" } };
    Ok(Page { subtitle, actions: resize_button(&user, &pool), ..Page::new(name, body) }
        .respond(&user))
}

/// Empty unless the pool is managed and the user is an operator.
fn resize_button(user: &AuthenticatedUser, pool: &v1::Pool) -> Markup {
    let settings = pool.managed.as_ref().and_then(|managed| managed.settings.as_ref());
    let Some(settings) = settings.filter(|_| user.is_operator()) else { return html! {} };
    let selected =
        settings.running().as_str_name().trim_start_matches("RUNNING_JOBS_").to_lowercase();
    let fields = html! {
        (html::input("Minimum VMs", "min", &settings.min.to_string(), ""))
        (html::input("Maximum VMs", "max", &settings.max.to_string(), ""))
        (html::select("Jobs on VMs above the maximum", "running", &selected, &RUNNING_JOBS_OPTIONS))
    };
    let effect_description = "The pool scales with demand between these limits.";
    html::action_button(
        &format!("pools/{}", encode_segment(&pool.name)),
        &format!("pool {}", pool.name),
        "Resize",
        effect_description,
        fields,
    )
}

fn render_summary(pool: &v1::Pool, machines: &Rows<v1::Machine>) -> Markup {
    let nodes_link = html::link(
        &with_query("nodes", &[("q", &pool.name)]),
        text::count(pool.nodes.into(), "node"),
    );
    let Some(managed) = &pool.managed else {
        return html! {
            div.card { p { (nodes_link) ", added by an operator. This pool does not scale." } }
        };
    };
    let settings = managed.settings.clone().unwrap_or_default();
    let machine_time = managed.time.unwrap_or_default();
    let pending_count = managed_pool::count_machines(managed, |state| {
        matches!(state, MachineState::Requested | MachineState::Booting | MachineState::Setup)
    });
    let has_price = managed.hourly_micros > 0 || machine_time.cost_micros > 0;
    let format_cost = |micros| if has_price { text::cost(micros) } else { text::NONE.into() };
    let unpriced_note = if machine_time.unpriced_ms > 0 { "; some have no price" } else { "" };
    let vm_hours_text =
        format!("{:.1} VM-hours{unpriced_note}", machine_time.total_ms as f64 / HOUR_MS);
    let pool_machines: Vec<_> =
        machines.rows.iter().filter(|machine| machine.pool == pool.name).collect();
    let size_series = |label: &str, counted_from| {
        Series::new(
            label.into(),
            size_over_time(&pool_machines, counted_from, machines.now.wall_ms),
        )
    };
    let chart = Chart {
        title: "VMs in the last 24 hours".into(),
        has_time_axis: true,
        is_stepped: true,
        series: vec![
            size_series("ordered", |machine| Some(machine.ordered_wall_ms)),
            size_series("ready", |machine| machine.ready_wall_ms),
        ],
        ..Default::default()
    };
    let errors =
        html! { @for error in &managed.errors { pre { (managed_pool::describe_error(error)) } } };
    html! {
        @for (problem, fix) in managed_pool::problems_with_fixes(&pool.name, managed) {
            (banner(Tone::Plain, &format!("{problem}; {fix}")))
        }
        div.stats {
            @let machine_count = managed_pool::count_machines(managed, |_| true);
            (stat_card("VMs", machine_count, managed_pool::describe_size(&settings)))
            (stat_card("Pending VMs", pending_count, managed_pool::describe_machines(managed)))
            (stat_card("Cost per hour", format_cost(managed.hourly_micros), nodes_link))
            (stat_card("Total cost", format_cost(machine_time.cost_micros), vm_hours_text))
        }
        (chart)
        @if !managed.errors.is_empty() { (card("Recent errors", errors)) }
    }
}

/// The number of VMs after each change in the last day, keyed by the time of the change in seconds
/// since 1970. `counted_from` returns the wall-clock time from which a VM counts, until its
/// deletion. The chart covers one day because the cluster keeps the record of a deleted VM only
/// that long.
fn size_over_time(
    machines: &[&v1::Machine],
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
