//! The layout of a coordinator's data directory, and the creation of a new cluster in one.
//!
//! | path | contents |
//! |---|---|
//! | `authority/` | the CA keys; only on coordinators that issue certificates |
//! | `identity/` | the coordinator's own certificate and key, and the trusted CAs |
//! | `data/` | the Raft log, snapshots, and promises not to renew leases |
//! | `copies/` | log replicas; may be missing |
//! | `packs/` | code bundles; missing ones are fetched from other coordinators |
//! | `outputs/` | copies of job outputs; may be missing |
//! | `attempts/` | the attempt journal; may be missing |
//! | `history/` | the history database |
//! | `life` | the cluster's incarnation; a missing file means the first incarnation |
//! | `moved` | changes of coordinators' addresses that the Raft log does not have yet |
//! | `lost-jobs` | the ranges of job ids that restores have skipped; only after a restore |
//! | `joined-with` | the token id and the request id of the join; only after a join |
//!
//! **Invariant.** The directory is either complete or absent. [`init`] and [`crate::join`] build it
//! in a staging directory next to its final path. They rename the staging directory once the new
//! cluster is bootstrapped, or once the coordinator has joined.

use crate::atomic_dir::{AtomicDir, AtomicDirError};
use crate::env::Env;
use crate::peers::Peers;
use crate::proposer::{self, DiskOptions, StartError};
use crate::raft::{FatalError, MembershipError};
use crate::storage::{self, Peer};
use crate::timeouts::Timeouts;
use crate::version::BuildInfo;
use futures_util::future::BoxFuture;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thiserror::Error;
use yard_common::id::{ClusterId, Incarnation, MemberId, PrincipalId};
use yard_common::limits::CONFIG_FILE_BYTES_MAX;
use yard_core::command::{ClusterCommand, Command, Rejection};
use yard_core::sharing::SharingCommand;
use yard_runtime::files::{self, FileError};
use yard_runtime::identity::{
    Authority, CERTIFICATE_LIFETIME_MS, Identity, IdentityError, KeyWithCsr, Principal, Trust,
};
use yard_runtime::ownership::{Entry, IDENTITY_FILES, Layout};
use yard_runtime::tls::{self, ClientTls, ConnectError, TlsError};

/// The first coordinator of every cluster.
const FIRST_COORDINATOR_ID: MemberId = MemberId(1);
/// The first incarnation of every cluster.
pub(crate) const FIRST_INCARNATION: Incarnation = Incarnation(1);
/// The administrator that the `Initialize` command creates.
const FIRST_ADMIN_ID: PrincipalId = PrincipalId(0);

/// The names that a coordinator creates in its data directory. A reset deletes nothing else.
pub const DATA_DIR_LAYOUT: Layout = &[
    Entry::Directory("authority", AUTHORITY_LAYOUT),
    Entry::Directory("identity", IDENTITY_LAYOUT),
    Entry::Directory("data", RAFT_STORAGE_LAYOUT),
    Entry::Directory("copies", &[Entry::File("#.#.#.#.out | #.#.#.#.err")]),
    Entry::Directory("packs", &[Entry::File("code-#.pack | code-#.new | code-#.damaged")]),
    Entry::Directory("outputs", &[Entry::File("output-#.pack | output-#.new | output-#.damaged")]),
    Entry::Directory("attempts", &[Entry::File("attempts.book | attempts.new")]),
    Entry::Directory("history", &[Entry::FileInPrivate("history.db | history.db-*")]),
    Entry::FileInPrivate("life | moved | lost-jobs | joined-with | request.key | lock"),
];
pub(crate) const AUTHORITY_LAYOUT: Layout =
    &[Entry::File("member-ca.key | node-ca.key | user-ca.key"), Entry::FileInPrivate("ca.pem")];
