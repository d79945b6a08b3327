//! The `JobService` calls for archived jobs, which exist only in the history database. A job that
//! is still in the state is always served from the state. The database identifies a workspace by
//! its *scope*, a string of its id and name.

use super::{ALL_WORKSPACES, eviction_warning};
use crate::api::Api;
use crate::api::shared::read::{View, collect_page};
use crate::api::shared::refusal::Refusal;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::JobId;
use yard_coordinator_history::jobs::{self, AbsenceReason, JobQuery};
use yard_core::command::Role;
use yard_proto::convert::page;
use yard_proto::internal::history_record::Payload as RecordPayload;
use yard_proto::internal::{HistoryRecord, JobRecord};
use yard_proto::v1;

impl Api {
    /// Reads the record of an archived job. Returns `None` if the job is in the state, is unknown,
    /// or is not visible to the caller. Fails if the record was evicted or is damaged.
    pub(crate) async fn find_archived_job(
        &self,
        view: &View,
        id: u64,
    ) -> Result<Option<JobRecord>, Refusal> {
        if yard_convert::job_id(&view.state, id).is_ok() {
            return Ok(None);
        }
        self.history.wait_until_recorded().await;
        let may_arrive_later =
            JobId(id) < view.state.jobs.next_id() && self.history.health().is_copy_in_progress();
        let scopes = view.history_scopes(ALL_WORKSPACES)?;
        let record_or_absence_reason =
            self.history.read(move |db| match db.job(JobId(id), &scopes)? {
                Some(record) => Ok(Ok(record)),
                None => db.absence_reason(JobId(id), &scopes).map(Err),
            });
        match record_or_absence_reason.await? {
            Ok(record) => Ok(Some(record)),
            Err(None) if may_arrive_later => Err(Refusal::unavailable(
                "this coordinator is still copying the job history; ask another one",
            )),
            // The history has no trace of the job, or the caller may not see it.
            Err(None) => Ok(None),
            Err(Some(AbsenceReason::Evicted)) => {
                let message = format!(
                    "job {id} was evicted, because the history database was full; `yard audit job \
                     {id}` still works, and an operator can raise history_mib"
                );
                Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
            }
            Err(Some(AbsenceReason::Damaged)) => {
                let message = format!(
                    "cannot read job {id}: its record on coordinator {} is damaged; retry when \
                     `yard cluster status` no longer reports damaged records",
                    self.id
                );
                Err(Refusal::without_error_code(Code::DataLoss, message))
            }
        }
    }

    /// Fails if the job is archived, or if its record was evicted from the history. The error
    /// explains why the job has no logs or files. If the history cannot be read, the check passes.
    pub(crate) async fn check_not_archived(&self, view: &View, id: u64) -> Result<(), Refusal> {
        match self.find_archived_job(view, id).await {
            Ok(Some(_)) => {}
            Err(eviction_error) if eviction_error.is_not_found() => return Err(eviction_error),
            Ok(None) | Err(_) => return Ok(()),
        }
        let message = format!(
            "job {id} remains only in the history, without logs or files; see `yard show {id}`"
        );
        Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
    }

    /// Merges archived jobs into `response`, a page of jobs from the state.
    pub(crate) async fn add_archived_jobs(
        &self,
        view: &View,
        mut request: v1::ListJobsRequest,
        response: &mut v1::ListJobsResponse,
    ) -> Result<(), Refusal> {
        let newest_first = request.newest_first;
        let rows_max = page::rows_max(request.page.as_ref());
        let after_id = page::after_number::<u64>(request.page.as_ref())?;
        let id_range = if newest_first {
            0..after_id.unwrap_or(u64::MAX)
        } else {
            after_id.map_or(0, |id| id.saturating_add(1))..u64::MAX
        };
        let wants_only_own_jobs = request.mine;
        if wants_only_own_jobs {
            request.owner = view.user_name();
        }
        let window_start_wall_ms = request
            .ended_within_ms
            .map_or(0, |within_ms| self.env.wall_ms().saturating_sub(within_ms));
        request.ended_since_wall_ms = request.ended_since_wall_ms.max(window_start_wall_ms);
        let job_query = JobQuery {
            scopes: view.history_scopes(&request.workspace)?,
            request,
            id_range,
            rows_max,
        };
        // Wait for the database to record the latest log entries. Warn if it remains behind.
        let backlog_warning = self.history.wait_until_recorded().await;
        let pending_read = self.history.read(move |db| {
            let JobQuery { scopes, request, .. } = &job_query;
            let until_wall_ms = request.ended_until_wall_ms.unwrap_or(u64::MAX);
            let last_evicted_wall_ms = db.last_evicted_job_end_wall_ms(
                scopes,
                &request.owner,
                request.ended_since_wall_ms..until_wall_ms,
            )?;
            Ok((db.query_jobs(&job_query)?, last_evicted_wall_ms))
        });
        let (archived_jobs, missing_jobs_warning) = match pending_read.await {
            Ok((archived_jobs, last_evicted_wall_ms)) => {
                (archived_jobs, last_evicted_wall_ms.map(eviction_warning))
            }
            Err(error) => (Vec::new(), Some(Refusal::from(error).message().into())),
        };
        response.warnings =
            self.history_warnings(backlog_warning.into_iter().chain(missing_jobs_warning));
        let page_info = response.page.get_or_insert_default();

        // The state and the database are two sources that each supply one page. If a source has
        // further jobs, the merged page must not go beyond that source's page, or the next merged
        // page would skip some jobs. The merged page also ends after `rows_max` jobs.
        let sort_key = |id: u64| if newest_first { u64::MAX - id } else { id };
        let source_last_ids =
            [page_info.next_key.parse().ok(), archived_jobs.get(rows_max - 1).map(|job| job.id)];
        let jobs = &mut response.jobs;
        let is_archived = |job: &v1::Job| !view.state.jobs.contains(JobId(job.id));
        jobs.extend(
            archived_jobs
                .into_iter()
                .filter(is_archived)
                .map(|job| v1::Job { archived: true, ..job }),
        );
        jobs.sort_by_key(|job| sort_key(job.id));
        let last_id_that_fits = (jobs.len() > rows_max).then(|| jobs[rows_max - 1].id);
        let page_end_candidates = source_last_ids.into_iter().chain([last_id_that_fits]);
        if let Some(last_id) = page_end_candidates.flatten().min_by_key(|id| sort_key(*id)) {
            jobs.retain(|job| sort_key(job.id) <= sort_key(last_id));
            page_info.next_key = last_id.to_string();
        }
        Ok(())
    }

