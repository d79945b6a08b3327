//! Decides which process runs the program of which rank, under any launcher.
//!
//! Every launcher passes a rank to its children in their environment. Processes with equal rank
//! variables form a *group*. A group that started other groups is a launcher; any other is a rank,
//! whose program is found below its shells and wrappers. There are two exceptions:
//!
//! - Lightning's first process starts the other local ranks, and is itself local rank 0.
//! - The workers of `torch.multiprocessing.spawn` inherit their variables. They are recognized by
//!   PyTorch's communication threads, and numbered in the order in which they started.

mod facts;
#[cfg(test)]
mod tests;

pub(crate) use facts::read_facts;

use crate::procfs::Stat;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The environment variable that marks the processes of a `yard exec` session.
pub const EXEC_SESSION_VARIABLE: &str = "YARD_EXEC_SESSION";

/// Programs that run another program and wait for it.
const WRAPPERS: [&str; 26] = [
    "apptainer",
    "ash",
    "bash",
    "busybox",
    "bwrap",
    "conda",
    "dash",
    "flock",
    "gdb",
    "hatch",
    "make",
    "mamba",
    "micromamba",
    "nsys",
    "pdm",
    "perf",
    "pipenv",
    "pixi",
    "poetry",
    "sh",
    "strace",
    "time",
    "timeout",
    "unshare",
    "uv",
    "zsh",
];
/// The daemons of MPI launchers, which are never a rank's program.
const MPI_DAEMONS: [&str; 8] = [
    "hydra_pmi_proxy",
    "mpiexec",
    "mpiexec.hydra",
    "mpirun",
    "orted",
    "orterun",
    "prted",
    "prterun",
];
/// Programs that often run next to a rank's program.
const UTILITIES: [&str; 9] =
    ["awk", "cat", "grep", "nvidia-smi", "sed", "sleep", "tail", "tee", "ts"];

/// The prefixes of the names of Ray's processes that run none of the job's code.
const RAY_SERVICES: [&str; 3] = ["ray::Dashboard", "ray::IDLE", "ray::RuntimeEnv"];

/// What is known about a process.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProcessFacts {
    pub(crate) pid: i32,
    pub(crate) stat: Stat,
    executable_name: String,
    variables: RankVariables,
    /// The number and name of its job step.
    step: Option<String>,
    is_exec_session: bool,
    /// Whether it is a launcher that is written in Python, such as `torchrun`.
    is_python_launcher: bool,
    /// A hash of its command line without digits, so that it is equal for the workers that
    /// `multiprocessing` starts in the same way.
    command_hash: u64,
    /// Whether it has the communication threads that `torch.distributed` starts.
    communicates: bool,
}

/// The variables of a process's initial environment that identify its rank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RankVariables {
    yard_rank: Option<u32>,
    mpi_rank: Option<u32>,
    rank: Option<u32>,
    local_rank: Option<u32>,
    world_size: Option<u32>,
    is_torchrun_worker: bool,
}

/// The processes of one rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RankProcesses {
    pub(crate) rank: u32,
    pub(crate) step: Option<String>,
    /// The rank's program, followed by its descendants.
    pub(crate) pids: Vec<i32>,
}

/// The job's processes, except those of exec sessions.
struct ProcessTree<'a> {
    /// In the order of their start.
    processes: Vec<&'a ProcessFacts>,
    by_pid: BTreeMap<i32, &'a ProcessFacts>,
    children: BTreeMap<i32, Vec<&'a ProcessFacts>>,
}

/// Processes with the same rank variables.
struct Group<'a> {
    variables: RankVariables,
    /// The variables of the group that started this one.
    inherited: RankVariables,
    members: Vec<&'a ProcessFacts>,
}

/// Whether an executable is Trainyard's own.
pub(crate) fn is_yard_executable(name: &str) -> bool {
    name == "yard" || name == crate::procfs::executable_name(std::process::id() as i32)
}

/// The ranks that have a process, sorted by job step and rank. `first_rank` is the number of the
/// assignment's first rank.
pub(crate) fn find_ranks(processes: &[ProcessFacts], first_rank: u32) -> Vec<RankProcesses> {
    let tree = ProcessTree::new(processes);
    let mut processes_by_step: BTreeMap<Option<&String>, Vec<ProcessFacts>> = BTreeMap::new();
    for process in &tree.processes {
        let step = tree.lineage(process).find_map(|ancestor| ancestor.step.as_ref());
        processes_by_step.entry(step).or_default().push((*process).clone());
    }
    let ranks_of_step = |(step, processes): (Option<&String>, Vec<ProcessFacts>)| {
        find_ranks_of_step(&processes, first_rank, step)
    };
    processes_by_step.into_iter().flat_map(ranks_of_step).collect()
}

