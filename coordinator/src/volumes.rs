//! Volumes that jobs describe themselves: only those of servers that an operator allows.
//!
//! A node mounts with the rights of root, and a server may trust it by its address. So who may
//! submit jobs must not choose the server.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use yard_common::spec::JobSpec;

/// Servers from which any job may mount: `nfs:10.0.0.0/8`, `nfs:*.corp.example`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowedServers(Servers);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Servers {
    /// Addresses that begin with so many bits of this one.
    Network(IpAddr, u8),
    /// A name.
    Host(String),
    /// All names that end so.
    Domain(String),
}

impl FromStr for AllowedServers {
    type Err = String;

    fn from_str(text: &str) -> Result<AllowedServers, String> {
        let servers = text.strip_prefix("nfs:").filter(|servers| !servers.is_empty());
        let servers =
            servers.ok_or("expected nfs: followed by a network, an address or a host name")?;
        if let Some(domain) = servers.strip_prefix('*') {
            return if domain.len() > 1 && domain.starts_with('.') && !domain.contains('*') {
                Ok(AllowedServers(Servers::Domain(domain.to_ascii_lowercase())))
            } else {
                Err(format!("{servers:?} is not a domain pattern such as *.corp.example"))
            };
        }
        let (address, bits) =
            servers.split_once('/').map_or((servers, None), |(a, b)| (a, Some(b)));
        let Ok(address) = address.parse::<IpAddr>() else {
            return match bits {
                None => Ok(AllowedServers(Servers::Host(servers.to_ascii_lowercase()))),
                Some(_) => Err(format!("{address:?} is not an IP address")),
            };
        };
        let most = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.map_or(Ok(most), str::parse).ok().filter(|bits| *bits <= most);
        let bits = bits.ok_or_else(|| format!("the prefix length must be from 0 to {most}"))?;
        Ok(AllowedServers(Servers::Network(address, bits)))
    }
}

impl fmt::Display for AllowedServers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Servers::Network(address, bits) => write!(f, "nfs:{address}/{bits}"),
            Servers::Host(name) => write!(f, "nfs:{name}"),
            Servers::Domain(domain) => write!(f, "nfs:*{domain}"),
        }
    }
}

impl AllowedServers {
    /// Whether a server is one of them. A name is not looked up: it may be another one's tomorrow.
    fn has(&self, server: &str) -> bool {
        let plain = server.trim_start_matches('[').trim_end_matches(']');
        let name = plain.to_ascii_lowercase();
        match (&self.0, plain.parse::<IpAddr>()) {
            (Servers::Network(network, bits), Ok(address)) => is_within(*network, *bits, address),
            (Servers::Host(host), _) => name == *host,
            (Servers::Domain(domain), Err(_)) => name.ends_with(domain.as_str()),
            (Servers::Network(..), Err(_)) | (Servers::Domain(_), Ok(_)) => false,
        }
    }
}

fn is_within(network: IpAddr, bits: u8, address: IpAddr) -> bool {
    let bits = u32::from(bits);
    match (network, address) {
        (IpAddr::V4(network), IpAddr::V4(address)) => {
            let differs = network.to_bits() ^ address.to_bits();
            differs.leading_zeros() >= bits
        }
        (IpAddr::V6(network), IpAddr::V6(address)) => {
            let differs = network.to_bits() ^ address.to_bits();
            differs.leading_zeros() >= bits
        }
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}

/// A field of a job file, and what is wrong with it.
type Problem = (String, String);

/// Whether a job may mount what it describes.
pub(crate) fn check(spec: &JobSpec, allowed: &[AllowedServers]) -> Result<(), Problem> {
    let logs = spec.logs.dir.as_ref().map(|dir| dir.as_str());
    for (at, mount) in spec.mounts.iter().enumerate() {
        if logs.is_some_and(|dir| mount.covers(dir)) {
            let problem = format!(
                "{} is visible only to the job's processes, but the agent exports the logs: \
                 name a directory that the nodes have",
                mount.path
            );
            return Err(("logs.dir".into(), problem));
        }
        // An operator has described one that has a name.
        let Some(export) = &mount.nfs else { continue };
        let server = &export.server;
        if !allowed.iter().any(|servers| servers.has(server)) {
            let problem = format!(
                "jobs may not mount from {server}; an operator allows it with inline_mounts = \
                 [\"nfs:{server}\"] in coordinator.toml, on all coordinators"
            );
            return Err((format!("mounts[{at}].nfs"), problem));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(text: &str) -> AllowedServers {
        text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn servers_are_known_by_network_name_and_domain() {
        for (allowed, server, is_allowed) in [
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
            assert_eq!(servers(allowed).has(server), is_allowed, "{allowed} {server}");
            assert_eq!(servers(&servers(allowed).to_string()), servers(allowed));
        }
        for bad in ["10.0.0.0/8", "nfs:", "nfs:10.0.0.0/33", "nfs:nas/8", "nfs:*", "nfs:*.*.x"] {
            assert!(bad.parse::<AllowedServers>().is_err(), "{bad}");
        }
    }

    #[test]
    fn what_is_refused_names_the_setting() {
        let job = |mount: &str| JobSpec::from_yaml(&format!("command: a\nmounts: [{mount}]"));
        let check = |mount: &str, allowed: &[AllowedServers]| {
            check(&job(mount).unwrap(), allowed).map_err(|(field, why)| format!("{field}: {why}"))
        };
        let nfs = "{nfs: '10.0.0.4:/data', path: /data}";
        assert!(check(nfs, &[servers("nfs:10.0.0.0/8")]).is_ok());
        let yaml = format!("command: a\nmounts: [{nfs}]\nlogs: {{dir: /data/logs}}");
        let refused = super::check(&JobSpec::from_yaml(&yaml).unwrap(), &[servers("nfs:10.0.0.4")]);
        assert_eq!(refused.unwrap_err().0, "logs.dir");
        let error = check(nfs, &[]).unwrap_err();
        assert!(error.starts_with("mounts[0].nfs: jobs may not mount from 10.0.0.4"), "{error}");
        assert!(error.contains("inline_mounts = [\"nfs:10.0.0.4\"]"), "{error}");
        assert!(check("{name: data, path: /data}", &[]).is_ok());
    }
}
