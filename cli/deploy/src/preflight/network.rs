//! Chooses the address of each host, and verifies that the other hosts reach it.
//!
//! Where no daemon listens yet, a temporary listener answers with a nonce. This detects a firewall,
//! and also another machine that has the same private address. Each host's best candidate is probed
//! first, so that a healthy cluster never waits for a timeout.
//!
//! **Invariant:** connections go only to a host's own addresses, to its SSH address, or to the
//! address that is configured for it.

mod addresses;

use super::HostFacts;
use super::probes::{self, PROBE_TIMEOUT_S, Probe, ProbeResult};
use crate::file::{Host, Role};
use crate::ssh::Connection;
use crate::{Problem, parallel};
use addresses::{Failure, Target};
use ring::rand::{SystemRandom, generate};
use std::collections::{BTreeMap, BTreeSet};

/// The lifetime of a listener, in addition to the time that the probes may take.
const LISTENER_GRACE_S: usize = 30;

/// A host, and the connection to it.
pub(crate) struct ConnectedHost<'a> {
    /// The host, with the roles that it will have after the deployment.
    pub(crate) host: &'a Host,
    pub(crate) facts: &'a HostFacts,
    pub(crate) connection: &'a Connection,
    /// The name or address that `ssh` connects to.
    pub(crate) ssh_hostname: &'a str,
    /// The address, without a port, that its installed daemon already uses.
    pub(crate) known_address: Option<&'a str>,
    /// Whether the host may have lost `known_address`. If so, and no host reaches it there, the
    /// check chooses another address.
    pub(crate) may_have_moved: bool,
    pub(crate) coordinator_port: u16,
    /// 0 if the agent does not listen.
    pub(crate) agent_port: u16,
    pub(crate) installed_roles: &'a BTreeSet<Role>,
}

/// The outcome of [`check_network`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub(crate) struct NetworkResult {
    /// The address of every host, by display name, without a port or brackets.
    pub(crate) addresses: BTreeMap<String, String>,
    pub(crate) problems: Vec<Problem>,
}

/// Chooses and verifies the addresses, on at most `parallel_max` hosts concurrently.
pub(crate) fn check_network(endpoints: &[ConnectedHost<'_>], parallel_max: usize) -> NetworkResult {
    let mut ssh_hostname_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for endpoint in endpoints {
        *ssh_hostname_counts.entry(endpoint.ssh_hostname).or_default() += 1;
    }
    let to_target = |endpoint: &ConnectedHost<'_>| {
        let ports =
            [(Role::Coordinator, endpoint.coordinator_port), (Role::Agent, endpoint.agent_port)];
        let mut target =
            Target::new(endpoint.host, endpoint.facts, endpoint.installed_roles, ports);
        // An SSH address that several hosts share belongs to a gateway, which forwards only the SSH
        // ports.
        let is_behind_gateway = ssh_hostname_counts[endpoint.ssh_hostname] > 1;
        let fixed_address = endpoint.known_address.or(endpoint.host.address.as_deref());
        let ssh_hostname = (!is_behind_gateway).then_some(endpoint.ssh_hostname);
        match fixed_address.filter(|_| endpoint.may_have_moved) {
            Some(former) => target.set_candidates_after(former, endpoint.facts, ssh_hostname),
            None => target.set_candidates(endpoint.facts, fixed_address, ssh_hostname),
        }
        target
    };
    let query = |index: usize, script: &str| {
        endpoints[index].connection.query(script).map_err(|error| error.to_string())
    };
    let runner = Runner { query: &query, parallel_max };
    runner.check(endpoints.iter().map(to_target).collect())
}

/// Runs a script on a host, which is given by its index. Returns the script's output.
type Query<'a> = dyn Fn(usize, &str) -> Result<String, String> + Sync + 'a;

struct Runner<'a> {
    query: &'a Query<'a>,
    parallel_max: usize,
}

/// A probe that the host `source` runs against one port and one candidate address of the host
/// `target`. `source`, `target` and `candidate` are indices.
struct Request {
    source: usize,
    target: usize,
    candidate: usize,
    role: Role,
    probe: Probe,
}

