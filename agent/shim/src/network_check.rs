//! The network check of a gang: `yard network-check NODE_RANK TABLE`.
//!
//! The check runs on all nodes concurrently, as the job's user, and does what the ranks will do: it
//! listens on a port, and connects to every other node. A node that cannot reach another prints the
//! reason and fails. Each node keeps listening until all others have connected to it. Then every
//! node sends data to the next one concurrently, and the first node prints the slowest link.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Connections that are opened concurrently.
const CONCURRENT_CONNECTS: usize = 32;
/// The timeout of a connect, read or write. It detects dropped packets.
const IO_TIMEOUT: Duration = Duration::from_secs(3);
/// How much later the check may start on another node.
const START_SKEW_MAX: Duration = Duration::from_secs(5);
/// The pause before a refused connection is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// For how long a node sends data to the next one.
const MEASURE_DURATION: Duration = Duration::from_millis(300);
const CHUNK_BYTES: usize = 256 * 1024;
/// A connection starts with the sender's node rank, or with one of these tags: test data follows,
/// or the measured rate.
const TAG_DATA: u32 = u32::MAX;
const TAG_RATE: u32 = u32::MAX - 1;
/// Unreachable nodes that are listed by name. Further ones are only counted.
const LISTED_NODES_MAX: usize = 20;

/// A node of the gang.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeEndpoint {
    pub(crate) name: String,
    /// Host name or address.
    pub(crate) address: String,
    pub(crate) port: u16,
}

/// Formats the node table file: one line per node, in the order of node ranks.
pub(crate) fn format_table(places: &[NodeEndpoint]) -> String {
    let line = |place: &NodeEndpoint| format!("{} {} {}\n", place.name, place.address, place.port);
    places.iter().map(line).collect()
}

fn parse_table(table: &str) -> Option<Vec<NodeEndpoint>> {
    let place = |line: &str| {
        let mut fields = line.split(' ');
        let name = fields.next()?.to_string();
        let address = fields.next()?.to_string();
        Some(NodeEndpoint { name, address, port: fields.next()?.parse().ok()? })
    };
    table.lines().map(place).collect()
}

