//! Explains why an SSH connection, or `sudo` on the host, has failed.

/// A part of an error message of `ssh` or `sudo`, and its fix. The first match applies.
const FIXES: [(&str, &str); 10] = [
    (
        "IDENTIFICATION HAS CHANGED",
        "if the host was reinstalled, remove its old key with `ssh-keygen -R HOST`",
    ),
    (
        "Host key verification failed",
        "connect to the host, or to its jump host, once with `ssh`, and accept its key",
    ),
    ("Could not resolve", "correct the name, use an IP address, or add it to ~/.ssh/config"),
    ("UNPROTECTED PRIVATE KEY", "make the key private with `chmod 600`"),
    (
        "Permission denied",
        "check the login, and load its key with `ssh-add` or set `ssh.identity_file`",
    ),
    ("administratively prohibited", "set `AllowTcpForwarding yes` on the jump host"),
    ("must have a tty", "remove `requiretty` from the host's sudoers file"),
    ("not in the sudoers", "allow this login to use sudo, or log in as root"),
    ("not found", "install sudo on the host, or log in as root"),
    (
        "password",
        "enter the password on a terminal, allow sudo without a password, or log in as root",
    ),
];
const GENERAL_FIX: &str = "check that the host is running and that `ssh` reaches it; to continue \
     without the host, comment it out in the file";

/// The fix for the messages in `stderr`.
pub(super) fn fix_for(stderr: &str) -> &'static str {
    FIXES.iter().find(|(text, _)| stderr.contains(text)).map_or(GENERAL_FIX, |(_, fix)| fix)
}

/// The line of `stderr` that names the cause: a line that matches `FIXES`, or else the last line
/// that is not a follow-on error. The first lines may be a login banner.
pub(super) fn cause(stderr: &str) -> &str {
    let lines = || stderr.lines().map(|line| line.trim_matches(['@', ' ', '\r']));
    let is_consequence = |line: &str| line.contains("UNKNOWN") || line.contains("kex_exchange");
    let known = FIXES.iter().find_map(|(text, _)| lines().find(|line| line.contains(text)));
    known
        .or_else(|| lines().rfind(|line| !line.is_empty() && !is_consequence(line)))
        .unwrap_or("the connection was closed")
}

/// Whether the server dropped the connection early, as it does when too many start concurrently.
pub(super) fn is_transient(stderr: &str) -> bool {
    let dropped_messages = ["kex_exchange_identification", "Connection reset", "Connection closed"];
    let permanent_messages = ["Connection refused", "No route", "timed out"];
    fix_for(stderr) == GENERAL_FIX
        && dropped_messages.iter().any(|text| stderr.contains(text))
        && !permanent_messages.iter().any(|text| stderr.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreachable_jump_host_is_named_as_the_cause() {
        let stderr = "Welcome\nssh: connect to host gate port 22: No route to host\r\n\
             kex_exchange_identification: Connection closed by remote host\r\n\
             Connection closed by UNKNOWN port 65535\r\n";
        assert_eq!(cause(stderr), "ssh: connect to host gate port 22: No route to host");
        assert!(!is_transient(stderr));
        assert!(is_transient("kex_exchange_identification: read: Connection reset by peer"));
        assert!(fix_for("ann@n1: Permission denied (publickey).").contains("ssh-add"));
    }
}
