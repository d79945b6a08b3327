//! The network of a gang: a subnet in which every node has an address, with RDMA before plain TCP,
//! then the fastest. Where there is none, since machines are joined by routers, it is the addresses
//! by which their agents are known.
//!
//! Agents report what they have as capabilities, so that no job has to name an interface:
//! `network.10.0.0.0/24`, found `10.0.0.1 eth0 25000 mlx5_0`.

use crate::command::Capability;
use crate::command::capability::INTERFACES;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

/// How the capabilities of subnets begin.
const PREFIX: &str = "network.";

/// How the names of the bridges of container and VM runtimes begin.
pub const BRIDGE_PREFIXES: [&str; 6] = ["docker", "virbr", "cni", "podman", "lxc", "flannel"];

/// Whether an interface leads only to the containers and VMs of its node, judging by its name. Such
/// interfaces have the same addresses on all nodes.
#[must_use]
pub fn is_local_interface(name: &str) -> bool {
    // Real networks sometimes have these names too.
    let ambiguous = ["br-", "veth", "vnet"];
    BRIDGE_PREFIXES.iter().chain(&ambiguous).any(|prefix| name.starts_with(prefix))
}

/// An address of a machine, with the interface that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Such as `eth0`.
    pub name: Box<str>,
    /// Its address.
    pub address: IpAddr,
    /// Bits of the address that all of its subnet have in common.
    pub prefix: u8,
    /// Megabits a second; 0: not known.
    pub speed_mbit: u32,
    /// Its device for direct access to memory, such as `mlx5_0`.
    pub rdma: Option<Box<str>>,
}

impl Interface {
    /// What its agent reports.
    #[must_use]
    pub fn capability(&self) -> Capability {
        let Interface { name, address, prefix, speed_mbit, rdma } = self;
        let rdma = rdma.as_ref().map_or(String::new(), |device| format!(" {device}"));
        Capability {
            name: format!("{PREFIX}{}/{prefix}", self.subnet()).into(),
            found: format!("{address} {name} {speed_mbit}{rdma}").into(),
            lacks: None,
        }
    }

    /// The inverse of [`Interface::capability`].
    #[must_use]
    pub fn read(reported: &Capability) -> Option<Interface> {
        let (_, prefix) = reported.name.strip_prefix(PREFIX)?.rsplit_once('/')?;
        let mut words = reported.found.split(' ');
        Some(Interface {
            address: words.next()?.parse().ok()?,
            name: words.next()?.into(),
            speed_mbit: words.next()?.parse().ok()?,
            rdma: words.next().map(Into::into),
            prefix: prefix.parse().ok()?,
        })
    }

    /// Its address with nothing but what the whole subnet has in common.
    fn subnet(&self) -> IpAddr {
        let foreign = |bits: u32| bits.saturating_sub(self.prefix.into());
        match self.address {
            IpAddr::V4(address) => {
                let mask = u32::MAX.checked_shl(foreign(u32::BITS)).unwrap_or(0);
                IpAddr::V4((u32::from(address) & mask).into())
            }
            IpAddr::V6(address) => {
                let mask = u128::MAX.checked_shl(foreign(u128::BITS)).unwrap_or(0);
                IpAddr::V6((u128::from(address) & mask).into())
            }
        }
    }
}

/// A node of a gang, as its agent reported it.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint<'a> {
    /// By which others reach its agent.
    pub address: &'a str,
    /// Sorted by name.
    pub capabilities: &'a [Capability],
}

impl Endpoint<'_> {
    /// The interface in a subnet, by the name of the capability.
    fn interface(&self, subnet: &str) -> Option<Interface> {
        let at = self.capabilities.binary_search_by(|one| (*one.name).cmp(subnet)).ok()?;
        Interface::read(&self.capabilities[at])
    }

    /// The same, but only the interface with this name. It need not be the subnet's preferred one.
    fn named_interface(&self, subnet: &str, name: &str) -> Option<Interface> {
        let preferred = self.interface(subnet)?;
        if *preferred.name == *name {
            return Some(preferred);
        }
        let others = self.capabilities.iter().find(|one| *one.name == *INTERFACES)?;
        let addresses = others.found.split(' ').filter_map(|entry| {
            entry.strip_prefix(name)?.strip_prefix('=')?.parse::<IpAddr>().ok()
        });
        addresses
            .map(|address| Interface { name: name.into(), address, rdma: None, ..preferred })
            .find(|one| one.subnet() == preferred.subnet())
    }

    /// The address of its agent, with the interface that has it.
    fn own(&self) -> Route {
        let address = self.address.parse().ok();
        let mut interfaces = self.capabilities.iter().filter_map(Interface::read);
        let found = interfaces.find(|one| Some(one.address) == address);
        let (interface, rdma) = found.map(|one| (one.name, one.rdma)).unzip();
        Route { address: self.address.into(), interface, rdma: rdma.flatten() }
    }

    fn is_loopback(&self) -> bool {
        is_loopback(self.address)
    }
}

