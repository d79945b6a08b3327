//! Stores metrics. A recording (the metrics of one attempt on one node) arrives in batches. Each
//! batch is appended as a separate record, so that the cost of storing it does not grow with the
//! recording. The batches since the last compaction are the recording's *tail*; once the tail is
//! large, all batches are compacted into one.

mod read;
mod repair;

pub use read::TaskKey;

use crate::database::{ReadTransaction, Result, WriteTransaction, saturating_i64};
use crate::jobs;
use crate::records::{append_checksum, verified_blob};
use prost::Message;
use rusqlite::{Row, ToSql, params};
use yard_common::id::JobId;
use yard_metrics::limits::{SERIES_POINTS_MAX, SERIES_POINTS_MIN};
use yard_metrics::recording::Recording;
use yard_proto::internal::history_record::Payload;
use yard_proto::internal::{HistoryRecord, MetricBatch};

/// The maximum points per series at each downsampling level. A recording starts at level 0. When a
/// quota is exceeded, the oldest recordings move to the next level.
const POINTS_MAX_BY_LEVEL: [usize; 3] = [SERIES_POINTS_MAX, 256, SERIES_POINTS_MIN];
/// A tail of this many batches is compacted if it is at least a quarter of the recording's size.
const COMPACTION_TRIGGER_TAIL_BATCHES: u64 = 64;
/// A tail of this size is always compacted.
const COMPACTION_TRIGGER_TAIL_BYTES: u64 = 1 << 20;
/// The bytes charged to a quota for the rows and index entries of a recording.
const RECORDING_OVERHEAD_BYTES: usize = 256;
/// The most recordings that are downsampled per quota when one batch arrives. If the quota is still
/// exceeded, the next batch triggers more downsampling.
const DOWNSAMPLES_PER_BATCH_MAX: usize = 8;
/// A sequence number below those of all batches.
const BEFORE_FIRST_SEQ: i64 = 0;

/// The result of merging batches of a recording.
#[derive(Default)]
struct MergedBatches {
    recording: Recording,
    /// The record of the last intact batch, and its sequence number.
    last_batch: Option<(HistoryRecord, i64)>,
    /// The sequence numbers of the merged batches.
    intact_seqs: Vec<i64>,
    /// The sequence numbers of the damaged batches, which were skipped.
    damaged_seqs: Vec<i64>,
}

impl ReadTransaction<'_> {
    /// Merges the batches of a recording whose sequence numbers are above `after_seq`.
    fn merge_batches(&self, recording_id: i64, after_seq: i64) -> Result<MergedBatches> {
        let mut merged = MergedBatches::default();
        let sql = "SELECT body, seq, key FROM records WHERE recording = ? AND seq > ? ORDER BY seq";
        self.query_rows(sql, [recording_id, after_seq], |row| {
            let seq = row.get(1)?;
            let record = self.decode_or_mark_damaged(row)?.unwrap_or_default();
            if let Some(Payload::Metrics(batch)) = &record.payload {
                merged.recording.merge(Recording::from_bytes(&batch.recording).unwrap_or_default());
                merged.last_batch = Some((record, seq));
                merged.intact_seqs.push(seq);
            } else {
                merged.damaged_seqs.push(seq);
            }
            Ok(())
        })?;
        Ok(merged)
    }

    /// The latest point of each series of a recording. `row` must start with the columns `latest`
    /// and `id` of the table `recordings`. If `latest` is damaged, recomputes the points from the
    /// batches.
    pub(crate) fn recording_summary(&self, row: &Row<'_>) -> Result<Recording> {
        if let Some(latest_points) = verified_blob(row).and_then(Recording::from_bytes) {
            return Ok(latest_points);
        }
        let mut latest_points = self.merge_batches(row.get(1)?, BEFORE_FIRST_SEQ)?.recording;
        latest_points.keep_last_points();
        Ok(latest_points)
    }

    /// Finds the recording to which a batch belongs, and returns its latest points and its id.
    fn find_recording(&self, batch: &MetricBatch) -> Result<Option<(Recording, i64)>> {
        let sql = "SELECT latest, id FROM recordings
                   WHERE (job, task, attempt, rank, is_system) = (?, ?, ?, ?, ?)";
        let key =
            params![batch.job_id, batch.task, batch.attempt, batch.first_rank, batch.is_system];
        Ok(self.query_rows(sql, key, |row| Ok((self.recording_summary(row)?, row.get(1)?)))?.pop())
    }
}

