mod damage;
mod space;

use super::*;
use crate::env::{Crash, MemoryDisk, TestEnv};
use crate::limits::{EVACUATED_SPARED_BYTES, PACK_LIFE_MS, PACKS_URGENT_BYTES};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_runtime::archive::{Content, Entry, Kind, Manifest, StreamReader};
use yard_runtime::digest::Sha256;

const ANN: PrincipalId = PrincipalId(1);
const BEN: PrincipalId = PrincipalId(2);
/// The wall clock time at which each test begins.
const START_WALL_MS: u64 = 1_000_000;

fn packs(disk: &MemoryDisk) -> Packs {
    Packs::new("/packs".into(), Arc::new(TestEnv::new(disk.clone(), 1, START_WALL_MS)), CODE)
}

/// The hash and length of the test file with this name.
fn content(name: &str) -> Content {
    let text = text(name);
    let mut hasher = Sha256::default();
    hasher.update(text.as_bytes());
    Content { sha256: hasher.finish(), len: text.len() as u64 }
}

/// Each test file contains its own name, except that the file `empty` is empty.
fn text(name: &str) -> &str {
    if name == "empty" { "" } else { name }
}

/// The file list of the test files with these names.
fn list(names: &[&str]) -> Manifest {
    let entry = |name: &&str| Entry {
        path: name.as_bytes().to_vec(),
        kind: Kind::File { content: content(name), executable: false },
    };
    Manifest::new(names.iter().map(entry).collect()).unwrap()
}

fn tree(owner: PrincipalId, names: &[&str]) -> TreeId {
    (owner, Manifest::hash_of(&list(names).to_bytes()))
}

/// Uploads the missing ones of the named files, and returns how many were missing.
async fn upload(store: &Packs, owner: PrincipalId, names: &[&str]) -> Result<usize, PacksError> {
    let manifest = list(names);
    let contents = manifest.contents();
    let missing_indexes = store.missing(owner, contents.clone()).await?;
    let missing: Vec<Content> =
        missing_indexes.iter().map(|index| contents[*index as usize]).collect();
    let text_of = |missing_content: &Content| {
        let name = names.iter().find(|name| content(name) == *missing_content).unwrap();
        text(name).to_string()
    };
    let data: String = missing.iter().map(text_of).collect();
    let count = missing.len();
    let mut upload = store.begin(owner, manifest.to_bytes().into(), missing, None).await?;
    for byte in data.into_bytes() {
        upload.write(vec![byte].into()).await?;
    }
    upload.finish().await?;
    Ok(count)
}

/// Reads the whole stream of a tree in overlapping pieces. Returns `None` if it is incomplete.
async fn read(store: &Packs, tree: TreeId) -> Option<Vec<u8>> {
    let reader = Arc::new(store.tree(tree).await.unwrap()?);
    let mut bytes = Vec::new();
    loop {
        let piece = reader.piece(&*store.env, bytes.len() as u64).await.unwrap();
        if piece.is_empty() {
            assert_eq!(bytes.len() as u64, reader.len());
            return Some(bytes);
        }
        // Keep only half of the piece, so that the next read starts at an arbitrary offset.
        bytes.extend_from_slice(&piece[..piece.len().div_ceil(2)]);
    }
}

/// Whether the tree of these files is complete. Also marks it as used.
async fn holds(store: &Packs, owner: PrincipalId, names: &[&str]) -> bool {
    store.list(tree(owner, names)).await.unwrap().is_some()
}

fn bound(store: &Packs, change: impl FnOnce(&mut Bounds)) {
    change(&mut lock(&store.index).bounds);
}

