//! Whether this machine can start ranks in images: found out by making a root of an empty one.

use super::{Order, User};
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

/// After how long it is tried again where it has failed: the disk may have been full.
const AGAIN: Duration = Duration::from_secs(60);
/// Who it is tried for where the agent is root.
const NOBODY: (u32, u32) = (65_534, 65_534);
const NO_HELPER: &str =
    "this yard binary was built without a static C library; install one and rebuild";

/// What a machine lacks for images, and for being root in one.
type Lacks = [Option<String>; 2];

/// What was found for the directory of each agent, and when.
static FOUND: Mutex<BTreeMap<PathBuf, (Instant, Lacks)>> = Mutex::new(BTreeMap::new());

/// What the machine of an agent with this directory and program can do with images.
pub fn capabilities(root: &Path, program: &Path) -> [Capability; 3] {
    let known = lock(&FOUND).get(root).cloned();
    let holds = |(at, lacks): &(Instant, Lacks)| *lacks == [None, None] || at.elapsed() < AGAIN;
    let [image, as_root] = known.filter(holds).map(|(_, lacks)| lacks).unwrap_or_else(|| {
        let lack = |as_root| try_it(root, program, as_root).unwrap_or_else(|e| Some(e.to_string()));
        // The second takes all that the first does.
        let as_root = if PROGRAM.is_empty() { Some(NO_HELPER.into()) } else { lack(true) };
        let image = as_root
            .clone()
            .and_then(|why| if PROGRAM.is_empty() { Some(why) } else { lack(false) });
        lock(&FOUND).insert(root.into(), (Instant::now(), [image.clone(), as_root.clone()]));
        [image, as_root]
    });
    let one = |name: &str, found: Option<String>, lacks: Option<String>| Capability {
        name: name.into(),
        found: found.unwrap_or_default().into(),
        lacks: lacks.map(|why| why[..why.floor_char_boundary(LABEL_BYTES_MAX)].into()),
    };
    let program = unsquashfs();
    let lacks = program.is_none().then(|| "unsquashfs not found: install squashfs-tools".into());
    [
        one(capability::IMAGE, None, image),
        one(capability::IMAGE_ROOT, None, as_root),
        one(capability::IMAGE_SQUASHFS, program, lacks),
    ]
}

/// What the machine lacks; none: nothing.
fn try_it(root: &Path, program: &Path, as_root: bool) -> io::Result<Option<String>> {
    let at = Paths::new(root).images().join("probe");
    let _ = remove(&at, &mut || true);
    DirBuilder::new().recursive(true).mode(0o700).create(at.join("store/layer"))?;
    let path = |name: &str| at.join(name).to_string_lossy().into_owned();
    fs::create_dir(path("tmp"))?;
    let ids = if geteuid().is_root() { NOBODY } else { (geteuid().as_raw(), getegid().as_raw()) };
    let order = Order {
        store: path("store"),
        layers: vec!["layer".into()],
        top: path("top"),
        tmp: path("tmp"),
        user: User { name: "nobody".into(), home: "/".into(), ids, groups: Vec::new() },
        workdir: "/".into(),
        as_root,
        ..Order::default()
    };
    fs::write(path("order"), minicbor::to_vec(order).map_err(io::Error::other)?)?;
    let (ours, theirs) = UnixDatagram::pair()?;
    let mut command = Command::new(program);
    let ran = command.args(["image-root", &path("order")]).stdin(OwnedFd::from(theirs)).output()?;
    // The namespace goes with it.
    drop((ours, command));
    let _ = remove(&at, &mut || true);
    let said = String::from_utf8_lossy(&ran.stderr);
    let why = said.trim().trim_start_matches("image: ");
    Ok((!ran.status.success()).then(|| match why {
        _ if why.contains("os error 38") => "images need Linux 5.12 or later".into(),
        "" => format!("the container setup check failed ({})", ran.status),
        why => why.to_string(),
    }))
}
