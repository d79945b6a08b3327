//! HTTP requests to a cloud.
//!
//! **Invariants.** Redirects are not followed. After a response with `Retry-After`, no request of
//! the same operation starts until that time has passed.

use crate::error::{chain, invalid, transient};
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, StatusCode, Url};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep};
use yard_common::format_duration;
use yard_core::provision::{ErrorKind, ProviderError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(60);
/// Azure's catalogue of one region has several megabytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// A call waits for the end of a pause up to this long. Otherwise it fails as throttled.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// A longer `Retry-After` is shortened to this.
const PAUSE_MAX: Duration = Duration::from_secs(3_600);

pub(crate) struct Http {
    /// For HTTPS. It uses `HTTPS_PROXY`.
    proxied: Client,
    /// For metadata services, whose answers a proxy must not see.
    direct: Client,
    paused_until: Mutex<BTreeMap<&'static str, Instant>>,
}

pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) body: String,
}

impl Http {
    pub(crate) fn new() -> Result<Http, ProviderError> {
        // An error means that it is installed already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let build = |builder: ClientBuilder| {
            let builder = builder.redirect(reqwest::redirect::Policy::none());
            let builder = builder.connect_timeout(CONNECT_TIMEOUT).timeout(TIMEOUT);
            let client = builder.user_agent(concat!("Trainyard/", env!("CARGO_PKG_VERSION")));
            client.build().map_err(|error| {
                invalid(format!("cannot set up HTTPS: {}; install ca-certificates", chain(&error)))
            })
        };
        let proxied = build(Client::builder())?;
        let direct = build(Client::builder().no_proxy())?;
        Ok(Http { proxied, direct, paused_until: Mutex::default() })
    }

    pub(crate) fn request(&self, method: Method, url: Url) -> RequestBuilder {
        if url.scheme() == "https" { &self.proxied } else { &self.direct }.request(method, url)
    }

    /// Sends a request, and returns the response whatever its status.
    pub(crate) async fn send(
        &self,
        operation: &'static str,
        request: RequestBuilder,
    ) -> Result<Response, ProviderError> {
        while let Some(left) = self.pause(operation, Duration::ZERO) {
            if left > WAIT_MAX {
                let left = format_duration(left.as_secs() * 1_000);
                let message = format!("{operation} is throttled for another {left}");
                return Err(ProviderError { kind: ErrorKind::Throttled, message: message.into() });
            }
            sleep(left).await;
        }
        let failed = |error: reqwest::Error| {
            // The rest of the URL may contain a signature.
            let host =
                error.url().map(|url| format!(" at {}", url.authority())).unwrap_or_default();
            transient(format!("{operation}{host}: {}", chain(&error.without_url())))
        };
        let mut response = request.send().await.map_err(failed)?;
        let status = response.status();
        // In a successful response, the header is the polling interval of an operation.
        if let Some(value) = response.headers().get("retry-after").filter(|_| !status.is_success())
        {
            self.pause(operation, retry_after(value.to_str().unwrap_or(""), SystemTime::now()));
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(failed)? {
            body.extend_from_slice(&chunk);
            if body.len() > RESPONSE_BYTES_MAX {
                return Err(transient(format!("{operation}: the response exceeds 64 MiB")));
            }
        }
        Ok(Response { status, body: String::from_utf8_lossy(&body).into() })
    }

    /// Pauses an operation for at least `time`. Returns what is left of its pause.
    fn pause(&self, operation: &'static str, time: Duration) -> Option<Duration> {
        let mut all = self.paused_until.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let until = all.entry(operation).or_insert(now);
        *until = (now + time).max(*until);
        (*until > now).then(|| *until - now)
    }
}

impl Response {
    /// The body; null if it is not JSON.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }

    /// The class of an error whose code says nothing more.
    pub(crate) fn kind(&self) -> ErrorKind {
        match self.status.as_u16() {
            429 => ErrorKind::Throttled,
            200..300 | 408 | 410 | 500.. => ErrorKind::Transient,
            _ => ErrorKind::Invalid,
        }
    }

    /// The error for a response that is not the cloud's, such as the page of a proxy.
    pub(crate) fn unexpected(&self, operation: &str) -> ProviderError {
        let message = format!("{operation}: unexpected response with HTTP status {}", self.status);
        ProviderError { kind: self.kind(), message: message.into() }
    }
}

fn retry_after(value: &str, now: SystemTime) -> Duration {
    let date = || httpdate::parse_http_date(value).ok()?.duration_since(now).ok();
    value.parse().ok().map(Duration::from_secs).or_else(date).unwrap_or_default().min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let cases = [("7", 7), ("Thu, 01 Jan 1970 00:01:30 GMT", 90), ("99999", 3_600), ("?", 0)];
        for (value, seconds) in cases {
            assert_eq!(retry_after(value, SystemTime::UNIX_EPOCH).as_secs(), seconds);
        }
    }
}
