//! Decides how long a control stream may receive no message before the leader counts as
//! unreachable.

use crate::cluster::connections::Connections;
use crate::cluster::link::Route;
use std::time::Duration;
use tokio::time::Instant;

/// After this many heartbeat intervals without a message, the leader counts as unreachable, unless
/// it is known to be slow.
pub(crate) const LEADER_TIMEOUT_HEARTBEATS: u32 = 3;

/// The wait for the leader's next message.
pub(crate) struct LeaderTimeout {
    started_at: Instant,
    /// The longest timeout during this wait. If the heartbeat interval shrinks, the leader's last
    /// message must not look overdue.
    longest_timeout: Duration,
}

impl LeaderTimeout {
    pub(crate) fn start() -> LeaderTimeout {
        LeaderTimeout { started_at: Instant::now(), longest_timeout: Duration::ZERO }
    }

    /// When the wait times out. A later call may return a later time.
    pub(crate) fn deadline(&mut self, connections: &Connections, route: &Route) -> Instant {
        let timeout = connections.timeout_for_address(&route.address, LEADER_TIMEOUT_HEARTBEATS);
        self.longest_timeout = self.longest_timeout.max(timeout);
        self.started_at + self.longest_timeout
    }
}
