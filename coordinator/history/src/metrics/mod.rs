//! Stores metrics. A recording (the metrics of one attempt on one node) arrives in batches. Each
//! batch is appended as a separate record, so that its cost does not depend on the length of its
//! series. The batches since the last compaction are the recording's *tail*; once the tail is
//! large, all batches are compacted into one.

mod read;
mod repair;

pub use read::TaskKey;

use crate::database::{Reader, Result, Writer, clamp};
use crate::jobs;
use crate::records::{seal, unseal};
use prost::Message;
use rusqlite::{Row, ToSql, params};
use yard_common::id::JobId;
use yard_metrics::limits::{SERIES_POINTS_MAX, SERIES_POINTS_MIN};
use yard_metrics::recording::Recording;
use yard_proto::internal::history_record::What;
use yard_proto::internal::{HistoryRecord, MetricBatch};

/// The maximum points per series at each downsampling level. When a quota is exceeded, the level of
/// the oldest recordings is raised.
const LEVEL_POINTS: [usize; 3] = [SERIES_POINTS_MAX, 256, SERIES_POINTS_MIN];
/// A tail of this many batches is compacted if it is at least a quarter of the recording's size.
const TAIL_BATCHES: u64 = 64;
/// A tail of this size is always compacted.
const TAIL_BYTES: u64 = 1 << 20;
/// The bytes charged to a quota for the rows and index entries of a recording.
const OVERHEAD_BYTES: usize = 256;
/// How many recordings one batch may downsample for a quota. Later batches continue the work.
const SHRINKS_PER_BATCH: usize = 8;

/// The result of merging batches of a recording.
#[derive(Default)]
struct Merged {
    recording: Recording,
    /// The record of the last intact batch, and its sequence number.
    last: Option<(HistoryRecord, i64)>,
    /// The sequence numbers of the merged batches.
    intact: Vec<i64>,
    /// The sequence numbers of the damaged batches, which were skipped.
    damaged: Vec<i64>,
}

impl Reader<'_> {
    fn merge_batches(&self, recording_id: i64, after_seq: i64) -> Result<Merged> {
        let mut merged = Merged::default();
        let sql = "SELECT body, seq, key FROM records WHERE recording = ? AND seq > ? ORDER BY seq";
        self.rows(sql, [recording_id, after_seq], |row| {
            let seq = row.get(1)?;
            let record = self.intact(row)?.unwrap_or_default();
            if let Some(What::Metrics(batch)) = &record.what {
                merged.recording.merge(Recording::from_bytes(&batch.recording).unwrap_or_default());
                merged.last = Some((record, seq));
                merged.intact.push(seq);
            } else {
                merged.damaged.push(seq);
            }
            Ok(())
        })?;
        Ok(merged)
    }

    /// The last point of each series of a recording, from a row that starts with the columns
    /// `latest, id`. If `latest` is damaged, recomputes the points from the batches.
    fn latest_in(&self, row: &Row<'_>) -> Result<Recording> {
        if let Some(latest) = unseal(row).and_then(Recording::from_bytes) {
            return Ok(latest);
        }
        let mut latest = self.merge_batches(row.get(1)?, 0)?.recording;
        latest.keep_last();
        Ok(latest)
    }

    /// The last points and the id of the recording to which a batch belongs.
    fn recording_of(&self, batch: &MetricBatch) -> Result<Option<(Recording, i64)>> {
        let sql = "SELECT latest, id FROM recordings
                   WHERE (job, task, attempt, rank, is_system) = (?, ?, ?, ?, ?)";
        let key = params![batch.job_id, batch.task, batch.attempt, batch.rank, batch.is_system];
        Ok(self.rows(sql, key, |row| Ok((self.latest_in(row)?, row.get(1)?)))?.pop())
    }
}

