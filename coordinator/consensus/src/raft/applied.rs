//! The applied state, and its subscribers.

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

/// Something that was applied here.
#[derive(Clone, Debug)]
pub enum Update {
    /// An entry.
    Entry(Arc<AppliedEntry>),
    /// A leader's snapshot took the place of the state: what was applied in between is unknown.
    Replaced(LogIndex),
}

/// An entry that was applied.
#[derive(Debug)]
pub struct AppliedEntry {
    /// Its index. The state that has it has all of its commands.
    pub index: LogIndex,
    /// Its commands in order, each with what came of it.
    pub outcomes: Vec<(Envelope, Command, Applied)>,
    /// None for an entry that was replayed in a batch.
    pub states: Option<Transition>,
}

/// The states around an entry. To keep them, the next entry must copy the pages that it changes.
#[derive(Debug)]
pub struct Transition {
    /// The state before it.
    pub before: Arc<State>,
    /// The state after it.
    pub after: Arc<State>,
}

impl AppliedEntry {
    fn into_update(self) -> Option<Update> {
        (!self.outcomes.is_empty()).then(|| Update::Entry(Arc::new(self)))
    }
}

/// The state and how far it is.
pub(super) struct Inner {
    pub(super) state: State,
    pub(super) last: Option<Position>,
    pub(super) members: Members,
    pub(super) members_at: Option<Position>,
    /// What came of the latest entries.
    opinions: VecDeque<StateHashes>,
    /// Slices that are to be hashed as they are at an entry, and the state once it is there.
    ordered: Option<ScanRequest>,
    captured: Option<(ScanRequest, State)>,
    /// The way back from an entry that breaks a rule.
    pub(super) rollback: Rollback,
    /// The last one that did, and the rule.
    pub(super) broken: Option<(LogIndex, String)>,
    /// Entries up to this one are published in batches, without their [`Transition`].
    batched_through: LogIndex,
    /// The current batch: entries that are applied, but not yet published.
    batch: Vec<AppliedEntry>,
}

impl Inner {
    /// A state from a snapshot.
    fn replace(&mut self, state: State, meta: SnapshotMeta) {
        let SnapshotMeta { last, members, members_at } = meta;
        (self.state, self.last) = (state, Some(last));
        (self.members, self.members_at) = (members, members_at);
        self.opinions.clear();
        self.rollback.begin(&self.state);
        self.compare();
    }

    /// One more entry is applied.
    pub(super) fn note(&mut self, entry: Entry) {
        self.rollback.note(entry, &self.state);
        self.compare();
    }

    /// Keeps what other members ask for.
    fn compare(&mut self) {
        let Some(last) = self.last else { return };
        self.opinions.push_back(StateHashes::of(last.index, &self.state));
        if self.opinions.len() > OPINIONS_KEPT_MAX {
            self.opinions.pop_front();
        }
        if let Some(order) = self.ordered
            && order.at <= last.index
        {
            self.ordered = None;
            // Nobody knows any more how it was there.
            if order.at == last.index {
                self.captured = Some((order, self.state.clone()));
            }
        }
    }
}

