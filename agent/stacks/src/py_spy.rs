//! Finds and runs the `py-spy` program, which reads Python frames from a process's memory.
//!
//! It runs with `--nonblocking`. Otherwise it would pause every thread, which interrupts their
//! system calls, and wait forever for a thread in an uninterruptible sleep.

use crate::field_limits::{remove_middle_frames, shorten};
use crate::limits::{
    PY_SPY_OUTPUT_BYTES_MAX, PY_SPY_PROCESSES_MAX, PY_SPY_TRIES_MAX, PYTHON_FRAMES_MAX,
};
use crate::procfs::{self, Fields};
use crate::{memory, subprocess};
use parking_lot::{Condvar, Mutex};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use yard_watchdog::stack::Frame;

/// The file name of the program.
pub const PY_SPY_NAME: &str = "py-spy";
/// What to do on a node without the program.
pub const PY_SPY_INSTALL_HINT: &str =
    "run `pip install py-spy` on the node, and copy the program next to `yard`";
/// How many bytes of the C library's thread descriptor are searched for the thread's id.
const THREAD_DESCRIPTOR_BYTES: usize = 1_024;

/// The `py-spy` program. It is opened in advance and run through its descriptor, since the job's
/// user may lack access to its directory.
pub(crate) struct PySpy {
    program: File,
    /// The time that one run may take.
    timeout: Duration,
    /// The number of `py-spy` processes that are running, at most `PY_SPY_PROCESSES_MAX`.
    running_count: Mutex<usize>,
    run_finished: Condvar,
}

/// The Python stack of one thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct PythonThread {
    pub(crate) name: Option<String>,
    /// Innermost first.
    pub(crate) frames: Vec<Frame>,
}

/// Python stacks by thread id, as seen in the node's PID namespace.
pub(crate) type PythonThreads = BTreeMap<i32, PythonThread>;

#[derive(Deserialize)]
struct DumpedThread {
    /// The `pthread_t`.
    thread_id: u64,
    thread_name: Option<String>,
    /// The thread's id in the process's PID namespace. It is missing before Python 3.11. After a
    /// fork, it can still be the id of the parent's thread.
    os_thread_id: Option<i64>,
    frames: Vec<DumpedFrame>,
}

#[derive(Deserialize)]
struct DumpedFrame {
    name: String,
    filename: String,
    line: i64,
}

/// Finds `py-spy` next to the running executable, where the wheel and the installer put it, or else
/// on the agent's `PATH`.
#[must_use]
pub fn find_py_spy() -> Option<PathBuf> {
    find_companion(PY_SPY_NAME)
}

/// Like [`find_py_spy`], for any program that is shipped with `yard`.
#[must_use]
pub fn find_companion(name: &str) -> Option<PathBuf> {
    let own_directory = std::env::current_exe().ok().and_then(|path| Some(path.parent()?.into()));
    let search_path = py_spy_path_env_var().map(|(_, path)| path).unwrap_or_default();
    let directories = own_directory.into_iter().chain(std::env::split_paths(&search_path));
    let directories = directories.filter(|path| path.is_absolute());
    directories.map(|directory| directory.join(name)).find(|path| is_elf_executable(path))
}

/// The name and value of an environment variable that holds this process's search path. With it, a
/// child process that has no `PATH` finds the same `py-spy`.
#[must_use]
pub fn py_spy_path_env_var() -> Option<(&'static str, OsString)> {
    const NAME: &str = "YARD_PY_SPY_PATH";
    Some((NAME, std::env::var_os(NAME).or_else(|| std::env::var_os("PATH"))?))
}

/// Whether a file is an ELF executable. Scripts are rejected, since the wrapper script of a version
/// manager such as pyenv works only for the user who installed it.
fn is_elf_executable(path: &std::path::Path) -> bool {
    let is_executable = path
        .metadata()
        .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0);
    let mut magic = [0; 4];
    is_executable
        && File::open(path)
            .and_then(|mut file| std::io::Read::read_exact(&mut file, &mut magic))
            .is_ok()
        && magic == *b"\x7fELF"
}

