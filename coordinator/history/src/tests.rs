//! Tests of whole databases: job queries, replication, quotas and retention.

mod damage;
mod eviction;
mod progress;

use crate::jobs::{self, JobQuery, WorkspaceScopes};
use crate::limits::EXPIRED_RECORDS_PER_TRANSACTION_MAX;
use crate::usage::UsageQuery;
use crate::{DAY_MS, Database, HistoryError, Quotas};
use yard_common::id::{JobId, MemberId};
use yard_metrics::recording::Recorder;
use yard_metrics::report::Report;
use yard_proto::internal::history_record::Payload as RecordPayload;
use yard_proto::internal::{HistoryRecord, JobRecord, MetricBatch, UsageLine, UsageRecord};
use yard_proto::v1::{self, JobState};

const ALL_WORKSPACES: WorkspaceScopes = WorkspaceScopes(None);

fn database_with(database_id: u64, records: &[HistoryRecord]) -> Database {
    let database = Database::open(None, database_id, Quotas::default()).unwrap();
    database.write(|db| db.put(records)).unwrap();
    database
}

/// A finished job whose attributes are derived from its id, so that tests can predict the results
/// of queries.
fn job_record(id: u64) -> HistoryRecord {
    let job = v1::Job {
        id,
        // The quote checks that queries handle SQL's special characters.
        owner: format!("u'{}", id % 2),
        experiment: format!("e{}", id % 3),
        state: if id.is_multiple_of(5) { JobState::Failed } else { JobState::Succeeded }.into(),
        // Jobs do not finish in the order of their ids.
        ended: Some(v1::Stamp { cluster_ms: id, wall_ms: (id ^ 9) * DAY_MS / 4 }),
        ..v1::Job::default()
    };
    jobs::finished_job_record(JobRecord {
        scope: format!("{}/w", id % 11),
        labels: vec![format!("a={}", id % 7), format!("b={}", id % 4)],
        details: Some(v1::GetJobResponse { job: Some(job), ..Default::default() }.into()),
        ..JobRecord::default()
    })
}

/// Metric batches with ten consecutive steps each. Step 77 has the maximum value.
fn metric_batches(job_id: u64, task: u32, batch_count: u64) -> Vec<HistoryRecord> {
    let mut recorder = Recorder::default();
    let make_record = |batch_index: u64| {
        for step in 10 * batch_index..10 * batch_index + 10 {
            let values = vec![("loss".into(), if step == 77 { 1e9 } else { step as f64 })];
            let now_wall_ms = 0;
            recorder.record(Report { values, ..Report::default() }, now_wall_ms);
        }
        let recording = recorder.take_batch().to_bytes().into();
        let owner = "1".into();
        let batch =
            MetricBatch { job_id, task, attempt: 1, recording, owner, ..Default::default() };
        HistoryRecord { payload: Some(RecordPayload::Metrics(batch)), ..HistoryRecord::default() }
    };
    (0..batch_count).map(make_record).collect()
}

fn job_removal_record(job_id: u64) -> HistoryRecord {
    let cluster_ms = 0;
    jobs::removal_record(JobId(job_id), cluster_ms)
}

fn usage_record(key: &str, version: i64, gpu_hours: f64) -> HistoryRecord {
    let amounts = Some(v1::UsageAmounts { gpu_hours, ..Default::default() });
    let lines = vec![UsageLine { day: 3, amounts, ..UsageLine::default() }];
    let payload = RecordPayload::Usage(UsageRecord { lines, ..UsageRecord::default() });
    HistoryRecord { key: key.into(), version, cluster_ms: 1, payload: Some(payload) }
}

fn audit_record(number: u64) -> HistoryRecord {
    let record = v1::AuditRecord { wall_ms: number, user: "ann".into(), ..Default::default() };
    let key = format!("audit/{number}");
    HistoryRecord {
        key,
        version: 0,
        cluster_ms: number,
        payload: Some(RecordPayload::Audit(record)),
    }
}

/// The numbers of the newest audit records, newest first.
fn audit_numbers(database: &Database, rows_max: usize) -> Vec<u64> {
    let request = v1::AuditRequest { user: "ann".into(), ..Default::default() };
    let records = database.read(|db| db.list_audit(&request, rows_max)).unwrap();
    records.iter().map(|(_, record)| record.wall_ms).collect()
}

