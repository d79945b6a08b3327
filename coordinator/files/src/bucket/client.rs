//! Creates the client of an S3, Azure Blob Storage or Google Cloud Storage bucket.
//!
//! **Invariant.** Credentials come only from the configured source. Every builder gets them
//! explicitly, since the library would otherwise try the environment and a metadata service.

use super::credentials::{BucketCredentials, IdentitySettings};
use super::endpoint::Service;
use super::expiring::Expiring;
use super::identity::Identity;
use super::issuer::Token;
use super::sas::{KeySource, SasSigner, SigningKey};
use super::settings::BucketSettings;
use super::transport::{Transport, root_cause};
use crate::env::{Env, run_blocking};
use crate::limits::{BUCKET_CONCURRENT_SIGNATURES_MAX, CONFIG_FILE_BYTES_MAX};
use http::Method;
use jiff::Timestamp;
use object_store::aws::AmazonS3Builder;
use object_store::azure::{AzureCredential, MicrosoftAzureBuilder};
use object_store::gcp::{GcpCredential, GcpSigningCredential, GoogleCloudStorageBuilder};
use object_store::path::Path;
use object_store::signer::Signer;
use object_store::{ObjectStore, RetryConfig};
use parking_lot::Mutex;
use std::error::Error;
use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore};
use yard_runtime::files;
use zeroize::Zeroizing;

/// How long a presigned URL is valid. Nodes request a new one for each try of each chunk. S3 and
/// Google accept a URL up to 15 minutes before its date, so a clock that is ahead does no harm.
const URL_LIFETIME: Duration = Duration::from_secs(15 * 60);
/// How long a failed request is retried, unless it is throttled. A node waits only 20 seconds for a
/// coordinator, and should receive the cause of a failure within that time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRIES_MAX: usize = 3;

/// A store that can presign URLs.
pub(super) struct Client {
    store: Arc<dyn ObjectStore>,
    signer: UrlSigner,
    signature_permits: Semaphore,
}

/// A client that is created on first use, so that a coordinator starts even if its credentials are
/// unusable. Concurrent callers share one client, and so one request for credentials.
#[derive(Default)]
pub(super) struct LazyClient(Mutex<Arc<OnceCell<Arc<Client>>>>);

enum UrlSigner {
    Library(Arc<dyn Signer>),
    Azure(Box<SasSigner>),
}

