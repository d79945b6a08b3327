//! A connection to a cluster: its context, its client, and the renewal of the user's certificate.

use crate::context::{Context, Contexts, Environment, SelectedContext};
use crate::error::{Error, ErrorKind};
use crate::notice::Notice;
use crate::{coordinator_cache, credential};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::task::JoinSet;
use yard_client::{Client, ClientError};
use yard_common::Diagnostic;
use yard_present::view::access;
use yard_proto::v1;
use yard_runtime::download::DownloadProgress;
use yard_runtime::identity::{Identity, KeyWithCsr};

/// How often a connection checks whether its certificate needs renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Which cluster to connect to, and the callbacks that the SDK uses. The default uses the current
/// context, and discards the SDK's messages to the user (see [`Notice`]).
#[derive(Clone)]
pub struct ConnectOptions {
    /// The name of the context. By default, the connection uses the [`credential`] in the
    /// environment, or else the context that `YARD_CONTEXT` names, or else the current one.
    pub context: Option<String>,
    /// A list `HOST:PORT,...` that overrides the context's coordinator addresses; by default
    /// `YARD_ADDR`.
    pub address: Option<String>,
    /// Receives progress, notes and warnings.
    pub on_notice: Arc<dyn Fn(Notice) + Send + Sync>,
    /// Called with the reason once an API call has waited a second for a coordinator. It runs at
    /// most once per API call.
    pub on_wait: fn(&str),
    /// A callback that reads the list of jobs, as text, when a job selector is `-`. The CLI reads
    /// it from stdin.
    pub job_list: fn() -> Result<String, Error>,
}

impl Default for ConnectOptions {
    fn default() -> ConnectOptions {
        ConnectOptions {
            context: None,
            address: None,
            on_notice: Arc::new(|_| {}),
            on_wait: |_| {},
            job_list: || {
                Err(Error::invalid("invalid job reference \"-\"", "write an id, `last`, or a name"))
            },
        }
    }
}

impl fmt::Debug for ConnectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectOptions")
            .field("context", &self.context)
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

/// A connection to a cluster. Clones share it.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The client, with a method for each call of the API.
    pub client: Client,
    pub(crate) options: ConnectOptions,
    pub(crate) on_download_progress: fn(&DownloadProgress),
    pub(crate) on_upload_progress: fn(&UploadProgress),
    /// The directory in which the list of coordinators is cached. It is set even if the addresses
    /// were overridden, so that connecting once with a working address refreshes the cache of a
    /// context whose own addresses are all obsolete.
    coordinator_cache_dir: Option<PathBuf>,
    /// The Tokio task that renews the certificate. It is aborted when the last clone is dropped.
    _renewal_task: Arc<JoinSet<()>>,
}

/// The progress of an upload of named data, which first hashes the files and then sends them.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct UploadProgress {
    /// Whether the hashing has finished.
    pub is_sending: bool,
    /// The bytes that were hashed, or sent.
    pub bytes: u64,
    /// The bytes to hash, or to send.
    pub total_bytes: u64,
}

impl Cluster {
    /// Connects to the cluster that `yard` would use.
    ///
    /// # Errors
    /// If no context is configured, or its certificate cannot be read.
    pub async fn connect() -> Result<Cluster, Error> {
        Cluster::connect_with(ConnectOptions::default()).await
    }

    /// Connects to a cluster, and renews the user's certificate whenever that is due.
    ///
    /// # Errors
    /// If no context is configured, or its certificate cannot be read.
    pub async fn connect_with(options: ConnectOptions) -> Result<Cluster, Error> {
        let environment = Environment::from_process();
        let address = options.address.as_deref().or(environment.address.as_deref());
        if options.context.is_none()
            && let Some(client_options) = credential::options(address, options.on_wait)?
        {
            if let Some(note) =
                credential::expiry_note(client_options.identity.certificate_info(), now_wall_ms())
            {
                (options.on_notice)(Notice::Note(note));
            }
            let client = Client::connect(&client_options)?;
            return Ok(Cluster::with_client(client, options));
        }
        let config_dir = environment.config_directory()?;
        let contexts = Contexts::load(&config_dir)?;
        let SelectedContext { context, addresses_only: should_skip_cached_addresses, .. } =
            contexts.select(
                options.context.as_deref(),
                options.address.as_deref(),
                &environment,
            )?;
        let identity = context.load_identity()?;
        let client = Client::connect(&context.client_options(
            identity.clone(),
            should_skip_cached_addresses,
            options.on_wait,
        ))?;
        let identity_path = &context.identity;
        let coordinator_cache_dir = identity_path.parent().map(Path::to_path_buf);
        let mut renewer = CertificateRenewer { client: client.clone(), context, identity };
        if let Err(error) = renewer.renew_if_due().await {
            // The failure is not fatal: either the old certificate is still valid, or the next API
            // call reports that it has expired.
            let note = format!("cannot renew the certificate: {}", error.message);
            (options.on_notice)(Notice::Note(note));
        }
        // A connection may be open for weeks, so keep renewing the certificate in the background.
        let mut renewal_task = JoinSet::new();
        renewal_task.spawn(async move {
            loop {
                tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
                // The error is ignored: the renewal is retried after the next interval, and an API
                // call reports an expired certificate.
                let _ = renewer.renew_if_due().await;
            }
        });
        Ok(Cluster {
            client,
            options,
            on_download_progress: |_| {},
            on_upload_progress: |_| {},
            coordinator_cache_dir,
            _renewal_task: Arc::new(renewal_task),
        })
    }

