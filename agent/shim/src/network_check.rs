//! The network check of a gang: `yard network-check NODE_RANK TABLE`.
//!
//! The check runs on all nodes concurrently, as the job's user, and uses the network as the ranks
//! will: it listens on a port, and connects to every other node. A node that cannot reach another
//! prints the reason and fails. Each node keeps listening until all others have connected to it.
//! Then all nodes send test data at the same time, each to the next node, and the first node prints
//! the slowest link.
//!
//! A *node rank* is a node's index in the gang. `TABLE` is a file with the name, address and port
//! of each node.
//!
//! Every connection starts with a `u32`: either a tag (`TAG_TEST_DATA` or `TAG_BANDWIDTH`), or the
//! sender's node rank. A connection that carries only the node rank is a *hello*. It proves that
//! the sender can connect.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The most connections that are opened concurrently.
const CONCURRENT_CONNECTS_MAX: usize = 32;
/// The timeout of a connect, read or write. It detects dropped packets.
const IO_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time by which another node's check may start later than this node's.
const START_SKEW_MAX: Duration = Duration::from_secs(5);
/// The pause before a refused connection is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long a node sends test data to the next node, to measure the bandwidth.
const BANDWIDTH_TEST_DURATION: Duration = Duration::from_millis(300);
/// The size of each write of test data.
const CHUNK_BYTES: usize = 256 * 1024;
/// The tag of a connection that carries test data.
const TAG_TEST_DATA: u32 = u32::MAX;
/// The tag of a connection that carries a measured bandwidth and the sender's node rank.
const TAG_BANDWIDTH: u32 = u32::MAX - 1;
/// The most unreachable nodes that are listed by name. Further ones are only counted.
const LISTED_NODES_MAX: usize = 20;

/// A node of the gang, and the address at which its check listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeEndpoint {
    pub(crate) name: String,
    /// Host name or address.
    pub(crate) address: String,
    pub(crate) port: u16,
}

/// Formats the node table file: one line per node, in the order of node ranks.
pub(crate) fn format_node_table(endpoints: &[NodeEndpoint]) -> String {
    let format_line = |endpoint: &NodeEndpoint| {
        format!("{} {} {}\n", endpoint.name, endpoint.address, endpoint.port)
    };
    endpoints.iter().map(format_line).collect()
}

fn parse_node_table(table: &str) -> Option<Vec<NodeEndpoint>> {
    let parse_line = |line: &str| {
        let mut fields = line.split(' ');
        let name = fields.next()?.to_string();
        let address = fields.next()?.to_string();
        Some(NodeEndpoint { name, address, port: fields.next()?.parse().ok()? })
    };
    table.lines().map(parse_line).collect()
}

/// Runs the check.
#[must_use]
pub fn main(own_node_rank: usize, table_path: &Path) -> ExitCode {
    let endpoints =
        std::fs::read_to_string(table_path).ok().and_then(|table| parse_node_table(&table));
    let Some(endpoints) = endpoints.filter(|endpoints| own_node_rank < endpoints.len()) else {
        let table_path = table_path.display();
        eprintln!(
            "network check: {table_path} is not a valid node table with node rank {own_node_rank}"
        );
        return ExitCode::FAILURE;
    };
    let own_endpoint = &endpoints[own_node_rank];
    match listen(own_endpoint.port).map(NodeCheck::start_accepting) {
        Ok(mut check) => {
            let connect_failures = check.check_reachability(&endpoints, own_node_rank);
            if connect_failures.is_empty() {
                if let Some(summary) = check.measure_bandwidth(&endpoints, own_node_rank) {
                    println!("{summary}");
                }
                return ExitCode::SUCCESS;
            }
            let name = &own_endpoint.name;
            for failure in connect_failures.iter().take(LISTED_NODES_MAX) {
                eprintln!("{name} cannot reach {failure}");
            }
            let unlisted_count = connect_failures.len().saturating_sub(LISTED_NODES_MAX);
            if unlisted_count > 0 {
                eprintln!("{name} cannot reach {unlisted_count} other nodes either");
            }
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!(
                "network check: cannot listen on port {} of {}: {error}",
                own_endpoint.port, own_endpoint.name
            );
            ExitCode::FAILURE
        }
    }
}

