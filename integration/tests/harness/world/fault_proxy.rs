//! A TCP proxy in front of the coordinators that injects network faults. It can delay, buffer or
//! drop the data, stop reading it, and reset connections. It needs no kernel support such as netem.
//!
//! Each coordinator has its own proxy address, and the source address of a connection identifies
//! the sender. Jitter differs between connections, so data sent over two connections can be
//! reordered. The proxy runs on one thread in the network namespace of its machine.

use super::network::{Network, enter_namespace};
use crate::seeded_rng::SeededRng;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

/// The last octets of the proxy's addresses for coordinators 1, 2 and 3.
pub const PROXY_OCTETS: [u8; 3] = [11, 12, 13];
/// The most bytes that one read returns.
const CHUNK_BYTES: usize = 16 << 10;
/// The most chunks in flight in one direction of a connection.
const CHUNKS_MAX: usize = 64;
/// The most concurrent connections to one coordinator.
const CONNECTIONS_MAX: usize = 512;
/// How long a coordinator may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// One direction between two machines: `(from, to)`. A machine's number is the last octet of its
/// address.
pub type Link = (u8, u8);

/// How the proxy treats the data on a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkMode {
    /// The data is forwarded.
    #[default]
    Forward,
    /// The data is buffered, and is delivered in a burst when the mode changes.
    Buffer,
    /// The data is read and discarded. A connection that has lost data delivers nothing more, even
    /// after the mode changes.
    Discard,
    /// The data is not read, so the sender's buffers fill up.
    StopReading,
}

/// The current delay and faults of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkState {
    pub delay_ms: u64,
    /// The limit of a random delay that is added to `delay_ms`.
    pub jitter_ms: u64,
    pub mode: LinkMode,
    /// Incrementing this resets the link's connections.
    reset_count: u64,
}

impl LinkState {
    pub fn slow(delay_ms: u64, jitter_ms: u64) -> LinkState {
        LinkState { delay_ms, jitter_ms, ..LinkState::default() }
    }

    pub fn with_mode(mode: LinkMode) -> LinkState {
        LinkState { mode, ..LinkState::default() }
    }
}

/// The state of each link. A link without an entry forwards without delay.
type LinkStates = BTreeMap<Link, LinkState>;

/// The running proxy, which stops when this is dropped.
pub struct FaultProxy {
    link_states: Arc<watch::Sender<LinkStates>>,
    stop_tx: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
}

impl FaultProxy {
    /// Starts the proxy. `targets` has each coordinator's machine and port, in the order of
    /// [`PROXY_OCTETS`].
    pub fn start(namespace: &str, seed: u64, targets: [(u8, u16); 3]) -> FaultProxy {
        let link_states = Arc::new(watch::Sender::new(LinkStates::new()));
        let (stop_tx, mut stop_rx) = watch::channel(false);
        let (ready_tx, ready_rx) = std::sync::mpsc::channel();
        let namespace = namespace.to_string();
        let states_rx = link_states.subscribe();
        let run_proxy = move || {
            enter_namespace(&namespace);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime can be created").block_on(async {
                let mut accept_loops = JoinSet::new();
                for (octet, target) in PROXY_OCTETS.into_iter().zip(targets) {
                    let (_, port) = target;
                    let address = (Network::address(octet), port);
                    let listener =
                        TcpListener::bind(address).await.expect("the machine has this address");
                    accept_loops.spawn(accept_connections(
                        listener,
                        target,
                        seed,
                        states_rx.clone(),
                    ));
                }
                ready_tx.send(()).expect("the test waits for the proxy");
                // An error means that the proxy's handle was dropped, so stop as well.
                let _ = stop_rx.wait_for(|should_stop| *should_stop).await;
                accept_loops.shutdown().await;
            });
        };
        let thread = std::thread::Builder::new().name("fault-proxy".into()).spawn(run_proxy);
        ready_rx.recv().expect("the proxy listens");
        FaultProxy { link_states, stop_tx, thread: Some(thread.expect("a thread can be created")) }
    }

    /// Sets the state of all these links atomically.
    pub fn set_link_state(&self, links: &[Link], state: LinkState) {
        self.link_states.send_modify(|states| {
            for link in links {
                let reset_count = states.get(link).map_or(0, |current| current.reset_count);
                states.insert(*link, LinkState { reset_count, ..state });
            }
        });
    }

    /// Resets every connection that uses one of these links.
    pub fn reset_connections(&self, links: &[Link]) {
        self.link_states.send_modify(|states| {
            for link in links {
                states.entry(*link).or_default().reset_count += 1;
            }
        });
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.stop_tx.send_replace(true);
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, it has already printed its message.
            let _ = thread.join();
        }
    }
}

