mod damage;
mod segments;
mod space;

use super::*;
use crate::env::{Crash, MemoryDisk, TestEnv};
use crate::limits::{BUNDLE_RETENTION_MS, EVACUATED_FREE_BYTES_MIN, FALLBACK_FREE_BYTES_MIN};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_runtime::archive::{ContentId, Entry, EntryKind, Manifest, StreamReader};
use yard_runtime::digest::Sha256;

const OWNER: PrincipalId = PrincipalId(1);
const OTHER_USER: PrincipalId = PrincipalId(2);
/// The wall clock time at which each test begins.
const START_WALL_MS: u64 = 1_000_000;

fn open_code_store(disk: &MemoryDisk) -> BundleStore {
    BundleStore::new(
        "/packs".into(),
        Arc::new(TestEnv::new(disk.clone(), /* seed */ 1, START_WALL_MS)),
        CODE_STORE_SETTINGS,
    )
}

/// The hash and length of the test file with this name.
fn content_of(name: &str) -> ContentId {
    let text = file_text(name);
    let mut hasher = Sha256::default();
    hasher.update(text.as_bytes());
    ContentId { sha256: hasher.finish(), len: text.len() as u64 }
}

/// Each test file contains its own name, except that the file `empty` is empty.
fn file_text(name: &str) -> &str {
    if name == "empty" { "" } else { name }
}

/// The manifest (the bundle's *file list*) of the test files with these names.
fn manifest_of(names: &[&str]) -> Manifest {
    let entry = |name: &&str| Entry {
        path: name.as_bytes().to_vec(),
        kind: EntryKind::File { content: content_of(name), executable: false },
    };
    Manifest::new(names.iter().map(entry).collect()).unwrap()
}

/// The id of the *tree* of the named files: their manifest together with their contents.
fn tree_id(owner: PrincipalId, names: &[&str]) -> TreeId {
    (owner, Manifest::hash_of(&manifest_of(names).to_bytes()))
}

/// Uploads the named files, except those that the store already has. Returns how many were
/// uploaded.
async fn upload_files(
    store: &BundleStore,
    owner: PrincipalId,
    names: &[&str],
) -> Result<usize, BundleError> {
    let manifest = manifest_of(names);
    let contents = manifest.contents();
    let missing_indexes = store.verify_and_find_missing(owner, contents.clone()).await?;
    let missing_contents: Vec<ContentId> =
        missing_indexes.iter().map(|index| contents[*index as usize]).collect();
    let text_of = |missing_content: &ContentId| {
        let name = names.iter().find(|name| content_of(name) == *missing_content).unwrap();
        file_text(name).to_string()
    };
    let data: String = missing_contents.iter().map(text_of).collect();
    let missing_count = missing_contents.len();
    let mut upload =
        store.begin_upload(owner, manifest.to_bytes().into(), missing_contents).await?;
    for byte in data.into_bytes() {
        upload.write(vec![byte].into()).await?;
    }
    upload.finish().await?;
    Ok(missing_count)
}

/// Reads the whole stream of a tree in overlapping pieces. Returns `None` if the store does not
/// have all of the tree.
async fn read_tree_stream(store: &BundleStore, tree: TreeId) -> Option<Vec<u8>> {
    let reader = Arc::new(store.open_tree(tree).await.unwrap()?);
    let mut bytes = Vec::new();
    loop {
        let piece = reader.read_piece(&*store.env, bytes.len() as u64).await.unwrap();
        if piece.is_empty() {
            assert_eq!(bytes.len() as u64, reader.len());
            return Some(bytes);
        }
        // Keep only half of the piece, so that the next read starts at an arbitrary offset.
        bytes.extend_from_slice(&piece[..piece.len().div_ceil(2)]);
    }
}

/// Marks the tree of these files as used, and returns whether all of it is stored.
async fn touch_and_is_complete(store: &BundleStore, owner: PrincipalId, names: &[&str]) -> bool {
    store.touch_and_read_file_list(tree_id(owner, names)).await.unwrap().is_some()
}

fn change_settings(store: &BundleStore, change: impl FnOnce(&mut StoreSettings)) {
    change(&mut store.index.lock().settings);
}

