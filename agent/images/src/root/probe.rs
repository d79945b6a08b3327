//! Probes whether this node can run ranks in images, by building the root file system of an empty
//! image.

use super::{JobAccount, RootFsRequest};
use crate::reader::find_unsquashfs;
use nix::unistd::{getegid, geteuid};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use yard_agent_base::helper::STANDALONE_HELPER_EXECUTABLE;
use yard_agent_base::paths::Paths;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::tree::remove;
use yard_common::limits::{IMAGE_NOTE_PREFIX, LABEL_BYTES_MAX};
use yard_core::command::{Capability, capability};

/// How long a failed probe is cached. Its cause, such as a full disk, may be temporary.
const FAILED_PROBE_TTL: Duration = Duration::from_secs(60);
/// The user and group that the probe uses if the agent is root.
const NOBODY_IDS: (u32, u32) = (65_534, 65_534);
/// Why images are unavailable if this binary does not embed the standalone helper, the static
/// program that replaces `yard` inside containers.
const NO_HELPER_REASON: &str =
    "this yard binary was built without a static C library; install one and rebuild";

/// The outcome of probing a node.
#[derive(Clone)]
struct ProbeResult {
    probed_at: Instant,
    /// Why the node cannot run images; `None` if it can.
    image_error: Option<String>,
    /// Why ranks cannot be root in an image; `None` if they can.
    as_root_error: Option<String>,
}

impl ProbeResult {
    /// Whether the result can be reused. A success never expires.
    fn is_fresh(&self) -> bool {
        let has_succeeded = self.image_error.is_none() && self.as_root_error.is_none();
        has_succeeded || self.probed_at.elapsed() < FAILED_PROBE_TTL
    }
}

/// The latest probe result for each agent data directory.
static PROBE_RESULTS: Mutex<BTreeMap<PathBuf, ProbeResult>> = Mutex::new(BTreeMap::new());

/// The image capabilities of the node whose agent has this data directory and executable. Probes
/// the node, unless a fresh result is cached.
pub fn probe_image_capabilities(data_directory: &Path, agent_executable: &Path) -> [Capability; 3] {
    let cached_result = PROBE_RESULTS.lock().get(data_directory).cloned();
    let result = cached_result.filter(ProbeResult::is_fresh).unwrap_or_else(|| {
        let result = probe_node(data_directory, agent_executable);
        PROBE_RESULTS.lock().insert(data_directory.into(), result.clone());
        result
    });
    let new_capability = |name: &str, details: Option<String>, error: Option<String>| Capability {
        name: name.into(),
        details: details.unwrap_or_default().into(),
        unavailable_reason: error
            .map(|error| error[..error.floor_char_boundary(LABEL_BYTES_MAX)].into()),
    };
    let unsquashfs_path = find_unsquashfs();
    let squashfs_error =
        unsquashfs_path.is_none().then(|| "unsquashfs not found: install squashfs-tools".into());
    [
        new_capability(capability::IMAGE, None, result.image_error),
        new_capability(capability::IMAGE_ROOT, None, result.as_root_error),
        new_capability(capability::IMAGE_SQUASHFS, unsquashfs_path, squashfs_error),
    ]
}

fn probe_node(data_directory: &Path, agent_executable: &Path) -> ProbeResult {
    if STANDALONE_HELPER_EXECUTABLE.is_empty() {
        let error = Some(NO_HELPER_REASON.to_string());
        return ProbeResult {
            probed_at: Instant::now(),
            image_error: error.clone(),
            as_root_error: error,
        };
    }
    let run_and_get_error = |as_root: bool| {
        run_probe(data_directory, agent_executable, as_root)
            .unwrap_or_else(|error| Some(error.to_string()))
    };
    // Running ranks as root requires everything that running them as the user does. So if the probe
    // as root succeeds, the other probe is unnecessary.
    let as_root_error = run_and_get_error(/* as_root */ true);
    let image_error = if as_root_error.is_some() {
        run_and_get_error(/* as_root */ false)
    } else {
        None
    };
    ProbeResult { probed_at: Instant::now(), image_error, as_root_error }
}

/// Builds the root file system of an empty image. Returns `Ok(None)` on success, and
/// `Ok(Some(reason))` if `yard image-root` fails.
fn run_probe(
    data_directory: &Path,
    agent_executable: &Path,
    as_root: bool,
) -> io::Result<Option<String>> {
    let directory = Paths::new(data_directory).images().join(".yard-probe");
    let mut should_continue = || true;
    let _ = remove(&directory, &mut should_continue);
    DirBuilder::new().recursive(true).mode(0o700).create(directory.join("store/layer"))?;
    let path_of = |name: &str| directory.join(name).to_string_lossy().into_owned();
    fs::create_dir(path_of("tmp"))?;
    let ids =
        if geteuid().is_root() { NOBODY_IDS } else { (geteuid().as_raw(), getegid().as_raw()) };
    let request = RootFsRequest {
        store_directory: path_of("store"),
        layers: vec!["layer".into()],
        writable_layer_directory: path_of("top"),
        tmp_directory: path_of("tmp"),
        user: JobAccount {
            name: "nobody".into(),
            home: "/".into(),
            uid_and_gid: ids,
            groups: Vec::new(),
        },
        workdir: "/".into(),
        runs_as_root: as_root,
        ..RootFsRequest::default()
    };
    // In this file name, "order" means a request.
    let request_file_name = "order";
    let request_path = path_of(request_file_name);
    fs::write(&request_path, minicbor::to_vec(request).map_err(io::Error::other)?)?;
    let (receiving_socket, child_socket) = UnixDatagram::pair()?;
    let mut command =
        Subprogram::ImageRoot { request_file: request_path.into() }.command(agent_executable);
    let output = command.stdin(OwnedFd::from(child_socket)).output()?;
    // The child has sent the descriptor of the root's mount namespace over the socket. Closing both
    // sockets destroys that namespace; `command` still owns `child_socket`.
    drop((receiving_socket, command));
    let _ = remove(&directory, &mut should_continue);
    let stderr = String::from_utf8_lossy(&output.stderr);
    let reason = stderr.trim().trim_start_matches(IMAGE_NOTE_PREFIX);
    Ok((!output.status.success()).then(|| match reason {
        "" => format!("the container setup check failed ({})", output.status),
        reason => reason.to_string(),
    }))
}
