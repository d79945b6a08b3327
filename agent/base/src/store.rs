//! Durable state of the agent's automaton: an append-only log of changes, written anew when it has
//! grown.
//!
//! Format 1: see [`crate::frames`]; magic `yardkept`. A list of changes is one or more frames of
//! kind 2 with a last one of kind 3; a list without its end never happened. The first frame, of
//! kind 1, is what there was without records and reports.
//!
//! On a full disk it goes on in a file that was kept for that, `store.spare`, which is written over
//! and changes places with the log. Both have room for a while of changes, and what is kept takes
//! less than how it came about: so this may go on for as long as the disk is full. The log is
//! written anew before it outgrows its spare, and soon if there was no room for either.
//!
//! **Invariants:** what [`Store::persist`] has returned from is found again. A file with damage
//! before its end is refused: an agent must not go on under its old fence without its memory.

use crate::frames::{self, Chain, End};
use crate::limits::{AGENT_LOG_BYTES_MAX, AGENT_RESERVE_BYTES, RECORD_BYTES_MAX};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use thiserror::Error;
use yard_common::id::Sequence;
use yard_core::agent::{Change, PersistentState};
use yard_runtime::reserved_space::{exchange, is_full, write_over};

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::store";

const MAGIC: [u8; 8] = *b"yardkept";
const VERSION: u32 = 1;
const BASE: u16 = 1;
const MORE: u16 = 2;
const LAST: u16 = 3;
/// Changes of one frame: each is far below what a frame holds.
const FRAME_BYTES: usize = RECORD_BYTES_MAX / 4;
/// Bytes of changes after which a log that lacks room is written anew: there may be some by then.
const SHORT_BYTES: u64 = AGENT_RESERVE_BYTES / 16;

/// Why the store cannot be used. All of them end the agent.
#[derive(Debug, Error)]
pub enum StoreError {
    /// The system's answer.
    #[error("{path}: cannot {what}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What was tried.
        what: &'static str,
        /// The system's answer.
        #[source]
        source: io::Error,
    },
    /// It is no store, or of a later release.
    #[error("cannot load {path}")]
    Frame {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: frames::FrameError,
    },
    /// A part that was on disk is gone.
    #[error(
        "{path} is damaged at byte {at}; move the file away and restart the agent: jobs on \
         this node are then killed, and the node returns to service"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Where.
        at: usize,
    },
    /// A frame holds something that this release does not know.
    #[error("{path} contains a record that this release does not support")]
    Record {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: minicbor::decode::Error,
    },
}

/// The log of an agent.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    file: File,
    chain: Chain,
    /// Where the next frame goes.
    at: u64,
    /// Bytes since the file was written anew.
    grown: u64,
    /// How many there may be until it is again.
    grown_max: u64,
    /// It is one that was kept for a full disk: zeros follow, and the file does not grow. So a loss
    /// of power may leave a later frame and take an earlier one, unless each is flushed at once.
    is_spare: bool,
}

