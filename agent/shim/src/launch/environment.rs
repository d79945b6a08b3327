//! The environment of a rank. Nothing is inherited from the agent. The documented variables are set
//! first, then those of the prepare steps ([`crate::prepare`]), the launcher's, and the job's own
//! `env`. Later ones override earlier ones. Finally, the Python environment is activated, NCCL's
//! and PyTorch's diagnostics (the *library state*) and the libraries' caches are configured, search
//! paths such as `PATH` are extended, and the [`assignment_marker`] is added.

use super::sandbox::Sandbox;
use super::shim_input::NodeSettings;
use super::task::TaskContext;
use super::{checkpoint, virtual_env};
use std::collections::BTreeMap;
use std::path::Path;
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::python_package;
use yard_agent_base::shim_dir::METRICS_SOCKET;
use yard_agent_base::shim_dir::MISSING_PYTHON_DIR;
use yard_agent_images::root::nccl;
use yard_core::launch::Variable;

/// The variables of one process.
pub(crate) type Variables = BTreeMap<String, String>;

/// The `NAME=value` variable that marks every process of an assignment. `tag` identifies the
/// assignment on its node. Without a cgroup, the processes are found by searching `/proc` for the
/// marker.
pub fn assignment_marker(settings: &NodeSettings, tag: &str) -> String {
    format!("YARD_ASSIGNMENT={}/{tag}", settings.data_directory)
}

/// The common prefix of the markers of all assignments of the agent with this data directory.
pub fn assignment_marker_prefix(data_directory: &Path) -> String {
    format!("YARD_ASSIGNMENT={}/", data_directory.to_string_lossy())
}

impl Sandbox {
    /// The variables of one rank or, if `local_rank` is `None`, of a process that is not a rank.
    pub(super) fn environment(&self, context: &TaskContext, local_rank: Option<u32>) -> Variables {
        let mut env = Variables::new();
        self.set_account_and_default_variables(&mut env);
        if let (Some(container), Some(image)) = (&self.container, &self.launch.image) {
            container.set_variables(image, &self.account, &mut env);
        }
        self.set_task_info_variables(context, &mut env);
        self.set_experiment_tracker_variables(context.task, &mut env);
        self.set_gang_variables(&mut env);
        self.set_gpu_variables(local_rank, &mut env);
        if let Some(local_rank) = local_rank {
            let rank = self.shim_input.assignment.first_rank().saturating_add(local_rank);
            set_variable(&mut env, "YARD_RANK", rank);
            set_variable(&mut env, "YARD_LOCAL_RANK", local_rank);
            let first_rank_in_group = self.shim_input.assignment.first_rank_in_group();
            set_variable(
                &mut env,
                "YARD_ROLE_RANK",
                first_rank_in_group.saturating_add(local_rank),
            );
        }
        env.extend(self.prepare_step_variables.clone());
        if self.launch.rendezvous_port.is_some() {
            set_variable(&mut env, "YARD_MASTER_PORT", context.rendezvous_port);
        }
        add_expanded_variables(&self.launch.launcher_variables, &mut env);
        if self.launch.interface.is_none() {
            prefer_configured_interface(&mut env, nccl::configured_value);
        }
        let job_env = self.launch.env.iter();
        env.extend(job_env.map(|variable| (variable.name.to_string(), variable.value.to_string())));
        match &self.virtual_env {
            Some(activation) => virtual_env::activate_prepared(activation, &mut env),
            // Ignore a virtual environment that was active at submission: it has different
            // packages.
            None if self.launch.package_file.is_some() || self.launch.image.is_some() => {}
            None => {
                virtual_env::activate_from_submission(
                    &self.launch.env,
                    |path| self.to_shim_path(path),
                    &mut env,
                );
                let blockers = self.shim_dir.join(MISSING_PYTHON_DIR);
                if let Some(path) = env.get_mut("PATH").filter(|_| blockers.exists()) {
                    path.insert_str(0, &format!("{}:", blockers.display()));
                }
            }
        }
        self.add_library_state_variables(context, &mut env);
        self.add_library_cache_variables(&mut env);
        if let Some(container) = &self.container {
            let mut job_names = self.launch.env.iter().map(|variable| &*variable.name);
            container.add_cuda_compat_library_path(
                job_names.any(|name| name == "LD_LIBRARY_PATH"),
                &mut env,
            );
        }
        self.extend_search_paths(&mut env);
        let marker = assignment_marker(
            &self.shim_input.settings,
            &yard_agent_base::paths::assignment_tag(self.shim_input.id),
        );
        let (name, value) = marker.split_once('=').unwrap_or_default();
        set_variable(&mut env, name, value);
        env
    }

