//! Allocation of exclusive CPUs to assignments.
//!
//! An assignment's CPU list is written to the shim's directory before the shim starts, so the agent
//! can always recover the list after a restart.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use yard_agent_base::cgroup::{CpuList, CpuTopology, GrantedGpu};
use yard_agent_base::shim_dir::CPUS_FILE;
use yard_core::agent::AssignmentId;

/// The node's CPU topology, and the CPUs allocated to each assignment.
#[derive(Debug, Default)]
pub(super) struct CpuAllocator {
    topology: CpuTopology,
    cpus_by_assignment: BTreeMap<AssignmentId, CpuList>,
}

impl CpuAllocator {
    /// Reads the node's topology. No CPU is allocated yet.
    pub(super) fn for_this_node() -> CpuAllocator {
        let usable_cpus = CpuList::of_this_process();
        let topology = CpuTopology::read(Path::new("/sys/devices/system"), &usable_cpus);
        CpuAllocator { topology, cpus_by_assignment: BTreeMap::new() }
    }

    /// Restores the CPUs of an assignment that an earlier agent started, from its shim directory.
    pub(super) fn restore(&mut self, id: AssignmentId, shim_dir: &Path) {
        let text = std::fs::read_to_string(shim_dir.join(CPUS_FILE)).ok();
        if let Some(cpus) = text.and_then(|text| text.parse().ok()) {
            self.cpus_by_assignment.insert(id, cpus);
        }
    }

    /// Allocates `cpu_milli / 1000` whole CPUs near `gpus`, and records them in `shim_dir`.
    /// Allocates nothing if `cpu_milli` is not a whole number of CPUs, or if too few CPUs are free,
    /// as can happen on a host with two agents.
    ///
    /// # Errors
    /// If the allocation cannot be written.
    pub(super) fn allocate(
        &mut self,
        id: AssignmentId,
        cpu_milli: u64,
        gpus: &[GrantedGpu],
        shim_dir: &Path,
    ) -> io::Result<()> {
        if !cpu_milli.is_multiple_of(1_000) {
            return Ok(());
        }
        let mut allocated_cpus = CpuList::default();
        self.cpus_by_assignment.values().for_each(|cpus| allocated_cpus.extend_from(cpus));
        let cpu_count = usize::try_from(cpu_milli / 1_000).unwrap_or(usize::MAX);
        let local_cpus: Vec<CpuList> =
            gpus.iter().filter_map(|gpu| gpu.local_cpus.as_ref()?.parse().ok()).collect();
        let Some(cpus) = self.topology.choose_cpus_near(&allocated_cpus, cpu_count, &local_cpus)
        else {
            return Ok(());
        };
        std::fs::write(shim_dir.join(CPUS_FILE), cpus.to_string())?;
        self.cpus_by_assignment.insert(id, cpus);
        Ok(())
    }

    /// Frees the CPUs of an assignment.
    pub(super) fn free(&mut self, id: AssignmentId) {
        self.cpus_by_assignment.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;

    #[test]
    fn an_allocation_survives_a_restart_and_stays_exclusive() {
        let id = |number| AssignmentId { allocation: AllocationId(number), group_index: 0 };
        let first_dir = tempfile::tempdir().unwrap();
        let second_dir = tempfile::tempdir().unwrap();
        let mut allocator = CpuAllocator::for_this_node();
        allocator.allocate(id(1), 1_500, &[], first_dir.path()).unwrap();
        assert!(!first_dir.path().join(CPUS_FILE).exists(), "fractional CPUs are not exclusive");
        allocator.allocate(id(1), 1_000, &[], first_dir.path()).unwrap();
        let first_cpus = std::fs::read_to_string(first_dir.path().join(CPUS_FILE)).unwrap();
        let mut restarted_allocator = CpuAllocator::for_this_node();
        restarted_allocator.restore(id(1), first_dir.path());
        let cpu_count = CpuList::of_this_process().len() as u64;
        restarted_allocator.allocate(id(2), cpu_count * 1_000, &[], second_dir.path()).unwrap();
        assert!(!second_dir.path().join(CPUS_FILE).exists(), "one CPU is already allocated");
        if cpu_count > 1 {
            restarted_allocator
                .allocate(id(2), (cpu_count - 1) * 1_000, &[], second_dir.path())
                .unwrap();
            let mut combined_cpus: CpuList =
                std::fs::read_to_string(second_dir.path().join(CPUS_FILE))
                    .unwrap()
                    .parse()
                    .unwrap();
            assert_eq!(combined_cpus.len() as u64, cpu_count - 1);
            combined_cpus.extend_from(&first_cpus.parse().unwrap());
            assert_eq!(combined_cpus, CpuList::of_this_process());
        }
        restarted_allocator.free(id(1));
        restarted_allocator.allocate(id(3), 1_000, &[], first_dir.path()).unwrap();
        assert_eq!(std::fs::read_to_string(first_dir.path().join(CPUS_FILE)).unwrap(), first_cpus);
    }
}
