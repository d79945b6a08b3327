//! Adapts paths, variables and command lines for processes that run in a container image.

use super::Process;
use super::environment::Variables;
use super::sandbox::Sandbox;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use yard_agent_base::account::Account;
use yard_agent_images::ImageConfig;
use yard_agent_images::root::ContainerRoot;
use yard_core::launch::ImageSpec;

/// The default `PATH` for an image that sets none, as in Docker.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The image of an assignment, once it is mounted.
#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) root: ContainerRoot,
    pub(crate) config: ImageConfig,
}

impl Container {
    /// Translates a symlink-free path in the image to the path by which the shim reaches it. The
    /// shim accesses that path only as the job's user.
    pub(super) fn to_shim_path(&self, path: &Path) -> PathBuf {
        let root = format!("/proc/self/fd/{}/", self.root.directory.as_raw_fd());
        Path::new(&root).join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Whether the job sees a directory at this path.
    pub(crate) fn has_directory(&self, path: &Path) -> bool {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve_flags = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        openat2(&self.root.directory, path, flags, Mode::empty(), resolve_flags).is_ok()
    }

    /// Overrides the account's default variables with the image's, and sets `USER`, `LOGNAME` and
    /// `HOME` for the user that runs in the image.
    pub(super) fn set_variables(
        &self,
        image: &ImageSpec,
        account: &Account,
        variables: &mut Variables,
    ) {
        let Container { root, config } = self;
        let mut set_variable =
            |name: &str, value: &str| drop(variables.insert(name.into(), value.into()));
        let (user_name, user_home) =
            if image.runs_as_root { ("root", "/root") } else { (&*account.name, &*account.home) };
        set_variable("PATH", DEFAULT_PATH);
        set_variable("SHELL", &root.info.shell);
        config.env.iter().chain(&root.info.env).for_each(|(name, value)| set_variable(name, value));
        set_variable("USER", user_name);
        set_variable("LOGNAME", user_name);
        // Override the image's `HOME`: it belongs to the user that the image was built for, and is
        // not writable by other users.
        set_variable("HOME", if image.mounts_home { &account.home } else { user_home });
    }

    /// Adds the image's CUDA forward-compatibility libraries to `LD_LIBRARY_PATH`, if the node's
    /// older GPU driver needs them. They are prepended, or appended if the job has set that
    /// variable itself.
    pub(super) fn add_cuda_compat_library_path(
        &self,
        is_set_by_job: bool,
        variables: &mut Variables,
    ) {
        let Some(compat_directory) = &self.root.info.cuda_compat_directory else { return };
        let existing_path =
            variables.get("LD_LIBRARY_PATH").filter(|existing_path| !existing_path.is_empty());
        let path = match existing_path {
            Some(existing_path) if is_set_by_job => format!("{existing_path}:{compat_directory}"),
            Some(existing_path) => format!("{compat_directory}:{existing_path}"),
            None => compat_directory.clone(),
        };
        variables.insert("LD_LIBRARY_PATH".into(), path);
    }
}

impl Sandbox {
    /// A hint to append to the error message of a process that failed to start.
    pub(crate) fn start_error_hint(&self, process: &Process, errno: i32) -> &'static str {
        let is_bash =
            process.argv.first().is_some_and(|program| program.as_bytes().ends_with(b"bash"));
        if self.container.is_none() || errno != nix::libc::ENOENT {
            ""
        } else if is_bash {
            "; the image has no bash: set shell: [/bin/sh, -c], or write the command as \
             a list"
        } else {
            " in the image"
        }
    }

    /// The command line of a rank with these variables. It includes the image's entrypoint, the
    /// wrappers for MLflow and batch scoring, and the flag for resuming from a checkpoint.
    pub(super) fn rank_command_line(&self, variables: &Variables) -> Vec<String> {
        let uses_entrypoint = self.launch.image.as_ref().is_some_and(|image| image.uses_entrypoint);
        let entrypoint = self
            .container
            .iter()
            .filter(|_| uses_entrypoint)
            .flat_map(|container| &container.config.entrypoint);
        entrypoint
            .cloned()
            .chain(self.tracker_wrapper())
            .chain(self.worker_wrapper_arguments())
            .chain(self.program_arguments(self.rank_program(), variables))
            .chain(self.resume_arguments().into_iter().flatten())
            .collect()
    }
}
