//! The durable state of the agent's automaton: an append-only log of changes. When the log has
//! grown, it is *compacted*: replaced by a new log that has only a snapshot of the state.
//!
//! The file format is that of [`crate::frames`], in version 1, with the magic `yardkept`. The first
//! frame, a `BASE_FRAME`, holds the *base state*: all of the state except its assignment records
//! and reports. Those follow as the first batch of changes. A batch is any number of
//! `CONTINUED_FRAME`s followed by one `FINAL_FRAME`. A batch without its final frame is ignored.
//!
//! A full disk must not stop the agent, so a *spare file*, `store.spare`, is preallocated. If there
//! is no space for a new log, compaction writes the state into the spare file, and swaps the two
//! files. Both have space for further changes, and a snapshot is smaller than the log that it
//! replaces, so the swap can be repeated for as long as the disk is full. The log is compacted
//! before it outgrows the spare file, and sooner if space could not be reserved for either file.
//!
//! **Invariants:** changes are durable once [`Store::persist`] returns. A file with damage before
//! its end is rejected: an agent that has lost state must not continue with the old fence (the
//! version of the last desired set that it accepted).

use crate::disk::STAT_BLOCK_BYTES;
use crate::frames::{self, ChecksumChain, FileIntegrity};
use crate::limits::{RECORD_BYTES_MAX, STATE_LOG_GROWTH_BYTES_MAX, STATE_LOG_RESERVE_MARGIN_BYTES};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use thiserror::Error;
use yard_common::id::Sequence;
use yard_core::agent::{PersistentState, StateChange};
use yard_runtime::reserved_space::{exchange_or_rename, is_disk_full, overwrite_in_place};

/// The `tracing` target of this module's messages. Log filters select it by this name.
const TRACING_TARGET: &str = "yard_agent::store";

const MAGIC: [u8; 8] = *b"yardkept";
const VERSION: u32 = 1;
const BASE_FRAME: u16 = 1;
const CONTINUED_FRAME: u16 = 2;
const FINAL_FRAME: u16 = 3;
/// The size above which a batch is split into several frames. A single change is far smaller.
const FRAME_SPLIT_BYTES: usize = RECORD_BYTES_MAX / 4;
/// The growth after which the log is compacted if the last compaction could not reserve all of its
/// space. Each compaction tries again to reserve it.
const LOW_SPACE_GROWTH_BYTES: u64 = STATE_LOG_RESERVE_MARGIN_BYTES / 16;

/// Why the store cannot be used. Every such error is fatal for the agent.
#[derive(Debug, Error)]
pub enum StoreError {
    /// A file operation failed.
    #[error("{path}: cannot {operation}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// The underlying OS error.
        #[source]
        source: io::Error,
    },
    /// The file is not a state log, or was written by a newer release.
    #[error("cannot load {path}")]
    InvalidHeader {
        /// The file.
        path: PathBuf,
        /// The header error.
        #[source]
        source: frames::FrameError,
    },
    /// Data that had been written is corrupt or missing.
    #[error(
        "{path} is damaged at byte {offset}; move the file away and restart the agent: jobs on \
         this node are then killed, and the node returns to service"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The byte offset of the damage.
        offset: usize,
    },
    /// A frame contains a base state or a change that this release cannot decode.
    #[error("{path} contains a record that this release does not support")]
    UnsupportedRecord {
        /// The file.
        path: PathBuf,
        /// The decoding error.
        #[source]
        source: minicbor::decode::Error,
    },
}

/// The agent's open state log.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    file: File,
    checksum_chain: ChecksumChain,
    /// The file offset of the next frame.
    end_offset: u64,
    /// The bytes appended since the last compaction.
    growth_bytes: u64,
    /// The growth at which the log is compacted again.
    growth_bytes_max: u64,
    /// Whether the log is a former spare file, which is padded with zeros and is overwritten in
    /// place. In such a file, a power loss could keep a later frame and lose an earlier one, so
    /// each write is flushed immediately.
    is_former_spare: bool,
}

