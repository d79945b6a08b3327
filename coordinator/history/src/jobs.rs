//! Stores and queries the records of finished jobs, and summarizes them by experiment (a name that
//! groups jobs).

use crate::DAY_MS;
use crate::database::{ReadTransaction, Result, WriteTransaction, saturating_i64};
use rusqlite::types::Value;
use rusqlite::{params, params_from_iter};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use yard_common::id::{JobId, WorkspaceId};
use yard_core::state::State;
use yard_proto::internal::history_record::Payload;
use yard_proto::internal::{HistoryRecord, JobRecord};
use yard_proto::v1;

/// The version of a [`removal_record`], which deletes a job. It is the highest possible version, so
/// a removal replaces any other record of its job.
pub(crate) const REMOVAL_VERSION: i64 = i64::MAX;

/// The workspaces that a query covers, each identified by its [`workspace_scope`]. `None` covers
/// all workspaces, even deleted ones.
#[derive(Clone, Debug, Default)]
pub struct WorkspaceScopes(pub Option<BTreeSet<String>>);

impl WorkspaceScopes {
    /// Whether the query covers this workspace.
    #[must_use]
    pub fn contains(&self, scope: &str) -> bool {
        self.0.as_ref().is_none_or(|scopes| scopes.contains(scope))
    }
}

/// A query for finished jobs.
#[derive(Clone, Debug)]
pub struct JobQuery {
    /// The filters. The caller must translate three of them, which the query does not read:
    /// `workspace` to `scopes`, `mine` to `owner`, and `ended_within_ms` to `ended_since_wall_ms`.
    pub request: v1::ListJobsRequest,
    /// The workspaces to include.
    pub scopes: WorkspaceScopes,
    /// The range of job ids to include.
    pub id_range: Range<u64>,
    /// The maximum number of results.
    pub rows_max: usize,
}

/// Why the history does not have the record of a job that once existed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbsenceReason {
    /// The record was evicted to free space.
    Evicted,
    /// The copy in this database is damaged.
    Damaged,
}

/// Experiment summaries by (name, workspace scope).
pub type Experiments = BTreeMap<(String, String), v1::ExperimentSummary>;

/// Returns a workspace's *scope*: a string of its id and name, which identifies the workspace
/// permanently. Neither part suffices alone: names are reused, and after a restore so are ids.
#[must_use]
pub fn workspace_scope(state: &State, id: WorkspaceId) -> String {
    format!("{id}/{}", state.workspaces.get(id).map_or("", |workspace| &workspace.name))
}

/// The name of the workspace in a scope.
#[must_use]
pub fn workspace_name(scope: &str) -> &str {
    scope.split_once('/').map_or(scope, |(_, name)| name)
}

/// The key of a job's record.
#[must_use]
pub fn record_key(job: JobId) -> String {
    format!("job/{job}")
}

/// Builds the history record of a finished job. Its version is the finish time, so if a restore
/// makes the job run again, the later record replaces the earlier one.
#[must_use]
pub fn finished_job_record(job_record: JobRecord) -> HistoryRecord {
    let (id, ended_at) = job_summary(&job_record)
        .map(|job| (job.id, job.ended.unwrap_or_default()))
        .unwrap_or_default();
    HistoryRecord {
        key: record_key(JobId(id)),
        version: saturating_i64(ended_at.wall_ms),
        cluster_ms: ended_at.cluster_ms,
        payload: Some(Payload::Job(job_record)),
    }
}

/// The record that deletes a job and its metrics on all coordinators.
#[must_use]
pub fn removal_record(job: JobId, cluster_ms: u64) -> HistoryRecord {
    HistoryRecord {
        key: record_key(job),
        version: REMOVAL_VERSION,
        cluster_ms,
        payload: Some(Payload::RemovedJobId(job.0)),
    }
}

/// The summary of the job in a record.
#[must_use]
pub fn job_summary(record: &JobRecord) -> Option<&v1::Job> {
    record.details.as_ref()?.job.as_ref()
}

