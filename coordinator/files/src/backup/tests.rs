use super::frame::{Kind, Next, Reader, Writer};
use super::send::Sender;
use super::*;
use crate::env::{Env, SystemEnv};
use crate::log_replicas::{End, LogReplicas, Piece, StreamId};
use crate::packs::{self, Label, Packs, Pin};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use yard_common::id::{AttemptNumber, JobId, MemberId, NodeId, PrincipalId};
use yard_runtime::archive::{self, Content, Entry, Manifest};

const OWNER: PrincipalId = PrincipalId(4);
const HOLDERS: [MemberId; 2] = [MemberId(1), MemberId(2)];
/// The number of items in the test cluster.
const ITEM_COUNT: usize = 4;
const END: End = End { size: 8, other_is_empty: true };

/// The file list and the contents of a tree whose files consist of their names, repeated.
fn tree(names: &[&str]) -> (Vec<u8>, Vec<u8>) {
    let entry = |name: &&str| {
        let text = name.repeat(100);
        let content =
            Content { sha256: Manifest::hash_of(text.as_bytes()), len: text.len() as u64 };
        Entry { path: (*name).into(), kind: archive::Kind::File { content, executable: false } }
    };
    let file_list = Manifest::new(names.iter().map(entry).collect()).unwrap().to_bytes();
    (file_list, names.iter().flat_map(|name| name.repeat(100).into_bytes()).collect())
}

fn stream_of(names: &[&str]) -> Vec<u8> {
    let (file_list, contents) = tree(names);
    [Manifest::head_of(&file_list), contents].concat()
}

fn code(names: &[&str]) -> Key {
    let (file_list, _) = tree(names);
    Key::Code(OWNER, Manifest::hash_of(&file_list))
}

fn label(job: u64, name: &str) -> Label {
    Label {
        job: JobId(job),
        task: 0,
        attempt: AttemptNumber(1),
        node: NodeId(7),
        name: name.into(),
    }
}

fn log(job: u64) -> StreamId {
    StreamId { job: JobId(job), task: 0, attempt: AttemptNumber(1), rank: 0, is_err: false }
}

fn pin() -> Pin {
    Pin { until_wall_ms: u64::MAX, version: [1; 32], listing: Vec::new() }
}

/// Two coordinators that have the same four items. Item N belongs to job N: two code bundles that
/// share a file, an evacuated output and a log replica.
struct Cluster {
    keys: Vec<Key>,
    streams: BTreeMap<(Key, MemberId), Vec<u8>>,
}

impl Cluster {
    fn new() -> Cluster {
        let items = [
            (code(&["aa", "shared"]), stream_of(&["aa", "shared"])),
            (code(&["bb", "shared"]), stream_of(&["bb", "shared"])),
            (Key::Copy(label(2, "model")), stream_of(&["weights"])),
            (Key::Log(JobId(3), log(3).to_string()), b"epoch 1\n".to_vec()),
        ];
        let on_both_coordinators = |(key, bytes): &(Key, Vec<u8>)| {
            HOLDERS.map(|coordinator| ((key.clone(), coordinator), bytes.clone()))
        };
        let streams = items.iter().flat_map(on_both_coordinators).collect();
        Cluster { keys: items.map(|(key, _)| key).into(), streams }
    }

    /// Flips a bit in the first file of one coordinator's copy of an item.
    fn damage(&mut self, item_index: usize, coordinator: MemberId) {
        let stream = self.streams.get_mut(&(self.keys[item_index].clone(), coordinator)).unwrap();
        // The files of each bundle end the stream, and take at least 700 bytes.
        let offset = stream.len() - 700;
        stream[offset] ^= 1;
    }

    /// Writes a backup of the first `item_count` items, and returns the file and its summary.
    fn save(&self, format: u8, item_count: usize) -> (Vec<u8>, Summary) {
        let mut fetch = |key: &Key, coordinator, offset: u64| {
            let stream = self.streams.get(&(key.clone(), coordinator)).ok_or(Unread::Absent)?;
            let rest = &stream[offset as usize..];
            let chunk_len_max = 150;
            let data = Bytes::copy_from_slice(&rest[..rest.len().min(chunk_len_max)]);
            // Only one of the coordinators knows that the log is complete.
            let end = Some(END).filter(|_| data.is_empty() && coordinator == HOLDERS[0]);
            Ok(Fetched { offset, data, end })
        };
        let mut bytes = Vec::new();
        let mut sink = |chunk: Vec<u8>| {
            bytes.extend(chunk);
            Ok(())
        };
        let mut writer = Writer::new(format, &mut sink).unwrap();
        let mut item_writer = Sender::new(&mut fetch, Summary::default());
        for (job, key) in (0..).zip(&self.keys[..item_count]) {
            let jobs = vec![JobId(job)];
            let sources = HOLDERS.into();
            let key = key.clone();
            let pin = (job == 2).then(pin);
            let is_required = job < 3;
            let item = Wanted { key, owner: OWNER, pin, jobs, holders: sources, is_required };
            item_writer.send(&mut writer, &item).unwrap();
        }
        let summary = item_writer.summary;
        if format == FORMAT {
            writer.item(Kind::Summary, &summary).unwrap();
        }
        writer.end().unwrap();
        (bytes, summary)
    }
}

