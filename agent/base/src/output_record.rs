//! The record of the files that a node keeps for an attempt that has ended. It is stored with the
//! attempt's logs, and is removed with them.

use minicbor::{Decode, Encode};
use std::fs::File;
use std::io;
use std::path::Path;
use yard_common::id::MemberId;
use yard_common::limits::DETAIL_BYTES_MAX;
use yard_core::agent::AssignmentId;
use yard_runtime::files::{self, PRIVATE};

const RECORD: &str = ".outputs";

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Record {
    /// Until when the attempt's directory is guaranteed to stay, in milliseconds since 1970.
    #[n(0)]
    pub(crate) until_wall_ms: u64,
    #[n(1)]
    pub(crate) assignment: AssignmentId,
    /// The account that owns the files; none: that of the agent.
    #[n(2)]
    pub(crate) login: Option<String>,
    #[n(3)]
    pub(crate) outputs: Vec<KeptOutput>,
    #[n(4)]
    pub(crate) undeclared: Option<Undeclared>,
}

/// A declared output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct KeptOutput {
    #[n(0)]
    pub(crate) name: String,
    /// What went wrong when it was collected; empty: nothing.
    #[n(1)]
    pub(crate) note: String,
    /// The coordinators that have received a copy.
    #[n(2)]
    pub(crate) holders: Vec<MemberId>,
    /// Why the last copy failed; empty: it did not.
    #[n(3)]
    pub(crate) copy_problem: String,
}

/// Files from the working directory that are in no output.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Undeclared {
    /// The name of their directory among the outputs.
    #[n(0)]
    pub(crate) name: String,
    /// What went wrong when they were collected; empty: nothing.
    #[n(1)]
    pub(crate) note: String,
    /// When they are deleted, in milliseconds since 1970.
    #[n(2)]
    pub(crate) until_wall_ms: u64,
}

impl Record {
    /// Reads the record in an attempt's directory; none: the attempt runs, or has left no files.
    pub(crate) fn read(attempt: &Path) -> Option<Record> {
        minicbor::decode(&files::read(&attempt.join(RECORD), DETAIL_BYTES_MAX).ok()?).ok()
    }

    /// Replaces the record by a function of the stored one. Several assignments of one gang may
    /// share the directory, so it is locked meanwhile.
    pub(crate) fn update(
        attempt: &Path,
        change: impl FnOnce(Option<Record>) -> Record,
    ) -> io::Result<()> {
        let directory = File::open(attempt)?;
        // The job's user can open the directory too, so the wait for its lock is bounded.
        for _ in 0..100 {
            if directory.try_lock().is_ok() {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        let stored = Record::read(attempt);
        let record = change(stored.clone());
        if stored.as_ref() == Some(&record) {
            return Ok(());
        }
        let bytes = minicbor::to_vec(&record).map_err(io::Error::other)?;
        files::write_durably(&attempt.join(RECORD), &bytes, PRIVATE).map_err(io::Error::other)
    }

    pub(crate) fn output(&self, name: &str) -> Option<&KeptOutput> {
        self.outputs.iter().find(|output| output.name == name)
    }
}
