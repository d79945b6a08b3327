//! Why the jobs of a list are waiting.
//!
//! An explanation costs the coordinator a scheduling round. So they are fetched in the background,
//! one at a time for the whole portal, and a page shows those that have arrived.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use yard_client::Client;
use yard_present::{text, view};
use yard_proto::v1;

const DETAIL_LINES_MAX: usize = 2;
const FRESH: Duration = Duration::from_secs(3);
const KEPT: Duration = Duration::from_secs(60);
/// How long a page waits for explanations.
const WAIT: Duration = Duration::from_millis(30);
/// The pause after an explanation is this many times as long as it took.
const REST: u32 = 3;

#[derive(Clone)]
pub(crate) struct Reason {
    /// Such as `Resources`.
    pub(crate) name: String,
    pub(crate) detail: String,
    /// The reason that the list had. If that changes, the explanation is outdated.
    listed: i32,
    at: Instant,
}

/// The explanations of one session.
#[derive(Default)]
pub(crate) struct Reasons {
    known: Mutex<HashMap<u64, Reason>>,
    refreshing: Arc<Mutex<()>>,
}

impl Reasons {
    /// `turn` is shared by all sessions.
    pub(crate) async fn of(
        self: &Arc<Self>,
        client: &Client,
        turn: &Arc<Mutex<()>>,
        jobs: &[v1::Job],
    ) -> HashMap<u64, Reason> {
        let queued = || jobs.iter().filter(|job| job.state() == v1::JobState::Queued);
        let mut known = self.known.lock().await;
        known.retain(|_, reason| reason.at.elapsed() < KEPT);
        let is_stale = |job: &&v1::Job| {
            known.get(&job.id).is_none_or(|it| it.listed != job.reason || it.at.elapsed() > FRESH)
        };
        let stale: Vec<v1::Job> = queued().filter(is_stale).cloned().collect();
        drop(known);
        if let (false, Ok(guard)) =
            (stale.is_empty(), Arc::clone(&self.refreshing).try_lock_owned())
        {
            let reasons = Arc::clone(self);
            let client = client.clone();
            let turn = Arc::clone(turn);
            let refresh = tokio::spawn(async move {
                let _guard = guard;
                for job in stale {
                    let _turn = turn.lock().await;
                    let began = Instant::now();
                    // The list still shows its own, shorter reason.
                    let Some(reason) = explain(&client, &job).await else { break };
                    reasons.known.lock().await.insert(job.id, reason);
                    sleep(began.elapsed() * REST).await;
                }
            });
            let _ = timeout(WAIT, refresh).await;
        }
        let known = self.known.lock().await;
        let current = |job: &v1::Job| {
            Some((job.id, known.get(&job.id).filter(|it| it.listed == job.reason)?.clone()))
        };
        queued().filter_map(current).collect()
    }
}

async fn explain(client: &Client, job: &v1::Job) -> Option<Reason> {
    let answer =
        client.explain(v1::ExplainRequest { job_id: job.id, task_index: None }).await.ok()?;
    let explanation = answer.explanation?;
    let now_ms = answer.now?.cluster_ms;
    // Why a job can never start may be in any line.
    let lines = if explanation.reason() == v1::PendingReason::Unsatisfiable {
        usize::MAX
    } else {
        DETAIL_LINES_MAX
    };
    let detail = explanation.constraints.first().map(|it| view::constraint::text(it, now_ms));
    let detail = detail.map(|text| text.lines().take(lines).collect::<Vec<_>>().join("; "));
    let name = match explanation.outlook() {
        v1::Outlook::Waits => text::reason(explanation.reason),
        _ => view::job::why(job, None),
    };
    Some(Reason {
        name,
        detail: detail.unwrap_or_default(),
        listed: job.reason,
        at: Instant::now(),
    })
}
