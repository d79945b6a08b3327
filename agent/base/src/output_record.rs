//! The record of the files that a node keeps for a finished attempt. It is stored with the
//! attempt's logs, and is removed with them.

use minicbor::{Decode, Encode};
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;
use yard_common::id::MemberId;
use yard_common::limits::DETAIL_BYTES_MAX;
use yard_core::agent::AssignmentId;
use yard_runtime::files::{self, PRIVATE};

const RECORD: &str = ".outputs";
const LOCK_TRIES: u32 = 100;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The outputs that a node keeps of one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Record {
    /// Until when the attempt's directory is guaranteed to stay, in milliseconds since 1970.
    #[n(0)]
    pub until_wall_ms: u64,
    /// The assignment that ran the attempt.
    #[n(1)]
    pub assignment: AssignmentId,
    /// The account that owns the files; `None` for the agent's account.
    #[n(2)]
    pub login: Option<String>,
    /// The declared outputs.
    #[n(3)]
    pub outputs: Vec<KeptOutput>,
    /// New files that belong to no declared output.
    #[n(4)]
    pub undeclared: Option<Undeclared>,
}

/// A declared output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeptOutput {
    /// The name of the output.
    #[n(0)]
    pub name: String,
    /// The error from collecting the output; empty if there was none.
    #[n(1)]
    pub note: String,
    /// The coordinators that have received a copy.
    #[n(2)]
    pub holders: Vec<MemberId>,
    /// Why the last copy failed; empty if it succeeded.
    #[n(3)]
    pub copy_problem: String,
}

/// Files from the working directory that belong to no declared output.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Undeclared {
    /// The name of their directory among the outputs.
    #[n(0)]
    pub name: String,
    /// The error from collecting the files; empty if there was none.
    #[n(1)]
    pub note: String,
    /// When they are deleted, in milliseconds since 1970.
    #[n(2)]
    pub until_wall_ms: u64,
}

impl Record {
    /// Reads the record in an attempt's directory; `None` if the attempt is still running, or has
    /// left no files.
    pub fn read(attempt_dir: &Path) -> Option<Record> {
        minicbor::decode(&files::read(&attempt_dir.join(RECORD), DETAIL_BYTES_MAX).ok()?).ok()
    }

    /// Replaces the record with the result of `change`. The directory is locked meanwhile, since
    /// several assignments of one gang may share it.
    pub fn update(
        attempt_dir: &Path,
        change: impl FnOnce(Option<Record>) -> Record,
    ) -> io::Result<()> {
        let directory = File::open(attempt_dir)?;
        // The job's user can lock the directory too, so wait for one second at most, and then
        // continue without the lock.
        for _ in 0..LOCK_TRIES {
            if directory.try_lock().is_ok() {
                break;
            }
            std::thread::sleep(LOCK_RETRY_INTERVAL);
        }
        let stored = Record::read(attempt_dir);
        let record = change(stored.clone());
        if stored.as_ref() == Some(&record) {
            return Ok(());
        }
        let bytes = minicbor::to_vec(&record).map_err(io::Error::other)?;
        files::write_durably(&attempt_dir.join(RECORD), &bytes, PRIVATE).map_err(io::Error::other)
    }

    /// The output with this name.
    pub fn output(&self, name: &str) -> Option<&KeptOutput> {
        self.outputs.iter().find(|output| output.name == name)
    }
}
