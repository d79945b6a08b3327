//! Evacuates the node for `yard node rm`, whose client asks repeatedly until it has finished.

use super::copy_remaining;
use super::unsaved::summarize;
use crate::session::SessionState;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use yard_proto::v1::EvacuateNodeResponse;

/// How long a request waits for the evacuation.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// An older result was meant for a client that has given up. Jobs may have run since.
const RESULT_TTL: Duration = Duration::from_secs(10);

/// The evacuation in progress. It returns when it finished, and its problem.
pub(super) type OnDemandEvacuation = tokio::sync::Mutex<Option<JoinHandle<(Instant, String)>>>;

/// Starts an evacuation unless one is in progress, and reports its state.
pub(crate) async fn evacuate_on_demand(session: &Arc<SessionState>) -> EvacuateNodeResponse {
    let mut slot = session.evacuation.on_demand.lock().await;
    let session = Arc::clone(session);
    let evacuate = async move {
        let problem = match copy_remaining(&session, &mut None).await {
            Ok(problems) => summarize(&problems).map(|data| data.reason.into()).unwrap_or_default(),
            Err(reason) => reason,
        };
        (Instant::now(), problem)
    };
    let evacuation = slot.get_or_insert_with(|| tokio::spawn(evacuate));
    let Ok(result) = timeout(WAIT_TIMEOUT, evacuation).await else {
        return EvacuateNodeResponse::default();
    };
    *slot = None;
    match result {
        Ok((finished_at, _)) if finished_at.elapsed() > RESULT_TTL => {
            EvacuateNodeResponse::default()
        }
        Ok((_, problem)) => EvacuateNodeResponse { is_finished: true, problem },
        Err(error) => EvacuateNodeResponse { is_finished: true, problem: error.to_string() },
    }
}
