//! Tests of the log, snapshots and promises, and the helpers that the submodules share.
//!
//! A *disk step* is one modification or flush of a `MemoryDisk`, at which a test can make the disk
//! fail.

mod crash;
mod damage;

use super::segment::SegmentSizes;
use super::*;
use crate::env::{Crash, Env, MemoryDisk, SystemEnv, TestEnv};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::oneshot;
use yard_common::id::{ClusterId, Incarnation, LeaderId, LeaseId, LogIndex, MemberId, NodeId};
use yard_core::lease::PromiseRecord;

fn test_identity() -> StorageIdentity {
    let cluster = ClusterId::from_u128(7);
    let incarnation = Incarnation(1);
    StorageIdentity { cluster, incarnation, member: MemberId(1) }
}

/// Small enough that a few entries fill a segment.
const SMALL_SEGMENTS: SegmentSizes = SegmentSizes { rollover_bytes: 1_000, growth_step_bytes: 700 };

fn test_env(disk: &MemoryDisk) -> Arc<dyn Env> {
    let seed = 1;
    let start_wall_ms = 1_000;
    Arc::new(TestEnv::new(disk.clone(), seed, start_wall_ms))
}

async fn open_store(disk: &MemoryDisk) -> Result<Store, StorageError> {
    Store::open_with_sizes(&test_env(disk), Path::new("data"), test_identity(), SMALL_SEGMENTS)
        .await
}

/// Closes a store as a clean shutdown does.
async fn close_store(store: Store) {
    let Store { log, writer_exit, lock_guard, .. } = store;
    drop(log);
    writer_exit.await;
    drop(lock_guard);
}

fn leader_id(term: u64) -> LeaderId {
    LeaderId { term, member: MemberId(1) }
}

fn position(term: u64, index: u64) -> Position {
    Position { leader: leader_id(term), index: LogIndex(index) }
}

/// An entry whose payload depends only on its index.
fn entry(term: u64, index: u64) -> Entry {
    let payload = match index % 4 {
        0 => Payload::Blank,
        1 => Payload::Membership(MembershipConfig {
            voters: BTreeSet::from([MemberId(1)]),
            new_voters: None,
            peers: BTreeMap::from([(MemberId(1), Peer { address: "a:1".into() })]),
        }),
        _ => {
            let nonzero_byte = index as u8 | 1;
            Payload::Commands(Bytes::from(vec![nonzero_byte; 100 + index as usize]))
        }
    };
    Entry { position: position(term, index), payload }
}

/// Appends entries, and waits until they are durable.
async fn append_durably(log: &Log, entries: Vec<Entry>) -> Result<(), StorageError> {
    let (result_tx, result_rx) = oneshot::channel();
    let on_flushed = move |result| result_tx.send(result).unwrap();
    log.append(entries, Box::new(on_flushed)).await?;
    result_rx.await.unwrap()
}

/// The observable contents of a log.
#[derive(Clone, Debug, Default, PartialEq)]
struct LogContents {
    vote: Option<Vote>,
    last_purged: Option<Position>,
    entries: Vec<Entry>,
}

async fn read_contents(log: &Log) -> LogContents {
    let entries = log.read(LogIndex(0), LogIndex(u64::MAX), usize::MAX).await.unwrap();
    let (last_purged, _) = log.purged_and_last_positions();
    LogContents { vote: log.vote(), last_purged, entries }
}

/// One operation on a log.
#[derive(Clone, Debug)]
enum Operation {
    Vote { term: u64 },
    Append { term: u64, indexes: std::ops::Range<u64> },
    Truncate { last_kept: u64 },
    Purge { term: u64, index: u64 },
}

