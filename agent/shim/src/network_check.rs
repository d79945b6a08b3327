//! The network check of a gang: `yard network-check NODE_RANK TABLE`.
//!
//! It runs on every node at the same time, as the job's user, and does what ranks do later: it
//! listens at a port, and connects to those of all others. Whoever does not reach another node says
//! so and fails. It stays until all others have reached it. Then each sends data to the next one,
//! all at the same time, and the first says which way is the slowest.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Connections that are made at a time.
const AT_ONCE: usize = 32;
/// How long one may take: a packet that is thrown away is seen to be by then.
const CONNECT: Duration = Duration::from_secs(3);
/// By how much the check may begin later on another node.
const LATE: Duration = Duration::from_secs(5);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(20);
/// For how long a node sends data to the next one.
const MEASURE: Duration = Duration::from_millis(300);
const PIECE_BYTES: usize = 256 * 1024;
/// What stands in place of the number of a node that calls: data follow, or how fast they were.
const DATA: u32 = u32::MAX;
const RATE: u32 = u32::MAX - 1;
/// Nodes that are named; of more their number tells enough.
const NAMED_MAX: usize = 20;

/// A node of the gang.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) name: String,
    /// Host name or address.
    pub(crate) address: String,
    pub(crate) port: u16,
}

/// The nodes of a gang, in order, as a file.
pub(crate) fn table(places: &[Place]) -> String {
    let line = |place: &Place| format!("{} {} {}\n", place.name, place.address, place.port);
    places.iter().map(line).collect()
}

fn read(table: &str) -> Option<Vec<Place>> {
    let place = |line: &str| {
        let mut words = line.split(' ');
        let (name, address) = (words.next()?.to_string(), words.next()?.to_string());
        Some(Place { name, address, port: words.next()?.parse().ok()? })
    };
    table.lines().map(place).collect()
}

/// Runs it with the arguments after its name.
#[must_use]
pub fn main(arguments: impl Iterator<Item = String>) -> ExitCode {
    let words: Vec<String> = arguments.collect();
    let [node_rank, path] = words.as_slice() else {
        eprintln!("usage: network-check NODE_RANK TABLE");
        return ExitCode::from(64);
    };
    let places = std::fs::read_to_string(path).ok().and_then(|table| read(&table));
    let own = node_rank.parse::<usize>().ok();
    let Some((places, own)) = places.zip(own).filter(|(places, own)| *own < places.len()) else {
        eprintln!("network check: {path} is not a valid node table with node rank {node_rank}");
        return ExitCode::FAILURE;
    };
    match listen(places[own].port).map(PeerReports::new) {
        Ok(mut heard) => {
            let unreached = heard.look(&places, own);
            if unreached.is_empty() {
                heard.measure(&places, own).iter().for_each(|found| println!("{found}"));
                return ExitCode::SUCCESS;
            }
            let name = &places[own].name;
            unreached.iter().take(NAMED_MAX).for_each(|why| eprintln!("{name} cannot reach {why}"));
            let more = unreached.len().saturating_sub(NAMED_MAX);
            if more > 0 {
                eprintln!("{name} cannot reach {more} other nodes either");
            }
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!(
                "network check: cannot listen on port {} of {}: {error}",
                places[own].port, places[own].name
            );
            ExitCode::FAILURE
        }
    }
}

/// At all addresses, as ranks do.
fn listen(port: u16) -> io::Result<TcpListener> {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port));
    listener.or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
}

/// What other nodes have said.
#[derive(Debug)]
struct PeerReports {
    calls: mpsc::Receiver<Call>,
    /// Those that reach this one.
    reach: BTreeSet<usize>,
    /// Whether the one before has sent its data.
    has_data: bool,
    /// Bytes in a second from a node to the next, as far as they were told.
    rates: BTreeMap<usize, u64>,
}

/// What a node says over a connection.
#[derive(Clone, Copy, Debug)]
enum Call {
    Reaches(usize),
    Data,
    Rate(usize, u64),
}

