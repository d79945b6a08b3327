//! `/usage`: GPU-hours, CPU-hours, cost and waiting times, by one or more keys.

use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, select, stat_card};
use crate::input::Query;
use crate::queries::{self, UsageFilter};
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, html};
use std::collections::BTreeMap;
use yard_present::output::{Format, Tone};
use yard_present::view;
use yard_proto::v1::{self, UsageAmounts};

const PERIOD_OPTIONS: [(&str, &str); 5] =
    [("1", "Today"), ("7", "7 days"), ("30", "30 days"), ("90", "90 days"), ("365", "365 days")];
const GROUP_OPTIONS: [&str; 7] =
    ["workspace", "owner", "workspace,owner", "queue", "pool", "experiment", "day"];
const ROWS_SHOWN_MAX: usize = 200;

pub(super) async fn page(
    user: AuthenticatedUser,
    Query(filter): Query<UsageFilter>,
) -> Result<Response> {
    // An invalid filter is reported below the form, which keeps what was typed.
    let report = match render_report(&user, &filter).await {
        Err(error) if error.status == StatusCode::BAD_REQUEST => {
            html::banner(Tone::Bad, &error.message_with_fix())
        }
        result => result?,
    };
    let body = html! { (filter_form(&filter)) (report) };
    Ok(Page { refresh_interval: RefreshInterval::Slow, ..Page::new("Usage", body) }.respond(&user))
}

async fn render_report(user: &AuthenticatedUser, filter: &UsageFilter) -> Result<Markup> {
    let query = filter.to_query(yard_sdk::now_wall_ms())?;
    let mut report = queries::usage(user, &query).await?;
    report.rows = merge_gpu_models(report.rows);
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
    Ok(html! {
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
            // The period stays in the report's time zone, which its note names.
            @for note in yard_sdk::usage::notes(&report, &query.zone) { p.muted { (note) } }
        }
    })
}

/// Merges the rows that differ only in their GPU model, so that each group has one row.
fn merge_gpu_models(rows: Vec<v1::UsageReportRow>) -> Vec<v1::UsageReportRow> {
    let mut rows_by_group: BTreeMap<Vec<String>, Vec<v1::UsageReportRow>> = BTreeMap::new();
    for row in rows {
        rows_by_group.entry(row.names.clone()).or_default().push(row);
    }
    rows_by_group.values().map(|rows| merge_rows(rows)).collect()
}

/// Sums the rows of one group. If the group used several GPU models, the merged row lists each
/// model with its GPU-hours.
fn merge_rows(rows: &[v1::UsageReportRow]) -> v1::UsageReportRow {
    let sum = |amount_of: fn(UsageAmounts) -> f64| {
        rows.iter().filter_map(|row| row.amounts).map(amount_of).sum()
    };
    let gpu_rows: Vec<_> = rows.iter().filter(|row| !row.gpu_model.is_empty()).collect();
    let describe_model = |row: &&v1::UsageReportRow| match gpu_rows.len() {
        1 => row.gpu_model.clone(),
        _ => format!("{} ({:.2})", row.gpu_model, row.amounts.unwrap_or_default().gpu_hours),
    };
    let waits = rows.iter().filter_map(|row| row.waits).reduce(|total, waits| v1::WaitTimes {
        count: total.count + waits.count,
        total_ms: total.total_ms + waits.total_ms,
        max_ms: total.max_ms.max(waits.max_ms),
    });
    // Phase times are weighted by GPUs in a row with GPUs, and otherwise by CPUs. The two kinds
    // cannot be added, so the rows without GPUs count only if the group has no others.
    let phase_rows = rows.iter().filter(|row| gpu_rows.is_empty() || !row.gpu_model.is_empty());
    v1::UsageReportRow {
        gpu_model: gpu_rows.iter().map(describe_model).collect::<Vec<_>>().join(", "),
        amounts: Some(UsageAmounts {
            gpu_hours: sum(|usage| usage.gpu_hours),
            cpu_hours: sum(|usage| usage.cpu_hours),
            lost_gpu_hours: sum(|usage| usage.lost_gpu_hours),
            lost_cpu_hours: sum(|usage| usage.lost_cpu_hours),
            idle_gpu_hours: sum(|usage| usage.idle_gpu_hours),
            cost: sum(|usage| usage.cost),
            priced_cpu_hours: sum(|usage| usage.priced_cpu_hours),
        }),
        phase_times: phase_rows.filter_map(|row| row.phase_times).reduce(add_phase_times),
        waits,
        ..rows[0].clone()
    }
}

fn add_phase_times(left: v1::PhaseTimes, right: v1::PhaseTimes) -> v1::PhaseTimes {
    let sum = |time_of: fn(v1::PhaseTimes) -> u64| time_of(left).saturating_add(time_of(right));
    v1::PhaseTimes {
        waiting_ms: sum(|times| times.waiting_ms),
        preparing_ms: sum(|times| times.preparing_ms),
        starting_ms: sum(|times| times.starting_ms),
        training_ms: sum(|times| times.training_ms),
        saving_ms: sum(|times| times.saving_ms),
        repeated_ms: sum(|times| times.repeated_ms),
        hung_ms: sum(|times| times.hung_ms),
        recovering_ms: sum(|times| times.recovering_ms),
        unknown_ms: sum(|times| times.unknown_ms),
    }
}

fn filter_form(filter: &UsageFilter) -> Markup {
    let groups = GROUP_OPTIONS.map(|keys| (keys, keys));
    html! {
        form #filters .filters action="usage" {
            (select("Group by", "by", &filter.group_by, &groups))
            (select("Period", "days", &filter.days.to_string(), &PERIOD_OPTIONS))
            (html::input("Or since", "since", &filter.since, "YYYY-MM-DD"))
            (html::input("Until", "until", &filter.until, "now"))
            (html::input("Time zone", "time_zone", &filter.time_zone, "UTC"))
            button { "Apply" }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_has_one_row_for_all_gpu_models() {
        let row = |name: &str, gpu_model: &str, gpu_hours| v1::UsageReportRow {
            names: vec![name.into()],
            gpu_model: gpu_model.into(),
            amounts: Some(UsageAmounts { gpu_hours, cpu_hours: 1.0, ..Default::default() }),
            ..Default::default()
        };
        let rows = merge_gpu_models(vec![
            row("speech", "h100", 1.0),
            row("vision", "", 0.0),
            row("vision", "a100", 2.0),
            row("vision", "h100", 3.0),
        ]);
        let models: Vec<&str> = rows.iter().map(|row| &*row.gpu_model).collect();
        assert_eq!(models, ["h100", "a100 (2.00), h100 (3.00)"]);
        let amounts = rows[1].amounts.unwrap();
        assert_eq!([amounts.gpu_hours, amounts.cpu_hours], [5.0, 3.0]);
    }
}
