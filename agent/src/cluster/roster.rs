//! The roster: the list of coordinators and their addresses. The agent receives it from any
//! coordinator, stores it on disk, and never replaces it with an older one.

use std::net::SocketAddr;
use tokio::sync::watch;
use yard_agent_base::node_files::{CoordinatorsFile, NodeFiles, NodeFilesError};
use yard_common::id::MemberId;
use yard_common::limits::{LABEL_BYTES_MAX, MEMBERS_MAX};
use yard_proto::internal::Members;

/// The `tracing` target. It differs from the module path so that existing log filters keep
/// matching.
const LOG_TARGET: &str = "yard_agent::session::roster";

/// The longest address: a host name, a colon and a port of five digits.
const ADDRESS_BYTES_MAX: usize = LABEL_BYTES_MAX + 6;

/// A list of coordinators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Roster {
    /// The Raft log index of this version of the roster.
    pub(crate) log_index: u64,
    /// The id and address of each coordinator, sorted by id.
    pub(crate) members: Vec<(MemberId, String)>,
}

impl Roster {
    /// Parses a roster. Returns `None` if it is empty or too long, or has an invalid address.
    pub(crate) fn from_message(message: &Members) -> Option<Roster> {
        let is_valid = |address: &str| !address.is_empty() && address.len() <= ADDRESS_BYTES_MAX;
        let entries = &message.members;
        if entries.is_empty()
            || entries.len() > MEMBERS_MAX
            || !entries.iter().all(|entry| is_valid(&entry.address))
        {
            return None;
        }
        let mut members: Vec<_> = entries
            .iter()
            .map(|entry| (MemberId(entry.member_id), entry.address.clone()))
            .collect();
        members.sort();
        members.dedup_by_key(|(id, _)| *id);
        Some(Roster { log_index: message.log_index, members })
    }

    pub(crate) fn to_file(&self) -> CoordinatorsFile {
        let members = self.members.iter().map(|(id, address)| (id.0, address.clone())).collect();
        CoordinatorsFile { log_index: self.log_index, coordinators: members }
    }

    fn from_file(file: CoordinatorsFile) -> Roster {
        let members =
            file.coordinators.into_iter().map(|(id, address)| (MemberId(id), address)).collect();
        Roster { log_index: file.log_index, members }
    }

    fn with_effective_addresses(mut self, configured_addresses: &[String]) -> Roster {
        self.members
            .iter_mut()
            .for_each(|(_, address)| *address = effective_address(address, configured_addresses));
        self
    }
}

/// The address at which this node reaches a coordinator that advertises `advertised`.
/// `configured_addresses` are the coordinator addresses in the agent's configuration.
///
/// If this node is a VM, a coordinator that advertises a loopback address may run on the VM's host,
/// which the VM reaches at another address, such as `10.0.2.2`. So the first configured address
/// with the same port is used instead, provided that none with that port is a loopback address.
fn effective_address(advertised: &str, configured_addresses: &[String]) -> String {
    let is_loopback = |address: &str| match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().is_loopback(),
        Err(_) => address.starts_with("localhost:"),
    };
    let port = advertised.rsplit(':').next();
    let mut candidates =
        configured_addresses.iter().filter(|candidate| candidate.rsplit(':').next() == port);
    let should_substitute =
        is_loopback(advertised) && !candidates.clone().any(|candidate| is_loopback(candidate));
    candidates.next().filter(|_| should_substitute).map_or(advertised, String::as_str).to_string()
}

/// Stores the newest roster, for all Tokio tasks that call coordinators.
#[derive(Debug)]
pub(crate) struct RosterStore {
    newest: watch::Sender<Roster>,
    node_files: NodeFiles,
    /// The coordinator addresses in the agent's configuration. They are tried when no coordinator
    /// of the roster responds.
    configured_addresses: Vec<String>,
}

impl RosterStore {
    /// Loads the roster from disk.
    pub(crate) fn load(
        node_files: NodeFiles,
        configured_addresses: Vec<String>,
    ) -> Result<RosterStore, NodeFilesError> {
        let stored_roster =
            node_files.read_coordinators()?.map(Roster::from_file).unwrap_or_default();
        Ok(RosterStore {
            newest: watch::Sender::new(
                stored_roster.with_effective_addresses(&configured_addresses),
            ),
            node_files,
            configured_addresses,
        })
    }

