//! Stores records, lists the changes, and deletes what has expired.
//!
//! **Invariant:** a record that adds nothing gets no sequence number, so coordinators that copy
//! each other's changes come to rest.

use crate::database::{Reader, Result, Writer, clamp};
use crate::limits::{CHANGE_PAGE_BYTES_MAX, EXPIRED_RECORDS_MAX};
use prost::Message;
use rusqlite::{Params, Row, params};
use yard_common::id::{JobId, MemberId};
use yard_proto::internal::history_record::What;
use yard_proto::internal::{HistoryCursor, HistoryPage, HistoryRecord};

/// Appends a checksum, which SQLite does not have.
pub(crate) fn seal(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// The verified bytes in the first column.
pub(crate) fn unseal<'a>(row: &'a Row<'_>) -> Option<&'a [u8]> {
    let (bytes, sum) = row.get_ref(0).ok()?.as_blob().ok()?.split_last_chunk()?;
    (crc32fast::hash(bytes).to_le_bytes() == *sum).then_some(bytes)
}

/// The record in the first column. None: its checksum is wrong.
pub(crate) fn decode(row: &Row<'_>) -> Option<HistoryRecord> {
    HistoryRecord::decode(unseal(row)?).ok()
}

impl Reader<'_> {
    /// The record in a row that starts with `body, seq, key`. None: it is damaged, and is now noted
    /// for repair.
    pub(crate) fn intact(&self, row: &Row<'_>) -> Result<Option<HistoryRecord>> {
        let key = row.get_ref(2)?.as_str().unwrap_or_default();
        let record = decode(row).filter(|record| record.key == key);
        if record.is_none() {
            self.damaged.insert(row.get(1)?);
        }
        Ok(record)
    }

    /// The first intact records of a query for `body, seq, key`. A `LIMIT` would count damaged
    /// rows, and the shorter page would seem to be the last.
    pub(crate) fn records(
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
            records.extend(self.intact(row)?);
        }
        Ok(records)
    }

    /// The record with this key, if it is intact.
    pub(crate) fn record(&self, key: &str) -> Result<Option<HistoryRecord>> {
        Ok(self.records("SELECT body, seq, key FROM records WHERE key = ?", [key], 1)?.pop())
    }

    /// The position after the last change.
    pub fn head(&self) -> Result<HistoryCursor> {
        let sequence = self.value("SELECT seq FROM sqlite_sequence", [])?.unwrap_or(0);
        Ok(HistoryCursor { sequence, ..self.cursor(MemberId(0))? })
    }

    /// How far the changes of another coordinator were copied.
    pub fn cursor(&self, member: MemberId) -> Result<HistoryCursor> {
        let convert =
            |row: &Row<'_>| Ok(HistoryCursor { database_id: row.get(0)?, sequence: row.get(1)? });
        let sql = "SELECT database_id, seq FROM cursors WHERE member = ?";
        Ok(self.rows(sql, [member.0], convert)?.pop().unwrap_or_default())
    }

    /// A cursor's position in this database.
    pub(crate) fn resolve(&self, cursor: HistoryCursor) -> Result<HistoryCursor> {
        let head = self.head()?;
        let is_valid = cursor.database_id == head.database_id && cursor.sequence <= head.sequence;
        Ok(if is_valid { cursor } else { HistoryCursor { sequence: 0, ..head } })
    }

    /// The records that were added or changed after a cursor.
    pub fn changes(&self, after: HistoryCursor) -> Result<HistoryPage> {
        let mut next = self.resolve(after)?;
        let mut page = HistoryPage::default();
        let mut bytes = 0;
        let mut query = self.connection.prepare_cached(
            "SELECT body, seq, key, octet_length(body) FROM records WHERE seq > ? ORDER BY seq",
        )?;
        let mut rows = query.query([next.sequence])?;
        while !page.has_more
            && let Some(row) = rows.next()?
        {
            match self.intact(row)? {
                Some(record) => page.records.push(record),
                None => page.damaged += 1,
            }
            (next.sequence, bytes) = (row.get(1)?, bytes + row.get::<_, usize>(3)?);
            page.has_more = bytes >= CHANGE_PAGE_BYTES_MAX;
        }
        Ok(HistoryPage { next: Some(next), ..page })
    }

    /// The version of the record with this key.
    pub fn version(&self, key: &str) -> Result<Option<i64>> {
        self.value("SELECT version FROM records WHERE key = ?", [key])
    }
}

