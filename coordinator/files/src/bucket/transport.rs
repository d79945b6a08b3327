//! Sends HTTP requests to the bucket and to the services that issue its credentials.
//!
//! **Invariant.** No redirect is followed, since it could lead to a host that the operator has not
//! configured.

use super::endpoint::BucketEndpoint;
use http::StatusCode;
use http::header::RETRY_AFTER;
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use reqwest::{RequestBuilder, Response};
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Google's service for access tokens and signatures of service accounts.
pub(super) const GOOGLE_IAM_URL: &str = "https://iamcredentials.googleapis.com";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a throttled request is retried. A node waits only 20 seconds for a coordinator, and
/// should receive the cause of a failure within that time.
const THROTTLE_TIMEOUT: Duration = Duration::from_secs(15);
const THROTTLE_DELAY_MIN: Duration = Duration::from_millis(100);
const THROTTLE_DELAY_MAX: Duration = Duration::from_secs(4);

/// An HTTP client, which also serves the `object_store` library.
#[derive(Clone, Debug)]
pub(super) struct Transport {
    pub(super) http: reqwest::Client,
    /// Replaces [`GOOGLE_IAM_URL`], for which the library has no setting.
    pub(super) google_iam_endpoint: Option<BucketEndpoint>,
}

impl Transport {
    /// Blocks, because it reads the system's certificates.
    pub(super) fn new(endpoint: Option<&BucketEndpoint>) -> io::Result<Transport> {
        // An error only means that rustls already has a default `CryptoProvider`.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut builder = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
        // A proxy could read unencrypted data.
        if endpoint.is_some_and(BucketEndpoint::is_plain_http) {
            builder = builder.no_proxy();
        }
        let client = builder.connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT).build();
        let http = client.map_err(|error| {
            io::Error::other(format!("cannot set up TLS: {error}; install ca-certificates"))
        })?;
        Ok(Transport { http, google_iam_endpoint: None })
    }
}

/// Sends a request whose body is no stream, and repeats it while the server throttles it. Returns
/// the last response. The library's own retries ignore `Retry-After`, and would delay the report of
/// an outage if they lasted as long.
pub(super) async fn send(request: RequestBuilder) -> reqwest::Result<Response> {
    let deadline = Instant::now() + THROTTLE_TIMEOUT;
    let mut backoff = THROTTLE_DELAY_MIN;
    loop {
        // Only a request with an invalid URL or header cannot be cloned.
        let Some(copy) = request.try_clone() else { return request.send().await };
        let response = copy.send().await?;
        // S3's `SlowDown` and Azure's `ServerBusy` have the status 503.
        if ![StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE]
            .contains(&response.status())
        {
            return Ok(response);
        }
        let retry_after = response.headers().get(RETRY_AFTER);
        let seconds = retry_after.and_then(|value| value.to_str().ok()?.parse().ok());
        // The jitter spreads the retries of requests that were throttled together.
        let jittered_backoff = backoff.mul_f64(rand::random_range(0.5..=1.0));
        let delay = jittered_backoff.max(Duration::from_secs(seconds.unwrap_or(0)));
        let remaining_time = deadline.saturating_duration_since(Instant::now());
        if delay >= remaining_time {
            // An earlier return would let the caller retry before the server permits it.
            sleep(remaining_time).await;
            return Ok(response);
        }
        sleep(delay).await;
        backoff = (backoff * 2).min(THROTTLE_DELAY_MAX);
    }
}

/// The innermost cause of an error. The outer ones only repeat the request.
pub(super) fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let mut url = parts.uri.to_string();
        if let Some((endpoint, path)) =
            self.google_iam_endpoint.as_ref().zip(url.strip_prefix(GOOGLE_IAM_URL))
        {
            url = format!("{}{path}", endpoint.0);
        }
        let request = self.http.request(parts.method, url).headers(parts.headers);
        let response = send(request.body(body)).await.map_err(to_http_error)?;
        let response = http::Response::<reqwest::Body>::from(response);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(to_http_error))))
    }
}

/// Converts an error for `object_store`, which decides by the error's kind whether to retry.
fn to_http_error(error: reqwest::Error) -> HttpError {
    let kind = if error.is_builder() {
        HttpErrorKind::InvalidRequest
    } else if error.is_connect() {
        HttpErrorKind::Connect
    } else {
        // The library retries errors of this kind. That is safe, because all requests to the bucket
        // are idempotent.
        HttpErrorKind::Request
    };
    HttpError::new(kind, error.without_url())
}
