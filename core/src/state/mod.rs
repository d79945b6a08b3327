//! The replicated state and its tables.
//!
//! Only [`State::apply`] changes the state, and only by a committed command. Readers work on a
//! clone, which is cheap. All coordinators that applied the same commands hold the same state; a
//! running hash over replies and events, and a rolling digest of the records, detect divergence.

mod access;
mod allocation;
mod by_owner;
mod check;
mod checkpoint;
mod config;
mod data;
mod dedup;
mod desired;
mod digest;
mod failures;
mod image;
mod inherited_tasks;
mod job;
mod machine;
mod member;
mod missing_path;
mod names;
mod node;
mod quota_usage;
mod repair;
mod shape;
mod slices;
mod spending;
mod task;
mod task_duration;
mod timer;
mod usage;

pub use access::{Principal, Revocation, Secret, SecretName, Token};
pub use allocation::{Allocation, Assignment, CopyWait, UnsavedExit};
pub use by_owner::OwnerIndex;
pub use check::{Rule, Violation};
pub use checkpoint::{Checkpoint, CheckpointWait, StopTimes};
pub use config::{Experiment, Pool, Queue, VolumeRecord, Workspace};
pub use data::{DataCatalog, DataKey, DataTree, DataVersion};
pub use dedup::{DedupTable, RequestOutcome, RequestRecord};
pub use digest::RollingDigest;
pub use failures::{FailureOnNode, FailuresByNode};
pub use image::ImagePins;
pub use inherited_tasks::InheritedTasks;
pub use job::{
    CancelRecord, Job, JobBlockers, PendingIndex, PendingKey, job_memory_bytes, pending_jobs_of,
};
pub use machine::MachineIndex;
pub use member::{JoinRecord, Member};
pub(crate) use missing_path::PathBlame;
pub use missing_path::{MissingPathRecord, PathStatus};
pub use node::{Cordon, Drain, DrainedGpu, Leftover, Node, Notice};
pub use quota_usage::{
    QuotaExcess, QuotaResource, QuotaSubjects, QuotaTable, QuotaUsage, QuotaUsageKey,
};
pub use repair::{Repair, RepairOutcome, Spare};
pub use shape::TaskShapeTable;
pub use slices::{HashSchema, slice_name};
pub use task::{TaskCounts, TaskPhase, TaskStatus, Tasks};
pub use task_duration::AverageTaskDuration;
pub use timer::{Timer, Timers};
pub use usage::{BilledResources, ResourceTime, Usage, UsageKey, UsageTable};

use crate::checkpoints::CheckpointCatalog;
use crate::command::{SchedulerHold, Stamp};
use crate::encoding::encode_to_vec;
use crate::feature;
use crate::lease::{ArbiterSets, Membership, MembershipId};
use crate::portal::Outbox;
use crate::provision::{Machine, ManagedPool, Service, Spending};
use crate::sharing::Sharing;
use crate::table::{NamedTable, OrderedMap, Table};
use minicbor::{Decode, Encode};
use yard_common::id::{
    AllocationId, ClusterId, ExperimentId, FeatureLevel, Incarnation, JobId, LeaderId, LogIndex,
    MachineId, MemberId, NodeId, PoolId, PrincipalId, QueueId, TaskId, TaskIndex, TokenId,
    VolumeId, WorkspaceId,
};

/// The CBOR field number of `State::feature_level_version`. The number never changes, so that any
/// program version can read that field.
const FEATURE_LEVEL_VERSION_FIELD: u32 = 36;

