//! Chooses the network of a gang: a subnet in which every node has an address, preferring RDMA and
//! then speed. Nodes that are connected by routers have no such subnet, so the gang uses the
//! addresses of their agents. It also uses those addresses if the best subnets tie.

use crate::command::capability::{EXTRA_INTERFACES, list_entries};
use crate::command::interface::SUBNET_PREFIX;
use crate::command::{Capability, Interface};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

/// The name prefixes of the bridges of container and VM runtimes.
pub const BRIDGE_PREFIXES: [&str; 6] = ["docker", "virbr", "cni", "podman", "lxc", "flannel"];

/// Whether an interface leads only to the containers and VMs of its node, judging by its name. Such
/// interfaces have the same addresses on all nodes.
#[must_use]
pub fn is_container_or_vm_interface(name: &str) -> bool {
    // Interfaces to real networks sometimes have these prefixes too. So they are not in
    // `BRIDGE_PREFIXES`, which the shim also uses to exclude interfaces from MPI traffic.
    let ambiguous_prefixes = ["br-", "veth", "vnet"];
    BRIDGE_PREFIXES.iter().chain(&ambiguous_prefixes).any(|prefix| name.starts_with(prefix))
}

/// The address and interfaces of a gang's node, as its agent reported them.
#[derive(Clone, Copy, Debug)]
pub struct NodeNetworkInfo<'a> {
    /// The address at which other nodes reach its agent.
    pub address: &'a str,
    /// The node's capabilities, sorted by name.
    pub capabilities: &'a [Capability],
}

impl NodeNetworkInfo<'_> {
    /// The node's preferred interface in a subnet, which is the one that the subnet's capability
    /// describes. `capability_name` identifies the subnet.
    fn preferred_interface(&self, capability_name: &str) -> Option<Interface> {
        let index = self
            .capabilities
            .binary_search_by(|capability| (*capability.name).cmp(capability_name))
            .ok()?;
        Interface::from_capability(&self.capabilities[index])
    }

    /// The node's interface called `name` in a subnet, even if it is not the preferred one there.
    /// `capability_name` identifies the subnet.
    fn named_interface(&self, capability_name: &str, name: &str) -> Option<Interface> {
        let preferred = self.preferred_interface(capability_name)?;
        if *preferred.name == *name {
            return Some(preferred);
        }
        // This capability lists the other interfaces, as in `eth1=10.0.0.7 eth2=10.0.0.8`.
        let addresses = list_entries(self.capabilities, EXTRA_INTERFACES).filter_map(|entry| {
            entry.strip_prefix(name)?.strip_prefix('=')?.parse::<IpAddr>().ok()
        });
        addresses
            .map(|address| Interface { name: name.into(), address, rdma_device: None, ..preferred })
            .find(|interface| interface.subnet() == preferred.subnet())
    }

    /// The route that uses the address of the node's agent, and the interface with that address.
    fn agent_route(&self) -> Route {
        let address = self.address.parse().ok();
        let mut interfaces = self.capabilities.iter().filter_map(Interface::from_capability);
        let agent_interface = interfaces.find(|interface| Some(interface.address) == address);
        let (interface, rdma_device) =
            agent_interface.map(|interface| (interface.name, interface.rdma_device)).unzip();
        Route { address: self.address.into(), interface, rdma_device: rdma_device.flatten() }
    }

    fn is_loopback(&self) -> bool {
        is_loopback(self.address)
    }
}

/// Whether an address refers to the local machine.
pub(super) fn is_loopback(address: &str) -> bool {
    address == "localhost" || address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// How the ranks of a node communicate with those of other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The address at which the other nodes reach this one.
    pub address: Box<str>,
    /// The interface that has the address, if known.
    pub interface: Option<Box<str>>,
    /// The RDMA device of that interface.
    pub rdma_device: Option<Box<str>>,
}

