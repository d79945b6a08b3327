mod old_formats;

use super::frame::{FORMAT_WITH_SEALING_KEYS, PartKind, ReadOutcome, Reader, Writer};
use super::send::ItemWriter;
use super::*;
use crate::bundles::{self, BundleStore, CopyLabel, EvacuationMetadata};
use crate::env::{Env, SystemEnv};
use crate::log_replicas::{LogReplicas, ReplicaPiece, StreamEnd, StreamId};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use yard_common::id::{AttemptNumber, JobId, MemberId, NodeId, PrincipalId};
use yard_runtime::archive::{self, ContentId, Entry, Manifest};

const OWNER: PrincipalId = PrincipalId(4);
const COORDINATORS: [MemberId; 2] = [MemberId(1), MemberId(2)];
/// The number of items in the test cluster.
const ITEM_COUNT: usize = 4;
const LOG_END: StreamEnd = StreamEnd { size: 8, is_other_stream_empty: true };

/// The encoded file list and the concatenated data of some files. Each file contains its own name,
/// 100 times.
fn file_list_and_contents(names: &[&str]) -> (Vec<u8>, Vec<u8>) {
    let entry = |name: &&str| {
        let text = name.repeat(100);
        let content =
            ContentId { sha256: Manifest::hash_of(text.as_bytes()), len: text.len() as u64 };
        Entry {
            path: (*name).into(),
            kind: archive::EntryKind::File { content, executable: false },
        }
    };
    let file_list = Manifest::new(names.iter().map(entry).collect()).unwrap().to_bytes();
    (file_list, names.iter().flat_map(|name| name.repeat(100).into_bytes()).collect())
}

fn archive_stream(names: &[&str]) -> Vec<u8> {
    let (file_list, contents) = file_list_and_contents(names);
    [Manifest::stream_prefix(&file_list), contents].concat()
}

fn code_key(names: &[&str]) -> ItemKey {
    let (file_list, _) = file_list_and_contents(names);
    ItemKey::Code(OWNER, Manifest::hash_of(&file_list))
}

fn copy_label(job: u64, name: &str) -> CopyLabel {
    CopyLabel {
        job: JobId(job),
        task: 0,
        attempt: AttemptNumber(1),
        node: NodeId(7),
        name: name.into(),
    }
}

fn log_stream(job: u64) -> StreamId {
    StreamId { job: JobId(job), task: 0, attempt: AttemptNumber(1), rank: 0, is_stderr: false }
}

fn evacuation_retention() -> EvacuationMetadata {
    EvacuationMetadata::permanent([1; 32])
}

/// Two coordinators that have the same four items. Items 0 and 1 are code bundles that share a
/// file, item 2 is an evacuated output, and item 3 is a log replica. Item N belongs to job N.
struct FakeCluster {
    keys: Vec<ItemKey>,
    streams: BTreeMap<(ItemKey, MemberId), Vec<u8>>,
}

impl FakeCluster {
    fn new() -> FakeCluster {
        let items = [
            (code_key(&["aa", "shared"]), archive_stream(&["aa", "shared"])),
            (code_key(&["bb", "shared"]), archive_stream(&["bb", "shared"])),
            (ItemKey::Copy(copy_label(2, "model")), archive_stream(&["weights"])),
            (ItemKey::Log(JobId(3), log_stream(3).to_string()), b"epoch 1\n".to_vec()),
        ];
        let on_both_coordinators = |(key, bytes): &(ItemKey, Vec<u8>)| {
            COORDINATORS.map(|coordinator| ((key.clone(), coordinator), bytes.clone()))
        };
        let streams = items.iter().flat_map(on_both_coordinators).collect();
        FakeCluster { keys: items.map(|(key, _)| key).into(), streams }
    }

    /// Flips a bit in the file data of one coordinator's copy of an item.
    fn damage_copy(&mut self, item_index: usize, coordinator: MemberId) {
        let stream = self.streams.get_mut(&(self.keys[item_index].clone(), coordinator)).unwrap();
        // The stream of a bundle ends with its files, which take at least 700 bytes.
        let offset = stream.len() - 700;
        stream[offset] ^= 1;
    }

