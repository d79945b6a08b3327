//! The in-memory index and cache of the log. Entries that are still queued for the disk are already
//! visible to readers.
//!
//! "Index" has two meanings here: [`Index`] is the lookup table, and a [`LogIndex`] is an entry's
//! number in the Raft log. An entry's [`Position`] is that number together with the leader that
//! created the entry.
//!
//! Entries are *purged* from the start of the log, and *truncated* from its end. An *evicted* entry
//! has left the cache, but is still in the log.

use super::StorageError;
use super::record::{Entry, Position, Vote};
use crate::env::File;
use crate::limits::LOG_CACHE_BYTES_MAX;
use std::collections::VecDeque;
use std::sync::Arc;
use yard_common::id::LogIndex;

/// The location of an entry's record in a segment file.
#[derive(Clone)]
pub(super) struct EntryLocation {
    pub(super) file: Arc<dyn File>,
    pub(super) file_name: Arc<str>,
    pub(super) offset: u64,
    pub(super) len: usize,
}

/// The index's information about one log entry.
struct Slot {
    position: Position,
    /// A unique number for each appended entry. It distinguishes this entry from a truncated one
    /// that had the same log index.
    append_id: u64,
    /// The cached entry; `None` once evicted. It is evicted only if it is on disk and the cache is
    /// full.
    entry: Option<Entry>,
    /// `None` until the entry is on disk.
    location: Option<EntryLocation>,
    size_bytes: usize,
}

/// A cached entry, or the location from which to read it.
pub(super) enum EntrySource {
    Cached(Entry),
    OnDisk(EntryLocation),
}

/// The log's entries, the position of the last purged entry, and the vote. Includes changes that
/// are not durable yet.
#[derive(Default)]
pub(super) struct Index {
    slots: VecDeque<Slot>,
    last_purged: Option<Position>,
    vote: Option<Vote>,
    last_append_id: u64,
    /// The estimated total size of all entries pushed so far.
    appended_bytes: u64,
    cached_bytes: usize,
    /// Entries up to this log index have been evicted from the cache.
    last_evicted_index: u64,
    /// Entries up to this log index were in segment files that no longer exist.
    last_deleted_index: u64,
}

/// Estimates the bytes that an entry occupies, in memory or on disk.
fn estimated_entry_bytes(entry: &Entry) -> usize {
    use super::record::Payload;
    const FIXED_BYTES: usize = 64;
    const BYTES_PER_PEER: usize = 128;
    FIXED_BYTES
        + match &entry.payload {
            Payload::Blank => 0,
            Payload::Commands(bytes) => bytes.len(),
            Payload::Membership(members) => members.peers.len() * BYTES_PER_PEER,
        }
}

impl Index {
    /// The latest vote, which may not be durable yet.
    pub(super) fn vote(&self) -> Option<Vote> {
        self.vote
    }

    pub(super) fn set_vote(&mut self, vote: Option<Vote>) {
        self.vote = vote;
    }

    /// The position of the last purged entry, which precedes the first remaining one.
    pub(super) fn last_purged(&self) -> Option<Position> {
        self.last_purged
    }

    /// The position of the last entry, or of the last purged entry if the log is empty.
    pub(super) fn last_position(&self) -> Option<Position> {
        self.slots.back().map(|slot| slot.position).or(self.last_purged)
    }

    /// The log index of the last entry, even if it was purged or its segment file deleted; 0 if
    /// there never was one.
    pub(super) fn last_index(&self) -> LogIndex {
        let last_index = self.last_position().map_or(LogIndex(0), |position| position.index);
        if self.slots.is_empty() {
            last_index.max(LogIndex(self.last_deleted_index))
        } else {
            last_index
        }
    }

    /// Records that entries up to `index` were in segment files that no longer exist. Called at
    /// startup, before the remaining files are replayed. [`Index::has_lost_entries`] is then true
    /// until the replay finds a purge that covers all of those entries.
    pub(super) fn set_last_deleted_index(&mut self, index: LogIndex) {
        self.last_deleted_index = index.0;
    }

