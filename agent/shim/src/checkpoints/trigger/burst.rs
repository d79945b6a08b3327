//! A *burst*: the changes of state files since they were last quiet.
//!
//! A burst is usually one save, or a part of one. If the program saves so often that its files are
//! never quiet, a burst has many saves. It then shows their *cycle*: the slots that every save
//! writes, and which of them it writes last.

use crate::checkpoints::files::names;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};

/// A slot belongs to the cycle after this many rewrites in one burst.
const CYCLE_REWRITES_MIN: u32 = 2;
/// Scans see every save if the saves are at least this far apart.
const OBSERVABLE_INTERVAL_NS: i64 = 600_000_000;
/// Files that are written within this time may have their modification times in any order.
const CLOCK_TICK_NS: i64 = 20_000_000;

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct Burst {
    #[n(0)]
    pub(crate) started_at_ms: u64,
    #[n(1)]
    pub(crate) changed_at_ms: u64,
    /// The changed files that still exist.
    #[n(2)]
    pub(crate) files: BTreeSet<String>,
    #[n(3)]
    slots: BTreeMap<String, SlotWrites>,
    /// Whether nothing has changed since the burst was found to be between two of its saves.
    #[n(4)]
    pub(crate) is_between_saves: bool,
    /// Whether `is_between_saves` has ever been set.
    #[n(5)]
    pub(crate) has_had_save: bool,
    /// The files that a scan has found open for writing.
    #[n(6)]
    #[cbor(default)]
    pub(crate) opened_files: BTreeSet<String>,
}

/// The finished writes of one slot.
#[derive(Clone, Debug, Encode, Decode)]
struct SlotWrites {
    #[n(0)]
    newest_name: String,
    #[n(1)]
    first_modified_ns: i64,
    #[n(2)]
    last_modified_ns: i64,
    /// The shortest time between two writes.
    #[n(3)]
    interval_ns: i64,
    #[n(4)]
    rewrite_count: u32,
}

/// The last save of a burst that has several.
pub(crate) struct Cycle {
    /// The slots that every save writes.
    pub(crate) slots: BTreeSet<String>,
    /// The files that the last save has written so far.
    pub(crate) files: BTreeSet<String>,
    pub(crate) is_finished: bool,
}

impl Burst {
    pub(crate) fn starting_at(now_ms: u64) -> Burst {
        Burst { started_at_ms: now_ms, ..Burst::default() }
    }

    pub(crate) fn record_activity(&mut self, now_ms: u64) {
        self.changed_at_ms = now_ms;
        self.is_between_saves = false;
    }

    /// Records that a file was written and closed. Call this in the order of modification.
    pub(crate) fn record_write(&mut self, name: &str, modified_ns: i64) {
        let writes = self.slots.entry(names::slot(name)).or_insert_with(|| SlotWrites {
            newest_name: name.into(),
            first_modified_ns: modified_ns,
            last_modified_ns: modified_ns,
            interval_ns: i64::MAX,
            rewrite_count: 0,
        });
        if modified_ns > writes.last_modified_ns {
            writes.interval_ns = writes.interval_ns.min(modified_ns - writes.last_modified_ns);
            writes.rewrite_count = writes.rewrite_count.saturating_add(1);
            writes.last_modified_ns = modified_ns;
        }
        writes.newest_name = name.into();
    }

    /// Removes a file that has turned out to be a log.
    pub(crate) fn forget(&mut self, name: &str) {
        self.files.remove(name);
        self.slots.remove(&names::slot(name));
    }

    /// `None` unless the burst has several saves.
    pub(crate) fn cycle(&self) -> Option<Cycle> {
        let count_max = self.slots.values().map(|writes| writes.rewrite_count).max()?;
        let is_in_cycle = |(slot, writes): &(&String, &SlotWrites)| {
            writes.rewrite_count * 2 >= count_max && !names::is_best(slot)
        };
        let cycle = || self.slots.iter().filter(is_in_cycle).map(|(_, writes)| writes);
        let newest_ns = cycle().map(|writes| writes.last_modified_ns).max()?;
        let interval_ns = cycle().map(|writes| writes.interval_ns).min()?;
        if count_max < CYCLE_REWRITES_MIN {
            return None;
        }
        let last_save_after_ns = if interval_ns >= OBSERVABLE_INTERVAL_NS {
            // The burst began with a save, so the slot that appeared last ends each save.
            let end_ns = cycle().max_by_key(|writes| writes.first_modified_ns)?.last_modified_ns;
            if end_ns + CLOCK_TICK_NS >= newest_ns { i64::MIN } else { end_ns + CLOCK_TICK_NS }
        } else {
            newest_ns - interval_ns / 2 - 1
        };
        let is_in_last_save = |writes: &&SlotWrites| writes.last_modified_ns > last_save_after_ns;
        let files = self.slots.values().filter(is_in_last_save).map(|writes| &writes.newest_name);
        Some(Cycle {
            slots: self.slots.iter().filter(is_in_cycle).map(|(slot, _)| slot.clone()).collect(),
            files: files.filter(|name| self.files.contains(*name)).cloned().collect(),
            is_finished: cycle().all(|writes| is_in_last_save(&writes)),
        })
    }
}