pub(crate) const IDENTITY_LAYOUT: Layout = &[IDENTITY_FILES];
pub(crate) const RAFT_STORAGE_LAYOUT: Layout = &[
    Entry::File("log-<20> | snapshot-<20>-#-#"),
    Entry::FileInPrivate(storage::TEMPORARY_FILE_NAMES),
    Entry::FileInPrivate("meta | promises | reserve | lock"),
];

/// The paths within a data directory. The table in this module's documentation describes them.
#[derive(Clone, Debug)]
pub(crate) struct DataDir {
    pub(crate) authority: PathBuf,
    pub(crate) identity_dir: PathBuf,
    /// The Raft log, snapshots, and promises not to renew leases.
    pub(crate) raft_storage: PathBuf,
    /// The directory `copies/`.
    pub(crate) log_replicas: PathBuf,
    /// The directory `packs/`.
    pub(crate) bundles: PathBuf,
    pub(crate) outputs: PathBuf,
    pub(crate) attempts: PathBuf,
    pub(crate) history: PathBuf,
    /// The file `life`.
    pub(crate) incarnation: PathBuf,
    /// The file `moved`.
    pub(crate) address_changes: PathBuf,
}

impl DataDir {
    pub(crate) fn new(directory: &Path) -> DataDir {
        DataDir {
            authority: directory.join("authority"),
            identity_dir: directory.join("identity"),
            raft_storage: directory.join("data"),
            log_replicas: directory.join("copies"),
            bundles: directory.join("packs"),
            outputs: directory.join("outputs"),
            attempts: directory.join("attempts"),
            history: directory.join("history"),
            incarnation: directory.join("life"),
            address_changes: directory.join("moved"),
        }
    }
}

/// The settings for creating a cluster.
#[derive(Clone, Debug)]
pub struct InitOptions {
    /// The data directory of the first coordinator. It must be absent or empty.
    pub data_dir: PathBuf,
    /// The host and port at which clients, agents and other coordinators reach the coordinator.
    pub address: String,
    /// Name of the first administrator.
    pub admin_name: String,
    /// The administrator's Unix login on the nodes.
    pub admin_unix_login: Option<String>,
    /// The version of this program. The cluster starts at the highest feature level that this
    /// version supports.
    pub build: BuildInfo,
}

/// A newly created cluster.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The certificate and key of the first administrator. They are not stored anywhere else.
    pub admin_identity: Identity,
    /// The administrator's name.
    pub admin_name: String,
    /// The address of the first coordinator.
    pub address: String,
}

