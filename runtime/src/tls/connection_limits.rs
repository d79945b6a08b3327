//! Total and per-peer connection limits of one listener.
//!
//! **Invariant.** However many connections users and unauthenticated clients open, agents and
//! coordinators can still connect. Otherwise nodes could not renew their leases and would be marked
//! `Lost`, and coordinators could not elect a leader.

use super::accept::ListenerLimits;
use crate::identity::{CertificateInfo, Principal};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use yard_common::limits::DAEMON_CONNECTION_LIMIT_MIN;

/// Identifies the connections that count towards one per-peer limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PeerKey {
    /// An authenticated principal, from any address.
    Authenticated(Principal),
    /// All clients without a certificate at one IP address.
    Unauthenticated(IpAddr),
}

/// Counts the connections of one listener, and enforces its limits.
#[derive(Clone)]
pub(super) struct ConnectionLimiter(Arc<LimiterState>);

struct LimiterState {
    limits: ListenerLimits,
    authenticated_permits: Arc<Semaphore>,
    /// Limits the connections of all users together. They also count as authenticated connections.
    user_permits: Arc<Semaphore>,
    unauthenticated_permits: Arc<Semaphore>,
    count_by_peer: Mutex<BTreeMap<PeerKey, usize>>,
}

/// The permit of one connection, released on drop.
pub(super) struct ConnectionPermit {
    limiter: ConnectionLimiter,
    peer_key: PeerKey,
    /// The permits of the limits that the peer shares with others:
    /// - `[0]`: the limit on all users; `None` if the peer is not a user.
    /// - `[1]`: the limit on all authenticated connections, or on all unauthenticated ones.
    shared_permits: [Option<OwnedSemaphorePermit>; 2],
}

/// The limit that was reached, with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum LimitReached {
    #[error("the peer has reached its limit of {0} connections")]
    PerPeer(usize),
    #[error("all {0} connections for this type of peer are in use")]
    Shared(usize),
}

impl ConnectionLimiter {
    pub(super) fn new(limits: ListenerLimits) -> ConnectionLimiter {
        let semaphore = |count: usize| Arc::new(Semaphore::new(count));
        ConnectionLimiter(Arc::new(LimiterState {
            limits,
            authenticated_permits: semaphore(limits.authenticated_max),
            user_permits: semaphore(user_connections_max(&limits)),
            unauthenticated_permits: semaphore(limits.unauthenticated_max),
            count_by_peer: Mutex::default(),
        }))
    }

    /// Acquires a permit for an authenticated `peer`, or for an unauthenticated client at
    /// `address`.
    pub(super) fn try_acquire(
        &self,
        peer: Option<&CertificateInfo>,
        address: IpAddr,
    ) -> Result<ConnectionPermit, LimitReached> {
        let LimiterState {
            limits,
            authenticated_permits,
            user_permits,
            unauthenticated_permits,
            ..
        } = &*self.0;
        let authenticated_max = limits.authenticated_max;
        let unauthenticated_max = limits.unauthenticated_max;
        let principal = peer.map(|peer| peer.principal);
        let peer_key = principal.map_or(PeerKey::Unauthenticated(address), PeerKey::Authenticated);
        // Each shared limit is a semaphore and its size, in the order of `shared_permits`.
        let (per_peer_max, shared_limits) = match principal {
            Some(Principal::User(_)) => (
                limits.per_principal_max,
                [
                    Some((user_permits, user_connections_max(limits))),
                    Some((authenticated_permits, authenticated_max)),
                ],
            ),
            Some(Principal::Member(_) | Principal::Node(_)) => (
                limits.per_principal_max.max(DAEMON_CONNECTION_LIMIT_MIN),
                [None, Some((authenticated_permits, authenticated_max))],
            ),
            None => (
                limits.unauthenticated_per_address_max,
                [None, Some((unauthenticated_permits, unauthenticated_max))],
            ),
        };
        // Check the per-peer limit first: a peer that exceeds it must not take a shared permit,
        // even briefly.
        let mut connection_permit = self
            .try_acquire_for_peer(peer_key, per_peer_max)
            .ok_or(LimitReached::PerPeer(per_peer_max))?;
        for (permit, shared_limit) in connection_permit.shared_permits.iter_mut().zip(shared_limits)
        {
            let Some((semaphore, shared_max)) = shared_limit else { continue };
            let acquire_result = Arc::clone(semaphore).try_acquire_owned();
            *permit = Some(acquire_result.map_err(|_| LimitReached::Shared(shared_max))?);
        }
        Ok(connection_permit)
    }

