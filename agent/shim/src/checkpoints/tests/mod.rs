//! Checkpoints in real directories, with a fake clock.

mod formats;
mod oracle;
mod random_reports;
mod random_saves;
mod reports;
mod restores;
mod saves;

use super::archive::unpack::{self, MANIFEST_SUFFIX, UnpackInput, Unpacked};
use super::capture::{self, CaptureInput, CaptureOutcome};
use super::files::listing::Listing;
use super::files::plan::{Directories, Plan, Root};
use super::restore;
use super::state::{Ranks, Store};
use super::watch::{News, finish, take_news};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;
use std::time::SystemTime;
use tempfile::TempDir;
use yard_core::checkpoints::{Archive, PartSave, ResumeCheck, SharedArchive};
use yard_core::checkpoints::{Evidence, NodeSave};
use yard_runtime::digest::Hash;
use yard_runtime::digest::hex;

const SCAN_INTERVAL_MS: u64 = 250;
/// Long enough for a save to settle.
const SETTLE_MS: u64 = 3_000;
/// The time at which the fake clock starts, in milliseconds since 1970.
const START_MS: u64 = 1_700_000_000_000;

/// One node of an attempt, whose job saves below `out`.
struct Node {
    directory: TempDir,
    plan: Plan,
    now_ms: u64,
    known_sequence: u64,
    /// The captured parts, oldest first.
    parts: Vec<Part>,
    notes: Vec<String>,
}

#[derive(Debug)]
struct Part {
    sequence: u64,
    position: u32,
    archive: Archive,
    /// The data of its own archive, and then of each shared one.
    data: Vec<Vec<u8>>,
    /// The size of the archives that its capture has written.
    written_bytes: u64,
    save: Option<NodeSave>,
    deleted_directories: Vec<Box<str>>,
}

impl Node {
    fn start() -> Node {
        Node::with_plan(|_| {}).restored_from(&[])
    }

    /// A node whose ranks have not started.
    fn with_plan(change: impl FnOnce(&mut Plan)) -> Node {
        let directory = tempfile::tempdir().unwrap();
        let root = |name: &str| {
            let path = directory.path().join("code").join(name);
            Root { name: name.into(), in_job: path.clone(), on_node: path, ..Root::default() }
        };
        let roots = vec![root("out"), Root { is_output: true, ..root("model") }];
        let mut plan = Plan { roots, workdir: Some(root("")), node_count: 1, ..Plan::default() };
        change(&mut plan);
        Node { directory, plan, now_ms: START_MS, known_sequence: 0, parts: vec![], notes: vec![] }
    }

    /// Restores the parts in this order, and starts the ranks.
    fn restored_from(mut self, parts: &[&Part]) -> Node {
        let unpacked = Directories::root_on_node(self.directory.path());
        unpack_parts(parts, UnpackInput { directory: unpacked, ..UnpackInput::default() });
        let save = parts.first().and_then(|part| part.save.as_ref());
        self.plan.is_resumed = !parts.is_empty();
        self.plan.own_resume_name = save.map(|save| save.path.to_string());
        // Each attempt starts later than the previous one ended.
        self.now_ms += u64::from(self.plan.is_resumed) * 86_400_000;
        restore::restore(&self.plan, self.directory.path(), self.now_ms).unwrap();
        self
    }

    /// The next attempt, on another node.
    fn resumed(&self) -> Node {
        let part = self.last_whole_part().expect("there is a snapshot");
        Node::with_plan(|plan| plan.format.clone_from(&self.plan.format)).restored_from(&[part])
    }

    fn last_whole_part(&self) -> Option<&Part> {
        let is_whole = |save: &NodeSave| save.evidence != Evidence::Partial;
        self.parts.iter().rfind(|part| part.save.as_ref().is_some_and(is_whole))
    }

    fn last_save(&self) -> &NodeSave {
        self.parts.last().and_then(|part| part.save.as_ref()).expect("there is a snapshot")
    }

    fn evidence(&self) -> Vec<Evidence> {
        self.parts.iter().filter_map(|part| Some(part.save.as_ref()?.evidence)).collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join("code").join(name)
    }

    fn create(&self, name: &str) -> File {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        let file = File::create(self.path(name)).unwrap();
        // This gives the file the simulated time, so that later writes are newer.
        self.write_to(&file, b"");
        file
    }

