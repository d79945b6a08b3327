//! The environment of a rank: nothing of the agent's own, all that DESIGN promises, what the steps
//! of preparing add ([`crate::prepare`]), then what the launcher and the job set.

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

/// A variable that marks every process of an assignment; found in `/proc` where there is no
/// cgroup.
pub fn mark(settings: &NodeSettings, tag: &str) -> String {
    format!("YARD_ASSIGNMENT={}/{tag}", settings.root)
}

/// How the marks of all assignments of an agent's directory begin.
pub fn mark_below(root: &Path) -> String {
    format!("YARD_ASSIGNMENT={}/", root.to_string_lossy())
}

impl Sandbox {
    /// The variables of one rank, or of a process that is no rank (`None`).
    pub(super) fn environment(&self, task: &TaskContext, local_rank: Option<u32>) -> Variables {
        let mut all = Variables::new();
        self.set_account(&mut all);
        self.set_image(&mut all);
        self.set_job(task, &mut all);
        self.set_tracker(task.task, &mut all);
        self.set_gang(&mut all);
        self.set_gpus(local_rank, &mut all);
        if let Some(local_rank) = local_rank {
            let rank = self.orders.assignment.first_rank().saturating_add(local_rank);
            set(&mut all, "YARD_RANK", rank);
            set(&mut all, "YARD_LOCAL_RANK", local_rank);
            let before = self.orders.assignment.first_role_rank();
            set(&mut all, "YARD_ROLE_RANK", before.saturating_add(local_rank));
        }
        all.extend(self.variables.clone());
        if self.launch.port.is_some() {
            set(&mut all, "YARD_MASTER_PORT", task.port);
        }
        fill(&self.launch.variables, &mut all);
        let own = self.launch.env.iter();
        all.extend(own.map(|own| (own.name.to_string(), own.value.to_string())));
        match &self.virtual_env {
            Some(own) => virtual_env::enter(own, &mut all),
            // One that was active where it was submitted has other packages.
            None if self.launch.packages.is_some() || self.launch.image.is_some() => {}
            None => {
                virtual_env::activate(&self.launch.env, |path| self.outside(path), &mut all);
            }
        }
        self.set_libraries(&mut all);
        // For `yard report`. It comes last, so that it hides no program of the job.
        if let Some(path) = all.get_mut("PATH") {
            path.push_str(&format!(":{}", self.programs().display()));
        }
        if let Some(first) = self.wrappers() {
            let others = all.get("PATH").map_or("", String::as_str);
            let path = format!("{}:{others}", first.display());
            all.insert("PATH".into(), path);
        }
        let package = python_package::search_path(&self.programs()).display().to_string();
        let own = all.remove("PYTHONPATH").filter(|own| !own.is_empty());
        let parts = [self.modules().map(|it| it.to_string()), own, Some(package)];
        set(&mut all, "PYTHONPATH", Vec::from_iter(parts.into_iter().flatten()).join(":"));
        let (name, value) =
            mark(&self.orders.settings, &yard_agent_base::paths::tag(self.orders.id))
                .split_once('=')
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .unwrap_or_default();
        all.insert(name, value);
        all
    }

    fn set_account(&self, all: &mut Variables) {
        let (account, assignment) = (&self.account, &self.orders.assignment);
        set(all, "HOME", &account.home);
        set(all, "USER", &account.name);
        set(all, "LOGNAME", &account.name);
        set(all, "SHELL", &account.shell);
        set(all, "LANG", "C.UTF-8");
        set(all, "PATH", &self.orders.settings.path);
        set(all, "PYTHONUNBUFFERED", 1);
        let ranks = assignment.node().map_or(1, |node| node.ranks.max(1));
        let cpus = assignment.amounts.cpu_milli / 1_000 / u64::from(ranks);
        set(all, "OMP_NUM_THREADS", cpus.max(1));
    }

