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

/// The coordinators as this node sees them.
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

    /// Coordinators before 0.9.0 send 0 with a pong.
    pub(crate) fn learn_lease(&self, lease_ms: u64) {
        if lease_ms > 0 {
            self.lease_ms.send_replace(lease_ms);
        }
    }

    /// Where the member is that carries connections to the one at this address; none: that one is
    /// reached directly, or nobody is.
    pub(crate) fn relay_for(&self, address: &str) -> Option<String> {
        let (unreached, roster) =
            (self.connections.pacing.unreached.borrow(), self.rosters.watch());
        // Not the addresses of the settings: they may be that very member by another name.
        let roster = roster.borrow();
        let mut others = roster.members.iter().map(|(_, at)| at);
        let is_reached = |at: &&String| *at != address && !unreached.contains(*at);
        unreached.contains(address).then(|| others.find(is_reached).cloned()).flatten()
    }
}
