//! How much memory jobs get: that of the machine, or of the control group that the agent is
//! confined to, without the memory of GPUs, and without what is kept for the system.

use std::fs;
use std::path::Path;
use sysinfo::System;
use yard_common::Bytes;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Memory in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Memory {
    /// All that there is.
    pub(super) total: u64,
    /// What jobs do not get of it.
    pub(super) reserved: u64,
}

impl Memory {
    /// What jobs get; never less than what they were `promised`, as long as it is there.
    pub(super) fn for_jobs(self, promised: u64) -> u64 {
        self.total.saturating_sub(self.reserved).max(promised.min(self.total))
    }
}

/// Looks at this machine; none if it does not say what it has. `gpu_nodes`: NUMA nodes that are the
/// memory of GPUs.
pub(super) fn detect(reserve: Option<Bytes>, gpu_nodes: &[u32]) -> Option<Memory> {
    let mut system = System::new().ok()?;
    system.refresh_memory();
    if system.total_memory() == 0 {
        return None;
    }
    // Where the memory of GPUs is coherent, the kernel counts it as its own.
    let of_gpus = of_nodes(Path::new("/sys/devices/system/node"), gpu_nodes);
    let of_machine = system.total_memory().saturating_sub(of_gpus);
    let of_group = system.cgroup_limits().map(|limits| limits.total_memory);
    let of_group = of_group.filter(|bytes| *bytes > 0);
    let total = of_group.map_or(of_machine, |bytes| bytes.min(of_machine));
    let reserved = reserve.map_or_else(|| suits(total), |bytes| bytes.0.min(total));
    Some(Memory { total, reserved })
}

/// What the kernel, daemons and their caches need beside jobs: a sixteenth, for a large machine no
/// more than 8 GiB, for a small one no less than 256 MiB, for a tiny one a quarter.
fn suits(total: u64) -> u64 {
    (total / 16).clamp(256 * MIB, 8 * GIB).min(total / 4)
}

/// The memory of NUMA nodes.
fn of_nodes(folder: &Path, nodes: &[u32]) -> u64 {
    let of_node = |node: &u32| {
        let text = fs::read_to_string(folder.join(format!("node{node}/meminfo"))).ok()?;
        // `Node 2 MemTotal:       99614720 kB`
        let line = text.lines().find(|line| line.contains("MemTotal:"))?;
        line.split_whitespace().nth(3)?.parse::<u64>().ok()
    };
    nodes.iter().filter_map(of_node).sum::<u64>() * 1_024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_and_large_machines_keep_what_suits_them() {
        for (total, kept) in [
            (0, 0),
            (512 * MIB, 128 * MIB),
            (2 * GIB, 256 * MIB),
            (16 * GIB, GIB),
            (64 * GIB, 4 * GIB),
            (2_048 * GIB, 8 * GIB),
        ] {
            assert_eq!(suits(total), kept, "{total}");
        }
    }

    #[test]
    fn what_was_promised_is_not_taken_back() {
        let memory = Memory { total: 64 * GIB, reserved: 4 * GIB };
        assert_eq!(memory.for_jobs(0), 60 * GIB);
        assert_eq!(memory.for_jobs(20 * GIB), 60 * GIB);
        assert_eq!(memory.for_jobs(63 * GIB), 63 * GIB);
        assert_eq!(memory.for_jobs(99 * GIB), 64 * GIB, "more than there is");
    }

    #[test]
    fn memory_of_gpus_is_not_that_of_the_machine() {
        let sys = tempfile::tempdir().unwrap();
        for (node, kib) in [(0, 500_000_000), (2, 99_614_720), (3, 0)] {
            let at = sys.path().join(format!("node{node}"));
            fs::create_dir(&at).unwrap();
            let text = format!("Node {node} MemTotal:       {kib} kB\nNode {node} MemFree: 7 kB\n");
            fs::write(at.join("meminfo"), text).unwrap();
        }
        assert_eq!(of_nodes(sys.path(), &[2, 3, 9]), 95 * GIB);
        assert_eq!(of_nodes(sys.path(), &[]), 0);
    }
}