    /// Writes a backup of the items, and returns the file and its summary.
    fn write_backup(&self) -> (Vec<u8>, BackupSummary) {
        let mut fetch = |key: &ItemKey, coordinator, offset: u64| {
            let stream = self.streams.get(&(key.clone(), coordinator)).ok_or(FetchError::Absent)?;
            let rest = &stream[offset as usize..];
            let chunk_len_max = 150;
            let data = Bytes::copy_from_slice(&rest[..rest.len().min(chunk_len_max)]);
            // Only one of the coordinators knows that the log is complete.
            let end = Some(LOG_END).filter(|_| data.is_empty() && coordinator == COORDINATORS[0]);
            Ok(FetchedChunk { offset, data, end })
        };
        let mut bytes = Vec::new();
        let mut sink = |chunk: Vec<u8>| {
            bytes.extend(chunk);
            Ok(())
        };
        let mut writer = Writer::new(&mut sink).unwrap();
        let mut item_writer = ItemWriter::new(&mut fetch, BackupSummary::default());
        for (job, key) in (0..).zip(&self.keys) {
            let jobs = vec![JobId(job)];
            let sources = COORDINATORS.into();
            let key = key.clone();
            let retention = matches!(key, ItemKey::Copy(..)).then(evacuation_retention);
            let is_required = !matches!(key, ItemKey::Log(..));
            let item = PlannedItem { key, owner: OWNER, retention, jobs, sources, is_required };
            item_writer.write_item(&mut writer, &item).unwrap();
        }
        let summary = item_writer.summary;
        writer.write_marked_part(PartKind::Summary, &summary).unwrap();
        writer.finish().unwrap();
        (bytes, summary)
    }
}

/// Reads a backup into `receiver`. Returns the outcomes, and whether the file was damaged.
async fn read_backup(bytes: &[u8], mut receiver: ItemReceiver) -> (ItemOutcomes, bool) {
    let mut reader = Reader::open(bytes).unwrap();
    let mut is_damaged = false;
    loop {
        match reader.next_part().unwrap() {
            ReadOutcome::Part(kind, body) => receiver.receive_part(kind, body).await,
            ReadOutcome::Damaged(_) => {
                is_damaged = true;
                receiver.abandon_bundle();
            }
            final_outcome => {
                return (receiver.outcomes, is_damaged || final_outcome != ReadOutcome::End);
            }
        }
    }
}

/// Opens the stores of a data directory: `packs` has the code bundles, `outputs` the output copies,
/// and `copies` the log replicas.
fn open_stores(directory: &Path) -> Stores {
    let env: Arc<dyn Env> = Arc::new(SystemEnv);
    let output_settings = bundles::OUTPUT_STORE_SETTINGS.with_evacuated_bytes_max(u64::MAX);
    Stores {
        code: BundleStore::new(
            directory.join("packs"),
            Arc::clone(&env),
            bundles::CODE_STORE_SETTINGS,
        ),
        outputs: BundleStore::new(directory.join("outputs"), Arc::clone(&env), output_settings),
        logs: LogReplicas::new(directory.join("copies"), Arc::clone(&env)),
        restored_wall_ms: env.wall_ms(),
        may_share: true,
    }
}

fn scan_data_directory(directory: &Path) -> ScannedDirectory {
    ScannedDirectory::scan(
        &directory.join("packs"),
        &directory.join("outputs"),
        &directory.join("copies"),
    )
}

fn loss_lines(losses: &Losses) -> Vec<String> {
    losses.iter().map(|loss| loss.to_string()).collect()
}

fn count_occurrences(bytes: &[u8], text: &str) -> usize {
    bytes.windows(text.len()).filter(|window| *window == text.as_bytes()).count()
}

#[tokio::test]
async fn damaged_copy_is_read_from_another_coordinator() {
    let mut cluster = FakeCluster::new();
    let (bytes, _) = cluster.write_backup();
    assert_eq!(
        count_occurrences(&bytes, &"shared".repeat(100)),
        1,
        "a shared file is written once"
    );
    cluster.damage_copy(0, COORDINATORS[0]);
    cluster.damage_copy(2, COORDINATORS[0]);
    cluster.streams.remove(&(cluster.keys[1].clone(), COORDINATORS[0]));
    let (bytes, summary) = cluster.write_backup();
    assert!(summary.unreadable.is_empty() && summary.omitted.is_empty(), "{summary:?}");
    let (outcomes, is_damaged) = read_backup(&bytes, ItemReceiver::default()).await;
    assert_eq!(outcomes.intact_items, cluster.keys.iter().cloned().collect());
    assert!(outcomes.failed_items.is_empty() && !is_damaged, "{outcomes:?}");
}

