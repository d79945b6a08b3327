//! The data directory of a member: what lies where, and how it is made.
//!
//! | path | what |
//! |---|---|
//! | `authority/` | the keys that sign certificates; only on members that issue them |
//! | `identity/` | the member's own certificate and key, and whom it trusts |
//! | `data/` | log, snapshots and promises |
//! | `copies/` | copies of what ranks wrote; may be missing |
//! | `packs/` | the files that travel with jobs; what is missing comes from other members |
//! | `outputs/` | copies of what jobs left; may be missing |
//! | `attempts/` | what is remembered of attempts; may be missing |
//! | `life` | which incarnation of the cluster it is of; only after a restore |
//! | `moved` | new addresses of members that the log does not name yet |
//!
//! **Invariant.** The folder is complete or not there: [`init`] and [`crate::join`] make it beside
//! its place, and rename it when a cluster of one member has begun in it, or when the machine is a
//! member.

use crate::atomic_dir::{AtomicDir, AtomicDirError};
use crate::env::Env;
use crate::peers::Peers;
use crate::proposer::{self, DiskOptions, StartError};
use crate::raft::{FatalError, MembersError};
use crate::storage::{self, Peer};
use crate::timeouts::Timeouts;
use crate::version::Build;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thiserror::Error;
use yard_common::id::{ClusterId, Incarnation, MemberId, PrincipalId};
use yard_common::limits::CONFIG_FILE_BYTES_MAX;
use yard_core::command::{Cluster, Command, Rejection};
use yard_runtime::files::{self, FileError};
use yard_runtime::identity::{
    Authority, CERTIFICATE_LIFE_MS, Identity, IdentityError, KeyRequest, Principal, Trust,
};
use yard_runtime::tls::{self, ClientTls, ConnectError, TlsError};

/// The first member of every cluster.
const FIRST: MemberId = MemberId(1);
/// The first incarnation of every cluster.
pub(crate) const FIRST_INCARNATION: Incarnation = Incarnation(1);
/// The user that `Initialise` makes.
const FIRST_USER: PrincipalId = PrincipalId(0);

/// Where the parts of a folder lie.
#[derive(Clone, Debug)]
pub(crate) struct DataDir {
    pub(crate) authority: PathBuf,
    pub(crate) identity: PathBuf,
    pub(crate) data: PathBuf,
    pub(crate) copies: PathBuf,
    pub(crate) packs: PathBuf,
    pub(crate) outputs: PathBuf,
    pub(crate) attempts: PathBuf,
    pub(crate) history: PathBuf,
    pub(crate) incarnation: PathBuf,
    pub(crate) moved: PathBuf,
}

impl DataDir {
    pub(crate) fn of(folder: &Path) -> DataDir {
        DataDir {
            authority: folder.join("authority"),
            identity: folder.join("identity"),
            data: folder.join("data"),
            copies: folder.join("copies"),
            packs: folder.join("packs"),
            outputs: folder.join("outputs"),
            attempts: folder.join("attempts"),
            history: folder.join("history"),
            incarnation: folder.join("life"),
            moved: folder.join("moved"),
        }
    }
}

/// What a new cluster begins with.
#[derive(Clone, Debug)]
pub struct InitOptions {
    /// The folder of its first member; must not exist, or be empty.
    pub folder: PathBuf,
    /// Host and port that everybody reaches the member by.
    pub address: String,
    /// Name of the first administrator.
    pub admin: String,
    /// Its login on the machines.
    pub admin_unix: Option<String>,
    /// What the program understands: the cluster begins at its highest feature level.
    pub build: Build,
}

/// A cluster that was made.
#[derive(Clone, Debug)]
pub struct Initialised {
    /// The cluster.
    pub cluster: ClusterId,
    /// Certificate and key of the first administrator; nowhere else.
    pub admin: Identity,
    /// Its name.
    pub admin_name: String,
    /// Where the cluster is reached.
    pub address: String,
}

