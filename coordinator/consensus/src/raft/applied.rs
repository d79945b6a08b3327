//! The state to which this member applies the log, and its publication to readers and subscribers.

use super::compaction::CompactionHold;
use super::rollback::Rollback;
use crate::consistency::{ScanRequest, StateHashes};
use crate::limits::{OPINIONS_KEPT_MAX, OUTCOMES_MAX};
use crate::storage::{Entry, Members, Position, SnapshotMeta};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, broadcast, watch};
use yard_common::id::LogIndex;
use yard_core::clock::ClusterClock;
use yard_core::command::{Command, Envelope};
use yard_core::event::Applied;
use yard_core::state::State;

/// A change of the applied state, as subscribers receive it.
#[derive(Clone, Debug)]
pub enum Update {
    /// A log entry was applied.
    Entry(Arc<AppliedEntry>),
    /// A snapshot that ends at this index replaced the state. The skipped entries are not
    /// delivered.
    Replaced(LogIndex),
}

/// A log entry that was applied.
#[derive(Debug)]
pub struct AppliedEntry {
    /// The entry's index. An entry is applied atomically: a state at this index includes all of its
    /// commands.
    pub index: LogIndex,
    /// The entry's commands in order, each with its envelope and its result.
    pub outcomes: Vec<(Envelope, Command, Applied)>,
    /// The states before and after the entry. `None` if the entry was replayed in a batch.
    pub states: Option<Transition>,
}

/// The states before and after an entry. They are copy-on-write clones: while they are alive, the
/// next entry must copy the pages that it changes.
#[derive(Debug)]
pub struct Transition {
    /// The state before the entry.
    pub before: Arc<State>,
    /// The state after the entry.
    pub after: Arc<State>,
}

impl AppliedEntry {
    fn into_update(self) -> Option<Update> {
        (!self.outcomes.is_empty()).then(|| Update::Entry(Arc::new(self)))
    }
}

/// The state and its position in the log, guarded by the lock of [`SharedState`].
pub(super) struct Inner {
    pub(super) state: State,
    pub(super) last: Option<Position>,
    pub(super) members: Members,
    /// The entry that defined `members`.
    pub(super) members_at: Option<Position>,
    /// The state hashes after each of the latest entries, oldest first.
    opinions: VecDeque<StateHashes>,
    /// A consistency scan whose entry has not been applied yet.
    ordered: Option<ScanRequest>,
    /// A consistency scan that is ready to run, with a clone of the state at its entry.
    captured: Option<(ScanRequest, State)>,
    /// Rebuilds the state if an entry violates one of its rules.
    pub(super) rollback: Rollback,
    /// The last entry that violated a rule, and that rule.
    pub(super) broken: Option<(LogIndex, String)>,
    /// Entries up to this one are published in batches, without their [`Transition`].
    batched_through: LogIndex,
    /// The current batch: entries that are applied, but not yet published.
    batch: Vec<AppliedEntry>,
}

impl Inner {
    /// Replaces the state with that of a snapshot.
    fn replace(&mut self, state: State, meta: SnapshotMeta) {
        let SnapshotMeta { last, members, members_at } = meta;
        self.state = state;
        self.last = Some(last);
        self.members = members;
        self.members_at = members_at;
        self.opinions.clear();
        self.rollback.begin(&self.state);
        self.compare();
    }

    /// Records an entry that was just applied, for rollback and for the consistency check.
    pub(super) fn note(&mut self, entry: Entry) {
        self.rollback.note(entry, &self.state);
        self.compare();
    }

    /// Stores the current state's hashes, and clones the state if a pending scan names this entry.
    fn compare(&mut self) {
        let Some(last_applied) = self.last else { return };
        self.opinions.push_back(StateHashes::of(last_applied.index, &self.state));
        if self.opinions.len() > OPINIONS_KEPT_MAX {
            self.opinions.pop_front();
        }
        if let Some(request) = self.ordered
            && request.at <= last_applied.index
        {
            self.ordered = None;
            // If a snapshot skipped the requested entry, its state is unavailable and the scan is
            // dropped.
            if request.at == last_applied.index {
                self.captured = Some((request, self.state.clone()));
            }
        }
    }
}

/// The applied state, shared between the state machine and its readers. Clones share one state.
#[derive(Clone)]
pub(crate) struct Shared {
    inner: Arc<Mutex<Inner>>,
    /// The state after the last complete entry. Readers share it, and never wait for an apply.
    published: Arc<Mutex<(LogIndex, Arc<State>)>>,
    clock: Arc<Mutex<ClusterClock>>,
    updates: broadcast::Sender<Update>,
    index: watch::Sender<LogIndex>,
    capture: Arc<Notify>,
    pub(crate) hold: CompactionHold,
}

impl Shared {
    pub(crate) fn new() -> Shared {
        let inner = Inner {
            state: State::default(),
            last: None,
            members: Members::default(),
            members_at: None,
            opinions: VecDeque::new(),
            ordered: None,
            captured: None,
            rollback: Rollback::default(),
            broken: None,
            batched_through: LogIndex(0),
            batch: Vec::new(),
        };
        Shared {
            inner: Arc::new(Mutex::new(inner)),
            published: Arc::new(Mutex::new((LogIndex(0), Arc::default()))),
            clock: Arc::default(),
            updates: broadcast::Sender::new(OUTCOMES_MAX),
            index: watch::Sender::new(LogIndex(0)),
            capture: Arc::default(),
            hold: CompactionHold::new(),
        }
    }