    /// Adds Trainyard's own directories to `PATH` and `PYTHONPATH`.
    fn extend_search_paths(&self, env: &mut Variables) {
        // Put `yard` on the `PATH`, for `yard report`. It comes last, so that it hides no program
        // of the job.
        if let Some(path) = env.get_mut("PATH") {
            path.push_str(&format!(":{}", self.yard_program_directory().display()));
        }
        // The wrappers, scripts that shadow programs of the same name, must come first on the
        // `PATH`.
        if let Some(wrapper_directory) = self.wrapper_directory() {
            let existing_path = env.get("PATH").map_or("", String::as_str);
            let path = format!("{}:{existing_path}", wrapper_directory.display());
            env.insert("PATH".into(), path);
        }
        let yard_package_path =
            python_package::python_path_entry(&self.yard_program_directory()).display().to_string();
        let job_python_path = env.remove("PYTHONPATH").filter(|path| !path.is_empty());
        // A job's Python script runs from a copy, but must still find the modules next to the
        // original.
        let module_directory = self.script_module_directory().map(str::to_string);
        let python_paths = [module_directory, job_python_path, Some(yard_package_path)];
        set_variable(
            env,
            "PYTHONPATH",
            Vec::from_iter(python_paths.into_iter().flatten()).join(":"),
        );
    }

    fn set_account_and_default_variables(&self, env: &mut Variables) {
        let account = &self.account;
        let assignment = &self.shim_input.assignment;
        set_variable(env, "HOME", &account.home);
        set_variable(env, "USER", &account.name);
        set_variable(env, "LOGNAME", &account.name);
        set_variable(env, "SHELL", &account.shell);
        set_variable(env, "LANG", "C.UTF-8");
        set_variable(env, "PATH", &self.shim_input.settings.job_search_path);
        set_variable(env, "PYTHONUNBUFFERED", 1);
        let rank_count = assignment.this_node().map_or(1, |node| node.rank_count.max(1));
        let cpus_per_rank = assignment.amounts.cpu_milli / 1_000 / u64::from(rank_count);
        set_variable(env, "OMP_NUM_THREADS", cpus_per_rank.max(1));
    }

    fn set_task_info_variables(&self, context: &TaskContext, env: &mut Variables) {
        let assignment = &self.shim_input.assignment;
        set_variable(env, "YARD_JOB_ID", assignment.job);
        set_variable(env, "YARD_JOB_NAME", &assignment.job_name);
        set_variable(env, "YARD_WORKSPACE", &assignment.workspace);
        set_variable(env, "YARD_EXPERIMENT", assignment.experiment.as_deref().unwrap_or_default());
        set_variable(env, "YARD_OWNER", &assignment.owner);
        set_variable(env, "YARD_TASK_INDEX", assignment.array_index(context.task));
        set_variable(env, "YARD_TASK_COUNT", assignment.task_count);
        set_variable(env, "YARD_ATTEMPT", context.attempt);
        let last_cause =
            assignment.last_exit_cause.map_or(String::new(), |cause| cause.to_string());
        set_variable(env, "YARD_LAST_CAUSE", last_cause);
        set_variable(env, "YARD_ROLE", &assignment.group_name);
        let log_directory = context.log_files.directory.display();
        set_variable(env, "YARD_LOG_DIR", &log_directory);
        set_variable(env, "YARD_METRICS_SOCKET", self.shim_dir.join(METRICS_SOCKET).display());
        // The `AZ_BATCH*` variables, here and below, are for scripts written for Azure Batch AI.
        set_variable(env, "AZ_BATCHAI_STDOUTERR_DIR", &log_directory);
        if let Some(checkpoint) = &self.launch.checkpoint {
            let directory = self.checkpoint_directory(checkpoint, context.task, context.attempt);
            set_variable(env, "YARD_CHECKPOINT_DIR", directory.display());
            let (resume_from, _) = checkpoint.last_checkpoint.clone().unwrap_or_default();
            set_variable(env, "YARD_RESUME_FROM", resume_from);
            if let Some(resume_step) = self.resume_step() {
                set_variable(env, "YARD_RESUME_STEP", resume_step);
            }
            let (previous_path, previous_step) =
                checkpoint.previous_checkpoint.clone().unwrap_or_default();
            set_variable(env, "YARD_RESUME_PREVIOUS", previous_path);
            set_variable(env, "YARD_RESUME_PREVIOUS_STEP", previous_step);
            let request_file = checkpoint::request_file_path(&self.scratch_dir);
            set_variable(env, "YARD_CHECKPOINT_REQUEST", request_file.display());
        }
        if let Some(trial) = &self.launch.trial {
            set_variable(env, "YARD_SEARCH_METRIC", &trial.objective.metric);
        }
        if let Some(deadline_wall_s) = context.deadline_wall_s {
            set_variable(env, "YARD_END_TIME", deadline_wall_s);
        }
        let task_params = assignment.params.iter().find(|params| params.task == context.task);
        for (name, value) in task_params.iter().flat_map(|task_params| &task_params.params) {
            set_variable(env, &format!("YARD_PARAM_{}", name.to_ascii_uppercase()), value);
        }
        if let Some(json) = task_params.and_then(|task_params| task_params.to_json()) {
            set_variable(env, yard_common::spec::parameter::PARAMS_VARIABLE, json);
        }
    }

