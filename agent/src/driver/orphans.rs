//! Finds and kills orphans: the processes that a dead shim leaves behind. They are found through
//! the assignment's cgroup and the shim's record. The assignment's *marker*, an environment
//! variable, is used only on nodes without cgroups, because any process can forge it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread::Builder;
use yard_agent_base::cgroup::Cgroup;
use yard_agent_base::process::{self, MarkerSearchResult};
use yard_agent_shim::shim::record::MainProcessRecord;
use yard_agent_sys as sys;
use yard_common::limits::{KILL_POLL_INTERVAL_MS_MAX, STUCK_AFTER_KILL_MS};

/// The initial interval between scans. A scan may visit every process on the node.
const FIRST_SCAN_INTERVAL_MS: u64 = 5;

/// The processes of an assignment that has no shim.
#[derive(Debug)]
pub(crate) struct Orphans {
    cgroup: Cgroup,
    /// `None` if the assignment has a cgroup.
    marker_search: Option<MarkerSearch>,
    /// The processes that the shim started directly, according to its record.
    main_processes: Vec<MainProcessRecord>,
    /// The uid of the job's processes, unless it is unknown or root.
    job_uid: Option<u32>,
    /// When the killing began, by the boot clock.
    first_kill_at_ms: u64,
    /// When the next scan is due, by the boot clock.
    next_scan_at_ms: u64,
    scan_interval_ms: u64,
    /// The processes found by the last scan that found any: those that it killed, and the possible
    /// orphans, which are waited for but not killed.
    remaining_pids: Vec<i32>,
}

/// A search for processes that carry a marker. Reading the environment of every process is slow, so
/// the search runs on its own thread. A pid may be reused meanwhile, so results include the start
/// time.
#[derive(Debug)]
struct MarkerSearch {
    marker: String,
    /// Receives the result of the search in progress.
    result_rx: Option<Receiver<MarkerSearchResult>>,
}

impl MarkerSearch {
    /// Returns the result, or `None` if it is not ready. Starts a search if none is in progress.
    fn poll(&mut self) -> Option<MarkerSearchResult> {
        if let Some(result_rx) = self.result_rx.take() {
            match result_rx.try_recv() {
                Ok(result) => return Some(result),
                Err(TryRecvError::Empty) => {
                    self.result_rx = Some(result_rx);
                    return None;
                }
                Err(TryRecvError::Disconnected) => {}
            }
        }
        let (result_tx, result_rx) = sync_channel(1);
        let marker = self.marker.clone();
        let search = move || drop(result_tx.send(process::find_marked_processes(&marker)));
        // If the thread cannot be spawned, the next scan tries again.
        self.result_rx =
            Builder::new().name("yard-marks".into()).spawn(search).ok().map(|_| result_rx);
        None
    }
}

impl Orphans {
    pub(crate) fn new(
        cgroup: Cgroup,
        marker: String,
        main_processes: Vec<MainProcessRecord>,
    ) -> Orphans {
        let first_kill_at_ms = sys::boot_clock_ms();
        let marker_search =
            (!cgroup.has_any_hierarchy()).then_some(MarkerSearch { marker, result_rx: None });
        Orphans {
            cgroup,
            marker_search,
            main_processes,
            job_uid: None,
            first_kill_at_ms,
            next_scan_at_ms: 0,
            scan_interval_ms: FIRST_SCAN_INTERVAL_MS,
            remaining_pids: Vec::new(),
        }
    }

    /// Takes the job's uid from the owner of its scratch directory.
    pub(crate) fn with_uid_of_scratch_owner(self, scratch: &Path) -> Orphans {
        let owner = std::fs::metadata(scratch).ok().map(|metadata| metadata.uid());
        // Ignore root: most of its processes belong to no job.
        Orphans { job_uid: owner.filter(|uid| *uid != 0), ..self }
    }

    /// Selects, from the processes whose environment is unreadable, those of the job's user that
    /// started no earlier than the assignment's first main process. They may belong to the
    /// assignment, so they are waited for, but not killed. Each process is given as its pid and
    /// start time.
    fn possible_orphan_pids(&self, unreadable_processes: &[(i32, u64)]) -> Vec<i32> {
        let Some(first_start_ticks) = self.main_processes.iter().map(|main| main.start_ticks).min()
        else {
            return Vec::new();
        };
        let may_be_orphan = |(pid, start_ticks): &&(i32, u64)| {
            *start_ticks >= first_start_ticks
                && self.job_uid.is_some()
                && process::uid_of(*pid) == self.job_uid
        };
        let running_processes = unreadable_processes
            .iter()
            .filter(may_be_orphan)
            .filter(|(pid, start_ticks)| process::is_running(*pid, *start_ticks));
        running_processes.map(|(pid, _)| *pid).collect()
    }

