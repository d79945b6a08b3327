//! Locks an entry of the node's cache. Programs that run as the job's user hold the lock while they
//! fill the entry or start to use it.

use crate::tree::{RemoveOutcome, remove};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// The name of the marker file that a complete entry contains. The file's modification time is the
/// entry's last use.
pub const COMPLETE_MARKER: &str = "whole";

/// How often a lock is polled while waiting for it with a deadline.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The two functions that acquire one kind of lock: the first does not block, and the second does.
type LockFunctions<'a> =
    (fn(&File) -> Result<(), fs::TryLockError>, &'a dyn Fn(&File) -> io::Result<()>);

/// A cache entry that this process has locked. Child processes inherit the lock, so after a crash
/// it is released only when no process remains that could still write.
#[derive(Debug)]
pub struct LockedEntry {
    path: PathBuf,
    /// The open directory of the entry, on which the lock is held.
    locked_directory: File,
}

impl LockedEntry {
    /// Locks the entry `key` in `cache_dir` exclusively, and creates it if it is missing. `on_wait`
    /// is called if another process holds the lock.
    pub fn lock(cache_dir: &Path, key: &str, on_wait: impl FnMut()) -> io::Result<LockedEntry> {
        LockedEntry::create_and_lock(cache_dir, key, (File::try_lock, &File::lock), on_wait)
    }

    /// Like [`LockedEntry::lock`], but fails with `TimedOut` if the lock is still held at
    /// `deadline`.
    pub fn lock_until(
        cache_dir: &Path,
        key: &str,
        deadline: Instant,
        on_wait: impl FnMut(),
    ) -> io::Result<LockedEntry> {
        let poll_lock = |file: &File| {
            loop {
                match file.try_lock() {
                    Ok(()) => return Ok(()),
                    Err(fs::TryLockError::Error(error)) => return Err(error),
                    Err(fs::TryLockError::WouldBlock) if Instant::now() >= deadline => {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    Err(fs::TryLockError::WouldBlock) => std::thread::sleep(LOCK_POLL_INTERVAL),
                }
            }
        };
        LockedEntry::create_and_lock(cache_dir, key, (File::try_lock, &poll_lock), on_wait)
    }

    /// Like [`LockedEntry::lock`], but with a shared lock, for entries that several processes may
    /// fill concurrently.
    pub fn lock_shared(cache_dir: &Path, key: &str) -> io::Result<LockedEntry> {
        LockedEntry::create_and_lock(
            cache_dir,
            key,
            (File::try_lock_shared, &File::lock_shared),
            || {},
        )
    }

    fn create_and_lock(
        cache_dir: &Path,
        key: &str,
        (try_lock, blocking_lock): LockFunctions<'_>,
        mut on_wait: impl FnMut(),
    ) -> io::Result<LockedEntry> {
        let path = cache_dir.join(key);
        loop {
            match DirBuilder::new().mode(0o700).create(&path) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
            let file = match File::open(&path) {
                // The agent has just evicted the entry.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            if let Err(error) = try_lock(&file) {
                match error {
                    fs::TryLockError::WouldBlock => on_wait(),
                    fs::TryLockError::Error(error) => return Err(error),
                }
                blocking_lock(&file)?;
            }
            // Clear close-on-exec, so that child processes inherit the lock.
            fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
            // The agent may have evicted the entry while this process waited for the lock.
            let locked_inode = file.metadata()?.ino();
            if fs::symlink_metadata(&path).is_ok_and(|current| current.ino() == locked_inode) {
                return Ok(LockedEntry { path, locked_directory: file });
            }
        }
    }

    /// The directory of the entry.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the entry was filled completely.
    pub fn is_complete(&self) -> bool {
        self.path.join(COMPLETE_MARKER).exists()
    }

    /// Postpones the entry's eviction, by setting the modification time of its completion marker to
    /// now. Creates the marker if it is missing, so the entry then counts as complete.
    pub fn mark_used_and_complete(&self) -> io::Result<()> {
        File::create(self.path.join(COMPLETE_MARKER))?.set_modified(SystemTime::now())
    }

    /// Removes the contents of the entry.
    pub fn clear(&self) -> io::Result<()> {
        let mut always_continue = || true;
        for child in fs::read_dir(&self.path)? {
            if let RemoveOutcome::Failed(reason) = remove(&child?.path(), &mut always_continue) {
                return Err(io::Error::other(reason));
            }
        }
        Ok(())
    }

    /// Flushes the contents to disk, and then durably marks the entry as complete.
    pub fn mark_complete(&self) -> io::Result<()> {
        nix::unistd::syncfs(&self.locked_directory)?;
        File::create(self.path.join(COMPLETE_MARKER))?.sync_all()?;
        self.locked_directory.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn the_lock_is_exclusive_and_an_entry_is_incomplete_until_it_is_marked() {
        let directory = tempfile::tempdir().unwrap();
        let first_lock =
            LockedEntry::lock(directory.path(), "a", || panic!("the lock must be free")).unwrap();
        fs::create_dir(first_lock.path().join("env")).unwrap();
        assert!(!first_lock.is_complete());
        let (waiting_tx, waiting_rx) = mpsc::channel();
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                let second_lock =
                    LockedEntry::lock(directory.path(), "a", || waiting_tx.send(()).unwrap())
                        .unwrap();
                second_lock.is_complete()
            });
            waiting_rx.recv().unwrap();
            first_lock.mark_complete().unwrap();
            drop(first_lock);
            assert!(waiter.join().unwrap());
        });
    }

    #[test]
    fn waiting_for_the_lock_times_out_at_the_deadline() {
        let directory = tempfile::tempdir().unwrap();
        let deadline = Instant::now();
        let first_lock = LockedEntry::lock_until(directory.path(), "a", deadline, || {}).unwrap();
        let second_lock_result = LockedEntry::lock_until(directory.path(), "a", deadline, || {});
        assert_eq!(second_lock_result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(first_lock);
        assert!(LockedEntry::lock_until(directory.path(), "a", deadline, || {}).is_ok());
    }

    #[test]
    fn an_incomplete_entry_can_be_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let entry = LockedEntry::lock(directory.path(), "a", || {}).unwrap();
        fs::create_dir_all(entry.path().join("env/lib")).unwrap();
        drop(entry);
        let entry = LockedEntry::lock(directory.path(), "a", || {}).unwrap();
        assert!(!entry.is_complete());
        entry.clear().unwrap();
        assert_eq!(fs::read_dir(entry.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_entry_evicted_during_the_wait_for_its_lock_is_created_again() {
        let directory = tempfile::tempdir().unwrap();
        let first_lock = LockedEntry::lock(directory.path(), "a", || {}).unwrap();
        first_lock.mark_complete().unwrap();
        let (waiting_tx, waiting_rx) = mpsc::channel();
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                let second_lock =
                    LockedEntry::lock(directory.path(), "a", || waiting_tx.send(()).unwrap())
                        .unwrap();
                (second_lock.is_complete(), second_lock.path().exists())
            });
            waiting_rx.recv().unwrap();
            fs::rename(first_lock.path(), directory.path().join("trash")).unwrap();
            drop(first_lock);
            let (is_complete, exists) = waiter.join().unwrap();
            assert!(exists && !is_complete);
        });
    }
}
