//! HTTP requests to a cloud.
//!
//! An *operation* is a label for one type of request, such as "listing VMs". It appears in errors,
//! and is the unit of throttling.
//!
//! **Invariants.** Redirects are not followed. After an error response with `Retry-After`, the
//! operation is *paused*: none of its requests starts until that time has passed.

use crate::error::{format_error_chain, invalid_request_error, transient_error};
use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, StatusCode, Url};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep};
use yard_common::format_duration;
use yard_core::provision::{ProviderError, ProviderFailureKind};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The size limit of a response body. Azure's catalog of VM sizes has several megabytes per region.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The longest time that a request waits for its operation's pause to end. If the pause lasts
/// longer, the request fails as throttled.
const PAUSE_WAIT_MAX: Duration = Duration::from_secs(5);
/// The longest pause. A longer `Retry-After` is shortened to this.
const PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// Sends requests to a cloud, and pauses the operations that the cloud has throttled.
pub(crate) struct HttpClient {
    /// The client for HTTPS, which honors `HTTPS_PROXY`.
    proxied_client: Client,
    /// The client for plain HTTP, which is used for metadata services. It ignores proxies, so that
    /// they cannot see the credentials in the responses.
    direct_client: Client,
    /// The end of each operation's pause.
    paused_until: Mutex<BTreeMap<&'static str, Instant>>,
}

/// An HTTP response whose body has been read completely.
pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) body: String,
}

impl HttpClient {
    pub(crate) fn new() -> Result<HttpClient, ProviderError> {
        // An error means that a crypto provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let build_client = |builder: ClientBuilder| {
            let builder = builder.redirect(reqwest::redirect::Policy::none());
            let builder = builder.connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT);
            let builder = builder.user_agent(concat!("Trainyard/", env!("CARGO_PKG_VERSION")));
            builder.build().map_err(|error| {
                invalid_request_error(format!(
                    "cannot set up HTTPS: {}; install ca-certificates",
                    format_error_chain(&error)
                ))
            })
        };
        let proxied_client = build_client(Client::builder())?;
        let direct_client = build_client(Client::builder().no_proxy())?;
        Ok(HttpClient { proxied_client, direct_client, paused_until: Mutex::default() })
    }

    pub(crate) fn request(&self, method: Method, url: Url) -> RequestBuilder {
        let client =
            if url.scheme() == "https" { &self.proxied_client } else { &self.direct_client };
        client.request(method, url)
    }

    /// Sends a request once its operation is not paused. Returns the response even if its status is
    /// an error.
    pub(crate) async fn send(
        &self,
        operation: &'static str,
        request: RequestBuilder,
    ) -> Result<Response, ProviderError> {
        // An extension by zero only reads the remaining time.
        while let Some(remaining_time) =
            self.extend_pause_and_get_remaining(operation, Duration::ZERO)
        {
            if remaining_time > PAUSE_WAIT_MAX {
                let remaining_time = format_duration(remaining_time.as_secs() * 1_000);
                let message = format!("{operation} is throttled for another {remaining_time}");
                return Err(ProviderError {
                    kind: ProviderFailureKind::Throttled,
                    message: message.into(),
                });
            }
            sleep(remaining_time).await;
        }
        let transport_error = |error: reqwest::Error| {
            // Only the host is shown, because the rest of the URL may contain a signature.
            let host =
                error.url().map(|url| format!(" at {}", url.authority())).unwrap_or_default();
            transient_error(format!(
                "{operation}{host}: {}",
                format_error_chain(&error.without_url())
            ))
        };
        let mut response = request.send().await.map_err(transport_error)?;
        let status = response.status();
        // Ignore `Retry-After` in a successful response, where it only suggests a polling interval.
        if let Some(value) = response.headers().get("retry-after").filter(|_| !status.is_success())
        {
            self.extend_pause_and_get_remaining(
                operation,
                parse_retry_after(value.to_str().unwrap_or(""), SystemTime::now()),
            );
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(transport_error)? {
            body.extend_from_slice(&chunk);
            if body.len() > RESPONSE_BYTES_MAX {
                return Err(transient_error(format!("{operation}: the response exceeds 64 MiB")));
            }
        }
        Ok(Response { status, body: String::from_utf8_lossy(&body).into() })
    }

    /// Makes an operation's pause last for at least `duration` from now. Returns the remaining time
    /// of the pause; `None` if the operation is not paused.
    fn extend_pause_and_get_remaining(
        &self,
        operation: &'static str,
        duration: Duration,
    ) -> Option<Duration> {
        let mut pause_ends = self.paused_until.lock();
        let now = Instant::now();
        let ends_at = pause_ends.entry(operation).or_insert(now);
        *ends_at = (now + duration).max(*ends_at);
        (*ends_at > now).then(|| *ends_at - now)
    }
}

impl Response {
    /// The body; null if it is not JSON.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }

    /// The error kind that the HTTP status implies, for errors without a more specific code. A
    /// success status is an error only if the body is unexpected, and then counts as transient.
    pub(crate) fn error_kind(&self) -> ProviderFailureKind {
        // 408 is Request Timeout, 410 is Gone, and 429 is Too Many Requests.
        match self.status.as_u16() {
            429 => ProviderFailureKind::Throttled,
            200..300 | 408 | 410 | 500.. => ProviderFailureKind::Transient,
            _ => ProviderFailureKind::Invalid,
        }
    }

    /// The error for a response that is not in the cloud's format, such as a proxy's error page.
    pub(crate) fn unexpected_error(&self, operation: &str) -> ProviderError {
        let message = format!("{operation}: unexpected response with HTTP status {}", self.status);
        ProviderError { kind: self.error_kind(), message: message.into() }
    }
}

/// Parses a `Retry-After` header, which is a number of seconds or a date. Returns zero for an
/// invalid header.
fn parse_retry_after(value: &str, now: SystemTime) -> Duration {
    let time_until_date = || httpdate::parse_http_date(value).ok()?.duration_since(now).ok();
    let delay = value.parse().ok().map(Duration::from_secs).or_else(time_until_date);
    delay.unwrap_or_default().min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let cases = [("7", 7), ("Thu, 01 Jan 1970 00:01:30 GMT", 90), ("99999", 3_600), ("?", 0)];
        for (value, seconds) in cases {
            assert_eq!(parse_retry_after(value, SystemTime::UNIX_EPOCH).as_secs(), seconds);
        }
    }
}