    /// A connection through a client whose certificate the caller manages.
    #[must_use]
    pub fn with_client(client: Client, options: ConnectOptions) -> Cluster {
        Cluster {
            client,
            options,
            on_download_progress: |_| {},
            on_upload_progress: |_| {},
            coordinator_cache_dir: None,
            _renewal_task: Arc::default(),
        }
    }

    /// The same connection, which discards its notices.
    #[must_use]
    pub fn without_notices(&self) -> Cluster {
        let options = ConnectOptions { on_notice: Arc::new(|_| {}), ..self.options.clone() };
        Cluster { options, ..self.clone() }
    }

    /// Sets a callback that receives the progress of each download, up to five times per second.
    #[must_use]
    pub fn on_download_progress(mut self, callback: fn(&DownloadProgress)) -> Cluster {
        self.on_download_progress = callback;
        self
    }

    /// Like [`Cluster::on_download_progress`], for uploads of named data.
    #[must_use]
    pub fn on_upload_progress(mut self, callback: fn(&UploadProgress)) -> Cluster {
        self.on_upload_progress = callback;
        self
    }

    /// The workspace with the given name, or else the user's default: `default` if the user can
    /// submit to it, and otherwise their only workspace.
    ///
    /// # Errors
    /// If no name is given and the user has several workspaces or none, or the call fails.
    pub async fn workspace(&self, name: Option<&str>) -> Result<String, Error> {
        if let Some(name) = name {
            return Ok(name.into());
        }
        let user = self.client.who_am_i(v1::WhoAmIRequest {}).await?.user.unwrap_or_default();
        access::default_workspace(&user.grants).map(String::from).ok_or_else(|| {
            let (kind, reason) = if user.grants.is_empty() {
                (ErrorKind::Denied, "has no role")
            } else {
                (ErrorKind::NotFound, "has roles in several workspaces")
            };
            let message = format!("cannot choose a workspace: user {} {reason}", user.name);
            Error::new(kind, message, access::choose_workspace_hint(&user.grants))
                .with_cli_hint(if user.grants.is_empty() { "" } else { "pass --workspace NAME" })
        })
    }

    /// Caches the coordinators that the client has discovered, for the next connection.
    pub fn cache_coordinators(&self) {
        let discovered_coordinators = self.client.discovered_coordinators();
        let (Some(directory), Some(coordinators)) =
            (&self.coordinator_cache_dir, discovered_coordinators)
        else {
            return;
        };
        if let Err(error) = coordinator_cache::save(directory, &coordinators) {
            self.emit_note(format!("cannot cache the coordinator addresses: {}", error.message));
        }
    }

    pub(crate) fn emit_notice(&self, notice: Notice) {
        (self.options.on_notice)(notice);
    }

    pub(crate) fn emit_warning(&self, text: String) {
        self.emit_notice(Notice::Warning(text));
    }

    pub(crate) fn emit_retry_note(&self, message: &str, cli_hint: &str) {
        let note = Diagnostic::advice(message, /* fix */ "").with_cli_hint(cli_hint);
        self.emit_notice(Notice::RetryNote(note.into()));
    }

    pub(crate) fn emit_note(&self, text: String) {
        self.emit_notice(Notice::Note(text));
    }
}

/// Renews the user's client certificate.
struct CertificateRenewer {
    client: Client,
    context: Context,
    identity: Identity,
}

impl CertificateRenewer {
    /// If the certificate is due for renewal, replaces it: by one that another process has already
    /// renewed and saved, or else by a new one.
    async fn renew_if_due(&mut self) -> Result<(), Error> {
        let now_ms = now_wall_ms();
        let jitter = 0;
        let is_due = |identity: &Identity| {
            identity.certificate_info().should_request_renewal(now_ms, jitter)
        };
        if !is_due(&self.identity) || !self.identity.certificate_info().is_renewable() {
            return Ok(());
        }
        let saved_identity =
            self.context.load_identity().ok().filter(|saved_identity| !is_due(saved_identity));
        let identity_path = &self.context.identity;
        let replacement = match (saved_identity, identity_path.parent()) {
            (Some(saved_identity), _) => saved_identity,
            (None, Some(directory)) => self.request_and_save_certificate(directory).await?,
            (None, None) => return Ok(()),
        };
        self.client.replace_identity(&replacement)?;
        self.identity = replacement;
        Ok(())
    }

    /// Requests a certificate for a new key, and saves both in `directory` in place of the old
    /// ones.
    async fn request_and_save_certificate(&self, directory: &Path) -> Result<Identity, Error> {
        let no_fix = "";
        let local_error = |error: &dyn std::error::Error| Error::local(error, no_fix);
        let key_with_csr = KeyWithCsr::new().map_err(|error| local_error(&error))?;
        let request = v1::RenewCertificateRequest { csr_der: key_with_csr.der().to_vec().into() };
        let response = self.client.renew_certificate(request).await?;
        let leaf = response.chain_der.first().ok_or(ClientError::Incomplete("certificate"))?;
        let trust = self.identity.trust().clone();
        let renewed_identity =
            key_with_csr.into_identity(leaf, trust).map_err(|error| local_error(&error))?;
        if !renewed_identity
            .certificate_info()
            .may_replace(self.identity.certificate_info(), now_wall_ms())
        {
            let message = "the new certificate is not valid now: the clock is wrong here \
                           or on the coordinator";
            return Err(Error::invalid(message, "compare `date` here and on the coordinators"));
        }
        renewed_identity.save(directory).map_err(|error| local_error(&error))?;
        Ok(renewed_identity)
    }
}

/// The wall clock of this machine, in milliseconds since 1970.
pub fn now_wall_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}