/// Operations that overwrite entries, fill several segments, and purge beyond the end of the log,
/// as the installation of a snapshot does.
fn sample_operations() -> Vec<Operation> {
    vec![
        Operation::Vote { term: 1 },
        Operation::Append { term: 1, indexes: 1..6 },
        Operation::Append { term: 1, indexes: 6..14 },
        Operation::Truncate { last_kept: 9 },
        Operation::Vote { term: 2 },
        Operation::Append { term: 2, indexes: 10..30 },
        Operation::Purge { term: 1, index: 8 },
        Operation::Append { term: 2, indexes: 30..34 },
        Operation::Purge { term: 2, index: 29 },
        Operation::Vote { term: 3 },
        Operation::Truncate { last_kept: 32 },
        Operation::Append { term: 3, indexes: 33..36 },
        Operation::Purge { term: 4, index: 90 },
        Operation::Append { term: 4, indexes: 91..95 },
    ]
}

impl Operation {
    /// Runs the operation on a real log, and waits until it is durable.
    async fn run(&self, log: &Log) -> Result<(), StorageError> {
        match self {
            Operation::Vote { term } => {
                log.save_vote(Vote { leader: leader_id(*term), is_committed: true }).await
            }
            Operation::Append { term, indexes } => {
                append_durably(log, indexes.clone().map(|index| entry(*term, index)).collect())
                    .await
            }
            Operation::Truncate { last_kept } => log.truncate_after(LogIndex(*last_kept)).await,
            Operation::Purge { term, index } => {
                log.purge(position(*term, *index)).await?;
                // A purge does not wait for the disk, but an empty append queued after it does.
                append_durably(log, Vec::new()).await
            }
        }
    }

    /// Applies the operation to a simple reference model of the log.
    fn apply_to_model(&self, contents: &mut LogContents) {
        match self {
            Operation::Vote { term } => {
                contents.vote = Some(Vote { leader: leader_id(*term), is_committed: true });
            }
            Operation::Append { term, indexes } => {
                contents.entries.extend(indexes.clone().map(|index| entry(*term, index)));
            }
            Operation::Truncate { last_kept } => {
                contents.entries.retain(|entry| entry.position.index.0 <= *last_kept);
            }
            Operation::Purge { term, index } => {
                contents.entries.retain(|entry| entry.position.index.0 > *index);
                contents.last_purged = Some(position(*term, *index));
            }
        }
    }
}

#[tokio::test]
async fn log_matches_the_model_after_every_operation_and_reopening() {
    let disk = MemoryDisk::default();
    let mut expected = LogContents::default();
    for operation in sample_operations() {
        let store = open_store(&disk).await.unwrap();
        operation.run(&store.log).await.unwrap();
        operation.apply_to_model(&mut expected);
        assert_eq!(read_contents(&store.log).await, expected, "{operation:?}");
        close_store(store).await;
        let reopened_store = open_store(&disk).await.unwrap();
        assert_eq!(
            read_contents(&reopened_store.log).await,
            expected,
            "{operation:?}, opened again"
        );
        close_store(reopened_store).await;
    }
    let segment_names: Vec<_> =
        disk.file_names().into_iter().filter(|name| name.starts_with("log-")).collect();
    let has_first_segment = segment_names[0].ends_with("01");
    assert!(!has_first_segment, "purged segments are removed: {segment_names:?}");
}

