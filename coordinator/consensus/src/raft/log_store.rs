//! Log storage for openraft.

use super::fatal_error::{FatalError, FatalErrorSlot};
use super::fsync_latency::FsyncLatency;
use super::membership_entries::MembershipEntries;
use super::types::{
    Config, RaftEntry, entry_from_raft, entry_to_raft, index_from_raft, position_from_raft,
    position_to_raft, vote_from_raft, vote_to_raft,
};
use crate::limits::ENTRIES_READ_BYTES_MAX;
use crate::storage::{Log, StorageError};
use futures_util::{Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::alias::{LogIdOf, VoteOf};
use openraft::{OptionalSend, RaftLogReader};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use tokio::time::Instant;
use yard_common::id::LogIndex;

/// This member's log, behind openraft's storage traits.
#[derive(Clone)]
pub(super) struct LogStore {
    pub(super) log: Log,
    pub(super) fatal_error: FatalErrorSlot,
    pub(super) fsync_latency: FsyncLatency,
    pub(super) membership_entries: MembershipEntries,
}

impl LogStore {
    /// Records a storage error as fatal, and returns its message as an error for openraft.
    fn record_fatal_error(&self, error: StorageError) -> io::Error {
        let message = error.to_string();
        self.fatal_error.set_if_first(FatalError::Storage(error));
        io::Error::other(message)
    }

    /// Reads the entries `start..end`, given in openraft's numbering, up to about `bytes_max`.
    async fn read_entries(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        let start_index = index_from_raft(start);
        // Our log indexes start at 1, and openraft's at 0. Add 1 as `index_from_raft` does, but
        // saturate, because `end` may be `u64::MAX`.
        let end_index = LogIndex(end.saturating_add(1));
        let read_result = self.log.read(start_index, end_index, bytes_max).await;
        let entries = read_result.map_err(|error| self.record_fatal_error(error))?;
        Ok(entries.into_iter().map(entry_to_raft).collect())
    }
}

/// The inclusive start and the exclusive end of a range.
fn half_open_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(excluded) => excluded.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(included) => included.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<Config> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<RaftEntry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = half_open_bounds(&range);
        self.read_entries(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        self.read_entries(start, end, ENTRIES_READ_BYTES_MAX).await
    }

    /// Reads in batches, because after a restart the whole log may have to be applied.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<RaftEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = half_open_bounds(&range);
        let batches = stream::unfold((self.clone(), start), move |(store, start)| async move {
            if start >= end {
                return None;
            }
            let batch = store.read_entries(start, end, ENTRIES_READ_BYTES_MAX).await;
            // The first batch begins after `start` if entries were purged, so continue after the
            // last entry that was read.
            let next_start = match &batch {
                Ok(entries) => entries.last().map(|entry| entry.log_id.index + 1)?,
                Err(_) => end,
            };
            Some((batch, (store, next_start)))
        });
        let entries = batches.flat_map(|batch| match batch {
            Ok(entries) => stream::iter(entries.into_iter().map(Ok).collect::<Vec<_>>()),
            Err(error) => stream::iter(vec![Err(error)]),
        });
        entries.boxed()
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<Config>>, io::Error> {
        Ok(self.log.vote().map(vote_to_raft))
    }
}

impl RaftLogStorage<Config> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<Config>, io::Error> {
        let (last_purged, last_position) = self.log.purged_and_last_positions();
        Ok(LogState {
            last_purged_log_id: last_purged.map(position_to_raft),
            last_log_id: last_position.map(position_to_raft),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Config>) -> Result<(), io::Error> {
        let save_result = self.log.save_vote(vote_from_raft(vote)).await;
        save_result.map_err(|error| self.record_fatal_error(error))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Config>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().map(entry_from_raft).collect();
        self.membership_entries.on_append(&entries);
        let store = self.clone();
        let started_at = Instant::now();
        let on_flushed = move |outcome: Result<(), StorageError>| {
            store.fsync_latency.record(started_at.elapsed());
            callback.io_completed(outcome.map_err(|error| store.record_fatal_error(error)));
        };
        let enqueue_result = self.log.append(entries, Box::new(on_flushed)).await;
        enqueue_result.map_err(|error| self.record_fatal_error(error))
    }

    async fn truncate_after(
        &mut self,
        last_retained: Option<LogIdOf<Config>>,
    ) -> Result<(), io::Error> {
        let last_retained_index =
            last_retained.map_or(LogIndex(0), |log_id| index_from_raft(log_id.index));
        let enqueue_result = self.log.truncate_after(last_retained_index).await;
        self.membership_entries.on_truncate(last_retained_index);
        enqueue_result.map_err(|error| self.record_fatal_error(error))
    }

    async fn purge(&mut self, last_purged: LogIdOf<Config>) -> Result<(), io::Error> {
        let last_purged = position_from_raft(&last_purged);
        let enqueue_result = self.log.purge(last_purged).await;
        self.membership_entries.on_purge(last_purged.index);
        enqueue_result.map_err(|error| self.record_fatal_error(error))
    }
}
