//! Damages every byte of a small storage directory in several ways. The store must either reject
//! the damage or be unaffected by it. The exception is a zeroed sector at the end of the log, which
//! looks like a write that a crash interrupted. A *frame* is the checksummed unit in which a file
//! is written.

use super::*;
use std::fmt;

/// A small storage directory with acknowledged data in every file.
struct Fixture {
    disk: MemoryDisk,
    log_contents: LogContents,
    promises: Vec<PromiseRecord>,
}

/// The state in the fixture's snapshot.
const SNAPSHOT_STATE: [u8; 300] = [5; 300];
/// The file that sets space aside in case the disk fills up. It holds no data.
const RESERVE_FILE: &str = "reserve";
const SECTOR_BYTES: usize = 512;

impl Fixture {
    async fn new() -> Fixture {
        let disk = MemoryDisk::default();
        let store = open_store(&disk).await.unwrap();
        let term = 1;
        Operation::Vote { term }.run(&store.log).await.unwrap();
        for index in 1..20 {
            append_durably(&store.log, vec![entry(term, index)]).await.unwrap();
        }
        for node in 3..5 {
            let record = PromiseRecord { node: NodeId(node), lease: LeaseId(4) };
            store.promises.persist(vec![record]).await.unwrap();
        }
        write_and_commit_snapshot(&store.snapshots, 2, &SNAPSHOT_STATE);
        store.reserve.create_if_missing(3_000).unwrap();
        let log_contents = read_contents(&store.log).await;
        let promises = store.promises.records();
        close_store(store).await;
        let segment_count =
            disk.file_names().iter().filter(|name| name.starts_with("log-")).count();
        assert!(segment_count >= 3, "{:?}", disk.file_names());
        Fixture { disk, log_contents, promises }
    }

    fn last_segment_name(&self) -> String {
        self.disk.file_names().into_iter().rfind(|name| name.starts_with("log-")).unwrap()
    }

    /// Opens a copy of the directory in which the file `name` contains `bytes`, and returns whether
    /// the store rejects it. If the store opens, asserts that all acknowledged data is intact.
    /// `case` labels the assertion messages.
    async fn is_damage_rejected(&self, name: &str, bytes: &[u8], case: impl fmt::Display) -> bool {
        let disk = self.disk.deep_copy();
        disk.overwrite_file(name, bytes);
        let store = match open_store(&disk).await {
            Ok(store) => store,
            Err(error) => {
                assert!(error.is_data_directory_unusable(), "{name}: {case}: {error}");
                assert_eq!(disk.read_file(name).as_deref(), Some(bytes), "{name}: {case}: changed");
                return true;
            }
        };
        assert_eq!(read_contents(&store.log).await, self.log_contents, "{name}: {case}");
        assert_eq!(store.promises.records(), self.promises, "{name}: {case}");
        assert_eq!(
            store.snapshots.latest_at_open().unwrap().read().unwrap(),
            SNAPSHOT_STATE,
            "{name}: {case}"
        );
        // The recovered store accepts a write, which survives reopening.
        let next_entry = entry(2, 20);
        append_durably(&store.log, vec![next_entry.clone()]).await.unwrap();
        close_store(store).await;
        let reopened_store = open_store(&disk).await.unwrap();
        assert_eq!(
            read_contents(&reopened_store.log).await.entries.last(),
            Some(&next_entry),
            "{name}: {case}"
        );
        false
    }
}

/// The length of a file without its trailing zeros.
fn len_without_trailing_zeros(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last_offset| last_offset + 1)
}