impl WriteTransaction<'_> {
    /// Adds a job to the tables that queries search. `record_seq` is the sequence number of its row
    /// in `records`.
    pub(crate) fn index_job(&self, record_seq: i64, record: &JobRecord) -> Result<()> {
        let Some(job) = job_summary(record) else { return Ok(()) };
        let id = job.id;
        let ended_wall_ms = job.ended.unwrap_or_default().wall_ms;
        self.execute(
            "INSERT INTO jobs VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
            params![
                id,
                record_seq,
                record.scope,
                job.owner,
                job.queue,
                job.experiment,
                job.name,
                job.state,
                saturating_i64(ended_wall_ms)
            ],
        )?;
        for label in &record.labels {
            self.execute("INSERT OR IGNORE INTO labels VALUES (?, ?)", params![label, id])?;
        }
        // `job_days` has the lowest and the highest id of the jobs that finished on each day.
        let sql = "INSERT INTO job_days VALUES (?1, ?2, ?2) ON CONFLICT
                   DO UPDATE SET first_job = min(first_job, ?2), last_job = max(last_job, ?2)";
        self.execute(sql, [ended_wall_ms / DAY_MS, id])
    }
}

impl ReadTransaction<'_> {
    /// The record of a job, if it is in one of these workspaces.
    pub fn job(&self, id: JobId, scopes: &WorkspaceScopes) -> Result<Option<JobRecord>> {
        let job_record = self.record(&record_key(id))?.and_then(into_job_record);
        Ok(job_record.filter(|job_record| scopes.contains(&job_record.scope)))
    }

    /// Why [`ReadTransaction::job`] found no record. Returns `None` if the job is unknown, was
    /// removed, or is in another workspace.
    pub fn absence_reason(
        &self,
        id: JobId,
        scopes: &WorkspaceScopes,
    ) -> Result<Option<AbsenceReason>> {
        let scope: Option<String> =
            self.query_value("SELECT scope FROM jobs WHERE id = ?", [saturating_i64(id.0)])?;
        // The job is indexed, so its record exists but could not be decoded.
        if let Some(scope) = scope {
            return Ok(scopes.contains(&scope).then_some(AbsenceReason::Damaged));
        }
        // The job is not indexed. So if it has a record, that record marks the job as removed.
        if self.record_version(&record_key(id))?.is_some() {
            return Ok(None);
        }
        Ok(self
            .job_tombstone(id)?
            .filter(|job| scopes.contains(&job.scope))
            .map(|_| AbsenceReason::Evicted))
    }

    /// Whether a finished job that is still in the cluster's state must be recorded again: its
    /// record is damaged, or is missing although it was not evicted.
    pub fn lacks_intact_job_record(&self, id: JobId) -> Result<bool> {
        match self.query_value("SELECT seq FROM records WHERE key = ?", [record_key(id)])? {
            Some(seq) => Ok(self.damaged_rows.contains(seq)),
            None => Ok(self.job_tombstone(id)?.is_none()),
        }
    }

    /// Returns one page of the jobs that match a query.
    pub fn query_jobs(&self, query: &JobQuery) -> Result<Vec<v1::Job>> {
        let JobQuery { request, id_range, rows_max, .. } = query;
        let since_wall_ms = request.ended_since_wall_ms;
        let until_wall_ms = request.ended_until_wall_ms.unwrap_or(u64::MAX);
        // Narrow the id range to the jobs that finished on the days of the requested period.
        let days = [since_wall_ms / DAY_MS, until_wall_ms / DAY_MS];
        let select_job_id = |sql| self.query_value::<u64>(sql, days).map(Option::unwrap_or_default);
        let first_id =
            select_job_id("SELECT min(first_job) FROM job_days WHERE day BETWEEN ? AND ?")?;
        let end_id =
            select_job_id("SELECT max(last_job) + 1 FROM job_days WHERE day BETWEEN ? AND ?")?;
        let bounds =
            [first_id.max(id_range.start), end_id.min(id_range.end), since_wall_ms, until_wall_ms];
        let mut values = bounds.map(|number| Value::from(saturating_i64(number))).to_vec();
        let sql = build_query_sql(query, &mut values);
        let records = self.query_records(&sql, params_from_iter(values), *rows_max)?;
        Ok(records.into_iter().filter_map(|record| into_job_record(record)?.details?.job).collect())
    }

    /// Summarizes the experiments whose names sort after `after_name`. Once there are more than
    /// `rows_max` summaries, stops before the next name, so that one name's workspaces stay on one
    /// page.
    pub fn experiments(
        &self,
        scopes: &WorkspaceScopes,
        after_name: &str,
        rows_max: usize,
    ) -> Result<Experiments> {
        let sql = "SELECT experiment, scope, state, id FROM jobs WHERE experiment > ? ORDER BY 1";
        let mut query = self.connection.prepare_cached(sql)?;
        let mut experiments = Experiments::new();
        let mut rows = query.query([after_name])?;
        while let Some(row) = rows.next()? {
            let name: String = row.get(0)?;
            let scope: String = row.get(1)?;
            let is_new_name =
                experiments.keys().next_back().is_some_and(|(last_name, _)| *last_name != name);
            if experiments.len() > rows_max && is_new_name {
                break;
            }
            if scopes.contains(&scope) {
                let state: i32 = row.get(2)?;
                let job_id: u64 = row.get(3)?;
                let experiment = experiments.entry((name, scope)).or_default();
                experiment.jobs += 1;
                experiment.failed_jobs += u64::from(state == v1::JobState::Failed as i32);
                experiment.last_job_id = experiment.last_job_id.max(job_id);
            }
        }
        Ok(experiments)
    }
}

