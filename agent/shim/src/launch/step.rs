//! Builds the processes of a job step on this node. The step's description comes from the job, and
//! is not trusted: it may set only what the job's user could set for any child process.

use super::container::Container;
use super::environment::Variables;
use super::mpi::{self, MpiBootstrapProtocol, MpiRank};
use super::mpi_kind::{self, PathLookupContext};
use super::open_mpi::system_pmix_library;
use super::sandbox::Sandbox;
use super::task::{Process, TaskLaunch, c_string, new_process};
use nix::libc;
use nix::sys::resource::{Resource, getrlimit};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::python_package;
use yard_agent_sys::{CpuBinding, FsIdentityGuard, PmixNamespace, ProcessLimit};
use yard_core::launch::{ImageSpec, MpiKind, PullPolicy};
use yard_steps::ledger::NodeResources;
use yard_steps::limits::PROGRAM_ALIASES_MAX;
use yard_steps::protocol::{Image, MpiLaunch, MpiProtocol, NodeLaunch, RankLaunch};

/// The mounted image of a step.
pub(crate) type StepContainer = Rc<Container>;

/// Converts a step's image settings to the type that describes a job's image.
pub(crate) fn image_spec(image: &Image) -> ImageSpec {
    ImageSpec {
        reference: image.reference.as_str().into(),
        digest: None,
        credential_source: None,
        pull_policy: PullPolicy::PreferRegistry,
        shm_bytes: None,
        uses_entrypoint: image.uses_entrypoint,
        mounts_home: image.mounts_home,
        runs_as_root: image.runs_as_root,
        uses_image_workdir: image.uses_image_workdir,
        previous_digest: None,
    }
}

impl Sandbox {
    /// The job's resources on this node. A fraction of a CPU counts as a whole one.
    pub(crate) fn step_capacity(&self) -> NodeResources {
        let assignment = &self.shim_input.assignment;
        NodeResources {
            cpus: (assignment.amounts.cpu_milli / 1_000).max(1) as u32,
            gpus: assignment.gpus.len() as u32,
            memory_bytes: assignment.amounts.memory_bytes,
        }
    }

    /// The directory in which a step with an image finds a program named `yard`.
    pub(crate) fn job_step_helper_directory(&self) -> PathBuf {
        self.shim_dir.join("step-bin")
    }

    /// Resolves a step's relative paths against the job's working directory on this node.
    pub(crate) fn resolve_step_paths(&self, launch: &mut NodeLaunch) {
        let workdir = PathBuf::from(self.workdir.to_string_lossy().as_ref());
        for path in launch.node_paths_mut() {
            let resolved: PathBuf = workdir.join(&*path).components().collect();
            *path = resolved.to_string_lossy().into_owned();
        }
    }

    /// Creates a symlink to `yard` under each of these names. The links' directory is on the `PATH`
    /// only of steps that request aliases.
    pub(crate) fn link_program_aliases(&self, names: &[String]) -> io::Result<()> {
        let is_valid = |name: &String| yard_common::name::is_name(name);
        let directory = self.alias_directory();
        for name in names {
            let link = directory.join(name);
            if is_valid(name) && link.is_symlink() {
                continue;
            }
            fs::create_dir_all(&directory)?;
            fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
            if !is_valid(name) || fs::read_dir(&directory)?.count() >= PROGRAM_ALIASES_MAX {
                return Err(io::Error::other("invalid name, or too many names"));
            }
            symlink(self.yard_program_path(), link)?;
        }
        Ok(())
    }

    fn alias_directory(&self) -> PathBuf {
        self.shim_dir.join("step-aliases")
    }

    /// The stack size limit for a step's ranks, if the job sets none and the step requests more
    /// than the node's soft limit. As with `ulimit -s` in a script, the hard limit caps the value.
    fn raised_stack_limit(&self, requested_bytes: u64) -> Option<ProcessLimit> {
        let (soft_limit, hard_limit) = getrlimit(Resource::RLIMIT_STACK).ok()?;
        let is_raised = self.launch.limits.stack.is_none() && requested_bytes > soft_limit;
        let value = requested_bytes.min(hard_limit);
        is_raised.then_some(ProcessLimit { resource: libc::RLIMIT_STACK, value })
    }
}

