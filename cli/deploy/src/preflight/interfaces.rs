//! A host's IP addresses, in the order of preference, from the output of `ip -o`.

use super::records;
use std::net::IpAddr;

/// Name prefixes of the interfaces of container and VM networks, which exist only inside a host.
const INTERNAL_INTERFACE_PREFIXES: [&str; 13] = [
    "docker", "br-", "veth", "virbr", "podman", "lxcbr", "lxdbr", "cni", "flannel", "cali",
    "cilium", "kube-", "tunl",
];

/// The usable addresses in the output of `facts.sh`, the script that inspects a host. IPv4 comes
/// before IPv6. Within each, the source address of the default route comes first, and IP over
/// InfiniBand comes last.
pub(super) fn addresses(output: &str) -> Vec<IpAddr> {
    let lines = |wanted_key: &'static str| {
        records(output).filter(move |(key, _)| *key == wanted_key).map(|(_, value)| value)
    };
    let routes: Vec<_> = lines("default_route").collect();
    let mut keyed_addresses = Vec::new();
    for line in lines("address") {
        let Some((interface, address)) = parse_address(&line) else { continue };
        let route_index = routes.iter().position(|route| field(route, "dev") == Some(interface));
        let is_internal =
            INTERNAL_INTERFACE_PREFIXES.iter().any(|prefix| interface.starts_with(prefix));
        if !is_routable(address) || (is_internal && route_index.is_none()) {
            continue;
        }
        let route_source = route_index.and_then(|index| field(&routes[index], "src")?.parse().ok());
        let is_route_source = route_source == Some(address);
        let is_infiniband = interface.starts_with("ib");
        let sort_key =
            (address.is_ipv6(), route_index.unwrap_or(usize::MAX), !is_route_source, is_infiniband);
        if keyed_addresses.iter().all(|(_, other)| *other != address) {
            keyed_addresses.push((sort_key, address));
        }
    }
    keyed_addresses.sort_by_key(|(sort_key, _)| *sort_key);
    keyed_addresses.into_iter().map(|(_, address)| address).collect()
}

/// Whether another host could use the address to reach this machine.
pub(super) fn is_routable(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !is_link_local && !address.is_loopback() && !address.is_unspecified()
}

/// Whether the address is not routed on the internet. This includes 100.64.0.0/10 (RFC 6598).
pub(super) fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            address.is_private() || matches!(address.octets(), [100, 64..128, ..])
        }
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Parses a line such as `2: eth0    inet 10.0.0.4/24 brd ...`, unless the address is short-lived.
fn parse_address(line: &str) -> Option<(&str, IpAddr)> {
    let fields: Vec<_> = line.split_whitespace().collect();
    if fields.contains(&"temporary") || fields.contains(&"deprecated") {
        return None;
    }
    Some((fields.get(1)?, fields.get(3)?.split('/').next()?.parse().ok()?))
}

/// The word that follows `name` in a route.
fn field<'a>(route: &'a str, name: &str) -> Option<&'a str> {
    route.split_whitespace().skip_while(|word| *word != name).nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_route_comes_first_and_internal_networks_are_left_out() {
        let output = "\
default_route default via 10.0.0.1 dev br-lan proto dhcp src 10.0.0.5 metric 100
address 1: lo    inet 127.0.0.1/8 scope host lo
address 2: ib0    inet 10.9.0.4/16 scope global ib0
address 3: docker0    inet 172.17.0.1/16 scope global docker0
address 4: br-lan    inet6 2001:db8::9/64 scope global temporary dynamic
address 4: br-lan    inet6 2001:db8::4/64 scope global
address 4: br-lan    inet 10.0.0.4/24 scope global br-lan
address 4: br-lan    inet 10.0.0.5/24 scope global secondary br-lan
address 5: usb0    inet 169.254.3.1/24 scope global usb0
address 6: eth1    inet 192.168.1.4/24 scope global eth1";
        let found: Vec<_> = addresses(output).iter().map(IpAddr::to_string).collect();
        assert_eq!(found, ["10.0.0.5", "10.0.0.4", "192.168.1.4", "10.9.0.4", "2001:db8::4"]);
    }
}
