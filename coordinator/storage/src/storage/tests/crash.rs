//! Crashes a store at every disk step (each modification or flush) of a workload, and checks that
//! no acknowledged write is lost.
//!
//! The *reserve* is a file that sets disk space aside: on a full disk, it becomes the log's next
//! segment. All log entries are created with `entry(term, index)`, in term 1.

use super::*;

/// The writes that the store has acknowledged.
#[derive(Clone, Debug, Default, PartialEq)]
struct AckedWrites {
    entry_count: u64,
    promises: Vec<PromiseRecord>,
    /// The last log index in the latest committed snapshot.
    snapshot_index: u64,
}

/// A lease promise, for a different node for each `number`. Its ids are large numbers that take
/// many bytes to encode, so that the promises file fills up sooner.
fn large_promise(number: u32) -> PromiseRecord {
    PromiseRecord { node: NodeId(u32::MAX - number), lease: LeaseId(u64::MAX - 1) }
}

/// A workload that overflows a nearly full promises file, which is then rewritten.
async fn overflow_promises_file(
    disk: &MemoryDisk,
    acked_writes: &mut AckedWrites,
) -> Result<(), StorageError> {
    let store = open_store(disk).await?;
    for round in 0..3 {
        let records: Vec<_> =
            (0..8).map(|offset| large_promise(5_000 + 8 * round + offset)).collect();
        store.promises.persist(records.clone()).await?;
        acked_writes.promises.extend(records);
    }
    close_store(store).await;
    Ok(())
}

/// A disk whose promises file has space for only a few more promises.
async fn disk_with_nearly_full_promises_file() -> (MemoryDisk, AckedWrites) {
    let disk = MemoryDisk::default();
    let store = open_store(&disk).await.unwrap();
    let nearly_full_count = 4_080;
    let promises: Vec<_> = (0..nearly_full_count).map(large_promise).collect();
    store.promises.persist(promises.clone()).await.unwrap();
    close_store(store).await;
    (disk, AckedWrites { promises, ..AckedWrites::default() })
}

/// A workload with appends, promises, snapshots and purges. It then fills the disk, so that the log
/// continues in the reserve file.
async fn run_mixed_workload(
    disk: &MemoryDisk,
    acked_writes: &mut AckedWrites,
) -> Result<(), StorageError> {
    let store = open_store(disk).await?;
    store.reserve.create_if_missing(4_000)?;
    for round in 0..3 {
        for _ in 0..6 {
            append_durably(&store.log, vec![entry(1, acked_writes.entry_count + 1)]).await?;
            acked_writes.entry_count += 1;
        }
        let record = large_promise(round);
        store.promises.persist(vec![record]).await?;
        acked_writes.promises.push(record);
        let snapshot_index = acked_writes.entry_count - 2;
        let meta = SnapshotMeta {
            last_included: position(1, snapshot_index),
            membership: MembershipConfig::default(),
            membership_position: None,
        };
        let mut writer = store.snapshots.create(meta)?;
        writer.write(&[round as u8; 100])?;
        let snapshot = writer.finish()?;
        store.snapshots.commit(&snapshot)?;
        acked_writes.snapshot_index = snapshot_index;
        store.log.purge(position(1, snapshot_index)).await?;
    }
    disk.set_capacity(Some(disk.used_bytes()));
    while store.reserve.size_bytes() > 0 {
        append_durably(&store.log, vec![entry(1, acked_writes.entry_count + 1)]).await?;
        acked_writes.entry_count += 1;
    }
    append_durably(&store.log, vec![entry(1, acked_writes.entry_count + 1)]).await?;
    acked_writes.entry_count += 1;
    close_store(store).await;
    Ok(())
}

/// Crashes `workload` at each of its disk steps, with each kind of crash, and checks the recovered
/// store. To rule out a workload that tests too little, also checks that it takes more than
/// `trivial_step_count` steps.
async fn crash_at_every_step<F>(
    initial_disk: &MemoryDisk,
    initial_writes: &AckedWrites,
    trivial_step_count: u64,
    workload: F,
) where
    F: AsyncFn(&MemoryDisk, &mut AckedWrites) -> Result<(), StorageError>,
{
    let healthy_disk = initial_disk.deep_copy();
    workload(&healthy_disk, &mut initial_writes.clone()).await.unwrap();
    let step_count = healthy_disk.step_count();
    assert!(step_count > trivial_step_count, "{step_count}");
    for failing_step in 1..=step_count {
        for crash in [
            Crash::Process,
            Crash::LoseUnflushed,
            Crash::LoseRandomly(failing_step),
            Crash::LoseRandomly(failing_step + 1_000),
        ] {
            let disk = initial_disk.deep_copy();
            disk.fail_from_step(failing_step);
            let mut acked_writes = initial_writes.clone();
            let result = workload(&disk, &mut acked_writes).await;
            assert!(result.is_err() || failing_step == step_count, "step {failing_step}");
            disk.crash(crash);
            let case = format!(
                "step {failing_step}, {crash:?}, {} entries acked",
                acked_writes.entry_count
            );
            let store = open_store(&disk).await.unwrap_or_else(|error| panic!("{case}: {error}"));
            assert_acked_writes_survived(&store, &acked_writes, &case).await;
            // The coordinator acts on the recovered data, so that data must survive the next power
            // loss.
            let recovered_contents = read_contents(&store.log).await;
            let promises = store.promises.records();
            disk.crash(Crash::LoseUnflushed);
            close_store(store).await;
            let reopened_store =
                open_store(&disk).await.unwrap_or_else(|error| panic!("{case}: {error}"));
            assert_eq!(read_contents(&reopened_store.log).await, recovered_contents, "{case}");
            assert_eq!(reopened_store.promises.records(), promises, "{case}");
            close_store(reopened_store).await;
        }
    }
}

