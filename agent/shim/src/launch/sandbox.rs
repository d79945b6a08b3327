//! The sandbox of an assignment. The prepare steps ([`crate::prepare`]) build it before the first
//! task, and all of the assignment's processes run in it.

use super::GangOffer;
use super::checkpoint::CheckpointRequester;
use super::container::Container;
use super::environment::Variables;
use super::library_cache::LibraryCache;
use super::mpi::PmixSetup;
use super::open_mpi::PmixCompatibleOpenMpi;
use super::port::ReservedPort;
use super::shim_input::ShimInput;
use crate::checkpoints::discovery::Storage;
use std::ffi::{CString, OsString};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_agent_base::account::Account;
use yard_agent_base::cgroup::Cgroup;
use yard_agent_base::paths::{Paths, assignment_tag, spare_tag};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::{CODE_MOUNT_POINT, CODE_TOP_DIR, SPARE_SCRATCH_DIR};
use yard_agent_sys as sys;
use yard_agent_sys::{CgroupHandle, ProcessLimit};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, TaskIndex};
use yard_common::node_event::NodeEvent;
use yard_core::launch::{InterpreterKind, LaunchSpec, Program, Script, StartMode};
use yard_runtime::mask::Masker;

/// The `TMPDIR` of a job with a private `/tmp`. Its files are discarded, whereas those that a job
/// saves by name in `/tmp` are kept. The path is short, for the sake of socket addresses, and
/// hidden from `rm -r /tmp/*`.
pub(crate) const PRIVATE_TMPDIR: &str = "/tmp/.tmp";
/// The subdirectory of the shim's directory for the job's scripts.
const SCRIPTS_DIRECTORY: &str = "scripts";
/// The subdirectory for wrapper programs, which come first on the job's `PATH`.
const WRAPPERS_DIRECTORY: &str = "bin";
/// The maximum number of symlinks that are followed in one path, as in the kernel.
const SYMLINKS_MAX: usize = 40;
/// The name of the `prepare` script. It cannot collide with a job name, which begins with a letter
/// or a digit.
const PREPARE_SCRIPT_NAME: &str = "_prepare";

/// A program of the job, and the name from which its script's file name is built.
#[derive(Clone, Copy, Debug)]
pub(super) struct NamedProgram<'a> {
    pub(super) program: &'a Program,
    name: &'a str,
}

