//! Crashes a store at every disk step of a workload, and checks that no acknowledged write is lost.

use super::*;

/// The writes that the store has acknowledged.
#[derive(Clone, Debug, Default, PartialEq)]
struct Acked {
    entries: u64,
    promises: Vec<PromiseRecord>,
    /// The last log index in the latest committed snapshot.
    snapshot: u64,
}

/// A promise with large ids. They take many bytes to encode, so that fewer promises fill the file.
fn promise(number: u32) -> PromiseRecord {
    PromiseRecord { node: NodeId(u32::MAX - number), lease: LeaseId(u64::MAX - 1) }
}

/// A workload that overflows a nearly full promises file, which is then rewritten.
async fn promise_on(disk: &MemoryDisk, acked_writes: &mut Acked) -> Result<(), StorageError> {
    let store = open(disk).await?;
    for round in 0..3 {
        let records: Vec<_> = (0..8).map(|offset| promise(5_000 + 8 * round + offset)).collect();
        store.promises.persist(records.clone()).await?;
        acked_writes.promises.extend(records);
    }
    close(store).await;
    Ok(())
}

/// A disk whose promises file has space for only a few more promises.
async fn begun() -> (MemoryDisk, Acked) {
    let disk = MemoryDisk::default();
    let store = open(&disk).await.unwrap();
    let promises: Vec<_> = (0..4_080).map(promise).collect();
    store.promises.persist(promises.clone()).await.unwrap();
    close(store).await;
    (disk, Acked { promises, ..Acked::default() })
}

/// A workload with appends, promises, snapshots and purges, which then fills the disk and uses the
/// reserve.
async fn live(disk: &MemoryDisk, acked_writes: &mut Acked) -> Result<(), StorageError> {
    let store = open(disk).await?;
    store.reserve.make(4_000)?;
    for round in 0..3 {
        for _ in 0..6 {
            append(&store.log, vec![entry(1, acked_writes.entries + 1)]).await?;
            acked_writes.entries += 1;
        }
        let record = promise(round);
        store.promises.persist(vec![record]).await?;
        acked_writes.promises.push(record);
        let snapshot_index = acked_writes.entries - 2;
        let meta = SnapshotMeta {
            last: position(1, snapshot_index),
            members: Members::default(),
            members_at: None,
        };
        let mut writer = store.snapshots.create(meta)?;
        writer.write(&[round as u8; 100])?;
        let snapshot = writer.finish()?;
        store.snapshots.keep(&snapshot)?;
        acked_writes.snapshot = snapshot_index;
        store.log.purge(position(1, snapshot_index)).await?;
    }
    disk.set_capacity(Some(disk.used_bytes()));
    while store.reserve.bytes() > 0 {
        append(&store.log, vec![entry(1, acked_writes.entries + 1)]).await?;
        acked_writes.entries += 1;
    }
    append(&store.log, vec![entry(1, acked_writes.entries + 1)]).await?;
    acked_writes.entries += 1;
    close(store).await;
    Ok(())
}

/// Crashes `workload` at each of its disk steps, with each kind of crash, and checks the recovered
/// store. The workload must take more than `step_count_min` steps.
async fn end_at_every_step<F>(
    initial_disk: &MemoryDisk,
    initial_writes: &Acked,
    step_count_min: u64,
    workload: F,
) where
    F: AsyncFn(&MemoryDisk, &mut Acked) -> Result<(), StorageError>,
{
    let healthy_disk = initial_disk.copy();
    workload(&healthy_disk, &mut initial_writes.clone()).await.unwrap();
    let step_count = healthy_disk.steps();
    assert!(step_count > step_count_min, "{step_count}");
    for failing_step in 1..=step_count {
        for crash in [
            Crash::Process,
            Crash::Nothing,
            Crash::Some(failing_step),
            Crash::Some(failing_step + 1_000),
        ] {
            let disk = initial_disk.copy();
            disk.fail_at(failing_step);
            let mut acked_writes = initial_writes.clone();
            let result = workload(&disk, &mut acked_writes).await;
            assert!(result.is_err() || failing_step == step_count, "step {failing_step}");
            disk.crash(crash);
            let case =
                format!("step {failing_step}, {crash:?}, {} entries acked", acked_writes.entries);
            let store = open(&disk).await.unwrap_or_else(|error| panic!("{case}: {error}"));
            check(&store, &acked_writes, &case).await;
            // The coordinator acts on the recovered data, so it must survive the next power loss.
            let recovered_contents = seen(&store.log).await;
            let promises = store.promises.all();
            disk.crash(Crash::Nothing);
            close(store).await;
            let reopened_store =
                open(&disk).await.unwrap_or_else(|error| panic!("{case}: {error}"));
            assert_eq!(seen(&reopened_store.log).await, recovered_contents, "{case}");
            assert_eq!(reopened_store.promises.all(), promises, "{case}");
            close(reopened_store).await;
        }
    }
}

