//! Disk quotas of jobs: scratch and output of those that have one are measured in turn, on a thread
//! of its own, since a tree may be large and its disk slow. Each rests by how long it took itself:
//! one with millions of files is looked at seldom, and the others are not. All together take a
//! twentieth of the time at most, however many there are.

use crate::limits::DISK_LOOK_MS;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use yard_agent_base::disk;
use yard_core::agent::AssignmentId;

/// How much longer than measuring them takes all rest: it takes its share of the disk, too.
const REST: u32 = 20;
/// How long the end of the agent waits for a measurement.
const PATIENCE: Duration = Duration::from_secs(1);

/// What one assignment may use, and where it does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DiskQuota {
    pub(super) directories: Vec<PathBuf>,
    pub(super) bytes_max: u64,
}

/// One that is measured.
#[derive(Debug)]
struct Watched {
    bound: DiskQuota,
    /// When it is measured next.
    due: Instant,
}

#[derive(Debug, Default)]
struct Books {
    watched: BTreeMap<AssignmentId, Watched>,
    /// Those that were found beyond their bound.
    over: Vec<AssignmentId>,
    /// Something is being measured just now.
    measures: bool,
    ends: bool,
}

#[derive(Debug, Default)]
struct Shared {
    books: Mutex<Books>,
    changed: Condvar,
}

impl Shared {
    fn books(&self) -> MutexGuard<'_, Books> {
        // Nothing panics while it holds them; and if so, they are still true.
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The thread that measures.
#[derive(Debug)]
pub(super) struct QuotaMonitor {
    shared: Arc<Shared>,
    told: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl QuotaMonitor {
    pub(super) fn start() -> io::Result<QuotaMonitor> {
        let (told, tell) = UnixStream::pair()?;
        told.set_nonblocking(true)?;
        tell.set_nonblocking(true)?;
        let shared = Arc::new(Shared::default());
        let run = {
            let shared = shared.clone();
            move || run(&shared, &tell)
        };
        let thread = std::thread::Builder::new().name("yard-disk".into()).spawn(run)?;
        Ok(QuotaMonitor { shared, told, thread: Some(thread) })
    }

    /// From now on this one is measured.
    pub(super) fn watch(&self, id: AssignmentId, bound: DiskQuota) {
        self.shared.books().watched.insert(id, Watched { bound, due: Instant::now() });
        self.shared.changed.notify_one();
    }

    /// It is gone.
    pub(super) fn forget(&self, id: AssignmentId) {
        let mut books = self.shared.books();
        books.watched.remove(&id);
        books.over.retain(|over| *over != id);
    }

    /// Readable when some are beyond their bounds.
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.told.as_fd()
    }

    /// Those that were found beyond their bounds since the last question.
    pub(super) fn over(&mut self) -> Vec<AssignmentId> {
        let mut sink = [0; 64];
        while self.told.read(&mut sink).is_ok_and(|count| count > 0) {}
        std::mem::take(&mut self.shared.books().over)
    }
}

impl Drop for QuotaMonitor {
    fn drop(&mut self) {
        let mut books = self.shared.books();
        books.ends = true;
        self.shared.changed.notify_all();
        let waited =
            self.shared.changed.wait_timeout_while(books, PATIENCE, |books| books.measures);
        let hangs = waited.map_or(true, |(books, _)| books.measures);
        // A disk that does not answer must not keep the agent: the thread then ends with it.
        if let Some(thread) = self.thread.take().filter(|_| !hangs) {
            let _ = thread.join();
        }
    }
}

fn run(shared: &Shared, tell: &UnixStream) {
    while let Some((id, bound)) = wait(shared) {
        let begin = Instant::now();
        let goes_on = measure(shared, id, &bound, tell);
        let took = begin.elapsed();
        let mut books = shared.books();
        let rest = rest(took, books.watched.len());
        if let Some(watched) = books.watched.get_mut(&id) {
            watched.due = Instant::now() + rest;
        }
        drop(books);
        if !goes_on {
            return;
        }
    }
}

/// How long one rests that took so long, beside so many that do the same.
fn rest(took: Duration, watched: usize) -> Duration {
    let share = REST.saturating_mul(u32::try_from(watched).unwrap_or(u32::MAX));
    took.saturating_mul(share).max(Duration::from_millis(DISK_LOOK_MS))
}

/// Waits until something is to be measured. None: it is over.
fn wait(shared: &Shared) -> Option<(AssignmentId, DiskQuota)> {
    let mut books = shared.books();
    loop {
        if books.ends {
            return None;
        }
        let next = books.watched.iter().min_by_key(|(_, watched)| watched.due);
        let left = next.map(|(_, watched)| watched.due.saturating_duration_since(Instant::now()));
        if let (Some((id, watched)), Some(Duration::ZERO)) = (next, left) {
            return Some((*id, watched.bound.clone()));
        }
        let left = left.unwrap_or(Duration::MAX);
        let waited = shared.changed.wait_timeout(books, left);
        books = waited.map_or_else(|broken| broken.into_inner().0, |(books, _)| books);
    }
}

/// Measures one. Returns whether to go on.
fn measure(shared: &Shared, id: AssignmentId, bound: &DiskQuota, mut tell: &UnixStream) -> bool {
    {
        let mut books = shared.books();
        if books.ends {
            return false;
        }
        books.measures = true;
    }
    let mut left = bound.bytes_max;
    let is_over = bound.directories.iter().any(|directory| {
        let used = disk::usage(directory, left);
        let exceeds = used > left;
        left = left.saturating_sub(used);
        exceeds
    });
    let mut books = shared.books();
    books.measures = false;
    shared.changed.notify_all();
    // It may be gone by now.
    if is_over && books.watched.contains_key(&id) && !books.over.contains(&id) {
        books.over.push(id);
        // A full pipe wakes as well.
        let _ = tell.write(&[1]);
    }
    !books.ends
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    use yard_common::id::AllocationId;

    #[test]
    fn all_together_take_a_twentieth_of_the_time() {
        let quick = Duration::from_millis(1);
        assert_eq!(rest(quick, 10), Duration::from_millis(DISK_LOOK_MS));
        for (took, count) in [(Duration::from_secs(3), 1), (Duration::from_secs(2), 100)] {
            assert_eq!(rest(took, count), took * 20 * u32::try_from(count).unwrap());
        }
    }

    #[test]
    fn the_one_that_takes_too_much_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let id = |number| AssignmentId { allocation: AllocationId(number), group: 0 };
        let bound = |name: &str, bytes_max| {
            let at = directory.path().join(name);
            std::fs::create_dir(&at).unwrap();
            std::fs::write(at.join("file"), vec![1; 50_000]).unwrap();
            DiskQuota { directories: vec![directory.path().join("missing"), at], bytes_max }
        };
        let mut quota_monitor = QuotaMonitor::start().unwrap();
        quota_monitor.watch(id(1), bound("a", 1 << 20));
        quota_monitor.watch(id(2), bound("b", 40_000));
        let mut fds = [PollFd::new(quota_monitor.fd(), PollFlags::POLLIN)];
        assert_eq!(poll(&mut fds, PollTimeout::from(20_000u16)), Ok(1));
        assert_eq!(quota_monitor.over(), [id(2)]);
        quota_monitor.forget(id(2));
        assert_eq!(quota_monitor.over(), []);
    }
}
