//! Detection of damaged packs, and what remains of them.

use super::*;
use crate::packs::pack::{self, DATA_AT};

/// Changes one byte of the only pack, at the first occurrence of a text.
fn corrupt(disk: &MemoryDisk, text: &str) {
    let [name] = &disk.names()[..] else { panic!("{:?}", disk.names()) };
    let mut bytes = disk.read(name).unwrap();
    let at = bytes.windows(text.len()).position(|window| window == text.as_bytes()).unwrap();
    bytes[at] ^= 1;
    disk.write(name, &bytes);
}

/// Converts the only pack to the format without block checksums.
fn strip_checksums(disk: &MemoryDisk) {
    let name = disk.names().remove(0);
    let file = disk.folder().open(&name).unwrap();
    let (table_at, _) = pack::read_table(&*file).unwrap().unwrap();
    let data_end = DATA_AT + pack::read(&*file).unwrap().unwrap().0.data_bytes();
    let mut bytes = disk.read(&name).unwrap();
    bytes.drain(data_end as usize..table_at as usize);
    disk.write(&name, &bytes);
}

async fn was_signalled(packs: &Packs) -> bool {
    tokio::time::timeout(Duration::from_millis(1), packs.discarded().notified()).await.is_ok()
}

/// A text of three blocks, with a marker in the last one.
fn large() -> String {
    format!("{}marker", "x".repeat(140_000))
}