/// The state that all coordinators agree on.
///
/// The consistency check hashes the state in parts (*slices*). It reports a mismatch under the
/// fixed name that `slices.rs` gives the affected field.
#[derive(Clone, Debug, Encode, Decode)]
pub struct State {
    /// The cluster's id; `None` before initialization.
    #[n(0)]
    pub cluster: Option<ClusterId>,
    /// Increases with each restore from a backup.
    #[n(1)]
    pub incarnation: Incarnation,
    /// The feature level, which all coordinators support.
    #[n(2)]
    pub feature_level: FeatureLevel,
    /// The most recent leader. Commands from earlier leaders are rejected.
    #[n(3)]
    pub leader: Option<LeaderId>,
    /// The voting coordinators, and the log position of that membership.
    #[n(4)]
    pub membership: Membership,
    /// The log index of the last command that was applied.
    #[n(5)]
    pub applied_index: LogIndex,
    /// The cluster time and the wall-clock time of the last command that was applied.
    #[n(6)]
    pub clock: Stamp,
    /// A running hash over the replies and events of all commands so far.
    #[n(7)]
    pub history_hash: u64,
    /// A digest of the records in the main tables, to which each command adds the next few records.
    #[n(8)]
    pub digest: RollingDigest,

    /// Workspaces.
    #[n(10)]
    pub workspaces: NamedTable<WorkspaceId, Workspace>,
    /// Experiments: named groups of jobs.
    #[n(11)]
    pub experiments: Table<ExperimentId, Experiment>,
    /// Experiments by name.
    #[n(12)]
    pub experiment_names: OrderedMap<(WorkspaceId, Box<str>), ExperimentId>,
    /// Users, and the identities of services.
    #[n(13)]
    pub principals: NamedTable<PrincipalId, Principal>,
    /// Unused tokens.
    #[n(14)]
    pub tokens: OrderedMap<TokenId, Token>,
    /// Revoked certificates by serial number.
    #[n(15)]
    pub revocations: OrderedMap<Vec<u8>, Revocation>,
    /// Encrypted secrets.
    #[n(16)]
    pub secrets: OrderedMap<SecretName, Secret>,
    /// Pools of nodes.
    #[n(17)]
    pub pools: NamedTable<PoolId, Pool>,
    /// Queues of pending tasks.
    #[n(18)]
    pub queues: NamedTable<QueueId, Queue>,
    /// Cluster-wide settings.
    #[n(19)]
    pub settings: OrderedMap<Box<str>, Box<str>>,
    /// Volumes.
    #[n(20)]
    pub volumes: Table<VolumeId, VolumeRecord>,
    /// Volumes by workspace and name.
    #[n(21)]
    pub volume_names: OrderedMap<(WorkspaceId, Box<str>), VolumeId>,
    /// The quotas, and the usage that counts against them.
    #[n(22)]
    pub quota_table: QuotaTable,
    /// Nodes.
    #[n(23)]
    pub nodes: NamedTable<NodeId, Node>,
    /// Jobs.
    #[n(24)]
    pub jobs: Table<JobId, Job>,
    /// Jobs with a queued task, by queue, priority and submission.
    #[n(25)]
    pub pending_jobs: PendingIndex,
    /// Dependencies, as pairs `(dependency, dependent)`: the second job is unfinished, and depends
    /// on the first.
    #[n(26)]
    pub dependents: OrderedMap<(JobId, JobId), ()>,
    /// Finished jobs by the cluster time at which they finished, except for `kept_jobs`.
    #[n(27)]
    pub finished_jobs: OrderedMap<(u64, JobId), ()>,
    /// The interned resource requests (`TaskShape`s) of jobs and allocations.
    #[n(28)]
    pub task_shapes: TaskShapeTable,
    /// The resources that attempts hold.
    #[n(29)]
    pub allocations: Table<AllocationId, Allocation>,
    /// Nodes that `Plan::holds` has set aside for a pending task. The scheduler always leaves that
    /// list empty, and stores its promised holds in `sharing`. This field is part of the snapshot
    /// format.
    #[n(30)]
    pub scheduler_holds: OrderedMap<(JobId, TaskIndex), SchedulerHold>,
    /// Deduplicates requests: records their outcomes, so that a retry has no second effect.
    #[n(31)]
    pub dedup: DedupTable,
    /// Pending timers.
    #[n(32)]
    pub timers: Timers,
    /// Daily totals of the resources that jobs have used.
    #[n(33)]
    pub usage: UsageTable,
    /// Coordinators that have joined, or are marked for removal. A coordinator that founded the
    /// cluster has a record only once it is marked for removal.
    #[n(34)]
    #[cbor(default)]
    pub members: OrderedMap<MemberId, Member>,
    /// The highest coordinator id ever assigned. Ids are never reused.
    #[n(35)]
    #[cbor(default)]
    pub last_member_id: u64,
    /// The version of the program that requested the current feature level; empty at level 0.
    #[n(36)]
    #[cbor(default)]
    pub feature_level_version: Box<str>,
    /// Paths that jobs did not find on some nodes, oldest first.
    #[n(37)]
    #[cbor(default)]
    pub missing_paths: Vec<MissingPathRecord>,
    /// An index by owner of the finished jobs that no job depends on. These may be evicted from the
    /// state. Maintained from `feature::replay::USER_QUOTAS` on.
    #[n(38)]
    #[cbor(default)]
    pub evictable_jobs: OwnerIndex<PrincipalId, JobId>,
    /// The current and the previous arbiter set.
    #[n(39)]
    #[cbor(default)]
    pub arbiter_sets: ArbiterSets,
    /// The repairs in progress: gangs between an attempt that lost nodes and the next one.
    #[n(40)]
    #[cbor(default)]
    pub repairs: OrderedMap<TaskId, Repair>,
    /// The allocations that may get more nodes, because their jobs have spares or are elastic.
    #[n(41)]
    #[cbor(default)]
    pub spare_or_elastic_allocations: OrderedMap<AllocationId, ()>,
    /// Services, by their principals.
    #[n(42)]
    #[cbor(default)]
    pub services: OrderedMap<PrincipalId, Service>,
    /// Pools whose machines a provider creates.
    #[n(43)]
    #[cbor(default)]
    pub managed_pools: OrderedMap<PoolId, ManagedPool>,
    /// The machines of managed pools, including recently deleted ones.
    #[n(44)]
    #[cbor(default)]
    pub machines: OrderedMap<MachineId, Machine>,
    /// The highest machine id ever assigned.
    #[n(45)]
    #[cbor(default)]
    pub last_machine_id: u64,
    /// Machines by name, by pool and by the time of their deletion.
    #[n(46)]
    #[cbor(default)]
    pub machine_index: MachineIndex,
    /// Webhooks, and notifications that await delivery.
    #[n(47)]
    #[cbor(default)]
    pub outbox: Outbox,
    /// How workspaces share the cluster: fair share, guarantees, reservations, promised holds, and
    /// the preemptions in progress.
    #[n(48)]
    #[cbor(default)]
    pub sharing: Sharing,
    /// Costs and budgets of managed pools.
    #[n(49)]
    #[cbor(default)]
    pub spending: Spending,
    /// The managed checkpoints of all tasks.
    #[n(50)]
    #[cbor(default)]
    pub checkpoints: CheckpointCatalog,
    /// The named data of all workspaces.
    #[n(51)]
    #[cbor(default)]
    pub data: DataCatalog,
    /// The finished jobs with stored files that have not expired. They are never evicted, and are
    /// in neither `finished_jobs` nor `evictable_jobs`.
    #[n(52)]
    #[cbor(default)]
    pub kept_jobs: OwnerIndex<PrincipalId, JobId>,
}

