//! Tracks which entries of the Raft log have their audit and usage records in the database. The
//! *checkpoint* here is not a job's: it is the last log entry that the recorder has processed.
//!
//! **Invariant:** each entry up to the checkpoint is recorded, or is in a gap. A gap shrinks only
//! by entries whose records were copied from another coordinator.

use crate::database::{ReadTransaction, Result, WriteTransaction, saturating_i64};
use rusqlite::{Row, params};
use yard_common::id::{Incarnation, LogIndex};
use yard_core::command::Stamp;
use yard_proto::internal::LogRange;

/// Before version 0.11.0, the checkpoint could lag behind the stored records by up to this many log
/// entries.
const LEGACY_CHECKPOINT_LAG: u64 = 256;

/// Raft log entries that were compacted before this coordinator recorded them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The range of entries.
    pub log_range: LogRange,
    /// The time of the last entry of the original gap. It stays the same when the gap shrinks or is
    /// split.
    pub last_entry_at: Stamp,
}

impl ReadTransaction<'_> {
    /// The checkpoint: the last log entry that the recorder has processed. Each incarnation has its
    /// own log, so the checkpoint is 0 after a restore.
    pub fn last_processed_index(&self, incarnation: Incarnation) -> Result<LogIndex> {
        // The `cursors` table normally has a row per coordinator. The reserved `member` id -1 marks
        // the checkpoint's row, whose `database_id` column holds the incarnation.
        let sql = "SELECT seq FROM cursors WHERE member = -1 AND database_id = ?";
        Ok(LogIndex(self.query_value(sql, [incarnation.0])?.unwrap_or(0)))
    }

    /// The gaps in the log of an incarnation, oldest first.
    pub fn gaps(&self, incarnation: Incarnation) -> Result<Vec<Gap>> {
        let sql =
            "SELECT after, through, cluster_ms, wall_ms FROM gaps WHERE incarnation = ? ORDER BY 1";
        let parse_row = |row: &Row<'_>| {
            Ok(Gap {
                log_range: LogRange { after: row.get(0)?, through: row.get(1)? },
                last_entry_at: Stamp { cluster_ms: row.get(2)?, wall_ms: row.get(3)? },
            })
        };
        self.query_rows(sql, [incarnation.0], parse_row)
    }

    /// The ranges of entries whose audit and usage records are all in this database. A peer that
    /// has copied all of this database's changes can remove these ranges from its own gaps.
    pub fn recorded_ranges(&self, incarnation: Incarnation) -> Result<Vec<LogRange>> {
        // Damaged records are not traced to their log entries. So while any audit or usage record
        // is damaged, no range is known to be complete.
        let is_from_log = |key: &String| key.starts_with("audit/") || key.starts_with("usage/");
        // This call does not change the database. It prunes only the in-memory list of damaged
        // rows, and the request is not sent.
        let damaged_keys = self.prune_damaged_and_build_fetch_request()?.keys;
        if damaged_keys.iter().any(is_from_log) {
            return Ok(Vec::new());
        }
        let processed = LogRange { after: 0, through: self.last_processed_index(incarnation)?.0 };
        let gaps: Vec<LogRange> = self.gaps(incarnation)?.iter().map(|gap| gap.log_range).collect();
        Ok(subtract_ranges(processed, &gaps))
    }
}

impl WriteTransaction<'_> {
    /// Sets [`ReadTransaction::last_processed_index`].
    pub fn set_last_processed_index(
        &self,
        incarnation: Incarnation,
        index: LogIndex,
    ) -> Result<()> {
        // A row with the reserved `member` id -2 means that an earlier version wrote the
        // checkpoint. That checkpoint is now replaced, so the row is deleted.
        self.execute("DELETE FROM cursors WHERE member = -2", [])?;
        self.execute("REPLACE INTO cursors VALUES (-1, ?, ?)", params![incarnation.0, index.0])
    }

    /// Stores a gap, unless it only results from an upgrade. Call this before the checkpoint passes
    /// the gap.
    pub fn add_gap(&self, incarnation: Incarnation, gap: Gap) -> Result<()> {
        let LogRange { after, through } = gap.log_range;
        // After an upgrade, recorded entries can look like a gap. The row with `member` id -2 means
        // that this version has not written a checkpoint yet. While that row exists, ignore two
        // kinds of gap. One starts at 0, and results from a version that had no checkpoint. The
        // other spans at most `LEGACY_CHECKPOINT_LAG` entries, and results from a version whose
        // checkpoint lagged behind its records.
        let has_legacy_checkpoint =
            self.query_value::<bool>("SELECT 1 FROM cursors WHERE member = -2", [])?.is_some();
        if has_legacy_checkpoint && (after == 0 || through - after <= LEGACY_CHECKPOINT_LAG) {
            return Ok(());
        }
        self.insert_gap(incarnation, gap)
    }

    /// Removes the `recorded` ranges from the gaps, after their records were copied from a peer.
    pub fn fill_gaps(&self, incarnation: Incarnation, recorded: &[LogRange]) -> Result<()> {
        let gaps = self.gaps(incarnation)?;
        self.execute("DELETE FROM gaps WHERE incarnation = ?", [incarnation.0])?;
        for gap in gaps {
            for log_range in subtract_ranges(gap.log_range, recorded) {
                self.insert_gap(incarnation, Gap { log_range, ..gap })?;
            }
        }
        Ok(())
    }

    fn insert_gap(
        &self,
        incarnation: Incarnation,
        Gap { log_range, last_entry_at }: Gap,
    ) -> Result<()> {
        let values = [
            incarnation.0.into(),
            log_range.after,
            log_range.through,
            last_entry_at.cluster_ms,
            last_entry_at.wall_ms,
        ];
        self.execute("INSERT INTO gaps VALUES (?, ?, ?, ?, ?)", values.map(saturating_i64))
    }
}

/// The parts of `range` that are not covered by any of `others`.
#[must_use]
pub fn subtract_ranges(range: LogRange, others: &[LogRange]) -> Vec<LogRange> {
    let mut parts = vec![range];
    for other in others {
        let split = |part: LogRange| {
            let part_before = LogRange { through: part.through.min(other.after), ..part };
            let part_after = LogRange { after: part.after.max(other.through), ..part };
            [part_before, part_after]
        };
        parts =
            parts.into_iter().flat_map(split).filter(|part| part.after < part.through).collect();
    }
    parts
}