#[tokio::test]
async fn corrupted_byte_is_rejected_or_harmless() {
    let fixture = Fixture::new().await;
    let mut rejected_count = 0;
    let mut harmless_count = 0;
    for name in fixture.disk.file_names() {
        let bytes = fixture.disk.read_file(&name).unwrap();
        let used_len = len_without_trailing_zeros(&bytes);
        // The zeros after the last frame all behave alike, so a sample of them is enough.
        for offset in 0..bytes.len().min(used_len + 64) {
            let old_byte = bytes[offset];
            let flipped_byte = old_byte ^ (1 << (offset % 8));
            for new_byte in [flipped_byte, 0, 0xff] {
                let mut damaged_bytes = bytes.clone();
                damaged_bytes[offset] = new_byte;
                let case = format!("{old_byte:#x} at {offset} is {new_byte:#x}");
                let is_rejected = fixture.is_damage_rejected(&name, &damaged_bytes, case).await;
                let count = if is_rejected { &mut rejected_count } else { &mut harmless_count };
                *count += u64::from(new_byte != old_byte);
                let is_flip_in_frame = new_byte == flipped_byte && offset < used_len;
                assert!(
                    is_rejected || !is_flip_in_frame,
                    "{name}: a flip at {offset} was accepted"
                );
            }
        }
    }
    eprintln!("{rejected_count} damaged bytes rejected, {harmless_count} harmless");
    assert!(rejected_count > 8_000, "{rejected_count}");
}

#[tokio::test]
async fn truncated_file_is_rejected_or_harmless() {
    let fixture = Fixture::new().await;
    let mut rejected_count = 0;
    for name in fixture.disk.file_names() {
        let bytes = fixture.disk.read_file(&name).unwrap();
        let used_len = len_without_trailing_zeros(&bytes);
        // Try lengths up to a little more than a sector past the last frame: longer ones all behave
        // alike.
        let margin_bytes = 600;
        for len in (0..bytes.len()).filter(|len| *len < used_len + margin_bytes) {
            let is_rejected = fixture
                .is_damage_rejected(&name, &bytes[..len], format!("truncated at {len}"))
                .await;
            assert!(
                is_rejected || len >= used_len || name == RESERVE_FILE,
                "{name}: truncated at {len}"
            );
            rejected_count += u64::from(is_rejected);
        }
    }
    assert!(rejected_count > 3_000, "{rejected_count}");
}

#[tokio::test]
async fn zeroed_sector_drops_entries_only_at_the_end_of_the_log() {
    let fixture = Fixture::new().await;
    let last_segment_name = fixture.last_segment_name();
    let mut total_lost_count = 0;
    for name in fixture.disk.file_names() {
        let bytes = fixture.disk.read_file(&name).unwrap();
        // Zero from every offset to the end of its sector, because a frame can start anywhere in a
        // sector.
        for offset in 0..len_without_trailing_zeros(&bytes) {
            let mut damaged_bytes = bytes.clone();
            let sector_end = damaged_bytes.len().min((offset / SECTOR_BYTES + 1) * SECTOR_BYTES);
            damaged_bytes[offset..sector_end].fill(0);
            let disk = fixture.disk.deep_copy();
            disk.overwrite_file(&name, &damaged_bytes);
            let Ok(store) = open_store(&disk).await else { continue };
            // A crash before the sector was written leaves the same bytes, so the store cannot
            // detect this damage. Losing entries is acceptable only at the end of the log.
            let recovered_contents = read_contents(&store.log).await;
            let acked_entries = &fixture.log_contents.entries;
            let lost_count = acked_entries.len() - recovered_contents.entries.len();
            assert_eq!(
                recovered_contents.entries[..],
                acked_entries[..recovered_contents.entries.len()],
                "{name} at {offset}"
            );
            assert!(
                lost_count == 0 || name == last_segment_name,
                "{name} at {offset}: {lost_count}"
            );
            total_lost_count += lost_count;
        }
    }
    assert!(total_lost_count > 0, "zeroing the last frame must lose an entry");
}

