//! The root file system of an attempt. `yard image-root REQUEST_FILE` builds a mount namespace from
//! the layers, passes it to the shim over the socket on its standard input, and exits. Every rank
//! enters that namespace; the shim never does. The namespace disappears with its last process, and
//! leaves no mount behind.
//!
//! - `namespaces` creates the namespaces, and `tree` the mounts.
//! - `owners` decides which files of the image the job owns.
//! - `host_paths` opens the node's paths that the job sees.
//! - `library_cache` adds the user's cache of models and kernels.
//! - `accounts` writes the files in `/etc`.
//! - `gpus`, `cdi` and `compat` add devices and their drivers.
//! - `nccl` finds the node's NCCL configuration.
//! - `probe` checks whether a node supports all this.
//!
//! `image-root` also uses two mount namespaces that already exist. The *node's* is the one in which
//! it starts. The *job's*, if there is one, has the job's private mounts; the shim has created it,
//! and passes it to `image-root`.
//!
//! **Invariants.** Files of the node (the request, layers, accounts, CDI files and hooks) are
//! opened in the node's mount namespace. Paths that a job names are opened as its user in the job's
//! namespace, and mounted through those descriptors. Paths of the image are resolved by descriptor,
//! with the image as their root. All files in the image are created before any of the node's paths
//! is mounted there, so no symlink of an image can redirect a write outside.

mod accounts;
mod cdi;
mod compat;
mod gpus;
mod host_paths;
mod library_cache;
mod namespaces;
pub mod nccl;
mod owners;
mod probe;
mod tree;

pub use gpus::ContainerGpus;
pub use library_cache::{HUB_CACHE_DIRECTORY, LIBRARY_CACHE_MOUNT_POINT};
pub use probe::probe_image_capabilities;

pub use namespaces::run_user_namespace_child;

use crate::store::{self, LAYER_ROOT_DIRECTORY};
use crate::{Blame, ImageFailure, PulledImage};
use host_paths::HostPaths;
use minicbor::{Decode, Encode};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, geteuid, setgroups};
use owners::ImageUser;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::ExitCode;
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_sys as sys;
use yard_agent_sys::JobMountNamespace;
use yard_common::limits::IMAGE_NOTE_PREFIX;

/// The size limit of the [`RootFsInfo`] message to the shim.
const ROOT_INFO_BYTES_MAX: usize = 128 * 1024;
/// The directories of the image that the job's own temporary directory replaces.
const TMP_DIRECTORIES: [&str; 2] = ["/var/tmp", "/tmp"];
/// How many of the image's files in a replaced temporary directory are named in the note to the
/// user.
const HIDDEN_NAMES_MAX: usize = 4;
/// The exit code of `image-root` if the job's working directory is missing or cannot be entered.
pub const EXIT_NO_WORKDIR: u8 = 66;
/// The exit code of `image-root` for any failure that the job has not caused.
const EXIT_NODE_FAILURE: u8 = 1;

/// An image that has been pulled for an assignment, as the agent passes it to the shim.
#[derive(Clone, Debug, Encode, Decode)]
pub struct StagedImage {
    /// The pulled image.
    #[n(0)]
    pub image: PulledImage,
    /// A note for the user about the pull.
    #[n(1)]
    pub note: Option<String>,
    /// Directories with specs of the Container Device Interface (CDI).
    #[n(2)]
    pub cdi_dirs: Vec<String>,
    /// The node's additional devices that the container gets.
    #[n(3)]
    #[cbor(default)]
    pub devices: Vec<String>,
}

