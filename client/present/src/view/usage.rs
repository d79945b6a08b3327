//! The listings and JSON of `yard usage`. A report's *keys* are the attributes by which its rows
//! are grouped, such as the owner or the day. The API calls them `groups`.

use super::{goodput, history};
use crate::json::{self, to_value};
use crate::output::{Format, Listing, column};
use crate::text::{self, NONE};
use yard_common::spec::time::format_rfc3339;
use yard_proto::v1;

/// A placeholder title for the first column, which [`add_keys_and_period`] replaces.
const PLACEHOLDER_TITLE: &str = "";

/// The name of a key, such as `owner`.
#[must_use]
pub fn key_name(group: v1::UsageGroup) -> String {
    group.as_str_name().trim_start_matches("USAGE_GROUP_").to_lowercase()
}

/// The JSON of a report's rows, sorted by day, and then with the largest usage first: see
/// [`history::sort_largest_first`].
#[must_use]
pub fn items(report: &v1::UsageReportResponse, time_zone: &str) -> Vec<json::Usage> {
    let to_item = |row: &v1::UsageReportRow| json::Usage {
        keys: report.groups().map(key_name).zip(row.names.iter().cloned()).collect(),
        time_zone: time_zone.into(),
        ..row.into()
    };
    history::sort_largest_first(&report.rows).into_iter().map(to_item).collect()
}

/// The listing of `yard usage`.
#[must_use]
pub fn listing(report: &v1::UsageReportResponse, time_zone: &str, format: Format) -> Listing {
    let items = items(report, time_zone);
    let mut listing = history::usage_listing(PLACEHOLDER_TITLE, &report.rows, format);
    if format == Format::Csv {
        let titles = ["LOST-GPU-HOURS", "LOST-CPU-HOURS", "IDLE-GPU-HOURS"];
        insert_number_columns(&mut listing, &items, format, titles, |item| {
            [item.lost_gpu_hours, item.lost_cpu_hours, item.idle_gpu_hours]
                .map(|hours| format!("{hours:.6}"))
        });
        let titles = ["WAITS", "WAIT-TOTAL-MS", "WAIT-MAX-MS"];
        insert_number_columns(&mut listing, &items, format, titles, |item| {
            [Some(item.wait_count), Some(item.wait_total_ms), item.wait_max_ms]
                .map(|number| number.map(|number| number.to_string()).unwrap_or_default())
        });
    } else {
        let duration_cell = |wait_ms: Option<u64>| wait_ms.map_or(NONE.into(), text::duration);
        let titles = ["WAITS", "WAIT-MEAN", "WAIT-MAX"];
        insert_number_columns(&mut listing, &items, format, titles, |item| {
            let mean_ms = item.wait_total_ms.checked_div(item.wait_count);
            [item.wait_count.to_string(), duration_cell(mean_ms), duration_cell(item.wait_max_ms)]
        });
    }
    add_keys_and_period(&mut listing, report, &items, format);
    listing
}

/// The listing of `yard usage --goodput`.
#[must_use]
pub fn goodput_listing(
    report: &v1::UsageReportResponse,
    time_zone: &str,
    format: Format,
) -> Listing {
    let mut items = items(report, time_zone);
    items.retain(|item| item.goodput.is_some());
    let mut listing = goodput::usage_listing(PLACEHOLDER_TITLE, &report.rows, format);
    add_keys_and_period(&mut listing, report, &items, format);
    listing
}

/// Inserts right-aligned columns. In CSV they come last. In a table they precede the last column, a
/// bar that compares the rows' hours. `items` has one item per row.
fn insert_number_columns<const N: usize>(
    listing: &mut Listing,
    items: &[json::Usage],
    format: Format,
    titles: [&'static str; N],
    cells_of: impl Fn(&json::Usage) -> [String; N],
) {
    let index = listing.columns.len() - usize::from(format != Format::Csv);
    listing.columns.splice(index..index, titles.map(|title| column(title).right()));
    for (row, item) in listing.rows.iter_mut().zip(items) {
        row.cells.splice(index..index, cells_of(item));
        row.tones.iter_mut().for_each(|(bar_index, _)| *bar_index += N);
    }
}

/// Replaces the first column by one for each key, and each row's JSON by its entry in `items`. For
/// CSV, also appends columns for the row's period.
fn add_keys_and_period(
    listing: &mut Listing,
    report: &v1::UsageReportResponse,
    items: &[json::Usage],
    format: Format,
) {
    let is_csv = format == Format::Csv;
    let keys: Vec<String> = report.groups().map(key_name).collect();
    listing.columns.splice(..1, keys.iter().map(|key| column(key.to_uppercase())));
    if is_csv {
        listing.columns.extend(["SINCE", "UNTIL", "TIME-ZONE", "ROUNDED"].map(column));
    }
    for (row, item) in listing.rows.iter_mut().zip(items) {
        let key_cell = |key: &String| {
            let name = item.keys.get(key).cloned().unwrap_or_default();
            if name.is_empty() && !is_csv { NONE.into() } else { name }
        };
        row.cells.splice(..1, keys.iter().map(key_cell));
        row.tones.iter_mut().for_each(|(bar_index, _)| *bar_index = *bar_index + keys.len() - 1);
        if is_csv {
            row.cells.extend([item.since_wall_ms, item.until_wall_ms].map(format_rfc3339));
            row.cells.extend([item.time_zone.clone(), item.is_rounded.to_string()]);
        }
        row.value = to_value(item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::strip_colors;

    #[test]
    fn rows_have_their_keys_waits_and_period() {
        let row = |day: &str, since_wall_ms, gpu_hours| v1::UsageReportRow {
            names: vec![day.into(), "ann".into()],
            amounts: Some(v1::UsageAmounts { gpu_hours, ..Default::default() }),
            waits: Some(v1::WaitTimes { count: 2, total_ms: 8_000, max_ms: 7_000 }),
            since_wall_ms,
            until_wall_ms: since_wall_ms + 1_000,
            ..Default::default()
        };
        let report = v1::UsageReportResponse {
            groups: vec![v1::UsageGroup::Day.into(), v1::UsageGroup::Owner.into()],
            rows: vec![row("second", 1_000, 20.0), row("first", 0, 1.0)],
            ..Default::default()
        };
        let render = |format| listing(&report, "Asia/Kathmandu", format).render(format);
        let expected_csv = "day,owner,gpu,gpu-hours,cpu-hours,cost,lost,idle,lost-gpu-hours,\
            lost-cpu-hours,idle-gpu-hours,waits,wait-total-ms,wait-max-ms,since,until,time-zone,\
            rounded\nfirst,ann,,1.000000,0.000000,,0.000000,0.000000,0.000000,0.000000,0.000000,2,\
            8000,7000,1970-01-01T00:00:00Z,1970-01-01T00:00:01Z,Asia/Kathmandu,false\n";
        assert!(render(Format::Csv).starts_with(expected_csv), "{}", render(Format::Csv));
        let table = strip_colors(&render(Format::Table));
        let cells = Vec::from_iter(table.lines().nth(1).unwrap().split_whitespace());
        assert_eq!(cells.join(" "), "first ann - 1.00 0.00 - 0% 0% 2 4s 7s █");
        assert!(render(Format::Jsonl).contains(r#""keys":{"day":"first","owner":"ann"}"#));
    }
}
