//! The processes that have files open for writing.

use super::listing::{Entry, Version};
use super::names;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io};
use yard_agent_base::shim_dir::FENCED_FILE;

/// The permissions of a link in `/proc/PID/fd`, which show how the file was opened.
const READABLE: u32 = 0o400;
const WRITABLE: u32 = 0o200;

/// How long a thread may take to stop. One that waits for a device stops when it returns.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The processes that have one file open for writing.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    pub(crate) pids: BTreeSet<u32>,
    /// Whether one has opened it for reading too, as for a database or a memory map. A log is only
    /// written.
    pub(crate) can_read: bool,
}

/// Keeps processes stopped until it is dropped.
#[must_use]
pub(crate) struct Freeze {
    /// Continues the processes when its input is closed, and so even if this process is killed.
    guard: Child,
    pids: BTreeSet<u32>,
}

/// Those of `files` that a process of this user has open for writing.
pub(crate) fn find(files: &[(&String, &Entry)]) -> BTreeMap<String, Writers> {
    let mut by_file_name: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (name, entry) in files {
        by_file_name
            .entry(names::last_component(&entry.location))
            .or_default()
            .push((name, *entry));
    }
    let list = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let uid = nix::unistd::geteuid().as_raw();
    let processes = list(Path::new("/proc"))
        .take_while(|_| !files.is_empty())
        .filter(|process| process.metadata().is_ok_and(|metadata| metadata.uid() == uid));
    let mut found: BTreeMap<String, Writers> = BTreeMap::new();
    let pids = processes.filter_map(|process| process.file_name().to_str()?.parse::<u32>().ok());
    let descriptors_of = |pid| list(Path::new(&format!("/proc/{pid}/fd"))).map(move |it| (pid, it));
    for (pid, descriptor) in pids.flat_map(descriptors_of) {
        let Ok(target) = fs::read_link(descriptor.path()) else { continue };
        let file_name = names::to_text(target.file_name().unwrap_or_default());
        // Compare the names first: `stat` can hang for a file on a volume.
        let Some(candidates) = by_file_name.get(&*file_name) else { continue };
        let mode = descriptor.metadata().map_or(0, |link| link.mode());
        if mode & WRITABLE != 0
            && let Ok(open) = fs::metadata(descriptor.path()).map(|open| Version::of(&open))
        {
            // An overlay file system may show the job another inode number. Elsewhere, a file of
            // the same size and time is another job's.
            let is_same = |listed: &Entry| {
                let is_in_image = !listed.location.starts_with('/');
                listed.version.inode == open.inode
                    || is_in_image && Version { inode: open.inode, ..listed.version } == open
            };
            for (name, _) in candidates.iter().filter(|(_, entry)| is_same(entry)) {
                let writers = found.entry(name.to_string()).or_default();
                writers.pids.insert(pid);
                writers.can_read |= mode & READABLE != 0;
            }
        }
    }
    found
}

impl Freeze {
    /// Stops processes of the assignment with this shim directory. Those that are stopped already
    /// stay so afterwards, as do all if fencing has frozen them meanwhile.
    pub(crate) fn start(shim_dir: &Path, mut pids: BTreeSet<u32>) -> io::Result<Freeze> {
        pids.remove(&std::process::id());
        let running: Vec<u32> = pids.iter().copied().filter(|pid| !is_stopped(*pid)).collect();
        let guard = Command::new("/bin/sh")
            .args(["-c", r#"read -r _; [ -e "$0" ] || kill -CONT "$@""#])
            .arg(shim_dir.join(FENCED_FILE))
            .args(running.iter().map(u32::to_string))
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        // An error means that the process has exited.
        running.iter().for_each(|pid| _ = kill(Pid::from_raw(*pid as i32), Signal::SIGSTOP));
        let (freeze, deadline) = (Freeze { guard, pids }, Instant::now() + STOP_TIMEOUT);
        while !freeze.holds() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(freeze)
    }

    /// Whether all processes are stopped.
    pub(crate) fn holds(&self) -> bool {
        self.pids.iter().all(|pid| is_stopped(*pid))
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        // This closes the guard's input first.
        let _ = self.guard.wait();
    }
}

/// Whether each thread of a process is stopped, or has exited.
fn is_stopped(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.all(|thread| {
        let status = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        status.rsplit_once(") ").is_none_or(|(_, state)| state.starts_with(['T', 't', 'Z', 'X']))
    })
}
