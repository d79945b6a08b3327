//! One webhook: its signature (Standard Webhooks), its rate limit and its retries.

use super::message;
use crate::config::{WebhookConfig, read_secret};
use crate::outbound;
use crate::site::{self, PublicUrl};
use data_encoding::BASE64;
use ring::hmac;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use url::Url;
use yard_proto::internal::Notification;
use yard_runtime::backoff::Backoff;
use yard_sdk::now_wall_ms;

/// A notification is retried until it is this old.
const NOTIFICATION_AGE_MS_MAX: u64 = 3_600_000;
const RETRY_DELAY_MS_MIN: u64 = 1_000;
const RETRY_DELAY_MS_MAX: u64 = 300_000;
const SECRET_BYTES_MIN: usize = 24;

pub(super) struct Webhook {
    config: WebhookConfig,
    url: Url,
    signing_key: Option<hmac::Key>,
    portal_url: PublicUrl,
    http: reqwest::Client,
    /// The earliest time of the next request, which enforces the rate limit and the backoff.
    next_request_at: Instant,
}

impl Webhook {
    pub(super) fn new(
        config: WebhookConfig,
        portal_url: PublicUrl,
        http: reqwest::Client,
    ) -> Result<Webhook, String> {
        let url = config.url_file.as_deref().map(read_secret).transpose()?.or(config.url.clone());
        let url = url
            .and_then(|text| Url::parse(&text).ok())
            .filter(|url| ["http", "https"].contains(&url.scheme()));
        let url = url.ok_or("the address must be an https:// or http:// URL")?;
        let signing_key = config
            .secret_file
            .as_deref()
            .map(|path| parse_signing_key(&read_secret(path)?))
            .transpose()?;
        Ok(Webhook { config, url, signing_key, portal_url, http, next_request_at: Instant::now() })
    }

    /// Sends a notification, and retries temporary failures. Returns the reason if it is dropped.
    pub(super) async fn deliver(&mut self, notification: &Notification) -> Result<(), String> {
        let allowed_workspaces = &self.config.workspaces;
        let job = notification.job.as_ref();
        // A budget alert has no job, and so no workspace to check. That is safe, because only
        // operators can choose a budget's webhook.
        let is_workspace_denied = !allowed_workspaces.is_empty()
            && job.is_some_and(|job| !allowed_workspaces.contains(&job.workspace));
        if is_workspace_denied {
            return Err("the job's workspace may no longer use it".into());
        }
        let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
        loop {
            sleep_until(self.next_request_at).await;
            let result = self.build_request(notification).send().await;
            self.next_request_at =
                Instant::now() + Duration::from_secs(60) / self.config.requests_per_minute;
            let (reason, retry_after_s) = match result {
                Ok(response) if response.status().is_success() => return Ok(()),
                Ok(response) => {
                    let reason = format!("HTTP status {}", response.status());
                    let is_temporary = matches!(response.status().as_u16(), 408 | 429 | 500..);
                    if !is_temporary {
                        return Err(reason);
                    }
                    let retry_after = site::header(response.headers(), "retry-after");
                    (reason, retry_after.and_then(|seconds| seconds.parse().ok()))
                }
                Err(error) => (outbound::describe_error(error), None),
            };
            if now_wall_ms().saturating_sub(notification.wall_ms) > NOTIFICATION_AGE_MS_MAX {
                return Err(reason);
            }
            tracing::warn!(
                webhook = self.config.name,
                why = reason,
                "cannot send a notification; retrying"
            );
            let requested_delay =
                Duration::from_secs(retry_after_s.unwrap_or(0).min(RETRY_DELAY_MS_MAX / 1_000));
            self.next_request_at += backoff.next_delay(rand::random()).max(requested_delay);
        }
    }

    fn build_request(&self, notification: &Notification) -> reqwest::RequestBuilder {
        let key = notification.key.unwrap_or_default();
        // The id includes the time, because log indexes can repeat after a restore from a backup.
        let wall_ms = notification.wall_ms;
        let message_id = match key.alert_id {
            Some(alert_id) => format!("msg_budget_{wall_ms}_{alert_id}"),
            None => {
                format!("msg_{}_{wall_ms}_{}_{}", key.job_id, key.log_index, key.subscription_index)
            }
        };
        let body = message::build(notification, &self.portal_url, self.config.is_slack).to_string();
        let now_wall_s = now_wall_ms() / 1_000;
        let mut request =
            self.http.post(self.url.clone()).header("content-type", "application/json");
        if let Some(signing_key) = &self.signing_key {
            let tag =
                hmac::sign(signing_key, format!("{message_id}.{now_wall_s}.{body}").as_bytes());
            request =
                request.header("webhook-signature", format!("v1,{}", BASE64.encode(tag.as_ref())));
        }
        request.header("webhook-id", message_id).header("webhook-timestamp", now_wall_s).body(body)
    }
}

fn parse_signing_key(secret: &str) -> Result<hmac::Key, String> {
    let bytes = BASE64
        .decode(secret.trim_start_matches("whsec_").as_bytes())
        .ok()
        .filter(|bytes| bytes.len() >= SECRET_BYTES_MIN);
    let error_message = "secret_file needs at least 24 bytes in Base64: openssl rand -base64 32";
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &bytes.ok_or(error_message)?))
}
