//! Reads from `/proc` the facts that show which rank a process belongs to, and what its role is.

use super::{EXEC_SESSION_VARIABLE, ProcessFacts, RankVariables};
use crate::limits::ENVIRONMENT_READ_MS_MAX;
use crate::procfs::{self, Stat};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::mpsc;
use std::time::Duration;

/// The prefixes of the names of the threads that a process group of PyTorch starts. A forked data
/// loader worker inherits the libraries, but not the threads.
const COMMUNICATION_THREADS: [&str; 4] = ["pt_gloo", "gloo_tcp", "pt_nccl", "pt_tcpstore"];

/// The modules and scripts of the launchers that are written in Python.
const PYTHON_LAUNCHERS: [&str; 7] = [
    "accelerate",
    "accelerate.commands.launch",
    "deepspeed",
    "deepspeed.launcher.launch",
    "torch.distributed.launch",
    "torch.distributed.run",
    "torchrun",
];

/// How many arguments at the start of a command line are compared with [`PYTHON_LAUNCHERS`]. This
/// covers a command such as `python -u -m torch.distributed.run`.
const LAUNCHER_ARGUMENTS_CHECKED: usize = 4;

/// The facts about those of `pids` that have not exited.
pub(crate) fn read_facts(pids: &[i32]) -> Vec<ProcessFacts> {
    let facts_of = |&pid: &i32| {
        let stat = Stat::of_process(pid).filter(|stat| !stat.has_exited())?;
        let (environment, arguments) = read_environment_and_arguments(pid).unwrap_or_default();
        let variable = |name: &str| {
            environment.split('\0').find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
        };
        let numeric_variable = |name: &str| variable(name)?.parse::<u32>().ok();
        let is_communication_thread = |tid| {
            let name = procfs::read_thread(pid, tid, "comm").unwrap_or_default();
            COMMUNICATION_THREADS.iter().any(|prefix| name.starts_with(prefix))
        };
        Some(ProcessFacts {
            pid,
            stat,
            executable_name: procfs::executable_name(pid),
            step: numeric_variable(yard_steps::NUMBER_VARIABLE).map(|step| {
                let name = variable(yard_steps::NAME_VARIABLE).unwrap_or_default();
                let name: String = name.chars().take(yard_steps::limits::NAME_BYTES_MAX).collect();
                format!("{step} ({name})")
            }),
            variables: RankVariables {
                yard_rank: numeric_variable("YARD_RANK"),
                mpi_rank: ["OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK"]
                    .into_iter()
                    .find_map(numeric_variable),
                rank: numeric_variable("RANK"),
                local_rank: numeric_variable("LOCAL_RANK"),
                world_size: numeric_variable("WORLD_SIZE"),
                is_torchrun_worker: variable("TORCHELASTIC_RUN_ID").is_some(),
            },
            is_exec_session: variable(EXEC_SESSION_VARIABLE).is_some(),
            is_python_launcher: arguments
                .split('\0')
                .take(LAUNCHER_ARGUMENTS_CHECKED)
                .any(is_python_launcher),
            command_hash: command_hash(&arguments),
            communicates: procfs::thread_ids(pid).into_iter().any(is_communication_thread),
        })
    };
    pids.iter().filter_map(facts_of).collect()
}

fn is_python_launcher(argument: &str) -> bool {
    PYTHON_LAUNCHERS.contains(&argument.rsplit_once("/bin/").map_or(argument, |(_, name)| name))
}

/// Hashes a command line without its digits, since the commands of spawned workers differ only in
/// the numbers of file descriptors.
fn command_hash(arguments: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    arguments.replace(|character: char| character.is_ascii_digit(), "").hash(&mut hasher);
    hasher.finish()
}

/// Reads `environ` and `cmdline` in another thread, since these reads block while the process holds
/// the lock of its memory map. After a timeout, returns `None` and abandons the thread.
fn read_environment_and_arguments(pid: i32) -> Option<(String, String)> {
    let (sender, receiver) = mpsc::channel();
    let read = move |file| procfs::read(pid, file).unwrap_or_default();
    let reader = move || sender.send((read("environ"), read("cmdline")));
    std::thread::Builder::new().spawn(reader).ok()?;
    receiver.recv_timeout(Duration::from_millis(ENVIRONMENT_READ_MS_MAX)).ok()
}
