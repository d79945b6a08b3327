//! Selects exclusive CPUs for jobs.
//!
//! Each GPU of a job gets an equal share of its CPUs, from those near that GPU. Otherwise all CPUs
//! come from one NUMA node if possible. Best fit selects it: the NUMA node with the fewest free
//! CPUs that still suffice. Whole cores are preferred to single hardware threads.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use yard_common::limits::NODE_CPU_MILLI_MAX;

/// A set of CPUs, by their kernel numbers. The text form is `0-3,8`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuList(BTreeSet<u32>);

/// The text is not a valid CPU list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a CPU list such as 0-3,8")]
pub struct CpuListError;

impl CpuList {
    /// The number of CPUs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the list has no CPUs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The CPU numbers, in ascending order.
    pub fn numbers(&self) -> impl Iterator<Item = u32> {
        self.0.iter().copied()
    }

    /// Adds the CPUs of another list.
    pub fn extend_from(&mut self, other: &CpuList) {
        self.0.extend(&other.0);
    }

    /// The CPUs that this process may use.
    pub fn of_this_process() -> CpuList {
        use nix::sched::{CpuSet, sched_getaffinity};
        let calling_thread = nix::unistd::Pid::from_raw(0);
        let affinity = sched_getaffinity(calling_thread).unwrap_or_else(|_| CpuSet::new());
        let is_allowed = |cpu: &u32| affinity.is_set(*cpu as usize).unwrap_or(false);
        CpuList((0..CpuSet::count() as u32).filter(is_allowed).collect())
    }
}

impl FromStr for CpuList {
    type Err = CpuListError;

    fn from_str(text: &str) -> Result<CpuList, CpuListError> {
        let mut cpus = BTreeSet::new();
        let parse_cpu = |text: &str| text.parse::<u32>().map_err(|_| CpuListError);
        for range in text.trim().split(',').filter(|range| !range.is_empty()) {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let first = parse_cpu(first)?;
            let last = parse_cpu(last)?;
            let cpu_count_max = NODE_CPU_MILLI_MAX / 1_000;
            if u64::from(last) >= cpu_count_max {
                return Err(CpuListError);
            }
            cpus.extend(first..=last);
        }
        Ok(CpuList(cpus))
    }
}

impl fmt::Display for CpuList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut cpus = self.0.iter().copied().peekable();
        let mut separator = "";
        while let Some(first) = cpus.next() {
            let mut last = first;
            while let Some(adjacent) = cpus.next_if(|adjacent| *adjacent == last + 1) {
                last = adjacent;
            }
            if first == last {
                write!(f, "{separator}{first}")?;
            } else {
                write!(f, "{separator}{first}-{last}")?;
            }
            separator = ",";
        }
        Ok(())
    }
}

/// How a machine's CPUs are grouped into NUMA nodes and cores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuTopology {
    /// The CPUs of each NUMA node.
    numa_nodes: Vec<CpuList>,
    /// The CPUs of each core.
    cores: Vec<CpuList>,
}

impl CpuTopology {
    /// Reads the topology of `usable_cpus` from `system_dir`, normally `/sys/devices/system`.
    pub fn read(system_dir: &Path, usable_cpus: &CpuList) -> CpuTopology {
        let read_usable_cpus = |path: &Path| -> Option<CpuList> {
            let listed_cpus: CpuList = std::fs::read_to_string(path).ok()?.parse().ok()?;
            Some(CpuList(listed_cpus.0.intersection(&usable_cpus.0).copied().collect()))
        };
        let online_text =
            std::fs::read_to_string(system_dir.join("node/online")).unwrap_or_default();
        // The list of NUMA nodes has the same format as a list of CPUs.
        let online_numa_nodes: CpuList = online_text.parse().unwrap_or_default();
        let cpus_of_numa_node =
            |node: &u32| read_usable_cpus(&system_dir.join(format!("node/node{node}/cpulist")));
        let numa_nodes = online_numa_nodes.0.iter().filter_map(cpus_of_numa_node);
        let mut numa_nodes: Vec<CpuList> = numa_nodes.filter(|cpus| !cpus.is_empty()).collect();
        if numa_nodes.is_empty() {
            numa_nodes.push(usable_cpus.clone());
        }
        let mut cores = Vec::new();
        // A core is identified by its first CPU.
        let mut seen_cores = BTreeSet::new();
        for cpu in &usable_cpus.0 {
            let path = system_dir.join(format!("cpu/cpu{cpu}/topology/thread_siblings_list"));
            let core = read_usable_cpus(&path).unwrap_or_else(|| CpuList(BTreeSet::from([*cpu])));
            if seen_cores.insert(core.0.first().copied()) {
                cores.push(core);
            }
        }
        CpuTopology { numa_nodes, cores }
    }

