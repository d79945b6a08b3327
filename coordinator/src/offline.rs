//! Offline access to the data directory of a stopped coordinator, for the administrator of its
//! host.
//!
//! **Invariant.** These operations open the directory exactly as the coordinator does. So each of
//! them fails if the coordinator is running, or if its files are damaged.

use crate::address_changes::{self, AddressChange};
use crate::backup::{BackupHeader, RestoreContents, RestoreSource};
use crate::data_dir::{DataDir, IncarnationError, read_incarnation, storage_identity_of};
use crate::env::Env;
use crate::raft::{self, FatalError, OfflineState};
use crate::storage::{self, Position, StorageError, Store};
use crate::version::BuildInfo;
use futures_util::future::LocalBoxFuture;
use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thiserror::Error;
use yard_common::id::MemberId;
use yard_runtime::files::FileError;
use yard_runtime::identity::{Authority, IdentityError};
use yard_runtime::tls::{ConnectError, endpoint};

/// Why an offline operation on a data directory failed.
#[derive(Debug, Error)]
pub enum OfflineError {
    /// The coordinator's certificate or the CA keys cannot be loaded.
    #[error("{} is not a coordinator's data directory", .0.display())]
    Identity(PathBuf, #[source] IdentityError),
    /// The cluster incarnation cannot be read.
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
    /// The coordinator has never received any cluster state.
    #[error("{} contains no cluster state yet", .0.display())]
    Empty(PathBuf),
    /// The coordinator is running.
    #[error("the coordinator is running; stop it first")]
    Running,
    /// The Raft log or the snapshots cannot be read.
    #[error("cannot read the coordinator's data")]
    Storage(#[source] StorageError),
    /// The state cannot be rebuilt from the Raft log and the snapshots.
    #[error("cannot load the coordinator's state")]
    State(#[source] FatalError),
    /// There is no such coordinator.
    #[error("there is no coordinator {id}; the coordinators are {known_coordinators}")]
    UnknownMember {
        /// The requested id.
        id: MemberId,
        /// The existing coordinators with their addresses, as text.
        known_coordinators: String,
    },
    /// A new address is not `host:port`.
    #[error("the new address of coordinator {0} is invalid")]
    Address(MemberId, #[source] ConnectError),
    /// Two coordinators would have the same address.
    #[error("coordinators {0} and {1} cannot both be at {2}")]
    DuplicateAddress(MemberId, MemberId, String),
    /// The file with the new addresses cannot be written.
    #[error("cannot save the new addresses")]
    File(#[from] FileError),
}

/// The stored data of a stopped coordinator.
struct OfflineCoordinator {
    storage_identity: storage::StorageIdentity,
    /// The state and the membership, rebuilt from the snapshot and the log.
    offline_state: OfflineState,
    /// The position of the last log entry.
    last_position: Position,
}

async fn load_offline_coordinator(
    data_dir: &Path,
    env: &Arc<dyn Env>,
    build: BuildInfo,
) -> Result<OfflineCoordinator, OfflineError> {
    let identity_error = |error| OfflineError::Identity(data_dir.to_path_buf(), error);
    let dir = DataDir::new(data_dir);
    let tls_identity =
        yard_runtime::identity::Identity::load(&dir.identity_dir).map_err(identity_error)?;
    let empty_error = || OfflineError::Empty(data_dir.to_path_buf());
    let storage_identity = storage_identity_of(&tls_identity, read_incarnation(&dir)?)
        .filter(|_| Store::is_initialized(&dir.raft_storage));
    let storage_identity = storage_identity.ok_or_else(empty_error)?;
    let store =
        Store::open(env, &dir.raft_storage, storage_identity).await.map_err(
            |error| match error {
                StorageError::Locked => OfflineError::Running,
                error => OfflineError::Storage(error),
            },
        )?;
    let Store { log, snapshots, writer_exit, lock_guard, .. } = store;
    let offline_state = raft::load_offline_state(&log, snapshots, build).await;
    drop(log);
    writer_exit.await;
    drop(lock_guard);
    let offline_state = offline_state.map_err(OfflineError::State)?;
    match offline_state.last_applied {
        Some(last_position) if offline_state.state.cluster.is_some() => {
            Ok(OfflineCoordinator { storage_identity, offline_state, last_position })
        }
        Some(_) | None => Err(empty_error()),
    }
}

/// The contents of a stopped coordinator's data directory, as a substitute for a backup. The state
/// reflects the log up to the last entry that the coordinator received.
///
/// # Errors
/// If the coordinator is running, or its data is missing or damaged.
pub fn read_offline_contents(
    data_dir: &Path,
    env: Arc<dyn Env>,
    build: BuildInfo,
) -> LocalBoxFuture<'_, Result<RestoreContents, OfflineError>> {
    Box::pin(async move {
        let OfflineCoordinator { storage_identity, offline_state, last_position } =
            load_offline_coordinator(data_dir, &env, build).await?;
        let authority = Authority::load(&DataDir::new(data_dir).authority);
        let authority =
            authority.map_err(|error| OfflineError::Identity(data_dir.to_path_buf(), error))?;
        let OfflineState { state, membership, .. } = offline_state;
        let member_addresses =
            membership.peers.into_iter().map(|(id, peer)| (id, peer.address)).collect();
        let wall_ms = state.clock.wall_ms;
        let header = BackupHeader::from_state(
            storage_identity.cluster,
            &state,
            last_position,
            wall_ms,
            build.version,
            member_addresses,
        );
        let state_bytes = minicbor::to_vec(&state).expect("writing to memory does not fail");
        let source = RestoreSource::Directory(data_dir.to_path_buf());
        Ok(RestoreContents {
            header,
            authority,
            state,
            state_bytes,
            encrypted_sealing_keys: None,
            source,
        })
    })
}

/// The addresses of a cluster's coordinators, according to one stopped coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoordinatorAddresses {
    /// The coordinator that owns the data directory.
    pub own_id: MemberId,
    /// The address of each coordinator in the Raft log.
    pub raft_log_addresses: BTreeMap<MemberId, String>,
    /// New addresses that an operator has set, and that override those in the log.
    pub overrides: BTreeMap<MemberId, String>,
}

/// Saves `new_addresses`, in addition to earlier overrides, and returns all addresses. In
/// `new_addresses`, the key `None` stands for the coordinator that owns the directory. The changes
/// take effect at that coordinator's next start.
///
/// # Errors
/// If the coordinator is running, an id is unknown, or an address is invalid or used twice.
pub fn set_coordinator_addresses<'a>(
    data_dir: &'a Path,
    new_addresses: &'a BTreeMap<Option<MemberId>, String>,
    env: Arc<dyn Env>,
    build: BuildInfo,
) -> LocalBoxFuture<'a, Result<CoordinatorAddresses, OfflineError>> {
    Box::pin(async move {
        let OfflineCoordinator { storage_identity, offline_state, .. } =
            load_offline_coordinator(data_dir, &env, build).await?;
        let raft_log_addresses =
            offline_state.membership.peers.into_iter().map(|(id, peer)| (id, peer.address));
        let raft_log_addresses: BTreeMap<MemberId, String> = raft_log_addresses.collect();
        let overrides_file = DataDir::new(data_dir).address_changes;
        // Overrides are stored as address changes. One is obsolete once the Raft log no longer has
        // the address that it replaces.
        let mut overrides: BTreeMap<MemberId, String> = address_changes::read(&overrides_file)
            .into_iter()
            .filter(|(id, change)| raft_log_addresses.get(id) == Some(&change.from))
            .map(|(id, change)| (id, change.to))
            .collect();
        for (id, address) in new_addresses {
            let id = id.unwrap_or(storage_identity.member);
            endpoint(address).map_err(|error| OfflineError::Address(id, error))?;
            let raft_log_address = raft_log_addresses.get(&id).ok_or_else(|| {
                let descriptions: Vec<_> = raft_log_addresses
                    .iter()
                    .map(|(id, address)| format!("{id} at {address}"))
                    .collect();
                OfflineError::UnknownMember { id, known_coordinators: descriptions.join(", ") }
            })?;
            // An address that equals the one in the Raft log needs no override.
            if raft_log_address == address {
                overrides.remove(&id)
            } else {
                overrides.insert(id, address.clone())
            };
        }
        let addresses =
            CoordinatorAddresses { own_id: storage_identity.member, raft_log_addresses, overrides };
        let mut id_by_address = BTreeMap::new();
        for (id, address) in addresses.effective() {
            if let Some(other_id) = id_by_address.insert(address.to_string(), id) {
                return Err(OfflineError::DuplicateAddress(other_id, id, address.to_string()));
            }
        }
        if !new_addresses.is_empty() {
            let to_change = |(id, to): (&MemberId, &String)| {
                (
                    *id,
                    AddressChange {
                        from: addresses.raft_log_addresses[id].clone(),
                        to: to.clone(),
                    },
                )
            };
            address_changes::write(
                &overrides_file,
                &addresses.overrides.iter().map(to_change).collect(),
            )?;
            // Root runs this command, but another account runs the coordinator and must own the
            // file.
            let chown_result = std::fs::symlink_metadata(data_dir).and_then(|metadata| {
                lchown(&overrides_file, Some(metadata.uid()), Some(metadata.gid()))
            });
            chown_result.map_err(|error| FileError::Write(overrides_file, error))?;
        }
        Ok(addresses)
    })
}

impl CoordinatorAddresses {
    /// The address of each coordinator: its override if it has one, else the one in the Raft log.
    pub fn effective(&self) -> impl Iterator<Item = (MemberId, &str)> {
        self.raft_log_addresses.iter().map(|(id, raft_log_address)| {
            (*id, self.overrides.get(id).unwrap_or(raft_log_address).as_str())
        })
    }
}
