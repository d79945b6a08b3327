//! Finds and kills orphans: the processes that a dead shim leaves behind. They are found through
//! the shim's cgroup and its record. Only without cgroups is the assignment's mark, an environment
//! variable, used too: any process can forge it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread::Builder;
use yard_agent_base::cgroup::Cgroup;
use yard_agent_base::process::{self, Marked};
use yard_agent_shim::shim::record::MainProcess;
use yard_agent_sys as sys;
use yard_common::limits::{KILL_LOOK_MS_MAX, STUCK_MS};

/// The initial interval between scans. A scan may visit every process on the node.
const FIRST_SCAN_INTERVAL_MS: u64 = 5;

/// The processes of an assignment that has no shim.
#[derive(Debug)]
pub(crate) struct Orphans {
    group: Cgroup,
    /// `None` if the assignment has a cgroup.
    search: Option<Search>,
    main_processes: Vec<MainProcess>,
    /// The uid of the job's processes, unless it is unknown or root.
    user: Option<u32>,
    /// When the first kill was attempted, by the boot clock.
    since_ms: u64,
    /// The time of the next scan, and the current interval between scans.
    next_scan_ms: u64,
    scan_interval_ms: u64,
    remaining: Vec<i32>,
}

/// A search for processes that carry a mark. Reading the environment of every process is slow, so
/// it runs on its own thread. A pid may be reused meanwhile, so results include the start time.
#[derive(Debug)]
struct Search {
    mark: String,
    /// Receives the result of the search in progress.
    pending: Option<Receiver<Marked>>,
}

impl Search {
    /// Returns the result, or `None` if it is not ready. Starts a search if none is in progress.
    fn poll(&mut self) -> Option<Marked> {
        if let Some(result_rx) = self.pending.take() {
            match result_rx.try_recv() {
                Ok(found) => return Some(found),
                Err(TryRecvError::Empty) => {
                    self.pending = Some(result_rx);
                    return None;
                }
                Err(TryRecvError::Disconnected) => {}
            }
        }
        let (result_tx, result_rx) = sync_channel(1);
        let mark = self.mark.clone();
        let search = move || drop(result_tx.send(process::marked(&mark)));
        // If the thread cannot be spawned, the next scan tries again.
        self.pending =
            Builder::new().name("yard-marks".into()).spawn(search).ok().map(|_| result_rx);
        None
    }
}

impl Orphans {
    pub(crate) fn new(group: Cgroup, mark: String, main_processes: Vec<MainProcess>) -> Orphans {
        let since_ms = sys::boot_ms();
        let search = (!group.is_available()).then_some(Search { mark, pending: None });
        Orphans {
            group,
            search,
            main_processes,
            user: None,
            since_ms,
            next_scan_ms: 0,
            scan_interval_ms: FIRST_SCAN_INTERVAL_MS,
            remaining: Vec::new(),
        }
    }

    /// Takes the job's uid from the owner of its scratch directory.
    pub(crate) fn with_scratch(self, scratch: &Path) -> Orphans {
        let owner = std::fs::metadata(scratch).ok().map(|metadata| metadata.uid());
        // Most processes of root belong to no job.
        Orphans { user: owner.filter(|uid| *uid != 0), ..self }
    }

    /// Processes whose environment is unreadable, and which the job's user started after the
    /// assignment began. They may belong to it, so they are waited for, but not killed.
    fn suspects(&self, unknown: &[(i32, u64)]) -> Vec<i32> {
        let Some(since) = self.main_processes.iter().map(|main| main.started).min() else {
            return Vec::new();
        };
        let is_suspect = |(pid, started_at): &&(i32, u64)| {
            *started_at >= since && self.user.is_some() && process::user(*pid) == self.user
        };
        let living = unknown
            .iter()
            .filter(is_suspect)
            .filter(|(pid, started_at)| process::is_running(*pid, *started_at));
        living.map(|(pid, _)| *pid).collect()
    }

