//! `not_before` follows the calendar of whoever leads: nothing starts before its date, and nothing
//! waits for a date that has passed, however long nobody led (P8).

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::JobId;
use yard_core::command::Reply;
use yard_core::event::Event;
use yard_core::state::Timer;

/// How far two readings of clocks may lie apart: small steps are not followed.
const SLACK_MS: u64 = 2_000;

/// Jobs whose date no leader has seen come, with that date.
#[derive(Debug, Default)]
pub struct DatesKept {
    ahead: BTreeMap<JobId, u64>,
}

impl Invariant for DatesKept {
    fn name(&self) -> &'static str {
        "dates_kept"
    }

    fn see(&mut self, seen: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = seen else { return Ok(()) };
        let state = step.state;
        let wall_ms = step.state.clock.wall_ms;
        // What is answered a second time was not done again: the clock may have gone back since.
        let is_new = !step.applied.events.is_empty();
        if let Some(Reply::Job(id)) = step.applied.reply.as_ref().ok().filter(|_| is_new) {
            let date_ms = state.jobs.get(*id).and_then(|job| job.plan.not_before_wall_ms);
            // A job that is replaced has the date of the new one, or none.
            self.ahead.remove(id);
            self.ahead.extend(date_ms.map(|date_ms| (*id, date_ms)));
        }
        self.ahead.retain(|_, date_ms| *date_ms > wall_ms.saturating_add(SLACK_MS));
        for fact in &step.applied.events {
            if let Event::Granted { job: id, .. } = fact
                && let Some(date_ms) = self.ahead.get(id)
            {
                return Err(format!("job {id} started at {wall_ms}, before {date_ms}"));
            }
        }
        for (_, timer) in state.timers.iter() {
            let Timer::NotBefore(id) = timer else { continue };
            let job = state.jobs.get(id).filter(|job| job.waits.until_ms > 0);
            let date_ms = job.and_then(|job| job.plan.not_before_wall_ms).unwrap_or(u64::MAX);
            if date_ms.saturating_add(SLACK_MS) < wall_ms {
                return Err(format!("job {id} waits for {date_ms}, and it is {wall_ms}"));
            }
        }
        Ok(())
    }
}
