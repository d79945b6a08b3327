//! The decisions of the network check: which addresses and ports are probed, from which hosts, and
//! which address is chosen.

use crate::Problem;
use crate::file::{Host, Role};
use crate::preflight::HostFacts;
use crate::preflight::interfaces::{is_private, is_routable};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

/// How many other agents probe each agent. The agents form a ring, so the work is linear.
const AGENT_SOURCES_MAX: usize = 3;
/// How many of a host's own addresses are tried.
const OWN_CANDIDATES_MAX: usize = 6;

/// A host, as the destination of probes.
pub(super) struct Target {
    pub(super) display_name: String,
    roles: BTreeSet<Role>,
    /// Whether the host has the tools that a probe needs. Their absence is reported elsewhere.
    can_probe: bool,
    /// The ports to probe.
    pub(super) ports: Vec<Port>,
    /// At least one address, best first.
    pub(super) candidates: Vec<Candidate>,
    /// Whether the first candidate is an address in use, which the host may have lost.
    may_have_moved: bool,
    /// A host name that is preferred to the chosen IP address if it resolves to that address.
    pub(super) name: Option<String>,
    /// The addresses that `name` resolves to, as one list for each probe from another host.
    resolutions: Vec<Vec<IpAddr>>,
    /// The addresses that `name` resolves to on the host itself, if the host probes itself.
    own_resolution: Option<Vec<IpAddr>>,
}

/// A port of a daemon.
pub(super) struct Port {
    pub(super) role: Role,
    pub(super) number: u16,
    /// Whether a temporary listener must answer the probes, because the daemon is not running.
    pub(super) needs_listener: bool,
    /// The text with which the listener answers, so that a probe can verify that it has reached the
    /// right host. `None` unless a listener has started.
    pub(super) nonce: Option<String>,
    /// The indexes of the hosts that probe it.
    pub(super) sources: Vec<usize>,
}

/// An address, and the probes of it that have failed.
pub(super) struct Candidate {
    pub(super) address: String,
    pub(super) failures: Vec<Failure>,
}

/// A connection that has failed.
pub(super) struct Failure {
    /// The index of the host that could not connect.
    pub(super) source: usize,
    pub(super) role: Role,
    pub(super) port: u16,
    pub(super) cause: String,
}

impl Target {
    /// A target without candidates, for which [`Target::set_candidates`] must be called. `ports`
    /// has the port number of each role's daemon, or 0 if that daemon does not listen.
    pub(super) fn new(
        host: &Host,
        facts: &HostFacts,
        installed_roles: &BTreeSet<Role>,
        ports: [(Role, u16); 2],
    ) -> Target {
        let can_probe = facts.kernel == "Linux"
            && !["bash", "timeout"].iter().any(|tool| facts.missing_tools.contains(*tool));
        let to_port = |(role, number): (Role, u16)| {
            let is_running = installed_roles.contains(&role) && facts.running_roles.contains(&role);
            let is_in_use = facts.listening_ports.contains(&number);
            // A listener must not take the port of a daemon that is starting. A port that another
            // program uses, and a host without systemd, are reported elsewhere.
            let needs_listener = !is_running && !is_in_use && facts.systemd.is_some() && can_probe;
            let is_probed = needs_listener || (is_running && is_in_use);
            (host.roles.contains(&role) && number != 0 && is_probed).then(|| Port {
                role,
                number,
                needs_listener,
                nonce: None,
                sources: Vec::new(),
            })
        };
        Target {
            display_name: host.display_name.clone(),
            roles: host.roles.clone(),
            can_probe,
            ports: ports.into_iter().filter_map(to_port).collect(),
            candidates: Vec::new(),
            may_have_moved: false,
            name: None,
            resolutions: Vec::new(),
            own_resolution: None,
        }
    }

