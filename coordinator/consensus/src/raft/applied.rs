//! The state to which this member applies the log, and its publication to readers and subscribers.

use super::compaction::CompactionDelay;
use super::rollback::RollbackLog;
use crate::consistency::{ScanRequest, StateHashes};
use crate::limits::{RECENT_STATE_HASHES_MAX, SUBSCRIBER_LAG_ENTRIES_MAX};
use crate::storage::{Entry, MembershipConfig, Position, SnapshotMeta};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::{Notify, broadcast, watch};
use yard_common::id::LogIndex;
use yard_core::clock::ClusterClock;
use yard_core::command::{Command, Envelope};
use yard_core::event::ApplyResult;
use yard_core::state::State;

/// A change of the applied state, as subscribers receive it.
#[derive(Clone, Debug)]
pub enum Update {
    /// A log entry was applied.
    Entry(Arc<AppliedEntry>),
    /// The state was replaced by a snapshot whose last entry has this index. Subscribers do not
    /// receive the entries that the snapshot skipped.
    SnapshotInstalled(LogIndex),
}

/// A log entry that was applied.
#[derive(Debug)]
pub struct AppliedEntry {
    /// The entry's index. An entry is applied atomically: a state at this index includes all of its
    /// commands.
    pub index: LogIndex,
    /// The entry's commands in order, each with its envelope and its result.
    pub commands: Vec<(Envelope, Command, ApplyResult)>,
    /// The states before and after the entry. `None` if the entry was published in a batch, during
    /// a replay of the log.
    pub states: Option<StateTransition>,
}

/// The states before and after an entry. They are copy-on-write clones: while they are alive,
/// applying the next entry must copy each shared part of the state that it changes.
#[derive(Debug)]
pub struct StateTransition {
    /// The state before the entry.
    pub before: Arc<State>,
    /// The state after the entry.
    pub after: Arc<State>,
}

impl AppliedEntry {
    /// The update for subscribers. `None` for an entry without commands.
    fn into_update(self) -> Option<Update> {
        (!self.commands.is_empty()).then(|| Update::Entry(Arc::new(self)))
    }
}

/// The state and its position in the log, guarded by the lock of [`SharedState`].
pub(super) struct LockedState {
    pub(super) state: State,
    pub(super) last_applied: Option<Position>,
    pub(super) membership: MembershipConfig,
    /// The entry that defined `membership`.
    pub(super) membership_position: Option<Position>,
    /// The state hashes after each of the latest entries, oldest first.
    recent_hashes: VecDeque<StateHashes>,
    /// A consistency scan whose entry has not been applied yet. A *scan* hashes a part of the state
    /// as it is after one particular entry.
    pending_scan: Option<ScanRequest>,
    /// A consistency scan that is ready to run, with a clone of the state at its entry.
    ready_scan: Option<(ScanRequest, State)>,
    /// Rebuilds the state if an entry violates one of the state's invariants.
    pub(super) rollback: RollbackLog,
    /// The last entry that violated an invariant, and a description of that invariant.
    pub(super) last_invariant_violation: Option<(LogIndex, String)>,
    /// Entries up to this one are published in batches, without their [`StateTransition`].
    batched_through: LogIndex,
    /// The current batch: entries that are applied, but not yet published.
    unpublished_entries: Vec<AppliedEntry>,
}

impl LockedState {
    /// Replaces the state with that of a snapshot.
    fn replace(&mut self, state: State, meta: SnapshotMeta) {
        let SnapshotMeta { last_included, membership, membership_position } = meta;
        self.state = state;
        self.last_applied = Some(last_included);
        self.membership = membership;
        self.membership_position = membership_position;
        self.recent_hashes.clear();
        self.rollback.reset_to(&self.state);
        self.record_for_consistency_check();
    }

    /// Records an entry that was just applied, for rollback and for the consistency check.
    pub(super) fn record_applied(&mut self, entry: Entry) {
        self.rollback.record_applied(entry, &self.state);
        self.record_for_consistency_check();
    }

    /// Like [`LockedState::record_applied`], for an entry that violated an invariant. Such an entry
    /// was rolled back, and then applied with the offending commands rejected. A later rollback
    /// must start from the state after this entry, because it would not reject those commands if
    /// it repeated the entry.
    pub(super) fn record_reapplied(&mut self) {
        self.rollback.reset_to(&self.state);
        self.record_for_consistency_check();
    }

