//! A model of an assignment's checkpoint stage: it restores a checkpoint before the ranks start,
//! and delays the assignment's end until its last checkpoint is copied.

use super::Place;
use super::activities::{Activity, ActivityState};
use crate::clock::{Micros, US_PER_MS};
use crate::message::ShimWork;
use crate::shim::Shim;
use crate::world::{Phase, World};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_core::agent::{AssignmentId, Input};
use yard_core::checkpoints::{CheckpointEvent, ResumePoint, SaveStatus};

/// The interval at which a stage checks whether it can finish.
const POLL_INTERVAL_US: Micros = 200 * US_PER_MS;
/// How long a restore is retried while no copy of a part can be read.
const RESTORE_TIMEOUT_MS: u64 = 15_000;

impl World {
    /// Runs the stage that must finish before a shim's next step. Returns whether that step must
    /// wait, in which case it is scheduled again.
    pub(crate) fn try_defer_for_checkpoint_stage(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        work: ShimWork,
    ) -> bool {
        let is_managed = |shim: &&Shim| self.ground_truth.has_managed_checkpoints(shim.job);
        let shim = self.machines[machine_index].shims.get(&id);
        let Some(shim) = shim.filter(|_| self.scenario.has_managed_checkpoints).filter(is_managed)
        else {
            return false;
        };
        let is_finished = if work == ShimWork::PreparationFinished && shim.is_active() {
            self.try_restore(machine_index, id)
        } else if work == ShimWork::Reaped && !shim.is_reaped && shim.started_count > 0 {
            self.try_finish_save(machine_index, id)
        } else {
            true
        };
        if !is_finished {
            self.schedule_shim_work(machine_index, id, POLL_INTERVAL_US, work);
        }
        !is_finished
    }

    /// Tries to restore an assignment's checkpoint, and returns whether the restore is over. It is
    /// over once it has succeeded, or has failed and so failed the preparation.
    fn try_restore(&mut self, machine_index: usize, id: AssignmentId) -> bool {
        let member_index = self.up_to_date_member_index();
        let plan =
            member_index.and_then(|index| self.members[index].state.resume_plan(id.allocation));
        let restored_step =
            plan.as_ref().filter(|plan| !plan.is_chosen_unavailable).and_then(|plan| {
                // Without a checkpoint, the ranks start at step 0.
                let Some(point) = &plan.checkpoint else { return Some(0) };
                self.read_all_parts(machine_index, id, point).then_some(point.step)
            });
        let machine = &mut self.machines[machine_index];
        let now_ms = machine.clock.boot_ms(self.now_us);
        let Some(shim) = machine.shims.get_mut(&id) else { return true };
        if let Some(step) = restored_step {
            shim.resumed_step = step;
            return true;
        }
        let has_failed = plan.is_some_and(|plan| plan.is_chosen_unavailable)
            || now_ms > shim.created_at_ms + RESTORE_TIMEOUT_MS;
        if has_failed {
            self.fail_preparation(machine_index, id, ExitCause::PrepareFailed(PrepareStep::Mount));
            self.record_coverage("restore of a checkpoint failed");
        }
        has_failed
    }

    /// Returns whether all parts of the checkpoint could be read. Reports the copies that are lost.
    fn read_all_parts(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        point: &ResumePoint,
    ) -> bool {
        point.parts.iter().all(|location| {
            let (source, losses) = self.read_archive(machine_index, location);
            let Some(host) = &mut self.machines[machine_index].agent else { return false };
            let activities = &mut host.checkpoint_worker.activities;
            let events = &mut activities.entry(Activity::ReportLostCopies(id)).or_default().events;
            if events.is_empty() {
                events.extend(
                    losses.into_iter().map(|loss| CheckpointEvent::Part(location.id, loss)),
                );
            }
            if source == Some(Place::Durable) {
                self.record_coverage("checkpoint restored from durable storage");
            } else if source
                .is_some_and(|place| place != Place::Machine(location.origin.0 as usize))
            {
                self.record_coverage("checkpoint restored from a replica");
            }
            source.is_some()
        })
    }

    /// Reports that the ranks have exited, and returns whether the assignment may end. The real
    /// stage has a timeout. The model times out only while faults are injected, so that an
    /// endless wait afterwards fails the run.
    fn try_finish_save(&mut self, machine_index: usize, id: AssignmentId) -> bool {
        if self.phase == Phase::InjectingFaults && self.rng.chance_permille(10) {
            return true;
        }
        self.step_agent(machine_index, Input::Saving(id));
        let Some(host) = &mut self.machines[machine_index].agent else { return false };
        let worker = &mut host.checkpoint_worker;
        let activity_state =
            worker.activities.entry(Activity::ReportRanksExited(id)).or_insert_with(|| {
                let has_new_files = self.rng.chance_permille(300);
                let mut activity_state = ActivityState::default();
                activity_state.events.push_back(CheckpointEvent::RanksExited {
                    assignment: id,
                    has_new_files,
                    deleted_directories: None,
                });
                activity_state
            });
        let Some(work) = worker.work.as_ref().filter(|_| activity_state.events.is_empty()) else {
            return false;
        };
        let listed = work.assignments.iter().find(|listed| listed.id == id);
        let status = listed.map_or(SaveStatus::Done, |listed| listed.save_status);
        if status == SaveStatus::Copying {
            self.record_coverage("attempt waited for the copy of a checkpoint");
        }
        status == SaveStatus::Done
    }
}