async fn check(store: &Store, acked_writes: &Acked, case: &str) {
    let (last_purged, last_position) = store.log.ends();
    let last_index = last_position.map_or(0, |position| position.index.0);
    // The append that failed may or may not have become durable.
    assert!(
        (acked_writes.entries..=acked_writes.entries + 1).contains(&last_index),
        "{case}: {last_index}"
    );
    for stored_entry in seen(&store.log).await.entries {
        assert_eq!(stored_entry, entry(1, stored_entry.position.index.0), "{case}");
    }
    let promised_nodes: BTreeSet<NodeId> =
        store.promises.all().iter().map(|record| record.node).collect();
    assert!(
        acked_writes.promises.iter().all(|record| promised_nodes.contains(&record.node)),
        "{case}"
    );
    let snapshot_index = store.snapshots.found().map_or(0, |snapshot| snapshot.meta().last.index.0);
    assert!(snapshot_index >= acked_writes.snapshot, "{case}: {snapshot_index}");
    if let Some(snapshot) = store.snapshots.found() {
        assert_eq!(snapshot.read().unwrap().len(), 100, "{case}");
    }
    let purged_index = last_purged.map_or(0, |position| position.index.0);
    assert!(purged_index <= snapshot_index, "{case}: no snapshot covers the purged entries");
}

#[tokio::test]
async fn nothing_acked_is_lost_wherever_it_comes() {
    let step_count_min = 100;
    end_at_every_step(&MemoryDisk::default(), &Acked::default(), step_count_min, live).await;
}

#[tokio::test]
async fn no_promise_is_lost_while_their_file_is_written_anew() {
    let (initial_disk, initial_writes) = begun().await;
    let step_count_min = 5;
    end_at_every_step(&initial_disk, &initial_writes, step_count_min, promise_on).await;
}

#[tokio::test]
async fn a_promise_on_a_full_disk_can_be_made_later() {
    let (disk, acked_writes) = begun().await;
    let store = open(&disk).await.unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    let records: Vec<_> = (5_000..6_000).map(promise).collect();
    for _ in 0..2 {
        let error = store.promises.persist(records.clone()).await.unwrap_err();
        assert!(error.is_full(), "{error}");
    }
    close(store).await;
    let store = open(&disk).await.unwrap();
    assert_eq!(store.promises.all().len(), acked_writes.promises.len(), "none was stored");
    disk.set_capacity(None);
    store.promises.persist(records).await.unwrap();
    assert_eq!(store.promises.all().len(), acked_writes.promises.len() + 1_000);
}

#[tokio::test]
async fn a_full_disk_takes_what_the_reserve_has_room_for() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await.unwrap();
    store.reserve.make(6_000).unwrap();
    disk.set_capacity(Some(disk.used_bytes() + 100));
    assert!(store.reserve.make(1).is_ok(), "the reserve already exists");
    let mut acked_count = 0;
    let error = loop {
        match append(&store.log, vec![entry(1, acked_count + 1)]).await {
            Ok(()) => acked_count += 1,
            Err(error) => break error,
        }
    };
    assert!(error.is_full(), "{error}");
    assert!(acked_count > 30, "{acked_count} entries were acknowledged");
    assert_eq!((store.reserve.bytes(), store.reserve.free_bytes().unwrap()), (0, 100));
    close(store).await;
    let store = open(&disk).await.unwrap();
    assert_eq!(seen(&store.log).await.entries.len() as u64, acked_count);
    assert!(store.reserve.make(6_000).err().is_some_and(|error| error.is_full()));
    assert!(!disk.names().iter().any(|name| name.ends_with(".tmp")), "{:?}", disk.names());
    disk.set_capacity(None);
    append(&store.log, vec![entry(1, acked_count + 1)]).await.unwrap();
    store.reserve.make(6_000).unwrap();
    assert_eq!(store.reserve.bytes(), 6_000);
}

