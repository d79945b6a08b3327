//! Computes usage reports. A report sums the *lines* of usage and goodput records. Each line has
//! the amounts for one pool and one GPU model, during a part of one day in UTC.
//!
//! **Invariant:** adjacent periods add up to the whole. A line is divided among periods in
//! proportion to their overlap with it. A line that has only a day, and no times, counts entirely
//! in the period that includes the noon of that day. For such lines, both ends of each period are
//! thus rounded to the nearest midnight in UTC.
//!
//! The stored daily sums are used for each day that is entirely within one period. Any other day is
//! computed from its records. The sums are grouped by workspace and at most one other key, such as
//! the owner, so a report with more such keys is computed from records alone.

use super::{UsageQuery, add_waits, amount_columns, group_name, usage_of};
use crate::DAY_MS;
use crate::database::{ReadTransaction, Result};
use crate::goodput::phase_fields;
use crate::jobs::workspace_name;
use crate::limits::USAGE_REPORT_ROWS_MAX;
use rusqlite::{Row, params};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use yard_proto::internal::{HistoryRecord, UsageLine, UsageRecord};
use yard_proto::v1::{UsageGroup, UsageReportRow, WaitTimes};

/// The number of key columns that precede the amounts in a query of daily sums: `day`, `scope` (the
/// workspace, as `ID/NAME`), `name` (the value of the other key, such as an owner's name) and
/// `model` (the GPU model).
const KEY_COLUMN_COUNT: usize = 4;

impl ReadTransaction<'_> {
    /// Sums usage and goodput. `running_records` are provisional records of running allocations and
    /// jobs; each counts unless its final record has been stored in the meantime.
    pub fn usage_report(
        &self,
        query: &UsageQuery,
        running_records: &[HistoryRecord],
    ) -> Result<Vec<UsageReportRow>> {
        let mut report = Report { query, rows: BTreeMap::new() };
        let period = query.whole_period();
        let days = period.start / DAY_MS..period.end.div_ceil(DAY_MS);
        if let Some(grouping) = daily_sums_grouping(&query.groups) {
            self.add_daily_sums(&mut report, grouping, &days)?;
            for day in divided_days(query) {
                self.add_stored_records(&mut report, &(day..day + 1))?;
            }
        } else {
            self.add_stored_records(&mut report, &days)?;
        }
        for record in running_records {
            if let Some(usage) = usage_of(record)
                && self.record_version(&record.key)?.is_none()
            {
                usage.lines.iter().for_each(|line| report.add_line(usage, line));
            }
        }
        Ok(report.into_rows())
    }

    fn add_daily_sums(
        &self,
        report: &mut Report<'_>,
        grouping: UsageGroup,
        days: &Range<u64>,
    ) -> Result<()> {
        const USAGE_SQL: &str = "SELECT day, scope, name, model, gpu, cpu, lost_gpu, lost_cpu,
            idle_gpu, cost, priced_cpu, count, total_ms, max_ms
            FROM usage LEFT JOIN waits USING (grouping, day, scope, name, model)
            WHERE grouping = ? AND day >= ? AND day < ?";
        const GOODPUT_SQL: &str = "SELECT day, scope, name, model, waiting, preparing, starting,
            training, saving, repeated, hung, recovering, unknown
            FROM goodput WHERE grouping = ? AND day >= ? AND day < ?";
        let selection = params![grouping as i32, days.start, days.end];
        self.query_rows(USAGE_SQL, selection, |sums| {
            let Some(row) = report.row_of_daily_sums(sums)? else { return Ok(()) };
            let totals = amount_columns(row.amounts.get_or_insert_default());
            for (column_index, total) in (KEY_COLUMN_COUNT..).zip(totals) {
                // After records were subtracted from a sum, rounding may leave it slightly
                // negative.
                *total += sums.get::<_, f64>(column_index)?.max(0.0);
            }
            if let Some(count) = sums.get("count")? {
                let total_ms = sums.get::<_, f64>("total_ms")? as u64;
                add_waits(
                    &mut row.waits,
                    WaitTimes { count, total_ms, max_ms: sums.get("max_ms")? },
                );
            }
            Ok(())
        })?;
        self.query_rows(GOODPUT_SQL, selection, |sums| {
            let Some(row) = report.row_of_daily_sums(sums)? else { return Ok(()) };
            let totals = phase_fields(row.phase_times.get_or_insert_default());
            for (column_index, total) in (KEY_COLUMN_COUNT..).zip(totals) {
                // Read the sum as `f64`, because SQLite switches to floating point on overflow.
                *total = total.saturating_add(sums.get::<_, f64>(column_index)? as u64);
            }
            Ok(())
        })?;
        Ok(())
    }

    fn add_stored_records(&self, report: &mut Report<'_>, days: &Range<u64>) -> Result<()> {
        let sql = "SELECT body, seq, key, day FROM usage_days CROSS JOIN records USING (seq)
                   WHERE day >= ? AND day < ?";
        self.query_rows(sql, [days.start, days.end], |row| {
            let day: u32 = row.get(3)?;
            if let Some(usage) = self.decode_or_mark_damaged(row)?.as_ref().and_then(usage_of) {
                let lines = usage.lines.iter().filter(|line| line.day == day);
                lines.for_each(|line| report.add_line(usage, line));
            }
            Ok(())
        })?;
        Ok(())
    }
}

/// Chooses the stored daily sums for a report that is grouped by `keys`. Returns the key by which
/// those sums are grouped, or `None` if `keys` has more than one key other than the workspace and
/// the day.
fn daily_sums_grouping(keys: &[UsageGroup]) -> Option<UsageGroup> {
    let mut other_keys =
        keys.iter().filter(|key| ![UsageGroup::Workspace, UsageGroup::Day].contains(key));
    let grouping = other_keys.next().copied().unwrap_or(UsageGroup::Workspace);
    other_keys.next().is_none().then_some(grouping)
}