impl Writer<'_> {
    pub(crate) fn add_metrics(&self, record: &HistoryRecord, batch: &MetricBatch) -> Result<()> {
        // Ignore an undecodable batch: a node that lost power may have left an incomplete file.
        let Some(incoming) = Recording::from_bytes(&batch.recording) else { return Ok(()) };
        let key = params![batch.job_id, batch.task, batch.attempt, batch.rank, batch.is_system];
        let (mut latest, recording_id) = match self.recording_of(batch)? {
            Some((latest, _)) if latest.covers(&incoming) => return Ok(()),
            Some(existing) => existing,
            None if self.are_evicted_metrics(JobId(batch.job_id), record.cluster_ms)? => {
                return Ok(());
            }
            None if !self.admit(batch)? => return Ok(()),
            None => {
                let sql = "INSERT INTO recordings
                           (job, task, attempt, rank, is_system, owner, cluster_ms)
                           VALUES (?, ?, ?, ?, ?, ?, ?)";
                self.run(sql, &*[key, params![batch.owner, clamp(record.cluster_ms)]].concat())?;
                (Recording::default(), self.connection.last_insert_rowid())
            }
        };
        latest.merge(incoming);
        latest.keep_last();
        let body = seal(record.encode_to_vec());
        self.run(
            "INSERT INTO records (recording, body) VALUES (?, ?)",
            params![recording_id, body],
        )?;
        let sql = "UPDATE recordings SET latest = ?2, tail_batches = tail_batches + 1,
                   tail_bytes = tail_bytes + ?3,
                   bytes = bytes + ?3 + length(?2) - coalesce(length(latest), -?4) WHERE id = ?1
                   RETURNING tail_bytes >= ?5 OR tail_batches >= ?6 AND 4 * tail_bytes >= bytes";
        let values = params![
            recording_id,
            seal(latest.to_bytes()),
            body.len(),
            OVERHEAD_BYTES,
            TAIL_BYTES,
            TAIL_BATCHES
        ];
        let is_compaction_due = self.value(sql, values)? == Some(true);
        if is_compaction_due {
            self.compact(recording_id)?;
        }
        self.apply_quotas(batch).map(drop)
    }

    pub(crate) fn delete_metrics(&self, job: JobId) -> Result<()> {
        self.run("DELETE FROM recordings WHERE job = ?", [job.0])?;
        self.run("DELETE FROM quotas WHERE holder = ?", [job.0])
    }

    /// Makes space for a new recording of the batch's job, and returns whether it may be stored. If
    /// the quota does not allow it, records that the job's metrics were dropped.
    fn admit(&self, batch: &MetricBatch) -> Result<bool> {
        if self.version(&jobs::key(JobId(batch.job_id)))? == Some(jobs::REMOVED) {
            return Ok(false);
        }
        self.run(
            "INSERT OR IGNORE INTO quotas (holder) VALUES (?), (?)",
            params![batch.job_id, batch.owner],
        )?;
        let fits = self.apply_quotas(batch)?;
        if !fits {
            self.run("UPDATE quotas SET has_dropped = 1 WHERE holder = ?", [batch.job_id])?;
        }
        Ok(fits)
    }

    /// Downsamples old recordings while a quota is exceeded. Returns false if a quota is still
    /// exceeded and no recording can be downsampled further.
    fn apply_quotas(&self, batch: &MetricBatch) -> Result<bool> {
        let quotas: [(&str, &dyn ToSql, u64); 2] = [
            ("job", &batch.job_id, self.quotas.job_bytes),
            ("owner", &batch.owner, self.quotas.user_bytes),
        ];
        for (column, job_or_owner, bytes_max) in quotas {
            for _ in 0..SHRINKS_PER_BATCH {
                let used_bytes =
                    self.value("SELECT bytes FROM quotas WHERE holder = ?", [job_or_owner])?;
                if used_bytes <= Some(clamp(bytes_max)) {
                    break;
                }
                let sql = format!(
                    "UPDATE recordings SET level = level + 1 WHERE id = (SELECT id FROM recordings
                     WHERE {column} = ? AND level < ? ORDER BY level, id LIMIT 1) RETURNING id"
                );
                match self.value(&sql, params![job_or_owner, LEVEL_POINTS.len() - 1])? {
                    Some(recording_id) => self.compact(recording_id)?,
                    None => return Ok(false),
                }
            }
        }
        Ok(true)
    }

    /// Merges a recording's batches into one, downsampled to its level. The result takes the
    /// sequence number of the last batch, so that a peer that lacks any of the batches receives it.
    /// Damaged batches are kept until they are repaired.
    fn compact(&self, recording_id: i64) -> Result<()> {
        let Merged { mut recording, last: last_batch, intact: intact_seqs, .. } =
            self.merge_batches(recording_id, 0)?;
        let Some((mut record, seq)) = last_batch else { return Ok(()) };
        let level =
            self.value("SELECT level FROM recordings WHERE id = ?", [recording_id])?.unwrap_or(0);
        recording.downsample(LEVEL_POINTS[usize::min(level, LEVEL_POINTS.len() - 1)]);
        if let Some(What::Metrics(batch)) = &mut record.what {
            batch.recording = recording.to_bytes().into();
        }
        let body = seal(record.encode_to_vec());
        intact_seqs
            .iter()
            .try_for_each(|seq| self.run("DELETE FROM records WHERE seq = ?", [seq]))?;
        self.run(
            "INSERT INTO records (seq, recording, body) VALUES (?, ?, ?)",
            params![seq, recording_id, body],
        )?;
        let sql =
            "UPDATE recordings SET bytes = length(latest) + ?, tail_batches = 0, tail_bytes = 0
                   WHERE id = ?";
        self.run(sql, params![body.len() + OVERHEAD_BYTES, recording_id])
    }
}
