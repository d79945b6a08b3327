//! Fetches and caches the reasons why the queued jobs in a list are waiting.
//!
//! Each explanation costs the coordinator a scheduling round. So explanations are fetched in the
//! background, one at a time for the whole portal, and a page shows those that have arrived.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use yard_client::Client;
use yard_present::view;
use yard_proto::v1::{self, constraint::What as ConstraintKind};

/// How many lines of a constraint a reason's `detail` includes. In a constraint that counts nodes,
/// the third line says why the nodes are not free.
const DETAIL_LINES_MAX: usize = 3;
/// How many lines of a quota constraint are included. The later lines are omitted because they
/// suggest a command for administrators.
const QUOTA_LINES_MAX: usize = 2;
/// A cached reason that is older than this is fetched again, but is still shown in the meantime.
const REFRESH_AGE: Duration = Duration::from_secs(3);
/// A cached reason is dropped at this age.
const EVICTION_AGE: Duration = Duration::from_secs(60);
/// How long a page waits for explanations.
const REFRESH_WAIT_TIMEOUT: Duration = Duration::from_millis(30);
/// The pause after fetching an explanation, as a multiple of the time that the fetch took.
const PAUSE_FACTOR: u32 = 3;

/// Why a job is waiting.
#[derive(Clone)]
pub(crate) struct WaitReason {
    /// `None` if the job is about to start, or has started.
    pub(crate) kind: Option<v1::PendingReason>,
    /// The first constraint that blocks the job, on one line; empty if there is none.
    pub(crate) detail: String,
    /// The job's `reason` code in the job listing that led to this fetch. If a later listing has
    /// another code, this cached reason is outdated.
    listed_reason_code: i32,
    fetched_at: Instant,
}

/// The cached reasons of one session.
#[derive(Default)]
pub(crate) struct WaitReasonCache {
    reason_by_job: Mutex<HashMap<u64, WaitReason>>,
    /// Locked by the Tokio task that refreshes this cache, so that only one such task runs.
    refresh_lock: Arc<Mutex<()>>,
}

impl WaitReasonCache {
    /// Returns the cached reasons of the queued `jobs`, by job id. Starts a background refresh of
    /// those that are missing or stale, and waits briefly for it. All sessions share
    /// `explain_lock`, so that the portal fetches one explanation at a time.
    pub(crate) async fn get_and_refresh(
        self: &Arc<Self>,
        client: &Client,
        explain_lock: &Arc<Mutex<()>>,
        jobs: &[&v1::Job],
    ) -> HashMap<u64, WaitReason> {
        let queued_jobs = || jobs.iter().copied().filter(|job| job.state() == v1::JobState::Queued);
        let mut reason_by_job = self.reason_by_job.lock().await;
        reason_by_job.retain(|_, reason| reason.fetched_at.elapsed() < EVICTION_AGE);
        let is_stale = |job: &&v1::Job| {
            reason_by_job.get(&job.id).is_none_or(|reason| {
                reason.listed_reason_code != job.reason || reason.fetched_at.elapsed() > REFRESH_AGE
            })
        };
        let stale_jobs: Vec<v1::Job> = queued_jobs().filter(is_stale).cloned().collect();
        drop(reason_by_job);
        if !stale_jobs.is_empty()
            && let Ok(refresh_guard) = Arc::clone(&self.refresh_lock).try_lock_owned()
        {
            let cache = Arc::clone(self);
            let client = client.clone();
            let explain_lock = Arc::clone(explain_lock);
            let refresh = tokio::spawn(async move {
                let _refresh_guard = refresh_guard;
                for job in stale_jobs {
                    let _explain_guard = explain_lock.lock().await;
                    let started_at = Instant::now();
                    // After a failure, the page shows the shorter reason from the list of jobs.
                    let Some(reason) = fetch_reason(&client, &job).await else { break };
                    cache.reason_by_job.lock().await.insert(job.id, reason);
                    sleep(started_at.elapsed() * PAUSE_FACTOR).await;
                }
            });
            let _ = timeout(REFRESH_WAIT_TIMEOUT, refresh).await;
        }
        let reason_by_job = self.reason_by_job.lock().await;
        let current_reason = |job: &v1::Job| {
            let reason = reason_by_job
                .get(&job.id)
                .filter(|reason| reason.listed_reason_code == job.reason)?;
            Some((job.id, reason.clone()))
        };
        queued_jobs().filter_map(current_reason).collect()
    }
}

/// A pending reason in plain words.
pub(crate) fn reason_label(reason: v1::PendingReason) -> &'static str {
    use v1::PendingReason as Reason;
    match reason {
        Reason::Unspecified => "Waiting to start",
        Reason::Resources => "Resources not available",
        Reason::Priority => "Behind other jobs",
        Reason::QueueLimit => "Over the queue's quota",
        Reason::OwnerLimit => "Over the owner's quota",
        Reason::WorkspaceLimit => "Over the workspace's quota",
        Reason::QueueClosed => "Queue closed",
        Reason::Held => "Held",
        Reason::Suspended => "Suspended",
        Reason::Dependency => "Waiting for other jobs",
        Reason::NotBefore => "Waiting for its start time",
        Reason::Backoff => "Waiting to retry",
        Reason::ArrayThrottle => "At its limit of running tasks",
        Reason::NodesInDoubt => "Nodes unreachable or not released",
        Reason::PlannedDrain => "Nodes due to be drained",
        Reason::Unsatisfiable => "Does not fit the cluster",
    }
}

async fn fetch_reason(client: &Client, job: &v1::Job) -> Option<WaitReason> {
    let response =
        client.explain(v1::ExplainRequest { job_id: job.id, task_index: None }).await.ok()?;
    let explanation = response.explanation?;
    let now_cluster_ms = response.now?.cluster_ms;
    let kind = (explanation.outlook() == v1::Outlook::Waits).then(|| explanation.reason());
    let detail = view::constraint::causes(&explanation)
        .next()
        .map(|constraint| one_line_detail(constraint, explanation.reason(), now_cluster_ms));
    Some(WaitReason {
        kind,
        detail: detail.unwrap_or_default(),
        listed_reason_code: job.reason,
        fetched_at: Instant::now(),
    })
}

fn one_line_detail(
    constraint: &v1::Constraint,
    reason: v1::PendingReason,
    now_cluster_ms: u64,
) -> String {
    let lines_max = match &constraint.what {
        // The label already says that the job is held or suspended.
        Some(ConstraintKind::Held(text) | ConstraintKind::Suspended(text)) => return text.clone(),
        Some(ConstraintKind::Limit(_)) => QUOTA_LINES_MAX,
        // If a job can never start, the cause may be in any line, so keep them all.
        _ if reason == v1::PendingReason::Unsatisfiable => usize::MAX,
        _ => DETAIL_LINES_MAX,
    };
    let text = view::constraint::display_text(constraint, now_cluster_ms);
    text.lines().take(lines_max).collect::<Vec<_>>().join("; ")
}