#[tokio::test]
async fn second_upload_sends_only_new_files() {
    let disk = MemoryDisk::default();
    let store_before_restart = open_code_store(&disk);
    assert_eq!(
        upload_files(&store_before_restart, OWNER, &["a", "b", "empty", "c"]).await.unwrap(),
        4
    );
    assert_eq!(upload_files(&store_before_restart, OWNER, &["a", "c", "d"]).await.unwrap(), 1);
    for store in [store_before_restart, open_code_store(&disk)] {
        for names in [&["a", "b", "empty", "c"][..], &["a", "c", "d"]] {
            let (owner, manifest_hash) = tree_id(OWNER, names);
            let bytes = read_tree_stream(&store, (owner, manifest_hash)).await.unwrap();
            let stream = StreamReader::open(&bytes[..], 1 << 20).unwrap();
            assert_eq!(stream.manifest_hash(), manifest_hash);
            assert_eq!(stream.verify_remaining().unwrap(), manifest_of(names));
        }
        assert!(!touch_and_is_complete(&store, OWNER, &["a"]).await);
    }
}

#[tokio::test]
async fn files_of_one_user_are_invisible_to_another() {
    let store = open_code_store(&MemoryDisk::default());
    upload_files(&store, OWNER, &["a"]).await.unwrap();
    assert!(
        touch_and_is_complete(&store, OWNER, &["a"]).await
            && !touch_and_is_complete(&store, OTHER_USER, &["a"]).await
    );
    assert_eq!(
        store.verify_and_find_missing(OTHER_USER, vec![content_of("a")]).await.unwrap(),
        [0]
    );
    assert!(store.open_contents(OTHER_USER, vec![content_of("a")]).await.unwrap().is_none());
}

#[tokio::test]
async fn upload_that_does_not_match_its_manifest_is_refused_and_leaves_no_file() {
    let disk = MemoryDisk::default();
    let store = open_code_store(&disk);
    let manifest = manifest_of(&["abc"]);
    for (data, is_damaged) in [("abd", true), ("ab", false), ("abcd", false)] {
        let begin_result =
            store.begin_upload(OWNER, manifest.to_bytes().into(), manifest.contents()).await;
        let mut upload = begin_result.unwrap();
        let write_result = upload.write(Bytes::from_static(data.as_bytes())).await;
        let error = match write_result {
            Ok(()) => upload.finish().await.unwrap_err(),
            Err(error) => {
                drop(upload);
                error
            }
        };
        assert_eq!(matches!(error, BundleError::Damaged(_)), is_damaged, "{data}: {error}");
        assert_eq!(disk.file_names(), Vec::<String>::new());
    }
}

#[tokio::test]
async fn acknowledged_upload_survives_a_crash_at_any_step() {
    let mut step = 1;
    loop {
        let disk = MemoryDisk::default();
        upload_files(&open_code_store(&disk), OWNER, &["a"]).await.unwrap();
        disk.fail_from_step(disk.step_count() + step);
        let upload_result = upload_files(&open_code_store(&disk), OWNER, &["a", "b"]).await;
        disk.crash(Crash::LoseUnflushed);
        let store_after_crash = open_code_store(&disk);
        assert!(touch_and_is_complete(&store_after_crash, OWNER, &["a"]).await, "step {step}");
        assert!(
            upload_result.is_err()
                || touch_and_is_complete(&store_after_crash, OWNER, &["a", "b"]).await,
            "step {step}"
        );
        assert_eq!(
            upload_files(&store_after_crash, OWNER, &["a", "b"]).await.unwrap(),
            usize::from(upload_result.is_err())
        );
        if upload_result.is_ok() {
            break;
        }
        step += 1;
    }
    assert!(step > 5, "the injected disk failures had no effect");
}

#[tokio::test(start_paused = true)]
async fn unused_code_is_evicted_unless_a_job_needs_it() {
    let store = open_code_store(&MemoryDisk::default());
    for name in ["a", "b", "c"] {
        upload_files(&store, OWNER, &[name]).await.unwrap();
        tokio::time::advance(Duration::from_secs(60)).await;
    }
    // The store is full: each of its three bundles counts as two contents, one for its manifest and
    // one for its file.
    change_settings(&store, |settings| settings.total_max.content_count = 6);
    let error = upload_files(&store, OWNER, &["d"]).await.unwrap_err();
    assert!(
        matches!(error, BundleError::Full(Shortage::Total { .. })),
        "all bundles are within the grace period: {error}"
    );
    tokio::time::advance(Duration::from_millis(BUNDLE_EVICTION_GRACE_MS)).await;
    let needed_trees = BTreeSet::from([tree_id(OWNER, &["a"])]);
    store.collect_garbage(needed_trees.clone()).await.unwrap();
    upload_files(&store, OWNER, &["d"]).await.unwrap();
    // `a` is needed. `b` and `c` were last used in the same hour, which counts as a tie. On a tie,
    // the newer bundle, `c`, is evicted, since a newer bundle may depend on an older one.
    assert!(
        touch_and_is_complete(&store, OWNER, &["a"]).await
            && !touch_and_is_complete(&store, OWNER, &["c"]).await
    );
    assert!(
        touch_and_is_complete(&store, OWNER, &["b"]).await
            && touch_and_is_complete(&store, OWNER, &["d"]).await
    );
    tokio::time::advance(Duration::from_millis(BUNDLE_RETENTION_MS + 1)).await;
    store.collect_garbage(needed_trees).await.unwrap();
    assert!(
        touch_and_is_complete(&store, OWNER, &["a"]).await
            && !touch_and_is_complete(&store, OWNER, &["b"]).await
    );
}

