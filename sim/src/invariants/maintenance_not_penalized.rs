//! A maintenance window does not count as missed heartbeats. Once a node's agent has returned
//! during a window that the leader has seen, that leader must wait a whole lease duration before it
//! marks the node `Lost`. Part of property P7 (see the parent module).

use super::{Invariant, Observation};
use crate::clock::{Micros, US_PER_MS};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{LeaderId, NodeId};
use yard_core::command::{Command, NodeCommand};

/// The lease duration of 3 s, as measured by a clock that is fast by a thousandth.
const LEASE_US: Micros = 2_997 * US_PER_MS;

/// The shortest maintenance window that a leader is certain to observe. The leader polls its state
/// only twice a second, and a slow disk delays changes to that state.
const VISIBLE_WINDOW_US_MIN: Micros = 2_500 * US_PER_MS;

/// Tracks the maintenance windows, and the agents' returns from them.
#[derive(Debug, Default)]
pub struct MaintenanceNotPenalized {
    maintenance_windows: BTreeMap<NodeId, Window>,
    /// The current leader, and when its first command was applied.
    leader: Option<(LeaderId, Micros)>,
    /// The returns from those maintenance windows that were long enough for the leader to observe.
    returns_from_maintenance: BTreeMap<NodeId, AgentReturn>,
}

/// A node's maintenance window.
#[derive(Debug)]
struct Window {
    /// The start, by the simulator's own, exact clock.
    started_at_us: Micros,
    /// The end, in cluster time.
    ends_at_ms: u64,
}

/// An agent's return from a maintenance window.
#[derive(Debug)]
struct AgentReturn {
    returned_at_us: Micros,
    /// The leader at that time.
    leader: LeaderId,
}

impl Invariant for MaintenanceNotPenalized {
    fn name(&self) -> &'static str {
        "maintenance_not_penalized"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::CommandApplied(applied_command) = observation else { return Ok(()) };
        let leader_since_us = match self.leader {
            Some((leader, since_us)) if leader == applied_command.envelope.leader => since_us,
            Some(_) | None => truth.now_us,
        };
        self.leader = Some((applied_command.envelope.leader, leader_since_us));
        let Command::Node(command) = applied_command.command else { return Ok(()) };
        // Neither a repeated request nor a command without events extends a window.
        let result = applied_command.result;
        if result.reply.is_err() || applied_command.is_repeated_request || result.events.is_empty()
        {
            return Ok(());
        }
        let now_ms = applied_command.envelope.stamp.cluster_ms;
        match command {
            // A window of length 0, like `AgentReconnected`, reports the agent's return.
            NodeCommand::SetMaintenance { node, duration_ms: 0 }
            | NodeCommand::AgentReconnected(node) => {
                let open_window = self
                    .maintenance_windows
                    .remove(node)
                    .filter(|window| window.ends_at_ms > now_ms);
                let was_visible = open_window.is_some_and(|Window { started_at_us, .. }| {
                    truth.now_us >= started_at_us.max(leader_since_us) + VISIBLE_WINDOW_US_MIN
                });
                if was_visible {
                    let leader = applied_command.envelope.leader;
                    let agent_return = AgentReturn { returned_at_us: truth.now_us, leader };
                    self.returns_from_maintenance.insert(*node, agent_return);
                }
            }
            NodeCommand::SetMaintenance { node, duration_ms }
            | NodeCommand::ShuttingDown { node, duration_ms } => {
                let empty_window = Window { started_at_us: truth.now_us, ends_at_ms: now_ms };
                let Window { started_at_us, ends_at_ms } =
                    self.maintenance_windows.entry(*node).or_insert(empty_window);
                if *ends_at_ms <= now_ms {
                    *started_at_us = truth.now_us;
                }
                *ends_at_ms = (*ends_at_ms).max(now_ms + duration_ms);
            }
            NodeCommand::MarkLost(mark_lost) => {
                let Some(AgentReturn { returned_at_us, leader }) =
                    self.returns_from_maintenance.get(&mark_lost.node)
                else {
                    return Ok(());
                };
                let elapsed_us = truth.now_us - returned_at_us;
                if elapsed_us < LEASE_US && *leader == applied_command.envelope.leader {
                    return Err(format!(
                        "node {} was marked Lost {} ms after its agent returned",
                        mark_lost.node,
                        elapsed_us / US_PER_MS
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
