//! The compiled job: only the parts of a job spec that decisions depend on.
//!
//! The full spec is kept next to the compiled job as canonical text, which the state stores but
//! never parses. A job is compiled once, at submission (`docs/adr/state.md`).
//!
//! A *shape* here is a [`TaskShape`], the resources that one task needs, and not a machine type.

mod auto;
mod owner_secrets;
mod retention;
mod scheduling;
mod sizing;

pub use crate::agent::Isolation as IsolationClass;
pub use auto::{NodeSize, SmallestNode};
pub use owner_secrets::{OwnerSecrets, SubmittedSecret};
pub use retention::Retention;
pub use sizing::GangSizing;

use crate::command::capability;
use crate::locality::LocalityKeys;
use crate::portal::Subscription;
use crate::retry::RetryPolicy;
use crate::search::SearchPolicy;
use minicbor::{Decode, Encode};
use yard_common::cause::PrepareStep;
use yard_common::gpu::GpuRequest;
use yard_common::id::{JobId, PoolId, TaskRange};
use yard_common::{Bytes, ExitCause};

/// A compiled job. The default is a base for tests and simulations: it uses no optional feature,
/// and needs a name and a shape to be valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CompiledJob {
    /// The job's name, which need not be unique.
    #[n(0)]
    pub name: Box<str>,
    /// The resources that one task needs.
    #[n(1)]
    pub shape: TaskShape,
    /// From -1000 to 1000. Jobs with a higher priority are scheduled first.
    #[n(2)]
    pub priority: i32,
    /// The time limit of one attempt, in milliseconds.
    #[n(3)]
    pub time_limit_ms: Option<u64>,
    /// The earliest start, in milliseconds UTC since 1970.
    #[n(4)]
    pub not_before_wall_ms: Option<u64>,
    /// The jobs that this job depends on.
    #[n(5)]
    pub dependencies: Dependencies,
    /// Whether the job is submitted in the held state.
    #[n(6)]
    pub starts_held: bool,
    /// Whether the job may be preempted; `None` for its queue's default.
    #[n(7)]
    pub preemptible: Option<bool>,
    /// Whether and when a task is retried after an attempt that did not succeed.
    #[n(8)]
    pub retry: RetryPolicy,
    /// The time from the stop signal to the kill, in milliseconds.
    #[n(9)]
    pub grace_ms: u64,
    /// How long a node may prepare, in milliseconds.
    #[n(10)]
    pub prepare_timeout_ms: u64,
    /// What happens to the ranks when a node becomes unreachable.
    #[n(11)]
    pub isolation: IsolationPolicy,
    /// Which ranks' exits decide the outcome of an attempt.
    #[n(12)]
    pub success_rule: SuccessRule,
    /// The tasks of an array, a search or a batch scoring job; `None` for a job with a single task.
    #[n(13)]
    pub array: Option<TaskArray>,
    /// The job's remaining alternative shapes (`any_of` in a job file), in order of preference. The
    /// current one, `shape`, is not among them.
    #[n(14)]
    pub other_shapes: Vec<TaskShape>,
    /// How long all ranks may be stalled (show no activity) before the attempt is stopped, in
    /// milliseconds; `None` for no limit.
    #[n(15)]
    pub stall_timeout_ms: Option<u64>,
    /// The paths that must exist on the job's nodes, as far as they are known at submission.
    #[n(16)]
    pub required_paths: Option<RequiredPaths>,
    /// The code that was uploaded with the job.
    #[n(17)]
    pub code: Option<Box<CodeRef>>,
    /// Identifies the job's data that nodes may have cached; `None` if there is nothing to copy or
    /// install.
    #[n(18)]
    pub locality: Option<Box<LocalityKeys>>,
    /// How long a stop waits for a checkpoint; `None` if the job reports no checkpoints.
    #[n(19)]
    pub checkpoint: Option<CheckpointPolicy>,
    /// The gang's spares, and when it may shrink or grow; `None` for a fixed-size gang without
    /// spares.
    #[n(20)]
    pub sizing: Option<GangSizing>,
    /// Present for a hyperparameter search.
    #[n(21)]
    pub search: Option<Box<SearchPolicy>>,
    /// Present for a batch scoring job: the items per batch.
    #[n(22)]
    pub batch_size: Option<u32>,
    /// The events that are sent to webhooks.
    #[n(23)]
    pub subscriptions: Option<Vec<Subscription>>,
    /// The index of `shape` in the order of preference. `None` means 0: the job has never switched
    /// to another shape.
    #[n(24)]
    pub shape_index: Option<u8>,
    /// `Some(true)` if the job has `auto_resume`, from its file or its queue. Never `Some(false)`.
    #[n(25)]
    pub auto_resume_marker: Option<bool>,
    /// `Some(true)` if the job's preparation may be slow, as with a `prepare` command or an image.
    /// Scheduling then allows it the whole `prepare_timeout_ms`. Never `Some(false)`.
    #[n(26)]
    pub slow_preparation_marker: Option<bool>,
    /// `Some(true)` if the job waits for its owner's other jobs with the same name. Never
    /// `Some(false)`.
    #[n(27)]
    pub singleton_marker: Option<bool>,
    /// The job's secrets that belong to its owner; `None` if there are none.
    #[n(28)]
    pub owner_secrets: Option<Box<OwnerSecrets>>,
    /// A hash of the annotation `original-name`, by which singletons tell apart jobs whose names a
    /// client has had to simplify.
    #[n(29)]
    pub original_name_hash: Option<u64>,
    /// `Some(true)` if the default shell stops at the first command that fails. Never
    /// `Some(false)`.
    #[n(30)]
    pub stop_at_failure_marker: Option<bool>,
    /// A batch scoring job fails if more of its items fail; `None` if any number may.
    #[n(31)]
    pub failed_items_max: Option<u32>,
    /// The array that this job completes.
    #[n(32)]
    pub retry_of: Option<Box<RetriedArray>>,
    /// `Some(true)` if the job's spec names a writable path that other nodes may share. Never
    /// `Some(false)`.
    #[n(33)]
    pub shared_storage_marker: Option<bool>,
    /// The versions of named data that the job reads; `None` if there are none.
    #[n(34)]
    pub pinned_data: Option<Box<[crate::state::DataKey]>>,
    /// When the job's stored files expire. `None` if it saves no results, or was submitted below
    /// the feature level `VERIFIED_RESULTS`.
    #[n(35)]
    pub retention: Option<Box<Retention>>,
    /// `Some(true)` for an array whose only results are outputs that the cluster stores, so that a
    /// node can save those of a whole chain together. Never `Some(false)`.
    #[n(36)]
    pub chained_outputs_marker: Option<bool>,
    /// `Some(true)` if the job has got snapshots of its working directory after its submission.
    /// Its shape then lacks their capabilities, which all agents have. Never `Some(false)`.
    #[n(37)]
    pub protection_marker: Option<bool>,
    /// The job of which this one is a retry, as the submitter has named it. It may not exist.
    #[n(38)]
    pub retried_job: Option<JobId>,
}

