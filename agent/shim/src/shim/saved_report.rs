//! Saves the job's latest checkpoint report, and the latest progress report of a trial or batch
//! worker, in files. An agent reads them if it finds the shim dead. Each file holds a CRC-32
//! checksum, followed by the report in CBOR.

use super::CHECKPOINT_REPORT_FILE;
use super::message::FromShim;
use super::run::Shim;
use minicbor::{Decode, Encode};
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use yard_agent_base::checksummed;
use yard_agent_base::shim_dir::log;
use yard_core::agent::{CheckpointReport, Progress};

const PROGRESS_FILE: &str = "progress";

/// Reads the job's last reported checkpoint from a shim's directory.
pub fn read_checkpoint(shim_dir: &Path) -> Option<CheckpointReport> {
    read_report(&shim_dir.join(CHECKPOINT_REPORT_FILE))
}

/// When the shim accepted the report that [`read_checkpoint`] returns. This is the modification
/// time of the report's file, so it can be compared with those of other files.
#[must_use]
pub fn checkpoint_accepted_at(shim_dir: &Path) -> Option<std::time::SystemTime> {
    shim_dir.join(CHECKPOINT_REPORT_FILE).metadata().ok()?.modified().ok()
}

/// Reads the job's last reported progress from a shim's directory.
pub fn read_progress(shim_dir: &Path) -> Option<Progress> {
    read_report(&shim_dir.join(PROGRESS_FILE))
}

impl Shim {
    /// Saves the progress of a trial or a batch worker and sends it to the agent, unless it is
    /// unchanged.
    pub(super) fn report_progress(&mut self, progress: Progress) {
        let is_new = self.journal.last_progress.as_ref() != Some(&progress);
        let Some(sandbox) = self.sandbox.as_ref().filter(|_| is_new) else { return };
        if let Err(error) = write_report(&sandbox.shim_dir.join(PROGRESS_FILE), &progress) {
            // Remove the outdated file. Otherwise, an agent that finds the shim dead would prefer
            // that file to the newer report that is sent below.
            let _ = fs::remove_file(sandbox.shim_dir.join(PROGRESS_FILE));
            log(format_args!("cannot save the job's progress, keeping it in memory: {error}"));
        }
        self.journal.last_progress = Some(progress.clone());
        self.journal.report_to_agent(FromShim::Progress(progress));
    }
}

fn read_report<T: for<'b> Decode<'b, ()>>(path: &Path) -> Option<T> {
    // The file is not flushed, so a power loss may leave it corrupt.
    checksummed::decode(&fs::read(path).ok()?).ok()
}

pub(super) fn write_report(path: &Path, report: &impl Encode<()>) -> io::Result<()> {
    let temporary_path = path.with_extension("new");
    let mut file = fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary_path)?;
    file.write_all(&checksummed::encode(report))?;
    fs::rename(temporary_path, path)
}
