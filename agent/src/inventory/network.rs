//! Detects the addresses at which ranks on other nodes can reach this node.

use super::hardware::{read_attribute, sorted_file_names};
use crate::limits::{EXTRA_ADDRESS_CAPABILITIES_MAX, SUBNETS_MAX};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use yard_core::command::capability::{self, list_capabilities};
use yard_core::command::{Capability, Interface, fit_capabilities};
use yard_core::launch::is_container_or_vm_interface;

/// An IP address of one of this node's interfaces.
#[derive(Clone)]
struct LocalAddress {
    interface_name: String,
    ip: IpAddr,
    /// The length of the subnet's prefix, in bits.
    prefix_len: u8,
}

/// Returns a capability per subnet, which names one interface and address. Further capabilities
/// list the *extra* addresses and interfaces: those that no subnet's capability names. Among
/// equally fast interfaces, the one with `agent_address` is preferred, since that address is known
/// to work.
pub(super) fn detect(agent_address: Option<&str>) -> Vec<Capability> {
    let agent_address = agent_address.and_then(|text| text.parse().ok());
    let entries = getifaddrs().into_iter().flatten();
    let addresses: Vec<LocalAddress> =
        entries.filter_map(|entry| reachable_address(&entry, agent_address)).collect();
    let ips: BTreeSet<IpAddr> = addresses.iter().map(|address| address.ip).collect();
    let mut capabilities =
        subnet_capabilities(addresses.iter().cloned(), agent_address, Path::new("/sys"));
    let lists = [
        extra_address_capabilities(ips, &capabilities),
        extra_interface_capabilities(&addresses, &capabilities),
    ];
    for list in lists {
        capabilities.extend(list.into_iter().take(EXTRA_ADDRESS_CAPABILITIES_MAX));
    }
    capabilities
}

/// The capabilities that list the interfaces that are not in any of the `subnets` capabilities. A
/// job may select one of them.
fn extra_interface_capabilities(
    addresses: &[LocalAddress],
    subnets: &[Capability],
) -> Vec<Capability> {
    let reported: BTreeSet<Box<str>> =
        subnets.iter().filter_map(Interface::from_capability).map(|subnet| subnet.name).collect();
    let unreported =
        addresses.iter().filter(|address| !reported.contains(&*address.interface_name));
    list_capabilities(
        capability::EXTRA_INTERFACES,
        unreported.map(|address| format!("{}={}", address.interface_name, address.ip)),
    )
}

/// The capabilities that list the addresses that are not in any of the `subnets` capabilities. A
/// file server needs the list, because this node may connect from any of its addresses.
fn extra_address_capabilities(
    mut ips: BTreeSet<IpAddr>,
    subnets: &[Capability],
) -> Vec<Capability> {
    for subnet in subnets.iter().filter_map(Interface::from_capability) {
        ips.remove(&subnet.address);
    }
    list_capabilities(capability::EXTRA_ADDRESSES, ips.iter().map(IpAddr::to_string))
}

/// Converts an entry of `getifaddrs`. Returns `None` if other nodes cannot reach its address.
fn reachable_address(
    entry: &InterfaceAddress,
    agent_address: Option<IpAddr>,
) -> Option<LocalAddress> {
    let is_up = entry.flags.contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING);
    let address = entry.address.as_ref()?;
    let mask = entry.netmask.as_ref()?;
    let (ip, prefix_len): (IpAddr, u32) = match address.as_sockaddr_in() {
        Some(ipv4_address) => {
            (ipv4_address.ip().into(), u32::from(mask.as_sockaddr_in()?.ip()).count_ones())
        }
        None => {
            let mask = u128::from(mask.as_sockaddr_in6()?.ip());
            (address.as_sockaddr_in6()?.ip().into(), mask.count_ones())
        }
    };
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let is_host_internal =
        is_container_or_vm_interface(&entry.interface_name) && Some(ip) != agent_address;
    let is_reachable = is_up && !ip.is_loopback() && !is_link_local && !is_host_internal;
    is_reachable.then(|| LocalAddress {
        interface_name: entry.interface_name.clone(),
        ip,
        prefix_len: u8::try_from(prefix_len).unwrap_or(0),
    })
}

