//! Copies of the output of jobs that are forgotten: nobody can ask for them any more, so they go.

use super::Member;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::id::JobId;

/// How often all copies are looked through, whether or not a job was forgotten.
const PERIOD: Duration = Duration::from_secs(10 * 60);
/// The least between two looks: jobs are forgotten one after the other, all the time.
const PAUSE: Duration = Duration::from_secs(5);

/// Removes copies until it is stopped.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let looks = async {
        // Until then, this member does not know which jobs there are.
        if member.caught_up.changes().wait_for(|there| *there).await.is_err() {
            return;
        }
        loop {
            let (_, state) = member.raft.state();
            let is_forgotten =
                move |job: JobId| job < state.jobs.next_id() && state.jobs.get(job).is_none();
            member.log_replicas.forget(is_forgotten.clone()).await;
            if let Err(error) = member.outputs.forget(is_forgotten).await {
                tracing::debug!(%error, "cannot scan output replicas");
            }
            sleep(PAUSE).await;
            // What was forgotten since the look has left its note.
            let _ = timeout(PERIOD, member.forgotten.notified()).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = looks => {}
    }
}
