//! `/usage` and `/costs`: the reports of `yard usage` and `yard cost`. The first has the resources
//! that jobs held, and the second the whole lifetime of VMs.

use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, select, stat_card};
use crate::input::Query;
use crate::queries::{self, UsageFilter};
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, html};
use yard_present::output::{Format, Listing, Tone};
use yard_present::{text, view};
use yard_proto::v1::{self, CostGroup, UsageAmounts};

const PERIOD_OPTIONS: [(&str, &str); 5] =
    [("1", "Today"), ("7", "7 days"), ("30", "30 days"), ("90", "90 days"), ("365", "365 days")];
const GROUP_OPTIONS: [&str; 7] =
    ["workspace", "owner", "workspace,owner", "queue", "pool", "experiment", "day"];
const COST_GROUP_OPTIONS: [&str; 6] =
    ["workspace", "pool", "workspace,pool", "day", "day,pool", "month"];
const ROWS_SHOWN_MAX: usize = 200;

pub(super) async fn page(
    user: AuthenticatedUser,
    Query(filter): Query<UsageFilter>,
) -> Result<Response> {
    let zone_input = html::input("Time zone", "time_zone", &filter.time_zone, "UTC");
    let form = filter_form("usage", &filter, &GROUP_OPTIONS, zone_input);
    respond(&user, "Usage", form, render_report(&user, &filter).await)
}

pub(super) async fn costs_page(
    user: AuthenticatedUser,
    Query(filter): Query<UsageFilter>,
) -> Result<Response> {
    let form = filter_form("costs", &filter, &COST_GROUP_OPTIONS, html! {});
    respond(&user, "Costs", form, render_costs(&user, &filter).await)
}

fn respond(
    user: &AuthenticatedUser,
    title: &str,
    form: Markup,
    report: Result<Markup>,
) -> Result<Response> {
    // An invalid filter is reported below the form, which keeps what was typed.
    let report = match report {
        Err(error) if error.status == StatusCode::BAD_REQUEST => {
            html::banner(Tone::Bad, &error.message_with_fix())
        }
        result => result?,
    };
    let body = html! { (form) (report) };
    Ok(Page { refresh_interval: RefreshInterval::Slow, ..Page::new(title, body) }.respond(user))
}

async fn render_report(user: &AuthenticatedUser, filter: &UsageFilter) -> Result<Markup> {
    let query = filter.to_query(yard_sdk::now_wall_ms())?;
    let report = queries::usage(user, &query).await?;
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
    let (hours_path, total_hours) = match sum_rows(|usage| usage.gpu_hours) {
        0.0 => ("/cpu_hours", sum_rows(|usage| usage.cpu_hours)),
        gpu_hours => ("/gpu_hours", gpu_hours),
    };
    let listing = view::usage::listing(&report, query.zone.name(), Format::Table);
    let table = table_with_bars(user, listing, hours_path, total_hours);
    Ok(html! {
        div.stats {
            (total_card("GPU-hours", |usage| usage.gpu_hours, "allocated to jobs"))
            (total_card("CPU-hours", |usage| usage.cpu_hours, "allocated to jobs"))
            (total_card(
                "Lost GPU-hours",
                |usage| usage.lost_gpu_hours,
                "after the last checkpoint",
            ))
            (total_card("Cost of jobs", |usage| usage.cost, "their share of VMs, while they ran"))
        }
        section.card.usage {
            (table)
            // The period stays in the report's time zone, which its note names.
            @for note in yard_sdk::usage::notes(&report, &query.zone) { p.muted { (note) } }
            p.muted.hint {
                "This cost omits the boot time, the idle time and the unused share of VMs. "
                (html::link("costs", "Costs")) " and budgets include them."
            }
        }
    })
}

async fn render_costs(user: &AuthenticatedUser, filter: &UsageFilter) -> Result<Markup> {
    let query = filter.to_query(yard_sdk::now_wall_ms())?;
    let parse_key = |key: &String| {
        let group = CostGroup::from_str_name(&format!("COST_GROUP_{}", key.to_uppercase()));
        group.filter(|group| *group != CostGroup::Unspecified).ok_or_else(|| {
            WebError::invalid(format!("cannot sum by {key:?}"), "use day, month, pool or workspace")
        })
    };
    let groups = query.keys.iter().map(parse_key).collect::<Result<Vec<_>>>()?;
    let request = v1::GetCostsRequest {
        since_wall_ms: query.since_wall_ms,
        until_wall_ms: query.until_wall_ms,
        groups: groups.iter().map(|group| (*group).into()).collect(),
        ..Default::default()
    };
    let report = user.client.costs(request).await?;
    if user.is_operator() {
        let services = user.client.services(v1::ListServicesRequest {}).await?.services;
        user.add_warnings(view::cost::unknown_vms_warning(&services));
    }
    let costs_micros = report.rows.iter().filter_map(|row| row.time).map(|time| time.cost_micros);
    let total_micros = costs_micros.fold(0, u64::saturating_add);
    let listing = view::cost::listing(&groups, &report.rows, Format::Table);
    Ok(html! {
        div.stats {
            (stat_card("Cost of VMs", text::cost(total_micros), "from creation to deletion"))
        }
        section.card.usage {
            (table_with_bars(user, listing, "/time/cost_micros", total_micros as f64))
            @for note in view::cost::notes(&report) { p.muted { (html::with_inline_code(&note)) } }
            p.muted.hint {
                "Budgets count this cost. It includes boot time, idle time and the unused share of "
                "VMs, unlike " (html::link("usage", "Usage")) ". Days and months are in UTC. The "
                "workspace " code { (text::NONE) } " has the time that no job caused."
            }
        }
    })
}

/// A report's table. Each row has a bar for its fraction of `total`, at `amount_path` in its JSON.
fn table_with_bars(
    user: &AuthenticatedUser,
    mut listing: Listing,
    amount_path: &str,
    total: f64,
) -> Markup {
    let row_count = listing.rows.len();
    if row_count == 0 {
        return html::empty_state("No usage in this period.");
    }
    if row_count > ROWS_SHOWN_MAX {
        user.add_warnings([format!(
            "only the first {ROWS_SHOWN_MAX} of {row_count} rows are shown; the totals include all"
        )]);
    }
    listing.rows.truncate(ROWS_SHOWN_MAX);
    html::listing_table(&listing, |row| {
        let amount = row.value.pointer(amount_path).and_then(|it| it.as_f64()).unwrap_or(0.0);
        html! { (row.cells[0]) (html::meter(amount / total)) }
    })
}

fn filter_form(url: &str, filter: &UsageFilter, groups: &[&str], more_inputs: Markup) -> Markup {
    let groups: Vec<_> = groups.iter().map(|keys| (*keys, *keys)).collect();
    html! {
        form #filters .filters action=(url) {
            (select("Group by", "by", &filter.group_by, &groups))
            (select("Period", "days", &filter.days.to_string(), &PERIOD_OPTIONS))
            (html::input("Or since", "since", &filter.since, "YYYY-MM-DD"))
            (html::input("Until", "until", &filter.until, "now"))
            (more_inputs)
            button { "Apply" }
        }
    }
}