    /// Counts one more connection of a peer, unless it already has `per_peer_max`. The returned
    /// permit holds no shared permits yet.
    fn try_acquire_for_peer(
        &self,
        peer_key: PeerKey,
        per_peer_max: usize,
    ) -> Option<ConnectionPermit> {
        let mut count_by_peer = self.0.count_by_peer.lock();
        let count = count_by_peer.entry(peer_key).or_default();
        if *count >= per_peer_max {
            return None;
        }
        *count += 1;
        Some(ConnectionPermit { limiter: self.clone(), peer_key, shared_permits: [None, None] })
    }
}

/// The connection limit for all users together. The remaining quarter of the authenticated
/// connections is reserved for agents and coordinators.
fn user_connections_max(limits: &ListenerLimits) -> usize {
    limits.authenticated_max - limits.authenticated_max / 4
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut count_by_peer = self.limiter.0.count_by_peer.lock();
        let remaining_count =
            count_by_peer.get(&self.peer_key).map_or(0, |count| count.saturating_sub(1));
        if remaining_count == 0 {
            count_by_peer.remove(&self.peer_key);
        } else {
            count_by_peer.insert(self.peer_key, remaining_count);
        }
    }
}

impl std::fmt::Debug for ConnectionPermit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ConnectionPermit({:?})", self.peer_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{ClusterId, MemberId, NodeId, PrincipalId};

    fn peer(principal: Principal) -> CertificateInfo {
        CertificateInfo {
            principal,
            cluster: ClusterId::from_u128(1),
            serial: vec![1],
            not_before_wall_ms: 0,
            not_after_wall_ms: 1,
        }
    }

    fn loopback(last_octet: u8) -> IpAddr {
        IpAddr::from([127, 0, 0, last_octet])
    }

    #[test]
    fn users_leave_capacity_for_agents_and_coordinators() {
        let limits = ListenerLimits {
            authenticated_max: 8,
            per_principal_max: 4,
            ..ListenerLimits::default()
        };
        let limiter = ConnectionLimiter::new(limits);
        let connect_user =
            |id| limiter.try_acquire(Some(&peer(Principal::User(PrincipalId(id)))), loopback(1));
        let mut permits: Vec<ConnectionPermit> = (0..4).map(|_| connect_user(1).unwrap()).collect();
        assert_eq!(connect_user(1).unwrap_err(), LimitReached::PerPeer(4));
        permits.extend((0..2).map(|_| connect_user(2).unwrap()));
        assert_eq!(connect_user(3).unwrap_err(), LimitReached::Shared(6));
        for principal in [Principal::Node(NodeId(1)), Principal::Member(MemberId(1))] {
            permits.push(limiter.try_acquire(Some(&peer(principal)), loopback(1)).unwrap());
        }
        // Closing one connection of user 1 lets that user connect again.
        permits.remove(0);
        permits.push(connect_user(1).unwrap());
        drop(permits);
        assert!(limiter.0.count_by_peer.lock().is_empty(), "no counts remain");
    }

    #[test]
    fn nodes_have_a_higher_per_peer_limit_than_users() {
        let limits = ListenerLimits { per_principal_max: 2, ..ListenerLimits::default() };
        let limiter = ConnectionLimiter::new(limits);
        let acquire = |principal| limiter.try_acquire(Some(&peer(principal)), loopback(1));
        let connect_node = || acquire(Principal::Node(NodeId(1)));
        let node_permits: Vec<_> =
            (0..DAEMON_CONNECTION_LIMIT_MIN).map(|_| connect_node().unwrap()).collect();
        assert_eq!(connect_node().unwrap_err(), LimitReached::PerPeer(node_permits.len()));
        let connect_user = || acquire(Principal::User(PrincipalId(1)));
        let _user_permits = [connect_user().unwrap(), connect_user().unwrap()];
        assert_eq!(connect_user().unwrap_err(), LimitReached::PerPeer(2));
    }

    #[test]
    fn one_address_cannot_take_all_unauthenticated_permits() {
        let limits = ListenerLimits {
            unauthenticated_max: 3,
            unauthenticated_per_address_max: 2,
            ..ListenerLimits::default()
        };
        let limiter = ConnectionLimiter::new(limits);
        let _first_address_permits = [
            limiter.try_acquire(None, loopback(1)).unwrap(),
            limiter.try_acquire(None, loopback(1)).unwrap(),
        ];
        assert_eq!(limiter.try_acquire(None, loopback(1)).unwrap_err(), LimitReached::PerPeer(2));
        let _second_address_permit = limiter.try_acquire(None, loopback(2)).unwrap();
        assert_eq!(limiter.try_acquire(None, loopback(3)).unwrap_err(), LimitReached::Shared(3));
    }
}
