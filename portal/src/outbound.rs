//! Outgoing HTTP requests. The portal sends them to the identity provider and to webhooks, and the
//! CLI sends them to a portal.

use reqwest::{Client, RequestBuilder};
use serde::de::DeserializeOwned;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Creates a client that follows no redirects, since they could lead to a host that the operator
/// has not configured.
pub(crate) fn new_client() -> Result<Client, String> {
    // An error only means that rustls already has a default `CryptoProvider`.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder =
        Client::builder().redirect(reqwest::redirect::Policy::none()).timeout(REQUEST_TIMEOUT);
    let client = builder.user_agent(concat!("Trainyard/", env!("CARGO_PKG_VERSION"))).build();
    client.map_err(|error| {
        format!("cannot set up HTTPS: {}; install ca-certificates", describe_error(error))
    })
}

/// The text of an error without its URL, which may contain a secret.
pub(crate) fn describe_error(error: reqwest::Error) -> String {
    yard_sdk::error::format_error_chain(&error.without_url())
}

/// Sends a request, and parses the response as JSON, whatever its HTTP status.
pub(crate) async fn fetch_json<T: DeserializeOwned>(request: RequestBuilder) -> Result<T, String> {
    let mut response =
        request.header("accept", "application/json").send().await.map_err(describe_error)?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe_error)? {
        body.extend(chunk);
        if body.len() > RESPONSE_BYTES_MAX {
            return Err("the response is larger than 1 MiB".into());
        }
    }
    serde_json::from_slice(&body)
        .map_err(|_| format!("unexpected response with HTTP status {}", response.status()))
}
