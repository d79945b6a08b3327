//! Mounts the job's image. The *mount helper* builds a mount namespace from the layers. The
//! directories that earlier prepare steps created are bind-mounted into it, at the same paths as on
//! the node. From then on, the job's own programs start in that namespace.

use super::{Step, StepProgram, namespaces, scratch, scripts};
use crate::launch::{Container, Sandbox, c_string, image_spec};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use yard_agent_base::helper::STANDALONE_HELPER_EXECUTABLE;
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::python_package;
use yard_agent_base::secret_files::SecretDirectory;
use yard_agent_base::shim_dir::{CODE_MOUNT_POINT, STAGED_IMAGE_FILE, WRITABLE_LAYER_DIR};
use yard_agent_base::subprogram::Subprogram;
use yard_agent_images::root::{
    ContainerGpus, ContainerRoot, ImageWorkdir, JobAccount, MappedPath, RootFsRequest, StagedImage,
};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_common::limits::IMAGE_NOTE_PREFIX;
use yard_common::node_event::EventKind;
use yard_core::launch::{ImageSpec, SHARED_TEMP_VARIABLE};
use yard_steps::protocol;

/// The timeout of the mount helper. It is long, since a bind-mounted path may be on a slow network
/// file system, and GPU hooks take time.
const MOUNT_TIMEOUT_MS: u64 = 120_000;
/// The file in the shim's directory that contains the mount helper's input, a `RootFsRequest`. In
/// the file's name, "order" means a request.
const ROOT_FS_REQUEST_FILE: &str = "image-order";
/// The prefixes of the variables that hold the paths of the job's inputs and outputs.
const PATH_VARIABLE_PREFIXES: [&str; 2] = ["YARD_INPUT_", "YARD_OUTPUT_"];

/// Runs the mount helper, which creates the namespace.
pub(super) struct MountImage;

impl Step for MountImage {
    fn name(&self) -> &'static str {
        "image"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let Some(image) = sandbox.launch.image.clone() else { return Ok(()) };
        install_standalone_helper(sandbox, sandbox.yard_program_directory())?;
        let request = build_root_fs_request(sandbox, &image, read_staged_image(sandbox)?)?;
        let bytes = minicbor::to_vec(request).expect("writing to memory does not fail");
        let path = sandbox.shim_dir.join(ROOT_FS_REQUEST_FILE);
        fs::write(&path, bytes).map_err(|source| PrepareError::FileAccess { path, source })?;
        let (shim_socket, helper_socket) =
            UnixDatagram::pair().map_err(PrepareError::ImageNotReady)?;
        shim_socket.set_nonblocking(true).map_err(PrepareError::ImageNotReady)?;
        sandbox.image_handover_sockets = Some([shim_socket, helper_socket].map(OwnedFd::from));
        Ok(())
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let Some([_, helper_socket]) = &sandbox.image_handover_sockets else { return Ok(None) };
        let helper_stdin =
            File::from(helper_socket.try_clone().map_err(PrepareError::ImageNotReady)?);
        let request =
            Subprogram::ImageRoot { request_file: sandbox.shim_dir.join(ROOT_FS_REQUEST_FILE) };
        let process = sandbox.root_helper_process(&request, helper_stdin)?;
        Ok(Some(StepProgram {
            process,
            name: "container setup",
            timeout_ms: MOUNT_TIMEOUT_MS,
            timeout_message: format!(
                "{IMAGE_NOTE_PREFIX}mounting the image timed out after {}",
                format_duration(MOUNT_TIMEOUT_MS)
            ),
            failure_kind: PrepareStep::Image,
            prints_own_error: true,
        }))
    }
}

/// Receives the namespace from the mount helper.
pub(super) struct ReceiveImageNamespace;

