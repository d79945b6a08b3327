//! The validated request for a usage report: how its rows are grouped, and which periods they
//! cover.

use crate::DAY_MS;
use crate::jobs::WorkspaceScopes;
use crate::limits::{USAGE_DATE_BYTES_MAX, USAGE_REPORT_ROWS_MAX};
use std::ops::Range;
use yard_common::spec::time::format_rfc3339;
use yard_proto::v1::{UsageDay, UsageGroup, UsageReportRequest};

/// Why the request for a usage report is invalid.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidUsageQuery {
    /// The field of the request.
    pub field: &'static str,
    /// The problem and its fix.
    pub problem: String,
}

/// Selects and groups usage.
pub struct UsageQuery {
    /// The keys by which the rows are grouped, such as the owner and the day.
    pub groups: Vec<UsageGroup>,
    pub(super) scopes: WorkspaceScopes,
    /// One period per day if the report is grouped by day, and otherwise a single one. The periods
    /// are ascending and adjacent.
    pub(super) periods: Vec<RowPeriod>,
    now_wall_ms: u64,
}

/// A period for which a report has separate rows.
pub(super) struct RowPeriod {
    /// Empty unless the report is grouped by day.
    pub(super) date: String,
    /// Without a requested end, the last period ends at `u64::MAX`.
    pub(super) wall_ms: Range<u64>,
}

impl UsageQuery {
    /// Validates a request. `scopes` selects the workspaces; `request.workspace` is ignored.
    pub fn new(
        request: &UsageReportRequest,
        scopes: WorkspaceScopes,
        now_wall_ms: u64,
    ) -> Result<UsageQuery, InvalidUsageQuery> {
        let groups = parse_groups(request)?;
        let since_wall_ms = request.since_wall_ms;
        let until_wall_ms = request.until_wall_ms.unwrap_or(u64::MAX).max(since_wall_ms);
        let days = if !groups.contains(&UsageGroup::Day) {
            // A single unnamed "day" covers the whole report.
            vec![UsageDay::default()]
        } else if request.days.is_empty() {
            utc_days(since_wall_ms, now_wall_ms)
        } else {
            check_days(&request.days, since_wall_ms)?;
            request.days.clone()
        };
        let ends = days.iter().skip(1).map(|next_day| next_day.since_wall_ms).chain([u64::MAX]);
        let clamp = |wall_ms: u64| wall_ms.clamp(since_wall_ms, until_wall_ms);
        let to_period = |(day, end_wall_ms): (&UsageDay, u64)| RowPeriod {
            date: day.date.clone(),
            wall_ms: clamp(day.since_wall_ms)..clamp(end_wall_ms),
        };
        let periods = days.iter().zip(ends).map(to_period).collect();
        Ok(UsageQuery { groups, scopes, periods, now_wall_ms })
    }

    /// The period that the report covers, which does not extend into the future.
    #[must_use]
    pub fn effective_period(&self) -> Range<u64> {
        self.without_future(&self.whole_period())
    }

    pub(super) fn whole_period(&self) -> Range<u64> {
        self.periods[0].wall_ms.start..self.periods[self.periods.len() - 1].wall_ms.end
    }

    pub(super) fn without_future(&self, period: &Range<u64>) -> Range<u64> {
        period.start..self.now_wall_ms.clamp(period.start, period.end)
    }

    /// The parts of `span` that are in the report, each with the index of its period.
    pub(super) fn split(&self, span: Range<u64>) -> impl Iterator<Item = (usize, Range<u64>)> {
        let first_index = self.periods.partition_point(|period| period.wall_ms.end <= span.start);
        (first_index..)
            .zip(&self.periods[first_index..])
            .take_while(move |(_, period)| period.wall_ms.start < span.end)
            .map(move |(index, RowPeriod { wall_ms, .. })| {
                (index, wall_ms.start.max(span.start)..wall_ms.end.min(span.end))
            })
            .filter(|(_, part)| !part.is_empty())
    }
}

fn parse_groups(request: &UsageReportRequest) -> Result<Vec<UsageGroup>, InvalidUsageQuery> {
    let has_list = !request.groups.is_empty();
    let field = if has_list { "groups" } else { "group" };
    let numbers = if has_list { &request.groups[..] } else { std::slice::from_ref(&request.group) };
    let mut groups = Vec::new();
    for &number in numbers {
        let group = UsageGroup::try_from(number)
            .map_err(|_| InvalidUsageQuery { field, problem: format!("unknown value {number}") })?;
        // `max` replaces `Unspecified` with the default grouping, `Owner`.
        let group = group.max(UsageGroup::Owner);
        if groups.contains(&group) {
            let problem = format!("{} is repeated; list each key once", group.as_str_name());
            return Err(InvalidUsageQuery { field, problem });
        }
        groups.push(group);
    }
    Ok(groups)
}

fn check_days(days: &[UsageDay], since_wall_ms: u64) -> Result<(), InvalidUsageQuery> {
    let is_too_short =
        |pair: &[UsageDay]| pair[1].since_wall_ms - pair[0].since_wall_ms < DAY_MS / 2;
    let problem = if days.len() > USAGE_REPORT_ROWS_MAX {
        format!(
            "{} days exceed the limit of {USAGE_REPORT_ROWS_MAX}; shorten the period",
            days.len()
        )
    } else if days.iter().any(|day| day.date.len() > USAGE_DATE_BYTES_MAX) {
        format!("a date exceeds {USAGE_DATE_BYTES_MAX} bytes; write dates such as 2027-01-31")
    } else if !days.is_sorted_by_key(|day| day.since_wall_ms) {
        "the days are out of order; sort them by since_wall_ms".into()
    } else if days[1..].windows(2).any(is_too_short) {
        "a day is shorter than 12 hours; list each date once".into()
    } else if days[0].since_wall_ms > since_wall_ms {
        let start = format_rfc3339(since_wall_ms);
        format!("the first day starts after the period; add the day that includes {start}")
    } else {
        return Ok(());
    };
    Err(InvalidUsageQuery { field: "days", problem })
}

/// The days from the one that includes `since_wall_ms` until today; at least one.
fn utc_days(since_wall_ms: u64, now_wall_ms: u64) -> Vec<UsageDay> {
    let to_day = |day: u64| UsageDay {
        date: format_rfc3339(day * DAY_MS).split('T').next().unwrap_or_default().into(),
        since_wall_ms: day * DAY_MS,
    };
    (since_wall_ms / DAY_MS..=now_wall_ms.max(since_wall_ms) / DAY_MS).map(to_day).collect()
}