    /// Kills the remaining processes, if a scan is due. Returns true once none remains.
    ///
    /// Without a cgroup, a process that called `setsid` and cleared its environment is not found.
    /// The node's inventory reports the lack of cgroups.
    pub(crate) fn kill_remaining(&mut self) -> bool {
        let now_ms = sys::boot_clock_ms();
        if now_ms < self.next_scan_at_ms {
            return false;
        }
        let search_result = match &mut self.marker_search {
            Some(search) => search.poll(),
            None => Some(MarkerSearchResult::default()),
        };
        self.next_scan_at_ms = now_ms + self.scan_interval_ms;
        let has_search_found_nothing = search_result
            .as_ref()
            .is_some_and(|search_result| search_result.marked_processes.is_empty());
        if search_result.is_some() {
            self.scan_interval_ms = (2 * self.scan_interval_ms).min(KILL_POLL_INTERVAL_MS_MAX);
        }
        let mut remaining_pids = self.cgroup.pids();
        let main_processes = self.main_processes.iter().map(|main| (main.pid, main.start_ticks));
        let search_result = search_result.unwrap_or_default();
        let known_processes = search_result.marked_processes.into_iter().chain(main_processes);
        remaining_pids.extend(
            known_processes
                .filter(|(pid, start_ticks)| process::is_running(*pid, *start_ticks))
                .map(|(pid, _)| pid),
        );
        let possible_orphan_pids = self.possible_orphan_pids(&search_result.unreadable_processes);
        if remaining_pids.is_empty() && possible_orphan_pids.is_empty() {
            // A process with the marker may have forked before it exited, so only a search that
            // found none proves that all have exited.
            if has_search_found_nothing {
                self.cgroup.remove();
            }
            return has_search_found_nothing;
        }
        self.cgroup.kill();
        process::kill_all(&remaining_pids);
        remaining_pids.extend(possible_orphan_pids);
        self.remaining_pids = remaining_pids;
        false
    }

    /// Whether any scan has found a process.
    pub(crate) fn has_found_processes(&self) -> bool {
        !self.remaining_pids.is_empty()
    }

    /// Describes the processes that still exist `STUCK_AFTER_KILL_MS` after the first kill.
    pub(crate) fn describe_stuck(&self) -> Option<String> {
        let is_stuck = sys::boot_clock_ms() >= self.first_kill_at_ms + STUCK_AFTER_KILL_MS;
        is_stuck.then(|| process::describe(&self.remaining_pids))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command};
    use std::time::{Duration, Instant};
    use yard_agent_base::cgroup::CgroupSupport;

    fn spawn_with_marker(marker: &str) -> Child {
        let (name, value) = marker.split_once('=').unwrap();
        Command::new("sleep").arg("1000").env(name, value).spawn().unwrap()
    }

    #[test]
    fn a_marked_process_is_killed_without_cgroups() {
        let marker = format!("YARD_ASSIGNMENT=/of/a/test/{}-0", std::process::id());
        let mut child = spawn_with_marker(&marker);
        let mut orphans =
            Orphans::new(CgroupSupport::none().cgroup_named("57-0"), marker, Vec::new());
        assert!(!orphans.kill_remaining(), "the search has not finished");
        let deadline = Instant::now() + Duration::from_secs(60);
        while !orphans.kill_remaining() {
            assert!(Instant::now() < deadline);
            let _ = child.try_wait();
            std::thread::sleep(Duration::from_millis(2));
        }
        assert_eq!(child.wait().unwrap().code(), None, "it was killed");
    }

    /// Reading the environment of a process blocks while that process hangs on a network share.
    #[test]
    fn an_unreadable_process_of_the_same_user_is_waited_for() {
        let marker = format!("YARD_ASSIGNMENT=/of/a/test/{}-2", std::process::id());
        let mut child = spawn_with_marker(&marker);
        let pid = child.id() as i32;
        let set_hanging = |is_hanging| process::simulate_hang(pid, is_hanging);
        set_hanging(true);
        let start_ticks = process::stat(pid).unwrap().start_ticks;
        let exited_main_process =
            MainProcessRecord { local_rank: Some(0), pid: i32::MAX, start_ticks };
        let mut orphans = Orphans::new(
            CgroupSupport::none().cgroup_named("57-2"),
            marker,
            vec![exited_main_process],
        );
        orphans.job_uid = process::uid_of(pid);
        let deadline = Instant::now() + Duration::from_secs(60);
        while !orphans.remaining_pids.contains(&pid) {
            assert!(!orphans.kill_remaining() && Instant::now() < deadline);
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(matches!(child.try_wait(), Ok(None)), "an unidentified process is not killed");
        set_hanging(false);
        while !orphans.kill_remaining() {
            assert!(Instant::now() < deadline);
            let _ = child.try_wait();
            std::thread::sleep(Duration::from_millis(2));
        }
        assert_eq!(child.wait().unwrap().code(), None, "it was killed");
    }

    /// A process that forges the marker is not killed, and does not keep the assignment alive.
    #[test]
    fn the_marker_is_ignored_with_cgroups() {
        let temp_dir = tempfile::tempdir().unwrap();
        let support =
            CgroupSupport { v2_root: Some(temp_dir.path().into()), ..CgroupSupport::none() };
        let marker = format!("YARD_ASSIGNMENT=/of/a/test/{}-1", std::process::id());
        let mut child = spawn_with_marker(&marker);
        assert!(Orphans::new(support.cgroup_named("57-1"), marker, Vec::new()).kill_remaining());
        assert!(matches!(child.try_wait(), Ok(None)));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
