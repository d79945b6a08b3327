//! CPU binding of MPI ranks, as the job requests it.

use std::path::Path;
use yard_agent_base::cgroup::CpuList;
use yard_agent_sys::CpuBinding;
use yard_core::launch::{CpuTopologyLevel, MpiOptions};

/// The sysfs directory that describes the CPU topology.
const SYSFS_TOPOLOGY_DIRECTORY: &str = "/sys/devices/system";

/// The CPUs to which the rank `local_rank` is bound, on a node with `rank_count` ranks; `None` if
/// the rank may use all CPUs.
pub(super) fn rank_cpu_binding(
    mpi: &MpiOptions,
    local_rank: u32,
    rank_count: u32,
) -> Option<CpuBinding> {
    // A *group* is the CPUs of one socket or NUMA node. The allowed CPUs are divided into equal
    // parts, one per rank. A rank is bound to its part, extended by the group that contains the
    // part's first CPU.
    let cpu_groups = match (mpi.binding_level, mpi.binds_to_cores) {
        (Some(level), _) => {
            let detected_groups = read_cpu_groups(level, Path::new(SYSFS_TOPOLOGY_DIRECTORY));
            // If the kernel reports no topology, the rank is not bound.
            if detected_groups.is_empty() {
                return None;
            }
            detected_groups
        }
        // Without groups, each rank gets only its part.
        (None, true) => Vec::new(),
        (None, false) => return None,
    };
    let cpu_groups = cpu_groups.iter().map(|group| group.numbers().collect()).collect();
    Some(CpuBinding { indices: vec![local_rank], share_count: rank_count, cpu_groups })
}

/// The CPUs of each socket, or of each NUMA node.
fn read_cpu_groups(level: CpuTopologyLevel, sysfs_directory: &Path) -> Vec<CpuList> {
    let read_list = |name: &str| -> Option<CpuList> {
        std::fs::read_to_string(sysfs_directory.join(name)).ok()?.parse().ok()
    };
    let online_file = match level {
        CpuTopologyLevel::Numa => "node/online",
        CpuTopologyLevel::Socket => "cpu/online",
    };
    let mut groups: Vec<CpuList> = Vec::new();
    for numa_node_or_cpu in read_list(online_file).unwrap_or_default().numbers() {
        let group = match level {
            CpuTopologyLevel::Numa => read_list(&format!("node/node{numa_node_or_cpu}/cpulist")),
            // Each CPU lists all CPUs of its socket.
            CpuTopologyLevel::Socket => {
                read_list(&format!("cpu/cpu{numa_node_or_cpu}/topology/core_siblings_list"))
            }
        };
        groups.extend(group.filter(|group| !groups.contains(group)));
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_are_grouped_by_the_topology_in_sysfs() {
        let sysfs = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = sysfs.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("node/online", "0-1\n");
        write("node/node0/cpulist", "0-3\n");
        write("node/node1/cpulist", "4-7\n");
        write("cpu/online", "0-7\n");
        for cpu in 0..8 {
            write(&format!("cpu/cpu{cpu}/topology/core_siblings_list"), "0-7\n");
        }
        let cpu_lists = |level| {
            let groups = read_cpu_groups(level, sysfs.path());
            groups.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(cpu_lists(CpuTopologyLevel::Numa), ["0-3", "4-7"]);
        assert_eq!(cpu_lists(CpuTopologyLevel::Socket), ["0-7"]);
        assert_eq!(read_cpu_groups(CpuTopologyLevel::Numa, Path::new("/nowhere")), []);
    }
}