/// Listens on all addresses, as ranks do.
fn listen(port: u16) -> io::Result<TcpListener> {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port));
    listener.or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
}

/// One node's side of the check, with the messages that it has received from other nodes.
#[derive(Debug)]
struct NodeCheck {
    messages: mpsc::Receiver<PeerMessage>,
    /// The node ranks of the nodes that have connected to this one.
    connected_peers: BTreeSet<usize>,
    /// Whether the previous node has sent its test data.
    has_received_test_data: bool,
    /// The bandwidth from each node to the next in bytes per second, by the sender's node rank.
    /// Only the first node collects these.
    bandwidths: BTreeMap<usize, u64>,
}

/// The content of one connection from another node.
#[derive(Clone, Copy, Debug)]
enum PeerMessage {
    /// The node with this node rank has reached this node.
    Hello(usize),
    /// The previous node has sent all of its test data.
    TestData,
    /// A node rank, and the bytes per second from that node to the next.
    Bandwidth(usize, u64),
}

impl NodeCheck {
    /// Accepts connections in the background until the process exits.
    fn start_accepting(listener: TcpListener) -> NodeCheck {
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let sender = sender.clone();
                std::thread::spawn(move || {
                    read_message(stream).map(|message| sender.send(message))
                });
            }
        });
        NodeCheck {
            messages,
            connected_peers: BTreeSet::new(),
            has_received_test_data: false,
            bandwidths: BTreeMap::new(),
        }
    }

    /// Receives messages until `is_done` holds or the deadline passes. Any program can connect to
    /// the port, so messages with a node rank outside the gang are ignored.
    fn receive_until(
        &mut self,
        deadline: Instant,
        node_count: usize,
        is_done: impl Fn(&NodeCheck) -> bool,
    ) {
        while !is_done(self) {
            let timeout = deadline.saturating_duration_since(Instant::now());
            match self.messages.recv_timeout(timeout) {
                Ok(PeerMessage::Hello(node_rank) | PeerMessage::Bandwidth(node_rank, _))
                    if node_rank >= node_count => {}
                Ok(PeerMessage::Hello(node_rank)) => {
                    self.connected_peers.insert(node_rank);
                }
                Ok(PeerMessage::TestData) => self.has_received_test_data = true,
                Ok(PeerMessage::Bandwidth(node_rank, bytes_per_s)) => {
                    self.bandwidths.insert(node_rank, bytes_per_s);
                }
                Err(_) => return,
            }
        }
    }

    /// Connects to all other nodes. Returns one message for each unreachable node, with its error.
    fn check_reachability(
        &mut self,
        endpoints: &[NodeEndpoint],
        own_node_rank: usize,
    ) -> Vec<String> {
        let deadline = Instant::now() + START_SKEW_MAX;
        let connect_failures = send_hello_to_all(endpoints, own_node_rank, deadline);
        // Keep listening until all other nodes have connected. A timeout is not an error here: a
        // node that fails to connect reports that itself.
        let peer_count = endpoints.len() - 1;
        self.receive_until(deadline + IO_TIMEOUT, endpoints.len(), |check| {
            check.connected_peers.len() >= peer_count
        });
        connect_failures
    }

    /// Sends test data to the next node, while all other nodes do the same. On the first node,
    /// returns a summary that names the slowest link.
    fn measure_bandwidth(
        &mut self,
        endpoints: &[NodeEndpoint],
        own_node_rank: usize,
    ) -> Option<String> {
        let successor_of = |node_rank: usize| (node_rank + 1) % endpoints.len();
        let own_bandwidth = send_test_data(&endpoints[successor_of(own_node_rank)]);
        let deadline = Instant::now() + IO_TIMEOUT;
        let node_count = endpoints.len();
        if own_node_rank > 0 {
            let send_result = own_bandwidth.and_then(|bytes_per_s| {
                let body = [&bytes_per_s.to_le_bytes()[..], &(own_node_rank as u32).to_le_bytes()]
                    .concat();
                let first_node = &endpoints[0];
                connect(first_node)?.write_all(&[&TAG_BANDWIDTH.to_le_bytes()[..], &body].concat())
            });
            // The check passes even if the bandwidth was not delivered to the first node.
            drop(send_result);
            self.receive_until(deadline, node_count, |check| check.has_received_test_data);
            return None;
        }
        self.bandwidths.extend(own_bandwidth.ok().map(|bytes_per_s| (own_node_rank, bytes_per_s)));
        self.receive_until(deadline, node_count, |check| {
            check.has_received_test_data && check.bandwidths.len() == node_count
        });
        let (slowest_node_rank, bytes_per_s) =
            self.bandwidths.iter().min_by_key(|(_, bytes_per_s)| **bytes_per_s)?;
        let gbit_per_s = *bytes_per_s as f64 * 8.0 / 1e9;
        let receiver = &endpoints[successor_of(*slowest_node_rank)].name;
        let sender = &endpoints[*slowest_node_rank].name;
        Some(format!(
            "{node_count} nodes reach each other; {sender} to {receiver}: {gbit_per_s:.2} Gbit/s"
        ))
    }
}

