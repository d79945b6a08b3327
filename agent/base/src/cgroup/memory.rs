//! Cgroup memory limits, and whether an OOM kill was due to the cgroup's limit or to the node.

use super::{Cgroup, CgroupSupport, field};
use std::fs;
use std::path::PathBuf;
use yard_common::limits::NODE_BYTES_MAX;

/// The OOM counters of a cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OomCounters {
    /// The number of processes that the OOM killer has killed, for any reason.
    pub kills: u64,
    /// How often the cgroup reached its own limit and could not reclaim memory.
    pub at_limit: u64,
}

/// The cause of an OOM kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OomCause {
    /// The cgroup reached its own limit.
    Limit,
    /// The node ran out of memory, and the kernel chose a process of this cgroup.
    Node,
}

impl OomCounters {
    /// The cause of the OOM kills since `before`; `None` if there were none.
    #[must_use]
    pub fn since(self, before: OomCounters) -> Option<OomCause> {
        let cause = if self.at_limit > before.at_limit { OomCause::Limit } else { OomCause::Node };
        (self.kills > before.kills).then_some(cause)
    }
}

impl CgroupSupport {
    /// The sum of the memory limits of this agent's cgroups: memory that is granted and not yet
    /// released.
    pub fn granted_memory_bytes(&self) -> u64 {
        let v1 = self.v1.iter().find(|(name, _)| name == "memory").map(|(_, path)| path);
        let roots = [(self.v2.as_ref(), "memory.max"), (v1, "memory.limit_in_bytes")];
        let promised = roots.into_iter().map(|(root, file)| {
            let groups = root.and_then(|root| fs::read_dir(root).ok()).into_iter().flatten();
            // Most entries are the control files of the root itself.
            let groups =
                groups.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            let limit = |group: fs::DirEntry| -> Option<u64> {
                fs::read_to_string(group.path().join(file)).ok()?.trim().parse().ok()
            };
            // Cgroup v1 represents "no limit" as a huge number.
            let limits = groups.filter_map(limit).filter(|bytes| *bytes <= NODE_BYTES_MAX);
            limits.fold(0, u64::saturating_add)
        });
        promised.max().unwrap_or(0)
    }
}

impl Cgroup {
    /// Reads the cgroup's OOM counters.
    #[must_use]
    pub fn out_of_memory(&self) -> OomCounters {
        let read = |path: PathBuf| crate::process::read_kernel_file(path).unwrap_or_default();
        if let Some(events) =
            self.v2().map(|path| path.join("memory.events")).filter(|path| path.exists())
        {
            let events = read(events);
            let count = |name: &str| field(&events, name).unwrap_or(0);
            return OomCounters { kills: count("oom_kill "), at_limit: count("oom ") };
        }
        let Some(path) = self.controller("memory") else { return OomCounters::default() };
        let kills = field(&read(path.join("memory.oom_control")), "oom_kill ").unwrap_or(0);
        if kills == 0 {
            return OomCounters::default();
        }
        // Cgroup v1 does not count limit hits (`memory.failcnt` stays 0 on newer kernels), so use
        // the peak usage. If in doubt, blame the cgroup's own limit.
        let bytes = |file: &str| field(&read(path.join(file)), "").unwrap_or(0);
        let peak = bytes("memory.max_usage_in_bytes");
        let limit = bytes("memory.limit_in_bytes");
        let was_at_limit = peak.saturating_add(limit / 64) >= limit;
        let at_limit = if was_at_limit { kills } else { 0 };
        OomCounters { kills, at_limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oom_kill_below_the_limit_is_blamed_on_the_node() {
        let before = OomCounters { kills: 1, at_limit: 4 };
        for (kills, at_limit, cause) in [
            (1, 4, None),
            // The cgroup reached its limit, but no process was killed.
            (1, 9, None),
            (2, 5, Some(OomCause::Limit)),
            (2, 4, Some(OomCause::Node)),
        ] {
            assert_eq!(OomCounters { kills, at_limit }.since(before), cause);
        }
    }

    #[test]
    fn cgroup_v1_distinguishes_the_same_oom_causes() {
        let directory = tempfile::tempdir().unwrap();
        let v1 = vec![("memory".to_string(), directory.path().to_path_buf())];
        let support = CgroupSupport { v1, ..CgroupSupport::none() };
        let cgroup = directory.path().join("57-0");
        fs::create_dir(&cgroup).unwrap();
        for (file, text) in [
            ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n"),
            ("memory.max_usage_in_bytes", "50294784\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
        ] {
            fs::write(cgroup.join(file), text).unwrap();
        }
        let counters = support.find("57-0").out_of_memory();
        assert_eq!(counters.since(OomCounters::default()), Some(OomCause::Node));
        assert_eq!(support.granted_memory_bytes(), 0, "it has no limit");
        fs::write(cgroup.join("memory.limit_in_bytes"), "50294784\n").unwrap();
        let counters = support.find("57-0").out_of_memory();
        assert_eq!(counters.since(OomCounters::default()), Some(OomCause::Limit));
        assert_eq!(support.granted_memory_bytes(), 50_294_784);
    }

    #[test]
    fn oom_kills_are_counted_and_limits_add_up() {
        let directory = tempfile::tempdir().unwrap();
        let support = CgroupSupport { v2: Some(directory.path().into()), ..CgroupSupport::none() };
        for (group, limit) in [("57-0", "4096\n"), ("58-0", "max\n"), ("59-0", "1000\n")] {
            let cgroup = directory.path().join(group);
            fs::create_dir(&cgroup).unwrap();
            fs::write(cgroup.join("memory.events"), "low 0\noom 3\noom_kill 2\n").unwrap();
            fs::write(cgroup.join("memory.max"), limit).unwrap();
        }
        let counters = support.find("57-0").out_of_memory();
        assert_eq!(counters, OomCounters { kills: 2, at_limit: 3 });
        std::os::unix::fs::symlink("57-0", directory.path().join("no-directory")).unwrap();
        assert_eq!(support.granted_memory_bytes(), 5_096);
    }
}
