//! Resource usage: records of allocations and of idle GPU time, their daily sums, and the reports
//! that are computed from both.
//!
//! A record has *lines* of amounts, each for one pool, one GPU model and a period within one day in
//! UTC. A line may also have *waits*: the times that attempts waited for their resources. A
//! record's *scope* identifies its workspace, by id and name.

mod query;
mod record;
mod report;
#[cfg(test)]
mod tests;

pub use query::{InvalidUsageQuery, UsageQuery};
pub(crate) use record::{HOUR_MS, record_at_version, split_days};
pub use record::{LostWork, allocation_record, idle_record, record_key};

use crate::DAY_MS;
use crate::database::{ReadTransaction, Result, WriteTransaction, saturating_i64};
use crate::jobs::workspace_name;
use crate::records::decode_record;
use rusqlite::{ToSql, params};
use std::collections::BTreeSet;
use std::ops::Range;
use yard_proto::internal::history_record::Payload as RecordPayload;
use yard_proto::internal::{HistoryRecord, UsageLine, UsageRecord};
use yard_proto::v1::{UsageAmounts, UsageGroup, WaitTimes};

/// Identifies a line within its record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LineKey {
    pub(crate) pool: String,
    pub(crate) gpu_model: String,
    pub(crate) since_wall_ms: u64,
    pub(crate) until_wall_ms: u64,
}

impl LineKey {
    /// `period` must be within one day in UTC.
    pub(crate) fn new(period: Range<u64>, pool: &str, gpu_model: &str) -> LineKey {
        LineKey {
            pool: pool.into(),
            gpu_model: gpu_model.into(),
            since_wall_ms: period.start,
            until_wall_ms: period.end,
        }
    }

    pub(crate) fn empty_line(&self) -> UsageLine {
        UsageLine {
            day: u32::try_from(self.since_wall_ms / DAY_MS).unwrap_or(u32::MAX),
            start_ms: (self.since_wall_ms % DAY_MS) as u32,
            duration_ms: (self.until_wall_ms - self.since_wall_ms) as u32,
            pool: self.pool.clone(),
            gpu_model: self.gpu_model.clone(),
            ..UsageLine::default()
        }
    }
}

/// A row of the table `usage_days`.
pub(crate) struct RecordDay {
    day: u32,
    seq: i64,
}

/// The days on which the stored record `seq` has lines. Only usage and goodput records have any.
pub(crate) fn days_of(seq: i64, record: &HistoryRecord) -> impl Iterator<Item = RecordDay> + use<> {
    let lines = usage_of(record).into_iter().flat_map(|usage| &usage.lines);
    let days: BTreeSet<u32> = lines.map(|line| line.day).collect();
    days.into_iter().map(move |day| RecordDay { day, seq })
}

fn usage_of(record: &HistoryRecord) -> Option<&UsageRecord> {
    let Some(RecordPayload::Usage(usage) | RecordPayload::Goodput(usage)) = &record.payload else {
        return None;
    };
    Some(usage)
}

fn add_waits(sum: &mut Option<WaitTimes>, waits: WaitTimes) {
    let sum = sum.get_or_insert_default();
    sum.count = sum.count.saturating_add(waits.count);
    sum.total_ms = sum.total_ms.saturating_add(waits.total_ms);
    sum.max_ms = sum.max_ms.max(waits.max_ms);
}

/// The groupings for which daily sums are stored.
pub(crate) const GROUPINGS: [UsageGroup; 5] = [
    UsageGroup::Owner,
    UsageGroup::Workspace,
    UsageGroup::Queue,
    UsageGroup::Pool,
    UsageGroup::Experiment,
];

/// The amounts in the order of the columns of the table `usage`.
fn amount_columns(amounts: &mut UsageAmounts) -> [&mut f64; 7] {
    let UsageAmounts {
        gpu_hours,
        cpu_hours,
        lost_gpu_hours,
        lost_cpu_hours,
        idle_gpu_hours,
        cost,
        priced_cpu_hours,
    } = amounts;
    [gpu_hours, cpu_hours, lost_gpu_hours, lost_cpu_hours, idle_gpu_hours, cost, priced_cpu_hours]
}

