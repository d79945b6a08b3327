//! Sends requests to a registry with `oci-client`, and classifies their errors. Runs in the
//! *reader*, the child process that reads images for the agent.

use super::program::ResponseWriter;
use super::{PIECE_BYTES_MAX, ReaderRequest, RegistryAccess, certificates};
use crate::ImageFailure;
use futures_util::{StreamExt, stream};
use oci_client::client::{
    BlobResponse, Certificate, CertificateEncoding, ClientConfig, ClientProtocol,
};
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::manifest::{
    IMAGE_MANIFEST_LIST_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE,
    OCI_IMAGE_MEDIA_TYPE,
};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference, RegistryOperation};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// The timeout for connecting to a registry.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of each read.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const MANIFEST_MEDIA_TYPES: [&str; 4] = [
    IMAGE_MANIFEST_MEDIA_TYPE,
    IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    OCI_IMAGE_MEDIA_TYPE,
    OCI_IMAGE_INDEX_MEDIA_TYPE,
];
/// How many blobs are checked concurrently.
const CONCURRENT_BLOB_CHECKS_MAX: usize = 8;
/// A blob's buffered bytes are sent to the agent once this much time has passed since the previous
/// message, even if the buffer is not full. The time is checked only when more bytes arrive.
const BUFFER_FLUSH_INTERVAL_MS: u128 = 100;
/// The length limit of an error's cause when it is quoted to the user.
const CAUSE_CHARS_MAX: usize = 160;
/// The rustls error for a server that answers in plain HTTP.
const NO_TLS_ERROR: &str = "InvalidContentType";

/// A client for one registry, with one set of credentials.
pub(super) struct Registry {
    runtime: Arc<Runtime>,
    access: RegistryAccess,
    client: Client,
    /// The repository for which the client has authenticated.
    authenticated_repository: Option<String>,
}

fn build_client(access: &RegistryAccess) -> Result<Client, ImageFailure> {
    let invalid_settings = |reason| {
        ImageFailure::node_error(format!("invalid [images] settings in agent.toml: {reason}"))
    };
    let pem_texts = access.ca_certificates.iter();
    let certificates_der =
        pem_texts.flat_map(|text| CertificateDer::pem_slice_iter(text.as_bytes()));
    let certificates_der = certificates_der.map(|der| {
        der.map(|der| Certificate { encoding: CertificateEncoding::Der, data: der.to_vec() })
    });
    let certificates_der = certificates_der.collect::<Result<_, _>>();
    let (proxy, no_proxy) = access.proxy_and_no_proxy.clone();
    let config = ClientConfig {
        protocol: if access.is_plain_http { ClientProtocol::Http } else { ClientProtocol::Https },
        extra_root_certificates: certificates_der
            .map_err(|error| invalid_settings(error.to_string()))?,
        connect_timeout: Some(CONNECT_TIMEOUT),
        read_timeout: Some(READ_TIMEOUT),
        user_agent: concat!("trainyard/", env!("CARGO_PKG_VERSION")),
        http_proxy: proxy.clone(),
        https_proxy: proxy,
        no_proxy,
        ..ClientConfig::default()
    };
    Client::try_from(config).map_err(|error| invalid_settings(root_cause(&error)))
}

impl Registry {
    pub(super) fn new(access: RegistryAccess) -> Result<Registry, ImageFailure> {
        // `oci-client` includes no crypto provider, and uses the default one of the process.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let runtime = Arc::new(Builder::new_current_thread().enable_all().build()?);
        Ok(Registry {
            runtime,
            client: build_client(&access)?,
            access,
            authenticated_repository: None,
        })
    }

    pub(super) fn handle_request(
        &mut self,
        request: &ReaderRequest,
        response_writer: &mut ResponseWriter,
    ) -> Result<(), ImageFailure> {
        let (ReaderRequest::ResolveDigest(repository, tag_or_digest)
        | ReaderRequest::ReadManifest(repository, tag_or_digest)
        | ReaderRequest::CheckBlobs(repository, tag_or_digest, _)
        | ReaderRequest::ReadBlob(repository, tag_or_digest, _)) = request
        else {
            return Err(ImageFailure::node_error(
                "internal error: file request sent to a registry reader",
            ));
        };
        let host = self.access.host.clone();
        let repository_path = repository.clone();
        let image = if tag_or_digest.contains(':') {
            Reference::with_digest(host, repository_path, tag_or_digest.clone())
        } else {
            Reference::with_tag(host, repository_path, tag_or_digest.clone())
        };
        Arc::clone(&self.runtime).block_on(async {
            let is_token_reused = self.authenticated_repository.as_ref() == Some(repository);
            match self.send_request_once(&image, request, response_writer).await {
                // The failure may mean that the token has expired: `oci-client` falls back to
                // anonymous access if it cannot renew a token. So authenticate again.
                Err(failure) if is_token_reused && failure.blame.is_refusal() => {
                    self.authenticated_repository = None;
                    self.send_request_once(&image, request, response_writer).await
                }
                result => result,
            }
        })
    }

