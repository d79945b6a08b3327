//! Validates the mounts of a submitted job. An *inline* mount, which a job file defines itself
//! instead of naming a volume, may use only an NFS server that an operator allows.
//!
//! A node mounts as root, and a server may trust the node because of its address. Users who submit
//! jobs must therefore not be free to choose the server.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use yard_common::spec::JobSpec;

/// One entry of the setting `inline_mounts`: a pattern for servers from which any job may mount,
/// such as `nfs:10.0.0.0/8` or `nfs:*.corp.example`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InlineMountRule(ServerPattern);

#[derive(Clone, Debug, PartialEq, Eq)]
enum ServerPattern {
    /// All addresses in a network, given as its address and its prefix length in bits.
    Network(IpAddr, u8),
    /// One host name, in lowercase.
    Host(String),
    /// All host names with this suffix, which is in lowercase and starts with a dot.
    Domain(String),
}

impl FromStr for InlineMountRule {
    type Err = String;

    fn from_str(text: &str) -> Result<InlineMountRule, String> {
        let servers = text.strip_prefix("nfs:").filter(|servers| !servers.is_empty());
        let servers =
            servers.ok_or("expected nfs: followed by a network, an address or a host name")?;
        if let Some(domain) = servers.strip_prefix('*') {
            return if domain.len() > 1 && domain.starts_with('.') && !domain.contains('*') {
                Ok(InlineMountRule(ServerPattern::Domain(domain.to_ascii_lowercase())))
            } else {
                Err(format!("{servers:?} is not a domain pattern such as *.corp.example"))
            };
        }
        let (address, prefix_text) = match servers.split_once('/') {
            Some((address, prefix_text)) => (address, Some(prefix_text)),
            None => (servers, None),
        };
        let Ok(address) = address.parse::<IpAddr>() else {
            return match prefix_text {
                None => Ok(InlineMountRule(ServerPattern::Host(servers.to_ascii_lowercase()))),
                Some(_) => Err(format!("{address:?} is not an IP address")),
            };
        };
        let prefix_len_max = if address.is_ipv4() { 32 } else { 128 };
        let prefix_len = prefix_text
            .map_or(Ok(prefix_len_max), str::parse)
            .ok()
            .filter(|prefix_len| *prefix_len <= prefix_len_max)
            .ok_or_else(|| format!("the prefix length must be from 0 to {prefix_len_max}"))?;
        Ok(InlineMountRule(ServerPattern::Network(address, prefix_len)))
    }
}

impl fmt::Display for InlineMountRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            ServerPattern::Network(address, prefix_len) => write!(f, "nfs:{address}/{prefix_len}"),
            ServerPattern::Host(name) => write!(f, "nfs:{name}"),
            ServerPattern::Domain(domain) => write!(f, "nfs:*{domain}"),
        }
    }
}

impl InlineMountRule {
    /// Whether `server` matches. Host names are not resolved, because a name's address can change
    /// after the check.
    fn allows(&self, server: &str) -> bool {
        let unbracketed = server.trim_start_matches('[').trim_end_matches(']');
        let name = unbracketed.to_ascii_lowercase();
        match (&self.0, unbracketed.parse::<IpAddr>()) {
            (ServerPattern::Network(network, prefix_len), Ok(address)) => {
                is_in_network(*network, *prefix_len, address)
            }
            (ServerPattern::Host(host), _) => name == *host,
            (ServerPattern::Domain(domain), Err(_)) => name.ends_with(domain.as_str()),
            (ServerPattern::Network(..), Err(_)) | (ServerPattern::Domain(_), Ok(_)) => false,
        }
    }
}