impl TaskLaunch {
    /// The variables that this node sets for the job's processes.
    pub(crate) fn node_variables(&self, sandbox: &Sandbox) -> Variables {
        let first_local_rank = Some(0);
        let mut variables = sandbox.environment(&self.context, first_local_rank);
        sandbox.exclude_bridge_interfaces(&mut variables);
        variables
    }

    /// The processes of a step's ranks on this node. `start_variables` apply to all of them.
    /// `server_variables` has the variables from the step's PMIx server, if any, by local rank.
    pub(crate) fn step_processes(
        &self,
        sandbox: &Sandbox,
        (launch, container): (&NodeLaunch, Option<&StepContainer>),
        start_variables: &Variables,
        server_variables: &[crate::pmix::RankVariables],
    ) -> Result<Vec<Process>, PrepareError> {
        let mut step_variables = self.step_variables(sandbox, launch, container);
        step_variables.extend(start_variables.clone());
        let uses_entrypoint = launch.image.as_ref().is_some_and(|image| image.uses_entrypoint);
        let entrypoint =
            container.filter(|_| uses_entrypoint).map(|image| &image.config.entrypoint);
        let arguments: Vec<String> =
            entrypoint.into_iter().flatten().chain(&launch.arguments).cloned().collect();
        let directory =
            container.map_or(&launch.directory, |image| &image.root.info.start_directory);
        step_variables.insert("PWD".into(), directory.clone());
        let job_cpu_count = sandbox.step_capacity().cpus;
        // The ranks are bound to CPUs only if the step gets a part of the job's CPUs on this node.
        let is_bound = !launch.cpus.is_empty() && launch.cpus.len() < job_cpu_count as usize;
        let cpu_binding = is_bound.then(|| CpuBinding {
            indices: launch.cpus.clone(),
            share_count: job_cpu_count,
            cpu_groups: Vec::new(),
        });
        let build_process = |(local_rank, rank): (u32, &RankLaunch)| {
            let mut variables = step_variables.clone();
            variables.extend(rank.variables.clone());
            set_gpu_variables(sandbox, rank, container.is_some(), &mut variables);
            if let Some(mpi) = &launch.mpi {
                set_mpi_variables(mpi, (rank.rank, local_rank), &mut variables);
            }
            variables
                .extend(server_variables.get(local_rank as usize).cloned().unwrap_or_default());
            variables.insert(yard_steps::NUMBER_VARIABLE.into(), launch.number.to_string());
            let no_local_rank = None;
            let no_log_files = Default::default();
            Ok(Process {
                cpu_binding: cpu_binding.clone(),
                workdir: Some(c_string(directory)?),
                step_container: container.cloned(),
                umask: launch.umask.map(|umask| umask & 0o777),
                stack_limit: launch.stack_bytes.and_then(|bytes| sandbox.raised_stack_limit(bytes)),
                ..new_process(no_local_rank, &arguments, &variables, no_log_files)?
            })
        };
        (0..).zip(&launch.ranks).map(build_process).collect()
    }

    /// The library for a step's PMIx server: that of the step's Open MPI, or else the node's. The
    /// step's image is not searched: the server runs on the node, and ranks in an image connect to
    /// it through their own library.
    pub(crate) fn step_pmix_library(
        &self,
        sandbox: &Sandbox,
        launch: &NodeLaunch,
    ) -> Option<PathBuf> {
        let variables = self.step_variables(sandbox, launch, /* container */ None);
        let value_of = |name: &str| variables.get(name).map_or("", String::as_str);
        // Search as the job's user, who may have more access to a network share than root.
        let _fs_identity = FsIdentityGuard::switch_to(sandbox.owner_ids());
        let context = PathLookupContext {
            search_path: value_of("PATH"),
            library_path: value_of("LD_LIBRARY_PATH"),
            workdir: Path::new(&launch.directory),
            to_shim_path: &|path: &Path| sandbox.to_shim_path(path),
        };
        let detected = mpi_kind::detect(Some(MpiKind::Openmpi), &launch.arguments, context).ok();
        let open_mpi = detected.and_then(|detected| detected.pmix_compatible_open_mpi);
        open_mpi.map(|open_mpi| open_mpi.pmix_library).or_else(system_pmix_library)
    }

