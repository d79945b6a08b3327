//! Cgroup memory limits, and the cause of an OOM kill: either the cgroup reached its limit, or the
//! node ran out of memory.

use super::{Cgroup, CgroupSupport, parse_field};
use std::fs;
use std::path::PathBuf;
use yard_common::ExitCause;
use yard_common::limits::NODE_CAPACITY_BYTES_MAX;

/// The OOM counters of a cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OomCounters {
    /// The number of processes that the OOM killer has killed, for any reason.
    pub kill_count: u64,
    /// How often the cgroup reached its own limit and could not reclaim memory.
    pub limit_hit_count: u64,
}

/// The cause of an OOM kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OomCause {
    /// The cgroup reached its own limit.
    Limit,
    /// The node ran out of memory, and the kernel chose a process of this cgroup.
    Node,
}

impl OomCause {
    /// The exit cause of a task that was killed for this reason.
    #[must_use]
    pub fn exit_cause(self) -> ExitCause {
        match self {
            OomCause::Node => ExitCause::NodeOutOfMemory,
            OomCause::Limit => ExitCause::OutOfMemory,
        }
    }
}

impl OomCounters {
    /// The cause of the OOM kills since the `earlier` reading; `None` if there were none.
    #[must_use]
    pub fn oom_cause_since(self, earlier: OomCounters) -> Option<OomCause> {
        let cause = if self.limit_hit_count > earlier.limit_hit_count {
            OomCause::Limit
        } else {
            OomCause::Node
        };
        (self.kill_count > earlier.kill_count).then_some(cause)
    }
}

impl CgroupSupport {
    /// The sum of the memory limits of this agent's cgroups: memory that is granted and not yet
    /// released.
    pub fn granted_memory_bytes(&self) -> u64 {
        let v1_root = self.v1_roots.iter().find(|(name, _)| name == "memory").map(|(_, path)| path);
        let roots = [(self.v2_root.as_ref(), "memory.max"), (v1_root, "memory.limit_in_bytes")];
        let sums_by_hierarchy = roots.into_iter().map(|(root, limit_file)| {
            let cgroups = root.and_then(|root| fs::read_dir(root).ok()).into_iter().flatten();
            // Skip the control files of the parent cgroup, which are most of its entries.
            let cgroups = cgroups
                .flatten()
                .filter(|entry| entry.file_type().is_ok_and(|file_type| file_type.is_dir()));
            let read_limit = |cgroup: fs::DirEntry| -> Option<u64> {
                fs::read_to_string(cgroup.path().join(limit_file)).ok()?.trim().parse().ok()
            };
            // Cgroup v1 represents "no limit" as a huge number.
            let limits =
                cgroups.filter_map(read_limit).filter(|bytes| *bytes <= NODE_CAPACITY_BYTES_MAX);
            limits.fold(0, u64::saturating_add)
        });
        // Only one of the two hierarchies has the memory controller, so the other's sum is 0.
        sums_by_hierarchy.max().unwrap_or(0)
    }
}

impl Cgroup {
    /// Reads the cgroup's OOM counters.
    #[must_use]
    pub fn oom_counters(&self) -> OomCounters {
        let read = |path: PathBuf| crate::process::read_kernel_file(path).unwrap_or_default();
        let v2_events_path = self.v2_directory().map(|path| path.join("memory.events"));
        if let Some(events_path) = v2_events_path.filter(|path| path.exists()) {
            let events = read(events_path);
            let count = |name: &str| parse_field(&events, name).unwrap_or(0);
            return OomCounters { kill_count: count("oom_kill "), limit_hit_count: count("oom ") };
        }
        let Some(path) = self.v1_directory("memory") else { return OomCounters::default() };
        let kill_count =
            parse_field(&read(path.join("memory.oom_control")), "oom_kill ").unwrap_or(0);
        if kill_count == 0 {
            return OomCounters::default();
        }
        // Cgroup v1 does not count limit hits (`memory.failcnt` stays 0 on newer kernels), so use
        // the peak usage. If in doubt, blame the cgroup's own limit: a peak that comes within 1/64
        // of the limit counts as a hit.
        let read_bytes = |file: &str| {
            // The file contains only a number, with no field name before it.
            parse_field(&read(path.join(file)), "").unwrap_or(0)
        };
        let peak_bytes = read_bytes("memory.max_usage_in_bytes");
        let limit_bytes = read_bytes("memory.limit_in_bytes");
        let was_at_limit = peak_bytes.saturating_add(limit_bytes / 64) >= limit_bytes;
        let limit_hit_count = if was_at_limit { kill_count } else { 0 };
        OomCounters { kill_count, limit_hit_count }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oom_kill_below_the_limit_is_blamed_on_the_node() {
        let earlier = OomCounters { kill_count: 1, limit_hit_count: 4 };
        for (kill_count, limit_hit_count, cause) in [
            (1, 4, None),
            // The cgroup reached its limit, but no process was killed.
            (1, 9, None),
            (2, 5, Some(OomCause::Limit)),
            (2, 4, Some(OomCause::Node)),
        ] {
            assert_eq!(OomCounters { kill_count, limit_hit_count }.oom_cause_since(earlier), cause);
        }
    }

    #[test]
    fn cgroup_v1_infers_the_oom_cause_from_peak_usage() {
        let directory = tempfile::tempdir().unwrap();
        let v1_roots = vec![("memory".to_string(), directory.path().to_path_buf())];
        let support = CgroupSupport { v1_roots, ..CgroupSupport::none() };
        let cgroup = directory.path().join("57-0");
        fs::create_dir(&cgroup).unwrap();
        for (file, text) in [
            ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n"),
            ("memory.max_usage_in_bytes", "50294784\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
        ] {
            fs::write(cgroup.join(file), text).unwrap();
        }
        let counters = support.cgroup_named("57-0").oom_counters();
        assert_eq!(counters.oom_cause_since(OomCounters::default()), Some(OomCause::Node));
        assert_eq!(support.granted_memory_bytes(), 0, "the cgroup has no limit");
        fs::write(cgroup.join("memory.limit_in_bytes"), "50294784\n").unwrap();
        let counters = support.cgroup_named("57-0").oom_counters();
        assert_eq!(counters.oom_cause_since(OomCounters::default()), Some(OomCause::Limit));
        assert_eq!(support.granted_memory_bytes(), 50_294_784);
    }

    #[test]
    fn oom_kills_are_counted_and_limits_add_up() {
        let directory = tempfile::tempdir().unwrap();
        let support =
            CgroupSupport { v2_root: Some(directory.path().into()), ..CgroupSupport::none() };
        for (name, limit) in [("57-0", "4096\n"), ("58-0", "max\n"), ("59-0", "1000\n")] {
            let cgroup = directory.path().join(name);
            fs::create_dir(&cgroup).unwrap();
            fs::write(cgroup.join("memory.events"), "low 0\noom 3\noom_kill 2\n").unwrap();
            fs::write(cgroup.join("memory.max"), limit).unwrap();
        }
        let counters = support.cgroup_named("57-0").oom_counters();
        assert_eq!(counters, OomCounters { kill_count: 2, limit_hit_count: 3 });
        // An entry that is not a directory must not be counted, even if it links to a cgroup.
        std::os::unix::fs::symlink("57-0", directory.path().join("symlink")).unwrap();
        assert_eq!(support.granted_memory_bytes(), 5_096);
    }
}
