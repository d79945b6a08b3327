//! Tests of the recorder's steps, on a single coordinator.

use super::*;
use crate::service::test_cluster::{self, INCARNATION};
use crate::service::{HistoryOptions, PeerResponse};
use tokio::sync::watch;
use yard_common::id::{MemberId, PrincipalId, QueueId, RequestId, WorkspaceId};
use yard_common::spec::JobSpec;
use yard_coordinator_consensus::proposer::RaftHandle;
use yard_coordinator_files::attempts::AttemptHistory;
use yard_core::command::{Actor, JobSubmission, Reply};
use yard_core::compile::{CompileContext, compile};
use yard_core::job::CompiledJob;
use yard_proto::internal::{FetchHistoryRequest, HistoryCursor, HistoryPage};

/// A coordinator whose attempt journal never catches up, so that each step waits for it.
struct FakeHost {
    history: History,
    attempts: AttemptHistory,
    journal_index: watch::Sender<LogIndex>,
    /// The jobs whose records were requested, in order.
    recorded_jobs: Mutex<Vec<JobId>>,
}

impl HostCoordinator for FakeHost {
    fn id(&self) -> MemberId {
        MemberId(1)
    }

    fn history(&self) -> &History {
        &self.history
    }

    fn attempts(&self) -> &AttemptHistory {
        &self.attempts
    }

    fn watch_caught_up(&self) -> watch::Receiver<bool> {
        watch::channel(true).1
    }

    fn watch_journal_index(&self) -> watch::Receiver<LogIndex> {
        self.journal_index.subscribe()
    }

    fn job_record(&self, _: &State, id: JobId) -> Option<HistoryRecord> {
        self.recorded_jobs.lock().push(id);
        None
    }

    fn fetch_peer_changes(&self, _: MemberId, _: HistoryCursor) -> PeerResponse<'_, HistoryPage> {
        Box::pin(async { Ok(None) })
    }

    fn fetch_peer_records(
        &self,
        _: MemberId,
        _: FetchHistoryRequest,
    ) -> PeerResponse<'_, Vec<HistoryRecord>> {
        Box::pin(async { Ok(None) })
    }
}

async fn submit_and_cancel(raft: &RaftHandle) -> JobId {
    let spec = JobSpec::from_yaml("command: a").unwrap();
    let submission = JobSubmission {
        workspace: WorkspaceId(0),
        queue: QueueId(0),
        experiment: None,
        // The cluster is at the first feature level, which does not support required paths.
        compiled: CompiledJob { required_paths: None, ..compile(&spec, &CompileContext::EMPTY) },
        spec: spec.to_json().into(),
    };
    let propose = async |command| {
        let admin = Actor::User(PrincipalId(0));
        let request = RequestId::from_u128(raft.state().0.0.into());
        raft.propose(admin, Some(request), &Command::Job(command)).await.unwrap().unwrap()
    };
    let Reply::Job(job) = propose(JobCommand::Submit(Box::new(submission))).await else {
        panic!("a submission returns a job id")
    };
    propose(JobCommand::Cancel { job, tasks: None, reason: String::new() }).await;
    job
}

#[tokio::test(start_paused = true)]
async fn a_job_that_finishes_during_a_step_is_not_backfilled_before_its_entries_are_recorded() {
    let env = test_cluster::new_env();
    let (service, updates) = test_cluster::start(Arc::clone(&env)).await;
    let raft = service.handle();
    let earlier_job = submit_and_cancel(&raft).await;
    let (checkpoint, _) = raft.state();
    let options = HistoryOptions::default();
    let host = Arc::new(FakeHost {
        history: History::new("history".into(), env, options, raft.clone(), INCARNATION),
        attempts: AttemptHistory::default(),
        journal_index: watch::Sender::new(LogIndex(0)),
        recorded_jobs: Mutex::default(),
    });
    let mut recorder = Recorder {
        host: host.clone(),
        feed: Arc::new(Mutex::new(Feed::new(raft.clone(), INCARNATION, updates, checkpoint))),
        pending_batch: None,
        checkpoint,
        next_job_to_scan: Some(JobId(0)),
        previous_damaged_count: 0,
    };

    let (outcome, later_job) = tokio::join!(biased; recorder.step(), submit_and_cancel(&raft));
    outcome.unwrap();
    assert_eq!(*host.recorded_jobs.lock(), [earlier_job]);
    recorder.step().await.unwrap();
    assert_eq!(*host.recorded_jobs.lock(), [earlier_job, later_job]);
}
