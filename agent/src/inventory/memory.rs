//! Computes the memory that is available to jobs. The total is the machine's memory without its GPU
//! memory, or the limit of the agent's cgroup if that is lower. A reserve for the system is
//! subtracted from it.

use std::fs;
use std::path::Path;
use sysinfo::System;
use yard_common::Bytes;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The size of a node's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeMemory {
    /// The usable total.
    pub(super) total_bytes: u64,
    /// The part that is reserved for the system.
    pub(super) reserved_bytes: u64,
}

impl NodeMemory {
    /// The memory for jobs: the total minus the reserve. The result is raised to `allocated_bytes`,
    /// the memory that running jobs already have, but never exceeds the total.
    pub(super) fn bytes_for_jobs(self, allocated_bytes: u64) -> u64 {
        self.total_bytes
            .saturating_sub(self.reserved_bytes)
            .max(allocated_bytes.min(self.total_bytes))
    }
}

/// Detects this node's memory, or returns `None` if it cannot be read. `gpu_numa_nodes` are the
/// NUMA nodes that represent GPU memory.
pub(super) fn detect(
    configured_reserve: Option<Bytes>,
    gpu_numa_nodes: &[u32],
) -> Option<NodeMemory> {
    let mut system = System::new().ok()?;
    system.refresh_memory();
    if system.total_memory() == 0 {
        return None;
    }
    // The kernel counts cache-coherent GPU memory as system memory.
    let gpu_bytes = numa_memory_bytes(Path::new("/sys/devices/system/node"), gpu_numa_nodes);
    let machine_bytes = system.total_memory().saturating_sub(gpu_bytes);
    let cgroup_bytes = system.cgroup_limits().map(|limits| limits.total_memory);
    let cgroup_bytes = cgroup_bytes.filter(|bytes| *bytes > 0);
    let total_bytes = cgroup_bytes.map_or(machine_bytes, |bytes| bytes.min(machine_bytes));
    let reserved_bytes = configured_reserve
        .map_or_else(|| default_reserve_bytes(total_bytes), |bytes| bytes.0.min(total_bytes));
    Some(NodeMemory { total_bytes, reserved_bytes })
}

/// The reserve for the kernel, daemons and their caches: a sixteenth of the total, between 256 MiB
/// and 8 GiB, but at most a quarter.
fn default_reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 16).clamp(256 * MIB, 8 * GIB).min(total_bytes / 4)
}

/// The total memory of the given NUMA nodes.
fn numa_memory_bytes(directory: &Path, numa_nodes: &[u32]) -> u64 {
    let read_total_kib = |numa_node: &u32| {
        let text = fs::read_to_string(directory.join(format!("node{numa_node}/meminfo"))).ok()?;
        // The line looks like `Node 2 MemTotal: 99614720 kB`.
        let line = text.lines().find(|line| line.contains("MemTotal:"))?;
        line.split_whitespace().nth(3)?.parse::<u64>().ok()
    };
    numa_nodes.iter().filter_map(read_total_kib).sum::<u64>() * 1_024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_reserve_scales_with_the_machine() {
        for (total_bytes, reserved_bytes) in [
            (0, 0),
            (512 * MIB, 128 * MIB),
            (2 * GIB, 256 * MIB),
            (16 * GIB, GIB),
            (64 * GIB, 4 * GIB),
            (2_048 * GIB, 8 * GIB),
        ] {
            assert_eq!(default_reserve_bytes(total_bytes), reserved_bytes, "{total_bytes}");
        }
    }

    #[test]
    fn the_reserve_shrinks_if_jobs_have_already_been_allocated_its_memory() {
        let memory = NodeMemory { total_bytes: 64 * GIB, reserved_bytes: 4 * GIB };
        assert_eq!(memory.bytes_for_jobs(0), 60 * GIB);
        assert_eq!(memory.bytes_for_jobs(20 * GIB), 60 * GIB);
        assert_eq!(memory.bytes_for_jobs(63 * GIB), 63 * GIB);
        assert_eq!(memory.bytes_for_jobs(99 * GIB), 64 * GIB, "never more than the total");
    }

    #[test]
    fn sums_the_memory_of_gpu_numa_nodes() {
        let sysfs_dir = tempfile::tempdir().unwrap();
        for (numa_node, kib) in [(0, 500_000_000), (2, 99_614_720), (3, 0)] {
            let node_dir = sysfs_dir.path().join(format!("node{numa_node}"));
            fs::create_dir(&node_dir).unwrap();
            let text = format!(
                "Node {numa_node} MemTotal:       {kib} kB\nNode {numa_node} MemFree: 7 kB\n"
            );
            fs::write(node_dir.join("meminfo"), text).unwrap();
        }
        assert_eq!(numa_memory_bytes(sysfs_dir.path(), &[2, 3, 9]), 95 * GIB);
        assert_eq!(numa_memory_bytes(sysfs_dir.path(), &[]), 0);
    }
}
