//! Delays the compaction of Raft log entries until the history recorder has processed them. The
//! recorder derives the records of finished jobs, usage and audit from those entries.
//!
//! A snapshot is written as usual, but it is *blocked*: it replaces the previous one only when the
//! recorder has processed all entries that the snapshot covers. Until then, the entries can be
//! replayed, even after a crash. Appending and applying entries never wait. The disk watchdog
//! (`proposer/watchdog.rs`) ends the delay before the log can fill the disk.

use tokio::sync::watch;
use yard_common::id::LogIndex;

/// Lets the history recorder delay log compaction. Clones share their state.
#[derive(Clone)]
pub struct CompactionDelay(watch::Sender<DelayState>);

#[derive(Clone, Copy)]
struct DelayState {
    /// The entries up to this one may be compacted.
    released_through: LogIndex,
    /// The last entry of the newest snapshot that was started.
    newest_snapshot_index: LogIndex,
}

impl DelayState {
    fn is_blocking(&self) -> bool {
        self.newest_snapshot_index > self.released_through
    }
}

impl CompactionDelay {
    /// Creates a delay that has no effect until `block_all_compaction` is called.
    pub(super) fn new() -> CompactionDelay {
        let state =
            DelayState { released_through: LogIndex(u64::MAX), newest_snapshot_index: LogIndex(0) };
        CompactionDelay(watch::Sender::new(state))
    }

    /// Blocks the compaction of all entries, until [`Self::release_through`] allows it.
    pub(crate) fn block_all_compaction(&self) {
        self.0.send_modify(|state| state.released_through = LogIndex(0));
    }

    /// Allows the compaction of the entries up to `index`.
    pub fn release_through(&self, index: LogIndex) {
        self.0.send_modify(|state| state.released_through = state.released_through.max(index));
    }

    /// The index of the last entry of the snapshot that is blocked, if there is one.
    #[must_use]
    pub fn blocked_snapshot_index(&self) -> Option<LogIndex> {
        let state = *self.0.borrow();
        state.is_blocking().then_some(state.newest_snapshot_index)
    }

    /// Waits until a snapshot is blocked.
    pub async fn wait_for_blocked_snapshot(&self) {
        // The sender is `self`, so the channel stays open.
        let _ = self.0.subscribe().wait_for(DelayState::is_blocking).await;
    }

    /// Registers a snapshot whose last entry is `index`, and requests permission to compact the log
    /// up to that entry.
    pub(super) fn request_compaction(&self, index: LogIndex) -> PendingCompaction {
        self.0.send_modify(|state| state.newest_snapshot_index = index);
        PendingCompaction { state_rx: self.0.subscribe(), snapshot_index: index }
    }
}

/// A snapshot's request to replace the previous one, and so to compact the log.
pub(super) struct PendingCompaction {
    state_rx: watch::Receiver<DelayState>,
    snapshot_index: LogIndex,
}

impl PendingCompaction {
    /// Waits until the compaction is allowed. Returns false if this Raft member stops first.
    pub(super) async fn wait_until_allowed(&mut self) -> bool {
        let snapshot_index = self.snapshot_index;
        self.state_rx.wait_for(|state| state.released_through >= snapshot_index).await.is_ok()
    }
}
