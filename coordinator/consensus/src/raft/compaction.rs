//! Delays log compaction until the history recorder has stored what it derives from the entries.
//!
//! A snapshot is written as usual, but replaces the previous one only when the recorder has passed
//! its last entry. Until then, the entries can be replayed, even after a crash. Appending and
//! applying never wait. The watchdog ends the delay before the log can fill the disk.

use tokio::sync::watch;
use yard_common::id::LogIndex;

/// The recorder's hold on the log. Clones are the same one.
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
    /// One that holds nothing.
    pub(super) fn new() -> CompactionHold {
        let progress = Progress { released: LogIndex(u64::MAX), requested: LogIndex(0) };
        CompactionHold(watch::Sender::new(progress))
    }

    /// Holds all entries.
    pub(crate) fn engage(&self) {
        self.0.send_modify(|progress| progress.released = LogIndex(0));
    }

    /// Allows the compaction of the entries up to this one.
    pub fn release_through(&self, index: LogIndex) {
        self.0.send_modify(|progress| progress.released = progress.released.max(index));
    }

    /// The last entry of the snapshot that is waiting, if one is.
    #[must_use]
    pub fn blocked_snapshot(&self) -> Option<LogIndex> {
        let progress = *self.0.borrow();
        progress.is_blocking().then_some(progress.requested)
    }

    /// Returns when a snapshot is waiting.
    pub async fn blocks_snapshot(&self) {
        // The sender is `self`, so the channel stays open.
        let _ = self.0.subscribe().wait_for(Progress::is_blocking).await;
    }

    /// Registers a snapshot that ends with this entry.
    pub(super) fn request(&self, index: LogIndex) -> CompactionPermit {
        self.0.send_modify(|progress| progress.requested = index);
        CompactionPermit { progress: self.0.subscribe(), index }
    }
}

/// The pending permission for one snapshot.
pub(super) struct CompactionPermit {
    progress: watch::Receiver<Progress>,
    index: LogIndex,
}

impl CompactionPermit {
    /// Waits for the permission. False: the coordinator has stopped.
    pub(super) async fn granted(&mut self) -> bool {
        let index = self.index;
        self.progress.wait_for(|progress| progress.released >= index).await.is_ok()
    }
}