#[tokio::test]
async fn item_without_an_intact_copy_is_reported_with_its_jobs() {
    let mut cluster = FakeCluster::new();
    COORDINATORS.into_iter().for_each(|coordinator| cluster.damage_copy(0, coordinator));
    cluster.streams.retain(|(key, _), _| matches!(key, ItemKey::Code(..)));
    let (bytes, summary) = cluster.write_backup();
    let expected_missing = [
        "code of job 0: damaged on coordinator 1, damaged on coordinator 2",
        "output copies of job 2: no reachable coordinator has an intact copy",
    ];
    assert_eq!(loss_lines(&summary.unreadable), expected_missing);
    assert_eq!(
        loss_lines(&summary.omitted),
        ["log copies of job 3: evicted or found damaged during the backup"]
    );
    let (outcomes, _) = read_backup(&bytes, ItemReceiver::default()).await;
    assert_eq!(
        outcomes.intact_items,
        [cluster.keys[1].clone()].into(),
        "the second bundle then includes the shared file"
    );
    assert_eq!(outcomes.summary, Some(summary));
    let reported_missing = |outcomes: &ItemOutcomes| {
        loss_lines(&Report::new(None, &SourceReadResult::default(), outcomes).missing)
    };
    assert_eq!(reported_missing(&outcomes), expected_missing);
    let intact_items = cluster.keys[1..3].iter().cloned().collect();
    assert_eq!(
        reported_missing(&ItemOutcomes { intact_items, ..outcomes }),
        expected_missing[..1],
        "a data directory has supplied the output copy"
    );
}

#[tokio::test]
async fn damaged_byte_loses_at_most_one_item_and_the_items_that_share_its_files() {
    let cluster = FakeCluster::new();
    let (bytes, summary) = cluster.write_backup();
    let mut lost_item_sets = BTreeSet::new();
    for offset in (MAGIC.len() + 1..bytes.len()).step_by(3) {
        let mut damaged_bytes = bytes.clone();
        damaged_bytes[offset] ^= 0x41;
        let (outcomes, is_damaged) = read_backup(&damaged_bytes, ItemReceiver::default()).await;
        assert!(is_damaged, "byte {offset}");
        let lost_items = (0..ITEM_COUNT)
            .filter(|item_index| !outcomes.intact_items.contains(&cluster.keys[*item_index]));
        let lost_items: Vec<usize> = lost_items.collect();
        assert!(
            lost_items.is_empty() || outcomes.summary.as_ref() == Some(&summary),
            "byte {offset}"
        );
        lost_item_sets.insert(lost_items);
    }
    assert_eq!(lost_item_sets, [vec![], vec![0, 1], vec![1], vec![2], vec![3]].into());
}

#[tokio::test]
async fn directory_is_restored_and_extracted_despite_damaged_files() {
    let root = tempfile::tempdir().unwrap();
    let cluster = FakeCluster::new();
    let old_dir = root.path().join("old");
    let new_dir = root.path().join("new");
    let (backup, _) = cluster.write_backup();
    let (outcomes, _) =
        read_backup(&backup, ItemReceiver::with_stores(open_stores(&old_dir))).await;
    assert_eq!(outcomes.intact_items.len(), ITEM_COUNT, "{outcomes:?}");
    let tail = ReplicaPiece { stream: log_stream(3), offset: 10 << 20, data: "end\n".into() };
    assert_eq!(open_stores(&old_dir).logs.store_without_owner_lookup(vec![tail]).await, [true]);
    let bundle_path = old_dir.join("packs/code-1.pack");
    let mut bytes = std::fs::read(&bundle_path).unwrap();
    let offset = bytes.windows(8).position(|window| window == b"aaaaaaaa").unwrap();
    bytes[offset] = b'X';
    std::fs::write(&bundle_path, &bytes).unwrap();
    std::fs::write(old_dir.join("outputs/output-9.pack"), "not a bundle").unwrap();

    let file_names_by_bundle = [["aa", "shared"], ["bb", "shared"]];
    let code_ids = file_names_by_bundle.map(|names| {
        let (file_list, _) = file_list_and_contents(&names);
        (OWNER, Manifest::hash_of(&file_list))
    });
    let scanned_old_dir = scan_data_directory(&old_dir);
    let mut receiver = ItemReceiver::with_stores(open_stores(&new_dir));
    scanned_old_dir.send_code(&mut receiver, &code_ids).await;
    scanned_old_dir.send_logs_and_output_copies(&mut receiver, |_| true).await;
    let ItemOutcomes { intact_items, failed_items, unidentified_losses, .. } = receiver.outcomes;
    assert_eq!(intact_items, cluster.keys[1..].iter().cloned().collect());
    assert_eq!(failed_items.into_keys().collect::<Vec<_>>(), cluster.keys[..1]);
    assert_eq!(unidentified_losses.len(), 1);
    assert!(unidentified_losses[0].ends_with("output-9.pack is damaged"));
    assert!(
        open_stores(&new_dir).code.touch_and_read_file_list(code_ids[1]).await.unwrap().is_some()
    );
    let copy = open_stores(&new_dir).outputs.describe_copy(copy_label(2, "model")).await.unwrap();
    let (_, stored_retention, _) = copy.unwrap();
    assert_eq!(stored_retention, Some(evacuation_retention()));
    assert_eq!(std::fs::read(&bundle_path).unwrap(), bytes, "the source is only read");

    let target = root.path().join("files");
    let report = scan_data_directory(&new_dir).extract(&target, |_| true);
    assert!(report.losses.is_empty(), "{report:?}");
    assert_eq!(format_job_list(&report.jobs), "jobs 2-3");
    let read_extracted = |path: &str| std::fs::read_to_string(target.join(path)).unwrap();
    assert_eq!(read_extracted("2/0.1/node-7/outputs/model/weights"), "weights".repeat(100));
    assert_eq!(
        read_extracted("3/0.1/0.out"),
        "epoch 1\n\n[10485752 bytes are not in the replica]\nend\n"
    );
}