/// All links among these coordinators, in both directions. Coordinator N runs on machine N.
pub fn links_between(coordinators: &[u8]) -> Vec<Link> {
    let pairs =
        coordinators.iter().flat_map(|from| coordinators.iter().map(move |to| (*from, *to)));
    pairs.filter(|(from, to)| from != to).collect()
}

/// The links between one coordinator and the other two, in both directions.
pub fn links_of(coordinator: u8) -> Vec<Link> {
    let links = links_between(&[1, 2, 3]);
    links.into_iter().filter(|(from, to)| *from == coordinator || *to == coordinator).collect()
}

/// Accepts the connections for one coordinator, whose machine and port are `target`.
async fn accept_connections(
    listener: TcpListener,
    target: (u8, u16),
    seed: u64,
    link_states: watch::Receiver<LinkStates>,
) {
    let mut connections = JoinSet::new();
    let mut connection_count = 0;
    let (target_machine, _) = target;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        // An accept fails only if the client has already disconnected.
        let Ok((client, client_address)) = accepted else { continue };
        if connections.len() >= CONNECTIONS_MAX {
            continue;
        }
        connection_count += 1;
        let rng_label =
            format!("{} to {target_machine} nth {connection_count}", client_address.ip());
        let rng = SeededRng::new(seed, &rng_label);
        connections.spawn(proxy_connection(
            client,
            machine_number(client_address),
            target,
            rng,
            link_states.clone(),
        ));
    }
}

/// The number of the machine that has an address: its last octet.
fn machine_number(address: SocketAddr) -> u8 {
    match address.ip() {
        std::net::IpAddr::V4(ip) => ip.octets()[3],
        std::net::IpAddr::V6(_) => 0,
    }
}

/// Forwards one connection in both directions, until it is closed or reset.
async fn proxy_connection(
    client: TcpStream,
    from: u8,
    (to, port): (u8, u16),
    mut rng: SeededRng,
    link_states: watch::Receiver<LinkStates>,
) {
    let connect_result =
        timeout(CONNECT_TIMEOUT, TcpStream::connect((Network::address(to), port))).await;
    // If the coordinator is unreachable, return, which closes the client's connection.
    let Ok(Ok(server)) = connect_result else { return };
    for stream in [&client, &server] {
        // Disable Nagle's algorithm, which would add delay. If a stream is already closed, the
        // reads below notice that.
        let _ = stream.set_nodelay(true);
        // With a linger time of zero, dropping the stream sends a reset.
        let _ = stream.set_zero_linger();
    }
    let mut connection_links = ConnectionLinks {
        outbound: (from, to),
        inbound: (to, from),
        link_states: link_states.clone(),
    };
    let initial_counts = connection_links.reset_counts();
    let (client_reader, client_writer) = client.into_split();
    let (server_reader, server_writer) = server.into_split();
    let outbound = forward_stream(
        client_reader,
        server_writer,
        (from, to),
        fork_rng(&mut rng),
        link_states.clone(),
    );
    let inbound =
        forward_stream(server_reader, client_writer, (to, from), fork_rng(&mut rng), link_states);
    tokio::select! {
        _ = async { tokio::join!(outbound, inbound) } => {}
        () = connection_links.await_reset(initial_counts) => {}
    }
}