    /// Sets the addresses to try. With `fixed_address`, only that address is tried. Otherwise the
    /// host's private addresses come first, then its public ones, and last its SSH address if that
    /// reaches the host through NAT.
    pub(super) fn set_candidates(
        &mut self,
        facts: &HostFacts,
        fixed_address: Option<&str>,
        ssh_hostname: Option<&str>,
    ) {
        let candidate = |address: &str| Candidate { address: address.into(), failures: Vec::new() };
        if let Some(address) = fixed_address {
            self.candidates = vec![candidate(address.trim_matches(['[', ']']))];
            return;
        }
        let ssh_address = ssh_hostname.and_then(|hostname| hostname.parse::<IpAddr>().ok());
        // By default, the daemons listen only on IPv4.
        let has_ipv4 = facts.addresses.iter().any(IpAddr::is_ipv4);
        let is_usable =
            |address: &IpAddr| is_routable(*address) && (address.is_ipv4() || !has_ipv4);
        let mut addresses: Vec<_> = facts.addresses.iter().copied().filter(is_usable).collect();
        addresses.sort_by_key(|address| (!is_private(*address), Some(*address) != ssh_address));
        addresses.truncate(OWN_CANDIDATES_MAX);
        let nat_address = ssh_address.filter(|address| !addresses.contains(address));
        addresses.extend(nat_address.filter(is_usable));
        self.candidates = addresses.iter().map(|address| candidate(&address.to_string())).collect();
        self.name = ssh_hostname.filter(|_| ssh_address.is_none()).map(str::to_string);
        if self.candidates.is_empty() {
            // Loopback suffices for a single host. With several hosts, the probes of this address
            // fail, so the user sees the problem.
            self.candidates.push(candidate("127.0.0.1"));
        }
    }

    /// Sets the addresses to try for a host that may have lost the address `former`. That address
    /// is kept if any host reaches it, since NAT may map it to the host.
    pub(super) fn set_candidates_after(
        &mut self,
        former: &str,
        facts: &HostFacts,
        ssh_hostname: Option<&str>,
    ) {
        self.set_candidates(facts, /* fixed_address */ None, ssh_hostname);
        self.candidates.insert(0, Candidate { address: former.into(), failures: Vec::new() });
        self.may_have_moved = true;
        self.name = None;
    }

    /// The ports on which a listener has to be started.
    pub(super) fn listener_ports(&self) -> Vec<u16> {
        self.ports.iter().filter(|port| port.needs_listener).map(|port| port.number).collect()
    }

    pub(super) fn has_ipv6_candidate(&self) -> bool {
        self.candidates.iter().any(|candidate| candidate.address.parse::<Ipv6Addr>().is_ok())
    }

    pub(super) fn record_resolution(&mut self, is_own: bool, addresses: Vec<IpAddr>) {
        if is_own {
            self.own_resolution = Some(addresses);
        } else {
            self.resolutions.push(addresses);
        }
    }

    /// The address at which the other hosts reach this one.
    pub(super) fn address(&self) -> String {
        let address = &self.best_candidate().address;
        let is_name_correct = address.parse().is_ok_and(|address| self.name_resolves_to(address));
        self.name.as_ref().filter(|_| is_name_correct).unwrap_or(address).clone()
    }