/// Builds the SQL of a query from constant fragments, and appends the filters' values to `values`.
/// That list must already have four values: the start and end of the range of job ids, and of the
/// range of finish times.
///
/// The query uses the database index of the first filter that has a single value. That is why
/// `filters` begins with those that are usually most selective. Each index is ordered by job id
/// within a value, so a page needs no sorting.
fn build_query_sql(JobQuery { request, scopes, .. }: &JobQuery, values: &mut Vec<Value>) -> String {
    let text_filter = |text: &String| (!text.is_empty()).then(|| vec![Value::from(text.clone())]);
    let states: BTreeSet<i32> = request.states.iter().copied().collect();
    let filters = [
        ("label", request.labels.first().and_then(text_filter)),
        ("name", text_filter(&request.name)),
        ("experiment", text_filter(&request.experiment)),
        ("owner", text_filter(&request.owner)),
        ("state", (!states.is_empty()).then(|| states.into_iter().map(Value::from).collect())),
        ("queue", text_filter(&request.queue)),
        ("scope", scopes.0.clone().map(|scopes| scopes.into_iter().map(Value::from).collect())),
    ];
    let mut conditions = String::new();
    let mut index_column = None;
    for (column, allowed_values) in filters {
        let Some(allowed_values) = allowed_values else { continue };
        index_column = index_column.or((allowed_values.len() == 1).then_some(column));
        conditions += &format!(" AND {column} IN ({})", vec!["?"; allowed_values.len()].join(","));
        values.extend(allowed_values);
    }
    for label in request.labels.iter().skip(1) {
        conditions += " AND EXISTS (SELECT 1 FROM labels WHERE label = ? AND job = id)";
        values.push(label.clone().into());
    }
    if !request.search.is_empty() {
        conditions += " AND instr(lower(name || char(10) || experiment), lower(?))";
        values.push(request.search.clone().into());
    }
    let (tables, id_column) = match index_column {
        Some("label") => ("labels CROSS JOIN jobs ON id = job".into(), "job"),
        Some(column) => (format!("jobs INDEXED BY jobs_{column}"), "id"),
        None => ("jobs NOT INDEXED".into(), "id"),
    };
    let order = if request.newest_first { "DESC" } else { "ASC" };
    format!(
        "SELECT body, seq, key FROM {tables} CROSS JOIN records USING (seq)
         WHERE {id_column} >= ? AND {id_column} < ? AND ended_ms >= ? AND ended_ms < ? {conditions}
         ORDER BY {id_column} {order}"
    )
}

fn into_job_record(record: HistoryRecord) -> Option<JobRecord> {
    match record.payload {
        Some(Payload::Job(job_record)) => Some(job_record),
        _ => None,
    }
}