    /// Subscribes to the roster.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Roster> {
        self.newest.subscribe()
    }

    /// The configured coordinator addresses, which the roster may not contain.
    pub(crate) fn configured_addresses(&self) -> &[String] {
        &self.configured_addresses
    }

    /// The address at which this node reaches a coordinator that advertises `advertised`.
    pub(crate) fn effective_address(&self, advertised: &str) -> String {
        effective_address(advertised, &self.configured_addresses)
    }

    /// Adopts and saves a roster from a coordinator, if it is valid and newer than the current one.
    pub(crate) async fn update_if_newer(&self, message: &Members) -> Result<(), NodeFilesError> {
        let Some(received_roster) = Roster::from_message(message) else {
            tracing::warn!(
                target: LOG_TARGET,
                count = message.members.len(),
                "rejected an invalid coordinator list"
            );
            return Ok(());
        };
        let is_newer = |current: &Roster| {
            received_roster.log_index > current.log_index || current.members.is_empty()
        };
        if !is_newer(&self.newest.borrow()) {
            return Ok(());
        }
        tracing::info!(
            target: LOG_TARGET,
            index = received_roster.log_index,
            members = received_roster.members.len(),
            "coordinator list updated"
        );
        let node_files = self.node_files.clone();
        let file = received_roster.to_file();
        self.newest
            .send_replace(received_roster.with_effective_addresses(&self.configured_addresses));
        let save_task = tokio::task::spawn_blocking(move || node_files.save_coordinators(&file));
        save_task.await.expect("writing a file does not panic")
    }

    /// All known coordinator addresses: those in the roster, then the configured ones.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let mut addresses: Vec<String> =
            self.newest.borrow().members.iter().map(|(_, address)| address.clone()).collect();
        for configured_address in &self.configured_addresses {
            if !addresses.contains(configured_address) {
                addresses.push(configured_address.clone());
            }
        }
        addresses
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::internal::MemberAddress;

    fn members_message(index: u64, members: &[(u64, &str)]) -> Members {
        let entry = |(member_id, address): &(u64, &str)| MemberAddress {
            member_id: *member_id,
            address: (*address).to_string(),
        };
        Members { log_index: index, members: members.iter().map(entry).collect() }
    }

    #[tokio::test]
    async fn an_older_roster_never_replaces_a_newer_one() {
        let directory = tempfile::tempdir().unwrap();
        let node_files = NodeFiles::create(directory.path()).unwrap();
        let configured_addresses = vec!["a:1".to_string(), "s:9".to_string()];
        let roster_store =
            RosterStore::load(node_files.clone(), configured_addresses.clone()).unwrap();
        assert_eq!(roster_store.addresses(), configured_addresses);
        roster_store.update_if_newer(&members_message(5, &[(2, "b:1"), (1, "a:1")])).await.unwrap();
        roster_store.update_if_newer(&members_message(4, &[(9, "old:1")])).await.unwrap();
        roster_store.update_if_newer(&members_message(6, &[])).await.unwrap();
        assert_eq!(roster_store.addresses(), ["a:1", "b:1", "s:9"]);
        let reloaded = RosterStore::load(node_files, Vec::new()).unwrap();
        assert_eq!(reloaded.addresses(), ["a:1", "b:1"]);
        assert_eq!(reloaded.subscribe().borrow().log_index, 5);
    }

    #[test]
    fn a_coordinator_on_the_hypervisors_loopback_is_reached_at_the_configured_address() {
        let configured_addresses = ["10.0.2.2:1", "10.0.2.2:2", "127.0.0.1:2"].map(String::from);
        assert_eq!(effective_address("127.0.0.1:1", &configured_addresses), "10.0.2.2:1");
        assert_eq!(effective_address("[::1]:1", &configured_addresses), "10.0.2.2:1");
        for unchanged in ["127.0.0.1:2", "127.0.0.1:3", "head:1", "10.0.0.5:1"] {
            assert_eq!(effective_address(unchanged, &configured_addresses), unchanged);
        }
    }

    #[test]
    fn invalid_rosters_are_rejected() {
        let too_long_address = "x".repeat(ADDRESS_BYTES_MAX + 1);
        let too_many_members: Vec<(u64, &str)> =
            (0..=MEMBERS_MAX as u64).map(|id| (id, "a:1")).collect();
        for invalid_members in [&[][..], &[(1, "")], &[(1, &too_long_address)], &too_many_members] {
            assert_eq!(Roster::from_message(&members_message(9, invalid_members)), None);
        }
        assert!(
            Roster::from_message(&members_message(9, &too_many_members[..MEMBERS_MAX])).is_some()
        );
    }
}
