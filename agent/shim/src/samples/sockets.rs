//! The TCP traffic of processes, from the kernel's per-socket counters.
//!
//! An attempt shares the node's network interfaces with other jobs, so the interfaces' counters
//! cannot be attributed to it. Instead, `sock_diag` gives the bytes received and acknowledged per
//! connection, and `/proc` gives the process that holds each connection. This misses UDP, RDMA,
//! Unix sockets, shared memory, and connections that open and close between two samples.

use crate::limits::SAMPLED_SOCKETS_MAX;
use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket,
};
use nix::sys::time::{TimeVal, TimeValLike};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsRawFd;

/// The buffer size for one netlink reply. The kernel sends at most 32 KiB.
const REPLY_BYTES_MAX: usize = 64 * 1024;
/// How long to wait for the kernel's reply, in seconds.
const RECEIVE_TIMEOUT_S: i64 = 2;

// From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
const NLMSG_HEADER_BYTES: usize = 16;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u16 = 2;
const IPPROTO_TCP: u8 = 6;
/// The size of `struct inet_diag_msg`, and the offset of its inode field.
const INET_DIAG_MSG_BYTES: usize = 72;
const INODE_OFFSET: usize = 68;
/// The offsets of `tcpi_bytes_acked` and `tcpi_bytes_received` in `struct tcp_info`.
const BYTES_ACKED_OFFSET: usize = 120;
const BYTES_RECEIVED_OFFSET: usize = 128;

/// The sum of the bytes sent and received, for every TCP connection of this node, by socket inode.
///
/// # Errors
/// If the kernel does not answer.
pub(super) fn read_bytes_by_inode() -> io::Result<BTreeMap<u64, u64>> {
    let mut bytes_by_inode = BTreeMap::new();
    for family in [nix::libc::AF_INET, nix::libc::AF_INET6] {
        dump_family(family as u8, &mut bytes_by_inode)?;
    }
    Ok(bytes_by_inode)
}

/// Adds the byte counts of one address family's connections to `bytes_by_inode`.
fn dump_family(family: u8, bytes_by_inode: &mut BTreeMap<u64, u64>) -> io::Result<()> {
    let socket_type = SockType::Datagram;
    let flags = SockFlag::SOCK_CLOEXEC;
    let protocol = SockProtocol::NetlinkSockDiag;
    let socket = socket(AddressFamily::Netlink, socket_type, flags, protocol)?;
    setsockopt(&socket, ReceiveTimeout, &TimeVal::seconds(RECEIVE_TIMEOUT_S))?;
    send(socket.as_raw_fd(), &encode_dump_request(family), MsgFlags::empty())?;
    let mut reply = vec![0; REPLY_BYTES_MAX];
    loop {
        let len = recv(socket.as_raw_fd(), &mut reply, MsgFlags::empty())?;
        let has_more_replies = parse_reply(&reply[..len], bytes_by_inode)?;
        if !has_more_replies {
            return Ok(());
        }
    }
}

/// The request for all TCP sockets except listening ones, with their counters.
fn encode_dump_request(family: u8) -> Vec<u8> {
    const ALL_STATES: u32 = 0xfff;
    const LISTEN_STATE: u32 = 1 << 10;
    // `struct inet_diag_req_v2`: family, protocol, requested attributes, padding and TCP states.
    let mut body = vec![family, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 0];
    body.extend_from_slice(&(ALL_STATES & !LISTEN_STATE).to_ne_bytes());
    // A zeroed socket id matches every address.
    body.extend_from_slice(&[0; 48]);
    // `struct nlmsghdr`: length, type, flags, and a zero sequence number and port id.
    let len = (NLMSG_HEADER_BYTES + body.len()) as u32;
    let mut message = len.to_ne_bytes().to_vec();
    message.extend_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    message.extend_from_slice(&NLM_F_REQUEST_DUMP.to_ne_bytes());
    message.extend_from_slice(&[0; 8]);
    message.extend_from_slice(&body);
    message
}

