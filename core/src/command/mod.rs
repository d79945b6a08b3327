//! Commands: the only inputs of [`State::apply`](crate::state::State::apply).
//!
//! Each command in the committed log has an [`Envelope`] with its actor, leader, time and request
//! id. A coordinator exits on a command that it cannot decode. The CBOR numbers of variants and
//! fields are never reused.

mod access;
pub mod capability;
mod capability_limit;
mod cluster;
mod config;
pub(crate) mod interface;
mod job;
mod legacy_job_level;
mod message;
mod node;
mod path_check;
mod plan;
mod preconditions;
mod reply;
mod setup;

pub use crate::detail::Detail;
pub use crate::feature::FEATURE_LEVEL_MAX;
pub use access::{AccessCommand, Role, RoleGrant, TokenScope};
pub use capability::{Capability, MissingCapabilityReason, check_capabilities};
pub use capability_limit::fit_capabilities;
pub use cluster::{ClusterCommand, FeatureLevelRaise};
pub use config::{ConfigCommand, PoolConfig, PoolMount, QueueConfig, QuotaLimits, QuotaScope};
pub use interface::Interface;
pub use job::{Interaction, JobAdjustment, JobCommand, JobSubmission};
pub use node::{Condition, DrainSchedule, Inventory, NodeCommand};
pub use path_check::{
    AbsentPath, PathCheck, PathResult, validate_path_results, validate_required_mounts,
};
pub use plan::{AssignmentChoice, AttemptStop, NodeAddition, Placement, Plan, SchedulerHold};
pub(crate) use preconditions::RequiredActor;
pub use preconditions::{Preconditions, preconditions, required_level};
pub use reply::{Object, Rejection, Reply};
pub use setup::{PoolSetupScript, SetupId, SetupReport, SetupStage};

use crate::agent::Report;
use crate::portal::PortalCommand;
use crate::provision::ProvisionCommand;
use crate::sharing::SharingCommand;
use crate::watchdog::WatchdogCommand;
use minicbor::{Decode, Encode};
use yard_common::id::{LeaderId, NodeId, PrincipalId, RequestId};

/// The metadata of a command: its actor, leader, time and request id.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Envelope {
    /// The caller. The API has authenticated it, and apply authorizes it.
    #[n(0)]
    pub actor: Actor,
    /// The leader that proposed the command. The command is rejected if another leader has started
    /// since.
    #[n(1)]
    pub leader: LeaderId,
    /// When the command was proposed.
    #[n(2)]
    pub stamp: Stamp,
    /// The request id. The client generates it, so that a retry gets the original reply.
    #[n(3)]
    pub request_id: Option<RequestId>,
}

/// The originator of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Actor {
    /// The leader itself. Its commands include plans, clock ticks, and changes in the liveness of
    /// nodes.
    #[n(0)]
    Leader,
    /// A user, or a service.
    #[n(1)]
    User(#[n(0)] PrincipalId),
    /// An agent, for its own node only.
    #[n(2)]
    Node(#[n(0)] NodeId),
    /// A caller that presents a token. The command carries the hash of the token's secret.
    #[n(3)]
    TokenBearer,
}

/// The cluster time and the wall-clock time of a command.
///
/// `cluster_ms` is the cluster time at which the leader took over, plus the time that the leader's
/// own clock has counted since; see [`crate::clock`]. Time limits, back-off, aging and retention
/// use only `cluster_ms`, so a wrong wall clock does not affect them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Stamp {
    /// Cluster time in milliseconds; never decreases.
    #[n(0)]
    pub cluster_ms: u64,
    /// Wall-clock time in milliseconds UTC since 1970.
    #[n(1)]
    pub wall_ms: u64,
}

/// An input of the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// Cluster lifecycle and coordinator membership.
    #[n(0)]
    Cluster(#[n(0)] ClusterCommand),
    /// Users, roles, tokens, revocations, secrets.
    #[n(1)]
    Access(#[n(0)] AccessCommand),
    /// Workspaces, pools, queues, quotas, settings and volumes.
    #[n(2)]
    Config(#[n(0)] ConfigCommand),
    /// Node lifecycle.
    #[n(3)]
    Node(#[n(0)] NodeCommand),
    /// Job lifecycle.
    #[n(4)]
    Job(#[n(0)] JobCommand),
    /// The scheduler's decisions.
    #[n(5)]
    Plan(#[n(0)] Plan),
    /// An agent's reports about its assignments.
    #[n(6)]
    Report(#[n(0)] NodeReportBatch),
    /// Services, managed pools and machines.
    #[n(7)]
    Provision(#[n(0)] ProvisionCommand),
    /// Single sign-on and notifications.
    #[n(8)]
    Portal(#[n(0)] PortalCommand),
    /// How the cluster is divided among workspaces: scheduler settings, guaranteed quotas,
    /// reservations, and the tracking of attempts that leave their GPUs idle.
    #[n(9)]
    Sharing(#[n(0)] SharingCommand),
    /// The leader's conclusions about attempts that hang or have failed.
    #[n(10)]
    Watchdog(#[n(0)] Box<WatchdogCommand>),
}

impl Command {
    /// The command's category in the audit record. The strings are a released interface and cannot
    /// change, so they may differ from the names of the variants: `holder` stands for
    /// configuration.
    #[must_use]
    pub fn audit_category(&self) -> &'static str {
        match self {
            Command::Cluster(_) => "cluster",
            Command::Access(_) => "access",
            Command::Config(_) => "holder",
            Command::Node(_) => "node",
            Command::Job(JobCommand::Interact { interaction: Interaction::Exec, .. }) => "exec",
            Command::Job(JobCommand::Interact { interaction: Interaction::Forward(_), .. }) => {
                "forward"
            }
            Command::Job(JobCommand::Interact { interaction: Interaction::Checkpoint, .. }) => {
                "checkpoint"
            }
            Command::Job(_) => "job",
            Command::Plan(_) => "plan",
            Command::Report(_) => "report",
            Command::Provision(
                ProvisionCommand::AddService { .. }
                | ProvisionCommand::RemoveService(_)
                | ProvisionCommand::SetInstance(..),
            ) => "service",
            Command::Provision(
                ProvisionCommand::ConfigurePool { .. } | ProvisionCommand::ChangePool(_),
            ) => "holder",
            Command::Provision(_) => "machine",
            Command::Portal(_) => "portal",
            Command::Sharing(_) => "scheduling",
            Command::Watchdog(_) => "job",
        }
    }
}

/// Reports of one node, ordered by sequence number.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeReportBatch {
    /// The reporting node, which must be the actor.
    #[n(0)]
    pub node: NodeId,
    /// The reports.
    #[n(1)]
    pub reports: Vec<Report>,
}
