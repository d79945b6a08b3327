//! Processes by `/proc`: who descends from whom, and who carries a mark. No crate reads it here:
//! some of these files may never answer, and of fifty fields a few are needed.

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

/// How long the kernel is waited for while it puts a new program into a process.
const EXEC_MAX: Duration = Duration::from_secs(1);

/// The kernel's flag of a process that has not called `exec` since its fork.
const PF_FORKNOEXEC: u64 = 0x40;

/// The facts of one process that matter here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessStat {
    /// Its parent.
    pub parent: i32,
    /// Its session.
    pub session: i32,
    /// When it started, in ticks since the boot: tells it from a later one of the same id.
    pub started: u64,
    /// Whether only its wait status is left.
    pub zombie: bool,
    /// Whether it was forked and has not called `exec` since.
    pub is_fork: bool,
    /// The number of its threads. Listing `/proc/PID/task` misses some while threads exit.
    pub threads: u32,
}

/// The facts of a process; none if there is no such process.
#[must_use]
pub fn stat(pid: i32) -> Option<ProcessStat> {
    let text = read_kernel_file(format!("/proc/{pid}/stat")).ok()?;
    // The name, in parentheses, may hold anything.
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

/// CPU time of a process and of its children that were waited for, in microseconds; 0 if it is
/// gone.
pub(crate) fn cpu_us(pid: i32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let Some((_, rest)) = text.rsplit_once(") ") else { return 0 };
    // utime, stime, cutime, cstime, in ticks: a hundred of them are a second on every Linux.
    let ticks = rest.split(' ').skip(11).take(4).filter_map(|ticks| ticks.parse::<u64>().ok());
    ticks.sum::<u64>().saturating_mul(10_000)
}

/// What one process has used, and its children that were waited for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessUsage {
    /// Its parent.
    pub parent: i32,
    /// When it started, in ticks since the boot.
    pub started: u64,
    /// CPU time in microseconds.
    pub cpu_us: u64,
    /// Bytes that it read and wrote, whatever from and to; 0: the kernel does not tell.
    pub io_bytes: u64,
    /// Those of them that came from disks.
    pub read_bytes: u64,
    /// Those that went to disks.
    pub written_bytes: u64,
}