#[tokio::test(start_paused = true)]
async fn uploads_respect_space_limits_and_a_damaged_bundle_is_discarded() {
    let disk = MemoryDisk::default();
    let store = open_code_store(&disk);
    upload_files(&store, OWNER, &["a"]).await.unwrap();
    tokio::time::advance(Duration::from_millis(BUNDLE_EVICTION_GRACE_MS + 1)).await;
    let needed_trees = BTreeSet::from([tree_id(OWNER, &["a"])]);
    store.collect_garbage(needed_trees).await.unwrap();
    change_settings(&store, |settings| settings.per_owner_max.bytes = 400);
    let error = upload_files(&store, OWNER, &["b"]).await.unwrap_err();
    assert!(matches!(error, BundleError::Full(Shortage::Owner { .. })), "{error}");
    upload_files(&store, OTHER_USER, &["b"]).await.unwrap();
    change_settings(&store, |settings| settings.per_owner_max.bytes = BUNDLES_PER_OWNER_BYTES_MAX);
    disk.set_capacity(Some(BUNDLES_FREE_BYTES_MIN));
    let error = upload_files(&store, OTHER_USER, &["c"]).await.unwrap_err();
    assert!(matches!(error, BundleError::Full(Shortage::Disk(_))), "{error}");
    disk.set_capacity(None);
    let file_name = disk.file_names().into_iter().next().unwrap();
    let mut bytes = disk.read_file(&file_name).unwrap();
    let table_byte_index = bytes.len() - 20;
    bytes[table_byte_index] ^= 1;
    disk.overwrite_file(&file_name, &bytes);
    assert!(
        !touch_and_is_complete(&open_code_store(&disk), OWNER, &["a"]).await,
        "a bundle with a damaged table is discarded"
    );
}

fn open_output_store(disk: &MemoryDisk, evacuated_bytes_max: u64) -> BundleStore {
    let env = Arc::new(TestEnv::new(disk.clone(), /* seed */ 1, START_WALL_MS));
    BundleStore::new(
        "/packs".into(),
        env,
        OUTPUT_STORE_SETTINGS.with_evacuated_bytes_max(evacuated_bytes_max),
    )
}

fn copy_label(job: u64) -> CopyLabel {
    let attempt = AttemptNumber(1);
    CopyLabel { job: JobId(job), task: 0, attempt, node: NodeId(2), name: "model".into() }
}

/// Stores a copy of a job's output, which consists of the test file `file_name`. With
/// `expires_wall_ms`, stores it as an evacuated copy.
async fn store_copy(
    store: &BundleStore,
    job: u64,
    file_name: &str,
    expires_wall_ms: Option<u64>,
) -> Result<(), BundleError> {
    let metadata = EvacuationMetadata::permanent(content_of(file_name).sha256);
    let retention =
        expires_wall_ms.map(|expires_wall_ms| EvacuationMetadata { expires_wall_ms, ..metadata });
    let copy = NewCopy { retention, ..new_copy(copy_label(job)) };
    let mut upload = begin_copy(store, copy, &manifest_of(&[file_name])).await?;
    upload.write(file_name.to_string().into()).await?;
    upload.finish().await
}

fn new_copy(label: CopyLabel) -> NewCopy {
    let (retention, quota) = (Some(EvacuationMetadata::permanent([7; 32])), EvacuationQuota::All);
    NewCopy { owner: OWNER, label, retention, quota, stored_wall_ms: None, may_share: true }
}

async fn begin_copy(
    store: &BundleStore,
    copy: NewCopy,
    manifest: &Manifest,
) -> Result<TreeUpload, BundleError> {
    store.begin_tree(copy, manifest.to_bytes().into(), manifest.clone()).await
}