#[tokio::test]
async fn what_a_failed_flush_left_is_durable_before_it_counts() {
    let initial_disk = MemoryDisk::default();
    let store = open(&initial_disk).await.unwrap();
    append(&store.log, vec![entry(1, 1)]).await.unwrap();
    append(&store.log, vec![entry(1, 2)]).await.unwrap();
    store.promises.persist(vec![promise(1)]).await.unwrap();
    // The next step is the write, and the one after it is the flush.
    initial_disk.fail_once_at(initial_disk.steps() + 2);
    append(&store.log, vec![entry(1, 3)]).await.unwrap_err();
    initial_disk.fail_once_at(initial_disk.steps() + 2);
    store.promises.persist(vec![promise(2)]).await.unwrap_err();
    initial_disk.crash(Crash::Process);
    let healthy_disk = initial_disk.copy();
    drop(open(&healthy_disk).await.unwrap());
    // The next start may fail as well, at any of its steps.
    for failing_step in 1..=healthy_disk.steps() + 1 {
        let disk = initial_disk.copy();
        disk.fail_at(failing_step);
        assert_eq!(
            open(&disk).await.is_err(),
            failing_step <= healthy_disk.steps(),
            "step {failing_step}"
        );
        disk.crash(Crash::Process);
        let store = open(&disk).await.unwrap();
        assert_eq!(seen(&store.log).await.entries.len(), 3, "entry 3 is still readable");
        assert_eq!(store.promises.all().len(), 2);
        append(&store.log, vec![entry(1, 4)]).await.unwrap();
        store.promises.persist(vec![promise(3)]).await.unwrap();
        disk.crash(Crash::Nothing);
        let store =
            open(&disk).await.unwrap_or_else(|error| panic!("step {failing_step}: {error}"));
        assert_eq!(seen(&store.log).await.entries.len(), 4, "step {failing_step}");
        assert_eq!(store.promises.all().len(), 3, "step {failing_step}");
    }
}

#[tokio::test]
async fn nothing_of_a_head_that_failed_stays_in_the_reserve() {
    // Fills the disk, and appends until the log rolls over into the reserve. Returns the last
    // index. The size of the new header depends on the log's last index.
    async fn fill(disk: &MemoryDisk, store: &Store) -> Result<u64, StorageError> {
        disk.set_capacity(Some(disk.used_bytes()));
        let (_, last_position) = store.log.ends();
        let mut last_index = last_position.map_or(0, |position| position.index.0);
        while store.reserve.bytes() > 0 {
            last_index += 1;
            append(&store.log, vec![entry(1, last_index)]).await?;
        }
        Ok(last_index)
    }
    let initial_disk = MemoryDisk::default();
    let store = open(&initial_disk).await.unwrap();
    append(&store.log, (1..=300).map(|index| entry(1, index)).collect()).await.unwrap();
    store.reserve.make(6_000).unwrap();
    close(store).await;
    let healthy_disk = initial_disk.copy();
    fill(&healthy_disk, &open(&healthy_disk).await.unwrap()).await.unwrap();
    for failing_step in 1..=healthy_disk.steps() {
        let disk = initial_disk.copy();
        disk.fail_at(failing_step);
        if let Ok(store) = open(&disk).await {
            assert!(
                fill(&disk, &store).await.is_err() || failing_step == healthy_disk.steps(),
                "step {failing_step}"
            );
        }
        disk.crash(Crash::Process);
        let store = open(&disk).await.unwrap();
        // A smaller last index makes the next header shorter than the one that failed.
        store.log.truncate_after(LogIndex(7)).await.unwrap();
        let last_index = fill(&disk, &store).await.unwrap();
        disk.crash(Crash::Nothing);
        let store =
            open(&disk).await.unwrap_or_else(|error| panic!("step {failing_step}: {error}"));
        assert_eq!(seen(&store.log).await.entries.len() as u64, last_index, "step {failing_step}");
    }
}