impl Runner<'_> {
    fn check(&self, mut targets: Vec<Target>) -> NetworkResult {
        addresses::assign_sources(&mut targets);
        let mut problems = Vec::new();
        let listening_hosts = self.start_listeners(&mut targets, &mut problems);
        for is_first_round in [true, false] {
            let requests = plan_round(&targets, is_first_round);
            for (request, result) in self.probe(&requests, &targets, &mut problems) {
                record_result(&mut targets[request.target], request, result);
            }
        }
        let stop = |index: &usize| {
            let error = (self.query)(*index, probes::STOP_LISTENERS_SCRIPT).err()?;
            let message = format!("cannot stop the listener of the network check: {error}");
            Some(Problem::error(&targets[*index].display_name, message, "deploy again"))
        };
        problems
            .extend(parallel::map(&listening_hosts, self.parallel_max, stop).into_iter().flatten());
        problems.extend(targets.iter().flat_map(|target| target.problems(&targets)));
        let addresses =
            targets.iter().map(|target| (target.display_name.clone(), target.address()));
        NetworkResult { addresses: addresses.collect(), problems }
    }

    /// Starts the temporary listeners, and returns the indices of the hosts on which one may be
    /// running. A port whose listener does not start is not probed.
    fn start_listeners(&self, targets: &mut [Target], problems: &mut Vec<Problem>) -> Vec<usize> {
        let run_id = generate(&SystemRandom::new()).expect("the OS provides random numbers");
        let run_id = u64::from_le_bytes(run_id.expose());
        let nonce = |index: usize| format!("yard-{run_id:016x}-{index}");
        let batch_count = targets.len().div_ceil(self.parallel_max.max(1));
        // A listener must last for three phases: the start of all listeners, and two probe rounds.
        let lifetime_s = LISTENER_GRACE_S + batch_count * 3 * PROBE_TIMEOUT_S;
        let hosts: Vec<_> = (0..targets.len())
            .filter(|index| !targets[*index].listener_ports().is_empty())
            .collect();
        let outputs = parallel::map(&hosts, self.parallel_max, |index| {
            let target = &targets[*index];
            let ports = target.listener_ports();
            let script = probes::listen_script(
                &ports,
                &nonce(*index),
                target.has_ipv6_candidate(),
                lifetime_s,
            );
            (self.query)(*index, &script)
        });
        for (index, output) in hosts.iter().zip(outputs) {
            let target = &mut targets[*index];
            for port in target.ports.iter_mut().filter(|port| port.needs_listener) {
                let number = port.number;
                match output
                    .clone()
                    .and_then(|output| probes::check_listener_started(&output, number))
                {
                    Ok(()) => port.nonce = Some(nonce(*index)),
                    Err(cause) => {
                        port.sources.clear();
                        problems.push(Problem::warning(
                            &target.display_name,
                            format!("cannot start a listener to test port {number}: {cause}"),
                            "make sure that the other hosts can reach this port",
                        ));
                    }
                }
            }
        }
        hosts
    }

    /// Runs the requests, with one script per source.
    fn probe<'a>(
        &self,
        requests: &'a [Request],
        targets: &[Target],
        problems: &mut Vec<Problem>,
    ) -> Vec<(&'a Request, ProbeResult)> {
        let batches: Vec<_> =
            requests.chunk_by(|left, right| left.source == right.source).collect();
        let outputs = parallel::map(&batches, self.parallel_max, |batch| {
            let script = probes::probe_script(batch.iter().map(|request| &request.probe));
            (self.query)(batch[0].source, &script)
        });
        let mut results = Vec::new();
        for (batch, output) in batches.into_iter().zip(outputs) {
            match output {
                Ok(output) => results.extend(
                    batch.iter().zip((0..).map(|index| probes::parse_probe(&output, index))),
                ),
                Err(error) => problems.push(Problem::error(
                    &targets[batch[0].source].display_name,
                    format!("cannot run the network check: {error}"),
                    "check the SSH connection to the host, and deploy again",
                )),
            }
        }
        results
    }
}

/// The probes of a round, ordered by source. The first round resolves each host's name, and
/// connects to its best candidate address. The second tests the remaining candidates, if the best
/// one has failed.
fn plan_round(targets: &[Target], is_first_round: bool) -> Vec<Request> {
    let mut requests = Vec::new();
    for (index, target) in targets.iter().enumerate() {
        if !is_first_round && target.candidates[0].failures.is_empty() {
            continue;
        }
        let candidates = if is_first_round { 0..1 } else { 1..target.candidates.len() };
        for port in &target.ports {
            let connect = |candidate: usize| {
                let address = target.candidates[candidate].address.clone();
                (
                    candidate,
                    Probe::Connect { address, port: port.number, nonce: port.nonce.clone() },
                )
            };
            let name = target.name.clone().filter(|_| is_first_round);
            let resolve = name.map(|name| (0, Probe::Resolve { name }));
            for (candidate, probe) in candidates.clone().map(connect).chain(resolve) {
                requests.extend(port.sources.iter().map(|source| Request {
                    source: *source,
                    target: index,
                    candidate,
                    role: port.role,
                    probe: probe.clone(),
                }));
            }
        }
    }
    requests.sort_by_key(|request| request.source);
    requests
}

fn record_result(target: &mut Target, request: &Request, result: ProbeResult) {
    let Request { source, role, .. } = *request;
    match (&request.probe, result) {
        (Probe::Resolve { .. }, result) => {
            target.record_resolution(source == request.target, result.unwrap_or_default());
        }
        (Probe::Connect { port, .. }, Err(cause)) => {
            let failure = Failure { source, role, port: *port, cause };
            target.candidates[request.candidate].failures.push(failure);
        }
        (Probe::Connect { .. }, Ok(_)) => {}
    }
}

#[cfg(test)]
mod tests;