    /// The process of a step's PMIx server.
    pub(crate) fn step_pmix_server_process(
        &self,
        sandbox: &Sandbox,
        (mpi, library): (&MpiLaunch, &Path),
        socket: File,
    ) -> Result<(Process, PmixNamespace), PrepareError> {
        let namespace = PmixNamespace {
            name: format!("yard-{:016x}", mpi.nonce),
            nodes: mpi.nodes.clone(),
            node_index: mpi.position,
            directory: String::new(),
        };
        sandbox.pmix_server_process_for(&self.context, library, namespace, socket)
    }

    /// The variables that all ranks of a step share.
    fn step_variables(
        &self,
        sandbox: &Sandbox,
        launch: &NodeLaunch,
        container: Option<&StepContainer>,
    ) -> Variables {
        let mut variables = self.node_variables(sandbox);
        // A step cannot unset `YARD_` variables, since `YARD_ASSIGNMENT` identifies the job's
        // processes.
        variables
            .retain(|name, _| name.starts_with("YARD_") || !launch.unset_variables.contains(name));
        variables.extend(launch.variables.clone());
        let (Some(container), Some(image)) = (container, &launch.image) else {
            if let (Some(path), false) =
                (variables.get_mut("PATH"), launch.program_aliases.is_empty())
            {
                *path = format!("{}:{path}", sandbox.alias_directory().display());
            }
            return variables;
        };
        let mut kept_variables = variables.clone();
        kept_variables.retain(|name, _| image.kept_variables.contains(name));
        container.set_variables(&image_spec(image), &sandbox.account, &mut variables);
        let keeps_library_path = kept_variables.contains_key("LD_LIBRARY_PATH");
        variables.insert("TMPDIR".into(), sandbox.tmpdir_in(Some(container)).into());
        variables.extend(kept_variables);
        container.add_cuda_compat_library_path(keeps_library_path, &mut variables);
        let helper_directory = sandbox.job_step_helper_directory();
        let package_directory = python_package::python_path_entry(&helper_directory);
        append_to_search_path("PATH", &helper_directory, &mut variables);
        append_to_search_path("PYTHONPATH", &package_directory, &mut variables);
        variables
    }
}

fn append_to_search_path(name: &str, directory: &Path, env: &mut Variables) {
    let search_path = env.entry(name.into()).or_default();
    // An empty entry would mean the working directory.
    if !search_path.is_empty() {
        search_path.push(':');
    }
    search_path.push_str(&directory.to_string_lossy());
}

fn set_gpu_variables(sandbox: &Sandbox, rank: &RankLaunch, is_in_image: bool, env: &mut Variables) {
    let job_gpus = (0..).zip(&sandbox.shim_input.assignment.gpus);
    let is_visible = |position: &u32| rank.gpus.as_ref().is_none_or(|gpus| gpus.contains(position));
    let names: Vec<String> = job_gpus
        .filter(|(position, _)| is_visible(position))
        .map(|(_, gpu)| sandbox.cuda_name_of(gpu, is_in_image))
        .collect();
    env.insert("YARD_NUM_GPUS".into(), names.len().to_string());
    env.insert("CUDA_VISIBLE_DEVICES".into(), names.join(","));
}

fn set_mpi_variables(mpi: &MpiLaunch, (rank, local_rank): (u32, u32), env: &mut Variables) {
    let rank_counts = || mpi.nodes.iter().map(|(_, rank_count)| *rank_count);
    let mpi_rank = MpiRank {
        rank,
        local_rank,
        world_size: rank_counts().sum(),
        local_rank_count: rank_counts().nth(mpi.position as usize).unwrap_or(0),
    };
    let protocol = match mpi.protocol {
        MpiProtocol::Pmix => MpiBootstrapProtocol::Pmix,
        MpiProtocol::Pmi => MpiBootstrapProtocol::Pmi,
    };
    mpi::skip_fabric_probing(env);
    mpi_rank.set_variables(protocol, env);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appending_to_a_search_path_adds_no_empty_entry() {
        let mut env = Variables::from([("EMPTY".into(), "".into()), ("SET".into(), "/a".into())]);
        for (name, expected) in [("UNSET", "/yard"), ("EMPTY", "/yard"), ("SET", "/a:/yard")] {
            append_to_search_path(name, Path::new("/yard"), &mut env);
            assert_eq!(env[name], expected, "{name}");
        }
    }
}
