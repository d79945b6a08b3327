//! Decides whether a node's control stream works. Heartbeats take another path, so a node can hold
//! its lease although it receives no jobs and serves no logs.
//!
//! Times are from the leader's boot clock. A new leader starts with no history.

use crate::command::NodeCommand;
use crate::limits::{BRIEF_STREAM_MS, BRIEF_STREAMS_MAX, CONDITION_BYTES_MAX};
use crate::state::Node;
use yard_common::id::NodeId;
use yard_common::state::NodeState;

/// A stream must last at least this long to show that the node works again.
const RECOVERY_MS_MIN: u64 = 2_000;

/// What the leader has seen of one node's recent streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamHistory {
    /// When a stream was last opened or closed, or the history began.
    changed_at_ms: u64,
    is_open: bool,
    /// How many streams in a row were closed within [`BRIEF_STREAM_MS`].
    brief_count: u32,
    /// How long the last of those lasted.
    last_brief_ms: u64,
    /// Why the last stream was closed, as the leader saw it.
    error: String,
    /// Why the agent gave up a stream, which the leader cannot see; empty if it did not.
    agent_error: String,
}

impl StreamHistory {
    /// The history of a node that has had no stream since `now_ms`.
    #[must_use]
    pub fn new(now_ms: u64) -> StreamHistory {
        StreamHistory {
            changed_at_ms: now_ms,
            is_open: false,
            brief_count: 0,
            last_brief_ms: 0,
            error: String::new(),
            agent_error: String::new(),
        }
    }

    /// Records a new stream, which replaces any open one.
    pub fn on_opened(&mut self, now_ms: u64) {
        if self.is_open {
            self.on_closed("the agent opened another stream", now_ms);
        }
        self.is_open = true;
        self.changed_at_ms = now_ms;
    }

    /// Records the end of the open stream.
    pub fn on_closed(&mut self, error: &str, now_ms: u64) {
        let duration_ms = now_ms.saturating_sub(self.changed_at_ms);
        if duration_ms >= BRIEF_STREAM_MS {
            *self = StreamHistory::new(now_ms);
        } else {
            self.brief_count = self.brief_count.saturating_add(1);
            self.last_brief_ms = duration_ms;
        }
        self.is_open = false;
        self.changed_at_ms = now_ms;
        self.error = shortened(error);
    }

    /// Records that the leader refuses the open stream. The agent would send the same again, so
    /// there is no need to wait for repetitions.
    pub fn on_refused(&mut self) {
        self.brief_count = self.brief_count.max(BRIEF_STREAMS_MAX);
        self.agent_error.clear();
    }

    /// Records the agent's own account of why its previous stream ended.
    pub fn set_agent_error(&mut self, error: &str) {
        self.agent_error = shortened(error);
    }

    /// The command that brings the node's state in line with this history, if one is due. A node
    /// may go without a stream for `reconnect_ms`. `state_now_ms` is the cluster time.
    #[must_use]
    pub fn evaluate(
        &mut self,
        (id, node): (NodeId, &Node),
        state_now_ms: u64,
        reconnect_ms: u64,
        now_ms: u64,
    ) -> Option<NodeCommand> {
        // A stream that ends with its node or its agent says nothing about the next one.
        if node.state != NodeState::Up || node.is_away_for_maintenance(state_now_ms) {
            let is_open = self.is_open;
            *self = StreamHistory { is_open, ..StreamHistory::new(now_ms) };
            return None;
        }
        let reason = match self.verdict(reconnect_ms, now_ms) {
            // The first cause stays. Later ones may differ each time, and each costs a command.
            Verdict::Broken(reason) if node.stream_fault.is_none() => Some(reason),
            Verdict::Works if node.stream_fault.is_some() => None,
            Verdict::Broken(_) | Verdict::Works | Verdict::Undecided => return None,
        };
        Some(NodeCommand::SetStreamFault { node: id, reason })
    }

