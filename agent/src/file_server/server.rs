//! The process of the server, `ganesha.nfsd`. It outlives the agent, as ranks do: whoever holds the
//! lock of its file is the one, whichever agent has started it.

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use yard_agent_base::cgroup::{GroupLimits, Support};
use yard_agent_base::paths::Paths;
use yard_agent_base::process;
use yard_agent_base::search_path::paths;

/// Where programs of the system are.
const PROGRAMS: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const PROGRAM: &str = "ganesha.nfsd";
/// What it needs for files of disks, below a directory of libraries.
const MODULE: &str = "ganesha/libfsalvfs.so";
const LIBRARIES: [&str; 5] =
    ["/usr/lib", "/usr/lib64", "/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/lib64"];
/// Its control group: outside of the agent's unit.
const GROUP: &str = "file-server";
/// Waits to be let go, so that it begins where it stays.
const WORDS: &str = "read -r _ && exec \"$@\" </dev/null";
/// How long it may take to end in order.
const END_MAX: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(20);
/// What is kept of its words.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// Where the server is, or what to install.
pub(super) fn find_program() -> Result<String, &'static str> {
    let program = paths(PROGRAM, PROGRAMS).into_iter().find(|path| Path::new(path).is_file());
    let has_module = LIBRARIES.iter().any(|library| Path::new(library).join(MODULE).is_file());
    match program.filter(|_| has_module) {
        Some(program) => Ok(program),
        None => Err("install nfs-ganesha and nfs-ganesha-vfs"),
    }
}

/// The server of an agent, whether or not it runs.
#[derive(Debug)]
pub(super) struct Server {
    home: PathBuf,
    cgroups: Support,
}

impl Server {
    pub(super) fn new(paths: &Paths, cgroups: Support) -> Server {
        Server { home: paths.file_server(), cgroups }
    }

    /// Where it keeps who has locks.
    pub(super) fn home(&self) -> &Path {
        &self.home
    }

    fn file(&self, name: &str) -> PathBuf {
        self.home.join(name)
    }

    /// Its process, if it runs.
    pub(super) fn find(&self) -> Option<i32> {
        let file = File::options().read(true).write(true).open(self.file("pid")).ok()?;
        let mut lock = libc::flock {
            l_type: i16::try_from(libc::F_WRLCK).ok()?,
            l_whence: i16::try_from(libc::SEEK_SET).ok()?,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        fcntl(&file, FcntlArg::F_GETLK(&mut lock)).ok()?;
        (i32::from(lock.l_type) != libc::F_UNLCK && lock.l_pid > 0).then_some(lock.l_pid)
    }

    /// Its settings, as they were written last.
    pub(super) fn settings(&self) -> String {
        fs::read_to_string(self.file("settings")).unwrap_or_default()
    }

    /// Writes its settings. Whether they are others than before.
    pub(super) fn set(&self, settings: &str) -> io::Result<bool> {
        let path = self.file("settings");
        if self.settings() == settings {
            return Ok(false);
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.home)?;
        let part = path.with_extension("part");
        fs::write(&part, settings)?;
        fs::rename(part, path)?;
        Ok(true)
    }

    /// Has it read its settings again. Clients notice nothing.
    pub(super) fn reload(&self, pid: i32) {
        process::send(pid, libc::SIGHUP);
    }

    pub(super) async fn start(&self) -> io::Result<Child> {
        let program = find_program().map_err(io::Error::other)?;
        // What one before said explains nothing of this one.
        let _ = fs::rename(self.file("log"), self.file("log.old"));
        let mut command = Command::new("/bin/sh");
        command.args(["-c", WORDS, "sh", &program, "-F", "-N", "EVENT"]);
        for (flag, file) in [("-f", "settings"), ("-L", "log"), ("-p", "pid")] {
            command.arg(flag).arg(self.file(file));
        }
        command.env_clear().env("PATH", PROGRAMS).env("LANG", "C.UTF-8").current_dir("/");
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command.process_group(0).spawn()?;
        if let Some(pid) = child.id() {
            self.settle(pid);
        }
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(b"go\n").await?;
        }
        Ok(child)
    }

