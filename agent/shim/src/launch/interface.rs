//! Checks the network interface that a job names. With a wrong one, NCCL and MPI abort or hang.

use super::bridges::{RDMA_SYSFS_DIRECTORY, rdma_ports};
use super::sandbox::Sandbox;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use yard_agent_base::prepare_error::PrepareError;
use yard_core::launch::{StartMode, is_container_or_vm_interface};

/// Name prefixes of interfaces that cannot reach other nodes. Interfaces of overlay networks can
/// reach other nodes, and so are not listed.
const HOST_ONLY_PREFIXES: [&str; 4] = ["docker", "virbr", "podman", "lxcbr"];
/// The maximum number of interfaces that a message suggests.
const SUGGESTIONS_MAX: usize = 8;

/// An address of an interface that is up.
pub(crate) struct InterfaceAddress {
    interface_name: String,
    pub(crate) ip: IpAddr,
}

/// The interface that a job names, and the job's requirements for it.
#[derive(Clone, Copy)]
struct InterfaceRequirement<'a> {
    name: &'a str,
    /// Whether the job may use MPI, which needs the exact name. NCCL also accepts a prefix.
    may_use_mpi: bool,
    /// Whether the gang has a node on another host.
    is_distributed: bool,
    /// The address at which the other nodes of the gang reach this one.
    own_address: Option<IpAddr>,
}

impl Sandbox {
    /// Checks `launch_options.interface` against the interfaces of this node.
    pub(crate) fn check_network_interface(&mut self) -> Result<(), PrepareError> {
        let Some(name) = self.launch.interface.as_deref() else { return Ok(()) };
        // Except with `StartMode::Ranks`, one process starts the ranks of all nodes, as `mpirun`
        // does.
        let may_use_mpi = self.launch.start_mode != StartMode::Ranks;
        // UCX, a transport of MPI, also accepts the name of an RDMA port.
        if may_use_mpi
            && rdma_ports(Path::new(RDMA_SYSFS_DIRECTORY)).iter().any(|port| port == name)
        {
            return Ok(());
        }
        let Some(addresses) = list_interface_addresses() else { return Ok(()) };
        let assignment = &self.shim_input.assignment;
        let own_address = assignment.this_node().map_or("", |node| node.address.as_str());
        let is_distributed = assignment.nodes.iter().any(|node| node.address != own_address);
        let requirement = InterfaceRequirement {
            name,
            may_use_mpi,
            is_distributed,
            own_address: own_address.parse().ok(),
        };
        let Some(reason) = unusable_reason(requirement, &addresses) else { return Ok(()) };
        let node = self.shim_input.settings.node_name.clone();
        let error = PrepareError::UnusableInterface { name: name.into(), node, reason };
        if may_use_mpi || assignment.nodes.len() > 1 {
            return Err(error);
        }
        // Only warn: the ranks of a single node may never use the network.
        self.notes.push(error.to_string());
        Ok(())
    }
}

/// The addresses of all interfaces that are up; `None` if they cannot be listed.
pub(crate) fn list_interface_addresses() -> Option<Vec<InterfaceAddress>> {
    let up_entries =
        getifaddrs().ok()?.filter(|entry| entry.flags.contains(InterfaceFlags::IFF_UP));
    let interface_addresses = up_entries.filter_map(|entry| {
        let address = entry.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
        let v6 = address.as_sockaddr_in6().map(|address| IpAddr::from(address.ip()));
        Some(InterfaceAddress { interface_name: entry.interface_name, ip: v4.or(v6)? })
    });
    Some(interface_addresses.collect())
}

/// Why ranks cannot use the interface; `None` if they can. The text ends with a list of the usable
/// interfaces.
fn unusable_reason(
    requirement: InterfaceRequirement<'_>,
    addresses: &[InterfaceAddress],
) -> Option<String> {
    let matches_name = |entry: &InterfaceAddress| {
        entry.interface_name == requirement.name
            || !requirement.may_use_mpi && entry.interface_name.starts_with(requirement.name)
    };
    let is_usable = |entry: &InterfaceAddress| {
        let is_host_only = entry.ip.is_loopback()
            || HOST_ONLY_PREFIXES.iter().any(|prefix| entry.interface_name.starts_with(prefix));
        !requirement.is_distributed || !is_host_only || Some(entry.ip) == requirement.own_address
    };
    if addresses.iter().any(|entry| matches_name(entry) && is_usable(entry)) {
        return None;
    }
    let reason = if addresses.iter().any(matches_name) {
        "other nodes cannot reach that interface"
    } else {
        "that interface does not exist, is down or has no IP address"
    };
    let suggestions = addresses
        .iter()
        .filter(|entry| is_usable(entry))
        .map(|entry| entry.interface_name.as_str());
    let suggestions: BTreeSet<&str> =
        suggestions.filter(|name| !is_container_or_vm_interface(name)).collect();
    let suggestions: Vec<&str> = suggestions.into_iter().take(SUGGESTIONS_MAX).collect();
    Some(if suggestions.is_empty() {
        reason.into()
    } else {
        format!("{reason} (the node has {})", suggestions.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_host_only_interface_is_rejected() {
        let addresses = [("lo", "127.0.0.1"), ("eth0", "10.0.0.1"), ("docker0", "172.17.0.1")].map(
            |(name, ip)| InterfaceAddress { interface_name: name.into(), ip: ip.parse().unwrap() },
        );
        let node_address = "10.0.0.1".parse().ok();
        let mpi_requirement = |name: &'static str| InterfaceRequirement {
            name,
            may_use_mpi: true,
            is_distributed: true,
            own_address: node_address,
        };
        let reason_for = |requirement: InterfaceRequirement<'_>| {
            unusable_reason(requirement, &addresses).unwrap_or_default()
        };
        assert_eq!(reason_for(mpi_requirement("eth0")), "");
        assert!(
            reason_for(mpi_requirement("ib0")).ends_with("has no IP address (the node has eth0)")
        );
        assert!(reason_for(mpi_requirement("eth")).contains("does not exist"));
        assert_eq!(
            reason_for(InterfaceRequirement { may_use_mpi: false, ..mpi_requirement("eth") }),
            ""
        );
        for name in ["docker0", "lo"] {
            assert!(
                reason_for(mpi_requirement(name)).starts_with("other nodes cannot reach"),
                "{name}"
            );
            assert_eq!(
                reason_for(InterfaceRequirement { is_distributed: false, ..mpi_requirement(name) }),
                ""
            );
        }
        assert_eq!(
            reason_for(InterfaceRequirement {
                own_address: "172.17.0.1".parse().ok(),
                ..mpi_requirement("docker0")
            }),
            ""
        );
    }
}
