//! Rendezvous ports, on which the ranks of a gang first connect to each other. The default port is
//! derived from the allocation id, so all nodes agree on it without communicating.

use std::ops::Range;
use yard_common::id::AllocationId;

/// The range of rendezvous ports, below the kernel's ephemeral range.
pub const RENDEZVOUS_PORTS: Range<u16> = 20_000..32_000;

/// The default rendezvous port of an allocation. Another process may already be using it.
#[must_use]
pub fn default_port(allocation: AllocationId) -> u16 {
    let offset = allocation.0 % u64::from(RENDEZVOUS_PORTS.end - RENDEZVOUS_PORTS.start);
    RENDEZVOUS_PORTS.start + u16::try_from(offset).unwrap_or(0)
}