/// A finished array of which a new job repeats some tasks, and inherits the others.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RetriedArray {
    /// The array.
    #[n(0)]
    pub job: yard_common::id::JobId,
    /// The positions of the repeated tasks, in ascending order; empty for all that did not succeed.
    #[n(1)]
    pub tasks: Vec<TaskRange>,
}

impl CompiledJob {
    /// The secrets whose values were passed at submission.
    #[must_use]
    pub fn submitted_secrets(&self) -> &[SubmittedSecret] {
        self.owner_secrets.as_ref().map_or(&[], |secrets| &secrets.submitted)
    }

    /// The total size of their ciphertexts.
    #[must_use]
    pub fn submitted_secret_bytes(&self) -> u64 {
        self.submitted_secrets().iter().map(|secret| secret.ciphertext.len() as u64).sum()
    }

    /// Whether the job restarts after hangs and transient errors.
    #[must_use]
    pub fn auto_resumes(&self) -> bool {
        self.auto_resume_marker.is_some()
    }
}

/// How long a stop waits for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CheckpointPolicy {
    /// The wait after the request, and after each report that the save is still under way, in
    /// milliseconds (`checkpoint.notice` in a job file).
    #[n(0)]
    pub wait_ms: u64,
    /// The limit on the total wait after the request, in milliseconds (`checkpoint.max_grace` in a
    /// job file). If `wait_ms` is longer, that is the limit.
    #[n(1)]
    pub total_wait_ms_max: u64,
}

