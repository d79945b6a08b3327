//! Durable state of the agent itself, in small files that outlast a crash.
//!
//! ```text
//! identity/        0700
//!   ca.pem         whom it believes
//!   identity.pem   its certificate and key, 0600
//!   join           the request that it joins with, until it has joined
//!   node           who it is; written last of all: with it the machine has joined
//!   members        where the members are
//!   lease          which lease it renews
//!   arbiters       whom it asks while it has no lease, and for whom it vouches no more
//!   inventory      what it told of the machine last
//!   setup          what the pool wants of the machine, and what of it was done
//!   heard          up to where errors of drivers were heard in the kernel's messages
//!   boot           how this boot is called, if the agent had to begin anew in it
//!   away           it asked to be left alone for a while
//!   .spare-*       take the place of the others when the disk is full
//! ```
//!
//! **Invariants:** a file is whole or not there. The request is on disk before it is sent, so that
//! a retry finds the same node.

use minicbor::{Decode, Encode};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use thiserror::Error;
use yard_common::id::{
    BootId, ClusterId, Generation, Incarnation, LeaseId, NodeId, RequestId, TokenId,
};
use yard_common::limits::SMALL_PAYLOAD_BYTES_MAX;
use yard_core::agent::Fence;
use yard_core::command::Inventory;
use yard_runtime::files::{self, FileError};

/// Who the machine is in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeFile {
    /// The cluster.
    #[n(0)]
    pub cluster: ClusterId,
    /// Its number.
    #[n(1)]
    pub node: NodeId,
    /// Its name.
    #[n(2)]
    pub name: String,
    /// The lease that it got when it joined.
    #[n(3)]
    pub lease: LeaseId,
    /// The life of the cluster in which it joined.
    #[n(4)]
    pub incarnation: Incarnation,
    /// The desired set that it began with, which was empty.
    #[n(5)]
    pub generation: Generation,
    /// What its lease is counted on for.
    #[n(6)]
    pub lease_ms: u64,
    /// The token that it joined with.
    #[n(7)]
    pub token: TokenId,
    /// Where it asked to join: tried when no member is where it was.
    #[n(8)]
    pub addresses: Vec<String>,
    /// Whether a managed pool has created the machine.
    #[n(9)]
    #[cbor(default)]
    pub is_managed: bool,
}

impl NodeFile {
    /// Where an agent without memory begins.
    pub fn fence(&self) -> Fence {
        Fence { incarnation: self.incarnation, generation: self.generation }
    }
}

/// The request to join, kept so that a retry asks for the very same.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JoinFile {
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

/// Where the members are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MembersFile {
    /// The log position of the list.
    #[n(0)]
    pub index: u64,
    /// Member and `host:port`.
    #[n(1)]
    pub members: Vec<(u64, String)>,
}

/// Which lease the node renews. Written before the set that brings a new one is obeyed; which of
/// the two counts after a crash is told by the fence that was obeyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LeaseFile {
    /// The set that brings it.
    #[n(0)]
    pub fence: Fence,
    /// The lease from that set on.
    #[n(1)]
    pub lease: LeaseId,
    /// The lease before.
    #[n(2)]
    pub before: LeaseId,
}

impl LeaseFile {
    /// The lease of a node that obeys this set.
    pub fn lease_at(&self, obeyed: Fence) -> LeaseId {
        if obeyed >= self.fence { self.lease } else { self.before }
    }
}

/// The agent had to begin anew in a boot: to the cluster, which ends whatever ran in it, it is
/// another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BootFile {
    /// The boot, as the kernel calls it.
    #[n(0)]
    pub boot: BootId,
    /// As the cluster is told.
    #[n(1)]
    pub told: BootId,
}