#[tokio::test(start_paused = true)]
async fn copy_is_kept_until_it_expires_and_excess_copies_are_refused() {
    let disk = MemoryDisk::default();
    let evacuated_bytes_max = 800;
    let store = open_output_store(&disk, evacuated_bytes_max);
    let expires_wall_ms = START_WALL_MS + 2 * BUNDLE_RETENTION_MS;
    store_copy(&store, 1, "a", Some(expires_wall_ms)).await.unwrap();
    // As 0.26.0 has stored a small output.
    store_copy(&store, 3, "c", None).await.unwrap();
    let error = store_copy(&store, 2, "b", Some(expires_wall_ms)).await.unwrap_err();
    assert!(
        matches!(error, BundleError::Full(Shortage::EvacuatedBytes { bytes_max: 800, .. })),
        "{error}"
    );
    tokio::time::advance(Duration::from_millis(BUNDLE_RETENTION_MS + 1)).await;
    store.remove_expired_copies().await.unwrap();
    for store in [&store, &open_output_store(&disk, /* evacuated_bytes_max */ 0)] {
        assert_eq!(jobs_with_copies(store).await, [1, 3]);
        let (_, retention, _) = store.describe_copy(copy_label(1)).await.unwrap().unwrap();
        assert_eq!(retention.unwrap().version, content_of("a").sha256);
        assert_eq!(
            store.list_output_copies(copy_label(1)).await.unwrap()[0].expires_wall_ms,
            expires_wall_ms
        );
    }
    tokio::time::advance(Duration::from_millis(BUNDLE_RETENTION_MS)).await;
    store_copy(&store, 2, "b", Some(u64::MAX)).await.unwrap();
    assert_eq!(jobs_with_copies(&store).await, [2, 3]);
    store.remove_copies_if(|_, _| true).await.unwrap();
    let fit_result = store.check_evacuated_fits(OWNER, evacuated_bytes_max, EvacuationQuota::All);
    assert!(fit_result.await.is_ok(), "the space is free again");
}

#[tokio::test]
async fn evacuated_copy_is_replaced_only_by_another_evacuated_copy() {
    let disk = MemoryDisk::default();
    let store = open_output_store(&disk, 1 << 20);
    let steps = [("a", None, "a"), ("b", Some(u64::MAX), "b"), ("c", None, "b")];
    for (name, expires_wall_ms, expected_name) in
        steps.into_iter().chain([("d", Some(u64::MAX), "d")])
    {
        store_copy(&store, 1, name, expires_wall_ms).await.unwrap();
        let (manifest_hash, _) = store.open_copy(copy_label(1)).await.unwrap().unwrap();
        let (_, expected_hash) = tree_id(OWNER, &[expected_name]);
        assert_eq!((manifest_hash, disk.file_names().len()), (expected_hash, 1), "after {name}");
    }
    disk.set_capacity(Some(EVACUATED_FREE_BYTES_MIN));
    let error = store_copy(&store, 2, "e", Some(u64::MAX)).await.unwrap_err();
    assert!(matches!(error, BundleError::Full(Shortage::Disk(_))), "{error}");
}

/// The jobs that have an intact copy.
async fn jobs_with_copies(store: &BundleStore) -> Vec<u64> {
    store.inventory().await.unwrap().iter().map(|copy| copy.label.job.0).collect()
}

async fn advance_clock(duration_ms: u64) {
    tokio::time::advance(Duration::from_millis(duration_ms)).await;
}

/// The manifest of numbered files with these texts.
fn manifest_of_texts(texts: &[&str]) -> Manifest {
    let entry = |(index, text): (usize, &&str)| Entry {
        path: format!("{index:04}").into_bytes(),
        kind: EntryKind::File { content: content_of(text), executable: false },
    };
    Manifest::new(texts.iter().enumerate().map(entry).collect()).unwrap()
}

/// Uploads a file for each text, unless the store already has it. Unlike in `upload_files`, a file
/// may be large. Returns the tree's id, and the number of uploaded files.
async fn upload_texts(store: &BundleStore, texts: &[&str]) -> Result<(TreeId, usize), BundleError> {
    let manifest_bytes = manifest_of_texts(texts).to_bytes();
    let contents = manifest_of_texts(texts).contents();
    let tree = (OWNER, Manifest::hash_of(&manifest_bytes));
    let missing_indexes = store.verify_and_find_missing(OWNER, contents.clone()).await?;
    let missing_contents = missing_indexes.iter().map(|index| contents[*index as usize]).collect();
    let mut upload = store.begin_upload(OWNER, manifest_bytes.into(), missing_contents).await?;
    for index in &missing_indexes {
        upload.write(texts[*index as usize].to_string().into()).await?;
    }
    upload.finish().await?;
    Ok((tree, missing_indexes.len()))
}
