//! `/usage`: GPU-hours, CPU-hours and cost by team.

use crate::app::Viewer;
use crate::error::Result;
use crate::html::layout::{Page, Refresh};
use crate::html::{self, select, stat};
use crate::input::Query;
use crate::queries::{self, USAGE_GROUPS, UsageFilter};
use axum::response::Response;
use maud::html;
use yard_present::output::Format;
use yard_present::view::history;
use yard_proto::v1::UsageAmounts;

const PERIODS: [(&str, &str); 5] =
    [("1", "Today"), ("7", "7 days"), ("30", "30 days"), ("90", "90 days"), ("365", "365 days")];
const ROWS_SHOWN: usize = 200;

pub(super) async fn page(viewer: Viewer, Query(filter): Query<UsageFilter>) -> Result<Response> {
    let report = queries::usage(&viewer, &filter).await?;
    let sum = |of: fn(UsageAmounts) -> f64| {
        report.rows.iter().filter_map(|it| it.amounts).map(of).fold(0.0, |a, b| a + b)
    };
    let total = |label, of, detail| stat(label, format!("{:.2}", sum(of)), detail);
    let (key, whole) = match sum(|it| it.gpu_hours) {
        0.0 => ("cpu_hours", sum(|it| it.cpu_hours)),
        hours => ("gpu_hours", hours),
    };
    let mut listing = history::usage(&filter.by, &report.rows, Format::Table);
    viewer.add_warnings(
        (listing.rows.len() > ROWS_SHOWN)
            .then(|| format!("only the {ROWS_SHOWN} largest rows are shown")),
    );
    listing.rows.truncate(ROWS_SHOWN);
    let table = html::listing(&listing, |row| {
        html! { (row.cells[0]) (html::meter(row.value[key].as_f64().unwrap_or(0.0) / whole)) }
    });
    let body = html! {
        form #filters .filters action="usage" {
            (select("Group by", "by", &filter.by, &USAGE_GROUPS.map(|it| (it, it))))
            (select("Period", "days", &filter.days.to_string(), &PERIODS))
            button { "Apply" }
        }
        div.stats {
            (total("GPU-hours", |it| it.gpu_hours, "allocated to jobs"))
            (total("CPU-hours", |it| it.cpu_hours, "allocated to jobs"))
            (total("Lost GPU-hours", |it| it.lost_gpu_hours, "after the last checkpoint"))
            (total("Cost", |it| it.cost, "on VMs with a price"))
        }
        section.card.usage {
            @if listing.rows.is_empty() { (html::empty("No usage in this period.")) }
            @else { (table) }
            @for note in history::usage_notes(&report) { p.muted { (html::prose(&note)) } }
        }
    };
    Ok(Page { refresh: Refresh::Slow, ..Page::new("Usage", body) }.show(&viewer))
}
