//! Jobs report checkpoints and progress: now and then, more often when a stop has asked for one,
//! and also on machines that the cluster has given up.

use crate::world::World;
use yard_common::state::AssignmentState;
use yard_core::agent::{CheckpointReport, Input};

impl World {
    /// Lets the jobs of a machine report.
    pub(crate) fn report_checkpoints(&mut self, at: usize) {
        let Some(host) = &self.machines[at].agent else { return };
        let reports = |job| self.truth.jobs.get(&job).is_some_and(|j| j.plan.checkpoint.is_some());
        let running: Vec<_> = { host.agent.kept().records.values() }
            .filter(|one| one.state == AssignmentState::Running && reports(one.assignment.job))
            .map(|one| (one.id(), one.checkpoint, one.signal_at_ms.is_some()))
            .collect();
        for (id, last, answers_stop) in running {
            if answers_stop {
                self.reached("stop waited for a checkpoint");
            }
            if self.rng.chance(300) {
                let number = last.map_or(0, |(number, _)| number) + 1;
                let uri = format!("/c/{id}/{number}").into();
                let step = self.now_us / 1_000;
                let report = CheckpointReport { number, uri, step, answers_stop };
                self.agent_step(at, Input::Checkpoint(id, report));
            } else if answers_stop && self.rng.chance(500) {
                self.agent_step(at, Input::CheckpointProgress(id));
            }
        }
    }
}
