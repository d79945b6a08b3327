//! Finds the TCP sockets of this host, and the addresses on which processes listen.

pub use procfs_core::net::{TcpNetEntry, TcpState};

use procfs_core::net::TcpNetEntries;
use procfs_core::{ExplicitSystemInfo, FromReadSI};
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The most entries that are read from each TCP table, and from a process's open files.
const ENTRIES_MAX: usize = 100_000;

/// The TCP sockets of both address families; `None` if they cannot be read.
pub fn tcp_sockets() -> Option<Vec<TcpNetEntry>> {
    // The parser uses only the byte order.
    let system = ExplicitSystemInfo {
        is_little_endian: cfg!(target_endian = "little"),
        boot_time_secs: 0,
        ticks_per_second: 0,
        page_size: 0,
    };
    let read = |path| {
        let lines = BufReader::new(fs::File::open(path).ok()?).lines().map_while(Result::ok);
        let table: String = lines.take(ENTRIES_MAX).map(|line| line + "\n").collect();
        TcpNetEntries::from_read(table.as_bytes(), &system).ok().map(|table| table.0)
    };
    Some([read("/proc/net/tcp")?, read("/proc/net/tcp6").unwrap_or_default()].concat())
}

/// Addresses on which any of these processes listens.
pub fn listening_addresses(pids: &[i32]) -> Vec<SocketAddr> {
    let socket_inodes: BTreeSet<u64> = pids.iter().flat_map(|pid| socket_inodes_of(*pid)).collect();
    let mut addresses: Vec<SocketAddr> = tcp_sockets()
        .into_iter()
        .flatten()
        .filter(|socket| socket.state == TcpState::Listen && socket_inodes.contains(&socket.inode))
        .map(|socket| socket.local_address)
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
pub fn socket_inodes_of(pid: i32) -> Vec<u64> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
    let links =
        entries.take(ENTRIES_MAX).filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let parse_inode = |link: std::path::PathBuf| {
        link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    links.filter_map(parse_inode).collect()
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
}