/// The state that the prepare steps build for an assignment. A program can run in the sandbox at
/// any point, even before all steps have run.
#[derive(Debug)]
pub(crate) struct Sandbox {
    pub(crate) shim_input: ShimInput,
    pub(crate) launch: LaunchSpec,
    /// The account that the job's processes run as.
    pub(crate) account: Account,
    /// The directory of the shim, which the job cannot change.
    pub(crate) shim_dir: PathBuf,
    /// The job's scratch directory, which is deleted with the assignment.
    pub(crate) scratch_dir: PathBuf,
    /// The working directory of the job's processes.
    pub(crate) workdir: CString,
    /// The environment variables that the prepare steps add.
    pub(crate) prepare_step_variables: Variables,
    /// Per-process resource limits.
    pub(crate) process_limits: Vec<ProcessLimit>,
    /// Notes for the user, such as requests that this node could not satisfy.
    pub(crate) notes: Vec<String>,
    /// The events of the preparation. They are also in `notes`.
    pub(crate) events: Vec<NodeEvent>,
    /// The name of `cgroup`.
    pub(crate) cgroup_name: String,
    /// The cgroup of the job's processes.
    pub(crate) cgroup: Cgroup,
    /// The descriptors with which a process enters that cgroup.
    pub(crate) cgroup_handle: Option<CgroupHandle>,
    /// The mount namespace that the job's processes enter, and the shim does not; `None` if they
    /// share the shim's.
    pub(crate) mount_namespace: Option<OwnedFd>,
    /// Directories that are bind-mounted in that namespace, each as a pair of the path that the job
    /// sees and the path that the shim sees.
    pub(crate) temp_dir_mounts: Vec<(&'static str, PathBuf)>,
    /// Whether the job's `/tmp` is a part of the scratch directory.
    pub(crate) has_private_tmp: bool,
    /// Whether the job sees its code below [`CODE_MOUNT_POINT`], on every node and in every
    /// attempt.
    pub(crate) has_code_mount: bool,
    /// Whether the restored checkpoint is one of the job that `checkpoint.from` names.
    pub(crate) resumes_from_other_job: bool,
    /// Whether that job has succeeded.
    pub(crate) has_other_job_succeeded: bool,
    /// The file system on which this node finds `checkpoint.dir`.
    pub(crate) checkpoint_storage: Storage,
    /// Why the attempt cannot resume, if that is reported only after the gang's barrier.
    pub(crate) resume_failure: Option<String>,
    /// The user's entry in the node's cache, for the caches of libraries.
    pub(crate) library_cache: Option<LibraryCache>,
    /// Whether the shim and the job's processes are in an IPC namespace of their own.
    pub(crate) has_private_ipc: bool,
    /// The job's own `/dev/shm` and `/dev/mqueue`; empty if it shares the node's.
    pub(crate) private_ipc_directories: Vec<OwnedFd>,
    /// While a helper process mounts the image, the socket pair over which that process sends the
    /// container's root directory and namespaces to the shim. The shim's end is first.
    pub(crate) image_handover_sockets: Option<[OwnedFd; 2]>,
    /// The mounted image; `None` if the job has none, or until it is mounted.
    pub(crate) container: Option<Container>,
    /// The virtual environment of the job's packages; `None` if it has none, or until it exists.
    pub(crate) virtual_env: Option<yard_agent_data::packages::Activation>,
    /// Masks secret values in the job's logs; `None` if logs are stored as written.
    pub(crate) masker: Option<Arc<Masker>>,
    /// The ports and features that each node of the gang offers, by node rank; empty until the
    /// nodes have exchanged them.
    pub(crate) gang_offers: Vec<GangOffer>,
    /// The PMIx setup for Open MPI ranks; `None` if `mpirun` starts them.
    pub(crate) pmix_setup: Option<PmixSetup>,
    /// The Open MPI installation for which this node has offered to run a PMIx server.
    pub(super) pmix_compatible_open_mpi: Option<PmixCompatibleOpenMpi>,
    /// Whether the job's `python3` has PyTorch. Checked only for a *preflight*: the gang's network
    /// check before the ranks start, which the job field `preflight` requests.
    pub(crate) has_torch: bool,
    /// The port that is reserved for the preflight.
    preflight_port: Option<ReservedPort>,
    /// The port that is reserved for NCCL's status server (RAS); `None` if the job uses no
    /// collectives.
    pub(super) nccl_ras_port: Option<ReservedPort>,
    /// When the sandbox was created, in milliseconds on the boot clock.
    created_at_ms: u64,
    /// Whether this node is a spare, which uses the sandbox only to prefetch packages. The attempt
    /// then has no log directory on this node.
    pub(super) is_for_spare: bool,
}

impl Sandbox {
    /// Creates an empty sandbox.
    ///
    /// # Errors
    /// If the assignment is invalid, or the account is unusable. Also if the gang's shims must
    /// connect to a node whose agent does not listen for other agents.
    pub(crate) fn new(input: ShimInput, shim_dir: &Path) -> Result<Sandbox, PrepareError> {
        let ShimInput { id, assignment, settings, .. } = &input;
        assignment.this_node().ok_or_else(|| assignment.inconsistency_error())?;
        let launch = assignment.launch_spec()?;
        if let Some(node) = assignment.non_listening_node().filter(|_| settings.gang_dir.is_none())
        {
            return Err(PrepareError::PeerNotListening { node: node.name.clone() });
        }
        let account = input.resolve_account()?;
        let mut notes = Vec::new();
        if !account.dropped_groups.is_empty() {
            notes.push(format!(
                "account: the job runs without these groups of {}: {}; an operator can change \
                 that with dropped_groups in agent.toml",
                account.name,
                account.dropped_groups.join(", ")
            ));
        }
        Ok(Sandbox {
            account,
            shim_dir: shim_dir.into(),
            scratch_dir: Paths::new(&settings.data_directory).scratch(assignment.job, *id),
            workdir: c"/".into(),
            prepare_step_variables: Variables::new(),
            process_limits: Vec::new(),
            notes,
            events: Vec::new(),
            cgroup_name: assignment_tag(*id),
            cgroup: settings.cgroups().cgroup_named(&assignment_tag(*id)),
            cgroup_handle: None,
            mount_namespace: None,
            temp_dir_mounts: Vec::new(),
            has_private_tmp: false,
            has_code_mount: false,
            resumes_from_other_job: false,
            has_other_job_succeeded: false,
            checkpoint_storage: Storage::default(),
            resume_failure: None,
            library_cache: None,
            has_private_ipc: false,
            private_ipc_directories: Vec::new(),
            image_handover_sockets: None,
            container: None,
            virtual_env: None,
            gang_offers: Vec::new(),
            pmix_setup: None,
            pmix_compatible_open_mpi: None,
            has_torch: false,
            preflight_port: None,
            nccl_ras_port: None,
            masker: None,
            created_at_ms: sys::boot_clock_ms(),
            is_for_spare: false,
            launch,
            shim_input: input,
        })
    }

