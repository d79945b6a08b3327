//! The components that every coordinator runs, leader or not, and the [`LocalCoordinator`] that
//! holds them. *Member* is Raft's term for a coordinator.

pub(crate) mod address_propagation;
pub(crate) mod attempt_journal;
pub(crate) mod catch_up;
pub(crate) mod certificate_renewal;
pub(crate) mod dispatch;
pub(crate) mod dry_runs;
mod leader_transfer;
pub(crate) mod leases;
pub(crate) mod read_index;
pub(crate) mod recent_events;
pub(crate) mod removed_jobs;
pub(crate) mod superseded;
mod unused_data;
pub(crate) mod user_limits;

use self::catch_up::CatchUp;
use self::dry_runs::DryRunLimiter;
use self::leases::LeaseService;
use self::read_index::ReadIndexHandle;
use self::recent_events::RecentEvents;
use self::user_limits::UserLimits;
use crate::attempts::AttemptHistory;
use crate::backup::scheduler::ScheduleStatus;
use crate::bucket::BucketHealth;
use crate::bundles::BundleStore;
use crate::certificate::CertificateManager;
use crate::checkpoint_tree::CheckpointTreeCache;
use crate::counters::Counters;
use crate::env::Env;
use crate::executable::ServedExecutable;
use crate::history::History;
use crate::instances::Instances;
use crate::log_replicas::LogReplicas;
use crate::overload::OverloadControl;
use crate::peers::Peers;
use crate::proposer::{Leadership, RaftHandle};
use crate::replication::Replication;
use crate::sealing_keys::SealingKeys;
use crate::sessions::{RelayLimiter, Sessions, Tickets};
use crate::straggler_cache::StragglerCache;
use crate::survivors::Survivors;
use crate::timeouts::Timeouts;
use crate::version::BuildInfo;
use crate::volumes::InlineMountRule;
use std::sync::Arc;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use yard_common::id::{ClusterId, Incarnation, LogIndex, MemberId};
use yard_common::version::FEATURE_LEVEL_MIN;
use yard_proto::internal::{MemberAddress, Members};
use yard_runtime::identity::Authority;

