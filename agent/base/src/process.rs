//! Inspects processes through `/proc`: their ancestry, usage and environment markers. No
//! third-party crate is used, because reads of some of these files can hang, and only a few of
//! their fifty fields are needed.

mod may_hang;

pub use may_hang::simulate_hang;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use yard_common::id::BootId;

/// Bytes that are read of a process's command line.
const COMMAND_LINE_BYTES_MAX: u64 = 8 * 1024;
/// Bytes that are read of a process's environment. `exec` allows 6 MiB, but the process can extend
/// it afterwards.
const ENVIRONMENT_BYTES_MAX: u64 = 6 << 20;

/// How long to wait for a process to finish an `exec`.
const EXEC_TIMEOUT: Duration = Duration::from_secs(1);

/// The kernel's flag of a process that has not called `exec` since its fork.
const PF_FORKNOEXEC: u64 = 0x40;

/// Selected fields of `/proc/PID/stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessStat {
    /// The parent's PID.
    pub parent: i32,
    /// The session id.
    pub session: i32,
    /// The start time, in ticks since boot. Distinguishes the process from a later one with the
    /// same PID.
    pub started: u64,
    /// Whether the process has exited and is not yet reaped.
    pub zombie: bool,
    /// Whether it was forked and has not called `exec` since.
    pub is_fork: bool,
    /// The number of its threads. Listing `/proc/PID/task` misses some while threads exit.
    pub threads: u32,
}

/// Reads the status of a process; `None` if it does not exist.
#[must_use]
pub fn stat(pid: i32) -> Option<ProcessStat> {
    let text = read_kernel_file(format!("/proc/{pid}/stat")).ok()?;
    // The name, in parentheses, may contain any character.
    let (_, rest) = text.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    Some(ProcessStat {
        zombie: matches!(*fields.first()?, "Z" | "X"),
        parent: fields.get(1)?.parse().ok()?,
        session: fields.get(3)?.parse().ok()?,
        is_fork: fields.get(6)?.parse::<u64>().ok()? & PF_FORKNOEXEC != 0,
        threads: fields.get(17)?.parse().ok()?,
        started: fields.get(19)?.parse().ok()?,
    })
}

/// The CPU time of a process and its reaped children, in microseconds; 0 if the process is gone.
pub(crate) fn cpu_us(pid: i32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let Some((_, rest)) = text.rsplit_once(") ") else { return 0 };
    // utime, stime, cutime and cstime, in ticks. Linux always reports 100 ticks per second.
    let ticks = rest.split(' ').skip(11).take(4).filter_map(|ticks| ticks.parse::<u64>().ok());
    ticks.sum::<u64>().saturating_mul(10_000)
}

/// The resource usage of a process and its reaped children.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessUsage {
    /// The parent's PID.
    pub parent: i32,
    /// The start time, in ticks since boot.
    pub started: u64,
    /// CPU time in microseconds.
    pub cpu_us: u64,
    /// Bytes read and written through any descriptor; 0 if the kernel does not report them.
    pub io_bytes: u64,
    /// Bytes read from disks.
    pub read_bytes: u64,
    /// Bytes written to disks.
    pub written_bytes: u64,
}

/// Reads the usage of a process; `None` if it is gone.
pub fn usage(pid: i32) -> Option<ProcessUsage> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = text.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    let number = |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok());
    let ticks = (11..15).filter_map(number).fold(0, u64::saturating_add);
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let count = |name: &str| {
        let value = io.lines().find_map(|line| line.strip_prefix(name));
        value.and_then(|number| number.trim().parse::<u64>().ok()).unwrap_or(0)
    };
    Some(ProcessUsage {
        parent: fields.get(1)?.parse().ok()?,
        started: number(19)?,
        cpu_us: ticks.saturating_mul(10_000),
        io_bytes: count("rchar:").saturating_add(count("wchar:")),
        read_bytes: count("read_bytes:"),
        written_bytes: count("write_bytes:"),
    })
}

