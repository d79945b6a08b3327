//! Limits of connections to one listener, for all and for each peer.
//!
//! **Invariant.** However many connections users and others open, agents and members find a
//! place: a node that cannot renew its lease is given up, and members that cannot talk elect
//! nobody.

use super::accept::Bounds;
use crate::identity::{Peer, Principal};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use yard_common::limits::CONNECTIONS_MACHINE_LEAST;

/// Whose connections are counted together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    /// Somebody with a certificate, wherever it connects from.
    Known(Principal),
    /// All without one at an address.
    Unauthenticated(IpAddr),
}

/// The limits of one listener.
#[derive(Clone)]
pub(super) struct ConnectionLimits(Arc<Inner>);

struct Inner {
    bounds: Bounds,
    known: Arc<Semaphore>,
    /// Those that users may have of them.
    users: Arc<Semaphore>,
    unauthenticated: Arc<Semaphore>,
    each: Mutex<BTreeMap<Holder, usize>>,
}

/// The permit of one connection. It is given back when this is dropped.
pub(super) struct ConnectionPermit {
    limits: ConnectionLimits,
    holder: Holder,
    permits: [Option<OwnedSemaphorePermit>; 2],
}

/// Which limit was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum Full {
    #[error("the peer has reached its limit of {0} connections")]
    Each(usize),
    #[error("all {0} connections for this type of peer are in use")]
    All(usize),
}

impl ConnectionLimits {
    pub(super) fn new(bounds: Bounds) -> ConnectionLimits {
        let permits = |count: usize| Arc::new(Semaphore::new(count));
        ConnectionLimits(Arc::new(Inner {
            bounds,
            known: permits(bounds.connections_max),
            users: permits(users_max(&bounds)),
            unauthenticated: permits(bounds.unauthenticated_max),
            each: Mutex::default(),
        }))
    }

    /// A permit for a peer, or for somebody without a certificate at an address.
    pub(super) fn take(
        &self,
        peer: Option<&Peer>,
        address: IpAddr,
    ) -> Result<ConnectionPermit, Full> {
        let Inner { bounds, known, users, unauthenticated, .. } = &*self.0;
        let (known_max, unauthenticated_max) = (bounds.connections_max, bounds.unauthenticated_max);
        let principal = peer.map(|peer| peer.principal);
        let holder = principal.map_or(Holder::Unauthenticated(address), Holder::Known);
        let (each_max, wanted) = match principal {
            Some(Principal::User(_)) => {
                (bounds.each_max, [Some((users, users_max(bounds))), Some((known, known_max))])
            }
            Some(Principal::Member(_) | Principal::Node(_)) => {
                (bounds.each_max.max(CONNECTIONS_MACHINE_LEAST), [None, Some((known, known_max))])
            }
            None => (
                bounds.unauthenticated_each_max,
                [None, Some((unauthenticated, unauthenticated_max))],
            ),
        };
        // Counted first: whoever has too many must not take one from others, even for a moment.
        let mut connection = self.count(holder, each_max).ok_or(Full::Each(each_max))?;
        for (permit, wanted) in connection.permits.iter_mut().zip(wanted) {
            let Some((semaphore, max)) = wanted else { continue };
            let taken = Arc::clone(semaphore).try_acquire_owned();
            *permit = Some(taken.map_err(|_| Full::All(max))?);
        }
        Ok(connection)
    }

    fn count(&self, holder: Holder, max: usize) -> Option<ConnectionPermit> {
        let mut each = self.0.each.lock().unwrap_or_else(PoisonError::into_inner);
        let count = each.entry(holder).or_default();
        if *count >= max {
            return None;
        }
        *count += 1;
        Some(ConnectionPermit { limits: self.clone(), holder, permits: [None, None] })
    }
}

/// A quarter is for agents and members alone.
fn users_max(bounds: &Bounds) -> usize {
    bounds.connections_max - bounds.connections_max / 4
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut each = self.limits.0.each.lock().unwrap_or_else(PoisonError::into_inner);
        let left = each.get(&self.holder).map_or(0, |count| count.saturating_sub(1));
        match left {
            0 => each.remove(&self.holder),
            left => each.insert(self.holder, left),
        };
    }
}

impl std::fmt::Debug for ConnectionPermit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ConnectionPermit({:?})", self.holder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{ClusterId, MemberId, NodeId, PrincipalId};

    fn peer(principal: Principal) -> Peer {
        Peer {
            principal,
            cluster: ClusterId::from_u128(1),
            serial: vec![1],
            not_before_wall_ms: 0,
            not_after_wall_ms: 1,
        }
    }

    fn at(last: u8) -> IpAddr {
        IpAddr::from([127, 0, 0, last])
    }

    #[test]
    fn users_leave_places_to_agents_and_members() {
        let bounds = Bounds { connections_max: 8, each_max: 4, ..Bounds::default() };
        let limits = ConnectionLimits::new(bounds);
        let user = |id| limits.take(Some(&peer(Principal::User(PrincipalId(id)))), at(1));
        let mut held: Vec<ConnectionPermit> = (0..4).map(|_| user(1).unwrap()).collect();
        assert_eq!(user(1).unwrap_err(), Full::Each(4));
        held.extend((0..2).map(|_| user(2).unwrap()));
        assert_eq!(user(3).unwrap_err(), Full::All(6));
        for principal in [Principal::Node(NodeId(1)), Principal::Member(MemberId(1))] {
            held.push(limits.take(Some(&peer(principal)), at(1)).unwrap());
        }
        held.remove(0);
        held.push(user(1).unwrap());
        drop(held);
        assert!(limits.0.each.lock().unwrap().is_empty(), "nothing is left of those who went");
    }

    #[test]
    fn a_node_that_answers_many_still_renews_its_lease() {
        let bounds = Bounds { each_max: 2, ..Bounds::default() };
        let limits = ConnectionLimits::new(bounds);
        let take = |principal| limits.take(Some(&peer(principal)), at(1));
        let node = || take(Principal::Node(NodeId(1)));
        let held: Vec<_> = (0..CONNECTIONS_MACHINE_LEAST).map(|_| node().unwrap()).collect();
        assert_eq!(node().unwrap_err(), Full::Each(held.len()));
        let user = || take(Principal::User(PrincipalId(1)));
        let _held = [user().unwrap(), user().unwrap()];
        assert_eq!(user().unwrap_err(), Full::Each(2));
    }

    #[test]
    fn one_address_is_not_all_strangers() {
        let bounds =
            Bounds { unauthenticated_max: 3, unauthenticated_each_max: 2, ..Bounds::default() };
        let limits = ConnectionLimits::new(bounds);
        let _held = [limits.take(None, at(1)).unwrap(), limits.take(None, at(1)).unwrap()];
        assert_eq!(limits.take(None, at(1)).unwrap_err(), Full::Each(2));
        let _other = limits.take(None, at(2)).unwrap();
        assert_eq!(limits.take(None, at(3)).unwrap_err(), Full::All(3));
    }
}
