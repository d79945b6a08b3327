//! The sub-program that samples all processes of an assignment concurrently.
//!
//! **Invariant:** its main thread reads nothing that can block. A hung file system or driver blocks
//! only the thread of the affected process, and the result has whatever was ready at the deadline.

use crate::assemble::{self, FrameTable};
use crate::elf::{Object, Objects};
use crate::field_limits::shorten;
use crate::limits::{DESCENDANT_SAMPLES_MAX, LISTED_PROCESSES_MAX, RESULT_BYTES_MAX};
use crate::limits::{SAMPLED_PROCESSES_MAX, SAMPLES_MAX};
use crate::memory::MappedFile;
use crate::observe::{Observer, ThreadSample, kernel_sample};
use crate::procfs::{self, Stat};
use crate::py_spy::{PY_SPY_INSTALL_HINT, PySpy};
use crate::ranks::{self, RankProcesses};
use crate::wait::SAMPLER_THREAD_NAME;
use crate::{CollectedStacks, StackRequest, privileges, result_size};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{getpgrp, getpid};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use yard_watchdog::stack::{Process, ProcessCounters, RankStacks};

/// What the threads of the sampler share.
struct Sampling {
    objects: Objects,
    py_spy: Option<PySpy>,
    deadline: Instant,
}

/// When a process is sampled.
#[derive(Clone, Copy)]
struct Schedule {
    sample_count: u32,
    interval: Duration,
}

/// Samples of one process.
#[derive(Default)]
struct Observation {
    samples: Vec<ThreadSample>,
    counters: Option<ProcessCounters>,
    is_python: bool,
    problem: Option<String>,
}

/// The sub-program that [`crate::collect`] starts. Reads a [`StackRequest`] from stdin, and writes
/// [`CollectedStacks`] to stdout.
///
/// The process must have only one thread when this is called, because the switch to the job's user
/// sets the capabilities of only the calling thread.
pub fn main() -> ExitCode {
    let started = Instant::now();
    let mut input = Vec::new();
    let request =
        io::stdin().read_to_end(&mut input).ok().and_then(|_| minicbor::decode(&input).ok());
    let Some(mut request): Option<StackRequest> = request else {
        eprintln!("cannot read the request: only the agent runs this sub-program");
        return ExitCode::FAILURE;
    };
    // The caller normally kills this process at the deadline. The alarm does so if the caller
    // itself has been killed.
    nix::unistd::alarm::set(request.timeout().as_secs() as u32 + 2);
    let listed_count = request.pids.len();
    request.pids.truncate(LISTED_PROCESSES_MAX);
    let py_spy = PySpy::open(request.timeout() / 2);
    let has_become_job_user =
        privileges::limit_resources().and_then(|()| privileges::become_job_user(&request.pids));
    let mut result = match has_become_job_user {
        Ok(true) => sample(&request, py_spy, started),
        // None of the processes belongs to the job, so there is nothing to sample.
        Ok(false) => CollectedStacks::default(),
        Err(error) => CollectedStacks::failed(&format!("cannot switch to the job's user: {error}")),
    };
    if listed_count > LISTED_PROCESSES_MAX {
        result
            .problems
            .push(format!("only {LISTED_PROCESSES_MAX} of {listed_count} processes were examined"));
    }
    let output = minicbor::to_vec(&result).expect("writing to a vector cannot fail");
    let write_result = io::stdout().write_all(&output).and_then(|()| io::stdout().flush());
    if write_result.is_err() && getpgrp() == getpid() {
        // The caller has exited, so it cannot kill a `py-spy` that is blocked.
        let _ = killpg(getpid(), Signal::SIGKILL);
    }
    // A thread that is blocked uninterruptibly would keep stdout and stderr open after the exit.
    let _ = nix::unistd::close(nix::libc::STDOUT_FILENO);
    let _ = nix::unistd::close(nix::libc::STDERR_FILENO);
    ExitCode::SUCCESS
}

