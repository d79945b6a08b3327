//! The *record* of a shim: an append-only file of its state changes, which the agent reads if the
//! shim has died.
//!
//! The file uses version 1 of the format in `yard_agent_base::frames`. The magic is `yardshim`.
//! Each frame holds one [`Entry`], and the frame's kind is the CBOR number of that entry's variant.
//! Kinds are never reused, and a reader skips those that it does not know. Times are by the *boot
//! clock*, `CLOCK_BOOTTIME`.
//!
//! **Write order:** `Starting` is written before the fork, and `Started` after it. `RankExited` and
//! `TaskExited` are written before the processes that they describe are reaped.

use crate::limits::{SHIM_RECORD_FILE_BYTES_MAX, SHIM_STARTS_AHEAD_MAX};
use minicbor::{Decode, Encode};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use thiserror::Error;
use yard_agent_base::frames::{self, ChecksumChain, FileIntegrity};
use yard_common::ExitCause;
use yard_common::id::{BootId, JobId};
use yard_core::agent::{AssignmentId, ObservedExit, ObservedShim};
use yard_runtime::reserved_space::is_disk_full;

const MAGIC: [u8; 8] = *b"yardshim";
const FORMAT_VERSION: u32 = 1;
/// The highest frame kind that this version of yard knows. Raise it with each new [`Entry`]
/// variant.
const KNOWN_FRAME_KIND_MAX: u16 = 14;

