//! Finished jobs, and their experiments.

use crate::DAY_MS;
use crate::database::{Reader, Result, Writer, clamp};
use rusqlite::types::Value;
use rusqlite::{params, params_from_iter};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use yard_common::id::{JobId, WorkspaceId};
use yard_core::state::State;
use yard_proto::internal::history_record::What;
use yard_proto::internal::{HistoryRecord, JobRecord};
use yard_proto::v1;

/// The version of a removal, which replaces any record of its job.
pub(crate) const REMOVED: i64 = i64::MAX;

/// The workspaces that a query covers, as [`scope`] names them. None: all, even deleted ones.
#[derive(Clone, Debug, Default)]
pub struct Scopes(pub Option<BTreeSet<String>>);

impl Scopes {
    /// Whether the query covers this workspace.
    #[must_use]
    pub fn contains(&self, scope: &str) -> bool {
        self.0.as_ref().is_none_or(|all| all.contains(scope))
    }
}

/// A search for jobs.
#[derive(Clone, Debug)]
pub struct Search {
    /// The filters, other than `workspace`, `mine` and `ended_within_ms`.
    pub request: v1::ListJobsRequest,
    /// The workspaces.
    pub scopes: Scopes,
    /// The ids that are searched.
    pub ids: Range<u64>,
    /// The size of the page.
    pub rows_max: usize,
}

/// Why the history does not have the record of a job that once existed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// It was evicted for space.
    Evicted,
    /// The copy in this database is damaged.
    Damaged,
}

/// Experiments by name and scope.
pub type Experiments = BTreeMap<(String, String), v1::ExperimentSummary>;

/// Identifies a workspace for all time: names are reused, and after a restore so are ids.
#[must_use]
pub fn scope(state: &State, id: WorkspaceId) -> String {
    format!("{id}/{}", state.workspaces.get(id).map_or("", |workspace| &workspace.name))
}

/// The name of the workspace in a scope.
#[must_use]
pub fn workspace_name(scope: &str) -> &str {
    scope.split_once('/').map_or(scope, |(_, name)| name)
}

/// The key of a job's record.
#[must_use]
pub fn key(job: JobId) -> String {
    format!("job/{job}")
}

/// The record of a finished job. If a restore makes it run again, the later end counts.
#[must_use]
pub fn finished(job: JobRecord) -> HistoryRecord {
    let (id, ended) =
        summary(&job).map(|it| (it.id, it.ended.unwrap_or_default())).unwrap_or_default();
    HistoryRecord {
        key: key(JobId(id)),
        version: clamp(ended.wall_ms),
        cluster_ms: ended.cluster_ms,
        what: Some(What::Job(job)),
    }
}

/// The record that deletes a job and its metrics on all coordinators.
#[must_use]
pub fn removed(job: JobId, cluster_ms: u64) -> HistoryRecord {
    HistoryRecord {
        key: key(job),
        version: REMOVED,
        cluster_ms,
        what: Some(What::RemovedJobId(job.0)),
    }
}

/// The job in a record.
#[must_use]
pub fn summary(record: &JobRecord) -> Option<&v1::Job> {
    record.details.as_ref()?.job.as_ref()
}

impl Writer<'_> {
    pub(crate) fn index_job(&self, seq: i64, record: &JobRecord) -> Result<()> {
        let Some(job) = summary(record) else { return Ok(()) };
        let id = job.id;
        let ended_ms = job.ended.unwrap_or_default().wall_ms;
        self.run(
            "INSERT INTO jobs VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
            params![
                id,
                seq,
                record.scope,
                job.owner,
                job.queue,
                job.experiment,
                job.name,
                job.state,
                clamp(ended_ms)
            ],
        )?;
        for label in &record.labels {
            self.run("INSERT OR IGNORE INTO labels VALUES (?, ?)", params![label, id])?;
        }
        let sql = "INSERT INTO job_days VALUES (?1, ?2, ?2) ON CONFLICT
                   DO UPDATE SET first_job = min(first_job, ?2), last_job = max(last_job, ?2)";
        self.run(sql, [ended_ms / DAY_MS, id])
    }
}