/// Returns one capability per subnet, for its best interface.
fn subnet_capabilities(
    addresses: impl Iterator<Item = LocalAddress>,
    agent_address: Option<IpAddr>,
    sysfs_root: &Path,
) -> Vec<Capability> {
    let describe_interface = |LocalAddress { interface_name, ip, prefix_len }| {
        let interface_dir = sysfs_root.join("class/net").join(&interface_name);
        let rdma_devices = sorted_file_names(&interface_dir.join("device/infiniband"));
        Interface {
            speed_mbit: read_speed_mbit(&interface_dir),
            rdma_device: rdma_devices.into_iter().next().map(Into::into),
            name: interface_name.into(),
            address: ip,
            prefix_len,
        }
    };
    let mut interfaces: Vec<Interface> = addresses.map(describe_interface).collect();
    // In each subnet, prefer the fastest interface, then the one with the agent's address, then the
    // primary one, since the others may need policy routing. The kernel lists the primary interface
    // and address first, and the sorts are stable.
    interfaces.sort_by_key(|interface| {
        (Reverse(interface.speed_mbit), Some(interface.address) != agent_address)
    });
    // Of several capabilities for one subnet, the first is kept.
    let capabilities = interfaces.iter().map(Interface::to_capability).collect();
    let agent_address = agent_address.map(|address| address.to_string()).unwrap_or_default();
    fit_capabilities(capabilities, &agent_address, SUBNETS_MAX).into()
}

/// Megabits per second; 0 if unknown. Virtual interfaces report arbitrary speeds, so only those
/// with a device, or stacked on others like a bond, are trusted.
fn read_speed_mbit(interface_dir: &Path) -> u32 {
    let is_speed_reliable = interface_dir.join("device").exists()
        || sorted_file_names(interface_dir).iter().any(|name| name.starts_with("lower_"));
    let speed = read_attribute(&interface_dir.join("speed")).filter(|_| is_speed_reliable);
    speed.and_then(|speed| speed.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn local_address(interface_name: &str, ip: &str, prefix_len: u8) -> LocalAddress {
        LocalAddress { interface_name: interface_name.into(), ip: ip.parse().unwrap(), prefix_len }
    }

    #[test]
    fn a_second_address_in_a_subnet_is_reported_separately() {
        let extra_addresses = |ips: &[&str]| {
            let on_eth0 = |ip: &&str| local_address("eth0", ip, 24);
            let parsed_ips = ips.iter().map(|ip| ip.parse().unwrap()).collect();
            let subnets = subnet_capabilities(ips.iter().map(on_eth0), None, Path::new("/nowhere"));
            extra_address_capabilities(parsed_ips, &subnets)
        };
        let capability = extra_addresses(&["10.0.0.5", "10.0.0.17", "10.1.0.1"]).remove(0);
        assert_eq!((&*capability.name, &*capability.details), ("network", "10.0.0.17"));
        assert_eq!(extra_addresses(&["10.0.0.5", "10.1.0.1"]), []);
    }

    #[test]
    fn equal_speeds_prefer_the_agent_address_and_then_the_first_interface() {
        let reported_interface = |agent_address: Option<&str>| {
            let addresses = [("ens5", "10.9.0.200"), ("ens6", "10.9.0.17"), ("ens7", "10.9.0.90")];
            let addresses = addresses.map(|(name, ip)| local_address(name, ip, 24));
            let agent_address = agent_address.map(|text| text.parse().unwrap());
            let mut subnets =
                subnet_capabilities(addresses.into_iter(), agent_address, Path::new("/nowhere"));
            subnets.remove(0).details
        };
        assert_eq!(&*reported_interface(Some("10.9.0.90")), "10.9.0.90 ens7 0");
        assert_eq!(&*reported_interface(None), "10.9.0.200 ens5 0");
    }

    #[test]
    fn the_fastest_interface_of_each_subnet_is_reported() {
        let sysfs_dir = tempfile::tempdir().unwrap();
        let add_interface = |name: &str, subdirs: &[&str], speed_mbit: &str| {
            let interface_dir = sysfs_dir.path().join("class/net").join(name);
            fs::create_dir_all(&interface_dir).unwrap();
            for subdir in subdirs {
                fs::create_dir_all(interface_dir.join(subdir)).unwrap();
            }
            fs::write(interface_dir.join("speed"), speed_mbit).unwrap();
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
        let addresses = addresses.map(|(name, ip, prefix_len)| local_address(name, ip, prefix_len));
        let subnets = subnet_capabilities(addresses.into_iter(), None, sysfs_dir.path());
        let summary: Vec<String> =
            subnets.iter().map(|subnet| format!("{} {}", subnet.name, subnet.details)).collect();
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
    fn extra_interfaces_of_a_subnet_are_reported_by_name() {
        let addresses = [("ens5", "10.9.0.200"), ("ens5", "10.9.0.201"), ("ens6", "10.9.0.17")];
        let addresses = addresses.map(|(name, ip)| local_address(name, ip, 24));
        let subnets = subnet_capabilities(addresses.iter().cloned(), None, Path::new("/nowhere"));
        assert_eq!(
            &*extra_interface_capabilities(&addresses, &subnets)[0].details,
            "ens6=10.9.0.17"
        );
        assert_eq!(extra_interface_capabilities(&addresses[..2], &subnets), []);
    }
}