/// Samples the processes with this process's privileges. The request's timeout counts from
/// `started`.
pub(crate) fn sample(
    request: &StackRequest,
    py_spy: Option<PySpy>,
    started: Instant,
) -> CollectedStacks {
    let own_pids: Vec<i32> =
        request.pids.iter().copied().filter(|pid| privileges::is_own_user(*pid)).collect();
    let facts = ranks::read_facts(&own_pids);
    let mut ranks = ranks::find_ranks(&facts, request.first_rank);
    let mut problems = Vec::from_iter(limit_processes(&mut ranks));
    let has_py_spy = py_spy.is_some();
    let deadline = started + request.timeout() * 3 / 4;
    let sampling = Arc::new(Sampling { objects: Objects::default(), py_spy, deadline });
    let observations = observe_all(&sampling, &ranks, request);
    let table = name_frames(&observations, started + request.timeout() * 9 / 10, &mut problems);
    if !has_py_spy && observations.values().any(|observation| observation.is_python) {
        problems.push(format!(
            "cannot read Python frames: py-spy is not installed; {PY_SPY_INSTALL_HINT}"
        ));
    }
    let to_rank = |rank: &RankProcesses| {
        let process_of = |pid: &i32| to_process(*pid, observations.get(pid), request, &table);
        let program = process_of(rank.pids.first()?)?;
        let descendants = rank.pids[1..].iter().filter_map(process_of);
        Some(RankStacks {
            rank: rank.rank,
            step: rank.step.clone(),
            processes: [program].into_iter().chain(descendants).collect(),
        })
    };
    let mut result =
        CollectedStacks { ranks: ranks.iter().filter_map(to_rank).collect(), problems };
    let program_problems = result.ranks.iter().filter_map(|rank| rank.processes[0].problem.clone());
    result.problems.extend(program_problems.collect::<BTreeSet<String>>().into_iter().take(3));
    result_size::trim(&mut result, RESULT_BYTES_MAX);
    result
}

/// Gives each rank an equal share of the processes that can be sampled. If any processes are
/// omitted, returns a message that says so.
fn limit_processes(ranks: &mut Vec<RankProcesses>) -> Option<String> {
    let count = |ranks: &[RankProcesses]| ranks.iter().map(|rank| rank.pids.len()).sum::<usize>();
    let total_count = count(ranks);
    if total_count <= SAMPLED_PROCESSES_MAX {
        return None;
    }
    ranks.truncate(SAMPLED_PROCESSES_MAX);
    let share = SAMPLED_PROCESSES_MAX / ranks.len();
    ranks.iter_mut().for_each(|rank| rank.pids.truncate(share));
    Some(format!("only {} of {total_count} processes were sampled", count(ranks)))
}

/// Samples each rank's program and its descendants, with one thread for each process. Returns the
/// observations that arrive before the deadline, by process id.
fn observe_all(
    sampling: &Arc<Sampling>,
    ranks: &[RankProcesses],
    request: &StackRequest,
) -> BTreeMap<i32, Observation> {
    let sample_count = request.sample_count.min(SAMPLES_MAX);
    let interval = Duration::from_millis(request.sample_interval_ms).min(request.timeout());
    let descendant_sample_count = sample_count.min(DESCENDANT_SAMPLES_MAX);
    // Descendants get fewer samples, which are spread over the same period.
    let descendant_interval = interval * sample_count.saturating_sub(1)
        / descendant_sample_count.saturating_sub(1).max(1);
    let programs = ranks.iter().map(|rank| (rank.pids[0], Schedule { sample_count, interval }));
    let descendants = ranks.iter().flat_map(|rank| &rank.pids[1..]).map(|pid| {
        (*pid, Schedule { sample_count: descendant_sample_count, interval: descendant_interval })
    });
    let (sender, receiver) = mpsc::channel();
    for (pid, schedule) in programs.chain(descendants) {
        let sampling = Arc::clone(sampling);
        let sender = sender.clone();
        // If the thread cannot be spawned, the process is reported as if sampling it had blocked.
        let _ = std::thread::Builder::new()
            .name(SAMPLER_THREAD_NAME.into())
            .spawn(move || observe(pid, schedule, &sampling, &sender));
    }
    drop(sender);
    let mut observations: BTreeMap<i32, Observation> = BTreeMap::new();
    for (pid, latest) in receive_until(&receiver, sampling.deadline) {
        let observation = observations.entry(pid).or_default();
        let mut samples = std::mem::take(&mut observation.samples);
        samples.extend(latest.samples);
        *observation = Observation { samples, ..latest };
    }
    observations
}