/// Paths that a job needs on its nodes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RequiredPaths {
    /// The working directory of the ranks.
    #[n(0)]
    pub workdir: Option<Box<str>>,
    /// The program: an absolute path, or a name that is searched in the default `PATH`.
    #[n(1)]
    pub program: Option<Box<str>>,
    /// The paths of the inputs, in the order of the inputs' ids. A path is empty if the input is
    /// optional or cannot be checked on the node.
    #[n(2)]
    pub inputs: Option<Vec<Box<str>>>,
}

impl RequiredPaths {
    /// All required paths.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        let inputs = self.inputs.iter().flatten().filter(|path| !path.is_empty());
        self.workdir.iter().chain(&self.program).chain(inputs).map(|path| &**path)
    }

    /// The required path that was missing, if `cause` means that an attempt did not find one.
    #[must_use]
    pub fn missing_path(&self, cause: ExitCause) -> Option<&str> {
        match cause {
            ExitCause::PrepareFailed(PrepareStep::Workdir) => self.workdir.as_deref(),
            // The errno values are ENOENT and ENOTDIR.
            ExitCause::StartFailed(2 | 20) => self.program.as_deref(),
            ExitCause::InputMissing(input_index) => {
                let input = self.inputs.as_ref()?.get(usize::from(input_index))?;
                Some(&**input).filter(|path| !path.is_empty())
            }
            _ => None,
        }
    }
}

/// Which exits decide the outcome of an attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum SuccessRule {
    /// The attempt succeeds when every rank exits with 0. Any other exit stops the gang.
    #[default]
    #[n(0)]
    EveryRank,
    /// Only the exit of rank 0 counts, as with the launchers `custom` and `mpi`. That rank runs on
    /// the first node of the first group.
    #[n(1)]
    FirstRank,
}

/// Refers to a job's code bundle: the files that were uploaded with it. The coordinators keep them
/// outside of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CodeRef {
    /// SHA-256 of the bundle's manifest, which lists the hash of each file.
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    pub manifest_sha256: [u8; 32],
    /// The total size of the files.
    #[n(1)]
    pub total_bytes: u64,
    /// The number of files.
    #[n(2)]
    pub file_count: u32,
    /// The git revision of the files, for display. It ends with `+` if they have uncommitted
    /// changes.
    #[n(3)]
    pub revision: Option<Box<str>>,
}

impl CompiledJob {
    /// The tasks of the job. A job that is not an array has the single task 0.
    #[must_use]
    pub fn tasks(&self) -> TaskRange {
        self.array.as_ref().map_or(TaskRange::one(0), |array| array.tasks)
    }

    /// Whether each task needs several nodes at the same time.
    #[must_use]
    pub fn is_multi_node(&self) -> bool {
        self.shape.nodes_min() > 1
    }

    /// Whether a task's exit is reported only after its outputs have been collected, and its writes
    /// to remote volumes have been uploaded.
    #[must_use]
    pub fn saves_results(&self) -> bool {
        let mut required_capabilities = self.shape.selector.required_capabilities.iter().flatten();
        self.protection_marker.is_some()
            || required_capabilities.any(|name| **name == *capability::SAVE)
    }

