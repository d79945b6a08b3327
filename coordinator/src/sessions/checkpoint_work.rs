//! Sends each node its work for managed checkpoints (docs/adr/checkpoints.md).

use yard_common::id::{Generation, NodeId};
use yard_core::checkpoints::NodeWork;
use yard_core::state::State;

/// The last work that one control stream has sent, and the node's generation when it was computed.
/// Every change of a node's work raises its generation.
#[derive(Default)]
pub(super) struct SentCheckpointWork(Option<(Generation, NodeWork)>);

impl SentCheckpointWork {
    /// Returns the node's work, and records it as sent. `None` if the agent already has it.
    pub(super) fn next_work_to_send(&mut self, state: &State, id: NodeId) -> Option<&NodeWork> {
        let node = state.nodes.get(id)?;
        let is_current =
            self.0.as_ref().is_some_and(|(generation, _)| *generation == node.generation);
        if is_current {
            return None;
        }
        let mut work =
            NodeWork { incarnation: Some(state.incarnation), ..state.checkpoint_work(id) };
        let records = work.archives.iter_mut().filter_map(|archive| archive.record.as_mut());
        records.for_each(|record| crate::survivors::sign(state, record));
        let has_changed = self.0.as_ref().is_none_or(|(_, sent_work)| *sent_work != work);
        let (_, work) = self.0.insert((node.generation, work));
        has_changed.then_some(work)
    }
}
