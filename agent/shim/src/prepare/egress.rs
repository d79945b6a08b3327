//! Applies the pool's network restrictions to the assignment's cgroup, before any process starts.

use crate::launch::{Sandbox, interface};
use std::io;
use std::os::fd::AsFd;
use yard_agent_sys::EgressFilter;

pub(super) fn restrict(sandbox: &mut Sandbox) -> io::Result<()> {
    let Some((policy, gang)) = &sandbox.orders.assignment.egress else { return Ok(()) };
    let local = interface::addresses().ok_or_else(|| io::Error::other("cannot list interfaces"))?;
    let local = local.iter().map(|address| address.ip);
    let rules = policy.rules(gang.iter().filter_map(|address| address.parse().ok()).chain(local));
    let rules = rules.map_err(|entry| io::Error::other(format!("{entry:?} is not a network")))?;
    let rules: Vec<_> =
        rules.iter().map(|(to, allowed)| (to.address, to.prefix, *allowed)).collect();
    let group = sandbox.cgroup.v2().ok_or_else(|| io::Error::other("the job has no cgroup v2"))?;
    EgressFilter::new(&rules)?.attach(std::fs::File::open(group)?.as_fd())?;
    if sandbox.orders.assignment.node_rank == 0 {
        sandbox.notes.push(format!("network: jobs in this pool {policy}"));
    }
    Ok(())
}