/// The name under which a usage line is summed for a grouping, such as its owner or its pool.
pub(crate) fn group_name<'a>(
    grouping: UsageGroup,
    record: &'a UsageRecord,
    line: &'a UsageLine,
) -> &'a str {
    match grouping {
        UsageGroup::Unspecified | UsageGroup::Owner => &record.owner,
        UsageGroup::Workspace => workspace_name(&record.scope),
        UsageGroup::Queue => &record.queue,
        UsageGroup::Pool => &line.pool,
        UsageGroup::Experiment => &record.experiment,
        // A day's name depends on the caller's time zone, so the report supplies it.
        UsageGroup::Day => "",
    }
}

impl WriteTransaction<'_> {
    /// Adds a record to the daily sums if `sign` is 1, or subtracts it if `sign` is -1.
    pub(crate) fn update_usage_sums(&self, record: &UsageRecord, sign: i32) -> Result<()> {
        const ADD_SQL: &str = "INSERT INTO usage VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
            ON CONFLICT DO UPDATE SET lines = lines + ?6, gpu = gpu + ?7, cpu = cpu + ?8,
            lost_gpu = lost_gpu + ?9, lost_cpu = lost_cpu + ?10, idle_gpu = idle_gpu + ?11,
            cost = cost + ?12, priced_cpu = priced_cpu + ?13";
        const PRUNE_EMPTY_SQL: &str = "DELETE FROM usage
            WHERE (grouping, day, scope, name, model, lines) = (?, ?, ?, ?, ?, 0)";
        for line in &record.lines {
            let amounts = amount_columns(&mut line.amounts.unwrap_or_default())
                .map(|amount| *amount * f64::from(sign));
            for grouping in GROUPINGS {
                let key = params![
                    grouping as i32,
                    line.day,
                    record.scope,
                    group_name(grouping, record, line),
                    line.gpu_model
                ];
                let mut values = [key, params![sign]].concat();
                values.extend(amounts.iter().map(|amount| amount as &dyn ToSql));
                self.execute(ADD_SQL, &*values)?;
                if sign < 0 {
                    self.execute(PRUNE_EMPTY_SQL, key)?;
                }
                if let Some(waits) = line.waits {
                    self.update_wait_sums(key, waits, sign)?;
                }
            }
        }
        Ok(())
    }

    fn update_wait_sums(&self, key: &[&dyn ToSql], waits: WaitTimes, sign: i32) -> Result<()> {
        const ADD_SQL: &str = "INSERT INTO waits VALUES (?, ?, ?, ?, ?, ?, ?, ?)
            ON CONFLICT DO UPDATE SET count = count + ?6, total_ms = total_ms + ?7,
            max_ms = max(max_ms, ?8)";
        const PRUNE_EMPTY_SQL: &str = "DELETE FROM waits
            WHERE (grouping, day, scope, name, model) = (?, ?, ?, ?, ?) AND count <= 0";
        let signed = |number: u64| saturating_i64(number) * i64::from(sign);
        let values = params![signed(waits.count), signed(waits.total_ms), signed(waits.max_ms)];
        self.execute(ADD_SQL, &*[key, values].concat())?;
        if sign < 0 {
            self.execute(PRUNE_EMPTY_SQL, key)?;
        }
        Ok(())
    }

    pub(crate) fn index_usage_days(&self, days: impl IntoIterator<Item = RecordDay>) -> Result<()> {
        days.into_iter().try_for_each(|RecordDay { day, seq }| {
            self.execute("INSERT OR IGNORE INTO usage_days VALUES (?, ?)", params![day, seq])
        })
    }
}

impl ReadTransaction<'_> {
    /// The rows that the table `usage_days` lacks, because an earlier version stored their records
    /// before an upgrade or after a rollback. Such records come after the last indexed one.
    pub(crate) fn unindexed_usage_days(&self) -> Result<Vec<RecordDay>> {
        let sql = "SELECT body, seq FROM records NOT INDEXED
                   WHERE seq > (SELECT coalesce(max(seq), 0) FROM usage_days)
                   AND (key GLOB 'usage/*' OR key GLOB 'idle/*' OR key GLOB 'goodput/*')";
        let mut days = Vec::new();
        self.query_rows(sql, [], |row| {
            // A damaged record yields no days here. It is indexed when an intact copy replaces it.
            days.extend(days_of(row.get(1)?, &decode_record(row).unwrap_or_default()));
            Ok(())
        })?;
        Ok(days)
    }
}
