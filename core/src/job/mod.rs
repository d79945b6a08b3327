//! The compiled job: what decisions need of a job spec, and no more.
//!
//! The spec itself travels beside it as canonical text, which the state keeps but never parses.
//! A job is compiled once, where it is submitted (`docs/adr/0005`).

mod auto;
mod compile;
mod scheduling;
mod sizing;

pub use crate::agent::Isolation as IsolationClass;
pub use crate::launch::Decides;
pub use auto::{Floor, Size};
pub use compile::{Context, compile};
pub use sizing::Sizing;

use crate::command::capability;
use crate::launch::CodeRef;
use crate::locality::LocalityKeys;
use crate::portal::Subscription;
use crate::retry::RetryPolicy;
use crate::search::SearchPolicy;
use minicbor::{Decode, Encode};
use yard_common::cause::PrepareStep;
use yard_common::gpu::GpuRequest;
use yard_common::id::{JobId, PoolId, TaskRange};
use yard_common::{Bytes, ExitCause};

/// A job as decisions see it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JobPlan {
    /// Name; not unique.
    #[n(0)]
    pub name: Box<str>,
    /// What one task needs.
    #[n(1)]
    pub shape: Shape,
    /// Later is lower; -1000 to 1000.
    #[n(2)]
    pub priority: i32,
    /// Limit of one attempt in milliseconds.
    #[n(3)]
    pub time_limit_ms: Option<u64>,
    /// Not before this time, in milliseconds UTC since 1970.
    #[n(4)]
    pub not_before_wall_ms: Option<u64>,
    /// Jobs that it waits for.
    #[n(5)]
    pub after: Dependencies,
    /// Held from the start.
    #[n(6)]
    pub hold: bool,
    /// Whether its resources may be taken for others; `None`: as its queue says.
    #[n(7)]
    pub preemptible: Option<bool>,
    /// What happens after an attempt that did not succeed.
    #[n(8)]
    pub retry: RetryPolicy,
    /// From the stop signal to the kill, in milliseconds.
    #[n(9)]
    pub grace_ms: u64,
    /// How long a node may prepare, in milliseconds.
    #[n(10)]
    pub prepare_ms: u64,
    /// What happens when a machine falls silent.
    #[n(11)]
    pub isolation: Isolation,
    /// Which exits decide the attempt.
    #[n(12)]
    pub decides: Decides,
    /// Present for an array.
    #[n(13)]
    pub array: Option<Array>,
    /// Its other shapes, in order of preference.
    #[n(14)]
    pub any_of: Vec<Shape>,
    /// After how much silence of all ranks an attempt ends, in milliseconds; none: never.
    #[n(15)]
    pub stall_kill_ms: Option<u64>,
    /// What it needs of the file systems of its machines, as far as it is known before it runs.
    #[n(16)]
    pub needs: Option<RequiredPaths>,
    /// The files that are shipped with it.
    #[n(17)]
    pub code: Option<Box<CodeRef>>,
    /// Names what nodes may have of it already; none: there is nothing to copy or install.
    #[n(18)]
    pub locality: Option<Box<LocalityKeys>>,
    /// How long a stop waits for a checkpoint; none: the job reports none.
    #[n(19)]
    pub checkpoint: Option<CheckpointPolicy>,
    /// Its spares, and how it changes its size; none: it has none, and does not.
    #[n(20)]
    pub sizing: Option<Sizing>,
    /// Present for a hyperparameter search.
    #[n(21)]
    pub search: Option<Box<SearchPolicy>>,
    /// Present for a batch scoring job: the items per batch.
    #[n(22)]
    pub batch_size: Option<u32>,
    /// The events that are sent to webhooks.
    #[n(23)]
    pub notify: Option<Vec<Subscription>>,
    /// The position of `shape` in the order of preference; none: the first.
    #[n(24)]
    pub chosen: Option<u8>,
}

/// How long a stop waits for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CheckpointPolicy {
    /// From the request, and from each report of progress, in milliseconds.
    #[n(0)]
    pub notice_ms: u64,
    /// From the request at most, unless the notice is longer, in milliseconds.
    #[n(1)]
    pub max_grace_ms: u64,
}

/// Paths that a job needs on its machines.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RequiredPaths {
    /// Where its ranks start.
    #[n(0)]
    pub workdir: Option<Box<str>>,
    /// What they run: an absolute path, or a name that is looked for in the usual directories.
    #[n(1)]
    pub program: Option<Box<str>>,
    /// Its inputs, sorted by their ids; empty: it does without, or it lies elsewhere.
    #[n(2)]
    pub inputs: Option<Vec<Box<str>>>,
}

