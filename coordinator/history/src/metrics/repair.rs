//! Replaces the damaged metric batches of a recording with a copy from another coordinator.

use super::{BEFORE_FIRST_SEQ, MergedBatches};
use crate::database::{ReadTransaction, Result, WriteTransaction};
use crate::records::append_checksum;
use prost::Message;
use rusqlite::{Row, params};
use yard_metrics::limits::SERIES_POINTS_MAX;
use yard_metrics::recording::Recording;
use yard_proto::internal::history_record::Payload;
use yard_proto::internal::{HistoryRecord, MetricBatch};

impl ReadTransaction<'_> {
    /// Identifies the recording to which the row `seq` of the table `records` belongs. The result
    /// is a `MetricBatch` with only its identifying fields set.
    pub(crate) fn recording_identity(&self, seq: i64) -> Result<Option<MetricBatch>> {
        let sql = "SELECT job, task, attempt, rank, is_system
                   FROM records JOIN recordings ON id = recording WHERE seq = ?";
        let parse_row = |row: &Row<'_>| {
            Ok(MetricBatch {
                job_id: row.get(0)?,
                task: row.get(1)?,
                attempt: row.get(2)?,
                first_rank: row.get(3)?,
                is_system: row.get(4)?,
                ..MetricBatch::default()
            })
        };
        Ok(self.query_rows(sql, [seq], parse_row)?.pop())
    }

    /// Merges all intact batches of a recording into one record. Another coordinator passes that
    /// record to `replace_damaged_batches`, to repair the recording.
    pub(crate) fn merge_recording_into_record(
        &self,
        identity: &MetricBatch,
    ) -> Result<Option<HistoryRecord>> {
        let Some((_, recording_id)) = self.find_recording(identity)? else { return Ok(None) };
        let MergedBatches { mut recording, last_batch, .. } =
            self.merge_batches(recording_id, BEFORE_FIRST_SEQ)?;
        let Some((mut record, _)) = last_batch else { return Ok(None) };
        recording.downsample(SERIES_POINTS_MAX);
        if let Some(Payload::Metrics(batch)) = &mut record.payload {
            batch.recording = recording.to_bytes().into();
        }
        Ok(Some(record))
    }
}

impl WriteTransaction<'_> {
    /// Replaces the damaged batches of a recording with `record`, whose payload is the metric batch
    /// `copy`. Does so only if no data would be missing afterwards: the copy and the intact batches
    /// together must reach the recording's latest points.
    pub(crate) fn replace_damaged_batches(
        &self,
        record: &HistoryRecord,
        copy: &MetricBatch,
    ) -> Result<()> {
        let Some((latest_points, recording_id)) = self.find_recording(copy)? else { return Ok(()) };
        let MergedBatches { mut recording, damaged_seqs, .. } =
            self.merge_batches(recording_id, BEFORE_FIRST_SEQ)?;
        recording.merge(Recording::from_bytes(&copy.recording).unwrap_or_default());
        if damaged_seqs.is_empty() || !recording.covers(&latest_points) {
            return Ok(());
        }
        damaged_seqs
            .iter()
            .try_for_each(|seq| self.execute("DELETE FROM records WHERE seq = ?", [seq]))?;
        let body = append_checksum(record.encode_to_vec());
        self.execute(
            "INSERT INTO records (recording, body) VALUES (?, ?)",
            params![recording_id, body],
        )?;
        recording.keep_last_points();
        let encoded_latest_points = append_checksum(recording.to_bytes());
        self.execute(
            "UPDATE recordings SET latest = ? WHERE id = ?",
            params![encoded_latest_points, recording_id],
        )?;
        self.compact(recording_id)
    }
}