#[tokio::test(start_paused = true)]
async fn a_damaged_file_is_never_served_and_a_new_upload_repairs_it() {
    let large = large();
    for has_checksums in [true, false] {
        let disk = MemoryDisk::default();
        let (tree, _) = upload_texts(&packs(&disk), &["small", &large]).await.unwrap();
        if !has_checksums {
            strip_checksums(&disk);
        }
        let intact = read(&packs(&disk), tree).await.unwrap();
        assert!(intact.ends_with(large.as_bytes()));
        corrupt(&disk, "marker");
        let packs = packs(&disk);
        let reader = packs.tree(tree).await.unwrap().unwrap();
        let error = reader.read(reader.len() - 10).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        assert!(was_signalled(&packs).await);
        for packs in [&packs, &self::packs(&disk)] {
            assert!(packs.tree(tree).await.unwrap().is_none());
        }
        let (_, uploaded) = upload_texts(&packs, &["small", &large]).await.unwrap();
        assert_eq!(uploaded, 1, "the intact file was kept");
        assert_eq!(read(&packs, tree).await.unwrap(), intact);
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_and_a_verification_find_each_kind_of_damage() {
    let damages: [fn(&MemoryDisk); 4] = [
        |disk| corrupt(disk, "content"),
        |disk| corrupt(disk, "0000"),
        |disk| disk.write(&disk.names()[0], b"truncated"),
        |disk| disk.remove(&disk.names()[0]),
    ];
    for (case, damage) in damages.into_iter().enumerate() {
        for verifies in [true, false] {
            let disk = MemoryDisk::default();
            let packs = packs(&disk);
            let (tree, _) = upload_texts(&packs, &["content"]).await.unwrap();
            assert!(packs.has_tree(tree).await.unwrap() && !was_signalled(&packs).await);
            damage(&disk);
            if verifies {
                assert!(!packs.verify_tree(tree).await.unwrap(), "case {case}");
                assert!(!packs.has_tree(tree).await.unwrap(), "case {case}");
            }
            upload_texts(&packs, &["content"]).await.unwrap();
            assert!(was_signalled(&packs).await, "case {case}");
            assert!(read(&packs, tree).await.unwrap().ends_with(b"content"), "case {case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_scrub_finds_a_damaged_copy() {
    for (text, has_checksums) in [("weights", true), ("weights", false), ("model", true)] {
        let disk = MemoryDisk::default();
        copy(&output_copies(&disk, 0), 1, "weights", None).await.unwrap();
        if !has_checksums {
            strip_checksums(&disk);
        }
        let packs = output_copies(&disk, 0);
        let scrub = || tokio::time::timeout(Duration::from_secs(120), packs.scrub());
        scrub().await.unwrap_err();
        assert!(packs.verify_copy(label(1)).await.unwrap());
        corrupt(&disk, text);
        scrub().await.unwrap_err();
        assert!(jobs(&packs).await.is_empty(), "{text}");
        assert!(was_signalled(&packs).await);
    }
}

#[tokio::test]
async fn a_damaged_copy_is_listed_after_a_restart_until_it_is_replaced_or_its_job_is_removed() {
    let damages: [fn(&MemoryDisk); 4] = [
        |disk| corrupt(disk, "weights"),
        |disk| corrupt(disk, "model"),
        |disk| disk.write(&disk.names()[0], b"truncated"),
        |disk| disk.remove(&disk.names()[0]),
    ];
    for (case, damage) in damages.into_iter().enumerate() {
        for is_replaced in [true, false] {
            let disk = MemoryDisk::default();
            let packs = output_copies(&disk, 0);
            copy(&packs, 1, "weights", None).await.unwrap();
            damage(&disk);
            let files = disk.names();
            assert!(!packs.verify_copy(label(1)).await.unwrap(), "case {case}");
            let packs = output_copies(&disk, 0);
            assert_eq!(packs.damaged().await.unwrap(), [label(1)], "case {case}");
            assert!(jobs(&packs).await.is_empty(), "case {case}");
            assert!(files.iter().all(|name| disk.names().contains(name)), "case {case}");
            if is_replaced {
                copy(&packs, 1, "weights", None).await.unwrap()
            } else {
                packs.forget(|_| true).await.unwrap()
            }
            assert!(output_copies(&disk, 0).damaged().await.unwrap().is_empty(), "case {case}");
            assert_eq!(disk.names().len(), usize::from(is_replaced), "case {case}");
        }
    }
}

#[tokio::test]
async fn a_copy_that_cannot_be_identified_stays_on_the_disk_until_it_expires() {
    let disk = MemoryDisk::default();
    copy(&output_copies(&disk, 0), 1, "weights", None).await.unwrap();
    corrupt(&disk, "model");
    let packs = output_copies(&disk, 0);
    packs.keep(Default::default()).await.unwrap();
    assert_eq!((jobs(&packs).await, disk.names().len()), (vec![], 1));
    packs.locked(|index, _| index.expire(u64::MAX)).unwrap();
    assert!(disk.names().is_empty());
}

#[tokio::test]
async fn a_damaged_evacuated_copy_counts_as_missing_but_its_intact_files_are_readable() {
    let disk = MemoryDisk::default();
    let large = large();
    let packs = output_copies(&disk, 1 << 20);
    // The first file and the damage are further apart than one read.
    let first = "y".repeat(300_000);
    let list = list_of(&[&first, &large]);
    let pin = Pin { until_wall_ms: u64::MAX, version: [7; 32], listing: Vec::new() };
    let bytes = list.to_bytes().into();
    let contents = list.contents();
    let mut upload =
        packs.begin_evacuated(ANN, bytes, contents, (label(1), pin), Share::All).await.unwrap();
    upload.write(format!("{first}{large}").into()).await.unwrap();
    upload.finish().await.unwrap();
    corrupt(&disk, "marker");
    assert!(!packs.verify_copy(label(1)).await.unwrap());
    for packs in [&packs, &output_copies(&disk, 1 << 20)] {
        assert!(jobs(packs).await.is_empty() && packs.evacuated(None).await.unwrap().is_empty());
        assert!(!packs.probe(ANN, (label(1), [7; 32]), 1, Share::All).await.unwrap());
        assert_eq!(packs.names(label(1)).await.unwrap(), ["model"]);
        let (_, reader) = packs.labelled(label(1)).await.unwrap().unwrap();
        let start = reader.len() - (first.len() + large.len()) as u64;
        assert!(reader.read(start).unwrap().starts_with(b"yyy"));
        reader.read(reader.len() - 1).unwrap_err();
    }
    copy(&packs, 1, "repaired", Some(u64::MAX)).await.unwrap();
    assert_eq!((jobs(&packs).await, disk.names().len()), (vec![1], 1));
}

#[tokio::test]
async fn an_intact_ordinary_copy_replaces_a_damaged_evacuated_one() {
    let disk = MemoryDisk::default();
    let packs = output_copies(&disk, 1 << 20);
    copy(&packs, 1, "weights", Some(u64::MAX)).await.unwrap();
    corrupt(&disk, "weights");
    assert!(!packs.verify_copy(label(1)).await.unwrap());
    assert_eq!(packs.damaged().await.unwrap(), [label(1)]);
    copy(&packs, 1, "weights", None).await.unwrap();
    assert!(packs.verify_copy(label(1)).await.unwrap());
}

#[tokio::test]
async fn a_submission_reads_a_large_pack_again_only_if_its_file_has_changed() {
    use std::os::unix::fs::FileExt;
    let text = "x".repeat(crate::limits::ALWAYS_VERIFIED_BYTES_MAX as usize);
    for is_touched in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("packs");
        let packs = Packs::new(path.clone(), Arc::new(crate::env::SystemEnv), CODE);
        bound(&packs, |bounds| bounds.spared_bytes = 0);
        let (tree, _) = upload_texts(&packs, &[&text]).await.unwrap();
        assert!(packs.verify_for_job(tree).await.unwrap());
        let file = std::fs::File::options().write(true).open(path.join("code-1.pack")).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(b"y", 500_000).unwrap();
        file.set_modified(modified + Duration::from_secs(is_touched.into())).unwrap();
        assert_eq!(packs.verify_for_job(tree).await.unwrap(), !is_touched);
        assert!(!packs.verify_tree(tree).await.unwrap());
    }
}
