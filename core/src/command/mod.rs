//! Commands: the only inputs of [`State::apply`](crate::state::State::apply).
//!
//! A command comes out of the committed log in an [`Envelope`] that says who asks, who led, when,
//! and under which request. A member that meets a command it does not know stops: numbers of
//! variants and fields are never used twice.

mod access;
pub mod capability;
mod cluster;
mod holder;
mod job;
mod message;
mod node;
mod path_check;
mod plan;
mod reply;
mod rules;
mod setup;

pub use crate::detail::Detail;
pub use crate::feature::FEATURE_LEVEL_MAX;
pub use access::{Access, Grant, Role, Scope};
pub use capability::{Capability, Incapacity, check_capabilities};
pub use cluster::{Cluster, Raise};
pub use holder::{Holder, HolderLimit, LimitScope, PoolChange, PoolMount, QueueChange};
pub use job::{Adjust, Interaction, JobCommand, Submit};
pub use node::{Condition, DrainPlan, Inventory, NodeCommand};
pub use path_check::{Lack, PathCheck, PathResult, check_needs, check_path_results};
pub use plan::{MoreNodes, Placement, Plan, Promise, ShareChoice, Stop};
pub use reply::{Object, Rejection, Reply};
pub(crate) use rules::Need;
pub use rules::{Rule, requires, rule};
pub use setup::{Setup, SetupId, SetupReport, SetupStage};

use crate::agent::Report;
use crate::portal::PortalCommand;
use crate::provision::ProvisionCommand;
use crate::sharing::SharingCommand;
use minicbor::{Decode, Encode};
use yard_common::id::{LeaderId, NodeId, PrincipalId, RequestId};

/// Who, under whom, when, and as which request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Envelope {
    /// Who asks. The edge has authenticated it; apply authorises.
    #[n(0)]
    pub actor: Actor,
    /// Who led when this was proposed. Refused if another leader has started since.
    #[n(1)]
    pub leader: LeaderId,
    /// When it was proposed.
    #[n(2)]
    pub stamp: Stamp,
    /// Made by the client, so that a retry finds the first answer.
    #[n(3)]
    pub request: Option<RequestId>,
}

/// Who asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Actor {
    /// The leader's own work: plans, time, liveness of nodes.
    #[n(0)]
    Leader,
    /// A user, or a service.
    #[n(1)]
    User(#[n(0)] PrincipalId),
    /// An agent, for its own node only.
    #[n(2)]
    Node(#[n(0)] NodeId),
    /// Whoever presents a token; the command carries its hash.
    #[n(3)]
    Bearer,
}

/// The two times of a command.
///
/// `cluster_ms` is the last value that the leader saw applied at its barrier plus the time that
/// its monotonic clock counted since. Limits, back-off, aging and retention use it alone, so a
/// wrong wall clock harms nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Stamp {
    /// Milliseconds of the cluster's life; never falls.
    #[n(0)]
    pub cluster_ms: u64,
    /// Milliseconds since 1970 UTC, for people.
    #[n(1)]
    pub wall_ms: u64,
}

/// Everything that can be asked of the state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// Life of the cluster itself.
    #[n(0)]
    Cluster(#[n(0)] Cluster),
    /// Users, roles, tokens, revocations, secrets.
    #[n(1)]
    Access(#[n(0)] Access),
    /// Workspaces, pools, queues, limits, settings, mounts.
    #[n(2)]
    Holder(#[n(0)] Holder),
    /// Life of a node.
    #[n(3)]
    Node(#[n(0)] NodeCommand),
    /// Life of a job.
    #[n(4)]
    Job(#[n(0)] JobCommand),
    /// What the scheduler decided.
    #[n(5)]
    Plan(#[n(0)] Plan),
    /// What an agent saw.
    #[n(6)]
    Report(#[n(0)] NodeReport),
    /// Services, managed pools and machines.
    #[n(7)]
    Provision(#[n(0)] ProvisionCommand),
    /// Single sign-on and notifications.
    #[n(8)]
    Portal(#[n(0)] PortalCommand),
    /// Scheduler settings, guaranteed quotas, reservations and idle GPUs.
    #[n(9)]
    Sharing(#[n(0)] SharingCommand),
}

impl Command {
    /// The family, for the audit record.
    #[must_use]
    pub fn family(&self) -> &'static str {
        match self {
            Command::Cluster(_) => "cluster",
            Command::Access(_) => "access",
            Command::Holder(_) => "holder",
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
            Command::Provision(ProvisionCommand::Configure { .. }) => "holder",
            Command::Provision(_) => "machine",
            Command::Portal(_) => "portal",
            Command::Sharing(_) => "scheduling",
        }
    }
}

/// Reports of one node, in the order of their sequence.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeReport {
    /// The node; must be the actor.
    #[n(0)]
    pub node: NodeId,
    /// The reports.
    #[n(1)]
    pub reports: Vec<Report>,
}