    /// Like [`CpuTopology::choose_cpus`], for a job with GPUs. `local_cpus` has the CPUs near each
    /// of them. If too few of those are free, the remainder comes from any NUMA node.
    pub fn choose_cpus_near(
        &self,
        taken_cpus: &CpuList,
        count: usize,
        local_cpus: &[CpuList],
    ) -> Option<CpuList> {
        let usable_cpus: BTreeSet<u32> =
            self.numa_nodes.iter().flat_map(CpuList::numbers).collect();
        let mut gpu_counts: BTreeMap<&BTreeSet<u32>, usize> = BTreeMap::new();
        local_cpus.iter().for_each(|cpus| *gpu_counts.entry(&cpus.0).or_default() += 1);
        let mut chosen = BTreeSet::new();
        for (near_cpus, gpu_count) in gpu_counts {
            let free_cpus = &(&(near_cpus & &usable_cpus) - &taken_cpus.0) - &chosen;
            let share = count.saturating_mul(gpu_count).div_ceil(local_cpus.len());
            let share = share.min(count - chosen.len()).min(free_cpus.len());
            let other_cpus = CpuList(&usable_cpus - &free_cpus);
            chosen.extend(self.choose_cpus(&other_cpus, share).unwrap_or_default().0);
        }
        if chosen.len() < count || count == 0 {
            let unavailable_cpus = CpuList(&taken_cpus.0 | &chosen);
            chosen.extend(self.choose_cpus(&unavailable_cpus, count - chosen.len())?.0);
        }
        Some(CpuList(chosen))
    }