impl Store {
    /// Opens the log when the agent starts, or creates it from `initial_state` if there is none. In
    /// both cases, the returned state is marked as *unconfirmed*: it may be stale until a leader
    /// has confirmed it.
    ///
    /// # Errors
    /// If an I/O operation fails, or the file is damaged.
    pub fn open(
        path: &Path,
        initial_state: impl FnOnce() -> PersistentState,
    ) -> Result<(Store, PersistentState), StoreError> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let mut state = initial_state();
                state.mark_unconfirmed();
                return Ok((Store::compact(path, &state)?, state));
            }
            Err(source) => return Err(io_error(path, "read", source)),
        };
        let parsed = frames::parse_file(&bytes, MAGIC, VERSION)
            .map_err(|source| StoreError::InvalidHeader { path: path.into(), source })?;
        if parsed.integrity == FileIntegrity::Damaged {
            return Err(StoreError::Damaged { path: path.into(), offset: parsed.valid_len });
        }
        let missing_base_error =
            || StoreError::Damaged { path: path.into(), offset: frames::FILE_HEADER_LEN };
        let mut remaining_frames = parsed.frames.into_iter();
        let (kind, body) = remaining_frames.next().ok_or_else(missing_base_error)?;
        if kind != BASE_FRAME {
            return Err(missing_base_error());
        }
        let decode_error = |source| StoreError::UnsupportedRecord { path: path.into(), source };
        let mut state: PersistentState = minicbor::decode(&bytes[body]).map_err(decode_error)?;
        let mut batch: Vec<StateChange> = Vec::new();
        for (kind, body) in remaining_frames {
            let changes: Vec<StateChange> = minicbor::decode(&bytes[body]).map_err(decode_error)?;
            batch.extend(changes);
            if kind == FINAL_FRAME {
                batch.drain(..).for_each(|change| state.apply(change));
            }
        }
        state.mark_unconfirmed();
        // Compact instead of truncating a torn tail: the result is small and known to be complete.
        Ok((Store::compact(path, &state)?, state))
    }

    /// Replaces the log at `path`, even a damaged one, with a snapshot of `state`.
    ///
    /// # Errors
    /// If an I/O operation fails. The file at `path` is then either the old or the new log.
    pub fn replace(path: &Path, state: &PersistentState) -> Result<(), StoreError> {
        Store::compact(path, state).map(drop)
    }

    /// Writes changes atomically, and flushes them. `new_state` is the state with the changes
    /// applied.
    ///
    /// # Errors
    /// If an I/O operation fails. The contents of the disk are then unknown, and the agent must
    /// exit.
    pub fn persist(
        &mut self,
        changes: &[StateChange],
        new_state: &PersistentState,
    ) -> Result<(), StoreError> {
        self.write_unflushed(changes, new_state)?;
        self.file.sync_data().map_err(|source| io_error(&self.path, "flush", source))
    }

    /// Writes changes atomically, but may leave them unflushed. They survive a crash of this
    /// process, and are durable after the next [`Store::persist`]. `new_state` is the state with
    /// the changes applied.
    ///
    /// # Errors
    /// As for [`Store::persist`].
    pub fn write_unflushed(
        &mut self,
        changes: &[StateChange],
        new_state: &PersistentState,
    ) -> Result<(), StoreError> {
        let mut bytes = Vec::new();
        append_change_frames(changes, FINAL_FRAME, &mut self.checksum_chain, &mut bytes);
        self.growth_bytes += bytes.len() as u64;
        if self.growth_bytes <= self.growth_bytes_max {
            match self.append(&bytes) {
                Err(error) if is_disk_full(&error) => {}
                write_result => {
                    return write_result.map_err(|source| io_error(&self.path, "write", source));
                }
            }
        }
        // The log has reached its growth limit, or the disk is full.
        *self = Store::compact(&self.path, new_state)?;
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.end_offset)?;
        self.end_offset += bytes.len() as u64;
        if self.is_former_spare { self.file.sync_data() } else { Ok(()) }
    }

    /// Compacts the log: replaces it with a snapshot of the state.
    fn compact(path: &Path, state: &PersistentState) -> Result<Store, StoreError> {
        let (bytes, checksum_chain) = encode_snapshot(state);
        let end_offset = bytes.len() as u64;
        let (file, is_former_spare) =
            match write_new_log(path, &bytes, growth_reserve_bytes(end_offset)) {
                Err(StoreError::Io { source, .. }) if is_disk_full(&source) => {
                    match swap_in_spare(&spare_path(path), path, &bytes) {
                        Ok(file) => (file, true),
                        // The spare file is missing or too small. There may still be space for the
                        // log without a reserve.
                        Err(_) => {
                            let reserved_bytes = 0;
                            (write_new_log(path, &bytes, reserved_bytes)?, false)
                        }
                    }
                }
                write_result => (write_result?, false),
            };
        flush_parent_directory(path)?;
        // Without a spare file, a full disk may be fatal later. Continue anyway, since stopping now
        // would be no better.
        let reserve_result = ensure_spare_file(path, end_offset);
        if let Err(error) = &reserve_result {
            tracing::warn!(
                target: TRACING_TARGET,
                %error,
                "cannot reserve disk space for the agent's state"
            );
        }
        let growth_bytes_max = if is_former_spare || reserve_result.is_err() {
            LOW_SPACE_GROWTH_BYTES
        } else {
            growth_reserve_bytes(end_offset)
        };
        Ok(Store {
            path: path.into(),
            file,
            checksum_chain,
            end_offset,
            growth_bytes: 0,
            growth_bytes_max,
            is_former_spare,
        })
    }
}