/// Reads a backup into `receiver`. Returns the outcomes, and whether the file was damaged.
async fn read(bytes: &[u8], mut receiver: Receiver) -> (Found, bool) {
    let mut reader = Reader::open(bytes).unwrap();
    let mut is_damaged = false;
    loop {
        match reader.next_part().unwrap() {
            Next::Part(kind, body) => receiver.part(kind, body).await,
            Next::Damaged(_) => {
                is_damaged = true;
                receiver.abandon();
            }
            final_outcome => return (receiver.found, is_damaged || final_outcome != Next::End),
        }
    }
}

fn stores(directory: &Path) -> Stores {
    let env: Arc<dyn Env> = Arc::new(SystemEnv);
    let limits = packs::OUTPUTS.with_evacuated(u64::MAX);
    Stores {
        code: Packs::new(directory.join("packs"), Arc::clone(&env), packs::CODE),
        outputs: Packs::new(directory.join("outputs"), Arc::clone(&env), limits),
        logs: LogReplicas::new(directory.join("copies"), Arc::clone(&env)),
        wall_ms: env.wall_ms(),
    }
}

fn scan(directory: &Path) -> Directory {
    Directory::scan(&directory.join("packs"), &directory.join("outputs"), &directory.join("copies"))
}

fn lines(losses: &Losses) -> Vec<String> {
    losses.iter().map(|loss| loss.to_string()).collect()
}

fn count(bytes: &[u8], text: &str) -> usize {
    bytes.windows(text.len()).filter(|window| *window == text.as_bytes()).count()
}

#[tokio::test]
async fn a_damaged_copy_is_replaced_by_that_of_another_coordinator() {
    let mut cluster = Cluster::new();
    let (bytes, _) = cluster.save(FORMAT, ITEM_COUNT);
    assert_eq!(count(&bytes, &"shared".repeat(100)), 1, "a shared file is written once");
    cluster.damage(0, HOLDERS[0]);
    cluster.damage(2, HOLDERS[0]);
    cluster.streams.remove(&(cluster.keys[1].clone(), HOLDERS[0]));
    for (format, item_count) in [(FORMAT, ITEM_COUNT), (FORMAT_WITH_CODE, 2)] {
        let (bytes, summary) = cluster.save(format, item_count);
        assert!(summary.missing.is_empty() && summary.omitted.is_empty(), "{summary:?}");
        let (outcomes, is_damaged) = read(&bytes, Receiver::default()).await;
        assert_eq!(outcomes.items, cluster.keys[..item_count].iter().cloned().collect());
        assert!(outcomes.failed.is_empty() && !is_damaged, "{outcomes:?}");
        if format < FORMAT {
            assert_eq!(count(&bytes, &"shared".repeat(100)), 1);
            let mut reader = Reader::open(&bytes[..]).unwrap();
            let part_kinds = std::iter::from_fn(|| match reader.next_part().unwrap() {
                Next::Part(kind, _) => Some(kind),
                _ => None,
            });
            assert_eq!(
                part_kinds.filter(|kind| *kind != Kind::PackData).count(),
                2,
                "no bundle was abandoned"
            );
        }
    }
}

#[tokio::test]
async fn an_item_without_an_intact_copy_is_named_with_its_jobs() {
    let mut cluster = Cluster::new();
    HOLDERS.into_iter().for_each(|coordinator| cluster.damage(0, coordinator));
    cluster.streams.retain(|(key, _), _| matches!(key, Key::Code(..)));
    let (bytes, summary) = cluster.save(FORMAT, ITEM_COUNT);
    let expected_missing = [
        "code of job 0: damaged on coordinator 1, damaged on coordinator 2",
        "output copies of job 2: no reachable coordinator has an intact copy",
    ];
    assert_eq!(lines(&summary.missing), expected_missing);
    assert_eq!(
        lines(&summary.omitted),
        ["log copies of job 3: evicted or found damaged during the backup"]
    );
    let (outcomes, _) = read(&bytes, Receiver::default()).await;
    assert_eq!(
        outcomes.items,
        [cluster.keys[1].clone()].into(),
        "the second bundle then includes the shared file"
    );
    assert_eq!(outcomes.summary, Some(summary));
    let reported_missing =
        |outcomes: &Found| lines(&Report::of(None, &Evidence::default(), outcomes).missing);
    assert_eq!(reported_missing(&outcomes), expected_missing);
    let intact_items = cluster.keys[1..3].iter().cloned().collect();
    assert_eq!(
        reported_missing(&Found { items: intact_items, ..outcomes }),
        expected_missing[..1],
        "a data directory has supplied the output copy"
    );
}