fn execute_sql(database: &Database, sql: &str) {
    database.write(|db| Ok(db.connection.execute_batch(sql)?)).unwrap();
}

fn read_metrics(database: &Database, job_id: u64, cursor: &str) -> v1::ReadMetricsResponse {
    let request = v1::ReadMetricsRequest { job_id, cursor: cursor.into(), ..Default::default() };
    let first_task = 0;
    let tasks_max = 1_000;
    let (response, _) =
        database.read(|db| db.read_series(&request, &[], first_task, tasks_max)).unwrap();
    response
}

fn gpu_hours(database: &Database, running_job_usage: &[HistoryRecord]) -> Vec<f64> {
    let request = v1::UsageReportRequest::default();
    let query = UsageQuery::new(&request, ALL_WORKSPACES, u64::MAX).unwrap();
    let rows = database.read(|db| db.usage_report(&query, running_job_usage));
    rows.unwrap().iter().map(|row| row.amounts.unwrap().gpu_hours).collect()
}

/// Copies one page of changes, and returns how many records were sent.
fn copy_changes(source: &Database, target: &Database) -> usize {
    let cursor = target.read(|db| db.peer_cursor(MemberId(1))).unwrap();
    let page = source.read(|db| db.changes(cursor)).unwrap();
    target
        .write(|db| db.put(&page.records).and(db.set_peer_cursor(MemberId(1), page.next.unwrap())))
        .unwrap();
    page.records.len()
}

#[test]
fn every_combination_of_filters_matches_a_full_scan() {
    let database = database_with(1, &(0..500).map(job_record).collect::<Vec<_>>());
    // Each bit enables one option: owner, experiment, state, label `a`, label `b`, period,
    // workspaces, and newest first.
    for bits in 0..256 {
        let has_bit = |bit: usize| bits >> bit & 1 == 1;
        let text_if = |bit, text: &str| has_bit(bit).then(|| text.to_string());
        let request = v1::ListJobsRequest {
            owner: text_if(0, "u'0").unwrap_or_default(),
            experiment: text_if(1, "e0").unwrap_or_default(),
            states: Vec::from_iter(has_bit(2).then_some(JobState::Failed.into())),
            labels: text_if(3, "a=0").into_iter().chain(text_if(4, "b=0")).collect(),
            ended_since_wall_ms: if has_bit(5) { 401 * DAY_MS / 4 } else { 0 },
            ended_until_wall_ms: has_bit(5).then_some(450 * DAY_MS / 4),
            newest_first: has_bit(7),
            ..Default::default()
        };
        let scopes = WorkspaceScopes(has_bit(6).then(|| ["2/w".into(), "3/w".into()].into()));
        let passes_filters = |id: &u64| {
            // `job_record` derives the owner, the experiment, the state and the two labels from the
            // id, modulo these numbers. The first five filters select the remainder 0.
            let attribute_matches = [2, 3, 5, 7, 4].map(|modulus| id.is_multiple_of(modulus));
            let is_in_period = (401..450).contains(&(id ^ 9));
            let is_in_scope = [2, 3].contains(&(id % 11));
            // Whether the job matches each filter, in the order of the bits.
            let matches = attribute_matches.into_iter().chain([is_in_period, is_in_scope]);
            matches.enumerate().all(|(bit, is_match)| is_match || !has_bit(bit))
        };
        let mut expected: Vec<u64> = (3..490).filter(passes_filters).collect();
        if request.newest_first {
            expected.reverse();
        }
        expected.truncate(9);
        let matching_jobs = database
            .read(|db| db.query_jobs(&JobQuery { request, scopes, id_range: 3..490, rows_max: 9 }));
        assert_eq!(
            matching_jobs.unwrap().iter().map(|job| job.id).collect::<Vec<_>>(),
            expected,
            "{bits:b}"
        );
    }
}

