//! `yard agent join`: a machine becomes a node.
//!
//! The token names the cluster's CAs; a server that does not show them hears nothing, the secret
//! least of all. The request and its key are on disk before it is sent: a retry, also after a
//! crash, asks for the very same and finds the same node. With another key it would be refused.

use crate::cluster::link;
use crate::cluster::roster::Roster;
use crate::health::{self, OwnProcesses};
use crate::inventory::{self, InventoryError};
use crate::session::certificate::{self, CertificateError};
use crate::session::inventory_report;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use yard_agent_base::cgroup::Support;
use yard_agent_base::node_files::{JoinFile, NodeFile, NodeFiles, NodeFilesError};
use yard_common::id::{ClusterId, Generation, Incarnation, LeaseId, NodeId, RequestId};
use yard_common::limits::{LABEL_BYTES_MAX, MEMBERS_MAX};
use yard_convert::wire::{Payload, PayloadError};
use yard_proto::convert::error::Refused;
use yard_proto::convert::{self, ConvertError};
use yard_proto::internal::{JoinRequest, JoinResponse};
use yard_proto::v1;
use yard_runtime::backoff::Backoff;
use yard_runtime::files::{FileError, FolderLock};
use yard_runtime::identity::{IdentityError, KeyRequest, Principal, Token, TokenKind};
use yard_runtime::tls::{BootstrapError, ClientTls, first_contact};

/// How long a member may take to let a machine in.
const ANSWER: Duration = Duration::from_secs(15);
/// The first and the longest wait before the next round of tries.
const WAIT_MS: (u64, u64) = (100, 2_000);

/// The key of a request, beside it.
const KEY_FILE: &str = "join.key";

/// What it takes to join.
#[derive(Clone, Debug)]
pub struct Options {
    /// The agent's directory; absolute.
    pub directory: PathBuf,
    /// The token.
    pub token: Token,
    /// Where members may be: `host:port`.
    pub addresses: Vec<String>,
    /// The name that the node is to have.
    pub name: String,
    /// Address that other nodes reach this one by; none: its host name.
    pub address: Option<String>,
    /// Labels, sorted by key.
    pub labels: Vec<(String, String)>,
    /// Pretend to have so many GPUs: for `yard dev` alone.
    pub gpus_fake: Option<u16>,
    /// Resources to report instead of the detected ones.
    pub offered: inventory::Offered,
    /// How GPUs are asked for.
    pub health: health::Options,
    /// How long to go on when nobody answers.
    pub patience: Duration,
}

/// A machine that has joined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its number.
    pub node: NodeId,
    /// Its name.
    pub name: String,
}

impl From<NodeFile> for Joined {
    fn from(file: NodeFile) -> Joined {
        Joined { cluster: file.cluster, node: file.node, name: file.name }
    }
}

/// Who the machine is, if it has joined.
///
/// # Errors
/// If the file that says so cannot be read.
pub fn joined(directory: &Path) -> Result<Option<Joined>, JoinError> {
    Ok(NodeFiles::new(directory).node()?.map(Joined::from))
}

