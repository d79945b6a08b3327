//! The image of the job: a program makes a mount namespace of its layers, with all that the steps
//! before have made at the same paths. From then on the job's own programs start there.

use super::{Step, StepProgram, scratch, scripts};
use crate::launch::{Container, Sandbox, text};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use yard_agent_base::helper::PROGRAM;
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::python_package;
use yard_agent_base::secret_files::Place;
use yard_agent_base::shim_dir::{STAGED_IMAGE, TOP};
use yard_agent_images::root::{Gpus, Order, Root, StagedImage, Unnamed, User};
use yard_common::cause::PrepareStep;
use yard_core::launch::{ImageSpec, SHARED_TEMP};

/// What it shows may lie on a share that does not answer, and hooks of GPUs take their time.
const TIMEOUT_MS: u64 = 120_000;
/// What the program is told, in the directory of the shim.
const ORDER: &str = "image-order";
/// How the variables begin that name what the job reads and leaves.
const NAMED: [&str; 2] = ["YARD_INPUT_", "YARD_OUTPUT_"];

/// Has the namespace made.
pub(super) struct Mount;

impl Step for Mount {
    fn name(&self) -> &'static str {
        "image"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let Some(image) = sandbox.launch.image.clone() else { return Ok(()) };
        scripts::write(&sandbox.own_program(), PROGRAM, 0o500, &sandbox.account)?;
        let path = sandbox.programs();
        python_package::install(&path).map_err(|source| PrepareError::Scratch { path, source })?;
        let order = order(sandbox, &image, brought(sandbox)?)?;
        let bytes = minicbor::to_vec(order).expect("writing to memory does not fail");
        let path = sandbox.home.join(ORDER);
        fs::write(&path, bytes).map_err(|source| PrepareError::Scratch { path, source })?;
        let (ours, theirs) = UnixDatagram::pair().map_err(PrepareError::Image)?;
        ours.set_nonblocking(true).map_err(PrepareError::Image)?;
        sandbox.handover = Some([ours, theirs].map(OwnedFd::from));
        Ok(())
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let Some([_, theirs]) = &sandbox.handover else { return Ok(None) };
        let input = File::from(theirs.try_clone().map_err(PrepareError::Image)?);
        let mut process = sandbox.tool_of_root("image-root", input)?;
        process.words.push(text(&sandbox.home.join(ORDER).to_string_lossy())?);
        Ok(Some(StepProgram {
            process,
            name: "container setup",
            timeout_ms: TIMEOUT_MS,
            late: format!("image: mounting the image timed out after {} s", TIMEOUT_MS / 1_000),
            step: PrepareStep::Image,
            explains: true,
        }))
    }
}

/// Takes the namespace over.
pub(super) struct Mounted;

impl Step for Mounted {
    fn name(&self) -> &'static str {
        "image"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let Some([ours, _]) = sandbox.handover.take() else { return Ok(()) };
        let root = Root::receive(ours.as_fd()).map_err(PrepareError::Image)?;
        let StagedImage { image, note, .. } = brought(sandbox)?;
        sandbox.directory = text(&root.made.directory)?;
        sandbox.set("TMPDIR", "/tmp");
        sandbox.set("YARD_IMAGE_DIGEST", image.digest);
        sandbox.notes.extend(note.map(|note| format!("image: {note}")));
        sandbox.notes.extend(root.made.notes.clone());
        let key = sandbox.launch.locality.as_ref().and_then(|keys| keys.image);
        let store = Order::of(&Paths::new(&sandbox.orders.settings.root), &image).store;
        super::note_kept(sandbox, key, &Path::new(&store).join(&image.largest));
        sandbox.container = Some(Container { root, config: image.config });
        Ok(())
    }
}

fn brought(sandbox: &Sandbox) -> Result<StagedImage, PrepareError> {
    let bytes = fs::read(sandbox.home.join(STAGED_IMAGE)).map_err(PrepareError::Image)?;
    minicbor::decode(&bytes).map_err(|error| PrepareError::Image(io::Error::other(error)))
}

fn order(
    sandbox: &Sandbox,
    image: &ImageSpec,
    brought: StagedImage,
) -> Result<Order, PrepareError> {
    let (account, assignment) = (&sandbox.account, &sandbox.orders.assignment);
    let (settings, text) = (&sandbox.orders.settings, |path: &Path| path.to_string_lossy().into());
    let groups = account.identity.as_ref().map_or(vec![account.gid], |it| it.groups.clone());
    let (name, home) = (account.name.clone(), account.home.clone());
    let uuids: Vec<String> = assignment.gpus.iter().map(|gpu| gpu.uuid.clone()).collect();
    let (nodes, cdi_dirs) = (settings.gpu_nodes.clone(), brought.cdi_dirs);
    let memory = Some(assignment.amounts.memory_bytes).filter(|bytes| *bytes > 0);
    Ok(Order {
        top: text(&sandbox.home.join(TOP)),
        user: User { name, home, ids: sandbox.owner(), groups },
        as_root: image.root,
        tmp: text(&scratch::tmp(&sandbox.scratch)),
        shm_bytes: image.shm_bytes.or(memory),
        shown: shown(sandbox, image)?.iter().map(|path| text(path)).collect(),
        has_job_mounts: sandbox.mounts.is_some(),
        workdir: sandbox.directory.to_string_lossy().into(),
        unnamed: image.use_workdir.then(|| Unnamed(brought.image.config.workdir.clone())),
        devices: brought.devices,
        rdma: !uuids.is_empty() || assignment.nodes.len() > 1,
        gpus: (!uuids.is_empty()).then_some(Gpus { uuids, nodes, cdi_dirs }),
        ..Order::of(&Paths::new(&settings.root), &brought.image)
    })
}

/// All of the node that the job is told of.
fn shown(sandbox: &Sandbox, image: &ImageSpec) -> Result<Vec<PathBuf>, PrepareError> {
    let (launch, orders) = (&sandbox.launch, &sandbox.orders);
    let mut paths = vec![sandbox.scratch.clone(), sandbox.home.clone(), sandbox.first_logs()?];
    // Those that are relative lie in the scratch directory.
    paths.extend(launch.mounts.iter().map(|mount| PathBuf::from(&*mount.target)));
    let named = sandbox.variables.iter();
    let named = named.filter(|(name, _)| NAMED.iter().any(|start| name.starts_with(start)));
    paths.extend(named.map(|(_, path)| path.into()));
    let shared = launch.variables.iter().filter(|one| *one.name == *SHARED_TEMP);
    paths.extend(shared.map(|one| PathBuf::from(&*one.value)));
    paths.extend(launch.checkpoint.as_ref().map(|checkpoint| PathBuf::from(&*checkpoint.dir)));
    paths.extend(launch.worker.as_ref().map(|worker| PathBuf::from(&worker.output)));
    if launch.secrets.iter().any(|secret| !secret.as_value) {
        paths.extend(Place::of(Path::new(&orders.settings.root), orders.id).map(|at| at.files()));
    }
    paths.extend(image.home.then(|| PathBuf::from(&sandbox.account.home)));
    paths.retain(|path| path.is_absolute());
    Ok(paths)
}
