//! Removes directories and cgroups on a dedicated thread, because these calls can block.
//! Directories that are large or cannot be removed are left in the trash directory for the
//! [`Sweeper`], which removes them in a separate process.

use super::trash::{CleanupFailure, Sweeper};
use crate::limits::{IN_PROCESS_REMOVAL_ENTRIES_MAX, NODE_ASSIGNMENTS_MAX, SWEEP_RETRY_DELAY_MS};
use std::collections::BTreeMap;
use std::fs::rename;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use yard_agent_base::cgroup::Cgroup;
use yard_agent_base::own_files;
use yard_agent_base::tree::{RemoveOutcome, remove};

/// The interval between tries to remove the cgroup of an exiting shim.
const CGROUP_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum number of tries to remove the cgroup of an exiting shim.
const CGROUP_REMOVAL_TRIES_MAX: u32 = 200;

/// A request to the cleanup thread.
#[derive(Debug)]
enum CleanupRequest {
    RemoveDirectory(PathBuf),
    RemoveCgroup(Cgroup),
    /// Retries all failed removals, including the trash entries that the [`Sweeper`] has
    /// quarantined because their removal crashed or hung.
    RetryAll,
}

/// The handle of the cleanup thread. Directories are first moved to the trash, so that their paths
/// can be reused immediately.
#[derive(Debug)]
pub(super) struct Cleaner {
    trash_directory: PathBuf,
    request_tx: Option<SyncSender<CleanupRequest>>,
    thread: Option<JoinHandle<()>>,
    is_stopping: Arc<AtomicBool>,
}

impl Cleaner {
    /// Starts the thread, and resumes the previous agent's cleanup. `program` is the `yard`
    /// executable. Files that cannot be removed are reported on `status_tx`.
    pub(super) fn start(
        program: PathBuf,
        trash_directory: PathBuf,
        status_tx: watch::Sender<Option<CleanupFailure>>,
    ) -> io::Result<Cleaner> {
        create_trash_directory(&trash_directory)?;
        let sweeper = Sweeper::start(program, trash_directory.clone(), status_tx)?;
        let (request_tx, request_rx) = sync_channel(NODE_ASSIGNMENTS_MAX);
        let is_stopping = Arc::new(AtomicBool::new(false));
        let failed_removals = BTreeMap::new();
        let mut worker = CleanupWorker {
            trash_directory: trash_directory.clone(),
            sweeper,
            is_stopping: is_stopping.clone(),
            failed_removals,
        };
        let run = move || worker.run(&request_rx, Duration::from_millis(SWEEP_RETRY_DELAY_MS));
        let thread = std::thread::Builder::new().name("yard-clean".into()).spawn(run)?;
        Ok(Cleaner {
            trash_directory,
            request_tx: Some(request_tx),
            thread: Some(thread),
            is_stopping,
        })
    }

    /// Removes a directory, if it exists.
    pub(super) fn remove(&self, path: &Path) {
        let trash_path = random_trash_path(&self.trash_directory);
        let path_to_remove = match rename(path, &trash_path) {
            Ok(()) => trash_path,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            // Remove it in place: the disk may be too full for a new entry in the trash, or the
            // directory may be on another file system or be a mount point.
            Err(_) => path.to_path_buf(),
        };
        self.send_request(CleanupRequest::RemoveDirectory(path_to_remove));
    }

    /// Removes the cgroup of a shim that has exited or is exiting.
    pub(super) fn remove_cgroup(&self, cgroup: Cgroup) {
        self.send_request(CleanupRequest::RemoveCgroup(cgroup));
    }

    /// Retries all failed removals, including quarantined entries.
    pub(super) fn retry_all(&self) {
        self.send_request(CleanupRequest::RetryAll);
    }

    fn send_request(&self, request: CleanupRequest) {
        // If the queue is full, the request is dropped. That is harmless: the next agent finds the
        // leftovers when it starts.
        if let Some(request_tx) = &self.request_tx {
            let _ = request_tx.try_send(request);
        }
    }
}

