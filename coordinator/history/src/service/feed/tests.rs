//! Tests of the feed, which delivers applied log entries to the history recorder. They run on a
//! single coordinator whose recorder is far behind.

use super::*;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::time::Duration;
use tokio::time::sleep;
use yard_common::id::{ClusterId, MemberId};
use yard_coordinator_consensus::limits::SUBSCRIBER_LAG_ENTRIES_MAX;
use yard_coordinator_consensus::proposer::{DEFAULT_ROUND_TRIP_MS, DiskOptions, Options, Service};
use yard_coordinator_consensus::raft::{OutboundRpc, Transport, TransportError};
use yard_coordinator_consensus::version::BuildInfo;
use yard_coordinator_storage::env::{MemoryDisk, TestEnv};
use yard_coordinator_storage::storage::{Peer, StorageIdentity};
use yard_core::command::{Actor, ClusterCommand, Command};

struct NoPeers;

impl Transport for NoPeers {
    fn send_rpc(&self, rpc: OutboundRpc) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        Box::pin(async move { Err(TransportError::Timeout(rpc.recipient)) })
    }
}

/// Starts a cluster, and returns it with a feed that has delivered all entries so far.
async fn start_cluster() -> (Service, Feed) {
    let cluster = ClusterId::from_u128(7);
    let incarnation = Incarnation(1);
    let options = Options {
        identity: StorageIdentity { cluster, incarnation, member: MemberId(1) },
        directory: "data".into(),
        disk: DiskOptions { reserve_bytes: 0, ..DiskOptions::DEFAULT },
        round_trip_ms: DEFAULT_ROUND_TRIP_MS,
        build: BuildInfo::CURRENT,
    };
    let env = Arc::new(TestEnv::new(
        MemoryDisk::default(),
        /* seed */ 1,
        /* start_wall_ms */ 1,
    ));
    let (service, updates) =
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
    let mut feed = Feed::new(service.handle(), incarnation, updates, LogIndex(0));
    read_to_end(&mut feed);
    (service, feed)
}

/// Commits `count` entries, and returns their indexes.
async fn commit_entries(raft: &RaftHandle, count: usize) -> Vec<u64> {
    let mut indexes = Vec::new();
    for _ in 0..count {
        raft.propose(Actor::Leader, None, &Command::Cluster(ClusterCommand::Tick))
            .await
            .unwrap()
            .unwrap();
        let (applied_index, _) = raft.state();
        indexes.push(applied_index.0);
    }
    indexes
}

/// Reads the feed to its end. Returns the indexes of the delivered entries, and the gaps.
fn read_to_end(feed: &mut Feed) -> (Vec<u64>, Vec<LogRange>) {
    let mut indexes = Vec::new();
    let mut gaps = Vec::new();
    while let Some(step) = feed.advance().unwrap() {
        match step {
            FeedItem::Entry(entry) => {
                assert_eq!(entry.states.as_ref().unwrap().after.applied_index, entry.index);
                indexes.push(entry.index.0);
            }
            FeedItem::Gap(gap) => gaps.push(gap.log_range),
            FeedItem::Empty => {}
        }
    }
    (indexes, gaps)
}

#[tokio::test(start_paused = true)]
async fn missed_entries_are_replayed_and_delay_the_snapshot() {
    let (service, mut feed) = start_cluster().await;
    let raft = service.handle();
    let mut expected_indexes = commit_entries(&raft, 50).await;
    raft.trigger_snapshot().await.unwrap();
    // A snapshot is blocked until the recorder has released the entries that it would replace.
    raft.compaction_delay().wait_for_blocked_snapshot().await;
    expected_indexes.extend(commit_entries(&raft, SUBSCRIBER_LAG_ENTRIES_MAX + 50).await);
    assert_eq!(raft.latest_snapshot(), None);
    assert_eq!(read_to_end(&mut feed), (expected_indexes, vec![]));

    raft.compaction_delay().release_through(feed.delivered_index());
    while raft.latest_snapshot().is_none() {
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn compacted_entries_are_reported_as_a_gap() {
    let (service, mut feed) = start_cluster().await;
    let raft = service.handle();
    let last_delivered = feed.delivered_index().0;
    let last_compacted = *commit_entries(&raft, 50).await.last().unwrap();
    raft.compaction_delay().release_through(LogIndex(last_compacted));
    raft.trigger_snapshot().await.unwrap();
    while raft.latest_snapshot().is_none() {
        sleep(Duration::from_millis(10)).await;
    }
    let expected_indexes = commit_entries(&raft, SUBSCRIBER_LAG_ENTRIES_MAX + 50).await;
    assert_eq!(
        read_to_end(&mut feed),
        (expected_indexes, vec![LogRange { after: last_delivered, through: last_compacted }])
    );
}
