//! The network interfaces in an inventory.
//!
//! Agents report their interfaces as capabilities, so that no job has to name one. For example, the
//! capability `network.10.0.0.0/24` has the details `10.0.0.1 eth0 25000 mlx5_0`: the address, the
//! interface, its speed in Mbit/s, and its RDMA device.

use super::Capability;
use std::net::IpAddr;

/// The name prefix of subnet capabilities.
pub(crate) const SUBNET_PREFIX: &str = "network.";

/// A network interface of a node, with one of its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The name of the interface, such as `eth0`.
    pub name: Box<str>,
    /// Its address.
    pub address: IpAddr,
    /// The prefix length of its subnet, in bits.
    pub prefix_len: u8,
    /// Megabits per second; 0 if unknown.
    pub speed_mbit: u32,
    /// Its RDMA device, such as `mlx5_0`.
    pub rdma_device: Option<Box<str>>,
}

impl Interface {
    /// The capability by which an agent reports this interface.
    #[must_use]
    pub fn to_capability(&self) -> Capability {
        let Interface { name, address, prefix_len, speed_mbit, rdma_device } = self;
        let rdma_suffix = rdma_device.as_ref().map_or(String::new(), |device| format!(" {device}"));
        Capability {
            name: format!("{SUBNET_PREFIX}{}/{prefix_len}", self.subnet()).into(),
            details: format!("{address} {name} {speed_mbit}{rdma_suffix}").into(),
            unavailable_reason: None,
        }
    }

    /// The inverse of [`Interface::to_capability`]; `None` for any other capability.
    #[must_use]
    pub fn from_capability(capability: &Capability) -> Option<Interface> {
        let (_, prefix_len) = capability.name.strip_prefix(SUBNET_PREFIX)?.rsplit_once('/')?;
        let mut words = capability.details.split(' ');
        Some(Interface {
            address: words.next()?.parse().ok()?,
            name: words.next()?.into(),
            speed_mbit: words.next()?.parse().ok()?,
            rdma_device: words.next().map(Into::into),
            prefix_len: prefix_len.parse().ok()?,
        })
    }

    /// The network address of its subnet.
    pub(crate) fn subnet(&self) -> IpAddr {
        let host_bits = |address_bits: u32| address_bits.saturating_sub(self.prefix_len.into());
        match self.address {
            IpAddr::V4(address) => {
                let mask = u32::MAX.checked_shl(host_bits(u32::BITS)).unwrap_or(0);
                IpAddr::V4((u32::from(address) & mask).into())
            }
            IpAddr::V6(address) => {
                let mask = u128::MAX.checked_shl(host_bits(u128::BITS)).unwrap_or(0);
                IpAddr::V6((u128::from(address) & mask).into())
            }
        }
    }
}