impl Step for ReceiveImageNamespace {
    fn name(&self) -> &'static str {
        "image"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let Some([shim_socket, _]) = sandbox.image_handover_sockets.take() else { return Ok(()) };
        let root =
            ContainerRoot::receive(shim_socket.as_fd()).map_err(PrepareError::ImageNotReady)?;
        let StagedImage { image, note, .. } = read_staged_image(sandbox)?;
        sandbox.workdir = c_string(&root.info.start_directory)?;
        sandbox.set_variable("YARD_IMAGE_DIGEST", image.digest);
        let note = note.map(|note| format!("{IMAGE_NOTE_PREFIX}{note}"));
        for note in note.iter().chain(&root.info.notes) {
            sandbox.notes.push(note.clone());
            sandbox.events.push(EventKind::Image.note(note));
        }
        let locality_key = sandbox.launch.locality.as_ref().and_then(|keys| keys.image);
        let store_directory = RootFsRequest::for_image(
            &Paths::new(&sandbox.shim_input.settings.data_directory),
            &image,
        )
        .store_directory;
        // The largest layer represents the whole image in the node's cache.
        let largest_layer = Path::new(&store_directory).join(&image.largest_layer_key);
        super::record_cache_locality(sandbox, locality_key, &largest_layer);
        sandbox.container = Some(Container { root, config: image.config });
        sandbox.use_private_tmp();
        Ok(())
    }
}

/// Installs the *standalone helper*, a small program that substitutes for `yard` inside an image,
/// and the Python package.
fn install_standalone_helper(sandbox: &Sandbox, directory: PathBuf) -> Result<(), PrepareError> {
    let program = directory.join("yard");
    scripts::write_executable(&program, STANDALONE_HELPER_EXECUTABLE, 0o500, &sandbox.account)?;
    python_package::install(&directory)
        .map_err(|source| PrepareError::FileAccess { path: directory, source })
}

/// Builds the mount helper's input for the image of a job step. `writable_layer_name` names the
/// subdirectory for the step's writable layer, and must be unique in the assignment.
pub(crate) fn build_job_step_root_fs_request(
    sandbox: &Sandbox,
    (image, staged_image): (&protocol::Image, StagedImage),
    workdir: &str,
    writable_layer_name: &str,
) -> Result<RootFsRequest, PrepareError> {
    let helper_directory = sandbox.job_step_helper_directory();
    if !helper_directory.exists() {
        install_standalone_helper(sandbox, helper_directory)?;
    }
    let to_mapped_path = |mount: &protocol::ImageMount| MappedPath {
        source: mount.source.clone(),
        target: mount.target.clone(),
        is_read_only: mount.is_read_only,
    };
    let request = build_root_fs_request(sandbox, &image_spec(image), staged_image)?;
    let hosts_file = Some(namespaces::hosts_file(sandbox)).filter(|path| path.exists());
    Ok(RootFsRequest {
        writable_layer_directory: format!(
            "{}/{writable_layer_name}",
            request.writable_layer_directory
        ),
        workdir: workdir.into(),
        mapped_paths: image.mounts.iter().map(to_mapped_path).collect(),
        hosts_file: hosts_file.map(|path| path.to_string_lossy().into()),
        ..request
    })
}

pub(super) fn read_staged_image(sandbox: &Sandbox) -> Result<StagedImage, PrepareError> {
    let bytes =
        fs::read(sandbox.shim_dir.join(STAGED_IMAGE_FILE)).map_err(PrepareError::ImageNotReady)?;
    minicbor::decode(&bytes).map_err(|error| PrepareError::ImageNotReady(io::Error::other(error)))
}

