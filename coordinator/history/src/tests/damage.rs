//! Damaged records are skipped, counted and repaired.

use super::*;
use crate::jobs::AbsenceReason;
use yard_common::id::{Incarnation, LogIndex};

/// The job and the task to which all metrics of these tests belong.
const JOB: u64 = 1;
const TASK: u32 = 0;
/// The cursor with which a read of metrics starts at the beginning.
const NO_CURSOR: &str = "";

/// Scrubs (verifies) the whole database, and returns the number of records that are still damaged.
fn scrub_and_count_damaged(database: &Database) -> usize {
    let after_seq = 0;
    let continuation = database.read(|db| db.scrub_batch(after_seq)).unwrap();
    assert_eq!(continuation, None, "one batch covers all records");
    // Building a fetch request also removes repaired records from the set of damaged ones.
    database.read(|db| db.prune_damaged_and_build_fetch_request()).unwrap();
    database.damaged_record_count()
}

/// Replaces the damaged records of `database` with the copies that `peer` has.
fn repair(database: &Database, peer: &Database) {
    let request = database.read(|db| db.prune_damaged_and_build_fetch_request()).unwrap();
    let copies = peer.read(|db| db.read_requested_records(&request)).unwrap();
    database.write(|db| db.replace_damaged(&copies)).unwrap();
}

fn metric_steps(database: &Database) -> Vec<u64> {
    read_metrics(database, JOB, NO_CURSOR).series[0].points.iter().map(|point| point.step).collect()
}

#[test]
fn each_kind_of_record_is_skipped_and_then_fetched_from_a_peer() {
    let records_to_damage = [audit_record(3), job_record(1), usage_record("usage/1", 0, 2.0)];
    let records = [
        &records_to_damage[..],
        &metric_batches(JOB, TASK, 3),
        &[audit_record(1), audit_record(2), job_record(2)],
    ]
    .concat();
    let local_db = database_with(/* database_id */ 1, &records);
    local_db.write(|db| db.set_last_processed_index(Incarnation(1), LogIndex(9))).unwrap();
    // Damage the first four records: `records_to_damage` and the first metric batch.
    execute_sql(&local_db, "UPDATE records SET body = substr(body, 3) WHERE seq <= 4");
    let recorded_range_count =
        || local_db.read(|db| db.recorded_ranges(Incarnation(1))).unwrap().len();
    let read_job = || local_db.read(|db| db.job(JobId(1), &ALL_WORKSPACES)).unwrap();

    assert_eq!(
        audit_numbers(&local_db, /* rows_max */ 2),
        [2, 1],
        "a damaged row must not shorten the page"
    );
    assert_eq!(read_job(), None);
    let absence = local_db.read(|db| db.absence_reason(JobId(1), &ALL_WORKSPACES)).unwrap();
    assert_eq!(absence, Some(AbsenceReason::Damaged));
    assert!(read_metrics(&local_db, JOB, NO_CURSOR).warnings[0].contains("damaged"));
    assert_eq!(local_db.damaged_record_count(), 3, "the usage record has not been read yet");
    let page = local_db.read(|db| db.changes(Default::default())).unwrap();
    assert_eq!((page.records.len(), page.damaged_count), (5, 4));
    // While an audit or usage record is damaged, no range of the log counts as completely recorded.
    assert_eq!(recorded_range_count(), 0);

    // This peer has none of the four damaged records.
    repair(&local_db, &database_with(2, &records[4..]));
    assert_eq!(scrub_and_count_damaged(&local_db), 4);
    repair(&local_db, &database_with(3, &records));
    assert_eq!(scrub_and_count_damaged(&local_db), 0);
    assert_eq!(audit_numbers(&local_db, /* rows_max */ 9), [3, 2, 1]);
    assert!(read_job().is_some());
    assert_eq!(gpu_hours(&local_db, &[]), [2.0]);
    assert_eq!(metric_steps(&local_db), Vec::from_iter(0..30));
    assert_eq!(read_metrics(&local_db, JOB, NO_CURSOR).warnings, [""; 0]);
    assert_eq!(recorded_range_count(), 1);
}

#[test]
fn compaction_keeps_a_damaged_batch_for_repair() {
    let records = metric_batches(JOB, TASK, 100);
    let local_db = database_with(1, &records[..2]);
    execute_sql(&local_db, "UPDATE records SET body = x'00' WHERE seq = 1");
    local_db.write(|db| db.put(&records)).unwrap();
    assert_eq!(scrub_and_count_damaged(&local_db), 1);
    repair(&local_db, &database_with(2, &records));
    assert_eq!(metric_steps(&local_db), Vec::from_iter(0..1_000));
}

#[test]
fn damaged_latest_values_are_derived_again() {
    let local_db = database_with(1, &metric_batches(JOB, TASK, 2));
    execute_sql(&local_db, "UPDATE recordings SET latest = x'00'");
    assert_eq!(metric_steps(&local_db), Vec::from_iter(0..20));
}

#[test]
fn damage_with_a_valid_checksum_is_found_by_the_scrub() {
    let records = [
        audit_record(1),
        audit_record(2),
        audit_record(3),
        audit_record(4),
        usage_record("usage/1", 0, 2.0),
    ];
    let local_db = database_with(1, &records);
    execute_sql(
        &local_db,
        "UPDATE audit SET user = 'anm' WHERE seq = 1;
         UPDATE records SET body = (SELECT body FROM records WHERE seq = 3) WHERE seq = 2;
         UPDATE records SET key = 'audit/5' WHERE seq = 4;
         UPDATE records SET version = 8 WHERE seq = 5",
    );
    assert_eq!(audit_numbers(&local_db, /* rows_max */ 9), [3]);
    assert_eq!(scrub_and_count_damaged(&local_db), 4);
    local_db.write(|db| db.reindex()).unwrap();
    assert_eq!(scrub_and_count_damaged(&local_db), 1);
    repair(&local_db, &database_with(2, &records));
    assert_eq!(audit_numbers(&local_db, /* rows_max */ 9), [4, 3, 2, 1]);
    assert_eq!(gpu_hours(&local_db, &[]), [2.0]);
}
