//! Orphans: processes that a dead shim leaves behind, found through its cgroup and its record, and
//! killed. Where there are no cgroups, the mark in the environment of its processes counts.
//! Elsewhere it says nothing: anybody may carry the mark of another's assignment.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread::Builder;
use yard_agent_base::cgroup::Group;
use yard_agent_base::process::{self, Marked};
use yard_agent_shim::shim::record::MainProcess;
use yard_agent_sys as sys;
use yard_common::limits::{KILL_LOOK_MS_MAX, STUCK_MS};

/// The first pause between two looks; each look goes over every process of the machine.
const LOOK_MS: u64 = 5;

/// The orphans of an assignment: its processes, without a shim.
#[derive(Debug)]
pub(crate) struct Orphans {
    group: Group,
    /// None: there is a cgroup.
    search: Option<Search>,
    mains: Vec<MainProcess>,
    /// Whom its processes run as, if that tells them from others.
    user: Option<u32>,
    /// When they were killed first.
    since_ms: u64,
    /// When it is looked again, and how long after the last time.
    next_ms: u64,
    pause_ms: u64,
    left: Vec<i32>,
}

/// The search for those who carry a mark. It reads what every process of the machine was started
/// with, which takes its time, so that a thread of its own does it. By then one may be gone, and
/// its id another's: so it is known by when it started, too.
#[derive(Debug)]
struct Search {
    mark: String,
    /// What the search that is under way comes to.
    found: Option<Receiver<Marked>>,
}

impl Search {
    /// Who was found; none: that is not known yet. Whoever asks after that begins a new search.
    fn found(&mut self) -> Option<Marked> {
        if let Some(told) = self.found.take() {
            match told.try_recv() {
                Ok(found) => return Some(found),
                Err(TryRecvError::Empty) => {
                    self.found = Some(told);
                    return None;
                }
                Err(TryRecvError::Disconnected) => {}
            }
        }
        let (tell, told) = sync_channel(1);
        let mark = self.mark.clone();
        let search = move || drop(tell.send(process::marked(&mark)));
        // Without a thread it is tried again at the next look.
        self.found = Builder::new().name("yard-marks".into()).spawn(search).ok().map(|_| told);
        None
    }
}

impl Orphans {
    pub(crate) fn new(group: Group, mark: String, mains: Vec<MainProcess>) -> Orphans {
        let since_ms = sys::boot_ms();
        let (next_ms, pause_ms, left) = (0, LOOK_MS, Vec::new());
        let search = (!group.is_there()).then_some(Search { mark, found: None });
        Orphans { group, search, mains, user: None, since_ms, next_ms, pause_ms, left }
    }

    /// The same for a job that owns this scratch directory.
    pub(crate) fn with_scratch(self, scratch: &Path) -> Orphans {
        let owner = std::fs::metadata(scratch).ok().map(|found| found.uid());
        // Most of what root runs is no job's.
        Orphans { user: owner.filter(|uid| *uid != 0), ..self }
    }

    /// Processes that may be of the assignment, though nobody can tell: its user has started them
    /// since it runs. They are not killed for that.
    fn doubtful(&self, unknown: &[(i32, u64)]) -> Vec<i32> {
        let Some(since) = self.mains.iter().map(|main| main.started).min() else {
            return Vec::new();
        };
        let is_one = |(pid, at): &&(i32, u64)| {
            *at >= since && self.user.is_some() && process::user(*pid) == self.user
        };
        let living = unknown.iter().filter(is_one).filter(|(pid, at)| process::is_still(*pid, *at));
        living.map(|(pid, _)| *pid).collect()
    }