/// Adds the connections in one reply to `bytes_by_inode`. Returns whether more replies follow.
fn parse_reply(mut reply: &[u8], bytes_by_inode: &mut BTreeMap<u64, u64>) -> io::Result<bool> {
    // A message's header starts with its length and its type.
    while let (Some(len), Some(message_type)) = (u32_at(reply, 0), u16_at(reply, 4)) {
        let len = len as usize;
        let Some(message) = reply.get(NLMSG_HEADER_BYTES..len) else { break };
        match message_type {
            NLMSG_DONE => return Ok(false),
            NLMSG_ERROR => {
                let errno = u32_at(message, 0)
                    .map_or(0, |negative_errno| (negative_errno as i32).wrapping_neg());
                return Err(io::Error::from_raw_os_error(errno));
            }
            _ => {
                if let Some((inode, bytes)) = parse_connection(message)
                    && bytes_by_inode.len() < SAMPLED_SOCKETS_MAX
                {
                    bytes_by_inode.insert(inode, bytes);
                }
            }
        }
        reply = reply.get(aligned_len(len)..).unwrap_or_default();
    }
    Ok(true)
}

/// The inode and byte count of one connection. Returns `None` for a malformed message, and for a
/// socket that its process has closed, which has no inode.
fn parse_connection(message: &[u8]) -> Option<(u64, u64)> {
    let inode = u64::from(u32_at(message, INODE_OFFSET)?);
    let mut attributes = message.get(INET_DIAG_MSG_BYTES..)?;
    // Each attribute has a header of four bytes: its length and its type.
    while let (Some(len), Some(attribute_type)) = (u16_at(attributes, 0), u16_at(attributes, 2)) {
        let value = attributes.get(4..usize::from(len))?;
        if attribute_type == INET_DIAG_INFO {
            let bytes = u64_at(value, BYTES_ACKED_OFFSET)?
                .saturating_add(u64_at(value, BYTES_RECEIVED_OFFSET)?);
            return (inode > 0).then_some((inode, bytes));
        }
        attributes = attributes.get(aligned_len(len.into())..)?;
    }
    None
}

