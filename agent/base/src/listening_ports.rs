//! Finds the TCP addresses on which processes listen, through `/proc`.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The `TCP_LISTEN` state, as written in `/proc/net/tcp`.
const LISTEN_STATE: &str = "0A";

/// Addresses on which any of these processes listens.
pub fn listening_addresses(pids: &[i32]) -> Vec<SocketAddr> {
    let socket_inodes: BTreeSet<u64> = pids.iter().flat_map(|pid| socket_inodes_of(*pid)).collect();
    let table_paths = ["/proc/net/tcp", "/proc/net/tcp6"];
    let tables = table_paths.iter().filter_map(|path| fs::read_to_string(path).ok());
    let mut addresses: Vec<SocketAddr> = tables
        .flat_map(|table| parse_listening_sockets(&table))
        .filter(|(_, inode)| socket_inodes.contains(inode))
        .map(|(address, _)| address)
        .collect();
    // Sort, so that every caller picks the same address.
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

/// The address at which a local client can connect to a listener: a wildcard becomes loopback.
pub fn connect_address(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}

/// The inodes of the sockets that a process has open; empty if the process is gone.
fn socket_inodes_of(pid: i32) -> Vec<u64> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
    let links = entries.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let parse_inode = |link: std::path::PathBuf| {
        link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    links.filter_map(parse_inode).collect()
}

/// The addresses and inodes of the listening sockets in a `/proc/net/tcp` table.
fn parse_listening_sockets(table: &str) -> Vec<(SocketAddr, u64)> {
    let parse_row = |line: &str| {
        // The columns are `sl local_address rem_address st queues timer retransmits uid timeout
        // inode`.
        let mut fields = line.split_whitespace();
        let address = fields.nth(1)?;
        let state = fields.nth(1)?;
        let inode = fields.nth(5)?.parse().ok()?;
        (state == LISTEN_STATE).then_some((parse_address(address)?, inode))
    };
    table.lines().filter_map(parse_row).collect()
}

/// Parses an address in the kernel's format: 32-bit words in native byte order, in hexadecimal.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let word_at = |index: usize| {
        let word = u32::from_str_radix(ip.get(8 * index..8 * index + 8)?, 16).ok()?;
        Some(word.to_ne_bytes())
    };
    let ip = match ip.len() {
        8 => IpAddr::from(word_at(0)?),
        32 => {
            let words: Option<Vec<[u8; 4]>> = (0..4).map(word_at).collect();
            IpAddr::from(<[u8; 16]>::try_from(words?.concat()).ok()?)
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[yard_test::needs("IPv6 on loopback")]
    #[test]
    fn the_listening_ports_of_this_process_are_found() {
        let own_pids = [std::process::id() as i32];
        for bind_address in ["127.0.0.1:0", "0.0.0.0:0", "[::1]:0", "[::]:0"] {
            let listener =
                TcpListener::bind(bind_address).expect("this test needs IPv6 on loopback");
            let address = listener.local_addr().unwrap();
            assert!(listening_addresses(&own_pids).contains(&address), "{bind_address}");
            assert!(
                !listening_addresses(&[1]).contains(&address),
                "the socket does not belong to PID 1"
            );
            let connection = std::net::TcpStream::connect(connect_address(address));
            assert!(connection.is_ok(), "{bind_address}");
            drop(listener);
            assert!(!listening_addresses(&own_pids).contains(&address), "{bind_address} is closed");
        }
    }

    #[test]
    fn malformed_and_non_listening_rows_are_skipped() {
        let table = "  sl  local_address rem_address   st\n\
             0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000 9 0 42 1\n\
             1: 0100007F:1F91 0100007F:1F90 01 00000000:00000000 00:00000000 00000000 9 0 43 1\n\
             2: 01:1F91 x 0A\n\n x";
        let expected =
            if cfg!(target_endian = "little") { "127.0.0.1:8080" } else { "1.0.0.127:8080" };
        assert_eq!(parse_listening_sockets(table), [(expected.parse().unwrap(), 42)]);
    }
}