impl Reader<'_> {
    /// The record of a job, if it is in one of these workspaces.
    pub fn job(&self, id: JobId, scopes: &Scopes) -> Result<Option<JobRecord>> {
        let job = self.record(&key(id))?.and_then(job_in);
        Ok(job.filter(|job| scopes.contains(&job.scope)))
    }

    /// Why [`Reader::job`] has found nothing. None: the job is unknown, was removed, or is in
    /// another workspace.
    pub fn absence(&self, id: JobId, scopes: &Scopes) -> Result<Option<Absence>> {
        let scope: Option<String> =
            self.value("SELECT scope FROM jobs WHERE id = ?", [clamp(id.0)])?;
        if let Some(scope) = scope {
            return Ok(scopes.contains(&scope).then_some(Absence::Damaged));
        }
        if self.version(&key(id))?.is_some() {
            return Ok(None);
        }
        Ok(self
            .evicted_job(id)?
            .filter(|job| scopes.contains(&job.scope))
            .map(|_| Absence::Evicted))
    }

    /// Whether a finished job of the state should be recorded again.
    pub fn lacks_job(&self, id: JobId) -> Result<bool> {
        match self.value("SELECT seq FROM records WHERE key = ?", [key(id)])? {
            Some(seq) => Ok(self.damaged.contains(seq)),
            None => Ok(self.evicted_job(id)?.is_none()),
        }
    }

    /// One page of jobs.
    pub fn search(&self, search: &Search) -> Result<Vec<v1::Job>> {
        let Search { request, ids, rows_max, .. } = search;
        let period = [request.ended_since_wall_ms, request.ended_until_wall_ms.unwrap_or(u64::MAX)];
        let bound = |sql| {
            self.value::<u64>(sql, period.map(|ms| ms / DAY_MS)).map(Option::unwrap_or_default)
        };
        let first = bound("SELECT min(first_job) FROM job_days WHERE day BETWEEN ? AND ?")?;
        let end = bound("SELECT max(last_job) + 1 FROM job_days WHERE day BETWEEN ? AND ?")?;
        let bounds = [first.max(ids.start), end.min(ids.end), period[0], period[1]];
        let mut values = bounds.map(|number| Value::from(clamp(number))).to_vec();
        let sql = search_sql(search, &mut values);
        let found = self.records(&sql, params_from_iter(values), *rows_max)?;
        Ok(found.into_iter().filter_map(|record| job_in(record)?.details?.job).collect())
    }

    /// The experiments after a name. It stops at the first new name beyond `rows_max` rows.
    pub fn experiments(
        &self,
        scopes: &Scopes,
        after: &str,
        rows_max: usize,
    ) -> Result<Experiments> {
        let sql = "SELECT experiment, scope, state, id FROM jobs WHERE experiment > ? ORDER BY 1";
        let mut query = self.connection.prepare_cached(sql)?;
        let mut found = Experiments::new();
        let mut rows = query.query([after])?;
        while let Some(row) = rows.next()? {
            let (name, scope): (String, String) = (row.get(0)?, row.get(1)?);
            if found.len() > rows_max && found.keys().next_back().is_some_and(|last| last.0 != name)
            {
                break;
            }
            if scopes.contains(&scope) {
                let experiment = found.entry((name, scope)).or_default();
                experiment.jobs += 1;
                experiment.failed_jobs +=
                    u64::from(row.get::<_, i32>(2)? == v1::JobState::Failed as i32);
                experiment.last_job_id = experiment.last_job_id.max(row.get(3)?);
            }
        }
        Ok(found)
    }
}

/// Builds a search from constant fragments, and appends the filters' values to `values`.
///
/// The filter that is usually the most selective chooses the index. Each index is ordered by id
/// within a value, so a page needs no sorting.
fn search_sql(Search { request, scopes, .. }: &Search, values: &mut Vec<Value>) -> String {
    let text = |text: &String| (!text.is_empty()).then(|| vec![Value::from(text.clone())]);
    let states: BTreeSet<i32> = request.states.iter().copied().collect();
    let filters = [
        ("label", request.labels.first().and_then(text)),
        ("name", text(&request.name)),
        ("experiment", text(&request.experiment)),
        ("owner", text(&request.owner)),
        ("state", (!states.is_empty()).then(|| states.into_iter().map(Value::from).collect())),
        ("queue", text(&request.queue)),
        ("scope", scopes.0.clone().map(|all| all.into_iter().map(Value::from).collect())),
    ];
    let mut conditions = String::new();
    let mut index = None;
    for (column, allowed) in filters {
        let Some(allowed) = allowed else { continue };
        index = index.or((allowed.len() == 1).then_some(column));
        conditions += &format!(" AND {column} IN ({})", vec!["?"; allowed.len()].join(","));
        values.extend(allowed);
    }
    for label in request.labels.iter().skip(1) {
        conditions += " AND EXISTS (SELECT 1 FROM labels WHERE label = ? AND job = id)";
        values.push(label.clone().into());
    }
    if !request.search.is_empty() {
        conditions += " AND instr(lower(name || char(10) || experiment), lower(?))";
        values.push(request.search.clone().into());
    }
    let (tables, id) = match index {
        Some("label") => ("labels CROSS JOIN jobs ON id = job".into(), "job"),
        Some(column) => (format!("jobs INDEXED BY jobs_{column}"), "id"),
        None => ("jobs NOT INDEXED".into(), "id"),
    };
    let order = if request.newest_first { "DESC" } else { "ASC" };
    format!(
        "SELECT body, seq, key FROM {tables} CROSS JOIN records USING (seq)
         WHERE {id} >= ? AND {id} < ? AND ended_ms >= ? AND ended_ms < ? {conditions}
         ORDER BY {id} {order}"
    )
}

fn job_in(record: HistoryRecord) -> Option<JobRecord> {
    match record.what {
        Some(What::Job(job)) => Some(job),
        _ => None,
    }
}
