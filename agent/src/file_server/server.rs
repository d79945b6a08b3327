//! The NFS server process, `ganesha.nfsd`. Like ranks, the server outlives the agent. A later agent
//! finds the server through the lock that the server holds on its pid file.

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
use yard_agent_base::cgroup::{CgroupLimits, CgroupSupport};
use yard_agent_base::paths::Paths;
use yard_agent_base::process;

/// The `PATH` in which the server program is searched for, and with which it runs.
const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const PROGRAM: &str = "ganesha.nfsd";
/// The name of the server's configuration file, in its state directory.
const CONFIG_FILE: &str = "settings";
/// The plugin that exports local file systems, relative to a library directory.
const VFS_PLUGIN_PATH: &str = "ganesha/libfsalvfs.so";
const LIBRARY_DIRS: [&str; 5] =
    ["/usr/lib", "/usr/lib64", "/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/lib64"];
/// The server's cgroup, which is outside the agent's systemd unit.
const CGROUP_NAME: &str = "file-server";
/// A shell script that waits for a line on stdin before it executes the server. Meanwhile the agent
/// moves the shell into the server's cgroup.
const WAIT_THEN_EXEC_SCRIPT: &str = "read -r _ && exec \"$@\" </dev/null";
/// How long the server may take to exit after each signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check whether the server has exited after a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The size at which the log is rotated.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// Returns the path of the server program. The error names the packages to install.
pub(super) fn find_program() -> Result<String, &'static str> {
    let program = which::which_in(PROGRAM, Some(SEARCH_PATH), "/").ok();
    let has_plugin = LIBRARY_DIRS
        .iter()
        .any(|library_dir| Path::new(library_dir).join(VFS_PLUGIN_PATH).is_file());
    match program.filter(|_| has_plugin) {
        Some(program) => Ok(program.display().to_string()),
        None => Err("install nfs-ganesha and nfs-ganesha-vfs"),
    }
}

/// Controls this agent's NFS server, whose process may or may not be running.
#[derive(Debug)]
pub(super) struct NfsServer {
    state_dir: PathBuf,
    cgroups: CgroupSupport,
}

impl NfsServer {
    pub(super) fn new(paths: &Paths, cgroups: CgroupSupport) -> NfsServer {
        NfsServer { state_dir: paths.file_server(), cgroups }
    }

    /// The directory with the server's configuration, log and lock recovery records.
    pub(super) fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    fn state_file(&self, name: &str) -> PathBuf {
        self.state_dir.join(name)
    }

    /// Returns the pid of the server, if it is running.
    pub(super) fn find_pid(&self) -> Option<i32> {
        let file = File::options().read(true).write(true).open(self.state_file("pid")).ok()?;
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

    /// The configuration that was last written; empty if there is none.
    pub(super) fn read_config(&self) -> String {
        fs::read_to_string(self.state_file(CONFIG_FILE)).unwrap_or_default()
    }

    /// Writes the configuration. Returns whether it changed.
    pub(super) fn write_config(&self, config: &str) -> io::Result<bool> {
        let path = self.state_file(CONFIG_FILE);
        if self.read_config() == config {
            return Ok(false);
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.state_dir)?;
        let temp_path = path.with_extension("part");
        fs::write(&temp_path, config)?;
        fs::rename(temp_path, path)?;
        Ok(true)
    }

    /// Makes the server reload its configuration, without disturbing clients.
    pub(super) fn reload(&self, pid: i32) {
        process::send_signal(pid, libc::SIGHUP);
    }

    pub(super) async fn start(&self) -> io::Result<Child> {
        let program = find_program().map_err(io::Error::other)?;
        // Start a new log, so that old errors are not attributed to this process.
        let _ = fs::rename(self.state_file("log"), self.state_file("log.old"));
        let mut command = Command::new("/bin/sh");
        // `-F` keeps the server in the foreground, and `-N` sets its log level.
        command.args(["-c", WAIT_THEN_EXEC_SCRIPT, "sh", &program, "-F", "-N", "EVENT"]);
        for (flag, file_name) in [("-f", CONFIG_FILE), ("-L", "log"), ("-p", "pid")] {
            command.arg(flag).arg(self.state_file(file_name));
        }
        command.env_clear().env("PATH", SEARCH_PATH).env("LANG", "C.UTF-8").current_dir("/");
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command.process_group(0).spawn()?;
        if let Some(pid) = child.id() {
            self.move_to_cgroup(pid);
        }
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(b"go\n").await?;
        }
        Ok(child)
    }