#[tokio::test]
async fn a_second_upload_brings_only_what_is_new() {
    let disk = MemoryDisk::default();
    let before_restart = packs(&disk);
    assert_eq!(upload(&before_restart, ANN, &["a", "b", "empty", "c"]).await.unwrap(), 4);
    assert_eq!(upload(&before_restart, ANN, &["a", "c", "d"]).await.unwrap(), 1);
    for store in [before_restart, packs(&disk)] {
        for names in [&["a", "b", "empty", "c"][..], &["a", "c", "d"]] {
            let (owner, list_hash) = tree(ANN, names);
            let bytes = read(&store, (owner, list_hash)).await.unwrap();
            let stream = StreamReader::open(&bytes[..], 1 << 20).unwrap();
            assert_eq!(stream.tree(), list_hash);
            assert_eq!(stream.check().unwrap(), list(names));
        }
        assert!(!holds(&store, ANN, &["a"]).await);
    }
}

#[tokio::test]
async fn nobody_learns_what_another_user_has() {
    let store = packs(&MemoryDisk::default());
    upload(&store, ANN, &["a"]).await.unwrap();
    assert!(holds(&store, ANN, &["a"]).await && !holds(&store, BEN, &["a"]).await);
    assert_eq!(store.missing(BEN, vec![content("a")]).await.unwrap(), [0]);
    assert!(store.contents(BEN, vec![content("a")]).await.unwrap().is_none());
}

#[tokio::test]
async fn what_is_not_what_the_list_says_is_refused_and_leaves_nothing() {
    let disk = MemoryDisk::default();
    let store = packs(&disk);
    let manifest = list(&["abc"]);
    for (data, is_damaged) in [("abd", true), ("ab", false), ("abcd", false)] {
        let begin_result =
            store.begin(ANN, manifest.to_bytes().into(), manifest.contents(), None).await;
        let mut upload = begin_result.unwrap();
        let write_result = upload.write(Bytes::from_static(data.as_bytes())).await;
        let error = match write_result {
            Ok(()) => upload.finish().await.unwrap_err(),
            Err(error) => {
                drop(upload);
                error
            }
        };
        assert_eq!(matches!(error, PacksError::Damaged(_)), is_damaged, "{data}: {error}");
        assert_eq!(disk.names(), Vec::<String>::new());
    }
}

#[tokio::test]
async fn whatever_step_fails_an_upload_that_was_taken_outlives_a_crash() {
    let mut step = 1;
    loop {
        let disk = MemoryDisk::default();
        upload(&packs(&disk), ANN, &["a"]).await.unwrap();
        disk.fail_at(disk.steps() + step);
        let upload_result = upload(&packs(&disk), ANN, &["a", "b"]).await;
        disk.crash(Crash::Nothing);
        let after_crash = packs(&disk);
        assert!(holds(&after_crash, ANN, &["a"]).await, "step {step}");
        assert!(
            upload_result.is_err() || holds(&after_crash, ANN, &["a", "b"]).await,
            "step {step}"
        );
        assert_eq!(
            upload(&after_crash, ANN, &["a", "b"]).await.unwrap(),
            usize::from(upload_result.is_err())
        );
        if upload_result.is_ok() {
            break;
        }
        step += 1;
    }
    assert!(step > 5, "nothing failed");
}

#[tokio::test(start_paused = true)]
async fn what_was_used_longest_ago_goes_but_for_what_jobs_need() {
    let store = packs(&MemoryDisk::default());
    for name in ["a", "b", "c"] {
        upload(&store, ANN, &[name]).await.unwrap();
        tokio::time::advance(Duration::from_secs(60)).await;
    }
    bound(&store, |limits| limits.all.contents = 6);
    let error = upload(&store, ANN, &["d"]).await.unwrap_err();
    assert!(
        matches!(error, PacksError::Full(Shortage::All { .. })),
        "all bundles are within the grace period: {error}"
    );
    tokio::time::advance(Duration::from_millis(PACK_KEPT_MS)).await;
    store.keep([tree(ANN, &["a"])].into()).await.unwrap();
    upload(&store, ANN, &["d"]).await.unwrap();
    // Of bundles last used in the same hour, the newer is evicted: it may depend on the older.
    assert!(holds(&store, ANN, &["a"]).await && !holds(&store, ANN, &["c"]).await);
    // The older bundle and the new upload both remain.
    assert!(holds(&store, ANN, &["b"]).await && holds(&store, ANN, &["d"]).await);
    tokio::time::advance(Duration::from_millis(PACK_LIFE_MS + 1)).await;
    store.keep([tree(ANN, &["a"])].into()).await.unwrap();
    assert!(holds(&store, ANN, &["a"]).await && !holds(&store, ANN, &["b"]).await);
}

