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
const END: End = End { size: 8, other_is_empty: true };

/// The file list and the contents of a tree whose files consist of their names, repeated.
fn tree(names: &[&str]) -> (Vec<u8>, Vec<u8>) {
    let entry = |name: &&str| {
        let text = name.repeat(100);
        let content =
            Content { sha256: Manifest::hash_of(text.as_bytes()), len: text.len() as u64 };
        Entry { path: (*name).into(), kind: archive::Kind::File { content, executable: false } }
    };
    let list = Manifest::new(names.iter().map(entry).collect()).unwrap().to_bytes();
    (list, names.iter().flat_map(|name| name.repeat(100).into_bytes()).collect())
}

fn stream_of(names: &[&str]) -> Vec<u8> {
    let (list, contents) = tree(names);
    [Manifest::head_of(&list), contents].concat()
}

fn code(names: &[&str]) -> Key {
    Key::Code(OWNER, Manifest::hash_of(&tree(names).0))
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

/// Two coordinators that have the same four items, those of jobs 0 to 3.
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
        let on_both = |(key, bytes): &(Key, Vec<u8>)| {
            HOLDERS.map(|holder| ((key.clone(), holder), bytes.clone()))
        };
        let streams = items.iter().flat_map(on_both).collect();
        Cluster { keys: items.map(|(key, _)| key).into(), streams }
    }

    fn damage(&mut self, item: usize, holder: MemberId) {
        let stream = self.streams.get_mut(&(self.keys[item].clone(), holder)).unwrap();
        let at = stream.len() - 700;
        stream[at] ^= 1;
    }

    fn save(&self, format: u8, items: usize) -> (Vec<u8>, Summary) {
        let mut fetch = |key: &Key, from, at: u64| {
            let stream = self.streams.get(&(key.clone(), from)).ok_or(Unread::Absent)?;
            let rest = &stream[at as usize..];
            let data = Bytes::copy_from_slice(&rest[..rest.len().min(150)]);
            // Only one of the coordinators knows that the log is complete.
            let end = Some(END).filter(|_| data.is_empty() && from == HOLDERS[0]);
            Ok(Fetched { offset: at, data, end })
        };
        let mut bytes = Vec::new();
        let mut sink = |piece: Vec<u8>| {
            bytes.extend(piece);
            Ok(())
        };
        let mut writer = Writer::new(format, &mut sink).unwrap();
        let mut sender = Sender::new(&mut fetch, Summary::default());
        for (job, key) in (0..).zip(&self.keys[..items]) {
            let jobs = vec![JobId(job)];
            let holders = HOLDERS.into();
            let key = key.clone();
            let pin = (job == 2).then(pin);
            let is_required = job < 3;
            let item = Wanted { key, owner: OWNER, pin, jobs, holders, is_required };
            sender.send(&mut writer, &item).unwrap();
        }
        let summary = sender.summary;
        if format == FORMAT {
            writer.item(Kind::Summary, &summary).unwrap();
        }
        writer.end().unwrap();
        (bytes, summary)
    }
}

/// What was found, and whether the file had damage.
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
            last => return (receiver.found, is_damaged || last != Next::End),
        }
    }
}

