//! Prevents MPI from using the container and VM bridges of a node.
//!
//! Open MPI and UCX use every interface unless they are restricted. A bridge such as `docker0` has
//! the same address on every node, so a rank that connects to it reaches its own node.

use super::environment::Variables;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use yard_core::launch::{BRIDGE_PREFIXES, is_container_or_vm_interface};

/// The sysfs directory of RDMA devices.
pub(super) const RDMA_SYSFS_DIRECTORY: &str = "/sys/class/infiniband";

/// The network devices of a node.
#[derive(Debug, Default)]
pub(super) struct NetworkDevices {
    /// Interfaces that lead only to the node's containers and VMs.
    bridges: BTreeSet<String>,
    /// The node's other interfaces, and its RDMA ports in the form `mlx5_0:1`.
    non_bridges: BTreeSet<String>,
    /// Whether the node's address in the gang is assigned to one of its interfaces, and is not a
    /// loopback address.
    has_gang_address: bool,
}

impl NetworkDevices {
    /// Lists the devices that are up. The interface with `gang_address` never counts as a bridge.
    pub(super) fn detect(gang_address: &str) -> NetworkDevices {
        let gang_address = gang_address.parse::<IpAddr>().ok();
        let mut devices = NetworkDevices::default();
        let interfaces = getifaddrs().into_iter().flatten();
        for interface in
            interfaces.filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP))
        {
            let Some(address) = interface.address else { continue };
            let v4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
            let v6 = address.as_sockaddr_in6().map(|address| address.ip());
            let v6 = v6.filter(|address| !address.is_unicast_link_local()).map(IpAddr::from);
            let Some(address) = v4.or(v6) else { continue };
            devices.has_gang_address |= Some(address) == gang_address && !address.is_loopback();
            // A name such as `eth0:1` labels an additional address of `eth0`.
            let name = interface.interface_name.split(':').next().unwrap_or_default().to_string();
            if is_container_or_vm_interface(&name) && Some(address) != gang_address {
                devices.bridges.insert(name);
            } else if interface.flags.contains(InterfaceFlags::IFF_RUNNING) {
                devices.non_bridges.insert(name);
            }
        }
        devices.bridges.retain(|name| !devices.non_bridges.contains(name));
        devices.non_bridges.extend(rdma_ports(Path::new(RDMA_SYSFS_DIRECTORY)));
        devices
    }

    /// Sets variables that exclude the bridges, unless the job or its launcher selects interfaces.
    /// `command` is the job's command, which may select interfaces with flags of `mpirun`. If that
    /// command starts the ranks on other nodes, `gang_devices` lists the network devices of all
    /// nodes; otherwise it is empty.
    pub(super) fn exclude_bridges(
        &self,
        command: &str,
        gang_devices: &[Box<str>],
        env: &mut Variables,
    ) {
        // If `lo` is the only other interface, the node must reach the other nodes through a
        // bridge. The exception is a node whose address in the gang is a routed address on `lo`.
        let needs_bridge =
            !self.has_gang_address && self.non_bridges.iter().all(|name| name == "lo");
        if self.bridges.is_empty() || needs_bridge {
            return;
        }
        let bridges = self.bridges.iter().map(String::as_str);
        // Also exclude the usual name prefixes of bridges, because `mpirun` passes its settings on
        // to nodes that have other bridges. The TCP transport matches names by prefix.
        let prefixes = BRIDGE_PREFIXES.iter().copied();
        let prefixes =
            prefixes.filter(|prefix| !self.non_bridges.iter().any(|name| name.starts_with(prefix)));
        // Setting `if_exclude` replaces Open MPI's default exclusions, so repeat them.
        let default_exclusions = ["127.0.0.1/8", "sppp"];
        let rank_exclusions =
            comma_separated(default_exclusions.into_iter().chain(prefixes).chain(bridges.clone()));
        let daemon_exclusions = comma_separated(bridges);
        // In Open MPI, `btl_tcp` carries the traffic between ranks, and `oob_tcp` that between its
        // daemons.
        for (variable_prefix, value) in
            [("OMPI_MCA_btl_tcp", &rank_exclusions), ("OMPI_MCA_oob_tcp", &daemon_exclusions)]
        {
            // Open MPI refuses to start if both `if_include` and `if_exclude` are set.
            if !env.contains_key(&format!("{variable_prefix}_if_include"))
                && !command.contains("if_include")
            {
                env.entry(format!("{variable_prefix}_if_exclude")).or_insert_with(|| value.clone());
            }
        }
        // Older versions of UCX cannot exclude a device, so list the usable ones. Include those of
        // the whole gang: `mpiexec` passes the list on to nodes whose devices may have other names,
        // and UCX only warns about devices that a node lacks.
        let gang_non_bridges =
            gang_devices.iter().map(|name| &**name).filter(|name| !self.bridges.contains(*name));
        let usable_devices: BTreeSet<_> =
            self.non_bridges.iter().map(String::as_str).chain(gang_non_bridges).collect();
        env.entry("UCX_NET_DEVICES".into())
            .or_insert_with(|| comma_separated(usable_devices.into_iter()));
    }
}