    /// Whether the cluster copies the job's checkpoints from the nodes' own disks.
    #[must_use]
    pub fn has_managed_checkpoints(&self) -> bool {
        let mut required_capabilities = self.shape.selector.required_capabilities.iter().flatten();
        self.protection_marker.is_some()
            || self.checkpoint.is_some()
                && required_capabilities.any(|name| **name == *capability::MANAGED_CHECKPOINTS)
    }

    /// Whether the job's managed checkpoints are snapshots of its `checkpoint.path`.
    #[must_use]
    pub fn has_snapshots(&self) -> bool {
        let mut required_capabilities = self.shape.selector.required_capabilities.iter().flatten();
        self.protection_marker.is_some()
            || required_capabilities.any(|name| **name == *capability::SNAPSHOTS)
    }

    /// Whether the job's managed checkpoints may have files that are hashed in chunks.
    #[must_use]
    pub fn has_chunked_checkpoints(&self) -> bool {
        let mut required_capabilities = self.shape.selector.required_capabilities.iter().flatten();
        self.protection_marker.is_some()
            || required_capabilities.any(|name| **name == *capability::CHECKPOINT_CHUNKS)
    }

    /// Whether the job has `checkpoint.restore: own`.
    #[must_use]
    pub fn restores_own_part(&self) -> bool {
        let mut required_capabilities = self.shape.selector.required_capabilities.iter().flatten();
        required_capabilities.any(|name| **name == *capability::RESTORE_OWN_PART)
    }

    /// Whether the job has `checkpoint.path`, `format` or `resume_flag`. The capability of the last
    /// two also covers `per_task`, which has no use with managed checkpoints.
    pub(crate) fn resumes_unmodified_program(&self) -> bool {
        let mut required_capabilities = self.shape.selector.required_capabilities.iter().flatten();
        self.has_snapshots()
            || required_capabilities.any(|name| **name == *capability::CHECKPOINT_RESUME)
    }

    /// Whether the job's command starts job steps (`launch: steps`).
    #[must_use]
    pub fn has_steps(&self) -> bool {
        let mut required_capabilities = self.shape.selector.required_capabilities.iter().flatten();
        required_capabilities.any(|name| **name == *capability::STEPS)
    }

    /// Whether the job's tasks report progress to the leader: they are trials or batch workers.
    #[must_use]
    pub fn is_search_or_batch(&self) -> bool {
        self.search.is_some() || self.batch_size.is_some()
    }

    /// The memory that the trials of a search occupy on each coordinator, in bytes; 0 for other
    /// jobs. It counts toward the owner's quota.
    #[must_use]
    pub fn search_memory_bytes(&self) -> u64 {
        self.search.as_ref().map_or(0, |search| search.trial_state_bytes)
    }

    /// Whether the job's ranks run in an image.
    #[must_use]
    pub fn has_image(&self) -> bool {
        self.shape
            .selector
            .required_capabilities
            .iter()
            .flatten()
            .any(|name| **name == *capability::IMAGE)
    }

    /// Adds a capability that the job's nodes must have, to all of the job's shapes. Returns true
    /// if any shape did not require it before.
    pub fn require_capability(&mut self, name: &str) -> bool {
        let mut is_new = false;
        for shape in std::iter::once(&mut self.shape).chain(&mut self.other_shapes) {
            let capabilities = shape.selector.required_capabilities.get_or_insert_default();
            if let Err(index) = capabilities.binary_search_by(|required| (**required).cmp(name)) {
                capabilities.insert(index, name.into());
                is_new = true;
            }
        }
        is_new
    }

