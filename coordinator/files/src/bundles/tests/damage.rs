//! Tests that damaged bundles are detected, and that their intact files stay readable.
//!
//! In these tests, a *tree* is a job's uploaded code, and a *copy* is a copy of a job's output.
//! Each is stored in a bundle.

use super::*;
use crate::bundles::format::{self, DATA_OFFSET};

/// The id of the job whose output is copied.
const JOB: u64 = 1;
// Values for the last argument of `open_output_store`: the space for evacuated copies.
const UNLIMITED_BYTES: u64 = u64::MAX;
const EVACUATION_SPACE_BYTES: u64 = 1 << 20;
// Values for the last argument of `store_copy`: only an evacuated copy is given an expiry time.
const ORDINARY_COPY: Option<u64> = None;
const EVACUATED_COPY: Option<u64> = Some(u64::MAX);

/// Flips one bit in the only bundle on the disk, at the first occurrence of `text`.
pub(super) fn corrupt(disk: &MemoryDisk, text: &str) {
    let find = |name: String| {
        let bytes = disk.read_file(&name).unwrap();
        let offset = bytes.windows(text.len()).position(|window| window == text.as_bytes())?;
        Some((name, bytes, offset))
    };
    let (name, mut bytes, offset) = disk.file_names().into_iter().find_map(find).unwrap();
    bytes[offset] ^= 1;
    disk.overwrite_file(&name, &bytes);
}

/// Converts the only bundle on the disk to the old format, without block checksums.
fn strip_checksums(disk: &MemoryDisk) {
    let name = disk.file_names().remove(0);
    let file = disk.open_directory().open(&name).unwrap();
    let (table_offset, _) = format::read_table_bytes(&*file).unwrap().unwrap();
    let (table, _) = format::read_table_and_last_use(&*file).unwrap().unwrap();
    let data_end = DATA_OFFSET + table.data_bytes();
    let mut bytes = disk.read_file(&name).unwrap();
    bytes.drain(data_end as usize..table_offset as usize);
    disk.overwrite_file(&name, &bytes);
}

async fn was_damage_signalled(store: &BundleStore) -> bool {
    tokio::time::timeout(Duration::from_millis(1), store.damage_signal().notified()).await.is_ok()
}

/// A text that spans three checksum blocks, with the word `marker` in the last one.
fn large_text() -> String {
    format!("{}marker", "x".repeat(140_000))
}

#[tokio::test(start_paused = true)]
async fn damaged_file_is_never_served_and_a_new_upload_repairs_it() {
    let large_file_text = large_text();
    for has_checksums in [true, false] {
        let disk = MemoryDisk::default();
        let (tree, _) =
            upload_texts(&open_code_store(&disk), &["small", &large_file_text]).await.unwrap();
        if !has_checksums {
            strip_checksums(&disk);
        }
        let intact_stream = read_tree_stream(&open_code_store(&disk), tree).await.unwrap();
        assert!(intact_stream.ends_with(large_file_text.as_bytes()));
        corrupt(&disk, "marker");
        let store = open_code_store(&disk);
        let reader = store.open_tree(tree).await.unwrap().unwrap();
        let error = reader.read_piece_blocking(reader.len() - 10).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        assert!(was_damage_signalled(&store).await);
        for store in [&store, &open_code_store(&disk)] {
            assert!(store.open_tree(tree).await.unwrap().is_none());
        }
        let (_, uploaded_count) = upload_texts(&store, &["small", &large_file_text]).await.unwrap();
        assert_eq!(uploaded_count, 1, "the intact file was kept");
        assert_eq!(read_tree_stream(&store, tree).await.unwrap(), intact_stream);
    }
}

