//! Commands about the cluster itself.

use crate::checkpoints::Survivor;
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use yard_common::id::{ClusterId, FeatureLevel, Incarnation, MemberId};

/// A change to the cluster's lifecycle or to its set of coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ClusterCommand {
    /// The first command of a log: sets the cluster's id and its first administrator, and creates
    /// the workspace, pool and queue `default`.
    #[n(0)]
    Initialize {
        /// The id of the new cluster.
        #[n(0)]
        cluster: ClusterId,
        /// Name of the first administrator.
        #[n(1)]
        admin_name: String,
        /// The administrator's Unix login.
        #[n(2)]
        unix_login: Option<String>,
    },
    /// The leader named in the envelope takes over. Commands of earlier leaders are rejected from
    /// here on.
    #[n(1)]
    LeaderStarted,
    /// Fires the timers that are due. The leader proposes it when the next timer is due.
    #[n(2)]
    Tick,
    /// The cluster was restored from a backup. This starts a new incarnation, in which all earlier
    /// fences, assignments and leases are invalid.
    #[n(3)]
    Restored {
        /// The new incarnation, which no earlier restore has used.
        #[n(0)]
        incarnation: Incarnation,
        /// Wall-clock time since the backup, in milliseconds. The cluster skips the ids that it may
        /// have issued in that time, so an older backup skips more ids.
        #[n(1)]
        backup_age_ms: u64,
    },
    /// Raises the feature level to one that all coordinators support. The level is never lowered.
    #[n(4)]
    RaiseFeatureLevel(#[n(0)] FeatureLevelRaise),
    /// Sets the voting coordinators from this log position on. Never proposed: each coordinator
    /// derives it from a Raft membership entry.
    #[n(5)]
    SetVoters {
        /// The voters; during a membership change, the old ones.
        #[n(0)]
        voters: BTreeSet<MemberId>,
        /// The new voters during a membership change (Raft's joint consensus); otherwise `None`.
        #[n(1)]
        new_voters: Option<BTreeSet<MemberId>>,
    },
    /// Requests to make a coordinator a voter. The coordinator must have joined. A cluster normally
    /// has an odd number of voters, but this command does not enforce that.
    #[n(6)]
    PromoteToVoter(#[n(0)] MemberId),
    /// Marks a coordinator for permanent removal, which the leader carries out. The last voter
    /// cannot be removed.
    #[n(7)]
    RemoveCoordinator(#[n(0)] MemberId),
    /// A coordinator that was marked for removal has left the Raft membership.
    #[n(8)]
    CoordinatorLeft(#[n(0)] MemberId),
    /// Replaces the arbiter set, the nodes that act as arbiters, with one that is chosen from the
    /// current nodes.
    #[n(9)]
    RotateArbiters {
        /// The sequence number of the arbiter set that all nodes have persisted. The command is
        /// rejected unless this is the number of the current set.
        #[n(0)]
        persisted_set_number: u64,
    },
    /// Adds a managed checkpoint that was found after a restore, or more copies of one.
    #[n(10)]
    AdoptCheckpoint(#[n(0)] Box<Survivor>),
    /// Releases the attempts that have waited, since a restore, for such checkpoints to be found.
    #[n(11)]
    FinishSurvivorSearch,
}

/// A request to raise the feature level, with the coordinators that support the new level.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FeatureLevelRaise {
    /// The new level.
    #[n(0)]
    pub level: FeatureLevel,
    /// The program version that requested the level. Shown to a coordinator that is too old for it.
    #[n(1)]
    pub version: String,
    /// The coordinators that have just confirmed that they support the level.
    #[n(2)]
    pub supported_by: BTreeSet<MemberId>,
}
