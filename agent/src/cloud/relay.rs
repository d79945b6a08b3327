//! Acts on the VM's planned events: reports notices to the cluster, extends the lease to outlast a
//! *freeze* (a short pause of the VM), and lets events start early once the node is empty.

use super::metadata::MetadataService;
use super::{CloudSettings, EventSnapshot, NoticeContext, azure};
use crate::cluster::maintenance::{self, MaintenanceAction};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use yard_agent_sys::boot_clock_ms;
use yard_core::agent::LeaseDeadlines;
use yard_core::lease::times::maintenance_until_ms;
use yard_core::notice::{NoticeReport, NoticeResponse, decide_response, needs_report};

/// How often events are re-evaluated even without a new poll result, because the required action
/// depends on the time until they start.
const REEVALUATE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a call to the cluster. A failed call is repeated in the next iteration, with
/// updated times.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a maintenance window lasts beyond a freeze. During the window, the node is not marked
/// `Lost` even if it has died, so the margin is short. The window is renewed when half of the
/// margin is used up.
const MAINTENANCE_MARGIN_MS: u64 = 30_000;

/// The notice that was last sent to the cluster.
#[derive(Debug)]
struct SentNotice {
    notice: Option<NoticeReport>,
    /// When it was sent, on the boot clock.
    sent_at_ms: u64,
}

/// Relays the polled events to the cluster and to the agent's driver.
#[derive(Debug)]
pub(super) struct NoticeRelay<'a> {
    context: NoticeContext<'a>,
    settings: &'a CloudSettings,
    /// `None` if nothing has been sent since the agent started, or the last call failed.
    last_sent: Option<SentNotice>,
    /// The end of the lease extension, on the boot clock.
    lease_extended_until_ms: u64,
    /// The ids of the current events that the agent has approved, that is, allowed to start early.
    approved_ids: Vec<String>,
}

impl<'a> NoticeRelay<'a> {
    pub(super) fn new(context: NoticeContext<'a>, settings: &'a CloudSettings) -> NoticeRelay<'a> {
        NoticeRelay {
            context,
            settings,
            last_sent: None,
            lease_extended_until_ms: 0,
            approved_ids: Vec::new(),
        }
    }

    /// Acts on each poll result, and at least every `REEVALUATE_INTERVAL`, until the channel
    /// closes.
    pub(super) async fn run(mut self, mut snapshot_rx: watch::Receiver<Option<EventSnapshot>>) {
        while !matches!(timeout(REEVALUATE_INTERVAL, snapshot_rx.changed()).await, Ok(Err(_))) {
            let Some(EventSnapshot { events, polled_at_ms }) =
                snapshot_rx.borrow_and_update().clone()
            else {
                continue;
            };
            let now_ms = boot_clock_ms();
            let NoticeResponse { notice, freeze_duration_ms, ids_to_approve } =
                decide_response(&events, polled_at_ms, self.settings.drain_lead_ms, now_ms);
            if let Some(freeze_duration_ms) = freeze_duration_ms {
                self.extend_lease_if_due(freeze_duration_ms).await;
            }
            let age_ms = |last_sent: &SentNotice| now_ms.saturating_sub(last_sent.sent_at_ms);
            match &self.last_sent {
                Some(last_sent)
                    if !needs_report(
                        last_sent.notice.as_ref(),
                        age_ms(last_sent),
                        notice.as_ref(),
                    ) =>
                {
                    // Approve only in an iteration after the one that sent the notice. By then, any
                    // assignments that were placed before the notice have arrived.
                    self.approve_events(ids_to_approve).await;
                }
                Some(_) | None => self.send_notice(notice, now_ms).await,
            }
        }
    }

    async fn send_notice(&mut self, notice: Option<NoticeReport>, sent_at_ms: u64) {
        let result = maintenance::request_maintenance(
            self.context.cluster,
            MaintenanceAction::SetNotice(notice.as_ref()),
            CLUSTER_TIMEOUT,
        )
        .await;
        let name = notice.as_ref().map_or("none", |notice| &notice.name);
        self.last_sent = match result {
            Ok(()) => Some(SentNotice { notice, sent_at_ms }),
            Err(error) => {
                tracing::warn!(
                    %error,
                    notice = name,
                    "cannot report a cloud notice to the coordinator"
                );
                // The notice may have been committed anyway, so the cluster's view is unknown.
                None
            }
        };
    }

    /// Extends the lease so that the ranks and the cluster tolerate a freeze of
    /// `freeze_duration_ms`, whenever it starts. Does nothing while the last extension suffices.
    async fn extend_lease_if_due(&mut self, freeze_duration_ms: u64) {
        let requested_at_ms = boot_clock_ms();
        let window_ms = freeze_duration_ms + MAINTENANCE_MARGIN_MS;
        if requested_at_ms + freeze_duration_ms + MAINTENANCE_MARGIN_MS / 2
            < self.lease_extended_until_ms
        {
            return;
        }
        if let Err(error) = maintenance::request_maintenance(
            self.context.cluster,
            MaintenanceAction::OpenWindow { window_ms },
            CLUSTER_TIMEOUT,
        )
        .await
        {
            return tracing::warn!(%error, "cannot extend the lease for a VM freeze");
        }
        let window_end_at_ms = maintenance_until_ms(requested_at_ms, window_ms);
        let lease = *self.context.lease.borrow();
        // This fails only if the driver has stopped, and then the agent exits.
        if self
            .context
            .driver
            .apply_lease(LeaseDeadlines { maintenance_until_ms: window_end_at_ms, ..lease })
            .await
            .is_ok()
        {
            self.lease_extended_until_ms = window_end_at_ms;
        }
        // Opening the window has stopped the placement of jobs on this node, so resume it. If this
        // call is lost, the node gets no jobs until the window expires.
        let _ = maintenance::request_maintenance(
            self.context.cluster,
            MaintenanceAction::AnnounceReturnAndKeepWindow,
            CLUSTER_TIMEOUT,
        )
        .await;
    }

    /// Lets the events with these ids start early, if the settings allow it and the node is unused.
    async fn approve_events(&mut self, mut ids_to_approve: Vec<String>) {
        self.approved_ids.retain(|id| ids_to_approve.contains(id));
        ids_to_approve.retain(|id| !self.approved_ids.contains(id));
        if ids_to_approve.is_empty()
            || !self.settings.approves_early_start
            || !self.is_unused().await
        {
            return;
        }
        for id in ids_to_approve {
            match azure::approve_event(MetadataService(self.settings.endpoint), &id).await {
                Ok(()) => {
                    tracing::info!(?id, "approved a scheduled event: the node is empty");
                    self.approved_ids.push(id);
                }
                Err(error) => tracing::debug!(%error, ?id, "cannot approve a scheduled event"),
            }
        }
    }

    /// Whether the node has no assignments and serves no files to other nodes.
    async fn is_unused(&self) -> bool {
        let may_serve_files = self.context.file_server.may_have_exports();
        !may_serve_files
            && self.context.driver.statuses().await.is_ok_and(|(_, statuses)| statuses.is_empty())
    }
}
