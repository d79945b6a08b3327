//! Tests of usage reports.

use super::*;
use crate::jobs::WorkspaceScopes;
use crate::limits::USAGE_REPORT_ROWS_MAX;
use crate::{Database, Quotas};
use UsageGroup::{Day, Owner, Queue, Workspace};
use yard_proto::v1::{UsageDay, UsageReportRequest, UsageReportRow};

const MINUTE_MS: u64 = 60_000;
const NOW_WALL_MS: u64 = 10 * DAY_MS;
const DATABASE_ID: u64 = 1;

/// The usage of a job that holds one GPU during `period`, after it has waited for `id`
/// milliseconds.
fn usage_record(id: u64, period: Range<u64>) -> HistoryRecord {
    let mut waits = Some(WaitTimes { count: 1, total_ms: id, max_ms: id });
    let lines = split_days(period).map(|part| {
        let gpu_hours = (part.end - part.start) as f64 / HOUR_MS;
        UsageLine {
            amounts: Some(UsageAmounts { gpu_hours, ..Default::default() }),
            waits: waits.take(),
            ..LineKey::new(part, "pool", "H100").empty_line()
        }
    });
    let usage = UsageRecord {
        scope: format!("{0}/w{0}", id % 2),
        owner: format!("u{}", id % 3),
        queue: "default".into(),
        experiment: String::new(),
        lines: lines.collect(),
    };
    let payload = Some(RecordPayload::Usage(usage));
    HistoryRecord { key: format!("usage/{id}"), payload, ..Default::default() }
}

/// The usage of a job that runs from 01:00 to 03:00 on day 1, as a version before 0.17.0 recorded
/// it.
fn record_without_times() -> HistoryRecord {
    let mut record = usage_record(0, DAY_MS + 60 * MINUTE_MS..DAY_MS + 180 * MINUTE_MS);
    let Some(RecordPayload::Usage(usage)) = &mut record.payload else { unreachable!() };
    usage.lines[0] =
        UsageLine { start_ms: 0, duration_ms: 0, waits: None, ..usage.lines[0].clone() };
    record
}

fn database_with(records: &[HistoryRecord]) -> Database {
    let database = Database::open(None, DATABASE_ID, Quotas::default()).unwrap();
    database.write(|db| db.put(records)).unwrap();
    database
}

fn request(groups: &[UsageGroup], period: Range<u64>) -> UsageReportRequest {
    UsageReportRequest {
        groups: groups.iter().map(|group| *group as i32).collect(),
        since_wall_ms: period.start,
        until_wall_ms: Some(period.end),
        ..Default::default()
    }
}

fn report(database: &Database, request: &UsageReportRequest) -> Vec<UsageReportRow> {
    let query = UsageQuery::new(request, WorkspaceScopes(None), NOW_WALL_MS).unwrap();
    database.read(|db| db.usage_report(&query, &[])).unwrap()
}

fn gpu_ms(row: &UsageReportRow) -> u64 {
    (row.amounts.unwrap().gpu_hours * HOUR_MS).round() as u64
}

#[test]
fn each_job_counts_by_its_overlap_with_the_period_in_every_grouping() {
    let job_period = |id: u64| id * 9_876_543..id * 9_876_543 + (id % 7 + 1) * 23_456_789;
    let database =
        database_with(&Vec::from_iter((0..30).map(|id| usage_record(id, job_period(id)))));
    let times = [0, 1, 345 * MINUTE_MS, job_period(9).start, DAY_MS, 3 * DAY_MS - 1, u64::MAX];
    let periods = times.iter().flat_map(|since| times.map(|until| *since..until));
    for period in periods {
        for groups in [&[Owner][..], &[Workspace, Owner], &[Queue, Owner], &[Day, Owner]] {
            let rows = report(&database, &request(groups, period.clone()));
            let overlap_ms = |id, row_period: &Range<u64>| {
                let Range { start, end } = job_period(id);
                end.min(row_period.end).saturating_sub(start.max(row_period.start))
            };
            let total_ms: u64 = (0..30).map(|id| overlap_ms(id, &period)).sum();
            assert_eq!(rows.iter().map(gpu_ms).sum::<u64>(), total_ms, "{groups:?} {period:?}");
            for row in &rows {
                let row_period = row.since_wall_ms..row.until_wall_ms;
                let ids = (0..30).filter(|id| {
                    row.names.contains(&format!("u{}", id % 3))
                        && (groups[0] != Workspace || row.names[0] == format!("w{}", id % 2))
                });
                let row_ms: u64 = ids.clone().map(|id| overlap_ms(id, &row_period)).sum();
                let mut waits = None;
                for id in ids.filter(|id| row_period.contains(&job_period(*id).start)) {
                    add_waits(&mut waits, WaitTimes { count: 1, total_ms: id, max_ms: id });
                }
                assert_eq!((gpu_ms(row), row.waits, row.is_rounded), (row_ms, waits, false));
            }
        }
    }
}

