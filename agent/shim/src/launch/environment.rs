//! The environment of a rank. Nothing is inherited from the agent. The documented variables come
//! first, then those of the prepare steps ([`crate::prepare`]), then the launcher's and the job's.

use super::orders::NodeSettings;
use super::sandbox::Sandbox;
use super::task::TaskContext;
use super::{checkpoint, virtual_env};
use std::collections::BTreeMap;
use std::path::Path;
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::python_package;
use yard_agent_base::shim_dir::METRICS_SOCKET;
use yard_core::launch::Variable;

/// The variables of one process.
pub(crate) type Variables = BTreeMap<String, String>;

/// The `NAME=value` variable that marks every process of an assignment. Without a cgroup, the
/// processes are found by searching `/proc` for it.
pub fn assignment_marker(settings: &NodeSettings, tag: &str) -> String {
    format!("YARD_ASSIGNMENT={}/{tag}", settings.root)
}

/// The common prefix of the marks of all assignments in an agent's data directory.
pub fn assignment_marker_prefix(root: &Path) -> String {
    format!("YARD_ASSIGNMENT={}/", root.to_string_lossy())
}

impl Sandbox {
    /// The variables of one rank, or, without `local_rank`, of a process that is not a rank.
    pub(super) fn environment(&self, task: &TaskContext, local_rank: Option<u32>) -> Variables {
        let mut env = Variables::new();
        self.set_account(&mut env);
        self.set_image(&mut env);
        self.set_job(task, &mut env);
        self.set_tracker(task.task, &mut env);
        self.set_gang(&mut env);
        self.set_gpus(local_rank, &mut env);
        if let Some(local_rank) = local_rank {
            let rank = self.orders.assignment.first_rank().saturating_add(local_rank);
            set(&mut env, "YARD_RANK", rank);
            set(&mut env, "YARD_LOCAL_RANK", local_rank);
            let first_role_rank = self.orders.assignment.first_role_rank();
            set(&mut env, "YARD_ROLE_RANK", first_role_rank.saturating_add(local_rank));
        }
        env.extend(self.variables.clone());
        if self.launch.port.is_some() {
            set(&mut env, "YARD_MASTER_PORT", task.port);
        }
        fill(&self.launch.variables, &mut env);
        let job_env = self.launch.env.iter();
        env.extend(job_env.map(|variable| (variable.name.to_string(), variable.value.to_string())));
        match &self.virtual_env {
            Some(activation) => virtual_env::enter(activation, &mut env),
            // Ignore an environment that was active at submission: it has different packages.
            None if self.launch.packages.is_some() || self.launch.image.is_some() => {}
            None => {
                virtual_env::activate(&self.launch.env, |path| self.host_path(path), &mut env);
            }
        }
        self.set_libraries(&mut env);
        // For `yard report`. It comes last, so that it hides no program of the job.
        if let Some(path) = env.get_mut("PATH") {
            path.push_str(&format!(":{}", self.programs().display()));
        }
        if let Some(wrappers) = self.wrappers() {
            let others = env.get("PATH").map_or("", String::as_str);
            let path = format!("{}:{others}", wrappers.display());
            env.insert("PATH".into(), path);
        }
        let package = python_package::search_path(&self.programs()).display().to_string();
        let job_path = env.remove("PYTHONPATH").filter(|path| !path.is_empty());
        let parts = [self.modules().map(|modules| modules.to_string()), job_path, Some(package)];
        set(&mut env, "PYTHONPATH", Vec::from_iter(parts.into_iter().flatten()).join(":"));
        let (name, value) =
            assignment_marker(&self.orders.settings, &yard_agent_base::paths::tag(self.orders.id))
                .split_once('=')
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .unwrap_or_default();
        env.insert(name, value);
        env
    }

    fn set_account(&self, env: &mut Variables) {
        let account = &self.account;
        let assignment = &self.orders.assignment;
        set(env, "HOME", &account.home);
        set(env, "USER", &account.name);
        set(env, "LOGNAME", &account.name);
        set(env, "SHELL", &account.shell);
        set(env, "LANG", "C.UTF-8");
        set(env, "PATH", &self.orders.settings.path);
        set(env, "PYTHONUNBUFFERED", 1);
        let ranks = assignment.node().map_or(1, |node| node.ranks.max(1));
        let cpus = assignment.amounts.cpu_milli / 1_000 / u64::from(ranks);
        set(env, "OMP_NUM_THREADS", cpus.max(1));
    }