    /// Puts the waiting process where it does not end with the agent.
    fn settle(&self, pid: u32) {
        let group = match self.cgroups.group(GROUP, &GroupLimits::default()) {
            Ok(group) => group,
            Err(error) => return tracing::warn!(%error, "cannot create the file server's cgroup"),
        };
        for at in group.v2().into_iter().chain(group.v1()) {
            if let Err(error) = fs::write(at.join("cgroup.procs"), pid.to_string()) {
                let group = at.display();
                tracing::warn!(%error, %group, "cannot move the file server into its cgroup");
            }
        }
    }

    /// Ends it in order, and by force if it takes too long.
    pub(super) async fn end(&self) {
        let until = Instant::now() + END_MAX;
        let mut signal = libc::SIGTERM;
        while let Some(pid) = self.find() {
            process::send(pid, signal);
            if Instant::now() > until + END_MAX {
                tracing::warn!(pid, "the file server has not exited after being killed");
                return;
            }
            sleep(LOOK).await;
            signal = if Instant::now() > until { libc::SIGKILL } else { 0 };
        }
    }

    /// What it wrote last, line by line.
    pub(super) fn said(&self) -> String {
        let log = fs::read(self.file("log")).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }

    /// It opens its log anew for each line.
    pub(super) fn shorten_log(&self) {
        let log = self.file("log");
        if fs::metadata(&log).is_ok_and(|found| found.len() > LOG_BYTES_MAX) {
            let _ = fs::rename(&log, log.with_extension("old"));
        }
    }
}

/// Why a server ended, by its own words.
pub(super) fn why_it_ended(said: &str, port: u16) -> String {
    if said.contains("Address already in use") {
        return format!("port {port} is in use by another program");
    }
    let last = said.lines().rev().find(|line| line.contains(":FATAL :"));
    let words = last.and_then(|line| line.rsplit_once(":FATAL :")).map(|(_, words)| words);
    match words {
        Some(words) => format!("the NFS server exited: {words}"),
        None => "the NFS server exited without an error message".into(),
    }
}

/// Why it does not export a directory.
pub(super) fn why_it_is_not_there(said: &str, directory: &str) -> String {
    match said.contains(&format!("resolve_posix_filesystem({directory})")) {
        true => "NFS cannot serve its file system".into(),
        false => "the NFS server rejected the export".into(),
    }
}

/// Kills the server of an agent's directory: the machine leaves its cluster.
pub(crate) fn kill(paths: &Paths) {
    if let Some(pid) = Server::new(paths, Support::none()).find() {
        process::kill_all(&[pid]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_server_says_is_told_in_a_few_words() {
        let line = "24/12/2026 19:09:35 : epoch 6b : vm : nfs-ganesha-21[main] ";
        let taken = format!(
            "{line}Bind_sockets_V6 :DISP :WARN :Cannot bind NFS tcp6 socket, error 98 (Address \
             already in use)\n{line}Bind_sockets :DISP :FATAL :Error binding to V6 interface.\n"
        );
        assert_eq!(why_it_ended(&taken, 7_102), "port 7102 is in use by another program");
        let other = format!("{line}main :MAIN :FATAL :Error reading it\n{line}a :B :EVENT :c");
        assert_eq!(why_it_ended(&other, 1), "the NFS server exited: Error reading it");
        assert_eq!(why_it_ended("", 1), "the NFS server exited without an error message");
        let refused = format!(
            "{line}vfs_create_export :FSAL :CRIT :resolve_posix_filesystem(/mnt/a) returned No \
             such file or directory (2)\n"
        );
        assert_eq!(why_it_is_not_there(&refused, "/mnt/a"), "NFS cannot serve its file system");
        assert_eq!(why_it_is_not_there(&refused, "/mnt/b"), "the NFS server rejected the export");
    }
}