/// The request to `yard image-root`: the root file system to build.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct RootFsRequest {
    /// The directory that contains all layers.
    #[n(0)]
    pub store_directory: String,
    /// The layers' directories, relative to `store_directory`, the lowest first.
    #[n(1)]
    pub layers: Vec<String>,
    /// Whether the image is a squashfs. Its files then belong to the job's user, and its variables
    /// are in `/etc/environment`.
    #[n(2)]
    pub is_squashfs: bool,
    /// The directory to create for the writable layer.
    #[n(3)]
    pub writable_layer_directory: String,
    /// The user that ranks run as.
    #[n(4)]
    pub user: JobAccount,
    /// Whether the user is root in the container.
    #[n(5)]
    pub runs_as_root: bool,
    /// The node's directory that becomes the container's `/tmp`.
    #[n(6)]
    pub tmp_directory: String,
    /// The size of `/dev/shm`. If `None`, the kernel's default applies.
    #[n(7)]
    pub shm_bytes: Option<u64>,
    /// Files and directories of the node to mount at the same paths in the container.
    #[n(8)]
    pub host_paths: Vec<String>,
    /// The working directory that the job sets, or the default if it sets none. The path refers to
    /// the node's directory if the node has one there, and otherwise to the directory in the image.
    #[n(9)]
    pub workdir: String,
    /// `None` if the job sets its own working directory. Otherwise, ranks start in the image's
    /// `WORKDIR`. If the image has no `WORKDIR` either, they start in the default `workdir` if that
    /// is mounted, and in `/` if it is not.
    #[n(10)]
    pub image_workdir_if_job_sets_none: Option<ImageWorkdir>,
    /// The GPUs of the assignment, if it has any.
    #[n(11)]
    pub gpus: Option<ContainerGpus>,
    /// Whether the container gets the InfiniBand devices, and the node's NCCL configuration.
    #[n(12)]
    pub needs_rdma_devices: bool,
    /// Whether the job has a mount namespace, in which `host_paths`, `mapped_paths` and `workdir`
    /// are resolved.
    #[n(13)]
    pub has_job_mounts: bool,
    /// Additional devices of the node, mounted at the same paths in the container.
    #[n(14)]
    #[cbor(default)]
    pub devices: Vec<String>,
    /// The image's `USER`; empty if it is unset.
    #[n(15)]
    pub image_user: String,
    /// Paths of the node to mount at another path in the container, or to mount read-only.
    #[n(16)]
    #[cbor(default)]
    pub mapped_paths: Vec<MappedPath>,
    /// The file to copy to `/etc/hosts`; `None` for the node's.
    #[n(17)]
    pub hosts_file: Option<String>,
    /// The user's entry in the node's cache for libraries, which the job cannot replace.
    #[n(18)]
    pub library_cache: Option<String>,
}

/// A path of the node, and where the container sees it.
#[derive(Clone, Debug, Encode, Decode)]
pub struct MappedPath {
    /// The absolute path on the node.
    #[n(0)]
    pub source: String,
    /// The absolute path in the container.
    #[n(1)]
    pub target: String,
    /// Whether the mount is read-only.
    #[n(2)]
    pub is_read_only: bool,
}

/// The `WORKDIR` of an image. It contains `None` if the image sets none.
#[derive(Clone, Debug, Encode, Decode)]
pub struct ImageWorkdir(#[n(0)] pub Option<String>);

/// The account of the job.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct JobAccount {
    /// The user name.
    #[n(0)]
    pub name: String,
    /// The home directory.
    #[n(1)]
    pub home: String,
    /// The uid and the primary gid.
    #[n(2)]
    pub uid_and_gid: (u32, u32),
    /// The ids of the user's groups.
    #[n(3)]
    pub groups: Vec<u32>,
}

/// The information about a built root file system that the shim needs to start ranks in it.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct RootFsInfo {
    /// The directory in which ranks start.
    #[n(0)]
    pub start_directory: String,
    /// `/bin/bash` if the image has it, otherwise `/bin/sh`.
    #[n(1)]
    pub shell: String,
    /// Variables that override those of the image.
    #[n(2)]
    pub env: Vec<(String, String)>,
    /// A directory to put first in the library search path.
    #[n(3)]
    pub cuda_compat_directory: Option<String>,
    /// Notes for the user.
    #[n(4)]
    pub notes: Vec<String>,
}

/// The root file system of an attempt's container and its namespaces, as descriptors that the shim
/// holds.
#[derive(Debug)]
pub struct ContainerRoot {
    /// The information that `yard image-root` reported.
    pub info: RootFsInfo,
    /// The container's root directory.
    pub directory: OwnedFd,
    /// The mount namespace.
    pub mount_namespace: OwnedFd,
    /// The user namespace; `None` if ranks use the node's.
    pub user_namespace: Option<OwnedFd>,
}

/// Why the root file system could not be built.
#[derive(Debug)]
enum SetupError {
    /// The working directory cannot be used on this node. Other nodes may have it.
    Workdir(String),
    Other(ImageFailure),
}

