//! What every member does, whether it leads or not, and what all parts of it share.

pub(crate) mod attempt_journal;
pub(crate) mod catch_up;
pub(crate) mod dry_runs;
pub(crate) mod follow;
pub(crate) mod forgotten;
mod leader_transfer;
pub(crate) mod leases;
pub(crate) mod read_index;
pub(crate) mod recent_events;
pub(crate) mod user_limits;

pub(crate) use yard_coordinator_files::attempts;

use self::attempts::Attempts;
use self::catch_up::CatchUp;
use self::dry_runs::DryRuns;
use self::leases::Leases;
use self::read_index::ReadIndex;
use self::recent_events::Recent;
use self::user_limits::UserLimits;
use crate::certificate::Certificate;
use crate::env::Env;
use crate::history::History;
use crate::instances::Instances;
use crate::log_replicas::LogReplicas;
use crate::metrics::Metrics;
use crate::packs::Packs;
use crate::peers::Peers;
use crate::proposer::{Handle, Leadership};
use crate::provisioning::program::Program;
use crate::replication::Replication;
use crate::secrets::SealingKeys;
use crate::sessions::{Relays, Sessions, Tickets};
use crate::timeouts::Timeouts;
use crate::version::Build;
use crate::volumes::AllowedServers;
use std::sync::Arc;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use yard_common::id::{ClusterId, Incarnation, LogIndex, MemberId};
use yard_common::spec::Features;
use yard_proto::internal::{MemberAddress, Members};
use yard_runtime::identity::Authority;

/// The parts of a running member. Shared by all of its tasks and calls.
pub(crate) struct Member {
    /// Its id.
    pub(crate) id: MemberId,
    /// Its cluster.
    pub(crate) cluster: ClusterId,
    /// The incarnation of the cluster that it is of.
    pub(crate) incarnation: Incarnation,
    /// How long it waits for others.
    pub(crate) timeouts: Timeouts,
    /// What jobs may ask for.
    pub(crate) features: Features,
    /// Servers from which jobs may mount volumes that they describe themselves.
    pub(crate) inline_mounts: Vec<AllowedServers>,
    /// What the program understands.
    pub(crate) build: Build,
    /// Clocks and chance.
    pub(crate) env: Arc<dyn Env>,
    /// The replicated state.
    pub(crate) raft: Handle,
    /// Leases of nodes.
    pub(crate) leases: Leases,
    /// The latest events.
    pub(crate) recent: Recent,
    /// What is remembered of attempts.
    pub(crate) attempts: Attempts,
    /// Finished jobs, metrics, usage and audit records.
    pub(crate) history: History,
    /// Dry runs of the scheduler, for people who ask.
    pub(crate) dry_runs: DryRuns,
    /// What users do here at present.
    pub(crate) user_limits: UserLimits,
    /// Backups that are being written.
    pub(crate) backups: Arc<Semaphore>,
    /// Reads that must not be stale.
    pub(crate) read_index: ReadIndex,
    /// Whether the state here can be judged by.
    pub(crate) caught_up: CatchUp,
    /// Control streams of agents, while it leads.
    pub(crate) sessions: Sessions,
    /// The instances of services, while it leads.
    pub(crate) instances: Instances,
    /// Notified when a pool may have become managed.
    pub(crate) provisioning: Notify,
    /// Wakes the sampler when a search may have been submitted.
    pub(crate) searches: Notify,
    /// Its own program, which new machines download.
    pub(crate) program: Program,
    /// Questions that wait for an agent to dial back.
    pub(crate) tickets: Tickets,
    /// Connections to the leader that it carries for agents.
    pub(crate) relays: Relays,
    /// Copies of what ranks wrote.
    pub(crate) log_replicas: LogReplicas,
    /// Keys that seal secrets.
    pub(crate) sealing_keys: SealingKeys,
    /// The files that travel with jobs.
    pub(crate) packs: Packs,
    /// Copies of what they leave.
    pub(crate) outputs: Packs,
    /// Keeps enough copies of all of these on the coordinators.
    pub(crate) replication: Replication,
    /// Told whenever a job is forgotten.
    pub(crate) forgotten: Notify,
    /// Connections to the other members.
    pub(crate) peers: Arc<Peers>,
    /// The keys that sign certificates, on members that have them.
    pub(crate) authority: Option<Authority>,
    /// What it shows to others.
    pub(crate) certificate: Arc<Certificate>,
    /// What is counted for `/metrics`.
    pub(crate) metrics: Metrics,
    /// Cancelled when the member is to stop.
    pub(crate) stop: CancellationToken,
}

impl Member {
    /// Who leads, as far as this member knows.
    pub(crate) fn leader(&self) -> Option<MemberId> {
        match *self.raft.leadership().borrow() {
            Leadership::Leader { id, .. } => Some(id.member),
            Leadership::Follower { leader } => leader,
        }
    }

    /// Whether this member leads, and may work as a leader.
    pub(crate) fn leads(&self) -> bool {
        matches!(*self.raft.leadership().borrow(), Leadership::Leader { .. })
    }

    /// Whether it can serve: it knows who leads, and everybody who may call.
    pub(crate) fn is_ready(&self) -> bool {
        self.leader().is_some() && self.caught_up.is_done()
    }

    /// Where a member is reached.
    pub(crate) fn address_of(&self, id: MemberId) -> Option<MemberAddress> {
        let peers = self.raft.peers();
        let peer = peers.get(&id)?;
        Some(MemberAddress { member_id: id.0, address: peer.address.clone() })
    }

    /// Where this member is reached; empty while it is part of no cluster.
    pub(crate) fn own_address(&self) -> String {
        self.address_of(self.id).map(|own| own.address).unwrap_or_default()
    }

    /// Where all members are reached.
    pub(crate) fn members(&self) -> Members {
        let (index, peers) = self.raft.roster();
        let told = |(id, peer): (&MemberId, &crate::storage::Peer)| MemberAddress {
            member_id: id.0,
            address: peer.address.clone(),
        };
        Members { members: peers.iter().map(told).collect(), index: index.0 }
    }

    /// Waits until an entry is applied here. False: the member has stopped.
    pub(crate) async fn applied(&self, index: LogIndex) -> bool {
        self.raft.applied().wait_for(|applied| *applied >= index).await.is_ok()
    }
}