/// Encodes a complete log file for a state. Also returns the checksum chain, which the next frame
/// continues.
fn encode_snapshot(state: &PersistentState) -> (Vec<u8>, ChecksumChain) {
    let (header, mut checksum_chain) = frames::encode_header(MAGIC, VERSION);
    let mut bytes = header.to_vec();
    let mut base_state = PersistentState::new(state.boot, state.fence, state.last_sequence);
    base_state.lease = state.lease;
    base_state.unconfirmed_since_sequence = state.unconfirmed_since_sequence;
    // The queued reports (`outbox`) are replayed after the base state, so the base state's sequence
    // number must precede theirs.
    if let Some(first_report) = state.outbox.front() {
        base_state.last_sequence = Sequence(first_report.sequence.0 - 1);
    }
    checksum_chain.append_frame(BASE_FRAME, &encode_cbor(&base_state), &mut bytes);
    let records = state.records.values().cloned().map(StateChange::RecordUpdated);
    let reports = state.outbox.iter().cloned().map(StateChange::ReportQueued);
    let changes: Vec<StateChange> = records.chain(reports).collect();
    append_change_frames(&changes, FINAL_FRAME, &mut checksum_chain, &mut bytes);
    (bytes, checksum_chain)
}

/// Replaces the log with a new file, and preallocates `reserved_bytes` after its end.
fn write_new_log(path: &Path, bytes: &[u8], reserved_bytes: u64) -> Result<File, StoreError> {
    let temporary = path.with_extension("new");
    let write_and_rename = || {
        let step_error = |operation| {
            let temporary = temporary.clone();
            move |source| io_error(&temporary, operation, source)
        };
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(&temporary).map_err(step_error("create"))?;
        file.write_all(bytes).map_err(step_error("write"))?;
        if reserved_bytes > 0 {
            match fallocate(&file, FallocateFlags::KEEP_SIZE, bytes.len() as u64, reserved_bytes) {
                // On a file system without preallocation, continue without a reserve.
                Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
                Err(errno) => return Err(step_error("reserve space")(errno.into())),
            }
        }
        file.sync_all().map_err(step_error("flush"))?;
        std::fs::rename(&temporary, path).map_err(step_error("rename"))?;
        Ok(file)
    };
    write_and_rename().inspect_err(|_| {
        // A partial file is useless, and occupies scarce space.
        let _ = std::fs::remove_file(&temporary);
    })
}