impl RequiredPaths {
    /// All of them.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        let inputs = self.inputs.iter().flatten().filter(|path| !path.is_empty());
        self.workdir.iter().chain(&self.program).chain(inputs).map(|path| &**path)
    }

    /// What an attempt did not find that ended so.
    #[must_use]
    pub fn missed(&self, cause: ExitCause) -> Option<&str> {
        match cause {
            ExitCause::PrepareFailed(PrepareStep::Workdir) => self.workdir.as_deref(),
            // ENOENT, ENOTDIR.
            ExitCause::StartFailed(2 | 20) => self.program.as_deref(),
            ExitCause::InputMissing(at) => {
                let input = self.inputs.as_ref()?.get(usize::from(at))?;
                Some(&**input).filter(|path| !path.is_empty())
            }
            _ => None,
        }
    }
}

impl JobPlan {
    /// The tasks of the job; the single task of a job that is no array is 0.
    #[must_use]
    pub fn tasks(&self) -> TaskRange {
        self.array.as_ref().map_or(TaskRange::one(0), |array| array.tasks)
    }

    /// Whether each task needs several nodes: what comes free one by one is no help to it.
    #[must_use]
    pub fn is_gang(&self) -> bool {
        self.shape.nodes_min() > 1
    }

    /// Whether what a task leaves is saved before its end is told.
    #[must_use]
    pub fn saves(&self) -> bool {
        let mut needs = self.shape.place.needs.iter().flatten();
        needs.any(|name| **name == *capability::SAVE)
    }

    /// Whether its tasks are trials or batch workers.
    #[must_use]
    pub fn reports_progress(&self) -> bool {
        self.search.is_some() || self.batch_size.is_some()
    }

    /// The memory that the trials of a search count for.
    #[must_use]
    pub fn trial_bytes(&self) -> u64 {
        self.search.as_ref().map_or(0, |search| search.bytes)
    }

    /// Whether its ranks run in an image.
    #[must_use]
    pub fn has_image(&self) -> bool {
        self.shape.place.needs.iter().flatten().any(|name| **name == *capability::IMAGE)
    }

    /// Adds a capability that its nodes must have. Returns whether it is new.
    pub fn require(&mut self, name: &str) -> bool {
        let mut is_new = false;
        for shape in std::iter::once(&mut self.shape).chain(&mut self.any_of) {
            let needs = shape.place.needs.get_or_insert_default();
            if let Err(at) = needs.binary_search_by(|one| (**one).cmp(name)) {
                needs.insert(at, name.into());
                is_new = true;
            }
        }
        is_new
    }

    /// Whether tasks of it can run in turn on one allocation. A strict attempt ends when nothing
    /// of it is left on the node, which cannot be told apart within one allocation. Where the end
    /// of a task waits until its output is saved, the next one would wait too. Tasks with
    /// checkpoints are long, and each resumes from its own. Each task finds its image as it is.
    /// The reader of metric sources serves one task.
    #[must_use]
    pub fn chains(&self) -> bool {
        self.shape.is_single_node()
            && self.isolation.class != IsolationClass::Strict
            && !self.saves()
            && self.checkpoint.is_none()
            && !self.has_image()
            && !self.reports_progress()
            && !self.shape.place.needs.iter().flatten().any(|name| **name == *capability::METRICS)
    }
}

/// An array of tasks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Array {
    /// Its positions.
    #[n(0)]
    pub tasks: TaskRange,
    /// Tasks that may hold resources at the same time.
    #[n(1)]
    pub running_max: Option<u32>,
    /// Failed tasks after which no more start: those that wait are cancelled, those that run go on.
    /// 0 counts as 1.
    #[n(2)]
    pub failures_max: Option<u32>,
    /// The indices that people know the tasks by, in rising order, where they have gaps; else
    /// empty: positions are the indices.
    #[n(3)]
    #[cbor(default)]
    pub shown: Vec<TaskRange>,
}

/// Jobs that a job waits for. They are all older than it, so that no circle can arise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Dependencies {
    /// Must have succeeded.
    #[n(0)]
    pub ok: Vec<JobId>,
    /// Must have ended.
    #[n(1)]
    pub any: Vec<JobId>,
    /// Must have ended without success.
    #[n(2)]
    pub failed: Vec<JobId>,
    /// Arrays of the same indices: task `i` waits for the success of their task `i`.
    #[n(3)]
    pub each: Vec<JobId>,
}