    fn set_gang_variables(&self, env: &mut Variables) {
        let assignment = &self.shim_input.assignment;
        let nodes = &assignment.nodes;
        set_variable(env, "YARD_WORLD_SIZE", assignment.world_size());
        set_variable(
            env,
            "YARD_LOCAL_WORLD_SIZE",
            assignment.this_node().map_or(0, |node| node.rank_count),
        );
        set_variable(env, "YARD_NODE_RANK", assignment.node_rank);
        set_variable(env, "YARD_NODE_NAME", &self.shim_input.settings.node_name);
        if self.shim_input.settings.is_managed {
            set_variable(env, "YARD_MANAGED_NODE", "true");
        }
        set_variable(env, "YARD_NUM_NODES", nodes.len());
        let addresses: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
        set_variable(env, "YARD_HOSTS", addresses.join(","));
        set_variable(env, "YARD_MASTER_ADDR", addresses.first().copied().unwrap_or_default());
        if nodes.len() > 1 {
            set_variable(env, "AZ_BATCH_HOST_LIST", addresses.join(","));
        }
        for name in ["AZ_BATCHAI_JOB_MASTER_NODE_IP", "AZ_BATCHAI_MPI_MASTER_NODE"] {
            set_variable(env, name, addresses.first().copied().unwrap_or_default());
        }
        set_variable(env, "AZ_BATCHAI_MOUNT_ROOT", yard_common::environment::BATCH_AI_MOUNT_ROOT);
    }

    fn set_gpu_variables(&self, local_rank: Option<u32>, env: &mut Variables) {
        let assignment = &self.shim_input.assignment;
        let mut visible_gpus = assignment.gpus.as_slice();
        set_variable(env, "YARD_NUM_GPUS", visible_gpus.len());
        set_variable(env, "AZ_BATCHAI_NUM_GPUS", visible_gpus.len());
        set_variable(env, "AZ_BATCHAI_NUM_GPUS_PER_NODE", visible_gpus.len());
        // Of several MIG instances, CUDA uses the first, so all ranks would share that one.
        let has_mig_instances = visible_gpus.iter().any(is_mig_instance);
        if (self.launch.gpu_visibility.is_per_rank || has_mig_instances)
            && let Some(local_rank) = local_rank
        {
            let rank_count =
                assignment.this_node().map_or(1, |node| node.rank_count.max(1)) as usize;
            visible_gpus = gpus_of_rank(visible_gpus, local_rank, rank_count);
        }
        let is_in_image = self.launch.image.is_some();
        let device_names: Vec<String> =
            visible_gpus.iter().map(|gpu| self.cuda_name_of(gpu, is_in_image)).collect();
        set_variable(env, "CUDA_VISIBLE_DEVICES", device_names.join(","));
        if self.launch.gpu_visibility.uses_indices {
            // By default, CUDA numbers the GPUs fastest first.
            set_variable(env, "CUDA_DEVICE_ORDER", "PCI_BUS_ID");
        }
        // DeepSpeed numbers its GPUs from 0, unless its wrapper passes these indices.
        let is_deepspeed = self.launch.wrappers.iter().any(|wrapper| &*wrapper.name == "deepspeed");
        if is_deepspeed && !has_mig_instances {
            let indices = visible_gpus.iter().map(|gpu| self.cuda_index_of(gpu, is_in_image));
            let indices: Vec<usize> = indices.collect();
            if !indices.iter().copied().eq(0..indices.len()) {
                let indices: Vec<String> = indices.iter().map(usize::to_string).collect();
                set_variable(env, "YARD_GPU_INDICES", indices.join(","));
            }
        }
    }

