//! Implements [`HostCoordinator`], through which the history service accesses this coordinator:
//! builds the records of finished jobs from the state, and calls the other coordinators.

use crate::api::jobs::{ended_attempts, job_details, job_labels};
use crate::attempts::AttemptHistory;
use crate::member::LocalCoordinator;
use prost::Message;
use tokio::sync::watch;
use yard_common::id::{JobId, LogIndex, MemberId};
use yard_coordinator_history::jobs;
use yard_coordinator_history::limits::{HISTORY_JOB_ATTEMPTS_BYTES_MAX, HISTORY_TASK_RANGES_MAX};
use yard_coordinator_history::service::{History, HostCoordinator, PeerResponse};
use yard_core::state::State;
use yard_proto::internal::{
    FetchHistoryRequest, HistoryCursor, HistoryPage, HistoryRecord, JobRecord,
};

impl HostCoordinator for LocalCoordinator {
    fn id(&self) -> MemberId {
        self.id
    }

    fn history(&self) -> &History {
        &self.history
    }

    fn attempts(&self) -> &AttemptHistory {
        &self.attempts
    }

    fn watch_caught_up(&self) -> watch::Receiver<bool> {
        self.catch_up.subscribe()
    }

    fn watch_journal_index(&self) -> watch::Receiver<LogIndex> {
        // A log entry reaches `recent_events` only after the attempt journal has recorded it.
        self.recent_events.subscribe_to_last_index()
    }

    fn job_record(&self, state: &State, id: JobId) -> Option<HistoryRecord> {
        let job = state.jobs.get(id).filter(|job| job.finished_at.is_some())?;
        // A *run* is a range of consecutive tasks with the same status.
        let (mut task_runs, _) = yard_convert::task_runs(
            state,
            job,
            job.tasks.range(),
            |_| true,
            HISTORY_TASK_RANGES_MAX,
        );
        // Omit the parameters, which the job's spec already contains.
        task_runs.iter_mut().for_each(|run| run.parameters.clear());
        let journal_records = self.attempts.entries_of_job(id);
        let mut attempt_bytes = 0;
        let attempts = journal_records
            .iter()
            .flat_map(|(allocation, record)| ended_attempts(state, job, *allocation, record));
        let attempts_within_limit = attempts.take_while(|attempt| {
            attempt_bytes += attempt.encoded_len();
            attempt_bytes <= HISTORY_JOB_ATTEMPTS_BYTES_MAX
        });
        Some(jobs::finished_job_record(JobRecord {
            scope: jobs::workspace_scope(state, job.workspace),
            details: Some(job_details(state, id, job).into()),
            labels: job_labels(job),
            runs: task_runs,
            attempts: attempts_within_limit.collect(),
            // The recorder fills this in, since measuring goodput needs the database.
            goodput: None,
        }))
    }

    fn fetch_peer_changes(
        &self,
        peer: MemberId,
        cursor: HistoryCursor,
    ) -> PeerResponse<'_, HistoryPage> {
        Box::pin(async move {
            let Some(peer_info) = self.address_of(peer) else { return Ok(None) };
            let result = self.peers.read_history_changes(peer, &peer_info.address, cursor).await;
            result.map(Some).map_err(|error| error.to_string())
        })
    }

    fn fetch_peer_records(
        &self,
        peer: MemberId,
        request: FetchHistoryRequest,
    ) -> PeerResponse<'_, Vec<HistoryRecord>> {
        Box::pin(async move {
            let Some(peer_info) = self.address_of(peer) else { return Ok(None) };
            let result = self.peers.fetch_history_records(peer, &peer_info.address, request).await;
            result.map(|response| Some(response.records)).map_err(|error| error.to_string())
        })
    }
}
