//! Chooses the coordinator for the next try of a call, from the known addresses, failures and
//! *leader hints*: responses in which a coordinator names the leader. This module does no I/O.

use std::collections::BTreeMap;
use yard_common::limits::VOTERS_MAX;

/// The maximum number of known addresses, including those from leader hints.
const ADDRESSES_MAX: usize = 4 * VOTERS_MAX;

/// The known coordinator addresses, and the one to try next.
#[derive(Clone, Debug)]
pub(crate) struct AddressRotation {
    addresses: Vec<String>,
    current_index: usize,
}

impl AddressRotation {
    /// A rotation that starts at the first of `addresses`.
    ///
    /// Duplicates are dropped, because a call times out only after it has tried [`Self::len`]
    /// distinct addresses. If that length included duplicates, the call would never reach it, and
    /// could retry forever.
    pub(crate) fn new(addresses: &[String]) -> AddressRotation {
        let mut rotation = AddressRotation { addresses: Vec::new(), current_index: 0 };
        rotation.update_coordinators(addresses);
        rotation
    }

    /// The address to try.
    pub(crate) fn current(&self) -> Option<&str> {
        self.addresses.get(self.current_index).map(String::as_str)
    }

    /// The number of known addresses.
    pub(crate) fn len(&self) -> usize {
        self.addresses.len()
    }

    /// Moves to the next address after a failure of `failed_address`. Does nothing if a concurrent
    /// call has already moved away from it.
    pub(crate) fn advance_from(&mut self, failed_address: &str) {
        if self.current() == Some(failed_address) {
            self.current_index = (self.current_index + 1) % self.addresses.len();
        }
    }

    /// Puts the cluster's current coordinators first, and keeps the current address selected. The
    /// other known addresses follow, since a user may reach a coordinator only through an address
    /// that the cluster does not list.
    pub(crate) fn update_coordinators(&mut self, coordinators: &[String]) {
        let current_address = self.current().map(str::to_string);
        let previous_addresses = std::mem::take(&mut self.addresses);
        let mut merged_addresses: Vec<String> = Vec::new();
        for address in coordinators.iter().cloned().chain(previous_addresses) {
            if merged_addresses.len() < ADDRESSES_MAX && !merged_addresses.contains(&address) {
                merged_addresses.push(address);
            }
        }
        self.current_index = merged_addresses
            .iter()
            .position(|address| Some(address) == current_address.as_ref())
            .unwrap_or(0);
        self.addresses = merged_addresses;
    }

