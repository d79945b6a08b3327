//! The record of a running mount client: the program that serves a mounted volume. Later runs of
//! `yard mount-volume` use the record to probe the volume's server, and to replace the client's
//! credentials.
//!
//! The record contains credentials, so it is stored like the client's own files: on a tmpfs, and
//! readable only by root.

use super::MountRequest;
use minicbor::{Decode, Encode};
use std::fs;
use std::path::Path;

/// The name of the record in a volume's directory.
pub(super) const CLIENT_RECORD_FILE: &str = "running";

/// How a volume's client was started. Mounts made by agents before 0.5 have no record.
#[derive(Clone, Encode, Decode)]
pub(super) struct ClientRecord {
    /// The mount request, with the client's current credentials.
    #[n(0)]
    pub(super) request: MountRequest,
    /// The client's program; empty for a custom volume.
    #[n(1)]
    pub(super) program: String,
    /// The pid of the process that was started as the client.
    #[n(2)]
    pub(super) pid: u32,
    /// The arguments with which the client checks the server without using the mount.
    #[n(3)]
    pub(super) server_check_args: Option<Vec<String>>,
    /// The client's environment.
    #[n(4)]
    pub(super) variables: Vec<(String, String)>,
    /// A known defect of the client; see [`known_client_defect`].
    #[n(5)]
    pub(super) known_defect: Option<String>,
}

impl ClientRecord {
    /// Reads the record of the volume in `directory`; `None` if it is missing or invalid.
    pub(super) fn read(directory: &Path) -> Option<ClientRecord> {
        minicbor::decode(&fs::read(directory.join(CLIENT_RECORD_FILE)).ok()?).ok()
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        minicbor::to_vec(self).expect("writing to memory does not fail")
    }
}

/// The known defect, if any, of the client of the volume in `directory`. Such a defect causes I/O
/// errors in jobs. The result is a message for the user, which includes the fix.
#[must_use]
pub fn known_client_defect(directory: &str) -> Option<String> {
    ClientRecord::read(Path::new(directory))?.known_defect
}
