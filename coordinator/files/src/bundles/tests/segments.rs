//! Tests of the segments that copies share. Each file here is large enough to be one segment.

use super::*;
use crate::limits::UNFINISHED_UPLOAD_RETENTION_MS;

const FILE_BYTES: usize = 1 << 20;

/// A tree with one file for each letter, filled with that letter.
fn tree_of(letters: &str) -> (Manifest, Vec<String>) {
    let texts: Vec<_> = letters.chars().map(|it| it.to_string().repeat(FILE_BYTES)).collect();
    (manifest_of_texts(&texts.iter().map(String::as_str).collect::<Vec<_>>()), texts)
}

/// Sends at most `count_max` of the missing segments, and returns their letters.
async fn upload(
    store: &BundleStore,
    copy: NewCopy,
    letters: &str,
    count_max: usize,
) -> Result<String, BundleError> {
    let (manifest, texts) = tree_of(letters);
    let mut upload = begin_copy(store, copy, &manifest).await?;
    let mut sent = String::new();
    for position in upload.missing_positions().to_vec().into_iter().take(count_max) {
        sent.push_str(&texts[position as usize][..1]);
        upload.write(texts[position as usize].clone().into()).await?;
    }
    if upload.is_complete() {
        upload.finish().await?
    } else {
        drop(upload)
    }
    // The upload releases its segments in the background.
    advance_clock(1).await;
    Ok(sent)
}

async fn store_tree(store: &BundleStore, job: u64, letters: &str) -> String {
    upload(store, new_copy(copy_label(job)), letters, usize::MAX).await.unwrap()
}

async fn read_letters(store: &BundleStore, job: u64) -> io::Result<String> {
    let (_, reader) = store.open_copy(copy_label(job)).await.unwrap().unwrap();
    let mut stream = Vec::new();
    while (stream.len() as u64) < reader.len() {
        stream.extend_from_slice(&reader.read_piece(&*store.env, stream.len() as u64).await?);
    }
    let manifest = StreamReader::open(&stream[..], 1 << 20).unwrap().verify_remaining().unwrap();
    let contents = &stream[stream.len() - manifest.total_file_bytes() as usize..];
    Ok(contents.chunks(FILE_BYTES).map(|file| char::from(file[0])).collect())
}

fn stored_mib(disk: &MemoryDisk) -> u64 {
    disk.used_bytes() >> 20
}

#[tokio::test(start_paused = true)]
async fn copies_of_one_owner_share_segments_until_the_last_one_is_removed() {
    let disk = MemoryDisk::default();
    let store = open_output_store(&disk, u64::MAX);
    assert_eq!(store_tree(&store, 1, "abc").await, "abc");
    assert_eq!(store_tree(&store, 2, "adc").await, "d");
    let store = open_output_store(&disk, u64::MAX);
    assert_eq!(store_tree(&store, 3, "cb").await, "");
    let other = NewCopy { owner: OTHER_USER, ..new_copy(copy_label(4)) };
    assert_eq!(upload(&store, other, "ab", usize::MAX).await.unwrap(), "ab");
    assert_eq!(stored_mib(&disk), 6);
    store.remove_copies_if(|label, _| label.job != JobId(2)).await.unwrap();
    assert_eq!((read_letters(&store, 2).await.unwrap(), stored_mib(&disk)), ("adc".into(), 3));
    assert_eq!(store_tree(&store, 2, "ae").await, "e", "a new version replaces the copy");
    assert_eq!((read_letters(&store, 2).await.unwrap(), stored_mib(&disk)), ("ae".into(), 2));
    store.remove_copies_if(|_, _| true).await.unwrap();
    assert_eq!(disk.file_names(), [""; 0]);
    assert_eq!(store.index.lock().accounts[&OWNER].usage, SpaceUsage::default());
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_upload_resumes_even_if_it_nearly_fills_the_quota() {
    let disk = MemoryDisk::default();
    let quota_bytes = (4 << 20) + 10_000;
    let store = open_output_store(&disk, quota_bytes);
    assert_eq!(upload(&store, new_copy(copy_label(1)), "abcd", 3).await.unwrap(), "abc");
    assert!(jobs_with_copies(&store).await.is_empty());
    assert_eq!(store_tree(&open_output_store(&disk, quota_bytes), 1, "abcd").await, "d");
}

#[tokio::test(start_paused = true)]
async fn abandoned_segments_expire_or_give_way_but_a_copy_does_not() {
    let disk = MemoryDisk::default();
    let store = open_output_store(&disk, (4 << 20) + 10_000);
    upload(&store, new_copy(copy_label(1)), "abc", 2).await.unwrap();
    advance_clock(UNFINISHED_UPLOAD_RETENTION_MS).await;
    store.remove_expired_copies().await.unwrap();
    assert_eq!(stored_mib(&disk), 0);
    upload(&store, new_copy(copy_label(1)), "abc", 2).await.unwrap();
    assert_eq!(store_tree(&store, 2, "wxyz").await, "wxyz");
    let error = upload(&store, new_copy(copy_label(1)), "aw", 2).await.unwrap_err();
    assert!(matches!(error, BundleError::Full(_)), "{error}");
    assert_eq!(read_letters(&store, 2).await.unwrap(), "wxyz");
}

#[tokio::test(start_paused = true)]
async fn a_running_upload_keeps_the_segments_that_it_has_skipped() {
    let store = open_output_store(&MemoryDisk::default(), u64::MAX);
    store_tree(&store, 1, "ab").await;
    let running = begin_copy(&store, new_copy(copy_label(2)), &tree_of("ba").0).await.unwrap();
    store.remove_copies_if(|_, _| true).await.unwrap();
    running.finish().await.unwrap();
    assert_eq!(read_letters(&store, 2).await.unwrap(), "ba");
}

#[tokio::test(start_paused = true)]
async fn a_damaged_segment_damages_each_copy_that_needs_it_and_is_sent_again() {
    let disk = MemoryDisk::default();
    let store = open_output_store(&disk, u64::MAX);
    for (job, letters) in [(1, "ab"), (2, "bc"), (3, "ac")] {
        store_tree(&store, job, letters).await;
    }
    damage::corrupt(&disk, &"b".repeat(100));
    read_letters(&store, 1).await.unwrap_err();
    assert_eq!(jobs_with_copies(&store).await, [3]);
    let store = open_output_store(&disk, u64::MAX);
    assert_eq!(store.damaged_copies().await.unwrap(), [copy_label(1), copy_label(2)]);
    assert_eq!(store_tree(&store, 1, "ab").await, "b");
    assert_eq!(store_tree(&store, 2, "bc").await, "");
    assert_eq!(jobs_with_copies(&store).await, [1, 2, 3]);
    assert_eq!((read_letters(&store, 2).await.unwrap(), stored_mib(&disk)), ("bc".into(), 3));
}
