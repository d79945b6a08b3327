//! The check before a learner votes: it must have every required item that still exists. With its
//! vote, it may be the only member of a majority that has one.

use super::repair::request_repair;
use super::{ReplicationError, live_code};
use crate::member::Member;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use yard_common::id::MemberId;
use yard_proto::internal::RepairRequest;

/// How long a successful check is valid. Learners that are promoted together need one each.
const VALID: Duration = Duration::from_secs(5);
/// The pause after a failed check.
const RETRY: Duration = Duration::from_secs(1);

/// The checks of one leader. They run in the background, so that a slow learner delays no other
/// membership change.
#[derive(Default)]
pub(crate) struct Promotions {
    checks: BTreeMap<MemberId, Check>,
    /// The last problem that was logged for each learner.
    logged: BTreeMap<MemberId, String>,
}

enum Check {
    Running { outcome: oneshot::Receiver<(Result<(), String>, Instant)>, _cancel: DropGuard },
    Done { is_passed: bool, until: Instant },
}

impl Promotions {
    /// Whether a learner may vote now. If not, it fetches what it lacks; call this again.
    pub(crate) fn may_vote(&mut self, member: &Arc<Member>, id: MemberId) -> bool {
        if let Some(Check::Running { outcome, .. }) = self.checks.get_mut(&id) {
            let Ok((outcome, at)) = outcome.try_recv() else { return false };
            let (is_passed, pause) = if outcome.is_ok() { (true, VALID) } else { (false, RETRY) };
            self.checks.insert(id, Check::Done { is_passed, until: at + pause });
            if let Err(problem) = outcome
                && self.logged.insert(id, problem.clone()).as_ref() != Some(&problem)
            {
                tracing::warn!(%id, problem, "a learner cannot vote: it lacks keys or code");
            }
        }
        if let Some(Check::Done { is_passed, until }) = self.checks.get(&id)
            && Instant::now() < *until
        {
            return *is_passed;
        }
        let (_, state) = member.raft.state();
        if state.secrets.is_empty() && live_code(&state).is_empty() {
            return true;
        }
        self.checks.retain(|id, _| state.members.contains(id));
        self.logged.retain(|id, _| state.members.contains(id));
        let member = Arc::clone(member);
        let cancel = CancellationToken::new();
        let (done, outcome) = oneshot::channel();
        tokio::spawn(cancel.clone().run_until_cancelled_owned(async move {
            let outcome = check(&member, id).await.map_err(|error| error.to_string());
            let _ = done.send((outcome, Instant::now()));
        }));
        self.checks.insert(id, Check::Running { outcome, _cancel: cancel.drop_guard() });
        false
    }
}

async fn check(member: &Arc<Member>, id: MemberId) -> Result<(), ReplicationError> {
    let request = RepairRequest { required_only: true, ..RepairRequest::default() };
    let problem = request_repair(member, id, request).await?.problem;
    if problem.is_empty() { Ok(()) } else { Err(ReplicationError::Remote(problem)) }
}
