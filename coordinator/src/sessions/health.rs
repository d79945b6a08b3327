//! Keeps the history of each node's control streams on the leader, for
//! [`yard_core::stream_health`].

use super::control::idle_timeout;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use yard_common::id::NodeId;
use yard_core::command::NodeCommand;
use yard_core::state::State;
use yard_core::stream_health::StreamHistory;

/// A node may go without a stream for this many idle timeouts, which grow with the fleet.
const RECONNECT_IDLE_TIMEOUTS: u32 = 2;

/// The histories of this leader's term.
#[derive(Default)]
pub(crate) struct StreamHistories(Mutex<BTreeMap<NodeId, Entry>>);

struct Entry {
    /// The serial number of the node's newest stream; 0 if it has had none.
    serial: u64,
    history: StreamHistory,
}

impl StreamHistories {
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    pub(super) fn on_opened(&self, node: NodeId, serial: u64, now_ms: u64) {
        let mut entries = self.0.lock();
        let entry = entries.entry(node).or_insert_with(|| Entry::new(now_ms));
        entry.serial = serial;
        entry.history.on_opened(now_ms);
    }

    /// Changes a node's history, unless a newer stream has replaced the one with this `serial`.
    pub(super) fn update(
        &self,
        node: NodeId,
        serial: u64,
        change: impl FnOnce(&mut StreamHistory),
    ) {
        if let Some(entry) = self.0.lock().get_mut(&node).filter(|entry| entry.serial == serial) {
            change(&mut entry.history);
        }
    }

    /// The commands that record which nodes' streams are broken, or work again.
    pub(crate) fn evaluate(&self, state: &State, now_ms: u64) -> Vec<NodeCommand> {
        let reconnect_time = RECONNECT_IDLE_TIMEOUTS * idle_timeout(state.nodes.len());
        let reconnect_ms = u64::try_from(reconnect_time.as_millis()).unwrap_or(u64::MAX);
        let mut entries = self.0.lock();
        entries.retain(|node, _| state.nodes.get(*node).is_some());
        let evaluate = |(id, node)| {
            let entry = entries.entry(id).or_insert_with(|| Entry::new(now_ms));
            entry.history.evaluate((id, node), state.now_ms(), reconnect_ms, now_ms)
        };
        state.nodes.iter().filter_map(evaluate).collect()
    }
}

impl Entry {
    fn new(now_ms: u64) -> Entry {
        Entry { serial: 0, history: StreamHistory::new(now_ms) }
    }
}
