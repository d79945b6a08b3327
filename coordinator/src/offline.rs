//! Offline access to the data directory of a member that does not run, for whoever owns its
//! machine.
//!
//! **Invariant.** The folder is opened as the member itself opens it: one that runs is left alone,
//! and damage is refused.

use crate::address_changes::{self, AddressChange};
use crate::backup::{BackupHead, Contents, Source};
use crate::data_dir::{DataDir, IncarnationError, owner, read_incarnation};
use crate::env::Env;
use crate::raft::{self, FatalError, Held};
use crate::storage::{self, Position, StorageError, Store};
use crate::version::Build;
use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thiserror::Error;
use yard_common::id::MemberId;
use yard_runtime::files::FileError;
use yard_runtime::identity::{Authority, IdentityError};
use yard_runtime::tls::{ConnectError, endpoint};

/// Why the folder of a member cannot be used.
#[derive(Debug, Error)]
pub enum OfflineError {
    /// Its certificate, or the keys of the CAs.
    #[error("{} is not a coordinator's data directory", .0.display())]
    Identity(PathBuf, #[source] IdentityError),
    /// Of which incarnation of the cluster it is.
    #[error(transparent)]
    Life(#[from] IncarnationError),
    /// It never had anything of the cluster.
    #[error("{} contains no cluster state yet", .0.display())]
    Empty(PathBuf),
    /// Its process runs.
    #[error("the coordinator is running; stop it first")]
    Runs,
    /// What it holds.
    #[error("cannot read the coordinator's data")]
    Storage(#[source] StorageError),
    /// What it holds cannot be understood.
    #[error("cannot load the coordinator's state")]
    Content(#[source] FatalError),
    /// There is no such member.
    #[error("there is no coordinator {id}; the coordinators are {known}")]
    NoMember {
        /// Who was named.
        id: MemberId,
        /// Who there is.
        known: String,
    },
    /// Not `host:port`.
    #[error("the new address of coordinator {0} is invalid")]
    Address(MemberId, #[source] ConnectError),
    /// Two members at one address.
    #[error("coordinators {0} and {1} cannot both be at {2}")]
    Twice(MemberId, MemberId, String),
    /// The file with the new addresses.
    #[error("cannot save the new addresses")]
    File(#[from] FileError),
}

/// A member as it was when it stopped.
struct OfflineMember {
    own: storage::Identity,
    held: Held,
    last: Position,
}

async fn open(
    folder: &Path,
    env: &Arc<dyn Env>,
    build: Build,
) -> Result<OfflineMember, OfflineError> {
    let foreign = |error| OfflineError::Identity(folder.to_path_buf(), error);
    let dir = DataDir::of(folder);
    let identity = yard_runtime::identity::Identity::load(&dir.identity).map_err(foreign)?;
    let empty = || OfflineError::Empty(folder.to_path_buf());
    let own = owner(&identity, read_incarnation(&dir)?).filter(|_| Store::is_made(&dir.data));
    let own = own.ok_or_else(empty)?;
    let store = Store::open(env, &dir.data, own).await.map_err(|error| match error {
        StorageError::Locked => OfflineError::Runs,
        error => OfflineError::Storage(error),
    })?;
    let Store { log, snapshots, writer, guard, .. } = store;
    let held = raft::held(&log, snapshots, build).await;
    drop(log);
    writer.await;
    drop(guard);
    let held = held.map_err(OfflineError::Content)?;
    match held.last {
        Some(last) if held.state.cluster.is_some() => Ok(OfflineMember { own, held, last }),
        Some(_) | None => Err(empty()),
    }
}

/// All that a stopped member holds, in place of a backup: its last entry is as late as it ever
/// heard of anything.
///
/// # Errors
/// If it runs, or what it holds cannot be relied on.
pub async fn contents_of(
    folder: &Path,
    env: Arc<dyn Env>,
    build: Build,
) -> Result<Contents, OfflineError> {
    let OfflineMember { own, held, last } = open(folder, &env, build).await?;
    let authority = Authority::load(&DataDir::of(folder).authority);
    let authority =
        authority.map_err(|error| OfflineError::Identity(folder.to_path_buf(), error))?;
    let Held { state, members, .. } = held;
    let members = members.peers.into_iter().map(|(id, peer)| (id, peer.address)).collect();
    let wall_ms = state.clock.wall_ms;
    let head = BackupHead::of(own.cluster, &state, last, wall_ms, build.version, members);
    let state_bytes = minicbor::to_vec(&state).expect("writing to memory does not fail");
    let source = Source::Directory(folder.to_path_buf());
    Ok(Contents { head, authority, state, state_bytes, sealed: None, source })
}

/// Where the members of a cluster are, as one of them knows that is stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// Whose folder it is.
    pub own: MemberId,
    /// Each with the address that the log names.
    pub members: BTreeMap<MemberId, String>,
    /// New ones that were said.
    pub moved: BTreeMap<MemberId, String>,
}

/// Where the members are, with what was said of new addresses, and `new` ones after it. They count
/// when the member starts.
///
/// # Errors
/// If the member runs, or an address cannot be.
pub async fn readdress(
    folder: &Path,
    new: &BTreeMap<Option<MemberId>, String>,
    env: Arc<dyn Env>,
    build: Build,
) -> Result<Addresses, OfflineError> {
    let OfflineMember { own, held, .. } = open(folder, &env, build).await?;
    let members = held.members.peers.into_iter().map(|(id, peer)| (id, peer.address));
    let members: BTreeMap<MemberId, String> = members.collect();
    let file = DataDir::of(folder).moved;
    let mut moved: BTreeMap<MemberId, String> = address_changes::read(&file)
        .into_iter()
        .filter(|(id, known)| members.get(id) == Some(&known.from))
        .map(|(id, known)| (id, known.to))
        .collect();
    for (id, address) in new {
        let id = id.unwrap_or(own.member);
        endpoint(address).map_err(|error| OfflineError::Address(id, error))?;
        let from = members.get(&id).ok_or_else(|| {
            let known: Vec<_> = members.iter().map(|(id, at)| format!("{id} at {at}")).collect();
            OfflineError::NoMember { id, known: known.join(", ") }
        })?;
        // Back to what the log says.
        if from == address {
            moved.remove(&id)
        } else {
            moved.insert(id, address.clone())
        };
    }
    let now = Addresses { own: own.member, members, moved };
    let mut taken = BTreeMap::new();
    for (id, address) in now.current() {
        if let Some(other) = taken.insert(address.to_string(), id) {
            return Err(OfflineError::Twice(other, id, address.to_string()));
        }
    }
    if !new.is_empty() {
        let to_move = |(id, to): (&MemberId, &String)| {
            (*id, AddressChange { from: now.members[id].clone(), to: to.clone() })
        };
        address_changes::write(&file, &now.moved.iter().map(to_move).collect())?;
        // Root says it, and another account runs the member.
        let owned = std::fs::symlink_metadata(folder)
            .and_then(|owner| lchown(&file, Some(owner.uid()), Some(owner.gid())));
        owned.map_err(|error| FileError::Write(file, error))?;
    }
    Ok(now)
}

impl Addresses {
    /// Each member where it is now.
    pub fn current(&self) -> impl Iterator<Item = (MemberId, &str)> {
        self.members.iter().map(|(id, at)| (*id, self.moved.get(id).unwrap_or(at).as_str()))
    }
}