impl Store {
    /// Opens the log of an agent that starts, or makes it with what a new one keeps.
    ///
    /// # Errors
    /// If the system refuses, or the file is damaged.
    pub fn open(
        path: &Path,
        fresh: impl FnOnce() -> PersistentState,
    ) -> Result<(Store, PersistentState), StoreError> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let mut kept = fresh();
                kept.begin();
                return Ok((Store::write(path, &kept)?, kept));
            }
            Err(source) => return Err(io_error(path, "read", source)),
        };
        let scan = frames::scan(&bytes, MAGIC, VERSION)
            .map_err(|source| StoreError::Frame { path: path.into(), source })?;
        if scan.end == End::Damaged {
            return Err(StoreError::Damaged { path: path.into(), at: scan.len });
        }
        let damaged = || StoreError::Damaged { path: path.into(), at: frames::HEADER_LEN };
        let mut frames = scan.frames.into_iter();
        let (kind, body) = frames.next().ok_or_else(damaged)?;
        if kind != BASE {
            return Err(damaged());
        }
        let unknown = |source| StoreError::Record { path: path.into(), source };
        let mut kept: PersistentState = minicbor::decode(&bytes[body]).map_err(unknown)?;
        let mut pending: Vec<Change> = Vec::new();
        for (kind, body) in frames {
            let changes: Vec<Change> = minicbor::decode(&bytes[body]).map_err(unknown)?;
            pending.extend(changes);
            if kind == LAST {
                pending.drain(..).for_each(|change| kept.apply(change));
            }
        }
        kept.begin();
        // Written anew rather than cut at the torn end: it is short, and surely whole.
        Ok((Store::write(path, &kept)?, kept))
    }

    /// Puts this in the place of whatever is on disk, damaged or not.
    ///
    /// # Errors
    /// If the system refuses; what was there is then still there.
    pub fn replace(path: &Path, kept: &PersistentState) -> Result<(), StoreError> {
        Store::write(path, kept).map(drop)
    }

    /// Puts changes on disk, all or none. `after` is what is kept with them.
    ///
    /// # Errors
    /// If the system refuses. What is on disk is then unknown, and the agent must end.
    pub fn persist(
        &mut self,
        changes: &[Change],
        after: &PersistentState,
    ) -> Result<(), StoreError> {
        self.note(changes, after)?;
        self.file.sync_data().map_err(|source| io_error(&self.path, "flush", source))
    }

    /// Writes changes, all or none, so that they survive this process; they are on disk after the
    /// next [`Store::persist`]. `after` is what is kept with them.
    ///
    /// # Errors
    /// As for [`Store::persist`].
    pub fn note(&mut self, changes: &[Change], after: &PersistentState) -> Result<(), StoreError> {
        let mut bytes = Vec::new();
        push_changes(changes, LAST, &mut self.chain, &mut bytes);
        self.grown += bytes.len() as u64;
        if self.grown <= self.grown_max {
            match self.append(&bytes) {
                Err(error) if is_full(&error) => {}
                written => {
                    return written.map_err(|source| io_error(&self.path, "write", source));
                }
            }
        }
        *self = Store::write(&self.path, after)?;
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        if self.is_spare { self.file.sync_data() } else { Ok(()) }
    }

    /// Writes the file anew: what is there now, without how it came about.
    fn write(path: &Path, kept: &PersistentState) -> Result<Store, StoreError> {
        let (bytes, chain) = image(kept);
        let at = bytes.len() as u64;
        let (file, is_spare) = match write_new(path, &bytes, room(at)) {
            Err(StoreError::Io { source, .. }) if is_full(&source) => {
                match write_spare(&spare(path), path, &bytes) {
                    Ok(file) => (file, true),
                    // No room was kept yet, or too little: there may be enough for the log alone.
                    Err(_) => (write_new(path, &bytes, 0)?, false),
                }
            }
            written => (written?, false),
        };
        flush_directory(path)?;
        // Without it, a full disk may end the agent; there is nothing that could be done instead.
        let kept = keep_spare(path, at);
        if let Err(error) = &kept {
            tracing::warn!(
                target: LOG_TARGET,
                %error,
                "cannot reserve disk space for the agent's state"
            );
        }
        let grown_max = if is_spare || kept.is_err() { SHORT_BYTES } else { room(at) };
        Ok(Store { path: path.into(), file, chain, at, grown: 0, grown_max, is_spare })
    }
}

/// A whole file with what is kept, and what its next frame continues.
fn image(kept: &PersistentState) -> (Vec<u8>, Chain) {
    let (header, mut chain) = frames::header(MAGIC, VERSION);
    let mut bytes = header.to_vec();
    let mut base = PersistentState::new(kept.boot, kept.fence, kept.last);
    (base.lease, base.unconfirmed) = (kept.lease, kept.unconfirmed);
    if let Some(first) = kept.outbox.front() {
        base.last = Sequence(first.sequence.0 - 1);
    }
    chain.push(BASE, &encoded(&base), &mut bytes);
    let records = kept.records.values().cloned().map(Change::Recorded);
    let reports = kept.outbox.iter().cloned().map(Change::Reported);
    let changes: Vec<Change> = records.chain(reports).collect();
    push_changes(&changes, LAST, &mut chain, &mut bytes);
    (bytes, chain)
}

