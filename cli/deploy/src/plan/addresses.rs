//! Compares the addresses that the daemons use with those that their hosts have now.

use super::membership;
use super::settings::{self, WantedSettings};
use crate::Problem;
use crate::cluster::ClusterView;
use crate::file::{ClusterFile, Role};
use crate::host::{Daemon, HostState};
use std::net::{IpAddr, SocketAddr};
use yard_common::limits::MEMBERS_MAX;

/// The agent's setting with the addresses that it tries in addition to those it has learned.
const COORDINATORS_KEY: &str = "coordinators";

/// The addresses that certainly belong to a host.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnAddresses {
    /// The addresses of its interfaces.
    pub(crate) interfaces: Vec<IpAddr>,
    /// The address that SSH connects to, and the one in the cluster file.
    pub(crate) others: Vec<String>,
}

impl OwnAddresses {
    pub(crate) fn contains(&self, address: &str) -> bool {
        self.others.iter().any(|own| own == address)
            || address.parse().is_ok_and(|address| self.interfaces.contains(&address))
    }

    /// Whether `address` is an IP address that the host has lost, unless NAT maps it to the host.
    pub(crate) fn lacks(&self, address: &str) -> bool {
        address.parse::<IpAddr>().is_ok_and(|address| !address.is_loopback())
            && !self.contains(address)
    }
}

/// A coordinator whose address changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub(crate) host_index: usize,
    pub(crate) coordinator_id: u64,
    /// The old address, without a port.
    pub(crate) from: String,
    /// The new `HOST:PORT`.
    pub(crate) to: String,
}

/// The host of `HOST:PORT`, without brackets.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _port)| host).trim_matches(['[', ']'])
}

/// The address, without a port, that the cluster has for the host's coordinator. Without a leader,
/// the coordinator's certificate shows it.
pub(crate) fn registered(state: &HostState, view: Option<&ClusterView>) -> Option<String> {
    let id = state.membership(Role::Coordinator)?.id;
    match view.and_then(|view| view.status.coordinator(id)) {
        Some(coordinator) => Some(host_of(&coordinator.address).into()),
        None => state.installation.daemon(Role::Coordinator).certified_address.clone(),
    }
}

/// For each host, the address without a port that its daemons use, unless the cluster file replaces
/// it or another host has it now.
pub(crate) fn known(
    states: &[HostState],
    own: &[OwnAddresses],
    view: Option<&ClusterView>,
) -> Vec<Option<String>> {
    let known_address = |(state, own_addresses): (&HostState, &OwnAddresses)| {
        let node = view.and_then(|view| membership::node_of(state, view));
        let configured = state.installation.daemon(Role::Agent).setting("address");
        let agent_address = configured.or(node.map(|node| node.address.clone()));
        let agent_address = agent_address.filter(|_| state.membership(Role::Agent).is_some());
        let address = registered(state, view).or(agent_address)?;
        let is_taken = own_addresses.lacks(&address) && belongs_to_any(own, &address);
        (state.host.address.is_none() && !is_taken).then_some(address)
    };
    states.iter().zip(own).map(known_address).collect()
}

/// The new configuration of the agent of `state`, if it has outdated addresses. `chosen` is its
/// host's address, and `coordinators` has the `HOST:PORT` of those that have already joined.
pub(crate) fn repair_agent_config(
    state: &HostState,
    own: &OwnAddresses,
    all: &[OwnAddresses],
    chosen: &str,
    coordinators: &[String],
) -> Option<String> {
    let daemon = state.installation.daemon(Role::Agent);
    let text = daemon.config_text.as_deref()?;
    let mut repairs = toml::Table::new();
    // A machine that was cloned from another node has that node's address in its configuration.
    let is_outdated = |address: &String| {
        let is_copied = daemon.membership.is_none() && belongs_to_any(all, address);
        address != chosen && (own.lacks(address) || is_copied)
    };
    // An `address` in the cluster file is applied like any other setting.
    if state.host.address.is_none() && daemon.setting("address").as_ref().is_some_and(is_outdated) {
        repairs.insert("address".into(), chosen.into());
    }
    // An agent that has learned no address has not joined yet.
    if !daemon.known_coordinators.is_empty() {
        repairs.extend(coordinators_setting(text, daemon, coordinators));
    }
    with_settings(text, repairs)
}

/// The new configuration of an agent that does not know the restored coordinator's `address`.
pub(crate) fn redirect_agent_config(agent: &Daemon, address: &str) -> Option<String> {
    let text = agent.config_text.as_deref().unwrap_or_default();
    with_settings(text, coordinators_setting(text, agent, &[address.into()]).into_iter().collect())
}

/// The setting that puts `coordinators` before the addresses in an agent's configuration. `None` if
/// the agent knows one of them, since it learns of all coordinators from any one.
fn coordinators_setting(
    config_text: &str,
    agent: &Daemon,
    coordinators: &[String],
) -> Option<(String, toml::Value)> {
    let config: toml::Table = config_text.parse().ok()?;
    let configured = config.get(COORDINATORS_KEY).and_then(toml::Value::as_array).into_iter();
    let configured = configured.flatten().filter_map(toml::Value::as_str);
    let mut known = agent.known_coordinators.iter().map(String::as_str).chain(configured.clone());
    let knows_one = known.any(|address| coordinators.iter().any(|current| current == address));
    let addresses = coordinators.iter().map(String::as_str).chain(configured).take(MEMBERS_MAX);
    (!knows_one && !coordinators.is_empty())
        .then(|| (COORDINATORS_KEY.into(), addresses.collect::<Vec<&str>>().into()))
}

/// A configuration with these settings. `None` if it already has them, or is invalid.
fn with_settings(config_text: &str, required: toml::Table) -> Option<String> {
    let wanted = WantedSettings { required, ..WantedSettings::default() };
    settings::merge(config_text, /* applied */ &toml::Table::new(), &wanted).ok()?
}

/// Reports a coordinator that listens only on an address which its host has lost.
pub(crate) fn check_listen(
    file: &ClusterFile,
    state: &HostState,
    view: Option<&ClusterView>,
    own: &OwnAddresses,
) -> Option<Problem> {
    let listen: SocketAddr = state.setting(file, Role::Coordinator, "listen")?.parse().ok()?;
    let address = listen.ip().to_string();
    let is_lost = registered(state, view)? == address && own.lacks(&address);
    is_lost.then(|| {
        let message = format!("its coordinator listens on {address}, which the host no longer has");
        let fix = format!(
            "set `listen` to \"0.0.0.0:{}\" in /etc/yard/coordinator.toml on the host, and in the \
             cluster file if that sets it",
            listen.port()
        );
        Problem::error(state.display_name(), message, fix)
    })
}

fn belongs_to_any(own: &[OwnAddresses], address: &str) -> bool {
    own.iter().any(|addresses| addresses.contains(address))
}