    /// Creates the empty sandbox in which a spare installs packages. All its files are in
    /// `spare_dir`.
    pub(crate) fn for_spare(input: ShimInput, spare_dir: &Path) -> Result<Sandbox, PrepareError> {
        let cgroup_name = spare_tag(input.id);
        Ok(Sandbox {
            scratch_dir: spare_dir.join(SPARE_SCRATCH_DIR),
            cgroup: input.settings.cgroups().cgroup_named(&cgroup_name),
            cgroup_name,
            is_for_spare: true,
            ..Sandbox::new(input, spare_dir)?
        })
    }

    /// Sets a variable in the environment of all processes.
    pub(crate) fn set_variable(&mut self, name: &str, value: impl ToString) {
        self.prepare_step_variables.insert(name.into(), value.to_string());
    }

    /// Records that the job has a private `/tmp`, and points `TMPDIR` into it.
    pub(crate) fn use_private_tmp(&mut self) {
        self.has_private_tmp = true;
        self.set_variable("TMPDIR", self.tmpdir_in(self.container.as_ref()));
    }

    /// The `TMPDIR` in a private `/tmp`, or `/tmp` itself if the job mounts something there.
    pub(super) fn tmpdir_in(&self, container: Option<&Container>) -> &'static str {
        let path = Path::new(PRIVATE_TMPDIR);
        let exists = !self.is_on_volume(path) && container.is_none_or(|it| it.has_directory(path));
        if exists { PRIVATE_TMPDIR } else { "/tmp" }
    }

    /// The remaining time of the job's prepare timeout, in milliseconds.
    pub(crate) fn remaining_prepare_ms(&self) -> u64 {
        let elapsed_ms = sys::boot_clock_ms().saturating_sub(self.created_at_ms);
        self.launch
            .prepare_timeout_ms
            .map_or(u64::MAX, |timeout_ms| timeout_ms.saturating_sub(elapsed_ms))
    }

    /// Whether a path is on one of the job's volumes.
    pub(crate) fn is_on_volume(&self, path: &Path) -> bool {
        let volumes_root = self.scratch_dir.join(yard_agent_volumes::mounts::JOB_MOUNT_ROOT_DIR);
        let mut targets = self.launch.mounts.iter().map(|mount| volumes_root.join(&*mount.target));
        targets.any(|target| path.starts_with(target))
    }

    /// Translates a path of the job into the shim's path for it, and resolves symlinks. Returns
    /// `None` for a path on a volume: only the job sees its volumes, and accessing one may hang.
    pub(super) fn to_shim_path(&self, path: &Path) -> Option<PathBuf> {
        resolve_and_translate(path, |path| self.translate_resolved_path(path))
    }

