//! Lists a job's attempts: the finished ones from the attempt history, and the current ones from
//! the state. An array can have many thousands, so only those of the requested page are converted.

use super::ended_attempts;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::attempts::AllocationRecord;
use yard_common::id::{AllocationId, JobId, TaskRange};
use yard_convert::{TaskIndices, ToProto};
use yard_core::state::{Job, State};
use yard_proto::convert::page;
use yard_proto::{convert, v1};

impl Api {
    pub(super) async fn list_attempts(
        &self,
        caller: &ApiCaller,
        request: v1::AttemptsRequest,
    ) -> Result<v1::AttemptsResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        if let Some(record) = self.find_archived_job(&view, request.job_id).await? {
            return view.archived_attempts(record, &request);
        }
        let (job_id, job) = view.job(request.job_id)?;
        let user_range = convert::task_range_from_proto(request.tasks.as_ref())?;
        let after_id = page::after_number::<u64>(request.page.as_ref())?;
        // Users name tasks by their array indices, and the state by their positions in the job.
        let positions = match user_range {
            Some(range) => TaskIndices::for_job(&job.compiled).to_positions(range),
            None => Some(job.tasks.range()),
        };
        let mut allocation_ids =
            positions.map(|tasks| self.allocation_ids(job_id, job, tasks)).unwrap_or_default();
        // Attempts are listed newest first, so a later page has lower allocation ids.
        allocation_ids.retain(|id| after_id.is_none_or(|after_id| id.0 < after_id));
        let is_requested = |attempt: &v1::Attempt| {
            let v1::TaskRange { first, len } = attempt.tasks.unwrap_or_default();
            user_range
                .is_none_or(|range| first < range.end() && range.first < first.saturating_add(len))
        };
        // The attempts of one allocation stay on one page. The key for the next page is the id of
        // the last listed allocation.
        let rows_max = page::rows_max(request.page.as_ref());
        let mut attempts = Vec::new();
        let mut next_key = None;
        while let Some(id) = allocation_ids.pop() {
            let record = self.attempts.get_record(id);
            let allocation_attempts = attempts_of_allocation(&view.state, job, id, record.as_ref());
            attempts.extend(allocation_attempts.into_iter().filter(is_requested));
            if attempts.len() >= rows_max && !allocation_ids.is_empty() {
                next_key = Some(id.to_string());
                break;
            }
        }
        Ok(v1::AttemptsResponse { attempts, page: Some(view.page_info(next_key)) })
    }

    /// The allocations with a finished or a current attempt of any of `tasks`, in ascending order.
    fn allocation_ids(&self, job_id: JobId, job: &Job, tasks: TaskRange) -> Vec<AllocationId> {
        let mut ids = self.attempts.allocations_with_ended_tasks(job_id, tasks);
        ids.extend(job.tasks.within(tasks).filter_map(|(_, status)| status.phase.allocation()));
        ids.sort();
        ids.dedup();
        ids
    }
}

/// The finished and then the current attempts of one allocation.
fn attempts_of_allocation(
    state: &State,
    job: &Job,
    id: AllocationId,
    record: Option<&AllocationRecord>,
) -> Vec<v1::Attempt> {
    let mut attempts =
        record.map(|record| ended_attempts(state, job, id, record)).unwrap_or_default();
    let Some(allocation) = state.allocations.get(id) else { return attempts };
    let indices = TaskIndices::for_job(&job.compiled);
    for mut attempt in yard_convert::current_attempts(state, id, allocation) {
        if let Some(record) = record {
            attempt.started = started_at(&attempt, record, &indices);
            attempt.granted = Some(record.granted_at.to_proto());
        }
        attempts.push(attempt);
    }
    attempts
}

/// When a running attempt started, according to this coordinator's attempt history.
fn started_at(
    attempt: &v1::Attempt,
    record: &AllocationRecord,
    indices: &TaskIndices,
) -> Option<v1::Stamp> {
    let first_position = indices.to_positions(TaskRange::one(attempt.tasks?.first))?.first;
    record.start_of(first_position).as_ref().map(ToProto::to_proto)
}
