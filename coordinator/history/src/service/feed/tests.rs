//! Tests of the feed, which delivers applied log entries to the history recorder. They run on a
//! single coordinator whose recorder is far behind.

use super::*;
use crate::service::test_cluster::{self, INCARNATION};
use std::time::Duration;
use tokio::time::sleep;
use yard_coordinator_consensus::limits::SUBSCRIBER_LAG_ENTRIES_MAX;
use yard_coordinator_consensus::proposer::Service;
use yard_core::command::{Actor, ClusterCommand, Command};

/// Starts a cluster, and returns it with a feed that has delivered all entries so far.
async fn start_cluster() -> (Service, Feed) {
    let (service, updates) = test_cluster::start(test_cluster::new_env()).await;
    let mut feed = Feed::new(service.handle(), INCARNATION, updates, LogIndex(0));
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
