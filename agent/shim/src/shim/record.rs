//! The record of a shim: an append-only file that the agent reads if the shim has died.
//!
//! The file uses version 1 of the format in `yard_agent_base::frames`. The magic is `yardshim`, and
//! a frame's kind is the number of its [`Entry`]. Numbers are never reused, and older readers skip
//! new ones.
//!
//! **Write order:** `Starting` is written before the fork, and `Started` after it. `RankExited` and
//! `TaskExited` are written before any of their processes is reaped.

use crate::limits::{SHIM_RECORD_FILE_BYTES_MAX, SHIM_STARTS_AHEAD};
use minicbor::{Decode, Encode};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use thiserror::Error;
use yard_agent_base::frames::{self, Chain, End};
use yard_common::ExitCause;
use yard_common::id::{BootId, JobId};
use yard_core::agent::{AssignmentId, Ending, Found};
use yard_runtime::reserved_space::is_full;

const MAGIC: [u8; 8] = *b"yardshim";
const VERSION: u32 = 1;
/// The highest frame kind that this release knows.
const KIND_MAX: u16 = 14;

/// One entry of the record.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Entry {
    /// The first entry, which identifies the assignment.
    #[n(1)]
    Created {
        /// The assignment.
        #[n(0)]
        id: AssignmentId,
        /// Its job.
        #[n(1)]
        job: JobId,
        /// The node's boot id.
        #[n(2)]
        boot: BootId,
        /// The creation time, by the boot clock.
        #[n(3)]
        at_ms: u64,
    },
    /// Preparation succeeded.
    #[n(2)]
    Prepared,
    /// Preparation failed.
    #[n(3)]
    Failed(#[n(0)] ExitCause),
    /// The agent's start command arrived, for this many tasks of the chain.
    #[n(4)]
    StartGiven(#[n(0)] u32),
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
        /// Its main processes.
        #[n(1)]
        processes: Vec<MainProcess>,
    },
    /// A main process has exited.
    #[n(8)]
    RankEnded {
        /// The task's position in the chain.
        #[n(0)]
        position: u32,
        /// Its local rank; `None` for a launcher.
        #[n(1)]
        rank: Option<u32>,
        /// Its exit status.
        #[n(2)]
        status: ExitCause,
        /// When the exit was observed, by the boot clock.
        #[n(3)]
        at_ms: u64,
    },
    /// The task has finished on this node.
    #[n(9)]
    Ended {
        /// The task's position in the chain.
        #[n(0)]
        position: u32,
        /// The cause of the first failure, or success.
        #[n(1)]
        status: ExitCause,
        /// Whether a stop or a kill had been requested.
        #[n(2)]
        stopped: bool,
        /// The local rank that failed first.
        #[n(3)]
        rank: Option<u32>,
    },
    /// No task from this position on will start.
    #[n(10)]
    ChainTruncated(#[n(0)] u32),
    /// The stop signal was sent.
    #[n(11)]
    Signalled,
    /// All processes are being killed.
    #[n(12)]
    Killing(#[n(0)] KillReason),
    /// The fencing deadline has advanced to this time of the boot clock. Only for diagnosis.
    #[n(13)]
    Deadline(#[n(0)] u64),
    /// All processes of the assignment have been reaped.
    #[n(14)]
    Reaped,
}

/// A process that the shim itself starts for a task: a rank or a launcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MainProcess {
    /// Its local rank; `None` for a launcher.
    #[n(0)]
    pub rank: Option<u32>,
    /// Its process id.
    #[n(1)]
    pub pid: i32,
    /// Its start time in ticks since boot, which distinguishes it from a later process with that
    /// id.
    #[n(2)]
    pub started: u64,
}

/// Why all processes are killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum KillReason {
    /// The agent requested the kill.
    #[n(0)]
    Ordered,
    /// The fencing deadline passed without a renewal of the lease.
    #[n(1)]
    Deadline,
    /// The assignment exceeded its disk quota.
    #[n(2)]
    Disk,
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
    TooLong(u64),
}

impl Entry {
    fn kind(&self) -> u16 {
        match self {
            Entry::Created { .. } => 1,
            Entry::Prepared => 2,
            Entry::Failed(_) => 3,
            Entry::StartGiven(_) => 4,
            Entry::Starting(_) => 5,
            Entry::StartCancelled(_) => 6,
            Entry::Started { .. } => 7,
            Entry::RankEnded { .. } => 8,
            Entry::Ended { .. } => 9,
            Entry::ChainTruncated(_) => 10,
            Entry::Signalled => 11,
            Entry::Killing(_) => 12,
            Entry::Deadline(_) => 13,
            Entry::Reaped => KIND_MAX,
        }
    }
}

/// Appends to the record. If the disk is full, entries wait in memory, and running tasks are not
/// stopped. The shim still applies such entries, and reports them to the agent.
#[derive(Debug)]
pub(super) struct Writer {
    file: File,
    chain: Chain,
    /// The file offset of the next frame.
    offset: u64,
    /// Frames that wait for free disk space.
    pending: Vec<u8>,
}

impl Writer {
    /// Creates the file, which must not exist.
    pub(super) fn create(path: &Path) -> io::Result<Writer> {
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(0o600);
        let file = options.open(path)?;
        let (header, checksum_chain) = frames::header(MAGIC, VERSION);
        file.write_all_at(&header, 0)?;
        Ok(Writer { file, chain: checksum_chain, offset: header.len() as u64, pending: Vec::new() })
    }

    /// Appends an entry. It then survives a crash of the shim, though not yet of the node, unless
    /// it [waits for disk space](Self::has_unwritten_entries).
    pub(super) fn append(&mut self, entry: &Entry) -> io::Result<()> {
        let body = minicbor::to_vec(entry).map_err(io::Error::other)?;
        self.chain.push(entry.kind(), &body, &mut self.pending);
        self.write_pending()
    }

    /// Whether entries are waiting for free disk space.
    pub(super) fn has_unwritten_entries(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Writes the unwritten frames. If the disk is full, they stay in memory, and the next call
    /// overwrites any partial write.
    fn write_pending(&mut self) -> io::Result<()> {
        match self.file.write_all_at(&self.pending, self.offset) {
            Err(error) if is_full(&error) => Ok(()),
            Err(error) => Err(error),
            Ok(()) => {
                self.offset += self.pending.len() as u64;
                self.pending.clear();
                Ok(())
            }
        }
    }

    /// Flushes all entries to disk. Returns `false` if the disk is full.
    pub(super) fn sync(&mut self) -> io::Result<bool> {
        self.write_pending()?;
        if self.has_unwritten_entries() {
            return Ok(false);
        }
        self.file.sync_data().map(|()| true)
    }
}

/// The state of a shim, as obtained by applying the entries of its record in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The boot during which the record was created.
    pub boot: Option<BootId>,
    /// Whether preparation has succeeded.
    pub prepared: bool,
    /// Why preparation failed.
    pub failed: Option<ExitCause>,
    /// Whether the agent's start command has arrived.
    pub start_given: bool,
    /// The number of tasks that have started or may still start.
    pub len: u32,
    /// The number of tasks that have started or are about to start.
    pub starting: u32,
    /// The number of tasks whose processes have started.
    pub started: u32,
    /// How each finished task exited, in chain order.
    pub endings: Vec<Ending>,
    /// Whether the stop signal was sent.
    pub signalled: bool,
    /// Why all processes are being killed.
    pub killing: Option<KillReason>,
    /// Whether all processes of the assignment have been reaped.
    pub reaped: bool,
    /// Main processes of the last task that started.
    pub processes: Vec<MainProcess>,
    /// Whether a part of the file cannot be read.
    pub damaged: bool,
}

impl History {
    /// Applies one entry.
    pub(super) fn apply(&mut self, entry: &Entry) {
        match entry {
            Entry::Created { boot, .. } => self.boot = Some(*boot),
            Entry::Prepared => self.prepared = true,
            Entry::Failed(cause) => self.failed = Some(*cause),
            Entry::StartGiven(task_count) => {
                self.start_given = true;
                self.len = *task_count;
            }
            Entry::Starting(position) => self.starting = self.starting.max(position + 1),
            Entry::StartCancelled(position) => self.starting = *position,
            Entry::Started { position, processes } => {
                self.started = self.started.max(position + 1);
                self.processes.clone_from(processes);
            }
            Entry::Ended { position, status, stopped: was_stopped, rank: failed_rank } => {
                if *position as usize == self.endings.len() {
                    let exit =
                        Ending { status: *status, stopped: *was_stopped, rank: *failed_rank };
                    self.endings.push(exit);
                }
            }
            Entry::ChainTruncated(task_count) => self.len = self.len.min(*task_count),
            Entry::Signalled => self.signalled = true,
            Entry::Killing(reason) => self.killing = Some(*reason),
            Entry::Reaped => self.reaped = true,
            Entry::RankEnded { .. } | Entry::Deadline(_) => {}
        }
    }

    /// Reads a record file. A torn tail, and all entries after a corrupt frame, are ignored.
    ///
    /// # Errors
    /// If the file cannot be read, is too large, or has an invalid header.
    pub fn read(path: &Path) -> Result<History, RecordError> {
        let file_bytes = std::fs::metadata(path)?.len();
        if file_bytes > SHIM_RECORD_FILE_BYTES_MAX {
            return Err(RecordError::TooLong(file_bytes));
        }
        let bytes = std::fs::read(path)?;
        let parsed_file = frames::scan(&bytes, MAGIC, VERSION)?;
        let mut state = History { damaged: parsed_file.end == End::Damaged, ..History::default() };
        for (kind, body_range) in parsed_file.frames {
            match minicbor::decode(&bytes[body_range]) {
                Ok(entry) => state.apply(&entry),
                Err(_) if kind > KIND_MAX => {}
                Err(_) => state.damaged = true,
            }
        }
        Ok(state)
    }

    /// Returns the state in which an agent finds this shim, whose chain has `chain_len` tasks.
    /// Every task that may have started counts as started.
    ///
    /// `requested_starts` and `durable_exits` come from the agent's own record: the number of tasks
    /// that the agent told the shim to start, and the number of exits that the agent has saved.
    #[must_use]
    pub fn recovered_state(
        &self,
        id: AssignmentId,
        is_alive: bool,
        current_boot: BootId,
        chain_len: u32,
        requested_starts: Option<u32>,
        durable_exits: u32,
    ) -> Found {
        let mut observed = Found {
            id,
            alive: is_alive,
            prepared: self.prepared,
            start_given: self.start_given,
            started: if is_alive { self.started } else { self.starting.max(self.started) },
            len: self.len,
            endings: self.endings.clone(),
            failed: self.failed,
            // The checkpoint and the progress have separate files, so that the record stays small
            // even if a job runs for weeks.
            checkpoint: None,
            progress: None,
        };
        let has_rebooted = self.boot != Some(current_boot);
        if has_rebooted && let Some(requested_len) = requested_starts {
            // The last entries may not have reached the disk. The exits that the agent made durable
            // limit how far the shim can have run ahead.
            observed.start_given = true;
            observed.len = requested_len;
            let known_exits = durable_exits.max(self.endings.len() as u32);
            let started_max = known_exits.saturating_add(SHIM_STARTS_AHEAD);
            observed.started = observed.started.max(started_max).min(requested_len);
        }
        if self.damaged && !is_alive {
            observed.start_given = true;
            observed.len = chain_len;
            observed.started = chain_len;
        }
        observed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;

    const ID: AssignmentId = AssignmentId { allocation: AllocationId(57), group: 0 };
    const CHAIN_LEN: u32 = 40;

    fn boot(number: u128) -> BootId {
        BootId::from_u128(number)
    }

    fn sample_entries() -> Vec<Entry> {
        let task_exited = |position| Entry::Ended {
            position,
            status: ExitCause::Exited(position as i32),
            stopped: false,
            rank: None,
        };
        let process = MainProcess { rank: Some(0), pid: 77, started: 5 };
        vec![
            Entry::Created { id: ID, job: JobId(1), boot: boot(1), at_ms: 0 },
            Entry::Prepared,
            Entry::StartGiven(CHAIN_LEN),
            Entry::Starting(0),
            Entry::Started { position: 0, processes: vec![process] },
            Entry::RankEnded { position: 0, rank: Some(0), status: ExitCause::Exited(0), at_ms: 9 },
            task_exited(0),
            Entry::Starting(1),
        ]
    }

    fn write(path: &Path, entries: &[Entry]) {
        let mut writer = Writer::create(path).unwrap();
        for entry in entries {
            writer.append(entry).unwrap();
        }
    }

    #[test]
    fn written_entries_add_up_to_the_history() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        write(&path, &sample_entries());
        let state = History::read(&path).unwrap();
        assert_eq!((state.starting, state.started, state.len), (2, 1, CHAIN_LEN));
        assert_eq!(state.processes[0].pid, 77);
        let recover =
            |is_alive| state.recovered_state(ID, is_alive, boot(1), CHAIN_LEN, Some(CHAIN_LEN), 0);
        let live_shim = recover(true);
        assert_eq!((live_shim.started, live_shim.endings.len()), (1, 1));
        let dead_shim = recover(false);
        assert_eq!(dead_shim.started, 2, "the second task may have started");
    }

    #[test]
    fn after_a_reboot_tasks_that_may_have_run_ahead_count_as_started() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        let entries_until_prepared = &sample_entries()[..2];
        write(&path, entries_until_prepared);
        let state = History::read(&path).unwrap();
        let recover_after_reboot = |requested_starts, durable_exits| {
            let is_alive = false;
            state.recovered_state(ID, is_alive, boot(2), CHAIN_LEN, requested_starts, durable_exits)
        };
        let with_start_request = recover_after_reboot(Some(CHAIN_LEN), 3);
        assert_eq!((with_start_request.start_given, with_start_request.len), (true, CHAIN_LEN));
        assert_eq!(with_start_request.started, 3 + SHIM_STARTS_AHEAD);
        let without_start_request = recover_after_reboot(None, 0);
        assert_eq!((without_start_request.start_given, without_start_request.started), (false, 0));
    }

    #[test]
    fn damage_means_that_everything_may_have_started() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        write(&path, &sample_entries());
        let mut bytes = std::fs::read(&path).unwrap();
        let offset_in_first_frame = frames::HEADER_LEN + 14;
        bytes[offset_in_first_frame] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        let state = History::read(&path).unwrap();
        assert!(state.damaged);
        let is_alive = false;
        let observed = state.recovered_state(ID, is_alive, boot(1), CHAIN_LEN, None, 0);
        assert_eq!(observed.started, CHAIN_LEN);
    }

    #[test]
    fn a_kind_of_a_later_release_is_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        let mut writer = Writer::create(&path).unwrap();
        let mut unknown_frame = Vec::new();
        writer.chain.push(KIND_MAX + 1, b"\xff", &mut unknown_frame);
        writer.pending.extend(unknown_frame);
        writer.append(&Entry::Prepared).unwrap();
        let state = History::read(&path).unwrap();
        assert!(state.prepared && !state.damaged);
    }
}
