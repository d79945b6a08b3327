//! Enforces the database's size limit: evicts the oldest metrics and job records of the user who
//! stores the most.
//!
//! **Invariants.** Audit and usage records are never evicted. Each eviction leaves a tombstone,
//! which explains the loss to readers and keeps other coordinators from sending the same data
//! again. Tombstones are replicated like other records, but delete nothing. So a coordinator whose
//! size limit is too low does not destroy the other coordinators' copies.

use crate::database::{ReadTransaction, Result, WriteTransaction, saturating_i64};
use crate::jobs::{self, WorkspaceScopes};
use crate::limits::EVICTIONS_PER_TRANSACTION_MAX;
use rusqlite::{Row, params};
use std::collections::BTreeMap;
use std::ops::Range;
use yard_common::id::JobId;
use yard_proto::internal::history_record::Payload;
use yard_proto::internal::{EvictedJob, HistoryRecord};

/// Job records and metrics are guaranteed a quarter of the size limit, and are not evicted while
/// they stay within it. Otherwise a long audit log would leave no space for the metrics of running
/// jobs.
const GUARANTEED_SPACE_DIVISOR: u64 = 4;

/// A subquery with two rows per owner: the bytes of their job records (from `job_bytes`), and the
/// bytes of their metrics (from `quotas`). A row of `quotas` is for one job or for one owner, and
/// its column `holder` has the job's id or the owner's name. `>= ''` selects the names, because
/// SQLite sorts text after integers.
const EVICTABLE_BYTES_SQL: &str = "(SELECT owner, bytes FROM job_bytes
                          UNION ALL SELECT holder, bytes FROM quotas WHERE holder >= '')";

/// Counts of evicted data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictionCounts {
    /// The number of evicted job records.
    pub job_record_count: u64,
    /// The number of jobs whose metrics were evicted.
    pub job_metrics_count: u64,
}

/// The evictions over the lifetime of a database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictionTotals {
    /// The total counts.
    pub counts: EvictionCounts,
    /// The cluster time of the last eviction.
    pub last_eviction_at_ms: u64,
    /// The size limit at that time.
    pub bytes_max: u64,
}

fn job_tombstone_key(job: JobId) -> String {
    format!("evicted/job/{job}")
}

fn metrics_tombstone_key(job: JobId) -> String {
    format!("evicted/metrics/{job}")
}

fn tombstone(key: String, payload: Payload, cluster_ms: u64) -> HistoryRecord {
    HistoryRecord { key, version: saturating_i64(cluster_ms), cluster_ms, payload: Some(payload) }
}