/// Overwrites the spare file, and swaps it with the log.
fn swap_in_spare(spare_file_path: &Path, path: &Path, bytes: &[u8]) -> io::Result<File> {
    let metadata = std::fs::metadata(spare_file_path)?;
    let mut file = overwrite_in_place(spare_file_path, bytes)?;
    // Zero the old contents, so that they are not parsed as frames. Then extend the file over any
    // blocks that are preallocated after its end.
    let stale_bytes = metadata.len().saturating_sub(bytes.len() as u64) as usize;
    file.write_all(&vec![0; stale_bytes])?;
    let preallocated_bytes = (metadata.blocks() * STAT_BLOCK_BYTES)
        .saturating_sub(metadata.len().max(bytes.len() as u64))
        as usize;
    match file.write_all(&vec![0; preallocated_bytes]) {
        Err(error) if !is_disk_full(&error) => return Err(error),
        Ok(()) | Err(_) => {}
    }
    file.sync_all()?;
    exchange_or_rename(spare_file_path, path)?;
    Ok(file)
}

/// Creates the spare file, if it is missing or too small for a snapshot of `snapshot_bytes` and its
/// reserve.
fn ensure_spare_file(path: &Path, snapshot_bytes: u64) -> io::Result<()> {
    let spare_file_path = spare_path(path);
    let required_bytes = snapshot_bytes + growth_reserve_bytes(snapshot_bytes);
    match std::fs::metadata(&spare_file_path) {
        Ok(metadata)
            if metadata.len().max(metadata.blocks() * STAT_BLOCK_BYTES) >= required_bytes =>
        {
            Ok(())
        }
        Ok(_) | Err(_) => {
            overwrite_in_place(&spare_file_path, &vec![0; required_bytes as usize]).map(drop)
        }
    }
}

fn spare_path(path: &Path) -> PathBuf {
    path.with_extension("spare")
}

/// The space to reserve for changes after a snapshot of `snapshot_bytes`: enough for the state to
/// more than double, but at most `STATE_LOG_GROWTH_BYTES_MAX`.
fn growth_reserve_bytes(snapshot_bytes: u64) -> u64 {
    (snapshot_bytes + STATE_LOG_RESERVE_MARGIN_BYTES).min(STATE_LOG_GROWTH_BYTES_MAX)
}

fn flush_parent_directory(path: &Path) -> Result<(), StoreError> {
    let Some(directory) = path.parent() else { return Ok(()) };
    let flush_result = File::open(directory).and_then(|directory| directory.sync_all());
    flush_result.map_err(|source| io_error(directory, "flush", source))
}

/// Appends changes as one or more frames, of which the last has the kind `last_kind`.
fn append_change_frames(
    changes: &[StateChange],
    last_kind: u16,
    checksum_chain: &mut ChecksumChain,
    bytes: &mut Vec<u8>,
) {
    let body = encode_cbor(&changes);
    if body.len() <= FRAME_SPLIT_BYTES || changes.len() < 2 {
        return checksum_chain.append_frame(last_kind, &body, bytes);
    }
    let (first_half, second_half) = changes.split_at(changes.len() / 2);
    append_change_frames(first_half, CONTINUED_FRAME, checksum_chain, bytes);
    append_change_frames(second_half, last_kind, checksum_chain, bytes);
}

fn encode_cbor(value: &impl minicbor::Encode<()>) -> Vec<u8> {
    minicbor::to_vec(value).expect("writing to memory does not fail")
}

