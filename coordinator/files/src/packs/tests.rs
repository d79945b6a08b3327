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

fn packs(disk: &MemoryDisk) -> Packs {
    Packs::new("/packs".into(), Arc::new(TestEnv::new(disk.clone(), 1, 1_000_000)), CODE)
}

/// The content of a file of this name: the same, but for one that is empty.
fn content(name: &str) -> Content {
    let text = text(name);
    let mut hash = Sha256::default();
    hash.update(text.as_bytes());
    Content { sha256: hash.finish(), len: text.len() as u64 }
}

fn text(name: &str) -> &str {
    if name == "empty" { "" } else { name }
}

/// A list of files that hold their own names.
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

/// Uploads what is missing; how many contents that were.
async fn upload(packs: &Packs, owner: PrincipalId, names: &[&str]) -> Result<usize, PacksError> {
    let list = list(names);
    let contents = list.contents();
    let missing = packs.missing(owner, contents.clone()).await?;
    let missing: Vec<Content> = missing.iter().map(|at| contents[*at as usize]).collect();
    let of = |content: &Content| {
        let same = |name: &&&str| self::content(name) == *content;
        text(names.iter().find(same).unwrap()).to_string()
    };
    let data: String = missing.iter().map(of).collect();
    let count = missing.len();
    let mut upload = packs.begin(owner, list.to_bytes().into(), missing, None).await?;
    for byte in data.into_bytes() {
        upload.write(vec![byte].into()).await?;
    }
    upload.finish().await?;
    Ok(count)
}

/// The stream of a tree as it is read, in pieces from any offset.
async fn read(packs: &Packs, tree: TreeId) -> Option<Vec<u8>> {
    let reader = Arc::new(packs.tree(tree).await.unwrap()?);
    let mut bytes = Vec::new();
    loop {
        let piece = reader.piece(&*packs.env, bytes.len() as u64).await.unwrap();
        if piece.is_empty() {
            assert_eq!(bytes.len() as u64, reader.len());
            return Some(bytes);
        }
        // As if the rest of it had been lost on the way.
        bytes.extend_from_slice(&piece[..piece.len().div_ceil(2)]);
    }
}

async fn holds(packs: &Packs, owner: PrincipalId, names: &[&str]) -> bool {
    packs.list(tree(owner, names)).await.unwrap().is_some()
}

fn bound(packs: &Packs, change: impl FnOnce(&mut Bounds)) {
    change(&mut lock(&packs.index).bounds);
}

#[tokio::test]
async fn a_second_upload_brings_only_what_is_new() {
    let disk = MemoryDisk::default();
    let first = packs(&disk);
    assert_eq!(upload(&first, ANN, &["a", "b", "empty", "c"]).await.unwrap(), 4);
    assert_eq!(upload(&first, ANN, &["a", "c", "d"]).await.unwrap(), 1);
    for packs in [first, packs(&disk)] {
        for names in [&["a", "b", "empty", "c"][..], &["a", "c", "d"]] {
            let id = tree(ANN, names);
            let bytes = read(&packs, id).await.unwrap();
            let stream = StreamReader::open(&bytes[..], 1 << 20).unwrap();
            assert_eq!(stream.tree(), id.1);
            assert_eq!(stream.check().unwrap(), list(names));
        }
        assert!(!holds(&packs, ANN, &["a"]).await);
    }
}

#[tokio::test]
async fn nobody_learns_what_another_user_has() {
    let packs = packs(&MemoryDisk::default());
    upload(&packs, ANN, &["a"]).await.unwrap();
    assert!(holds(&packs, ANN, &["a"]).await && !holds(&packs, BEN, &["a"]).await);
    assert_eq!(packs.missing(BEN, vec![content("a")]).await.unwrap(), [0]);
    assert!(packs.contents(BEN, vec![content("a")]).await.unwrap().is_none());
}

