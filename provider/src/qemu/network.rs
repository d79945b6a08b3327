//! The network of a VM: QEMU's arguments, and the guest's configuration.
//!
//! Without a bridge, a VM has two interfaces, and neither needs root. The first is QEMU's NAT,
//! which reaches this host's loopback and every network that this host reaches. The second connects
//! the VMs of one cluster, by multicast on this host's loopback.

use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use yard_runtime::digest::{Hash, Sha256};

/// This host's address on QEMU's NAT network.
const NAT_HOST: &str = "10.0.2.2";
/// The DNS resolver's address on that network.
const NAT_DNS: &str = "10.0.2.3";
/// The guest's address on that network.
const NAT_GUEST: &str = "10.0.2.15/24";
/// The guest's MAC address on that network.
const NAT_MAC: &str = "52:54:00:12:34:56";
/// The first two octets of the VMs' private network: a /16 from a range that the internet does not
/// route (RFC 2544).
const SUBNET_PREFIX: [u8; 2] = [198, 18];

/// How one VM is connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Network {
    /// NAT, and an `address` on the VMs' private network, whose Ethernet frames are sent to the
    /// multicast `group`.
    Private { group: SocketAddrV4, address: Ipv4Addr },
    /// A port of the bridge with this name.
    Bridge(String),
}

impl Network {
    /// QEMU's arguments for the VM `name`.
    pub(super) fn qemu_arguments(&self, name: &str) -> Vec<String> {
        let interface = |id: &str, backend: String, mac: &str| {
            let device = format!("virtio-net-pci,netdev={id},mac={mac},romfile=");
            ["-netdev".into(), format!("{backend},id={id}"), "-device".into(), device]
        };
        match self {
            Network::Private { group, .. } => {
                let peers_backend = format!("socket,mcast={group},localaddr=127.0.0.1");
                let nat = interface("nat", "user,ipv6=off".into(), NAT_MAC);
                [nat, interface("peers", peers_backend, &mac_address(name))].concat()
            }
            Network::Bridge(bridge) => {
                interface("bridge", format!("bridge,br={bridge}"), &mac_address(name)).into()
            }
        }
    }

    /// The file `meta-data` of cloud-init's NoCloud seed. The first-boot script reads the keys that
    /// begin with `yard_`.
    pub(super) fn meta_data(&self, name: &str) -> Value {
        let mut data = json!({"instance-id": name, "local-hostname": name});
        if let Network::Private { address, .. } = self {
            data["yard_address"] = json!(address.to_string());
            data["yard_hypervisor"] = json!(NAT_HOST);
        }
        data
    }

    /// The file `network-config` of the NoCloud seed, in version 1, which all of cloud-init's
    /// renderers support.
    pub(super) fn network_config(&self, name: &str) -> Value {
        let interface = |interface_name: &str, mac: &str, subnet: Value| {
            json!({
                "type": "physical",
                "name": interface_name,
                "mac_address": mac,
                "subnets": [subnet],
            })
        };
        let interfaces = match self {
            Network::Private { address, .. } => {
                let nat_subnet = json!({
                    "type": "static",
                    "address": NAT_GUEST,
                    "gateway": NAT_HOST,
                    "dns_nameservers": [NAT_DNS],
                });
                let peers_subnet = json!({"type": "static", "address": format!("{address}/16")});
                vec![
                    interface("nat0", NAT_MAC, nat_subnet),
                    interface("yard0", &mac_address(name), peers_subnet),
                ]
            }
            Network::Bridge(_) => {
                vec![interface("yard0", &mac_address(name), json!({"type": "dhcp"}))]
            }
        };
        json!({"version": 1, "config": interfaces})
    }
}

/// The multicast address and port of a private network. `network_id` identifies that network: there
/// is one for each cluster in a provider's directory of VMs. The port is below the range of
/// ephemeral ports.
pub(super) fn multicast_group(network_id: &str) -> SocketAddrV4 {
    let [third_octet, fourth_octet, port_high, port_low, ..] = hash(network_id);
    let address = Ipv4Addr::new(239, 192, third_octet, fourth_octet);
    let port = 20_000 + u16::from_be_bytes([port_high, port_low]) % 10_000;
    SocketAddrV4::new(address, port)
}

/// An address that is not taken. The search starts at a hash of the name, so that a replacement VM
/// does not get its predecessor's address, which peers still have in their ARP caches.
pub(super) fn find_free_address(
    name: &str,
    taken_addresses: &BTreeSet<Ipv4Addr>,
) -> Option<Ipv4Addr> {
    let [high_byte, low_byte, ..] = hash(name);
    let first_host_number = u16::from_be_bytes([high_byte, low_byte]);
    let host_numbers = (0..=u16::MAX).map(|step| first_host_number.wrapping_add(step));
    // Skip the network address and the broadcast address.
    let host_numbers =
        host_numbers.filter(|host| ![0, u16::MAX].contains(host)).map(u16::to_be_bytes);
    let mut addresses = host_numbers.map(|[third_octet, fourth_octet]| {
        Ipv4Addr::new(SUBNET_PREFIX[0], SUBNET_PREFIX[1], third_octet, fourth_octet)
    });
    addresses.find(|address| !taken_addresses.contains(address))
}

/// The MAC address of the VM `name`: a locally administered unicast address.
fn mac_address(name: &str) -> String {
    let bytes: Vec<String> = hash(name)[..5].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("02:{}", bytes.join(":"))
}

fn hash(text: &str) -> Hash {
    let mut hasher = Sha256::default();
    hasher.update(text.as_bytes());
    hasher.finish()
}
