//! Samples the threads of one process. A thread that has not run since the last sample still has
//! the same stack, so the stacks of a blocked process are read just once.

use crate::elf::{CodeAddress, Objects};
use crate::limits::UNWOUND_THREADS_MAX;
use crate::memory::{self, CodeMapping};
use crate::privileges;
use crate::procfs::{self, Stat};
use crate::py_spy::{PySpy, PythonThread, PythonThreads};
use crate::unwind::Unwinder;
use crate::wait::Wait;
use nix::errno::Errno;
use std::collections::BTreeMap;
use std::time::Duration;
use yard_watchdog::stack::ThreadState;

/// How many times the sampler tries to pause a thread that has another tracer, such as a concurrent
/// sampler.
const PAUSE_TRIES: u32 = 4;

/// One sample of one thread.
#[derive(Clone)]
pub(crate) struct ThreadSample {
    pub(crate) tid: i32,
    /// The kernel's name of the thread.
    pub(crate) name: String,
    pub(crate) state: ThreadState,
    pub(crate) python: Option<PythonThread>,
    /// Innermost first.
    pub(crate) native_stack: Vec<CodeAddress>,
}

/// Takes the samples of one process.
pub(crate) struct Observer<'a> {
    pid: i32,
    objects: &'a Objects,
    /// `None` if `py-spy` is not installed, if the process is not a readable Python process, or if
    /// `py-spy` has failed on the first sample.
    py_spy: Option<&'a PySpy>,
    mappings: Vec<CodeMapping>,
    /// Whether the sampler may read the memory of the process.
    is_readable: bool,
    pub(crate) is_python: bool,
    /// Why frames are missing.
    pub(crate) problem: Option<String>,
    /// The CPU time of each thread when it was first seen.
    initial_cpu_ticks: BTreeMap<i32, u64>,
    /// The last Python stacks, and the context switch count of each waiting thread from just before
    /// they were read.
    last_python: Option<(PythonThreads, BTreeMap<i32, u64>)>,
    /// The last native stack of each waiting thread, and its context switch count from just before
    /// that stack was read.
    last_native: BTreeMap<i32, (Vec<CodeAddress>, u64)>,
}

/// A sample with only the main thread's state from `stat`, and no frames. It is the fallback for a
/// process whose stacks could not be read in time.
pub(crate) fn kernel_sample(pid: i32, stat: &Stat) -> ThreadSample {
    let state = match stat.state {
        'R' => ThreadState::Running,
        'D' => ThreadState::Storage,
        'T' => ThreadState::Stopped,
        _ => ThreadState::Unknown,
    };
    ThreadSample {
        tid: pid,
        name: stat.name.clone(),
        state,
        python: None,
        native_stack: Vec::new(),
    }
}

