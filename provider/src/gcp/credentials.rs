//! Access tokens for Google Cloud.

use crate::cloud::http::HttpClient;
use crate::cloud::rest::TokenSource;
use crate::cloud::settings::{self, Endpoint, MetadataEndpoint};
use crate::cloud::{JsonExt, read_secret};
use crate::error::invalid_request_error;
use data_encoding::BASE64URL_NOPAD;
use reqwest::{Method, RequestBuilder};
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use rustls::pki_types::{PrivatePkcs8KeyDer, pem::PemObject};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::UNIX_EPOCH;
use yard_core::provision::ProviderError;
use yard_runtime::config::Section;

pub(super) const OAUTH_SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
/// How long the JWT that is exchanged for an access token is valid.
const JWT_LIFETIME_SECONDS: u64 = 3_600;

/// Where the provider gets its Google Cloud access tokens.
#[derive(Clone, Debug)]
pub(super) enum CredentialSource {
    /// The service account of the VM on which the provider runs.
    AttachedServiceAccount(MetadataEndpoint),
    /// The JSON key of a service account.
    KeyFile(PathBuf),
}

impl CredentialSource {
    /// Reads the credential settings from the provider's configuration.
    pub(super) fn from_config(section: &mut Section<'_>) -> Option<CredentialSource> {
        settings::read_credentials(
            section,
            [
                ("attached-service-account", |section| {
                    settings::read_metadata_endpoint(section)
                        .map(CredentialSource::AttachedServiceAccount)
                }),
                ("service-account-key", |section| {
                    section
                        .required("key_file", "the path of a JSON key")
                        .map(CredentialSource::KeyFile)
                }),
            ],
        )
    }
}

impl TokenSource for CredentialSource {
    fn token_request(&self, http: &HttpClient) -> Result<RequestBuilder, ProviderError> {
        match self {
            CredentialSource::AttachedServiceAccount(metadata_endpoint) => {
                let url = metadata_endpoint
                    .url("computeMetadata/v1/instance/service-accounts/default/token", &[]);
                Ok(http.request(Method::GET, url).header("metadata-flavor", "Google"))
            }
            CredentialSource::KeyFile(path) => jwt_exchange_request(http, &read_secret(path)?)
                .ok_or_else(|| {
                    invalid_request_error(format!(
                        "{} is not the JSON key of a service account; create one with: gcloud iam \
                     service-accounts keys create",
                        path.display()
                    ))
                }),
        }
    }
}

/// Builds the request that exchanges a signed JWT for an access token (RFC 7523). Returns `None` if
/// `key_json` is not a valid service account key.
fn jwt_exchange_request(http: &HttpClient, key_json: &str) -> Option<RequestBuilder> {
    let key_file: Value = serde_json::from_str(key_json).ok()?;
    let endpoint: Endpoint = key_file["token_uri"].str_or_empty().parse().ok()?;
    let key = PrivatePkcs8KeyDer::from_pem_slice(key_file["private_key"].str_or_empty().as_bytes())
        .ok()?;
    let key = RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).ok()?;
    let now_unix_seconds = UNIX_EPOCH.elapsed().ok()?.as_secs();
    let header = json!({"alg": "RS256", "typ": "JWT", "kid": key_file["private_key_id"]});
    let claims = json!({
        "iss": key_file["client_email"],
        "aud": key_file["token_uri"],
        "scope": OAUTH_SCOPE,
        "iat": now_unix_seconds,
        "exp": now_unix_seconds + JWT_LIFETIME_SECONDS,
    });
    let signing_input =
        [header, claims].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
    let mut signature = vec![0; key.public().modulus_len()];
    key.sign(
        &RSA_PKCS1_SHA256,
        &ring::rand::SystemRandom::new(),
        signing_input.as_bytes(),
        &mut signature,
    )
    .ok()?;
    Some(http.request(Method::POST, endpoint.url("", &[])).form(&[
        ("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"),
        ("assertion", &format!("{signing_input}.{}", BASE64URL_NOPAD.encode(&signature))),
    ]))
}