/// Builds the mount helper's input.
fn build_root_fs_request(
    sandbox: &Sandbox,
    image: &ImageSpec,
    staged_image: StagedImage,
) -> Result<RootFsRequest, PrepareError> {
    let account = &sandbox.account;
    let assignment = &sandbox.shim_input.assignment;
    let settings = &sandbox.shim_input.settings;
    let path_to_string = |path: &Path| path.to_string_lossy().into();
    let groups =
        account.identity.as_ref().map_or(vec![account.gid], |identity| identity.groups.clone());
    let name = account.name.clone();
    let home = account.home.clone();
    let gpu_uuids: Vec<String> = assignment.gpus.iter().map(|gpu| gpu.uuid.clone()).collect();
    let gpu_device_files = settings.gpu_device_files.clone();
    let cdi_dirs = staged_image.cdi_dirs;
    let memory_bytes = Some(assignment.amounts.memory_bytes).filter(|bytes| *bytes > 0);
    Ok(RootFsRequest {
        writable_layer_directory: path_to_string(&sandbox.shim_dir.join(WRITABLE_LAYER_DIR)),
        user: JobAccount { name, home, uid_and_gid: sandbox.owner_ids(), groups },
        runs_as_root: image.runs_as_root,
        tmp_directory: path_to_string(&scratch::tmp_directory(&sandbox.scratch_dir)),
        shm_bytes: image.shm_bytes.or(memory_bytes),
        host_paths: paths_to_bind_mount(sandbox, image)?
            .iter()
            .map(|path| path_to_string(path))
            .collect(),
        has_job_mounts: sandbox.mount_namespace.is_some(),
        workdir: sandbox.workdir.to_string_lossy().into(),
        image_workdir_if_job_sets_none: image
            .uses_image_workdir
            .then(|| ImageWorkdir(staged_image.image.config.workdir.clone())),
        devices: staged_image.devices,
        library_cache: sandbox.library_cache.as_ref().map(|cache| path_to_string(&cache.entry)),
        needs_rdma_devices: !gpu_uuids.is_empty() || assignment.nodes.len() > 1,
        gpus: (!gpu_uuids.is_empty()).then_some(ContainerGpus {
            uuids: gpu_uuids,
            device_files: gpu_device_files,
            cdi_dirs,
        }),
        ..RootFsRequest::for_image(&Paths::new(&settings.data_directory), &staged_image.image)
    })
}

/// The paths on the node that the job's settings or variables refer to, and that must therefore be
/// visible in the image.
fn paths_to_bind_mount(sandbox: &Sandbox, image: &ImageSpec) -> Result<Vec<PathBuf>, PrepareError> {
    let launch_spec = &sandbox.launch;
    let shim_input = &sandbox.shim_input;
    let mut paths = vec![
        sandbox.scratch_dir.clone(),
        sandbox.shim_dir.clone(),
        // Tasks with an image are never chained, so the first task is the only one.
        sandbox.ensure_first_log_directory()?,
    ];
    // Relative mount targets are dropped at the end of this function. They are in the scratch
    // directory, which is already in the list.
    paths.extend(launch_spec.mounts.iter().map(|mount| PathBuf::from(&*mount.target)));
    let is_path_variable =
        |name: &str| PATH_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let path_variables =
        sandbox.prepare_step_variables.iter().filter(|(name, _)| is_path_variable(name));
    paths.extend(path_variables.map(|(_, path)| path.into()));
    let shared_temp_variables = launch_spec
        .launcher_variables
        .iter()
        .filter(|variable| *variable.name == *SHARED_TEMP_VARIABLE);
    paths.extend(shared_temp_variables.map(|variable| PathBuf::from(&*variable.value)));
    let checkpoint =
        launch_spec.checkpoint.as_ref().filter(|settings| settings.snapshots.is_none());
    paths.extend(checkpoint.map(|checkpoint| PathBuf::from(&*checkpoint.dir)));
    paths.extend(sandbox.has_code_mount.then(|| CODE_MOUNT_POINT.into()));
    paths.extend(
        launch_spec.worker.as_ref().and_then(|worker| worker.shared_dir()).map(PathBuf::from),
    );
    if launch_spec.secrets.iter().any(|secret| !secret.is_value_in_variable) {
        paths.extend(
            SecretDirectory::for_assignment(
                Path::new(&shim_input.settings.data_directory),
                shim_input.id,
            )
            .map(|secret_directory| secret_directory.files_dir()),
        );
    }
    paths.extend(image.mounts_home.then(|| PathBuf::from(&sandbox.account.home)));
    paths.retain(|path| path.is_absolute());
    Ok(paths)
}
