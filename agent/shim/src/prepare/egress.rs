//! Applies the pool's network restrictions to the assignment's cgroup, before any process starts.

use crate::launch::Sandbox;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use yard_agent_sys::EgressFilter;

pub(super) fn restrict(sandbox: &mut Sandbox) -> io::Result<()> {
    let Some((policy, gang)) = &sandbox.orders.assignment.egress else { return Ok(()) };
    let own = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
        v4.or(address.as_sockaddr_in6().map(|it| it.ip().into()))
    });
    let rules = policy.rules(gang.iter().filter_map(|it| it.parse().ok()).chain(own));
    let rules = rules.map_err(|entry| io::Error::other(format!("{entry:?} is not a network")))?;
    let rules: Vec<_> =
        rules.iter().map(|(to, allowed)| (to.address, to.prefix, *allowed)).collect();
    let group = sandbox.group.v2().ok_or_else(|| io::Error::other("the job has no cgroup v2"))?;
    EgressFilter::new(&rules)?.attach(std::fs::File::open(group)?.as_fd())?;
    if sandbox.orders.assignment.node_rank == 0 {
        sandbox.notes.push(format!("network: jobs in this pool {policy}"));
    }
    Ok(())
}