    /// Deletes a job from the history database. The other coordinators replicate the removal.
    pub(crate) async fn remove_archived_job(
        &self,
        view: &View,
        id: JobId,
        job: &JobRecord,
    ) -> Result<v1::RemoveJobResponse, Refusal> {
        let required_role = if view.owns_archived_job(job) { Role::User } else { Role::Operator };
        let mut workspaces = view.state.workspaces.iter().map(|(id, _)| id);
        let workspace = workspaces.find(|id| jobs::workspace_scope(&view.state, *id) == job.scope);
        // The job's workspace may have been deleted, so that only a cluster-wide role applies.
        let is_allowed = workspace
            .map_or(view.has_cluster_role(required_role), |id| view.has_role(required_role, id));
        if !is_allowed {
            let message = format!("only its owner or an operator can remove job {id}");
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        let audit_entry = v1::AuditRecord {
            wall_ms: self.env.wall_ms(),
            user: view.user_name(),
            action: "remove".into(),
            object: format!("job {id}"),
            ..Default::default()
        };
        let removal_record = jobs::removal_record(id, view.now_ms());
        let audit_record = HistoryRecord {
            key: format!("audit/{}", removal_record.key),
            payload: Some(RecordPayload::Audit(audit_entry)),
            ..removal_record
        };
        self.history
            .put([removal_record, audit_record].into())
            .await
            .map_err(Refusal::unavailable)?;
        Ok(v1::RemoveJobResponse { applied_index: view.applied_index(), ..Default::default() })
    }
}

impl View {
    fn owns_archived_job(&self, record: &JobRecord) -> bool {
        jobs::job_summary(record).is_some_and(|job| job.owner == self.user_name())
    }

    /// The details of an archived job. Its spec is hidden as that of any other job.
    pub(crate) fn archived_job_details(&self, record: JobRecord) -> v1::GetJobResponse {
        let is_owner = self.owns_archived_job(&record);
        let details = *record.details.unwrap_or_default();
        let workspace =
            details.job.as_ref().and_then(|job| self.state.workspaces.find(&job.workspace));
        let is_operator = workspace.is_some_and(|id| self.has_role(Role::Operator, id));
        v1::GetJobResponse {
            job: details.job.map(|job| v1::Job { archived: true, ..job }),
            spec: View::visible_spec(&details.spec, is_owner, is_operator),
            applied_index: self.applied_index(),
            now: self.now_proto(),
            ..details
        }
    }

    /// One page of an archived job's tasks. They are grouped into *runs*: ranges of consecutive
    /// tasks with the same status.
    pub(crate) fn archived_tasks(
        &self,
        record: JobRecord,
        request: &v1::ListTasksRequest,
    ) -> Result<v1::ListTasksResponse, Refusal> {
        let after_index = page::after_number::<usize>(request.page.as_ref())?;
        let runs = record.runs.into_iter().enumerate().filter_map(|(index, run)| {
            let matches_state = request.states.is_empty() || request.states.contains(&run.state);
            let is_selected = matches_state && Some(index) > after_index;
            let tasks = Some(intersect_tasks(run.tasks, request.tasks).filter(|_| is_selected)?);
            Some((index, v1::TaskRun { tasks, ..run }))
        });
        let (runs, next_key) = collect_page(runs, request.page.as_ref());
        Ok(v1::ListTasksResponse { runs, page: Some(self.page_info(next_key)) })
    }

    pub(crate) fn archived_attempts(
        &self,
        record: JobRecord,
        request: &v1::AttemptsRequest,
    ) -> Result<v1::AttemptsResponse, Refusal> {
        let after_index = page::after_number::<usize>(request.page.as_ref())?;
        let is_selected = |(index, attempt): &(usize, v1::Attempt)| {
            Some(*index) > after_index && intersect_tasks(attempt.tasks, request.tasks).is_some()
        };
        let (attempts, next_key) = collect_page(
            record.attempts.into_iter().enumerate().filter(is_selected),
            request.page.as_ref(),
        );
        Ok(v1::AttemptsResponse { attempts, page: Some(self.page_info(next_key)) })
    }
}

/// The part of `tasks` that is within `filter`, or `None` if that part is empty. Without a filter,
/// returns all of `tasks`.
fn intersect_tasks(
    tasks: Option<v1::TaskRange>,
    filter: Option<v1::TaskRange>,
) -> Option<v1::TaskRange> {
    let tasks = tasks?;
    let filter = filter.unwrap_or(tasks);
    let first = tasks.first.max(filter.first);
    let end_of = |range: v1::TaskRange| range.first.saturating_add(range.len);
    let len = end_of(tasks).min(end_of(filter)).saturating_sub(first);
    (len > 0).then_some(v1::TaskRange { first, len })
}