/// Derives an independent generator, for one direction of a connection.
fn fork_rng(rng: &mut SeededRng) -> SeededRng {
    SeededRng::new(rng.next_u64(), "direction")
}

/// The links of a connection's two directions.
struct ConnectionLinks {
    outbound: Link,
    inbound: Link,
    link_states: watch::Receiver<LinkStates>,
}

impl ConnectionLinks {
    fn reset_counts(&self) -> [u64; 2] {
        let states = self.link_states.borrow();
        [self.outbound, self.inbound]
            .map(|link| states.get(&link).map_or(0, |state| state.reset_count))
    }

    /// Waits until a reset is requested, which makes the reset counts differ from `initial_counts`.
    async fn await_reset(&mut self, initial_counts: [u64; 2]) {
        while self.reset_counts() == initial_counts && self.link_states.changed().await.is_ok() {}
    }
}

/// A chunk in flight: its delivery time and its bytes. An empty chunk marks the end of the stream.
type Chunk = (Instant, Vec<u8>);

/// Forwards one direction of a connection until its end.
async fn forward_stream(
    reader: OwnedReadHalf,
    writer: OwnedWriteHalf,
    link: Link,
    rng: SeededRng,
    link_states: watch::Receiver<LinkStates>,
) -> io::Result<()> {
    let (chunks_tx, chunks_rx) = mpsc::channel::<Chunk>(CHUNKS_MAX);
    let read_loop = read_chunks(reader, chunks_tx, link, rng, link_states.clone());
    let ((), write_result) =
        tokio::join!(read_loop, write_chunks(writer, chunks_rx, link, link_states));
    write_result
}

/// Reads chunks and assigns their delivery times, until the stream ends or the proxy stops.
async fn read_chunks(
    mut reader: OwnedReadHalf,
    chunks_tx: mpsc::Sender<Chunk>,
    link: Link,
    mut rng: SeededRng,
    mut link_states: watch::Receiver<LinkStates>,
) {
    let mut deliver_at = Instant::now();
    let mut has_lost_data = false;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let is_reading_stopped =
            |states: &LinkStates| link_state(states, link).mode == LinkMode::StopReading;
        if link_states.wait_for(|states| !is_reading_stopped(states)).await.is_err() {
            return;
        }
        let len = tokio::select! {
            biased;
            // The mode may change to `StopReading` during the wait for data. Data that arrives
            // after that must stay unread.
            Ok(_) = link_states.wait_for(is_reading_stopped) => continue,
            result = reader.read(&mut buffer) => result.unwrap_or(0),
        };
        let state = link_state(&link_states.borrow(), link);
        has_lost_data |= state.mode == LinkMode::Discard;
        if has_lost_data {
            if len == 0 {
                // The end of the stream is discarded too.
                return;
            }
            continue;
        }
        let jitter_ms = if state.jitter_ms > 0 { rng.in_range(0, state.jitter_ms) } else { 0 };
        let earliest_at = Instant::now() + Duration::from_millis(state.delay_ms + jitter_ms);
        // Chunks of one connection are never reordered.
        deliver_at = deliver_at.max(earliest_at);
        let chunk = (deliver_at, buffer[..len].to_vec());
        if chunks_tx.send(chunk).await.is_err() || len == 0 {
            return;
        }
    }
}

/// Writes each chunk at its delivery time, or later if the link is buffering.
async fn write_chunks(
    mut writer: OwnedWriteHalf,
    mut chunks_rx: mpsc::Receiver<Chunk>,
    link: Link,
    mut link_states: watch::Receiver<LinkStates>,
) -> io::Result<()> {
    while let Some((deliver_at, bytes)) = chunks_rx.recv().await {
        sleep_until(deliver_at).await;
        // An error means that the proxy is stopping.
        let _ =
            link_states.wait_for(|states| link_state(states, link).mode != LinkMode::Buffer).await;
        if bytes.is_empty() {
            return writer.shutdown().await;
        }
        writer.write_all(&bytes).await?;
    }
    // The end of the stream was discarded, so send no FIN. The receiver notices nothing until the
    // other direction ends too.
    writer.forget();
    Ok(())
}

