//! Inspects processes through `/proc`: their ancestry, usage and *markers*, which are environment
//! variables that identify the processes of a job. Reads of some of these files can hang.

mod may_hang;

pub use may_hang::simulate_hang;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs_core::FromRead;
use procfs_core::process::{Io, Stat, StatFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use yard_common::id::BootId;

/// The size limit for reading a process's command line.
const COMMAND_LINE_BYTES_MAX: u64 = 8 * 1024;
/// The size limit for reading a process's environment. It equals the most that `exec` allows. A
/// limit is still needed, because a process can extend its environment afterwards.
const ENVIRONMENT_BYTES_MAX: u64 = 6 << 20;

/// How long to wait for a process to finish an `exec`.
const EXEC_TIMEOUT: Duration = Duration::from_secs(1);

/// The length of a clock tick. Linux always reports 100 ticks per second.
const TICK_US: u64 = 10_000;

/// Selected fields of `/proc/PID/stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessStat {
    /// The parent's PID.
    pub parent_pid: i32,
    /// The session id.
    pub session_id: i32,
    /// The start time, in ticks since boot. Distinguishes the process from a later one with the
    /// same PID.
    pub start_ticks: u64,
    /// Whether the process has exited and is not yet reaped.
    pub is_zombie: bool,
    /// Whether the process was forked and has not called `exec` since.
    pub is_fork_without_exec: bool,
    /// The number of its threads. Counting the entries of `/proc/PID/task` instead would miss some
    /// threads while others exit.
    pub thread_count: u32,
}

/// Reads `/proc/PID/stat`; `None` if the process does not exist.
#[must_use]
pub fn stat(pid: i32) -> Option<ProcessStat> {
    let stat = read_stat(pid)?;
    Some(ProcessStat {
        is_zombie: matches!(stat.state, 'Z' | 'X'),
        parent_pid: stat.ppid,
        session_id: stat.session,
        is_fork_without_exec: stat.flags & StatFlags::PF_FORKNOEXEC.bits() != 0,
        thread_count: stat.num_threads.try_into().ok()?,
        start_ticks: stat.starttime,
    })
}

fn read_stat(pid: i32) -> Option<Stat> {
    Stat::from_read(read_kernel_file(format!("/proc/{pid}/stat")).ok()?.as_bytes()).ok()
}

/// The CPU time of a process and its reaped children, in microseconds; 0 if the process is gone.
pub(crate) fn cpu_us(pid: i32) -> u64 {
    read_stat(pid).as_ref().map_or(0, cpu_us_of)
}

fn cpu_us_of(stat: &Stat) -> u64 {
    let ticks = [stat.utime, stat.stime, stat.cutime.unsigned_abs(), stat.cstime.unsigned_abs()];
    ticks.into_iter().fold(0, u64::saturating_add).saturating_mul(TICK_US)
}

/// The resource usage of a process and its reaped children.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessUsage {
    /// The parent's PID.
    pub parent_pid: i32,
    /// The start time, in ticks since boot.
    pub start_ticks: u64,
    /// CPU time in microseconds.
    pub cpu_us: u64,
    /// Bytes read and written through any descriptor; 0 if the kernel does not report them.
    pub io_bytes: u64,
    /// Bytes read from disks.
    pub disk_read_bytes: u64,
    /// Bytes written to disks.
    pub disk_written_bytes: u64,
}

/// Reads the usage of a process; `None` if it is gone.
pub fn usage(pid: i32) -> Option<ProcessUsage> {
    let stat = read_stat(pid)?;
    let io = Io::from_file(format!("/proc/{pid}/io")).ok();
    Some(ProcessUsage {
        parent_pid: stat.ppid,
        start_ticks: stat.starttime,
        cpu_us: cpu_us_of(&stat),
        io_bytes: io.map_or(0, |io| io.rchar.saturating_add(io.wchar)),
        disk_read_bytes: io.map_or(0, |io| io.read_bytes),
        disk_written_bytes: io.map_or(0, |io| io.write_bytes),
    })
}

/// The value of the first variable in `names` that is set in a process's initial environment.
pub fn environment_variable(pid: i32, names: &[&str]) -> Option<String> {
    let (_, environment) = may_hang::read_each_with_timeout(&[pid], read_environment).pop()?;
    let environment = environment?;
    let entries =
        || environment.split(|byte| *byte == 0).filter_map(|entry| str::from_utf8(entry).ok());
    let value_of = |name: &&str| {
        entries().find_map(|entry| entry.strip_prefix(*name)?.strip_prefix('=').map(str::to_string))
    };
    names.iter().find_map(value_of)
}

/// The [`ProcessStat`] of every process on the machine, by PID.
pub fn all_processes() -> BTreeMap<i32, ProcessStat> {
    let Ok(entries) = std::fs::read_dir("/proc") else { return BTreeMap::new() };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid: i32| Some((pid, stat(pid)?))).collect()
}