    /// Kills what is left, if it is time to look. Returns whether nothing was.
    ///
    /// Without a cgroup, a process that left its session and cleared its environment is not
    /// found; the inventory says that there are none.
    pub(crate) fn kill(&mut self) -> bool {
        let now_ms = sys::boot_ms();
        if now_ms < self.next_ms {
            return false;
        }
        let marked = match &mut self.search {
            Some(search) => search.found(),
            None => Some(Marked::default()),
        };
        self.next_ms = now_ms + self.pause_ms;
        let found_none = marked.as_ref().is_some_and(|marked| marked.found.is_empty());
        if marked.is_some() {
            self.pause_ms = (2 * self.pause_ms).min(KILL_LOOK_MS_MAX);
        }
        let mut left = self.group.members();
        let mains = self.mains.iter().map(|main| (main.pid, main.started));
        let marked = marked.unwrap_or_default();
        let known = marked.found.into_iter().chain(mains);
        left.extend(known.filter(|(pid, at)| process::is_still(*pid, *at)).map(|(pid, _)| pid));
        let doubtful = self.doubtful(&marked.unknown);
        if left.is_empty() && doubtful.is_empty() {
            // Those that were found and have ended since may have started others before.
            if found_none {
                self.group.remove();
            }
            return found_none;
        }
        self.group.kill();
        process::kill_all(&left);
        left.extend(doubtful);
        self.left = left;
        false
    }

    /// Whether there was anything to kill.
    pub(crate) fn has_killed(&self) -> bool {
        !self.left.is_empty()
    }

    /// What does not end, for people.
    pub(crate) fn stuck(&self) -> Option<String> {
        let is_stuck = sys::boot_ms() >= self.since_ms + STUCK_MS;
        is_stuck.then(|| process::describe(&self.left))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command};
    use std::time::{Duration, Instant};
    use yard_agent_base::cgroup::Support;

    fn carrier(mark: &str) -> Child {
        let (name, value) = mark.split_once('=').unwrap();
        Command::new("sleep").arg("1000").env(name, value).spawn().unwrap()
    }

    #[test]
    fn a_mark_counts_where_there_is_no_group() {
        let mark = format!("YARD_ASSIGNMENT=/of/a/test/{}-0", std::process::id());
        let mut child = carrier(&mark);
        let mut orphans = Orphans::new(Support::none().find("57-0"), mark, Vec::new());
        assert!(!orphans.kill(), "nobody knows yet");
        let end = Instant::now() + Duration::from_secs(60);
        while !orphans.kill() {
            assert!(Instant::now() < end);
            let _ = child.try_wait();
            std::thread::sleep(Duration::from_millis(2));
        }
        assert_eq!(child.wait().unwrap().code(), None, "it was killed");
    }

    /// It waits for a share that does not answer, and so do all that ask what it was started with.
    #[test]
    fn one_of_its_user_that_nobody_can_ask_may_be_its_own() {
        let mark = format!("YARD_ASSIGNMENT=/of/a/test/{}-2", std::process::id());
        let mut child = carrier(&mark);
        let pid = child.id() as i32;
        process::simulate_hang(pid, true);
        let started = process::stat(pid).unwrap().started;
        let gone = MainProcess { rank: Some(0), pid: i32::MAX, started };
        let mut orphans = Orphans::new(Support::none().find("57-2"), mark, vec![gone]);
        orphans.user = process::user(pid);
        let end = Instant::now() + Duration::from_secs(60);
        while !orphans.left.contains(&pid) {
            assert!(!orphans.kill() && Instant::now() < end);
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(matches!(child.try_wait(), Ok(None)), "it may be another's");
        process::simulate_hang(pid, false);
        while !orphans.kill() {
            assert!(Instant::now() < end);
            let _ = child.try_wait();
            std::thread::sleep(Duration::from_millis(2));
        }
        assert_eq!(child.wait().unwrap().code(), None, "it was killed");
    }

    /// Whoever takes the mark of another's assignment neither ends with it nor keeps it.
    #[test]
    fn a_mark_says_nothing_where_there_is_a_group() {
        let place = tempfile::tempdir().unwrap();
        let support = Support { v2: Some(place.path().into()), ..Support::none() };
        let mark = format!("YARD_ASSIGNMENT=/of/a/test/{}-1", std::process::id());
        let mut child = carrier(&mark);
        assert!(Orphans::new(support.find("57-1"), mark, Vec::new()).kill());
        assert!(matches!(child.try_wait(), Ok(None)));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