#[tokio::test(start_paused = true)]
async fn code_leaves_room_for_others_and_for_the_log() {
    let disk = MemoryDisk::default();
    let store = packs(&disk);
    upload(&store, ANN, &["a"]).await.unwrap();
    tokio::time::advance(Duration::from_millis(PACK_KEPT_MS + 1)).await;
    store.keep([tree(ANN, &["a"])].into()).await.unwrap();
    bound(&store, |limits| limits.owner.bytes = 400);
    let error = upload(&store, ANN, &["b"]).await.unwrap_err();
    assert!(matches!(error, PacksError::Full(Shortage::Owner { .. })), "{error}");
    upload(&store, BEN, &["b"]).await.unwrap();
    bound(&store, |limits| limits.owner.bytes = PACKS_OWNER_BYTES_MAX);
    disk.set_capacity(Some(PACKS_SPARED_BYTES));
    let error = upload(&store, BEN, &["c"]).await.unwrap_err();
    assert!(matches!(error, PacksError::Full(Shortage::Disk(_))), "{error}");
    disk.set_capacity(None);
    let file_name = disk.names().into_iter().next().unwrap();
    let mut bytes = disk.read(&file_name).unwrap();
    let table_byte_index = bytes.len() - 20;
    bytes[table_byte_index] ^= 1;
    disk.write(&file_name, &bytes);
    assert!(!holds(&self::packs(&disk), ANN, &["a"]).await, "damaged");
}

fn output_copies(disk: &MemoryDisk, evacuated_bytes_max: u64) -> Packs {
    let env = Arc::new(TestEnv::new(disk.clone(), 1, START_WALL_MS));
    Packs::new("/packs".into(), env, OUTPUTS.with_evacuated(evacuated_bytes_max))
}

fn label(job: u64) -> Label {
    let attempt = AttemptNumber(1);
    Label { job: JobId(job), task: 0, attempt, node: NodeId(2), name: "model".into() }
}

/// Stores a job's output of one file. With `expires_wall_ms`, stores it as an evacuated copy.
async fn copy(
    store: &Packs,
    job: u64,
    name: &str,
    expires_wall_ms: Option<u64>,
) -> Result<(), PacksError> {
    let list = list(&[name]).to_bytes().into();
    let contents = vec![content(name)];
    let version = content(name).sha256;
    let pin =
        expires_wall_ms.map(|until_wall_ms| Pin { until_wall_ms, version, listing: Vec::new() });
    let mut upload = match pin {
        Some(pin) => {
            store.begin_evacuated(ANN, list, contents, (label(job), pin), Share::All).await?
        }
        None => store.begin(ANN, list, contents, Some(label(job))).await?,
    };
    upload.write(name.to_string().into()).await?;
    upload.finish().await
}