impl Writer<'_> {
    /// Stores the records that are new.
    pub fn put(&self, records: &[HistoryRecord]) -> Result<()> {
        records.iter().try_for_each(|record| self.put_one(record))
    }

    pub(crate) fn put_one(&self, record: &HistoryRecord) -> Result<()> {
        // A kind of a later version stays on the coordinators that know it.
        let HistoryRecord { key, version, cluster_ms, what: Some(what) } = record else {
            return Ok(());
        };
        if let What::Metrics(batch) = what {
            return self.add_metrics(record, batch);
        }
        let sql = "SELECT seq, version FROM records WHERE key = ?";
        let stored = self.rows(sql, [key], |row| Ok((row.get(0)?, row.get(1).unwrap_or(0))))?.pop();
        match stored {
            Some((_, stored)) if stored > *version => return Ok(()),
            Some((seq, stored)) if stored == *version && !self.damaged.contains(seq) => {
                return Ok(());
            }
            Some(_) if self.record(key)?.is_some() => self.delete(key)?,
            Some((seq, stored)) => self.delete_damaged(seq, stored, record)?,
            None if self.is_evicted_job(record)? => return Ok(()),
            None => {}
        }
        let sql = "INSERT INTO records (key, version, cluster_ms, body) VALUES (?, ?, ?, ?)";
        self.run(sql, params![key, version, clamp(*cluster_ms), seal(record.encode_to_vec())])?;
        let seq = self.connection.last_insert_rowid();
        match what {
            What::Job(job) => self.index_job(seq, job),
            What::RemovedJobId(job) => self.delete_metrics(JobId(*job)),
            What::Audit(audit) => self.index_audit(seq, key, audit),
            What::Usage(usage) => self.sum_usage(usage, 1),
            What::EvictedJob(job) => self.index_evicted_job(job, *cluster_ms),
            What::Metrics(_) | What::EvictedMetricsJobId(_) => Ok(()),
        }
    }

    /// Notes how far the changes of another coordinator were copied.
    pub fn set_cursor(&self, member: MemberId, cursor: HistoryCursor) -> Result<()> {
        self.run(
            "REPLACE INTO cursors VALUES (?, ?, ?)",
            params![member.0, cursor.database_id, cursor.sequence],
        )
    }

    /// Deletes some of the records from before a cluster time. Metrics stay as long as their job is
    /// in the history, or `is_current`. Returns whether more may have expired.
    pub fn expire(&self, before_ms: u64, is_current: impl Fn(JobId) -> bool) -> Result<bool> {
        let limits = params![clamp(before_ms), EXPIRED_RECORDS_MAX];
        let keys: Vec<String> =
            self.rows("SELECT key FROM records WHERE cluster_ms < ? LIMIT ?", limits, |row| {
                Ok(row.get(0)?)
            })?;
        keys.iter().try_for_each(|key| self.delete(key))?;
        let sql = "SELECT DISTINCT job FROM recordings INDEXED BY recordings_age
                   WHERE cluster_ms < ? AND job NOT IN (SELECT id FROM jobs) LIMIT ?";
        let mut jobs = self.rows(sql, limits, |row| Ok(JobId(row.get(0)?)))?;
        jobs.retain(|job| !is_current(*job));
        jobs.iter().try_for_each(|job| self.delete_metrics(*job))?;
        self.run("DELETE FROM gaps WHERE cluster_ms < ?", [clamp(before_ms)])?;
        self.run("DELETE FROM evicted_periods WHERE cluster_ms < ?", [clamp(before_ms)])?;
        Ok(!keys.is_empty() || !jobs.is_empty())
    }

    fn delete(&self, key: &str) -> Result<()> {
        let sql = "DELETE FROM records WHERE key = ? RETURNING body";
        match self.rows(sql, [key], |row| Ok(decode(row).unwrap_or_default().what))?.pop() {
            Some(Some(What::Usage(usage))) => self.sum_usage(&usage, -1),
            _ => Ok(()),
        }
    }
}
