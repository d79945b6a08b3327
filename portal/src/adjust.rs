//! Changes the time limit, the priority or the concurrency limit of an unfinished job, as
//! `yard set` does.

use crate::actions::{Outcome, success_outcome};
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::submit::derive_request_id;
use schemars::JsonSchema;
use serde::Deserialize;
use yard_common::Diagnostic;
use yard_proto::v1;
use yard_sdk::adjust::{describe_changes, resolve_time_limit_ms};

/// The settings to change. An absent field keeps its value.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct JobSettings {
    /// The time limit per attempt, such as `2d`; a change to it, such as `+12h`; or `none`.
    time_limit: Option<String>,
    /// The priority within the queue.
    #[schemars(range(min = -1000, max = 1000))]
    priority: Option<i32>,
    /// The maximum number of an array's tasks that run concurrently; 0 removes the limit.
    max_running: Option<u32>,
    /// Exceeds the queue's maximums, even if that delays waiting jobs. Only for cluster operators.
    force: bool,
}

pub(crate) async fn set_job(
    caller: AuthenticatedUser,
    job_id: u64,
    JobSettings { time_limit, priority, max_running, force }: JobSettings,
) -> Result<Outcome> {
    if time_limit.is_none() && priority.is_none() && max_running.is_none() {
        let message = format!("cannot change job {job_id}: no setting was given");
        return Err(WebError::invalid(message, "give a new value for at least one"));
    }
    let request_id = caller.request_id.as_ref().map(|text| format!("{text} {job_id}"));
    let request_id = derive_request_id(request_id);
    let mut request =
        v1::AdjustRequest { job_id, priority, running_max: max_running, ..Default::default() };
    if let Some(time_limit) = time_limit {
        let job = caller.client.job(v1::GetJobRequest { job_id }).await?.job.unwrap_or_default();
        let limit_ms = resolve_time_limit_ms("time_limit", time_limit.trim(), job.time_limit_ms);
        request.time_limit_ms =
            Some(limit_ms.map_err(|error| WebError::from(error).in_field("time_limit"))?);
    }
    let response = if force {
        let request = v1::ForceAdjustRequest { request_id, adjustment: Some(request) };
        caller.client.call(request).await?
    } else {
        caller.client.adjust(v1::AdjustRequest { request_id, ..request }).await?
    };
    caller.add_warnings(response.warnings.iter().map(|it| Diagnostic::from(it).summary()));
    let changes =
        describe_changes(&response.before.unwrap_or_default(), &response.after.unwrap_or_default());
    let changes = changes.lines().collect::<Vec<_>>().join("; ");
    Ok(success_outcome(&caller, format!("job {job_id}: {changes}")))
}
