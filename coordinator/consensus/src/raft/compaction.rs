//! Delays log compaction until the history recorder has stored what it derives from the entries.
//!
//! A snapshot is written as usual, but replaces the previous one only when the recorder has passed
//! its last entry. Until then, the entries can be replayed, even after a crash. Appending and
//! applying never wait. The watchdog ends the delay before the log can fill the disk.

use tokio::sync::watch;
use yard_common::id::LogIndex;

/// The history recorder's hold on the log. Clones share one hold.
#[derive(Clone)]
pub struct CompactionHold(watch::Sender<Progress>);

#[derive(Clone, Copy)]
struct Progress {
    /// The entries up to this one may be compacted.
    released: LogIndex,
    /// The last entry of the newest snapshot that was started.
    requested: LogIndex,
}

impl Progress {
    fn is_blocking(&self) -> bool {
        self.requested > self.released
    }
}

impl CompactionHold {
    /// Creates a hold that blocks nothing until it is engaged.
    pub(super) fn new() -> CompactionHold {
        let hold = Progress { released: LogIndex(u64::MAX), requested: LogIndex(0) };
        CompactionHold(watch::Sender::new(hold))
    }

    /// Blocks the compaction of all entries, until they are released.
    pub(crate) fn engage(&self) {
        self.0.send_modify(|hold| hold.released = LogIndex(0));
    }

    /// Allows the compaction of the entries up to `index`.
    pub fn release_through(&self, index: LogIndex) {
        self.0.send_modify(|hold| hold.released = hold.released.max(index));
    }

    /// The last index of the snapshot that the hold is blocking, if there is one.
    #[must_use]
    pub fn blocked_snapshot(&self) -> Option<LogIndex> {
        let hold = *self.0.borrow();
        hold.is_blocking().then_some(hold.requested)
    }

    /// Waits until the hold is blocking a snapshot.
    pub async fn blocks_snapshot(&self) {
        // The sender is `self`, so the channel stays open.
        let _ = self.0.subscribe().wait_for(Progress::is_blocking).await;
    }

    /// Registers a snapshot whose last entry is `index`.
    pub(super) fn request(&self, index: LogIndex) -> CompactionPermit {
        self.0.send_modify(|hold| hold.requested = index);
        CompactionPermit { progress: self.0.subscribe(), index }
    }
}

/// The pending permission for one snapshot.
pub(super) struct CompactionPermit {
    progress: watch::Receiver<Progress>,
    index: LogIndex,
}

impl CompactionPermit {
    /// Waits for the permission. Returns false if the member stops first.
    pub(super) async fn granted(&mut self) -> bool {
        let snapshot_index = self.index;
        self.progress.wait_for(|hold| hold.released >= snapshot_index).await.is_ok()
    }
}