    /// Makes the leader's `address` the current one. An unknown address is added, or ignored if the
    /// rotation is full.
    pub(crate) fn prefer(&mut self, address: &str) {
        match self.addresses.iter().position(|known_address| known_address == address) {
            Some(index) => self.current_index = index,
            None if self.addresses.len() < ADDRESSES_MAX => {
                self.addresses.push(address.to_string());
                self.current_index = self.addresses.len() - 1;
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
    hints_since_backoff: usize,
    /// The number of failed tries since the last backoff.
    failures_since_backoff: usize,
    /// The address of the coordinator that responded last, even if with an error.
    last_responder: Option<String>,
    /// The last error of each address that was tried.
    last_errors: BTreeMap<String, String>,
}

/// When to make the next try.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextTry {
    /// Try the next coordinator immediately.
    Now,
    /// Back off first.
    AfterBackoff,
}

impl RetryState {
    /// Records that the coordinator at `address` responded with a leader hint.
    pub(crate) fn record_hint(&mut self, address: &str) -> NextTry {
        self.last_responder = Some(address.to_string());
        self.last_errors.insert(address.to_string(), "not the leader".into());
        self.hints_since_backoff += 1;
        self.schedule_next_try(self.hints_since_backoff > VOTERS_MAX)
    }

    /// Records a failed try. A backoff is due after as many failures as there are coordinators.
    pub(crate) fn record_failure(
        &mut self,
        address: &str,
        reason: String,
        did_respond: bool,
        coordinator_count: usize,
    ) -> NextTry {
        if did_respond {
            self.last_responder = Some(address.to_string());
        }
        self.last_errors.insert(address.to_string(), reason);
        self.failures_since_backoff += 1;
        self.schedule_next_try(self.failures_since_backoff >= coordinator_count)
    }

    /// Returns when to make the next try, and resets the counters if a backoff is due.
    fn schedule_next_try(&mut self, should_back_off: bool) -> NextTry {
        if should_back_off {
            self.hints_since_backoff = 0;
            self.failures_since_backoff = 0;
            return NextTry::AfterBackoff;
        }
        NextTry::Now
    }

    /// The number of distinct addresses that were tried.
    pub(crate) fn tried_address_count(&self) -> usize {
        self.last_errors.len()
    }

    /// The address and the last error of the coordinator that responded last. `None` if no
    /// coordinator has responded.
    pub(crate) fn last_responder_error(&self) -> Option<(&str, &str)> {
        let address = self.last_responder.as_deref()?;
        Some((address, self.last_errors.get(address)?.as_str()))
    }

    /// Each address that was tried with its last error, sorted by address.
    pub(crate) fn into_last_errors(self) -> Vec<(String, String)> {
        self.last_errors.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_address_rotation() -> AddressRotation {
        AddressRotation::new(&["a:1".into(), "b:1".into(), "c:1".into()])
    }

    #[test]
    fn a_repeated_address_counts_once() {
        let rotation = AddressRotation::new(&["b:1".into(), "a:1".into(), "b:1".into()]);
        assert_eq!((rotation.len(), rotation.current()), (2, Some("b:1")));
    }

    #[test]
    fn failures_rotate_through_the_addresses() {
        let mut rotation = three_address_rotation();
        let mut tried_addresses = Vec::new();
        for _ in 0..4 {
            let address = rotation.current().unwrap().to_string();
            rotation.advance_from(&address);
            tried_addresses.push(address);
        }
        assert_eq!(tried_addresses, ["a:1", "b:1", "c:1", "a:1"]);
        assert_eq!(AddressRotation::new(&[]).current(), None);
    }

    #[test]
    fn repeated_failure_of_one_address_advances_only_once() {
        let mut rotation = three_address_rotation();
        rotation.advance_from("a:1");
        rotation.advance_from("a:1");
        assert_eq!(rotation.current(), Some("b:1"));
    }

    #[test]
    fn hints_are_followed_up_to_the_address_limit() {
        let mut rotation = three_address_rotation();
        rotation.prefer("c:1");
        assert_eq!((rotation.current(), rotation.len()), (Some("c:1"), 3));
        rotation.prefer("d:1");
        assert_eq!((rotation.current(), rotation.len()), (Some("d:1"), 4));
        for number in 0..10 * ADDRESSES_MAX {
            rotation.prefer(&format!("x:{number}"));
        }
        assert_eq!(rotation.len(), ADDRESSES_MAX);
    }

    #[test]
    fn update_puts_new_coordinators_first_and_keeps_the_current_one() {
        let mut rotation = three_address_rotation();
        rotation.advance_from("a:1");
        rotation.update_coordinators(&["d:1".into(), "b:1".into()]);
        assert_eq!(rotation.addresses, ["d:1", "b:1", "a:1", "c:1"]);
        assert_eq!(rotation.current(), Some("b:1"));
        let too_many_addresses: Vec<String> =
            (0..10 * ADDRESSES_MAX).map(|number| format!("x:{number}")).collect();
        rotation.update_coordinators(&too_many_addresses);
        assert_eq!((rotation.len(), rotation.current()), (ADDRESSES_MAX, Some("x:0")));
    }

    #[test]
    fn call_backs_off_after_each_round_and_when_hints_form_a_cycle() {
        let mut retry_state = RetryState::default();
        let did_respond = false;
        let coordinator_count = 3;
        let record_failure = |retry_state: &mut RetryState| {
            retry_state.record_failure("a:1", "refused".into(), did_respond, coordinator_count)
        };
        assert_eq!(
            [record_failure(&mut retry_state), record_failure(&mut retry_state)],
            [NextTry::Now, NextTry::Now]
        );
        assert_eq!(
            [record_failure(&mut retry_state), record_failure(&mut retry_state)],
            [NextTry::AfterBackoff, NextTry::Now]
        );
        assert_eq!(retry_state.last_responder_error(), None);
        assert_eq!(retry_state.tried_address_count(), 1);
        let backoff_count =
            (0..100).filter(|_| retry_state.record_hint("a:1") == NextTry::AfterBackoff).count();
        assert_eq!(backoff_count, 100 / (VOTERS_MAX + 1));
        assert_eq!(retry_state.last_responder_error(), Some(("a:1", "not the leader")));
    }
}