impl Default for State {
    /// The state before the first command.
    fn default() -> Self {
        State {
            cluster: None,
            incarnation: Incarnation(1),
            feature_level: feature::replay::INITIAL,
            leader: None,
            membership: Membership::new(MembershipId(LogIndex(0)), []),
            applied_index: LogIndex(0),
            clock: Stamp::default(),
            history_hash: 0,
            digest: RollingDigest::default(),
            workspaces: NamedTable::default(),
            experiments: Table::default(),
            experiment_names: OrderedMap::default(),
            principals: NamedTable::default(),
            tokens: OrderedMap::default(),
            revocations: OrderedMap::default(),
            secrets: OrderedMap::default(),
            pools: NamedTable::default(),
            queues: NamedTable::default(),
            settings: OrderedMap::default(),
            volumes: Table::default(),
            volume_names: OrderedMap::default(),
            quota_table: QuotaTable::default(),
            nodes: NamedTable::default(),
            jobs: Table::default(),
            pending_jobs: PendingIndex::default(),
            dependents: OrderedMap::default(),
            finished_jobs: OrderedMap::default(),
            task_shapes: TaskShapeTable::default(),
            allocations: Table::default(),
            scheduler_holds: OrderedMap::default(),
            dedup: DedupTable::default(),
            timers: Timers::default(),
            usage: UsageTable::default(),
            members: OrderedMap::default(),
            last_member_id: 0,
            feature_level_version: "".into(),
            missing_paths: Vec::new(),
            evictable_jobs: OwnerIndex::default(),
            arbiter_sets: ArbiterSets::default(),
            repairs: OrderedMap::default(),
            spare_or_elastic_allocations: OrderedMap::default(),
            services: OrderedMap::default(),
            managed_pools: OrderedMap::default(),
            machines: OrderedMap::default(),
            last_machine_id: 0,
            machine_index: MachineIndex::default(),
            outbox: Outbox::default(),
            sharing: Sharing::default(),
            spending: Spending::default(),
            checkpoints: CheckpointCatalog::default(),
            data: DataCatalog::default(),
            kept_jobs: OwnerIndex::default(),
        }
    }
}

