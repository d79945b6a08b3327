//! Delivers the notifications in the cluster's outbox, one at a time per webhook.
//!
//! A notification stays in the replicated state until the portal reports to the leader that its
//! delivery has succeeded or finally failed. So a restart can repeat a notification, but cannot
//! lose one.
//!
//! - `webhook`: sends to one webhook; `message`: builds the body
//! - `failure`: the diagnosis in the message about a failed job

mod failure;
mod message;
mod webhook;

use crate::config::WebhookConfig;
use crate::site::PublicUrl;
use prost::Message;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use webhook::Webhook;
use yard_proto::internal::portal_report::Payload as ReportPayload;
use yard_proto::internal::{
    ConfiguredWebhook, Delivery, Notification, PortalReport, PortalWork, WebhookList,
};
use yard_service::ActiveWork;

/// The longest description of a failed delivery that the cluster accepts.
const FAILURE_BYTES_MAX: usize = 512;

/// Delivers notifications to the configured webhooks.
pub(crate) struct Notifier {
    /// The webhooks' names and workspaces, as they are reported to the leader.
    webhook_list: WebhookList,
    webhooks: BTreeMap<String, Arc<Mutex<Webhook>>>,
}

impl Notifier {
    pub(crate) fn new(
        configs: Vec<WebhookConfig>,
        portal_url: PublicUrl,
        http: reqwest::Client,
    ) -> Result<Notifier, String> {
        let mut webhook_list = WebhookList::default();
        let mut webhooks = BTreeMap::new();
        for config in configs {
            let name = config.name.clone();
            webhook_list.webhooks.push(ConfiguredWebhook {
                name: name.clone(),
                workspaces: config.workspaces.clone(),
            });
            let webhook = Webhook::new(config, portal_url.clone(), http.clone())
                .map_err(|reason| format!("webhooks.{name}: {reason}"))?;
            webhooks.insert(name, Arc::new(Mutex::new(webhook)));
        }
        Ok(Notifier { webhook_list, webhooks })
    }

    /// Delivers notifications while this instance of the portal is the active one. `work_rx` has
    /// the latest work from the leader, which is the encoded outbox, or `None` while the instance
    /// is not active.
    pub(crate) async fn run(&self, mut work_rx: watch::Receiver<Option<ActiveWork>>) -> Infallible {
        let mut current_work = None::<ActiveWork>;
        // The key of the notification that each webhook is delivering. An entry stays until its
        // notification leaves the outbox.
        let mut in_flight_key_by_webhook = BTreeMap::new();
        let mut deliveries = JoinSet::new();
        while work_rx.changed().await.is_ok() {
            let new_work = work_rx.borrow_and_update().clone();
            let is_same_stream = current_work
                .zip(new_work.as_ref())
                .is_some_and(|(old_work, new_work)| old_work.is_same_stream(new_work));
            if !is_same_stream {
                // The stream to the leader has changed. Another instance may have taken over in
                // between, and reports may have been lost, so start again from the outbox.
                deliveries.shutdown().await;
                in_flight_key_by_webhook.clear();
                if let Some(active_work) = &new_work {
                    report_to_leader(
                        active_work,
                        ReportPayload::Webhooks(self.webhook_list.clone()),
                    );
                }
            }
            current_work = new_work;
            let Some(active_work) = &current_work else { continue };
            let encoded_outbox = active_work.payload.clone();
            let Ok(outbox) = PortalWork::decode(encoded_outbox) else {
                tracing::error!("cannot read the notifications from the leader");
                continue;
            };
            let notifications = [outbox.budget_alerts, outbox.notifications].concat();
            // Reap the finished deliveries.
            while deliveries.try_join_next().is_some() {}
            in_flight_key_by_webhook
                .retain(|_, key| notifications.iter().any(|notification| notification.key == *key));
            for notification in notifications {
                if !in_flight_key_by_webhook.contains_key(&notification.webhook) {
                    in_flight_key_by_webhook.insert(notification.webhook.clone(), notification.key);
                    let webhook = self.webhooks.get(&notification.webhook).cloned();
                    deliveries.spawn(deliver_and_report(
                        webhook,
                        notification,
                        active_work.clone(),
                    ));
                }
            }
        }
        std::future::pending().await
    }
}

async fn deliver_and_report(
    webhook: Option<Arc<Mutex<Webhook>>>,
    notification: Notification,
    active_work: ActiveWork,
) {
    let result = match webhook {
        Some(webhook) => webhook.lock().await.deliver(&notification).await,
        None => Err("it is no longer in the portal's configuration".into()),
    };
    let Notification { key, webhook, event, .. } = notification;
    let failure = result.err().map(|reason| {
        tracing::error!(
            webhook,
            job = key.map(|key| key.job_id),
            why = reason,
            "notification dropped"
        );
        let mut text = format!("webhook {webhook} did not receive the event `{event}`: {reason}");
        text.truncate(text.floor_char_boundary(FAILURE_BYTES_MAX));
        text
    });
    report_to_leader(&active_work, ReportPayload::Delivery(Delivery { key, failure }));
}

fn report_to_leader(active_work: &ActiveWork, report_payload: ReportPayload) {
    active_work.report(PortalReport { payload: Some(report_payload) }.encode_to_vec().into());
}