    fn set_job(&self, task: &TaskContext, all: &mut Variables) {
        let assignment = &self.orders.assignment;
        set(all, "YARD_JOB_ID", assignment.job);
        set(all, "YARD_JOB_NAME", &assignment.job_name);
        set(all, "YARD_WORKSPACE", &assignment.workspace);
        set(all, "YARD_EXPERIMENT", assignment.experiment.as_deref().unwrap_or_default());
        set(all, "YARD_OWNER", &assignment.owner);
        set(all, "YARD_TASK_INDEX", assignment.shown(task.task));
        set(all, "YARD_TASK_COUNT", assignment.task_count);
        set(all, "YARD_ATTEMPT", task.attempt);
        let last = assignment.last_cause.map_or(String::new(), |cause| cause.to_string());
        set(all, "YARD_LAST_CAUSE", last);
        set(all, "YARD_ROLE", &assignment.group_name);
        let logs = task.files.directory.display();
        set(all, "YARD_LOG_DIR", &logs);
        set(all, "YARD_METRICS_SOCKET", self.home.join(METRICS_SOCKET).display());
        set(all, "AZ_BATCHAI_STDOUTERR_DIR", &logs);
        if let Some(checkpoint) = &self.launch.checkpoint {
            let directory = self.checkpoint_directory(checkpoint, task.task, task.attempt);
            set(all, "YARD_CHECKPOINT_DIR", directory.display());
            let (from, step) = checkpoint.resume.clone().unwrap_or_default();
            set(all, "YARD_RESUME_FROM", from);
            set(all, "YARD_RESUME_STEP", step);
            let (previous, step) = checkpoint.previous.clone().unwrap_or_default();
            set(all, "YARD_RESUME_PREVIOUS", previous);
            set(all, "YARD_RESUME_PREVIOUS_STEP", step);
            let request = checkpoint::path(&self.scratch);
            set(all, "YARD_CHECKPOINT_REQUEST", request.display());
        }
        self.launch
            .trial
            .iter()
            .for_each(|it| set(all, "YARD_SEARCH_METRIC", &it.objective.metric));
        if let Some(end_s) = task.end_s {
            set(all, "YARD_END_TIME", end_s);
        }
        let of_task = assignment.params.iter().find(|params| params.task == task.task);
        for (name, value) in of_task.iter().flat_map(|of_task| &of_task.params) {
            set(all, &format!("YARD_PARAM_{}", name.to_ascii_uppercase()), value);
        }
    }

    fn set_gang(&self, all: &mut Variables) {
        let assignment = &self.orders.assignment;
        let nodes = &assignment.nodes;
        set(all, "YARD_WORLD_SIZE", assignment.world_size());
        set(all, "YARD_LOCAL_WORLD_SIZE", assignment.node().map_or(0, |node| node.ranks));
        set(all, "YARD_NODE_RANK", assignment.node_rank);
        set(all, "YARD_NODE_NAME", &self.orders.settings.node);
        if self.orders.settings.is_managed {
            set(all, "YARD_MANAGED_NODE", "true");
        }
        set(all, "YARD_NUM_NODES", nodes.len());
        let addresses: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
        set(all, "YARD_HOSTS", addresses.join(","));
        set(all, "YARD_MASTER_ADDR", addresses.first().copied().unwrap_or_default());
        if nodes.len() > 1 {
            set(all, "AZ_BATCH_HOST_LIST", addresses.join(","));
        }
        for name in ["AZ_BATCHAI_JOB_MASTER_NODE_IP", "AZ_BATCHAI_MPI_MASTER_NODE"] {
            set(all, name, addresses.first().copied().unwrap_or_default());
        }
        set(all, "AZ_BATCHAI_MOUNT_ROOT", yard_common::environment::BATCH_AI_MOUNT_ROOT);
    }

    fn set_gpus(&self, local_rank: Option<u32>, all: &mut Variables) {
        let assignment = &self.orders.assignment;
        let mut granted = assignment.gpus.as_slice();
        set(all, "YARD_NUM_GPUS", granted.len());
        set(all, "AZ_BATCHAI_NUM_GPUS", granted.len());
        set(all, "AZ_BATCHAI_NUM_GPUS_PER_NODE", granted.len());
        if let (true, Some(local_rank)) = (self.launch.gpus.by_rank, local_rank) {
            let ranks = assignment.node().map_or(1, |node| node.ranks.max(1)) as usize;
            // With more ranks than GPUs, neighbours share one.
            let bound = |rank: u32| granted.len() * rank as usize / ranks;
            let first = bound(local_rank);
            granted = granted.get(first..bound(local_rank + 1).max(first + 1)).unwrap_or_default();
        }
        let names: Vec<String> = granted
            .iter()
            .map(|gpu| match self.launch.gpus.by_index {
                true => self.index_of(gpu).to_string(),
                false => gpu.uuid.clone(),
            })
            .collect();
        set(all, "CUDA_VISIBLE_DEVICES", names.join(","));
        if self.launch.gpus.by_index {
            // By itself CUDA counts from the fastest.
            set(all, "CUDA_DEVICE_ORDER", "PCI_BUS_ID");
        }
    }

    /// The number that CUDA has for a GPU: it counts those that it can open.
    fn index_of(&self, gpu: &GrantedGpu) -> usize {
        let (settings, granted) = (&self.orders.settings, &self.orders.assignment.gpus);
        let is_filtered =
            settings.cgroups().keeps_gpus_apart() && settings.gpu_nodes.rule(granted).is_some();
        match is_filtered || self.launch.image.is_some() {
            true => granted.iter().filter(|other| other.index < gpu.index).count(),
            false => gpu.index as usize,
        }
    }
}

/// Adds variables whose templates name others. One that names what is not there is left out.
pub(super) fn fill(templates: &[Variable], all: &mut Variables) {
    for template in templates {
        let value = template.fill(|name| all.get(name).map(String::as_str));
        all.extend(value.map(|value| (template.name.to_string(), value)));
    }
}

fn set(all: &mut Variables, name: &str, value: impl ToString) {
    all.insert(name.to_string(), value.to_string());
}
