//! A job's *pins*: the versions that its first environment has, and that all of its other nodes,
//! tasks and attempts therefore get (docs/adr/software.md). The agent exchanges them with the
//! coordinators.

use super::PackageFailure;
use minicbor::{Decode, Encode};
use nix::libc::O_PATH;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use yard_agent_base::shim_dir::PACKAGE_PINS_SOCKET;
use yard_agent_base::wire::{encode_frame, read_message, short_socket_path};
use yard_core::limits::PACKAGE_PINS_BYTES_MAX;

/// The delay before a request is repeated. The job's `prepare_timeout` ends the wait.
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Pins {
    /// A hash of the job's requirements, which tells a retry whether these pins still apply.
    #[n(0)]
    pub(super) inputs: String,
    /// The minor version of Python; empty for a conda environment.
    #[n(1)]
    pub(super) python: String,
    /// The conda packages, as `name=version=build`.
    #[n(2)]
    pub(super) conda: Vec<String>,
    /// The packages from indexes and git repositories, as `uv pip freeze` lists them.
    #[n(3)]
    pub(super) pip: Vec<String>,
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
        serde_json::json!([self.inputs, self.python, self.conda, self.pip]).to_string()
    }

    pub(super) fn from_text(text: &str) -> Option<Pins> {
        let (inputs, python, conda, pip) = serde_json::from_str(text).ok()?;
        Some(Pins { inputs, python, conda, pip })
    }

    pub(super) fn has_same_versions(&self, other: &Pins) -> bool {
        (&self.python, &self.conda, &self.pip) == (&other.python, &other.conda, &other.pip)
    }
}

/// Returns the job's pins. If it has none yet, `proposal` becomes them.
pub(super) fn exchange(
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
    let call = || -> io::Result<PinsReply> {
        let directory = File::options().read(true).custom_flags(O_PATH).open(shim_dir)?;
        let mut stream = UnixStream::connect(short_socket_path(&directory, PACKAGE_PINS_SOCKET))?;
        stream.write_all(&encode_frame(&text))?;
        read_message(&mut stream, 2 * PACKAGE_PINS_BYTES_MAX)
    };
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