/// The network of a gang.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// The chosen subnet, which all nodes share, such as `10.0.0.0/24`. `None` if there is no such
    /// subnet, the best ones tie, or none is needed.
    pub subnet: Option<Box<str>>,
    /// A route for each node, in the order of the gang.
    pub routes: Vec<Route>,
}

impl Network {
    /// Chooses the network of a gang. `requested_interface` is the interface that its job names, if
    /// any.
    #[must_use]
    pub fn choose(nodes: &[NodeNetworkInfo<'_>], requested_interface: Option<&str>) -> Network {
        let agent_network = || Network {
            subnet: None,
            routes: nodes.iter().map(NodeNetworkInfo::agent_route).collect(),
        };
        let [first_node, _, ..] = nodes else { return agent_network() };
        if nodes.iter().all(NodeNetworkInfo::is_loopback) {
            return agent_network();
        }
        let capability_names = first_node.capabilities.iter().map(|capability| &*capability.name);
        let subnet_capability_names =
            capability_names.filter(|name| name.starts_with(SUBNET_PREFIX));
        let shared_subnets = subnet_capability_names.filter_map(|capability_name| {
            SharedSubnet::find(capability_name, nodes, requested_interface)
        });
        let mut shared_subnets: Vec<SharedSubnet<'_>> = shared_subnets.collect();
        shared_subnets.sort_by_cached_key(SharedSubnet::sort_key);
        // If no speeds are known, a VPN is indistinguishable from a physical link, and the two tie.
        // So if another subnet ties with the best one, choose neither, and use the agents'
        // addresses.
        let is_ambiguous = requested_interface.is_none()
            && shared_subnets.iter().skip(1).any(|other| shared_subnets[0].ties_with(other));
        let best_subnet = shared_subnets.into_iter().next().filter(|_| !is_ambiguous);
        best_subnet.map_or_else(agent_network, SharedSubnet::into_network)
    }

    /// The interfaces of all routes and the first port of their RDMA devices, as the communication
    /// library UCX names them: `eth0`, `mlx5_0:1`.
    pub(super) fn devices(&self) -> Vec<Box<str>> {
        let interfaces = self.routes.iter().filter_map(|route| route.interface.clone());
        let rdma_devices = self.routes.iter().filter_map(|route| route.rdma_device.as_deref());
        let ports = rdma_devices.map(|device| format!("{device}:1").into_boxed_str());
        interfaces.chain(ports).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

impl fmt::Display for Network {
    /// Formats as `10.0.0.0/24 (eth0)`, or as `routed (eth0)` without a shared subnet. The text is
    /// empty for a single node, or if no interface is known.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.routes.iter().filter_map(|route| route.interface.as_deref());
        let names: BTreeSet<&str> = names.collect();
        if self.routes.len() < 2 || names.is_empty() {
            return Ok(());
        }
        let names: Vec<&str> = names.into_iter().collect();
        write!(f, "{} ({})", self.subnet.as_deref().unwrap_or("routed"), names.join(", "))
    }
}

/// A subnet that all nodes are in.
struct SharedSubnet<'a> {
    /// The name of its capability.
    capability_name: &'a str,
    /// Each node's interface in the subnet, in the order of the gang.
    interfaces: Vec<Interface>,
    /// Whether each node's address in the subnet is the address of its agent.
    has_agent_addresses: bool,
}

impl<'a> SharedSubnet<'a> {
    /// The subnet with this capability name; `None` if a node has no suitable interface in it.
    fn find(
        capability_name: &'a str,
        nodes: &[NodeNetworkInfo<'_>],
        requested_interface: Option<&str>,
    ) -> Option<SharedSubnet<'a>> {
        let interfaces = nodes.iter().map(|node| match requested_interface {
            Some(requested_interface) => node.named_interface(capability_name, requested_interface),
            None => node.preferred_interface(capability_name),
        });
        let interfaces = interfaces.collect::<Option<Vec<Interface>>>()?;
        // Reject host-only networks, in which different machines have the same address.
        let agent_addresses = nodes.iter().map(|node| node.address);
        let mut addresses: Vec<_> =
            interfaces.iter().map(|interface| interface.address).zip(agent_addresses).collect();
        addresses.sort_unstable();
        let has_conflict = addresses.iter().zip(addresses.iter().skip(1)).any(
            |((address, agent_address), (next_address, next_agent_address))| {
                address == next_address && agent_address != next_agent_address
            },
        );
        if has_conflict {
            return None;
        }
        let is_agent_address = |(interface, node): (&Interface, &NodeNetworkInfo<'_>)| {
            node.address.parse().is_ok_and(|address: IpAddr| address == interface.address)
        };
        let has_agent_addresses = interfaces.iter().zip(nodes).all(is_agent_address);
        Some(SharedSubnet { capability_name, interfaces, has_agent_addresses })
    }