fn find_ranks_of_step(
    processes: &[ProcessFacts],
    first_rank: u32,
    step: Option<&String>,
) -> Vec<RankProcesses> {
    let tree = ProcessTree::new(processes);
    let groups = tree.groups();
    let has_rank_variables = groups.iter().any(|group| group.variables != RankVariables::default());
    let mut programs: Vec<(u32, &ProcessFacts)> = Vec::new();
    for group in groups
        .iter()
        .filter(|group| !has_rank_variables || group.variables != RankVariables::default())
    {
        let is_started_by_group = |other: &&Group<'_>| {
            other.inherited == group.variables && other.variables != group.variables
        };
        let child_groups: Vec<&Group<'_>> = groups.iter().filter(is_started_by_group).collect();
        let group_rank = group.rank_number().unwrap_or(first_rank);
        if child_groups.is_empty() && !group.is_lightning_worker() {
            let workers = tree.programs_of(group);
            // Assume that every group has spawned the same number of workers.
            let first_worker_rank = group_rank.saturating_mul(workers.len() as u32);
            programs.extend((first_worker_rank..=u32::MAX).zip(workers));
        } else if !child_groups.is_empty()
            && child_groups.iter().all(|other| other.is_lightning_worker())
        {
            programs.extend(tree.lightning_programs(group_rank, &child_groups));
        }
    }
    let program_pids: BTreeSet<i32> = programs.iter().map(|(_, program)| program.pid).collect();
    let to_rank = |(rank, program): (u32, &ProcessFacts)| {
        let mut pids = vec![program.pid];
        pids.extend(tree.descendants(program, &program_pids));
        RankProcesses { rank, step: step.cloned(), pids }
    };
    let mut ranks: Vec<RankProcesses> = programs.into_iter().map(to_rank).collect();
    if let [rank] = &mut ranks[..] {
        tree.add_ray_workers(rank);
    }
    ranks.sort_by_key(|rank| rank.rank);
    ranks
}

impl ProcessFacts {
    fn is_one_of(&self, names: &[&str]) -> bool {
        // Check both names: for a script, `stat.name` is the script's name, and the executable is
        // the interpreter.
        names.contains(&self.executable_name.as_str()) || names.contains(&self.stat.name.as_str())
    }

    /// Whether the process is a part of Trainyard or of an MPI launcher.
    fn is_infrastructure(&self) -> bool {
        is_yard_executable(&self.executable_name) || self.is_one_of(&MPI_DAEMONS)
    }

    /// Whether the process belongs to Trainyard or to a launcher, or is a wrapper such as a shell.
    fn only_starts_programs(&self) -> bool {
        self.is_infrastructure() || self.is_python_launcher || self.is_one_of(&WRAPPERS)
    }

    /// Ray names a worker after its task or actor.
    fn is_busy_ray_worker(&self) -> bool {
        self.stat.name.starts_with("ray::") && !self.is_ray_service()
    }

    fn is_ray_service(&self) -> bool {
        RAY_SERVICES.iter().any(|prefix| self.stat.name.starts_with(prefix))
    }
}

impl Group<'_> {
    /// The group's rank. A variable that the group's own launcher has set takes precedence over an
    /// inherited one.
    fn rank_number(&self) -> Option<u32> {
        let RankVariables { yard_rank, mpi_rank, rank, local_rank, .. } = self.variables;
        let new_mpi_rank = mpi_rank.filter(|_| mpi_rank != self.inherited.mpi_rank);
        // `RANK` may be a constant in the job's `env`. So it is the last choice, unless a launcher
        // has evidently set it.
        let is_rank_from_launcher = local_rank.is_some()
            || rank != self.inherited.rank && self.inherited != RankVariables::default();
        new_mpi_rank.or(rank.filter(|_| is_rank_from_launcher)).or(mpi_rank).or(yard_rank).or(rank)
    }

    /// Whether Lightning started the group: it has a new `LOCAL_RANK` above 0, but has inherited
    /// `RANK` and its MPI rank unchanged.
    fn is_lightning_worker(&self) -> bool {
        let RankVariables { rank, local_rank, mpi_rank, is_torchrun_worker, .. } = self.variables;
        local_rank > Some(0)
            && local_rank != self.inherited.local_rank
            && (rank, mpi_rank) == (self.inherited.rank, self.inherited.mpi_rank)
            && !is_torchrun_worker
            && self.inherited != RankVariables::default()
    }
}

