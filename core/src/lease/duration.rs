//! The lease duration of a pool. Unless an operator sets it, it grows with the fleet, so that nodes
//! can send fewer heartbeats.

use crate::state::State;
use yard_common::heartbeat;
use yard_common::id::PoolId;
use yard_common::limits::LEASE_MS_DEFAULT;

/// Even if their configured limit is lower, coordinators allow the lease that suits a fleet this
/// many times as large as the number of nodes that have joined. So they allow a longer lease well
/// before any node requests it, and a coordinator that lags does not refuse that request.
const FLEET_GROWTH_FACTOR: usize = 2;

impl State {
    /// The lease duration of a pool's nodes in milliseconds: the pool's setting, or the default for
    /// the fleet's size if the setting is 0.
    #[must_use]
    pub fn lease_ms(&self, pool: PoolId) -> u64 {
        match self.pools[pool].settings.lease_ms {
            0 => self.default_lease_ms(),
            lease_ms => lease_ms,
        }
    }

    fn default_lease_ms(&self) -> u64 {
        heartbeat::recommended_lease_ms(self.nodes.len()).unwrap_or(LEASE_MS_DEFAULT)
    }

    /// The duration up to which every coordinator grants leases, even if its configured limit is
    /// lower. `None` if only the configured limit applies.
    ///
    /// The result never falls, since it depends on all nodes that have ever joined. So a restarted
    /// coordinator that has caught up knows the longest lease that it may have granted before.
    #[must_use]
    pub fn fleet_lease_ms_max(&self) -> Option<u64> {
        let joined_count = self.nodes.next_id().0 as usize;
        heartbeat::recommended_lease_ms(FLEET_GROWTH_FACTOR * joined_count)
    }
}
