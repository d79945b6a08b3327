//! Reads information about processes and threads from `/proc`; see proc(5).

use crate::limits::{PROC_FILE_BYTES_MAX, THREADS_MAX};
use procfs_core::FromRead;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use yard_watchdog::stack::ProcessCounters;

/// The length of a clock tick in `/proc`, which is the same on all supported architectures.
const TICK_US: u64 = 10_000;

/// The `stat` file of a process or thread. Reading it does not wait for the process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stat {
    pub(crate) name: String,
    /// The state letter, such as `R`.
    pub(crate) state: char,
    pub(crate) parent_pid: i32,
    pub(crate) page_faults: u64,
    pub(crate) cpu_ticks: u64,
    /// When the process or thread started, in ticks since boot.
    pub(crate) start_ticks: u64,
}

/// A file with lines of the form `Name: value`, such as `status` and `io`.
pub(crate) struct Fields(String);

impl Stat {
    pub(crate) fn of_process(pid: i32) -> Option<Stat> {
        Stat::parse(&read(pid, "stat").ok()?)
    }

    pub(crate) fn of_thread(pid: i32, tid: i32) -> Option<Stat> {
        Stat::parse(&read_thread(pid, tid, "stat").ok()?)
    }

    pub(crate) fn has_exited(&self) -> bool {
        matches!(self.state, 'Z' | 'X')
    }

    /// The counters that `stat` has. `io_bytes` is 0, because it comes from the file `io`.
    pub(crate) fn counters(&self) -> ProcessCounters {
        ProcessCounters {
            cpu_us: self.cpu_ticks * TICK_US,
            io_bytes: 0,
            page_faults: self.page_faults,
        }
    }

    fn parse(text: &str) -> Option<Stat> {
        let stat = procfs_core::process::Stat::from_read(text.as_bytes()).ok()?;
        Some(Stat {
            name: stat.comm,
            state: stat.state,
            parent_pid: stat.ppid,
            page_faults: stat.minflt + stat.majflt,
            cpu_ticks: stat.utime + stat.stime,
            start_ticks: stat.starttime,
        })
    }
}

impl Fields {
    /// Reads a file of a process. The result has no fields if the file cannot be read.
    pub(crate) fn read(pid: i32, file: &str) -> Fields {
        Fields(read(pid, file).unwrap_or_default())
    }

    pub(crate) fn thread_status(pid: i32, tid: i32) -> Fields {
        Fields::read(pid, &format!("task/{tid}/status"))
    }

    pub(crate) fn text(&self, name: &str) -> &str {
        let mut lines = self.0.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or("").trim()
    }

    pub(crate) fn numbers<T: std::str::FromStr>(&self, name: &str) -> impl Iterator<Item = T> {
        self.text(name).split_whitespace().filter_map(|number| number.parse().ok())
    }

    pub(crate) fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.numbers(name).next()
    }
}

/// Reads a file of a process.
pub(crate) fn read(pid: i32, file: &str) -> io::Result<String> {
    let mut bytes = Vec::with_capacity(4_096);
    File::open(format!("/proc/{pid}/{file}"))?.take(PROC_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

pub(crate) fn read_thread(pid: i32, tid: i32, file: &str) -> io::Result<String> {
    read(pid, &format!("task/{tid}/{file}"))
}

/// The ids of a process's threads, starting with the main thread.
pub(crate) fn thread_ids(pid: i32) -> Vec<i32> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).take(THREADS_MAX).collect()
}

/// The file name of a process's executable; empty if it cannot be read.
pub(crate) fn executable_name(pid: i32) -> String {
    let path = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_else(|_| PathBuf::new());
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.trim_end_matches(" (deleted)").into()
}

/// How many times a thread has left a CPU. A waiting thread with an unchanged count has not run.
pub(crate) fn context_switches(pid: i32, tid: i32) -> Option<u64> {
    let status = Fields::thread_status(pid, tid);
    let voluntary: u64 = status.number("voluntary_ctxt_switches")?;
    Some(voluntary + status.number::<u64>("nonvoluntary_ctxt_switches")?)
}

pub(crate) fn counters(pid: i32) -> Option<ProcessCounters> {
    let stat = Stat::of_process(pid)?;
    let io = Fields::read(pid, "io");
    let bytes = |name| io.number::<u64>(name).unwrap_or(0);
    Some(ProcessCounters {
        io_bytes: bytes("rchar").saturating_add(bytes("wchar")),
        ..stat.counters()
    })
}
