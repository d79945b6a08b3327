//! The installer's requests to the cluster, through the agent (docs/adr/software.md): for entries
//! of other nodes' caches, and for a job's *pins*. Those are the versions that its first
//! environment has, and that all of its other nodes, tasks and attempts therefore get.

use super::PackageFailure;
use minicbor::{Decode, Encode};
use nix::libc::O_PATH;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use yard_agent_base::cache::{COMPLETE_MARKER, LockedEntry, compute_key};
use yard_agent_base::shim_dir::PACKAGES_SOCKET;
use yard_agent_base::wire::{encode_frame, read_message, short_socket_path};
use yard_common::limits::EVACUATED_LIST_BYTES_MAX;
use yard_core::limits::PACKAGE_PINS_BYTES_MAX;
use yard_runtime::archive::{EntryKind, unpack};

/// The delay before a request is repeated. The job's `prepare_timeout` ends the wait.
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pins {
    /// A hash of the job's requirements, which tells a retry whether these pins still apply.
    pub(super) inputs: String,
    /// The minor version of Python; empty for a conda environment.
    pub(super) python: String,
    /// The conda packages, as `name=version=build`.
    pub(super) conda: Vec<String>,
    /// The packages from indexes and git repositories, as `uv pip freeze` lists them.
    pub(super) pip: Vec<String>,
}

/// A request on the agent's socket.
#[derive(Encode, Decode)]
pub enum AgentRequest {
    /// Proposes pins, or with an empty text only asks for them. The reply is a [`PinsReply`].
    #[n(0)]
    Pin(#[n(0)] String),
    /// Asks for the archive of another node's cache entry that has this key or file.
    #[n(1)]
    Copy(#[n(0)] String),
}

/// The agent's reply to a proposal. Each text is empty if there are no such pins.
#[derive(Debug, Default, Encode, Decode)]
pub struct PinsReply {
    /// The job's pins.
    #[n(0)]
    pub pinned: String,
    /// If it has none yet, those of the job that it retries.
    #[n(1)]
    pub inherited: String,
}

impl Pins {
    /// The coordinators store this text.
    pub(super) fn to_text(&self) -> String {
        serde_json::json!(self).to_string()
    }

    pub(super) fn from_text(text: &str) -> Option<Pins> {
        serde_json::from_str(text).ok()
    }

    /// A cache key for the inputs of `key` together with these versions.
    pub(super) fn extend_key(&self, key: &str) -> String {
        let versions = Pins { inputs: String::new(), ..self.clone() }.to_text();
        compute_key([key.as_bytes(), versions.as_bytes()])
    }

    pub(super) fn has_same_versions(&self, other: &Pins) -> bool {
        (&self.python, &self.conda, &self.pip) == (&other.python, &other.conda, &other.pip)
    }
}

/// Returns the job's pins. If it has none yet, `proposal` becomes them.
pub(super) fn exchange_pins(
    shim_dir: &Path,
    proposal: Option<&Pins>,
) -> Result<PinsReply, PackageFailure> {
    let text = proposal.map(Pins::to_text).unwrap_or_default();
    if text.len() > PACKAGE_PINS_BYTES_MAX {
        return Err(PackageFailure::job_error(format!(
            "the list of the environment's packages exceeds {PACKAGE_PINS_BYTES_MAX} bytes; use \
             an image"
        )));
    }
    let request = AgentRequest::Pin(text);
    let call = || read_message(&mut send(shim_dir, &request)?, 2 * PACKAGE_PINS_BYTES_MAX);
    let mut has_waited = false;
    loop {
        match call() {
            Ok(reply) => return Ok(reply),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                return Err(PackageFailure::node_error(format!("cannot call the agent: {error}")));
            }
            Err(error) if !std::mem::replace(&mut has_waited, true) => {
                println!("waiting for the agent and a coordinator to pin the versions: {error}");
            }
            Err(_) => std::thread::sleep(RETRY_DELAY),
        }
    }
}

/// Fills `entry` from another node's entry with the key or the file `name`. It stays incomplete.
pub(super) fn copy_entry(shim_dir: &Path, name: &str, entry: &LockedEntry) -> io::Result<()> {
    entry.clear()?;
    // The archive has the marker of a complete entry.
    let directory = entry.path().join("copy");
    let mut archive = BufReader::new(send(shim_dir, &AgentRequest::Copy(name.into()))?);
    if archive.fill_buf()?.is_empty() {
        return Err(io::Error::other("no other node has them"));
    }
    let manifest =
        unpack(archive, &directory, EVACUATED_LIST_BYTES_MAX).map_err(io::Error::other)?;
    // Bytecode is valid only for a source of the same age.
    for (index, file) in manifest.entries().iter().enumerate() {
        if let (EntryKind::File { .. }, Some(it)) = (&file.kind, manifest.attributes(index)) {
            let time = UNIX_EPOCH + Duration::from_millis(it.modified_wall_ms);
            File::open(directory.join(OsStr::from_bytes(&file.path)))?.set_modified(time)?;
        }
    }
    fs::remove_file(directory.join(COMPLETE_MARKER))?;
    for child in fs::read_dir(&directory)? {
        child.and_then(|it| fs::rename(it.path(), entry.path().join(it.file_name())))?;
    }
    fs::remove_dir(directory)
}

fn send(shim_dir: &Path, request: &AgentRequest) -> io::Result<UnixStream> {
    let directory = File::options().read(true).custom_flags(O_PATH).open(shim_dir)?;
    let mut stream = UnixStream::connect(short_socket_path(&directory, PACKAGES_SOCKET))?;
    stream.write_all(&encode_frame(request)).map(|()| stream)
}