fn io_error(path: &Path, operation: &'static str, source: io::Error) -> StoreError {
    StoreError::Io { path: path.into(), operation, source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AllocationId, BootId, Generation, Incarnation, LeaseId};
    use yard_core::agent::{AssignmentId, Fence, Report, ReportKind};

    fn initial_state() -> PersistentState {
        PersistentState::new(BootId::from_u128(7), Fence::NONE, Sequence(0))
    }

    fn fence_change(generation: u64) -> StateChange {
        let fence = Fence { incarnation: Incarnation(1), generation: Generation(generation) };
        StateChange::DesiredSetAccepted { fence, lease: LeaseId(1) }
    }

    fn report_change(sequence: u64) -> StateChange {
        let assignment = AssignmentId { allocation: AllocationId(3), group_index: 0 };
        let kind = ReportKind::Reaped;
        StateChange::ReportQueued(Report { sequence: Sequence(sequence), assignment, kind })
    }

    fn load_state(path: &Path) -> PersistentState {
        let (_, state) = Store::open(path, initial_state).unwrap();
        state
    }

    fn persist(store: &mut Store, state: &mut PersistentState, changes: &[StateChange]) {
        changes.iter().for_each(|change| state.apply(change.clone()));
        store.persist(changes, state).unwrap();
    }

    #[test]
    fn persisted_changes_survive_reopening() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (mut store, mut state) = Store::open(&path, initial_state).unwrap();
        for generation in 1..20 {
            persist(&mut store, &mut state, &[fence_change(generation), report_change(generation)]);
            let (reopened_store, loaded_state) =
                Store::open(&path, || panic!("the log must exist")).unwrap();
            state.mark_unconfirmed();
            assert_eq!(loaded_state, state, "generation {generation}");
            store = reopened_store;
        }
        persist(&mut store, &mut state, &[StateChange::Acknowledged(Sequence(19))]);
        state.mark_unconfirmed();
        assert_eq!(load_state(&path), state);
    }

    #[test]
    fn a_batch_of_changes_is_atomic() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (mut store, mut state) = Store::open(&path, initial_state).unwrap();
        persist(&mut store, &mut state, &[fence_change(1), report_change(1)]);
        let first_state = state.clone();
        let first_batch_end = std::fs::read(&path).unwrap().len();
        persist(&mut store, &mut state, &[fence_change(2), report_change(2)]);
        let bytes = std::fs::read(&path).unwrap();
        for truncated_len in first_batch_end..bytes.len() {
            std::fs::write(&path, &bytes[..truncated_len]).unwrap();
            assert_eq!(load_state(&path), first_state, "truncated to {truncated_len} bytes");
        }
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(load_state(&path), state);
    }

    #[test]
    fn damage_in_the_middle_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (mut store, mut state) = Store::open(&path, initial_state).unwrap();
        persist(&mut store, &mut state, &[fence_change(1)]);
        let offset = std::fs::read(&path).unwrap().len() - 1;
        persist(&mut store, &mut state, &[fence_change(2)]);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[offset] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert!(matches!(Store::open(&path, initial_state), Err(StoreError::Damaged { .. })));
    }

    #[test]
    fn a_log_that_has_grown_is_compacted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        let (mut store, mut state) = Store::open(&path, initial_state).unwrap();
        let mut sequence = 0;
        let mut has_shrunk = false;
        let mut len_max = 0;
        while !has_shrunk {
            let first_sequence = sequence + 1;
            sequence += 10_000;
            let mut changes: Vec<StateChange> =
                (first_sequence..=sequence).map(report_change).collect();
            changes.push(StateChange::Acknowledged(Sequence(sequence)));
            persist(&mut store, &mut state, &changes);
            let len = std::fs::metadata(&path).unwrap().len();
            has_shrunk = len < len_max;
            len_max = len_max.max(len);
            assert!(len_max < 2 * STATE_LOG_GROWTH_BYTES_MAX);
        }
        let (_, loaded_state) = Store::open(&path, initial_state).unwrap();
        state.mark_unconfirmed();
        assert_eq!(loaded_state, state);
    }

    /// A 4 MiB tmpfs.
    struct SmallDisk(tempfile::TempDir);

    impl SmallDisk {
        fn mount() -> SmallDisk {
            use nix::mount::{MsFlags, mount};
            let directory = tempfile::tempdir().unwrap();
            let fs_type = Some("tmpfs");
            let mount_result =
                mount(fs_type, directory.path(), fs_type, MsFlags::empty(), Some("size=4m"));
            mount_result.expect("this test needs root: run it with sudo");
            SmallDisk(directory)
        }

        fn store_path(&self) -> PathBuf {
            self.0.path().join("store")
        }

        fn fill(&self) {
            let mut filler = File::create(self.0.path().join("filler")).unwrap();
            while filler.write_all(&[0; 4_096]).is_ok() {}
        }

        fn remove_filler(&self) {
            std::fs::remove_file(self.0.path().join("filler")).unwrap();
        }
    }

    impl Drop for SmallDisk {
        fn drop(&mut self) {
            let _ = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH);
        }
    }

    #[yard_test::needs("root")]
    #[test]
    fn changes_are_persisted_while_the_disk_stays_full_as_root() {
        let disk = SmallDisk::mount();
        let path = disk.store_path();
        let (mut store, mut state) = Store::open(&path, initial_state).unwrap();
        disk.fill();
        let mut sequence = 0;
        // Write four times the reserve, with agent restarts in between.
        for restart_number in 0..40 {
            for _ in 0..10 {
                let changes: Vec<StateChange> = (sequence..sequence + 100)
                    .map(|previous_sequence| report_change(previous_sequence + 1))
                    .collect();
                sequence += 100;
                persist(&mut store, &mut state, &changes);
                persist(
                    &mut store,
                    &mut state,
                    &[StateChange::Acknowledged(Sequence(sequence - 10))],
                );
            }
            let (reopened_store, loaded_state) =
                Store::open(&path, || panic!("the log must exist")).unwrap();
            state.mark_unconfirmed();
            assert_eq!(loaded_state, state, "restart {restart_number}");
            store = reopened_store;
        }
        assert!(store.is_former_spare);
        disk.remove_filler();
        // Once space is free, the store soon returns to a normal log, which flushes less often.
        for _ in 0..1_000 {
            let changes =
                [report_change(sequence + 1), StateChange::Acknowledged(Sequence(sequence + 1))];
            sequence += 1;
            persist(&mut store, &mut state, &changes);
        }
        assert!(!store.is_former_spare);
        state.mark_unconfirmed();
        assert_eq!(load_state(&path), state);
    }

    #[yard_test::needs("root")]
    #[test]
    fn a_log_without_a_spare_opens_on_a_disk_that_is_nearly_full_as_root() {
        let disk = SmallDisk::mount();
        let path = disk.store_path();
        let (mut store, mut state) = Store::open(&path, initial_state).unwrap();
        persist(&mut store, &mut state, &[fence_change(1), report_change(1)]);
        // Recreate the files as an agent without reserved space would have left them.
        let bytes = std::fs::read(&path).unwrap();
        std::fs::remove_file(spare_path(&path)).unwrap();
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, bytes).unwrap();
        // Keep 64 KiB free while the disk is filled.
        let placeholder = disk.0.path().join("placeholder");
        std::fs::write(&placeholder, vec![0; 64 * 1024]).unwrap();
        disk.fill();
        std::fs::remove_file(placeholder).unwrap();
        let (mut store, loaded_state) = Store::open(&path, initial_state).unwrap();
        state.mark_unconfirmed();
        assert_eq!(loaded_state, state);
        for generation in 2..1_000 {
            persist(&mut store, &mut state, &[fence_change(generation)]);
        }
        // The spare is created once space is free.
        disk.remove_filler();
        for generation in 1_000..2_000 {
            persist(&mut store, &mut state, &[fence_change(generation)]);
        }
        assert!(
            std::fs::metadata(spare_path(&path)).unwrap().len() >= STATE_LOG_RESERVE_MARGIN_BYTES
        );
        state.mark_unconfirmed();
        assert_eq!(load_state(&path), state);
    }

    #[yard_test::needs("root")]
    #[test]
    fn the_spare_file_grows_with_the_log_as_root() {
        let disk = SmallDisk::mount();
        let path = disk.store_path();
        let (mut store, mut state) = Store::open(&path, initial_state).unwrap();
        let mut sequence = 0;
        let mut persist_reports = |count: u64| {
            let changes: Vec<StateChange> =
                (0..count).map(|index| report_change(sequence + index + 1)).collect();
            sequence += count;
            persist(&mut store, &mut state, &changes);
        };
        // Unacknowledged reports accumulate, far beyond the reserve of a new log.
        while std::fs::metadata(&path).unwrap().len() < 2 * STATE_LOG_RESERVE_MARGIN_BYTES {
            persist_reports(100);
        }
        disk.fill();
        (0..100).for_each(|_| persist_reports(10));
        state.mark_unconfirmed();
        assert_eq!(load_state(&path), state);
    }
}