/// The credentials of a client.
enum Secret<'a> {
    Key { file: &'a std::path::Path, text: Zeroizing<String> },
    Identity(Arc<Identity>, &'a IdentitySettings),
}

impl LazyClient {
    pub(super) async fn get(
        &self,
        settings: &BucketSettings,
        env: &dyn Env,
    ) -> io::Result<Arc<Client>> {
        let cell = Arc::clone(&self.0.lock());
        let create = || async {
            let settings = settings.clone();
            run_blocking(env, move || build(&settings).map(Arc::new)).await
        };
        cell.get_or_try_init(create).await.cloned()
    }

    /// Discards the client and its credentials.
    pub(super) fn reset(&self) {
        *self.0.lock() = Arc::default();
    }
}

impl Clone for LazyClient {
    fn clone(&self) -> LazyClient {
        LazyClient(Mutex::new(Arc::clone(&self.0.lock())))
    }
}

impl Client {
    fn new(store: Arc<dyn ObjectStore>, signer: UrlSigner) -> Client {
        let signature_permits = Semaphore::new(BUCKET_CONCURRENT_SIGNATURES_MAX);
        Client { store, signer, signature_permits }
    }

    /// A URL that permits `PUT` or `GET` of one path.
    pub(super) async fn presign(&self, method: Method, path: &Path) -> Result<String, String> {
        let _permit = self.signature_permits.acquire().await;
        let url = match &self.signer {
            UrlSigner::Library(signer) => {
                let url = signer.signed_url(method, path, URL_LIFETIME).await;
                url.map_err(|error| root_cause(&error))?
            }
            UrlSigner::Azure(signer) => {
                signer.sign(&method, path, Timestamp::now() + URL_LIFETIME).await?
            }
        };
        Ok(url.into())
    }
}

impl Deref for Client {
    type Target = dyn ObjectStore;

    fn deref(&self) -> &Self::Target {
        &*self.store
    }
}

/// Reads the credentials file, if any, and creates a client. This function does blocking I/O.
pub(super) fn build(settings: &BucketSettings) -> io::Result<Client> {
    let secret = match &settings.credentials {
        BucketCredentials::File(file) => {
            let text = files::read_private(file, CONFIG_FILE_BYTES_MAX);
            let text = text.map_err(|error| match error.source() {
                Some(cause) => io::Error::other(format!("{error}: {cause}")),
                None => io::Error::other(error),
            })?;
            Secret::Key { file, text: Zeroizing::new(text) }
        }
        BucketCredentials::Identity(identity) => {
            Secret::Identity(Identity::new(settings, identity)?, identity)
        }
    };
    let transport = Transport::new(settings.endpoint.as_ref())?;
    match settings.url.service {
        Service::S3 => build_s3(settings, &secret, transport),
        Service::Azure => build_azure(settings, &secret, transport),
        Service::Google => build_google(settings, &secret, transport),
    }
}

fn build_s3(
    settings: &BucketSettings,
    secret: &Secret<'_>,
    transport: Transport,
) -> io::Result<Client> {
    let bucket = &settings.url.bucket;
    let builder = AmazonS3Builder::new().with_bucket_name(bucket).with_region(&settings.region);
    let mut builder = match secret {
        Secret::Key { file, text } => {
            let (key_id, key) =
                split_key(text).ok_or_else(|| wrong_format_error(file, "KEY_ID:SECRET_KEY"))?;
            builder.with_access_key_id(key_id).with_secret_access_key(key)
        }
        Secret::Identity(identity, _) => builder.with_credentials(identity.provider(Token::to_aws)),
    };
    builder = match &settings.endpoint {
        // The library adds the bucket's name only to the host name of the public endpoint.
        Some(endpoint) if settings.is_virtual_hosted => {
            builder.with_endpoint(endpoint.virtual_host(bucket))
        }
        Some(endpoint) => builder.with_endpoint(&endpoint.0),
        None => builder,
    };
    let builder = builder.with_virtual_hosted_style_request(settings.is_virtual_hosted);
    let builder = builder.with_retry(retry_config()).with_http_connector(transport);
    let store = Arc::new(builder.build().map_err(io::Error::other)?);
    Ok(Client::new(store.clone(), UrlSigner::Library(store)))
}

fn build_azure(
    settings: &BucketSettings,
    secret: &Secret<'_>,
    transport: Transport,
) -> io::Result<Client> {
    let container = settings.url.bucket.clone();
    let builder = MicrosoftAzureBuilder::new().with_container_name(&container);
    let (builder, account, keys) = match secret {
        Secret::Key { file, text } => {
            let invalid =
                || wrong_format_error(file, "ACCOUNT:ACCOUNT_KEY, with the key in Base64");
            let (account, key) = split_key(text).ok_or_else(invalid)?;
            let signing_key = SigningKey::new(key, Vec::new()).ok_or_else(invalid)?;
            (builder.with_access_key(key), account, KeySource::Account(Arc::new(signing_key)))
        }
        Secret::Identity(identity, IdentitySettings { account, .. }) => {
            let tokens =
                identity.provider(|token| AzureCredential::BearerToken(token.token.to_string()));
            let (identity, http) = (Arc::clone(identity), transport.http.clone());
            let keys = KeySource::Delegation { identity, http, key: Expiring::new() };
            (builder.with_credentials(tokens), account.as_str(), keys)
        }
    };
    let public_endpoint = || format!("https://{account}.blob.core.windows.net");
    let endpoint = settings.endpoint.as_ref().map_or_else(public_endpoint, |url| url.0.clone());
    let builder = builder.with_account(account).with_endpoint(endpoint.clone());
    let store = builder.with_retry(retry_config()).with_http_connector(transport).build();
    let store = store.map_err(|_| io::Error::other("the storage account's name is invalid"))?;
    let signer = SasSigner { endpoint, account: account.into(), container, keys };
    Ok(Client::new(Arc::new(store), UrlSigner::Azure(Box::new(signer))))
}

fn build_google(
    settings: &BucketSettings,
    secret: &Secret<'_>,
    mut transport: Transport,
) -> io::Result<Client> {
    let mut builder = GoogleCloudStorageBuilder::new().with_bucket_name(&settings.url.bucket);
    if let Some(endpoint) = &settings.endpoint {
        builder = builder.with_base_url(&endpoint.0);
    }
    let builder = builder.with_retry(retry_config());
    let store = match secret {
        Secret::Key { file, text } => {
            let builder = builder.with_service_account_key(text.as_str());
            let store = builder.with_http_connector(transport).build();
            store.map_err(|_| wrong_format_error(file, "the JSON key of a service account"))?
        }
        Secret::Identity(identity, IdentitySettings { iam_endpoint, .. }) => {
            transport.google_iam_endpoint.clone_from(iam_endpoint);
            let tokens =
                identity.provider(|token| GcpCredential { bearer: token.token.to_string() });
            // Without a private key, the library signs each URL with a call of `signBlob`.
            let accounts = identity.provider(|token| GcpSigningCredential {
                email: token.name.clone(),
                private_key: None,
            });
            let builder = builder.with_credentials(tokens).with_signing_credentials(accounts);
            builder.with_http_connector(transport).build().map_err(io::Error::other)?
        }
    };
    let store = Arc::new(store);
    Ok(Client::new(store.clone(), UrlSigner::Library(store)))
}

fn retry_config() -> RetryConfig {
    RetryConfig { max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT, ..Default::default() }
}

/// Splits the text of a credentials file into a name and a key.
fn split_key(text: &str) -> Option<(&str, &str)> {
    let is_valid = |part: &str| part.bytes().all(|byte| byte.is_ascii_graphic());
    text.trim().split_once(':').filter(|(name, key)| is_valid(name) && is_valid(key))
}

/// Replaces the errors of the library, which could quote the secret file.
fn wrong_format_error(file: &std::path::Path, expected: &str) -> io::Error {
    io::Error::other(format!("{} must contain {expected}", file.display()))
}