/// Runs the check with the arguments after the subcommand's name.
#[must_use]
pub fn main(arguments: impl Iterator<Item = String>) -> ExitCode {
    let arguments: Vec<String> = arguments.collect();
    let [node_rank, path] = arguments.as_slice() else {
        eprintln!("usage: network-check NODE_RANK TABLE");
        return ExitCode::from(64);
    };
    let places = std::fs::read_to_string(path).ok().and_then(|table| parse_table(&table));
    let own_rank = node_rank.parse::<usize>().ok();
    let Some((places, own_rank)) =
        places.zip(own_rank).filter(|(places, own_rank)| *own_rank < places.len())
    else {
        eprintln!("network check: {path} is not a valid node table with node rank {node_rank}");
        return ExitCode::FAILURE;
    };
    match listen(places[own_rank].port).map(PeerReports::new) {
        Ok(mut reports) => {
            let unreachable = reports.check_reachability(&places, own_rank);
            if unreachable.is_empty() {
                reports.measure(&places, own_rank).iter().for_each(|summary| println!("{summary}"));
                return ExitCode::SUCCESS;
            }
            let name = &places[own_rank].name;
            unreachable
                .iter()
                .take(LISTED_NODES_MAX)
                .for_each(|peer| eprintln!("{name} cannot reach {peer}"));
            let unlisted = unreachable.len().saturating_sub(LISTED_NODES_MAX);
            if unlisted > 0 {
                eprintln!("{name} cannot reach {unlisted} other nodes either");
            }
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!(
                "network check: cannot listen on port {} of {}: {error}",
                places[own_rank].port, places[own_rank].name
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

/// The messages received from other nodes.
#[derive(Debug)]
struct PeerReports {
    messages: mpsc::Receiver<PeerMessage>,
    /// The nodes that have connected to this one.
    connected_peers: BTreeSet<usize>,
    /// Whether the previous node has sent its test data.
    has_data: bool,
    /// Bytes per second from each node to the next, as reported so far.
    rates: BTreeMap<usize, u64>,
}

/// The content of one connection from another node.
#[derive(Clone, Copy, Debug)]
enum PeerMessage {
    Hello(usize),
    Data,
    Rate(usize, u64),
}

impl PeerReports {
    /// Accepts connections in the background until the process exits.
    fn new(listener: TcpListener) -> PeerReports {
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let sender = sender.clone();
                std::thread::spawn(move || {
                    read_message(stream).map(|message| sender.send(message))
                });
            }
        });
        PeerReports {
            messages,
            connected_peers: BTreeSet::new(),
            has_data: false,
            rates: BTreeMap::new(),
        }
    }

    /// Receives messages until `is_done` holds or the deadline passes.
    fn wait(&mut self, deadline: Instant, is_done: impl Fn(&PeerReports) -> bool) {
        while !is_done(self) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.messages.recv_timeout(remaining) {
                Ok(PeerMessage::Hello(node)) => drop(self.connected_peers.insert(node)),
                Ok(PeerMessage::Data) => self.has_data = true,
                Ok(PeerMessage::Rate(node, rate)) => drop(self.rates.insert(node, rate)),
                Err(_) => return,
            }
        }
    }

    /// Connects to all other nodes. Returns the unreachable ones, each with its error.
    fn check_reachability(&mut self, places: &[NodeEndpoint], own_rank: usize) -> Vec<String> {
        let deadline = Instant::now() + START_SKEW_MAX;
        let unreachable = greet_all(places, own_rank, deadline);
        // A node that fails to connect to this one reports that itself.
        let others = places.len() - 1;
        self.wait(deadline + IO_TIMEOUT, |reports| reports.connected_peers.len() >= others);
        unreachable
    }

    /// Sends test data to the next node, while all other nodes do the same. On the first node,
    /// returns a summary that names the slowest link.
    fn measure(&mut self, places: &[NodeEndpoint], own_rank: usize) -> Option<String> {
        let next = |node: usize| (node + 1) % places.len();
        let rate = send_data(&places[next(own_rank)]);
        let deadline = Instant::now() + IO_TIMEOUT;
        if own_rank > 0 {
            let sent = rate.and_then(|rate| {
                let rate = [&rate.to_le_bytes()[..], &(own_rank as u32).to_le_bytes()].concat();
                connect(&places[0])?.write_all(&[&TAG_RATE.to_le_bytes()[..], &rate].concat())
            });
            // The check passes even if the rate was not delivered.
            drop(sent);
            self.wait(deadline, |reports| reports.has_data);
            return None;
        }
        self.rates.extend(rate.ok().map(|rate| (own_rank, rate)));
        self.wait(deadline, |reports| reports.has_data && reports.rates.len() == places.len());
        let (from, rate) = self.rates.iter().min_by_key(|(_, rate)| **rate)?;
        let gbit = *rate as f64 * 8.0 / 1e9;
        let to = &places.get(next(*from))?.name;
        let from = &places[*from].name;
        Some(format!("{} nodes reach each other; {from} to {to}: {gbit:.2} Gbit/s", places.len()))
    }
}

/// Reads the message of an incoming connection; `None` if it is incomplete.
fn read_message(mut stream: TcpStream) -> Option<PeerMessage> {
    let mut word = [0; 4];
    stream.set_read_timeout(Some(IO_TIMEOUT)).ok()?;
    stream.read_exact(&mut word).ok()?;
    match u32::from_le_bytes(word) {
        TAG_DATA => {
            io::copy(&mut stream, &mut io::sink()).ok()?;
            Some(PeerMessage::Data)
        }
        TAG_RATE => {
            let mut rate = [0; 8];
            stream.read_exact(&mut rate).ok()?;
            stream.read_exact(&mut word).ok()?;
            Some(PeerMessage::Rate(u32::from_le_bytes(word) as usize, u64::from_le_bytes(rate)))
        }
        node => Some(PeerMessage::Hello(node as usize)),
    }
}

