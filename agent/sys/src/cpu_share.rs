//! CPU binding: divides the CPUs that a process may use into equal subsets, called *CPU shares*,
//! and selects one or more of them. This is unrelated to the `cpu.shares` weight of a cgroup.

use nix::libc;

/// The CPU binding of one process: how the CPUs are divided, and which shares the process gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuBinding {
    /// The indices of the process's shares, from 0.
    pub indices: Vec<u32>,
    /// The total number of shares into which the CPUs are divided.
    pub share_count: u32,
    /// Groups of CPU numbers, such as NUMA nodes. For each of its shares, the process also gets the
    /// whole group that contains the share's first CPU. If empty, it gets only its shares.
    pub cpu_groups: Vec<Vec<u32>>,
}

/// Converts CPU numbers to the kernel's representation.
pub(crate) fn to_cpu_set(numbers: &[u32]) -> libc::cpu_set_t {
    // SAFETY: all zeros is an empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for cpu in numbers.iter().filter(|cpu| **cpu < libc::CPU_SETSIZE as u32) {
        // SAFETY: the CPU number is below the capacity of the set.
        unsafe { libc::CPU_SET(*cpu as usize, &mut set) };
    }
    set
}

/// Selects the CPUs of these shares, and those of their groups; see [`CpuBinding`]. Returns
/// `None` if `groups` is empty and there are fewer CPUs than shares; the process then keeps all
/// CPUs. Does not allocate, since it runs in a child that uses the parent's memory.
pub(crate) fn select_cpus(
    allowed_set: &libc::cpu_set_t,
    (share_indices, share_count): (&[u32], usize),
    groups: &[libc::cpu_set_t],
) -> Option<libc::cpu_set_t> {
    // SAFETY: every CPU number that is passed is below `CPU_SETSIZE`.
    let contains = |set: &libc::cpu_set_t, cpu: usize| unsafe { libc::CPU_ISSET(cpu, set) };
    let allowed_cpus = || (0..libc::CPU_SETSIZE as usize).filter(|cpu| contains(allowed_set, *cpu));
    let cpu_count = allowed_cpus().count();
    if share_count == 0 || cpu_count < share_count && groups.is_empty() {
        return None;
    }
    // SAFETY: all zeros is an empty set.
    let mut selected_set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for share_index in share_indices.iter().map(|index| *index as usize) {
        let first_index = cpu_count * share_index / share_count;
        let end_index = cpu_count * (share_index + 1) / share_count;
        let first_cpu = allowed_cpus().nth(first_index)?;
        let group = groups.iter().find(|group| contains(group, first_cpu));
        for (index, cpu) in allowed_cpus().enumerate() {
            // A share has at least one CPU, even if there are fewer CPUs than shares.
            let is_in_share = (first_index..end_index.max(first_index + 1)).contains(&index);
            if is_in_share || group.is_some_and(|group| contains(group, cpu)) {
                // SAFETY: the CPU number is below the capacity of the set.
                unsafe { libc::CPU_SET(cpu, &mut selected_set) };
            }
        }
    }
    Some(selected_set)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_equal_and_extend_to_their_numa_node() {
        let allowed_cpus = [1, 2, 3, 4, 5, 6, 7, 8];
        let numa_nodes = [to_cpu_set(&[0, 1, 2, 3, 4]), to_cpu_set(&[5, 6, 7, 8, 9])];
        let select = |share_index, share_count, groups: &[libc::cpu_set_t]| {
            select_cpus(&to_cpu_set(&allowed_cpus), (&[share_index], share_count), groups)
        };
        for (share_index, share_count, share_cpus, numa_node_cpus) in [
            (0, 2, &allowed_cpus[..4], &allowed_cpus[..4]),
            (1, 2, &allowed_cpus[4..], &allowed_cpus[4..]),
            (3, 4, &allowed_cpus[6..], &allowed_cpus[4..]),
            (2, 3, &allowed_cpus[5..], &allowed_cpus[4..]),
        ] {
            assert_eq!(
                select(share_index, share_count, &[]),
                Some(to_cpu_set(share_cpus)),
                "{share_index} of {share_count}"
            );
            assert_eq!(
                select(share_index, share_count, &numa_nodes),
                Some(to_cpu_set(numa_node_cpus)),
                "{share_index} of {share_count}"
            );
        }
        let two_shares = select_cpus(&to_cpu_set(&allowed_cpus), (&[0, 2], 4), &[]);
        assert_eq!(two_shares, Some(to_cpu_set(&[1, 2, 5, 6])));
        assert_eq!(select(15, 16, &[]), None);
        assert_eq!(select(15, 16, &numa_nodes), Some(to_cpu_set(&allowed_cpus[4..])));
    }
}
