//! `/usage`: GPU-hours, CPU-hours, cost and waiting times, by one or more keys.

use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, select, stat_card};
use crate::input::Query;
use crate::queries::{self, UsageFilter};
use axum::response::Response;
use maud::{Markup, html};
use yard_present::output::Format;
use yard_present::view;
use yard_proto::v1::UsageAmounts;

const PERIOD_OPTIONS: [(&str, &str); 5] =
    [("1", "Today"), ("7", "7 days"), ("30", "30 days"), ("90", "90 days"), ("365", "365 days")];
const GROUP_OPTIONS: [&str; 7] =
    ["workspace", "owner", "workspace,owner", "queue", "pool", "experiment", "day"];
const ROWS_SHOWN_MAX: usize = 200;

pub(super) async fn page(
    user: AuthenticatedUser,
    Query(filter): Query<UsageFilter>,
) -> Result<Response> {
    let query = filter.to_query(yard_sdk::now_wall_ms())?;
    let report = queries::usage(&user, &query).await?;
    let sum_rows = |amount_of: fn(UsageAmounts) -> f64| {
        report
            .rows
            .iter()
            .filter_map(|row| row.amounts)
            .map(amount_of)
            .fold(0.0, |total, amount| total + amount)
    };
    let total_card =
        |label, amount_of, detail| stat_card(label, format!("{:.2}", sum_rows(amount_of)), detail);
    // Each row's bar shows its fraction of all GPU-hours or, if no GPUs were used, of all
    // CPU-hours.
    let (hours_key, total_hours) = match sum_rows(|usage| usage.gpu_hours) {
        0.0 => ("cpu_hours", sum_rows(|usage| usage.cpu_hours)),
        gpu_hours => ("gpu_hours", gpu_hours),
    };
    let mut listing = view::usage::listing(&report, query.zone.name(), Format::Table);
    if listing.rows.len() > ROWS_SHOWN_MAX {
        user.add_warnings([format!("only the first {ROWS_SHOWN_MAX} rows are shown")]);
    }
    listing.rows.truncate(ROWS_SHOWN_MAX);
    let table = html::listing_table(&listing, |row| {
        let group_name = &row.cells[0];
        let hours = row.value[hours_key].as_f64().unwrap_or(0.0);
        html! { (group_name) (html::meter(hours / total_hours)) }
    });
    let body = html! {
        (filter_form(&filter))
        div.stats {
            (total_card("GPU-hours", |usage| usage.gpu_hours, "allocated to jobs"))
            (total_card("CPU-hours", |usage| usage.cpu_hours, "allocated to jobs"))
            (total_card(
                "Lost GPU-hours",
                |usage| usage.lost_gpu_hours,
                "after the last checkpoint",
            ))
            (total_card("Cost", |usage| usage.cost, "on VMs with a price"))
        }
        section.card.usage {
            @if listing.rows.is_empty() { (html::empty_state("No usage in this period.")) }
            @else { (table) }
            @for note in yard_sdk::usage::notes(&report, &query.zone) {
                p.muted { (html::with_inline_code(&note)) }
            }
        }
    };
    Ok(Page { refresh_interval: RefreshInterval::Slow, ..Page::new("Usage", body) }.respond(&user))
}

fn filter_form(filter: &UsageFilter) -> Markup {
    let mut groups = Vec::from(GROUP_OPTIONS.map(|keys| (keys, keys)));
    let selected_keys = filter.group_by.as_str();
    if !GROUP_OPTIONS.contains(&selected_keys) {
        groups.push((selected_keys, selected_keys));
    }
    let text_field = |label: &str, name: &str, value: &str, placeholder: &str| {
        html! {
            label { span { (label) } input name=(name) value=(value) placeholder=(placeholder); }
        }
    };
    html! {
        form #filters .filters action="usage" {
            (select("Group by", "by", selected_keys, &groups))
            (select("Period", "days", &filter.days.to_string(), &PERIOD_OPTIONS))
            (text_field("Or since", "since", &filter.since, "YYYY-MM-DD"))
            (text_field("Until", "until", &filter.until, "now"))
            (text_field("Time zone", "time_zone", &filter.time_zone, "UTC"))
            button { "Apply" }
        }
    }
}
