//! A model of the agent's wait for the second copy of an attempt's outputs. It delays the event
//! `Reaped` of each job that saves results, as the real driver does.

use crate::clock::{Micros, US_PER_MS};
use crate::message::Event;
use crate::world::World;
use yard_common::state::AssignmentState;
use yard_core::agent::{AssignmentId, Input, ShimEvent};
use yard_core::feature;

const POLL_INTERVAL_US: Micros = 200 * US_PER_MS;
/// A longer wait is reported.
const SLOW_COPY_THRESHOLD_US: Micros = 1_000 * US_PER_MS;
/// How long the copies of successive allocations take.
const COPY_DURATIONS_MS: [u64; 4] = [0, 3_000, 400, 1_600];

/// An assignment's wait. A crash of the agent starts it again.
#[derive(Clone, Copy, Debug)]
pub struct CopyWait {
    since_us: Micros,
    is_reported: bool,
}

impl World {
    /// Passes a shim's event to its agent, unless the outputs must be copied first.
    pub(crate) fn on_shim_event(&mut self, index: usize, id: AssignmentId, event: ShimEvent) {
        if event == ShimEvent::Reaped && self.continue_copy_wait(index, id) {
            let start_count = self.machines[index].agent_start_count;
            let event = Event::ShimEventArrived { machine_index: index, start_count, id, event };
            return self.schedule_after(POLL_INTERVAL_US, event);
        }
        self.step_agent(index, Input::Shim(id, event));
    }

    /// Advances an assignment's wait, and returns whether it continues.
    fn continue_copy_wait(&mut self, machine_index: usize, id: AssignmentId) -> bool {
        let level = self.scenario.feature_level();
        let Some(agent) = &mut self.machines[machine_index].agent else { return false };
        let jobs = &self.ground_truth.jobs;
        let record = agent.automaton.persistent_state().records.get(&id).filter(|record| {
            let job = jobs.get(&record.assignment.job);
            let has_run = record.started_count > 0 && record.state != AssignmentState::Reaped;
            has_run && job.is_some_and(|job| job.compiled.saves_results())
        });
        let Some(record) = record else { return false };
        let new_wait = CopyWait { since_us: self.now_us, is_reported: false };
        let wait = agent.copy_waits.entry(id).or_insert(new_wait);
        let elapsed_us = self.now_us - wait.since_us;
        let choice = (id.allocation.0 as usize + machine_index) % COPY_DURATIONS_MS.len();
        if !self.scenario.has_slow_copies() || elapsed_us >= COPY_DURATIONS_MS[choice] * US_PER_MS {
            self.ground_truth.copied_outputs.insert((machine_index, id));
            return false;
        }
        if wait.is_reported && !record.needs_copy(level) {
            self.record_coverage("wait for copies of outputs ended early");
            return false;
        }
        let is_slow = elapsed_us >= SLOW_COPY_THRESHOLD_US;
        let must_report = is_slow && !std::mem::replace(&mut wait.is_reported, true);
        self.step_agent(machine_index, Input::Saving(id));
        if must_report && level >= feature::VERIFIED_RESULTS {
            self.record_coverage("attempt waited for copies of outputs");
            self.step_agent(machine_index, Input::AwaitsCopy(id));
        }
        true
    }
}
