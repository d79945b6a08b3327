//! An entry of the cache, as programs of a job's user fill and use it.

use crate::tree::{Removed, remove};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// Says that an entry is whole.
pub const WHOLE: &str = "whole";

/// Between two looks at a lock that is not waited for without end.
const LOOK: Duration = Duration::from_millis(200);

/// How a lock is taken: at once if it is free, and else as soon as it is.
type Lock<'a> = (fn(&File) -> Result<(), fs::TryLockError>, &'a dyn Fn(&File) -> io::Result<()>);

/// An entry that this process has a lock of, with all that it starts: whoever dies lets it go once
/// nothing is left that might still write.
#[derive(Debug)]
pub struct Entry {
    path: PathBuf,
    lock: File,
}

impl Entry {
    /// Takes an entry for this process alone, and makes it if it is not there. `waits` is called if
    /// somebody else has it.
    pub fn take(directory: &Path, key: &str, waits: impl FnMut()) -> io::Result<Entry> {
        Entry::open(directory, key, (File::try_lock, &File::lock), waits)
    }

    /// The same, for whom it is of no use later than that: the error is `TimedOut`.
    pub fn take_until(
        directory: &Path,
        key: &str,
        until: Instant,
        waits: impl FnMut(),
    ) -> io::Result<Entry> {
        let lock = |file: &File| {
            loop {
                match file.try_lock() {
                    Ok(()) => return Ok(()),
                    Err(fs::TryLockError::Error(error)) => return Err(error),
                    Err(fs::TryLockError::WouldBlock) if Instant::now() >= until => {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    Err(fs::TryLockError::WouldBlock) => std::thread::sleep(LOOK),
                }
            }
        };
        Entry::open(directory, key, (File::try_lock, &lock), waits)
    }

    /// The same for one that several may fill at a time.
    pub fn share(directory: &Path, key: &str) -> io::Result<Entry> {
        Entry::open(directory, key, (File::try_lock_shared, &File::lock_shared), || {})
    }

    fn open(
        directory: &Path,
        key: &str,
        (try_lock, lock): Lock<'_>,
        mut waits: impl FnMut(),
    ) -> io::Result<Entry> {
        let path = directory.join(key);
        loop {
            match DirBuilder::new().mode(0o700).create(&path) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
            let file = match File::open(&path) {
                // The agent was quicker.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            if let Err(error) = try_lock(&file) {
                match error {
                    fs::TryLockError::WouldBlock => waits(),
                    fs::TryLockError::Error(error) => return Err(error),
                }
                lock(&file)?;
            }
            fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
            // The agent may have removed it while this waited.
            let own = file.metadata()?.ino();
            if fs::symlink_metadata(&path).is_ok_and(|now| now.ino() == own) {
                return Ok(Entry { path, lock: file });
            }
        }
    }

    /// The directory of the entry.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the entry was filled completely.
    pub fn is_whole(&self) -> bool {
        self.path.join(WHOLE).exists()
    }

    /// Notes that it is used now: it stays for longer than others.
    pub fn touch(&self) -> io::Result<()> {
        File::create(self.path.join(WHOLE))?.set_modified(SystemTime::now())
    }

    /// Removes what is there of it.
    pub fn clear(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.path)? {
            if let Removed::Refused(why) = remove(&entry?.path(), &mut || true) {
                return Err(io::Error::other(why));
            }
        }
        Ok(())
    }

    /// All of it is there, also after a power cut.
    pub fn finish(&self) -> io::Result<()> {
        nix::unistd::syncfs(&self.lock)?;
        File::create(self.path.join(WHOLE))?.sync_all()?;
        self.lock.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn one_at_a_time_fills_it_and_only_the_last_step_makes_it_whole() {
        let place = tempfile::tempdir().unwrap();
        let first = Entry::take(place.path(), "a", || panic!("nobody has it")).unwrap();
        fs::create_dir(first.path().join("env")).unwrap();
        assert!(!first.is_whole());
        let (tell, told) = mpsc::channel();
        std::thread::scope(|scope| {
            let second = scope.spawn(|| {
                let second = Entry::take(place.path(), "a", || tell.send(()).unwrap()).unwrap();
                second.is_whole()
            });
            told.recv().unwrap();
            first.finish().unwrap();
            drop(first);
            assert!(second.join().unwrap());
        });
    }

    #[test]
    fn nobody_waits_for_longer_than_it_is_of_use() {
        let place = tempfile::tempdir().unwrap();
        let until = Instant::now();
        let first = Entry::take_until(place.path(), "a", until, || {}).unwrap();
        let second = Entry::take_until(place.path(), "a", until, || {});
        assert_eq!(second.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(first);
        assert!(Entry::take_until(place.path(), "a", until, || {}).is_ok());
    }

    #[test]
    fn what_is_half_done_is_begun_anew() {
        let place = tempfile::tempdir().unwrap();
        let entry = Entry::take(place.path(), "a", || {}).unwrap();
        fs::create_dir_all(entry.path().join("env/lib")).unwrap();
        drop(entry);
        let entry = Entry::take(place.path(), "a", || {}).unwrap();
        assert!(!entry.is_whole());
        entry.clear().unwrap();
        assert_eq!(fs::read_dir(entry.path()).unwrap().count(), 0);
    }

    /// Whoever waits for one that is removed meanwhile gets a new one.
    #[test]
    fn an_entry_that_goes_while_somebody_waits_is_made_again() {
        let place = tempfile::tempdir().unwrap();
        let first = Entry::take(place.path(), "a", || {}).unwrap();
        first.finish().unwrap();
        let (tell, told) = mpsc::channel();
        std::thread::scope(|scope| {
            let second = scope.spawn(|| {
                let second = Entry::take(place.path(), "a", || tell.send(()).unwrap()).unwrap();
                (second.is_whole(), second.path().exists())
            });
            told.recv().unwrap();
            fs::rename(first.path(), place.path().join("trash")).unwrap();
            drop(first);
            assert_eq!(second.join().unwrap(), (false, true));
        });
    }
}