/// The components of a running coordinator, shared by all its Tokio tasks and RPC handlers.
pub(crate) struct LocalCoordinator {
    /// The id of this coordinator.
    pub(crate) id: MemberId,
    /// The id of its cluster.
    pub(crate) cluster: ClusterId,
    /// The cluster incarnation that this coordinator belongs to.
    pub(crate) incarnation: Incarnation,
    /// The timeouts of calls to other coordinators.
    pub(crate) timeouts: Timeouts,
    /// Patterns for the servers from which jobs may mount volumes that are defined inline in the
    /// job file.
    pub(crate) inline_mount_rules: Vec<InlineMountRule>,
    /// The version and feature level of this program.
    pub(crate) build: BuildInfo,
    /// Clocks, randomness, files and sockets.
    pub(crate) env: Arc<dyn Env>,
    /// The handle to Raft, and to the replicated state.
    pub(crate) raft: RaftHandle,
    /// The lease grantor.
    pub(crate) leases: LeaseService,
    /// Detects overload, and limits the work that agents cause.
    pub(crate) overload: OverloadControl,
    /// The latest events, for watches.
    pub(crate) recent_events: RecentEvents,
    /// Where attempts ran, and how they finished. The module `attempt_journal` records them.
    pub(crate) attempts: AttemptHistory,
    /// The history database: finished jobs, metrics, usage and audit records.
    pub(crate) history: History,
    /// Limits concurrent dry runs of the scheduler.
    pub(crate) dry_runs: DryRunLimiter,
    /// Per-user concurrency and rate limits.
    pub(crate) user_limits: UserLimits,
    /// Limits the number of backups that are written concurrently.
    pub(crate) backup_permits: Arc<Semaphore>,
    /// The state of scheduled backups. Only the leader has one.
    pub(crate) backup_schedule: ScheduleStatus,
    /// Provides the read index for linearizable reads.
    pub(crate) read_index: ReadIndexHandle,
    /// Whether this coordinator has caught up with the cluster since it started.
    pub(crate) catch_up: CatchUp,
    /// The control streams of agents. Only the leader has any.
    pub(crate) sessions: Sessions,
    /// The connected instances of services. Only the leader has any.
    pub(crate) service_instances: Instances,
    /// Wakes the autoscaler when a pool may have become managed.
    pub(crate) autoscaler_wakeup: Notify,
    /// Wakes the sampler of trial parameters when a search may have been submitted.
    pub(crate) sampler_wakeup: Notify,
    /// This coordinator's executable, which new machines download.
    pub(crate) executable: ServedExecutable,
    /// Requests that wait for an agent to open a data stream, keyed by the one-time ticket that the
    /// agent will present.
    pub(crate) tickets: Tickets,
    /// Limits the control streams that this coordinator relays between agents and the leader.
    pub(crate) relays: RelayLimiter,
    /// Replicas of the logs of ranks.
    pub(crate) log_replicas: LogReplicas,
    /// The keys that encrypt secrets.
    pub(crate) sealing_keys: SealingKeys,
    /// The uploaded code of jobs.
    pub(crate) code_bundles: BundleStore,
    /// Copies of the outputs of jobs.
    pub(crate) output_copies: BundleStore,
    /// This coordinator's problems with the cluster's bucket.
    pub(crate) bucket_health: BucketHealth,
    /// Keeps enough copies of keys, code, outputs, logs and attempt records on the coordinators.
    pub(crate) replication: Replication,
    /// Caches the file lists of the managed checkpoints that clients have downloaded recently.
    pub(crate) checkpoint_trees: CheckpointTreeCache,
    /// The managed checkpoints that were found after a restore.
    pub(crate) survivors: Survivors,
    /// The slow ranks of the gangs that were measured recently.
    pub(crate) stragglers: StragglerCache,
    /// Wakes the module `removed_jobs`, which deletes obsolete copies. Notified when a job is
    /// removed from the state, a node reports a checkpoint event, or a batch scoring job finishes.
    pub(crate) copy_cleanup_wakeup: Notify,
    /// Connections to the other coordinators.
    pub(crate) peers: Arc<Peers>,
    /// The keys that sign certificates, if this coordinator has them.
    pub(crate) authority: Option<Authority>,
    /// This coordinator's TLS certificate, which can be replaced while it runs.
    pub(crate) certificate: Arc<CertificateManager>,
    /// The counters for `/metrics`.
    pub(crate) counters: Counters,
    /// Cancelled when the coordinator must stop.
    pub(crate) stop: CancellationToken,
}

impl LocalCoordinator {
    /// The current leader, as far as this coordinator knows.
    pub(crate) fn leader(&self) -> Option<MemberId> {
        match *self.raft.watch_leadership().borrow() {
            Leadership::Leader { id, .. } => Some(id.member),
            Leadership::Follower { leader } => leader,
        }
    }

    /// Whether this coordinator is the leader, and is ready to act as one.
    pub(crate) fn is_leader(&self) -> bool {
        matches!(*self.raft.watch_leadership().borrow(), Leadership::Leader { .. })
    }

    /// Whether this coordinator can serve calls: it knows a leader, has caught up, and the cluster
    /// has a supported feature level.
    pub(crate) fn is_ready(&self) -> bool {
        let is_level_supported = self.raft.state().1.feature_level >= FEATURE_LEVEL_MIN;
        self.leader().is_some() && self.catch_up.is_done() && is_level_supported
    }

    /// The address of a coordinator; `None` if it is not in the Raft membership.
    pub(crate) fn address_of(&self, id: MemberId) -> Option<MemberAddress> {
        let peers = self.raft.peers();
        let peer = peers.get(&id)?;
        Some(MemberAddress { member_id: id.0, address: peer.address.clone() })
    }

    /// The address of this coordinator; empty while it is not part of a cluster.
    pub(crate) fn own_address(&self) -> String {
        self.address_of(self.id).map(|entry| entry.address).unwrap_or_default()
    }

    /// The addresses of all coordinators.
    pub(crate) fn member_addresses(&self) -> Members {
        let (index, peers) = self.raft.membership();
        let to_address = |(id, peer): (&MemberId, &crate::storage::Peer)| MemberAddress {
            member_id: id.0,
            address: peer.address.clone(),
        };
        Members { members: peers.iter().map(to_address).collect(), log_index: index.0 }
    }

    /// Waits until this coordinator has applied `index`. Returns false if it stops first.
    pub(crate) async fn wait_until_applied(&self, index: LogIndex) -> bool {
        self.raft.watch_applied_index().wait_for(|applied| *applied >= index).await.is_ok()
    }
}
