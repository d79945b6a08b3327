//! Fetches AWS credentials, and signs requests with Signature Version 4.

use crate::cloud::http::HttpClient;
use crate::cloud::settings::{self, MetadataEndpoint};
use crate::cloud::{JsonExt, read_secret, sha256_hex};
use crate::error::invalid_request_error;
use reqsign_aws_v4::{Credential, RequestSigner};
use reqsign_core::{Context, SignRequest};
use reqwest::header::HeaderMap;
use reqwest::{Method, RequestBuilder, Url};
use ring::{digest, hmac};
use std::path::{Path, PathBuf};
use std::time::Duration;
use yard_core::provision::ProviderError;
use yard_runtime::config::Section;

/// How long fetched credentials are cached. AWS rotates a role's credentials at least five minutes
/// before they expire, so cached ones remain valid.
const CACHE_LIFETIME: Duration = Duration::from_secs(60);

/// Where the provider gets its AWS credentials.
#[derive(Clone, Debug)]
pub(super) enum CredentialSource {
    /// The role of the instance on which the provider runs, from the metadata service.
    InstanceRole(MetadataEndpoint),
    /// A profile in a file that has the format of `~/.aws/credentials`.
    KeyFile { file: PathBuf, profile: String },
}

impl CredentialSource {
    /// Reads the credential settings from the provider's configuration.
    pub(super) fn from_config(section: &mut Section<'_>) -> Option<CredentialSource> {
        settings::read_credentials(
            section,
            [
                ("instance-role", |section| {
                    settings::read_metadata_endpoint(section).map(CredentialSource::InstanceRole)
                }),
                ("keys", |section| {
                    let profile =
                        section.value_or("profile", "default".into(), "the name of a profile");
                    let file = section.required(
                        "credentials_file",
                        "the path of a file like ~/.aws/credentials",
                    )?;
                    Some(CredentialSource::KeyFile { file, profile })
                }),
            ],
        )
    }

    /// Returns current credentials, and how long they may be cached.
    pub(super) async fn fetch(
        &self,
        http: &HttpClient,
    ) -> Result<(Credential, Duration), ProviderError> {
        let credential = match self {
            CredentialSource::InstanceRole(metadata_endpoint) => {
                fetch_role_credential(http, metadata_endpoint).await?
            }
            CredentialSource::KeyFile { file, profile } => read_key_file(file, profile)?,
        };
        Ok((credential, CACHE_LIFETIME))
    }
}

pub(super) fn read_key_file(file: &Path, profile: &str) -> Result<Credential, ProviderError> {
    let ini_file = ini::Ini::load_from_str_noescape(&read_secret(file)?).unwrap_or_default();
    let get_value = |key: &str| {
        let value = ini_file.get_from(Some(profile), key).map(String::from);
        value.ok_or_else(|| {
            invalid_request_error(format!(
                "{} has no line `{key} = ...` below [{profile}]",
                file.display()
            ))
        })
    };
    Ok(Credential {
        access_key_id: get_value("aws_access_key_id")?,
        secret_access_key: get_value("aws_secret_access_key")?,
        session_token: get_value("aws_session_token").ok(),
        expires_in: None,
    })
}

/// Fetches the credentials of the instance role from the instance metadata service (IMDSv2).
async fn fetch_role_credential(
    http: &HttpClient,
    metadata_endpoint: &MetadataEndpoint,
) -> Result<Credential, ProviderError> {
    const OPERATION: &str = "getting the credentials of the instance role";
    let send = async |request: RequestBuilder| {
        let response = http.send(OPERATION, request).await?;
        if response.status.is_success() {
            Ok(response)
        } else {
            Err(response.unexpected_error(OPERATION))
        }
    };
    let request = http.request(Method::PUT, metadata_endpoint.url("latest/api/token", &[]));
    let metadata_token =
        send(request.header("x-aws-ec2-metadata-token-ttl-seconds", 60)).await?.body;
    let role_credentials_request = |role: &str| {
        let mut url = metadata_endpoint.url("latest/meta-data/iam/security-credentials", &[]);
        url.set_path(&format!("{}/{role}", url.path()));
        http.request(Method::GET, url).header("x-aws-ec2-metadata-token", &metadata_token)
    };
    // With an empty role name, the request returns the name of the instance's role.
    let role = send(role_credentials_request("")).await?.body;
    let body = send(role_credentials_request(role.trim())).await?.json();
    if body["Code"] != "Success" {
        return Err(invalid_request_error(format!(
            "{OPERATION}: {}: {}",
            body["Code"].str_or_empty(),
            body["Message"].str_or_empty()
        )));
    }
    Ok(Credential {
        access_key_id: body["AccessKeyId"].str_or_empty().into(),
        secret_access_key: body["SecretAccessKey"].str_or_empty().into(),
        session_token: Some(body["Token"].str_or_empty().into()),
        expires_in: None,
    })
}

/// Signs a `POST` request, and returns all of its headers.
pub(super) async fn signed_headers(
    signer: &RequestSigner,
    credential: &Credential,
    url: &Url,
    headers: &[(&str, &str)],
    body: &str,
) -> Result<HeaderMap, ProviderError> {
    let signing_error = |error: &dyn std::error::Error| {
        invalid_request_error(format!("cannot sign a request: {error}"))
    };
    // Without this header, the signer leaves the body unsigned, which only S3 accepts.
    let request =
        http::Request::post(url.as_str()).header("x-amz-content-sha256", sha256_hex(body));
    let request =
        headers.iter().fold(request, |request, (key, value)| request.header(*key, *value));
    let (mut parts, ()) = request.body(()).map_err(|error| signing_error(&error))?.into_parts();
    let context = Context::new().with_crypto(RingCrypto);
    signer
        .sign_request(&context, &mut parts, Some(credential), None)
        .await
        .map_err(|error| signing_error(&error))?;
    Ok(parts.headers)
}

/// Implements the signer's hash functions with `ring`.
#[derive(Debug)]
struct RingCrypto;

impl reqsign_core::crypto::CryptoProvider for RingCrypto {
    fn sha1(&self, input: &[u8]) -> reqsign_core::Result<[u8; 20]> {
        Ok(to_array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input)))
    }

    fn sha256(&self, input: &[u8]) -> reqsign_core::Result<[u8; 32]> {
        Ok(to_array(digest::digest(&digest::SHA256, input)))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> reqsign_core::Result<[u8; 20]> {
        Ok(to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input)))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> reqsign_core::Result<[u8; 32]> {
        Ok(to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input)))
    }
}

fn to_array<const N: usize>(hash: impl AsRef<[u8]>) -> [u8; N] {
    hash.as_ref().try_into().expect("the algorithm determines the length")
}