    /// Selects `count` CPUs that are not in `taken_cpus`; `None` if too few are free or `count` is
    /// 0.
    pub fn choose_cpus(&self, taken_cpus: &CpuList, count: usize) -> Option<CpuList> {
        let free_cpus_of = |numa_node: &CpuList| -> BTreeSet<u32> { &numa_node.0 - &taken_cpus.0 };
        let free_cpus_by_numa_node: Vec<BTreeSet<u32>> =
            self.numa_nodes.iter().map(free_cpus_of).collect();
        let fitting_numa_nodes = free_cpus_by_numa_node.iter().filter(|cpus| cpus.len() >= count);
        let candidates = match fitting_numa_nodes.min_by_key(|cpus| cpus.len()) {
            Some(cpus) => cpus.clone(),
            None => free_cpus_by_numa_node.iter().flatten().copied().collect(),
        };
        if candidates.len() < count || count == 0 {
            return None;
        }
        // Prefer entirely free cores, since two jobs on one core slow each other down. Then take
        // the free threads of partly used cores, and split a free core only as a last resort.
        let is_entirely_free = |core: &&CpuList| core.0.is_subset(&candidates);
        let (free_cores, other_cores): (Vec<&CpuList>, Vec<&CpuList>) =
            self.cores.iter().partition(is_entirely_free);
        let mut chosen_cpus: Vec<u32> = Vec::new();
        for core in free_cores {
            if chosen_cpus.len() + core.len() <= count {
                chosen_cpus.extend(&core.0);
            }
        }
        let leftover_threads = other_cores
            .into_iter()
            .flat_map(|core| &core.0)
            .filter(|cpu| candidates.contains(*cpu));
        let fallback_cpus: Vec<u32> = leftover_threads.chain(&candidates).copied().collect();
        for cpu in fallback_cpus {
            if !chosen_cpus.contains(&cpu) {
                chosen_cpus.push(cpu);
            }
        }
        Some(CpuList(chosen_cpus.into_iter().take(count).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu_list(text: &str) -> CpuList {
        text.parse().unwrap()
    }

    #[test]
    fn cpu_lists_are_parsed_and_formatted() {
        for text in ["", "0", "0-3", "0-1,3,8-9"] {
            assert_eq!(cpu_list(text).to_string(), text);
        }
        assert_eq!(cpu_list("3,1,2\n").to_string(), "1-3");
        for text in ["a", "1-", "-1", "1-99999999", "1,,x"] {
            assert_eq!(text.parse::<CpuList>(), Err(CpuListError), "{text}");
        }
    }

    /// Two NUMA nodes with four cores each. CPUs 8 to 15 are the cores' second hardware threads.
    fn two_numa_node_topology() -> CpuTopology {
        let cores = (0..8).map(|core| cpu_list(&format!("{core},{}", core + 8))).collect();
        CpuTopology { numa_nodes: vec![cpu_list("0-3,8-11"), cpu_list("4-7,12-15")], cores }
    }

    #[test]
    fn whole_cores_of_one_numa_node_are_chosen_first() {
        for (taken, count, expected) in [
            ("", 2, "0,8"),
            ("", 3, "0-1,8"),
            ("", 8, "0-3,8-11"),
            // The NUMA node with the tightest fit.
            ("0,8", 2, "1,9"),
            ("0,8", 8, "4-7,12-15"),
            // The other half of a core that is in use already.
            ("0", 1, "8"),
            ("0", 3, "1,8-9"),
            // No NUMA node has enough free CPUs, so the choice spans both.
            ("0,4", 9, "1-3,5,8-11,13"),
            ("0-15", 1, "none"),
            ("1-15", 2, "none"),
        ] {
            let chosen = two_numa_node_topology().choose_cpus(&cpu_list(taken), count);
            let expected = (expected != "none").then(|| cpu_list(expected));
            assert_eq!(chosen, expected, "{count} CPUs, with {taken:?} taken");
        }
    }

    #[test]
    fn cpus_are_near_the_gpus_if_any_are_free_there() {
        let (first, second) = ("0-3,8-11", "4-7,12-15");
        for (taken, count, gpus, expected) in [
            // Best fit alone would choose the first NUMA node.
            ("0,8", 4, &[second][..], "4-5,12-13"),
            ("", 8, &[first, second, second, second], "0,4-6,8,12-14"),
            ("", 1, &[first, second], "0"),
            ("4-6,12-14", 4, &[second], "0,7-8,15"),
            // The kernel lists all CPUs for a device whose NUMA node is unknown.
            ("4,12", 2, &["0-15"], "5,13"),
            ("4,12", 2, &[], "5,13"),
            ("0-14", 2, &[second], "none"),
        ] {
            let local_cpus: Vec<CpuList> = gpus.iter().copied().map(cpu_list).collect();
            let chosen =
                two_numa_node_topology().choose_cpus_near(&cpu_list(taken), count, &local_cpus);
            let expected = (expected != "none").then(|| cpu_list(expected));
            assert_eq!(chosen, expected, "{count} CPUs near {gpus:?}, with {taken:?} taken");
        }
    }

    #[test]
    fn the_topology_covers_all_usable_cpus_even_without_sysfs() {
        let usable_cpus = CpuList::of_this_process();
        let topology = CpuTopology::read(Path::new("/sys/devices/system"), &usable_cpus);
        let cpu_count = |lists: &[CpuList]| lists.iter().map(CpuList::len).sum::<usize>();
        assert_eq!(
            (cpu_count(&topology.numa_nodes), cpu_count(&topology.cores)),
            (usable_cpus.len(), usable_cpus.len())
        );
        assert_eq!(topology.choose_cpus(&CpuList::default(), usable_cpus.len()), Some(usable_cpus));
        let fallback = CpuTopology::read(Path::new("/nowhere"), &cpu_list("2-3"));
        assert_eq!(fallback.choose_cpus(&cpu_list("2"), 1), Some(cpu_list("3")));
    }
}
