//! File servers: nodes that serve a directory to the others, as a volume of the kind `node`. This
//! module computes how each node mounts such a volume, which directories a server exports, and
//! which clients it admits.
//!
//! **Invariant:** the number of an export is not reused until 65,535 further volumes have been
//! created, because NFS clients identify the export's files by it. The number is derived from the
//! volume's id.

use super::data::MountSpec;
use super::network::{Network, NodeNetworkInfo, is_loopback};
use crate::command::Interface;
use crate::command::capability::{EXTRA_ADDRESSES, NODE_VOLUME_KIND, SERVE, list_entries};
use crate::state::{Node, State};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use yard_common::id::{NodeId, VolumeId};
use yard_common::spec::volume::Volume;

/// The name of the mount option whose value is the volume's export name.
pub(super) const EXPORT_OPTION: &str = "export";
/// The NFS port to use if the server reports none, for example because its agent is down.
const DEFAULT_NFS_PORT: &str = "7102";
/// Volume definitions are canonical JSON, so all those of the kind `node` start with this text.
const DEFINITION_PREFIX: &str = r#"{"kind":"node","#;

/// A directory that a node serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// The number by which clients identify the export's files, from 1.
    pub number: u16,
    /// The name by which clients mount the export, such as `data.17`.
    pub name: Box<str>,
    /// The path of the directory on the server.
    pub directory: Box<str>,
    /// Whether clients may only read.
    pub read_only: bool,
}

/// The name of a volume's export. It includes the volume's id, since volume names are unique only
/// per workspace.
pub(super) fn export_name(volume_name: &str, volume_id: VolumeId) -> Box<str> {
    format!("{volume_name}.{volume_id}").into()
}

/// Whether a definition describes a volume that a node serves. Only compares a prefix, so that
/// callers need not parse every definition.
#[must_use]
pub fn is_served_by_node(definition: &str) -> bool {
    definition.starts_with(DEFINITION_PREFIX)
}

/// The exports of each node, from the volumes that name it as their server.
#[must_use]
pub fn file_server_exports_by_node(state: &State) -> BTreeMap<NodeId, Vec<Export>> {
    let mut by_node: BTreeMap<NodeId, Vec<Export>> = BTreeMap::new();
    let served_volumes = state
        .volumes
        .iter()
        .filter(|(_, volume_record)| is_served_by_node(&volume_record.definition));
    for (id, volume_record) in served_volumes {
        let Ok(volume) = Volume::read(&volume_record.definition) else { continue };
        let Some((server_name, directory)) = volume.server() else { continue };
        let Some(node) = state.nodes.find(server_name) else { continue };
        let number = u16::try_from(id.0 % u32::from(u16::MAX)).unwrap_or(0) + 1;
        let node_exports = by_node.entry(node).or_default();
        // Export numbers wrap around. In a collision, the older volume keeps its number.
        if node_exports.iter().all(|export| export.number != number) {
            let name = export_name(&volume_record.name, id);
            let directory = directory.into();
            node_exports.push(Export { number, name, directory, read_only: volume.read_only });
        }
    }
    by_node
}

/// The name of the node that serves a volume, and the directory on it; `None` for other kinds.
#[must_use]
pub fn serving_node_and_directory(mount: &MountSpec) -> Option<(&str, &str)> {
    mount.source.split_once(':').filter(|_| *mount.kind == *NODE_VOLUME_KIND)
}

/// Adapts a volume's mount to `node`. A served volume is a local directory on its server and an NFS
/// share elsewhere, since a machine that writes to itself over NFS can deadlock under memory
/// pressure. Volumes of other kinds are returned unchanged.
#[must_use]
pub fn resolve_mount_on_node(state: &State, mount: MountSpec, node: NodeId) -> MountSpec {
    let Some((server_name, directory)) = serving_node_and_directory(&mount) else { return mount };
    let server_id = state.nodes.find(server_name);
    let client_node = state.nodes.get(node);
    let server_node = server_id.and_then(|id| state.nodes.get(id));
    // Nodes that both have a loopback address can only be on one host, as in `yard dev`.
    let has_loopback_address = |peer: &Node| is_loopback(&peer.inventory.address);
    let is_same_machine = client_node.is_some_and(has_loopback_address)
        && server_node.is_some_and(has_loopback_address);
    if server_id == Some(node) || is_same_machine {
        let source = directory.into();
        return MountSpec {
            kind: "local".into(),
            source,
            options: vec![],
            reachability_capability: None,
            ..mount
        };
    }
    let export_option = mount.options.iter().find(|(name, _)| **name == *EXPORT_OPTION);
    let export = export_option.map_or("", |(_, value)| value);
    let address = client_node
        .zip(server_node)
        .map_or_else(|| server_name.into(), |(client, server)| server_address(client, server));
    let serve_capability = server_node.and_then(|server| server.inventory.capability(SERVE));
    // The server reports its NFS port in the `details` of its capability to serve files.
    let port = serve_capability.map_or("", |capability| &capability.details);
    let port = if port.is_empty() { DEFAULT_NFS_PORT } else { port };
    MountSpec {
        kind: "nfs".into(),
        source: format!("{address}:/{export}").into(),
        options: vec![("port".into(), port.into()), ("version".into(), "4.2".into())],
        ..mount
    }
}

