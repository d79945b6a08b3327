//! `yard ssh`: an OpenSSH `ProxyCommand`. It runs `sshd` in inetd mode as an exec session, so no
//! port is opened, and mutual TLS has authenticated both ends before SSH begins.

use super::exec::{resolve_rank, run_exec_session, wait_until_running_or_finished};
use crate::args::{GlobalArgs, SshArgs};
use crate::failure::Failure;
use crate::output::print_to_stdout;
use crate::session::Session;
use std::io::IsTerminal;
use std::process::{Command, Stdio};
use yard_present::text::shell_quote;
use yard_proto::v1;

/// The shell script that starts `sshd` inside the job.
const SSHD_SCRIPT: &str = include_str!("sshd.sh");
/// The most public keys that are authorized for one session.
const KEYS_MAX: usize = 32;
const KEY_FILE_BYTES_MAX: usize = 16 * 1024;

/// Runs `yard ssh`. Without a job, prints the SSH configuration instead.
pub(super) async fn ssh(
    session: &Session,
    global: &GlobalArgs,
    args: &SshArgs,
) -> Result<u8, Failure> {
    let Some(job) = &args.job else { return print_ssh_config(session, global).await };
    let job = job.strip_suffix(".yard").unwrap_or(job);
    if std::io::stdin().is_terminal() {
        let hint =
            format!("yard ssh --config >> ~/.ssh/config; ssh {job}.yard; or use yard exec {job}");
        return Err(Failure::usage("yard ssh is a ProxyCommand, which ssh runs", hint));
    }
    let keys = public_keys();
    if keys.is_empty() {
        let message = "there is no SSH key in ~/.ssh/*.pub or in ssh-agent";
        return Err(Failure::usage(message, "create one: ssh-keygen -t ed25519"));
    }
    let target = resolve_rank(session, job, args.rank, /* attempt */ None).await?;
    wait_until_running_or_finished(session, target.job_id).await?;
    let login = args.login.as_deref().unwrap_or_default();
    let script_name = "yard-ssh";
    let arguments = ["/bin/sh", "-c", SSHD_SCRIPT, script_name, login];
    let command = arguments.map(String::from).into_iter().chain(keys).collect();
    let uses_pty = false;
    run_exec_session(&session.client, target, command, uses_pty).await
}

/// Prints a `Host *.yard` block for `~/.ssh/config`.
async fn print_ssh_config(session: &Session, global: &GlobalArgs) -> Result<u8, Failure> {
    let user = session.client.who_am_i(v1::WhoAmIRequest {}).await?.user.unwrap_or_default();
    // Use the absolute path: an editor that runs `ssh` lacks the `PATH` of a virtual environment.
    let program = std::env::current_exe().map_err(|error| Failure::local(&error, ""))?;
    let mut command = shell_quote(&program.to_string_lossy());
    command.extend(global.context.iter().map(|name| format!(" --context {}", shell_quote(name))));
    let mut lines = vec![
        "\nHost *.yard".into(),
        format!("ProxyCommand {} ssh --login %r '%n'", command.replace('%', "%%")),
        "# The cluster's certificate identifies the job. Its host key is new each time.".into(),
        "StrictHostKeyChecking no".into(),
        "UserKnownHostsFile /dev/null".into(),
        "LogLevel ERROR".into(),
    ];
    let is_login_safe_unquoted =
        !user.unix_login.is_empty() && shell_quote(&user.unix_login) == user.unix_login;
    lines.extend(is_login_safe_unquoted.then(|| format!("User {}", user.unix_login)));
    print_to_stdout(&(lines.join("\n  ") + "\n")).map(|()| 0)
}

/// The user's public keys, from `~/.ssh/*.pub` and from `ssh-agent`.
fn public_keys() -> Vec<String> {
    let entries = std::env::home_dir().and_then(|home| home.join(".ssh").read_dir().ok());
    let paths = entries.into_iter().flatten().flatten().map(|entry| entry.path());
    let paths = paths.filter(|path| path.extension().is_some_and(|extension| extension == "pub"));
    let mut key_texts: Vec<_> =
        paths.filter_map(|path| yard_sdk::input::read(&path, KEY_FILE_BYTES_MAX).ok()).collect();
    let ssh_agent_output = Command::new("ssh-add").arg("-L").stdin(Stdio::null()).output();
    key_texts.extend(ssh_agent_output.ok().map(|output| output.stdout));
    let is_key =
        |line: &&str| ["ssh-", "ecdsa-", "sk-"].iter().any(|prefix| line.starts_with(prefix));
    String::from_utf8_lossy(&key_texts.join(&b'\n'))
        .lines()
        .filter(is_key)
        .take(KEYS_MAX)
        .map(String::from)
        .collect()
}
