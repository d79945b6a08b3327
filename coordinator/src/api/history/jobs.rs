//! The calls of `JobService` for jobs that are only in the history. A job that is in the state is
//! always answered from there.

use super::eviction_warning;
use crate::api::Api;
use crate::api::jobs::hide_confidential;
use crate::api::shared::read::{View, page_of};
use crate::api::shared::refusal::Refusal;
use crate::history;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::JobId;
use yard_coordinator_history::jobs::{self, Absence, Search};
use yard_core::command::Role;
use yard_proto::convert::page;
use yard_proto::internal::history_record::What;
use yard_proto::internal::{HistoryRecord, JobRecord};
use yard_proto::v1;

impl Api {
    /// None: the job is in the state, is unknown, or is not visible to the caller. A record that
    /// was evicted or is damaged is an error.
    pub(crate) async fn archived(
        &self,
        view: &View,
        id: u64,
    ) -> Result<Option<JobRecord>, Refusal> {
        if yard_convert::job_id(&view.state, id).is_ok() {
            return Ok(None);
        }
        history::flush(self).await;
        let scopes = view.scopes("")?;
        let found = self.history.read(move |db| match db.job(JobId(id), &scopes)? {
            Some(record) => Ok(Ok(record)),
            None => db.absence(JobId(id), &scopes).map(Err),
        });
        match found.await? {
            Ok(record) => Ok(Some(record)),
            Err(None) => Ok(None),
            Err(Some(Absence::Evicted)) => {
                let message = format!(
                    "job {id} was evicted, because the history database was full; `yard audit job \
                     {id}` still works, and an operator can raise history_mib"
                );
                Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
            }
            Err(Some(Absence::Damaged)) => {
                let message = format!(
                    "cannot read job {id}: its record on coordinator {} is damaged; retry when \
                     `yard cluster status` no longer reports damaged records",
                    self.id
                );
                Err(Refusal::plain(Code::DataLoss, message))
            }
        }
    }

    /// Explains why an archived job has no logs or files.
    pub(crate) async fn refuse_archived(&self, view: &View, id: u64) -> Result<(), Refusal> {
        match self.archived(view, id).await {
            Ok(Some(_)) => {}
            Err(evicted) if evicted.is_not_found() => return Err(evicted),
            Ok(None) | Err(_) => return Ok(()),
        }
        let message = format!(
            "job {id} remains only in the history, without logs or files; see `yard show {id}`"
        );
        Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
    }

    /// Merges the jobs of the history into a page of jobs of the state.
    pub(crate) async fn add_archived(
        &self,
        view: &View,
        mut request: v1::ListJobsRequest,
        response: &mut v1::ListJobsResponse,
    ) -> Result<(), Refusal> {
        let newest_first = request.newest_first;
        let rows_max = page::rows_max(request.page.as_ref());
        let after = page::after_number::<u64>(request.page.as_ref())?;
        let ids = if newest_first {
            0..after.unwrap_or(u64::MAX)
        } else {
            after.map_or(0, |id| id.saturating_add(1))..u64::MAX
        };
        if request.mine {
            request.owner = view.user_name();
        }
        let within = request.ended_within_ms.map_or(0, |ms| self.env.wall_ms().saturating_sub(ms));
        request.ended_since_wall_ms = request.ended_since_wall_ms.max(within);
        let search = Search { scopes: view.scopes(&request.workspace)?, request, ids, rows_max };
        let backlog = history::flush(self).await;
        let found = self.history.read(move |db| {
            let Search { scopes, request, .. } = &search;
            let end = request.ended_until_wall_ms.unwrap_or(u64::MAX);
            let evicted =
                db.last_evicted_end(scopes, &request.owner, request.ended_since_wall_ms..end)?;
            Ok((db.search(&search)?, evicted))
        });
        let (found, loss) = match found.await {
            Ok((found, evicted)) => (found, evicted.map(eviction_warning)),
            Err(error) => (Vec::new(), Some(Refusal::from(error).message().into())),
        };
        response.warnings = self.history_warnings(backlog.into_iter().chain(loss));
        let info = response.page.get_or_insert_default();

        // The page ends where the first of its two sources does.
        let order = |id: u64| if newest_first { !id } else { id };
        let ends = [info.next_key.parse().ok(), found.get(rows_max - 1).map(|job| job.id)];
        let jobs = &mut response.jobs;
        let is_archived = |job: &v1::Job| !view.state.jobs.contains(JobId(job.id));
        jobs.extend(
            found.into_iter().filter(is_archived).map(|job| v1::Job { archived: true, ..job }),
        );
        jobs.sort_by_key(|job| order(job.id));
        let ends = ends.into_iter().chain([(jobs.len() > rows_max).then(|| jobs[rows_max - 1].id)]);
        if let Some(last) = ends.flatten().min_by_key(|id| order(*id)) {
            jobs.retain(|job| order(job.id) <= order(last));
            info.next_key = last.to_string();
        }
        Ok(())
    }