/// Reads the message of an incoming connection; `None` if it is incomplete.
fn read_message(mut stream: TcpStream) -> Option<PeerMessage> {
    let mut header = [0; 4];
    stream.set_read_timeout(Some(IO_TIMEOUT)).ok()?;
    stream.read_exact(&mut header).ok()?;
    match u32::from_le_bytes(header) {
        TAG_TEST_DATA => {
            io::copy(&mut stream, &mut io::sink()).ok()?;
            Some(PeerMessage::TestData)
        }
        TAG_BANDWIDTH => {
            let mut bytes_per_s = [0; 8];
            stream.read_exact(&mut bytes_per_s).ok()?;
            let mut node_rank = [0; 4];
            stream.read_exact(&mut node_rank).ok()?;
            let node_rank = u32::from_le_bytes(node_rank) as usize;
            Some(PeerMessage::Bandwidth(node_rank, u64::from_le_bytes(bytes_per_s)))
        }
        node_rank => Some(PeerMessage::Hello(node_rank as usize)),
    }
}

/// Sends as much data as possible for [`BANDWIDTH_TEST_DURATION`]. Returns bytes per second.
fn send_test_data(receiver: &NodeEndpoint) -> io::Result<u64> {
    let mut stream = connect(receiver)?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(&TAG_TEST_DATA.to_le_bytes())?;
    let started_at = Instant::now();
    let chunk = vec![0; CHUNK_BYTES];
    let mut sent_bytes = 0;
    while started_at.elapsed() < BANDWIDTH_TEST_DURATION {
        sent_bytes += stream.write(&chunk)?;
    }
    // The receiver closes the connection once it has read all data.
    stream.shutdown(Shutdown::Write)?;
    let _ = stream.read(&mut [0])?;
    Ok((sent_bytes as f64 / started_at.elapsed().as_secs_f64()) as u64)
}

