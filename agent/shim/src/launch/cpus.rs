//! The CPUs to which ranks of MPI are bound, as the job wishes.

use std::path::Path;
use yard_agent_base::cgroup::CpuList;
use yard_agent_sys::CpuShare;
use yard_core::launch::{CpuGroup, Mpi};

/// Where the kernel shows which CPUs belong together.
const DEVICES: &str = "/sys/devices/system";

/// Those of a rank of a node with so many; none: it may use all.
pub(super) fn share(mpi: &Mpi, local_rank: u32, ranks: u32) -> Option<CpuShare> {
    let groups = match (mpi.within, mpi.binds) {
        // Where the kernel does not know, all belong together.
        (Some(kind), _) => Some(groups(kind, Path::new(DEVICES))).filter(|all| !all.is_empty())?,
        (None, true) => Vec::new(),
        (None, false) => return None,
    };
    let groups = groups.iter().map(|group| group.numbers().collect()).collect();
    Some(CpuShare { part: local_rank, parts: ranks, groups })
}

/// The CPUs of each socket, or of each NUMA node.
fn groups(kind: CpuGroup, devices: &Path) -> Vec<CpuList> {
    let list = |name: &str| -> Option<CpuList> {
        std::fs::read_to_string(devices.join(name)).ok()?.parse().ok()
    };
    let online = match kind {
        CpuGroup::Numa => "node/online",
        CpuGroup::Socket => "cpu/online",
    };
    let mut groups: Vec<CpuList> = Vec::new();
    for number in list(online).unwrap_or_default().numbers() {
        let group = match kind {
            CpuGroup::Numa => list(&format!("node/node{number}/cpulist")),
            // Each of them names all.
            CpuGroup::Socket => list(&format!("cpu/cpu{number}/topology/core_siblings_list")),
        };
        groups.extend(group.filter(|group| !groups.contains(group)));
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_belong_together_as_the_kernel_says() {
        let place = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = place.path().join(name);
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
        let found = |kind| {
            let groups = groups(kind, place.path());
            groups.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(found(CpuGroup::Numa), ["0-3", "4-7"]);
        assert_eq!(found(CpuGroup::Socket), ["0-7"]);
        assert_eq!(groups(CpuGroup::Numa, Path::new("/nowhere")), []);
    }
}