fn stores(directory: &Path) -> Stores {
    let env: Arc<dyn Env> = Arc::new(SystemEnv);
    let bounds = packs::OUTPUTS.with_evacuated(u64::MAX);
    Stores {
        code: Packs::new(directory.join("packs"), Arc::clone(&env), packs::CODE),
        outputs: Packs::new(directory.join("outputs"), Arc::clone(&env), bounds),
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
    bytes.windows(text.len()).filter(|part| *part == text.as_bytes()).count()
}

#[tokio::test]
async fn a_damaged_copy_is_replaced_by_that_of_another_coordinator() {
    let mut cluster = Cluster::new();
    let (bytes, _) = cluster.save(FORMAT, 4);
    assert_eq!(count(&bytes, &"shared".repeat(100)), 1, "a shared file is written once");
    cluster.damage(0, HOLDERS[0]);
    cluster.damage(2, HOLDERS[0]);
    cluster.streams.remove(&(cluster.keys[1].clone(), HOLDERS[0]));
    for (format, items) in [(FORMAT, 4), (FORMAT_WITH_CODE, 2)] {
        let (bytes, summary) = cluster.save(format, items);
        assert!(summary.missing.is_empty() && summary.omitted.is_empty(), "{summary:?}");
        let (found, is_damaged) = read(&bytes, Receiver::default()).await;
        assert_eq!(found.items, cluster.keys[..items].iter().cloned().collect());
        assert!(found.failed.is_empty() && !is_damaged, "{found:?}");
        if format < FORMAT {
            assert_eq!(count(&bytes, &"shared".repeat(100)), 1);
            let mut reader = Reader::open(&bytes[..]).unwrap();
            let parts = std::iter::from_fn(|| match reader.next_part().unwrap() {
                Next::Part(kind, _) => Some(kind),
                _ => None,
            });
            assert_eq!(parts.filter(|kind| *kind != Kind::PackData).count(), 2, "none abandoned");
        }
    }
}

#[tokio::test]
async fn an_item_without_an_intact_copy_is_named_with_its_jobs() {
    let mut cluster = Cluster::new();
    HOLDERS.into_iter().for_each(|holder| cluster.damage(0, holder));
    cluster.streams.retain(|(key, _), _| matches!(key, Key::Code(..)));
    let (bytes, summary) = cluster.save(FORMAT, 4);
    let missing = [
        "code of job 0: damaged on coordinator 1, damaged on coordinator 2",
        "output copies of job 2: no reachable coordinator has an intact copy",
    ];
    assert_eq!(lines(&summary.missing), missing);
    assert_eq!(
        lines(&summary.omitted),
        ["log copies of job 3: evicted or found damaged during the backup"]
    );
    let (found, _) = read(&bytes, Receiver::default()).await;
    assert_eq!(found.items, [cluster.keys[1].clone()].into(), "it brings the shared file itself");
    assert_eq!(found.summary, Some(summary));
    let report = |found: &Found| lines(&Report::of(None, &Evidence::default(), found).missing);
    assert_eq!(report(&found), missing);
    let items = cluster.keys[1..3].iter().cloned().collect();
    assert_eq!(report(&Found { items, ..found }), missing[..1], "a directory has the copy");
}

#[tokio::test]
async fn one_damaged_byte_of_the_file_costs_one_item_and_those_that_share_its_files() {
    let cluster = Cluster::new();
    let (bytes, summary) = cluster.save(FORMAT, 4);
    let mut outcomes = BTreeSet::new();
    for at in (MAGIC.len() + 1..bytes.len()).step_by(3) {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x41;
        let (found, is_damaged) = read(&damaged, Receiver::default()).await;
        assert!(is_damaged, "byte {at}");
        let lost = (0..4).filter(|item| !found.items.contains(&cluster.keys[*item]));
        let lost: Vec<usize> = lost.collect();
        assert!(lost.is_empty() || found.summary.as_ref() == Some(&summary), "byte {at}");
        outcomes.insert(lost);
    }
    assert_eq!(outcomes, [vec![], vec![0, 1], vec![1], vec![2], vec![3]].into());
}

#[tokio::test]
async fn a_directory_is_restored_and_extracted_past_a_damaged_file() {
    let root = tempfile::tempdir().unwrap();
    let cluster = Cluster::new();
    let old = root.path().join("old");
    let new = root.path().join("new");
    let (found, _) = read(&cluster.save(FORMAT, 4).0, Receiver::storing(stores(&old))).await;
    assert_eq!(found.items.len(), 4, "{found:?}");
    let tail = Piece { stream: log(3), offset: 10 << 20, data: "end\n".into() };
    assert_eq!(stores(&old).logs.take(vec![tail]).await, [true]);
    let pack = old.join("packs/code-1.pack");
    let mut bytes = std::fs::read(&pack).unwrap();
    let at = bytes.windows(8).position(|part| part == b"aaaaaaaa").unwrap();
    bytes[at] = b'X';
    std::fs::write(&pack, &bytes).unwrap();
    std::fs::write(old.join("outputs/output-9.pack"), "no table").unwrap();

    let trees = [["aa", "shared"], ["bb", "shared"]];
    let trees = trees.map(|names| (OWNER, Manifest::hash_of(&tree(&names).0)));
    let directory = scan(&old);
    let mut receiver = Receiver::storing(stores(&new));
    directory.send_code(&mut receiver, &trees).await;
    directory.send_copies(&mut receiver, |_| true).await;
    let Found { items, failed, unreadable, .. } = receiver.found;
    assert_eq!(items, cluster.keys[1..].iter().cloned().collect());
    assert_eq!(failed.into_keys().collect::<Vec<_>>(), cluster.keys[..1]);
    assert!(matches!(&unreadable[..], [one] if one.ends_with("output-9.pack is damaged")));
    assert!(stores(&new).code.list(trees[1]).await.unwrap().is_some());
    let copy = stores(&new).outputs.describe(label(2, "model")).await.unwrap();
    assert_eq!(copy.unwrap().1, Some(pin()));
    assert_eq!(std::fs::read(&pack).unwrap(), bytes, "the source is only read");

    let target = root.path().join("files");
    let extracted = scan(&new).extract(&target, |_| true);
    assert!(extracted.missing.is_empty(), "{extracted:?}");
    assert_eq!(job_list(&extracted.jobs), "jobs 2-3");
    let text = |path: &str| std::fs::read_to_string(target.join(path)).unwrap();
    assert_eq!(text("2/0.1/node-7/outputs/model/weights"), "weights".repeat(100));
    assert_eq!(text("3/0.1/0.out"), "epoch 1\n\n[10485752 bytes are not in the replica]\nend\n");
}

#[tokio::test]
async fn a_complete_log_is_still_complete_after_a_restore_from_a_file_or_a_directory() {
    let root = tempfile::tempdir().unwrap();
    let old = root.path().join("old");
    let new = root.path().join("new");
    read(&Cluster::new().save(FORMAT, 4).0, Receiver::storing(stores(&old))).await;
    assert_eq!(stores(&old).logs.end(log(3)).await, Some(END));
    scan(&old).send_copies(&mut Receiver::storing(stores(&new)), |_| true).await;
    assert_eq!(stores(&new).logs.end(log(3)).await, Some(END));
}

#[test]
fn a_backup_that_an_earlier_version_has_limited_is_intact_but_not_complete() {
    let report = |format, is_partly_listed| {
        let summary = Some(Summary { is_partly_listed, ..Summary::default() });
        let evidence = Evidence { format: Some(format), ..Evidence::default() };
        Report::of(None, &evidence, &Found { summary, ..Found::default() })
    };
    assert!(report(FORMAT, false).is_complete());
    let mixed = report(FORMAT, true);
    let earlier = report(FORMAT_WITH_CODE, false);
    assert!([&mixed, &earlier].iter().all(|it| it.is_intact() && !it.is_complete()));
    assert!(lines(&earlier.omitted)[0].contains("no outputs, logs or attempt history"));
}
