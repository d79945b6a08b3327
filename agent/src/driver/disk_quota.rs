//! Monitors the disk quotas of assignments. A dedicated thread measures their scratch and log
//! directories in turn, since a tree may be large and its disk slow. The time between two
//! measurements of an assignment is proportional to how long the last one took, so an assignment
//! with millions of files is measured rarely and the others often. In total, measuring takes at
//! most 5% of the time.

use crate::limits::DISK_SCAN_INTERVAL_MS;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use yard_agent_base::disk;
use yard_core::agent::AssignmentId;

/// The ratio of idle time to measuring time, which limits the load on the disk.
const IDLE_RATIO: u32 = 20;
/// How long the agent's shutdown waits for a measurement in progress.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The disk quota of one assignment, and the directories that count toward it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DiskQuota {
    pub(super) directories: Vec<PathBuf>,
    pub(super) bytes_max: u64,
}

/// A monitored assignment.
#[derive(Debug)]
struct WatchedAssignment {
    quota: DiskQuota,
    /// The time of the next measurement.
    due_at: Instant,
}

#[derive(Debug, Default)]
struct MonitorState {
    watched_assignments: BTreeMap<AssignmentId, WatchedAssignment>,
    /// Assignments that have exceeded their quota.
    over_quota_ids: Vec<AssignmentId>,
    /// Whether a measurement is in progress.
    is_measuring: bool,
    is_stopping: bool,
}

/// The state that the [`QuotaMonitor`] shares with its thread.
#[derive(Debug, Default)]
struct SharedMonitorState {
    state: Mutex<MonitorState>,
    state_changed: Condvar,
}

impl SharedMonitorState {
    fn lock_state(&self) -> MutexGuard<'_, MonitorState> {
        // No code panics under this lock, and the state would remain valid if it did.
        self.state.lock()
    }
}

/// The handle of the measuring thread.
#[derive(Debug)]
pub(super) struct QuotaMonitor {
    shared: Arc<SharedMonitorState>,
    wake_rx: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl QuotaMonitor {
    pub(super) fn start() -> io::Result<QuotaMonitor> {
        let (wake_rx, wake_tx) = UnixStream::pair()?;
        wake_rx.set_nonblocking(true)?;
        wake_tx.set_nonblocking(true)?;
        let shared = Arc::new(SharedMonitorState::default());
        let run = {
            let shared = shared.clone();
            move || run_measurements(&shared, &wake_tx)
        };
        let thread = std::thread::Builder::new().name("yard-disk".into()).spawn(run)?;
        Ok(QuotaMonitor { shared, wake_rx, thread: Some(thread) })
    }

    /// Starts monitoring an assignment.
    pub(super) fn watch(&self, id: AssignmentId, quota: DiskQuota) {
        self.shared
            .lock_state()
            .watched_assignments
            .insert(id, WatchedAssignment { quota, due_at: Instant::now() });
        self.shared.state_changed.notify_one();
    }

    /// Stops monitoring an assignment.
    pub(super) fn unwatch(&self, id: AssignmentId) {
        let mut monitor = self.shared.lock_state();
        monitor.watched_assignments.remove(&id);
        monitor.over_quota_ids.retain(|other_id| *other_id != id);
    }

    /// A descriptor that becomes readable when an assignment has exceeded its quota.
    pub(super) fn wake_fd(&self) -> BorrowedFd<'_> {
        self.wake_rx.as_fd()
    }

    /// The assignments that were found over their quota since the last call.
    pub(super) fn take_ids_exceeding_quota(&mut self) -> Vec<AssignmentId> {
        let mut wake_bytes = [0; 64];
        while self.wake_rx.read(&mut wake_bytes).is_ok_and(|count| count > 0) {}
        std::mem::take(&mut self.shared.lock_state().over_quota_ids)
    }
}

impl Drop for QuotaMonitor {
    fn drop(&mut self) {
        let mut monitor = self.shared.lock_state();
        monitor.is_stopping = true;
        self.shared.state_changed.notify_all();
        let is_measuring = |monitor: &mut MonitorState| monitor.is_measuring;
        self.shared.state_changed.wait_while_for(&mut monitor, is_measuring, SHUTDOWN_TIMEOUT);
        let is_hung = monitor.is_measuring;
        drop(monitor);
        // A hung disk must not block shutdown: the thread then exits with the process.
        if let Some(thread) = self.thread.take().filter(|_| !is_hung) {
            let _ = thread.join();
        }
    }
}