/// Samples one process, and sends each sample as soon as it is taken.
fn observe(pid: i32, schedule: Schedule, sampling: &Sampling, sender: &Sender<(i32, Observation)>) {
    if schedule.sample_count == 0 {
        let _ = sender
            .send((pid, Observation { counters: procfs::counters(pid), ..Observation::default() }));
        return;
    }
    let mut observer = Observer::new(pid, &sampling.objects, sampling.py_spy.as_ref());
    for sample_number in 1..=schedule.sample_count {
        let next_sample_at = Instant::now() + schedule.interval;
        let observation = Observation {
            samples: observer.sample(),
            counters: procfs::counters(pid),
            is_python: observer.is_python,
            problem: observer.problem.clone(),
        };
        let has_exited = observation.counters.is_none();
        let is_last = sample_number == schedule.sample_count || next_sample_at >= sampling.deadline;
        if has_exited || sender.send((pid, observation)).is_err() || is_last {
            return;
        }
        std::thread::sleep(next_sample_at.saturating_duration_since(Instant::now()));
    }
}

/// Finds the functions and lines of all sampled addresses, with one thread for each executable or
/// shared library.
fn name_frames(
    observations: &BTreeMap<i32, Observation>,
    deadline: Instant,
    problems: &mut Vec<String>,
) -> FrameTable {
    let mut objects: BTreeMap<&MappedFile, (&Arc<Object>, BTreeSet<u64>)> = BTreeMap::new();
    let samples = observations.values().flat_map(|observation| &observation.samples);
    for code in samples.flat_map(|sample| &sample.native_stack) {
        let entry = objects.entry(&code.object.file).or_insert((&code.object, BTreeSet::new()));
        entry.1.extend(code.address);
    }
    let (sender, receiver) = mpsc::channel();
    for (object, addresses) in objects.values() {
        let object = Arc::clone(object);
        let addresses = Vec::from_iter(addresses.iter().copied());
        let sender = sender.clone();
        let _ = std::thread::Builder::new().spawn(move || {
            let frames = object.frames_at(&addresses);
            let _ = sender.send((object.file.clone(), addresses.into_iter().zip(frames).collect()));
        });
    }
    drop(sender);
    let table: FrameTable = receive_until(&receiver, deadline).collect();
    if let Some(file) = objects.keys().find(|file| !table.contains_key(**file)) {
        problems.push(format!("cannot read the symbols of {} in time", shorten(&file.path)));
    }
    table
}

/// The messages that arrive before the deadline, or until all senders are dropped.
fn receive_until<T>(receiver: &Receiver<T>, deadline: Instant) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || {
        receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
    })
}

/// Returns `None` if the process exited before it was sampled.
fn to_process(
    pid: i32,
    observation: Option<&Observation>,
    request: &StackRequest,
    table: &FrameTable,
) -> Option<Process> {
    let stat = Stat::of_process(pid).filter(|stat| !stat.has_exited());
    let samples = observation.map_or(&[][..], |observation| &observation.samples);
    let name = stat
        .as_ref()
        .map(|stat| &stat.name)
        .or(samples.first().map(|sample| &sample.name))?
        .clone();
    let counters = observation.and_then(|observation| observation.counters);
    let mut process = Process {
        pid,
        name,
        counters: counters.or_else(|| Some(stat.as_ref()?.counters()))?,
        threads: assemble::threads(pid, samples, table),
        problem: observation.and_then(|observation| observation.problem.clone()),
        ..Process::default()
    };
    if let Some(stat) = stat.filter(|_| samples.is_empty() && request.sample_count > 0) {
        process.threads = assemble::threads(pid, &[kernel_sample(pid, &stat)], table);
        let problem =
            "cannot read the process's stacks in time: a file system or a driver may hang";
        process.problem = Some(problem.into());
    }
    Some(process)
}