/// All descendants of a process, except zombies.
pub fn descendants(root_pid: i32) -> Vec<i32> {
    let processes = all_processes();
    let is_descendant = |pid: i32| {
        let mut ancestor_pid = pid;
        // The limit prevents an endless loop: no chain of parents is longer than the list of
        // processes.
        for _ in 0..processes.len() {
            match processes.get(&ancestor_pid) {
                Some(stat) if stat.parent_pid == root_pid => return true,
                Some(stat) => ancestor_pid = stat.parent_pid,
                None => return false,
            }
        }
        false
    };
    processes
        .iter()
        .filter(|(_, stat)| !stat.is_zombie)
        .map(|(pid, _)| *pid)
        .filter(|pid| is_descendant(*pid))
        .collect()
}

/// These processes and all their descendants. Unlike [`descendants`], includes zombies.
pub fn with_descendants(root_pids: &[i32]) -> BTreeSet<i32> {
    let mut found: BTreeSet<i32> = root_pids.iter().copied().collect();
    let mut others = if found.is_empty() { BTreeMap::new() } else { all_processes() };
    loop {
        let other_count = others.len();
        // Move the children of the processes found so far from `others` to `found`.
        others.retain(|pid, stat| !(found.contains(&stat.parent_pid) && found.insert(*pid)));
        if others.len() == other_count {
            return found;
        }
    }
}

/// The direct children of a single-threaded process, including zombies.
pub fn children(parent_pid: i32) -> Vec<i32> {
    let children_text = read_kernel_file(format!("/proc/{parent_pid}/task/{parent_pid}/children"));
    match children_text {
        Ok(children_text) => {
            children_text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
        }
        // The kernel does not provide that file, so scan all processes.
        Err(_) => all_processes()
            .iter()
            .filter(|(_, stat)| stat.parent_pid == parent_pid)
            .map(|(pid, _)| *pid)
            .collect(),
    }
}

