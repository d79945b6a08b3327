//! Preemption and fair share in the main simulation, under leader changes and node faults. Both
//! are enabled only from [`FIRST_PREEMPTION_SEED`] on, so that lower seeds still reproduce their
//! runs. The separate simulation `shared_cluster` checks that the right jobs are preempted.

use crate::world::World;
use yard_core::command::{ClusterCommand, Command, QueueConfig};
use yard_core::sharing::{QueuePolicy, QueueRules};
use yard_core::state::State;

/// The first seed whose queues preempt.
pub const FIRST_PREEMPTION_SEED: u64 = 4_000_000;

impl World {
    /// The settings that each queue starts with. The simulated operator restores them to restart a
    /// stopped queue.
    pub(crate) fn base_queue_config(&self) -> QueueConfig {
        if !self.scenario.has_preemption {
            return QueueConfig::default();
        }
        let policy = QueuePolicy {
            may_preempt: true,
            min_run_ms: 500,
            uses_fair_share: self.scenario.seed.is_multiple_of(2),
            ..QueuePolicy::DEFAULT
        };
        QueueConfig {
            preemptible: true,
            policy: Some(policy),
            rules: Some(QueueRules::NONE.with_recommended_values().into()),
            ..QueueConfig::default()
        }
    }

    pub(crate) fn record_preemption_coverage(&mut self, member_index: usize, command: &Command) {
        let state = &self.members[member_index].state;
        for point in reached_points(state, command) {
            self.record_coverage(point);
        }
    }
}

/// The coverage points that a command has reached, given the state after it.
fn reached_points(state: &State, command: &Command) -> Vec<&'static str> {
    let is_preempting = !state.sharing.preemptions.is_empty();
    let has_promises = !state.sharing.promises().is_empty();
    let is_new_leader = matches!(command, Command::Cluster(ClusterCommand::LeaderStarted));
    let points = [
        ("attempt preempted", is_preempting),
        ("leader changed during a preemption", is_new_leader && is_preempting),
        ("leader changed during a promise", is_new_leader && has_promises),
    ];
    points.into_iter().filter(|(_, is_reached)| *is_reached).map(|(point, _)| point).collect()
}