    fn set_job(&self, task: &TaskContext, env: &mut Variables) {
        let assignment = &self.orders.assignment;
        set(env, "YARD_JOB_ID", assignment.job);
        set(env, "YARD_JOB_NAME", &assignment.job_name);
        set(env, "YARD_WORKSPACE", &assignment.workspace);
        set(env, "YARD_EXPERIMENT", assignment.experiment.as_deref().unwrap_or_default());
        set(env, "YARD_OWNER", &assignment.owner);
        set(env, "YARD_TASK_INDEX", assignment.display_index(task.task));
        set(env, "YARD_TASK_COUNT", assignment.task_count);
        set(env, "YARD_ATTEMPT", task.attempt);
        let last_cause = assignment.last_cause.map_or(String::new(), |cause| cause.to_string());
        set(env, "YARD_LAST_CAUSE", last_cause);
        set(env, "YARD_ROLE", &assignment.group_name);
        let logs = task.files.directory.display();
        set(env, "YARD_LOG_DIR", &logs);
        set(env, "YARD_METRICS_SOCKET", self.shim_dir.join(METRICS_SOCKET).display());
        set(env, "AZ_BATCHAI_STDOUTERR_DIR", &logs);
        if let Some(checkpoint) = &self.launch.checkpoint {
            let directory = self.checkpoint_directory(checkpoint, task.task, task.attempt);
            set(env, "YARD_CHECKPOINT_DIR", directory.display());
            let (from, step) = checkpoint.resume.clone().unwrap_or_default();
            set(env, "YARD_RESUME_FROM", from);
            set(env, "YARD_RESUME_STEP", step);
            let (previous, step) = checkpoint.previous.clone().unwrap_or_default();
            set(env, "YARD_RESUME_PREVIOUS", previous);
            set(env, "YARD_RESUME_PREVIOUS_STEP", step);
            let request = checkpoint::path(&self.scratch);
            set(env, "YARD_CHECKPOINT_REQUEST", request.display());
        }
        if let Some(trial) = &self.launch.trial {
            set(env, "YARD_SEARCH_METRIC", &trial.objective.metric);
        }
        if let Some(end_s) = task.end_s {
            set(env, "YARD_END_TIME", end_s);
        }
        let task_params = assignment.params.iter().find(|params| params.task == task.task);
        for (name, value) in task_params.iter().flat_map(|task_params| &task_params.params) {
            set(env, &format!("YARD_PARAM_{}", name.to_ascii_uppercase()), value);
        }
    }

    fn set_gang(&self, env: &mut Variables) {
        let assignment = &self.orders.assignment;
        let nodes = &assignment.nodes;
        set(env, "YARD_WORLD_SIZE", assignment.world_size());
        set(env, "YARD_LOCAL_WORLD_SIZE", assignment.node().map_or(0, |node| node.ranks));
        set(env, "YARD_NODE_RANK", assignment.node_rank);
        set(env, "YARD_NODE_NAME", &self.orders.settings.node);
        if self.orders.settings.is_managed {
            set(env, "YARD_MANAGED_NODE", "true");
        }
        set(env, "YARD_NUM_NODES", nodes.len());
        let addresses: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
        set(env, "YARD_HOSTS", addresses.join(","));
        set(env, "YARD_MASTER_ADDR", addresses.first().copied().unwrap_or_default());
        if nodes.len() > 1 {
            set(env, "AZ_BATCH_HOST_LIST", addresses.join(","));
        }
        for name in ["AZ_BATCHAI_JOB_MASTER_NODE_IP", "AZ_BATCHAI_MPI_MASTER_NODE"] {
            set(env, name, addresses.first().copied().unwrap_or_default());
        }
        set(env, "AZ_BATCHAI_MOUNT_ROOT", yard_common::environment::BATCH_AI_MOUNT_ROOT);
    }

    fn set_gpus(&self, local_rank: Option<u32>, env: &mut Variables) {
        let assignment = &self.orders.assignment;
        let mut granted = assignment.gpus.as_slice();
        set(env, "YARD_NUM_GPUS", granted.len());
        set(env, "AZ_BATCHAI_NUM_GPUS", granted.len());
        set(env, "AZ_BATCHAI_NUM_GPUS_PER_NODE", granted.len());
        if let (true, Some(local_rank)) = (self.launch.gpus.by_rank, local_rank) {
            let ranks = assignment.node().map_or(1, |node| node.ranks.max(1)) as usize;
            // With more ranks than GPUs, adjacent ranks share a GPU.
            let first_gpu_of = |rank: u32| granted.len() * rank as usize / ranks;
            let first = first_gpu_of(local_rank);
            granted =
                granted.get(first..first_gpu_of(local_rank + 1).max(first + 1)).unwrap_or_default();
        }
        let names: Vec<String> = granted
            .iter()
            .map(|gpu| {
                if self.launch.gpus.by_index {
                    self.index_of(gpu).to_string()
                } else {
                    gpu.uuid.clone()
                }
            })
            .collect();
        set(env, "CUDA_VISIBLE_DEVICES", names.join(","));
        if self.launch.gpus.by_index {
            // By default, CUDA numbers the GPUs fastest first.
            set(env, "CUDA_DEVICE_ORDER", "PCI_BUS_ID");
        }
    }

    /// The CUDA device index of a GPU. CUDA counts only the GPUs that the process can open.
    fn index_of(&self, gpu: &GrantedGpu) -> usize {
        let settings = &self.orders.settings;
        let granted = &self.orders.assignment.gpus;
        let is_filtered =
            settings.cgroups().isolates_gpus() && settings.gpu_nodes.rule(granted).is_some();
        if is_filtered || self.launch.image.is_some() {
            granted.iter().filter(|other| other.index < gpu.index).count()
        } else {
            gpu.index as usize
        }
    }
}

/// Adds variables whose templates refer to other variables. Skips a template that refers to an
/// unset one.
pub(super) fn fill(templates: &[Variable], env: &mut Variables) {
    for template in templates {
        let value = template.fill(|name| env.get(name).map(String::as_str));
        env.extend(value.map(|value| (template.name.to_string(), value)));
    }
}

fn set(env: &mut Variables, name: &str, value: impl ToString) {
    env.insert(name.to_string(), value.to_string());
}