impl ReadTransaction<'_> {
    /// Whether [`WriteTransaction::evict`] has work to do.
    pub fn has_evictable_excess(&self, bytes_max: u64) -> Result<bool> {
        if self.used_bytes()? <= bytes_max {
            return Ok(false);
        }
        let evictable_bytes =
            self.query_value(&format!("SELECT sum(bytes) FROM {EVICTABLE_BYTES_SQL}"), [])?;
        Ok(evictable_bytes > Some(saturating_i64(bytes_max / GUARANTEED_SPACE_DIVISOR)))
    }

    /// The evictions over the lifetime of this database.
    pub fn eviction_totals(&self) -> Result<EvictionTotals> {
        let parse_row = |row: &Row<'_>| {
            let counts =
                EvictionCounts { job_record_count: row.get(0)?, job_metrics_count: row.get(1)? };
            Ok(EvictionTotals { counts, last_eviction_at_ms: row.get(2)?, bytes_max: row.get(3)? })
        };
        Ok(self.query_rows("SELECT * FROM evictions", [], parse_row)?.pop().unwrap_or_default())
    }

    /// The latest finish time, in milliseconds since 1970, among the evicted jobs that a query with
    /// these filters might have matched. A *scope* identifies a workspace. An empty `owner` matches
    /// all owners.
    pub fn last_evicted_job_end_wall_ms(
        &self,
        scopes: &WorkspaceScopes,
        owner: &str,
        ended_wall_ms_range: Range<u64>,
    ) -> Result<Option<u64>> {
        // A row has the range of finish times of the evicted jobs of one owner in one workspace.
        let sql = "SELECT scope, last_ended_ms FROM evicted_periods
                   WHERE ? IN ('', owner) AND last_ended_ms >= ? AND first_ended_ms < ?";
        let values = params![
            owner,
            saturating_i64(ended_wall_ms_range.start),
            saturating_i64(ended_wall_ms_range.end)
        ];
        let periods: Vec<(String, u64)> =
            self.query_rows(sql, values, |row| Ok((row.get(0)?, row.get(1)?)))?;
        let visible_periods = periods.iter().filter(|(scope, _)| scopes.contains(scope));
        Ok(visible_periods.map(|(_, last_ended_wall_ms)| *last_ended_wall_ms).max())
    }

    /// The tombstone of a job's record, if the record was evicted.
    pub(crate) fn job_tombstone(&self, job: JobId) -> Result<Option<EvictedJob>> {
        match self.record(&job_tombstone_key(job))?.and_then(|record| record.payload) {
            Some(Payload::EvictedJob(job)) => Ok(Some(job)),
            _ => Ok(None),
        }
    }

    /// Whether `record` is a job record, and that job has a tombstone that is not older than
    /// `record`.
    pub(crate) fn is_evicted_job_record(&self, record: &HistoryRecord) -> Result<bool> {
        let Some(Payload::Job(job)) = &record.payload else { return Ok(false) };
        let Some(job) = jobs::job_summary(job) else { return Ok(false) };
        Ok(self.record_version(&job_tombstone_key(JobId(job.id)))?
            >= Some(saturating_i64(record.cluster_ms)))
    }

    /// Whether a job's metrics from the time `cluster_ms` were evicted. Metrics from after the
    /// eviction do not count as evicted, and are stored as usual.
    pub(crate) fn were_metrics_evicted(&self, job: JobId, cluster_ms: u64) -> Result<bool> {
        Ok(self.record_version(&metrics_tombstone_key(job))? >= Some(saturating_i64(cluster_ms)))
    }

    /// Whether a job's metrics were evicted on any coordinator, and this database has none from
    /// before the eviction.
    pub(crate) fn has_lost_metrics_to_eviction(&self, job: JobId) -> Result<bool> {
        let Some(evicted_at_ms) = self.record_version(&metrics_tombstone_key(job))? else {
            return Ok(false);
        };
        // The unary `+` keeps SQLite from using an index on `cluster_ms`.
        let sql = "SELECT 1 FROM recordings WHERE job = ? AND +cluster_ms <= ?";
        Ok(self.query_value::<bool>(sql, [saturating_i64(job.0), evicted_at_ms])?.is_none())
    }
}