#[test]
fn databases_with_different_records_converge_and_stop_sending() {
    let all_batches = metric_batches(1, 0, 200);
    let first_db = database_with(
        1,
        &[
            &all_batches[..90],
            &metric_batches(2, 0, 1),
            &[job_record(2), usage_record("u", 1, 1.0)],
        ]
        .concat(),
    );
    let second_db = database_with(
        2,
        &[&all_batches[80..], &[job_removal_record(2), usage_record("u", 2, 3.0)]].concat(),
    );
    let sent_per_round =
        [(); 3].map(|()| copy_changes(&first_db, &second_db) + copy_changes(&second_db, &first_db));
    assert!(sent_per_round[0] > 0 && sent_per_round[2] == 0, "{sent_per_round:?}");
    for replica in [first_db, second_db] {
        assert!(
            read_metrics(&replica, 1, "").series[0]
                .points
                .iter()
                .map(|point| point.step)
                .eq(0..2_000)
        );
        assert!(read_metrics(&replica, 2, "").series.is_empty());
        assert_eq!(replica.read(|db| db.job(JobId(2), &ALL_WORKSPACES)).unwrap(), None);
        assert_eq!(
            gpu_hours(&replica, &[usage_record("u", 0, 50.0), usage_record("running", 0, 0.5)]),
            [3.5]
        );
    }
}

#[test]
fn cursor_skips_known_points_only_in_the_database_that_issued_it() {
    let all_batches = metric_batches(1, 0, 3);
    let first_db = database_with(1, &all_batches[..2]);
    let cursor = read_metrics(&first_db, 1, "").cursor;
    first_db.write(|db| db.put(&all_batches)).unwrap();
    let point_count = |database| read_metrics(database, 1, &cursor).series[0].points.len();
    assert_eq!([point_count(&first_db), point_count(&database_with(2, &all_batches))], [10, 30]);
}

#[test]
fn quota_first_downsamples_metrics_and_warns_only_once_it_drops_them() {
    for (job_bytes, user_bytes) in [(8_000, u64::MAX), (u64::MAX, 8_000)] {
        let database = Database::open(None, 1, Quotas { job_bytes, user_bytes }).unwrap();
        let add_metrics =
            |job, task| database.write(|db| db.put(&metric_batches(job, task, 9))).unwrap();
        (0..6).for_each(|task| add_metrics(1, task));
        let response = read_metrics(&database, 1, "");
        assert!(
            response.series.len() == 6
                && response.warnings.is_empty()
                && response.series[0].downsampled
        );
        assert_eq!(
            response.series[0].points.iter().map(|point| point.step).collect::<Vec<_>>(),
            [0, 77, 89]
        );
        (6..40).for_each(|task| add_metrics(1, task));
        let response = read_metrics(&database, 1, "");
        assert!(response.series.len() < 40 && response.warnings[0].contains("quota"));
        database.write(|db| db.put(&[job_removal_record(1)])).unwrap();
        add_metrics(2, 0);
        assert_eq!(read_metrics(&database, 2, "").series[0].points.len(), 90);
    }
}

#[test]
fn metrics_expire_with_their_job() {
    let metrics = [4, 5, 6].map(|job| metric_batches(job, 0, 1)).concat();
    let database = database_with(
        1,
        &[&metrics[..], &[job_record(4), job_record(5), usage_record("u", 0, 1.0)]].concat(),
    );
    let cutoff_at_ms = 5;
    let is_in_cluster_state = |job| job == JobId(6);
    while database.write(|db| db.delete_expired(cutoff_at_ms, is_in_cluster_state)).unwrap() {}
    assert_eq!([4, 5, 6].map(|job| read_metrics(&database, job, "").series.len()), [0, 1, 1]);
    assert!(gpu_hours(&database, &[]).is_empty());
}

#[test]
fn jobs_still_in_the_cluster_state_do_not_delay_the_expiry_of_other_metrics() {
    let expired_job = EXPIRED_RECORDS_PER_TRANSACTION_MAX as u64 + 1;
    let metrics: Vec<_> = (1..=expired_job).flat_map(|job| metric_batches(job, 0, 1)).collect();
    let database = database_with(1, &metrics);
    let cutoff_at_ms = 5;
    let is_in_cluster_state = |job| job != JobId(expired_job);
    while database.write(|db| db.delete_expired(cutoff_at_ms, is_in_cluster_state)).unwrap() {}
    assert_eq!([1, expired_job].map(|job| read_metrics(&database, job, "").series.len()), [1, 0]);
}

#[test]
fn a_later_schema_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Database::open(Some(directory.path()), 1, Quotas::default());
    open().unwrap().write(|db| db.execute("PRAGMA user_version = 2", [])).unwrap();
    assert!(matches!(open(), Err(HistoryError::UnsupportedSchema(2))));
}
