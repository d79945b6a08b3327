//! `yard set`: changes a job's priority, time limit or concurrency limit, or turns on its
//! checkpoints.

use super::allocations_of;
use super::explain::policies::reservation_stop_warning;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use yard_common::id::JobId;
use yard_common::spec::policy::Checkpoint;
use yard_common::spec::{JobFields, JobSpec};
use yard_core::command::{Command, JobAdjustment, JobCommand};
use yard_core::job::CheckpointPolicy;
use yard_core::state::Job;
use yard_proto::v1;

impl Api {
    pub(super) async fn adjust_job(
        &self,
        caller: &ApiCaller,
        request: v1::AdjustRequest,
    ) -> Result<v1::AdjustResponse, Refusal> {
        let is_forced = false;
        self.commit_adjustment(caller, request, is_forced).await
    }

    pub(super) async fn force_adjust_job(
        &self,
        caller: &ApiCaller,
        request: v1::ForceAdjustRequest,
    ) -> Result<v1::AdjustResponse, Refusal> {
        let adjustment = request.adjustment.unwrap_or_default();
        let request = v1::AdjustRequest { request_id: request.request_id, ..adjustment };
        let is_forced = true;
        self.commit_adjustment(caller, request, is_forced).await
    }

    async fn commit_adjustment(
        &self,
        caller: &ApiCaller,
        request: v1::AdjustRequest,
        is_forced: bool,
    ) -> Result<v1::AdjustResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let (job_id, job) = view.job(request.job_id)?;
        let adjustment = JobAdjustment {
            priority: request.priority,
            time_limit_ms: request.time_limit_ms,
            running_max: request.running_max,
            force_marker: is_forced.then_some(true),
        };
        let force_hint: Option<String> = (!is_forced && needs_force(&view, job, &adjustment))
            .then(|| "an operator of the cluster can exceed it with `yard set --force`".into());
        let command = Command::Job(if request.checkpoint {
            protect_command((job_id, job), &adjustment)?
        } else {
            JobCommand::Adjust { job: job_id, adjustment }
        });
        let result = self.write_as_user(caller, &request.request_id, command).await;
        let outcome = result.map_err(|refusal| {
            if refusal.is_invalid() { refusal.with_notes(force_hint.as_slice()) } else { refusal }
        })?;
        let mut response = v1::AdjustResponse {
            before: Some(yard_convert::job_to_proto(&view.state, job_id, job)),
            applied_index: outcome.index.0,
            ..v1::AdjustResponse::default()
        };
        let view = self.local_view(caller)?;
        if let Some(job) = view.state.jobs.get(job_id) {
            response.after = Some(yard_convert::job_to_proto(&view.state, job_id, job));
            if request.time_limit_ms.is_some() {
                response.warnings.extend(reservation_warning(&view, job));
            }
        }
        Ok(response)
    }
}

/// The command that gives a job `checkpoint: true`.
fn protect_command(
    (id, job): (JobId, &Job),
    others: &JobAdjustment,
) -> Result<JobCommand, Refusal> {
    if *others != JobAdjustment::default() {
        return Err(Refusal::invalid("checkpoint", "change the other settings separately"));
    }
    let checkpoint = Checkpoint::of_working_directory();
    let policy = CheckpointPolicy {
        wait_ms: checkpoint.wait_ms(),
        total_wait_ms_max: checkpoint.max_grace.ms(),
    };
    let to_refusal = |problems| Refusal::from(&problems);
    let mut fields = JobFields::clone(&*JobSpec::from_json(&job.spec).map_err(to_refusal)?);
    fields.checkpoint = Some(checkpoint);
    let spec = JobSpec::from_fields(&fields).map_err(to_refusal)?.to_json().into();
    Ok(JobCommand::Protect { job: id, revision: job.revision, spec, policy })
}

/// Whether an adjustment exceeds a maximum of the job's queue.
fn needs_force(view: &View, job: &Job, adjustment: &JobAdjustment) -> bool {
    let queue = &view.state.queues[job.queue].settings;
    // A requested time limit of 0 means no limit, which exceeds any maximum.
    let is_too_long = |limit_ms: u64| {
        queue.time_limit_max_ms.is_some_and(|max_ms| limit_ms == 0 || limit_ms > max_ms)
    };
    adjustment.time_limit_ms.is_some_and(is_too_long)
        || adjustment.priority.is_some_and(|priority| priority > queue.job_priority_max)
}

/// A warning if a reservation will stop an attempt before the job's time limit does.
fn reservation_warning(view: &View, job: &Job) -> Option<v1::Warning> {
    let mut allocations = allocations_of(job).into_iter();
    let message = allocations.find_map(|id| reservation_stop_warning(view, id))?;
    Some(v1::Warning { field: "time_limit".into(), message, fix: String::new() })
}