    fn write_to(&self, mut file: &File, bytes: &[u8]) {
        file.write_all(bytes).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(self.now_ms)).unwrap();
    }

    fn write_text(&self, name: &str, text: &str) {
        self.write_to(&self.create(name), text.as_bytes());
    }

    fn append(&self, name: &str, text: &str) {
        let file = File::options().append(true).create(true).open(self.path(name));
        self.write_to(&file.unwrap(), text.as_bytes());
    }

    /// Writes a binary file of no known format.
    fn write(&self, name: &str, text: &str) {
        self.write_text(name, &format!("\0{text}"));
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default().replace('\0', "")
    }

    /// Writes binary files, and waits until they have settled.
    fn save(&mut self, names: &[&str], text: &str) {
        names.iter().for_each(|name| self.write(name, text));
        self.wait(SETTLE_MS);
    }

    /// The names of all files and symlinks, sorted.
    fn files(&self) -> Vec<String> {
        Listing::read(&self.plan).unwrap().files().map(|(name, _)| name.clone()).collect()
    }

    /// Lets time pass, while the node scans and captures as its agent would.
    fn wait(&mut self, duration_ms: u64) {
        let store = Store::of(self.directory.path());
        let end_ms = self.now_ms + duration_ms;
        while self.now_ms < end_ms {
            // Scan less often during a long pause, to keep the tests fast.
            let step_ms = if end_ms - self.now_ms > 10_000 { 2_000 } else { SCAN_INTERVAL_MS };
            self.now_ms = end_ms.min(self.now_ms + step_ms);
            let news = store.update(|state| {
                store.scan(&self.plan, state, (self.now_ms, Ranks::Running))?;
                Ok(take_news(&self.plan, state, self.known_sequence))
            });
            self.handle(news.unwrap());
        }
    }

    fn exit(&mut self) -> News {
        self.stop(Ranks::Exited)
    }

    fn stop(&mut self, ranks: Ranks) -> News {
        let news =
            finish(&self.plan, &Store::of(self.directory.path()), ranks, self.now_ms).unwrap();
        self.handle(news.clone());
        news
    }

    fn handle(&mut self, news: News) {
        self.notes.extend(news.notes.iter().map(ToString::to_string));
        if let Some(sequence) = news.sequence.filter(|sequence| *sequence > self.known_sequence) {
            self.known_sequence = sequence;
            self.capture(/* has_succeeded */ false);
        }
    }

    fn capture(&mut self, has_succeeded: bool) {
        let input = CaptureInput {
            has_succeeded,
            shared_count_max: SharedArchive::count_max(self.plan.node_count as usize),
            ..CaptureInput::default()
        };
        let files = (&self.plan, self.directory.path());
        self.parts.extend(capture_part(files, input, self.parts.last(), self.now_ms).ok());
    }

    #[track_caller]
    fn assert_note(&self, text: &str) {
        assert!(self.notes.iter().any(|note| note.contains(text)), "{:?}", self.notes);
    }
}

/// Does the agent's share of a capture. The archives of `previous` may be reused.
fn capture_part(
    (plan, shim_dir): (&Plan, &Path),
    input: CaptureInput,
    previous: Option<&Part>,
    now_ms: u64,
) -> Result<Part, CaptureOutcome> {
    let new_archives = TempDir::new().unwrap();
    let stored: BTreeMap<Hash, &Vec<u8>> = previous
        .into_iter()
        .flat_map(|part| part.archive.hashes().map(|hash| hash.0).zip(&part.data))
        .collect();
    let input = CaptureInput { reusable_hashes: stored.keys().copied().collect(), ..input };
    let directory = File::open(new_archives.path()).unwrap();
    let outcome = capture::capture((plan, &Store::of(shim_dir)), &input, &directory, || now_ms);
    let (archive, PartSave { sequence, save, deleted_directories }) = match outcome.unwrap() {
        CaptureOutcome::Captured(archive, part_save) => (archive, part_save),
        outcome => return Err(outcome),
    };
    let read = |hash: Hash| fs::read(new_archives.path().join(hex(&hash))).ok();
    let written = archive.hashes().filter_map(|hash| read(hash.0));
    let written_bytes = written.map(|data| data.len() as u64).sum();
    let data_of = |hash: Hash| read(hash).unwrap_or_else(|| stored[&hash].clone());
    let data = archive.hashes().map(|hash| data_of(hash.0)).collect();
    let position = plan.position;
    Ok(Part { position, sequence, archive, data, written_bytes, save, deleted_directories })
}

/// Does the agent's share of a restore, and unpacks the parts in this order.
fn unpack_parts(parts: &[&Part], mut input: UnpackInput) -> Unpacked {
    let downloads = tempfile::tempdir().unwrap();
    let create = |name: String| File::create(downloads.path().join(name)).unwrap();
    for archive in parts.iter().flat_map(|part| &part.data) {
        let mut reader =
            yard_runtime::archive::StreamReader::open(&archive[..], usize::MAX).unwrap();
        let (manifest, hash) = (reader.manifest().clone(), reader.manifest_hash());
        create(hex(&hash) + MANIFEST_SUFFIX).write_all(&manifest.to_bytes()).unwrap();
        for content in manifest.contents() {
            reader.copy_next_content(&mut create(hex(&content.sha256))).unwrap();
        }
    }
    input.parts = parts.iter().map(|part| (part.archive.hash.0, part.position)).collect();
    unpack::unpack(&input, &File::open(downloads.path()).unwrap()).unwrap()
}
