//! Finds damaged records, and replaces them with intact copies.
//!
//! A query skips a damaged record, and remembers its row. A background pass, the *scrub*, also
//! verifies the records that no query reads, and their index entries. A damaged row is kept until
//! an intact copy replaces it, because its key identifies the record to fetch from another
//! coordinator.

use crate::database::{ReadTransaction, Result, WriteTransaction, saturating_i64};
use crate::limits::{CHANGE_PAGE_BYTES_MAX, DAMAGED_RECORDS_MAX, SCRUB_STEP_BYTES_MAX};
use crate::records::{SUBTRACT, decode_record};
use crate::{audit, jobs, usage};
use parking_lot::Mutex;
use prost::Message;
use rusqlite::{Params, Row, params};
use std::collections::BTreeSet;
use yard_proto::internal::history_record::Payload;
use yard_proto::internal::{FetchHistoryRequest, HistoryRecord};

/// The sequence numbers of damaged records. They are kept only in memory: after a restart, the
/// scrub finds them again.
#[derive(Default)]
pub(crate) struct DamagedRows(Mutex<BTreeSet<i64>>);

impl DamagedRows {
    /// Remembers a damaged row, unless `DAMAGED_RECORDS_MAX` rows are known already.
    pub(crate) fn insert(&self, seq: i64) {
        let mut rows = self.0.lock();
        if rows.len() < DAMAGED_RECORDS_MAX {
            rows.insert(seq);
        }
    }

    pub(crate) fn contains(&self, seq: i64) -> bool {
        self.0.lock().contains(&seq)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }

    fn to_set(&self) -> BTreeSet<i64> {
        self.0.lock().clone()
    }
}

impl ReadTransaction<'_> {
    /// Verifies the records after `after_seq`, until about `SCRUB_STEP_BYTES_MAX` bytes are read.
    /// Returns the sequence number after which to continue, or `None` at the end.
    pub fn scrub_batch(&self, after_seq: i64) -> Result<Option<i64>> {
        let sql =
            "SELECT body, seq, key, octet_length(body) FROM records WHERE seq > ? ORDER BY seq";
        let mut query = self.connection.prepare_cached(sql)?;
        let mut rows = query.query([after_seq])?;
        let mut scanned_bytes = 0;
        while let Some(row) = rows.next()? {
            let seq = row.get(1)?;
            if !self.verify_row(row)? {
                self.damaged_rows.insert(seq);
            }
            // Column 3 is the size of the body.
            scanned_bytes += row.get::<_, usize>(3)?;
            if scanned_bytes >= SCRUB_STEP_BYTES_MAX {
                return Ok(Some(seq));
            }
        }
        Ok(None)
    }

    /// Stops tracking the damaged rows that have since been replaced or deleted. Returns the
    /// request that fetches the remaining ones from another coordinator.
    pub fn prune_damaged_and_build_fetch_request(&self) -> Result<FetchHistoryRequest> {
        let mut request = FetchHistoryRequest::default();
        for seq in self.damaged_rows.to_set() {
            let sql = "SELECT body, seq, key FROM records WHERE seq = ?";
            let inspect_row =
                |row: &Row<'_>| Ok((self.verify_row(row)?, row.get::<_, String>(2).ok()));
            match self.query_rows(sql, [seq], inspect_row)?.pop() {
                Some((is_intact, key)) if !is_intact => match key {
                    Some(key) => request.keys.push(key),
                    // A batch of metrics has no key, so request its whole recording.
                    None => request.recordings.extend(self.recording_identity(seq)?),
                },
                // The row was deleted, or is intact again.
                None | Some(_) => _ = self.damaged_rows.0.lock().remove(&seq),
            }
        }
        request.recordings.dedup();
        Ok(request)
    }

    /// Returns intact copies of the records that another coordinator requests, up to the size of a
    /// page.
    pub fn read_requested_records(
        &self,
        request: &FetchHistoryRequest,
    ) -> Result<Vec<HistoryRecord>> {
        let keyed_records = request.keys.iter().map(|key| self.record(key));
        let recordings =
            request.recordings.iter().map(|identity| self.merge_recording_into_record(identity));
        let mut records = Vec::new();
        let mut page_bytes = 0;
        for record in keyed_records.chain(recordings) {
            let Some(record) = record? else { continue };
            page_bytes += record.encoded_len();
            records.push(record);
            if page_bytes >= CHANGE_PAGE_BYTES_MAX {
                break;
            }
        }
        Ok(records)
    }

    /// The damaged rows whose body is intact, so that only their other columns or their index
    /// entries are wrong. Returns (sequence number, record) pairs.
    pub fn misindexed_records(&self) -> Result<Vec<(i64, HistoryRecord)>> {
        let mut misindexed_records = Vec::new();
        for seq in self.damaged_rows.to_set() {
            let sql = "SELECT body FROM records WHERE seq = ? AND recording IS NULL";
            let record = self.query_rows(sql, [seq], |row| Ok(decode_record(row)))?.pop().flatten();
            let Some(record) = record.filter(|record| !record.key.is_empty()) else { continue };
            // If another row has this key, the damage has overwritten this row with that row's
            // body. The original record is lost, so indexing it again would not help.
            let sql = "SELECT 1 FROM records WHERE key = ? AND seq != ?";
            if !self.exists(sql, params![record.key, seq])? {
                misindexed_records.push((seq, record));
            }
        }
        Ok(misindexed_records)
    }

    /// Whether the record in a row is intact, and matches the columns by which queries find it. The
    /// row starts with the columns `body, seq, key`.
    ///
    /// Decoding a damaged record also marks its row as damaged. If only the other columns are
    /// wrong, the caller has to mark the row.
    fn verify_row(&self, row: &Row<'_>) -> Result<bool> {
        let Some(record) = self.decode_or_mark_damaged(row)? else { return Ok(false) };
        let seq: i64 = row.get(1)?;
        let is_indexed = match &record.payload {
            Some(Payload::Metrics(_)) => return Ok(true),
            Some(Payload::Audit(audit_record)) => self.exists(
                "SELECT 1 FROM audit WHERE (seq, position, user, object) = (?, ?, ?, ?)",
                params![
                    seq,
                    audit::page_key(audit_record.wall_ms, &record.key),
                    audit_record.user,
                    audit_record.object
                ],
            )?,
            Some(Payload::Job(job_record)) => {
                let Some(job) = jobs::job_summary(job_record) else { return Ok(true) };
                self.exists(
                    "SELECT 1 FROM jobs
                     WHERE (id, seq, scope, owner, queue, experiment, name, state)
                     = (?, ?, ?, ?, ?, ?, ?, ?)",
                    params![
                        job.id,
                        seq,
                        job_record.scope,
                        job.owner,
                        job.queue,
                        job.experiment,
                        job.name,
                        job.state
                    ],
                )?
            }
            _ => true,
        };
        let sql = "SELECT 1 FROM records WHERE (seq, version, cluster_ms) = (?, ?, ?)";
        Ok(is_indexed
            && self.exists(sql, [seq, record.version, saturating_i64(record.cluster_ms)])?)
    }

    fn exists(&self, sql: &str, params: impl Params) -> Result<bool> {
        Ok(self.query_value::<bool>(sql, params)?.is_some())
    }
}