/// Why a machine did not join.
#[derive(Debug, Error)]
pub enum JoinError {
    /// There can be no thread.
    #[error("cannot start a thread")]
    Threads(#[source] std::io::Error),
    /// The token is for something else.
    #[error("this token is not a node join token; create one with `yard node invite`")]
    OtherToken,
    /// Too many addresses, or none.
    #[error("{0} coordinator addresses given; give at least one, and at most {MEMBERS_MAX}")]
    Addresses(usize),
    /// The directory is that of a node already.
    #[error(
        "{directory} belongs to node {name} of cluster {cluster}; move it away to join as a \
         new node"
    )]
    Taken {
        /// The directory.
        directory: PathBuf,
        /// The node.
        name: String,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// An agent runs there, or another one joins.
    #[error("the agent's directory is in use")]
    InUse(#[source] FileError),
    /// A file of the agent failed.
    #[error("cannot save the node's state")]
    NodeFiles(#[from] NodeFilesError),
    /// The machine cannot be described.
    #[error("cannot detect this machine's hardware")]
    Inventory(#[from] InventoryError),
    /// The inventory is longer than any machine's.
    #[error("cannot join: this node's inventory exceeds the message size limit")]
    Payload(#[from] PayloadError),
    /// No key.
    #[error("cannot generate a private key")]
    Key(#[source] IdentityError),
    /// Whoever answers there is not the cluster of the token. The secret was not sent.
    #[error("cannot verify the coordinator, so the secret was not sent")]
    Foreign(#[source] BootstrapError),
    /// Nobody let the machine in, in all the time that was given.
    #[error("cannot join: no coordinator accepted the request in time: {last}")]
    Nobody {
        /// The last that was heard.
        last: String,
    },
    /// The cluster refuses.
    #[error("the cluster refused the join request: {}{}", .0.message, page(&.0.reason))]
    Refused(Box<Refused>),
    /// What the cluster answered cannot be used.
    #[error("cannot use the certificate from the coordinator")]
    Certificate(#[source] Box<dyn Error + Send + Sync>),
    /// The answer is not whole.
    #[error("cannot read the coordinator's response: {0}")]
    Convert(#[from] ConvertError),
    /// The answer speaks of somebody else.
    #[error("the coordinator's response is for {found}, but the certificate is for {certified}")]
    Mixed {
        /// Of the answer.
        found: Principal,
        /// Of the certificate.
        certified: Principal,
    },
}

impl From<CertificateError> for JoinError {
    fn from(error: CertificateError) -> JoinError {
        JoinError::Certificate(Box::new(error))
    }
}

fn page(code: &str) -> String {
    if code.is_empty() { String::new() } else { format!(" ({code})") }
}

/// Joins, or finds out that the machine has joined with this token before.
///
/// # Errors
/// If it did not join. It may be tried again with the same token.
pub async fn join(options: Options) -> Result<Joined, JoinError> {
    if options.token.kind != TokenKind::Join {
        return Err(JoinError::OtherToken);
    }
    let count = options.addresses.len();
    let legal = |address: &String| address.len() <= LABEL_BYTES_MAX + 6;
    if count == 0 || count > MEMBERS_MAX || !options.addresses.iter().all(legal) {
        return Err(JoinError::Addresses(count));
    }
    let node_files = NodeFiles::create(&options.directory)?;
    let _lock = FolderLock::take(node_files.folder()).map_err(JoinError::InUse)?;
    if let Some(node) = node_files.node()? {
        if node.token == options.token.id {
            return Ok(node.into());
        }
        let (name, cluster) = (node.name, node.cluster);
        return Err(JoinError::Taken { directory: options.directory, name, cluster });
    }
    let request = request(&node_files, &options).await?;
    let answer = ask_all(&options, &request).await?;
    keep(&node_files, &options, request, answer)
}

/// A request to join, and the key that it is for.
struct Request {
    file: JoinFile,
    key: KeyRequest,
}

/// The request of an earlier try with this token, or a new one, which is then on disk.
async fn request(node_files: &NodeFiles, options: &Options) -> Result<Request, JoinError> {
    let (token, key_file) = (options.token.id, node_files.folder().join(KEY_FILE));
    if let Some(file) = node_files.join()?.filter(|found| found.token == token) {
        // An earlier version left none.
        let key = KeyRequest::load(&key_file).or_else(|_| new_key(&key_file))?;
        return Ok(Request { file, key });
    }
    let look = inventory::Options {
        root: options.directory.clone(),
        address: options.address.clone(),
        program: None,
        labels: options.labels.clone(),
        gpus_fake: options.gpus_fake,
        node: options.name.clone(),
        // A later one is told by its agent, and so is what its configuration keeps back.
        version: env!("CARGO_PKG_VERSION").into(),
        memory_reserve: None,
        offered: options.offered,
        boot: None,
        job_path: crate::driver::Options::JOB_PATH.into(),
        peer_port: Err("the agent has not started yet".into()),
        shared_dir: None,
        volume_programs: Vec::new(),
    };
    let ours = OwnProcesses::new(None, PathBuf::new());
    let probe =
        inventory_report::probe(&look, &options.health, ours).map_err(JoinError::Threads)?;
    let found = probe.watch().fresh().await.found.clone();
    let gpu_nodes = found.numa_nodes();
    let facts = inventory_report::scan(&look, &Support::none(), found.devices, gpu_nodes).await?;
    let request = RequestId::from_u128(rand::random());
    let (name, inventory) = (options.name.clone(), facts.inventory);
    let file = JoinFile { token, request, name, inventory };
    let key = new_key(&key_file)?;
    // Last: with it the request is complete.
    node_files.save_join(&file)?;
    Ok(Request { file, key })
}

fn new_key(file: &Path) -> Result<KeyRequest, JoinError> {
    let key = KeyRequest::new().map_err(JoinError::Key)?;
    key.save(file).map_err(JoinError::Key)?;
    Ok(key)
}

/// What a member gave.
struct Answer {
    response: JoinResponse,
    tls: std::sync::Arc<ClientTls>,
}

/// Why one member did not let the machine in.
enum Failure {
    /// It is no use to go on.
    Final(JoinError),
    /// Another member, or a later time, may do.
    Again(String),
}

async fn ask_all(options: &Options, request: &Request) -> Result<Answer, JoinError> {
    let mut backoff = Backoff::new(WAIT_MS.0, WAIT_MS.1);
    let begun = Instant::now();
    loop {
        let mut last = String::new();
        for address in &options.addresses {
            match ask(options, request, address).await {
                Ok(answer) => return Ok(answer),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Again(text)) => last = text,
            }
        }
        let wait = backoff.next(rand::random());
        if begun.elapsed() + wait > options.patience {
            return Err(JoinError::Nobody { last });
        }
        sleep(wait).await;
    }
}

async fn ask(options: &Options, request: &Request, address: &str) -> Result<Answer, Failure> {
    let contact = first_contact(address, options.token.fingerprint).await;
    let (channel, tls) = contact.map_err(|error| match error {
        BootstrapError::Foreign { .. } => Failure::Final(JoinError::Foreign(error)),
        BootstrapError::Unreachable { .. } => Failure::Again(error.to_string()),
    })?;
    let message = message(options, request).map_err(Failure::Final)?;
    let asked = timeout(ANSWER, link::bounded(channel).join(message)).await;
    match asked {
        Err(_) => Err(Failure::Again(format!("{address} does not respond"))),
        Ok(Ok(response)) => Ok(Answer { response: response.into_inner(), tls }),
        Ok(Err(status)) => match status.code() {
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Aborted
            | Code::ResourceExhausted
            | Code::Unknown
            | Code::Internal => {
                Err(Failure::Again(format!("{address}: {}", link::describe_status(&status))))
            }
            _ => Err(Failure::Final(JoinError::Refused(Box::new(Refused::read(&status))))),
        },
    }
}

fn message(
    options: &Options,
    Request { file: request, key }: &Request,
) -> Result<JoinRequest, JoinError> {
    let secret = options.token.secret.reveal();
    Ok(JoinRequest {
        request_id: convert::request_id_bytes(request.request),
        token_id: convert::token_id_bytes(request.token),
        token_secret: Some(v1::Secret::from(secret.to_string())),
        csr_der: key.der().to_vec().into(),
        name: request.name.clone(),
        inventory: request.inventory.to_payload()?,
    })
}

/// Writes down who the machine is now.
fn keep(
    node_files: &NodeFiles,
    options: &Options,
    Request { file: request, key }: Request,
    Answer { response, tls }: Answer,
) -> Result<Joined, JoinError> {
    let missing = CertificateError::Missing;
    let trust = tls.learned().ok_or(missing("authority"))?;
    let certificate = response.certificate.as_ref().ok_or(missing("certificate"))?;
    let identity = certificate::complete(key, certificate, &trust)?;
    let node = NodeId(response.node_id);
    let (found, certified) = (Principal::Node(node), identity.peer().principal);
    if found != certified {
        return Err(JoinError::Mixed { found, certified });
    }
    let cluster = convert::cluster_id(&response.cluster_id)?;
    if cluster != trust.cluster() {
        return Err(CertificateError::from(IdentityError::BadBundle(
            "it belongs to another cluster",
        ))
        .into());
    }
    identity.save(node_files.folder()).map_err(NodeFilesError::from)?;
    let roster = response.members.as_ref().and_then(Roster::read).unwrap_or_default();
    node_files.save_members(&roster.to_file())?;
    node_files.save_inventory(&request.inventory)?;
    let file = NodeFile {
        cluster,
        node,
        name: request.name,
        lease: LeaseId(response.lease_id),
        incarnation: Incarnation(response.incarnation),
        generation: Generation(response.generation),
        lease_ms: response.lease_ms,
        token: request.token,
        addresses: options.addresses.clone(),
        is_managed: response.is_managed,
    };
    // Last: with it the machine has joined.
    node_files.save_node(&file)?;
    node_files.remove_join()?;
    // The identity has the key now. A copy that stays in this folder tells nobody more.
    std::fs::remove_file(node_files.folder().join(KEY_FILE)).ok();
    Ok(file.into())
}
