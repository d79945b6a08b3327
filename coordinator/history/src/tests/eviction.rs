//! Eviction at the database's size limit.

use super::*;
use crate::eviction::EvictionCounts;
use crate::jobs::AbsenceReason;

const NOW_MS: u64 = 1_000;
/// The cursor with which a read of metrics starts at the beginning.
const NO_CURSOR: &str = "";

/// A job of 50 kB. Odd and even ids have different owners.
fn large_job(id: u64) -> HistoryRecord {
    let mut record = job_record(id);
    if let Some(RecordPayload::Job(JobRecord { details: Some(details), .. })) = &mut record.payload
    {
        details.spec = "x".repeat(50_000);
    }
    record
}

/// Metric batches of one job, recorded at `cluster_ms`. As in `job_record`, the owner is the user
/// `u'0` for an even job id, and `u'1` for an odd one.
fn metric_batches_at(job: u64, batch_count: u64, cluster_ms: u64) -> Vec<HistoryRecord> {
    let mut records = metric_batches(job, /* task */ 0, batch_count);
    for record in &mut records {
        record.cluster_ms = cluster_ms;
        if let Some(RecordPayload::Metrics(batch)) = &mut record.payload {
            batch.owner = format!("u'{}", job % 2);
        }
    }
    records
}

fn stored_job_ids(database: &Database) -> Vec<u64> {
    let exists =
        |id: &u64| database.read(|db| db.job(JobId(*id), &ALL_WORKSPACES)).unwrap().is_some();
    (0..20).filter(exists).collect()
}

/// Evicts down to 75 kB below the current size, which removes two large jobs.
fn evict_two_jobs(database: &Database) {
    database.write(|db| db.evict(db.used_bytes()? - 75_000, NOW_MS)).unwrap();
}

#[test]
fn oldest_jobs_of_the_user_with_the_most_data_are_evicted_first() {
    let jobs = [2, 3, 5, 7, 9].map(large_job);
    let metrics = [1, 2, 3, 7]
        .map(|job| metric_batches_at(job, /* batch_count */ 1, /* cluster_ms */ 1))
        .concat();
    let database = database_with(/* database_id */ 1, &[&jobs[..], &metrics].concat());
    evict_two_jobs(&database);
    assert_eq!(stored_job_ids(&database), [2, 7, 9]);
    assert_eq!(
        [1, 2, 3, 7].map(|job| read_metrics(&database, job, NO_CURSOR).series.len()),
        [1, 1, 0, 1]
    );
    assert!(read_metrics(&database, 3, NO_CURSOR).warnings[0].contains("evicted"));
    let totals = database.read(|db| db.eviction_totals()).unwrap();
    assert_eq!(totals.counts, EvictionCounts { job_record_count: 2, job_metrics_count: 1 });

    let absence_reason = |scopes| database.read(|db| db.absence_reason(JobId(3), &scopes)).unwrap();
    assert_eq!(absence_reason(ALL_WORKSPACES), Some(AbsenceReason::Evicted));
    assert_eq!(absence_reason(WorkspaceScopes(Some(["other".into()].into()))), None);
    let has_evicted_jobs = |owner| {
        database
            .read(|db| db.last_evicted_job_end_wall_ms(&ALL_WORKSPACES, owner, 0..u64::MAX))
            .unwrap()
            .is_some()
    };
    let any_owner = "";
    assert_eq!([any_owner, "u'1", "u'0"].map(has_evicted_jobs), [true, true, false]);
}

#[test]
fn audit_and_usage_are_never_evicted_and_jobs_keep_a_minimum_of_space() {
    let mut records: Vec<HistoryRecord> = (0..5_000).map(audit_record).collect();
    records.extend([usage_record("u", 0, 1.0), large_job(1), large_job(3), large_job(5)]);
    let database = database_with(/* database_id */ 1, &records);
    database.write(|db| db.evict(300_000, NOW_MS)).unwrap();
    assert!(
        database
            .read(|db| Ok(db.used_bytes()? > 300_000 && !db.has_evictable_excess(300_000)?))
            .unwrap()
    );
    assert_eq!(stored_job_ids(&database), [5]);
    assert_eq!(audit_numbers(&database, usize::MAX).len(), 5_000);
    assert_eq!(gpu_hours(&database, &[]), [1.0]);
}