impl From<ImageFailure> for SetupError {
    fn from(failure: ImageFailure) -> SetupError {
        SetupError::Other(failure)
    }
}

impl RootFsRequest {
    /// A request for an image in the node's store, with defaults for all other fields.
    pub fn for_image(paths: &Paths, image: &PulledImage) -> RootFsRequest {
        RootFsRequest {
            store_directory: store::store_directory(paths).to_string_lossy().into(),
            layers: image
                .keys_to_mount()
                .iter()
                .map(|key| format!("{key}/{LAYER_ROOT_DIRECTORY}"))
                .collect(),
            is_squashfs: image.is_squashfs,
            image_user: image.config.user.clone(),
            ..RootFsRequest::default()
        }
    }
}

impl ContainerRoot {
    /// Receives the namespaces from `yard image-root`, after that process has exited.
    pub fn receive(socket: BorrowedFd<'_>) -> io::Result<ContainerRoot> {
        let mut bytes = vec![0; ROOT_INFO_BYTES_MAX];
        let (len, descriptors) = sys::receive_with_fds(socket, &mut bytes)?;
        let info = minicbor::decode(&bytes[..len]).map_err(io::Error::other)?;
        let mut descriptors = descriptors.into_iter();
        let (directory, mount_namespace) =
            descriptors.next().zip(descriptors.next()).ok_or(io::ErrorKind::InvalidData)?;
        Ok(ContainerRoot { info, directory, mount_namespace, user_namespace: descriptors.next() })
    }

    /// Sends the information and the descriptors to the shim, over the socket on standard input.
    fn send(&self) -> io::Result<()> {
        let bytes = minicbor::to_vec(&self.info).map_err(io::Error::other)?;
        let descriptors =
            [&self.directory, &self.mount_namespace].into_iter().chain(&self.user_namespace);
        let raw_fds: Vec<_> = descriptors.map(AsRawFd::as_raw_fd).collect();
        let payload = [IoSlice::new(&bytes)];
        let control = [ControlMessage::ScmRights(&raw_fds)];
        sendmsg::<()>(io::stdin().as_raw_fd(), &payload, &control, MsgFlags::MSG_DONTWAIT, None)?;
        Ok(())
    }
}

/// Runs `yard image-root`, with the [`RootFsRequest`] in the file at `path`.
#[must_use]
pub fn main(path: &Path) -> ExitCode {
    // The job's own umask applies only to the files that its ranks create.
    umask(Mode::from_bits_truncate(0o022));
    let request =
        std::fs::read(path).and_then(|bytes| minicbor::decode(&bytes).map_err(io::Error::other));
    let build_and_send = || -> Result<(), SetupError> {
        let root =
            build_root(&request.map_err(to_node_error("read the container configuration"))?)?;
        Ok(root.send().map_err(to_node_error("send the container root to the shim"))?)
    };
    let (exit_code, message) = match build_and_send() {
        Ok(()) => return ExitCode::SUCCESS,
        Err(SetupError::Workdir(message)) => (EXIT_NO_WORKDIR, message),
        Err(SetupError::Other(ImageFailure { blame: Blame::Job, message })) => {
            (EXIT_JOB_ERROR, message)
        }
        Err(SetupError::Other(ImageFailure { message, .. })) => (EXIT_NODE_FAILURE, message),
    };
    eprintln!("{IMAGE_NOTE_PREFIX}{message}");
    ExitCode::from(exit_code)
}

/// Returns a function that converts an error into the node's failure to perform `action`.
fn to_node_error<E: Into<io::Error>>(action: &str) -> impl Fn(E) -> ImageFailure {
    move |error| {
        let error: io::Error = error.into();
        ImageFailure::node_error(match error.raw_os_error() {
            // The kernel lacks one of the mount system calls.
            Some(nix::libc::ENOSYS) => "images need Linux 5.12 or later".into(),
            _ => format!("the node cannot {action}: {error}"),
        })
    }
}

