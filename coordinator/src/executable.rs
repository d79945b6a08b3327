//! This coordinator's own executable, which new machines download, and the limits on concurrent
//! downloads. `provisioning/program.rs` serves it.

use crate::env::{Env, run_blocking};
use crate::limits::{PROGRAM_DOWNLOADS_EACH_MAX, PROGRAM_DOWNLOADS_MAX};
use bytes::Bytes;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::OnceCell;
use yard_common::id::MachineId;
use yard_runtime::digest::{Hash, Sha256};

/// The running executable, even after an upgrade has replaced its file.
const EXECUTABLE: &str = "/proc/self/exe";

/// Bytes that are read at a time.
const CHUNK_BYTES: u64 = 256 * 1024;

/// This coordinator's executable, and the downloads of it that are in progress.
#[derive(Default)]
pub(crate) struct Program {
    executable: OnceCell<Executable>,
    /// One entry for each download in progress.
    downloads: Mutex<Vec<MachineId>>,
}

/// The opened executable.
#[derive(Clone)]
pub(crate) struct Executable {
    file: Arc<File>,
    pub(crate) bytes: u64,
    /// The digest of the whole file.
    pub(crate) sha256: Hash,
}

impl Program {
    /// Returns the executable, which is opened and hashed on first use.
    pub(crate) async fn open(&self, env: &dyn Env) -> io::Result<&Executable> {
        self.executable.get_or_try_init(|| run_blocking(env, Executable::open)).await
    }

    fn downloads(&self) -> MutexGuard<'_, Vec<MachineId>> {
        self.downloads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a download. Returns false if a limit is reached.
    pub(crate) fn begin(&self, machine: MachineId) -> bool {
        let mut downloads = self.downloads();
        let machine_downloads = downloads.iter().filter(|other| **other == machine).count();
        let is_allowed = downloads.len() < PROGRAM_DOWNLOADS_MAX
            && machine_downloads < PROGRAM_DOWNLOADS_EACH_MAX;
        if is_allowed {
            downloads.push(machine);
        }
        is_allowed
    }

    pub(crate) fn finish(&self, machine: MachineId) {
        let mut downloads = self.downloads();
        if let Some(position) = downloads.iter().position(|other| *other == machine) {
            downloads.swap_remove(position);
        }
    }
}

impl Executable {
    fn open() -> io::Result<Executable> {
        let file = Arc::new(File::open(EXECUTABLE)?);
        let mut executable = Executable { bytes: file.metadata()?.len(), file, sha256: [0; 32] };
        let mut hash = Sha256::default();
        for offset in (0..executable.bytes).step_by(CHUNK_BYTES as usize) {
            hash.update(&executable.chunk(offset)?);
        }
        executable.sha256 = hash.finish();
        Ok(executable)
    }

    pub(crate) fn chunk(&self, offset: u64) -> io::Result<Bytes> {
        let mut chunk = vec![0; CHUNK_BYTES.min(self.bytes - offset) as usize];
        self.file.read_exact_at(&mut chunk, offset)?;
        Ok(chunk.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downloads_are_limited_for_each_machine_and_in_all() {
        let program = Program::default();
        let admitted_for_one_machine =
            (0..=PROGRAM_DOWNLOADS_EACH_MAX).filter(|_| program.begin(MachineId(0)));
        assert_eq!(admitted_for_one_machine.count(), PROGRAM_DOWNLOADS_EACH_MAX);
        let admitted_for_others = (1..100).filter(|id| program.begin(MachineId(*id)));
        assert_eq!(admitted_for_others.count(), PROGRAM_DOWNLOADS_MAX - PROGRAM_DOWNLOADS_EACH_MAX);
        program.finish(MachineId(0));
        assert!(program.begin(MachineId(100)) && !program.begin(MachineId(101)));
    }
}
