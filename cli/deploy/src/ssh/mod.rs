//! Runs scripts as root on a host, through the system's `ssh` and the host's `sudo`.
//!
//! **Invariants.** Scripts and passwords are sent on stdin, so no secret appears in `ps`. A script
//! either does not start or runs to its end, even if this process is killed.
//!
//! - `arguments` builds the command line of `ssh`, and `failure` explains its errors.

mod arguments;
mod failure;

use crate::file::{Host, SshTarget, with_brackets};
use crate::process::{self, Output};
use crate::{Problem, shell};
use arguments::EffectiveConfig;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;
use zeroize::Zeroizing;

/// The line with which `run.sh` starts the output of a script.
const OUTPUT_MARK: &str = "<yard-deploy>\n";
/// What `ssh` prints when it saves a host key.
const KEY_SAVED: &str = "Permanently added";
/// The exit code with which `ssh` reports its own errors.
const SSH_FAILED: i32 = 255;
/// The time limit of a connection attempt. It allows for a new VM, and for typing a password.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const CONNECT_TRIES_MAX: u32 = 4;
/// The time limit of a script or an upload. A backup takes longest.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2 * 60 * 60);

/// Why a script has failed: its stderr, or the error of the connection.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct RemoteError(pub(crate) String);

/// How commands get root privileges on a host.
enum Privilege {
    Root,
    Sudo,
    SudoWithPassword(Zeroizing<Vec<u8>>),
}

/// An SSH connection, which all commands for its host share.
pub(crate) struct Connection {
    display_name: String,
    target: SshTarget,
    /// The arguments of `ssh` that the cluster file asks for.
    cluster_file_arguments: Vec<String>,
    default_arguments: Vec<String>,
    config: EffectiveConfig,
    control_path: PathBuf,
    privilege: Privilege,
    /// The account that SSH logs in to; empty until the connection is open.
    login: String,
    /// Shell commands that precede each script; see [`Connection::set_precondition`].
    precondition: OnceLock<String>,
}

impl Connection {
    /// Reads the SSH configuration for `host`, without connecting. `control_path` is an unused path
    /// in a private directory.
    pub(crate) fn from_ssh_config(host: &Host, control_path: &Path) -> Result<Connection, Problem> {
        let cluster_file_arguments = arguments::for_target(&host.ssh);
        let mut command = Command::new("ssh");
        command.args(&cluster_file_arguments).args(["-G", "--", &host.ssh.host]);
        let output = process::run(&mut command, io::empty(), CONNECT_TIMEOUT).map_err(|error| {
            Problem::error(
                &host.display_name,
                format!("cannot run ssh: {error}"),
                "install OpenSSH",
            )
        })?;
        if !output.is_success() {
            let message = format!("the SSH configuration is invalid: {}", output.stderr.trim());
            return Err(Problem::error(
                &host.display_name,
                message,
                "correct it, or the file's `ssh`",
            ));
        }
        let config = EffectiveConfig::parse(&output.stdout);
        Ok(Connection {
            display_name: host.display_name.clone(),
            target: host.ssh.clone(),
            default_arguments: arguments::defaults(&config, control_path),
            cluster_file_arguments,
            config,
            control_path: control_path.into(),
            privilege: Privilege::Sudo,
            login: String::new(),
            precondition: OnceLock::new(),
        })
    }

    /// Saves the unknown keys of the jump hosts, and returns their number. This takes separate
    /// connections, because `ssh` does not apply its command-line options to a jump host. Failures
    /// are ignored here, and are reported when the connection is opened.
    pub(crate) fn save_jump_host_keys(&self) -> usize {
        let jump = self.target.jump.as_deref().or(self.config.get("proxyjump"));
        let Some(jump) = jump.filter(|_| !self.target.is_direct()) else { return 0 };
        // Returns `Some(())` if the key of this jump host was unknown, and has been saved.
        let save_key = |hop: &Vec<String>| {
            let run = |flags: &[&str], command: &[&str]| {
                let mut ssh = Command::new("ssh");
                process::run(ssh.args(flags).args(hop).args(command), io::empty(), CONNECT_TIMEOUT)
            };
            let config = EffectiveConfig::parse(&run(&["-G"], &[]).ok()?.stdout);
            let flags =
                ["-oStrictHostKeyChecking=accept-new", "-oBatchMode=yes", "-oConnectTimeout=20"];
            // Respect the user's configuration: accept a key only if `ssh` would ask about it.
            config.get("stricthostkeychecking").filter(|value| *value == "ask")?;
            run(&flags, &["true"]).ok()?.stderr.contains(KEY_SAVED).then_some(())
        };
        arguments::for_jump_hosts(&self.target, jump).iter().filter_map(save_key).count()
    }