    /// Whether a deleted segment file held an entry that was never purged.
    pub(super) fn has_lost_entries(&self) -> bool {
        self.last_purged.map_or(0, |purged| purged.index.0) < self.last_deleted_index
    }

    /// The estimated total size of all entries pushed so far.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Appends an entry, and returns its append id for [`Index::set_location`].
    pub(super) fn push(
        &mut self,
        entry: Entry,
        location: Option<EntryLocation>,
    ) -> Result<u64, StorageError> {
        let index = entry.position.index;
        let last_index = self.last_index();
        if last_index.0 != 0 && index.0 != last_index.0 + 1 {
            return Err(StorageError::NonContiguousEntry { index, last_index });
        }
        self.last_append_id += 1;
        let append_id = self.last_append_id;
        let size_bytes = estimated_entry_bytes(&entry);
        self.appended_bytes += size_bytes as u64;
        self.cached_bytes += size_bytes;
        let position = entry.position;
        self.slots.push_back(Slot {
            position,
            append_id,
            entry: Some(entry),
            location,
            size_bytes,
        });
        self.evict();
        Ok(append_id)
    }

    /// Drops the entries after `last_kept`.
    pub(super) fn truncate(&mut self, last_kept: LogIndex) {
        while let Some(slot) = self.slots.pop_back_if(|slot| slot.position.index > last_kept) {
            self.subtract_from_cached_bytes(&slot);
        }
        self.last_evicted_index = self.last_evicted_index.min(last_kept.0);
        self.last_deleted_index = self.last_deleted_index.min(last_kept.0);
    }

    /// Drops the entries up to and including `last_purged`.
    pub(super) fn purge(&mut self, last_purged: Position) {
        while let Some(slot) =
            self.slots.pop_front_if(|slot| slot.position.index <= last_purged.index)
        {
            self.subtract_from_cached_bytes(&slot);
        }
        self.last_purged = self.last_purged.max(Some(last_purged));
    }

    fn subtract_from_cached_bytes(&mut self, slot: &Slot) {
        if slot.entry.is_some() {
            self.cached_bytes -= slot.size_bytes;
        }
    }

    fn first_index(&self) -> u64 {
        self.slots.front().map_or(0, |slot| slot.position.index.0)
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        let offset = index.checked_sub(self.first_index())?;
        self.slots.get_mut(usize::try_from(offset).ok()?)
    }

    /// Records that an entry is on disk. Does nothing if the entry has been truncated or purged
    /// since.
    pub(super) fn set_location(
        &mut self,
        index: LogIndex,
        append_id: u64,
        location: EntryLocation,
    ) {
        if let Some(slot) = self.slot_mut(index.0)
            && slot.append_id == append_id
        {
            slot.location = Some(location);
        }
        self.evict();
    }

    /// Evicts the oldest entries until the cache is within its limit, or until the next one is not
    /// on disk yet.
    fn evict(&mut self) {
        while self.cached_bytes > LOG_CACHE_BYTES_MAX {
            let oldest_cached_index = (self.last_evicted_index + 1).max(self.first_index());
            let Some(slot) = self.slot_mut(oldest_cached_index) else { return };
            if slot.location.is_none() {
                return;
            }
            let freed_bytes = slot.entry.take().map_or(0, |_| slot.size_bytes);
            self.cached_bytes -= freed_bytes;
            self.last_evicted_index = oldest_cached_index;
        }
    }