    /// Kills the remaining processes, if a scan is due. Returns true once none remains.
    ///
    /// Without a cgroup, a process that left its session and cleared its environment is not found.
    /// The node's inventory reports the lack of cgroups.
    pub(crate) fn kill(&mut self) -> bool {
        let now_ms = sys::boot_ms();
        if now_ms < self.next_scan_ms {
            return false;
        }
        let marked = match &mut self.search {
            Some(search) => search.poll(),
            None => Some(Marked::default()),
        };
        self.next_scan_ms = now_ms + self.scan_interval_ms;
        let found_none = marked.as_ref().is_some_and(|marked| marked.found.is_empty());
        if marked.is_some() {
            self.scan_interval_ms = (2 * self.scan_interval_ms).min(KILL_LOOK_MS_MAX);
        }
        let mut remaining = self.group.members();
        let main_processes = self.main_processes.iter().map(|main| (main.pid, main.started));
        let marked = marked.unwrap_or_default();
        let known = marked.found.into_iter().chain(main_processes);
        remaining.extend(
            known
                .filter(|(pid, started_at)| process::is_running(*pid, *started_at))
                .map(|(pid, _)| pid),
        );
        let suspects = self.suspects(&marked.unknown);
        if remaining.is_empty() && suspects.is_empty() {
            // A marked process may have forked before it exited, so only an empty search counts.
            if found_none {
                self.group.remove();
            }
            return found_none;
        }
        self.group.kill();
        process::kill_all(&remaining);
        remaining.extend(suspects);
        self.remaining = remaining;
        false
    }

    /// Whether any scan has found a process.
    pub(crate) fn has_killed(&self) -> bool {
        !self.remaining.is_empty()
    }

    /// Describes the processes that still exist `STUCK_MS` after the first kill.
    pub(crate) fn stuck(&self) -> Option<String> {
        let is_stuck = sys::boot_ms() >= self.since_ms + STUCK_MS;
        is_stuck.then(|| process::describe(&self.remaining))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command};
    use std::time::{Duration, Instant};
    use yard_agent_base::cgroup::CgroupSupport;

    fn spawn_marked(mark: &str) -> Child {
        let (name, value) = mark.split_once('=').unwrap();
        Command::new("sleep").arg("1000").env(name, value).spawn().unwrap()
    }

    #[test]
    fn a_marked_process_is_killed_without_cgroups() {
        let mark = format!("YARD_ASSIGNMENT=/of/a/test/{}-0", std::process::id());
        let mut child = spawn_marked(&mark);
        let mut orphans = Orphans::new(CgroupSupport::none().find("57-0"), mark, Vec::new());
        assert!(!orphans.kill(), "the search has not finished");
        let deadline = Instant::now() + Duration::from_secs(60);
        while !orphans.kill() {
            assert!(Instant::now() < deadline);
            let _ = child.try_wait();
            std::thread::sleep(Duration::from_millis(2));
        }
        assert_eq!(child.wait().unwrap().code(), None, "it was killed");
    }

    /// Reading the environment of a process blocks while that process hangs on a network share.
    #[test]
    fn an_unreadable_process_of_the_same_user_is_waited_for() {
        let mark = format!("YARD_ASSIGNMENT=/of/a/test/{}-2", std::process::id());
        let mut child = spawn_marked(&mark);
        let pid = child.id() as i32;
        process::simulate_hang(pid, true);
        let started = process::stat(pid).unwrap().started;
        let exited = MainProcess { rank: Some(0), pid: i32::MAX, started };
        let mut orphans = Orphans::new(CgroupSupport::none().find("57-2"), mark, vec![exited]);
        orphans.user = process::user(pid);
        let deadline = Instant::now() + Duration::from_secs(60);
        while !orphans.remaining.contains(&pid) {
            assert!(!orphans.kill() && Instant::now() < deadline);
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(matches!(child.try_wait(), Ok(None)), "an unidentified process is not killed");
        process::simulate_hang(pid, false);
        while !orphans.kill() {
            assert!(Instant::now() < deadline);
            let _ = child.try_wait();
            std::thread::sleep(Duration::from_millis(2));
        }
        assert_eq!(child.wait().unwrap().code(), None, "it was killed");
    }

    /// A process that forges the mark is not killed, and does not keep the assignment alive.
    #[test]
    fn a_mark_is_ignored_with_cgroups() {
        let temp_dir = tempfile::tempdir().unwrap();
        let support = CgroupSupport { v2: Some(temp_dir.path().into()), ..CgroupSupport::none() };
        let mark = format!("YARD_ASSIGNMENT=/of/a/test/{}-1", std::process::id());
        let mut child = spawn_marked(&mark);
        assert!(Orphans::new(support.find("57-1"), mark, Vec::new()).kill());
        assert!(matches!(child.try_wait(), Ok(None)));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