#[tokio::test(start_paused = true)]
async fn an_evacuated_copy_stays_until_it_expires_and_a_newer_one_is_refused() {
    let disk = MemoryDisk::default();
    let store = output_copies(&disk, 500);
    let expires_wall_ms = START_WALL_MS + 2 * PACK_LIFE_MS;
    store.set_serving([NodeId(2)].into()).await.unwrap();
    copy(&store, 1, "a", Some(expires_wall_ms)).await.unwrap();
    let error = copy(&store, 2, "b", Some(expires_wall_ms)).await.unwrap_err();
    assert!(matches!(error, PacksError::Full(Shortage::Evacuated { max: 500, .. })), "{error}");
    // Other copies have their own limits, and evict only each other.
    bound(&store, |limits| limits.all.packs = 1);
    for (job, name) in [(3, "c"), (4, "d")] {
        tokio::time::advance(Duration::from_secs(60)).await;
        copy(&store, job, name, None).await.unwrap();
    }
    assert_eq!(jobs(&store).await, [1, 4]);
    tokio::time::advance(Duration::from_millis(PACK_LIFE_MS + 1)).await;
    store.keep(BTreeSet::new()).await.unwrap();
    for store in [&store, &output_copies(&disk, 0)] {
        assert!(store.probe(ANN, (label(1), content("a").sha256), 1, Share::All).await.unwrap());
        assert_eq!(store.copies(label(1)).await.unwrap()[0].until_wall_ms, expires_wall_ms);
    }
    tokio::time::advance(Duration::from_millis(PACK_LIFE_MS)).await;
    copy(&store, 2, "b", Some(u64::MAX)).await.unwrap();
    assert_eq!(jobs(&store).await, [2]);
    store.forget(|job| job == JobId(2)).await.unwrap();
    let probe = store.probe(ANN, (label(5), content("e").sha256), 500, Share::All);
    assert!(!probe.await.unwrap(), "the space is free again");
}

#[tokio::test]
async fn only_another_evacuated_copy_replaces_one() {
    let disk = MemoryDisk::default();
    let store = output_copies(&disk, 1 << 20);
    let steps = [("a", None, "a"), ("b", Some(u64::MAX), "b"), ("c", None, "b")];
    for (name, expires_wall_ms, expected) in steps.into_iter().chain([("d", Some(u64::MAX), "d")]) {
        copy(&store, 1, name, expires_wall_ms).await.unwrap();
        let (list_hash, _) = store.labelled(label(1)).await.unwrap().unwrap();
        let (_, expected_hash) = tree(ANN, &[expected]);
        assert_eq!((list_hash, disk.names().len()), (expected_hash, 1), "after {name}");
    }
    disk.set_capacity(Some(EVACUATED_SPARED_BYTES));
    let error = copy(&store, 2, "e", Some(u64::MAX)).await.unwrap_err();
    assert!(matches!(error, PacksError::Full(Shortage::Disk(_))), "{error}");
}

/// The jobs that have an intact copy.
async fn jobs(store: &Packs) -> Vec<u64> {
    store.inventory().await.unwrap().iter().map(|copy| copy.label.job.0).collect()
}

async fn pass(duration_ms: u64) {
    tokio::time::advance(Duration::from_millis(duration_ms)).await;
}

/// The file list of numbered files with these texts.
fn list_of(texts: &[&str]) -> Manifest {
    let entry = |(index, text): (usize, &&str)| Entry {
        path: format!("{index:04}").into_bytes(),
        kind: Kind::File { content: content(text), executable: false },
    };
    Manifest::new(texts.iter().enumerate().map(entry).collect()).unwrap()
}

/// Uploads the missing ones of the files with these texts, which may be large. Returns the tree's
/// id, and how many files were missing.
async fn upload_texts(store: &Packs, texts: &[&str]) -> Result<(TreeId, usize), PacksError> {
    let list = list_of(texts).to_bytes();
    let contents = list_of(texts).contents();
    let tree = (ANN, Manifest::hash_of(&list));
    let missing_indexes = store.missing(ANN, contents.clone()).await?;
    let missing_contents = missing_indexes.iter().map(|index| contents[*index as usize]).collect();
    let mut upload = store.begin(ANN, list.into(), missing_contents, None).await?;
    for index in &missing_indexes {
        upload.write(texts[*index as usize].to_string().into()).await?;
    }
    upload.finish().await?;
    Ok((tree, missing_indexes.len()))
}
