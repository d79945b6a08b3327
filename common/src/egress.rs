//! The networks that the jobs of a pool may reach.

use minicbor::{Decode, Encode};
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// The maximum number of entries in a policy's `allow` list, and in its `deny` list.
pub const NETWORKS_MAX: usize = 256;

/// A network. IPv4 networks are stored as IPv4-mapped IPv6 networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cidr {
    /// The network's first address.
    pub address: Ipv6Addr,
    /// The prefix length, out of 128 bits.
    pub prefix: u8,
}

impl Cidr {
    /// The network of all addresses that differ from `address` only in their lowest `host_bits`
    /// bits.
    fn new(address: impl Into<IpAddr>, host_bits: u8) -> Cidr {
        let address = match address.into() {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let mask = u128::MAX.checked_shl(host_bits.into()).unwrap_or(0);
        Cidr { address: (address.to_bits() & mask).into(), prefix: 128 - host_bits }
    }

    /// The network that contains only `address`.
    fn single_host(address: IpAddr) -> Cidr {
        let host_bits = 0;
        Cidr::new(address, host_bits)
    }
}

impl FromStr for Cidr {
    type Err = String;

    fn from_str(text: &str) -> Result<Cidr, String> {
        let (address, prefix_len) = match text.split_once('/') {
            Some((address, prefix_len)) => (address, Some(prefix_len)),
            None => (text, None),
        };
        let syntax_hint = "write an IP address or a network such as 10.1.0.0/16";
        let address: IpAddr = address.parse().map_err(|_| syntax_hint)?;
        let address_bits: u8 = if address.is_ipv4() { 32 } else { 128 };
        let host_bits =
            prefix_len.map_or(Some(0), |digits| address_bits.checked_sub(digits.parse().ok()?));
        let network = Cidr::new(address, host_bits.ok_or(syntax_hint)?);
        if network.address == Cidr::single_host(address).address {
            Ok(network)
        } else {
            Err(format!("write {network} for the network, or {address} for the host"))
        }
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix_len = self.prefix;
        match self.address.to_ipv4_mapped() {
            // The first 96 bits of a mapped address are the fixed prefix `::ffff:0:0`.
            Some(address) => write!(f, "{address}/{}", prefix_len - 96),
            None => write!(f, "{}/{prefix_len}", self.address),
        }
    }
}

/// The networks that a pool's jobs may and may not reach. The most specific matching entry decides.
/// An address that matches no entry is allowed only if `allow` is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Policy {
    /// Networks that jobs may reach.
    #[n(0)]
    pub allow: Vec<String>,
    /// Networks that jobs may not reach.
    #[n(1)]
    pub deny: Vec<String>,
}

impl Policy {
    /// Whether the policy restricts nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.allow.is_empty() && self.deny.is_empty()
    }

    /// The policy as a table for longest-prefix matching: each network, and whether it is allowed.
    /// Every address matches some entry. Loopback addresses and `always_allowed_hosts` are allowed
    /// regardless of the policy.
    ///
    /// # Errors
    /// The first entry that is not a valid network.
    pub fn rules(
        &self,
        always_allowed_hosts: impl IntoIterator<Item = IpAddr>,
    ) -> Result<BTreeMap<Cidr, bool>, &str> {
        let any_v4 = Ipv4Addr::UNSPECIFIED;
        let any_v6 = Ipv6Addr::UNSPECIFIED;
        let v4_host_bits = 32;
        let v6_host_bits = 128;
        let catch_all_networks = [Cidr::new(any_v4, v4_host_bits), Cidr::new(any_v6, v6_host_bits)];
        let mut rules =
            BTreeMap::from(catch_all_networks.map(|network| (network, self.allow.is_empty())));
        for (list, is_allowed) in [(&self.allow, true), (&self.deny, false)] {
            for text in list {
                rules.insert(text.parse().map_err(|_| text.as_str())?, is_allowed);
            }
        }
        // Remove the entries for loopback addresses: a more specific one would override the entry
        // for 127.0.0.0/8 that is added next.
        rules.retain(|network, _| !network.address.to_canonical().is_loopback());
        let loopback_host_bits = 24;
        rules.insert(Cidr::new(Ipv4Addr::LOCALHOST, loopback_host_bits), true);
        // The unspecified address is allowed too, because a connection to it goes to this host.
        let local_addresses: [IpAddr; 3] =
            [any_v4.into(), any_v6.into(), Ipv6Addr::LOCALHOST.into()];
        rules.extend(
            always_allowed_hosts
                .into_iter()
                .chain(local_addresses)
                .map(|host| (Cidr::single_host(host), true)),
        );
        Ok(rules)
    }
}

impl fmt::Display for Policy {
    /// Completes the sentence "jobs ...".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&*self.allow.join(", "), &*self.deny.join(", ")) {
            ("", "") => write!(f, "can reach every network"),
            ("", deny) => write!(f, "cannot reach {deny}, except for their own nodes"),
            (allow, "") => write!(f, "can reach only their own nodes and {allow}"),
            (allow, deny) => write!(
                f,
                "can reach only their own nodes and {allow}, and not {deny} (the most specific \
                 entry decides)"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_normalized_or_refused() {
        let parse = |text: &str| text.parse::<Cidr>().map(|network| network.to_string());
        for (text, expected) in [
            ("10.0.0.1", "10.0.0.1/32"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("::/0", "::/0"),
            ("FD00:0::/8", "fd00::/8"),
            ("::ffff:10.0.0.0/104", "10.0.0.0/8"),
        ] {
            assert_eq!(parse(text).unwrap(), expected);
        }
        assert!(parse("10.1.2.3/16").unwrap_err().contains("write 10.1.0.0/16"));
        assert!(
            ["10.0.0.0/33", "pypi.org", "10.0.0.0/", ""].iter().all(|text| parse(text).is_err())
        );
    }
}
