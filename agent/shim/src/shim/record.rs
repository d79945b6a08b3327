//! The record of a shim: an append-only file that the agent reads if the shim has died.
//!
//! Format 1: see `yard_agent_base::frames`. The magic is `yardshim`, and a frame's kind is the
//! number of its [`Entry`]. Numbers are never reused, and older readers skip new ones.
//!
//! Order: `Starting` before a fork, `Started` with the processes after it, `RankEnded` and `Ended`
//! before anything is reaped.

use crate::limits::{SHIM_RECORD_FILE_BYTES_MAX, SHIM_STARTS_AHEAD};
use minicbor::{Decode, Encode};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use thiserror::Error;
use yard_agent_base::frames::{self, Chain as Link, End};
use yard_common::ExitCause;
use yard_common::id::{BootId, JobId};
use yard_core::agent::{AssignmentId, Ending, Found};
use yard_runtime::reserved_space::is_full;

const MAGIC: [u8; 8] = *b"yardshim";
const VERSION: u32 = 1;
/// The highest kind that this release knows.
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
    /// The agent ordered the start of this many tasks.
    #[n(4)]
    StartGiven(#[n(0)] u32),
    /// The task at this position is about to start.
    #[n(5)]
    Starting(#[n(0)] u32),
    /// The task at this position did not start after all: no process ran under a valid lease.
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
        /// Whether a stop or kill had been ordered.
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
    /// The fencing deadline had advanced to this time of the boot clock.
    #[n(13)]
    Deadline(#[n(0)] u64),
    /// No process is left.
    #[n(14)]
    Reaped,
}

/// A main process: a rank's, or a launcher's.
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
    /// The agent ordered it.
    #[n(0)]
    Ordered,
    /// The deadline of the lease passed.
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
    chain: Link,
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
        let (header, chain) = frames::header(MAGIC, VERSION);
        file.write_all_at(&header, 0)?;
        Ok(Writer { file, chain, offset: header.len() as u64, pending: Vec::new() })
    }

    /// Appends an entry. It then survives a crash of the shim, though not yet of the node, unless
    /// it [waits for disk space](Writer::has_unwritten_entries).
    pub(super) fn append(&mut self, entry: &Entry) -> io::Result<()> {
        let body = minicbor::to_vec(entry).map_err(io::Error::other)?;
        self.chain.push(entry.kind(), &body, &mut self.pending);
        self.write_pending()
    }

    /// Whether entries are waiting for free disk space.
    pub(super) fn has_unwritten_entries(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Writes the pending frames. The next attempt overwrites a partial write.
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

/// The state that the entries of a record add up to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The boot during which the record was created.
    pub boot: Option<BootId>,
    /// Whether preparation has succeeded.
    pub prepared: bool,
    /// Why preparation failed.
    pub failed: Option<ExitCause>,
    /// Whether the agent has ordered the start.
    pub start_given: bool,
    /// Tasks that have started or may still start.
    pub len: u32,
    /// Tasks that started, or are about to.
    pub starting: u32,
    /// Tasks whose processes ran.
    pub started: u32,
    /// How each finished task ended, in chain order.
    pub endings: Vec<Ending>,
    /// Whether the stop signal was sent.
    pub signalled: bool,
    /// Why all processes are being killed.
    pub killing: Option<KillReason>,
    /// Whether no process is left.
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
            Entry::StartGiven(len) => {
                self.start_given = true;
                self.len = *len;
            }
            Entry::Starting(position) => self.starting = self.starting.max(position + 1),
            Entry::StartCancelled(position) => self.starting = *position,
            Entry::Started { position, processes } => {
                self.started = self.started.max(position + 1);
                self.processes.clone_from(processes);
            }
            Entry::Ended { position, status, stopped, rank } => {
                if *position as usize == self.endings.len() {
                    let ending = Ending { status: *status, stopped: *stopped, rank: *rank };
                    self.endings.push(ending);
                }
            }
            Entry::ChainTruncated(len) => self.len = self.len.min(*len),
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
        let len = std::fs::metadata(path)?.len();
        if len > SHIM_RECORD_FILE_BYTES_MAX {
            return Err(RecordError::TooLong(len));
        }
        let bytes = std::fs::read(path)?;
        let scan = frames::scan(&bytes, MAGIC, VERSION)?;
        let mut history = History { damaged: scan.end == End::Damaged, ..History::default() };
        for (kind, body) in scan.frames {
            match minicbor::decode(&bytes[body]) {
                Ok(entry) => history.apply(&entry),
                Err(_) if kind > KIND_MAX => {}
                Err(_) => history.damaged = true,
            }
        }
        Ok(history)
    }

    /// The state in which an agent finds this shim, whose chain has `chain_len` tasks. From the
    /// agent's own record, `ordered` is the number of tasks whose start it ordered, and `ended` the
    /// number of exits that it knows.
    #[must_use]
    pub fn recovered_state(
        &self,
        id: AssignmentId,
        alive: bool,
        boot: BootId,
        chain_len: u32,
        ordered: Option<u32>,
        ended: u32,
    ) -> Found {
        let mut found = Found {
            id,
            alive,
            prepared: self.prepared,
            start_given: self.start_given,
            started: if alive { self.started } else { self.starting.max(self.started) },
            len: self.len,
            endings: self.endings.clone(),
            failed: self.failed,
            // These have files of their own, so that the record stays small even if a job runs for
            // weeks.
            checkpoint: None,
            progress: None,
        };
        let rebooted = self.boot != Some(boot);
        if rebooted && let Some(len) = ordered {
            // The last entries may not have reached the disk. The exits that the agent made durable
            // limit how far the shim can have run ahead.
            found.start_given = true;
            found.len = len;
            let known_exits = ended.max(self.endings.len() as u32);
            let started_max = known_exits.saturating_add(SHIM_STARTS_AHEAD);
            found.started = found.started.max(started_max).min(len);
        }
        if self.damaged && !alive {
            found.start_given = true;
            found.len = chain_len;
            found.started = chain_len;
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;

    const ID: AssignmentId = AssignmentId { allocation: AllocationId(57), group: 0 };

    fn boot(number: u128) -> BootId {
        BootId::from_u128(number)
    }

    fn sample_entries() -> Vec<Entry> {
        let ended = |position| Entry::Ended {
            position,
            status: ExitCause::Exited(position as i32),
            stopped: false,
            rank: None,
        };
        let process = MainProcess { rank: Some(0), pid: 77, started: 5 };
        vec![
            Entry::Created { id: ID, job: JobId(1), boot: boot(1), at_ms: 0 },
            Entry::Prepared,
            Entry::StartGiven(40),
            Entry::Starting(0),
            Entry::Started { position: 0, processes: vec![process] },
            Entry::RankEnded { position: 0, rank: Some(0), status: ExitCause::Exited(0), at_ms: 9 },
            ended(0),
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
        let history = History::read(&path).unwrap();
        assert_eq!((history.starting, history.started, history.len), (2, 1, 40));
        assert_eq!(history.processes[0].pid, 77);
        let alive = history.recovered_state(ID, true, boot(1), 40, Some(40), 0);
        assert_eq!((alive.started, alive.endings.len()), (1, 1));
        let dead = history.recovered_state(ID, false, boot(1), 40, Some(40), 0);
        assert_eq!(dead.started, 2, "it may have started");
    }

    #[test]
    fn after_a_reboot_tasks_that_may_have_run_ahead_count_as_started() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        write(&path, &sample_entries()[..2]);
        let history = History::read(&path).unwrap();
        let found = history.recovered_state(ID, false, boot(2), 40, Some(40), 3);
        assert_eq!((found.start_given, found.len), (true, 40));
        assert_eq!(found.started, 3 + SHIM_STARTS_AHEAD);
        let never_ordered = history.recovered_state(ID, false, boot(2), 40, None, 0);
        assert_eq!((never_ordered.start_given, never_ordered.started), (false, 0));
    }

    #[test]
    fn damage_means_that_everything_may_have_started() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        write(&path, &sample_entries());
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[frames::HEADER_LEN + 14] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        let history = History::read(&path).unwrap();
        assert!(history.damaged);
        assert_eq!(history.recovered_state(ID, false, boot(1), 40, None, 0).started, 40);
    }

    #[test]
    fn a_kind_of_a_later_release_is_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        let mut writer = Writer::create(&path).unwrap();
        let mut bytes = Vec::new();
        writer.chain.push(KIND_MAX + 1, b"\xff", &mut bytes);
        writer.pending.extend(bytes);
        writer.append(&Entry::Prepared).unwrap();
        let history = History::read(&path).unwrap();
        assert!(history.prepared && !history.damaged);
    }
}
