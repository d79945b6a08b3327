//! This coordinator's own executable, the `yard` program that new machines download, and the limits
//! on concurrent downloads. The downloads are served by `provisioning/program.rs`.

use crate::env::{Env, run_blocking};
use crate::limits::{PROGRAM_DOWNLOADS_MAX, PROGRAM_DOWNLOADS_PER_MACHINE_MAX};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::OnceCell;
use yard_common::id::MachineId;
use yard_runtime::digest::{Hash, Sha256};

/// The running executable, even after an upgrade has replaced its file.
const EXECUTABLE_PATH: &str = "/proc/self/exe";

/// The number of bytes that are read at a time.
const CHUNK_BYTES: u64 = 256 * 1024;

/// This coordinator's executable, and the downloads of it that are in progress.
#[derive(Default)]
pub(crate) struct ServedExecutable {
    executable: OnceCell<Executable>,
    /// The downloading machine of each download in progress. A machine can appear several times.
    downloads: Mutex<Vec<MachineId>>,
}

/// The opened executable.
#[derive(Clone)]
pub(crate) struct Executable {
    file: Arc<File>,
    pub(crate) size_bytes: u64,
    /// The digest of the whole file.
    pub(crate) sha256: Hash,
}

impl ServedExecutable {
    /// Returns the executable, which is opened and hashed on first use.
    pub(crate) async fn open(&self, env: &dyn Env) -> io::Result<&Executable> {
        let open = || Executable::open(Path::new(EXECUTABLE_PATH));
        self.executable.get_or_try_init(|| run_blocking(env, open)).await
    }

    fn lock_downloads(&self) -> MutexGuard<'_, Vec<MachineId>> {
        self.downloads.lock()
    }

    /// Registers a download. Returns false if a limit is reached.
    pub(crate) fn try_begin_download(&self, machine: MachineId) -> bool {
        let mut downloads = self.lock_downloads();
        let machine_download_count = downloads.iter().filter(|other| **other == machine).count();
        let is_allowed = downloads.len() < PROGRAM_DOWNLOADS_MAX
            && machine_download_count < PROGRAM_DOWNLOADS_PER_MACHINE_MAX;
        if is_allowed {
            downloads.push(machine);
        }
        is_allowed
    }

    /// Unregisters a download that [`Self::try_begin_download`] has admitted.
    pub(crate) fn finish_download(&self, machine: MachineId) {
        let mut downloads = self.lock_downloads();
        if let Some(position) = downloads.iter().position(|other| *other == machine) {
            downloads.swap_remove(position);
        }
    }
}

impl Executable {
    pub(crate) fn open(path: &Path) -> io::Result<Executable> {
        let file = Arc::new(File::open(path)?);
        let mut executable =
            Executable { size_bytes: file.metadata()?.len(), file, sha256: [0; 32] };
        let mut hasher = Sha256::default();
        for offset in (0..executable.size_bytes).step_by(CHUNK_BYTES as usize) {
            hasher.update(&executable.read_chunk(offset)?);
        }
        executable.sha256 = hasher.finish();
        Ok(executable)
    }

    pub(crate) fn read_chunk(&self, offset: u64) -> io::Result<Bytes> {
        let mut chunk = vec![0; CHUNK_BYTES.min(self.size_bytes - offset) as usize];
        self.file.read_exact_at(&mut chunk, offset)?;
        Ok(chunk.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downloads_are_limited_per_machine_and_in_total() {
        let executable = ServedExecutable::default();
        let admitted_for_one_machine = (0..=PROGRAM_DOWNLOADS_PER_MACHINE_MAX)
            .filter(|_| executable.try_begin_download(MachineId(0)));
        assert_eq!(admitted_for_one_machine.count(), PROGRAM_DOWNLOADS_PER_MACHINE_MAX);
        let admitted_for_others =
            (1..100).filter(|id| executable.try_begin_download(MachineId(*id)));
        assert_eq!(
            admitted_for_others.count(),
            PROGRAM_DOWNLOADS_MAX - PROGRAM_DOWNLOADS_PER_MACHINE_MAX
        );
        executable.finish_download(MachineId(0));
        assert!(
            executable.try_begin_download(MachineId(100))
                && !executable.try_begin_download(MachineId(101))
        );
    }
}
