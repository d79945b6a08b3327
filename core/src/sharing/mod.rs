//! The state of the scheduling policies by which workspaces share a cluster (docs/adr/0079).
//!
//! - `policy`: a queue's scheduling settings
//! - `fair_share`: decayed usage, weights and guaranteed quotas
//! - `preemption`: which attempts may be stopped for a job, and what is then held for it
//! - `reservation`: nodes that belong to one workspace for a period

mod fair_share;
mod policy;
mod preemption;
mod reservation;

pub use fair_share::{Account, AccountKey, Entitlement, GPU_COST, cost};
pub use policy::{Backfill, IdleGpus, QueuePolicy};
pub use preemption::{Eviction, Evictor, Preemption, Standing};
pub use reservation::{NewReservation, Reservation, Window};

use crate::table::Ordered;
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
    pub accounts: Ordered<AccountKey, Account>,
    /// The workspaces that differ from the default.
    #[n(2)]
    pub entitlements: Ordered<WorkspaceId, Entitlement>,
    /// Current and future reservations, by name.
    #[n(3)]
    pub reservations: Ordered<Box<str>, Reservation>,
    /// Resources that are being freed, by job and first victim.
    #[n(4)]
    pub preemptions: Ordered<(JobId, AllocationId), Preemption>,
}

/// Scheduling settings for the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SchedulerSettings {
    /// The time after which past usage counts half, in milliseconds.
    #[n(0)]
    pub half_life_ms: u64,
    /// The node labels that are topology levels, tightest first.
    #[n(1)]
    pub topology: Vec<Box<str>>,
}

impl Default for SchedulerSettings {
    fn default() -> Self {
        let topology = ["nvlink", "rack", "block"].map(Box::from).into();
        SchedulerSettings { half_life_ms: 7 * 24 * 3_600_000, topology }
    }
}

/// Changes to how the cluster is shared.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SharingCommand {
    /// Replaces the settings.
    #[n(0)]
    Configure(#[n(0)] SchedulerSettings),
    /// Sets a workspace's weight and guaranteed quota.
    #[n(1)]
    Entitle(#[n(0)] WorkspaceId, #[n(1)] Entitlement),
    /// Creates a reservation.
    #[n(2)]
    Reserve(#[n(0)] Box<NewReservation>),
    /// Removes the reservation with this name.
    #[n(3)]
    Unreserve(#[n(0)] Box<str>),
    /// Warns that an attempt's GPUs have been idle since a time in `cluster_ms`; none: no longer.
    #[n(4)]
    MarkIdle(#[n(0)] AllocationId, #[n(1)] Option<u64>),
    /// Stops an attempt that is marked idle, and holds its job.
    #[n(5)]
    StopIdle(#[n(0)] AllocationId),
}

/// The part of a plan that needs [`crate::feature::SHARING`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PolicyDecisions {
    /// Jobs that switch to another shape, with its position in their order of preference.
    #[n(0)]
    pub alternatives: Vec<(JobId, u8)>,
    /// Attempts to stop, and what to hold for the jobs that they are stopped for.
    #[n(1)]
    pub preemptions: Vec<Preemption>,
    /// Jobs that start because aging promoted them.
    #[n(2)]
    pub promoted: Vec<JobId>,
}
