//! A cluster of one coordinator with a disk in memory, for tests.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use yard_common::id::{ClusterId, Incarnation, MemberId};
use yard_coordinator_consensus::proposer::{
    DEFAULT_ROUND_TRIP_MS, DiskOptions, Options, Service, Subscription,
};
use yard_coordinator_consensus::raft::{OutboundRpc, Transport, TransportError};
use yard_coordinator_consensus::version::BuildInfo;
use yard_coordinator_storage::env::{Env, MemoryDisk, TestEnv};
use yard_coordinator_storage::storage::{Peer, StorageIdentity};
use yard_core::command::{ClusterCommand, Command};

pub(super) const INCARNATION: Incarnation = Incarnation(1);

struct NoPeers;

impl Transport for NoPeers {
    fn send_rpc(&self, rpc: OutboundRpc) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        Box::pin(async move { Err(TransportError::Timeout(rpc.recipient)) })
    }
}

pub(super) fn new_env() -> Arc<dyn Env> {
    Arc::new(TestEnv::new(MemoryDisk::default(), /* seed */ 1, /* start_wall_ms */ 1))
}

/// Starts the cluster, and returns it with a subscription to all of its entries.
pub(super) async fn start(env: Arc<dyn Env>) -> (Service, Subscription) {
    let cluster = ClusterId::from_u128(7);
    let options = Options {
        identity: StorageIdentity { cluster, incarnation: INCARNATION, member: MemberId(1) },
        directory: "data".into(),
        disk: DiskOptions { reserve_bytes: 0, ..DiskOptions::DEFAULT },
        round_trip_ms: DEFAULT_ROUND_TRIP_MS,
        build: BuildInfo::CURRENT,
    };
    let (service, [updates]) =
        Service::start_subscribed(options, env, Arc::new(NoPeers)).await.unwrap();
    let initialize = Command::Cluster(ClusterCommand::Initialize {
        cluster,
        admin_name: "admin".into(),
        unix_login: None,
    });
    service
        .handle()
        .init_cluster(Peer { address: "m1:1".into() }, &initialize)
        .await
        .unwrap()
        .unwrap();
    (service, updates)
}
