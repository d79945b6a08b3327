//! The table of `yard cost`.

use super::managed_pool::format_hours;
use super::{proportional_bar, vm};
use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, Tone, column};
use crate::text::{self, NONE};
use yard_proto::v1::{self, CostGroup};

/// The listing of a cost report that is grouped by `groups`. Except in CSV, the last column is a
/// bar that compares the rows' costs.
pub fn listing(groups: &[CostGroup], rows: &[v1::CostRow], format: Format) -> Listing {
    let is_csv = format == Format::Csv;
    let largest_cost_micros =
        rows.iter().map(|row| machine_time(row).cost_micros).max().unwrap_or(0);
    let mut columns: Vec<_> = groups.iter().map(|group| column(group_title(*group))).collect();
    let amount_titles = ["MACHINE-HOURS", "BUSY", "IDLE", "BOOTING", "COST"];
    columns.extend(amount_titles.map(|title| column(title).right()));
    columns.extend((!is_csv).then(|| column("")));
    let to_row = |row: &v1::CostRow| {
        let time = machine_time(row);
        let labels: Vec<String> = groups.iter().map(|group| group_label(*group, row)).collect();
        let label_cell =
            |label: &String| if label.is_empty() && !is_csv { NONE.into() } else { label.clone() };
        let mut cells: Vec<String> = labels.iter().map(label_cell).collect();
        let durations_ms = [time.total_ms, time.busy_ms, vm::total_idle_ms(&time), time.boot_ms];
        if is_csv {
            // Spreadsheets sum the rows, and rounding errors would add up. So CSV keeps six
            // decimals. `text::price` formats any amount of money without rounding it.
            cells.extend(durations_ms.map(format_precise_hours));
            let unrounded_cost = text::price(time.cost_micros);
            cells.push(unrounded_cost);
        } else {
            cells.extend(durations_ms.map(format_hours));
            cells.push(text::cost(time.cost_micros));
            cells.push(proportional_bar(time.cost_micros, largest_cost_micros));
        }
        let to_json_entry = |(group, label): (&CostGroup, &String)| {
            (group_title(*group).to_lowercase(), (!label.is_empty()).then(|| label.clone()))
        };
        let json_value = to_value(json::Cost {
            groups: groups.iter().zip(&labels).map(to_json_entry).collect(),
            time: (&time).into(),
            outage_ms: row.outage_ms,
        });
        let bar_column_index = groups.len() + amount_titles.len();
        let tones = vec![(bar_column_index, Tone::Busy)];
        Row { cells, value: json_value, name: labels.join(" "), tones }
    };
    Listing { kind: "Cost", columns, rows: rows.iter().map(to_row).collect() }
}

/// The lines below the table: the total cost, and notes on the costs that it omits or may
/// overstate.
pub fn notes(report: &v1::GetCostsResponse) -> Vec<String> {
    let sum_rows = |amount_of: fn(&v1::CostRow) -> u64| {
        report.rows.iter().map(amount_of).fold(0, u64::saturating_add)
    };
    let mut notes = vec![format!(
        "total: {} from {} to {}",
        text::cost(sum_rows(|row| machine_time(row).cost_micros)),
        text::timestamp(report.since_wall_ms),
        text::timestamp(report.until_wall_ms)
    )];
    let unpriced_ms = sum_rows(|row| machine_time(row).unpriced_ms);
    if unpriced_ms > 0 {
        notes.push(format!(
            "note: the cost omits {} of VMs without a price; see `yard pool set --price`",
            text::duration(unpriced_ms)
        ));
    }
    let outage_ms = sum_rows(|row| row.outage_ms);
    if outage_ms > 0 {
        notes.push(format!(
            "note: this includes {} of VM time in which no coordinator ran; the VMs may have \
             stopped earlier",
            text::duration(outage_ms)
        ));
    }
    if let Some(undated_usage) = report.undated.filter(|time| time.cost_micros > 0) {
        notes.push(format!(
            "note: a further {} has no date, because it is from before feature level 18 or more \
             than 400 days old",
            text::cost(undated_usage.cost_micros)
        ));
    }
    if report.partial {
        notes.push("note: this covers only your workspaces".into());
    }
    notes
}

/// A warning if a provider has VMs that no cost report includes.
pub fn unknown_vms_warning(services: &[v1::Service]) -> Option<String> {
    let has_unknown_vms = services.iter().any(|service| !service.unknown_machines.is_empty());
    let text = "the cost omits VMs that the cluster has no record of; see `yard doctor`";
    has_unknown_vms.then(|| text.into())
}

/// Formats a duration as hours with six decimal places.
fn format_precise_hours(duration_ms: u64) -> String {
    let microhours = u128::from(duration_ms) * 1_000_000 / 3_600_000;
    format!("{}.{:06}", microhours / 1_000_000, microhours % 1_000_000)
}

fn machine_time(row: &v1::CostRow) -> v1::MachineTime {
    row.time.unwrap_or_default()
}

fn group_title(group: CostGroup) -> &'static str {
    group.as_str_name().trim_start_matches("COST_GROUP_")
}

/// The row's value for one grouping, such as its day or its pool; empty if it has none.
fn group_label(group: CostGroup, row: &v1::CostRow) -> String {
    let date_prefix = |length: usize| {
        let timestamp = row.period_wall_ms.map(text::timestamp).unwrap_or_default();
        timestamp.chars().take(length).collect()
    };
    match group {
        CostGroup::Day => date_prefix("2027-01-31".len()),
        CostGroup::Month => date_prefix("2027-01".len()),
        CostGroup::Pool => row.pool.clone(),
        CostGroup::Workspace => row.workspace.clone(),
        CostGroup::Unspecified => String::new(),
    }
}