    /// Like `to_shim_path`, for a path without symlinks.
    fn translate_resolved_path(&self, path: &Path) -> Option<PathBuf> {
        if self.is_on_volume(path) {
            return None;
        }
        if let Some(container) = &self.container {
            return Some(container.to_shim_path(path));
        }
        let bind_source = self.temp_dir_mounts.iter().find_map(|(job_path, shim_path)| {
            let relative_path = path.strip_prefix(job_path).ok()?;
            Some(shim_path.join(relative_path))
        });
        Some(bind_source.unwrap_or_else(|| self.undo_code_mount(path)))
    }

    /// The path by which the job knows a path of the node, if that is in its code.
    pub(crate) fn apply_code_mount(&self, path: &Path) -> PathBuf {
        let rest = path.strip_prefix(self.scratch_dir.join(CODE_TOP_DIR)).ok();
        rest.filter(|_| self.has_code_mount)
            .map_or(path.into(), |rest| Path::new(CODE_MOUNT_POINT).join(rest))
    }

    /// The inverse of [`Sandbox::apply_code_mount`].
    pub(crate) fn undo_code_mount(&self, path: &Path) -> PathBuf {
        let rest = path.strip_prefix(CODE_MOUNT_POINT).ok().filter(|_| self.has_code_mount);
        rest.map_or(path.into(), |rest| self.scratch_dir.join(CODE_TOP_DIR).join(rest))
    }

    /// Kills every process that is in the cgroup now.
    ///
    /// After `cgroup.kill` has been used, some kernels immediately kill any process that is cloned
    /// into the cgroup: Linux 6.14 and later, and older kernels with a backport. So this function
    /// also drops the descriptor for cloning into the cgroup. New processes then join the cgroup
    /// themselves.
    pub(crate) fn kill_processes(&mut self) {
        self.cgroup.kill();
        if let Some(cgroup_handle) = &mut self.cgroup_handle {
            cgroup_handle.directory = None;
        }
    }

    /// The job's uid and gid.
    pub(crate) fn owner_ids(&self) -> (u32, u32) {
        (self.account.uid, self.account.gid)
    }

    /// The job's umask.
    pub(crate) fn umask(&self) -> u32 {
        self.launch.umask.into()
    }

    /// The error for a working directory that does not exist on this node.
    pub(crate) fn missing_workdir_error(&self, path: &Path) -> PrepareError {
        PrepareError::MissingWorkdir {
            path: path.into(),
            node: self.shim_input.settings.node_name.clone(),
        }
    }

    /// The socket on which the job's processes call the shim; `None` unless the job starts
    /// processes on other nodes or has checkpoints.
    pub(crate) fn job_socket_path(&self) -> Option<PathBuf> {
        let is_needed =
            self.launch.start_mode != StartMode::Ranks || self.launch.checkpoint.is_some();
        is_needed.then(|| self.shim_dir.join("job.sock"))
    }

    /// Reserves the preflight port, detects the job's MPI, and builds the offer that this node
    /// sends to the rest of its gang before the start.
    pub(crate) fn build_offer(&mut self) -> GangOffer {
        self.preflight_port = self.launch.has_preflight_check.then(ReservedPort::reserve).flatten();
        let (mpi_kind, pmix_compatible_open_mpi) = self
            .detect_mpi_for_offer()
            .map(|detected| (detected.kind, detected.pmix_compatible_open_mpi))
            .unzip();
        self.pmix_compatible_open_mpi = pmix_compatible_open_mpi.flatten();
        GangOffer {
            preflight_ports: self.preflight_port.iter().map(|port| port.number).collect(),
            mpi_kind,
            pmix_nonce: self.pmix_compatible_open_mpi.as_ref().map(|_| rand::random()),
            can_all_reduce: self.has_torch,
            checkpoint_storage: self.checkpoint_storage,
        }
    }