impl WriteTransaction<'_> {
    /// Evicts job records and metrics until the database fits in `bytes_max`, or
    /// [`EVICTIONS_PER_TRANSACTION_MAX`] evictions are done. Returns the eviction counts by owner.
    pub fn evict(&self, bytes_max: u64, now_ms: u64) -> Result<BTreeMap<String, EvictionCounts>> {
        let largest_owner_sql =
            format!("SELECT owner FROM {EVICTABLE_BYTES_SQL} GROUP BY 1 ORDER BY sum(bytes) DESC");
        let mut counts_by_owner: BTreeMap<String, EvictionCounts> = BTreeMap::new();
        for _ in 0..EVICTIONS_PER_TRANSACTION_MAX {
            if !self.has_evictable_excess(bytes_max)? {
                break;
            }
            let Some(owner) = self.query_value::<String>(&largest_owner_sql, [])? else { break };
            let Some(evicted_counts) = self.evict_oldest(&owner, now_ms)? else {
                // The owner has no data, yet nonzero byte sums. That happens if damage has changed
                // the length of a record. Reset the sums.
                self.execute("DELETE FROM job_bytes WHERE owner = ?", [&owner])?;
                self.execute("UPDATE quotas SET bytes = 0 WHERE holder = ?", [&owner])?;
                continue;
            };
            self.execute(
                "UPDATE evictions
                 SET jobs = jobs + ?, metrics = metrics + ?, cluster_ms = ?, bytes_max = ?",
                [
                    evicted_counts.job_record_count,
                    evicted_counts.job_metrics_count,
                    now_ms,
                    bytes_max,
                ]
                .map(saturating_i64),
            )?;
            let owner_counts = counts_by_owner.entry(owner).or_default();
            owner_counts.job_record_count += evicted_counts.job_record_count;
            owner_counts.job_metrics_count += evicted_counts.job_metrics_count;
        }
        Ok(counts_by_owner)
    }

    /// Evicts the metrics of an owner's oldest finished job or, if that job has none, its record.
    /// If the owner has no finished job, evicts the metrics of the oldest unfinished one instead.
    /// Returns `None` if the owner has no data.
    fn evict_oldest(&self, owner: &str, now_ms: u64) -> Result<Option<EvictionCounts>> {
        let oldest_job_id = match self
            .query_value("SELECT min(id) FROM jobs WHERE owner = ?", [owner])?
        {
            None => self.query_value("SELECT min(job) FROM recordings WHERE owner = ?", [owner])?,
            finished_job_id => finished_job_id,
        };
        let Some(job) = oldest_job_id.map(JobId) else { return Ok(None) };
        // The tombstone must not predate the data, even if the clock of the coordinator that
        // received the data was slightly ahead.
        let sql = "SELECT max(+cluster_ms) FROM recordings WHERE job = ?";
        if let Some(recorded_at_ms) = self.query_value::<u64>(sql, [job.0])? {
            self.delete_metrics(job)?;
            let payload = Payload::EvictedMetricsJobId(job.0);
            self.put_one(&tombstone(
                metrics_tombstone_key(job),
                payload,
                now_ms.max(recorded_at_ms),
            ))?;
            return Ok(Some(EvictionCounts { job_record_count: 0, job_metrics_count: 1 }));
        }
        let sql = "SELECT scope, ended_ms, cluster_ms, seq FROM jobs JOIN records USING (seq)
                   WHERE id = ?";
        let parse_row = |row: &Row<'_>| Ok((row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?));
        let job_row: Option<(String, u64, u64, i64)> =
            self.query_rows(sql, [job.0], parse_row)?.pop();
        let Some((scope, ended_wall_ms, ended_cluster_ms, seq)) = job_row else { return Ok(None) };
        self.execute("DELETE FROM records WHERE seq = ?", [seq])?;
        let evicted_job = EvictedJob { job_id: job.0, scope, owner: owner.into(), ended_wall_ms };
        // Extend the owner's evicted period explicitly: `put_one` would skip that if another
        // coordinator's tombstone is already stored.
        self.extend_evicted_period(&evicted_job, now_ms)?;
        self.put_one(&tombstone(
            job_tombstone_key(job),
            Payload::EvictedJob(evicted_job),
            now_ms.max(ended_cluster_ms),
        ))?;
        Ok(Some(EvictionCounts { job_record_count: 1, job_metrics_count: 0 }))
    }

    /// Extends an *evicted period*, the range of finish times of one owner's evicted jobs in one
    /// workspace, to include this job. Does nothing if this database still has the job's record.
    pub(crate) fn extend_evicted_period(&self, job: &EvictedJob, cluster_ms: u64) -> Result<()> {
        if self.record_version(&jobs::record_key(JobId(job.job_id)))?.is_some() {
            return Ok(());
        }
        let sql = "INSERT INTO evicted_periods VALUES (?1, ?2, ?3, ?3, ?4) ON CONFLICT DO UPDATE
                   SET first_ended_ms = min(first_ended_ms, ?3),
                   last_ended_ms = max(last_ended_ms, ?3), cluster_ms = max(cluster_ms, ?4)";
        self.execute(
            sql,
            params![
                job.scope,
                job.owner,
                saturating_i64(job.ended_wall_ms),
                saturating_i64(cluster_ms)
            ],
        )
    }
}
