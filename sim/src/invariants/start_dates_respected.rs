//! A job's `not_before` date is enforced by the leader's wall clock: no job starts before its date,
//! and none waits for a date that has passed, even after a long time without a leader.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::JobId;
use yard_core::command::Reply;
use yard_core::event::Event;
use yard_core::state::Timer;

/// The tolerated difference between two wall-clock readings. The state does not move its timers
/// for small jumps of the wall clock.
const CLOCK_TOLERANCE_MS: u64 = 2_000;

/// Tracks the jobs whose `not_before` date no leader's wall clock has reached yet.
#[derive(Debug, Default)]
pub struct StartDatesRespected {
    not_before_wall_ms_by_job: BTreeMap<JobId, u64>,
}

impl Invariant for StartDatesRespected {
    fn name(&self) -> &'static str {
        "start_dates_respected"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(observed) = observation else { return Ok(()) };
        let state = observed.state;
        let now_wall_ms = observed.state.clock.wall_ms;
        // A repeated request gets its old reply. Its job must not be tracked again: the job's date
        // may have been reached before the wall clock jumped back.
        let is_new_request = !observed.is_repeated_request;
        if let Some(Reply::Job(id)) = observed.result.reply.as_ref().ok().filter(|_| is_new_request)
        {
            let not_before_wall_ms =
                state.jobs.get(*id).and_then(|job| job.compiled.not_before_wall_ms);
            // The command may have replaced an existing job's spec, so forget any earlier date.
            self.not_before_wall_ms_by_job.remove(id);
            self.not_before_wall_ms_by_job
                .extend(not_before_wall_ms.map(|not_before_wall_ms| (*id, not_before_wall_ms)));
        }
        self.not_before_wall_ms_by_job.retain(|_, not_before_wall_ms| {
            *not_before_wall_ms > now_wall_ms.saturating_add(CLOCK_TOLERANCE_MS)
        });
        for event in &observed.result.events {
            if let Event::AllocationGranted { job: id, .. } = event
                && let Some(not_before_wall_ms) = self.not_before_wall_ms_by_job.get(id)
            {
                return Err(format!(
                    "job {id} started at {now_wall_ms}, before {not_before_wall_ms}"
                ));
            }
        }
        // No job may still be blocked by a date that has passed.
        for (_, timer) in state.timers.iter() {
            let Timer::NotBefore(id) = timer else { continue };
            let job = state.jobs.get(id).filter(|job| job.blockers.earliest_start_at_ms > 0);
            let not_before_wall_ms =
                job.and_then(|job| job.compiled.not_before_wall_ms).unwrap_or(u64::MAX);
            if not_before_wall_ms.saturating_add(CLOCK_TOLERANCE_MS) < now_wall_ms {
                return Err(format!(
                    "job {id} still waits for {not_before_wall_ms} at {now_wall_ms}"
                ));
            }
        }
        Ok(())
    }
}
