//! Stores records, lists changes for replication, and deletes expired records.
//!
//! Each stored or replaced record gets the next *sequence number* (`seq`). A *cursor* is a position
//! in that sequence, together with the id of the database.
//!
//! **Invariant:** a record that is not newer than the stored one gets no new sequence number,
//! unless the stored one is damaged. So coordinators that copy each other's changes converge and
//! stop sending.

use crate::database::{ReadTransaction, Result, WriteTransaction, saturating_i64};
use crate::limits::{CHANGE_PAGE_BYTES_MAX, EXPIRED_RECORDS_PER_TRANSACTION_MAX};
use crate::usage;
use prost::Message;
use rusqlite::{Params, Row, params};
use yard_common::id::{JobId, MemberId};
use yard_proto::internal::history_record::Payload as RecordPayload;
use yard_proto::internal::{HistoryCursor, HistoryPage, HistoryRecord};

/// The signs with which a usage or goodput record enters the daily sums, or leaves them.
const ADD: i32 = 1;
pub(crate) const SUBTRACT: i32 = -1;

/// Appends a CRC-32, because SQLite does not checksum its data.
pub(crate) fn append_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// The blob in a row's first column, without its checksum. Returns `None` if the checksum is wrong.
pub(crate) fn verified_blob<'a>(row: &'a Row<'_>) -> Option<&'a [u8]> {
    let (bytes, checksum) = row.get_ref(0).ok()?.as_blob().ok()?.split_last_chunk()?;
    (crc32fast::hash(bytes).to_le_bytes() == *checksum).then_some(bytes)
}

/// Decodes the record in a row's first column. Returns `None` if it is damaged.
pub(crate) fn decode_record(row: &Row<'_>) -> Option<HistoryRecord> {
    HistoryRecord::decode(verified_blob(row)?).ok()
}

impl ReadTransaction<'_> {
    /// Decodes the record in a row that starts with `body, seq, key`. If the record is damaged,
    /// registers the row for repair and returns `None`.
    pub(crate) fn decode_or_mark_damaged(&self, row: &Row<'_>) -> Result<Option<HistoryRecord>> {
        let key = row.get_ref(2)?.as_str().unwrap_or_default();
        let record = decode_record(row).filter(|record| record.key == key);
        if record.is_none() {
            self.damaged_rows.insert(row.get(1)?);
        }
        Ok(record)
    }

    /// The first `rows_max` intact records of a query that selects `body, seq, key`. The query
    /// should have no SQL `LIMIT`, which would count damaged rows too. The caller would then get
    /// fewer records than it asked for, and conclude that no more exist.
    pub(crate) fn query_records(
        &self,
        sql: &str,
        params: impl Params,
        rows_max: usize,
    ) -> Result<Vec<HistoryRecord>> {
        let mut query = self.connection.prepare_cached(sql)?;
        let mut rows = query.query(params)?;
        let mut records = Vec::new();
        while records.len() < rows_max
            && let Some(row) = rows.next()?
        {
            records.extend(self.decode_or_mark_damaged(row)?);
        }
        Ok(records)
    }

    /// The record with this key, if it is intact.
    pub(crate) fn record(&self, key: &str) -> Result<Option<HistoryRecord>> {
        Ok(self.query_records("SELECT body, seq, key FROM records WHERE key = ?", [key], 1)?.pop())
    }

    /// The cursor after the last change in this database.
    pub fn head_cursor(&self) -> Result<HistoryCursor> {
        let sequence = self.query_value("SELECT seq FROM sqlite_sequence", [])?.unwrap_or(0);
        // No coordinator has the id 0, so the `cursors` table uses the row with that id for this
        // database's own `database_id`.
        Ok(HistoryCursor { sequence, ..self.peer_cursor(MemberId(0))? })
    }

    /// How far the changes of another coordinator have been copied.
    pub fn peer_cursor(&self, member: MemberId) -> Result<HistoryCursor> {
        let parse_row =
            |row: &Row<'_>| Ok(HistoryCursor { database_id: row.get(0)?, sequence: row.get(1)? });
        let sql = "SELECT database_id, seq FROM cursors WHERE member = ?";
        Ok(self.query_rows(sql, [member.0], parse_row)?.pop().unwrap_or_default())
    }

    /// Returns `cursor` if it is valid for this database, and otherwise a cursor before the first
    /// change.
    pub(crate) fn resolve_cursor(&self, cursor: HistoryCursor) -> Result<HistoryCursor> {
        let head = self.head_cursor()?;
        let is_valid = cursor.database_id == head.database_id && cursor.sequence <= head.sequence;
        Ok(if is_valid { cursor } else { HistoryCursor { sequence: 0, ..head } })
    }

    /// One page of the records that were added or changed after a cursor.
    pub fn changes(&self, after_cursor: HistoryCursor) -> Result<HistoryPage> {
        let mut next_cursor = self.resolve_cursor(after_cursor)?;
        let mut page = HistoryPage::default();
        let mut page_bytes = 0;
        let mut query = self.connection.prepare_cached(
            "SELECT body, seq, key, octet_length(body) FROM records WHERE seq > ? ORDER BY seq",
        )?;
        let mut rows = query.query([next_cursor.sequence])?;
        while !page.has_more
            && let Some(row) = rows.next()?
        {
            match self.decode_or_mark_damaged(row)? {
                Some(record) => page.records.push(record),
                None => page.damaged_count += 1,
            }
            next_cursor.sequence = row.get(1)?;
            let body_bytes: usize = row.get(3)?;
            page_bytes += body_bytes;
            page.has_more = page_bytes >= CHANGE_PAGE_BYTES_MAX;
        }
        Ok(HistoryPage { next: Some(next_cursor), ..page })
    }

    /// The version of the record with this key.
    pub fn record_version(&self, key: &str) -> Result<Option<i64>> {
        self.query_value("SELECT version FROM records WHERE key = ?", [key])
    }
}