impl PeerReports {
    /// Listens until the process ends.
    fn new(listener: TcpListener) -> PeerReports {
        let (callers, calls) = mpsc::channel();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let callers = callers.clone();
                std::thread::spawn(move || hear(stream).map(|call| callers.send(call)));
            }
        });
        PeerReports { calls, reach: BTreeSet::new(), has_data: false, rates: BTreeMap::new() }
    }

    /// Hears others until there is no more to wait for.
    fn wait(&mut self, until: Instant, is_done: impl Fn(&PeerReports) -> bool) {
        while !is_done(self) {
            let left = until.saturating_duration_since(Instant::now());
            match self.calls.recv_timeout(left) {
                Ok(Call::Reaches(node)) => drop(self.reach.insert(node)),
                Ok(Call::Data) => self.has_data = true,
                Ok(Call::Rate(node, rate)) => drop(self.rates.insert(node, rate)),
                Err(_) => return,
            }
        }
    }

    /// Those that this node does not reach, with the reason.
    fn look(&mut self, places: &[Place], own: usize) -> Vec<String> {
        let until = Instant::now() + LATE;
        let unreached = reach_all(places, own, until);
        // Whoever does not come says so itself.
        let others = places.len() - 1;
        self.wait(until + CONNECT, |heard| heard.reach.len() >= others);
        unreached
    }

    /// Sends data to the next node while all others do so. The first one says which way is the
    /// slowest.
    fn measure(&mut self, places: &[Place], own: usize) -> Option<String> {
        let next = |node: usize| (node + 1) % places.len();
        let rate = send_data(&places[next(own)]);
        let until = Instant::now() + CONNECT;
        if own > 0 {
            let told = rate.and_then(|rate| {
                let rate = [&rate.to_le_bytes()[..], &(own as u32).to_le_bytes()].concat();
                connect(&places[0])?.write_all(&[&RATE.to_le_bytes()[..], &rate].concat())
            });
            // The check does not depend on it.
            drop(told);
            self.wait(until, |heard| heard.has_data);
            return None;
        }
        self.rates.extend(rate.ok().map(|rate| (own, rate)));
        self.wait(until, |heard| heard.has_data && heard.rates.len() == places.len());
        let (from, rate) = self.rates.iter().min_by_key(|(_, rate)| **rate)?;
        let gbit = *rate as f64 * 8.0 / 1e9;
        let (from, to) = (&places[*from].name, &places.get(next(*from))?.name);
        Some(format!("{} nodes reach each other; {from} to {to}: {gbit:.2} Gbit/s", places.len()))
    }
}

/// What somebody says who has called; none: it is not of this gang.
fn hear(mut stream: TcpStream) -> Option<Call> {
    let mut word = [0; 4];
    stream.set_read_timeout(Some(CONNECT)).ok()?;
    stream.read_exact(&mut word).ok()?;
    match u32::from_le_bytes(word) {
        DATA => {
            io::copy(&mut stream, &mut io::sink()).ok()?;
            Some(Call::Data)
        }
        RATE => {
            let mut rate = [0; 8];
            stream.read_exact(&mut rate).ok()?;
            stream.read_exact(&mut word).ok()?;
            Some(Call::Rate(u32::from_le_bytes(word) as usize, u64::from_le_bytes(rate)))
        }
        node => Some(Call::Reaches(node as usize)),
    }
}

/// Sends as much as goes in a moment. Returns the bytes in a second.
fn send_data(to: &Place) -> io::Result<u64> {
    let mut stream = connect(to)?;
    stream.set_write_timeout(Some(CONNECT))?;
    stream.set_read_timeout(Some(CONNECT))?;
    stream.write_all(&DATA.to_le_bytes())?;
    let (began, piece, mut bytes) = (Instant::now(), vec![0; PIECE_BYTES], 0);
    while began.elapsed() < MEASURE {
        bytes += stream.write(&piece)?;
    }
    // The other hangs up when it has all of it.
    stream.shutdown(Shutdown::Write)?;
    let _ = stream.read(&mut [0])?;
    Ok((bytes as f64 / began.elapsed().as_secs_f64()) as u64)
}