impl Drop for Cleaner {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        drop(self.request_tx.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Creates the trash directory, private to the agent: otherwise a job's user could modify files
/// while they are being removed.
fn create_trash_directory(trash_directory: &Path) -> io::Result<()> {
    own_files::create_directory(trash_directory, 0o700)
}

/// A random path in the trash, which does not collide with entries of earlier agents.
fn random_trash_path(trash_directory: &Path) -> PathBuf {
    trash_directory.join(format!("{:016x}", rand::random::<u64>()))
}

/// The state of the cleanup thread.
#[derive(Debug)]
struct CleanupWorker {
    trash_directory: PathBuf,
    sweeper: Sweeper,
    is_stopping: Arc<AtomicBool>,
    /// Directories that could be neither moved to the trash nor removed, with the reasons.
    failed_removals: BTreeMap<PathBuf, String>,
}

impl CleanupWorker {
    /// Handles requests, and retries failed removals every `retry_interval`.
    fn run(&mut self, request_rx: &Receiver<CleanupRequest>, retry_interval: Duration) {
        let mut retry_at = Instant::now() + retry_interval;
        loop {
            match request_rx.recv_timeout(retry_at.saturating_duration_since(Instant::now())) {
                Ok(request) => self.handle_request(request),
                Err(RecvTimeoutError::Timeout) => {
                    self.retry_failed_removals();
                    self.sweeper.set_failures_outside_trash(&self.failed_removals);
                    retry_at = Instant::now() + retry_interval;
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn retry_failed_removals(&mut self) {
        std::mem::take(&mut self.failed_removals)
            .into_keys()
            .for_each(|path| self.remove_directory(path));
    }

    fn handle_request(&mut self, request: CleanupRequest) {
        match request {
            CleanupRequest::RemoveDirectory(path) => self.remove_directory(path),
            CleanupRequest::RemoveCgroup(cgroup) => return remove_cgroup_with_retries(&cgroup),
            CleanupRequest::RetryAll => {
                self.retry_failed_removals();
                self.sweeper.clear_quarantine_and_sweep();
            }
        }
        self.sweeper.set_failures_outside_trash(&self.failed_removals);
    }

    /// Removes a small directory completely. A large one, or one whose removal fails, is passed to
    /// the sweeper if it is in the trash or can be moved there.
    fn remove_directory(&mut self, path: PathBuf) {
        loop {
            let mut remaining_entry_count = IN_PROCESS_REMOVAL_ENTRIES_MAX;
            let mut should_continue = || {
                remaining_entry_count = remaining_entry_count.saturating_sub(1);
                remaining_entry_count > 0 && !self.is_stopping.load(Ordering::Relaxed)
            };
            let outcome = remove(&path, &mut should_continue);
            // Shutdown must be quick; the next agent finds the leftovers.
            if outcome == RemoveOutcome::Complete || self.is_stopping.load(Ordering::Relaxed) {
                return;
            }
            // The partial removal may have freed enough space for the rename.
            if path.starts_with(&self.trash_directory)
                || rename(&path, random_trash_path(&self.trash_directory)).is_ok()
            {
                return self.sweeper.notify_new_entry();
            }
            // A directory that cannot be moved to the trash is removed by this loop, one batch per
            // iteration, until it is gone or an error occurs.
            if let RemoveOutcome::Failed(reason) = outcome {
                self.failed_removals.insert(path, reason);
                return;
            }
        }
    }
}

fn remove_cgroup_with_retries(cgroup: &Cgroup) {
    for _ in 0..CGROUP_REMOVAL_TRIES_MAX {
        if cgroup.remove() {
            return;
        }
        sleep(CGROUP_RETRY_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Such a directory cannot be renamed into the trash, so it is removed in place.
    #[test]
    fn a_directory_on_another_file_system_is_removed_in_batches() {
        let tmpfs = Path::new("/dev/shm");
        assert!(tmpfs.is_dir(), "this test needs a tmpfs at /dev/shm");
        let agent_dir = tempfile::tempdir().unwrap();
        let other_disk = tempfile::tempdir_in(tmpfs).unwrap();
        let path = other_disk.path().join("57-0");
        std::fs::create_dir(&path).unwrap();
        for index in 0..3 * IN_PROCESS_REMOVAL_ENTRIES_MAX {
            std::fs::write(path.join(index.to_string()), "").unwrap();
        }
        let (status_tx, status_rx) = watch::channel(None);
        let cleaner =
            Cleaner::start("/bin/false".into(), agent_dir.path().join("trash"), status_tx).unwrap();
        cleaner.remove(&path);
        let deadline = Instant::now() + Duration::from_secs(30);
        while path.exists() {
            assert!(Instant::now() < deadline, "{:?}", status_rx.borrow());
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    #[test]
    fn a_failed_removal_is_retried_automatically() {
        let temp_dir = tempfile::tempdir().unwrap();
        let trash_directory = temp_dir.path().join("trash");
        let leftover = temp_dir.path().join("left");
        create_trash_directory(&trash_directory).unwrap();
        std::fs::create_dir(&leftover).unwrap();
        let (status_tx, _status_rx) = watch::channel(None);
        let sweeper =
            Sweeper::start("/bin/true".into(), trash_directory.clone(), status_tx).unwrap();
        let failed_removals =
            BTreeMap::from([(leftover.clone(), "it contains a mount point".into())]);
        let mut worker = CleanupWorker {
            trash_directory,
            sweeper,
            is_stopping: Arc::default(),
            failed_removals,
        };
        let (request_tx, request_rx) = sync_channel(1);
        let thread = std::thread::spawn(move || worker.run(&request_rx, Duration::from_millis(1)));
        let deadline = Instant::now() + Duration::from_secs(30);
        while leftover.exists() {
            assert!(Instant::now() < deadline, "the directory was not removed");
            std::thread::sleep(Duration::from_millis(2));
        }
        drop(request_tx);
        thread.join().unwrap();
    }
}
