//! Applies network restrictions to the assignment's cgroup, before any process starts.

use crate::launch::Sandbox;
use crate::launch::interface::list_interface_addresses;
use std::io;
use std::os::fd::AsFd;
use yard_agent_sys::EgressFilter;

/// Keeps the attempt from connecting to the loopback servers of other attempts. The roles of one
/// attempt may share a node, so the allocation identifies it.
pub(super) fn isolate_loopback(sandbox: &Sandbox) -> io::Result<()> {
    let input = &sandbox.shim_input;
    let cgroup_path = sandbox.cgroup.v2_directory().filter(|_| input.settings.isolates_loopback);
    let Some(cgroup_path) = cgroup_path else { return Ok(()) };
    let cgroup = std::fs::File::open(cgroup_path)?;
    yard_agent_sys::isolate_loopback(cgroup.as_fd(), input.id.allocation.0 as u32)
}

/// Attaches the pool's egress filter, if it has one. The addresses of the gang's nodes and of this
/// node stay reachable.
pub(super) fn restrict_egress(sandbox: &mut Sandbox) -> io::Result<()> {
    let Some((policy, gang_addresses)) =
        &sandbox.shim_input.assignment.egress_policy_and_gang_addresses
    else {
        return Ok(());
    };
    let interface_addresses =
        list_interface_addresses().ok_or_else(|| io::Error::other("cannot list interfaces"))?;
    let local_ips = interface_addresses.iter().map(|address| address.ip);
    let gang_ips = gang_addresses.iter().filter_map(|address| address.parse().ok());
    let network_rules = policy.rules(gang_ips.chain(local_ips));
    let network_rules =
        network_rules.map_err(|entry| io::Error::other(format!("{entry:?} is not a network")))?;
    let filter_rules: Vec<_> = network_rules
        .iter()
        .map(|(network, is_allowed)| (network.address, network.prefix, *is_allowed))
        .collect();
    let cgroup_path = sandbox
        .cgroup
        .v2_directory()
        .ok_or_else(|| io::Error::other("the job has no cgroup v2"))?;
    EgressFilter::new(&filter_rules)?.attach(std::fs::File::open(cgroup_path)?.as_fd())?;
    // Show the restrictions to the user once per attempt, from the first node.
    if sandbox.shim_input.assignment.node_rank == 0 {
        sandbox.notes.push(format!("network: jobs in this pool {policy}"));
    }
    Ok(())
}