/// A note for the user that the job's own temporary directory hides `names`, the image's files in
/// `directory`. Returns `None` if there are no such files.
fn hidden_files_note(directory: &str, mut names: Vec<String>) -> Option<String> {
    names.sort_unstable();
    let listed_names =
        names.iter().take(HIDDEN_NAMES_MAX).map(|name| name.escape_debug().to_string());
    let listed_names = listed_names.reduce(|list, name| format!("{list}, {name}"))?;
    let ellipsis = if names.len() > HIDDEN_NAMES_MAX { ", ..." } else { "" };
    Some(format!(
        "{IMAGE_NOTE_PREFIX}the job has its own empty {directory}, which hides the image's files \
         there ({listed_names}{ellipsis}); if the job needs them, move them to another directory \
         of the image"
    ))
}

fn build_root(request: &RootFsRequest) -> Result<ContainerRoot, SetupError> {
    let is_rootless = !geteuid().is_root();
    if !is_rootless {
        let groups: Vec<Gid> = request.user.groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups).map_err(to_node_error("set the user's supplementary groups"))?;
    }
    let job_mounts = request.has_job_mounts.then(JobMountNamespace::take_inherited).transpose();
    let job_mounts = job_mounts.map_err(to_node_error("open the job's mount namespace"))?;
    let image_user = ImageUser::look_up(request);
    let (mount_namespace, user_namespace) = namespaces::enter_new_namespaces(request)?;
    // Open the host paths before mounting anything, or their recursive binds would include the new
    // mounts.
    let open_host_paths = || HostPaths::open(request);
    let HostPaths { binds: job_binds, workdir } = match job_mounts {
        Some(job_mounts) => job_mounts
            .run_inside(open_host_paths)
            .map_err(to_node_error("enter the job's mount namespace"))??,
        None => open_host_paths()?,
    };
    let mut info = RootFsInfo::default();
    let tree = owners::mount_image(request, image_user.as_ref(), is_rootless, &mut info.notes)?;
    accounts::write_etc_files(&tree, request, &mut info)?;
    // The job's own temporary directories are about to be mounted over those of the image, so list
    // the files that they will hide.
    info.notes.extend(
        TMP_DIRECTORIES
            .iter()
            .filter_map(|path| hidden_files_note(path, tree.list_directory(path))),
    );
    let system_binds = tree.set_up_system_directories(request)?;
    info.start_directory =
        workdir.prepare_start_directory(&tree, request, &job_binds, &mut info.notes)?;
    // Create the home directory only now, because it may be in `/tmp`, which was just mounted.
    // Ignore errors: some accounts have a home directory that cannot be created, such as
    // `/dev/null`.
    let _ = tree.make_home(Path::new(accounts::home_directory(request)));
    // Collect the mounts, variables and hooks that GPUs and additional devices need.
    let device_edits =
        request.gpus.as_ref().map(|gpus| gpus.container_edits(&tree, &mut info)).transpose()?;
    let mut device_edits = device_edits.unwrap_or_default();
    gpus::add_devices(&mut device_edits, &request.devices);
    if request.needs_rdma_devices {
        for path in nccl::node_files() {
            gpus::add_bind_mount(&mut device_edits, &path);
        }
    }
    let device_binds = device_edits.open_binds()?;
    let hooks = device_edits.hooks;
    info.env.extend(device_edits.env);
    let system_binds = tree.create_mount_points(system_binds)?;
    let job_binds = tree.create_mount_points(job_binds)?;
    let cache_binds = library_cache::prepare(&tree, request).unwrap_or_default();
    let device_binds = tree.create_mount_points(device_binds)?;
    let (proc_binds, system_binds) =
        system_binds.into_iter().partition(|(bind, _)| bind.target == Path::new("/proc"));
    tree::attach_binds(system_binds)?;
    tree::attach_binds(device_binds)?;
    if is_rootless && !hooks.is_empty() {
        namespaces::make_capabilities_ambient()
            .map_err(to_node_error("pass capabilities to the CDI hooks"))?;
    }
    // Hooks run as root and follow the image's symlinks. Mount `/proc` only afterwards, since links
    // through it would lead to the node.
    hooks.iter().try_for_each(|hook| {
        hook.run(Path::new(&request.writable_layer_directory), tree.mount_point())
    })?;
    tree::attach_binds(proc_binds)?;
    tree::attach_binds(cache_binds)?;
    tree::attach_binds(job_binds)?;
    Ok(ContainerRoot { info, directory: tree.pivot_into()?, mount_namespace, user_namespace })
}
