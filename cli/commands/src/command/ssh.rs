//! `ssh`: an OpenSSH `ProxyCommand`. It runs `sshd` in inetd mode as an exec session, so no port is
//! opened, and mutual TLS has authenticated both ends before SSH begins.

use super::exec::{beside, place, until_it_runs};
use crate::args::{Global, SshArgs};
use crate::failure::Failure;
use crate::output::put;
use crate::session::Session;
use std::io::IsTerminal;
use std::process::{Command, Stdio};
use yard_present::text::quoted;
use yard_proto::v1;

const SERVER: &str = include_str!("sshd.sh");
const KEYS_MAX: usize = 32;
const KEY_BYTES_MAX: usize = 16 * 1024;

pub(super) async fn ssh(session: &Session, global: &Global, args: &SshArgs) -> Result<u8, Failure> {
    let Some(job) = &args.job else { return config(session, global).await };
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
    let place = place(session, job, args.rank, None).await?;
    until_it_runs(session, place.job_id).await?;
    let words = ["/bin/sh", "-c", SERVER, "yard-ssh", args.login.as_deref().unwrap_or_default()];
    beside(&session.client, place, words.map(String::from).into_iter().chain(keys).collect(), false)
        .await
}

async fn config(session: &Session, global: &Global) -> Result<u8, Failure> {
    let user = session.client.who_am_i(v1::WhoAmIRequest {}).await?.user.unwrap_or_default();
    // An editor does not have the PATH of a virtual environment.
    let program = std::env::current_exe().map_err(|error| Failure::local(&error, ""))?;
    let mut command = quoted(&program.to_string_lossy());
    command.extend(global.context.iter().map(|name| format!(" --context {}", quoted(name))));
    let mut lines = vec![
        "\nHost *.yard".into(),
        format!("ProxyCommand {} ssh --login %r '%n'", command.replace('%', "%%")),
        "# The cluster's certificate identifies the job. Its host key is new each time.".into(),
        "StrictHostKeyChecking no".into(),
        "UserKnownHostsFile /dev/null".into(),
        "LogLevel ERROR".into(),
    ];
    let is_plain = !user.unix_login.is_empty() && quoted(&user.unix_login) == user.unix_login;
    lines.extend(is_plain.then(|| format!("User {}", user.unix_login)));
    put(&(lines.join("\n  ") + "\n")).map(|()| 0)
}

fn public_keys() -> Vec<String> {
    let files = std::env::home_dir().and_then(|home| home.join(".ssh").read_dir().ok());
    let paths = files.into_iter().flatten().flatten().map(|entry| entry.path());
    let paths = paths.filter(|path| path.extension().is_some_and(|it| it == "pub"));
    let mut lists: Vec<_> =
        paths.filter_map(|path| yard_sdk::input::read(&path, KEY_BYTES_MAX).ok()).collect();
    let agent = Command::new("ssh-add").arg("-L").stdin(Stdio::null()).output();
    lists.extend(agent.ok().map(|it| it.stdout));
    let is_key = |line: &&str| ["ssh-", "ecdsa-", "sk-"].iter().any(|kind| line.starts_with(kind));
    String::from_utf8_lossy(&lists.join(&b'\n'))
        .lines()
        .filter(is_key)
        .take(KEYS_MAX)
        .map(String::from)
        .collect()
}