    /// Moves the waiting process out of the agent's cgroup, so that it survives the agent.
    fn move_to_cgroup(&self, pid: u32) {
        let cgroup = match self.cgroups.create_cgroup(CGROUP_NAME, &CgroupLimits::default()) {
            Ok(cgroup) => cgroup,
            Err(error) => return tracing::warn!(%error, "cannot create the file server's cgroup"),
        };
        for cgroup_dir in cgroup.v2_directory().into_iter().chain(cgroup.v1_directories()) {
            if let Err(error) = fs::write(cgroup_dir.join("cgroup.procs"), pid.to_string()) {
                tracing::warn!(
                    %error,
                    group = %cgroup_dir.display(),
                    "cannot move the file server into its cgroup"
                );
            }
        }
    }

    /// Stops the server with SIGTERM, and with SIGKILL after a timeout.
    pub(super) async fn stop(&self) {
        let sigkill_at = Instant::now() + STOP_TIMEOUT;
        let mut signal = libc::SIGTERM;
        while let Some(pid) = self.find_pid() {
            process::send_signal(pid, signal);
            if Instant::now() > sigkill_at + STOP_TIMEOUT {
                tracing::warn!(pid, "the file server has not exited after being killed");
                return;
            }
            sleep(POLL_INTERVAL).await;
            // Send SIGTERM only once. Until SIGKILL is due, send signal 0, which has no effect.
            signal = if Instant::now() > sigkill_at { libc::SIGKILL } else { 0 };
        }
    }

    /// Returns the server's current log.
    pub(super) fn read_log(&self) -> String {
        let log = fs::read(self.state_file("log")).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }

    /// Rotates a large log. Renaming suffices, since the server reopens the file for each line.
    pub(super) fn rotate_log_if_large(&self) {
        let log_path = self.state_file("log");
        if fs::metadata(&log_path).is_ok_and(|metadata| metadata.len() > LOG_BYTES_MAX) {
            let _ = fs::rename(&log_path, log_path.with_extension("old"));
        }
    }
}

/// Extracts from the server's log why the server exited.
pub(super) fn exit_reason(log: &str, port: u16) -> String {
    if log.contains("Address already in use") {
        return format!("port {port} is in use by another program");
    }
    let last_fatal_line = log.lines().rev().find(|line| line.contains(":FATAL :"));
    let message =
        last_fatal_line.and_then(|line| line.rsplit_once(":FATAL :")).map(|(_, message)| message);
    match message {
        Some(message) => format!("the NFS server exited: {message}"),
        None => "the NFS server exited without an error message".into(),
    }
}

/// Extracts from the server's log why the server does not export a directory.
pub(super) fn export_failure_reason(log: &str, directory: &str) -> String {
    if log.contains(&format!("resolve_posix_filesystem({directory})")) {
        "NFS cannot serve its file system".into()
    } else {
        "the NFS server rejected the export".into()
    }
}

/// Kills the server that belongs to an agent's data directory, when the node leaves its cluster.
pub(crate) fn kill_server(paths: &Paths) {
    if let Some(pid) = NfsServer::new(paths, CgroupSupport::none()).find_pid() {
        process::kill_all(&[pid]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_summarized_from_the_server_log() {
        let prefix = "24/12/2026 19:09:35 : epoch 6b : vm : nfs-ganesha-21[main] ";
        let port_in_use_log = format!(
            "{prefix}Bind_sockets_V6 :DISP :WARN :Cannot bind NFS tcp6 socket, error 98 (Address \
             already in use)\n{prefix}Bind_sockets :DISP :FATAL :Error binding to V6 interface.\n"
        );
        assert_eq!(exit_reason(&port_in_use_log, 7_102), "port 7102 is in use by another program");
        let fatal_error_log =
            format!("{prefix}main :MAIN :FATAL :Error reading it\n{prefix}a :B :EVENT :c");
        assert_eq!(exit_reason(&fatal_error_log, 1), "the NFS server exited: Error reading it");
        assert_eq!(exit_reason("", 1), "the NFS server exited without an error message");
        let rejected_export_log = format!(
            "{prefix}vfs_create_export :FSAL :CRIT :resolve_posix_filesystem(/mnt/a) returned No \
             such file or directory (2)\n"
        );
        assert_eq!(
            export_failure_reason(&rejected_export_log, "/mnt/a"),
            "NFS cannot serve its file system"
        );
        assert_eq!(
            export_failure_reason(&rejected_export_log, "/mnt/b"),
            "the NFS server rejected the export"
        );
    }
}