    /// Whether the job's tasks can run as a chain, in turn on one allocation.
    ///
    /// Only single-node tasks can, and not if:
    /// - isolation is strict: an attempt then ends when none of its processes remains, and the
    ///   processes of different tasks cannot be distinguished within one allocation;
    /// - results are saved before a task ends, because the next task would wait too;
    /// - the tasks write checkpoints: they run long, and each resumes from its own;
    /// - they run in an image, because each task must get an unmodified image;
    /// - they are trials or batch workers;
    /// - they start steps, because a shim manages the steps of only one task;
    /// - the job sets `metrics` or `tracker`, because a metric reader serves only one task.
    #[must_use]
    pub fn can_chain(&self) -> bool {
        let mut required_capabilities = self.shape.selector.required_capabilities.iter().flatten();
        let has_metric_sources = required_capabilities.any(|name| **name == *capability::METRICS);
        self.shape.is_single_node()
            && self.isolation.class != IsolationClass::Strict
            && (!self.saves_results() || self.chained_outputs_marker.is_some())
            && self.checkpoint.is_none()
            && !self.has_image()
            && !self.is_search_or_batch()
            && !self.has_steps()
            && !has_metric_sources
    }
}

/// An array of tasks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskArray {
    /// The task numbers that the state uses, called *positions*. They equal the indices that users
    /// see, unless those have gaps; see `user_indices`.
    #[n(0)]
    pub tasks: TaskRange,
    /// How many tasks may hold resources concurrently.
    #[n(1)]
    pub running_max: Option<u32>,
    /// After this many tasks have failed, pending tasks are cancelled; running tasks continue. 0
    /// counts as 1.
    #[n(2)]
    pub failures_max: Option<u32>,
    /// The task indices that users see, in ascending order, if they have gaps. Otherwise this is
    /// empty, and the positions are the indices.
    #[n(3)]
    #[cbor(default)]
    pub user_indices: Vec<TaskRange>,
}

/// The jobs that a job depends on (`after` in a job file). All are older than that job, so there
/// can be no cycle.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Dependencies {
    /// Jobs that must have succeeded.
    #[n(0)]
    pub on_success: Vec<JobId>,
    /// Jobs that must have finished, with any outcome.
    #[n(1)]
    pub on_any_outcome: Vec<JobId>,
    /// Jobs that must have finished without success.
    #[n(2)]
    pub on_failure: Vec<JobId>,
    /// Arrays with the same indices (`after.each`): task `i` waits for the success of their task
    /// `i`.
    #[n(3)]
    pub per_index: Vec<JobId>,
}

impl Dependencies {
    /// The dependencies on whole jobs, as opposed to per-index ones, each with its required
    /// outcome.
    pub fn whole_jobs(&self) -> impl Iterator<Item = (JobId, RequiredOutcome)> {
        let on_success = self.on_success.iter().map(|job| (*job, RequiredOutcome::Success));
        let on_any_outcome = self.on_any_outcome.iter().map(|job| (*job, RequiredOutcome::Any));
        let on_failure = self.on_failure.iter().map(|job| (*job, RequiredOutcome::Failure));
        on_success.chain(on_any_outcome).chain(on_failure)
    }

    /// The ids of all dependencies, including the per-index ones.
    pub fn job_ids(&self) -> impl Iterator<Item = JobId> {
        self.whole_jobs().map(|(job, _)| job).chain(self.per_index.iter().copied())
    }
}

/// The outcome that a job requires of a dependency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredOutcome {
    /// `Succeeded`.
    Success,
    /// Any terminal state.
    Any,
    /// `Failed` or `Cancelled`.
    Failure,
}

/// The resources that one task needs; unrelated to a provider's machine shape. The state stores
/// equal shapes only once, so that the scheduler checks the fit once for all their tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct TaskShape {
    /// The required pool; `None` for any pool that the queue allows.
    #[n(0)]
    pub pool: Option<PoolId>,
    /// Whether the task takes whole nodes, regardless of the amounts that it requests.
    #[n(1)]
    pub is_exclusive: bool,
    /// The groups of the gang; they start together.
    #[n(2)]
    #[cbor(decode_with = "crate::encoding::decode_list_with_exact_capacity")]
    pub groups: Vec<Group>,
    /// The constraints on the choice of nodes (`place` in a job file).
    #[n(3)]
    pub selector: NodeSelector,
}