#[tokio::test]
async fn what_is_not_what_the_list_says_is_refused_and_leaves_nothing() {
    let disk = MemoryDisk::default();
    let packs = packs(&disk);
    let names = list(&["abc"]);
    for (data, is_damaged) in [("abd", true), ("ab", false), ("abcd", false)] {
        let begun = packs.begin(ANN, names.to_bytes().into(), names.contents(), None).await;
        let mut upload = begun.unwrap();
        let written = upload.write(Bytes::from_static(data.as_bytes())).await;
        let error = match written {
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
        let taken = upload(&packs(&disk), ANN, &["a", "b"]).await;
        disk.crash(Crash::Nothing);
        let after = packs(&disk);
        assert!(holds(&after, ANN, &["a"]).await, "step {step}");
        assert!(taken.is_err() || holds(&after, ANN, &["a", "b"]).await, "step {step}");
        assert_eq!(upload(&after, ANN, &["a", "b"]).await.unwrap(), usize::from(taken.is_err()));
        if taken.is_ok() {
            break;
        }
        step += 1;
    }
    assert!(step > 5, "nothing failed");
}

#[tokio::test(start_paused = true)]
async fn what_was_used_longest_ago_goes_but_for_what_jobs_need() {
    let packs = packs(&MemoryDisk::default());
    for name in ["a", "b", "c"] {
        upload(&packs, ANN, &[name]).await.unwrap();
        tokio::time::advance(Duration::from_secs(60)).await;
    }
    bound(&packs, |bounds| bounds.all.contents = 6);
    let error = upload(&packs, ANN, &["d"]).await.unwrap_err();
    assert!(
        matches!(error, PacksError::Full(Shortage::All { .. })),
        "all are of the last hour: {error}"
    );
    tokio::time::advance(Duration::from_millis(PACK_KEPT_MS)).await;
    packs.keep([tree(ANN, &["a"])].into()).await.unwrap();
    upload(&packs, ANN, &["d"]).await.unwrap();
    // Of the same hour the younger goes, which may rest on what the older one has.
    assert!(holds(&packs, ANN, &["a"]).await && !holds(&packs, ANN, &["c"]).await);
    // Whoever asked for it just now is about to submit.
    assert!(holds(&packs, ANN, &["b"]).await && holds(&packs, ANN, &["d"]).await);
    tokio::time::advance(Duration::from_millis(PACK_LIFE_MS + 1)).await;
    packs.keep([tree(ANN, &["a"])].into()).await.unwrap();
    assert!(holds(&packs, ANN, &["a"]).await && !holds(&packs, ANN, &["b"]).await);
}

#[tokio::test(start_paused = true)]
async fn code_leaves_room_for_others_and_for_the_log() {
    let disk = MemoryDisk::default();
    let packs = packs(&disk);
    upload(&packs, ANN, &["a"]).await.unwrap();
    tokio::time::advance(Duration::from_millis(PACK_KEPT_MS + 1)).await;
    packs.keep([tree(ANN, &["a"])].into()).await.unwrap();
    bound(&packs, |bounds| bounds.owner.bytes = 400);
    let error = upload(&packs, ANN, &["b"]).await.unwrap_err();
    assert!(matches!(error, PacksError::Full(Shortage::Owner { .. })), "{error}");
    upload(&packs, BEN, &["b"]).await.unwrap();
    bound(&packs, |bounds| bounds.owner.bytes = PACKS_OWNER_BYTES_MAX);
    disk.set_capacity(Some(PACKS_SPARED_BYTES));
    let error = upload(&packs, BEN, &["c"]).await.unwrap_err();
    assert!(matches!(error, PacksError::Full(Shortage::Disk(_))), "{error}");
    disk.set_capacity(None);
    let pack = disk.names().into_iter().next().unwrap();
    let mut bytes = disk.read(&pack).unwrap();
    let last = bytes.len() - 20;
    bytes[last] ^= 1;
    disk.write(&pack, &bytes);
    assert!(!holds(&self::packs(&disk), ANN, &["a"]).await, "damaged");
}

fn output_copies(disk: &MemoryDisk, evacuated_bytes: u64) -> Packs {
    let env = Arc::new(TestEnv::new(disk.clone(), 1, 1_000_000));
    Packs::new("/packs".into(), env, OUTPUTS.with_evacuated(evacuated_bytes))
}

fn label(job: u64) -> Label {
    let attempt = AttemptNumber(1);
    Label { job: JobId(job), task: 0, attempt, node: NodeId(2), name: "model".into() }
}

/// Stores a job's output with one file; with a time, as an evacuated copy that expires then.
async fn copy(packs: &Packs, job: u64, name: &str, until: Option<u64>) -> Result<(), PacksError> {
    let list = list(&[name]).to_bytes().into();
    let contents = vec![content(name)];
    let version = content(name).sha256;
    let pin = until.map(|until_wall_ms| Pin { until_wall_ms, version, listing: Vec::new() });
    let mut upload = match pin {
        Some(pin) => {
            packs.begin_evacuated(ANN, list, contents, (label(job), pin), Share::All).await?
        }
        None => packs.begin(ANN, list, contents, Some(label(job))).await?,
    };
    upload.write(name.to_string().into()).await?;
    upload.finish().await
}

#[tokio::test(start_paused = true)]
async fn an_evacuated_copy_stays_until_it_expires_and_a_newer_one_is_refused() {
    let disk = MemoryDisk::default();
    let packs = output_copies(&disk, 500);
    let until = 1_000_000 + 2 * PACK_LIFE_MS;
    packs.set_serving([NodeId(2)].into()).await.unwrap();
    copy(&packs, 1, "a", Some(until)).await.unwrap();
    let error = copy(&packs, 2, "b", Some(until)).await.unwrap_err();
    assert!(matches!(error, PacksError::Full(Shortage::Evacuated { max: 500, .. })), "{error}");
    // Other copies have their own limits, and evict only each other.
    bound(&packs, |bounds| bounds.all.packs = 1);
    for (job, name) in [(3, "c"), (4, "d")] {
        tokio::time::advance(Duration::from_secs(60)).await;
        copy(&packs, job, name, None).await.unwrap();
    }
    assert_eq!(jobs(&packs).await, [1, 4]);
    tokio::time::advance(Duration::from_millis(PACK_LIFE_MS + 1)).await;
    packs.keep(BTreeSet::new()).await.unwrap();
    for packs in [&packs, &output_copies(&disk, 0)] {
        assert!(packs.probe(ANN, (label(1), content("a").sha256), 1, Share::All).await.unwrap());
        assert_eq!(packs.copies(label(1)).await.unwrap()[0].until_wall_ms, until);
    }
    tokio::time::advance(Duration::from_millis(PACK_LIFE_MS)).await;
    copy(&packs, 2, "b", Some(u64::MAX)).await.unwrap();
    assert_eq!(jobs(&packs).await, [2]);
    packs.forget(|job| job == JobId(2)).await.unwrap();
    let probe = packs.probe(ANN, (label(5), content("e").sha256), 500, Share::All);
    assert!(!probe.await.unwrap(), "it has space again");
}

#[tokio::test]
async fn only_another_evacuated_copy_replaces_one() {
    let disk = MemoryDisk::default();
    let packs = output_copies(&disk, 1 << 20);
    let steps = [("a", None, "a"), ("b", Some(u64::MAX), "b"), ("c", None, "b")];
    for (name, until, expected) in steps.into_iter().chain([("d", Some(u64::MAX), "d")]) {
        copy(&packs, 1, name, until).await.unwrap();
        let (found, _) = packs.labelled(label(1)).await.unwrap().unwrap();
        assert_eq!((found, disk.names().len()), (tree(ANN, &[expected]).1, 1), "after {name}");
    }
    disk.set_capacity(Some(EVACUATED_SPARED_BYTES));
    let error = copy(&packs, 2, "e", Some(u64::MAX)).await.unwrap_err();
    assert!(matches!(error, PacksError::Full(Shortage::Disk(_))), "{error}");
}

/// The jobs that have an intact copy.
async fn jobs(packs: &Packs) -> Vec<u64> {
    packs.inventory().await.unwrap().iter().map(|copy| copy.label.job.0).collect()
}

async fn pass(ms: u64) {
    tokio::time::advance(Duration::from_millis(ms)).await;
}

/// The list of files with these texts.
fn list_of(texts: &[&str]) -> Manifest {
    let entry = |(at, text): (usize, &&str)| Entry {
        path: format!("{at:04}").into_bytes(),
        kind: Kind::File { content: content(text), executable: false },
    };
    Manifest::new(texts.iter().enumerate().map(entry).collect()).unwrap()
}

/// Uploads the missing ones of files that may be large. Returns the tree, and their number.
async fn upload_texts(packs: &Packs, texts: &[&str]) -> Result<(TreeId, usize), PacksError> {
    let list = list_of(texts).to_bytes();
    let contents = list_of(texts).contents();
    let tree = (ANN, Manifest::hash_of(&list));
    let missing = packs.missing(ANN, contents.clone()).await?;
    let wanted = missing.iter().map(|at| contents[*at as usize]).collect();
    let mut upload = packs.begin(ANN, list.into(), wanted, None).await?;
    for at in &missing {
        upload.write(texts[*at as usize].to_string().into()).await?;
    }
    upload.finish().await?;
    Ok((tree, missing.len()))
}
