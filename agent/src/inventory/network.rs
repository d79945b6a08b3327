//! Detects the addresses at which ranks on other nodes can reach this node.

use super::hardware::{read_attribute, sorted_entries};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use yard_common::limits::{CAPABILITIES_MAX, LABEL_BYTES_MAX};
use yard_core::command::{Capability, capability};
use yard_core::launch::{Interface, is_local_interface};

/// Returns a capability per subnet, and two that list the remaining addresses and interfaces.
/// `agent_address` is preferred, since it is known to work.
pub(super) fn detect(agent_address: Option<&str>) -> Vec<Capability> {
    let agent_address = agent_address.and_then(|text| text.parse().ok());
    let entries = getifaddrs().into_iter().flatten();
    let addresses: Vec<(String, IpAddr, u8)> =
        entries.filter_map(|entry| reachable_address(&entry, agent_address)).collect();
    let ips: BTreeSet<IpAddr> = addresses.iter().map(|(_, address, _)| *address).collect();
    let mut capabilities =
        subnet_capabilities(addresses.iter().cloned(), agent_address, Path::new("/sys"));
    let lists = [other_addresses(ips, &capabilities), other_interfaces(&addresses, &capabilities)];
    capabilities.extend(lists.into_iter().flatten());
    capabilities
}

/// The interfaces that no subnet's capability names. A job may select one of them.
fn other_interfaces(
    addresses: &[(String, IpAddr, u8)],
    subnets: &[Capability],
) -> Option<Capability> {
    let is_reported =
        |name: &str| subnets.iter().any(|subnet| subnet.found.split(' ').nth(1) == Some(name));
    let unreported = addresses.iter().filter(|(name, ..)| !is_reported(name));
    list_capability(
        capability::INTERFACES,
        unreported.map(|(name, address, _)| format!("{name}={address}")),
    )
}

/// The addresses that no subnet's capability names. A file server must allow each of them.
fn other_addresses(ips: BTreeSet<IpAddr>, subnets: &[Capability]) -> Option<Capability> {
    let is_reported = |address: &String| {
        subnets.iter().any(|subnet| subnet.found.split(' ').next() == Some(address.as_str()))
    };
    let unreported = ips.iter().map(IpAddr::to_string).filter(|address| !is_reported(address));
    list_capability(capability::ADDRESSES, unreported)
}

/// A capability that lists as many entries as fit; `None` if there are none.
fn list_capability(name: &str, entries: impl Iterator<Item = String>) -> Option<Capability> {
    let mut found = String::new();
    for entry in entries {
        let separator = if found.is_empty() { "" } else { " " };
        if found.len() + separator.len() + entry.len() <= LABEL_BYTES_MAX {
            found = found + separator + &entry;
        }
    }
    (!found.is_empty()).then(|| Capability { name: name.into(), found: found.into(), lacks: None })
}

/// Returns the interface name, address and prefix length, if other nodes may reach the address.
fn reachable_address(
    entry: &InterfaceAddress,
    agent_address: Option<IpAddr>,
) -> Option<(String, IpAddr, u8)> {
    let is_up = entry.flags.contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING);
    let address = entry.address.as_ref()?;
    let mask = entry.netmask.as_ref()?;
    let (address, prefix_len): (IpAddr, u32) = match address.as_sockaddr_in() {
        Some(address) => (address.ip().into(), u32::from(mask.as_sockaddr_in()?.ip()).count_ones()),
        None => {
            let mask = u128::from(mask.as_sockaddr_in6()?.ip());
            (address.as_sockaddr_in6()?.ip().into(), mask.count_ones())
        }
    };
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let is_host_internal =
        is_local_interface(&entry.interface_name) && Some(address) != agent_address;
    let is_reachable = is_up && !address.is_loopback() && !is_link_local && !is_host_internal;
    is_reachable
        .then(|| (entry.interface_name.clone(), address, u8::try_from(prefix_len).unwrap_or(0)))
}

/// Returns one capability per subnet, for its best interface.
fn subnet_capabilities(
    addresses: impl Iterator<Item = (String, IpAddr, u8)>,
    agent_address: Option<IpAddr>,
    sys: &Path,
) -> Vec<Capability> {
    let interface = |(name, address, prefix): (String, IpAddr, u8)| {
        let interface_dir = sys.join("class/net").join(&name);
        let devices = sorted_entries(&interface_dir.join("device/infiniband"));
        Interface {
            speed_mbit: speed_mbit(&interface_dir),
            rdma: devices.into_iter().next().map(Into::into),
            name: name.into(),
            address,
            prefix,
        }
    };
    let mut interfaces: Vec<Interface> = addresses.map(interface).collect();
    // In each subnet, prefer the fastest interface, then the agent's. The sort is stable, and the
    // kernel lists the primary interface and address first. Others may need policy routing.
    interfaces.sort_by_key(|interface| {
        (Reverse(interface.speed_mbit), Some(interface.address) != agent_address)
    });
    let mut capabilities: Vec<Capability> = interfaces.iter().map(Interface::capability).collect();
    capabilities.sort_by(|a, b| a.name.cmp(&b.name));
    capabilities.dedup_by(|next, first| next.name == first.name);
    capabilities.truncate(CAPABILITIES_MAX / 2);
    capabilities
}