/// Rounds a length up to netlink's alignment of four bytes.
fn aligned_len(len: usize) -> usize {
    len.saturating_add(3) & !3
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// The inodes of a process's sockets, among its first `files_max` open files.
fn socket_inodes(pid: i32, files_max: usize) -> Vec<u64> {
    let Ok(files) = std::fs::read_dir(format!("/proc/{pid}/fd")) else { return Vec::new() };
    let socket_inode_of = |file: io::Result<std::fs::DirEntry>| {
        let target = std::fs::read_link(file.ok()?.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    files.take(files_max).filter_map(socket_inode_of).collect()
}

/// The accumulated TCP traffic of one assignment, over the periods in which it was sampled.
#[derive(Clone, Debug, Default)]
pub(super) struct TrafficCounter {
    /// The byte count of each connection at the last sample, by socket inode; `None` if the next
    /// sample only sets the baseline.
    previous_counters: Option<BTreeMap<u64, u64>>,
    total_bytes: u64,
    bytes_by_rank: BTreeMap<u32, u64>,
}

impl TrafficCounter {
    /// Samples the connections of these processes. `bytes_by_inode` contains the byte counters of
    /// all connections on the node.
    pub(super) fn sample(
        &mut self,
        pids_with_ranks: &[(i32, Option<u32>)],
        bytes_by_inode: &BTreeMap<u64, u64>,
    ) {
        let mut connections = BTreeMap::new();
        let mut remaining_socket_count = SAMPLED_SOCKETS_MAX;
        for (pid, rank) in pids_with_ranks {
            // Each open file is at most one socket, so a limit on the files to check limits both
            // the work and the sockets found.
            let files_max = remaining_socket_count;
            let inodes = socket_inodes(*pid, files_max);
            remaining_socket_count = remaining_socket_count.saturating_sub(inodes.len());
            // A connection that several processes share counts once, for the first of them.
            for inode in inodes {
                let Some(bytes) = bytes_by_inode.get(&inode) else { continue };
                connections.entry(inode).or_insert((*bytes, *rank));
            }
        }
        self.add_traffic(&connections);
    }

    /// Suspends sampling. Traffic until the next sample is not counted.
    pub(super) fn pause(&mut self) {
        self.previous_counters = None;
    }

    /// Whether a sample was taken since the last pause.
    pub(super) fn is_sampling(&self) -> bool {
        self.previous_counters.is_some()
    }

    /// Adds the traffic since the previous sample. `connections` has the byte counter and the rank
    /// of each connection, by socket inode.
    fn add_traffic(&mut self, connections: &BTreeMap<u64, (u64, Option<u32>)>) {
        let counters = connections.iter().map(|(inode, (bytes, _))| (*inode, *bytes)).collect();
        let Some(previous_counters) = self.previous_counters.replace(counters) else { return };
        for (inode, (bytes, rank)) in connections {
            // A connection that is new since the last sample counts with all its bytes.
            let new_bytes =
                bytes.saturating_sub(previous_counters.get(inode).copied().unwrap_or(0));
            self.total_bytes = self.total_bytes.saturating_add(new_bytes);
            if let Some(rank) = rank {
                let rank_total = self.bytes_by_rank.entry(*rank).or_default();
                *rank_total = rank_total.saturating_add(new_bytes);
            }
        }
    }

    /// The traffic of all processes.
    pub(super) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// The traffic of one rank.
    pub(super) fn rank_bytes(&self, rank: u32) -> u64 {
        self.bytes_by_rank.get(&rank).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn traffic_counts_for_the_process_that_holds_the_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        let own_process = [(std::process::id() as i32, Some(7))];
        let mut traffic = TrafficCounter::default();
        traffic.sample(&own_process, &read_bytes_by_inode().unwrap());
        let initial_bytes = traffic.total_bytes();
        client.write_all(&[b'x'; 50_000]).unwrap();
        server.read_exact(&mut [0; 50_000]).unwrap();
        // The reply ensures that all data has been acknowledged.
        server.write_all(b"y").unwrap();
        client.read_exact(&mut [0]).unwrap();
        traffic.sample(&own_process, &read_bytes_by_inode().unwrap());
        // Both ends belong to this process.
        let transferred_bytes = traffic.total_bytes() - initial_bytes;
        assert!(transferred_bytes >= 100_000, "{transferred_bytes}");
        assert_eq!(traffic.rank_bytes(7), traffic.total_bytes());
        assert_eq!(traffic.rank_bytes(8), 0);
        let total_before_close = traffic.total_bytes();
        traffic.sample(&own_process, &BTreeMap::new());
        assert_eq!(traffic.total_bytes(), total_before_close, "closed connections add nothing");
    }

    #[test]
    fn a_new_connection_counts_fully_and_a_known_one_by_its_increase() {
        let mut traffic = TrafficCounter::default();
        traffic.add_traffic(&BTreeMap::from([(1, (100, Some(0))), (2, (5, None))]));
        assert_eq!(traffic.total_bytes(), 0, "the first sample is only the baseline");
        traffic.add_traffic(&BTreeMap::from([(1, (130, Some(0))), (3, (7, Some(1)))]));
        assert_eq!(
            (traffic.total_bytes(), traffic.rank_bytes(0), traffic.rank_bytes(1)),
            (37, 30, 7)
        );
        traffic.pause();
        traffic.add_traffic(&BTreeMap::from([(1, (900, Some(0)))]));
        assert_eq!(traffic.total_bytes(), 37, "traffic during a pause is not counted");
    }

    #[test]
    fn malformed_netlink_replies_are_ignored_but_error_and_done_messages_are_handled() {
        let mut bytes_by_inode = BTreeMap::new();
        // Parse the message truncated at every offset, and then with an invalid length.
        let mut message = vec![0; NLMSG_HEADER_BYTES + INET_DIAG_MSG_BYTES + 4];
        let len = message.len() as u32;
        message[..4].copy_from_slice(&len.to_ne_bytes());
        message[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        for truncated_len in 0..message.len() {
            assert!(parse_reply(&message[..truncated_len], &mut bytes_by_inode).unwrap());
        }
        message[..4].copy_from_slice(&3u32.to_ne_bytes());
        assert!(parse_reply(&message, &mut bytes_by_inode).unwrap());
        assert!(bytes_by_inode.is_empty());
        // An error message with `EACCES` (13).
        message[..4].copy_from_slice(&20u32.to_ne_bytes());
        message[4..6].copy_from_slice(&NLMSG_ERROR.to_ne_bytes());
        message[16..20].copy_from_slice(&(-13i32).to_ne_bytes());
        assert_eq!(
            parse_reply(&message, &mut bytes_by_inode).unwrap_err().raw_os_error(),
            Some(13)
        );
        message[4..6].copy_from_slice(&NLMSG_DONE.to_ne_bytes());
        assert!(!parse_reply(&message, &mut bytes_by_inode).unwrap());
    }
}