/// The value of the first of these variables that a process was started with.
pub fn variable(pid: i32, names: &[&str]) -> Option<String> {
    let (_, bytes) = may_hang::read_each(&[pid], environment).pop()?;
    let bytes = bytes?;
    let entries = || bytes.split(|byte| *byte == 0).filter_map(|entry| str::from_utf8(entry).ok());
    let value = |name: &&str| {
        entries().find_map(|entry| entry.strip_prefix(*name)?.strip_prefix('=').map(str::to_string))
    };
    names.iter().find_map(value)
}

/// Every process of the machine.
pub fn all() -> BTreeMap<i32, ProcessStat> {
    let Ok(entries) = std::fs::read_dir("/proc") else { return BTreeMap::new() };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid: i32| Some((pid, stat(pid)?))).collect()
}

/// All descendants of a process, except zombies.
pub fn descendants(root_pid: i32) -> Vec<i32> {
    let processes = all();
    let is_descendant = |pid: i32| {
        let mut current = pid;
        // A chain of parents is no longer than there are processes.
        for _ in 0..processes.len() {
            match processes.get(&current) {
                Some(stat) if stat.parent == root_pid => return true,
                Some(stat) => current = stat.parent,
                None => return false,
            }
        }
        false
    };
    processes
        .iter()
        .filter(|(_, stat)| !stat.zombie)
        .map(|(pid, _)| *pid)
        .filter(|pid| is_descendant(*pid))
        .collect()
}

/// The direct children of a single-threaded process, including zombies.
pub fn children(root_pid: i32) -> Vec<i32> {
    let list = read_kernel_file(format!("/proc/{root_pid}/task/{root_pid}/children"));
    match list {
        Ok(list) => list.split_whitespace().filter_map(|pid| pid.parse().ok()).collect(),
        // A kernel without that file.
        Err(_) => {
            all().iter().filter(|(_, stat)| stat.parent == root_pid).map(|(pid, _)| *pid).collect()
        }
    }
}

