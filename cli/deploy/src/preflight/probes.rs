//! The scripts that test connections between hosts, and their output.

use super::{records, with_arguments};
use std::net::IpAddr;

/// How long a probe may take. This allows for two lost SYN packets.
pub(super) const PROBE_TIMEOUT_S: usize = 4;
/// Stops all listeners. If an interrupted run leaves some behind, `facts.sh` stops them in the next
/// run.
pub(super) const STOP_LISTENERS_SCRIPT: &str = "systemctl stop 'yard-preflight-*.service'";

/// A test that one host runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    /// Connects to a port. With a `nonce`, the port belongs to a temporary listener, which must
    /// answer with that text. Without one, the port belongs to a running daemon, and the probe
    /// succeeds if the connection is accepted.
    Connect { address: String, port: u16, nonce: Option<String> },
    /// Resolves a host name, and connects to nothing.
    Resolve { name: String },
}

/// The addresses that a name resolves to (none for a connection), or the cause of a failure.
pub(super) type ProbeResult = Result<Vec<IpAddr>, String>;

/// Returns a script that starts a listener on each port.
pub(super) fn listen_script(
    ports: &[u16],
    nonce: &str,
    is_ipv6: bool,
    lifetime_s: usize,
) -> String {
    let [bind_address, loopback] = if is_ipv6 { ["[::]", "::1"] } else { ["0.0.0.0", "127.0.0.1"] };
    let settings = [lifetime_s.to_string(), nonce.into(), bind_address.into(), loopback.into()];
    let ports = ports.iter().map(u16::to_string);
    with_arguments(include_str!("listen.sh"), settings.into_iter().chain(ports))
}

/// Reads from the output of [`listen_script`] whether the listener on a port has started.
pub(super) fn check_listener_started(output: &str, port: u16) -> Result<(), String> {
    parse_result(output, "listening", port.into()).map(|_| ())
}

/// Returns a script that runs the probes concurrently.
pub(super) fn probe_script<'a>(probes: impl Iterator<Item = &'a Probe>) -> String {
    let arguments = probes.flat_map(|probe| match probe.clone() {
        Probe::Connect { address, port, nonce } => {
            vec!["connect".into(), address, port.to_string(), nonce.unwrap_or_default()]
        }
        Probe::Resolve { name } => vec!["resolve".into(), name],
    });
    let timeout = [PROBE_TIMEOUT_S.to_string()];
    with_arguments(include_str!("probe.sh"), timeout.into_iter().chain(arguments))
}

/// Reads the result of the probe with this index from the output of [`probe_script`].
pub(super) fn parse_probe(output: &str, index: usize) -> ProbeResult {
    let addresses = parse_result(output, "ok", index)?;
    Ok(addresses.split_whitespace().filter_map(|address| address.parse().ok()).collect())
}

/// Finds the line `SUCCESS_KEY ID [TEXT]` or `failed ID TEXT`, and returns its text.
fn parse_result(output: &str, success_key: &str, id: usize) -> Result<String, String> {
    for (key, value) in records(output) {
        let (line_id, text) = value.split_once(' ').unwrap_or((&value, ""));
        match key {
            _ if line_id.parse() != Ok(id) => {}
            "failed" => return Err(text.to_string()),
            _ if key == success_key => return Ok(text.to_string()),
            _ => {}
        }
    }
    Err("the check printed no result".to_string())
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use std::io::Write;
    use std::net::{Ipv4Addr, TcpListener};
    use std::process::Command;

    #[test]
    fn probes_distinguish_the_listener_from_other_servers() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = std::thread::spawn(move || {
            for stream in listener.incoming().take(3) {
                // The probe without a nonce may have closed its connection already.
                let _ = stream.unwrap().write_all(b"nonce-1\n");
            }
        });
        let connect = |address: &str, nonce: Option<&str>| Probe::Connect {
            address: address.to_string(),
            port,
            nonce: nonce.map(String::from),
        };
        let probes = [
            connect("127.0.0.1", Some("nonce-1")),
            connect("127.0.0.1", Some("nonce-2")),
            connect("127.0.0.1", None),
            connect("127.0.0.2", None),
            Probe::Resolve { name: "localhost".to_string() },
        ];
        let script = probe_script(probes.iter());
        let output = Command::new("sh").args(["-c", &script]).env("LC_ALL", "C").output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        assert_eq!(parse_probe(&output, 0), Ok(Vec::new()));
        assert_eq!(parse_probe(&output, 1), Err("another machine or program answers".into()));
        assert_eq!(parse_probe(&output, 2), Ok(Vec::new()));
        assert_eq!(parse_probe(&output, 3), Err("Connection refused".into()));
        assert!(parse_probe(&output, 4).unwrap().contains(&Ipv4Addr::LOCALHOST.into()));
        assert!(parse_probe(&output, 5).is_err());
        server.join().unwrap();
    }
}
