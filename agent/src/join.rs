//! `yard agent join`: registers a machine as a node of a cluster.
//!
//! The join token pins the cluster's CAs. A server that does not present them is sent nothing, so
//! it never learns the token's secret. The request and its private key are stored before the
//! request is sent, so a retry, even after a crash, sends the same request and gets the same node
//! id. A retry with another key would be refused.

use crate::cluster::link;
use crate::cluster::roster::Roster;
use crate::health::{self, JobProcessMatcher};
use crate::inventory::{self, InventoryError};
use crate::session::certificate::{self, CertificateError};
use crate::session::inventory_report;
use futures_util::future::BoxFuture;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::node_files::{JoinRequestFile, NodeFiles, NodeFilesError, NodeIdentityFile};
use yard_agent_base::own_files;
use yard_common::id::{ClusterId, Generation, Incarnation, LeaseId, NodeId, RequestId};
use yard_common::limits::{LABEL_BYTES_MAX, MEMBERS_MAX};
use yard_convert::wire::{Payload, PayloadError};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::convert::{self, ConvertError};
use yard_proto::internal::{JoinRequest, JoinResponse};
use yard_proto::v1;
use yard_runtime::backoff::Backoff;
use yard_runtime::files::{DirectoryLock, FileError};
use yard_runtime::identity::{IdentityError, KeyWithCsr, Principal, Token, TokenKind};
use yard_runtime::ownership::OwnershipError;
use yard_runtime::tls::{BootstrapError, ClientTls, connect_pinned};

/// How long a coordinator may take to answer a join request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The initial delay before all coordinators are tried again.
const RETRY_DELAY_MS_MIN: u64 = 100;
/// The longest delay before all coordinators are tried again.
const RETRY_DELAY_MS_MAX: u64 = 2_000;
/// The length limit of a coordinator's address: a host name and a port.
const ADDRESS_BYTES_MAX: usize = LABEL_BYTES_MAX + ":65535".len();

/// The file with the private key of a pending request, next to the request's own file.
const KEY_FILE: &str = "join.key";

/// The settings of `yard agent join`.
#[derive(Clone, Debug)]
pub struct Options {
    /// The agent's data directory; absolute.
    pub data_dir: PathBuf,
    /// The join token.
    pub token: Token,
    /// The coordinators to try, as `host:port`.
    pub coordinator_addresses: Vec<String>,
    /// The name to give the node.
    pub node_name: String,
    /// The address at which other nodes reach this one; `None`: its host name.
    pub node_address: Option<String>,
    /// Labels, sorted by key.
    pub labels: Vec<(String, String)>,
    /// The number of fake GPUs to report, for `yard dev` only.
    pub fake_gpu_count: Option<u16>,
    /// Resources to report instead of the detected ones.
    pub resource_overrides: inventory::ResourceOverrides,
    /// The settings for probing GPUs.
    pub health: health::Options,
    /// How long to retry while no coordinator accepts the request.
    pub retry_timeout: Duration,
}

/// The identity of a machine that has joined a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedNode {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The node's id.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
}

impl From<NodeIdentityFile> for JoinedNode {
    fn from(file: NodeIdentityFile) -> JoinedNode {
        JoinedNode { cluster: file.cluster, node: file.node, name: file.name }
    }
}

/// The node that an agent's data directory belongs to, or `None` if the machine has not joined.
///
/// # Errors
/// If the node's identity file cannot be read.
pub fn read_joined_node(data_dir: &Path) -> Result<Option<JoinedNode>, JoinError> {
    Ok(NodeFiles::new(data_dir).read_node_identity()?.map(JoinedNode::from))
}

