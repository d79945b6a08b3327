//! Tracks the membership entries that this process has appended to its log.
//!
//! openraft's metrics report such an entry too, but possibly only after this member has
//! acknowledged the append. That is too late for node leases: a member must renew no lease while
//! its log has a membership entry that is not applied yet. See `yard_core::lease`.

use crate::storage::{Entry, Payload};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use yard_common::id::LogIndex;

/// The indexes of the appended membership entries that are still in the log. Clones share one set.
#[derive(Clone, Default)]
pub(super) struct MembershipEntries(Arc<Mutex<BTreeSet<LogIndex>>>);

impl MembershipEntries {
    /// Call this before `entries` are written.
    pub(super) fn on_append(&self, entries: &[Entry]) {
        for entry in entries {
            if matches!(entry.payload, Payload::Membership(_)) {
                self.0.lock().insert(entry.position.index);
            }
        }
    }

    pub(super) fn on_truncate(&self, last_retained: LogIndex) {
        self.0.lock().retain(|index| *index <= last_retained);
    }

    pub(super) fn on_purge(&self, last_purged: LogIndex) {
        self.0.lock().retain(|index| *index > last_purged);
    }

    pub(super) fn latest(&self) -> Option<LogIndex> {
        self.0.lock().last().copied()
    }
}