    /// A GPU's name in `CUDA_VISIBLE_DEVICES`.
    pub(super) fn cuda_name_of(&self, gpu: &GrantedGpu, is_in_image: bool) -> String {
        // An index names a whole GPU, on which CUDA would take another job's instance.
        if self.launch.gpu_visibility.uses_indices && !is_mig_instance(gpu) {
            self.cuda_index_of(gpu, is_in_image).to_string()
        } else {
            gpu.uuid.clone()
        }
    }

    /// The CUDA device index of a GPU. CUDA counts only the GPUs that the process can open.
    fn cuda_index_of(&self, gpu: &GrantedGpu, is_in_image: bool) -> usize {
        let settings = &self.shim_input.settings;
        let granted_gpus = &self.shim_input.assignment.gpus;
        // The cgroup hides the other GPUs only if a device access rule exists for the granted ones.
        let are_other_gpus_hidden = settings.cgroups().isolates_gpus()
            && settings.gpu_device_files.device_rule(granted_gpus).is_some();
        if are_other_gpus_hidden || is_in_image {
            granted_gpus.iter().filter(|other| other.index < gpu.index).count()
        } else {
            gpu.index as usize
        }
    }
}

/// Replaces a detected interface with the one that the operator has chosen for NCCL, which would
/// otherwise prefer the variable to its configuration file.
fn prefer_configured_interface(env: &mut Variables, configured_value: fn(&str) -> Option<String>) {
    const NAME: &str = "NCCL_SOCKET_IFNAME";
    if env.contains_key(NAME) {
        env.extend(configured_value(NAME).map(|interface| (NAME.to_string(), interface)));
    }
}

fn is_mig_instance(gpu: &GrantedGpu) -> bool {
    gpu.uuid.starts_with("MIG-")
}

/// A rank's share of the assignment's GPUs. With more ranks than GPUs, adjacent ranks share a GPU.
fn gpus_of_rank<T>(gpus: &[T], local_rank: u32, rank_count: usize) -> &[T] {
    let first_gpu_of = |rank: u32| gpus.len() * rank as usize / rank_count;
    let first_gpu = first_gpu_of(local_rank);
    // `local_rank` may be out of range: the job's `metrics.rank` may name any rank, even one that
    // the gang lacks.
    let next_rank = local_rank.saturating_add(1);
    gpus.get(first_gpu..first_gpu_of(next_rank).max(first_gpu + 1)).unwrap_or_default()
}

/// Adds variables whose values are templates that refer to other variables. Skips a template that
/// refers to an unset variable.
pub(super) fn add_expanded_variables(templates: &[Variable], env: &mut Variables) {
    for template in templates {
        let value = template.expand(|name| env.get(name).map(String::as_str));
        env.extend(value.map(|value| (template.name.to_string(), value)));
    }
}

fn set_variable(env: &mut Variables, name: &str, value: impl ToString) {
    env.insert(name.to_string(), value.to_string());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_that_the_node_lacks_gets_no_gpus() {
        let gpus = ['a', 'b', 'c', 'd'];
        assert_eq!(gpus_of_rank(&gpus, 1, 2), ['c', 'd']);
        assert_eq!(gpus_of_rank(&gpus, 7, 8), ['d']);
        for local_rank in [2, u32::MAX] {
            assert!(gpus_of_rank(&gpus, local_rank, 2).is_empty(), "{local_rank}");
        }
    }

    #[test]
    fn the_interface_in_nccls_configuration_replaces_a_detected_one() {
        let mut env = Variables::from([("NCCL_SOCKET_IFNAME".into(), "=eth0".into())]);
        prefer_configured_interface(&mut env, |_| None);
        assert_eq!(env["NCCL_SOCKET_IFNAME"], "=eth0");
        prefer_configured_interface(&mut env, |_| Some("bond0".into()));
        assert_eq!(env["NCCL_SOCKET_IFNAME"], "bond0");
    }
}