fn link_state(states: &LinkStates, link: Link) -> LinkState {
    states.get(&link).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_LINK: Link = (1, 2);

    /// One forwarded direction of a connection, with both of its endpoints.
    struct TestConnection {
        sender: TcpStream,
        receiver: TcpStream,
        link_states: watch::Sender<LinkStates>,
        forwarder: JoinSet<io::Result<()>>,
        /// The halves for the other direction, which is kept open but not forwarded.
        _reverse_halves: (OwnedReadHalf, OwnedWriteHalf),
    }

    async fn connected_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let client =
            TcpStream::connect(listener.local_addr().expect("a listener has an address")).await;
        let (server, _) = listener.accept().await.expect("the client has connected");
        (client.expect("the listener accepts"), server)
    }

    impl TestConnection {
        async fn new() -> TestConnection {
            let (sender, proxy_input) = connected_pair().await;
            let (proxy_output, receiver) = connected_pair().await;
            let (reader, reverse_writer) = proxy_input.into_split();
            let (reverse_reader, writer) = proxy_output.into_split();
            let (link_states, states_rx) = watch::channel(LinkStates::new());
            let mut forwarder = JoinSet::new();
            forwarder.spawn(forward_stream(
                reader,
                writer,
                TEST_LINK,
                SeededRng::new(1, "test link"),
                states_rx,
            ));
            TestConnection {
                sender,
                receiver,
                link_states,
                forwarder,
                _reverse_halves: (reverse_reader, reverse_writer),
            }
        }

        fn set_mode(&self, mode: LinkMode) {
            self.link_states.send_modify(|states| {
                states.insert(TEST_LINK, LinkState::with_mode(mode));
            });
        }

        /// Sends one byte, and checks that it arrives.
        async fn assert_forwards(&mut self, byte: u8) {
            self.sender.write_all(&[byte]).await.expect("the connection is open");
            assert_eq!(self.receiver.read_u8().await.expect("the connection is open"), byte);
        }

        /// Lets the proxy's Tokio tasks run, and checks that nothing has arrived.
        async fn assert_nothing_arrives(&self) {
            for _ in 0..1_000 {
                tokio::task::yield_now().await;
            }
            let read_result = self.receiver.try_read(&mut [0; 8]);
            let would_block =
                read_result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            assert!(would_block, "{read_result:?}");
        }
    }

    #[tokio::test]
    async fn link_that_stops_reading_forwards_nothing_until_it_resumes() {
        let mut connection = TestConnection::new().await;
        connection.assert_forwards(1).await;
        // By now, the proxy is waiting for the next chunk.
        connection.set_mode(LinkMode::StopReading);
        connection.sender.write_all(&[2]).await.expect("the socket buffer has space");
        connection.assert_nothing_arrives().await;
        connection.set_mode(LinkMode::Forward);
        assert_eq!(connection.receiver.read_u8().await.expect("forwarding has resumed"), 2);
    }

    #[tokio::test]
    async fn discarding_link_also_discards_the_end_of_the_stream() {
        let mut connection = TestConnection::new().await;
        connection.assert_forwards(1).await;
        connection.set_mode(LinkMode::Discard);
        connection.sender.write_all(&[2]).await.expect("the socket buffer has space");
        connection.sender.shutdown().await.expect("the connection is open");
        // Wait until the proxy has read the end of the stream.
        let join_result =
            connection.forwarder.join_next().await.expect("the forwarder was started");
        join_result.expect("the forwarder does not panic").expect("the forwarder succeeds");
        connection.assert_nothing_arrives().await;
    }
}