#[tokio::test(start_paused = true)]
async fn upload_and_verification_detect_each_kind_of_damage() {
    // Damage to a file's data, to its name (`0000`) in the file list, and to the whole bundle:
    // truncation and deletion.
    let damage_kinds: [fn(&MemoryDisk); 4] = [
        |disk| corrupt(disk, "content"),
        |disk| corrupt(disk, "0000"),
        |disk| disk.overwrite_file(&disk.file_names()[0], b"truncated"),
        |disk| disk.remove_file(&disk.file_names()[0]),
    ];
    for (case_index, apply_damage) in damage_kinds.into_iter().enumerate() {
        for should_verify in [true, false] {
            let disk = MemoryDisk::default();
            let store = open_code_store(&disk);
            let (tree, _) = upload_texts(&store, &["content"]).await.unwrap();
            assert!(store.has_tree(tree).await.unwrap() && !was_damage_signalled(&store).await);
            apply_damage(&disk);
            if should_verify {
                assert!(!store.verify_tree(tree).await.unwrap(), "case {case_index}");
                assert!(!store.has_tree(tree).await.unwrap(), "case {case_index}");
            }
            upload_texts(&store, &["content"]).await.unwrap();
            assert!(was_damage_signalled(&store).await, "case {case_index}");
            assert!(
                read_tree_stream(&store, tree).await.unwrap().ends_with(b"content"),
                "case {case_index}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn scrub_detects_a_damaged_copy() {
    // The damage hits `weights`, which is both the name and the data of the file, or `model`, which
    // is the output's name in the table of contents.
    for (text, has_checksums) in [("weights", true), ("weights", false), ("model", true)] {
        let disk = MemoryDisk::default();
        store_copy(&open_output_store(&disk, UNLIMITED_BYTES), JOB, "weights", ORDINARY_COPY)
            .await
            .unwrap();
        if !has_checksums {
            strip_checksums(&disk);
        }
        let store = open_output_store(&disk, UNLIMITED_BYTES);
        // The scrub never returns, so run it until a timeout.
        let scrub = || tokio::time::timeout(Duration::from_secs(120), store.scrub());
        scrub().await.unwrap_err();
        assert!(store.verify_copy(copy_label(JOB)).await.unwrap());
        corrupt(&disk, text);
        scrub().await.unwrap_err();
        assert!(jobs_with_copies(&store).await.is_empty(), "{text}");
        assert!(was_damage_signalled(&store).await);
    }
}

#[tokio::test]
async fn damaged_copy_stays_listed_across_restarts_until_replaced_or_removed() {
    let damage_kinds: [fn(&MemoryDisk); 4] = [
        |disk| corrupt(disk, "weights"),
        |disk| corrupt(disk, "model"),
        |disk| disk.overwrite_file(&disk.file_names()[0], b"truncated"),
        |disk| disk.remove_file(&disk.file_names()[0]),
    ];
    for (case_index, apply_damage) in damage_kinds.into_iter().enumerate() {
        for should_replace in [true, false] {
            let disk = MemoryDisk::default();
            let store = open_output_store(&disk, UNLIMITED_BYTES);
            store_copy(&store, JOB, "weights", ORDINARY_COPY).await.unwrap();
            apply_damage(&disk);
            let files_before_verification = disk.file_names();
            assert!(!store.verify_copy(copy_label(JOB)).await.unwrap(), "case {case_index}");
            let store = open_output_store(&disk, UNLIMITED_BYTES);
            assert_eq!(
                store.damaged_copies().await.unwrap(),
                [copy_label(JOB)],
                "case {case_index}"
            );
            assert!(jobs_with_copies(&store).await.is_empty(), "case {case_index}");
            assert!(
                files_before_verification.iter().all(|name| disk.file_names().contains(name)),
                "case {case_index}"
            );
            if should_replace {
                store_copy(&store, JOB, "weights", ORDINARY_COPY).await.unwrap()
            } else {
                store.remove_copies_if(|_, _| true).await.unwrap()
            }
            assert!(
                open_output_store(&disk, UNLIMITED_BYTES)
                    .damaged_copies()
                    .await
                    .unwrap()
                    .is_empty(),
                "case {case_index}"
            );
            assert_eq!(disk.file_names().len(), usize::from(should_replace), "case {case_index}");
        }
    }
}

#[tokio::test]
async fn unidentifiable_copy_stays_on_the_disk_until_it_expires() {
    let disk = MemoryDisk::default();
    store_copy(&open_output_store(&disk, UNLIMITED_BYTES), JOB, "weights", ORDINARY_COPY)
        .await
        .unwrap();
    // `model` is the output's name in the table of contents, which identifies the copy.
    corrupt(&disk, "model");
    let store = open_output_store(&disk, UNLIMITED_BYTES);
    store.remove_expired_copies().await.unwrap();
    assert_eq!((jobs_with_copies(&store).await, disk.file_names().len()), (vec![], 1));
    store.with_index(|index, _| index.remove_expired(u64::MAX)).unwrap();
    assert!(disk.file_names().is_empty());
}

#[tokio::test]
async fn damaged_evacuated_copy_counts_as_missing_but_its_intact_files_are_readable() {
    let disk = MemoryDisk::default();
    let large_file_text = large_text();
    let store = open_output_store(&disk, EVACUATION_SPACE_BYTES);
    // The first file is so long that a read at its start does not reach the damage.
    let first_text = "y".repeat(300_000);
    let manifest = manifest_of_texts(&[&first_text, &large_file_text]);
    let mut upload = begin_copy(&store, new_copy(copy_label(JOB)), &manifest).await.unwrap();
    upload.write(format!("{first_text}{large_file_text}").into()).await.unwrap();
    upload.finish().await.unwrap();
    corrupt(&disk, "marker");
    assert!(!store.verify_copy(copy_label(JOB)).await.unwrap());
    for store in [&store, &open_output_store(&disk, EVACUATION_SPACE_BYTES)] {
        assert!(
            jobs_with_copies(store).await.is_empty()
                && store.list_evacuated(None).await.unwrap().is_empty()
        );
        assert!(store.describe_copy(copy_label(JOB)).await.unwrap().is_none());
        assert_eq!(store.output_names(copy_label(JOB)).await.unwrap(), ["model"]);
        let (_, reader) = store.open_copy(copy_label(JOB)).await.unwrap().unwrap();
        let first_file_offset = reader.len() - (first_text.len() + large_file_text.len()) as u64;
        assert!(reader.read_piece_blocking(first_file_offset).unwrap().starts_with(b"yyy"));
        reader.read_piece_blocking(reader.len() - 1).unwrap_err();
    }
    store_copy(&store, JOB, "repaired", EVACUATED_COPY).await.unwrap();
    assert_eq!((jobs_with_copies(&store).await, disk.file_names().len()), (vec![JOB], 1));
}

#[tokio::test]
async fn intact_ordinary_copy_replaces_a_damaged_evacuated_one() {
    let disk = MemoryDisk::default();
    let store = open_output_store(&disk, EVACUATION_SPACE_BYTES);
    store_copy(&store, JOB, "weights", EVACUATED_COPY).await.unwrap();
    corrupt(&disk, "weights");
    assert!(!store.verify_copy(copy_label(JOB)).await.unwrap());
    assert_eq!(store.damaged_copies().await.unwrap(), [copy_label(JOB)]);
    store_copy(&store, JOB, "weights", ORDINARY_COPY).await.unwrap();
    assert!(store.verify_copy(copy_label(JOB)).await.unwrap());
}

#[tokio::test]
async fn submission_verifies_a_large_bundle_again_only_if_its_mtime_has_changed() {
    use std::os::unix::fs::FileExt;
    let text = "x".repeat(crate::limits::ALWAYS_VERIFIED_BYTES_MAX as usize);
    for is_mtime_changed in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("packs");
        let store =
            BundleStore::new(path.clone(), Arc::new(crate::env::SystemEnv), CODE_STORE_SETTINGS);
        change_settings(&store, |settings| settings.free_bytes_min = 0);
        let (tree, _) = upload_texts(&store, &[&text]).await.unwrap();
        assert!(store.verify_tree_unless_recent(tree).await.unwrap());
        let file = std::fs::File::options().write(true).open(path.join("code-1.pack")).unwrap();
        let modified_at = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(b"y", 500_000).unwrap();
        file.set_modified(modified_at + Duration::from_secs(is_mtime_changed.into())).unwrap();
        assert_eq!(store.verify_tree_unless_recent(tree).await.unwrap(), !is_mtime_changed);
        assert!(!store.verify_tree(tree).await.unwrap());
    }
}
