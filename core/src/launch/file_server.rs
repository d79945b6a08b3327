//! File servers: nodes that serve a directory to the others, as a volume of the kind `node`. This
//! module computes how each node mounts such a volume, and the exports and clients of its server.
//!
//! **Invariant:** a client identifies files by the number of their export. That number is derived
//! from the volume's id, so it never refers to another directory.

use super::data::MountSpec;
use super::network::{Endpoint, Interface, Network, is_loopback};
use crate::command::capability::{ADDRESSES, NODE, SERVE};
use crate::state::{Node, State};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use yard_common::id::{MountId, NodeId};
use yard_common::spec::volume::Volume;

/// The volume option that holds the name of its export.
pub(super) const EXPORT: &str = "export";
/// The port to use if the server reports none, because its agent is gone.
const DEFAULT_PORT: &str = "7102";
/// The start of the definition of every volume of the kind `node`.
const DEFINITION_PREFIX: &str = r#"{"kind":"node","#;

/// A directory that a node serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// The number by which clients identify its files, from 1.
    pub number: u16,
    /// The name by which clients mount it: `data.17`.
    pub name: Box<str>,
    /// The directory.
    pub directory: Box<str>,
    /// Whether clients may only read.
    pub read_only: bool,
}

/// The name of a volume's export. It includes the id, since names are unique only per workspace.
pub(super) fn export_name(volume: &str, id: MountId) -> Box<str> {
    format!("{volume}.{id}").into()
}

/// Whether a definition is that of a volume that a node serves. Avoids parsing all the others.
#[must_use]
pub fn is_served(definition: &str) -> bool {
    definition.starts_with(DEFINITION_PREFIX)
}

/// The exports of each node, from the volumes that name it as their server.
#[must_use]
pub fn exports(state: &State) -> BTreeMap<NodeId, Vec<Export>> {
    let mut by_node: BTreeMap<NodeId, Vec<Export>> = BTreeMap::new();
    let served = state.mounts.iter().filter(|(_, mount)| is_served(&mount.definition));
    for (id, mount) in served {
        let Ok(volume) = Volume::read(&mount.definition) else { continue };
        let Some((name, directory)) = volume.server() else { continue };
        let Some(node) = state.nodes.find(name) else { continue };
        let number = u16::try_from(id.0 % u32::from(u16::MAX)).unwrap_or(0) + 1;
        let node_exports = by_node.entry(node).or_default();
        // Export numbers wrap around. In a collision, the older volume keeps its number.
        if node_exports.iter().all(|export| export.number != number) {
            let name = export_name(&mount.name, id);
            let directory = directory.into();
            node_exports.push(Export { number, name, directory, read_only: volume.read_only });
        }
    }
    by_node
}

/// The name of the node that serves a volume, and the directory on it; `None` for other kinds.
#[must_use]
pub fn server_of(volume: &MountSpec) -> Option<(&str, &str)> {
    volume.source.split_once(':').filter(|_| *volume.kind == *NODE)
}

/// How `node` mounts a volume. A served volume is a local directory on its server and an NFS share
/// elsewhere, since a machine that writes to itself over NFS can deadlock on memory.
#[must_use]
pub fn on_node(state: &State, volume: MountSpec, node: NodeId) -> MountSpec {
    let Some((name, directory)) = server_of(&volume) else { return volume };
    let server = state.nodes.find(name);
    let client_node = state.nodes.get(node);
    let server_node = server.and_then(|id| state.nodes.get(id));
    let on_loopback = [client_node, server_node]
        .into_iter()
        .flatten()
        .filter(|peer| is_loopback(&peer.facts.address));
    if server == Some(node) || on_loopback.count() == 2 {
        let source = directory.into();
        return MountSpec {
            kind: "local".into(),
            source,
            options: vec![],
            answers: None,
            ..volume
        };
    }
    let export = volume.options.iter().find(|(name, _)| **name == *EXPORT);
    let export = export.map_or("", |(_, export)| export);
    let address =
        client_node.zip(server_node).map_or_else(|| name.into(), |(from, to)| address_of(from, to));
    let serving = server_node.and_then(|host| host.facts.capability(SERVE));
    let port = serving.map_or("", |capability| &capability.found);
    let port = if port.is_empty() { DEFAULT_PORT } else { port };
    MountSpec {
        kind: "nfs".into(),
        source: format!("{address}:/{export}").into(),
        options: vec![("port".into(), port.into()), ("version".into(), "4.2".into())],
        ..volume
    }
}