impl Dependencies {
    /// Every job that is waited for as a whole, with what is asked of it.
    pub fn whole(&self) -> impl Iterator<Item = (JobId, RequiredOutcome)> {
        let ok = self.ok.iter().map(|job| (*job, RequiredOutcome::Success));
        let any = self.any.iter().map(|job| (*job, RequiredOutcome::End));
        let failed = self.failed.iter().map(|job| (*job, RequiredOutcome::Failure));
        ok.chain(any).chain(failed)
    }

    /// Every job that is waited for.
    pub fn all(&self) -> impl Iterator<Item = JobId> {
        self.whole().map(|(job, _)| job).chain(self.each.iter().copied())
    }
}

/// What a job asks of the end of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredOutcome {
    /// `Succeeded`.
    Success,
    /// Any end.
    End,
    /// `Failed` or `Cancelled`.
    Failure,
}

/// What one task needs. Interned: tasks of equal shape share one, so that the scheduler answers
/// "does it fit" once for all of them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Shape {
    /// The only pool that will do; `None`: any that the queue allows.
    #[n(0)]
    pub pool: Option<PoolId>,
    /// Whole machines, whatever is asked of them.
    #[n(1)]
    pub exclusive: bool,
    /// The groups of the gang; they start together.
    #[n(2)]
    #[cbor(decode_with = "crate::encoding::exact_list")]
    pub groups: Vec<Group>,
    /// How its nodes may lie.
    #[n(3)]
    pub place: NodeSelector,
}

impl Shape {
    /// Nodes of the gang at least.
    #[must_use]
    pub fn nodes_min(&self) -> u32 {
        self.groups.iter().fold(0, |sum, group| sum.saturating_add(group.nodes_min))
    }

    /// Whether it is one group of one node.
    #[must_use]
    pub fn is_single_node(&self) -> bool {
        self.groups.len() == 1 && self.groups[0].nodes_max == 1
    }
}

/// Nodes of a gang that run the same command with the same resources.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Group {
    /// Role name.
    #[n(0)]
    pub name: Box<str>,
    /// Different machines at least, its spares among them.
    #[n(1)]
    pub nodes_min: u32,
    /// Different machines at most; more than `nodes_min` when elastic.
    #[n(2)]
    pub nodes_max: u32,
    /// Ranks on each node.
    #[n(3)]
    pub ranks_per_node: u32,
    /// CPUs of each node.
    #[n(4)]
    pub cpus: RequestedAmount,
    /// Memory of each node in bytes.
    #[n(5)]
    pub memory: RequestedAmount,
    /// Scratch disk of each node in bytes; 0: bounded by the node only.
    #[n(6)]
    pub disk: Bytes,
    /// GPUs of each node.
    #[n(7)]
    pub gpus: GpuRequest,
}

/// An amount that a job names, or leaves to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum RequestedAmount {
    /// With GPUs, the share of a machine that they are; without, one CPU a rank and memory in the
    /// same share as the CPUs. See [`Group::auto_amounts`].
    #[n(0)]
    Auto,
    /// This much: thousandths of a CPU, or bytes.
    #[n(1)]
    Exactly(#[n(0)] u64),
}

/// Where the nodes of a gang may lie.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct NodeSelector {
    /// Labels that every node must carry, sorted by key.
    #[n(0)]
    pub labels: Vec<(String, String)>,
    /// Names of nodes that must not be used.
    #[n(1)]
    pub exclude_nodes: Vec<String>,
    /// Names of the only nodes that may be used; empty: any.
    #[n(2)]
    pub only_nodes: Vec<String>,
    /// Topology level that all nodes must share.
    #[n(3)]
    pub within: Option<String>,
    /// Topology level that the nodes should share.
    #[n(4)]
    pub prefer: Option<String>,
    /// What every node must be able to do, sorted; none: what agents of every version can. See
    /// [`crate::command::capability`].
    #[n(5)]
    pub needs: Option<Vec<Box<str>>>,
    /// Whether its nodes must be spot machines, or must not be; none: either.
    #[n(6)]
    pub spot: Option<bool>,
}

/// What happens when a machine of the attempt falls silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Isolation {
    /// Its class.
    #[n(0)]
    pub class: IsolationClass,
    /// Lease in milliseconds; `None`: the pool's.
    #[n(1)]
    pub lease_ms: Option<u64>,
}