fn comma_separated<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.collect::<Vec<_>>().join(",")
}

/// The active ports of the RDMA devices in a sysfs directory.
pub(super) fn rdma_ports(sysfs_directory: &Path) -> Vec<String> {
    let entries_of = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    let mut ports = Vec::new();
    for device in entries_of(sysfs_directory) {
        for port in entries_of(&device.path().join("ports")) {
            if fs::read_to_string(port.path().join("state"))
                .is_ok_and(|state| state.contains("ACTIVE"))
            {
                let device = device.file_name();
                let port = port.file_name();
                ports.push(format!("{}:{}", device.display(), port.display()));
            }
        }
    }
    ports
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The variables after excluding the bridges, for a job that sets `job_variables` itself.
    fn env_after_excluding_bridges(
        bridges: &str,
        non_bridges: &str,
        command: &str,
        job_variables: &[&str],
    ) -> Variables {
        let split_names = |text: &str| text.split_whitespace().map(String::from).collect();
        let mut env =
            job_variables.iter().map(|name| (name.to_string(), "own".to_string())).collect();
        NetworkDevices {
            bridges: split_names(bridges),
            non_bridges: split_names(non_bridges),
            has_gang_address: false,
        }
        .exclude_bridges(command, &[], &mut env);
        env
    }

    #[test]
    fn bridges_are_excluded_and_other_devices_stay() {
        let env = env_after_excluding_bridges("br-5f docker0", "eth0 lo mlx5_0:1", "./ring", &[]);
        assert!(env["OMPI_MCA_btl_tcp_if_exclude"].starts_with("127.0.0.1/8,sppp,docker,"));
        assert!(env["OMPI_MCA_btl_tcp_if_exclude"].ends_with(",br-5f,docker0"));
        assert_eq!(env["OMPI_MCA_oob_tcp_if_exclude"], "br-5f,docker0");
        assert_eq!(env["UCX_NET_DEVICES"], "eth0,lo,mlx5_0:1");
        assert!(env_after_excluding_bridges("", "eth0 lo", "./ring", &[]).is_empty());
        assert!(env_after_excluding_bridges("br-ex", "lo", "./ring", &[]).is_empty());
    }

    #[test]
    fn bridges_are_excluded_on_a_node_whose_address_is_on_lo() {
        let bridges = ["docker0".to_string()].into();
        let non_bridges = ["lo".to_string()].into();
        let mut env = Variables::new();
        NetworkDevices { bridges, non_bridges, has_gang_address: true }.exclude_bridges(
            "./ring",
            &[],
            &mut env,
        );
        assert_eq!(env["OMPI_MCA_oob_tcp_if_exclude"], "docker0");
    }

    #[test]
    fn interfaces_selected_by_the_job_are_kept() {
        let job_variables = ["OMPI_MCA_btl_tcp_if_include", "UCX_NET_DEVICES"];
        let env = env_after_excluding_bridges("docker0", "eth0", "./ring", &job_variables);
        assert!(!env.contains_key("OMPI_MCA_btl_tcp_if_exclude"));
        assert_eq!(env["UCX_NET_DEVICES"], "own");
        let env = env_after_excluding_bridges(
            "docker0",
            "eth0",
            "mpirun --mca btl_tcp_if_include eth0 a",
            &[],
        );
        assert!(!env.contains_key("OMPI_MCA_btl_tcp_if_exclude"));
    }

    #[test]
    fn only_active_rdma_ports_are_listed() {
        let sysfs = tempfile::tempdir().unwrap();
        for (port, state) in [("mlx5_0/ports/1", "4: ACTIVE\n"), ("mlx5_1/ports/1", "1: DOWN\n")] {
            fs::create_dir_all(sysfs.path().join(port)).unwrap();
            fs::write(sysfs.path().join(port).join("state"), state).unwrap();
        }
        assert_eq!(rdma_ports(sysfs.path()), ["mlx5_0:1"]);
    }

    #[test]
    fn ucx_gets_the_devices_of_all_nodes_when_mpiexec_starts_the_ranks() {
        let job_variables = ["HYDRA_LAUNCHER", "OMPI_MCA_btl_tcp_if_include"];
        let mut env: Variables = job_variables.map(|name| (name.to_string(), String::new())).into();
        let bridges = ["docker0".to_string()].into();
        let non_bridges = ["eth0".to_string()].into();
        let devices = NetworkDevices { bridges, non_bridges, has_gang_address: true };
        devices.exclude_bridges("mpiexec ./ring", &["ens5".into(), "eth0".into()], &mut env);
        assert_eq!(env["UCX_NET_DEVICES"], "ens5,eth0");
    }
}