/// Reads a file of `/proc` or of a cgroup. Such files report no size, so `fs::read` would need more
/// system calls.
pub(crate) fn read_kernel_file(path: impl AsRef<Path>) -> std::io::Result<String> {
    let mut bytes = Vec::with_capacity(1_024);
    // `take` hides the `File`, so that `read_to_end` does not query its size.
    std::fs::File::open(path)?.take(u64::MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Sends a signal by its number, and ignores errors such as a process that has exited.
pub fn send_signal(pid: i32, signal: i32) {
    if let Ok(signal) = Signal::try_from(signal) {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

/// Whether the process with this PID and start time is still running. The start time guards against
/// PID reuse.
pub fn is_running(pid: i32, start_ticks: u64) -> bool {
    stat(pid).is_some_and(|stat| stat.start_ticks == start_ticks && !stat.is_zombie)
}

/// The result of a search for an environment marker. Each process is a PID with its start time.
#[derive(Debug, Default)]
pub struct MarkerSearchResult {
    /// The processes that have the marker.
    pub marked_processes: Vec<(i32, u64)>,
    /// The processes whose environment could not be read in time.
    pub unreadable_processes: Vec<(i32, u64)>,
}

/// Finds the live processes whose environment contains this `NAME=value` entry. A process that
/// cleared its environment is not found.
pub fn find_marked_processes(marker: &str) -> MarkerSearchResult {
    let marker = marker.to_string();
    find_by_environment(move |entry| entry == marker.as_bytes())
}

/// The PIDs of the live processes with an environment entry that starts with `prefix`.
pub fn find_pids_with_marker_prefix(prefix: &str) -> Vec<i32> {
    let prefix = prefix.to_string();
    let search_result = find_by_environment(move |entry| entry.starts_with(prefix.as_bytes()));
    search_result.marked_processes.into_iter().map(|(pid, _)| pid).collect()
}

fn find_by_environment(
    is_marker: impl Fn(&[u8]) -> bool + Clone + Send + 'static,
) -> MarkerSearchResult {
    let mut unchecked_processes = all_processes();
    unchecked_processes.retain(|_, stat| !stat.is_zombie);
    let has_marker = move |pid: i32| {
        let bytes = read_environment(pid).unwrap_or_default();
        bytes.split(|byte| *byte == 0).any(&is_marker)
    };
    let pids: Vec<i32> = unchecked_processes.keys().copied().collect();
    let mut search_result = MarkerSearchResult::default();
    for (pid, is_marked) in may_hang::read_each_with_timeout(&pids, has_marker) {
        if let Some(stat) = unchecked_processes.remove(&pid)
            && is_marked
        {
            search_result.marked_processes.push((pid, stat.start_ticks));
        }
    }
    search_result
        .unreadable_processes
        .extend(unchecked_processes.into_iter().map(|(pid, stat)| (pid, stat.start_ticks)));
    search_result
}

/// The UID that a process runs as; `None` if it is gone.
pub fn uid_of(pid: i32) -> Option<u32> {
    Some(std::fs::metadata(format!("/proc/{pid}")).ok()?.uid())
}

/// Reads enough of a `cmdline` file to get the program and its first argument; empty if it cannot
/// be read. The read is limited, since a process can make that file as long as its own memory.
pub fn command_line_start(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path);
    let _ = file.and_then(|file| file.take(COMMAND_LINE_BYTES_MAX).read_to_end(&mut bytes));
    bytes
}

/// Whether the first argument of a process is `subcommand`.
pub fn has_subcommand(pid: i32, subcommand: &str) -> bool {
    let read_command_line =
        |pid: i32| command_line_start(Path::new(&format!("/proc/{pid}/cmdline")));
    let read_result = may_hang::read_each_with_timeout(&[pid], read_command_line).pop();
    read_result.is_some_and(|(_, command_line)| {
        command_line.split(|byte| *byte == 0).nth(1) == Some(subcommand.as_bytes())
    })
}

/// The raw initial environment of a process; `None` if it cannot be opened.
fn read_environment(pid: i32) -> Option<Vec<u8>> {
    let deadline = Instant::now() + EXEC_TIMEOUT;
    let mut is_exec_done = false;
    loop {
        let file = std::fs::File::open(format!("/proc/{pid}/environ")).ok()?;
        let mut bytes = Vec::new();
        let _ = file.take(ENVIRONMENT_BYTES_MAX).read_to_end(&mut bytes);
        if !bytes.is_empty() || is_exec_done || Instant::now() >= deadline {
            return Some(bytes);
        }
        // The `exec` may have finished between the read and this check, so read once more even if
        // it is done.
        is_exec_done = !is_in_exec(pid);
        if !is_exec_done {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Whether a process is in the middle of an `exec`, and has no arguments or environment yet. The
/// parent's `spawn` may already have returned, so a reader of the environment must wait.
fn is_in_exec(pid: i32) -> bool {
    // Kernel threads have no environment either, but they also have no memory.
    read_stat(pid).is_some_and(|stat| stat.vsize != 0 && stat.env_end == Some(0))
}

/// Sends `SIGKILL` to processes, and ignores errors.
pub fn kill_all(pids: &[i32]) {
    for pid in pids {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
}

/// A human-readable description of the first few processes: name, state and wait channel.
pub fn describe(pids: &[i32]) -> String {
    const PROCESSES_SHOWN_MAX: usize = 4;
    let mut pids = pids.to_vec();
    pids.sort_unstable();
    pids.dedup();
    let describe_process = |pid: &i32| {
        let read_proc_file = |file: &str| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
            let printable = text.trim().chars().filter(|character| !character.is_control());
            printable.take(32).collect::<String>()
        };
        let state = read_stat(*pid).map_or('?', |stat| stat.state);
        format!("{} ({pid}) in state {state}, {}", read_proc_file("comm"), read_proc_file("wchan"))
    };
    let descriptions: Vec<String> =
        pids.iter().take(PROCESSES_SHOWN_MAX).map(describe_process).collect();
    let suffix = match pids.len().saturating_sub(PROCESSES_SHOWN_MAX) {
        0 => String::new(),
        omitted_count => format!("; and {omitted_count} more"),
    };
    format!("{}{suffix}", descriptions.join("; "))
}

/// The name of a process, from `/proc/PID/comm`.
pub fn name(pid: i32) -> Option<String> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(text.trim().chars().filter(|character| !character.is_control()).collect())
}

/// The kernel's id of the current boot.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn boot_id() -> std::io::Result<BootId> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    let value = u128::from_str_radix(&digits, 16).map_err(std::io::Error::other)?;
    Ok(BootId::from_u128(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_a_long_command_line_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(COMMAND_LINE_BYTES_MAX + 1).unwrap();
        assert_eq!(command_line_start(file.path()).len() as u64, COMMAND_LINE_BYTES_MAX);
    }

    #[test]
    fn stat_describes_this_process() {
        let own_pid = std::process::id() as i32;
        let stat = stat(own_pid).unwrap();
        assert_eq!(stat.parent_pid, nix::unistd::getppid().as_raw());
        assert!(!stat.is_zombie && stat.start_ticks > 0);
        assert!(descendants(stat.parent_pid).contains(&own_pid));
    }

    #[test]
    fn the_environment_is_readable_immediately_after_spawn() {
        for _ in 0..50 {
            let mut command = std::process::Command::new("sleep");
            let mut child = command.arg("1000").env("YARD_TEST_MARK", "1").spawn().unwrap();
            let value = environment_variable(child.id() as i32, &["YARD_TEST_MARK"]);
            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(value.as_deref(), Some("1"));
        }
    }

    #[test]
    fn describe_shows_the_state_of_a_process() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = child.id() as i32;
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(20);
        while !describe(&[pid, pid]).starts_with(&format!("sleep ({pid}) in state S")) {
            assert!(std::time::Instant::now() < deadline, "{}", describe(&[pid]));
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(describe(&[pid, 1, 2, 3, 4, 5]).ends_with("; and 2 more"));
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn the_boot_id_is_readable_and_nonzero() {
        assert_ne!(boot_id().unwrap().to_u128(), 0);
    }
}