impl WriteTransaction<'_> {
    /// Stores each record that is new, is newer than the stored one, or replaces a damaged one of
    /// the same version. The record of a job that was already evicted is not stored again.
    pub fn put(&self, records: &[HistoryRecord]) -> Result<()> {
        records.iter().try_for_each(|record| self.put_one(record))
    }

    pub(crate) fn put_one(&self, record: &HistoryRecord) -> Result<()> {
        // A record has no payload here if only a later release knows its kind. Skip it: the
        // coordinators that run that release store it.
        let HistoryRecord { key, version, cluster_ms, payload: Some(payload) } = record else {
            return Ok(());
        };
        if let RecordPayload::Metrics(batch) = payload {
            return self.add_metrics(record, batch);
        }
        let sql = "SELECT seq, version FROM records WHERE key = ?";
        let parse_row = |row: &Row<'_>| Ok((row.get(0)?, row.get(1).unwrap_or(0)));
        let existing: Option<(i64, i64)> = self.query_rows(sql, [key], parse_row)?.pop();
        match existing {
            Some((_, stored_version)) if stored_version > *version => return Ok(()),
            Some((seq, stored_version))
                if stored_version == *version && !self.damaged_rows.contains(seq) =>
            {
                return Ok(());
            }
            // The new record replaces an intact one.
            Some(_) if self.record(key)?.is_some() => self.delete_record(key)?,
            // The new record replaces a damaged one.
            Some((seq, stored_version)) => self.delete_damaged(seq, stored_version, record)?,
            None if self.is_evicted_job_record(record)? => return Ok(()),
            None => {}
        }
        let sql = "INSERT INTO records (key, version, cluster_ms, body) VALUES (?, ?, ?, ?)";
        self.execute(
            sql,
            params![
                key,
                version,
                saturating_i64(*cluster_ms),
                append_checksum(record.encode_to_vec())
            ],
        )?;
        let seq = self.connection.last_insert_rowid();
        self.index_usage_days(usage::days_of(seq, record))?;
        match payload {
            RecordPayload::Job(job) => self.index_job(seq, job),
            RecordPayload::RemovedJobId(job_id) => self.delete_metrics(JobId(*job_id)),
            RecordPayload::Audit(audit) => self.index_audit_record(seq, key, audit),
            RecordPayload::Usage(usage) => self.update_usage_sums(usage, ADD),
            RecordPayload::Goodput(goodput) => self.update_goodput_sums(goodput, ADD),
            RecordPayload::EvictedJob(job) => self.extend_evicted_period(job, *cluster_ms),
            RecordPayload::Metrics(_) | RecordPayload::EvictedMetricsJobId(_) => Ok(()),
        }
    }

    /// Records how far the changes of another coordinator have been copied.
    pub fn set_peer_cursor(&self, member: MemberId, cursor: HistoryCursor) -> Result<()> {
        self.execute(
            "REPLACE INTO cursors VALUES (?, ?, ?)",
            params![member.0, cursor.database_id, cursor.sequence],
        )
    }

    /// Deletes one batch of the records from before the cluster time `cutoff_at_ms`. A job's
    /// metrics are kept as long as the job is in the history or `is_in_state` returns true for it.
    /// Returns whether more expired records may remain.
    pub fn delete_expired(
        &self,
        cutoff_at_ms: u64,
        is_in_state: impl Fn(JobId) -> bool,
    ) -> Result<bool> {
        let cutoff_and_limit =
            params![saturating_i64(cutoff_at_ms), EXPIRED_RECORDS_PER_TRANSACTION_MAX];
        let expired_keys: Vec<String> = self.query_rows(
            "SELECT key FROM records WHERE cluster_ms < ? LIMIT ?",
            cutoff_and_limit,
            |row| Ok(row.get(0)?),
        )?;
        expired_keys.iter().try_for_each(|key| self.delete_record(key))?;
        let sql = "SELECT DISTINCT job FROM recordings INDEXED BY recordings_age
                   WHERE cluster_ms < ? AND job NOT IN (SELECT id FROM jobs)";
        let mut expired_jobs =
            self.query_rows(sql, [saturating_i64(cutoff_at_ms)], |row| Ok(JobId(row.get(0)?)))?;
        // Filter before the limit, or jobs that stay in the state could fill every batch.
        expired_jobs.retain(|job| !is_in_state(*job));
        expired_jobs.truncate(EXPIRED_RECORDS_PER_TRANSACTION_MAX);
        expired_jobs.iter().try_for_each(|job| self.delete_metrics(*job))?;
        self.execute("DELETE FROM gaps WHERE cluster_ms < ?", [saturating_i64(cutoff_at_ms)])?;
        self.execute(
            "DELETE FROM evicted_periods WHERE cluster_ms < ?",
            [saturating_i64(cutoff_at_ms)],
        )?;
        Ok(!expired_keys.is_empty() || !expired_jobs.is_empty())
    }

    fn delete_record(&self, key: &str) -> Result<()> {
        let sql = "DELETE FROM records WHERE key = ? RETURNING body";
        let parse_payload = |row: &Row<'_>| Ok(decode_record(row).unwrap_or_default().payload);
        let deleted_payload = self.query_rows(sql, [key], parse_payload)?.pop().flatten();
        match deleted_payload {
            Some(RecordPayload::Usage(usage)) => self.update_usage_sums(&usage, SUBTRACT),
            Some(RecordPayload::Goodput(goodput)) => self.update_goodput_sums(&goodput, SUBTRACT),
            _ => Ok(()),
        }
    }
}