async fn assert_acked_writes_survived(store: &Store, acked_writes: &AckedWrites, case: &str) {
    let (last_purged, last_position) = store.log.purged_and_last_positions();
    let last_index = last_position.map_or(0, |position| position.index.0);
    // The append that failed may or may not have become durable.
    assert!(
        (acked_writes.entry_count..=acked_writes.entry_count + 1).contains(&last_index),
        "{case}: {last_index}"
    );
    for stored_entry in read_contents(&store.log).await.entries {
        assert_eq!(stored_entry, entry(1, stored_entry.position.index.0), "{case}");
    }
    let promised_nodes: BTreeSet<NodeId> =
        store.promises.records().iter().map(|record| record.node).collect();
    assert!(
        acked_writes.promises.iter().all(|record| promised_nodes.contains(&record.node)),
        "{case}"
    );
    let snapshot_index = store
        .snapshots
        .latest_at_open()
        .map_or(0, |snapshot| snapshot.meta().last_included.index.0);
    assert!(snapshot_index >= acked_writes.snapshot_index, "{case}: {snapshot_index}");
    if let Some(snapshot) = store.snapshots.latest_at_open() {
        assert_eq!(snapshot.read().unwrap().len(), 100, "{case}");
    }
    let purged_index = last_purged.map_or(0, |position| position.index.0);
    assert!(purged_index <= snapshot_index, "{case}: no snapshot covers the purged entries");
}

#[tokio::test]
async fn crash_during_a_mixed_workload_loses_no_acknowledged_write() {
    let trivial_step_count = 100;
    crash_at_every_step(
        &MemoryDisk::default(),
        &AckedWrites::default(),
        trivial_step_count,
        run_mixed_workload,
    )
    .await;
}

#[tokio::test]
async fn crash_while_rewriting_the_promises_file_loses_no_promise() {
    let (initial_disk, initial_writes) = disk_with_nearly_full_promises_file().await;
    let trivial_step_count = 5;
    crash_at_every_step(&initial_disk, &initial_writes, trivial_step_count, overflow_promises_file)
        .await;
}

#[tokio::test]
async fn promises_rejected_on_a_full_disk_can_be_retried() {
    let (disk, acked_writes) = disk_with_nearly_full_promises_file().await;
    let store = open_store(&disk).await.unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    let records: Vec<_> = (5_000..6_000).map(large_promise).collect();
    for _ in 0..2 {
        let error = store.promises.persist(records.clone()).await.unwrap_err();
        assert!(error.is_disk_full(), "{error}");
    }
    close_store(store).await;
    let store = open_store(&disk).await.unwrap();
    assert_eq!(store.promises.records().len(), acked_writes.promises.len(), "none was stored");
    disk.set_capacity(None);
    store.promises.persist(records).await.unwrap();
    assert_eq!(store.promises.records().len(), acked_writes.promises.len() + 1_000);
}

#[tokio::test]
async fn log_on_a_full_disk_accepts_entries_until_the_reserve_is_used_up() {
    let disk = MemoryDisk::default();
    let store = open_store(&disk).await.unwrap();
    store.reserve.create_if_missing(6_000).unwrap();
    disk.set_capacity(Some(disk.used_bytes() + 100));
    assert!(store.reserve.create_if_missing(1).is_ok(), "the reserve already exists");
    let mut acked_count = 0;
    let error = loop {
        match append_durably(&store.log, vec![entry(1, acked_count + 1)]).await {
            Ok(()) => acked_count += 1,
            Err(error) => break error,
        }
    };
    assert!(error.is_disk_full(), "{error}");
    assert!(acked_count > 30, "{acked_count} entries were acknowledged");
    assert_eq!((store.reserve.size_bytes(), store.reserve.disk_free_bytes().unwrap()), (0, 100));
    close_store(store).await;
    let store = open_store(&disk).await.unwrap();
    assert_eq!(read_contents(&store.log).await.entries.len() as u64, acked_count);
    assert!(store.reserve.create_if_missing(6_000).err().is_some_and(|error| error.is_disk_full()));
    assert!(
        !disk.file_names().iter().any(|name| name.ends_with(".tmp")),
        "{:?}",
        disk.file_names()
    );
    disk.set_capacity(None);
    append_durably(&store.log, vec![entry(1, acked_count + 1)]).await.unwrap();
    store.reserve.create_if_missing(6_000).unwrap();
    assert_eq!(store.reserve.size_bytes(), 6_000);
}