/// Sends as much data as possible for [`MEASURE_DURATION`]. Returns bytes per second.
fn send_data(to: &NodeEndpoint) -> io::Result<u64> {
    let mut stream = connect(to)?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(&TAG_DATA.to_le_bytes())?;
    let start = Instant::now();
    let chunk = vec![0; CHUNK_BYTES];
    let mut bytes = 0;
    while start.elapsed() < MEASURE_DURATION {
        bytes += stream.write(&chunk)?;
    }
    // The receiver closes the connection once it has read all data.
    stream.shutdown(Shutdown::Write)?;
    let _ = stream.read(&mut [0])?;
    Ok((bytes as f64 / start.elapsed().as_secs_f64()) as u64)
}

/// Greets every other node. Returns the unreachable ones, each with its error.
fn greet_all(places: &[NodeEndpoint], own_rank: usize, deadline: Instant) -> Vec<String> {
    let next_offset = AtomicUsize::new(1);
    let work = || {
        let mut unreachable = Vec::new();
        loop {
            let offset = next_offset.fetch_add(1, Ordering::Relaxed);
            if offset >= places.len() {
                return unreachable;
            }
            // Each node starts with its successor, so that no node gets all connections
            // simultaneously.
            let place = &places[(own_rank + offset) % places.len()];
            if let Err(error) = greet(place, own_rank, deadline) {
                let NodeEndpoint { name, address, port } = place;
                unreachable.push(format!("{name} at {address}:{port}: {error}"));
            }
        }
    };
    std::thread::scope(|scope| {
        let workers = CONCURRENT_CONNECTS.min(places.len().saturating_sub(1));
        let threads: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|worker| worker.join().unwrap_or_default()).collect()
    })
}

/// Connects to a node and sends this node's rank. Retries until the node listens.
fn greet(place: &NodeEndpoint, own_rank: usize, deadline: Instant) -> io::Result<()> {
    loop {
        match connect(place) {
            Ok(mut stream) => return stream.write_all(&(own_rank as u32).to_le_bytes()),
            Err(error)
                if error.kind() == ErrorKind::ConnectionRefused && Instant::now() < deadline =>
            {
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }
}

fn connect(place: &NodeEndpoint) -> io::Result<TcpStream> {
    let mut last_error = io::Error::from(ErrorKind::NotFound);
    for address in (place.address.as_str(), place.port).to_socket_addrs()? {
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

    /// Nodes on the loopback interface, and their listeners.
    fn places(count: usize) -> (Vec<NodeEndpoint>, Vec<TcpListener>) {
        let listeners: Vec<TcpListener> =
            (0..count).map(|_| TcpListener::bind(("127.0.0.1", 0)).unwrap()).collect();
        let place = |(index, listener): (usize, &TcpListener)| NodeEndpoint {
            name: format!("n{index}"),
            address: "127.0.0.1".into(),
            port: listener.local_addr().unwrap().port(),
        };
        (listeners.iter().enumerate().map(place).collect(), listeners)
    }

    #[test]
    fn a_table_is_read_as_it_was_written() {
        let (places, _) = places(3);
        assert_eq!(parse_table(&format_table(&places)), Some(places));
        assert_eq!(parse_table("n1 a\n"), None);
    }

    #[test]
    fn reachable_nodes_pass_and_only_the_first_prints_a_summary() {
        let (places, listeners) = places(5);
        let start = Instant::now();
        let check = |own_rank: usize, listener: TcpListener| {
            let mut reports = PeerReports::new(listener);
            (reports.check_reachability(&places, own_rank), reports.measure(&places, own_rank))
        };
        let results: Vec<(Vec<String>, Option<String>)> = std::thread::scope(|scope| {
            let run = |(own_rank, listener)| scope.spawn(move || check(own_rank, listener));
            let threads: Vec<_> = listeners.into_iter().enumerate().map(run).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(
            start.elapsed() < START_SKEW_MAX,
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
    fn a_node_that_does_not_answer_is_named() {
        let (places, listeners) = places(2);
        drop(listeners);
        let unreachable = greet_all(&places, 0, Instant::now());
        assert_eq!(unreachable.len(), 1);
        let expected = format!("n1 at 127.0.0.1:{}: Connection refused", places[1].port);
        assert!(unreachable[0].starts_with(&expected), "{unreachable:?}");
    }
}