/// Puts a new file in the place of the log, with so much room behind its end that nobody else can
/// take.
fn write_new(path: &Path, bytes: &[u8], room: u64) -> Result<File, StoreError> {
    let new = path.with_extension("new");
    let write = || {
        let failed = |what| {
            let new = new.clone();
            move |source| io_error(&new, what, source)
        };
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(&new).map_err(failed("create"))?;
        file.write_all(bytes).map_err(failed("write"))?;
        if room > 0 {
            match fallocate(&file, FallocateFlags::KEEP_SIZE, bytes.len() as u64, room) {
                // A file system that cannot do so has what it has.
                Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
                Err(errno) => return Err(failed("reserve space")(errno.into())),
            }
        }
        file.sync_all().map_err(failed("flush"))?;
        std::fs::rename(&new, path).map_err(failed("rename"))?;
        Ok(file)
    };
    write().inspect_err(|_| {
        // Half of it is of no use, and takes room that somebody may need.
        let _ = std::fs::remove_file(&new);
    })
}

/// Writes over the file that was kept for a full disk, and has it change places with the log.
fn write_spare(spare: &Path, path: &Path, bytes: &[u8]) -> io::Result<File> {
    let found = std::fs::metadata(spare)?;
    let mut file = write_over(spare, bytes)?;
    // What it held before must not pass for what follows. Behind its end there may be more room.
    let rest = found.len().saturating_sub(bytes.len() as u64) as usize;
    file.write_all(&vec![0; rest])?;
    let more = (found.blocks() * 512).saturating_sub(found.len().max(bytes.len() as u64)) as usize;
    match file.write_all(&vec![0; more]) {
        Err(error) if !is_full(&error) => return Err(error),
        Ok(()) | Err(_) => {}
    }
    file.sync_all()?;
    exchange(spare, path)?;
    Ok(file)
}

/// Makes the file that is kept for a full disk, if it is missing or too short for so much.
fn keep_spare(path: &Path, len: u64) -> io::Result<()> {
    let (spare, wanted) = (spare(path), len + room(len));
    match std::fs::metadata(&spare) {
        Ok(found) if found.len().max(found.blocks() * 512) >= wanted => Ok(()),
        Ok(_) | Err(_) => write_over(&spare, &vec![0; wanted as usize]).map(drop),
    }
}

fn spare(path: &Path) -> PathBuf {
    path.with_extension("spare")
}

/// Room for changes behind so many bytes: what is kept may double, and more.
fn room(len: u64) -> u64 {
    (len + AGENT_RESERVE_BYTES).min(AGENT_LOG_BYTES_MAX)
}

fn flush_directory(path: &Path) -> Result<(), StoreError> {
    let Some(directory) = path.parent() else { return Ok(()) };
    let opened = File::open(directory).and_then(|directory| directory.sync_all());
    opened.map_err(|source| io_error(directory, "flush", source))
}

/// Changes as frames, the last of them of this kind.
fn push_changes(changes: &[Change], kind: u16, chain: &mut Chain, bytes: &mut Vec<u8>) {
    let body = encoded(&changes);
    if body.len() <= FRAME_BYTES || changes.len() < 2 {
        return chain.push(kind, &body, bytes);
    }
    let (first, rest) = changes.split_at(changes.len() / 2);
    push_changes(first, MORE, chain, bytes);
    push_changes(rest, kind, chain, bytes);
}

fn encoded(value: &impl minicbor::Encode<()>) -> Vec<u8> {
    minicbor::to_vec(value).expect("writing to memory does not fail")
}