    /// Connects. If `may_prompt`, `ssh` can ask for a password or a second factor on the terminal.
    /// Returns whether the host's key was unknown, and has been saved.
    pub(crate) fn open(&mut self, may_prompt: bool) -> Result<bool, Problem> {
        let batch_mode: &[&str] = if may_prompt { &[] } else { &["-oBatchMode=yes"] };
        let mut try_count = 1;
        let output = loop {
            let mut command = self.ssh_command(batch_mode);
            let output = process::run(command.arg("id"), io::empty(), CONNECT_TIMEOUT);
            let output = output.map_err(|error| self.problem("connect", &error.to_string()))?;
            if output.is_success() {
                break output;
            }
            if try_count == CONNECT_TRIES_MAX || !failure::is_transient(&output.stderr) {
                return Err(self.problem("connect", &(output.stdout + &output.stderr)));
            }
            std::thread::sleep(Duration::from_millis(500) * try_count);
            try_count += 1;
        };
        // Login scripts may print text before and after `uid=1000(ubuntu) gid=...`.
        let (_, identity) = output.stdout.rsplit_once("uid=").unwrap_or_default();
        self.login = identity.split(['(', ')']).nth(1).unwrap_or_default().to_string();
        if identity.starts_with("0(") {
            self.privilege = Privilege::Root;
        }
        Ok(output.stderr.contains(KEY_SAVED))
    }

    /// Checks that commands can run as root.
    pub(crate) fn check_privileges(&self) -> Result<(), Problem> {
        let action = format!("run commands as root from the login {}", self.login);
        self.query("true").map(drop).map_err(|error| self.problem(&action, &error.0))
    }

    /// Whether `sudo` asks this login for a password.
    pub(crate) fn needs_sudo_password(&self) -> bool {
        self.query("true").is_err_and(|error| error.0.contains("password is required"))
    }

    /// Returns whether `sudo` accepts `password`. If so, it is sent with each later command.
    pub(crate) fn try_sudo_password(&mut self, password: Zeroizing<Vec<u8>>) -> bool {
        self.privilege = Privilege::SudoWithPassword(password);
        let is_accepted =
            self.run_as_root("true", io::empty()).is_ok_and(|output| output.is_success());
        if !is_accepted {
            // After a wrong password, sudo would read the lines of a script as further passwords.
            self.privilege = Privilege::Sudo;
        }
        is_accepted
    }

    pub(crate) fn display_name(&self) -> &str {
        &self.display_name
    }

    /// Runs a script without taking the host's deployment lock, and returns its stdout. The script
    /// must not change the host's installation.
    pub(crate) fn query(&self, script: &str) -> Result<String, RemoteError> {
        self.run_script(script, "run_main")
    }

    /// Runs a script under the host's deployment lock, and returns its stdout. The lock makes the
    /// script wait for those of earlier calls of `run`, even if their deployment was killed.
    pub(crate) fn run(&self, script: &str) -> Result<String, RemoteError> {
        self.run_script(script, "run_main exclusively")
    }

    /// Writes `contents` to a file. Panics if `path` would need shell quoting.
    pub(crate) fn upload(&self, contents: impl Read + Send, path: &str) -> Result<(), RemoteError> {
        assert_eq!(shell::quote(path), path, "login shells differ in their quoting");
        let output = self.run_as_root(&format!("dd bs=65536 status=none of={path}"), contents)?;
        if output.is_success() { Ok(()) } else { Err(RemoteError(output.stderr.trim().into())) }
    }

    /// Copies a file of the host into an unnamed local file, and returns a reader of its contents.
    pub(crate) fn download(&self, path: &str) -> Result<impl Read + Send + use<>, RemoteError> {
        let local_error = |error: io::Error| {
            RemoteError(format!("cannot write to {}: {error}", std::env::temp_dir().display()))
        };
        let script = format!("echo; printf '{OUTPUT_MARK}'; exec cat -- {}\n", shell::quote(path));
        let mut file = tempfile::tempfile().map_err(local_error)?;
        let output = self.run_as_root_into("sh -s", script.as_bytes(), Some(&file))?;
        if !output.is_success() {
            return Err(RemoteError(output.stderr.trim().into()));
        }
        file.rewind().map_err(local_error)?;
        // Login scripts and banners may have printed text before the mark.
        let mut reader = BufReader::new(file);
        let mut line = Vec::new();
        while line != OUTPUT_MARK.as_bytes() {
            line.clear();
            if reader.read_until(b'\n', &mut line).map_err(local_error)? == 0 {
                return Err(RemoteError("the host has sent no data".into()));
            }
        }
        Ok(reader)
    }