impl WriteTransaction<'_> {
    pub(crate) fn add_metrics(&self, record: &HistoryRecord, batch: &MetricBatch) -> Result<()> {
        // Ignore an undecodable batch: a node that lost power may have left an incomplete file.
        let Some(incoming_recording) = Recording::from_bytes(&batch.recording) else {
            return Ok(());
        };
        let recording_key =
            params![batch.job_id, batch.task, batch.attempt, batch.first_rank, batch.is_system];
        let (mut latest_points, recording_id) = match self.find_recording(batch)? {
            // The recording already includes this batch.
            Some((latest_points, _)) if latest_points.covers(&incoming_recording) => return Ok(()),
            Some(existing_recording) => existing_recording,
            None if self.were_metrics_evicted(JobId(batch.job_id), record.cluster_ms)? => {
                return Ok(());
            }
            None if !self.admit_recording(batch)? => return Ok(()),
            None => {
                let sql = "INSERT INTO recordings
                           (job, task, attempt, rank, is_system, owner, cluster_ms)
                           VALUES (?, ?, ?, ?, ?, ?, ?)";
                self.execute(
                    sql,
                    &*[recording_key, params![batch.owner, saturating_i64(record.cluster_ms)]]
                        .concat(),
                )?;
                (Recording::default(), self.connection.last_insert_rowid())
            }
        };
        latest_points.merge(incoming_recording);
        latest_points.keep_last_points();
        let body = append_checksum(record.encode_to_vec());
        self.execute(
            "INSERT INTO records (recording, body) VALUES (?, ?)",
            params![recording_id, body],
        )?;
        // Updates the recording's sizes, and returns whether its tail is due for compaction.
        // `bytes` grows by the batch (`?3`) and the new `latest` (`?2`), and shrinks by the old
        // `latest`. A new recording has no old `latest`, and grows by its overhead (`?4`) instead.
        let sql = "UPDATE recordings SET latest = ?2, tail_batches = tail_batches + 1,
                   tail_bytes = tail_bytes + ?3,
                   bytes = bytes + ?3 + length(?2) - coalesce(length(latest), -?4) WHERE id = ?1
                   RETURNING tail_bytes >= ?5 OR tail_batches >= ?6 AND 4 * tail_bytes >= bytes";
        let values = params![
            recording_id,
            append_checksum(latest_points.to_bytes()),
            body.len(),
            RECORDING_OVERHEAD_BYTES,
            COMPACTION_TRIGGER_TAIL_BYTES,
            COMPACTION_TRIGGER_TAIL_BATCHES
        ];
        let is_compaction_due = self.query_value(sql, values)? == Some(true);
        if is_compaction_due {
            self.compact(recording_id)?;
        }
        self.enforce_quotas(batch).map(drop)
    }

    pub(crate) fn delete_metrics(&self, job: JobId) -> Result<()> {
        self.execute("DELETE FROM recordings WHERE job = ?", [job.0])?;
        // The table `quotas` has one row for each job and each owner. Its column `holder` is the
        // job's id or the owner's name.
        self.execute("DELETE FROM quotas WHERE holder = ?", [job.0])
    }

    /// Makes space for a new recording of the batch's job. Returns false if the recording must not
    /// be stored: the job was removed, or a quota is exceeded with nothing left to downsample. In
    /// the second case, also records that metrics of the job were dropped.
    fn admit_recording(&self, batch: &MetricBatch) -> Result<bool> {
        if self.record_version(&jobs::record_key(JobId(batch.job_id)))?
            == Some(jobs::REMOVAL_VERSION)
        {
            return Ok(false);
        }
        self.execute(
            "INSERT OR IGNORE INTO quotas (holder) VALUES (?), (?)",
            params![batch.job_id, batch.owner],
        )?;
        let is_admitted = self.enforce_quotas(batch)?;
        if !is_admitted {
            self.execute("UPDATE quotas SET has_dropped = 1 WHERE holder = ?", [batch.job_id])?;
        }
        Ok(is_admitted)
    }

    /// Downsamples old recordings while a quota is exceeded. Returns false if a quota is still
    /// exceeded and no recording can be downsampled further.
    fn enforce_quotas(&self, batch: &MetricBatch) -> Result<bool> {
        let quotas: [(&str, &dyn ToSql, u64); 2] = [
            ("job", &batch.job_id, self.quotas.job_bytes),
            ("owner", &batch.owner, self.quotas.user_bytes),
        ];
        for (column, job_or_owner, bytes_max) in quotas {
            for _ in 0..DOWNSAMPLES_PER_BATCH_MAX {
                let used_bytes =
                    self.query_value("SELECT bytes FROM quotas WHERE holder = ?", [job_or_owner])?;
                if used_bytes <= Some(saturating_i64(bytes_max)) {
                    break;
                }
                let sql = format!(
                    "UPDATE recordings SET level = level + 1 WHERE id = (SELECT id FROM recordings
                     WHERE {column} = ? AND level < ? ORDER BY level, id LIMIT 1) RETURNING id"
                );
                match self
                    .query_value(&sql, params![job_or_owner, POINTS_MAX_BY_LEVEL.len() - 1])?
                {
                    Some(recording_id) => self.compact(recording_id)?,
                    None => return Ok(false),
                }
            }
        }
        Ok(true)
    }

    /// Merges a recording's batches into one, downsampled to the recording's level. The result
    /// takes the sequence number of the last intact batch, so that it is sent to any coordinator
    /// that lacks one of the merged batches. Damaged batches are kept until they are replaced.
    fn compact(&self, recording_id: i64) -> Result<()> {
        let MergedBatches { mut recording, last_batch, intact_seqs, .. } =
            self.merge_batches(recording_id, BEFORE_FIRST_SEQ)?;
        let Some((mut record, seq)) = last_batch else { return Ok(()) };
        let level = self
            .query_value("SELECT level FROM recordings WHERE id = ?", [recording_id])?
            .unwrap_or(0);
        recording.downsample(POINTS_MAX_BY_LEVEL[usize::min(level, POINTS_MAX_BY_LEVEL.len() - 1)]);
        if let Some(Payload::Metrics(batch)) = &mut record.payload {
            batch.recording = recording.to_bytes().into();
        }
        let body = append_checksum(record.encode_to_vec());
        intact_seqs
            .iter()
            .try_for_each(|seq| self.execute("DELETE FROM records WHERE seq = ?", [seq]))?;
        self.execute(
            "INSERT INTO records (seq, recording, body) VALUES (?, ?, ?)",
            params![seq, recording_id, body],
        )?;
        let sql =
            "UPDATE recordings SET bytes = length(latest) + ?, tail_batches = 0, tail_bytes = 0
                   WHERE id = ?";
        self.execute(sql, params![body.len() + RECORDING_OVERHEAD_BYTES, recording_id])
    }
}