/// One entry of the record.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Entry {
    /// The first entry, which identifies the assignment.
    #[n(1)]
    Created {
        /// The assignment.
        #[n(0)]
        id: AssignmentId,
        /// The assignment's job.
        #[n(1)]
        job: JobId,
        /// The node's boot id.
        #[n(2)]
        boot_id: BootId,
        /// The creation time, by the boot clock.
        #[n(3)]
        created_at_ms: u64,
    },
    /// Preparation succeeded.
    #[n(2)]
    Prepared,
    /// Preparation failed.
    #[n(3)]
    PrepareFailed(#[n(0)] ExitCause),
    /// The agent's start command arrived, for this many tasks of the chain.
    #[n(4)]
    StartReceived(#[n(0)] u32),
    /// The task at this position in the chain is about to start.
    #[n(5)]
    Starting(#[n(0)] u32),
    /// The start of the task at this position was cancelled: the lease expired before any process
    /// ran.
    #[n(6)]
    StartCancelled(#[n(0)] u32),
    /// A task's processes have started.
    #[n(7)]
    Started {
        /// The task's position in the chain.
        #[n(0)]
        position: u32,
        /// The task's main processes.
        #[n(1)]
        processes: Vec<MainProcessRecord>,
    },
    /// A main process has exited.
    #[n(8)]
    RankExited {
        /// The task's position in the chain.
        #[n(0)]
        position: u32,
        /// The process's local rank; `None` for a launcher.
        #[n(1)]
        local_rank: Option<u32>,
        /// The process's exit status.
        #[n(2)]
        cause: ExitCause,
        /// When the exit was observed, by the boot clock.
        #[n(3)]
        exited_at_ms: u64,
    },
    /// The task has finished on this node.
    #[n(9)]
    TaskExited {
        /// The task's position in the chain.
        #[n(0)]
        position: u32,
        /// The cause of the first failure, or success.
        #[n(1)]
        cause: ExitCause,
        /// Whether a stop or a kill had been requested.
        #[n(2)]
        was_stopped: bool,
        /// The local rank that failed first.
        #[n(3)]
        failed_local_rank: Option<u32>,
    },
    /// The chain is truncated to this many tasks: no later task will start.
    #[n(10)]
    ChainTruncated(#[n(0)] u32),
    /// The stop signal was sent.
    #[n(11)]
    StopSignalSent,
    /// All processes are being killed.
    #[n(12)]
    Killing(#[n(0)] KillReason),
    /// The fencing deadline has advanced to this time of the boot clock. Recorded only for
    /// debugging.
    #[n(13)]
    FenceDeadline(#[n(0)] u64),
    /// All processes of the assignment have been reaped.
    #[n(14)]
    Reaped,
}

/// A process that the shim itself starts for a task: a rank or a launcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MainProcessRecord {
    /// Its local rank; `None` for a launcher.
    #[n(0)]
    pub local_rank: Option<u32>,
    /// Its process id.
    #[n(1)]
    pub pid: i32,
    /// Its start time in clock ticks since boot, which distinguishes it from a later process with
    /// the same id.
    #[n(2)]
    pub start_ticks: u64,
}

/// Why all processes are killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum KillReason {
    /// The agent requested the kill.
    #[n(0)]
    Requested,
    /// The fencing deadline passed without a renewal of the lease.
    #[n(1)]
    FenceDeadline,
    /// The assignment exceeded its disk quota.
    #[n(2)]
    DiskQuota,
}

/// Why a record cannot be read.
#[derive(Debug, Error)]
pub enum RecordError {
    /// The file cannot be read.
    #[error("cannot read the shim's record")]
    Io(#[from] io::Error),
    /// The file is corrupt.
    #[error("the shim's record is corrupt")]
    Frame(#[from] frames::FrameError),
    /// The file is larger than any shim would write.
    #[error("the shim's record is too large: {0} bytes")]
    TooLarge(u64),
}

impl Entry {
    fn frame_kind(&self) -> u16 {
        match self {
            Entry::Created { .. } => 1,
            Entry::Prepared => 2,
            Entry::PrepareFailed(_) => 3,
            Entry::StartReceived(_) => 4,
            Entry::Starting(_) => 5,
            Entry::StartCancelled(_) => 6,
            Entry::Started { .. } => 7,
            Entry::RankExited { .. } => 8,
            Entry::TaskExited { .. } => 9,
            Entry::ChainTruncated(_) => 10,
            Entry::StopSignalSent => 11,
            Entry::Killing(_) => 12,
            Entry::FenceDeadline(_) => 13,
            Entry::Reaped => 14,
        }
    }
}

/// Appends entries to the record. If the disk is full, entries wait in memory, and running tasks
/// are not stopped. The shim still applies such entries, and reports them to the agent.
#[derive(Debug)]
pub(super) struct RecordWriter {
    file: File,
    checksum_chain: ChecksumChain,
    /// The file offset of the next frame.
    offset: u64,
    /// Frames that wait for free disk space.
    unwritten_frames: Vec<u8>,
}

impl RecordWriter {
    /// Creates the file, which must not exist.
    pub(super) fn create(path: &Path) -> io::Result<RecordWriter> {
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(0o600);
        let file = options.open(path)?;
        let (header, checksum_chain) = frames::encode_header(MAGIC, FORMAT_VERSION);
        file.write_all_at(&header, 0)?;
        Ok(RecordWriter {
            file,
            checksum_chain,
            offset: header.len() as u64,
            unwritten_frames: Vec::new(),
        })
    }

    /// Appends an entry, which then survives a crash of the shim, unless it [waits for disk
    /// space](Self::has_unwritten_entries). The entry survives a crash of the node only after
    /// [`Self::try_flush`].
    pub(super) fn append(&mut self, entry: &Entry) -> io::Result<()> {
        let body = minicbor::to_vec(entry).map_err(io::Error::other)?;
        self.checksum_chain.append_frame(entry.frame_kind(), &body, &mut self.unwritten_frames);
        self.try_write_frames()
    }

    /// Whether entries are waiting for free disk space.
    pub(super) fn has_unwritten_entries(&self) -> bool {
        !self.unwritten_frames.is_empty()
    }

    /// Writes the unwritten frames. If the disk is full, they stay in memory, and the next call
    /// overwrites any partial write.
    fn try_write_frames(&mut self) -> io::Result<()> {
        match self.file.write_all_at(&self.unwritten_frames, self.offset) {
            Err(error) if is_disk_full(&error) => Ok(()),
            Err(error) => Err(error),
            Ok(()) => {
                self.offset += self.unwritten_frames.len() as u64;
                self.unwritten_frames.clear();
                Ok(())
            }
        }
    }

    /// Flushes all entries to disk. Returns `false` if the disk is full.
    pub(super) fn try_flush(&mut self) -> io::Result<bool> {
        self.try_write_frames()?;
        if self.has_unwritten_entries() {
            return Ok(false);
        }
        self.file.sync_data().map(|()| true)
    }
}

/// The state of a shim, as obtained by applying the entries of its record in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordedState {
    /// The boot during which the record was created.
    pub boot_id: Option<BootId>,
    /// Whether preparation has succeeded.
    pub is_prepared: bool,
    /// Why preparation failed.
    pub prepare_failure: Option<ExitCause>,
    /// Whether the agent's start command has arrived.
    pub has_received_start: bool,
    /// The number of the chain's tasks that have started or may still start: the count in the start
    /// command, lowered by any truncation.
    pub startable_count: u32,
    /// The number of tasks that have started or are about to start.
    pub started_or_starting_count: u32,
    /// The number of tasks whose processes have started.
    pub started_count: u32,
    /// How each finished task exited, in chain order.
    pub exits: Vec<ObservedExit>,
    /// Whether the stop signal was sent.
    pub has_sent_stop_signal: bool,
    /// Why all processes are being killed.
    pub kill_reason: Option<KillReason>,
    /// Whether all processes of the assignment have been reaped.
    pub is_reaped: bool,
    /// Main processes of the last task that started.
    pub main_processes: Vec<MainProcessRecord>,
    /// Whether a part of the file cannot be read.
    pub is_damaged: bool,
}

impl RecordedState {
    /// Applies one entry.
    pub(super) fn apply(&mut self, entry: &Entry) {
        match entry {
            Entry::Created { boot_id, .. } => self.boot_id = Some(*boot_id),
            Entry::Prepared => self.is_prepared = true,
            Entry::PrepareFailed(cause) => self.prepare_failure = Some(*cause),
            Entry::StartReceived(task_count) => {
                self.has_received_start = true;
                self.startable_count = *task_count;
            }
            Entry::Starting(position) => {
                self.started_or_starting_count = self.started_or_starting_count.max(position + 1)
            }
            Entry::StartCancelled(position) => self.started_or_starting_count = *position,
            Entry::Started { position, processes } => {
                self.started_count = self.started_count.max(position + 1);
                self.main_processes.clone_from(processes);
            }
            Entry::TaskExited { position, cause, was_stopped, failed_local_rank } => {
                if *position as usize == self.exits.len() {
                    let exit = ObservedExit {
                        cause: *cause,
                        was_stopped: *was_stopped,
                        rank: *failed_local_rank,
                    };
                    self.exits.push(exit);
                }
            }
            Entry::ChainTruncated(task_count) => {
                self.startable_count = self.startable_count.min(*task_count)
            }
            Entry::StopSignalSent => self.has_sent_stop_signal = true,
            Entry::Killing(reason) => self.kill_reason = Some(*reason),
            Entry::Reaped => self.is_reaped = true,
            Entry::RankExited { .. } | Entry::FenceDeadline(_) => {}
        }
    }

    /// Reads a record file. A torn tail, and all entries after a corrupt frame, are ignored.
    ///
    /// # Errors
    /// If the file cannot be read, is too large, or has an invalid header.
    pub fn read(path: &Path) -> Result<RecordedState, RecordError> {
        let file_len = std::fs::metadata(path)?.len();
        if file_len > SHIM_RECORD_FILE_BYTES_MAX {
            return Err(RecordError::TooLarge(file_len));
        }
        let bytes = std::fs::read(path)?;
        let parsed_file = frames::parse_file(&bytes, MAGIC, FORMAT_VERSION)?;
        let mut state = RecordedState {
            is_damaged: parsed_file.integrity == FileIntegrity::Damaged,
            ..RecordedState::default()
        };
        for (kind, body_range) in parsed_file.frames {
            match minicbor::decode(&bytes[body_range]) {
                Ok(entry) => state.apply(&entry),
                Err(_) if kind > KNOWN_FRAME_KIND_MAX => {}
                Err(_) => state.is_damaged = true,
            }
        }
        Ok(state)
    }

    /// Returns the state in which an agent finds this shim, whose chain has `chain_len` tasks. If
    /// the shim has died, every task that may have started counts as started.
    ///
    /// `requested_start_count` and `durable_exit_count` come from the agent's own files: the number
    /// of tasks that the agent has commanded the shim to start, and the number of exits that the
    /// agent has saved.
    #[must_use]
    pub fn to_observed_shim(
        &self,
        id: AssignmentId,
        is_alive: bool,
        current_boot_id: BootId,
        chain_len: u32,
        requested_start_count: Option<u32>,
        durable_exit_count: u32,
    ) -> ObservedShim {
        let mut observed_shim = ObservedShim {
            id,
            is_alive,
            is_prepared: self.is_prepared,
            has_received_start: self.has_received_start,
            started_count: if is_alive {
                self.started_count
            } else {
                self.started_or_starting_count.max(self.started_count)
            },
            startable_count: self.startable_count,
            exits: self.exits.clone(),
            failure: self.prepare_failure,
            // The checkpoint and the progress have separate files, so that the record stays small
            // even if a job runs for weeks.
            checkpoint: None,
            progress: None,
        };
        let has_rebooted = self.boot_id != Some(current_boot_id);
        if has_rebooted && let Some(requested_count) = requested_start_count {
            // The last entries may not have reached the disk. But the shim starts at most
            // `SHIM_STARTS_AHEAD_MAX` tasks beyond the last durable exit, which limits how many can
            // have started.
            observed_shim.has_received_start = true;
            observed_shim.startable_count = requested_count;
            let known_exit_count = durable_exit_count.max(self.exits.len() as u32);
            let started_count_max = known_exit_count.saturating_add(SHIM_STARTS_AHEAD_MAX);
            observed_shim.started_count =
                observed_shim.started_count.max(started_count_max).min(requested_count);
        }
        // The unreadable entries of a dead shim could record the start of any task.
        if self.is_damaged && !is_alive {
            observed_shim.has_received_start = true;
            observed_shim.startable_count = chain_len;
            observed_shim.started_count = chain_len;
        }
        observed_shim
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;

    const ASSIGNMENT: AssignmentId = AssignmentId { allocation: AllocationId(57), group_index: 0 };
    const CHAIN_LEN: u32 = 40;

    fn boot_id(number: u128) -> BootId {
        BootId::from_u128(number)
    }

    fn sample_entries() -> Vec<Entry> {
        let task_exited = |position| Entry::TaskExited {
            position,
            cause: ExitCause::Exited(position as i32),
            was_stopped: false,
            failed_local_rank: None,
        };
        let process = MainProcessRecord { local_rank: Some(0), pid: 77, start_ticks: 5 };
        vec![
            Entry::Created { id: ASSIGNMENT, job: JobId(1), boot_id: boot_id(1), created_at_ms: 0 },
            Entry::Prepared,
            Entry::StartReceived(CHAIN_LEN),
            Entry::Starting(0),
            Entry::Started { position: 0, processes: vec![process] },
            Entry::RankExited {
                position: 0,
                local_rank: Some(0),
                cause: ExitCause::Exited(0),
                exited_at_ms: 9,
            },
            task_exited(0),
            Entry::Starting(1),
        ]
    }

    fn write_record(path: &Path, entries: &[Entry]) {
        let mut writer = RecordWriter::create(path).unwrap();
        for entry in entries {
            writer.append(entry).unwrap();
        }
    }

    #[test]
    fn reading_a_record_applies_its_entries_in_order() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        write_record(&path, &sample_entries());
        let state = RecordedState::read(&path).unwrap();
        assert_eq!(
            (state.started_or_starting_count, state.started_count, state.startable_count),
            (2, 1, CHAIN_LEN)
        );
        assert_eq!(state.main_processes[0].pid, 77);
        let observe = |is_alive| {
            state.to_observed_shim(ASSIGNMENT, is_alive, boot_id(1), CHAIN_LEN, Some(CHAIN_LEN), 0)
        };
        let live_shim = observe(true);
        assert_eq!((live_shim.started_count, live_shim.exits.len()), (1, 1));
        let dead_shim = observe(false);
        assert_eq!(dead_shim.started_count, 2, "the second task may have started");
    }

    #[test]
    fn after_a_reboot_tasks_that_may_have_run_ahead_count_as_started() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        let entries_until_prepared = &sample_entries()[..2];
        write_record(&path, entries_until_prepared);
        let state = RecordedState::read(&path).unwrap();
        let observe_after_reboot = |requested_start_count, durable_exit_count| {
            let is_alive = false;
            state.to_observed_shim(
                ASSIGNMENT,
                is_alive,
                boot_id(2),
                CHAIN_LEN,
                requested_start_count,
                durable_exit_count,
            )
        };
        let with_start_request = observe_after_reboot(Some(CHAIN_LEN), 3);
        assert_eq!(
            (with_start_request.has_received_start, with_start_request.startable_count),
            (true, CHAIN_LEN)
        );
        assert_eq!(with_start_request.started_count, 3 + SHIM_STARTS_AHEAD_MAX);
        let without_start_request = observe_after_reboot(None, 0);
        assert_eq!(
            (without_start_request.has_received_start, without_start_request.started_count),
            (false, 0)
        );
    }

    #[test]
    fn a_damaged_record_counts_all_tasks_as_started() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        write_record(&path, &sample_entries());
        let mut bytes = std::fs::read(&path).unwrap();
        let offset_in_first_frame = frames::FILE_HEADER_LEN + 14;
        bytes[offset_in_first_frame] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        let state = RecordedState::read(&path).unwrap();
        assert!(state.is_damaged);
        let is_alive = false;
        let observed = state.to_observed_shim(ASSIGNMENT, is_alive, boot_id(1), CHAIN_LEN, None, 0);
        assert_eq!(observed.started_count, CHAIN_LEN);
    }

    #[test]
    fn a_frame_of_an_unknown_kind_is_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        let mut writer = RecordWriter::create(&path).unwrap();
        let mut unknown_frame = Vec::new();
        writer.checksum_chain.append_frame(KNOWN_FRAME_KIND_MAX + 1, b"\xff", &mut unknown_frame);
        writer.unwritten_frames.extend(unknown_frame);
        writer.append(&Entry::Prepared).unwrap();
        let state = RecordedState::read(&path).unwrap();
        assert!(state.is_prepared && !state.is_damaged);
    }
}
