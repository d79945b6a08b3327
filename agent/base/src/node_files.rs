//! The agent's own durable state, in small files that survive a crash.
//!
//! ```text
//! identity/        0700
//!   ca.pem         the certificate authority that the agent trusts
//!   identity.pem   the node's certificate and key, 0600
//!   join           the pending join request
//!   join.key       the private key for that request
//!   node           the node's identity; written last, so it marks a completed join
//!   members        the addresses of the coordinators
//!   lease          the id of the lease that the node renews
//!   arbiters       this node's arbiters, and the promises that it has made as an arbiter
//!   inventory      the last reported inventory
//!   check          the number of the last requested health check
//!   links          the network links that have been up, and their conditions
//!   burn-in        whether the burn-in test is due, or has failed
//!   setup          the pool's required setup, and its progress
//!   heard          the position up to which the kernel log was scanned for driver errors
//!   boot           a replacement boot id, if the agent had to reset its state during this boot
//!   away           present until the agent announces its return from maintenance
//!   .spare-*       preallocated space, so that the other files can be replaced on a full disk
//! ```
//!
//! **Invariants:** each file is either complete or absent. The join request is on disk before it is
//! sent, so that a retry yields the same node.

use crate::checksummed;
use minicbor::{Decode, Encode};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use thiserror::Error;
use yard_common::condition::ConditionKind;
use yard_common::id::{
    BootId, ClusterId, Generation, Incarnation, LeaseId, NodeId, RequestId, TokenId,
};
use yard_common::limits::SMALL_PAYLOAD_BYTES_MAX;
use yard_core::agent::Fence;
use yard_core::command::Inventory;
use yard_runtime::files::{self, FileError};

const NODE_IDENTITY_FILE: &str = "node";
const JOIN_REQUEST_FILE: &str = "join";
const COORDINATORS_FILE: &str = "members";
const LEASE_ID_FILE: &str = "lease";
const INVENTORY_FILE: &str = "inventory";
const CHECK_NUMBER_FILE: &str = "check";
const REPLACEMENT_BOOT_FILE: &str = "boot";
const PENDING_MAINTENANCE_RETURN_FILE: &str = "away";

/// The node's identity in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeIdentityFile {
    /// The cluster.
    #[n(0)]
    pub cluster: ClusterId,
    /// The node's id.
    #[n(1)]
    pub node: NodeId,
    /// The node's name.
    #[n(2)]
    pub name: String,
    /// The lease that the node received when it joined.
    #[n(3)]
    pub lease: LeaseId,
    /// The cluster's incarnation when the node joined.
    #[n(4)]
    pub incarnation: Incarnation,
    /// The generation of the node's initial, empty desired set.
    #[n(5)]
    pub generation: Generation,
    /// The lease duration, in milliseconds.
    #[n(6)]
    pub lease_ms: u64,
    /// The id of the join token.
    #[n(7)]
    pub token: TokenId,
    /// The coordinator addresses that the node used to join. They are the fallback if no
    /// coordinator is reachable at its last known address.
    #[n(8)]
    pub addresses: Vec<String>,
    /// Whether the machine belongs to a managed pool, whose provider created it.
    #[n(9)]
    #[cbor(default)]
    pub is_managed: bool,
}

impl NodeIdentityFile {
    /// The initial fence of an agent that has no stored state.
    pub fn initial_fence(&self) -> Fence {
        Fence { incarnation: self.incarnation, generation: self.generation }
    }
}

/// The join request, stored so that a retry sends an identical one.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JoinRequestFile {
    /// The id of the join token.
    #[n(0)]
    pub token: TokenId,
    /// The id of the request.
    #[n(1)]
    pub request: RequestId,
    /// The requested node name.
    #[n(2)]
    pub name: String,
    /// The inventory that was sent.
    #[n(3)]
    pub inventory: Inventory,
}

/// The addresses of the coordinators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CoordinatorsFile {
    /// The Raft log index at which this list was current.
    #[n(0)]
    pub log_index: u64,
    /// The id and `host:port` of each coordinator.
    #[n(1)]
    pub coordinators: Vec<(u64, String)>,
}

/// The id of the lease that the node renews. The file is written before the agent applies a desired
/// set with a new lease. After a crash, the last applied fence determines which of the two leases
/// is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LeaseIdFile {
    /// The fence of the desired set that introduces the new lease.
    #[n(0)]
    pub fence: Fence,
    /// The new lease. It is current once the node has applied `fence`.
    #[n(1)]
    pub lease: LeaseId,
    /// The lease that is current until then.
    #[n(2)]
    pub previous_lease: LeaseId,
}

