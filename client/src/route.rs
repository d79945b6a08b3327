//! Chooses the coordinator for the next try of a call, from the known addresses, leader hints and
//! failures. This module does no I/O.

use std::collections::BTreeMap;
use yard_common::limits::VOTERS_MAX;

/// The maximum number of known addresses, including those from leader hints.
const ADDRESSES_MAX: usize = 4 * VOTERS_MAX;

/// The known coordinator addresses, and the one to try next.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    addresses: Vec<String>,
    at: usize,
}

impl Route {
    /// A route that starts at the first of `addresses`. Duplicates are dropped, because a call is
    /// retried until it has tried as many distinct addresses as the route has.
    pub(crate) fn new(addresses: &[String]) -> Route {
        let mut route = Route { addresses: Vec::new(), at: 0 };
        route.learn(addresses);
        route
    }

    /// The address to try.
    pub(crate) fn current(&self) -> Option<&str> {
        self.addresses.get(self.at).map(String::as_str)
    }

    /// The number of known addresses.
    pub(crate) fn len(&self) -> usize {
        self.addresses.len()
    }

    /// Moves to the next address after a failure of `failed_address`. Does nothing if a concurrent
    /// call has already moved away from it.
    pub(crate) fn leave(&mut self, failed_address: &str) {
        if self.current() == Some(failed_address) {
            self.at = (self.at + 1) % self.addresses.len();
        }
    }

    /// Puts the cluster's current coordinators first, and keeps the current address selected. The
    /// other known addresses follow, since a user may reach a coordinator only through an address
    /// that the cluster does not list.
    pub(crate) fn learn(&mut self, coordinators: &[String]) {
        let current = self.current().map(str::to_string);
        let previous = std::mem::take(&mut self.addresses);
        let mut merged: Vec<String> = Vec::new();
        for address in coordinators.iter().cloned().chain(previous) {
            if merged.len() < ADDRESSES_MAX && !merged.contains(&address) {
                merged.push(address);
            }
        }
        self.at = merged.iter().position(|address| Some(address) == current.as_ref()).unwrap_or(0);
        self.addresses = merged;
    }

    /// Makes the leader's `address` the current one. An unknown address is added, unless the route
    /// is full.
    pub(crate) fn prefer(&mut self, address: &str) {
        match self.addresses.iter().position(|known_address| known_address == address) {
            Some(index) => self.at = index,
            None if self.addresses.len() < ADDRESSES_MAX => {
                self.addresses.push(address.to_string());
                self.at = self.addresses.len() - 1;
            }
            None => {}
        }
    }
}

/// The results of the tries of one call.
#[derive(Debug, Default)]
pub(crate) struct RetryState {
    /// The number of leader hints since the last backoff. It is limited, so that two coordinators
    /// that name each other do not cause a busy loop.
    hints: usize,
    /// The number of failed tries since the last backoff.
    failed: usize,
    /// Whether any coordinator has responded, even with an error.
    answered: bool,
    /// The last error of each address that was tried.
    last: BTreeMap<String, String>,
}

/// When to make the next try.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Try the next coordinator immediately.
    Now,
    /// Back off first.
    Wait,
}

impl RetryState {
    /// Records that the coordinator at `address` responded with a leader hint.
    pub(crate) fn hinted(&mut self, address: &str) -> Next {
        self.answered = true;
        self.last.insert(address.to_string(), "not the leader".into());
        self.hints += 1;
        self.next(self.hints > VOTERS_MAX)
    }

    /// Records a failed try. A backoff is due after as many failures as there are coordinators.
    pub(crate) fn failed(
        &mut self,
        address: &str,
        reason: String,
        did_respond: bool,
        coordinator_count: usize,
    ) -> Next {
        self.answered |= did_respond;
        self.last.insert(address.to_string(), reason);
        self.failed += 1;
        self.next(self.failed >= coordinator_count)
    }

    /// Resets the counters if a backoff is due.
    fn next(&mut self, should_back_off: bool) -> Next {
        if should_back_off {
            self.hints = 0;
            self.failed = 0;
            return Next::Wait;
        }
        Next::Now
    }

    /// The number of distinct addresses that were tried.
    pub(crate) fn members(&self) -> usize {
        self.last.len()
    }

    /// Whether any coordinator has responded, even with an error.
    pub(crate) fn answered(&self) -> bool {
        self.answered
    }

    /// Each address that was tried with its last error, sorted by address.
    pub(crate) fn into_list(self) -> Vec<(String, String)> {
        self.last.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route() -> Route {
        Route::new(&["a:1".into(), "b:1".into(), "c:1".into()])
    }

    #[test]
    fn a_repeated_address_counts_once() {
        let route = Route::new(&["b:1".into(), "a:1".into(), "b:1".into()]);
        assert_eq!((route.len(), route.current()), (2, Some("b:1")));
    }

    #[test]
    fn members_take_turns() {
        let mut route = route();
        let mut tried_addresses = Vec::new();
        for _ in 0..4 {
            let address = route.current().unwrap().to_string();
            route.leave(&address);
            tried_addresses.push(address);
        }
        assert_eq!(tried_addresses, ["a:1", "b:1", "c:1", "a:1"]);
        assert_eq!(Route::new(&[]).current(), None);
    }

    #[test]
    fn a_late_failure_does_not_leave_the_member_that_works() {
        let mut route = route();
        route.leave("a:1");
        route.leave("a:1");
        assert_eq!(route.current(), Some("b:1"));
    }

    #[test]
    fn hints_are_followed_and_bounded() {
        let mut route = route();
        route.prefer("c:1");
        assert_eq!((route.current(), route.len()), (Some("c:1"), 3));
        route.prefer("d:1");
        assert_eq!((route.current(), route.len()), (Some("d:1"), 4));
        for number in 0..10 * ADDRESSES_MAX {
            route.prefer(&format!("x:{number}"));
        }
        assert_eq!(route.len(), ADDRESSES_MAX);
    }

    #[test]
    fn members_that_are_learnt_come_first_and_the_present_one_stays() {
        let mut route = route();
        route.leave("a:1");
        route.learn(&["d:1".into(), "b:1".into()]);
        assert_eq!(route.addresses, ["d:1", "b:1", "a:1", "c:1"]);
        assert_eq!(route.current(), Some("b:1"));
        let too_many_addresses: Vec<String> =
            (0..10 * ADDRESSES_MAX).map(|number| format!("x:{number}")).collect();
        route.learn(&too_many_addresses);
        assert_eq!((route.len(), route.current()), (ADDRESSES_MAX, Some("x:0")));
    }

    #[test]
    fn a_call_waits_after_each_round_and_when_hints_go_in_circles() {
        let mut retry_state = RetryState::default();
        let did_respond = false;
        let coordinator_count = 3;
        let fail = |retry_state: &mut RetryState| {
            retry_state.failed("a:1", "refused".into(), did_respond, coordinator_count)
        };
        assert_eq!([fail(&mut retry_state), fail(&mut retry_state)], [Next::Now, Next::Now]);
        assert_eq!([fail(&mut retry_state), fail(&mut retry_state)], [Next::Wait, Next::Now]);
        assert!(!retry_state.answered() && retry_state.members() == 1);
        let backoff_count = (0..100).filter(|_| retry_state.hinted("a:1") == Next::Wait).count();
        assert_eq!(backoff_count, 100 / (VOTERS_MAX + 1));
        assert!(retry_state.answered());
    }
}