/// The days in UTC on which a period starts or ends at a time other than midnight.
fn divided_days(query: &UsageQuery) -> BTreeSet<u64> {
    let ends = query.periods.iter().flat_map(|period| [period.wall_ms.start, period.wall_ms.end]);
    ends.filter(|wall_ms| !wall_ms.is_multiple_of(DAY_MS)).map(|wall_ms| wall_ms / DAY_MS).collect()
}

fn day_span(day: u32) -> Range<u64> {
    u64::from(day) * DAY_MS..(u64::from(day) + 1) * DAY_MS
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RowKey {
    period_index: usize,
    names: Vec<String>,
    gpu_model: String,
}

/// A report that is being summed. Its rows get their names and periods only in `into_rows`.
struct Report<'a> {
    query: &'a UsageQuery,
    rows: BTreeMap<RowKey, UsageReportRow>,
}

impl Report<'_> {
    fn row<'a>(
        &mut self,
        period_index: usize,
        name_of: impl Fn(UsageGroup) -> &'a str,
        gpu_model: String,
    ) -> &mut UsageReportRow {
        let date = &self.query.periods[period_index].date;
        let names = self.query.groups.iter().map(|&group| {
            if group == UsageGroup::Day { date.clone() } else { name_of(group).to_string() }
        });
        // Drop the last row to limit the memory use. The caller keeps only the first
        // `USAGE_REPORT_ROWS_MAX` rows, whose sums stay complete.
        if self.rows.len() > USAGE_REPORT_ROWS_MAX + 1 {
            self.rows.pop_last();
        }
        self.rows.entry(RowKey { period_index, names: names.collect(), gpu_model }).or_default()
    }

    /// The report's row to which a row of daily sums is added. Returns `None` if the report does
    /// not cover that workspace, or if the day is one of the [`divided_days`].
    fn row_of_daily_sums(&mut self, sums: &Row<'_>) -> Result<Option<&mut UsageReportRow>> {
        let day = day_span(sums.get(0)?);
        let scope: String = sums.get(1)?;
        let other_key_value: String = sums.get(2)?;
        let first_part = self.query.split(day.clone()).next();
        let Some((period_index, _)) =
            first_part.filter(|(_, part)| *part == day && self.query.scopes.contains(&scope))
        else {
            return Ok(None);
        };
        let name_of = |group| {
            if group == UsageGroup::Workspace {
                workspace_name(&scope)
            } else {
                other_key_value.as_str()
            }
        };
        Ok(Some(self.row(period_index, name_of, sums.get(3)?)))
    }

    fn add_line(&mut self, record: &UsageRecord, line: &UsageLine) {
        let query = self.query;
        if !query.scopes.contains(&record.scope) {
            return;
        }
        let day = day_span(line.day);
        let has_times = line.duration_ms > 0;
        let since_wall_ms = day.start + u64::from(line.start_ms);
        let noon_wall_ms = day.start + DAY_MS / 2;
        let span = if has_times {
            since_wall_ms..since_wall_ms + u64::from(line.duration_ms)
        } else {
            day
        };
        for (period_index, part) in query.split(span.clone()) {
            let name_of = |group| group_name(group, record, line);
            let row = self.row(period_index, name_of, line.gpu_model.clone());
            if has_times {
                add_part(row, line, &span, &part);
            } else {
                row.is_rounded |= part != span;
                if part.contains(&noon_wall_ms) {
                    add_part(row, line, &span, &span);
                }
            }
        }
    }

    fn into_rows(self) -> Vec<UsageReportRow> {
        let query = self.query;
        let complete = |(key, row): (RowKey, UsageReportRow)| {
            let period = query.without_future(&query.periods[key.period_index].wall_ms);
            UsageReportRow {
                name: key.names.join("/"),
                names: key.names,
                gpu_model: key.gpu_model,
                since_wall_ms: period.start,
                until_wall_ms: period.end,
                amounts: Some(row.amounts.unwrap_or_default()),
                ..row
            }
        };
        self.rows.into_iter().map(complete).collect()
    }
}

/// Adds to `row` the share of `line` that falls into `part`. The line is spread evenly over `span`,
/// which includes `part`. The line's wait times are not divided: they count in the part that begins
/// the span.
fn add_part(row: &mut UsageReportRow, line: &UsageLine, span: &Range<u64>, part: &Range<u64>) {
    let span_ms = span.end - span.start;
    if let Some(mut amounts) = line.amounts {
        let fraction = (part.end - part.start) as f64 / span_ms as f64;
        let totals = amount_columns(row.amounts.get_or_insert_default());
        for (total, amount) in totals.into_iter().zip(amount_columns(&mut amounts)) {
            *total += *amount * fraction;
        }
    }
    if let Some(mut times) = line.phase_times {
        let totals = phase_fields(row.phase_times.get_or_insert_default());
        for (total, time_ms) in totals.into_iter().zip(phase_fields(&mut times)) {
            // Rounding both ends, and not their difference, makes the parts add up.
            let time_until = |wall_ms: u64| {
                (u128::from(*time_ms) * u128::from(wall_ms - span.start) / u128::from(span_ms))
                    as u64
            };
            *total = total.saturating_add(time_until(part.end) - time_until(part.start));
        }
    }
    if let Some(waits) = line.waits.filter(|_| part.start == span.start) {
        add_waits(&mut row.waits, waits);
    }
}