/// What went wrong with a file of the agent's own.
#[derive(Debug, Error)]
pub enum NodeFilesError {
    /// It cannot be read or written.
    #[error("cannot access an agent state file")]
    File(#[from] FileError),
    /// The directory cannot be made.
    #[error("cannot create directory {path}")]
    Make {
        /// The directory.
        path: PathBuf,
        /// The system's answer.
        #[source]
        source: io::Error,
    },
    /// It cannot be removed.
    #[error("cannot remove {path}")]
    Remove {
        /// The file.
        path: PathBuf,
        /// The system's answer.
        #[source]
        source: io::Error,
    },
    /// Certificate or key cannot be kept.
    #[error("cannot access the node's certificate or key")]
    Identity(#[from] yard_runtime::identity::IdentityError),
    /// Its bytes are not those that were written.
    #[error("{} is damaged; move the agent's directory away and join the node again", .0.display())]
    Damaged(PathBuf),
}

/// The files.
#[derive(Clone, Debug)]
pub struct NodeFiles {
    folder: PathBuf,
}

impl NodeFiles {
    /// The files of the agent with this directory.
    pub fn new(root: &Path) -> NodeFiles {
        NodeFiles { folder: root.join("identity") }
    }

    /// The same, with their folder made if need be.
    pub fn create(root: &Path) -> Result<NodeFiles, NodeFilesError> {
        // Ranks pass through the directory of the agent on their way to their own.
        let made = DirBuilder::new().recursive(true).mode(0o711).create(root);
        made.map_err(|source| NodeFilesError::Make { path: root.into(), source })?;
        let node_files = NodeFiles::new(root);
        files::private_folder(&node_files.folder)?;
        Ok(node_files)
    }

    /// The folder, which holds certificate and key too.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Reads the node's identity; none: the machine has not joined.
    pub fn node(&self) -> Result<Option<NodeFile>, NodeFilesError> {
        self.read("node")
    }

    /// Stores the node's identity.
    pub fn save_node(&self, node: &NodeFile) -> Result<(), NodeFilesError> {
        self.write("node", node)
    }

    /// Reads the pending join request.
    pub fn join(&self) -> Result<Option<JoinFile>, NodeFilesError> {
        self.read("join")
    }

    /// Stores the pending join request.
    pub fn save_join(&self, join: &JoinFile) -> Result<(), NodeFilesError> {
        self.write("join", join)
    }

    /// Removes the pending join request.
    pub fn remove_join(&self) -> Result<(), NodeFilesError> {
        self.remove("join")
    }

    /// Reads the addresses of the coordinators.
    pub fn members(&self) -> Result<Option<MembersFile>, NodeFilesError> {
        self.read("members")
    }

    /// Stores the addresses of the coordinators.
    pub fn save_members(&self, members: &MembersFile) -> Result<(), NodeFilesError> {
        self.write("members", members)
    }

    /// Reads which lease the node renews.
    pub fn lease(&self) -> Result<Option<LeaseFile>, NodeFilesError> {
        self.read("lease")
    }

    /// Stores which lease the node renews.
    pub fn save_lease(&self, lease: &LeaseFile) -> Result<(), NodeFilesError> {
        self.write("lease", lease)
    }

    /// Reads the last stored inventory.
    pub fn inventory(&self) -> Result<Option<Inventory>, NodeFilesError> {
        self.read("inventory")
    }

    /// Stores the inventory.
    pub fn save_inventory(&self, inventory: &Inventory) -> Result<(), NodeFilesError> {
        self.write("inventory", inventory)
    }

    /// The last check of itself that the node was asked for.
    pub fn asked(&self) -> Result<u32, NodeFilesError> {
        Ok(self.read("check")?.unwrap_or(0))
    }

    /// Stores the number of the last self-check that was requested.
    pub fn save_asked(&self, check: u32) -> Result<(), NodeFilesError> {
        self.write("check", &check)
    }

    /// How the cluster is told this boot is called, if not as the kernel calls it.
    pub fn boot(&self, boot: BootId) -> Result<Option<BootId>, NodeFilesError> {
        let file: Option<BootFile> = self.read("boot")?;
        Ok(file.filter(|file| file.boot == boot).map(|file| file.told))
    }

    /// Stores the boot id that the cluster is given in place of the kernel's.
    pub fn save_boot(&self, boot: &BootFile) -> Result<(), NodeFilesError> {
        self.write("boot", boot)
    }

    /// Whether the agent has yet to announce its return from maintenance.
    pub fn is_away(&self) -> bool {
        self.folder.join("away").exists()
    }

    /// Records that the next agent must announce its return.
    pub fn save_away(&self) -> Result<(), NodeFilesError> {
        Ok(files::write_durably(&self.folder.join("away"), b"", files::PRIVATE)?)
    }

    /// Records that the return was announced.
    pub fn remove_away(&self) -> Result<(), NodeFilesError> {
        self.remove("away")
    }

    /// A file of a part of the agent; none: it is not there.
    pub fn read<T: for<'b> Decode<'b, ()>>(&self, name: &str) -> Result<Option<T>, NodeFilesError> {
        let path = self.folder.join(name);
        let bytes = match files::read(&path, SMALL_PAYLOAD_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(FileError::Open(_, error)) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        let Some((crc, body)) = bytes.split_first_chunk::<4>() else {
            return Err(NodeFilesError::Damaged(path));
        };
        if u32::from_le_bytes(*crc) != crc32fast::hash(body) {
            return Err(NodeFilesError::Damaged(path));
        }
        minicbor::decode(body).map(Some).map_err(|_| NodeFilesError::Damaged(path))
    }

    /// Stores a value with a checksum in the file with this name.
    pub fn write<T: Encode<()>>(&self, name: &str, value: &T) -> Result<(), NodeFilesError> {
        let body = minicbor::to_vec(value).expect("a value is encoded into memory");
        let mut bytes = crc32fast::hash(&body).to_le_bytes().to_vec();
        bytes.extend_from_slice(&body);
        Ok(files::write_durably(&self.folder.join(name), &bytes, files::PRIVATE)?)
    }

    fn remove(&self, name: &str) -> Result<(), NodeFilesError> {
        let path = self.folder.join(name);
        match std::fs::remove_file(&path) {
            Ok(()) => Ok(files::flush_folder(&self.folder)?),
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
    fn a_file_is_read_back_and_damage_is_seen() {
        let directory = tempfile::tempdir().unwrap();
        let node_files = NodeFiles::create(&directory.path().join("agent")).unwrap();
        assert_eq!(node_files.members().unwrap(), None);
        let members = MembersFile { index: 7, members: vec![(3, "a:1".into())] };
        node_files.save_members(&members).unwrap();
        assert_eq!(node_files.members().unwrap(), Some(members));
        let path = node_files.folder().join("members");
        let mut bytes = std::fs::read(&path).unwrap();
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert!(matches!(node_files.members(), Err(NodeFilesError::Damaged(_))));
        node_files.remove_join().unwrap();
    }

    #[test]
    fn a_new_lease_counts_once_its_set_is_obeyed() {
        let file = LeaseFile { fence: fence(5), lease: LeaseId(3), before: LeaseId(2) };
        assert_eq!(file.lease_at(fence(4)), LeaseId(2));
        assert_eq!(file.lease_at(fence(5)), LeaseId(3));
        assert_eq!(file.lease_at(fence(9)), LeaseId(3));
    }
}
