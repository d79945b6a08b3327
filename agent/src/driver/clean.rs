//! Removal of directories and control groups, on a thread of its own, since the kernel may let one
//! wait. Directories that hold much, or do not go at once, are left to the [`Sweeper`].

use super::trash::{Litter, Sweeper};
use crate::limits::{CLEAN_ENTRIES_MAX, NODE_ASSIGNMENTS_MAX, SWEEP_AGAIN_MS};
use std::collections::BTreeMap;
use std::fs::rename;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use yard_agent_base::cgroup::Group;
use yard_agent_base::tree::{Removed, remove};

/// How often, and how many times, a group is tried whose shim is about to end.
const AGAIN: Duration = Duration::from_millis(5);
const TRIES: u32 = 200;

/// What is to be removed.
#[derive(Debug)]
enum Removal {
    Directory(PathBuf),
    Group(Group),
    /// Whatever did not go, also what was set aside.
    All,
}

/// Directories are renamed first, so that their place is free at once.
#[derive(Debug)]
pub(super) struct Cleaner {
    trash: PathBuf,
    queue: Option<SyncSender<Removal>>,
    thread: Option<JoinHandle<()>>,
    ends: Arc<AtomicBool>,
}

impl Cleaner {
    /// Starts with what an earlier agent did not get to. `told`: what does not go.
    pub(super) fn start(
        program: PathBuf,
        trash: PathBuf,
        told: watch::Sender<Option<Litter>>,
    ) -> io::Result<Cleaner> {
        make_trash(&trash)?;
        let sweeper = Sweeper::start(program, trash.clone(), told)?;
        let (queue, queued) = sync_channel(NODE_ASSIGNMENTS_MAX);
        let ends = Arc::new(AtomicBool::new(false));
        let stays = BTreeMap::new();
        let mut worker = Worker { trash: trash.clone(), sweeper, ends: ends.clone(), stays };
        let run = move || worker.run(&queued, Duration::from_millis(SWEEP_AGAIN_MS));
        let thread = std::thread::Builder::new().name("yard-clean".into()).spawn(run)?;
        Ok(Cleaner { trash, queue: Some(queue), thread: Some(thread), ends })
    }

    /// Removes a directory; one that is not there is no error.
    pub(super) fn remove(&self, path: &Path) {
        let trash_path = trash_path(&self.trash);
        let at = match rename(path, &trash_path) {
            Ok(()) => trash_path,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            // A full disk may have no room for another name there; it may be another disk; or
            // something is mounted at it.
            Err(_) => path.to_path_buf(),
        };
        self.queue(Removal::Directory(at));
    }

    /// Removes the group of a shim that has ended, or is about to.
    pub(super) fn remove_group(&self, group: Group) {
        self.queue(Removal::Group(group));
    }

    /// Tries everything again that did not go.
    pub(super) fn try_all(&self) {
        self.queue(Removal::All);
    }

    fn queue(&self, removal: Removal) {
        // A full queue is no harm: the next start finds what is left.
        if let Some(queue) = &self.queue {
            let _ = queue.try_send(removal);
        }
    }
}

impl Drop for Cleaner {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        drop(self.queue.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Nobody but the agent gets into it: whoever made what is in it would change it meanwhile.
fn make_trash(trash: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(trash)?;
    std::fs::set_permissions(trash, std::fs::Permissions::from_mode(0o700))
}

/// A path in the trash that nothing has, not even what an earlier agent set aside.
fn trash_path(trash: &Path) -> PathBuf {
    trash.join(format!("{:016x}", rand::random::<u64>()))
}

/// What the thread owns.
#[derive(Debug)]
struct Worker {
    trash: PathBuf,
    sweeper: Sweeper,
    ends: Arc<AtomicBool>,
    /// What could neither be moved into the trash nor be removed, and why.
    stays: BTreeMap<PathBuf, String>,
}

impl Worker {
    /// Takes what comes. What stayed is tried again by itself after so long.
    fn run(&mut self, queued: &Receiver<Removal>, again: Duration) {
        let mut due = Instant::now() + again;
        loop {
            match queued.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Ok(removal) => self.take(removal),
                Err(RecvTimeoutError::Timeout) => {
                    self.try_again();
                    self.sweeper.stays(&self.stays);
                    due = Instant::now() + again;
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn try_again(&mut self) {
        std::mem::take(&mut self.stays).into_keys().for_each(|at| self.remove(at));
    }

    fn take(&mut self, removal: Removal) {
        match removal {
            Removal::Directory(at) => self.remove(at),
            Removal::Group(group) => return remove_group(&group),
            Removal::All => {
                self.try_again();
                self.sweeper.all();
            }
        }
        self.sweeper.stays(&self.stays);
    }

    fn remove(&mut self, at: PathBuf) {
        loop {
            let mut left = CLEAN_ENTRIES_MAX;
            let mut goes_on = || {
                left = left.saturating_sub(1);
                left > 0 && !self.ends.load(Ordering::Relaxed)
            };
            let removed = remove(&at, &mut goes_on);
            // Whoever stops the agent has little patience; the next one finds what is left.
            if removed == Removed::All || self.ends.load(Ordering::Relaxed) {
                return;
            }
            // Now the disk may have room for the name.
            if at.starts_with(&self.trash) || rename(&at, trash_path(&self.trash)).is_ok() {
                return self.sweeper.more();
            }
            // What cannot be moved goes bit by bit.
            if let Removed::Refused(why) = removed {
                return drop(self.stays.insert(at, why));
            }
        }
    }
}

fn remove_group(group: &Group) {
    for _ in 0..TRIES {
        if group.remove() {
            return;
        }
        sleep(AGAIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A scratch directory may be a disk of its own: it cannot be moved into the trash.
    #[test]
    fn what_lies_on_another_disk_goes_bit_by_bit() {
        let memory = Path::new("/dev/shm");
        assert!(memory.is_dir(), "this test needs a tmpfs at /dev/shm");
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in(memory).unwrap());
        let at = there.path().join("57-0");
        std::fs::create_dir(&at).unwrap();
        for nth in 0..3 * CLEAN_ENTRIES_MAX {
            std::fs::write(at.join(nth.to_string()), "").unwrap();
        }
        let (told, litter) = watch::channel(None);
        let cleaner = Cleaner::start("/bin/false".into(), here.path().join("trash"), told).unwrap();
        cleaner.remove(&at);
        let end = Instant::now() + Duration::from_secs(30);
        while at.exists() {
            assert!(Instant::now() < end, "{:?}", litter.borrow());
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    #[test]
    fn what_could_not_be_moved_is_tried_again_by_itself() {
        let place = tempfile::tempdir().unwrap();
        let (trash, left) = (place.path().join("trash"), place.path().join("left"));
        make_trash(&trash).unwrap();
        std::fs::create_dir(&left).unwrap();
        let (told, _litter) = watch::channel(None);
        let sweeper = Sweeper::start("/bin/true".into(), trash.clone(), told).unwrap();
        let stays = BTreeMap::from([(left.clone(), "it contains a mount point".into())]);
        let mut worker = Worker { trash, sweeper, ends: Arc::default(), stays };
        let (queue, queued) = sync_channel(1);
        let thread = std::thread::spawn(move || worker.run(&queued, Duration::from_millis(1)));
        let end = Instant::now() + Duration::from_secs(30);
        while left.exists() {
            assert!(Instant::now() < end, "it stays");
            std::thread::sleep(Duration::from_millis(2));
        }
        drop(queue);
        thread.join().unwrap();
    }
}
