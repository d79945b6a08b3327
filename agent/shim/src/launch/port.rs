//! The ports of an assignment.
//!
//! The rendezvous port is derived from the allocation, so all nodes agree on it without
//! communicating. The first node checks whether another program uses that port. If so, a
//! single-node gang reserves any other free port (a `ReservedPort`), and a multi-node gang is
//! retried with another allocation.
//!
//! **Invariant:** a `ReservedPort` is never in [`RENDEZVOUS_PORTS`], where it would be the
//! rendezvous port of another allocation.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::net::TcpSocket;
use yard_core::launch::RENDEZVOUS_PORTS;

/// How many times the kernel is asked for a port outside [`RENDEZVOUS_PORTS`]. The kernel's
/// ephemeral range overlaps those ports only if an operator has widened it.
const RESERVE_TRIES_MAX: usize = 64;

/// A port that the kernel does not assign to other programs while this value exists. A program that
/// sets `SO_REUSEADDR`, as servers do, can still listen on it.
#[derive(Debug)]
pub(crate) struct ReservedPort {
    pub(crate) number: u16,
    _socket: TcpSocket,
}

impl ReservedPort {
    /// Reserves a port; `None` if the node has no free port.
    pub(crate) fn reserve() -> Option<ReservedPort> {
        let try_reserve = |_| {
            let any_port = 0;
            let socket =
                wildcard_addresses(any_port).into_iter().find_map(|address| bind(address).ok())?;
            Some(ReservedPort { number: socket.local_addr().ok()?.port(), _socket: socket })
        };
        (0..RESERVE_TRIES_MAX)
            .filter_map(try_reserve)
            .find(|port| !RENDEZVOUS_PORTS.contains(&port.number))
    }
}

/// Whether a program could listen on this port now, on all addresses.
pub(super) fn is_free(port: u16) -> bool {
    // Only `AddrInUse` counts: a bind may also fail because the node lacks that address family.
    let is_in_use =
        |address| bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
    !wildcard_addresses(port).into_iter().any(is_in_use)
}

fn wildcard_addresses(port: u16) -> [SocketAddr; 2] {
    [(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()]
}

/// Binds a socket, without listening.
fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    }?;
    // Without this, connections in `TIME_WAIT` would block the port.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use yard_common::id::AllocationId;
    use yard_core::launch::default_port;

    #[test]
    fn listeners_occupy_ports_and_the_default_port_derives_from_the_allocation() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(!is_free(port));
        drop(listener);
        assert!(is_free(port));
        // The default rendezvous port is the start of `RENDEZVOUS_PORTS`, plus the allocation id
        // modulo the length of that range.
        assert_eq!(default_port(AllocationId(24_007)), 20_007);
    }

    #[test]
    fn reserved_ports_are_distinct_and_outside_the_rendezvous_range() {
        let ports: Vec<ReservedPort> = (0..200).map(|_| ReservedPort::reserve().unwrap()).collect();
        let numbers: std::collections::BTreeSet<u16> =
            ports.iter().map(|port| port.number).collect();
        assert_eq!(numbers.len(), ports.len());
        assert!(!numbers.iter().any(|number| RENDEZVOUS_PORTS.contains(number)));
        TcpListener::bind((Ipv4Addr::LOCALHOST, ports[0].number)).unwrap();
    }
}