    /// Makes each later script begin with `commands`, which can exit to keep it from running. Only
    /// the first call has an effect.
    pub(crate) fn set_precondition(&self, commands: String) {
        self.precondition.get_or_init(|| commands);
    }

    /// The account that SSH logs in to.
    pub(crate) fn login(&self) -> &str {
        &self.login
    }

    /// The host name or address that SSH connects to, after aliases are resolved.
    pub(crate) fn ssh_hostname(&self) -> &str {
        self.config.get("hostname").unwrap_or(&self.target.host)
    }

    /// The jump host or proxy command, if the connection has one.
    pub(crate) fn proxy(&self) -> Option<&str> {
        self.config.get("proxyjump").or(self.config.get("proxycommand"))
    }

    /// The host, as `yard login --ssh` takes it.
    pub(crate) fn destination(&self) -> String {
        with_brackets(&self.target.host)
    }

    /// The `ssh` options that the cluster file sets for this host. Another `ssh` command needs them
    /// in addition to the destination.
    pub(crate) fn cluster_file_arguments(&self) -> &[String] {
        &self.cluster_file_arguments
    }

    /// Runs `script` as root. `call` is the shell command that invokes `run_main` of `run.sh`.
    fn run_script(&self, script: &str, call: &str) -> Result<String, RemoteError> {
        // The call comes last, so that a script that arrives incompletely does nothing.
        let precondition = self.precondition.get().map_or(":", String::as_str);
        let run_main = include_str!("run.sh");
        let text = format!("main() {{\n{precondition}\n{script}\n}}\n{run_main}{{ {call}; }}\n");
        let output = self.run_as_root("sh -s", Zeroizing::new(text).as_bytes())?;
        let after_mark =
            |text: &str| text.split_once(OUTPUT_MARK).map(|(_, rest)| rest.to_string());
        match (after_mark(&output.stdout), after_mark(&output.stderr)) {
            (Some(stdout), _) if output.is_success() => Ok(stdout),
            (_, Some(stderr)) if !stderr.trim().is_empty() => {
                Err(RemoteError(stderr.trim().trim_start_matches("error: ").into()))
            }
            (_, Some(_)) if output.exit_code != Some(SSH_FAILED) => {
                let exit_code = output.exit_code.unwrap_or_default();
                Err(RemoteError(format!("a command has exited with code {exit_code}")))
            }
            _ => Err(RemoteError(failure::cause(&output.stderr).into())),
        }
    }

    fn run_as_root(&self, command: &str, input: impl Read + Send) -> Result<Output, RemoteError> {
        self.run_as_root_into(command, input, /* stdout */ None)
    }

    fn run_as_root_into(
        &self,
        command: &str,
        input: impl Read + Send,
        stdout: Option<&File>,
    ) -> Result<Output, RemoteError> {
        let (prefix, password, newline): (_, &[u8], &[u8]) = match &self.privilege {
            Privilege::Root => ("", b"", b""),
            Privilege::Sudo => ("env LC_ALL=C sudo -n ", b"", b""),
            // Without -k, sudo could use cached credentials and not read the password, which would
            // then become part of the command's input.
            Privilege::SudoWithPassword(password) => ("sudo -k -S -p '' ", password, b"\n"),
        };
        let mut ssh = self.ssh_command(&["-oBatchMode=yes"]);
        ssh.arg(format!("{prefix}{command}"));
        process::run_into(&mut ssh, password.chain(newline).chain(input), stdout, COMMAND_TIMEOUT)
            .map_err(|error| RemoteError(format!("ssh has failed: {error}")))
    }

    fn ssh_command(&self, extra_arguments: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        command
            .args(&self.cluster_file_arguments)
            .args(&self.default_arguments)
            .args(extra_arguments);
        command.args(["--", &self.target.host]);
        command
    }

    fn problem(&self, action: &str, stderr: &str) -> Problem {
        let message = format!("cannot {action}: {}", failure::cause(stderr));
        Problem::error(&self.display_name, message, failure::fix_for(stderr))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.control_path.exists() {
            // If this fails, the shared connection closes after its idle time.
            let _ = process::run(
                &mut self.ssh_command(&["-Oexit"]),
                io::empty(),
                Duration::from_secs(5),
            );
        }
    }
}
