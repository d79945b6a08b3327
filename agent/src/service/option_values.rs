//! The values in the agent's configuration file that have their own syntax.

use std::net::{IpAddr, SocketAddr};
use yard_common::spec::text::{AbsPath, Name};

/// The maximum length of a DNS host name.
const HOST_BYTES_MAX: usize = 253;
/// The maximum length of a volume program's path, which is part of the node's inventory.
pub(super) const VOLUME_PROGRAM_PATH_BYTES_MAX: usize = 128;

/// The name or the GID of a Unix group.
pub(super) struct GroupName(pub(super) String);

impl std::str::FromStr for GroupName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<GroupName, &'static str> {
        let text = text.trim();
        if text.is_empty() || text.contains([':', ',']) || text.contains(char::is_control) {
            return Err("expected one group name or GID");
        }
        Ok(GroupName(text.into()))
    }
}

/// A Python package index: a URL or an absolute path.
pub(super) struct PackageIndex(pub(super) String);

impl std::str::FromStr for PackageIndex {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PackageIndex, &'static str> {
        let text = text.trim();
        let is_url = ["https://", "http://"].iter().any(|scheme| text.starts_with(scheme));
        let is_single_word = !text.contains(char::is_whitespace);
        if is_single_word && (is_url || text.starts_with('/')) {
            Ok(PackageIndex(text.into()))
        } else {
            Err("expected a URL or an absolute path")
        }
    }
}

/// A node's host name or IP address, without a port. Ranks get it as `MASTER_ADDR`.
pub(super) struct Host(pub(super) String);

impl std::str::FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Host, &'static str> {
        let text = text.trim();
        match text.parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => {
                return Err("a wildcard address is not allowed");
            }
            Ok(_) => return Ok(Host(text.into())),
            Err(_) if text.contains("://") => return Err("a URL scheme is not allowed"),
            Err(_) if text.contains(':') => return Err("a port is not allowed"),
            Err(_) => {}
        }
        let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let has_valid_start = text.starts_with(|character: char| character.is_ascii_alphanumeric());
        if has_valid_start && text.len() <= HOST_BYTES_MAX && text.bytes().all(is_valid_byte) {
            Ok(Host(text.into()))
        } else {
            Err("not a valid host name")
        }
    }
}

/// The `listen` setting: an address, or `none`.
pub(super) struct ListenAddress(pub(super) Option<SocketAddr>);

impl std::str::FromStr for ListenAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ListenAddress, &'static str> {
        match text.trim() {
            "none" => Ok(ListenAddress(None)),
            text => match text.parse() {
                Ok(address) => Ok(ListenAddress(Some(address))),
                Err(_) => Err("expected an address with a port, or \"none\""),
            },
        }
    }
}

impl std::fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.0 {
            Some(address) => address.fmt(f),
            None => f.write_str("none"),
        }
    }
}

/// A coordinator's address, as `host:port`.
pub(super) struct HostPort(pub(super) String);

impl std::str::FromStr for HostPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<HostPort, &'static str> {
        let text = text.trim();
        if text.contains("://") {
            return Err("a URL scheme is not allowed");
        }
        let (host, port) = text.rsplit_once(':').ok_or("the port is missing")?;
        if port.parse::<u16>().ok().is_none_or(|port| port == 0) {
            return Err("the port is missing or invalid");
        }
        // An IPv6 address is enclosed in brackets.
        let ipv6_host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        ipv6_host.unwrap_or(host).parse::<Host>().map(|_| HostPort(text.into()))
    }
}

/// An entry of `volume_programs`.
pub(super) struct VolumeProgram {
    pub(super) name: String,
    pub(super) path: String,
}

impl std::str::FromStr for VolumeProgram {
    type Err = String;

    fn from_str(text: &str) -> Result<VolumeProgram, String> {
        let (name, path) = text.split_once('=').ok_or("missing =")?;
        let name: Name = name.trim().parse()?;
        let path: AbsPath = path.trim().parse()?;
        if path.as_str().len() > VOLUME_PROGRAM_PATH_BYTES_MAX {
            return Err(format!("the path is longer than {VOLUME_PROGRAM_PATH_BYTES_MAX} bytes"));
        }
        Ok(VolumeProgram { name: name.to_string(), path: path.to_string() })
    }
}
