//! An acknowledged submission is never lost, creates one job, and reaches a terminal state. No job
//! exists without a request. This is part of property P1 in the parent module: an acknowledged job
//! is never lost, and ends in exactly one terminal state.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{JobId, RequestId};
use yard_core::command::{Actor, Reply};
use yard_core::event::Event;

/// Tracks the acknowledged submissions.
#[derive(Debug, Default)]
pub struct AckedSubmissionsSurvive {
    /// The job id that the client received for each request.
    acknowledged_jobs: BTreeMap<(Actor, RequestId), JobId>,
    /// The finished jobs that have left the state for the history database.
    archived_jobs: Vec<JobId>,
}

impl Invariant for AckedSubmissionsSurvive {
    fn name(&self) -> &'static str {
        "acked_submissions_survive"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Observation::ClientAnswered { actor, request, result: Ok(Reply::Job(job)), .. } => {
                let first_job = *self.acknowledged_jobs.entry((*actor, *request)).or_insert(*job);
                if first_job != *job {
                    return Err(format!(
                        "request {request} created job {first_job}, then job {job}"
                    ));
                }
            }
            Observation::CommandApplied(applied_command) => {
                for event in &applied_command.result.events {
                    if let Event::JobArchived(job) = event {
                        self.archived_jobs.push(*job);
                    }
                }
            }
            Observation::RunFinished { state, requests, .. } => {
                for ((actor, request), job) in &self.acknowledged_jobs {
                    let is_terminal =
                        state.jobs.get(*job).is_some_and(|job| job.state.is_terminal());
                    if !is_terminal && !self.archived_jobs.contains(job) {
                        return Err(format!("job {job} of {actor:?} {request} is lost"));
                    }
                }
                for (id, job) in state.jobs.iter() {
                    if !requests.contains_key(&(Actor::User(job.owner), job.request_id)) {
                        return Err(format!("no client requested job {id}"));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