impl WriteTransaction<'_> {
    /// Replaces damaged records with the copies from another coordinator's
    /// [`ReadTransaction::read_requested_records`].
    pub fn replace_damaged(&self, copies: &[HistoryRecord]) -> Result<()> {
        copies.iter().try_for_each(|record| match &record.payload {
            Some(Payload::Metrics(batch)) => self.replace_damaged_batches(record, batch),
            _ => self.put_one(record),
        })
    }

    /// Stores the [`ReadTransaction::misindexed_records`] again, which rebuilds their columns and
    /// index entries.
    pub fn reindex(&self) -> Result<()> {
        self.misindexed_records()?.iter().try_for_each(|(seq, record)| {
            self.delete_damaged(*seq, record.version, record)?;
            self.put_one(record)
        })
    }

    /// Deletes a damaged row, which held `damaged_version` of a record. `copy` is the intact copy
    /// that will replace it.
    pub(crate) fn delete_damaged(
        &self,
        seq: i64,
        damaged_version: i64,
        copy: &HistoryRecord,
    ) -> Result<()> {
        self.execute("DELETE FROM records WHERE seq = ?", [seq])?;
        // The daily sums still include the damaged record. Its own amounts cannot be trusted, so
        // use the intact copy to compute what must be subtracted from the sums.
        match &copy.payload {
            Some(Payload::Usage(record)) if damaged_version == copy.version => {
                self.update_usage_sums(record, SUBTRACT)
            }
            Some(Payload::Usage(record)) => {
                self.update_usage_sums(&usage::record_at_version(record, damaged_version), SUBTRACT)
            }
            Some(Payload::Goodput(record)) => self.update_goodput_sums(record, SUBTRACT),
            _ => Ok(()),
        }
    }
}