/// Why a cluster could not be created.
#[derive(Debug, Error)]
pub enum InitError {
    /// The data directory or its staging directory cannot be used.
    #[error(transparent)]
    UnusableDataDir(#[from] AtomicDirError),
    /// The address is not `host:port`.
    #[error("the address of the coordinator is invalid")]
    Address(#[source] ConnectError),
    /// A key or certificate cannot be created or saved.
    #[error("cannot create the certificate authority")]
    Identity(#[from] IdentityError),
    /// TLS cannot be configured with the new certificate.
    #[error("cannot use the new certificate")]
    Tls(#[from] TlsError),
    /// The Raft log cannot be created.
    #[error("cannot create the Raft log")]
    Start(#[from] StartError),
    /// Raft cannot be bootstrapped.
    #[error("cannot bootstrap the cluster")]
    Bootstrap(#[from] MembershipError),
    /// One of the cluster's first commands, such as `Initialize`, was rejected.
    #[error("cannot initialize the cluster: {0}")]
    Rejected(Rejection),
    /// Raft stopped with a fatal error, such as a disk failure.
    #[error("the coordinator stopped")]
    Fatal(#[source] Arc<FatalError>),
}

/// Creates a cluster: the certificate authority, the first coordinator, the first administrator,
/// and the workspace, pool and queue named `default`. Leaves no files behind if it fails.
///
/// # Errors
/// Names the step that failed.
pub fn init(
    options: InitOptions,
    env: Arc<dyn Env>,
) -> BoxFuture<'static, Result<NewCluster, InitError>> {
    Box::pin(async move {
        let InitOptions { data_dir, address, admin_name, admin_unix_login, build } = options;
        tls::endpoint(&address).map_err(InitError::Address)?;
        let atomic_dir = AtomicDir::new(&data_dir, /* suffix */ "new")?;
        atomic_dir.check_target()?;
        let _lock = atomic_dir.lock_empty_staging_dir()?;
        let outcome = bootstrap_cluster(
            atomic_dir.staging_dir(),
            &address,
            &admin_name,
            admin_unix_login,
            build,
            &env,
        )
        .await;
        let (cluster, admin_identity) = match outcome {
            Ok(cluster_and_admin) => cluster_and_admin,
            Err(error) => {
                // The original error is more useful than an error of the cleanup.
                let _ = atomic_dir.remove_staging_dir();
                return Err(error);
            }
        };
        atomic_dir.commit()?;
        Ok(NewCluster { cluster, admin_identity, admin_name, address })
    })
}

/// Bootstraps a cluster in `directory`. Returns its id, and the identity of its administrator.
async fn bootstrap_cluster(
    directory: &Path,
    address: &str,
    admin_name: &str,
    admin_unix_login: Option<String>,
    build: BuildInfo,
    env: &Arc<dyn Env>,
) -> Result<(ClusterId, Identity), InitError> {
    let data_dir = DataDir::new(directory);
    let random_bits = u128::from(env.random()) << 64 | u128::from(env.random());
    let cluster = ClusterId::generate(random_bits);
    let authority = Authority::create(cluster, env.wall_ms())?;
    authority.save(&data_dir.authority)?;
    let identity = issue_identity(
        &authority,
        Principal::Member(FIRST_COORDINATOR_ID),
        address,
        env.wall_ms(),
    )?;
    identity.save(&data_dir.identity_dir)?;
    let storage_identity = storage::StorageIdentity {
        cluster,
        incarnation: FIRST_INCARNATION,
        member: FIRST_COORDINATOR_ID,
    };
    let tls = ClientTls::new(&identity)?;
    let timeouts = Timeouts::new(proposer::DEFAULT_ROUND_TRIP_MS);
    let peers = Arc::new(Peers::new(tls, Arc::clone(env), storage_identity.incarnation, timeouts));
    // The disk space limits are settings of the daemon, and do not apply to this short run.
    let disk = DiskOptions { free_bytes_min: 0, reserve_bytes: 0, ..DiskOptions::DEFAULT };
    let round_trip_ms = proposer::DEFAULT_ROUND_TRIP_MS;
    let options = proposer::Options {
        identity: storage_identity,
        directory: data_dir.raft_storage,
        disk,
        round_trip_ms,
        build,
    };
    let service = proposer::Service::start(options, Arc::clone(env), peers).await?;
    let handle = service.handle();
    let initialize = ClusterCommand::Initialize {
        cluster,
        admin_name: admin_name.to_string(),
        unix_login: admin_unix_login,
    };
    let peer = Peer { address: address.to_string() };
    let mut init_outcome = handle.init_cluster(peer, &Command::Cluster(initialize)).await;
    // Only a new cluster enables the recommended queue rules automatically. In an upgraded or
    // restored cluster, they would refuse jobs that it has accepted so far.
    if matches!(init_outcome, Ok(Ok(_))) {
        let enable_rules = Command::Sharing(SharingCommand::EnableRecommendedRules);
        init_outcome = handle.propose_when_leader(&enable_rules).await;
    }
    handle.shutdown();
    service.wait().await.map_err(InitError::Fatal)?;
    init_outcome?.map_err(InitError::Rejected)?;
    let no_server_address = "";
    let admin_identity = issue_identity(
        &authority,
        Principal::User(FIRST_ADMIN_ID),
        no_server_address,
        env.wall_ms(),
    )?;
    Ok((cluster, admin_identity))
}

/// Creates a key, and a certificate for it that is dated `issued_wall_ms`. `address` is the address
/// of the subject's server, or empty if it has none.
pub(crate) fn issue_identity(
    authority: &Authority,
    principal: Principal,
    address: &str,
    issued_wall_ms: u64,
) -> Result<Identity, IdentityError> {
    let key_and_csr = KeyWithCsr::new()?;
    let server_names: Vec<String> = host_of(address).into_iter().collect();
    let lifetime_ms = CERTIFICATE_LIFETIME_MS;
    let issued_certificate = authority.issue(
        key_and_csr.der(),
        principal,
        &server_names,
        issued_wall_ms,
        lifetime_ms,
    )?;
    let trust: Trust = authority.trust().clone();
    key_and_csr.into_identity(&issued_certificate.certificate, trust)
}

/// Issues a user's key and certificate offline, with the CA keys in a data directory. This needs
/// neither a leader nor a login: anyone who can read those keys can act as any user.
///
/// The certificate is dated now, but not before `valid_from_wall_ms`, since a revocation may have
/// invalidated the user's certificates from before that time.
///
/// # Errors
/// If there are no keys, or they cannot be read.
pub fn issue_user_identity(
    directory: &Path,
    user: PrincipalId,
    valid_from_wall_ms: u64,
    env: &dyn Env,
) -> Result<Identity, IdentityError> {
    let authority = Authority::load(&DataDir::new(directory).authority)?;
    let no_server_address = "";
    let issued_wall_ms = env.wall_ms().max(valid_from_wall_ms);
    issue_identity(&authority, Principal::User(user), no_server_address, issued_wall_ms)
}

/// The host of `host:port`.
pub(crate) fn host_of(address: &str) -> Option<String> {
    let (host, _) = address.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then(|| host.to_string())
}

/// The owner that a coordinator's storage files record: its cluster, the incarnation and its id.
/// Returns `None` if the certificate in `identity` is not a coordinator's.
pub(crate) fn storage_identity_of(
    identity: &Identity,
    incarnation: Incarnation,
) -> Option<storage::StorageIdentity> {
    let subject = identity.certificate_info();
    match subject.principal {
        Principal::Member(member) => {
            Some(storage::StorageIdentity { cluster: subject.cluster, incarnation, member })
        }
        Principal::Node(_) | Principal::User(_) => None,
    }
}

/// Records the cluster's incarnation in a data directory.
pub(crate) fn write_incarnation(dir: &DataDir, incarnation: Incarnation) -> Result<(), FileError> {
    files::write_durably(
        &dir.incarnation,
        format!("{incarnation}\n").as_bytes(),
        files::PRIVATE_MODE,
    )
}

/// Reads the cluster's incarnation from a data directory. A missing file means the first
/// incarnation. If a later incarnation's file was lost, this result is wrong, but opening `data/`
/// then fails, since `data/` records the incarnation too.
pub(crate) fn read_incarnation(dir: &DataDir) -> Result<Incarnation, IncarnationError> {
    match files::read_text(&dir.incarnation, CONFIG_FILE_BYTES_MAX) {
        Ok(text) => match text.trim().parse() {
            Ok(number) => Ok(Incarnation(number)),
            Err(_) => Err(IncarnationError::Malformed(dir.incarnation.clone())),
        },
        Err(FileError::Open(_, error)) if error.kind() == io::ErrorKind::NotFound => {
            Ok(FIRST_INCARNATION)
        }
        Err(error) => Err(error.into()),
    }
}

/// Why the incarnation of a data directory cannot be determined.
#[derive(Debug, Error)]
pub enum IncarnationError {
    /// The file cannot be read.
    #[error("cannot read the cluster incarnation from the data directory")]
    File(#[from] FileError),
    /// The file does not contain a number.
    #[error("{} does not contain a valid cluster incarnation", .0.display())]
    Malformed(PathBuf),
}
