//! How this node reaches the coordinators.
//!
//! - `roster`: the list of coordinators and their addresses.
//! - `link`: opens a connection, directly or relayed by another coordinator.
//! - `connections`: keeps one persistent connection to each coordinator.
//! - `pacing`: spreads a fleet's reconnections over time.
//! - `response_times`: extends the timeouts for overloaded coordinators.
//! - `maintenance`: asks the cluster not to mark the node `Lost` during a planned stop.

pub(crate) mod connections;
pub(crate) mod link;
pub(crate) mod maintenance;
pub(crate) mod pacing;
pub(crate) mod response_times;
pub(crate) mod roster;

use connections::Connections;
use roster::RosterStore;
use std::sync::Arc;
use tokio::sync::watch;
use yard_common::id::MemberId;
use yard_proto::internal::DataCall;
use yard_runtime::tls::ClientTls;

/// The addresses of the coordinators, and this node's connections to them.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// The name of this node.
    pub(crate) node_name: String,
    pub(crate) tls: Arc<ClientTls>,
    pub(crate) roster_store: RosterStore,
    pub(crate) connections: Arc<Connections>,
    /// The lease duration of the node's pool, according to the leader; 0 until it is known.
    pub(crate) lease_duration_ms: watch::Sender<u64>,
    /// The client that the control stream uses, while that stream is open.
    pub(crate) control_client: watch::Sender<Option<link::Client>>,
}

impl Cluster {
    /// `certificate_generation` is a counter that increases whenever the node's certificate is
    /// replaced.
    pub(crate) fn new(
        node_name: String,
        tls: Arc<ClientTls>,
        roster_store: RosterStore,
        certificate_generation: watch::Receiver<u64>,
    ) -> Arc<Cluster> {
        let connections =
            Connections::new(tls.deferrable(), certificate_generation, roster_store.subscribe());
        Arc::new(Cluster {
            node_name,
            tls,
            roster_store,
            connections,
            lease_duration_ms: watch::Sender::new(0),
            control_client: watch::Sender::new(None),
        })
    }

    /// Records the pool's lease duration. Ignores 0, which a coordinator sends if it does not know
    /// the node.
    pub(crate) fn record_lease_duration(&self, lease_duration_ms: u64) {
        if lease_duration_ms > 0 {
            self.lease_duration_ms.send_replace(lease_duration_ms);
        }
    }

    /// The client through which this agent replies to the coordinator that made `call`.
    pub(crate) fn client_for_call(&self, call: &DataCall) -> Result<link::Client, String> {
        let address = self.roster_store.effective_address(&call.address);
        let member = MemberId(call.member_id);
        let relay_address = self.relay_address_for(&address);
        // The persistent connection also carries lease renewals, so only a small response may
        // share it.
        let client = if call.has_small_response
            && self.connections.reachable_member_at(&address) == Some(member)
        {
            self.connections.persistent_client(member, &address)
        } else {
            link::client_for_member(relay_address.as_deref(), member, &address, &self.tls)
        };
        client.map_err(|error| error.to_string())
    }

    /// A client with a connection of its own to a coordinator, through a relay if necessary.
    pub(crate) fn new_client(
        &self,
        member: MemberId,
        address: &str,
    ) -> Result<link::Client, tonic::Status> {
        let relay_address = self.relay_address_for(address);
        link::client_for_member(relay_address.as_deref(), member, address, &self.tls)
            .map_err(|error| tonic::Status::unavailable(error.to_string()))
    }

    /// The address of a coordinator that can relay connections to `address`. Returns `None` if
    /// `address` is directly reachable, or if all other coordinators are unreachable too.
    pub(crate) fn relay_address_for(&self, address: &str) -> Option<String> {
        let unreachable = self.connections.pacing.unreachable_addresses.borrow();
        let roster_rx = self.roster_store.subscribe();
        // The addresses in the agent's configuration are not candidates: one may be another name
        // for the unreachable coordinator.
        let roster = roster_rx.borrow();
        let mut candidates = roster.members.iter().map(|(_, candidate)| candidate);
        let can_relay =
            |candidate: &&String| *candidate != address && !unreachable.contains(*candidate);
        unreachable.contains(address).then(|| candidates.find(can_relay).cloned()).flatten()
    }
}
