//! From the events of the machine to the cluster: its notice, a lease that outlasts a freeze, and
//! the approval of what need not be waited for.

use super::metadata::Metadata;
use super::{EventSnapshot, Node, Settings, azure};
use crate::cluster::maintenance::{self, Ask};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use yard_agent_sys::boot_ms;
use yard_core::agent::Lease;
use yard_core::lease::times::maintenance_until_ms;
use yard_core::notice::{NoticePlan, Response, is_news, respond};

/// Between two looks while the provider says nothing: events come nearer all the same.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long the cluster may take, before it is asked anew with the times of then.
const PATIENCE: Duration = Duration::from_secs(2);
/// What maintenance lasts beyond a freeze. It is short, since a machine that dies meanwhile is
/// given up only after it; and it is asked for anew when half of that is over.
const SPARE_MS: u64 = 30_000;

/// What the cluster was told.
#[derive(Debug)]
struct SentNotice {
    notice: Option<NoticePlan>,
    /// When, by the boot clock.
    at_ms: u64,
    /// Whether it took it: below feature level 8 it knows no notices.
    is_taken: bool,
}

#[derive(Debug)]
pub(super) struct Relay<'a> {
    node: Node<'a>,
    settings: &'a Settings,
    /// None: nothing, since the agent began.
    told: Option<SentNotice>,
    /// Until when the lease is stretched, and until when the node is known to go down, by the boot
    /// clock.
    stretched_ms: u64,
    down_ms: u64,
    /// Of the present events.
    approved: Vec<String>,
}

impl<'a> Relay<'a> {
    pub(super) fn new(node: Node<'a>, settings: &'a Settings) -> Relay<'a> {
        Relay { node, settings, told: None, stretched_ms: 0, down_ms: 0, approved: Vec::new() }
    }

    pub(super) async fn run(mut self, mut heard: watch::Receiver<Option<EventSnapshot>>) {
        while !matches!(timeout(LOOK_EVERY, heard.changed()).await, Ok(Err(_))) {
            let Some(EventSnapshot { events, at_ms }) = heard.borrow_and_update().clone() else {
                continue;
            };
            let now_ms = boot_ms();
            let Response { notice, freeze_ms, approvals } =
                respond(&events, at_ms, self.settings.lead_ms, now_ms);
            if let Some(freeze_ms) = freeze_ms {
                self.stretch(freeze_ms).await;
            }
            let stops = notice.as_ref().is_some_and(NoticePlan::stops_now);
            let ago_ms = |told: &SentNotice| now_ms.saturating_sub(told.at_ms);
            match &self.told {
                Some(told) if !is_news(told.notice.as_ref(), ago_ms(told), notice.as_ref()) => {
                    match told.is_taken {
                        // A look after it was told: what was placed before has arrived.
                        true => self.approve(approvals).await,
                        false if stops => self.go_down().await,
                        false => {}
                    }
                }
                Some(_) | None => self.send_notice(notice, now_ms).await,
            }
        }
    }

    async fn send_notice(&mut self, notice: Option<NoticePlan>, at_ms: u64) {
        let asked =
            maintenance::ask(self.node.cluster, Ask::Notice(notice.as_ref()), PATIENCE).await;
        let name = notice.as_ref().map_or("none", |notice| &notice.name);
        self.told = match asked {
            Ok(()) => Some(SentNotice { notice, at_ms, is_taken: true }),
            Err(error) if error.is_unknown_call() => {
                Some(SentNotice { notice, at_ms, is_taken: false })
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    notice = name,
                    "cannot report a cloud notice to the coordinator"
                );
                // It may have been committed all the same.
                None
            }
        };
    }

    /// Has ranks and cluster sit out a silence of so many milliseconds, whenever it begins.
    async fn stretch(&mut self, freeze_ms: u64) {
        let (asked_ms, for_ms) = (boot_ms(), freeze_ms + SPARE_MS);
        if asked_ms + freeze_ms + SPARE_MS / 2 < self.stretched_ms {
            return;
        }
        if let Err(error) =
            maintenance::ask(self.node.cluster, Ask::Leave { for_ms }, PATIENCE).await
        {
            return tracing::warn!(%error, "cannot extend the lease for a VM freeze");
        }
        let maintenance_ms = maintenance_until_ms(asked_ms, for_ms);
        let held = *self.node.held.borrow();
        // A driver that has ended ends the agent.
        if self.node.driver.lease(Lease { maintenance_ms, ..held }).await.is_ok() {
            self.stretched_ms = maintenance_ms;
        }
        // The node works on meanwhile. If this is lost, it rests until the time is over.
        let _ = maintenance::ask(self.node.cluster, Ask::Back, PATIENCE).await;
    }

    /// What a cluster understands that knows no notices. It runs out by itself.
    async fn go_down(&mut self) {
        let asked_ms = boot_ms();
        if asked_ms + SPARE_MS / 2 < self.down_ms {
            return;
        }
        match maintenance::ask(self.node.cluster, Ask::GoDown { for_ms: SPARE_MS }, PATIENCE).await
        {
            Ok(()) => self.down_ms = asked_ms + SPARE_MS,
            Err(error) => tracing::warn!(%error, "cannot report a cloud notice to the coordinator"),
        }
    }

    async fn approve(&mut self, mut approvals: Vec<String>) {
        self.approved.retain(|id| approvals.contains(id));
        approvals.retain(|id| !self.approved.contains(id));
        if approvals.is_empty() || !self.settings.approves || !self.is_unused().await {
            return;
        }
        for id in approvals {
            match azure::approve(Metadata(self.settings.endpoint), &id).await {
                Ok(()) => {
                    tracing::info!(?id, "approved a scheduled event: the node is empty");
                    self.approved.push(id);
                }
                Err(error) => tracing::debug!(%error, ?id, "cannot approve a scheduled event"),
            }
        }
    }

    /// Whether nothing runs here, and no job elsewhere has its files here.
    async fn is_unused(&self) -> bool {
        let serves = self.node.file_server.may_serve();
        !serves && self.node.driver.shares().await.is_ok_and(|(_, shares)| shares.is_empty())
    }
}
