//! The CPUs of a process that is bound to some of those that it may use.

use nix::libc;

/// A part of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuShare {
    /// The number of the part.
    pub part: u32,
    /// Into how many they are divided.
    pub parts: u32,
    /// CPUs that belong together, by their numbers: it gets all to which its part belongs. If there
    /// are none, its part alone.
    pub groups: Vec<Vec<u32>>,
}

/// A set of CPUs as the kernel has it.
pub(crate) fn cpu_set(numbers: &[u32]) -> libc::cpu_set_t {
    // SAFETY: all zeros is an empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for cpu in numbers.iter().filter(|cpu| **cpu < libc::CPU_SETSIZE as u32) {
        // SAFETY: the set is ours, and has room for it.
        unsafe { libc::CPU_SET(*cpu as usize, &mut set) };
    }
    set
}

/// Chooses the CPUs of a part. None: there are fewer than parts, and none belong together, so all
/// go on with all of them. Nothing here allocates: it runs in a child that uses our memory.
pub(crate) fn choose(
    all: &libc::cpu_set_t,
    (part, parts): (usize, usize),
    groups: &[libc::cpu_set_t],
) -> Option<libc::cpu_set_t> {
    // SAFETY: no set is asked for more than it has room for.
    let has = |set: &libc::cpu_set_t, cpu: usize| unsafe { libc::CPU_ISSET(cpu, set) };
    let cpus = || (0..libc::CPU_SETSIZE as usize).filter(|cpu| has(all, *cpu));
    let count = cpus().count();
    if parts == 0 || count < parts && groups.is_empty() {
        return None;
    }
    let (first, end) = (count * part / parts, count * (part + 1) / parts);
    let first_cpu = cpus().nth(first)?;
    let group = groups.iter().find(|group| has(group, first_cpu));
    // SAFETY: all zeros is an empty set.
    let mut own: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for (at, cpu) in cpus().enumerate() {
        let is_of_part = (first..end.max(first + 1)).contains(&at);
        if is_of_part || group.is_some_and(|group| has(group, cpu)) {
            // SAFETY: the set is ours, and has room for it.
            unsafe { libc::CPU_SET(cpu, &mut own) };
        }
    }
    Some(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_equal_and_stay_where_they_belong() {
        let all = [1, 2, 3, 4, 5, 6, 7, 8];
        let nodes = [cpu_set(&[0, 1, 2, 3, 4]), cpu_set(&[5, 6, 7, 8, 9])];
        let chosen =
            |part, parts, groups: &[libc::cpu_set_t]| choose(&cpu_set(&all), (part, parts), groups);
        for (part, parts, own, of_node) in [
            (0, 2, &all[..4], &all[..4]),
            (1, 2, &all[4..], &all[4..]),
            (3, 4, &all[6..], &all[4..]),
            (2, 3, &all[5..], &all[4..]),
        ] {
            assert_eq!(chosen(part, parts, &[]), Some(cpu_set(own)), "{part} of {parts}");
            assert_eq!(chosen(part, parts, &nodes), Some(cpu_set(of_node)), "{part} of {parts}");
        }
        assert_eq!(chosen(15, 16, &[]), None);
        assert_eq!(chosen(15, 16, &nodes), Some(cpu_set(&all[4..])));
    }
}
