//! How far each log stream has been exported to the job's `logs.dir`. The exporter writes these
//! offsets. The log monitor reads them before it discards part of a log to enforce the size limit.

use super::monitor::TaskAttempt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use yard_agent_base::logs::{StreamKind, WriterId};

/// A log stream of an attempt on this node.
pub(super) type StreamId = (TaskAttempt, WriterId, StreamKind);

/// The offset of each stream's first unexported byte. Clones share the same map.
#[derive(Clone, Debug, Default)]
pub(super) struct ExportedOffsets(Arc<Mutex<BTreeMap<StreamId, u64>>>);

impl ExportedOffsets {
    /// The offset of the stream's first unexported byte; 0 for an unknown stream.
    pub(super) fn exported_offset(&self, stream: StreamId) -> u64 {
        let offsets = self.0.lock();
        offsets.get(&stream).copied().unwrap_or(0)
    }

    pub(super) fn set_exported_offset(&self, stream: StreamId, offset: u64) {
        self.0.lock().insert(stream, offset);
    }

    /// Removes the offsets of an attempt whose export is complete or abandoned.
    pub(super) fn remove_attempt(&self, attempt: TaskAttempt) {
        let mut offsets = self.0.lock();
        offsets.retain(|(stream_attempt, ..), _| *stream_attempt != attempt);
    }
}
