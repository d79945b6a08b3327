//! Runs the network check against a simulated network. The simulation does not execute the check's
//! scripts; it only interprets their arguments.

use super::*;
use crate::Severity::{Error, Warning};
use crate::preflight::fixtures::{facts, host};
use std::sync::Mutex;

const HEAD: &[Role] = &[Role::Coordinator, Role::Agent];
const NODE: &[Role] = &[Role::Agent];

/// A simulated host.
#[derive(Default)]
struct Machine {
    roles: &'static [Role],
    addresses: Vec<String>,
    ssh_hostname: Option<&'static str>,
    fixed_address: Option<&'static str>,
    /// An address in use, which the host may have lost.
    former_address: Option<&'static str>,
    /// Lines that are added to the output of the facts script, which describes a host.
    extra_fact_lines: &'static str,
    /// The `ADDRESS:PORT` destinations for which its firewall drops incoming connections.
    blocked: &'static [&'static str],
    /// The addresses that any name resolves to on this machine, separated by spaces.
    resolves_to: &'static str,
}

#[derive(Default)]
struct Network {
    /// The nonce with which a machine's running listeners answer, by the machine's index.
    nonces: BTreeMap<usize, String>,
    /// How many listeners were started in total.
    listener_count: usize,
    /// The `ADDRESS:PORT` destination of each connection attempt.
    connections: Vec<String>,
}

fn machine(roles: &'static [Role], addresses: &[&str]) -> Machine {
    let addresses = addresses.iter().map(|address| address.to_string()).collect();
    Machine { roles, addresses, ..Machine::default() }
}

impl Network {
    /// Simulates `script` on the machine with the index `source`, and returns its output.
    fn run(&mut self, machines: &[Machine], source: usize, script: &str) -> String {
        if script == probes::STOP_LISTENERS_SCRIPT {
            self.nonces.remove(&source);
            return String::new();
        }
        // The first line is `set -- SECONDS ARGUMENTS...`.
        let arguments: Vec<_> = script.lines().next().unwrap().split(' ').skip(3).collect();
        if script.contains("systemd-run") {
            // This script starts listeners. Its arguments are `NONCE ADDRESS LOOPBACK PORTS...`.
            let ports = &arguments[3..];
            self.nonces.insert(source, arguments[0].to_string());
            self.listener_count += ports.len();
            return ports.iter().map(|port| format!("listening {port}\n")).collect();
        }
        let probes = arguments.chunk_by(|_, next| !["connect", "resolve"].contains(next));
        let run_probe = |(index, probe): (usize, &[&str])| {
            let ["connect", address, port, nonce] = *probe else {
                return format!("ok {index} {}\n", machines[source].resolves_to);
            };
            let destination = format!("{address}:{port}");
            self.connections.push(destination.clone());
            let owns = |host: &usize| machines[*host].addresses.iter().any(|own| own == address);
            match [source].into_iter().chain(0..machines.len()).find(owns) {
                None => format!("failed {index} unreachable\n"),
                Some(host) if host != source && machines[host].blocked.contains(&&*destination) => {
                    format!("failed {index} dropped\n")
                }
                Some(host) if nonce == "''" || self.nonces[&host] == nonce => {
                    format!("ok {index}\n")
                }
                Some(_) => format!("failed {index} wrong machine\n"),
            }
        };
        probes.enumerate().map(run_probe).collect()
    }
}

/// Checks the machines, which are labeled n0, n1 and so on.
fn check(machines: &[Machine]) -> (NetworkResult, Network) {
    let to_target = |(index, machine): (usize, &Machine)| {
        let mut facts = facts(machine.extra_fact_lines);
        facts.addresses = machine.addresses.iter().map(|text| text.parse().unwrap()).collect();
        let host = host(&format!("n{index}"), machine.roles);
        let ports = [(Role::Coordinator, 7100), (Role::Agent, 7101)];
        // In these tests, every installed daemon is running.
        let installed_roles = &facts.running_roles;
        let mut target = Target::new(&host, &facts, installed_roles, ports);
        match machine.former_address {
            Some(former) => target.set_candidates_after(former, &facts, machine.ssh_hostname),
            None => target.set_candidates(&facts, machine.fixed_address, machine.ssh_hostname),
        }
        target
    };
    let network = Mutex::new(Network::default());
    let query = |index, script: &str| Ok(network.lock().unwrap().run(machines, index, script));
    let runner = Runner { query: &query, parallel_max: 2 };
    let result = runner.check(machines.iter().enumerate().map(to_target).collect());
    let network = network.into_inner().unwrap();
    assert!(network.nonces.is_empty(), "a listener is still running");
    assert_eq!(result.addresses.len(), machines.len());
    (result, network)
}

#[test]
fn only_the_private_address_of_a_healthy_host_is_probed() {
    let head = machine(HEAD, &["203.0.113.5", "10.0.0.1"]);
    let (result, network) = check(&[head, machine(NODE, &["10.0.0.2"])]);
    assert_eq!((&*result.addresses["n0"], result.problems), ("10.0.0.1", Vec::new()));
    assert!(network.connections.iter().all(|destination| destination.starts_with("10.")));
}

