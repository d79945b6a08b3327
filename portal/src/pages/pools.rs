//! `/pools`: size over time, pending VMs, errors and cost.

use crate::app::Viewer;
use crate::error::Result;
use crate::html::chart::{Chart, Series};
use crate::html::{self, banner, card, layout::Page, stat};
use crate::input::{segment, with_query};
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

const MACHINES_SHOWN: usize = 100;
const RUNNING: [(&str, &str); 3] =
    [("requeue", "Requeue them"), ("wait", "Let them finish"), ("terminate", "Cancel them")];

pub(super) fn link(name: &str) -> Markup {
    html::link(&format!("pools/{}", segment(name)), name)
}

pub(super) async fn list(viewer: Viewer) -> Result<Response> {
    let (mut pools, machines) =
        tokio::try_join!(queries::pools(&viewer), queries::machines(&viewer, true))?;
    pools.sort_by_key(|pool| pool.managed.is_none());
    let body = html! {
        @for pool in &pools {
            section.stack id={ "pool-" (pool.name) } {
                div.row { h2.grow { (link(&pool.name)) } (resize(&viewer, pool)) }
                (summary(pool, &machines))
            }
        }
    };
    Ok(Page::new("Pools", body).show(&viewer))
}

pub(super) async fn page(viewer: Viewer, Path(name): Path<String>) -> Result<Response> {
    let pool = viewer
        .client
        .pool(v1::GetPoolRequest { pool: name.clone() })
        .await?
        .pool
        .unwrap_or_default();
    let machines = queries::machines(&viewer, true).await?;
    let mut live: Vec<_> = machines
        .rows
        .iter()
        .filter(|it| it.pool == name && it.deleted_wall_ms.is_none())
        .cloned()
        .collect();
    live.sort_by_key(|it| matches!(it.state(), MachineState::Idle | MachineState::Busy));
    let title = format!("VMs ({} of {})", live.len().min(MACHINES_SHOWN), live.len());
    live.truncate(MACHINES_SHOWN);
    let table = html::listing(&vm::listing(&live, &machines.now), |row| {
        if live.iter().any(|it| it.name == row.name && it.has_node) {
            html::node_link(&row.name)
        } else {
            html! { (row.name) }
        }
    });
    let body = html! { (summary(&pool, &machines)) @if !live.is_empty() { (card(&title, table)) } };
    let subtitle = html! { span.muted { "Pool" } };
    Ok(Page { subtitle, actions: resize(&viewer, &pool), ..Page::new(name, body) }.show(&viewer))
}

fn resize(viewer: &Viewer, pool: &v1::Pool) -> Markup {
    let settings = pool.managed.as_ref().and_then(|it| it.settings.as_ref());
    let Some(settings) = settings.filter(|_| viewer.is_operator()) else { return html! {} };
    let running =
        settings.running().as_str_name().trim_start_matches("RUNNING_JOBS_").to_lowercase();
    let fields = html! {
        (html::input("Minimum VMs", "min", &settings.min.to_string(), ""))
        (html::input("Maximum VMs", "max", &settings.max.to_string(), ""))
        (html::select("Jobs on VMs above the maximum", "running", &running, &RUNNING))
    };
    let effect = "The pool scales with demand between these limits.";
    html::action(
        &format!("pools/{}", segment(&pool.name)),
        &format!("pool {}", pool.name),
        "Resize",
        effect,
        fields,
    )
}

fn summary(pool: &v1::Pool, machines: &Rows<v1::Machine>) -> Markup {
    let nodes = html::link(
        &with_query("nodes", &[("q", &pool.name)]),
        text::count(pool.nodes.into(), "node"),
    );
    let Some(managed) = &pool.managed else {
        return html! {
            div.card { p { (nodes) ", added by an operator. This pool does not scale." } }
        };
    };
    let settings = managed.settings.clone().unwrap_or_default();
    let time = managed.time.unwrap_or_default();
    let pending = managed_pool::count(managed, |it| {
        matches!(it, MachineState::Requested | MachineState::Booting | MachineState::Setup)
    });
    let has_price = managed.hourly_micros > 0 || time.cost_micros > 0;
    let money = |micros| if has_price { text::cost(micros) } else { text::NONE.into() };
    let unpriced = if time.unpriced_ms > 0 { "; some have no price" } else { "" };
    let hours = format!("{:.1} VM-hours{unpriced}", time.total_ms as f64 / 3.6e6);
    let own: Vec<_> = machines.rows.iter().filter(|it| it.pool == pool.name).collect();
    let series = |label: &str, start| {
        Series::new(label.into(), size_over_time(&own, start, machines.now.wall_ms))
    };
    let chart = Chart {
        title: "VMs in the last 24 hours".into(),
        is_time: true,
        is_stepped: true,
        series: vec![
            series("ordered", |it| Some(it.ordered_wall_ms)),
            series("ready", |it| it.ready_wall_ms),
        ],
        ..Default::default()
    };
    let errors = html! { @for error in &managed.errors { pre { (managed_pool::error(error)) } } };
    html! {
        @for (problem, fix) in managed_pool::obstacles(&pool.name, managed) {
            (banner(Tone::Plain, &format!("{problem}; {fix}")))
        }
        div.stats {
            (stat("VMs", managed_pool::count(managed, |_| true), managed_pool::size(&settings)))
            (stat("Pending VMs", pending, managed_pool::machines(managed)))
            (stat("Cost per hour", money(managed.hourly_micros), nodes))
            (stat("Total cost", money(time.cost_micros), hours))
        }
        (chart)
        @if !managed.errors.is_empty() { (card("Recent errors", errors)) }
    }
}

/// The number of VMs by second. The cluster keeps the record of a deleted VM for a day.
fn size_over_time(
    machines: &[&v1::Machine],
    start: fn(&v1::Machine) -> Option<u64>,
    now_wall_ms: u64,
) -> BTreeMap<u64, f64> {
    let first_ms = machines.iter().map(|it| it.ordered_wall_ms).min().unwrap_or(now_wall_ms);
    let second = |wall_ms: u64| wall_ms.max(now_wall_ms.saturating_sub(DAY_MS)) / 1_000;
    let mut sizes = BTreeMap::from([
        (second(first_ms.saturating_sub(10_000)), 0.0),
        (second(now_wall_ms), 0.0),
    ]);
    for (machine, start_ms) in machines.iter().filter_map(|it| Some((it, start(it)?))) {
        *sizes.entry(second(start_ms)).or_default() += 1.0;
        if let Some(end_ms) = machine.deleted_wall_ms {
            *sizes.entry(second(end_ms)).or_default() -= 1.0;
        }
    }
    let mut total = 0.0;
    for size in sizes.values_mut() {
        total += *size;
        *size = total;
    }
    sizes
}