impl TaskShape {
    /// The minimum number of nodes of the gang.
    #[must_use]
    pub fn nodes_min(&self) -> u32 {
        self.groups.iter().fold(0, |sum, group| sum.saturating_add(group.nodes_min))
    }

    /// Whether the shape is a single group with a single node.
    #[must_use]
    pub fn is_single_node(&self) -> bool {
        self.groups.len() == 1 && self.groups[0].nodes_max == 1
    }
}

/// Nodes of a gang that run the same command with the same resources: a role of the job file. A job
/// without roles has one group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Group {
    /// The name of the role; `main` for a job without roles.
    #[n(0)]
    pub name: Box<str>,
    /// The minimum number of distinct nodes, including spares.
    #[n(1)]
    pub nodes_min: u32,
    /// The maximum number of distinct nodes; more than `nodes_min` if the group is elastic.
    #[n(2)]
    pub nodes_max: u32,
    /// Ranks per node.
    #[n(3)]
    pub ranks_per_node: u32,
    /// CPUs per node, in thousandths.
    #[n(4)]
    pub cpus: RequestedAmount,
    /// Memory per node, in bytes.
    #[n(5)]
    pub memory: RequestedAmount,
    /// Scratch disk per node, in bytes; 0 if only the node's capacity limits it.
    #[n(6)]
    pub disk: Bytes,
    /// GPUs per node.
    #[n(7)]
    pub gpus: GpuRequest,
}

/// An amount that a job specifies, or lets the cluster choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum RequestedAmount {
    /// Chosen by the cluster. With GPUs, the job gets the same fraction of a node's CPUs and memory
    /// as of its GPUs. Without GPUs, it gets one CPU per rank, and the same fraction of memory as
    /// of CPUs. See [`Group::auto_amounts`].
    #[n(0)]
    Auto,
    /// A fixed amount, in thousandths of a CPU or in bytes.
    #[n(1)]
    Exactly(#[n(0)] u64),
}

/// Which nodes a gang may use.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct NodeSelector {
    /// Labels that every node must carry, sorted by key.
    #[n(0)]
    pub labels: Vec<(String, String)>,
    /// Names of nodes that must not be used.
    #[n(1)]
    pub exclude_nodes: Vec<String>,
    /// Names of the only nodes that may be used; empty if any node may be used.
    #[n(2)]
    pub only_nodes: Vec<String>,
    /// A topology level, such as `rack`: all nodes of the gang must then be in one rack
    /// (`place.within`).
    #[n(3)]
    pub required_topology_level: Option<String>,
    /// Like `required_topology_level`, but only a preference (`place.prefer`).
    #[n(4)]
    pub preferred_topology_level: Option<String>,
    /// The capabilities that every node must have, sorted. `None` if the job needs none. See
    /// [`crate::command::capability`].
    #[n(5)]
    pub required_capabilities: Option<Vec<Box<str>>>,
    /// `Some(true)` requires spot machines, `Some(false)` excludes them, and `None` allows both.
    #[n(6)]
    pub spot: Option<bool>,
}

/// What happens when a node of an attempt becomes unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct IsolationPolicy {
    /// The isolation class.
    #[n(0)]
    pub class: IsolationClass,
    /// The job's own lease duration (`isolation.lease`), in milliseconds; `None` for the pool's. It
    /// does not change the node's lease. If it is longer, the job's ranks survive a partition for
    /// longer, by the difference.
    #[n(1)]
    pub lease_ms: Option<u64>,
}

impl Default for IsolationPolicy {
    fn default() -> IsolationPolicy {
        IsolationPolicy { class: IsolationClass::Fenced, lease_ms: None }
    }
}
