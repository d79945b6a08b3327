//! Creates the cluster with which a simulation run starts: certificates, data directories, and the
//! Raft log of the first coordinator.

use super::agent::inventory;
use super::env::START_WALL_MS;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::path::PathBuf;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::runtime::{Builder, RngSeed};
use yard_common::id::{
    ClusterId, Incarnation, MemberId, NodeId, PoolId, PrincipalId, RequestId, TokenId,
};
use yard_coordinator::env::{MemoryDisk, TestEnv};
use yard_coordinator::proposer;
use yard_coordinator::raft::{OutboundRpc, Transport, TransportError};
use yard_coordinator::storage::{self, Peer};
use yard_core::command::{AccessCommand, Actor, ClusterCommand, Command, NodeCommand, TokenScope};
use yard_runtime::identity::{Authority, Identity, KeyWithCsr, Principal};

/// The number of coordinators, which are the *members* of the Raft group. Their ids start at 1.
pub(crate) const MEMBER_COUNT: u64 = 3;
/// The number of nodes. Their ids start at 0.
pub(crate) const NODE_COUNT: u32 = 2;
/// The port on which the coordinators listen.
pub(crate) const COORDINATOR_PORT: u16 = 7100;
/// The lifetime of all certificates: 15 years. TLS checks them against the real clock, not the
/// simulated one, so they must still be valid in whichever year this test runs.
const CERTIFICATE_LIFETIME_MS: u64 = 15 * 365 * 24 * 3_600 * 1_000;

/// The name of a coordinator's turmoil host.
pub(crate) fn coordinator_host(member: u64) -> String {
    format!("m{member}")
}

/// The name of a node's turmoil host.
pub(crate) fn node_host(node: u32) -> String {
    format!("n{node}")
}

/// A coordinator's address, as `HOST:PORT`.
pub(crate) fn coordinator_address(member: u64) -> String {
    format!("{}:{COORDINATOR_PORT}", coordinator_host(member))
}

/// The identities and disks with which a run starts.
pub(crate) struct InitialCluster {
    /// The parent of the coordinators' data directories.
    root: TempDir,
    authority: Authority,
    pub(crate) admin: Identity,
    /// The agents' identities, indexed by node id.
    pub(crate) agents: Vec<Identity>,
    /// The coordinators' disks, indexed by id minus 1.
    pub(crate) disks: Vec<MemoryDisk>,
}

impl InitialCluster {
    /// Creates a cluster with all nodes, but only the first coordinator. The other coordinators get
    /// their identities here, and join later.
    pub(crate) fn new(seed: u64) -> InitialCluster {
        let root = tempfile::tempdir().unwrap();
        let cluster = ClusterId::from_u128(u128::from(seed) + 1);
        let authority = Authority::create(cluster, START_WALL_MS).unwrap();
        for member in 1..=MEMBER_COUNT {
            let principal = Principal::Member(MemberId(member));
            let identity = issue_identity(&authority, principal, &[coordinator_host(member)]);
            let identity_dir = root.path().join(coordinator_host(member)).join("identity");
            std::fs::create_dir_all(identity_dir.parent().unwrap()).unwrap();
            identity.save(&identity_dir).unwrap();
        }
        let admin = issue_identity(&authority, Principal::User(PrincipalId(0)), &[]);
        let agent_identity = |node| issue_identity(&authority, Principal::Node(NodeId(node)), &[]);
        let agents = (0..NODE_COUNT).map(agent_identity).collect();
        let disks: Vec<MemoryDisk> = (0..MEMBER_COUNT).map(|_| MemoryDisk::default()).collect();
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
            .build()
            .unwrap();
        runtime.block_on(write_initial_log(cluster, disks[0].clone(), seed));
        InitialCluster { root, authority, admin, agents, disks }
    }

    /// A coordinator's data directory on the real disk, which contains only its identity. The Raft
    /// log is on its [`MemoryDisk`].
    pub(crate) fn data_dir(&self, member: u64) -> PathBuf {
        self.root.path().join(coordinator_host(member))
    }

    /// Issues an identity for a user or a node, which need not exist yet.
    pub(crate) fn identity_of(&self, principal: Principal) -> Identity {
        issue_identity(&self.authority, principal, &[])
    }

    /// A coordinator's disk.
    pub(crate) fn disk(&self, member: u64) -> MemoryDisk {
        self.disks[usize::try_from(member - 1).unwrap()].clone()
    }
}

fn issue_identity(authority: &Authority, principal: Principal, host_names: &[String]) -> Identity {
    let key_with_csr = KeyWithCsr::new().unwrap();
    let issued_certificate = authority
        .issue(key_with_csr.der(), principal, host_names, START_WALL_MS, CERTIFICATE_LIFETIME_MS)
        .unwrap();
    key_with_csr.into_identity(&issued_certificate.certificate, authority.trust().clone()).unwrap()
}

/// A transport that reaches no peer, for the time in which the first coordinator is alone.
struct NoPeers;

impl Transport for NoPeers {
    fn send_rpc(&self, message: OutboundRpc) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let error = TransportError::Unreachable(message.recipient, "it does not run yet".into());
        std::future::ready(Err(error)).boxed()
    }
}

/// Disk options with a small space reserve, which is cheap to allocate on a disk in memory.
pub(crate) const DISK_OPTIONS: proposer::DiskOptions =
    proposer::DiskOptions { reserve_bytes: 256 << 10, ..proposer::DiskOptions::DEFAULT };

/// Writes the first log entries, which initialize the cluster and join the nodes.
async fn write_initial_log(cluster: ClusterId, disk: MemoryDisk, seed: u64) {
    let member = MemberId(1);
    let storage_identity =
        storage::StorageIdentity { cluster, incarnation: Incarnation(1), member };
    let round_trip_ms = proposer::DEFAULT_ROUND_TRIP_MS;
    let build = yard_coordinator::BuildInfo::CURRENT;
    let directory = "data".into();
    let disk_options = DISK_OPTIONS;
    let options = proposer::Options {
        identity: storage_identity,
        directory,
        disk: disk_options,
        round_trip_ms,
        build,
    };
    let env = Arc::new(TestEnv::new(disk, seed, START_WALL_MS));
    let service = proposer::Service::start(options, env, Arc::new(NoPeers)).await.unwrap();
    let handle = service.handle();
    let initialize =
        ClusterCommand::Initialize { cluster, admin_name: "ada".into(), unix_login: None };
    let peer = Peer { address: coordinator_address(1) };
    handle.init_cluster(peer, &Command::Cluster(initialize)).await.unwrap().unwrap();
    for node in 0..NODE_COUNT {
        let token = TokenId::from_u128(u128::from(node));
        let secret_sha256 = [7; 32];
        let scope = TokenScope::JoinPool(PoolId(0));
        let add_token =
            AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
        let inventory = inventory(node);
        let join = NodeCommand::Join { token, secret_sha256, name: node_host(node), inventory };
        // Request ids count down from the maximum, so they cannot collide with the clients' ids.
        let request_id =
            |index: u32| Some(RequestId::from_u128(u128::MAX - u128::from(2 * node + index)));
        let admin = Actor::User(PrincipalId(0));
        handle.propose(admin, request_id(0), &Command::Access(add_token)).await.unwrap().unwrap();
        handle
            .propose(Actor::TokenBearer, request_id(1), &Command::Node(join))
            .await
            .unwrap()
            .unwrap();
    }
    handle.shutdown();
    service.wait().await.unwrap();
}
