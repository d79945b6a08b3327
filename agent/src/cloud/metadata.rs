//! A client for a cloud's metadata service: plain HTTP, one connection per request, no proxy and no
//! redirects.

use crate::limits::METADATA_BYTES_MAX;
use reqwest::header::DATE;
use reqwest::redirect::Policy;
use reqwest::{Client, Method, StatusCode};
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;
use thiserror::Error;
use tokio::time::timeout;
use yard_agent_sys::{boot_clock_ms, wall_ms};
use yard_common::spec::time::rfc3339_to_wall_ms;

/// The default timeout of a request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// If the local clock differs from the service's `Date` header by at least this much, the header is
/// used instead. The header has a resolution of one second.
const CLOCK_SKEW_THRESHOLD_MS: u64 = 2_000;
const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/// Why a metadata request failed.
#[derive(Debug, Error)]
pub(super) enum MetadataError {
    #[error("the metadata request timed out")]
    TimedOut,
    #[error("cannot query the metadata service: {0}")]
    Transport(String),
    #[error("the metadata service returned {0}")]
    Status(StatusCode),
    #[error("invalid response from the metadata service: {0}")]
    InvalidResponse(&'static str),
}

impl From<reqwest::Error> for MetadataError {
    fn from(error: reqwest::Error) -> MetadataError {
        MetadataError::Transport(crate::bucket::root_cause(&error).to_string())
    }
}

/// A metadata service, identified by its address.
#[derive(Clone, Copy, Debug)]
pub(super) struct MetadataService(pub(super) SocketAddr);

/// A request to the metadata service.
#[derive(Debug)]
pub(super) struct MetadataRequest<'a> {
    pub(super) method: Method,
    pub(super) path: &'a str,
    /// The name and value of a header that the cloud requires, so that it can reject requests that
    /// a program was tricked into sending.
    pub(super) header: (&'static str, &'a str),
    pub(super) body: String,
    pub(super) timeout: Duration,
}

impl<'a> MetadataRequest<'a> {
    pub(super) fn get(path: &'a str, header: (&'static str, &'a str)) -> MetadataRequest<'a> {
        MetadataRequest {
            method: Method::GET,
            path,
            header,
            body: String::new(),
            timeout: REQUEST_TIMEOUT,
        }
    }
}

/// A successful response.
#[derive(Debug)]
pub(super) struct MetadataResponse {
    pub(super) text: String,
    /// When the response arrived, as a wall-clock time. If the local clock is skewed, this is the
    /// service's time instead.
    received_wall_ms: u64,
    /// When the response arrived, on the boot clock.
    received_boot_ms: u64,
}

impl MetadataResponse {
    pub(super) fn json(&self) -> Result<Value, MetadataError> {
        serde_json::from_str(&self.text)
            .map_err(|_| MetadataError::InvalidResponse("not valid JSON"))
    }

    /// Converts a wall-clock time to the boot clock. A past or missing time becomes the arrival
    /// time of the response: acting too early is safer than acting too late.
    pub(super) fn to_boot_ms(&self, event_wall_ms: Option<u64>) -> u64 {
        self.received_boot_ms
            .saturating_add(event_wall_ms.unwrap_or(0).saturating_sub(self.received_wall_ms))
    }

    /// The time from `event_wall_ms` until the response arrived; 0 if the event is later.
    pub(super) fn age_ms(&self, event_wall_ms: u64) -> u64 {
        self.received_wall_ms.saturating_sub(event_wall_ms)
    }
}

impl MetadataService {
    pub(super) async fn send(
        self,
        request: MetadataRequest<'_>,
    ) -> Result<MetadataResponse, MetadataError> {
        let result = timeout(request.timeout, self.round_trip(request)).await;
        let (status, server_wall_ms, body) = result.map_err(|_| MetadataError::TimedOut)??;
        if status != StatusCode::OK {
            return Err(MetadataError::Status(status));
        }
        let local_wall_ms = wall_ms();
        let is_skewed = |server_wall_ms: &u64| {
            server_wall_ms.abs_diff(local_wall_ms) >= CLOCK_SKEW_THRESHOLD_MS
        };
        let received_wall_ms = server_wall_ms.filter(is_skewed).unwrap_or(local_wall_ms);
        let text = String::from_utf8_lossy(&body).trim().to_string();
        Ok(MetadataResponse { text, received_wall_ms, received_boot_ms: boot_clock_ms() })
    }

    /// Sends the request on a new connection. Returns the status, the time in the `Date` header and
    /// the body of the response.
    async fn round_trip(
        self,
        MetadataRequest { method, path, header, body, .. }: MetadataRequest<'_>,
    ) -> Result<(StatusCode, Option<u64>, Vec<u8>), MetadataError> {
        // An error only means that rustls already has a default `CryptoProvider`.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // Without certificates of its own, the client would need those of the system.
        let client = Client::builder().no_proxy().redirect(Policy::none()).tls_certs_only([]);
        let request = client.build()?.request(method, format!("http://{}{path}", self.0));
        let (header_name, header_value) = header;
        let mut response = request.header(header_name, header_value).body(body).send().await?;
        let date = response.headers().get(DATE).and_then(|date| date.to_str().ok());
        let server_wall_ms = date.and_then(parse_http_date);
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            if body.len() + chunk.len() > METADATA_BYTES_MAX {
                return Err(MetadataError::InvalidResponse("it exceeds the size limit"));
            }
            body.extend_from_slice(&chunk);
        }
        Ok((response.status(), server_wall_ms, body))
    }
}

/// Parses a date such as `Mon, 19 Sep 2016 18:29:47 GMT` into Unix milliseconds. The weekday is
/// optional.
pub(super) fn parse_http_date(text: &str) -> Option<u64> {
    let fields: Vec<&str> = text.rsplit(',').next()?.split_whitespace().collect();
    let [day, month, year, time, "GMT"] = fields[..] else { return None };
    let month = MONTHS.iter().position(|name| *name == month)? + 1;
    rfc3339_to_wall_ms(&format!("{year}-{month:02}-{day:0>2}T{time}Z"))
}