/// Reads a file of `/proc` or a cgroup. They report no size, so `fs::read` would take many calls.
pub(crate) fn read_kernel_file(path: impl AsRef<Path>) -> std::io::Result<String> {
    let mut bytes = Vec::with_capacity(1_024);
    std::fs::File::open(path)?.take(u64::MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Sends a signal by its number, and ignores errors such as a process that has exited.
pub fn send(pid: i32, signal: i32) {
    if let Ok(signal) = Signal::try_from(signal) {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

/// Whether the process with this PID and start time is still running. The start time guards against
/// PID reuse.
pub fn is_running(pid: i32, started: u64) -> bool {
    stat(pid).is_some_and(|stat| stat.started == started && !stat.zombie)
}

/// The result of a search for an environment marker. Each process is a PID with its start time.
#[derive(Debug, Default)]
pub struct Marked {
    /// The processes that have the marker.
    pub found: Vec<(i32, u64)>,
    /// The processes whose environment could not be read in time.
    pub unknown: Vec<(i32, u64)>,
}

/// Finds the live processes whose environment contains this `NAME=value` entry. A process that
/// cleared its environment is not found.
pub fn marked(variable: &str) -> Marked {
    let variable = variable.to_string();
    find_by_environment(move |entry| entry == variable.as_bytes())
}

/// Finds the live processes with an environment entry that starts with `prefix`.
pub fn marked_with_prefix(prefix: &str) -> Vec<i32> {
    let prefix = prefix.to_string();
    let marked = find_by_environment(move |entry| entry.starts_with(prefix.as_bytes()));
    marked.found.into_iter().map(|(pid, _)| pid).collect()
}

fn find_by_environment(is_mark: impl Fn(&[u8]) -> bool + Clone + Send + 'static) -> Marked {
    let mut live = all();
    live.retain(|_, stat| !stat.zombie);
    let has_mark = move |pid: i32| {
        let bytes = environment(pid).unwrap_or_default();
        bytes.split(|byte| *byte == 0).any(&is_mark)
    };
    let mut marked = Marked::default();
    for (pid, has_mark) in may_hang::read_each(&live.keys().copied().collect::<Vec<_>>(), has_mark)
    {
        marked.found.extend(live.remove(&pid).filter(|_| has_mark).map(|stat| (pid, stat.started)));
    }
    marked.unknown.extend(live.into_iter().map(|(pid, stat)| (pid, stat.started)));
    marked
}

/// The UID that a process runs as; `None` if it is gone.
pub fn user(pid: i32) -> Option<u32> {
    Some(std::fs::metadata(format!("/proc/{pid}")).ok()?.uid())
}

/// The start of a `cmdline` file, with the program and its first argument; empty if it cannot be
/// read. A process can make that file as long as its own memory.
pub fn command_line_start(file: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(file);
    let _ = file.and_then(|file| file.take(COMMAND_LINE_BYTES_MAX).read_to_end(&mut bytes));
    bytes
}

/// Whether the first argument of a process is `subcommand`.
pub fn has_subcommand(pid: i32, subcommand: &str) -> bool {
    let read = |pid: i32| command_line_start(Path::new(&format!("/proc/{pid}/cmdline")));
    let result = may_hang::read_each(&[pid], read).pop();
    result.is_some_and(|(_, line)| {
        line.split(|byte| *byte == 0).nth(1) == Some(subcommand.as_bytes())
    })
}

/// The raw initial environment of a process; `None` if it cannot be opened.
fn environment(pid: i32) -> Option<Vec<u8>> {
    let deadline = Instant::now() + EXEC_TIMEOUT;
    let mut is_exec_done = false;
    loop {
        let file = std::fs::File::open(format!("/proc/{pid}/environ")).ok()?;
        let mut bytes = Vec::new();
        let _ = file.take(ENVIRONMENT_BYTES_MAX).read_to_end(&mut bytes);
        if !bytes.is_empty() || is_exec_done || Instant::now() >= deadline {
            return Some(bytes);
        }
        // The `exec` may have finished since the read, so read once more in either case.
        is_exec_done = !is_in_exec(pid);
        if !is_exec_done {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Whether a process is in the middle of an `exec`, and has no arguments or environment yet. Its
/// parent already resumes at this point, and would fail to find it by its marker.
fn is_in_exec(pid: i32) -> bool {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let Some((_, rest)) = text.rsplit_once(") ") else { return false };
    let field = |number: usize| rest.split(' ').nth(number - 3);
    // The fields `vsize` and `env_end`. Kernel threads have neither memory nor an environment.
    field(23).is_some_and(|bytes| bytes != "0") && field(51) == Some("0")
}

/// Sends `SIGKILL` to processes, and ignores errors.
pub fn kill_all(pids: &[i32]) {
    for pid in pids {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
}

/// A human-readable description of the first few processes: name, state and wait channel.
pub fn describe(pids: &[i32]) -> String {
    const SHOWN: usize = 4;
    let mut pids = pids.to_vec();
    pids.sort_unstable();
    pids.dedup();
    let describe_process = |pid: &i32| {
        let read = |file: &str| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
            let shown = text.trim().chars().filter(|character| !character.is_control());
            shown.take(32).collect::<String>()
        };
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
        let state = state.unwrap_or('?');
        format!("{} ({pid}) in state {state}, {}", read("comm"), read("wchan"))
    };
    let shown: Vec<String> = pids.iter().take(SHOWN).map(describe_process).collect();
    let remainder = match pids.len().saturating_sub(SHOWN) {
        0 => String::new(),
        remainder => format!("; and {remainder} more"),
    };
    format!("{}{remainder}", shown.join("; "))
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
        assert_eq!(stat.parent, nix::unistd::getppid().as_raw());
        assert!(!stat.zombie && stat.started > 0);
        assert!(descendants(stat.parent).contains(&own_pid));
    }

    #[test]
    fn the_environment_is_readable_immediately_after_spawn() {
        for _ in 0..50 {
            let mut command = std::process::Command::new("sleep");
            let mut child = command.arg("1000").env("YARD_TEST_MARK", "1").spawn().unwrap();
            let value = variable(child.id() as i32, &["YARD_TEST_MARK"]);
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
    fn a_boot_has_an_id() {
        assert_ne!(boot_id().unwrap().to_u128(), 0);
    }
}