/// The applied state, shared. Clones are the same one.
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

    /// Held for one entry at a time.
    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        // Nobody sees a half-applied state: an entry that breaks a rule is taken back in here.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last applied entry and the state there.
    pub(crate) fn state(&self) -> (LogIndex, Arc<State>) {
        self.published().clone()
    }

    fn published(&self) -> MutexGuard<'_, (LogIndex, Arc<State>)> {
        self.published.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn clock(&self) -> MutexGuard<'_, ClusterClock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cluster's time when the boot clock of this member shows this.
    pub(crate) fn cluster_ms(&self, boot_ms: u64) -> u64 {
        self.clock().now_ms(boot_ms)
    }

    /// Another member has told its time when the boot clock of this member showed this.
    pub(crate) fn learn_time(&self, cluster_ms: u64, boot_ms: u64) {
        self.clock().learn(cluster_ms, boot_ms);
    }

    /// It was this late at least when the boot clock of this member showed this.
    pub(crate) fn hear_time(&self, cluster_ms: u64, boot_ms: u64) {
        self.clock().hear(cluster_ms, boot_ms);
    }

    /// What is applied from now on, with the state as of now: nothing falls between the two.
    pub(crate) fn subscribe(&self) -> (LogIndex, State, broadcast::Receiver<Update>) {
        let mut inner = self.lock();
        self.publish_batch(&mut inner);
        let updates = self.updates.subscribe();
        (inner.last.map_or(LogIndex(0), |last| last.index), inner.state.clone(), updates)
    }

    /// The index of the last applied entry, as it rises.
    pub(crate) fn index(&self) -> watch::Receiver<LogIndex> {
        self.index.subscribe()
    }

    /// What came of the entries up to this one, or of the last one if that comes earlier. None:
    /// it was too long ago.
    pub(crate) fn opinion(&self, index: LogIndex) -> Option<StateHashes> {
        let inner = self.lock();
        let last = inner.opinions.back()?;
        let first = inner.opinions.front()?.index;
        let at = index.min(last.index).0.checked_sub(first.0)?;
        // One for each entry, so the place follows from the index.
        inner.opinions.get(usize::try_from(at).ok()?).copied()
    }

    /// Keeps the state as it is at an entry, for [`Shared::captured`].
    pub(crate) fn order(&self, order: ScanRequest) {
        let mut inner = self.lock();
        inner.ordered = Some(order).filter(|order| inner.last.is_none_or(|l| l.index < order.at));
        if inner.last.is_some_and(|last| last.index == order.at) {
            inner.captured = Some((order, inner.state.clone()));
            self.capture.notify_one();
        }
    }

    /// The state that was ordered, once it is there.
    pub(crate) async fn captured(&self) -> (ScanRequest, State) {
        loop {
            if let Some(captured) = self.lock().captured.take() {
                return captured;
            }
            self.capture.notified().await;
        }
    }

    /// The last entry that broke a rule of the state, and the rule, since this member started.
    pub(crate) fn broken(&self) -> Option<(LogIndex, String)> {
        self.lock().broken.clone()
    }

    /// Whether anybody wants to know of updates.
    pub(super) fn is_watched(&self) -> bool {
        self.updates.receiver_count() > 0
    }

    /// Replaces the state by that of a snapshot.
    pub(super) fn install(&self, state: State, meta: SnapshotMeta) {
        let mut inner = self.lock();
        let index = meta.last.index;
        inner.replace(state, meta);
        self.publish(&inner, |_| Some(Update::Replaced(index)));
    }

    /// No subscriber needs the [`Transition`] of the entries up to this one.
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
        let is_last = entry.index == inner.batched_through;
        inner.batch.push(entry);
        if is_last {
            self.publish_batch(inner);
        }
    }

    pub(super) fn publish_batch(&self, inner: &mut Inner) {
        let batch = std::mem::take(&mut inner.batch);
        if !batch.is_empty() {
            self.publish(inner, |_| batch.into_iter().filter_map(AppliedEntry::into_update));
        }
    }

    /// Shows the state to readers, and notifies subscribers. The caller holds the lock of `inner`,
    /// so that updates arrive in order.
    fn publish<U: IntoIterator<Item = Update>>(
        &self,
        inner: &Inner,
        updates: impl FnOnce(Transition) -> U,
    ) {
        let index = inner.last.map_or(LogIndex(0), |last| last.index);
        let after = Arc::new(inner.state.clone());
        let (_, before) = std::mem::replace(&mut *self.published(), (index, Arc::clone(&after)));
        for update in updates(Transition { before, after }) {
            // It fails only without subscribers.
            let _ = self.updates.send(update);
        }
        if inner.captured.is_some() {
            self.capture.notify_one();
        }
        self.index.send_replace(index);
    }
}