#[tokio::test]
async fn crash_at_any_disk_step_loses_no_acknowledged_operation() {
    let healthy_disk = MemoryDisk::default();
    let store = open_store(&healthy_disk).await.unwrap();
    let mut contents_after_each_operation = vec![LogContents::default()];
    for operation in sample_operations() {
        operation.run(&store.log).await.unwrap();
        let mut next_contents = contents_after_each_operation.last().unwrap().clone();
        operation.apply_to_model(&mut next_contents);
        contents_after_each_operation.push(next_contents);
    }
    let step_count = healthy_disk.step_count();
    assert!(step_count > 40, "{step_count}");
    for failing_step in 1..=step_count {
        let crash_kinds = [
            Crash::Process,
            Crash::LoseUnflushed,
            Crash::LoseRandomly(failing_step),
            Crash::LoseRandomly(failing_step + 1_000),
        ];
        for crash in crash_kinds {
            let disk = MemoryDisk::default();
            disk.fail_from_step(failing_step);
            let mut acked_count = 0;
            if let Ok(store) = open_store(&disk).await {
                for operation in sample_operations() {
                    if operation.run(&store.log).await.is_err() {
                        break;
                    }
                    acked_count += 1;
                }
                assert!(is_write_rejected(&store.log).await, "nothing is written after a failure");
            }
            disk.crash(crash);
            let case = format!("step {failing_step}, {crash:?}, {acked_count} acked");
            let store = open_store(&disk).await.unwrap_or_else(|error| panic!("{case}: {error}"));
            let recovered_contents = read_contents(&store.log).await;
            // The operation that failed may or may not have become durable.
            let possible_contents = &contents_after_each_operation
                [acked_count..contents_after_each_operation.len().min(acked_count + 2)];
            assert!(
                possible_contents.contains(&recovered_contents),
                "{case}: {recovered_contents:?}"
            );
            let last_position = recovered_contents
                .entries
                .last()
                .map(|entry| entry.position)
                .max(recovered_contents.last_purged);
            let next_entry = entry(9, last_position.map_or(1, |position| position.index.0 + 1));
            append_durably(&store.log, vec![next_entry.clone()]).await.unwrap();
            close_store(store).await;
            let reopened_store =
                open_store(&disk).await.unwrap_or_else(|error| panic!("{case}: {error}"));
            assert_eq!(
                read_contents(&reopened_store.log).await.entries.last(),
                Some(&next_entry),
                "{case}"
            );
        }
    }
}

/// Tries an empty append, and returns whether it fails.
async fn is_write_rejected(log: &Log) -> bool {
    append_durably(log, Vec::new()).await.is_err()
}

#[tokio::test]
async fn failed_flush_is_never_retried() {
    let disk = MemoryDisk::default();
    let store = open_store(&disk).await.unwrap();
    append_durably(&store.log, vec![entry(1, 1)]).await.unwrap();
    // Fail the second disk step from now: the first is the append's write, the second its flush.
    disk.fail_once_at_step(disk.step_count() + 2);
    let result = append_durably(&store.log, vec![entry(1, 2)]).await;
    assert!(matches!(result, Err(StorageError::Io { operation: "sync", .. })), "{result:?}");
    let step_count = disk.step_count();
    assert!(append_durably(&store.log, vec![entry(1, 3)]).await.is_err());
    let vote = Vote { leader: leader_id(5), is_committed: false };
    assert!(store.log.save_vote(vote).await.is_err());
    assert_eq!(disk.step_count(), step_count, "nothing more is written");
}

fn write_and_commit_snapshot(snapshots: &SnapshotStore, index: u64, bytes: &[u8]) -> Snapshot {
    let meta = SnapshotMeta {
        last_included: position(1, index),
        membership: MembershipConfig::default(),
        membership_position: None,
    };
    let mut writer = snapshots.create(meta).unwrap();
    // Write in parts that are not aligned with the snapshot's chunks.
    for part in bytes.chunks(1_000_003) {
        writer.write(part).unwrap();
    }
    let snapshot = writer.finish().unwrap();
    assert!(snapshots.commit(&snapshot).is_ok(), "the snapshot is committed");
    snapshot
}