fn is_in_network(network: IpAddr, prefix_len: u8, address: IpAddr) -> bool {
    let prefix_len = u32::from(prefix_len);
    match (network, address) {
        (IpAddr::V4(network), IpAddr::V4(address)) => {
            let differing_bits = network.to_bits() ^ address.to_bits();
            differing_bits.leading_zeros() >= prefix_len
        }
        (IpAddr::V6(network), IpAddr::V6(address)) => {
            let differing_bits = network.to_bits() ^ address.to_bits();
            differing_bits.leading_zeros() >= prefix_len
        }
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}

/// The path of a field in a job file, and a description of its problem.
type FieldProblem = (String, String);

/// Checks that every inline NFS mount of a job uses an allowed server, and that `logs.dir` is not
/// inside any of the job's mounts.
pub(crate) fn check_mounts(spec: &JobSpec, rules: &[InlineMountRule]) -> Result<(), FieldProblem> {
    let logs_dir = spec.logs.dir.as_ref().map(|dir| dir.as_str());
    for (mount_index, mount) in spec.mounts.iter().enumerate() {
        if logs_dir.is_some_and(|dir| mount.covers(dir)) {
            let problem = format!(
                "{} is visible only to the job's processes, but the agent exports the logs: \
                 name a directory that the nodes have",
                mount.path
            );
            return Err(("logs.dir".into(), problem));
        }
        // A mount without `nfs` refers by name to a volume that an operator has defined.
        let Some(export) = &mount.nfs else { continue };
        let server = &export.server;
        if !rules.iter().any(|rule| rule.allows(server)) {
            let problem = format!(
                "jobs may not mount from {server}; an operator allows it with inline_mounts = \
                 [\"nfs:{server}\"] in coordinator.toml, on all coordinators"
            );
            return Err((format!("mounts[{mount_index}].nfs"), problem));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_rule(text: &str) -> InlineMountRule {
        text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn servers_match_by_network_host_name_or_domain() {
        for (pattern, server, is_allowed) in [
            ("nfs:10.0.0.0/8", "10.1.2.3", true),
            ("nfs:10.0.0.0/8", "11.1.2.3", false),
            ("nfs:10.0.0.0/8", "nas.example", false),
            ("nfs:0.0.0.0/0", "192.0.2.1", true),
            ("nfs:10.0.0.4", "10.0.0.4", true),
            ("nfs:10.0.0.4", "10.0.0.5", false),
            ("nfs:fd00::/8", "[fd00::4]", true),
            ("nfs:fd00::/8", "10.0.0.4", false),
            ("nfs:NAS.example", "nas.Example", true),
            ("nfs:nas.example", "evil-nas.example", false),
            ("nfs:*.corp.example", "nas.corp.example", true),
            ("nfs:*.corp.example", "corp.example", false),
            ("nfs:*.corp.example", "nascorp.example", false),
        ] {
            assert_eq!(parse_rule(pattern).allows(server), is_allowed, "{pattern} {server}");
            assert_eq!(parse_rule(&parse_rule(pattern).to_string()), parse_rule(pattern));
        }
        for invalid_text in
            ["10.0.0.0/8", "nfs:", "nfs:10.0.0.0/33", "nfs:nas/8", "nfs:*", "nfs:*.*.x"]
        {
            assert!(invalid_text.parse::<InlineMountRule>().is_err(), "{invalid_text}");
        }
    }

    #[test]
    fn refusal_names_the_field_and_the_setting() {
        let check_mount = |mount: &str, rules: &[InlineMountRule]| {
            let spec = JobSpec::from_yaml(&format!("command: a\nmounts: [{mount}]")).unwrap();
            check_mounts(&spec, rules).map_err(|(field, problem)| format!("{field}: {problem}"))
        };
        let nfs_mount = "{nfs: '10.0.0.4:/data', path: /data}";
        assert!(check_mount(nfs_mount, &[parse_rule("nfs:10.0.0.0/8")]).is_ok());
        let yaml = format!("command: a\nmounts: [{nfs_mount}]\nlogs: {{dir: /data/logs}}");
        let spec_with_logs_in_mount = JobSpec::from_yaml(&yaml).unwrap();
        let (field, _) =
            check_mounts(&spec_with_logs_in_mount, &[parse_rule("nfs:10.0.0.4")]).unwrap_err();
        assert_eq!(field, "logs.dir");
        let error = check_mount(nfs_mount, &[]).unwrap_err();
        assert!(error.starts_with("mounts[0].nfs: jobs may not mount from 10.0.0.4"), "{error}");
        assert!(error.contains("inline_mounts = [\"nfs:10.0.0.4\"]"), "{error}");
        assert!(check_mount("{name: data, path: /data}", &[]).is_ok());
    }
}