/// Why a machine did not join.
#[derive(Debug, Error)]
pub enum JoinError {
    /// A thread cannot be spawned.
    #[error("cannot start a thread")]
    SpawnThread(#[source] std::io::Error),
    /// The token is not a join token.
    #[error("this token is not a node join token; create one with `yard node invite`")]
    WrongTokenKind,
    /// There are too many coordinator addresses or none, or one is too long. The value is the
    /// number of addresses.
    #[error("{0} coordinator addresses given; give at least one, and at most {MEMBERS_MAX}")]
    InvalidAddresses(usize),
    /// The directory already belongs to a node.
    #[error(
        "{directory} belongs to node {name} of cluster {cluster}; move it away to join as a \
         new node"
    )]
    AlreadyJoined {
        /// The directory.
        directory: PathBuf,
        /// The node's name.
        name: String,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// The directory has foreign files under names that the agent needs.
    #[error(transparent)]
    ForeignFiles(#[from] OwnershipError),
    /// An agent or another join is using the directory.
    #[error("the agent's directory is in use")]
    DirectoryInUse(#[source] FileError),
    /// One of the agent's files cannot be read or written.
    #[error("cannot save the node's state")]
    NodeFiles(#[from] NodeFilesError),
    /// Hardware detection failed.
    #[error("cannot detect this machine's hardware")]
    Inventory(#[from] InventoryError),
    /// The inventory exceeds the message size limit.
    #[error("cannot join: this node's inventory exceeds the message size limit")]
    InventoryTooLarge(#[from] PayloadError),
    /// The private key cannot be generated or saved.
    #[error("cannot generate a private key")]
    Key(#[source] IdentityError),
    /// The server does not belong to the token's cluster. The secret was not sent.
    #[error("cannot verify the coordinator, so the secret was not sent")]
    WrongCluster(#[source] BootstrapError),
    /// No coordinator accepted the request before the deadline.
    #[error("cannot join: no coordinator accepted the request in time: {last_error}")]
    TimedOut {
        /// The last error.
        last_error: String,
    },
    /// The cluster refused the request. The status has the error code in its field `reason`.
    #[error("the cluster refused the join request: {}{}", .0.message, code_suffix(&.0.reason))]
    Refused(Box<ErrorStatus>),
    /// The certificate in the response is unusable.
    #[error("cannot use the certificate from the coordinator")]
    Certificate(#[source] Box<dyn Error + Send + Sync>),
    /// The response is malformed.
    #[error("cannot read the coordinator's response: {0}")]
    MalformedResponse(#[from] ConvertError),
    /// The response and its certificate name different principals (identities in the cluster).
    #[error(
        "the coordinator's response is for {in_response}, but the certificate is for \
         {in_certificate}"
    )]
    PrincipalMismatch {
        /// The principal in the response.
        in_response: Principal,
        /// The principal in the certificate.
        in_certificate: Principal,
    },
}

impl From<CertificateError> for JoinError {
    fn from(error: CertificateError) -> JoinError {
        JoinError::Certificate(Box::new(error))
    }
}

/// Formats an error code for the end of a message.
fn code_suffix(code: &str) -> String {
    if code.is_empty() { String::new() } else { format!(" ({code})") }
}

/// Joins the cluster. Returns the existing node if the machine has already joined with this token.
///
/// # Errors
/// If the join fails. It can be retried with the same token.
pub fn join(options: Options) -> BoxFuture<'static, Result<JoinedNode, JoinError>> {
    Box::pin(async move {
        if options.token.kind != TokenKind::Join {
            return Err(JoinError::WrongTokenKind);
        }
        let address_count = options.coordinator_addresses.len();
        let has_valid_len = |address: &String| address.len() <= ADDRESS_BYTES_MAX;
        if address_count == 0
            || address_count > MEMBERS_MAX
            || !options.coordinator_addresses.iter().all(has_valid_len)
        {
            return Err(JoinError::InvalidAddresses(address_count));
        }
        own_files::check_usable(&options.data_dir)?;
        let node_files = NodeFiles::create(&options.data_dir)?;
        let _lock = DirectoryLock::try_acquire(node_files.directory())
            .map_err(JoinError::DirectoryInUse)?;
        if let Some(identity_file) = node_files.read_node_identity()? {
            if identity_file.token == options.token.id {
                return Ok(identity_file.into());
            }
            return Err(JoinError::AlreadyJoined {
                directory: options.data_dir,
                name: identity_file.name,
                cluster: identity_file.cluster,
            });
        }
        let request = load_or_create_request(&node_files, &options).await?;
        let response = send_with_retries(&options, &request).await?;
        store_identity(&node_files, &options, request, response)
    })
}

/// A join request and its private key.
struct PendingRequest {
    file: JoinRequestFile,
    /// The private key, with its certificate signing request.
    key: KeyWithCsr,
}

/// Loads the pending request for this token, or creates and stores a new one.
async fn load_or_create_request(
    node_files: &NodeFiles,
    options: &Options,
) -> Result<PendingRequest, JoinError> {
    let token_id = options.token.id;
    let key_path = node_files.directory().join(KEY_FILE);
    if let Some(file) = node_files.read_join_request()?.filter(|pending| pending.token == token_id)
    {
        // Earlier versions did not store the key.
        let key = KeyWithCsr::load(&key_path).or_else(|_| generate_and_save_key(&key_path))?;
        return Ok(PendingRequest { file, key });
    }
    let scan_options = inventory::Options {
        data_dir: options.data_dir.clone(),
        address: options.node_address.clone(),
        yard_executable: None,
        labels: options.labels.clone(),
        fake_gpu_count: options.fake_gpu_count,
        node_name: options.node_name.clone(),
        // These two values are provisional: once the agent runs, it reports its own version and its
        // configured memory reserve.
        version: env!("CARGO_PKG_VERSION").into(),
        memory_reserve: None,
        resource_overrides: options.resource_overrides,
        boot_id_override: None,
        job_search_path: crate::driver::DriverOptions::DEFAULT_JOB_SEARCH_PATH.into(),
        peer_port: Err("the agent has not started yet".into()),
        shared_dir: None,
        volume_programs: Vec::new(),
        creates_accounts: false,
        downloads_programs: false,
    };
    // The machine runs no jobs yet, so there are no job processes to recognize.
    let no_cgroup = None;
    let no_yard_executable = PathBuf::new();
    let job_processes = JobProcessMatcher::new(no_cgroup, no_yard_executable);
    let probe = inventory_report::start_gpu_probe(&scan_options, &options.health, job_processes)
        .map_err(JoinError::SpawnThread)?;
    let gpu_scan = probe.client().run_fresh_round().await.scan.clone();
    let gpu_numa_nodes = gpu_scan.gpu_numa_nodes();
    let node_scan = inventory_report::scan_node(
        &scan_options,
        &CgroupSupport::none(),
        gpu_scan.devices,
        gpu_numa_nodes,
    )
    .await?;
    let request_id = RequestId::from_u128(rand::random());
    let file = JoinRequestFile {
        token: token_id,
        request: request_id,
        name: options.node_name.clone(),
        inventory: node_scan.inventory,
    };
    let key = generate_and_save_key(&key_path)?;
    // Saved after the key, so that a stored request always has one.
    node_files.save_join_request(&file)?;
    Ok(PendingRequest { file, key })
}

fn generate_and_save_key(key_path: &Path) -> Result<KeyWithCsr, JoinError> {
    let key = KeyWithCsr::new().map_err(JoinError::Key)?;
    key.save(key_path).map_err(JoinError::Key)?;
    Ok(key)
}

/// A coordinator's response, and the TLS client that verified the coordinator.
struct VerifiedResponse {
    response: JoinResponse,
    tls: std::sync::Arc<ClientTls>,
}

/// Why a join request to one coordinator failed.
enum RequestFailure {
    /// Retrying cannot help.
    Permanent(JoinError),
    /// Another coordinator, or a later retry, may succeed.
    Retryable(String),
}

async fn send_with_retries(
    options: &Options,
    request: &PendingRequest,
) -> Result<VerifiedResponse, JoinError> {
    let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
    let started_at = Instant::now();
    loop {
        let mut last_error = String::new();
        for address in &options.coordinator_addresses {
            match send_request(options, request, address).await {
                Ok(response) => return Ok(response),
                Err(RequestFailure::Permanent(error)) => return Err(error),
                Err(RequestFailure::Retryable(message)) => last_error = message,
            }
        }
        let delay = backoff.next_delay(rand::random());
        if started_at.elapsed() + delay > options.retry_timeout {
            return Err(JoinError::TimedOut { last_error });
        }
        sleep(delay).await;
    }
}

async fn send_request(
    options: &Options,
    request: &PendingRequest,
    address: &str,
) -> Result<VerifiedResponse, RequestFailure> {
    let connection = connect_pinned(address, options.token.fingerprint).await;
    let (channel, tls) = connection.map_err(|error| match error {
        BootstrapError::WrongCluster { .. } => {
            RequestFailure::Permanent(JoinError::WrongCluster(error))
        }
        BootstrapError::Unreachable { .. } => RequestFailure::Retryable(error.to_string()),
    })?;
    let message = join_message(options, request).map_err(RequestFailure::Permanent)?;
    let result = timeout(RESPONSE_TIMEOUT, link::client_with_limits(channel).join(message)).await;
    match result {
        Err(_) => Err(RequestFailure::Retryable(format!("{address} does not respond"))),
        Ok(Ok(response)) => Ok(VerifiedResponse { response: response.into_inner(), tls }),
        Ok(Err(status)) => match status.code() {
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Aborted
            | Code::ResourceExhausted
            | Code::Unknown
            | Code::Internal => Err(RequestFailure::Retryable(format!(
                "{address}: {}",
                link::describe_status(&status)
            ))),
            _ => Err(RequestFailure::Permanent(JoinError::Refused(Box::new(
                ErrorStatus::from_status(&status),
            )))),
        },
    }
}

fn join_message(
    options: &Options,
    PendingRequest { file: join_file, key }: &PendingRequest,
) -> Result<JoinRequest, JoinError> {
    let secret = options.token.secret.reveal();
    Ok(JoinRequest {
        request_id: convert::request_id_to_bytes(join_file.request),
        token_id: convert::token_id_to_bytes(join_file.token),
        token_secret: Some(v1::Secret::from(secret.to_string())),
        csr_der: key.der().to_vec().into(),
        name: join_file.name.clone(),
        inventory: join_file.inventory.to_payload()?,
    })
}

/// Verifies the response, and stores the node's identity.
fn store_identity(
    node_files: &NodeFiles,
    options: &Options,
    PendingRequest { file: join_file, key }: PendingRequest,
    VerifiedResponse { response, tls }: VerifiedResponse,
) -> Result<JoinedNode, JoinError> {
    let missing_field_error = CertificateError::MissingField;
    let trust = tls.pinned_trust().ok_or(missing_field_error("authority"))?;
    let certificate = response.certificate.as_ref().ok_or(missing_field_error("certificate"))?;
    let identity = certificate::build_identity(key, certificate, &trust)?;
    let node = NodeId(response.node_id);
    let in_response = Principal::Node(node);
    let in_certificate = identity.certificate_info().principal;
    if in_response != in_certificate {
        return Err(JoinError::PrincipalMismatch { in_response, in_certificate });
    }
    let cluster = convert::cluster_id_from_bytes(&response.cluster_id)?;
    if cluster != trust.cluster() {
        return Err(CertificateError::from(IdentityError::BadBundle(
            "it belongs to another cluster",
        ))
        .into());
    }
    identity.save(node_files.directory()).map_err(NodeFilesError::from)?;
    let roster = response.members.as_ref().and_then(Roster::from_message).unwrap_or_default();
    node_files.save_coordinators(&roster.to_file())?;
    node_files.save_inventory(&join_file.inventory)?;
    let identity_file = NodeIdentityFile {
        cluster,
        node,
        name: join_file.name,
        lease: LeaseId(response.lease_id),
        incarnation: Incarnation(response.incarnation),
        generation: Generation(response.generation),
        lease_ms: response.lease_ms,
        token: join_file.token,
        addresses: options.coordinator_addresses.clone(),
        is_managed: response.is_managed,
    };
    // Saved last: this file marks the machine as joined.
    node_files.save_node_identity(&identity_file)?;
    node_files.remove_join_request()?;
    // The key is now part of the identity, in the same directory, so a leftover copy is harmless.
    std::fs::remove_file(node_files.directory().join(KEY_FILE)).ok();
    Ok(identity_file.into())
}