    /// Authenticates if necessary, and sends a request once, without retries.
    async fn send_request_once(
        &mut self,
        image: &Reference,
        request: &ReaderRequest,
        response_writer: &mut ResponseWriter,
    ) -> Result<(), ImageFailure> {
        self.authenticate(image).await?;
        let auth = self.registry_auth();
        let to_failure = |error| classify_error(&self.access, &error);
        match request {
            ReaderRequest::ReadBlob(_, digest, offset) => {
                self.send_blob(image, digest, *offset, response_writer).await
            }
            ReaderRequest::CheckBlobs(_, _, digests) => {
                let checks =
                    stream::iter(digests).map(|digest| self.check_blob_exists(image, digest));
                let mut checks = checks.buffer_unordered(CONCURRENT_BLOB_CHECKS_MAX);
                while let Some(check_result) = checks.next().await {
                    check_result
                        .map_err(to_failure)
                        .and_then(|()| response_writer.send_keepalive())?;
                }
                Ok(())
            }
            ReaderRequest::ReadManifest(..) => {
                let response =
                    self.client.pull_manifest_raw(image, &auth, &MANIFEST_MEDIA_TYPES).await;
                let (manifest, _digest) = response.map_err(to_failure)?;
                response_writer.send_data(&manifest)
            }
            // Only `ResolveDigest` remains: `handle_request` has rejected file requests.
            _ => {
                let response = self.client.fetch_manifest_digest(image, &auth).await;
                response_writer.send_data(response.map_err(to_failure)?.as_bytes())
            }
        }
    }

    async fn check_blob_exists(
        &self,
        image: &Reference,
        digest: &str,
    ) -> Result<(), OciDistributionError> {
        if matches!(self.client.blob_exists(image, digest).await, Ok(true)) {
            return Ok(());
        }
        // The storage behind a registry may not support HEAD, so GET the first byte. Unlike HEAD, a
        // GET also reports why it failed.
        let offset = 0;
        let len = Some(1);
        self.client.pull_blob_stream_partial(image, digest, offset, len).await.map(drop)
    }

    fn registry_auth(&self) -> RegistryAuth {
        let credentials = self.access.credentials.clone();
        credentials.map_or(RegistryAuth::Anonymous, |credentials| {
            RegistryAuth::Basic(credentials.user, credentials.password)
        })
    }

    /// Authenticates for the image's repository. `oci-client` would do so automatically, but would
    /// mistake an unavailable token service for a refusal.
    async fn authenticate(&mut self, image: &Reference) -> Result<(), ImageFailure> {
        while self.authenticated_repository.as_deref() != Some(image.repository()) {
            match self.client.auth(image, &self.registry_auth(), RegistryOperation::Pull).await {
                Ok(_) => self.authenticated_repository = Some(image.repository().into()),
                // For a registry on the loopback interface, fall back to plain HTTP, as Docker
                // does: that traffic cannot be intercepted.
                Err(error)
                    if root_cause(&error).contains(NO_TLS_ERROR)
                        && may_fall_back_to_plain_http(&self.access) =>
                {
                    self.access.is_plain_http = true;
                    self.client = build_client(&self.access)?;
                }
                Err(error) => return Err(classify_error(&self.access, &error)),
            }
        }
        Ok(())
    }

    async fn send_blob(
        &self,
        image: &Reference,
        digest: &str,
        offset: u64,
        response_writer: &mut ResponseWriter,
    ) -> Result<(), ImageFailure> {
        let response = self.client.pull_blob_stream_partial(image, digest, offset, None).await;
        // A registry that ignores the range sends the whole blob.
        let (mut chunks, mut bytes_to_skip) =
            match response.map_err(|error| classify_error(&self.access, &error))? {
                BlobResponse::Partial(rest) => (rest, 0),
                BlobResponse::Full(body) => (body, offset),
            };
        let mut buffer = Vec::with_capacity(2 * PIECE_BYTES_MAX);
        let mut last_sent_at = std::time::Instant::now();
        while let Some(chunk) = chunks.next().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => {
                    response_writer.send_data(&buffer)?;
                    let host = &self.access.host;
                    let reason = root_cause(&error);
                    return Err(ImageFailure::source_error(format!(
                        "the download from {host} was interrupted: {reason}"
                    )));
                }
            };
            let skipped_bytes =
                usize::try_from(bytes_to_skip).unwrap_or(usize::MAX).min(chunk.len());
            bytes_to_skip -= skipped_bytes as u64;
            buffer.extend_from_slice(&chunk[skipped_bytes..]);
            // Batch the data: TLS delivers 16 KiB at a time, and each message wakes three threads.
            if buffer.len() >= PIECE_BYTES_MAX
                || last_sent_at.elapsed().as_millis() >= BUFFER_FLUSH_INTERVAL_MS
            {
                if buffer.is_empty() {
                    response_writer.send_keepalive()
                } else {
                    response_writer.send_data(&buffer)
                }?;
                buffer.clear();
                last_sent_at = std::time::Instant::now();
            }
        }
        response_writer.send_data(&buffer)
    }
}