/// Sends a hello to every other node. Returns one message for each unreachable node, with its
/// error.
fn send_hello_to_all(
    endpoints: &[NodeEndpoint],
    own_node_rank: usize,
    deadline: Instant,
) -> Vec<String> {
    let next_offset = AtomicUsize::new(1);
    let run_worker = || {
        let mut connect_failures = Vec::new();
        loop {
            let offset = next_offset.fetch_add(1, Ordering::Relaxed);
            if offset >= endpoints.len() {
                return connect_failures;
            }
            // Each node starts with its successor, so that no node gets all connections
            // simultaneously.
            let endpoint = &endpoints[(own_node_rank + offset) % endpoints.len()];
            if let Err(error) = send_hello(endpoint, own_node_rank, deadline) {
                let NodeEndpoint { name, address, port } = endpoint;
                connect_failures.push(format!("{name} at {address}:{port}: {error}"));
            }
        }
    };
    std::thread::scope(|scope| {
        let worker_count = CONCURRENT_CONNECTS_MAX.min(endpoints.len().saturating_sub(1));
        let workers: Vec<_> = (0..worker_count).map(|_| scope.spawn(run_worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap_or_default()).collect()
    })
}

/// Connects to a node and sends `own_node_rank`. Retries a refused connection until the deadline,
/// since the other node may not be listening yet.
fn send_hello(endpoint: &NodeEndpoint, own_node_rank: usize, deadline: Instant) -> io::Result<()> {
    loop {
        match connect(endpoint) {
            Ok(mut stream) => return stream.write_all(&(own_node_rank as u32).to_le_bytes()),
            Err(error)
                if error.kind() == ErrorKind::ConnectionRefused && Instant::now() < deadline =>
            {
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }
}

fn connect(endpoint: &NodeEndpoint) -> io::Result<TcpStream> {
    let mut last_error = io::Error::from(ErrorKind::NotFound);
    for address in (endpoint.address.as_str(), endpoint.port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, IO_TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates nodes on the loopback interface, and their listeners.
    fn loopback_nodes(count: usize) -> (Vec<NodeEndpoint>, Vec<TcpListener>) {
        let listeners: Vec<TcpListener> =
            (0..count).map(|_| TcpListener::bind(("127.0.0.1", 0)).unwrap()).collect();
        let to_endpoint = |(index, listener): (usize, &TcpListener)| NodeEndpoint {
            name: format!("n{index}"),
            address: "127.0.0.1".into(),
            port: listener.local_addr().unwrap().port(),
        };
        (listeners.iter().enumerate().map(to_endpoint).collect(), listeners)
    }

    #[test]
    fn a_node_table_round_trips_and_a_line_without_a_port_is_rejected() {
        let (endpoints, _) = loopback_nodes(3);
        assert_eq!(parse_node_table(&format_node_table(&endpoints)), Some(endpoints));
        assert_eq!(parse_node_table("n1 a\n"), None);
    }

    #[test]
    fn reachable_nodes_pass_and_only_the_first_prints_a_summary() {
        let (endpoints, listeners) = loopback_nodes(5);
        let started_at = Instant::now();
        let run_check = |node_rank: usize, listener: TcpListener| {
            let mut check = NodeCheck::start_accepting(listener);
            (
                check.check_reachability(&endpoints, node_rank),
                check.measure_bandwidth(&endpoints, node_rank),
            )
        };
        let results: Vec<(Vec<String>, Option<String>)> = std::thread::scope(|scope| {
            let spawn_check =
                |(node_rank, listener)| scope.spawn(move || run_check(node_rank, listener));
            let threads: Vec<_> = listeners.into_iter().enumerate().map(spawn_check).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(
            started_at.elapsed() < START_SKEW_MAX,
            "the check must not wait once all nodes have connected"
        );
        assert!(results.iter().all(|(unreachable, _)| unreachable.is_empty()), "{results:?}");
        let summaries: Vec<&String> =
            results.iter().filter_map(|(_, summary)| summary.as_ref()).collect();
        assert!(
            summaries.len() == 1 && summaries[0].starts_with("5 nodes reach each other; n"),
            "{results:?}"
        );
    }

    #[test]
    fn messages_with_a_node_rank_outside_the_gang_are_ignored() {
        let (endpoints, mut listeners) = loopback_nodes(2);
        let _second_node = NodeCheck::start_accepting(listeners.remove(1));
        let (sender, messages) = mpsc::channel();
        let mut check = NodeCheck { messages, ..NodeCheck::start_accepting(listeners.remove(0)) };
        for message in [
            PeerMessage::Hello(2),
            PeerMessage::Hello(1),
            PeerMessage::Bandwidth(2, 0),
            PeerMessage::TestData,
            PeerMessage::Bandwidth(1, 1),
        ] {
            sender.send(message).unwrap();
        }
        assert!(check.check_reachability(&endpoints, 0).is_empty());
        assert_eq!(check.connected_peers, BTreeSet::from([1]));
        let summary = check.measure_bandwidth(&endpoints, 0).unwrap();
        assert_eq!(summary, "2 nodes reach each other; n1 to n0: 0.00 Gbit/s");
    }

    #[test]
    fn an_unreachable_node_is_reported_with_its_address_and_error() {
        let (endpoints, listeners) = loopback_nodes(2);
        drop(listeners);
        let connect_failures = send_hello_to_all(&endpoints, 0, Instant::now());
        assert_eq!(connect_failures.len(), 1);
        let expected = format!("n1 at 127.0.0.1:{}: Connection refused", endpoints[1].port);
        assert!(connect_failures[0].starts_with(&expected), "{connect_failures:?}");
    }
}