impl<'a> ProcessTree<'a> {
    fn new(all_processes: &'a [ProcessFacts]) -> ProcessTree<'a> {
        let mut processes: Vec<&ProcessFacts> =
            all_processes.iter().filter(|process| !process.is_exec_session).collect();
        processes.sort_by_key(|process| (process.stat.start_ticks, process.pid));
        let by_pid = processes.iter().map(|process| (process.pid, *process)).collect();
        let mut children: BTreeMap<i32, Vec<&ProcessFacts>> = BTreeMap::new();
        for process in &processes {
            children.entry(process.stat.parent_pid).or_default().push(process);
        }
        ProcessTree { processes, by_pid, children }
    }

    fn children_of(&self, pid: i32) -> impl Iterator<Item = &'a ProcessFacts> {
        self.children.get(&pid).into_iter().flatten().copied()
    }

    /// A process, its parent, and so on.
    fn lineage(&self, process: &'a ProcessFacts) -> impl Iterator<Item = &'a ProcessFacts> {
        let parent_of = |child: &&'a ProcessFacts| self.by_pid.get(&child.stat.parent_pid).copied();
        // Limit the length, since reused process ids could form a cycle.
        std::iter::successors(Some(process), parent_of).take(self.processes.len())
    }

    fn groups(&self) -> Vec<Group<'a>> {
        let mut groups: BTreeMap<RankVariables, Group<'a>> = BTreeMap::new();
        for process in &self.processes {
            let mut variables = RankVariables::default();
            let mut inherited = RankVariables::default();
            for ancestor in self.lineage(process).collect::<Vec<_>>().into_iter().rev() {
                if self.starts_group(ancestor, variables) {
                    inherited = std::mem::replace(&mut variables, ancestor.variables);
                }
            }
            let new_group = || Group { variables, inherited, members: Vec::new() };
            groups.entry(variables).or_insert_with(new_group).members.push(process);
        }
        groups.into_values().collect()
    }

    /// Whether a process was launched as a different rank from its parent, whose group has the
    /// variables `inherited`. Different variables alone do not prove that: programs set `RANK` for
    /// themselves, and their children inherit it.
    fn starts_group(&self, process: &'a ProcessFacts, inherited: RankVariables) -> bool {
        let own = process.variables;
        if own == inherited || own == RankVariables::default() {
            return false;
        }
        let is_new = |rank: Option<u32>, inherited_rank| rank.is_some() && rank != inherited_rank;
        let ancestors = || self.lineage(process).skip(1);
        let has_communicating_sibling = || {
            let mut siblings = self.children_of(process.stat.parent_pid);
            siblings.any(|sibling| sibling.communicates && sibling.variables != inherited)
        };
        is_new(own.yard_rank, inherited.yard_rank)
            || is_new(own.mpi_rank, inherited.mpi_rank)
            || own.is_torchrun_worker && !inherited.is_torchrun_worker
            || process.communicates
            || ancestors().all(ProcessFacts::only_starts_programs)
            || !ancestors().any(|ancestor| ancestor.communicates) && has_communicating_sibling()
    }