    /// A key by which the best subnet sorts first. It compares, in this order: whether all nodes
    /// have RDMA, the speed of the slowest node, whether the subnet has the agents' addresses, and
    /// the first node's address.
    fn sort_key(&self) -> (Reverse<bool>, Reverse<Option<u32>>, Reverse<bool>, Option<IpAddr>) {
        let has_rdma = self.interfaces.iter().all(|interface| interface.rdma_device.is_some());
        let speed_mbit = self.interfaces.iter().map(|interface| interface.speed_mbit).min();
        let first_address = self.interfaces.first().map(|interface| interface.address);
        (Reverse(has_rdma), Reverse(speed_mbit), Reverse(self.has_agent_addresses), first_address)
    }

    /// Whether two subnets are on different interfaces, and equally good: their sort keys are equal
    /// except for the final tie-breaker, the first node's address.
    fn ties_with(&self, other: &SharedSubnet<'_>) -> bool {
        let interface_names = |subnet: &SharedSubnet<'_>| -> Vec<Box<str>> {
            subnet.interfaces.iter().map(|interface| interface.name.clone()).collect()
        };
        let quality = |subnet: &SharedSubnet<'_>| {
            let (has_rdma, speed_mbit, has_agent_addresses, _) = subnet.sort_key();
            (has_rdma, speed_mbit, has_agent_addresses)
        };
        quality(self) == quality(other) && interface_names(self) != interface_names(other)
    }

    fn into_network(self) -> Network {
        let route = |interface: Interface| Route {
            address: interface.address.to_string().into(),
            interface: Some(interface.name),
            rdma_device: interface.rdma_device,
        };
        Network {
            subnet: self.capability_name.strip_prefix(SUBNET_PREFIX).map(Into::into),
            routes: self.interfaces.into_iter().map(route).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::check_capabilities;

    /// Parses `eth0 10.0.0.1/24 25000 mlx5_0`.
    fn parse_interface(text: &str) -> Interface {
        let mut words = text.split(' ');
        let mut next_word = || words.next();
        let name = next_word().unwrap().into();
        let (address, prefix_len) = next_word().unwrap().split_once('/').unwrap();
        let speed_mbit = next_word().map_or(0, |speed| speed.parse().unwrap());
        let rdma_device = next_word().map(Into::into);
        Interface {
            name,
            address: address.parse().unwrap(),
            prefix_len: prefix_len.parse().unwrap(),
            speed_mbit,
            rdma_device,
        }
    }

    /// Chooses the network for nodes that are written as `AGENT_ADDRESS: INTERFACE, ...`. Returns
    /// the network, a colon, and the address of each node.
    fn describe_choice(nodes: &[&str], requested_interface: Option<&str>) -> String {
        let parse_node = |node: &&str| {
            let (address, interfaces) = node.split_once(": ").unwrap_or((*node, ""));
            let interfaces = interfaces.split(", ").filter(|text| !text.is_empty());
            let mut capabilities: Vec<Capability> =
                interfaces.map(|text| parse_interface(text).to_capability()).collect();
            capabilities.sort_by(|left, right| left.name.cmp(&right.name));
            assert_eq!(
                check_capabilities(&capabilities, crate::feature::FEATURE_LEVEL_MIN),
                Ok(())
            );
            (address.to_string(), capabilities)
        };
        let nodes: Vec<_> = nodes.iter().map(parse_node).collect();
        let nodes: Vec<NodeNetworkInfo<'_>> = nodes
            .iter()
            .map(|(address, capabilities)| NodeNetworkInfo { address, capabilities })
            .collect();
        let network = Network::choose(&nodes, requested_interface);
        let addresses: Vec<&str> = network.routes.iter().map(|route| &*route.address).collect();
        format!("{network}: {}", addresses.join(" "))
    }

    #[test]
    fn an_interface_round_trips_through_its_capability() {
        for (text, name) in [
            ("eth0 10.1.2.3/24 25000 mlx5_0", "network.10.1.2.0/24"),
            ("lo 10.9.9.1/32", "network.10.9.9.1/32"),
            ("wan 10.1.2.3/0 10", "network.0.0.0.0/0"),
            ("ib0 fd00:1::7/64 200000", "network.fd00:1::/64"),
        ] {
            let interface = parse_interface(text);
            let capability = interface.to_capability();
            assert_eq!(*capability.name, *name);
            assert_eq!(Interface::from_capability(&capability), Some(interface));
        }
    }

    #[test]
    fn the_best_subnet_that_all_nodes_share_is_chosen() {
        for (nodes, requested_interface, expected) in [
            // The only shared subnet.
            (
                &["10.0.0.1: eth0 10.0.0.1/24", "10.0.0.2: eth1 10.0.0.2/24"][..],
                None,
                "10.0.0.0/24 (eth0, eth1): 10.0.0.1 10.0.0.2",
            ),
            // The faster subnet, measured by its slowest node.
            (
                &[
                    "10.0.0.1: eth0 10.0.0.1/24 10000, eth1 10.1.0.1/24 100000",
                    "10.0.0.2: eth0 10.0.0.2/24 10000, eth1 10.1.0.2/24 25000",
                ],
                None,
                "10.1.0.0/24 (eth1): 10.1.0.1 10.1.0.2",
            ),
            // RDMA takes precedence over speed, if all nodes have it.
            (
                &[
                    "10.0.0.1: eth0 10.0.0.1/24 400000, ib0 10.1.0.1/24 200000 mlx5_0",
                    "10.0.0.2: eth0 10.0.0.2/24 400000, ib0 10.1.0.2/24 200000 mlx5_3",
                ],
                None,
                "10.1.0.0/24 (ib0): 10.1.0.1 10.1.0.2",
            ),
            (
                &[
                    "10.0.0.1: eth0 10.0.0.1/24 400000, ib0 10.1.0.1/24 200000 mlx5_0",
                    "10.0.0.2: eth0 10.0.0.2/24 400000, ib0 10.1.0.2/24 200000",
                ],
                None,
                "10.0.0.0/24 (eth0): 10.0.0.1 10.0.0.2",
            ),
            // Among otherwise equal subnets, including an IPv6 one, the one with the agents'
            // addresses wins.
            (
                &[
                    "10.2.0.1: a 10.1.0.1/24, b 10.2.0.1/24, b fd00::1/64",
                    "10.2.0.2: a 10.1.0.2/24, b 10.2.0.2/24, b fd00::2/64",
                ],
                None,
                "10.2.0.0/24 (b): 10.2.0.1 10.2.0.2",
            ),
            (
                &["fd00::1: e fd00::1/64", "fd00::2: e fd00::2/64"],
                None,
                "fd00::/64 (e): fd00::1 fd00::2",
            ),
            // Agents known by host name, on two networks of unknown speed: a tie, so neither is
            // chosen.
            (
                &["a: vpn 10.8.0.1/24, e 10.9.0.1/24", "b: vpn 10.8.0.2/24, e 10.9.0.2/24"],
                None,
                ": a b",
            ),
            // Two equally good subnets on the same interface do not count as a tie.
            (
                &["a: e 10.9.0.1/24, e fd00::1/64", "b: e 10.9.0.2/24, e fd00::2/64"],
                None,
                "10.9.0.0/24 (e): 10.9.0.1 10.9.0.2",
            ),
            // Two assignments of a gang may be on one machine.
            (
                &["10.0.0.1: e 10.0.0.1/24", "10.0.0.1: e 10.0.0.1/24", "10.0.0.2: e 10.0.0.2/24"],
                None,
                "10.0.0.0/24 (e): 10.0.0.1 10.0.0.1 10.0.0.2",
            ),
            // The interface that the job names takes precedence.
            (
                &[
                    "10.0.0.1: eth0 10.0.0.1/24 10000, eth1 10.1.0.1/24 100000",
                    "10.0.0.2: eth0 10.0.0.2/24 10000, eth1 10.1.0.2/24 100000",
                ],
                Some("eth0"),
                "10.0.0.0/24 (eth0): 10.0.0.1 10.0.0.2",
            ),
        ] {
            assert_eq!(describe_choice(nodes, requested_interface), expected);
        }
    }

    #[test]
    fn without_a_shared_subnet_the_agent_addresses_are_used() {
        for (nodes, requested_interface, expected) in [
            // Machines that are connected by routers, each with its own address on `lo`.
            (
                &[
                    "10.9.9.1: lo 10.9.9.1/32, eth0 10.0.1.1/31 25000",
                    "10.9.9.2: lo 10.9.9.2/32, eth0 10.0.2.1/31 25000",
                ][..],
                None,
                "routed (lo): 10.9.9.1 10.9.9.2",
            ),
            // The same host-only network on each machine.
            (
                &[
                    "10.0.1.1: nat 10.0.2.15/24 1000, eth0 10.0.1.1/32",
                    "10.0.3.1: nat 10.0.2.15/24 1000, eth0 10.0.3.1/32",
                ],
                None,
                "routed (eth0): 10.0.1.1 10.0.3.1",
            ),
            // An agent that is known by name, and has reported no interfaces yet.
            (&["10.0.0.1: eth0 10.0.0.1/24", "n2"], None, "routed (eth0): 10.0.0.1 n2"),
            // The job names an interface that one node lacks.
            (
                &["10.0.0.1: eth0 10.0.0.1/24", "10.0.0.2: eth1 10.0.0.2/24"],
                Some("eth0"),
                "routed (eth0, eth1): 10.0.0.1 10.0.0.2",
            ),
            // All nodes on one machine.
            (
                &["127.0.0.1: eth0 10.0.0.1/24", "localhost: eth0 10.0.0.1/24"],
                None,
                ": 127.0.0.1 localhost",
            ),
            // A job with a single node.
            (&["10.0.0.1: eth0 10.0.0.1/24, eth1 10.1.0.1/24 100000"], None, ": 10.0.0.1"),
        ] {
            assert_eq!(describe_choice(nodes, requested_interface), expected);
        }
    }

    #[test]
    fn a_job_can_name_the_second_interface_of_a_subnet() {
        let capabilities_by_node = [1, 2].map(|host| {
            let details = format!("eth00=10.0.0.9 eth0=10.7.0.{host} eth0=10.0.0.1{host}").into();
            let extra_interfaces =
                Capability { name: EXTRA_INTERFACES.into(), details, unavailable_reason: None };
            [extra_interfaces, parse_interface(&format!("eth1 10.0.0.{host}/24")).to_capability()]
        });
        let nodes =
            [("10.0.0.1", &capabilities_by_node[0]), ("10.0.0.2", &capabilities_by_node[1])];
        let nodes = nodes.map(|(address, capabilities)| NodeNetworkInfo { address, capabilities });
        let network = Network::choose(&nodes, Some("eth0"));
        assert_eq!(network.to_string(), "10.0.0.0/24 (eth0)");
        assert_eq!(&*network.routes[1].address, "10.0.0.12");
        assert_eq!(network.devices().join(","), "eth0");
        assert_eq!(Network::choose(&nodes, None).to_string(), "10.0.0.0/24 (eth1)");
    }
}