/// Why no cluster was made.
#[derive(Debug, Error)]
pub enum InitError {
    /// The folder, or the place beside it.
    #[error(transparent)]
    AtomicDir(#[from] AtomicDirError),
    /// The address is not `host:port`.
    #[error("the address of the coordinator is invalid")]
    Address(#[source] ConnectError),
    /// Keys and certificates.
    #[error("cannot create the certificate authority")]
    Identity(#[from] IdentityError),
    /// Connections.
    #[error("cannot use the new certificate")]
    Tls(#[from] TlsError),
    /// The log.
    #[error("cannot create the Raft log")]
    Start(#[from] StartError),
    /// The consensus.
    #[error("cannot bootstrap the cluster")]
    Begin(#[from] MembersError),
    /// The first command.
    #[error("cannot initialize the cluster: {0}")]
    Refused(Rejection),
    /// The disk.
    #[error("the coordinator stopped")]
    Fatal(#[source] Arc<FatalError>),
}

/// Makes the authority, the first member, the first administrator, and the workspace, pool and
/// queue `default`. Nothing is left behind when it fails.
///
/// # Errors
/// The step that failed.
pub async fn init(options: InitOptions, env: Arc<dyn Env>) -> Result<Initialised, InitError> {
    let InitOptions { folder, address, admin, admin_unix, build } = options;
    tls::endpoint(&address).map_err(InitError::Address)?;
    let target = AtomicDir::of(&folder, "new")?;
    target.check()?;
    let _lock = target.begin_anew()?;
    let made = fill(target.beside(), &address, &admin, admin_unix, build, &env).await;
    let (cluster, admin_identity) = match made {
        Ok(made) => made,
        Err(error) => {
            // The first error tells more than one of the clearing up.
            let _ = target.clear();
            return Err(error);
        }
    };
    target.put()?;
    Ok(Initialised { cluster, admin: admin_identity, admin_name: admin, address })
}

async fn fill(
    folder: &Path,
    address: &str,
    admin: &str,
    unix: Option<String>,
    build: Build,
    env: &Arc<dyn Env>,
) -> Result<(ClusterId, Identity), InitError> {
    let dir = DataDir::of(folder);
    let bits = u128::from(env.random()) << 64 | u128::from(env.random());
    let cluster = ClusterId::from_u128(bits);
    let authority = Authority::create(cluster, env.wall_ms())?;
    authority.save(&dir.authority)?;
    let identity = certify(&authority, Principal::Member(FIRST), address, env.wall_ms())?;
    identity.save(&dir.identity)?;
    let own = storage::Identity { cluster, incarnation: FIRST_INCARNATION, member: FIRST };
    let tls = ClientTls::new(&identity)?;
    let timeouts = Timeouts::new(proposer::ROUND_TRIP_MS);
    let peers = Arc::new(Peers::new(tls, Arc::clone(env), own.incarnation, timeouts));
    // How much room there must be is a setting of the process that will run.
    let disk = DiskOptions { floor_bytes: 0, reserve_bytes: 0, ..DiskOptions::DEFAULT };
    let folder = dir.data;
    let round_trip_ms = proposer::ROUND_TRIP_MS;
    let options = proposer::Options { identity: own, folder, disk, round_trip_ms, build };
    let service = proposer::Service::start(options, Arc::clone(env), peers).await?;
    let handle = service.handle();
    let first = Cluster::Initialise { cluster, admin: admin.to_string(), unix };
    let peer = Peer { address: address.to_string() };
    let begun = handle.init_cluster(peer, &Command::Cluster(first)).await;
    handle.shutdown();
    service.wait().await.map_err(InitError::Fatal)?;
    begun?.map_err(InitError::Refused)?;
    let admin = certify(&authority, Principal::User(FIRST_USER), "", env.wall_ms())?;
    Ok((cluster, admin))
}

/// Makes a key, and a certificate for it of this time. `address`: where the holder's server is
/// reached; empty for those that have none.
pub(crate) fn certify(
    authority: &Authority,
    principal: Principal,
    address: &str,
    wall_ms: u64,
) -> Result<Identity, IdentityError> {
    let request = KeyRequest::new()?;
    let names: Vec<String> = host_of(address).into_iter().collect();
    let life_ms = CERTIFICATE_LIFE_MS;
    let issued = authority.issue(request.der(), principal, &names, wall_ms, life_ms)?;
    let trust: Trust = authority.trust().clone();
    request.complete(&issued.certificate, trust)
}

/// A certificate of a user, made with the keys that the member of this folder has: whoever may read
/// them is anybody in the cluster, and needs neither a leader nor somebody who is logged in. It is
/// of now, and not from before `from_wall_ms`: those of the user may count from a later time on.
///
/// # Errors
/// If there are no keys, or they cannot be read.
pub fn user_identity(
    folder: &Path,
    user: PrincipalId,
    from_wall_ms: u64,
    env: &dyn Env,
) -> Result<Identity, IdentityError> {
    let authority = Authority::load(&DataDir::of(folder).authority)?;
    certify(&authority, Principal::User(user), "", env.wall_ms().max(from_wall_ms))
}

/// The host of `host:port`.
pub(crate) fn host_of(address: &str) -> Option<String> {
    let (host, _) = address.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then(|| host.to_string())
}

/// Whose folder it is.
pub(crate) fn owner(identity: &Identity, incarnation: Incarnation) -> Option<storage::Identity> {
    let peer = identity.peer();
    match peer.principal {
        Principal::Member(member) => {
            Some(storage::Identity { cluster: peer.cluster, incarnation, member })
        }
        Principal::Node(_) | Principal::User(_) => None,
    }
}

/// Writes down which incarnation of the cluster a folder is of.
pub(crate) fn write_incarnation(dir: &DataDir, incarnation: Incarnation) -> Result<(), FileError> {
    files::write_durably(&dir.incarnation, format!("{incarnation}\n").as_bytes(), files::PRIVATE)
}

/// Which incarnation of the cluster a folder is of. One that lost the file is refused by its data,
/// which names its incarnation too.
pub(crate) fn read_incarnation(dir: &DataDir) -> Result<Incarnation, IncarnationError> {
    match files::read_text(&dir.incarnation, CONFIG_FILE_BYTES_MAX) {
        Ok(text) => match text.trim().parse() {
            Ok(number) => Ok(Incarnation(number)),
            Err(_) => Err(IncarnationError::Unreadable(dir.incarnation.clone())),
        },
        Err(FileError::Open(_, error)) if error.kind() == io::ErrorKind::NotFound => {
            Ok(FIRST_INCARNATION)
        }
        Err(error) => Err(error.into()),
    }
}

/// Why it is not known of which life a folder is.
#[derive(Debug, Error)]
pub enum IncarnationError {
    /// The file.
    #[error("cannot read the cluster incarnation from the data directory")]
    File(#[from] FileError),
    /// It says something else.
    #[error("{} does not contain a valid cluster incarnation", .0.display())]
    Unreadable(PathBuf),
}