    /// The program that the ranks run.
    pub(super) fn rank_program(&self) -> NamedProgram<'_> {
        NamedProgram { program: &self.launch.program, name: &self.shim_input.assignment.job_name }
    }

    /// The job's `prepare` program, which runs before the ranks.
    pub(super) fn prepare_program(&self) -> Option<NamedProgram<'_>> {
        let prepare = self.launch.prepare.as_ref()?;
        Some(NamedProgram { program: &prepare.program, name: PREPARE_SCRIPT_NAME })
    }

    /// The scripts that must be written to files, with their paths.
    pub(crate) fn scripts(&self) -> impl Iterator<Item = (&Script, PathBuf)> {
        let programs = self.prepare_program().into_iter().chain([self.rank_program()]);
        programs.filter_map(move |named_program| {
            Some((named_program.program.script.as_ref()?, self.script_path(named_program)?))
        })
    }

    /// The path of a program's script; `None` if it has no script.
    pub(super) fn script_path(
        &self,
        NamedProgram { program, name }: NamedProgram<'_>,
    ) -> Option<PathBuf> {
        let name = script_file_name(name, &program.script.as_ref()?.extension);
        Some(self.shim_dir.join(SCRIPTS_DIRECTORY).join(name))
    }

    /// The directory of wrapper programs; `None` if the job needs none.
    pub(crate) fn wrapper_directory(&self) -> Option<PathBuf> {
        let has_wrappers = !self.launch.wrappers.is_empty() || self.launch.checkpoint.is_some();
        has_wrappers.then(|| self.shim_dir.join(WRAPPERS_DIRECTORY))
    }

    /// The directory for the job's `PATH` that has a program named `yard`. For a job without an
    /// image, that program is only a link: [`Self::yard_program_path`] is in another directory.
    pub(crate) fn yard_program_directory(&self) -> PathBuf {
        match self.launch.image {
            Some(_) => self.shim_dir.join(WRAPPERS_DIRECTORY),
            None => Paths::new(&self.shim_input.settings.data_directory).bin_dir(),
        }
    }

    /// The path by which the job's processes run `yard`: the agent's executable itself, or in an
    /// image a small static helper.
    pub(crate) fn yard_program_path(&self) -> PathBuf {
        match self.launch.image {
            Some(_) => self.shim_dir.join(WRAPPERS_DIRECTORY).join("yard"),
            None => self.shim_input.settings.yard_executable.clone().into(),
        }
    }

    /// The directory to add to `PYTHONPATH`: the working directory, or `None` if the job has no
    /// Python script. The script is copied elsewhere, but must still find the modules that were
    /// next to it.
    pub(super) fn script_module_directory(&self) -> Option<&str> {
        let is_python =
            self.scripts().any(|(script, _)| script.interpreter_kind == InterpreterKind::Python);
        self.workdir.to_str().ok().filter(|_| is_python)
    }

    /// A requester of checkpoints; `None` if the job has no checkpoints.
    pub(crate) fn checkpoint_requester(&self) -> Option<CheckpointRequester<'_>> {
        let checkpoint = self.launch.checkpoint.as_ref()?;
        let signal = checkpoint.signal;
        Some(CheckpointRequester {
            scratch_dir: &self.scratch_dir,
            owner_ids: self.owner_ids(),
            signal,
        })
    }

    /// The attempt's own directory below `checkpoint.dir`. Returns `None` unless `checkpoint.mode`
    /// is `published`, and also for managed checkpoints.
    pub(crate) fn attempt_checkpoint_directory(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Option<PathBuf> {
        let checkpoint = self.launch.checkpoint.as_ref();
        let checkpoint =
            checkpoint.filter(|spec| spec.is_published_mode && spec.managed.is_none())?;
        Some(Path::new(&*checkpoint.dir).join(self.attempt_subdirectory(task, attempt)))
    }

    /// The attempt's relative path within a checkpoint or log directory that several jobs may
    /// share.
    pub(super) fn attempt_subdirectory(&self, task: TaskIndex, attempt: AttemptNumber) -> String {
        let assignment = &self.shim_input.assignment;
        let job = assignment.job;
        let is_array = self.launch.logs.is_array;
        if is_array {
            format!("{job}/task-{}/attempt-{attempt}", assignment.array_index(task))
        } else {
            format!("{job}/attempt-{attempt}")
        }
    }

    /// Whether the job has its own retry rule for this exit cause, and so expects it.
    pub(crate) fn expects_cause(&self, cause: ExitCause) -> bool {
        self.launch.exits_with_retry_rule.iter().any(|pattern| pattern.matches(cause))
    }

    /// The node rank of a host, given by name or by an address that is unique in the gang.
    pub(crate) fn node_rank_of(&self, host: &str) -> Option<u32> {
        let ranked_nodes = || (0..).zip(&self.shim_input.assignment.nodes);
        let node_with_name = ranked_nodes().find(|(_, node)| node.name == host);
        let mut nodes_with_address = ranked_nodes().filter(|(_, node)| node.address == host);
        let only_node_with_address =
            || nodes_with_address.next().filter(|_| nodes_with_address.next().is_none());
        let (node_rank, _) = node_with_name.or_else(only_node_with_address)?;
        Some(node_rank)
    }

    /// The directory on this node in which the cluster stores an attempt's outputs.
    pub(crate) fn stored_outputs_directory(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> PathBuf {
        let paths = Paths::new(&self.shim_input.settings.data_directory);
        paths.outputs(self.shim_input.assignment.job, task, attempt)
    }

    /// The directory of an attempt's logs.
    pub(crate) fn log_directory(&self, task: TaskIndex, attempt: AttemptNumber) -> PathBuf {
        if self.is_for_spare {
            return self.shim_dir.join("logs");
        }
        let paths = Paths::new(&self.shim_input.settings.data_directory);
        paths.attempt_logs(self.shim_input.assignment.job, task, attempt)
    }
}

/// Resolves symlinks as a process in another mount namespace would, and returns this process's path
/// for the result. `translate` maps the other process's paths to this one's.
fn resolve_and_translate(
    path: &Path,
    translate: impl Fn(&Path) -> Option<PathBuf>,
) -> Option<PathBuf> {
    let reversed_components =
        |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let mut resolved = PathBuf::new();
    let mut pending_components = reversed_components(path);
    let mut symlink_count = 0;
    while let Some(component) = pending_components.pop() {
        if component == ".." {
            resolved.pop();
            continue;
        }
        // Joining the root component of an absolute path discards the path so far.
        let extended_path = resolved.join(&component);
        match std::fs::read_link(translate(&extended_path)?) {
            Ok(target) if symlink_count < SYMLINKS_MAX => {
                symlink_count += 1;
                pending_components.extend(reversed_components(&target));
            }
            _ => resolved = extended_path,
        }
    }
    translate(&resolved)
}

/// A script's file name. `name` is the job's name, which users recognize in tracebacks, or
/// `PREPARE_SCRIPT_NAME`.
fn script_file_name(name: &str, extension: &str) -> String {
    // Do not trust the name to be a single path component.
    let stem = if name.is_empty() || name.contains('/') { "script" } else { name };
    match extension {
        "" => stem.to_string(),
        extension => format!("{stem}.{extension}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn symlinks_resolve_as_the_job_sees_them() {
        let job_tmp = tempfile::tempdir().unwrap();
        let path_of = |name: &str| job_tmp.path().join(name);
        std::fs::create_dir_all(path_of("env-1/bin")).unwrap();
        std::fs::write(path_of("python3"), "").unwrap();
        symlink("/tmp/env-1", path_of("env")).unwrap();
        symlink("../../python3", path_of("env-1/bin/python")).unwrap();
        symlink("/tmp/loop", path_of("loop")).unwrap();
        symlink("/data/python3", path_of("far")).unwrap();
        let translate = |path: &Path| match path.strip_prefix("/tmp") {
            Ok(relative_path) => Some(job_tmp.path().join(relative_path)),
            Err(_) => (!path.starts_with("/data")).then(|| path.to_path_buf()),
        };
        let resolve = |path: &str| resolve_and_translate(Path::new(path), translate);
        assert_eq!(resolve("/tmp/env/bin/python"), Some(path_of("python3")));
        assert_eq!(resolve("/tmp/env/../none"), Some(path_of("none")));
        assert_eq!(resolve("/tmp/loop"), Some(path_of("loop")));
        assert_eq!([resolve("/tmp/far"), resolve("/data/x")], [None, None], "volumes may hang");
    }
}