#[tokio::test]
async fn opening_makes_the_data_of_a_failed_flush_durable() {
    let failed_flush_disk = MemoryDisk::default();
    let store = open_store(&failed_flush_disk).await.unwrap();
    append_durably(&store.log, vec![entry(1, 1)]).await.unwrap();
    append_durably(&store.log, vec![entry(1, 2)]).await.unwrap();
    store.promises.persist(vec![large_promise(1)]).await.unwrap();
    // Fail the flush of an append, and then that of a promise. Each operation takes two disk steps,
    // a write and a flush, so its second step must fail.
    failed_flush_disk.fail_once_at_step(failed_flush_disk.step_count() + 2);
    append_durably(&store.log, vec![entry(1, 3)]).await.unwrap_err();
    failed_flush_disk.fail_once_at_step(failed_flush_disk.step_count() + 2);
    store.promises.persist(vec![large_promise(2)]).await.unwrap_err();
    failed_flush_disk.crash(Crash::Process);
    let healthy_disk = failed_flush_disk.deep_copy();
    drop(open_store(&healthy_disk).await.unwrap());
    // Opening the store again may fail as well, at any of its disk steps.
    for failing_step in 1..=healthy_disk.step_count() + 1 {
        let disk = failed_flush_disk.deep_copy();
        disk.fail_from_step(failing_step);
        assert_eq!(
            open_store(&disk).await.is_err(),
            failing_step <= healthy_disk.step_count(),
            "step {failing_step}"
        );
        disk.crash(Crash::Process);
        let store = open_store(&disk).await.unwrap();
        assert_eq!(read_contents(&store.log).await.entries.len(), 3, "entry 3 is still readable");
        assert_eq!(store.promises.records().len(), 2);
        append_durably(&store.log, vec![entry(1, 4)]).await.unwrap();
        store.promises.persist(vec![large_promise(3)]).await.unwrap();
        disk.crash(Crash::LoseUnflushed);
        let store =
            open_store(&disk).await.unwrap_or_else(|error| panic!("step {failing_step}: {error}"));
        assert_eq!(read_contents(&store.log).await.entries.len(), 4, "step {failing_step}");
        assert_eq!(store.promises.records().len(), 3, "step {failing_step}");
    }
}

#[tokio::test]
async fn rollover_into_the_reserve_overwrites_the_header_of_a_failed_rollover() {
    // Fills the disk, and appends until the log rolls over into the reserve file. Returns the log's
    // last index.
    async fn append_until_reserve_is_used(
        disk: &MemoryDisk,
        store: &Store,
    ) -> Result<u64, StorageError> {
        disk.set_capacity(Some(disk.used_bytes()));
        let (_, last_position) = store.log.purged_and_last_positions();
        let mut last_index = last_position.map_or(0, |position| position.index.0);
        while store.reserve.size_bytes() > 0 {
            last_index += 1;
            append_durably(&store.log, vec![entry(1, last_index)]).await?;
        }
        Ok(last_index)
    }
    let initial_disk = MemoryDisk::default();
    let store = open_store(&initial_disk).await.unwrap();
    append_durably(&store.log, (1..=300).map(|index| entry(1, index)).collect()).await.unwrap();
    store.reserve.create_if_missing(6_000).unwrap();
    close_store(store).await;
    let healthy_disk = initial_disk.deep_copy();
    append_until_reserve_is_used(&healthy_disk, &open_store(&healthy_disk).await.unwrap())
        .await
        .unwrap();
    for failing_step in 1..=healthy_disk.step_count() {
        let disk = initial_disk.deep_copy();
        disk.fail_from_step(failing_step);
        if let Ok(store) = open_store(&disk).await {
            assert!(
                append_until_reserve_is_used(&disk, &store).await.is_err()
                    || failing_step == healthy_disk.step_count(),
                "step {failing_step}"
            );
        }
        disk.crash(Crash::Process);
        let store = open_store(&disk).await.unwrap();
        // A segment header contains the log's last index. So after this truncation, the next header
        // is shorter than the one that the failed rollover wrote.
        store.log.truncate_after(LogIndex(7)).await.unwrap();
        let last_index = append_until_reserve_is_used(&disk, &store).await.unwrap();
        disk.crash(Crash::LoseUnflushed);
        let store =
            open_store(&disk).await.unwrap_or_else(|error| panic!("step {failing_step}: {error}"));
        assert_eq!(
            read_contents(&store.log).await.entries.len() as u64,
            last_index,
            "step {failing_step}"
        );
    }
}
