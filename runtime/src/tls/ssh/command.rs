//! The command line of `ssh`.
//!
//! A login takes several round trips, and may ask for a password. So the first `ssh` leaves a
//! *master* process running (OpenSSH's `ControlMaster`), and later commands share that login
//! through a socket. The master holds none of the caller's pipes, and exits when it has been idle
//! for five minutes.

use super::SshRoute;
use crate::digest::{self, Sha256};
use crate::files;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;

/// The time limit of an `ssh` that does not use the network.
pub(super) const LOCAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest path of the directory for sockets. On macOS, a socket's path has at most 103 bytes.
/// The socket's name takes 17 of them, and the suffix of OpenSSH's temporary name another 17.
const DIRECTORY_BYTES_MAX: usize = 68;

/// Starts `ssh` with the terminal's signals ignored. The process that connects a master to its jump
/// host stays in the process group of the first `yard` command. If that process handled the
/// signals, a Ctrl-C for the first command would disconnect all commands that share the login. A
/// separate process group would not work, because `ssh` could not ask for a password there.
const START_SCRIPT: &str = "trap '' HUP INT QUIT TSTP; exec ssh \"$@\"";

/// Options that a tunnel needs, whatever the user's configuration sets for interactive sessions.
const FIXED_OPTIONS: [&str; 4] =
    ["-oForwardAgent=no", "-oForwardX11=no", "-oPermitLocalCommand=no", "-oLogLevel=INFO"];
/// Options that create or use a shared login. A master exits 6 s after its connection has broken,
/// which is before a new connection through that master would time out.
const MASTER_OPTIONS: [&str; 4] = [
    "-oControlMaster=auto",
    "-oControlPersist=300",
    "-oServerAliveInterval=2",
    "-oServerAliveCountMax=2",
];

/// An `ssh -W` that has not been started.
pub(super) struct ForwardCommand {
    pub(super) command: Command,
    /// The socket of the shared login, which exists once `ssh` has logged in.
    pub(super) control_path: Option<PathBuf>,
}

/// Builds the command that connects its stdin and stdout to `address`. With `shares_login`, the
/// command creates or uses a master, unless the user's configuration sets its own `ControlPath`.
pub(super) async fn forward(
    route: &SshRoute,
    address: &str,
    shares_login: bool,
) -> io::Result<ForwardCommand> {
    let own_control_path = control_path(route).filter(|_| shares_login);
    // The configuration has no effect on an existing login, and reading it takes time.
    let is_logged_in = own_control_path.as_ref().is_some_and(|path| path.exists());
    let config = if is_logged_in { String::new() } else { read_config(route).await? };
    let configured_control_path = setting(&config, "controlpath").map(PathBuf::from);

    let mut command = Command::new("/bin/sh");
    // `ssh` uses the first value of each option, so the route's arguments override the rest.
    command.args(["-c", START_SCRIPT, "ssh"]).args(&route.arguments).args(FIXED_OPTIONS);
    if let (None, Some(path)) = (&configured_control_path, &own_control_path) {
        command.arg(format!("-oControlPath={}", path.display())).args(MASTER_OPTIONS);
    }
    command.args(default_options(&config)).args(["-W", address, "--", &route.destination]);
    Ok(ForwardCommand { command, control_path: configured_control_path.or(own_control_path) })
}

/// Whether an earlier connection has left a login that the next one can share.
pub(super) fn is_logged_in(route: &SshRoute) -> bool {
    control_path(route).is_some_and(|path| path.exists())
}

/// Makes the route's master, if there is one, exit after its last connection.
pub(super) async fn close_shared_login(route: &SshRoute) {
    let Some(path) = control_path(route).filter(|path| path.exists()) else { return };
    let mut command = Command::new("ssh");
    // `ssh` requires a destination, even though the socket identifies the master.
    command.args(["-F", "/dev/null", "-O", "stop", "-S"]).arg(path).arg("unused");
    // Errors are ignored, because an idle master exits anyway.
    let _ = timeout(LOCAL_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
}

/// The user's configuration for the route, as lines of `keyword value`. It is empty if the
/// configuration is invalid, which the next `ssh` then reports.
async fn read_config(route: &SshRoute) -> io::Result<String> {
    let mut command = Command::new("ssh");
    command.args(&route.arguments).args(["-G", "--", &route.destination]);
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(LOCAL_TIMEOUT, command.output()).await??;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The value of `keyword` in the output of `ssh -G`; `None` if the setting is absent or disabled.
fn setting<'a>(config: &'a str, keyword: &str) -> Option<&'a str> {
    let value = config.lines().find_map(|line| line.strip_prefix(keyword)?.strip_prefix(' '));
    value.filter(|value| !matches!(*value, "none" | "0"))
}

/// Options with defaults for the timeouts that the user's configuration does not set.
fn default_options(config: &str) -> Vec<&'static str> {
    let mut options = Vec::new();
    if setting(config, "connecttimeout").is_none() {
        // With a jump host, the timeout includes typing the password for that host.
        let has_proxy = setting(config, "proxyjump").or(setting(config, "proxycommand")).is_some();
        options.push(if has_proxy { "-oConnectTimeout=30" } else { "-oConnectTimeout=10" });
    }
    if setting(config, "serveraliveinterval").is_none() {
        // Without it, `ssh` would not exit after its connection has broken.
        options.push("-oServerAliveInterval=5");
    }
    options
}

/// The socket for the route's shared login, or `None` if there is no private directory for it. The
/// home directory is unsuitable, because its path may be long, and it may be on NFS.
fn control_path(route: &SshRoute) -> Option<PathBuf> {
    let user_id = rustix::process::geteuid().as_raw();
    let parents = std::env::var("XDG_RUNTIME_DIR").ok().into_iter().chain(["/tmp".to_string()]);
    let directory = parents.map(|parent| format!("{parent}/yard-ssh-{user_id}")).find(|path| {
        // `ssh` interprets spaces, quotes, `%` and `$` in the path.
        let is_plain =
            path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
        is_plain
            && path.len() <= DIRECTORY_BYTES_MAX
            && path.starts_with('/')
            && files::ensure_private_directory(path.as_ref()).is_ok()
            && !std::path::Path::new(path).is_symlink()
    })?;
    let mut hasher = Sha256::default();
    for word in route.arguments.iter().chain([&route.destination]) {
        hasher.update(word.as_bytes());
        hasher.update(&[0]);
    }
    Some(PathBuf::from(directory).join(&digest::hex(&hasher.finish())[..16]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_timeouts_are_kept() {
        let unset = "connecttimeout none\nserveraliveinterval 0\nproxyusefdpass no\n";
        assert_eq!(default_options(unset), ["-oConnectTimeout=10", "-oServerAliveInterval=5"]);
        assert_eq!(default_options("proxyjump a\nserveraliveinterval 9"), ["-oConnectTimeout=30"]);
        assert!(default_options("connecttimeout 3\nserveraliveinterval 9").is_empty());
    }
}
