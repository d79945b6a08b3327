//! How this node reaches the coordinators: their addresses, connections to them, and the calls that
//! any of them can answer.

pub(crate) mod connections;
pub(crate) mod link;
pub(crate) mod maintenance;
pub(crate) mod pacing;
pub(crate) mod roster;

use connections::Connections;
use roster::Rosters;
use std::sync::Arc;
use tokio::sync::watch;
use yard_runtime::tls::ClientTls;

/// The addresses of the coordinators, and this node's connections to them.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// The name of this node.
    pub(crate) node: String,
    pub(crate) tls: Arc<ClientTls>,
    pub(crate) rosters: Rosters,
    pub(crate) connections: Arc<Connections>,
    /// The lease duration of the node's pool, according to the leader; 0: not known yet.
    pub(crate) lease_ms: watch::Sender<u64>,
    /// The connection of the control stream, while that is open.
    pub(crate) control: watch::Sender<Option<link::Client>>,
}

impl Cluster {
    pub(crate) fn new(
        node: String,
        tls: Arc<ClientTls>,
        rosters: Rosters,
        certificate: watch::Receiver<u64>,
    ) -> Arc<Cluster> {
        let connections = Connections::new(tls.clone(), certificate, rosters.watch());
        Arc::new(Cluster {
            node,
            tls,
            rosters,
            connections,
            lease_ms: watch::Sender::new(0),
            control: watch::Sender::new(None),
        })
    }

    /// Records the pool's lease duration. Ignores 0, which coordinators before 0.9.0 send in a
    /// pong.
    pub(crate) fn learn_lease(&self, lease_ms: u64) {
        if lease_ms > 0 {
            self.lease_ms.send_replace(lease_ms);
        }
    }

    /// The address of a coordinator that can relay connections to `address`. Returns `None` if
    /// `address` is directly reachable, or if no other coordinator is.
    pub(crate) fn relay_for(&self, address: &str) -> Option<String> {
        let unreached = self.connections.pacing.unreached.borrow();
        let roster = self.rosters.watch();
        // Seed addresses are not used: one may be another name for the same coordinator.
        let roster = roster.borrow();
        let mut others = roster.members.iter().map(|(_, other)| other);
        let is_reached = |other: &&String| *other != address && !unreached.contains(*other);
        unreached.contains(address).then(|| others.find(is_reached).cloned()).flatten()
    }
}
