//! The goodput of one job, whether it is in the state or archived.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use std::sync::Arc;
use yard_common::id::JobId;
use yard_coordinator_history::HistoryError;
use yard_coordinator_history::goodput::GoodputSources;
use yard_coordinator_history::jobs::WorkspaceScopes;
use yard_core::state::{Job, TaskPhase};
use yard_present::view::{goodput, remark};
use yard_proto::v1;

impl Api {
    pub(super) async fn get_job_goodput(
        &self,
        caller: &ApiCaller,
        request: v1::GetGoodputRequest,
    ) -> Result<v1::GetGoodputResponse, Refusal> {
        let view = self.view(caller, /* page */ None).await?;
        let goodput = match self.find_archived_job(&view, request.job_id).await? {
            Some(record) => record.goodput,
            None => self.read_goodput(&view, view.job(request.job_id)?).await?,
        };
        Ok(v1::GetGoodputResponse { goodput })
    }

    /// The note in `yard why` that suggests a checkpoint interval. There is no note:
    ///
    /// - for an array, because the advice may be about another task than the explained one;
    /// - for a failed, cancelled or suspended job, because the note would distract from the cause;
    /// - if the history cannot be read.
    pub(crate) async fn checkpoint_interval_note(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
    ) -> Option<v1::Remark> {
        let is_stopped = job.blockers.suspend_reason.is_some()
            || job.tasks.get(0).is_some_and(|status| {
                matches!(status.phase, TaskPhase::Failed | TaskPhase::Cancelled)
            });
        if is_stopped || job.compiled.array.is_some() || !self.attempts.has_entries_of_job(id) {
            return None;
        }
        let advice = self.read_goodput(view, (id, job)).await.ok()??.checkpoint_advice?;
        Some(remark::note(goodput::describe_advice(&advice)))
    }

    /// Measures the goodput of a job that is in the state. If the job has finished and the
    /// measurement is incomplete, prefers the goodput that was recorded when the job finished.
    async fn read_goodput(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
    ) -> Result<Option<v1::Goodput>, HistoryError> {
        let coordinator = Arc::clone(&self.0);
        let state = view.state.clone();
        let now = self.now(&state);
        let is_finished = job.finished_at.is_some();
        let query = self.history.read(move |db| {
            let sources = GoodputSources { state: &state, attempts: &coordinator.attempts, now };
            let measured = db.job_goodput(sources, id)?;
            let has_unknown_time = |times: v1::PhaseTimes| times.unknown_ms > 0;
            let times = measured.and_then(|goodput| goodput.times);
            let is_incomplete = times.is_none_or(has_unknown_time);
            if !is_finished || !is_incomplete {
                return Ok(measured);
            }
            // The job's attempts or metrics may have been evicted since it finished.
            let all_workspaces = WorkspaceScopes(None);
            let recorded = db.job(id, &all_workspaces)?.and_then(|record| record.goodput);
            Ok(recorded.filter(|goodput| goodput.has_progress_signal).or(measured))
        });
        let mut goodput = query.await?;
        // The history does not record when a job with snapshots saves, which the advice depends on.
        if let Some(goodput) = goodput.as_mut().filter(|_| job.compiled.has_snapshots()) {
            goodput.checkpoint_advice = None;
        }
        Ok(goodput)
    }
}
