//! Finds the hosts that have lost their identity in the cluster, and those that share one.
//!
//! **Invariant.** A node or a coordinator is replaced only if it is unreachable, no listed host has
//! its certificate, and a host without a certificate has its address, or its name from the file.

use super::HostChoices;
use super::addresses::{OwnAddresses, host_of};
use super::membership;
use crate::Problem;
use crate::cluster::{ClusterView, Node};
use crate::file::Role;
use crate::host::HostState;

/// A node whose last heartbeat is younger than this is connected.
pub(crate) const CONNECTED_SILENCE_MS_MAX: u64 = 2_000;

/// The nodes and coordinators that are removed, because their hosts were reinstalled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replaced {
    /// The names of the nodes.
    pub(crate) nodes: Vec<String>,
    pub(crate) coordinator_ids: Vec<u64>,
}

impl Replaced {
    /// A line for each removal.
    pub(crate) fn describe(&self) -> Vec<String> {
        let coordinators = self.coordinator_ids.iter().map(|id| format!("coordinator {id}"));
        let nodes = self.nodes.iter().map(|name| format!("the old node {name}"));
        let line = |subject| format!("remove {subject}, whose host has lost its data");
        coordinators.chain(nodes).map(line).collect()
    }
}

/// Finds the nodes and coordinators that reinstalled hosts replace. Returns problems where that
/// is not certain. All hosts of the file must be in `states`.
pub(crate) fn find_replaced(
    states: &[HostState],
    own: &[OwnAddresses],
    choices: &[HostChoices],
    view: &ClusterView,
) -> (Replaced, Vec<Problem>) {
    let mut problems = Vec::new();
    let mut replaced = Replaced::default();
    let unlisted_nodes = membership::unlisted_nodes(states, view);
    let unlisted_coordinators = membership::unlisted_coordinators(states, view);
    for ((state, own), choices) in states.iter().zip(own).zip(choices) {
        let is_own = |address: &str| own.contains(address) || choices.address == address;
        let name = &choices.node_name;
        let is_joining =
            state.host.roles.contains(&Role::Agent) && state.membership(Role::Agent).is_none();
        let old_node = view.nodes.iter().find(|node| node.name == *name && node.state != "Removed");
        let mut old_address = None;
        if let Some(node) = old_node.filter(|_| is_joining) {
            let is_same_host = is_own(&node.address) || super::roles::is_named(state, name);
            match check_node(state, node, unlisted_nodes.contains(&name.as_str()), is_same_host) {
                Some(problem) => problems.push(problem),
                None => {
                    replaced.nodes.push(name.clone());
                    old_address = Some(node.address.as_str());
                }
            }
        }
        let old_coordinator = view.status.members.iter().find(|member| {
            let address = host_of(&member.address);
            let is_gone = !member.reachable && unlisted_coordinators.contains(&&*member.address);
            is_gone && (is_own(address) || old_address == Some(address))
        });
        let Some(old) = old_coordinator.filter(|_| state.membership(Role::Coordinator).is_none())
        else {
            continue;
        };
        if !state.host.roles.contains(&Role::Coordinator) {
            let message = format!("it has the address of coordinator {}, but not its data", old.id);
            let fix = format!(
                "to replace that coordinator, give this host the role, as with `coordinators: {}`",
                view.status.members.len() | 1
            );
            problems.push(Problem::warning(state.display_name(), message, fix));
        } else if !replaced.coordinator_ids.contains(&old.id) {
            replaced.coordinator_ids.push(old.id);
        }
    }
    (replaced, problems)
}

/// Reports the hosts that have the certificate of one node or one coordinator.
pub(crate) fn check_clones(states: &[HostState], view: Option<&ClusterView>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for role in [Role::Coordinator, Role::Agent] {
        for (index, state) in states.iter().enumerate() {
            let Some(identity) = state.membership(role) else { continue };
            let has_identity = |other: &&HostState| other.membership(role) == Some(identity);
            let holders: Vec<&HostState> = states.iter().filter(has_identity).collect();
            if holders.len() < 2 || states[..index].iter().any(|other| has_identity(&other)) {
                continue;
            }
            let node = view.and_then(|view| membership::node_of(state, view));
            problems.push(clone_problem(role, &holders, node));
        }
    }
    problems
}

fn is_connected(node: &Node) -> bool {
    node.is_up() && node.silent_ms.is_some_and(|silent_ms| silent_ms < CONNECTED_SILENCE_MS_MAX)
}

/// The reason why a joining host cannot replace the node that has its name, if there is one.
fn check_node(
    state: &HostState,
    node: &Node,
    is_unlisted: bool,
    is_same_host: bool,
) -> Option<Problem> {
    let Node { name, address, .. } = node;
    let (message, fix) = if !is_unlisted || is_connected(node) {
        let message = format!("another machine, at {address}, is the node {name}");
        (message, "give this host another `name`".to_string())
    } else if !is_same_host {
        let message = format!("the cluster has an unreachable node {name}, at {address}");
        (message, format!("if this host replaces it, set `name: {name}`; or set another `name`"))
    } else {
        return None;
    };
    Some(Problem::error(state.display_name(), message, fix))
}

fn clone_problem(role: Role, holders: &[&HostState], node: Option<&Node>) -> Problem {
    let names = |states: &[&HostState]| {
        states.iter().map(|state| state.display_name()).collect::<Vec<_>>().join(", ")
    };
    let is_original =
        |state: &&HostState| node.is_some_and(|node| super::roles::is_named(state, &node.name));
    let (originals, copies): (Vec<_>, Vec<_>) = holders.iter().copied().partition(is_original);
    let copies = if originals.len() == 1 { names(&copies) } else { "each copy".into() };
    let (subject, flag) = match node.filter(|_| role == Role::Agent) {
        Some(node) => (format!("the node {}", node.name), " --force"),
        None if role == Role::Agent => ("one node".into(), " --force"),
        None => ("one coordinator".into(), ""),
    };
    let mut fix = format!(
        "on {copies}, run `sudo yard {} uninstall --purge{flag}`, which deletes the copied data, \
         and deploy again",
        role.name()
    );
    let is_cordoned = |node: &&Node| node.conditions.iter().any(|name| name == "Cordoned");
    if let Some(node) = node.filter(is_cordoned).filter(|_| role == Role::Agent) {
        fix += &format!("; then run `yard node undrain {}`", node.name);
    }
    let message = format!("these hosts are clones: each has the certificate of {subject}");
    Problem::error(&names(holders), message, fix)
}
