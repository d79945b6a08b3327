//! Delivers the cluster's outbox, one notification at a time per webhook.
//!
//! A notification stays in the replicated state until its delivery is reported, so a restart can
//! repeat one but cannot lose it.

pub(crate) mod payload;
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
use yard_proto::internal::portal_report::What;
use yard_proto::internal::{
    Delivery, Notification, PortalReport, PortalWork, WebhookList, WebhookName,
};
use yard_service::Active;

/// The cluster refuses longer reasons.
const FAILURE_BYTES_MAX: usize = 512;

pub(crate) struct Notifier {
    names: WebhookList,
    webhooks: BTreeMap<String, Arc<Mutex<Webhook>>>,
}

impl Notifier {
    pub(crate) fn new(
        configs: Vec<WebhookConfig>,
        portal: PublicUrl,
        http: reqwest::Client,
    ) -> Result<Notifier, String> {
        let mut names = WebhookList::default();
        let mut webhooks = BTreeMap::new();
        for config in configs {
            let name = config.name.clone();
            names
                .webhooks
                .push(WebhookName { name: name.clone(), workspaces: config.workspaces.clone() });
            let webhook = Webhook::new(config, portal.clone(), http.clone())
                .map_err(|why| format!("webhooks.{name}: {why}"))?;
            webhooks.insert(name, Arc::new(Mutex::new(webhook)));
        }
        Ok(Notifier { names, webhooks })
    }

    pub(crate) async fn run(&self, mut work: watch::Receiver<Option<Active>>) -> Infallible {
        let mut current = None::<Active>;
        let mut started = BTreeMap::new();
        let mut tasks = JoinSet::new();
        while work.changed().await.is_ok() {
            let next = work.borrow_and_update().clone();
            if !current.zip(next.as_ref()).is_some_and(|(old, new)| old.is_same_session(new)) {
                // Another instance may have taken over, and reports may have been lost.
                tasks.shutdown().await;
                started.clear();
                next.iter().for_each(|active| report(active, What::Webhooks(self.names.clone())));
            }
            current = next;
            let Some(active) = &current else { continue };
            let Ok(work) = PortalWork::decode(active.work.clone()) else {
                tracing::error!("cannot read the notifications from the leader");
                continue;
            };
            let notifications = [work.budget_alerts, work.notifications].concat();
            while tasks.try_join_next().is_some() {}
            started.retain(|_, key| notifications.iter().any(|it| it.key == *key));
            for notification in notifications {
                if !started.contains_key(&notification.webhook) {
                    started.insert(notification.webhook.clone(), notification.key);
                    let webhook = self.webhooks.get(&notification.webhook).cloned();
                    tasks.spawn(deliver(webhook, notification, active.clone()));
                }
            }
        }
        std::future::pending().await
    }
}

async fn deliver(webhook: Option<Arc<Mutex<Webhook>>>, notification: Notification, active: Active) {
    let sent = match webhook {
        Some(webhook) => webhook.lock().await.deliver(&notification).await,
        None => Err("it is no longer in the portal's configuration".into()),
    };
    let Notification { key, webhook, event, .. } = notification;
    let failure = sent.err().map(|why| {
        tracing::error!(webhook, job = key.map(|it| it.job_id), why, "notification dropped");
        let mut text = format!("webhook {webhook} did not receive the event `{event}`: {why}");
        text.truncate(text.floor_char_boundary(FAILURE_BYTES_MAX));
        text
    });
    report(&active, What::Delivery(Delivery { key, failure }));
}

fn report(active: &Active, what: What) {
    active.report(PortalReport { what: Some(what) }.encode_to_vec().into());
}