    /// Deletes a job from the history. The other coordinators copy the removal.
    pub(crate) async fn remove_archived(
        &self,
        view: &View,
        id: JobId,
        job: &JobRecord,
    ) -> Result<v1::RemoveJobResponse, Refusal> {
        let role = if view.owns_archived(job) { Role::User } else { Role::Operator };
        let mut workspaces = view.state.workspaces.iter().map(|(id, _)| id);
        let workspace = workspaces.find(|id| jobs::scope(&view.state, *id) == job.scope);
        if !workspace.map_or(view.has_everywhere(role), |id| view.has(role, id)) {
            let message = format!("only its owner or an operator can remove job {id}");
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        let audit = v1::AuditRecord {
            wall_ms: self.env.wall_ms(),
            user: view.user_name(),
            action: "remove".into(),
            object: format!("job {id}"),
            ..Default::default()
        };
        let removal = jobs::removed(id, view.now_ms());
        let audit = HistoryRecord {
            key: format!("audit/{}", removal.key),
            what: Some(What::Audit(audit)),
            ..removal
        };
        self.history.put([removal, audit].into()).await.map_err(Refusal::unavailable)?;
        Ok(v1::RemoveJobResponse { applied_index: view.applied_index(), ..Default::default() })
    }
}

impl View {
    fn owns_archived(&self, record: &JobRecord) -> bool {
        jobs::summary(record).is_some_and(|job| job.owner == self.user_name())
    }

    pub(crate) fn archived_details(&self, record: JobRecord) -> v1::GetJobResponse {
        let is_owner = self.owns_archived(&record);
        let details = *record.details.unwrap_or_default();
        v1::GetJobResponse {
            job: details.job.map(|job| v1::Job { archived: true, ..job }),
            spec: if is_owner { details.spec } else { hide_confidential(&details.spec) },
            applied_index: self.applied_index(),
            now: self.now(),
            ..details
        }
    }

    pub(crate) fn archived_tasks(
        &self,
        record: JobRecord,
        request: &v1::ListTasksRequest,
    ) -> Result<v1::ListTasksResponse, Refusal> {
        let after = page::after_number::<usize>(request.page.as_ref())?;
        let runs = record.runs.into_iter().enumerate().filter_map(|(at, run)| {
            let has_state = request.states.is_empty() || request.states.contains(&run.state);
            let tasks =
                Some(overlap(run.tasks, request.tasks).filter(|_| has_state && Some(at) > after)?);
            Some((at, v1::TaskRun { tasks, ..run }))
        });
        let (runs, next) = page_of(runs, request.page.as_ref());
        Ok(v1::ListTasksResponse { runs, page: Some(self.page_info(next)) })
    }

    pub(crate) fn archived_attempts(
        &self,
        record: JobRecord,
        request: &v1::AttemptsRequest,
    ) -> Result<v1::AttemptsResponse, Refusal> {
        let after = page::after_number::<usize>(request.page.as_ref())?;
        let is_wanted = |(at, it): &(usize, v1::Attempt)| {
            Some(*at) > after && overlap(it.tasks, request.tasks).is_some()
        };
        let (attempts, next) = page_of(
            record.attempts.into_iter().enumerate().filter(is_wanted),
            request.page.as_ref(),
        );
        Ok(v1::AttemptsResponse { attempts, page: Some(self.page_info(next)) })
    }
}

fn overlap(tasks: Option<v1::TaskRange>, wanted: Option<v1::TaskRange>) -> Option<v1::TaskRange> {
    let (tasks, wanted) = (tasks?, wanted.or(tasks)?);
    let (first, end) =
        (tasks.first.max(wanted.first), |it: v1::TaskRange| it.first.saturating_add(it.len));
    let len = end(tasks).min(end(wanted)).saturating_sub(first);
    (len > 0).then_some(v1::TaskRange { first, len })
}
