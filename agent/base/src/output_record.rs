//! The record of the files that a node keeps for a finished attempt. It is stored with the
//! attempt's logs, and is removed with them.

use crate::flush::FlushBatch;
use minicbor::{Decode, Encode};
use std::fs::File;
use std::io;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;
use yard_common::id::MemberId;
use yard_common::limits::ASSIGNMENT_DETAIL_BYTES_MAX;
use yard_core::agent::AssignmentId;
use yard_runtime::files::{self, PRIVATE_MODE};

pub(crate) const FILE_NAME: &str = ".outputs";
const LOCK_TRIES_MAX: u32 = 100;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The outputs of one attempt that are stored on this node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OutputRecord {
    /// Until when the attempt's directory is guaranteed to stay, in milliseconds since 1970.
    /// Outputs stay longer, until they are released or expire.
    #[n(0)]
    pub kept_until_wall_ms: u64,
    /// The assignment that ran the attempt.
    #[n(1)]
    pub assignment: AssignmentId,
    /// The account that owns the files; `None` for the agent's account.
    #[n(2)]
    pub login: Option<String>,
    /// The declared outputs.
    #[n(3)]
    pub outputs: Vec<DeclaredOutput>,
    /// New files that belong to no declared output.
    #[n(4)]
    pub undeclared_files: Option<UndeclaredFiles>,
    /// The contents of the outputs and of the undeclared files, which are on disk. Empty if the
    /// node could not read them, or an agent before 0.27.0 wrote the record.
    #[n(5)]
    #[cbor(default)]
    pub seals: Vec<crate::output_seal::OutputSeal>,
}

/// A declared output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeclaredOutput {
    /// The name of the output.
    #[n(0)]
    pub name: String,
    /// The error from collecting the output; empty if there was none.
    #[n(1)]
    pub collection_error: String,
    /// The coordinators that have received a copy.
    #[n(2)]
    pub coordinators_with_copy: Vec<MemberId>,
    /// Why the last copy failed; empty if it succeeded.
    #[n(3)]
    pub copy_error: String,
    /// When the output is deleted, in milliseconds since 1970; `None` for never.
    #[n(4)]
    pub expires_at_wall_ms: Option<u64>,
    /// Whether the node may delete the output with the logs: two coordinators or the bucket have
    /// it, or its job was removed.
    #[n(5)]
    #[cbor(default)]
    pub is_released: bool,
}

/// Files from the working directory that belong to no declared output.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UndeclaredFiles {
    /// The name of their directory among the outputs.
    #[n(0)]
    pub name: String,
    /// The error from collecting the files; empty if there was none.
    #[n(1)]
    pub collection_error: String,
    /// When they are deleted, in milliseconds since 1970.
    #[n(2)]
    pub expires_at_wall_ms: u64,
}

impl OutputRecord {
    /// Reads the record in an attempt's directory. Returns `None` if the attempt is still running
    /// or has left no files, or if the record is unreadable.
    pub fn read(attempt_dir: &Path) -> Option<OutputRecord> {
        minicbor::decode(
            &files::read(&attempt_dir.join(FILE_NAME), ASSIGNMENT_DETAIL_BYTES_MAX).ok()?,
        )
        .ok()
    }

    /// Whether an attempt's directory has a record, even an unreadable one.
    pub fn exists(attempt_dir: &Path) -> bool {
        attempt_dir.join(FILE_NAME).exists()
    }

    /// Replaces the record with the result of `change`. The directory is locked meanwhile, since
    /// several assignments of one gang may share it.
    pub fn update(
        attempt_dir: &Path,
        change: impl FnOnce(Option<OutputRecord>) -> OutputRecord,
    ) -> io::Result<()> {
        let directory = File::open(attempt_dir)?;
        // The job's user can lock the directory too, so wait for one second at most, and then
        // continue without the lock.
        for _ in 0..LOCK_TRIES_MAX {
            if directory.try_lock().is_ok() {
                break;
            }
            std::thread::sleep(LOCK_RETRY_INTERVAL);
        }
        let stored_record = OutputRecord::read(attempt_dir);
        let record = change(stored_record.clone());
        if stored_record.as_ref() == Some(&record) {
            return Ok(());
        }
        let bytes = minicbor::to_vec(&record).map_err(io::Error::other)?;
        files::write_durably(&attempt_dir.join(FILE_NAME), &bytes, PRIVATE_MODE)
            .map_err(io::Error::other)
    }

    /// Stores the record. An attempt's first record is added to `batch`, and a crash may damage it
    /// until that is flushed.
    ///
    /// # Errors
    /// If the record cannot be written.
    pub fn store(self, attempt_dir: &Path, batch: &mut FlushBatch) -> io::Result<()> {
        let bytes = minicbor::to_vec(&self).map_err(io::Error::other)?;
        let path = attempt_dir.join(FILE_NAME);
        let file = File::options().write(true).create_new(true).mode(PRIVATE_MODE).open(&path);
        match file.and_then(|mut file| file.write_all(&bytes)) {
            Ok(()) => batch.add_path(&path),
            Err(_) => OutputRecord::update(attempt_dir, |_| self)?,
        }
        Ok(())
    }

    /// When the output or the undeclared files with this name expire; `u64::MAX` for never.
    pub fn expiry_wall_ms(&self, name: &str) -> u64 {
        match (self.find_output(name), &self.undeclared_files) {
            (Some(output), _) => output.expires_at_wall_ms.unwrap_or(u64::MAX),
            (None, Some(files)) if files.name == name => files.expires_at_wall_ms,
            (None, _) => self.kept_until_wall_ms,
        }
    }

    /// Whether the attempt has outputs or undeclared files.
    pub fn needs_copies(&self) -> bool {
        !self.outputs.is_empty() || self.undeclared_files.is_some()
    }

    /// The outputs that the node must keep, even after `kept_until_wall_ms`.
    pub fn held_outputs(&self, now_wall_ms: u64) -> impl Iterator<Item = &DeclaredOutput> {
        self.outputs.iter().filter(move |output| {
            !output.is_released && output.expires_at_wall_ms.is_none_or(|end| now_wall_ms <= end)
        })
    }

    /// The output with this name.
    pub fn find_output(&self, name: &str) -> Option<&DeclaredOutput> {
        self.outputs.iter().find(|output| output.name == name)
    }
}