/// Megabits per second; 0 if unknown. Virtual interfaces report arbitrary speeds, so only those
/// with a device, or stacked on others like a bond, are trusted.
fn speed_mbit(interface_dir: &Path) -> u32 {
    let is_physical = interface_dir.join("device").exists()
        || sorted_entries(interface_dir).iter().any(|name| name.starts_with("lower_"));
    let speed = read_attribute(&interface_dir.join("speed")).filter(|_| is_physical);
    speed.and_then(|speed| speed.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_second_address_in_a_subnet_is_reported_separately() {
        let extra_addresses = |ips: &[&str]| {
            let on_eth0 = |ip: &&str| ("eth0".to_string(), ip.parse().unwrap(), 24);
            let parsed = ips.iter().map(|ip| ip.parse().unwrap()).collect();
            let subnets = subnet_capabilities(ips.iter().map(on_eth0), None, Path::new("/nowhere"));
            other_addresses(parsed, &subnets)
        };
        let extra = extra_addresses(&["10.0.0.5", "10.0.0.17", "10.1.0.1"]).unwrap();
        assert_eq!((&*extra.name, &*extra.found), ("network", "10.0.0.17"));
        assert_eq!(extra_addresses(&["10.0.0.5", "10.1.0.1"]), None);
    }

    #[test]
    fn ties_go_to_the_interface_of_the_agent_or_else_the_first() {
        let reported = |agent_address: Option<&str>| {
            let addresses = [("ens5", "10.9.0.200"), ("ens6", "10.9.0.17"), ("ens7", "10.9.0.90")];
            let addresses = addresses.map(|(name, ip)| (name.to_string(), ip.parse().unwrap(), 24));
            let agent_address = agent_address.map(|agent_address| agent_address.parse().unwrap());
            subnet_capabilities(addresses.into_iter(), agent_address, Path::new("/nowhere"))
                .remove(0)
                .found
        };
        assert_eq!(&*reported(Some("10.9.0.90")), "10.9.0.90 ens7 0");
        assert_eq!(&*reported(None), "10.9.0.200 ens5 0");
    }

    #[test]
    fn the_fastest_interface_of_each_subnet_is_reported() {
        let sys = tempfile::tempdir().unwrap();
        let add_interface = |name: &str, parts: &[&str], speed: &str| {
            let interface_dir = sys.path().join("class/net").join(name);
            fs::create_dir_all(&interface_dir).unwrap();
            parts.iter().for_each(|part| fs::create_dir_all(interface_dir.join(part)).unwrap());
            fs::write(interface_dir.join("speed"), speed).unwrap();
        };
        add_interface("eth0", &["device"], "1000\n");
        add_interface("eth1", &["device/infiniband/mlx5_0"], "25000\n");
        add_interface("bond0", &["lower_eth2"], "50000\n");
        add_interface("tun0", &[], "10000\n");
        add_interface("ens3", &["device"], "-1\n");
        let addresses = [
            ("eth0", "10.0.0.1", 24),
            ("eth1", "10.0.0.2", 24),
            ("bond0", "10.1.0.1", 16),
            ("tun0", "10.2.0.1", 32),
            ("ens3", "fd00::1", 64),
        ];
        let addresses =
            addresses.map(|(name, ip, prefix)| (name.to_string(), ip.parse().unwrap(), prefix));
        let subnets = subnet_capabilities(addresses.into_iter(), None, sys.path());
        let summary: Vec<String> =
            subnets.iter().map(|subnet| format!("{} {}", subnet.name, subnet.found)).collect();
        assert_eq!(
            summary,
            [
                "network.10.0.0.0/24 10.0.0.2 eth1 25000 mlx5_0",
                "network.10.1.0.0/16 10.1.0.1 bond0 50000",
                "network.10.2.0.1/32 10.2.0.1 tun0 0",
                "network.fd00::/64 fd00::1 ens3 0",
            ]
        );
    }

    #[test]
    fn further_interfaces_of_a_subnet_are_reported_by_name() {
        let addresses = [("ens5", "10.9.0.200"), ("ens5", "10.9.0.201"), ("ens6", "10.9.0.17")];
        let addresses =
            addresses.map(|(name, ip)| (name.to_string(), ip.parse::<IpAddr>().unwrap(), 24));
        let subnets = subnet_capabilities(addresses.iter().cloned(), None, Path::new("/nowhere"));
        assert_eq!(&*other_interfaces(&addresses, &subnets).unwrap().found, "ens6=10.9.0.17");
        assert_eq!(other_interfaces(&addresses[..2], &subnets), None);
    }
}