impl State {
    /// The cluster time of the last command, in milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.clock.cluster_ms
    }

    /// The number of jobs that have not finished.
    #[must_use]
    pub fn unfinished_job_count(&self) -> u64 {
        self.jobs.len().saturating_sub(self.finished_jobs.len() + self.kept_jobs.len()) as u64
    }

    /// The issue time for a user's new certificate, in milliseconds since 1970 (UTC). It is never
    /// before the time from which the user's certificates are valid.
    ///
    /// The time comes from the leader's clock, like the times of revocations. A certificate that
    /// was dated by a coordinator whose clock is ahead would survive the next revocation.
    #[must_use]
    pub fn certificate_issue_wall_ms(&self, user: &Principal) -> u64 {
        self.clock.wall_ms.max(user.valid_from_wall_ms.unwrap_or(0))
    }

    /// The queue, workspace and owner whose quotas a job counts against.
    #[must_use]
    pub fn quota_subjects(job: &Job) -> QuotaSubjects {
        QuotaSubjects { queue: job.queue, workspace: job.workspace, owner: job.owner }
    }

    /// Encodes the whole state, for a snapshot.
    pub fn to_bytes(&self) -> Vec<u8> {
        encode_to_vec(self)
    }

    /// Decodes the state from a snapshot.
    ///
    /// # Errors
    /// If the bytes are not a valid state. The error gives the position and the cause.
    pub fn from_bytes(bytes: &[u8]) -> Result<State, minicbor::decode::Error> {
        minicbor::decode(bytes)
    }

    /// Reads `feature_level_version` from a snapshot that this program version may be unable to
    /// decode as a whole. Returns an empty string if the field cannot be read.
    #[must_use]
    pub fn read_feature_level_version(bytes: &[u8]) -> String {
        let mut decoder = minicbor::Decoder::new(bytes);
        let mut read_field = || {
            decoder.array()?;
            for _ in 0..FEATURE_LEVEL_VERSION_FIELD {
                decoder.skip()?;
            }
            decoder.str()
        };
        read_field().unwrap_or_default().into()
    }
}
