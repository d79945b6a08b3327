//! The state of the scheduling policies by which workspaces share a cluster
//! (docs/adr/scheduling.md).
//!
//! - `policy`: a queue's scheduling settings
//! - `rules`: what the users of a queue may request and do
//! - `operator_lock`: an operator's changes to a job, which its owner cannot undo
//! - `charge`: how an attempt counts toward guarantees and fair share
//! - `fair_share`: decayed usage and weights
//! - `guarantee`: whether a workspace is within its guaranteed resources
//! - `waiting`: a job's waiting time, and so its position in the queue
//! - `promise`: promised holds, which are stored so that they outlive a scheduling round
//! - `preemption`: which attempts may be stopped for a job, and the hold on the freed resources
//! - `reservation`: nodes that belong to one workspace for a period

mod charge;
mod fair_share;
mod guarantee;
mod operator_lock;
mod policy;
mod preemption;
mod promise;
mod reservation;
mod rules;
mod waiting;

pub use charge::{Charge, ChargedUsage, GpuModelSlot, GpusAndCpus, PartsByModel};
pub use fair_share::{
    AccountKey, Entitlement, FAIR_SHARE_COST_PER_GPU, UsageAccount, fair_share_cost,
};
pub use guarantee::{Guarantee, ResourceKind};
pub(crate) use operator_lock::Lockable;
pub use operator_lock::{OperatorLocks, OperatorScope};
pub use policy::{Backfill, IdleGpuPolicy, QueuePolicy};
pub use preemption::{Preemption, PreemptionProfile, PreemptionRecord, Preemptor, VictimProfile};
pub use promise::{Promise, PromiseTier};
pub use reservation::{NewReservation, Reservation, ReservationWindow};
pub(crate) use rules::GRACE_FRACTION_DIVISOR;
pub use rules::{ForcedPreemption, QueueRules};
pub use waiting::{QueuePosition, WaitClock};

use crate::command::QuotaScope;
use crate::table::{OrderedMap, Shared};
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, JobId, WorkspaceId};

/// The part of the state that only scheduling policies use.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Sharing {
    /// Settings for all queues.
    #[n(0)]
    pub settings: SchedulerSettings,
    /// The usage of workspaces, and of the users in each.
    #[n(1)]
    pub accounts: OrderedMap<AccountKey, UsageAccount>,
    /// The weight and guarantee of each workspace that does not use the defaults.
    #[n(2)]
    pub entitlements: OrderedMap<WorkspaceId, Entitlement>,
    /// Current and future reservations, by name.
    #[n(3)]
    pub reservations: OrderedMap<Box<str>, Reservation>,
    /// The preemptions in progress, keyed by the preempting job and the first attempt that it
    /// stops.
    #[n(4)]
    pub preemptions: OrderedMap<(JobId, AllocationId), Preemption>,
    /// See [`Sharing::promises`]; `None` if there are none.
    #[n(5)]
    pub promises: Option<Shared<Vec<Promise>>>,
    /// `Some(true)` if new queues get the recommended rules. Otherwise `None`, never `Some(false)`,
    /// so that the encoding stays the same as in releases without this field.
    #[n(6)]
    pub recommended_rules_marker: Option<bool>,
    /// The GPU models that guarantees or quotas have named.
    #[n(7)]
    #[cbor(skip_if = "OrderedMap::is_empty")]
    pub gpu_models: OrderedMap<GpuModelSlot, Box<str>>,
    /// The guarantees on specific GPU models. An entry is never all zero.
    #[n(8)]
    #[cbor(skip_if = "OrderedMap::is_empty")]
    pub model_guarantees: OrderedMap<WorkspaceId, PartsByModel>,
}

/// Scheduling settings for the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SchedulerSettings {
    /// The half-life of past usage in fair share.
    #[n(0)]
    pub half_life_ms: u64,
    /// The node labels that are topology levels, from the smallest domain to the largest.
    #[n(1)]
    pub topology_labels: Vec<Box<str>>,
}

impl Default for SchedulerSettings {
    fn default() -> Self {
        let topology_labels = ["nvlink", "rack", "block"].map(Box::from).into();
        SchedulerSettings { half_life_ms: 7 * 24 * 3_600_000, topology_labels }
    }
}

/// Commands that change how the cluster is shared.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SharingCommand {
    /// Replaces the scheduler settings.
    #[n(0)]
    Configure(#[n(0)] SchedulerSettings),
    /// Sets a workspace's weight and guarantee.
    #[n(1)]
    SetEntitlement(#[n(0)] WorkspaceId, #[n(1)] Entitlement),
    /// Creates a reservation.
    #[n(2)]
    Reserve(#[n(0)] Box<NewReservation>),
    /// Removes the reservation with this name.
    #[n(3)]
    Unreserve(#[n(0)] Box<str>),
    /// Records the cluster time since which an attempt's GPUs have been idle, so that users see a
    /// warning. `None` clears the mark.
    #[n(4)]
    MarkIdle(#[n(0)] AllocationId, #[n(1)] Option<u64>),
    /// Stops an attempt that is marked idle, and prevents its job from starting again, as `yard
    /// hold` does.
    #[n(5)]
    StopIdle(#[n(0)] AllocationId),
    /// Turns on the recommended rules in all queues, including those that are created later.
    #[n(6)]
    EnableRecommendedRules,
    /// Sets a workspace's guarantee on one GPU model.
    #[n(7)]
    SetModelGuarantee {
        /// The workspace.
        #[n(0)]
        workspace: WorkspaceId,
        /// The model, as nodes report it.
        #[n(1)]
        gpu_model: Box<str>,
        /// The guaranteed GPUs, in ten-thousandths; 0 removes the guarantee.
        #[n(2)]
        gpu_parts: u64,
    },
    /// Sets a quota on one GPU model. `ConfigCommand::SetQuota` leaves such quotas unchanged.
    #[n(8)]
    SetModelQuota {
        /// The jobs to which the quota applies.
        #[n(0)]
        scope: QuotaScope,
        /// The model, as nodes report it.
        #[n(1)]
        gpu_model: Box<str>,
        /// The limit, in ten-thousandths of a GPU; `None` removes the quota.
        #[n(2)]
        gpu_parts: Option<u64>,
    },
}

/// The part of a scheduler's plan that requires the feature level
/// [`crate::feature::replay::SHARING`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PolicyDecisions {
    /// Jobs that switch to another of their alternative resource requests, each with the index of
    /// that request in the job's order of preference.
    #[n(0)]
    pub alternatives: Vec<(JobId, u8)>,
    /// The attempts to stop, and the resources to hold for the preempting jobs.
    #[n(1)]
    pub preemptions: Vec<Preemption>,
    /// Jobs that start because aging moved them ahead in their queues after a long wait.
    #[n(2)]
    pub promoted_jobs: Vec<JobId>,
}