/// What a process has used; none if it is gone.
pub fn usage(pid: i32) -> Option<ProcessUsage> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = text.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    let number = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok());
    let ticks = (11..15).filter_map(number).fold(0, u64::saturating_add);
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let count = |name: &str| {
        let found = io.lines().find_map(|line| line.strip_prefix(name));
        found.and_then(|number| number.trim().parse::<u64>().ok()).unwrap_or(0)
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
    let (_, bytes) = may_hang::ask(&[pid], environment).pop()?;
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

/// Every living process below this one, itself left out.
pub fn descendants(of: i32) -> Vec<i32> {
    let all = all();
    let below = |pid: i32| {
        let mut at = pid;
        // A chain of parents is no longer than there are processes.
        for _ in 0..all.len() {
            match all.get(&at) {
                Some(stat) if stat.parent == of => return true,
                Some(stat) => at = stat.parent,
                None => return false,
            }
        }
        false
    };
    all.iter().filter(|(_, stat)| !stat.zombie).map(|(pid, _)| *pid).filter(|p| below(*p)).collect()
}

/// Direct children of a process of one thread, zombies too.
pub fn children(of: i32) -> Vec<i32> {
    let list = read_kernel_file(format!("/proc/{of}/task/{of}/children"));
    match list {
        Ok(list) => list.split_whitespace().filter_map(|pid| pid.parse().ok()).collect(),
        // A kernel without that file.
        Err(_) => all().iter().filter(|(_, stat)| stat.parent == of).map(|(pid, _)| *pid).collect(),
    }
}

/// Reads a file of `/proc` or a cgroup. They report no size, so `fs::read` would take many calls.
pub(crate) fn read_kernel_file(path: impl AsRef<Path>) -> std::io::Result<String> {
    let mut bytes = Vec::with_capacity(1_024);
    std::fs::File::open(path)?.take(u64::MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Sends a signal by its number; a process that is gone already does not matter.
pub fn send(pid: i32, signal: i32) {
    if let Ok(signal) = Signal::try_from(signal) {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

/// Whether a process lives that started at this time. Another one may have its id by now.
pub fn is_still(pid: i32, started: u64) -> bool {
    stat(pid).is_some_and(|stat| stat.started == started && !stat.zombie)
}

/// What a search for a mark comes to: living processes, and when they started.
#[derive(Debug, Default)]
pub struct Marked {
    /// Those that carry it.
    pub found: Vec<(i32, u64)>,
    /// Those of which nobody could tell in time.
    pub unknown: Vec<(i32, u64)>,
}

/// Living processes that were started with this variable in their environment. What cleared it is
/// not found.
pub fn marked(variable: &str) -> Marked {
    let variable = variable.to_string();
    living_with(move |entry| entry == variable.as_bytes())
}

/// Living processes that were started with a variable that begins so.
pub fn marked_below(begin: &str) -> Vec<i32> {
    let begin = begin.to_string();
    let marked = living_with(move |entry| entry.starts_with(begin.as_bytes()));
    marked.found.into_iter().map(|(pid, _)| pid).collect()
}

fn living_with(is_mark: impl Fn(&[u8]) -> bool + Clone + Send + 'static) -> Marked {
    let mut living = all();
    living.retain(|_, stat| !stat.zombie);
    let has_mark = move |pid: i32| {
        let bytes = environment(pid).unwrap_or_default();
        bytes.split(|byte| *byte == 0).any(&is_mark)
    };
    let mut marked = Marked::default();
    for (pid, has_mark) in may_hang::ask(&living.keys().copied().collect::<Vec<_>>(), has_mark) {
        marked.found.extend(living.remove(&pid).filter(|_| has_mark).map(|f| (pid, f.started)));
    }
    marked.unknown.extend(living.into_iter().map(|(pid, stat)| (pid, stat.started)));
    marked
}

/// Whom a process runs as; none if it is gone.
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

/// Whether the first argument of a process is this word.
pub fn runs_as(pid: i32, word: &str) -> bool {
    let read = |pid: i32| command_line_start(Path::new(&format!("/proc/{pid}/cmdline")));
    let told = may_hang::ask(&[pid], read).pop();
    told.is_some_and(|(_, line)| line.split(|byte| *byte == 0).nth(1) == Some(word.as_bytes()))
}

/// What a process was started with; none if that cannot be read.
fn environment(pid: i32) -> Option<Vec<u8>> {
    let end = Instant::now() + EXEC_MAX;
    let mut settled = false;
    loop {
        let file = std::fs::File::open(format!("/proc/{pid}/environ")).ok()?;
        let mut bytes = Vec::new();
        let _ = file.take(ENVIRONMENT_BYTES_MAX).read_to_end(&mut bytes);
        if !bytes.is_empty() || settled || Instant::now() >= end {
            return Some(bytes);
        }
        // It may have come since it was read, so it is read once more.
        settled = !is_in_exec(pid);
        if !settled {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Whether a process has left its old program, and has no arguments and no environment yet: whoever
/// started it goes on at this moment, and would not find it.
fn is_in_exec(pid: i32) -> bool {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let Some((_, rest)) = text.rsplit_once(") ") else { return false };
    let field = |number: usize| rest.split(' ').nth(number - 3);
    // Memory, where its environment ends; threads of the kernel have neither.
    field(23).is_some_and(|bytes| bytes != "0") && field(51) == Some("0")
}

/// Kills processes; those that are gone already do not matter.
pub fn kill_all(pids: &[i32]) {
    for pid in pids {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
}

/// What processes wait for, for people: of a few of them.
pub fn describe(pids: &[i32]) -> String {
    const SHOWN: usize = 4;
    let mut pids = pids.to_vec();
    pids.sort_unstable();
    pids.dedup();
    let one = |pid: &i32| {
        let read = |file: &str| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
            let shown = text.trim().chars().filter(|letter| !letter.is_control());
            shown.take(32).collect::<String>()
        };
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
        let state = state.unwrap_or('?');
        format!("{} ({pid}) in state {state}, {}", read("comm"), read("wchan"))
    };
    let shown: Vec<String> = pids.iter().take(SHOWN).map(one).collect();
    let more = match pids.len().saturating_sub(SHOWN) {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    format!("{}{more}", shown.join("; "))
}

/// The program that a process runs, as the kernel calls it.
pub fn name(pid: i32) -> Option<String> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(text.trim().chars().filter(|letter| !letter.is_control()).collect())
}

/// This boot of the kernel.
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
    fn this_process_has_its_facts() {
        let own = std::process::id() as i32;
        let stat = stat(own).unwrap();
        assert_eq!(stat.parent, nix::unistd::getppid().as_raw());
        assert!(!stat.zombie && stat.started > 0);
        assert!(descendants(stat.parent).contains(&own));
    }

    #[test]
    fn a_process_is_found_from_its_first_moment() {
        for _ in 0..50 {
            let mut command = std::process::Command::new("sleep");
            let mut child = command.arg("1000").env("YARD_TEST_MARK", "1").spawn().unwrap();
            let found = variable(child.id() as i32, &["YARD_TEST_MARK"]);
            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(found.as_deref(), Some("1"));
        }
    }

    #[test]
    fn what_a_process_waits_for_is_said() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = child.id() as i32;
        let end = std::time::Instant::now() + std::time::Duration::from_secs(20);
        while !describe(&[pid, pid]).starts_with(&format!("sleep ({pid}) in state S")) {
            assert!(std::time::Instant::now() < end, "{}", describe(&[pid]));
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