    /// Stores the current state's hashes, and clones the state if a pending scan names this entry.
    fn record_for_consistency_check(&mut self) {
        let Some(last_applied) = self.last_applied else { return };
        self.recent_hashes.push_back(StateHashes::from_state(last_applied.index, &self.state));
        if self.recent_hashes.len() > RECENT_STATE_HASHES_MAX {
            self.recent_hashes.pop_front();
        }
        if let Some(request) = self.pending_scan
            && request.index <= last_applied.index
        {
            self.pending_scan = None;
            // If a snapshot skipped the requested entry, its state is unavailable and the scan is
            // dropped.
            if request.index == last_applied.index {
                self.ready_scan = Some((request, self.state.clone()));
            }
        }
    }
}

/// The applied state, shared between the state machine and its readers. Clones share one state.
#[derive(Clone)]
pub(crate) struct SharedState {
    locked: Arc<Mutex<LockedState>>,
    /// The index of the last published entry, and the state after it. Readers share that state, and
    /// never wait for an apply.
    published: Arc<Mutex<(LogIndex, Arc<State>)>>,
    clock: Arc<Mutex<ClusterClock>>,
    update_tx: broadcast::Sender<Update>,
    applied_index_tx: watch::Sender<LogIndex>,
    scan_ready: Arc<Notify>,
    /// Delays log compaction until the history recorder has processed the entries.
    pub(crate) compaction_delay: CompactionDelay,
}

impl SharedState {
    pub(crate) fn new() -> SharedState {
        let locked = LockedState {
            state: State::default(),
            last_applied: None,
            membership: MembershipConfig::default(),
            membership_position: None,
            recent_hashes: VecDeque::new(),
            pending_scan: None,
            ready_scan: None,
            rollback: RollbackLog::default(),
            last_invariant_violation: None,
            batched_through: LogIndex(0),
            unpublished_entries: Vec::new(),
        };
        SharedState {
            locked: Arc::new(Mutex::new(locked)),
            published: Arc::new(Mutex::new((LogIndex(0), Arc::default()))),
            clock: Arc::default(),
            update_tx: broadcast::Sender::new(SUBSCRIBER_LAG_ENTRIES_MAX),
            applied_index_tx: watch::Sender::new(LogIndex(0)),
            scan_ready: Arc::default(),
            compaction_delay: CompactionDelay::new(),
        }
    }

