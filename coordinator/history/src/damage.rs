//! Finds and repairs damaged records.
//!
//! A query skips a damaged record, and notes its row. A scrub verifies the records that no query
//! reads, and their index entries. The row stays until an intact copy replaces it, because its key
//! says what to fetch from a peer.

use crate::database::{Reader, Result, Writer, clamp, lock};
use crate::limits::{CHANGE_PAGE_BYTES_MAX, DAMAGED_RECORDS_MAX, SCRUB_STEP_BYTES_MAX};
use crate::records::decode;
use crate::{audit, jobs, usage};
use prost::Message;
use rusqlite::{Params, Row, params};
use std::collections::BTreeSet;
use std::sync::Mutex;
use yard_proto::internal::history_record::What;
use yard_proto::internal::{FetchHistoryRequest, HistoryRecord};

/// The sequence numbers of damaged records. After a restart, the scrub finds them again.
#[derive(Default)]
pub(crate) struct DamagedRows(Mutex<BTreeSet<i64>>);

impl DamagedRows {
    pub(crate) fn insert(&self, seq: i64) {
        let mut rows = lock(&self.0);
        if rows.len() < DAMAGED_RECORDS_MAX {
            rows.insert(seq);
        }
    }

    pub(crate) fn contains(&self, seq: i64) -> bool {
        lock(&self.0).contains(&seq)
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.0).len()
    }

    fn all(&self) -> BTreeSet<i64> {
        lock(&self.0).clone()
    }
}

impl Reader<'_> {
    /// Verifies some records after a sequence number. Returns where to continue; None: at the end.
    pub fn scrub(&self, after_seq: i64) -> Result<Option<i64>> {
        let sql =
            "SELECT body, seq, key, octet_length(body) FROM records WHERE seq > ? ORDER BY seq";
        let mut query = self.connection.prepare_cached(sql)?;
        let mut rows = query.query([after_seq])?;
        let mut bytes = 0;
        while let Some(row) = rows.next()? {
            let seq = row.get(1)?;
            if !self.is_sound(row)? {
                self.damaged.insert(seq);
            }
            bytes += row.get::<_, usize>(3)?;
            if bytes >= SCRUB_STEP_BYTES_MAX {
                return Ok(Some(seq));
            }
        }
        Ok(None)
    }

    /// Names the damaged records. Forgets those that were repaired or deleted.
    pub fn damaged_records(&self) -> Result<FetchHistoryRequest> {
        let mut wanted = FetchHistoryRequest::default();
        for seq in self.damaged.all() {
            let sql = "SELECT body, seq, key FROM records WHERE seq = ?";
            let check = |row: &Row<'_>| Ok((self.is_sound(row)?, row.get::<_, String>(2).ok()));
            match self.rows(sql, [seq], check)?.pop() {
                None | Some((true, _)) => _ = lock(&self.damaged.0).remove(&seq),
                Some((false, Some(key))) => wanted.keys.push(key),
                Some((false, None)) => wanted.recordings.extend(self.recording_at(seq)?),
            }
        }
        wanted.recordings.dedup();
        Ok(wanted)
    }

    /// The intact copies of records that a peer has asked for, up to the size of a page.
    pub fn fetch(&self, wanted: &FetchHistoryRequest) -> Result<Vec<HistoryRecord>> {
        let keyed = wanted.keys.iter().map(|key| self.record(key));
        let metrics = wanted.recordings.iter().map(|identity| self.whole_recording(identity));
        let mut records = Vec::new();
        let mut bytes = 0;
        for record in keyed.chain(metrics) {
            let Some(record) = record? else { continue };
            bytes += record.encoded_len();
            records.push(record);
            if bytes >= CHANGE_PAGE_BYTES_MAX {
                break;
            }
        }
        Ok(records)
    }

    /// The damaged rows whose body is intact, so that only their other columns or their index
    /// entries are wrong.
    pub fn misindexed_records(&self) -> Result<Vec<(i64, HistoryRecord)>> {
        let mut found = Vec::new();
        for seq in self.damaged.all() {
            let sql = "SELECT body FROM records WHERE seq = ? AND recording IS NULL";
            let record = self.rows(sql, [seq], |row| Ok(decode(row)))?.pop().flatten();
            let Some(record) = record.filter(|record| !record.key.is_empty()) else { continue };
            // If another row has the key, this body has overwritten that of a different record.
            let sql = "SELECT 1 FROM records WHERE key = ? AND seq != ?";
            if !self.exists(sql, params![record.key, seq])? {
                found.push((seq, record));
            }
        }
        Ok(found)
    }

    /// Whether a row that starts with `body, seq, key` is intact, and agrees with the columns by
    /// which queries find it.
    fn is_sound(&self, row: &Row<'_>) -> Result<bool> {
        let Some(record) = self.intact(row)? else { return Ok(false) };
        let seq: i64 = row.get(1)?;
        let is_indexed = match &record.what {
            Some(What::Metrics(_)) => return Ok(true),
            Some(What::Audit(entry)) => self.exists(
                "SELECT 1 FROM audit WHERE (seq, position, user, object) = (?, ?, ?, ?)",
                params![seq, audit::position(entry.wall_ms, &record.key), entry.user, entry.object],
            )?,
            Some(What::Job(stored)) => {
                let Some(job) = jobs::summary(stored) else { return Ok(true) };
                self.exists(
                    "SELECT 1 FROM jobs
                     WHERE (id, seq, scope, owner, queue, experiment, name, state)
                     = (?, ?, ?, ?, ?, ?, ?, ?)",
                    params![
                        job.id,
                        seq,
                        stored.scope,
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
        Ok(is_indexed && self.exists(sql, [seq, record.version, clamp(record.cluster_ms)])?)
    }

    fn exists(&self, sql: &str, params: impl Params) -> Result<bool> {
        Ok(self.value::<bool>(sql, params)?.is_some())
    }
}

impl Writer<'_> {
    /// Replaces damaged records by the result of a peer's [`Reader::fetch`].
    pub fn repair(&self, copies: &[HistoryRecord]) -> Result<()> {
        copies.iter().try_for_each(|record| match &record.what {
            Some(What::Metrics(batch)) => self.repair_recording(record, batch),
            _ => self.put_one(record),
        })
    }

    /// Stores the [`Reader::misindexed_records`] again.
    pub fn reindex(&self) -> Result<()> {
        self.misindexed_records()?.iter().try_for_each(|(seq, record)| {
            self.delete_damaged(*seq, record.version, record)?;
            self.put_one(record)
        })
    }

    /// Deletes a damaged row of some version, before an intact copy is stored.
    pub(crate) fn delete_damaged(
        &self,
        seq: i64,
        version: i64,
        copy: &HistoryRecord,
    ) -> Result<()> {
        self.run("DELETE FROM records WHERE seq = ?", [seq])?;
        match &copy.what {
            // The daily sums still include the damaged record.
            Some(What::Usage(record)) if version == copy.version => self.sum_usage(record, -1),
            Some(What::Usage(record)) => self.sum_usage(&usage::at_version(record, version), -1),
            _ => Ok(()),
        }
    }
}