fn run_measurements(shared: &SharedMonitorState, wake_tx: &UnixStream) {
    while let Some((id, quota)) = wait_until_due(shared) {
        let started_at = Instant::now();
        let should_continue = check_quota_unless_stopping(shared, id, &quota, wake_tx);
        let duration = started_at.elapsed();
        let mut monitor = shared.lock_state();
        let interval = measurement_interval(duration, monitor.watched_assignments.len());
        if let Some(watched) = monitor.watched_assignments.get_mut(&id) {
            watched.due_at = Instant::now() + interval;
        }
        drop(monitor);
        if !should_continue {
            return;
        }
    }
}

/// The time until an assignment is measured again, if its last measurement took `duration` and
/// `watched_count` assignments are monitored.
fn measurement_interval(duration: Duration, watched_count: usize) -> Duration {
    let factor = IDLE_RATIO.saturating_mul(u32::try_from(watched_count).unwrap_or(u32::MAX));
    duration.saturating_mul(factor).max(Duration::from_millis(DISK_SCAN_INTERVAL_MS))
}

/// Waits for the next measurement that is due. Returns `None` at shutdown.
fn wait_until_due(shared: &SharedMonitorState) -> Option<(AssignmentId, DiskQuota)> {
    let mut monitor = shared.lock_state();
    loop {
        if monitor.is_stopping {
            return None;
        }
        let next_due = monitor.watched_assignments.iter().min_by_key(|(_, watched)| watched.due_at);
        let wait_time =
            next_due.map(|(_, watched)| watched.due_at.saturating_duration_since(Instant::now()));
        if let (Some((id, watched)), Some(Duration::ZERO)) = (next_due, wait_time) {
            return Some((*id, watched.quota.clone()));
        }
        let wait_time = wait_time.unwrap_or(Duration::MAX);
        shared.state_changed.wait_for(&mut monitor, wait_time);
    }
}

/// Measures one assignment, and wakes the driver if it exceeds its quota. Returns false at
/// shutdown.
fn check_quota_unless_stopping(
    shared: &SharedMonitorState,
    id: AssignmentId,
    quota: &DiskQuota,
    mut wake_tx: &UnixStream,
) -> bool {
    {
        let mut monitor = shared.lock_state();
        if monitor.is_stopping {
            return false;
        }
        monitor.is_measuring = true;
    }
    let mut remaining_bytes = quota.bytes_max;
    let is_over_quota = quota.directories.iter().any(|directory| {
        let used_bytes = disk::usage_bytes(directory, remaining_bytes);
        let is_exceeded = used_bytes > remaining_bytes;
        remaining_bytes = remaining_bytes.saturating_sub(used_bytes);
        is_exceeded
    });
    let mut monitor = shared.lock_state();
    monitor.is_measuring = false;
    shared.state_changed.notify_all();
    // `unwatch` may have removed the assignment during the measurement.
    if is_over_quota
        && monitor.watched_assignments.contains_key(&id)
        && !monitor.over_quota_ids.contains(&id)
    {
        monitor.over_quota_ids.push(id);
        // A full socket buffer means that a wakeup is already pending.
        let _ = wake_tx.write(&[1]);
    }
    !monitor.is_stopping
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    use yard_common::id::AllocationId;

    #[test]
    fn the_interval_grows_with_measuring_time_and_assignment_count() {
        let short_duration = Duration::from_millis(1);
        assert_eq!(
            measurement_interval(short_duration, 10),
            Duration::from_millis(DISK_SCAN_INTERVAL_MS)
        );
        for (duration, watched_count) in
            [(Duration::from_secs(3), 1), (Duration::from_secs(2), 100)]
        {
            assert_eq!(
                measurement_interval(duration, watched_count),
                duration * 20 * u32::try_from(watched_count).unwrap()
            );
        }
    }

    #[test]
    fn only_the_assignment_over_its_quota_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let id = |number| AssignmentId { allocation: AllocationId(number), group_index: 0 };
        let quota_for_new_directory = |name: &str, bytes_max| {
            let path = directory.path().join(name);
            std::fs::create_dir(&path).unwrap();
            std::fs::write(path.join("file"), vec![1; 50_000]).unwrap();
            DiskQuota { directories: vec![directory.path().join("missing"), path], bytes_max }
        };
        let mut quota_monitor = QuotaMonitor::start().unwrap();
        quota_monitor.watch(id(1), quota_for_new_directory("a", 1 << 20));
        quota_monitor.watch(id(2), quota_for_new_directory("b", 40_000));
        let mut fds = [PollFd::new(quota_monitor.wake_fd(), PollFlags::POLLIN)];
        assert_eq!(poll(&mut fds, PollTimeout::from(20_000u16)), Ok(1));
        assert_eq!(quota_monitor.take_ids_exceeding_quota(), [id(2)]);
        quota_monitor.unwatch(id(2));
        assert_eq!(quota_monitor.take_ids_exceeding_quota(), []);
    }
}