#[test]
fn a_job_is_split_at_the_days_of_the_caller() {
    let database = database_with(&[usage_record(0, 0..3 * DAY_MS)]);
    // The caller's midnight is at 18:15 in UTC on the first day, and at 17:15 on the second.
    let days = [("a", 0), ("b", 1_095), ("c", 1_440 + 1_035)]
        .map(|(date, minutes)| UsageDay { date: date.into(), since_wall_ms: minutes * MINUTE_MS });
    let request = UsageReportRequest { days: days.into(), ..request(&[Day], 0..u64::MAX) };
    let rows = report(&database, &request);
    let minutes = Vec::from_iter(rows.iter().map(|row| (&*row.name, gpu_ms(row) / MINUTE_MS)));
    assert_eq!(minutes, [("a", 1_095), ("b", 1_380), ("c", 1_845)]);
}

#[test]
fn usage_without_times_counts_at_noon_and_is_marked_as_rounded_if_its_day_is_split() {
    let database = database_with(&[record_without_times()]);
    let minutes_and_is_rounded = |period| {
        let rows = report(&database, &request(&[Owner], period));
        rows.first().map(|row| (gpu_ms(row) / MINUTE_MS, row.is_rounded))
    };
    let split_at = |wall_ms| [0..wall_ms, wall_ms..u64::MAX].map(minutes_and_is_rounded);
    assert_eq!(split_at(DAY_MS), [None, Some((120, false))]);
    assert_eq!(split_at(DAY_MS + 8 * 60 * MINUTE_MS), [Some((0, true)), Some((120, true))]);
    assert_eq!(split_at(DAY_MS + (18 * 60 + 30) * MINUTE_MS), [Some((120, true)), Some((0, true))]);
}

#[test]
fn records_of_an_earlier_version_are_indexed_after_an_upgrade_or_a_rollback() {
    for sql in ["DROP TABLE usage_days; DROP TABLE waits", "DELETE FROM usage_days WHERE day = 1"] {
        let directory = tempfile::tempdir().unwrap();
        let open =
            || Database::open(Some(directory.path()), DATABASE_ID, Quotas::default()).unwrap();
        let database = open();
        database
            .write(|db| db.put(&[usage_record(6, 0..MINUTE_MS), record_without_times()]))
            .unwrap();
        database.write(|db| Ok(db.connection.execute_batch(sql)?)).unwrap();
        drop(database);
        let rows = report(&open(), &request(&[Owner, Queue], 0..u64::MAX));
        assert_eq!((&*rows[0].name, gpu_ms(&rows[0])), ("u0/default", 121 * MINUTE_MS), "{sql}");
    }
}

#[test]
fn expired_records_leave_no_rows() {
    let database = database_with(&[usage_record(1, 0..2 * DAY_MS)]);
    let cutoff_at_ms = 1;
    database.write(|db| db.delete_expired(cutoff_at_ms, |_| false)).unwrap();
    let sql = "SELECT day FROM usage_days UNION SELECT day FROM waits UNION SELECT day FROM usage";
    assert_eq!(database.read(|db| db.query_value::<u32>(sql, [])).unwrap(), None);
}

#[test]
fn repeated_groups_and_invalid_days_are_rejected() {
    let invalid_field = |groups: &[UsageGroup], starts: &[u64]| {
        let days = starts.iter().map(|&since_wall_ms| UsageDay { date: "a".into(), since_wall_ms });
        let request = UsageReportRequest { days: days.collect(), ..request(groups, 5..9) };
        UsageQuery::new(&request, WorkspaceScopes(None), 0).err().map(|error| error.field)
    };
    // `Unspecified` means `Owner`, so this list repeats a group.
    assert_eq!(invalid_field(&[Owner, UsageGroup::Unspecified], &[]), Some("groups"));
    let whole_days =
        |count: usize| (0..count as u64).map(|day| day * crate::DAY_MS).collect::<Vec<_>>();
    assert_eq!(invalid_field(&[Day], &whole_days(USAGE_REPORT_ROWS_MAX)), None);
    for starts in [vec![6], vec![0, 7, 6], vec![0, 6, 7], whole_days(USAGE_REPORT_ROWS_MAX + 1)] {
        assert_eq!(invalid_field(&[Day], &starts), Some("days"));
    }
}