#[tokio::test]
async fn snapshot_round_trips_in_chunks_and_leaves_no_temporary_files() {
    let disk = MemoryDisk::default();
    let store = open_store(&disk).await.unwrap();
    let bytes: Vec<u8> = (0..2_600_000u32).map(|offset| (offset / 7) as u8).collect();
    write_and_commit_snapshot(&store.snapshots, 3, b"old");
    let empty_snapshot = write_and_commit_snapshot(&store.snapshots, 8, b"");
    assert_eq!((empty_snapshot.chunk_count(), empty_snapshot.read().unwrap().len()), (0, 0));
    let snapshot = write_and_commit_snapshot(&store.snapshots, 9, &bytes);
    assert_eq!((snapshot.chunk_count(), snapshot.state_bytes()), (3, 2_600_000));
    assert!(snapshot.read().unwrap() == bytes);
    let temporary_file_count =
        || disk.file_names().iter().filter(|name| name.ends_with(".tmp")).count();
    let unfinished_writer = store.snapshots.create(snapshot.meta().clone()).unwrap();
    let uncommitted_snapshot =
        store.snapshots.create(snapshot.meta().clone()).unwrap().finish().unwrap();
    assert_eq!(temporary_file_count(), 2);
    drop((unfinished_writer, uncommitted_snapshot));
    assert_eq!(temporary_file_count(), 0);
    // Leak a temporary file, as a crash would.
    std::mem::forget(store.snapshots.create(snapshot.meta().clone()).unwrap());
    close_store(store).await;
    let reopened_store = open_store(&disk).await.unwrap();
    let loaded_snapshot = reopened_store.snapshots.latest_at_open().unwrap();
    assert_eq!(loaded_snapshot.meta(), snapshot.meta());
    assert!(loaded_snapshot.read().unwrap() == bytes);
    let snapshot_names: Vec<_> =
        disk.file_names().into_iter().filter(|name| name.starts_with("snapshot")).collect();
    assert_eq!(snapshot_names.len(), 1, "{snapshot_names:?}");
}

#[tokio::test]
async fn committing_an_older_snapshot_keeps_the_newer_one() {
    let disk = MemoryDisk::default();
    let store = open_store(&disk).await.unwrap();
    let newer_snapshot = write_and_commit_snapshot(&store.snapshots, 9, b"newer");
    let older_snapshot = write_and_commit_snapshot(&store.snapshots, 3, b"older");
    assert_eq!(older_snapshot.read().unwrap(), b"older", "an existing handle stays readable");
    drop(older_snapshot);
    close_store(store).await;
    let reopened_store = open_store(&disk).await.unwrap();
    assert_eq!(
        reopened_store.snapshots.latest_at_open().map(|snapshot| snapshot.meta().last_included),
        Some(newer_snapshot.meta().last_included)
    );
}

#[tokio::test]
async fn promises_survive_a_crash_and_keep_the_highest_lease() {
    let disk = MemoryDisk::default();
    let store = open_store(&disk).await.unwrap();
    let record = |node, lease| PromiseRecord { node: NodeId(node), lease: LeaseId(lease) };
    store.promises.persist(vec![record(1, 5), record(2, 1)]).await.unwrap();
    store.promises.persist(vec![record(1, 3)]).await.unwrap();
    // Fail from the second disk step on: the first is the promise's write, the second its flush.
    disk.fail_from_step(disk.step_count() + 2);
    assert!(store.promises.persist(vec![record(9, 9)]).await.is_err());
    assert!(store.promises.persist(vec![]).await.is_err(), "a failed flush is not retried");
    disk.crash(Crash::LoseUnflushed);
    let reopened_store = open_store(&disk).await.unwrap();
    assert_eq!(reopened_store.promises.records(), [record(1, 5), record(2, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_persists_on_a_real_disk() {
    let temp_dir = tempfile::tempdir().unwrap();
    let env: Arc<dyn Env> = Arc::new(SystemEnv);
    let path = temp_dir.path().join("data");
    let mut expected = LogContents::default();
    for operation in sample_operations() {
        let store =
            Store::open_with_sizes(&env, &path, test_identity(), SMALL_SEGMENTS).await.unwrap();
        let second_open =
            Store::open_with_sizes(&env, &path, test_identity(), SMALL_SEGMENTS).await;
        assert!(matches!(second_open.err(), Some(StorageError::Locked)));
        operation.run(&store.log).await.unwrap();
        operation.apply_to_model(&mut expected);
        close_store(store).await;
    }
    let store = Store::open_with_sizes(&env, &path, test_identity(), SMALL_SEGMENTS).await.unwrap();
    assert_eq!(read_contents(&store.log).await, expected);
}