#[test]
fn a_private_address_that_two_machines_have_is_not_chosen() {
    let head = machine(HEAD, &["10.0.0.1", "203.0.113.5"]);
    let (result, _) = check(&[head, machine(NODE, &["10.0.0.1", "203.0.113.6"])]);
    assert_eq!(result.problems, []);
    assert_eq!(Vec::from_iter(result.addresses.values()), ["203.0.113.5", "203.0.113.6"]);
}

#[test]
fn a_blocked_coordinator_is_an_error_and_a_blocked_agent_a_warning() {
    let head = Machine { blocked: &["10.0.0.1:7100"], ..machine(HEAD, &["10.0.0.1"]) };
    let head = Machine { ssh_hostname: Some("203.0.113.5"), ..head };
    let node = Machine { blocked: &["10.0.0.2:7101"], ..machine(NODE, &["10.0.0.2"]) };
    let (result, _) = check(&[head, node]);
    let [error, warning] = result.problems.as_slice() else { panic!("{result:#?}") };
    assert_eq!((&*error.subject, error.severity), ("n1", Error));
    assert!(error.message.ends_with("10.0.0.1, port 7100: dropped (also tried: 203.0.113.5)"));
    assert_eq!((&*warning.subject, warning.severity), ("n0", Warning));
}

#[test]
fn a_name_is_chosen_only_if_other_hosts_resolve_it_correctly() {
    // Returns the address that is chosen for the head. Each entry of `resolutions` adds a node, and
    // has the addresses to which that node resolves the head's name.
    let chosen = |head_roles, resolutions: &[&'static str]| {
        let head = Machine { ssh_hostname: Some("head"), ..machine(head_roles, &["10.0.0.1"]) };
        let mut machines = vec![Machine { resolves_to: "127.0.1.1", ..head }];
        for (index, resolves_to) in resolutions.iter().enumerate() {
            machines.push(Machine { resolves_to, ..machine(NODE, &[&format!("10.0.1.{index}")]) });
        }
        check(&machines).0.addresses.remove("n0").unwrap()
    };
    assert_eq!(chosen(HEAD, &["10.0.0.1", "fd00::1 10.0.0.1"]), "head");
    for resolutions in [&[][..], &["10.0.0.1", ""], &["10.0.0.1 10.0.0.9"], &["127.0.0.1"]] {
        assert_eq!(chosen(HEAD, resolutions), "10.0.0.1", "{resolutions:?}");
    }
    assert_eq!(chosen(&[Role::Coordinator, Role::Provider], &["10.0.0.1"]), "10.0.0.1");
}

#[test]
fn a_fixed_address_is_verified_and_never_replaced() {
    let head = Machine { fixed_address: Some("10.0.0.9"), ..machine(HEAD, &["10.0.0.1"]) };
    let (result, _) = check(&[head]);
    assert_eq!((&*result.addresses["n0"], result.problems.len()), ("10.0.0.9", 1));
}

#[test]
fn a_former_address_is_replaced_only_if_no_host_reaches_it() {
    for roles in [HEAD, NODE] {
        let moved = Machine { former_address: Some("10.0.0.9"), ..machine(roles, &["10.0.0.1"]) };
        let (result, _) = check(&[moved]);
        assert_eq!((&*result.addresses["n0"], result.problems), ("10.0.0.1", Vec::new()));
    }
    // A firewall blocks the address for the node, but the head still reaches it.
    let head = Machine { blocked: &["10.0.0.9:7100"], ..machine(HEAD, &["10.0.0.1", "10.0.0.9"]) };
    let head = Machine { former_address: Some("10.0.0.9"), ..head };
    let (result, _) = check(&[head, machine(NODE, &["10.0.0.2"])]);
    assert_eq!((&*result.addresses["n0"], result.problems.len()), ("10.0.0.9", 1));
}

#[test]
fn no_listener_takes_the_port_of_a_running_daemon() {
    let listening = "running coordinator\nlistening_port 7100\nrunning agent";
    let head = Machine { extra_fact_lines: listening, ..machine(HEAD, &["10.0.0.1"]) };
    let conflicting =
        Machine { extra_fact_lines: "listening_port 7101", ..machine(NODE, &["10.0.0.2"]) };
    let (result, network) = check(&[head, conflicting]);
    assert_eq!((result.problems, network.listener_count), (Vec::new(), 0));
    assert_eq!(network.connections, ["10.0.0.1:7100", "10.0.0.1:7100"]);
}

#[test]
fn the_number_of_probes_is_linear() {
    let roles = |index| if index == 0 { HEAD } else { NODE };
    let machines: Vec<_> =
        (0..50).map(|index| machine(roles(index), &[&format!("10.0.0.{index}")])).collect();
    let (_, network) = check(&machines);
    // All hosts probe the coordinator, and each agent is probed by three others.
    assert_eq!(network.connections.len(), 50 + 3 * 50);
}