    /// Locks the state. The state machine holds the lock for one entry at a time.
    pub(super) fn lock(&self) -> MutexGuard<'_, LockedState> {
        // A panic under this lock does not expose a half-applied state: an entry that violates an
        // invariant is rolled back before the lock is released.
        self.locked.lock()
    }

    /// The index of the last published entry, and the state at that index.
    pub(crate) fn state(&self) -> (LogIndex, Arc<State>) {
        self.lock_published().clone()
    }

    fn lock_published(&self) -> MutexGuard<'_, (LogIndex, Arc<State>)> {
        self.published.lock()
    }

    fn lock_clock(&self) -> MutexGuard<'_, ClusterClock> {
        self.clock.lock()
    }

    /// The cluster time at the moment when this member's boot clock (its time since boot) reads
    /// `boot_ms`.
    pub(crate) fn cluster_ms(&self, boot_ms: u64) -> u64 {
        self.lock_clock().now_ms(boot_ms)
    }

    /// Records the cluster time that another member reported when this member's boot clock read
    /// `boot_ms`.
    pub(crate) fn observe_peer_time(&self, cluster_ms: u64, boot_ms: u64) {
        self.lock_clock().observe_peer(cluster_ms, boot_ms);
    }

    /// Records the time of an applied entry or snapshot: the cluster time was at least `cluster_ms`
    /// when this member's boot clock read `boot_ms`.
    pub(crate) fn observe_applied_time(&self, cluster_ms: u64, boot_ms: u64) {
        self.lock_clock().observe_entry(cluster_ms, boot_ms);
    }

    /// The last applied index, the state at that index, and a receiver of all later updates. No
    /// entry is missed in between.
    pub(crate) fn subscribe(&self) -> (LogIndex, State, broadcast::Receiver<Update>) {
        let mut locked = self.lock();
        self.publish_deferred_entries(&mut locked);
        let update_rx = self.update_tx.subscribe();
        (
            locked.last_applied.map_or(LogIndex(0), |position| position.index),
            locked.state.clone(),
            update_rx,
        )
    }

    /// Watches the index of the last entry that was applied and published.
    pub(crate) fn watch_applied_index(&self) -> watch::Receiver<LogIndex> {
        self.applied_index_tx.subscribe()
    }

    /// The state hashes at `index`, or at the last applied entry if that is earlier. `None` if
    /// `index` is too old.
    pub(crate) fn hashes_at(&self, index: LogIndex) -> Option<StateHashes> {
        let locked = self.lock();
        let newest_hashes = locked.recent_hashes.back()?;
        let oldest_index = locked.recent_hashes.front()?.index;
        let offset = index.min(newest_hashes.index).0.checked_sub(oldest_index.0)?;
        // `recent_hashes` has one element for each consecutive log entry.
        locked.recent_hashes.get(usize::try_from(offset).ok()?).copied()
    }

    /// Schedules a consistency scan, replacing any pending one. Once the scan's entry is applied,
    /// [`SharedState::next_ready_scan`] returns the scan with a clone of the state at that entry.
    pub(crate) fn request_scan(&self, request: ScanRequest) {
        let mut locked = self.lock();
        locked.pending_scan = Some(request).filter(|request| {
            locked.last_applied.is_none_or(|position| position.index < request.index)
        });
        if locked.last_applied.is_some_and(|position| position.index == request.index) {
            locked.ready_scan = Some((request, locked.state.clone()));
            self.scan_ready.notify_one();
        }
    }

    /// Waits for a requested scan whose entry has been applied, and returns it with the state at
    /// that entry.
    pub(crate) async fn next_ready_scan(&self) -> (ScanRequest, State) {
        loop {
            if let Some(ready_scan) = self.lock().ready_scan.take() {
                return ready_scan;
            }
            self.scan_ready.notified().await;
        }
    }

    /// The last entry that violated an invariant of the state since this member started, and a
    /// description of that invariant.
    pub(crate) fn last_invariant_violation(&self) -> Option<(LogIndex, String)> {
        self.lock().last_invariant_violation.clone()
    }

    pub(super) fn has_subscribers(&self) -> bool {
        self.update_tx.receiver_count() > 0
    }

    /// Replaces the state with that of a snapshot, and publishes it.
    pub(super) fn install_snapshot(&self, state: State, meta: SnapshotMeta) {
        let mut locked = self.lock();
        let index = meta.last_included.index;
        locked.replace(state, meta);
        self.publish(&locked, |_| Some(Update::SnapshotInstalled(index)));
    }

    /// From now on, publishes the entries up to and including `index` in batches, without their
    /// [`StateTransition`].
    pub(crate) fn replay_in_bulk_through(&self, index: LogIndex) {
        self.lock().batched_through = index;
    }

    /// Publishes the entry that was just applied, or defers it until batching ends.
    pub(super) fn publish_or_defer_entry(&self, locked: &mut LockedState, entry: AppliedEntry) {
        if entry.index > locked.batched_through {
            return self.publish(locked, |states| {
                AppliedEntry { states: Some(states), ..entry }.into_update()
            });
        }
        let is_end_of_batching = entry.index == locked.batched_through;
        locked.unpublished_entries.push(entry);
        if is_end_of_batching {
            self.publish_deferred_entries(locked);
        }
    }

    /// Publishes the deferred entries, if there are any.
    pub(super) fn publish_deferred_entries(&self, locked: &mut LockedState) {
        let batch = std::mem::take(&mut locked.unpublished_entries);
        if !batch.is_empty() {
            self.publish(locked, |_| batch.into_iter().filter_map(AppliedEntry::into_update));
        }
    }

    /// Makes the state visible to readers, and notifies subscribers. Updates arrive in order,
    /// because the caller holds the state's lock.
    fn publish<U: IntoIterator<Item = Update>>(
        &self,
        locked: &LockedState,
        make_updates: impl FnOnce(StateTransition) -> U,
    ) {
        let index = locked.last_applied.map_or(LogIndex(0), |position| position.index);
        let state_after = Arc::new(locked.state.clone());
        let (_, state_before) =
            std::mem::replace(&mut *self.lock_published(), (index, Arc::clone(&state_after)));
        for update in make_updates(StateTransition { before: state_before, after: state_after }) {
            // Sending fails only if there are no subscribers.
            let _ = self.update_tx.send(update);
        }
        if locked.ready_scan.is_some() {
            self.scan_ready.notify_one();
        }
        self.applied_index_tx.send_replace(index);
    }
}
