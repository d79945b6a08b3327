//! Memory limits of control groups, and which of them a process was killed for.

use super::{Group, Support, field};
use std::fs;
use std::path::PathBuf;
use yard_common::limits::NODE_BYTES_MAX;

/// What the kernel did to a group for lack of memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutOfMemory {
    /// Processes of it that were killed, for whatever lack.
    pub kills: u64,
    /// How often it was at its own limit, and could not give anything back.
    pub at_limit: u64,
}

/// Whose memory was not enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    /// The group reached its own limit.
    Limit,
    /// The machine had none left, and the kernel chose a process of this group.
    Machine,
}

impl OutOfMemory {
    /// What killed processes since `before`, if that was a lack of memory.
    #[must_use]
    pub fn since(self, before: OutOfMemory) -> Option<Lack> {
        let lack = if self.at_limit > before.at_limit { Lack::Limit } else { Lack::Machine };
        (self.kills > before.kills).then_some(lack)
    }
}

impl Support {
    /// The memory that its groups may take, all together: what was granted and not given back.
    pub fn promised_memory(&self) -> u64 {
        let v1 = self.v1.iter().find(|(name, _)| name == "memory").map(|(_, at)| at);
        let roots = [(self.v2.as_ref(), "memory.max"), (v1, "memory.limit_in_bytes")];
        let promised = roots.into_iter().map(|(root, file)| {
            let groups = root.and_then(|root| fs::read_dir(root).ok()).into_iter().flatten();
            // Most entries are the control files of the root itself.
            let groups =
                groups.flatten().filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()));
            let limit = |group: fs::DirEntry| -> Option<u64> {
                fs::read_to_string(group.path().join(file)).ok()?.trim().parse().ok()
            };
            // Version 1 writes "no limit" as a number that no machine has.
            let limits = groups.filter_map(limit).filter(|bytes| *bytes <= NODE_BYTES_MAX);
            limits.fold(0, u64::saturating_add)
        });
        promised.max().unwrap_or(0)
    }
}

impl Group {
    /// What the kernel did to the group for lack of memory until now.
    #[must_use]
    pub fn out_of_memory(&self) -> OutOfMemory {
        let read = |path: PathBuf| crate::process::read_kernel_file(path).unwrap_or_default();
        if let Some(events) = self.v2().map(|at| at.join("memory.events")).filter(|at| at.exists())
        {
            let events = read(events);
            let count = |name: &str| field(&events, name).unwrap_or(0);
            return OutOfMemory { kills: count("oom_kill "), at_limit: count("oom ") };
        }
        let Some(at) = self.controller("memory") else { return OutOfMemory::default() };
        let kills = field(&read(at.join("memory.oom_control")), "oom_kill ").unwrap_or(0);
        if kills == 0 {
            return OutOfMemory::default();
        }
        // Version 1 has no such count (`memory.failcnt` stays 0 with newer kernels), but it knows
        // the most that there ever was. In doubt it is the group's own limit.
        let bytes = |file: &str| field(&read(at.join(file)), "").unwrap_or(0);
        let (most, limit) = (bytes("memory.max_usage_in_bytes"), bytes("memory.limit_in_bytes"));
        let was_at_limit = most.saturating_add(limit / 64) >= limit;
        let at_limit = if was_at_limit { kills } else { 0 };
        OutOfMemory { kills, at_limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_was_not_at_its_limit_is_not_to_blame() {
        let before = OutOfMemory { kills: 1, at_limit: 4 };
        for (kills, at_limit, lack) in [
            (1, 4, None),
            // At its limit, and something was found to give back.
            (1, 9, None),
            (2, 5, Some(Lack::Limit)),
            (2, 4, Some(Lack::Machine)),
        ] {
            assert_eq!(OutOfMemory { kills, at_limit }.since(before), lack);
        }
    }

    #[test]
    fn groups_of_version_1_tell_the_same() {
        let directory = tempfile::tempdir().unwrap();
        let v1 = vec![("memory".to_string(), directory.path().to_path_buf())];
        let support = Support { v1, ..Support::none() };
        let at = directory.path().join("57-0");
        fs::create_dir(&at).unwrap();
        for (file, text) in [
            ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n"),
            ("memory.max_usage_in_bytes", "50294784\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
        ] {
            fs::write(at.join(file), text).unwrap();
        }
        let counted = support.find("57-0").out_of_memory();
        assert_eq!(counted.since(OutOfMemory::default()), Some(Lack::Machine));
        assert_eq!(support.promised_memory(), 0, "it has no limit");
        fs::write(at.join("memory.limit_in_bytes"), "50294784\n").unwrap();
        let counted = support.find("57-0").out_of_memory();
        assert_eq!(counted.since(OutOfMemory::default()), Some(Lack::Limit));
        assert_eq!(support.promised_memory(), 50_294_784);
    }

    #[test]
    fn what_the_kernel_killed_is_counted_and_limits_add_up() {
        let directory = tempfile::tempdir().unwrap();
        let support = Support { v2: Some(directory.path().into()), ..Support::none() };
        for (group, limit) in [("57-0", "4096\n"), ("58-0", "max\n"), ("59-0", "1000\n")] {
            let at = directory.path().join(group);
            fs::create_dir(&at).unwrap();
            fs::write(at.join("memory.events"), "low 0\noom 3\noom_kill 2\n").unwrap();
            fs::write(at.join("memory.max"), limit).unwrap();
        }
        let counted = support.find("57-0").out_of_memory();
        assert_eq!(counted, OutOfMemory { kills: 2, at_limit: 3 });
        std::os::unix::fs::symlink("57-0", directory.path().join("no-directory")).unwrap();
        assert_eq!(support.promised_memory(), 5_096);
    }
}
