//! Probes whether this node can run ranks in images, by building the root of an empty image.

use super::{RootRequest, User};
use crate::lock;
use crate::reader::unsquashfs;
use nix::unistd::{getegid, geteuid};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use yard_agent_base::helper::PROGRAM;
use yard_agent_base::paths::Paths;
use yard_agent_base::tree::remove;
use yard_common::limits::LABEL_BYTES_MAX;
use yard_core::command::{Capability, capability};

/// How long a failed probe is cached. Its cause, such as a full disk, may be temporary.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The user and group that the probe uses if the agent is root.
const NOBODY: (u32, u32) = (65_534, 65_534);
const NO_HELPER: &str =
    "this yard binary was built without a static C library; install one and rebuild";

/// Why the node cannot run images, and why it cannot run them as root; `None` if it can.
type ProbeResult = [Option<String>; 2];

/// The latest probe result and its time, for each agent data directory.
static PROBE_RESULTS: Mutex<BTreeMap<PathBuf, (Instant, ProbeResult)>> =
    Mutex::new(BTreeMap::new());

/// The image capabilities of the node whose agent has this data directory and executable.
pub fn capabilities(root: &Path, program: &Path) -> [Capability; 3] {
    let cached = lock(&PROBE_RESULTS).get(root).cloned();
    let is_fresh = |(probed_at, lacks): &(Instant, ProbeResult)| {
        *lacks == [None, None] || probed_at.elapsed() < RETRY_INTERVAL
    };
    let [image, as_root] = cached.filter(is_fresh).map(|(_, lacks)| lacks).unwrap_or_else(|| {
        let probe = |as_root| {
            run_probe(root, program, as_root).unwrap_or_else(|error| Some(error.to_string()))
        };
        // Running as root requires everything that a plain image does, so probe that first.
        let as_root = if PROGRAM.is_empty() { Some(NO_HELPER.into()) } else { probe(true) };
        let image = as_root
            .clone()
            .and_then(|why| if PROGRAM.is_empty() { Some(why) } else { probe(false) });
        lock(&PROBE_RESULTS)
            .insert(root.into(), (Instant::now(), [image.clone(), as_root.clone()]));
        [image, as_root]
    });
    let new_capability = |name: &str, found: Option<String>, lacks: Option<String>| Capability {
        name: name.into(),
        found: found.unwrap_or_default().into(),
        lacks: lacks.map(|why| why[..why.floor_char_boundary(LABEL_BYTES_MAX)].into()),
    };
    let program = unsquashfs();
    let lacks = program.is_none().then(|| "unsquashfs not found: install squashfs-tools".into());
    [
        new_capability(capability::IMAGE, None, image),
        new_capability(capability::IMAGE_ROOT, None, as_root),
        new_capability(capability::IMAGE_SQUASHFS, program, lacks),
    ]
}

/// Builds the root of an empty image. Returns the reason if that fails.
fn run_probe(root: &Path, program: &Path, as_root: bool) -> io::Result<Option<String>> {
    let directory = Paths::new(root).images().join("probe");
    let _ = remove(&directory, &mut || true);
    DirBuilder::new().recursive(true).mode(0o700).create(directory.join("store/layer"))?;
    let path = |name: &str| directory.join(name).to_string_lossy().into_owned();
    fs::create_dir(path("tmp"))?;
    let ids = if geteuid().is_root() { NOBODY } else { (geteuid().as_raw(), getegid().as_raw()) };
    let order = RootRequest {
        store: path("store"),
        layers: vec!["layer".into()],
        writable_layer: path("top"),
        tmp: path("tmp"),
        user: User { name: "nobody".into(), home: "/".into(), ids, groups: Vec::new() },
        workdir: "/".into(),
        as_root,
        ..RootRequest::default()
    };
    fs::write(path("order"), minicbor::to_vec(order).map_err(io::Error::other)?)?;
    let (ours, theirs) = UnixDatagram::pair()?;
    let mut command = Command::new(program);
    let output =
        command.args(["image-root", &path("order")]).stdin(OwnedFd::from(theirs)).output()?;
    // Closing the sockets destroys the namespace.
    drop((ours, command));
    let _ = remove(&directory, &mut || true);
    let stderr = String::from_utf8_lossy(&output.stderr);
    let why = stderr.trim().trim_start_matches("image: ");
    Ok((!output.status.success()).then(|| match why {
        _ if why.contains("os error 38") => "images need Linux 5.12 or later".into(),
        "" => format!("the container setup check failed ({})", output.status),
        why => why.to_string(),
    }))
}