impl<'a> Observer<'a> {
    pub(crate) fn new(pid: i32, objects: &'a Objects, py_spy: Option<&'a PySpy>) -> Observer<'a> {
        let is_readable = !memory::is_denied(pid);
        let mappings = memory::code_mappings(pid).unwrap_or_default();
        let is_python = mappings.iter().any(|mapping| {
            let name = mapping.file.path.rsplit('/').next().unwrap_or_default();
            name.starts_with("python") || name.starts_with("libpython")
        });
        Observer {
            pid,
            objects,
            py_spy: py_spy.filter(|_| is_python && is_readable),
            mappings,
            is_readable,
            is_python,
            problem: (!is_readable).then(privileges::describe_denial),
            initial_cpu_ticks: BTreeMap::new(),
            last_python: None,
            last_native: BTreeMap::new(),
        }
    }

    /// Samples the main thread, and the threads that run Python code or use a CPU. Returns nothing
    /// if this sample failed, or the process has exited.
    pub(crate) fn sample(&mut self) -> Vec<ThreadSample> {
        // The Python and native stacks should show the same moment. `py-spy` reads its stacks just
        // before it exits, so run it first, and read the main thread's native stack immediately
        // afterwards.
        let Some(mut python_threads) = self.python_threads() else { return Vec::new() };
        let mut samples = Vec::new();
        let mut unwound_count = 0;
        for tid in procfs::thread_ids(self.pid) {
            let Some(stat) = Stat::of_thread(self.pid, tid).filter(|stat| !stat.has_exited())
            else {
                continue;
            };
            let initial_cpu_ticks = *self.initial_cpu_ticks.entry(tid).or_insert(stat.cpu_ticks);
            let is_busy = stat.state == 'R' || stat.cpu_ticks > initial_cpu_ticks;
            let python = python_threads.remove(&tid);
            if tid != self.pid && python.is_none() && !is_busy {
                continue;
            }
            let switch_count = procfs::context_switches(self.pid, tid);
            let wait = Wait::read(self.pid, tid, stat.state);
            let should_unwind =
                tid == self.pid || !self.is_python && unwound_count <= UNWOUND_THREADS_MAX;
            let mut native_stack = Vec::new();
            if should_unwind && self.is_readable {
                unwound_count += 1;
                native_stack = self.native_stack(tid, &wait, switch_count);
            }
            samples.push(ThreadSample {
                tid,
                name: stat.name,
                state: wait.state,
                python,
                native_stack,
            });
        }
        samples
    }

    /// The Python stacks of the process; empty if `py-spy` is not used for it. Returns `None` if
    /// `py-spy` fails after an earlier success, in which case the caller skips this sample.
    fn python_threads(&mut self) -> Option<PythonThreads> {
        let Some(py_spy) = self.py_spy else { return Some(PythonThreads::new()) };
        let switches_while_waiting = |tid: i32| {
            Stat::of_thread(self.pid, tid).filter(|stat| stat.state != 'R')?;
            Some((tid, procfs::context_switches(self.pid, tid)?))
        };
        let switch_counts: BTreeMap<i32, u64> =
            procfs::thread_ids(self.pid).into_iter().filter_map(switches_while_waiting).collect();
        if let Some((threads, earlier_counts)) = &self.last_python {
            let has_not_run = |tid: &i32| {
                switch_counts.contains_key(tid) && switch_counts.get(tid) == earlier_counts.get(tid)
            };
            if has_not_run(&self.pid) && threads.keys().all(has_not_run) {
                return Some(threads.clone());
            }
        }
        match py_spy.dump(self.pid) {
            Ok(threads) => {
                self.last_python = Some((threads.clone(), switch_counts));
                Some(threads)
            }
            Err(_) if self.last_python.is_some() => None,
            Err(problem) => {
                self.problem = Some(problem);
                self.py_spy = None;
                Some(PythonThreads::new())
            }
        }
    }

    /// The native stack of a thread. Reuses the last stack if the thread is blocked in a system
    /// call, and its context switch count shows that it has not run since that stack was read.
    fn native_stack(
        &mut self,
        tid: i32,
        wait: &Wait,
        switch_count: Option<u64>,
    ) -> Vec<CodeAddress> {
        let switch_count = switch_count.filter(|_| wait.call.is_some());
        if let Some((stack, earlier_count)) = self.last_native.get(&tid)
            && switch_count == Some(*earlier_count)
        {
            return stack.clone();
        }
        let unwinder = Unwinder { pid: self.pid, mappings: &self.mappings, objects: self.objects };
        let mut result = unwinder.unwind(tid, wait);
        for _ in 1..PAUSE_TRIES {
            if matches!(result, Err(Errno::EPERM)) {
                std::thread::sleep(Duration::from_millis(2));
                result = unwinder.unwind(tid, wait);
            }
        }
        let stack = result.unwrap_or_else(|errno| {
            if errno != Errno::ESRCH {
                let cause =
                    if errno == Errno::EPERM { "another program traces it" } else { errno.desc() };
                self.problem.get_or_insert(format!(
                    "cannot read the native stack of thread {tid}: {cause}"
                ));
            }
            Vec::new()
        });
        if let Some(switch_count) = switch_count {
            self.last_native.insert(tid, (stack.clone(), switch_count));
        }
        stack
    }
}