/// Whether an address leads to the machine itself.
pub(super) fn is_loopback(address: &str) -> bool {
    address == "localhost" || address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// How the ranks of a node speak to those of others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// Where the others reach them.
    pub address: Box<str>,
    /// The interface that has the address, as far as that is known.
    pub interface: Option<Box<str>>,
    /// Its device for direct access to memory.
    pub rdma: Option<Box<str>>,
}

/// The network of a gang.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// The subnet that all of its nodes are in, such as `10.0.0.0/24`; none: there is none, or it
    /// is not needed.
    pub subnet: Option<Box<str>>,
    /// A route for each node, in their order.
    pub routes: Vec<Route>,
}

impl Network {
    /// Chooses that of a gang. `wanted`: the interface that its job names.
    #[must_use]
    pub fn choose(nodes: &[Endpoint<'_>], wanted: Option<&str>) -> Network {
        let own = || Network { subnet: None, routes: nodes.iter().map(Endpoint::own).collect() };
        let (Some(first), true) = (nodes.first(), nodes.len() > 1) else { return own() };
        if nodes.iter().all(Endpoint::is_loopback) {
            return own();
        }
        let reported = first.capabilities.iter().map(|one| &*one.name);
        let subnets = reported.filter(|name| name.starts_with(PREFIX));
        let shared = subnets.filter_map(|subnet| Shared::of(subnet, nodes, wanted));
        let mut shared: Vec<Shared<'_>> = shared.collect();
        shared.sort_by_cached_key(Shared::rank);
        // Nothing tells a VPN from the cable where machines know no speeds: as their agents do.
        let is_guessed =
            wanted.is_none() && shared.iter().skip(1).any(|other| shared[0].is_as_good_as(other));
        let best = shared.into_iter().next().filter(|_| !is_guessed);
        best.map_or_else(own, Shared::network)
    }

    /// The interfaces and RDMA ports of all routes, as UCX names them.
    pub(super) fn devices(&self) -> Vec<Box<str>> {
        let interfaces = self.routes.iter().filter_map(|route| route.interface.clone());
        let rdma = self.routes.iter().filter_map(|route| route.rdma.as_deref());
        let ports = rdma.map(|device| format!("{device}:1").into_boxed_str());
        interfaces.chain(ports).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

impl fmt::Display for Network {
    /// For people: `10.0.0.0/24 (eth0)`; nothing where a job is on one machine, or nobody knows.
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
struct Shared<'a> {
    /// The name of its capability.
    name: &'a str,
    interfaces: Vec<Interface>,
    has_agents: bool,
}

impl<'a> Shared<'a> {
    fn of(name: &'a str, nodes: &[Endpoint<'_>], wanted: Option<&str>) -> Option<Shared<'a>> {
        let interfaces = nodes.iter().map(|node| match wanted {
            Some(wanted) => node.named_interface(name, wanted),
            None => node.interface(name),
        });
        let interfaces = interfaces.collect::<Option<Vec<Interface>>>()?;
        // Networks within a machine have the same numbers on all of them, and lead nowhere.
        let agents = nodes.iter().map(|node| node.address);
        let mut addresses: Vec<_> = interfaces.iter().map(|one| one.address).zip(agents).collect();
        addresses.sort_unstable();
        if addresses.windows(2).any(|pair| pair[0].0 == pair[1].0 && pair[0].1 != pair[1].1) {
            return None;
        }
        let is_agents = |(one, node): (&Interface, &Endpoint<'_>)| {
            node.address.parse().is_ok_and(|address: IpAddr| address == one.address)
        };
        let has_agents = interfaces.iter().zip(nodes).all(is_agents);
        Some(Shared { name, interfaces, has_agents })
    }

    /// The least is the best.
    fn rank(&self) -> (Reverse<bool>, Reverse<Option<u32>>, Reverse<bool>, Option<IpAddr>) {
        let has_rdma = self.interfaces.iter().all(|one| one.rdma.is_some());
        let speed_mbit = self.interfaces.iter().map(|one| one.speed_mbit).min();
        let first = self.interfaces.first().map(|one| one.address);
        (Reverse(has_rdma), Reverse(speed_mbit), Reverse(self.has_agents), first)
    }

    /// Whether nothing but numbers decides between the networks of two interfaces.
    fn is_as_good_as(&self, other: &Shared<'_>) -> bool {
        let names = |shared: &Shared<'_>| -> Vec<Box<str>> {
            shared.interfaces.iter().map(|one| one.name.clone()).collect()
        };
        let rank = |shared: &Shared<'_>| {
            let (has_rdma, speed_mbit, has_agents, _) = shared.rank();
            (has_rdma, speed_mbit, has_agents)
        };
        rank(self) == rank(other) && names(self) != names(other)
    }

    fn network(self) -> Network {
        let route = |one: Interface| Route {
            address: one.address.to_string().into(),
            interface: Some(one.name),
            rdma: one.rdma,
        };
        Network {
            subnet: self.name.strip_prefix(PREFIX).map(Into::into),
            routes: self.interfaces.into_iter().map(route).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::check_capabilities;

    /// `eth0 10.0.0.1/24 25000 mlx5_0`.
    fn interface(text: &str) -> Interface {
        let mut words = text.split(' ');
        let mut next = || words.next();
        let name = next().unwrap().into();
        let (address, prefix) = next().unwrap().split_once('/').unwrap();
        let speed_mbit = next().map_or(0, |speed| speed.parse().unwrap());
        let rdma = next().map(Into::into);
        Interface {
            name,
            address: address.parse().unwrap(),
            prefix: prefix.parse().unwrap(),
            speed_mbit,
            rdma,
        }
    }

    /// Chooses for nodes that are written as `AGENT: INTERFACE, ...`.
    fn chosen(nodes: &[&str], wanted: Option<&str>) -> String {
        let read = |node: &&str| {
            let (address, interfaces) = node.split_once(": ").unwrap_or((*node, ""));
            let interfaces = interfaces.split(", ").filter(|text| !text.is_empty());
            let mut told: Vec<Capability> =
                interfaces.map(|text| interface(text).capability()).collect();
            told.sort_by(|a, b| a.name.cmp(&b.name));
            assert_eq!(check_capabilities(&told), Ok(()));
            (address.to_string(), told)
        };
        let nodes: Vec<_> = nodes.iter().map(read).collect();
        let nodes: Vec<Endpoint<'_>> = nodes
            .iter()
            .map(|(address, capabilities)| Endpoint { address, capabilities })
            .collect();
        let network = Network::choose(&nodes, wanted);
        let addresses: Vec<&str> = network.routes.iter().map(|route| &*route.address).collect();
        format!("{network}: {}", addresses.join(" "))
    }

    #[test]
    fn what_is_reported_is_read_again() {
        for (text, name) in [
            ("eth0 10.1.2.3/24 25000 mlx5_0", "network.10.1.2.0/24"),
            ("lo 10.9.9.1/32", "network.10.9.9.1/32"),
            ("wan 10.1.2.3/0 10", "network.0.0.0.0/0"),
            ("ib0 fd00:1::7/64 200000", "network.fd00:1::/64"),
        ] {
            let interface = interface(text);
            let told = interface.capability();
            assert_eq!(*told.name, *name);
            assert_eq!(Interface::read(&told), Some(interface));
        }
    }

    #[test]
    fn the_best_subnet_that_all_share_is_chosen() {
        for (nodes, wanted, expected) in [
            // The one there is.
            (
                &["10.0.0.1: eth0 10.0.0.1/24", "10.0.0.2: eth1 10.0.0.2/24"][..],
                None,
                "10.0.0.0/24 (eth0, eth1): 10.0.0.1 10.0.0.2",
            ),
            // The faster one, by its slowest node.
            (
                &[
                    "10.0.0.1: eth0 10.0.0.1/24 10000, eth1 10.1.0.1/24 100000",
                    "10.0.0.2: eth0 10.0.0.2/24 10000, eth1 10.1.0.2/24 25000",
                ],
                None,
                "10.1.0.0/24 (eth1): 10.1.0.1 10.1.0.2",
            ),
            // RDMA before speed, where all have it.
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
            // Of two alike, that of the agents; with IPv6 beside it, too.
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
            // Agents known by name, on two networks of which nobody knows the speed.
            (
                &["a: vpn 10.8.0.1/24, e 10.9.0.1/24", "b: vpn 10.8.0.2/24, e 10.9.0.2/24"],
                None,
                ": a b",
            ),
            // Both are of one interface.
            (
                &["a: e 10.9.0.1/24, e fd00::1/64", "b: e 10.9.0.2/24, e fd00::2/64"],
                None,
                "10.9.0.0/24 (e): 10.9.0.1 10.9.0.2",
            ),
            // Two groups of a gang may be on one machine.
            (
                &["10.0.0.1: e 10.0.0.1/24", "10.0.0.1: e 10.0.0.1/24", "10.0.0.2: e 10.0.0.2/24"],
                None,
                "10.0.0.0/24 (e): 10.0.0.1 10.0.0.1 10.0.0.2",
            ),
            // What the job names goes first.
            (
                &[
                    "10.0.0.1: eth0 10.0.0.1/24 10000, eth1 10.1.0.1/24 100000",
                    "10.0.0.2: eth0 10.0.0.2/24 10000, eth1 10.1.0.2/24 100000",
                ],
                Some("eth0"),
                "10.0.0.0/24 (eth0): 10.0.0.1 10.0.0.2",
            ),
        ] {
            assert_eq!(chosen(nodes, wanted), expected);
        }
    }

    #[test]
    fn without_a_shared_subnet_it_is_the_addresses_of_the_agents() {
        for (nodes, wanted, expected) in [
            // Machines that are joined by routers, with addresses of their own on `lo`.
            (
                &[
                    "10.9.9.1: lo 10.9.9.1/32, eth0 10.0.1.1/31 25000",
                    "10.9.9.2: lo 10.9.9.2/32, eth0 10.0.2.1/31 25000",
                ][..],
                None,
                "routed (lo): 10.9.9.1 10.9.9.2",
            ),
            // The same network within each machine.
            (
                &[
                    "10.0.1.1: nat 10.0.2.15/24 1000, eth0 10.0.1.1/32",
                    "10.0.3.1: nat 10.0.2.15/24 1000, eth0 10.0.3.1/32",
                ],
                None,
                "routed (eth0): 10.0.1.1 10.0.3.1",
            ),
            // An agent that reports nothing yet; a name.
            (&["10.0.0.1: eth0 10.0.0.1/24", "n2"], None, "routed (eth0): 10.0.0.1 n2"),
            // An interface that one of them lacks.
            (
                &["10.0.0.1: eth0 10.0.0.1/24", "10.0.0.2: eth1 10.0.0.2/24"],
                Some("eth0"),
                "routed (eth0, eth1): 10.0.0.1 10.0.0.2",
            ),
            // All on one machine, and a job of one node.
            (
                &["127.0.0.1: eth0 10.0.0.1/24", "localhost: eth0 10.0.0.1/24"],
                None,
                ": 127.0.0.1 localhost",
            ),
            (&["10.0.0.1: eth0 10.0.0.1/24, eth1 10.1.0.1/24 100000"], None, ": 10.0.0.1"),
        ] {
            assert_eq!(chosen(nodes, wanted), expected);
        }
    }

    #[test]
    fn a_job_can_name_the_second_interface_of_a_subnet() {
        let reported = [1, 2].map(|host| {
            let found = format!("eth00=10.0.0.9 eth0=10.7.0.{host} eth0=10.0.0.1{host}").into();
            let others = Capability { name: INTERFACES.into(), found, lacks: None };
            [others, interface(&format!("eth1 10.0.0.{host}/24")).capability()]
        });
        let nodes = [("10.0.0.1", &reported[0]), ("10.0.0.2", &reported[1])];
        let nodes = nodes.map(|(address, capabilities)| Endpoint { address, capabilities });
        let network = Network::choose(&nodes, Some("eth0"));
        assert_eq!(network.to_string(), "10.0.0.0/24 (eth0)");
        assert_eq!(&*network.routes[1].address, "10.0.0.12");
        assert_eq!(network.devices().join(","), "eth0");
        assert_eq!(Network::choose(&nodes, None).to_string(), "10.0.0.0/24 (eth1)");
    }
}
