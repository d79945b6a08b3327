//! Commands about the lifecycle of a node.

use super::{
    Capability, MissingCapabilityReason, PathResult, SetupReport, capability, fit_capabilities,
};
use crate::checkpoints::CheckpointEvent;
use crate::feature;
use crate::lease::{LiftPromises, MarkLost};
use crate::notice::NoticeReport;
use crate::provision::EvacuationResult;
use minicbor::{Decode, Encode};
use yard_common::Amounts;
use yard_common::condition::{BlockScope, ConditionKind};
use yard_common::gpu::GpuDevice;
use yard_common::id::{AllocationId, BootId, FeatureLevel, LeaseId, NodeId, TokenId};
use yard_common::image::Digest;

/// A change to a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NodeCommand {
    /// A node joins with a token of its pool.
    #[n(0)]
    Join {
        /// Public part of the token.
        #[n(0)]
        token: TokenId,
        /// SHA-256 of the secret that was presented.
        #[n(1)]
        secret_sha256: [u8; 32],
        /// The node's name, which must be unique.
        #[n(2)]
        name: String,
        /// The node's inventory.
        #[n(3)]
        inventory: Inventory,
    },
    /// The agent reports its current inventory. A new boot id proves that no process from the
    /// previous boot still runs.
    #[n(1)]
    UpdateInventory {
        /// The node; must be the actor.
        #[n(0)]
        node: NodeId,
        /// The new inventory.
        #[n(1)]
        inventory: Inventory,
    },
    /// Marks a node `Suspect`, because a majority of the coordinators has had no heartbeat from it
    /// for a while. Nothing new is placed on the node.
    #[n(2)]
    MarkSuspect {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// The lease whose heartbeats are missing.
        #[n(1)]
        lease: LeaseId,
    },
    /// Marks a node `Lost`: a majority of the coordinators has promised never to renew its lease
    /// again.
    #[n(3)]
    MarkLost(#[n(0)] MarkLost),
    /// The node sends heartbeats again, under its current lease.
    #[n(4)]
    MarkReachable {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// The lease that the heartbeats carry.
        #[n(1)]
        lease: LeaseId,
    },
    /// The node is alive, although some coordinators have promised not to renew its lease. Issues
    /// the next lease, to which those promises do not apply.
    #[n(10)]
    LiftLeasePromises(#[n(0)] LiftPromises),
    /// Starts a maintenance window: a planned stop of the agent, during which missed heartbeats are
    /// ignored.
    #[n(5)]
    SetMaintenance {
        /// The node. The actor is its agent or an operator.
        #[n(0)]
        node: NodeId,
        /// The duration in milliseconds, at most `MAINTENANCE_MS_MAX`. With 0, the agent ends the
        /// window. An operator cannot end it, since only the agent knows whether ranks still rely
        /// on it. An operator's 0 only lets work be placed on the node again, like
        /// [`NodeCommand::AgentReconnected`].
        #[n(1)]
        duration_ms: u64,
    },
    /// The agent has reconnected before the end of its maintenance window, so work is placed on the
    /// node again. Its ranks may rely on the granted window, so the node is not marked `Lost`
    /// before the window ends.
    #[n(11)]
    AgentReconnected(#[n(0)] NodeId),
    /// The node is about to shut down deliberately. Nothing new is placed on it, and its attempts
    /// are stopped so that they restart elsewhere.
    #[n(15)]
    ShuttingDown {
        /// The node. The actor is its agent or an operator.
        #[n(0)]
        node: NodeId,
        /// How long the shutdown may take, in milliseconds, at most `MAINTENANCE_MS_MAX`. Missed
        /// heartbeats are ignored during that time.
        #[n(1)]
        duration_ms: u64,
    },
    /// Drains a node: nothing new is placed on it, starting now or at a later time.
    #[n(6)]
    Drain {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// The start, deadline and reason of the drain.
        #[n(1)]
        schedule: DrainSchedule,
    },
    /// Ends a drain or a cordon (an automatic stop of placements on a node with repeated faults).
    #[n(7)]
    Undrain(#[n(0)] NodeId),
    /// An operator confirms that the node is powered off, so none of its processes is still
    /// running.
    #[n(8)]
    ConfirmDead(#[n(0)] NodeId),
    /// Removes a node permanently. The node must have no assignments.
    #[n(9)]
    Remove(#[n(0)] NodeId),
    /// Drains one GPU: nothing new is placed on it.
    #[n(12)]
    DrainGpu {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// UUID of the GPU or MIG instance.
        #[n(1)]
        gpu_uuid: String,
        /// A human-readable reason.
        #[n(2)]
        reason: String,
    },
    /// Ends the drain of a GPU, and makes the node check the GPU's health conditions again.
    #[n(13)]
    UndrainGpu {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// UUID of the GPU or MIG instance.
        #[n(1)]
        gpu_uuid: String,
    },
    /// Makes the node check its health conditions again.
    #[n(14)]
    RequestHealthCheck(#[n(0)] NodeId),
    /// Replaces the cloud's notice about a node.
    #[n(16)]
    SetNotice {
        /// The node. The actor is its agent or an operator.
        #[n(0)]
        node: NodeId,
        /// The new notice; `None` clears it.
        #[n(1)]
        notice: Option<NoticeReport>,
    },
    /// Pins the image digest of an attempt, as one of its nodes resolved it. The first report wins.
    #[n(17)]
    PinImage {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// The attempt's allocation.
        #[n(1)]
        allocation: AllocationId,
        /// The digest to which the job's image reference resolved.
        #[n(2)]
        digest: Digest,
    },
    /// Reports an event of managed checkpoints.
    #[n(18)]
    ReportCheckpointEvent {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// The event.
        #[n(1)]
        event: CheckpointEvent,
    },
    /// Forgets parts of a node's history, after its hardware was changed.
    #[n(19)]
    ForgetHistory {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// Whether its incidents are forgotten.
        #[n(1)]
        forgets_incidents: bool,
        /// Whether its agent forgets the earlier state of its network links, and so accepts their
        /// present state as normal.
        #[n(2)]
        forgets_links: bool,
    },
    /// Kills the attempts on a node that are being stopped, without waiting for a checkpoint or for
    /// the end of their grace period.
    #[n(20)]
    KillStoppingAttempts(#[n(0)] NodeId),
    /// Records whether a node's control stream works. Nothing new is placed on the node while the
    /// stream is broken.
    #[n(21)]
    SetStreamFault {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// Why the stream is broken, in at most `CONDITION_BYTES_MAX` bytes; `None` if it works.
        #[n(1)]
        reason: Option<String>,
    },
    /// Pins the versions of a job's Python packages, as one of its nodes has installed them. The
    /// first report wins.
    #[n(22)]
    PinPackages {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// An allocation of the job.
        #[n(1)]
        allocation: AllocationId,
        /// The versions, in at most `PACKAGE_PINS_BYTES_MAX` bytes.
        #[n(2)]
        pins: Box<str>,
    },
}

/// When and how a node is drained.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DrainSchedule {
    /// The delay from the command to the start of the drain, in milliseconds; 0 for now. Until
    /// then, the node gets only attempts whose time limit ends before that start.
    #[n(0)]
    pub delay_ms: u64,
    /// How long attempts may keep running after the start of the drain, in milliseconds; `None`
    /// lets them finish.
    #[n(1)]
    pub grace_ms: Option<u64>,
    /// A human-readable reason.
    #[n(2)]
    pub reason: String,
}

/// A node's resources, health and capabilities, as its agent reports them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Inventory {
    /// The kernel's boot id.
    #[n(0)]
    pub boot_id: BootId,
    /// The CPU, memory and disk that jobs may use.
    #[n(1)]
    pub amounts: Amounts,
    /// GPUs and MIG instances, in an order that is stable until the next boot.
    #[n(2)]
    pub devices: Vec<GpuDevice>,
    /// Labels, including topology levels, sorted by key.
    #[n(3)]
    pub labels: Vec<(String, String)>,
    /// The host name or address at which other nodes reach this one.
    #[n(4)]
    pub address: String,
    /// Version of the agent.
    #[n(5)]
    pub version: String,
    /// Health conditions. Each kind occurs at most once for the node and once per device.
    #[n(6)]
    #[cbor(default)]
    pub conditions: Vec<Condition>,
    /// The sequence number of the last requested health check that the agent has completed.
    #[n(7)]
    #[cbor(default)]
    pub completed_health_check_number: u32,
    /// How far the pool's setup script has run since this boot; `None` if the agent has received no
    /// script.
    #[n(8)]
    #[cbor(default)]
    pub setup: Option<SetupReport>,
    /// The results of the requested path checks; `None` if none was requested.
    #[n(9)]
    #[cbor(default)]
    pub path_results: Option<Vec<PathResult>>,
    /// The agent's capabilities, sorted by name; `None` until the agent has connected.
    #[n(10)]
    #[cbor(default)]
    pub capabilities: Option<Box<[Capability]>>,
    /// The agent's answer to the last request to evacuate its outputs and logs.
    #[n(11)]
    #[cbor(default)]
    pub evacuation: Option<EvacuationResult>,
}

impl Inventory {
    /// Whether a health condition blocks all new work on the node. Ignores the pool's setup script,
    /// which [`Node`](crate::state::Node) tracks separately.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        let blocks_node = |kind: ConditionKind| {
            kind.block_scope() == BlockScope::Node && kind != ConditionKind::Setup
        };
        self.conditions.iter().any(|condition| blocks_node(condition.kind))
    }

    /// Whether the node or one of its devices has a condition of this kind.
    #[must_use]
    pub fn has_condition(&self, kind: ConditionKind) -> bool {
        self.conditions.iter().any(|condition| condition.kind == kind)
    }

    /// Whether the node has the named capability. An unreported capability counts as missing,
    /// unless it is the capability to reach a volume.
    #[must_use]
    pub fn has_capability(&self, name: &str) -> bool {
        let report = self.capability(name);
        report.map_or(capability::is_volume_reachability(name), |report| {
            report.unavailable_reason.is_none()
        })
    }

    /// Why the node lacks the named capability; `None` if it has it.
    #[must_use]
    pub fn missing_capability_reason(&self, name: &str) -> Option<MissingCapabilityReason> {
        match self.capability(name) {
            Some(report) => {
                report.unavailable_reason.clone().map(MissingCapabilityReason::MissingPrerequisite)
            }
            None if capability::is_volume_reachability(name) => None,
            None => Some(MissingCapabilityReason::UnknownToAgent(self.version.as_str().into())),
        }
    }

    /// The port on which the agent listens for other agents; `None` if it does not listen.
    #[must_use]
    pub fn peer_port(&self) -> Option<u16> {
        // The details of the `GANG_CONNECTIONS` capability are the port number.
        self.capability(capability::GANG_CONNECTIONS)?.details.parse().ok()
    }

    /// The agent's report about the named capability.
    #[must_use]
    pub fn capability(&self, name: &str) -> Option<&Capability> {
        self.capabilities.iter().flatten().find(|report| *report.name == *name)
    }

    /// Fits the capabilities into their limit at this feature level.
    #[must_use]
    pub fn restricted_to_level(mut self, level: FeatureLevel) -> Inventory {
        let count_max = capability::capabilities_max(level);
        self.capabilities =
            self.capabilities.map(|list| fit_capabilities(list, &self.address, count_max));
        self
    }
}

/// A health problem of a node or of one of its devices.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Condition {
    /// The kind of problem.
    #[n(0)]
    pub kind: ConditionKind,
    /// The index of the affected device in the inventory, if the problem concerns a device.
    #[n(1)]
    pub device_index: Option<u16>,
    /// When the problem began by the node's clock, in milliseconds since 1970. For display only.
    #[n(2)]
    pub since_wall_ms: u64,
    /// A human-readable explanation.
    #[n(3)]
    pub reason: String,
    /// Whether the condition persists until the node reboots, even if a check passes.
    #[n(4)]
    pub persists_until_reboot: bool,
}

impl Condition {
    /// The lowest feature level whose coordinators can all decode the condition.
    #[must_use]
    pub fn required_level(&self) -> FeatureLevel {
        // Kinds are declared in the order of their levels.
        if self.kind >= ConditionKind::ControlStream {
            feature::VERIFIED_RESULTS
        } else if self.kind >= ConditionKind::LinkDown {
            feature::replay::AUTO_RESUME
        } else {
            feature::replay::INITIAL
        }
    }
}