    /// Locks the state. The state machine holds the lock for one entry at a time.
    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        // A half-applied state is never visible: an entry that violates a rule is rolled back
        // before the lock is released.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The index of the last published entry, and the state at that index.
    pub(crate) fn state(&self) -> (LogIndex, Arc<State>) {
        self.published().clone()
    }

    fn published(&self) -> MutexGuard<'_, (LogIndex, Arc<State>)> {
        self.published.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn clock(&self) -> MutexGuard<'_, ClusterClock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cluster time at the moment when this member's boot clock reads `boot_ms`.
    pub(crate) fn cluster_ms(&self, boot_ms: u64) -> u64 {
        self.clock().now_ms(boot_ms)
    }

    /// Records the cluster time that another member reported when this member's boot clock read
    /// `boot_ms`.
    pub(crate) fn learn_time(&self, cluster_ms: u64, boot_ms: u64) {
        self.clock().learn(cluster_ms, boot_ms);
    }

    /// Records the time of an applied entry or snapshot: the cluster time was at least `cluster_ms`
    /// when this member's boot clock read `boot_ms`.
    pub(crate) fn hear_time(&self, cluster_ms: u64, boot_ms: u64) {
        self.clock().hear(cluster_ms, boot_ms);
    }

    /// The last applied index, the state at that index, and a receiver of all later updates. No
    /// entry is missed in between.
    pub(crate) fn subscribe(&self) -> (LogIndex, State, broadcast::Receiver<Update>) {
        let mut inner = self.lock();
        self.publish_batch(&mut inner);
        let update_rx = self.updates.subscribe();
        (inner.last.map_or(LogIndex(0), |position| position.index), inner.state.clone(), update_rx)
    }

    /// Watches the index of the last applied entry.
    pub(crate) fn index(&self) -> watch::Receiver<LogIndex> {
        self.index.subscribe()
    }

    /// The state hashes at `index`, or at the last applied entry if that is earlier. `None` if
    /// `index` is too old.
    pub(crate) fn opinion(&self, index: LogIndex) -> Option<StateHashes> {
        let inner = self.lock();
        let newest = inner.opinions.back()?;
        let oldest_index = inner.opinions.front()?.index;
        let offset = index.min(newest.index).0.checked_sub(oldest_index.0)?;
        // There is one element per entry, without gaps.
        inner.opinions.get(usize::try_from(offset).ok()?).copied()
    }

    /// Requests a clone of the state at the scan's entry, for [`SharedState::next_ready_scan`].
    /// Replaces any pending request.
    pub(crate) fn order(&self, request: ScanRequest) {
        let mut inner = self.lock();
        inner.ordered = Some(request)
            .filter(|request| inner.last.is_none_or(|position| position.index < request.at));
        if inner.last.is_some_and(|position| position.index == request.at) {
            inner.captured = Some((request, inner.state.clone()));
            self.capture.notify_one();
        }
    }

    /// Waits for a requested scan whose entry has been applied, and returns it with the state at
    /// that entry.
    pub(crate) async fn captured(&self) -> (ScanRequest, State) {
        loop {
            if let Some(ready_scan) = self.lock().captured.take() {
                return ready_scan;
            }
            self.capture.notified().await;
        }
    }

    /// The last entry that violated a rule of the state since this member started, and that rule.
    pub(crate) fn broken(&self) -> Option<(LogIndex, String)> {
        self.lock().broken.clone()
    }

    pub(super) fn is_watched(&self) -> bool {
        self.updates.receiver_count() > 0
    }

    /// Replaces the state with that of a snapshot, and publishes it.
    pub(super) fn install(&self, state: State, meta: SnapshotMeta) {
        let mut inner = self.lock();
        let index = meta.last.index;
        inner.replace(state, meta);
        self.publish(&inner, |_| Some(Update::Replaced(index)));
    }

    /// Publishes the entries up to `index` in batches, without their [`Transition`].
    pub(crate) fn batch_through(&self, index: LogIndex) {
        self.lock().batched_through = index;
    }

    /// Publishes the entry that was just applied, or adds it to the current batch.
    pub(super) fn publish_entry(&self, inner: &mut Inner, entry: AppliedEntry) {
        if entry.index > inner.batched_through {
            return self.publish(inner, |states| {
                AppliedEntry { states: Some(states), ..entry }.into_update()
            });
        }
        let is_end_of_batching = entry.index == inner.batched_through;
        inner.batch.push(entry);
        if is_end_of_batching {
            self.publish_batch(inner);
        }
    }

    pub(super) fn publish_batch(&self, inner: &mut Inner) {
        let batch = std::mem::take(&mut inner.batch);
        if !batch.is_empty() {
            self.publish(inner, |_| batch.into_iter().filter_map(AppliedEntry::into_update));
        }
    }

    /// Makes the state visible to readers, and notifies subscribers. The caller holds the lock of
    /// `inner`, so that updates arrive in order.
    fn publish<U: IntoIterator<Item = Update>>(
        &self,
        inner: &Inner,
        make_updates: impl FnOnce(Transition) -> U,
    ) {
        let index = inner.last.map_or(LogIndex(0), |position| position.index);
        let state_after = Arc::new(inner.state.clone());
        let (_, state_before) =
            std::mem::replace(&mut *self.published(), (index, Arc::clone(&state_after)));
        for update in make_updates(Transition { before: state_before, after: state_after }) {
            // Sending fails only if there are no subscribers.
            let _ = self.updates.send(update);
        }
        if inner.captured.is_some() {
            self.capture.notify_one();
        }
        self.index.send_replace(index);
    }
}