#[tokio::test]
async fn missing_file_is_rejected() {
    let fixture = Fixture::new().await;
    for name in fixture.disk.file_names() {
        let damaged_disk = fixture.disk.deep_copy();
        damaged_disk.remove_file(&name);
        let remaining_names = damaged_disk.file_names();
        // The reserve file and the snapshot are optional: the reserve can be re-created, and a log
        // that has not been purged needs no snapshot.
        if name == RESERVE_FILE || name.starts_with("snapshot") {
            continue;
        }
        let error = open_store(&damaged_disk)
            .await
            .err()
            .unwrap_or_else(|| panic!("opened without {name}"));
        assert!(error.is_data_directory_unusable(), "{name}: {error}");
        assert_eq!(damaged_disk.file_names(), remaining_names, "nothing was changed");
    }
}

#[tokio::test]
async fn missing_snapshot_is_rejected_if_the_log_was_purged() {
    let disk = MemoryDisk::default();
    let path = Path::new("data");
    let store = Store::open(&test_env(&disk), path, test_identity()).await.unwrap();
    append_durably(&store.log, (1..9).map(|index| entry(1, index)).collect()).await.unwrap();
    write_and_commit_snapshot(&store.snapshots, 5, b"five");
    store.log.purge(position(1, 5)).await.unwrap();
    append_durably(&store.log, vec![entry(1, 9)]).await.unwrap();
    close_store(store).await;
    let name = disk.file_names().into_iter().find(|name| name.starts_with("snapshot")).unwrap();
    assert!(Store::open(&test_env(&disk.deep_copy()), path, test_identity()).await.is_ok());
    disk.remove_file(&name);
    let error = Store::open(&test_env(&disk), path, test_identity()).await.err().unwrap();
    assert!(matches!(error, StorageError::Missing { .. }), "{error}");
}

#[tokio::test]
async fn locked_directory_and_files_of_another_identity_are_rejected() {
    let fixture = Fixture::new().await;
    let store = open_store(&fixture.disk).await.unwrap();
    assert!(matches!(open_store(&fixture.disk).await.err(), Some(StorageError::Locked)));
    close_store(store).await;
    let other_identities = [
        StorageIdentity { member: MemberId(2), ..test_identity() },
        StorageIdentity { incarnation: Incarnation(2), ..test_identity() },
        StorageIdentity { cluster: ClusterId::from_u128(8), ..test_identity() },
    ];
    for other_identity in other_identities {
        let foreign_disk = MemoryDisk::default();
        let path = Path::new("data");
        let foreign_store =
            Store::open_with_sizes(&test_env(&foreign_disk), path, other_identity, SMALL_SEGMENTS)
                .await
                .unwrap();
        write_and_commit_snapshot(&foreign_store.snapshots, 2, &SNAPSHOT_STATE);
        close_store(foreign_store).await;
        for name in foreign_disk.file_names() {
            let mixed_disk = fixture.disk.deep_copy();
            mixed_disk.overwrite_file(&name, &foreign_disk.read_file(&name).unwrap());
            let error = open_store(&mixed_disk).await.err().unwrap();
            assert!(matches!(error, StorageError::IdentityMismatch { .. }), "{name}: {error}");
            assert!(error.is_data_directory_unusable());
        }
    }
}

#[tokio::test]
async fn stale_segment_among_current_ones_is_rejected() {
    let fixture = Fixture::new().await;
    let stale_disk = fixture.disk.deep_copy();
    let store = open_store(&fixture.disk).await.unwrap();
    for index in 20..40 {
        append_durably(&store.log, vec![entry(1, index)]).await.unwrap();
    }
    close_store(store).await;
    for name in stale_disk.file_names().into_iter().filter(|name| name.starts_with("log-")) {
        let stale_bytes = stale_disk.read_file(&name).unwrap();
        if fixture.disk.read_file(&name).unwrap() == stale_bytes {
            continue;
        }
        let mixed_disk = fixture.disk.deep_copy();
        mixed_disk.overwrite_file(&name, &stale_bytes);
        assert!(open_store(&mixed_disk).await.is_err(), "a stale {name} was accepted");
    }
}