/// Whether a registry is on the loopback interface, and has not yet been tried without TLS.
fn may_fall_back_to_plain_http(access: &RegistryAccess) -> bool {
    let name = access.host.split(':').next().unwrap_or_default();
    let is_loopback = name.parse::<std::net::Ipv4Addr>().is_ok_and(|address| address.is_loopback());
    !access.is_plain_http && (name == "localhost" || is_loopback)
}

/// The root cause of an error. The outer errors are omitted, since they contain URLs, which may be
/// signed.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string().chars().filter(|c| !c.is_control()).take(CAUSE_CHARS_MAX).collect()
}

/// Whether a token service's response is a refusal rather than an outage. This is guessed from the
/// response's text, because `oci-client` does not keep the HTTP status.
fn is_refusal(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    let refusal_phrases =
        ["authoriz", "authenticat", "auth failed", "denied", "incorrect", "invalid", "forbidden"];
    let outage_phrases =
        ["unavailable", "gateway", "toomanyrequests", "too many", "internal", "timeout"];
    mentions(&refusal_phrases) && !mentions(&outage_phrases)
}

/// Converts an error into a failure for the user. The failure never quotes the body of a server's
/// response.
fn classify_error(access: &RegistryAccess, error: &OciDistributionError) -> ImageFailure {
    let host = &access.host;
    let refusal_failure = || {
        ImageFailure::credentials_error(match access.credentials {
            Some(_) => format!("{host} rejected the credentials, or has no such image"),
            None => format!("{host} has no such image, or requires credentials: set image.login"),
        })
    };
    let not_found_failure =
        || ImageFailure::job_error(format!("{host} has no such image; check its name and tag"));
    let rate_limit_failure = || {
        ImageFailure::source_error(format!(
            "{host} is rate-limiting requests; authenticate with image.login, or retry later"
        ))
    };
    match error {
        OciDistributionError::UnauthorizedError { .. }
        | OciDistributionError::ServerError { code: 401 | 403, .. } => refusal_failure(),
        OciDistributionError::ServerError { code: 404, .. } => not_found_failure(),
        OciDistributionError::ServerError { code: 429, .. } => rate_limit_failure(),
        OciDistributionError::ServerError { code, .. } => {
            ImageFailure::source_error(format!("{host} returned HTTP status {code}"))
        }
        OciDistributionError::AuthenticationFailure(text) if is_refusal(text) => refusal_failure(),
        OciDistributionError::AuthenticationFailure(_) => ImageFailure::source_error(format!(
            "cannot get an access token for {host}; retry later"
        )),
        OciDistributionError::RegistryError { envelope, .. } => {
            match envelope.errors.first().map(|error| &error.code) {
                Some(OciErrorCode::Unauthorized | OciErrorCode::Denied) => refusal_failure(),
                Some(OciErrorCode::Toomanyrequests) => rate_limit_failure(),
                _ => not_found_failure(),
            }
        }
        OciDistributionError::RequestError(_) => match root_cause(error) {
            reason if reason.contains(NO_TLS_ERROR) => ImageFailure::node_error(format!(
                "{host} does not use TLS; an operator can allow plain HTTP with \
                 images.plain_http in agent.toml"
            )),
            reason if reason.contains("certificate") => {
                ImageFailure::node_error(certificates::rejection_advice(host, &reason))
            }
            reason => ImageFailure::source_error(format!("{host} does not respond: {reason}")),
        },
        _ => ImageFailure::source_error(format!("{host} does not respond like an OCI registry")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_service_outage_is_not_a_refusal() {
        for refusal in [
            r#"{"details":"incorrect username or password"}"#,
            r#"{"errors":[{"code":"DENIED","message":"denied"}]}"#,
            "<html><head><title>401 Authorization Required</title></head></html>",
        ] {
            assert!(is_refusal(refusal), "{refusal}");
        }
        for outage in ["", "no healthy upstream", "Too Many Requests", "auth backend timeout"] {
            assert!(!is_refusal(outage), "{outage}");
        }
    }
}