    fn verdict(&mut self, reconnect_ms: u64, now_ms: u64) -> Verdict {
        let age_ms = now_ms.saturating_sub(self.changed_at_ms);
        let keeps_breaking = self.brief_count >= BRIEF_STREAMS_MAX;
        // A stream that only lasts as long as the broken ones did proves nothing.
        if self.is_open && age_ms >= RECOVERY_MS_MIN.max(2 * self.last_brief_ms) {
            if keeps_breaking {
                (self.brief_count, self.last_brief_ms) = (0, 0);
            }
            return Verdict::Works;
        }
        let reason = if keeps_breaking {
            let error = if self.agent_error.is_empty() { &self.error } else { &self.agent_error };
            format!("the agent's connection to the leader keeps breaking: {error}")
        } else if !self.is_open && age_ms >= reconnect_ms {
            "the agent sends heartbeats, but does not connect to the leader: see its log".into()
        } else {
            return Verdict::Undecided;
        };
        Verdict::Broken(shortened(&reason))
    }
}

fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(CONDITION_BYTES_MAX)].into()
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Works,
    Broken(String),
    Undecided,
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECONNECT_MS: u64 = 15_000;

    /// A history after `count` streams of `duration_ms` each, and the time at its end.
    fn after_streams(count: u32, duration_ms: u64) -> (StreamHistory, u64) {
        let mut history = StreamHistory::new(0);
        let mut now_ms = 0;
        for _ in 0..count {
            history.on_opened(now_ms);
            now_ms += duration_ms;
            // The leader evaluates all the time.
            let _ = history.verdict(RECONNECT_MS, now_ms);
            history.on_closed("timed out", now_ms);
        }
        (history, now_ms)
    }

    fn is_broken(history: &mut StreamHistory, now_ms: u64) -> bool {
        matches!(history.verdict(RECONNECT_MS, now_ms), Verdict::Broken(_))
    }

    #[test]
    fn only_many_brief_streams_in_a_row_are_a_fault() {
        for (count, duration_ms, expected) in [
            (BRIEF_STREAMS_MAX, 10, true),
            (BRIEF_STREAMS_MAX, BRIEF_STREAM_MS - 1, true),
            (BRIEF_STREAMS_MAX - 1, 10, false),
            (100, BRIEF_STREAM_MS, false),
        ] {
            let (mut history, now_ms) = after_streams(count, duration_ms);
            assert_eq!(is_broken(&mut history, now_ms), expected, "{count} of {duration_ms} ms");
        }
    }

    #[test]
    fn a_stream_must_outlast_the_broken_ones() {
        let (mut history, now_ms) = after_streams(BRIEF_STREAMS_MAX, 10_000);
        history.on_opened(now_ms);
        assert!(is_broken(&mut history, now_ms + 19_999));
        assert_eq!(history.verdict(RECONNECT_MS, now_ms + 20_000), Verdict::Works);
        history.on_closed("reset", now_ms + 21_000);
        assert!(!is_broken(&mut history, now_ms + 21_000), "the count has started again");
    }

    #[test]
    fn a_refusal_counts_immediately_and_names_its_cause() {
        let mut history = StreamHistory::new(0);
        history.on_opened(0);
        history.on_refused();
        history.on_closed(&"too many labels. ".repeat(100), 5);
        let Verdict::Broken(reason) = history.verdict(RECONNECT_MS, 5) else { panic!("no fault") };
        assert!(
            reason.contains("breaking: too many labels") && reason.len() <= CONDITION_BYTES_MAX
        );
    }

    #[test]
    fn a_node_without_a_stream_gets_time_to_reconnect() {
        let mut history = StreamHistory::new(1_000);
        assert_eq!(history.verdict(RECONNECT_MS, RECONNECT_MS), Verdict::Undecided);
        assert!(is_broken(&mut history, 1_000 + RECONNECT_MS));
    }
}