/// The address at which `client` reaches `server`, in the syntax of an NFS source.
fn server_address(client: &Node, server: &Node) -> Box<str> {
    let network = Network::choose(&[network_info(client), network_info(server)], None);
    // The routes are in the order of the nodes above, so the server's is the second.
    let server_route = network.routes.into_iter().nth(1);
    let address = server_route.map(|route| route.address);
    let address = address.unwrap_or_else(|| server.inventory.address.as_str().into());
    match address.parse::<Ipv6Addr>() {
        Ok(address) => format!("[{address}]").into(),
        Err(_) => address,
    }
}

fn network_info(node: &Node) -> NodeNetworkInfo<'_> {
    let capabilities = node.inventory.capabilities.as_deref().unwrap_or_default();
    NodeNetworkInfo { address: &node.inventory.address, capabilities }
}

/// The networks that a file server admits as clients: the addresses of all nodes. They are merged
/// into CIDR blocks that contain no other addresses, which keeps the list short for ten thousand
/// nodes.
#[must_use]
pub fn client_networks(state: &State) -> Vec<String> {
    let mut addresses: BTreeSet<IpAddr> = BTreeSet::new();
    for (_, node) in state.nodes.iter() {
        addresses.extend(node.inventory.address.parse::<IpAddr>());
        let capabilities = network_info(node).capabilities;
        let interfaces = capabilities.iter().filter_map(Interface::from_capability);
        addresses.extend(interfaces.map(|interface| interface.address));
        let extra_addresses = list_entries(capabilities, EXTRA_ADDRESSES);
        addresses.extend(extra_addresses.filter_map(|text| text.parse::<IpAddr>().ok()));
    }
    merge_into_cidr_blocks(&addresses)
}

/// The fewest CIDR blocks that contain these IPv4 addresses and no others, followed by the IPv6
/// addresses, which are not merged.
fn merge_into_cidr_blocks(addresses: &BTreeSet<IpAddr>) -> Vec<String> {
    let ipv4: Vec<u32> = addresses
        .iter()
        .filter_map(|address| match address {
            IpAddr::V4(address) => Some(address.to_bits()),
            IpAddr::V6(_) => None,
        })
        .collect();
    let mut blocks = Vec::new();
    let mut index = 0;
    while let Some(first_address) = ipv4.get(index) {
        // Take the largest block that is aligned to its size and has no missing address.
        let is_complete_block = |host_bits: &u32| {
            let last_offset = (1_usize << host_bits) - 1;
            let last_address = u32::try_from(last_offset)
                .ok()
                .and_then(|offset| first_address.checked_add(offset));
            first_address.trailing_zeros() >= *host_bits
                && last_address.is_some()
                && ipv4.get(index + last_offset) == last_address.as_ref()
        };
        let host_bits = (1..u32::BITS).take_while(is_complete_block).last().unwrap_or(0);
        let network = Ipv4Addr::from_bits(*first_address);
        blocks.push(match host_bits {
            0 => network.to_string(),
            host_bits => format!("{network}/{}", u32::BITS - host_bits),
        });
        index += 1 << host_bits;
    }
    let ipv6 = addresses.iter().filter(|address| address.is_ipv6());
    blocks.extend(ipv6.map(IpAddr::to_string));
    blocks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged_blocks(addresses: impl Iterator<Item = String>) -> String {
        merge_into_cidr_blocks(&addresses.map(|text| text.parse().unwrap()).collect()).join(" ")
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
            assert_eq!(merged_blocks(addresses.split_whitespace().map(String::from)), expected);
        }
        let addresses =
            (0..40).flat_map(|net| (1..=254).map(move |host| format!("10.1.{net}.{host}")));
        let text = merged_blocks(addresses);
        let networks: Vec<&str> = text.split(' ').collect();
        assert!(networks.len() < 600 && networks.contains(&"10.1.39.64/26"), "{text}");
        let address_count = |network: &&str| {
            let prefix_len =
                network.split_once('/').map_or(32, |(_, prefix_len)| prefix_len.parse().unwrap());
            1_u32 << (32 - prefix_len)
        };
        assert_eq!(networks.iter().map(address_count).sum::<u32>(), 40 * 254);
    }
}
