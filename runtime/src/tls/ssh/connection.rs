//! One `ssh` process, and the TLS handshake through it.
//!
//! `ssh` does not report when it has connected, so only the handshake shows success. Until then,
//! dropping the future kills `ssh`. Afterwards, `ssh` exits when its stdin is closed. It is not
//! killed then, because the user's configuration may have made it the *master*: the process whose
//! login other sessions share (OpenSSH's `ControlMaster`). Killing it would disconnect them.

use super::command::{self, ForwardCommand, LOCAL_TIMEOUT};
use super::{ClientTls, Failure, FailureKind, SshRoute};
use crate::tls::ReadAhead;
use rustls::pki_types::ServerName;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, Join};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use yard_common::spec::time::format_duration;

/// How long `ssh` may take to log in, including the time to type a password.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the server may take to answer, once `ssh` has logged in.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a failed `ssh` may take to print its error.
const STDERR_TIMEOUT: Duration = Duration::from_secs(1);
const LOGIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How much of the end of stderr is kept.
const STDERR_BYTES_MAX: usize = 4_096;

/// The longest time that [`ConnectRequest::run`] takes.
pub(super) const CONNECT_DURATION_MAX: Duration = LOCAL_TIMEOUT
    .saturating_add(LOGIN_TIMEOUT)
    .saturating_add(ANSWER_TIMEOUT)
    .saturating_add(STDERR_TIMEOUT);

pub(super) type SshStream = TlsStream<ReadAhead<Join<ChildStdout, ChildStdin>>>;

/// The server to connect to. The same request can be run on several routes.
pub(super) struct ConnectRequest {
    /// `host:port`.
    pub(super) address: String,
    pub(super) server_name: ServerName<'static>,
    pub(super) tls: Arc<ClientTls>,
}

impl ConnectRequest {
    /// Connects through one route. The caller must check the server's principal.
    pub(super) async fn run(
        &self,
        route: &SshRoute,
        shares_login: bool,
    ) -> Result<SshStream, Failure> {
        let start_failure = |error: io::Error| {
            let message = format!("cannot run ssh: {error} (install OpenSSH, and add it to PATH)");
            Failure::new(FailureKind::OtherSshError, message)
        };
        let ForwardCommand { mut command, control_path } =
            command::forward(route, &self.address, shares_login).await.map_err(start_failure)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let started_at = Instant::now();
        let mut child = command.spawn().map_err(start_failure)?;
        let stdin = child.stdin.take().expect("stdin is piped");
        let stdout = child.stdout.take().expect("stdout is piped");
        let mut stderr_rx = collect_stderr(child.stderr.take().expect("stderr is piped"));
        let mut kill_guard = KillGuard(Some(child));

        let pipes = ReadAhead::new(tokio::io::join(stdout, stdin));
        let connector = TlsConnector::from(self.tls.config());
        let handshake_result = tokio::select! {
            biased;
            result = connector.connect(self.server_name.clone(), pipes) => result,
            failure = wait_for_timeout(control_path.as_deref()) => return Err(failure),
        };
        let error = match handshake_result {
            Ok(stream) => {
                // Disarm the guard, so that `ssh` keeps running. Tokio reaps it when it exits.
                kill_guard.0 = None;
                return Ok(stream);
            }
            Err(error) => error,
        };
        if let Some(error) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>())
        {
            return Err(Failure::new(FailureKind::Tls(error.clone()), error.to_string()));
        }
        let duration = started_at.elapsed();
        // Wait for the rest of stderr. The channel closes at its end.
        let _ = timeout(STDERR_TIMEOUT, async { while stderr_rx.changed().await.is_ok() {} }).await;
        let stderr = String::from_utf8_lossy(&stderr_rx.borrow()).into_owned();
        Err(Failure::from_stderr(&stderr, duration))
    }
}

/// Kills its process when it is dropped.
struct KillGuard(Option<Child>);

impl Drop for KillGuard {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            // This fails only if the process has already exited.
            let _ = child.start_kill();
        }
    }
}

/// Reads stderr for as long as `ssh` runs, so that it never blocks on a full pipe.
fn collect_stderr(mut stderr: ChildStderr) -> watch::Receiver<Vec<u8>> {
    let (text_tx, text_rx) = watch::channel(Vec::new());
    tokio::spawn(async move {
        let mut buffer = [0; 1_024];
        while let Ok(read_len @ 1..) = stderr.read(&mut buffer).await {
            text_tx.send_modify(|text| {
                text.extend_from_slice(&buffer[..read_len]);
                text.drain(..text.len().saturating_sub(STDERR_BYTES_MAX));
            });
        }
    });
    text_rx
}

/// Completes when connecting has taken too long. With a shared login, a socket appears at
/// `control_path` once `ssh` has logged in, and the shorter `ANSWER_TIMEOUT` then applies. So a
/// coordinator that is down is skipped almost as quickly as without a tunnel.
async fn wait_for_timeout(control_path: Option<&Path>) -> Failure {
    let login_deadline = Instant::now() + LOGIN_TIMEOUT;
    loop {
        // Sleep before the first check, so that `ssh` has time to delete the stale socket of a
        // killed master.
        sleep(LOGIN_POLL_INTERVAL).await;
        if control_path.is_some_and(Path::exists) {
            sleep(ANSWER_TIMEOUT - LOGIN_POLL_INTERVAL).await;
            return Failure::new(
                FailureKind::NoAnswer,
                "that address does not answer the SSH host",
            );
        }
        if Instant::now() >= login_deadline {
            let message =
                format!("no answer within {}", format_duration(LOGIN_TIMEOUT.as_millis()));
            // Without a shared login, it is unknown whether `ssh` has logged in. So the server may
            // be at fault, and not the route.
            let is_route_at_fault = control_path.is_some();
            let kind =
                if is_route_at_fault { FailureKind::SshTimeout } else { FailureKind::NoAnswer };
            return Failure::new(kind, message);
        }
    }
}