impl PySpy {
    pub(crate) fn open(timeout: Duration) -> Option<PySpy> {
        let program = File::open(find_py_spy()?).ok()?;
        Some(PySpy { program, timeout, running_count: Mutex::new(0), run_finished: Condvar::new() })
    }

    /// The Python stacks of a process, or why they cannot be read.
    pub(crate) fn dump(&self, pid: i32) -> Result<PythonThreads, String> {
        let mut cause = String::new();
        for _ in 0..PY_SPY_TRIES_MAX {
            let output = self.run(pid).map_err(|error| format!("cannot run py-spy: {error}"))?;
            match serde_json::from_slice(&output.stdout) {
                Ok(threads) => return Ok(by_thread_id(pid, threads)),
                Err(_) => cause = output.error_line(),
            }
        }
        Err(format!("cannot read Python frames with py-spy: {cause}"))
    }

    fn run(&self, pid: i32) -> std::io::Result<subprocess::Output> {
        let mut command = Command::new(format!("/proc/self/fd/{}", self.program.as_raw_fd()));
        command.arg0(PY_SPY_NAME).env_clear();
        command.args(["dump", "--json", "--nonblocking", "--full-filenames", "--pid"]);
        command.arg(pid.to_string());
        let mut running_count = self.running_count.lock();
        self.run_finished.wait_while(&mut running_count, |count| *count >= PY_SPY_PROCESSES_MAX);
        *running_count += 1;
        drop(running_count);
        let deadline = Instant::now() + self.timeout;
        let output = subprocess::run(&mut command, &[], deadline, PY_SPY_OUTPUT_BYTES_MAX);
        *self.running_count.lock() -= 1;
        self.run_finished.notify_one();
        output
    }
}

/// Converts the output of `py-spy`, and keys each thread by its id in the node's PID namespace.
/// Omits the threads that have no frames, or whose id cannot be found.
fn by_thread_id(pid: i32, threads: Vec<DumpedThread>) -> PythonThreads {
    let has_own_namespace = Fields::read(pid, "status").numbers::<i32>("NSpid").count() > 1;
    let id_in_namespace = |tid: i32| {
        if has_own_namespace {
            Fields::thread_status(pid, tid).numbers("NSpid").last().unwrap_or(i64::from(tid))
        } else {
            i64::from(tid)
        }
    };
    let tids_by_namespace_id: BTreeMap<i64, i32> =
        procfs::thread_ids(pid).into_iter().map(|tid| (id_in_namespace(tid), tid)).collect();
    // A `pthread_t` points to the thread's descriptor, which contains the thread's id. The offset
    // varies, so search the descriptor for any of the process's thread ids.
    let find_in_descriptor = |address| {
        let descriptor = memory::read(pid, address, THREAD_DESCRIPTOR_BYTES).ok()?;
        let mut numbers = descriptor.as_chunks().0.iter().map(|bytes| i32::from_ne_bytes(*bytes));
        numbers.find_map(|number| tids_by_namespace_id.get(&i64::from(number)))
    };
    let to_entry = |thread: DumpedThread| {
        let known_id = thread.os_thread_id.and_then(|id| tids_by_namespace_id.get(&id));
        let tid = *known_id.or_else(|| find_in_descriptor(thread.thread_id))?;
        let to_frame = |frame: &DumpedFrame| Frame {
            function: shorten(&frame.name),
            file: shorten(&frame.filename),
            line: u32::try_from(frame.line).unwrap_or(0),
            object: String::new(),
        };
        let mut frames = thread.frames.iter().map(to_frame).collect();
        remove_middle_frames(&mut frames, PYTHON_FRAMES_MAX);
        Some((tid, PythonThread { name: thread.thread_name.as_deref().map(shorten), frames }))
    };
    threads.into_iter().filter(|thread| !thread.frames.is_empty()).filter_map(to_entry).collect()
}