#[tokio::test]
async fn one_damaged_byte_of_the_file_costs_one_item_and_those_that_share_its_files() {
    let cluster = Cluster::new();
    let (bytes, summary) = cluster.save(FORMAT, ITEM_COUNT);
    let mut lost_item_sets = BTreeSet::new();
    for offset in (MAGIC.len() + 1..bytes.len()).step_by(3) {
        let mut damaged_bytes = bytes.clone();
        damaged_bytes[offset] ^= 0x41;
        let (outcomes, is_damaged) = read(&damaged_bytes, Receiver::default()).await;
        assert!(is_damaged, "byte {offset}");
        let lost_items = (0..ITEM_COUNT)
            .filter(|item_index| !outcomes.items.contains(&cluster.keys[*item_index]));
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
async fn a_directory_is_restored_and_extracted_past_a_damaged_file() {
    let root = tempfile::tempdir().unwrap();
    let cluster = Cluster::new();
    let old_dir = root.path().join("old");
    let new_dir = root.path().join("new");
    let (backup, _) = cluster.save(FORMAT, ITEM_COUNT);
    let (outcomes, _) = read(&backup, Receiver::storing(stores(&old_dir))).await;
    assert_eq!(outcomes.items.len(), ITEM_COUNT, "{outcomes:?}");
    let tail = Piece { stream: log(3), offset: 10 << 20, data: "end\n".into() };
    assert_eq!(stores(&old_dir).logs.take(vec![tail]).await, [true]);
    let bundle_path = old_dir.join("packs/code-1.pack");
    let mut bytes = std::fs::read(&bundle_path).unwrap();
    let offset = bytes.windows(8).position(|window| window == b"aaaaaaaa").unwrap();
    bytes[offset] = b'X';
    std::fs::write(&bundle_path, &bytes).unwrap();
    std::fs::write(old_dir.join("outputs/output-9.pack"), "no table").unwrap();

    let trees = [["aa", "shared"], ["bb", "shared"]];
    let trees = trees.map(|names| {
        let (file_list, _) = tree(&names);
        (OWNER, Manifest::hash_of(&file_list))
    });
    let directory = scan(&old_dir);
    let mut receiver = Receiver::storing(stores(&new_dir));
    directory.send_code(&mut receiver, &trees).await;
    directory.send_copies(&mut receiver, |_| true).await;
    let Found {
        items: intact_items, failed: failed_items, unreadable: unidentified_losses, ..
    } = receiver.found;
    assert_eq!(intact_items, cluster.keys[1..].iter().cloned().collect());
    assert_eq!(failed_items.into_keys().collect::<Vec<_>>(), cluster.keys[..1]);
    assert_eq!(unidentified_losses.len(), 1);
    assert!(unidentified_losses[0].ends_with("output-9.pack is damaged"));
    assert!(stores(&new_dir).code.list(trees[1]).await.unwrap().is_some());
    let copy = stores(&new_dir).outputs.describe(label(2, "model")).await.unwrap();
    let (_, stored_pin, _) = copy.unwrap();
    assert_eq!(stored_pin, Some(pin()));
    assert_eq!(std::fs::read(&bundle_path).unwrap(), bytes, "the source is only read");

    let target = root.path().join("files");
    let report = scan(&new_dir).extract(&target, |_| true);
    assert!(report.missing.is_empty(), "{report:?}");
    assert_eq!(job_list(&report.jobs), "jobs 2-3");
    let read_extracted = |path: &str| std::fs::read_to_string(target.join(path)).unwrap();
    assert_eq!(read_extracted("2/0.1/node-7/outputs/model/weights"), "weights".repeat(100));
    assert_eq!(
        read_extracted("3/0.1/0.out"),
        "epoch 1\n\n[10485752 bytes are not in the replica]\nend\n"
    );
}

#[tokio::test]
async fn a_complete_log_is_still_complete_after_a_restore_from_a_file_or_a_directory() {
    let root = tempfile::tempdir().unwrap();
    let old_dir = root.path().join("old");
    let new_dir = root.path().join("new");
    let (backup, _) = Cluster::new().save(FORMAT, ITEM_COUNT);
    read(&backup, Receiver::storing(stores(&old_dir))).await;
    assert_eq!(stores(&old_dir).logs.end(log(3)).await, Some(END));
    scan(&old_dir).send_copies(&mut Receiver::storing(stores(&new_dir)), |_| true).await;
    assert_eq!(stores(&new_dir).logs.end(log(3)).await, Some(END));
}

#[test]
fn a_backup_that_an_earlier_version_has_limited_is_intact_but_not_complete() {
    let report_for = |format, summary: Summary| {
        let findings = Evidence { format: Some(format), ..Evidence::default() };
        Report::of(None, &findings, &Found { summary: Some(summary), ..Found::default() })
    };
    assert!(report_for(FORMAT, Summary::default()).is_complete());
    let partly_listed =
        report_for(FORMAT, Summary { is_partly_listed: true, ..Summary::default() });
    let older_format = report_for(FORMAT_WITH_CODE, Summary::default());
    for report in [&partly_listed, &older_format] {
        assert!(report.is_intact() && !report.is_complete());
    }
    assert!(lines(&older_format.omitted)[0].contains("no outputs, logs or attempt history"));
}
