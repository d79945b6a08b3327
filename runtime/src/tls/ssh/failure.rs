//! Classifies and explains a failed connection through `ssh`. This module does no I/O.
//!
//! A *route* is an SSH host that forwards connections to the cluster. The *address* is the one to
//! which a connection is forwarded.

use std::time::Duration;

/// How long a route is skipped after `ssh` has failed quickly, as when the SSH server restarts.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a route is skipped after a timeout or a refused login. Retries would delay the error,
/// and a server may ban a client that keeps failing to log in.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(30);
/// If `ssh` takes at least this long to fail, the failure counts as a timeout.
const SLOW_FAILURE_DURATION: Duration = Duration::from_secs(2);
/// How many of the last lines of stderr are shown. A server's banner may precede them.
const SHOWN_LINES_MAX: usize = 4;

/// Messages of OpenSSH, each with its fix.
const FIXES: [(&str, &str); 4] = [
    ("administratively prohibited", "allow it with `AllowTcpForwarding yes` in sshd_config"),
    (
        "Session open refused",
        "the SSH host cannot connect to that address, or its sshd_config has \
         `AllowTcpForwarding no`",
    ),
    ("Host key verification failed", "connect once with `ssh`, to check the host's key"),
    ("UNKNOWN port 65535", "the jump host has failed, or cannot reach the host; try `ssh` itself"),
];

/// The step at which a connection has failed.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum FailureKind {
    /// `ssh` has failed quickly, for a reason that no other variant covers.
    OtherSshError,
    /// `ssh` has not reached its host in time.
    SshTimeout,
    /// The login or the host's key was refused.
    LoginRefused,
    /// The SSH host cannot or may not connect to the address.
    ForwardingRefused,
    /// The SSH host works, but the address does not answer.
    NoAnswer,
    /// The address has answered, but the TLS handshake has failed.
    Tls(rustls::Error),
}

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) kind: FailureKind,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(kind: FailureKind, message: impl Into<String>) -> Failure {
        Failure { kind, message: message.into() }
    }

    /// The failure of an `ssh` that has closed the connection after `duration`.
    pub(super) fn from_stderr(stderr: &str, duration: Duration) -> Failure {
        let last_line = stderr.trim_end().lines().last().unwrap_or_default().to_lowercase();
        // Only the last line counts: an earlier line about forwarding is from a jump host.
        let has_forwarding_failed = last_line.contains("stdio forwarding");
        let is_login_refused = ["Permission denied", "Host key verification", "Too many auth"]
            .iter()
            .any(|message| stderr.contains(message));
        let kind = match (has_forwarding_failed, duration >= SLOW_FAILURE_DURATION) {
            (true, true) if stderr.contains("timed out") || stderr.contains("No route") => {
                FailureKind::NoAnswer
            }
            (true, _) => FailureKind::ForwardingRefused,
            (false, _) if is_login_refused => FailureKind::LoginRefused,
            (false, true) => FailureKind::SshTimeout,
            (false, false) => FailureKind::OtherSshError,
        };
        let mut message = last_lines(stderr);
        if message.is_empty() {
            message = "the connection was closed".into();
        }
        if let Some((_, fix)) = FIXES.iter().find(|(known, _)| message.contains(known)) {
            message = format!("{message} ({fix})");
        }
        Failure { kind, message }
    }

    /// How long the route is not tried again, or `None` if the route itself works.
    pub(super) fn retry_delay(&self) -> Option<Duration> {
        match self.kind {
            FailureKind::OtherSshError => Some(RETRY_DELAY),
            FailureKind::SshTimeout | FailureKind::LoginRefused => Some(LONG_RETRY_DELAY),
            FailureKind::ForwardingRefused | FailureKind::NoAnswer | FailureKind::Tls(_) => None,
        }
    }

    /// Whether the connection to the SSH host has broken or timed out. A refused login does not
    /// count.
    pub(super) fn is_disconnection(&self) -> bool {
        matches!(self.kind, FailureKind::OtherSshError | FailureKind::SshTimeout)
    }
}

/// The end of `stderr` as one line. Control characters are replaced, because the server supplies
/// part of the text, and could otherwise control the user's terminal.
fn last_lines(stderr: &str) -> String {
    let lines: Vec<&str> = stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(SHOWN_LINES_MAX)..].join("; ").replace(char::is_control, "?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_of_the_route_delay_its_next_use() {
        let refused = "channel 0: open failed: connect failed: Connection refused\r\n\
                       stdio forwarding failed\r\n";
        let behind_jump_host = format!("{refused}Connection closed by UNKNOWN port 65535\r\n");
        for (stderr, duration_s, expected) in [
            (refused, 0, None),
            ("Stdio forwarding request failed: Session open refused by peer\r\n", 3, None),
            (behind_jump_host.as_str(), 0, Some(RETRY_DELAY)),
            ("ann@head: Permission denied (publickey).\r\n", 0, Some(LONG_RETRY_DELAY)),
            ("ssh: connect to host head port 22: Connection timed out", 10, Some(LONG_RETRY_DELAY)),
        ] {
            let failure = Failure::from_stderr(stderr, Duration::from_secs(duration_s));
            assert_eq!(failure.retry_delay(), expected, "{stderr}");
        }
    }

    #[test]
    fn a_banner_is_shortened_and_cannot_control_the_terminal() {
        let failure = Failure::from_stderr("1\n2\n\n3\x1b[2J\r\n4\n5\n", Duration::ZERO);
        assert_eq!(failure.message, "2; 3?[2J; 4; 5");
    }
}