    /// One problem for each failed probe of the chosen address. Each problem is attributed to the
    /// host that could not connect.
    pub(super) fn problems(&self, targets: &[Target]) -> Vec<Problem> {
        let best = self.best_candidate();
        let others = self.candidates.iter().map(|candidate| candidate.address.as_str());
        let others: Vec<_> = others.filter(|address| *address != best.address).collect();
        let also_tried = match others.as_slice() {
            [] => String::new(),
            _ => format!(" (also tried: {})", others.join(", ")),
        };
        let name_fix = match best.address.parse::<IpAddr>() {
            Ok(_) => String::new(),
            Err(_) => format!("make sure that every host resolves {}; ", best.address),
        };
        let problem = |Failure { source, role, port, cause }: &Failure| {
            let display_name = &self.display_name;
            let message = format!(
                "cannot reach the {} on {display_name} at {}, port {port}: {cause}{also_tried}",
                role.name(),
                best.address
            );
            let fix = format!(
                "{name_fix}allow TCP port {port} between the hosts, in the cloud's security group \
                 and on {display_name} (`ufw allow {port}/tcp`, or `firewall-cmd --permanent \
                 --add-port={port}/tcp && firewall-cmd --reload`), or set the right `address` for \
                 {display_name} in the cluster file"
            );
            let subject = &targets[*source].display_name;
            match role {
                Role::Coordinator => Problem::error(subject, message, fix),
                _ => Problem::warning(
                    subject,
                    format!("{message}; multi-node jobs may fail"),
                    format!("{fix}; ranks also need all TCP ports from 20000 up between the nodes"),
                ),
            }
        };
        best.failures.iter().map(problem).collect()
    }

    /// The first candidate that works, or else the one with the fewest failures. Failures to reach
    /// a coordinator are compared first.
    fn best_candidate(&self) -> &Candidate {
        let probe_count: usize = self.ports.iter().map(|port| port.sources.len()).sum();
        if self.may_have_moved && self.candidates[0].failures.len() < probe_count {
            return &self.candidates[0];
        }
        let failure_counts = |candidate: &&Candidate| {
            let failures = candidate.failures.iter();
            let coordinator_failure_count =
                failures.filter(|failure| failure.role == Role::Coordinator).count();
            (coordinator_failure_count, candidate.failures.len())
        };
        self.candidates.iter().min_by_key(failure_counts).expect("a target has a candidate")
    }

    /// Whether `name` resolves to `address` on the hosts that have probed it. A host resolves its
    /// own name even without DNS, so another host must confirm the name. On the host itself, the
    /// name may resolve to a loopback address, as it does on Debian.
    fn name_resolves_to(&self, address: IpAddr) -> bool {
        let is_correct = |resolved: &Vec<IpAddr>, allows_loopback: bool| {
            let same_family = resolved.iter().filter(|other| other.is_ipv4() == address.is_ipv4());
            let mut same_family = same_family.peekable();
            same_family.peek().is_some()
                && same_family
                    .all(|other| *other == address || (allows_loopback && other.is_loopback()))
        };
        !self.resolutions.is_empty()
            && self
                .resolutions
                .iter()
                .all(|resolved| is_correct(resolved, /* allows_loopback */ false))
            && self
                .own_resolution
                .iter()
                .all(|resolved| is_correct(resolved, /* allows_loopback */ true))
    }
}

/// Decides which hosts probe each port: all hosts probe each coordinator, and each agent is probed
/// by the next agents of a ring. Ports that no host probes are removed.
pub(super) fn assign_sources(targets: &mut [Target]) {
    let probing_hosts: Vec<_> =
        (0..targets.len()).filter(|index| targets[*index].can_probe).collect();
    let is_agent = |index: &usize| targets[*index].roles.contains(&Role::Agent);
    let agents: Vec<_> = probing_hosts.iter().copied().filter(is_agent).collect();
    let has_provider = targets.iter().any(|target| target.roles.contains(&Role::Provider));
    for (index, target) in targets.iter_mut().enumerate() {
        let (before, after) = agents.split_at(agents.partition_point(|agent| *agent <= index));
        let ring = after.iter().chain(before).copied().filter(|agent| *agent != index);
        for port in &mut target.ports {
            port.sources = match port.role {
                Role::Coordinator => probing_hosts.clone(),
                _ => ring.clone().take(AGENT_SOURCES_MAX).collect(),
            };
            // The only node of a cluster must detect its own move.
            if port.sources.is_empty() && target.may_have_moved && target.can_probe {
                port.sources.push(index);
            }
        }
        target.ports.retain(|port| !port.sources.is_empty());
        // Use the IP address: future VMs of managed pools may be unable to resolve the name.
        if has_provider {
            target.name = None;
        }
    }
}