    /// Each entry in `from..to`, as a cached copy or a location on disk, up to a total size of
    /// `bytes_max`. The first entry is included even if it exceeds the limit.
    pub(super) fn entry_sources(
        &self,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Vec<EntrySource> {
        let mut sources = Vec::new();
        let mut total_bytes = 0;
        let skip_count = from.0.saturating_sub(self.first_index());
        for slot in self.slots.iter().skip(usize::try_from(skip_count).unwrap_or(usize::MAX)) {
            total_bytes += slot.size_bytes;
            if slot.position.index >= to || (!sources.is_empty() && total_bytes > bytes_max) {
                break;
            }
            sources.push(match (&slot.entry, &slot.location) {
                (Some(entry), _) => EntrySource::Cached(entry.clone()),
                (None, Some(location)) => EntrySource::OnDisk(location.clone()),
                (None, None) => unreachable!("entries leave memory once they are on the disk"),
            });
        }
        sources
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::Payload;
    use super::*;
    use crate::env::MemoryDisk;
    use bytes::Bytes;
    use yard_common::id::{LeaderId, MemberId};

    fn entry(term: u64, index: u64, payload_len: usize) -> Entry {
        let leader = LeaderId { term, member: MemberId(1) };
        let position = Position { leader, index: LogIndex(index) };
        Entry { position, payload: Payload::Commands(Bytes::from(vec![1; payload_len])) }
    }

    fn dummy_location(disk: &MemoryDisk) -> EntryLocation {
        let file = disk.open_directory().open("f").unwrap();
        EntryLocation { file, file_name: "f".into(), offset: 0, len: 0 }
    }

    #[test]
    fn entries_stay_in_memory_until_they_are_on_the_disk() {
        let disk = MemoryDisk::default();
        disk.overwrite_file("f", b"");
        let mut index = Index::default();
        let large_entry_bytes = LOG_CACHE_BYTES_MAX / 2;
        let append_ids: Vec<u64> = (1..=3)
            .map(|log_index| index.push(entry(1, log_index, large_entry_bytes), None).unwrap())
            .collect();
        let cached_count = |index: &Index| {
            let sources = index.entry_sources(LogIndex(1), LogIndex(9), usize::MAX);
            sources.iter().filter(|source| matches!(source, EntrySource::Cached(_))).count()
        };
        assert_eq!(cached_count(&index), 3, "nothing is durable");
        index.set_location(LogIndex(1), append_ids[1], dummy_location(&disk));
        assert_eq!(cached_count(&index), 3, "the append id is another entry's");
        index.set_location(LogIndex(1), append_ids[0], dummy_location(&disk));
        assert_eq!(cached_count(&index), 2);
        index.set_location(LogIndex(2), append_ids[1], dummy_location(&disk));
        assert_eq!(cached_count(&index), 1);
        index.truncate(LogIndex(1));
        index.push(entry(2, 2, 10), None).unwrap();
        assert_eq!(cached_count(&index), 1, "the replacement entry is cached");
    }

    #[test]
    fn gaps_are_rejected_and_ranges_respect_their_limits() {
        let mut index = Index::default();
        for log_index in 1..=5 {
            index.push(entry(1, log_index, 100), None).unwrap();
        }
        assert!(index.push(entry(1, 7, 1), None).is_err());
        assert_eq!(index.entry_sources(LogIndex(2), LogIndex(9), 1).len(), 1);
        assert_eq!(index.entry_sources(LogIndex(2), LogIndex(4), usize::MAX).len(), 2);
        index.purge(entry(1, 3, 0).position);
        assert_eq!(index.entry_sources(LogIndex(0), LogIndex(9), usize::MAX).len(), 2);
        let entry_bytes: usize = 164; // 100 bytes of commands, and the fixed size of an entry.
        assert_eq!(index.appended_bytes(), 5 * entry_bytes as u64);
        assert_eq!(index.cached_bytes, 2 * entry_bytes);
        index.purge(entry(1, 30, 0).position);
        assert_eq!(index.cached_bytes, 0);
        assert!(index.push(entry(2, 6, 1), None).is_err());
        index.push(entry(2, 31, 1), None).unwrap();
    }
}
