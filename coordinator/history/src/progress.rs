//! Which entries of the Raft log have their audit and usage records in the database.
//!
//! **Invariant:** each entry up to the checkpoint is recorded, or is in a gap. A gap shrinks only
//! by entries whose records were copied from another coordinator.

use crate::database::{Reader, Result, Writer, clamp};
use rusqlite::{Row, params};
use yard_common::id::{Incarnation, LogIndex};
use yard_core::command::Stamp;
use yard_proto::internal::LogRange;

/// How far versions before 0.11.0 let their checkpoint trail the stored records, in entries.
const LEGACY_CHECKPOINT_LAG: u64 = 256;

/// Log entries that were compacted before this coordinator recorded them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The entries.
    pub entries: LogRange,
    /// The time of the last one.
    pub until: Stamp,
}

impl Reader<'_> {
    /// The log entry up to which the recorder has finished. A restore starts a new log.
    pub fn checkpoint(&self, incarnation: Incarnation) -> Result<LogIndex> {
        let sql = "SELECT seq FROM cursors WHERE member = -1 AND database_id = ?";
        Ok(LogIndex(self.value(sql, [incarnation.0])?.unwrap_or(0)))
    }

    /// The gaps in the log of an incarnation, oldest first.
    pub fn gaps(&self, incarnation: Incarnation) -> Result<Vec<Gap>> {
        let sql =
            "SELECT after, through, cluster_ms, wall_ms FROM gaps WHERE incarnation = ? ORDER BY 1";
        let gap = |row: &Row<'_>| {
            Ok(Gap {
                entries: LogRange { after: row.get(0)?, through: row.get(1)? },
                until: Stamp { cluster_ms: row.get(2)?, wall_ms: row.get(3)? },
            })
        };
        self.rows(sql, [incarnation.0], gap)
    }

    /// The entries whose audit and usage records a reader of all changes receives.
    pub fn recorded(&self, incarnation: Incarnation) -> Result<Vec<LogRange>> {
        // A damaged record does not say from which entry it came.
        let is_derived = |key: &String| key.starts_with("audit/") || key.starts_with("usage/");
        if self.damaged_records()?.keys.iter().any(is_derived) {
            return Ok(Vec::new());
        }
        let all = LogRange { after: 0, through: self.checkpoint(incarnation)?.0 };
        let gaps: Vec<LogRange> = self.gaps(incarnation)?.iter().map(|gap| gap.entries).collect();
        Ok(subtract(all, &gaps))
    }
}

impl Writer<'_> {
    /// Sets [`Reader::checkpoint`].
    pub fn set_checkpoint(&self, incarnation: Incarnation, index: LogIndex) -> Result<()> {
        self.run("DELETE FROM cursors WHERE member = -2", [])?;
        self.run("REPLACE INTO cursors VALUES (-1, ?, ?)", params![incarnation.0, index.0])
    }

    /// Stores a gap, before the checkpoint passes it.
    pub fn add_gap(&self, incarnation: Incarnation, gap: Gap) -> Result<()> {
        let LogRange { after, through } = gap.entries;
        // Earlier versions stored records without advancing their checkpoint, or had none.
        let is_legacy =
            self.value::<bool>("SELECT 1 FROM cursors WHERE member = -2", [])?.is_some();
        if is_legacy && (after == 0 || through - after <= LEGACY_CHECKPOINT_LAG) {
            return Ok(());
        }
        self.insert_gap(incarnation, gap)
    }

    /// Removes entries from the gaps, after their records were copied.
    pub fn fill_gaps(&self, incarnation: Incarnation, recorded: &[LogRange]) -> Result<()> {
        let gaps = self.gaps(incarnation)?;
        self.run("DELETE FROM gaps WHERE incarnation = ?", [incarnation.0])?;
        for gap in gaps {
            for entries in subtract(gap.entries, recorded) {
                self.insert_gap(incarnation, Gap { entries, ..gap })?;
            }
        }
        Ok(())
    }

    fn insert_gap(&self, incarnation: Incarnation, Gap { entries, until }: Gap) -> Result<()> {
        let values =
            [incarnation.0.into(), entries.after, entries.through, until.cluster_ms, until.wall_ms];
        self.run("INSERT INTO gaps VALUES (?, ?, ?, ?, ?)", values.map(clamp))
    }
}

/// The parts of a range that are in none of the others.
#[must_use]
pub fn subtract(range: LogRange, others: &[LogRange]) -> Vec<LogRange> {
    let mut parts = vec![range];
    for other in others {
        let split = |part: LogRange| {
            let before = LogRange { through: part.through.min(other.after), ..part };
            [before, LogRange { after: part.after.max(other.through), ..part }]
        };
        parts =
            parts.into_iter().flat_map(split).filter(|part| part.after < part.through).collect();
    }
    parts
}