    /// The programs of a group's ranks: one, unless the group's program spawned workers.
    fn programs_of(&self, group: &Group<'a>) -> Vec<&'a ProcessFacts> {
        let member_pids: BTreeSet<i32> = group.members.iter().map(|member| member.pid).collect();
        let is_ray = group.members.iter().any(|member| member.stat.name == "raylet");
        let communicating =
            group.members.iter().copied().find(|member| member.communicates && !is_ray);
        let Some(communicating) = communicating else {
            return self.main_program(group).into_iter().collect();
        };
        let parent_pid = communicating.stat.parent_pid;
        if !member_pids.contains(&parent_pid) {
            return vec![communicating];
        }
        // A worker that hangs before it initializes `torch.distributed` is a rank too.
        let is_worker = |sibling: &&ProcessFacts| {
            sibling.communicates || sibling.command_hash == communicating.command_hash
        };
        self.children_of(parent_pid).filter(is_worker).collect()
    }

    /// The process that does a group's work. Its ancestors in the group are only *intermediaries*:
    /// processes that run another program, such as shells.
    fn main_program(&self, group: &Group<'a>) -> Option<&'a ProcessFacts> {
        let member_pids: BTreeSet<i32> = group.members.iter().map(|member| member.pid).collect();
        // A wrapper or Python launcher without children may be the program itself.
        let is_intermediary = |process: &ProcessFacts| {
            process.is_infrastructure()
                || process.only_starts_programs() && self.children_of(process.pid).next().is_some()
        };
        let lineage_in_group = |process| {
            self.lineage(process).take_while(|ancestor| member_pids.contains(&ancestor.pid))
        };
        let candidates = group.members.iter().copied().filter(|member| {
            !is_intermediary(member) && lineage_in_group(member).skip(1).all(is_intermediary)
        });
        let program = candidates.min_by_key(|candidate| {
            // Prefer the group's oldest process tree. A daemon that the program started, such as
            // Ray's, has detached itself and forms a newer tree.
            let root_start =
                lineage_in_group(candidate).last().map(|root| (root.stat.start_ticks, root.pid));
            let is_auxiliary = candidate.is_one_of(&UTILITIES) || candidate.is_one_of(&WRAPPERS);
            (root_start, is_auxiliary, Reverse(self.cpu_ticks_of_tree(candidate)))
        })?;
        // A script that runs only utilities is the program itself.
        let is_script =
            |parent: &&ProcessFacts| program.is_one_of(&UTILITIES) && !parent.is_infrastructure();
        lineage_in_group(program).nth(1).filter(is_script).or(Some(program))
    }

    fn cpu_ticks_of_tree(&self, root: &ProcessFacts) -> u64 {
        let descendants = self.descendants(root, &BTreeSet::new());
        root.stat.cpu_ticks
            + descendants.iter().map(|pid| self.by_pid[pid].stat.cpu_ticks).sum::<u64>()
    }

    /// The global ranks and processes of one Lightning program. The job started that program as its
    /// rank `group_rank`, and the program then started `workers`.
    fn lightning_programs(
        &self,
        group_rank: u32,
        workers: &[&Group<'a>],
    ) -> Vec<(u32, &'a ProcessFacts)> {
        let local_rank_of = |worker: &Group<'_>| worker.variables.local_rank.unwrap_or(0);
        let last_local_rank = workers.iter().map(|worker| local_rank_of(worker)).max().unwrap_or(0);
        let parent_rank = group_rank.saturating_mul(last_local_rank.saturating_add(1));
        let parent =
            workers.iter().find_map(|worker| self.by_pid.get(&worker.members[0].stat.parent_pid));
        let others = workers.iter().filter_map(|worker| {
            Some((parent_rank.saturating_add(local_rank_of(worker)), self.main_program(worker)?))
        });
        parent.map(|parent| (parent_rank, *parent)).into_iter().chain(others).collect()
    }

    /// The descendants of a process, breadth first. Omits the programs in `program_pids` with their
    /// descendants, and also Trainyard's own processes and Ray's services.
    fn descendants(&self, root: &ProcessFacts, program_pids: &BTreeSet<i32>) -> Vec<i32> {
        let mut found = vec![root.pid];
        let mut next_index = 0;
        while let Some(&pid) = found.get(next_index).filter(|_| next_index < self.processes.len()) {
            let children = self.children_of(pid).map(|child| child.pid);
            found.extend(children.filter(|child| !program_pids.contains(child)));
            next_index += 1;
        }
        let is_listed = |pid: &i32| {
            let process = self.by_pid[pid];
            !is_yard_executable(&process.executable_name) && !process.is_ray_service()
        };
        found.into_iter().skip(1).filter(is_listed).collect()
    }

    /// Adds Ray's busy workers to a node's only rank. They do the node's work, but descend from a
    /// daemon instead of the rank's program. They are listed after the rank's processes, or replace
    /// them if the rank's program is just `ray start`.
    fn add_ray_workers(&self, rank: &mut RankProcesses) {
        let workers = self.processes.iter().filter(|process| process.is_busy_ray_worker());
        let worker_pids: Vec<i32> = workers.map(|worker| worker.pid).collect();
        if !worker_pids.is_empty() && self.by_pid[&rank.pids[0]].stat.name == "ray" {
            rank.pids.clear();
        }
        rank.pids.retain(|pid| !worker_pids.contains(pid));
        rank.pids.extend(worker_pids);
    }
}