fn io_error(path: &Path, what: &'static str, source: io::Error) -> StoreError {
    StoreError::Io { path: path.into(), what, source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AllocationId, BootId, Generation, Incarnation, LeaseId};
    use yard_core::agent::{AssignmentId, Fence, Report, ReportKind};

    fn fresh() -> PersistentState {
        PersistentState::new(BootId::from_u128(7), Fence::NONE, Sequence(0))
    }

    fn obeyed(generation: u64) -> Change {
        let fence = Fence { incarnation: Incarnation(1), generation: Generation(generation) };
        Change::Obeyed { fence, lease: LeaseId(1) }
    }

    fn reported(sequence: u64) -> Change {
        let assignment = AssignmentId { allocation: AllocationId(3), group: 0 };
        let what = ReportKind::Reaped;
        Change::Reported(Report { sequence: Sequence(sequence), assignment, what })
    }

    fn persist(store: &mut Store, kept: &mut PersistentState, changes: &[Change]) {
        changes.iter().for_each(|change| kept.apply(change.clone()));
        store.persist(changes, kept).unwrap();
    }

    #[test]
    fn what_was_persisted_is_found_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (mut store, mut kept) = Store::open(&path, fresh).unwrap();
        for round in 1..20 {
            persist(&mut store, &mut kept, &[obeyed(round), reported(round)]);
            let (again, found) = Store::open(&path, || panic!("there is one")).unwrap();
            kept.begin();
            assert_eq!(found, kept, "round {round}");
            store = again;
        }
        persist(&mut store, &mut kept, &[Change::Acknowledged(Sequence(19))]);
        kept.begin();
        assert_eq!(Store::open(&path, fresh).unwrap().1, kept);
    }

    #[test]
    fn a_list_is_there_whole_or_not_at_all() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (mut store, mut kept) = Store::open(&path, fresh).unwrap();
        persist(&mut store, &mut kept, &[obeyed(1), reported(1)]);
        let (before, len) = (kept.clone(), std::fs::read(&path).unwrap().len());
        persist(&mut store, &mut kept, &[obeyed(2), reported(2)]);
        let bytes = std::fs::read(&path).unwrap();
        for cut in len..bytes.len() {
            std::fs::write(&path, &bytes[..cut]).unwrap();
            assert_eq!(Store::open(&path, fresh).unwrap().1, before, "cut at {cut}");
        }
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(Store::open(&path, fresh).unwrap().1, kept);
    }

    #[test]
    fn damage_in_the_middle_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (mut store, mut kept) = Store::open(&path, fresh).unwrap();
        persist(&mut store, &mut kept, &[obeyed(1)]);
        let at = std::fs::read(&path).unwrap().len() - 1;
        persist(&mut store, &mut kept, &[obeyed(2)]);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[at] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert!(matches!(Store::open(&path, fresh), Err(StoreError::Damaged { .. })));
    }

    #[test]
    fn a_log_that_has_grown_is_written_anew() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (mut store, mut kept) = Store::open(&path, fresh).unwrap();
        let mut sequence = 0;
        let mut shrunk = false;
        let mut longest = 0;
        while !shrunk {
            let from = sequence + 1;
            sequence += 10_000;
            let mut changes: Vec<Change> = (from..=sequence).map(reported).collect();
            changes.push(Change::Acknowledged(Sequence(sequence)));
            persist(&mut store, &mut kept, &changes);
            let len = std::fs::metadata(&path).unwrap().len();
            shrunk = len < longest;
            longest = longest.max(len);
            assert!(longest < 2 * AGENT_LOG_BYTES_MAX);
        }
        let (_, found) = Store::open(&path, fresh).unwrap();
        kept.begin();
        assert_eq!(found, kept);
    }

    /// A small disk.
    struct Disk(tempfile::TempDir);

    impl Disk {
        fn mount() -> Disk {
            use nix::mount::{MsFlags, mount};
            let (at, kind) = (tempfile::tempdir().unwrap(), Some("tmpfs"));
            let mounted = mount(kind, at.path(), kind, MsFlags::empty(), Some("size=4m"));
            mounted.expect("this test needs root: run it with sudo");
            Disk(at)
        }

        fn store(&self) -> PathBuf {
            self.0.path().join("store")
        }

        fn fill(&self) {
            let mut filler = File::create(self.0.path().join("filler")).unwrap();
            while filler.write_all(&[0; 4_096]).is_ok() {}
        }

        fn clear(&self) {
            std::fs::remove_file(self.0.path().join("filler")).unwrap();
        }
    }

    impl Drop for Disk {
        fn drop(&mut self) {
            let _ = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH);
        }
    }

    #[test]
    fn a_full_disk_takes_changes_for_as_long_as_it_is_full_as_root() {
        let disk = Disk::mount();
        let path = disk.store();
        let (mut store, mut kept) = Store::open(&path, fresh).unwrap();
        disk.fill();
        let mut sequence = 0;
        // Four times what is kept free, and agents that start meanwhile.
        for round in 0..40 {
            for _ in 0..10 {
                let changes: Vec<Change> =
                    (sequence..sequence + 100).map(|nth| reported(nth + 1)).collect();
                sequence += 100;
                persist(&mut store, &mut kept, &changes);
                persist(&mut store, &mut kept, &[Change::Acknowledged(Sequence(sequence - 10))]);
            }
            let (again, found) = Store::open(&path, || panic!("there is one")).unwrap();
            kept.begin();
            assert_eq!(found, kept, "round {round}");
            store = again;
        }
        assert!(store.is_spare);
        disk.clear();
        // With room again, it soon is as quick as before.
        for _ in 0..1_000 {
            let changes = [reported(sequence + 1), Change::Acknowledged(Sequence(sequence + 1))];
            sequence += 1;
            persist(&mut store, &mut kept, &changes);
        }
        assert!(!store.is_spare);
        kept.begin();
        assert_eq!(Store::open(&path, fresh).unwrap().1, kept);
    }

    #[test]
    fn a_log_without_a_spare_opens_on_a_disk_that_is_nearly_full_as_root() {
        let disk = Disk::mount();
        let path = disk.store();
        let (mut store, mut kept) = Store::open(&path, fresh).unwrap();
        persist(&mut store, &mut kept, &[obeyed(1), reported(1)]);
        // As an agent leaves it that kept no room.
        let bytes = std::fs::read(&path).unwrap();
        std::fs::remove_file(spare(&path)).unwrap();
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, bytes).unwrap();
        let little = disk.0.path().join("little");
        std::fs::write(&little, vec![0; 64 * 1024]).unwrap();
        disk.fill();
        std::fs::remove_file(little).unwrap();
        let (mut store, found) = Store::open(&path, fresh).unwrap();
        kept.begin();
        assert_eq!(found, kept);
        for generation in 2..1_000 {
            persist(&mut store, &mut kept, &[obeyed(generation)]);
        }
        // What could not be kept is kept once there is room.
        disk.clear();
        for generation in 1_000..2_000 {
            persist(&mut store, &mut kept, &[obeyed(generation)]);
        }
        assert!(std::fs::metadata(spare(&path)).unwrap().len() >= AGENT_RESERVE_BYTES);
        kept.begin();
        assert_eq!(Store::open(&path, fresh).unwrap().1, kept);
    }

    #[test]
    fn what_is_kept_for_a_full_disk_grows_with_the_log_as_root() {
        let disk = Disk::mount();
        let path = disk.store();
        let (mut store, mut kept) = Store::open(&path, fresh).unwrap();
        let mut sequence = 0;
        let mut tell = |count: u64| {
            let changes: Vec<Change> = (0..count).map(|nth| reported(sequence + nth + 1)).collect();
            sequence += count;
            persist(&mut store, &mut kept, &changes);
        };
        // Nobody takes the reports in. They come to far more than the room that a new log has.
        while std::fs::metadata(&path).unwrap().len() < 2 * AGENT_RESERVE_BYTES {
            tell(100);
        }
        disk.fill();
        (0..100).for_each(|_| tell(10));
        kept.begin();
        assert_eq!(Store::open(&path, fresh).unwrap().1, kept);
    }
}
