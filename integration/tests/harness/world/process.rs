//! Finds and signals processes through `/proc`. A process is identified by its PID and start time,
//! because the kernel reuses PIDs.

use super::{await_some, await_true};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::Path;

/// The indexes of fields in the result of [`stat_fields`].
const STATE_FIELD: usize = 0;
const PARENT_PID_FIELD: usize = 1;
const START_TIME_FIELD: usize = 19;

/// A process, which may have exited since it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    /// The start time, in clock ticks since boot.
    start_ticks: u64,
}

/// The fields of `/proc/PID/stat` after the command name, which may itself contain spaces and
/// parentheses.
fn stat_fields(pid: i32) -> Option<Vec<String>> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = text.rsplit_once(')')?;
    Some(rest.split_whitespace().map(String::from).collect())
}

impl Process {
    /// The process with this PID, unless it has exited or is a zombie.
    pub fn find(pid: i32) -> Option<Process> {
        let fields = stat_fields(pid)?;
        let start_ticks = fields.get(START_TIME_FIELD)?.parse().ok()?;
        let is_dead = matches!(fields[STATE_FIELD].as_str(), "Z" | "X");
        (!is_dead).then_some(Process { pid, start_ticks })
    }

    pub fn is_alive(self) -> bool {
        Process::find(self.pid) == Some(self)
    }

    pub fn parent(self) -> Option<Process> {
        Process::find(stat_fields(self.pid)?.get(PARENT_PID_FIELD)?.parse().ok()?)
    }

    /// The child processes, whichever thread started them.
    pub fn children(self) -> Vec<Process> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid)).into_iter().flatten();
        let list_files = threads.flatten().map(|thread| thread.path().join("children"));
        let pid_lists: Vec<String> =
            list_files.filter_map(|file| fs::read_to_string(file).ok()).collect();
        let pids = pid_lists.iter().flat_map(|list| list.split_whitespace());
        pids.filter_map(|pid| Process::find(pid.parse().ok()?)).collect()
    }

    /// This process and all its descendants, parents first.
    pub fn tree(self) -> Vec<Process> {
        std::iter::once(self).chain(self.children().into_iter().flat_map(Process::tree)).collect()
    }

    /// The command line, with a space after each argument.
    pub fn command_line(self) -> String {
        let bytes = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace('\0', " ")
    }

    /// Whether the process has a file open below `directory`, even a deleted one.
    pub fn has_open_file_in(self, directory: &Path) -> bool {
        let descriptors =
            fs::read_dir(format!("/proc/{}/fd", self.pid)).into_iter().flatten().flatten();
        let targets = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
        targets.into_iter().any(|target| target.starts_with(directory))
    }

    /// The bytes that the process has read, from files, pipes and sockets alike.
    pub fn bytes_read(self) -> u64 {
        let text = fs::read_to_string(format!("/proc/{}/io", self.pid)).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("rchar: "));
        line.and_then(|count| count.parse().ok()).unwrap_or(0)
    }

    /// Sends SIGKILL, if the process is still alive.
    pub fn kill(self) {
        self.send_signal(Signal::KILL);
    }

    /// Sends SIGTERM, if the process is still alive.
    pub fn terminate(self) {
        self.send_signal(Signal::TERM);
    }

    /// Suspends the process with SIGSTOP.
    pub fn freeze(self) {
        self.send_signal(Signal::STOP);
    }

    /// Resumes the process with SIGCONT.
    pub fn thaw(self) {
        self.send_signal(Signal::CONT);
    }

    fn send_signal(self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid).filter(|_| self.is_alive()) {
            // The process may have exited since the check.
            let _ = kill_process(pid, signal);
        }
    }

    /// Waits until all threads of the process have exited. A killed process is shown as a zombie
    /// once its main thread has exited, while its other threads may still hold its files and
    /// listening ports.
    pub fn await_exit(self) {
        await_true(&format!("process {} has ended", self.pid), || {
            yard_agent_base::process::stat(self.pid).is_none_or(|status| {
                let is_pid_reused = status.start_ticks != self.start_ticks;
                is_pid_reused || (status.is_zombie && status.thread_count <= 1)
            })
        });
    }

    /// The shim among a rank's ancestors. Panics if there is none.
    pub fn shim(self) -> Process {
        self.find_shim().unwrap_or_else(|| panic!("process {} has no shim above it", self.pid))
    }

    /// Like [`Process::shim`], but returns `None` if there is no shim, for example because the rank
    /// has exited.
    pub fn find_shim(self) -> Option<Process> {
        let mut self_and_ancestors = std::iter::successors(Some(self), |process| process.parent());
        self_and_ancestors.find(|process| process.command_line().contains(" shim "))
    }
}

/// The live process that a PID file of `yard dev` names. The file contains the process's PID and
/// start time, and the boot id.
pub fn from_pid_file(path: &Path) -> Option<Process> {
    let text = fs::read_to_string(path).ok()?;
    let mut fields = text.split_whitespace();
    let pid = fields.next()?.parse().ok()?;
    let process = Process::find(pid)?;
    (fields.next()?.parse() == Ok(process.start_ticks)).then_some(process)
}

/// Waits until a file has at least `count` complete lines with one PID each, and returns the PIDs.
pub fn await_pids(path: &Path, count: usize) -> Vec<i32> {
    await_some(&format!("{} has {count} lines", path.display()), || {
        let text = fs::read_to_string(path).ok()?;
        let pids: Vec<i32> = text.lines().filter_map(|line| line.parse().ok()).collect();
        (pids.len() >= count && text.ends_with('\n')).then_some(pids)
    })
}

/// All other processes whose command line contains the path of `directory`.
pub fn processes_mentioning_path(directory: &Path) -> Vec<Process> {
    let own_pid = std::process::id() as i32;
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let processes = pids.filter(|pid| *pid != own_pid).filter_map(Process::find);
    let directory = directory.display().to_string();
    processes.filter(|process| process.command_line().contains(&directory)).collect()
}
