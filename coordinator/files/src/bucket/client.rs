//! Creates the client of an S3, Azure Blob Storage or Google Cloud Storage bucket.
//!
//! **Invariant.** Credentials come only from the configured file, never from the environment or a
//! metadata service.

use super::settings::{BucketEndpoint, BucketSettings, Service};
use crate::limits::CONFIG_FILE_BYTES_MAX;
use http_body_util::BodyExt;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::signer::Signer;
use object_store::{ClientOptions, ObjectStore, RetryConfig};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use yard_runtime::files;
use zeroize::Zeroizing;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a failed request is retried. A node waits only 20 seconds for a coordinator, and should
/// receive the cause of a failure within that time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRIES_MAX: usize = 3;

/// A store that can presign URLs.
pub(super) trait Client: ObjectStore + Signer {}

impl<T: ObjectStore + Signer> Client for T {}

/// Reads the credentials file, and creates a client. This function does blocking I/O.
pub(super) fn build(settings: &BucketSettings) -> io::Result<Arc<dyn Client>> {
    let credentials = files::read_private(&settings.credentials_file, CONFIG_FILE_BYTES_MAX);
    let credentials = Zeroizing::new(credentials.map_err(|error| match error.source() {
        Some(cause) => io::Error::other(format!("{error}: {cause}")),
        None => io::Error::other(error),
    })?);
    // The errors of the `object_store` library could quote the secret file, so this error replaces
    // them.
    let wrong_format_error = |expected: &str| {
        io::Error::other(format!("{} must contain {expected}", settings.credentials_file.display()))
    };
    let name_and_key = credentials.trim().split_once(':').filter(|(name, key)| {
        [name, key].iter().all(|part| part.bytes().all(|byte| byte.is_ascii_graphic()))
    });
    let transport = Transport::new(settings.endpoint.as_ref())?;
    let endpoint = settings.endpoint.as_ref().map(|endpoint| endpoint.0.clone());
    let retry = RetryConfig {
        max_retries: RETRIES_MAX,
        retry_timeout: RETRY_TIMEOUT,
        ..Default::default()
    };
    let bucket = &settings.url.bucket;
    match settings.url.service {
        Service::S3 => {
            let (key_id, key) =
                name_and_key.ok_or_else(|| wrong_format_error("KEY_ID:SECRET_KEY"))?;
            let builder = AmazonS3Builder::new().with_bucket_name(bucket);
            let mut builder = builder.with_access_key_id(key_id).with_secret_access_key(key);
            if let Some(endpoint) = endpoint {
                builder = builder.with_endpoint(endpoint);
            }
            let builder = builder.with_region(&settings.region).with_retry(retry);
            Ok(Arc::new(builder.with_http_connector(transport).build().map_err(io::Error::other)?))
        }
        Service::Azure => {
            let invalid_file = || wrong_format_error("ACCOUNT:ACCOUNT_KEY, with the key in Base64");
            let (account, key) = name_and_key.ok_or_else(invalid_file)?;
            let builder = MicrosoftAzureBuilder::new().with_container_name(bucket);
            let mut builder = builder.with_account(account).with_access_key(key);
            if let Some(endpoint) = endpoint {
                builder = builder.with_endpoint(endpoint);
            }
            let builder = builder.with_retry(retry).with_http_connector(transport);
            Ok(Arc::new(builder.build().map_err(|_| invalid_file())?))
        }
        Service::Google => {
            let builder = GoogleCloudStorageBuilder::new().with_bucket_name(bucket);
            let mut builder = builder.with_service_account_key(credentials.as_str());
            if let Some(endpoint) = endpoint {
                builder = builder.with_base_url(&endpoint);
            }
            let client = builder.with_retry(retry).with_http_connector(transport).build();
            Ok(Arc::new(
                client.map_err(|_| wrong_format_error("the JSON key of a service account"))?,
            ))
        }
    }
}

/// Sends the requests of the `object_store` library. It follows no redirects, since they could lead
/// to a host that the operator has not configured.
#[derive(Clone, Debug)]
pub(super) struct Transport(pub(super) reqwest::Client);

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
        client.map(Transport).map_err(|error| {
            io::Error::other(format!("cannot set up TLS: {error}; install ca-certificates"))
        })
    }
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
        let request = self.0.request(parts.method, parts.uri.to_string()).headers(parts.headers);
        let response = request.body(body).send().await.map_err(to_http_error)?;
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
