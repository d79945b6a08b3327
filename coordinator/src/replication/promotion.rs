//! The check before a learner becomes a voter. The learner must have every required item (sealing
//! keys, and the code of unfinished jobs) that is still stored anywhere. Otherwise a later majority
//! that includes it might have no copy of such an item.

use super::repair::request_repair;
use super::{ReplicationError, code_of_unfinished_jobs};
use crate::member::LocalCoordinator;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use yard_common::id::MemberId;
use yard_proto::internal::RepairRequest;

/// How long a successful check is valid. Learners that are promoted together must all have a valid
/// check at the same time.
const PASSED_CHECK_LIFETIME: Duration = Duration::from_secs(5);
/// The delay before a failed check is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The leader's checks of its learners. They run in the background, so that a slow learner delays
/// no other membership change.
#[derive(Default)]
pub(crate) struct PromotionChecks {
    checks: BTreeMap<MemberId, Check>,
    /// The last problem that was logged for each learner.
    logged_problems: BTreeMap<MemberId, String>,
}

enum Check {
    /// The check is in progress. `result_rx` receives its result, and the time at which it
    /// finished. Dropping the guard cancels the check.
    Running {
        result_rx: oneshot::Receiver<(Result<(), String>, Instant)>,
        _cancel: DropGuard,
    },
    Done {
        has_passed: bool,
        valid_until: Instant,
    },
}

impl PromotionChecks {
    /// Returns whether a learner may vote now. Without an unexpired check result, starts a check,
    /// in which the learner pulls the items that it lacks, and returns false. Call this again for
    /// the result. No check is needed if the cluster has no required items.
    pub(crate) fn poll_may_vote(
        &mut self,
        leader: &Arc<LocalCoordinator>,
        learner_id: MemberId,
    ) -> bool {
        if let Some(Check::Running { result_rx, .. }) = self.checks.get_mut(&learner_id) {
            let Ok((result, finished_at)) = result_rx.try_recv() else { return false };
            let has_passed = result.is_ok();
            let lifetime = if has_passed { PASSED_CHECK_LIFETIME } else { RETRY_DELAY };
            self.checks.insert(
                learner_id,
                Check::Done { has_passed, valid_until: finished_at + lifetime },
            );
            if let Err(problem) = result
                && self.logged_problems.insert(learner_id, problem.clone()).as_ref()
                    != Some(&problem)
            {
                tracing::warn!(
                    id = %learner_id,
                    problem,
                    "a learner cannot vote: it lacks keys or code"
                );
            }
        }
        if let Some(Check::Done { has_passed, valid_until }) = self.checks.get(&learner_id)
            && Instant::now() < *valid_until
        {
            return *has_passed;
        }
        let (_, state) = leader.raft.state();
        if state.secrets.is_empty() && code_of_unfinished_jobs(&state).is_empty() {
            return true;
        }
        self.checks.retain(|id, _| state.members.contains(id));
        self.logged_problems.retain(|id, _| state.members.contains(id));
        let leader = Arc::clone(leader);
        let cancel = CancellationToken::new();
        let (result_tx, result_rx) = oneshot::channel();
        tokio::spawn(cancel.clone().run_until_cancelled_owned(async move {
            let result = make_learner_pull_required_items(&leader, learner_id)
                .await
                .map_err(|error| error.to_string());
            let _ = result_tx.send((result, Instant::now()));
        }));
        self.checks.insert(learner_id, Check::Running { result_rx, _cancel: cancel.drop_guard() });
        false
    }
}

async fn make_learner_pull_required_items(
    leader: &Arc<LocalCoordinator>,
    learner_id: MemberId,
) -> Result<(), ReplicationError> {
    let request = RepairRequest { required_only: true, ..RepairRequest::default() };
    let problem = request_repair(leader, learner_id, request).await?.problem;
    if problem.is_empty() { Ok(()) } else { Err(ReplicationError::Message(problem)) }
}