fn reach_all(places: &[Place], own: usize, until: Instant) -> Vec<String> {
    let next = AtomicUsize::new(1);
    let work = || {
        let mut unreached = Vec::new();
        loop {
            let step = next.fetch_add(1, Ordering::Relaxed);
            if step >= places.len() {
                return unreached;
            }
            // Each begins with its neighbour, so that no node is called by all at once.
            let place = &places[(own + step) % places.len()];
            if let Err(error) = reach(place, own, until) {
                let Place { name, address, port } = place;
                unreached.push(format!("{name} at {address}:{port}: {error}"));
            }
        }
    };
    std::thread::scope(|scope| {
        let workers = AT_ONCE.min(places.len().saturating_sub(1));
        let all: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        all.into_iter().flat_map(|worker| worker.join().unwrap_or_default()).collect()
    })
}

/// Connects to a node, as soon as it listens.
fn reach(place: &Place, own: usize, until: Instant) -> io::Result<()> {
    loop {
        match connect(place) {
            Ok(mut stream) => return stream.write_all(&(own as u32).to_le_bytes()),
            Err(error)
                if error.kind() == ErrorKind::ConnectionRefused && Instant::now() < until =>
            {
                std::thread::sleep(PAUSE);
            }
            Err(error) => return Err(error),
        }
    }
}

fn connect(place: &Place) -> io::Result<TcpStream> {
    let mut last = io::Error::from(ErrorKind::NotFound);
    for address in (place.address.as_str(), place.port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, CONNECT) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of loopback, and where they listen.
    fn places(count: usize) -> (Vec<Place>, Vec<TcpListener>) {
        let listeners: Vec<TcpListener> =
            (0..count).map(|_| TcpListener::bind(("127.0.0.1", 0)).unwrap()).collect();
        let place = |(at, port): (usize, &TcpListener)| Place {
            name: format!("n{at}"),
            address: "127.0.0.1".into(),
            port: port.local_addr().unwrap().port(),
        };
        (listeners.iter().enumerate().map(place).collect(), listeners)
    }

    #[test]
    fn a_table_is_read_as_it_was_written() {
        let (places, _) = places(3);
        assert_eq!(read(&table(&places)), Some(places));
        assert_eq!(read("n1 a\n"), None);
    }

    #[test]
    fn nodes_that_reach_each_other_have_nothing_to_say() {
        let (places, listeners) = places(5);
        let began = Instant::now();
        let check = |own: usize, listener: TcpListener| {
            let mut heard = PeerReports::new(listener);
            (heard.look(&places, own), heard.measure(&places, own))
        };
        let all: Vec<(Vec<String>, Option<String>)> = std::thread::scope(|scope| {
            let run = |(own, listener)| scope.spawn(move || check(own, listener));
            let all: Vec<_> = listeners.into_iter().enumerate().map(run).collect();
            all.into_iter().map(|one| one.join().unwrap()).collect()
        });
        assert!(began.elapsed() < LATE, "nobody waits for those that have come");
        assert!(all.iter().all(|(unreached, _)| unreached.is_empty()), "{all:?}");
        let told: Vec<&String> = all.iter().filter_map(|(_, told)| told.as_ref()).collect();
        assert!(told.len() == 1 && told[0].starts_with("5 nodes reach each other; n"), "{all:?}");
    }

    #[test]
    fn a_node_that_does_not_answer_is_named() {
        let (places, listeners) = places(2);
        drop(listeners);
        let unreached = reach_all(&places, 0, Instant::now());
        assert_eq!(unreached.len(), 1);
        let expected = format!("n1 at 127.0.0.1:{}: Connection refused", places[1].port);
        assert!(unreached[0].starts_with(&expected), "{unreached:?}");
    }
}