#[test]
fn evicted_records_do_not_return_from_a_peer_that_keeps_them() {
    let metrics =
        metric_batches_at(/* job */ 1, /* batch_count */ 1, /* cluster_ms */ 1);
    let records = [&[1, 3, 5, 7].map(large_job)[..], &metrics].concat();
    let evicting_db = database_with(/* database_id */ 1, &records);
    let peer_db = database_with(/* database_id */ 2, &records);
    evict_two_jobs(&evicting_db);
    let sent_per_round = [(); 3]
        .map(|()| copy_changes(&evicting_db, &peer_db) + copy_changes(&peer_db, &evicting_db));
    assert_eq!(sent_per_round[2], 0, "{sent_per_round:?}");
    assert_eq!(
        (stored_job_ids(&evicting_db), stored_job_ids(&peer_db)),
        (vec![5, 7], vec![1, 3, 5, 7])
    );
    assert!(read_metrics(&evicting_db, 1, NO_CURSOR).series.is_empty());
    assert_eq!(read_metrics(&peer_db, 1, NO_CURSOR).warnings, [""; 0]);

    let new_peer = database_with(/* database_id */ 3, &[]);
    copy_changes(&evicting_db, &new_peer);
    let absence = new_peer.read(|db| db.absence_reason(JobId(1), &ALL_WORKSPACES)).unwrap();
    assert_eq!(absence, Some(AbsenceReason::Evicted));
}

#[test]
fn a_running_job_can_store_new_metrics_after_an_eviction() {
    let old_batches =
        metric_batches_at(/* job */ 1, /* batch_count */ 2, /* cluster_ms */ 1);
    let database = database_with(/* database_id */ 1, &old_batches);
    database.write(|db| db.evict(/* bytes_max */ 1, NOW_MS)).unwrap();
    let later_batches = metric_batches_at(/* job */ 1, /* batch_count */ 3, NOW_MS + 1);
    database.write(|db| db.put(&later_batches[2..])).unwrap();
    let response = read_metrics(&database, 1, NO_CURSOR);
    assert_eq!(response.series[0].points.len(), 10);
    assert!(response.warnings[0].contains("evicted"));
}

#[test]
fn a_database_of_an_earlier_version_is_extended_and_keeps_its_schema_number() {
    let directory = tempfile::tempdir().unwrap();
    let legacy_connection =
        rusqlite::Connection::open(directory.path().join("history.db")).unwrap();
    legacy_connection.execute_batch(include_str!("../schema.sql")).unwrap();
    // Give the database the id 7: the row of member 0 in `cursors` holds the database's own id.
    legacy_connection.execute_batch("INSERT INTO cursors VALUES (0, 7, 0)").unwrap();
    // Inserts a job with the SQL statements of earlier versions. After a downgrade, these
    // statements also run on the extended schema.
    let insert_legacy_job = |id: u64| {
        let record = large_job(id);
        let body = crate::records::append_checksum(prost::Message::encode_to_vec(&record));
        let sql = "INSERT INTO records VALUES (?1, ?2, ?3, ?1, NULL, ?4)";
        legacy_connection
            .execute(sql, rusqlite::params![id, record.key, record.version, body])
            .unwrap();
        let sql = "INSERT INTO jobs VALUES (?1, ?1, '', ?2, '', '', '', 0, 0)";
        legacy_connection.execute(sql, rusqlite::params![id, format!("u'{}", id % 2)]).unwrap();
    };
    [1, 2, 4, 6].into_iter().for_each(insert_legacy_job);
    let open = || Database::open(Some(directory.path()), 1, Quotas::default()).unwrap();
    assert_eq!(open().read(|db| db.head_cursor()).unwrap().database_id, 7);
    assert_eq!(legacy_connection.query_row("PRAGMA user_version", [], |row| row.get(0)), Ok(1));
    [8, 10].into_iter().for_each(insert_legacy_job);

    let upgraded_db = open();
    assert_eq!(stored_job_ids(&upgraded_db), [1, 2, 4, 6, 8, 10]);
    evict_two_jobs(&upgraded_db);
    assert_eq!(stored_job_ids(&upgraded_db), [1, 6, 8, 10]);
    let large_job_count =
        upgraded_db.read(|db| db.query_value("SELECT sum(bytes) / 50000 FROM job_bytes", []));
    assert_eq!(large_job_count.unwrap(), Some(4));
}