#[tokio::test]
async fn log_end_survives_a_restore_from_a_file_or_a_directory() {
    let root = tempfile::tempdir().unwrap();
    let old_dir = root.path().join("old");
    let new_dir = root.path().join("new");
    let (backup, _) = FakeCluster::new().write_backup();
    read_backup(&backup, ItemReceiver::with_stores(open_stores(&old_dir))).await;
    assert_eq!(open_stores(&old_dir).logs.stream_end(log_stream(3)).await, Some(LOG_END));
    scan_data_directory(&old_dir)
        .send_logs_and_output_copies(&mut ItemReceiver::with_stores(open_stores(&new_dir)), |_| {
            true
        })
        .await;
    assert_eq!(open_stores(&new_dir).logs.stream_end(log_stream(3)).await, Some(LOG_END));
}

#[test]
fn backup_limited_by_an_older_version_is_intact_but_not_complete() {
    let report_for = |format, summary: BackupSummary| {
        let read_result = SourceReadResult { format: Some(format), ..SourceReadResult::default() };
        Report::new(
            None,
            &read_result,
            &ItemOutcomes { summary: Some(summary), ..ItemOutcomes::default() },
        )
    };
    assert!(report_for(FORMAT_CURRENT, BackupSummary::default()).is_complete());
    let incomplete_inventory_report = report_for(
        FORMAT_CURRENT,
        BackupSummary { has_incomplete_inventory: true, ..BackupSummary::default() },
    );
    let older_format_report = report_for(FORMAT_WITH_SEALING_KEYS, BackupSummary::default());
    for report in [&incomplete_inventory_report, &older_format_report] {
        assert!(report.is_intact() && !report.is_complete());
    }
    assert!(
        loss_lines(&older_format_report.omitted)[0].contains("no outputs, logs or attempt history")
    );
}

#[test]
fn batch_scoring_data_is_reported_as_output_copies() {
    let job = JobId(5);
    let batch_key = |name: &str| ItemKey::Copy(CopyLabel::of_batch_copy(job, name.into()));
    let batch = batch_key(".batch-1-0");
    let report_for =
        |outcomes: ItemOutcomes| Report::new(None, &SourceReadResult::default(), &outcomes);
    let report = report_for(ItemOutcomes {
        intact_items: [batch_key(".batch-1-items")].into(),
        failed_items: [(batch.clone(), "damaged".to_string())].into(),
        ..ItemOutcomes::default()
    });
    assert_eq!((report.output_count, report.log_count), (1, 0));
    assert_eq!(loss_lines(&report.missing), ["output copies of job 5: damaged"]);

    // The backups of earlier versions list an unreadable batch as logs. With either kind, the loss
    // remains until a data directory has supplied the batch.
    let log = ItemKey::Log(job, log_stream(5).to_string());
    for batch_kind in [DataKind::Outputs, DataKind::Logs] {
        let unreadable_items = BTreeSet::from([batch.clone(), log.clone()]);
        let mut summary = BackupSummary { unreadable_items, ..BackupSummary::default() };
        summary.unreadable.add(batch_kind, "damaged", [job]);
        summary.unreadable.add(DataKind::Logs, "damaged", [job]);
        let losses_with = |intact_items: BTreeSet<ItemKey>| {
            let summary = Some(summary.clone());
            report_for(ItemOutcomes { intact_items, summary, ..ItemOutcomes::default() }).missing
        };
        let kinds: Vec<DataKind> =
            losses_with([log.clone()].into()).iter().map(|loss| loss.kind).collect();
        assert_eq!(kinds, [batch_kind], "only the batch is still lost");
        assert!(losses_with([log.clone(), batch.clone()].into()).is_empty(), "{batch_kind:?}");
    }
}