/// The address at which `from` reaches `to`, in the syntax of an NFS source.
fn address_of(from: &Node, to: &Node) -> Box<str> {
    let network = Network::choose(&[endpoint(from), endpoint(to)], None);
    let address = network.routes.into_iter().nth(1).map(|route| route.address);
    let address = address.unwrap_or_else(|| to.facts.address.as_str().into());
    match address.parse::<Ipv6Addr>() {
        Ok(address) => format!("[{address}]").into(),
        Err(_) => address,
    }
}

fn endpoint(node: &Node) -> Endpoint<'_> {
    let capabilities = node.facts.capabilities.as_deref().unwrap_or_default();
    Endpoint { address: &node.facts.address, capabilities }
}

/// The addresses of all nodes, as the clients of a file server. They are merged into CIDR blocks
/// that contain only nodes, which keeps the list short for ten thousand nodes.
#[must_use]
pub fn clients(state: &State) -> Vec<String> {
    let mut addresses: BTreeSet<IpAddr> = BTreeSet::new();
    for (_, node) in state.nodes.iter() {
        addresses.extend(node.facts.address.parse::<IpAddr>());
        let reported = node.facts.capabilities.iter().flatten();
        addresses.extend(reported.filter_map(Interface::read).map(|interface| interface.address));
        let others = node.facts.capability(ADDRESSES).map_or("", |others| &others.found);
        addresses.extend(others.split(' ').filter_map(|text| text.parse::<IpAddr>().ok()));
    }
    networks(&addresses)
}

/// The fewest networks that hold these addresses and no others.
fn networks(addresses: &BTreeSet<IpAddr>) -> Vec<String> {
    let ipv4: Vec<u32> = addresses
        .iter()
        .filter_map(|address| match address {
            IpAddr::V4(address) => Some(address.to_bits()),
            IpAddr::V6(_) => None,
        })
        .collect();
    let mut blocks = Vec::new();
    let mut index = 0;
    while let Some(first) = ipv4.get(index) {
        // Take the largest block that is aligned to its size and has no missing address.
        let is_full = |bits: &u32| {
            let last = (1_usize << bits) - 1;
            let last_address = u32::try_from(last).ok().and_then(|last| first.checked_add(last));
            first.trailing_zeros() >= *bits
                && last_address.is_some()
                && ipv4.get(index + last) == last_address.as_ref()
        };
        let bits = (1..u32::BITS).take_while(is_full).last().unwrap_or(0);
        let network = Ipv4Addr::from_bits(*first);
        blocks.push(match bits {
            0 => network.to_string(),
            bits => format!("{network}/{}", u32::BITS - bits),
        });
        index += 1 << bits;
    }
    let ipv6 = addresses.iter().filter(|address| address.is_ipv6());
    blocks.extend(ipv6.map(IpAddr::to_string));
    blocks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(addresses: impl Iterator<Item = String>) -> String {
        networks(&addresses.map(|text| text.parse().unwrap()).collect()).join(" ")
    }

    #[test]
    fn adjacent_addresses_merge_into_blocks_without_foreign_addresses() {
        for (addresses, expected) in [
            ("", ""),
            ("10.0.0.1", "10.0.0.1"),
            ("10.0.0.1 10.0.0.2", "10.0.0.1 10.0.0.2"),
            ("10.0.0.3 10.0.0.2 fd00::2 fd00::3", "10.0.0.2/31 fd00::2 fd00::3"),
            ("10.0.0.4 10.0.0.5 10.0.0.6", "10.0.0.4/31 10.0.0.6"),
            ("255.255.255.255 0.0.0.0", "0.0.0.0 255.255.255.255"),
            ("255.255.255.254 255.255.255.255", "255.255.255.254/31"),
        ] {
            assert_eq!(merged(addresses.split_whitespace().map(String::from)), expected);
        }
        let addresses =
            (0..40).flat_map(|net| (1..=254).map(move |host| format!("10.1.{net}.{host}")));
        let text = merged(addresses);
        let networks: Vec<&str> = text.split(' ').collect();
        assert!(networks.len() < 600 && networks.contains(&"10.1.39.64/26"), "{text}");
        let size = |network: &&str| {
            let bits = network.split_once('/').map_or(32, |(_, bits)| bits.parse().unwrap());
            1_u32 << (32 - bits)
        };
        assert_eq!(networks.iter().map(size).sum::<u32>(), 40 * 254);
    }
}