impl LeaseIdFile {
    /// The current lease of a node whose last applied desired set has `applied_fence`.
    pub fn lease_at(&self, applied_fence: Fence) -> LeaseId {
        if applied_fence >= self.fence { self.lease } else { self.previous_lease }
    }
}

/// A replacement boot id, used after the agent had to reset its state without a reboot. The cluster
/// treats it as a new boot, and ends all assignments of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReplacementBootFile {
    /// The kernel's boot id.
    #[n(0)]
    pub kernel_boot: BootId,
    /// The boot id that is reported to the cluster.
    #[n(1)]
    pub reported_boot: BootId,
}

/// A failure to access one of the agent's state files.
#[derive(Debug, Error)]
pub enum NodeFilesError {
    /// A file cannot be read or written.
    #[error("cannot access an agent state file")]
    File(#[from] FileError),
    /// The directory cannot be created.
    #[error("cannot create directory {path}")]
    CreateDirectory {
        /// The directory.
        path: PathBuf,
        /// The underlying OS error.
        #[source]
        source: io::Error,
    },
    /// A file cannot be removed.
    #[error("cannot remove {path}")]
    Remove {
        /// The file.
        path: PathBuf,
        /// The underlying OS error.
        #[source]
        source: io::Error,
    },
    /// The certificate or key cannot be accessed.
    #[error("cannot access the node's certificate or key")]
    Identity(#[from] yard_runtime::identity::IdentityError),
    /// A file has a wrong checksum, or cannot be decoded.
    #[error("{} is damaged; move the agent's directory away and join the node again", .0.display())]
    Damaged(PathBuf),
}

/// Reads and writes the files in the agent's `identity` directory.
#[derive(Clone, Debug)]
pub struct NodeFiles {
    directory: PathBuf,
}

impl NodeFiles {
    /// The files of the agent whose data directory is `data_dir`.
    pub fn new(data_dir: &Path) -> NodeFiles {
        NodeFiles { directory: data_dir.join("identity") }
    }

    /// Like [`NodeFiles::new`], but creates the directory if it is missing.
    pub fn create(data_dir: &Path) -> Result<NodeFiles, NodeFilesError> {
        // Ranks must traverse the data directory to reach their scratch directories.
        let create_result = DirBuilder::new().recursive(true).mode(0o711).create(data_dir);
        create_result
            .map_err(|source| NodeFilesError::CreateDirectory { path: data_dir.into(), source })?;
        let node_files = NodeFiles::new(data_dir);
        files::ensure_private_directory(&node_files.directory)?;
        Ok(node_files)
    }

    /// The directory, which also holds the certificate and key.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Reads the node's identity; `None` if the machine has not joined a cluster.
    pub fn read_node_identity(&self) -> Result<Option<NodeIdentityFile>, NodeFilesError> {
        self.read(NODE_IDENTITY_FILE)
    }

    /// Stores the node's identity.
    pub fn save_node_identity(&self, identity: &NodeIdentityFile) -> Result<(), NodeFilesError> {
        self.write(NODE_IDENTITY_FILE, identity)
    }

    /// Reads the pending join request.
    pub fn read_join_request(&self) -> Result<Option<JoinRequestFile>, NodeFilesError> {
        self.read(JOIN_REQUEST_FILE)
    }

    /// Stores the pending join request.
    pub fn save_join_request(&self, request: &JoinRequestFile) -> Result<(), NodeFilesError> {
        self.write(JOIN_REQUEST_FILE, request)
    }

    /// Removes the pending join request.
    pub fn remove_join_request(&self) -> Result<(), NodeFilesError> {
        self.remove(JOIN_REQUEST_FILE)
    }

    /// Reads the addresses of the coordinators.
    pub fn read_coordinators(&self) -> Result<Option<CoordinatorsFile>, NodeFilesError> {
        self.read(COORDINATORS_FILE)
    }

    /// Stores the addresses of the coordinators.
    pub fn save_coordinators(&self, coordinators: &CoordinatorsFile) -> Result<(), NodeFilesError> {
        self.write(COORDINATORS_FILE, coordinators)
    }

    /// Reads which lease the node renews.
    pub fn read_lease(&self) -> Result<Option<LeaseIdFile>, NodeFilesError> {
        self.read(LEASE_ID_FILE)
    }

    /// Stores which lease the node renews.
    pub fn save_lease(&self, lease: &LeaseIdFile) -> Result<(), NodeFilesError> {
        self.write(LEASE_ID_FILE, lease)
    }

    /// Reads the last stored inventory.
    pub fn read_inventory(&self) -> Result<Option<Inventory>, NodeFilesError> {
        self.read(INVENTORY_FILE)
    }

    /// Stores the inventory, without the conditions from `LinkDown` on. Those are detected again,
    /// or restored from the files `links` and `burn-in`.
    pub fn save_inventory(&self, inventory: &Inventory) -> Result<(), NodeFilesError> {
        let mut inventory = inventory.clone();
        inventory.conditions.retain(|condition| condition.kind < ConditionKind::LinkDown);
        self.write(INVENTORY_FILE, &inventory)
    }

    /// The number of the last health check that was requested of this node; 0 if there was none.
    pub fn read_requested_check_number(&self) -> Result<u32, NodeFilesError> {
        Ok(self.read(CHECK_NUMBER_FILE)?.unwrap_or(0))
    }

    /// Stores the number of the last health check that was requested of this node.
    pub fn save_requested_check_number(&self, check_number: u32) -> Result<(), NodeFilesError> {
        self.write(CHECK_NUMBER_FILE, &check_number)
    }

    /// The boot id that replaces `kernel_boot` in reports to the cluster, if there is one.
    pub fn read_replacement_boot(
        &self,
        kernel_boot: BootId,
    ) -> Result<Option<BootId>, NodeFilesError> {
        let file: Option<ReplacementBootFile> = self.read(REPLACEMENT_BOOT_FILE)?;
        Ok(file.filter(|file| file.kernel_boot == kernel_boot).map(|file| file.reported_boot))
    }

    /// Stores the boot id that is reported to the cluster in place of the kernel's.
    pub fn save_replacement_boot(&self, boot: &ReplacementBootFile) -> Result<(), NodeFilesError> {
        self.write(REPLACEMENT_BOOT_FILE, boot)
    }

    /// Whether the agent has yet to announce its return from maintenance.
    pub fn has_pending_maintenance_return(&self) -> bool {
        self.directory.join(PENDING_MAINTENANCE_RETURN_FILE).exists()
    }

    /// Records that the agent must announce its return from maintenance when it starts again.
    pub fn save_pending_maintenance_return(&self) -> Result<(), NodeFilesError> {
        let path = self.directory.join(PENDING_MAINTENANCE_RETURN_FILE);
        Ok(files::write_durably(&path, b"", files::PRIVATE_MODE)?)
    }

    /// Records that the agent has announced its return from maintenance.
    pub fn clear_pending_maintenance_return(&self) -> Result<(), NodeFilesError> {
        self.remove(PENDING_MAINTENANCE_RETURN_FILE)
    }

    /// Reads and verifies the value in the file with this name; `None` if the file does not exist.
    pub fn read<T: for<'b> Decode<'b, ()>>(&self, name: &str) -> Result<Option<T>, NodeFilesError> {
        let path = self.directory.join(name);
        let bytes = match files::read(&path, SMALL_PAYLOAD_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(FileError::Open(_, error)) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        checksummed::decode(&bytes).map(Some).map_err(|_| NodeFilesError::Damaged(path))
    }

    /// Stores a value with a checksum in the file with this name.
    pub fn write<T: Encode<()>>(&self, name: &str, value: &T) -> Result<(), NodeFilesError> {
        let bytes = checksummed::encode(value);
        Ok(files::write_durably(&self.directory.join(name), &bytes, files::PRIVATE_MODE)?)
    }

    fn remove(&self, name: &str) -> Result<(), NodeFilesError> {
        let path = self.directory.join(name);
        match std::fs::remove_file(&path) {
            Ok(()) => Ok(files::flush_directory(&self.directory)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(source) => Err(NodeFilesError::Remove { path, source }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fence(generation: u64) -> Fence {
        Fence { incarnation: Incarnation(1), generation: Generation(generation) }
    }

    #[test]
    fn a_file_is_read_back_and_damage_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let node_files = NodeFiles::create(&directory.path().join("agent")).unwrap();
        assert_eq!(node_files.read_coordinators().unwrap(), None);
        let coordinators_file =
            CoordinatorsFile { log_index: 7, coordinators: vec![(3, "a:1".into())] };
        node_files.save_coordinators(&coordinators_file).unwrap();
        assert_eq!(node_files.read_coordinators().unwrap(), Some(coordinators_file));
        let path = node_files.directory().join("members");
        let mut bytes = std::fs::read(&path).unwrap();
        let last_index = bytes.len() - 1;
        bytes[last_index] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert!(matches!(node_files.read_coordinators(), Err(NodeFilesError::Damaged(_))));
        node_files.remove_join_request().unwrap();
    }

    #[test]
    fn a_new_lease_is_current_once_its_desired_set_is_applied() {
        let file = LeaseIdFile { fence: fence(5), lease: LeaseId(3), previous_lease: LeaseId(2) };
        assert_eq!(file.lease_at(fence(4)), LeaseId(2));
        assert_eq!(file.lease_at(fence(5)), LeaseId(3));
        assert_eq!(file.lease_at(fence(9)), LeaseId(3));
    }
}
