//! `yard connection-check`: the rank of the job with which `yard doctor --deep` tests the network.
//!
//! Each rank listens on both kinds of ports that launchers use: a rendezvous port, and an ephemeral
//! one. It connects to the rendezvous port of every other rank, learns the ephemeral port there,
//! and reads data from that. The check before a job with `preflight` uses only ephemeral ports, and
//! saturates the links to measure them.
//!
//! A rank prints these lines:
//!
//! ```text
//!   unreachable RANK CAUSE    for each rank that it cannot connect to
//!   busy CAUSE                if it cannot listen
//!   done NODE                 last
//! ```
//!
//! **Invariant.** A rank exits with 0 whatever it finds. A job that fails on one node and succeeds
//! on another counts toward cordoning the first.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, ToSocketAddrs};
use std::process::ExitCode;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};
use yard_core::launch::RENDEZVOUS_PORTS;

/// How long connections are retried, since the ranks do not start at exactly the same time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const IO_TIMEOUT: Duration = Duration::from_secs(3);
/// Large enough to need full-sized packets, which a wrong MTU drops.
const DATA_BYTES: usize = 64 << 10;
/// The distance between the rendezvous ports of consecutive ranks, which may share a host. The
/// ports right after the job's own belong to the next jobs.
const PORT_STRIDE: usize = 373;
/// Precedes the ephemeral port, so that another program's greeting is not taken for one.
const GREETING: [u8; 4] = *b"yard";

pub(crate) fn main() -> ExitCode {
    let variable = |name| std::env::var(name).unwrap_or_default();
    let hosts = variable("YARD_HOSTS");
    let hosts: Vec<&str> = hosts.split(',').collect();
    let (Ok(own_rank), Ok(first_port)) =
        (variable("YARD_NODE_RANK").parse(), variable("YARD_MASTER_PORT").parse())
    else {
        eprintln!("connection-check runs only in a job with `launch: torch`");
        return ExitCode::FAILURE;
    };
    match check(&hosts, own_rank, first_port) {
        Ok(lines) => lines.iter().for_each(|line| println!("{line}")),
        Err(error) => println!("busy port {}: {error}", rendezvous_port(first_port, own_rank)),
    }
    println!("done {}", variable("YARD_NODE_NAME"));
    ExitCode::SUCCESS
}

/// Returns a line for each unreachable rank. Fails if this rank cannot listen.
fn check(hosts: &[&str], own_rank: usize, first_port: u16) -> io::Result<Vec<String>> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    let served_ranks = serve(rendezvous_port(first_port, own_rank))?;
    let peers = || hosts.iter().enumerate().filter(|(rank, _)| *rank != own_rank);
    let lines = thread::scope(|scope| {
        let check_peer = |(rank, host): (usize, &&str)| loop {
            match read_from_peer(host, rendezvous_port(first_port, rank)) {
                Ok(()) => return None,
                Err(_) if Instant::now() < deadline => thread::sleep(RETRY_INTERVAL),
                Err(cause) => return Some(format!("unreachable {rank} {cause}")),
            }
        };
        let threads: Vec<_> = peers().map(|peer| scope.spawn(move || check_peer(peer))).collect();
        threads.into_iter().filter_map(|thread| thread.join().expect("it does not panic")).collect()
    });
    // Keep listening for the other ranks. One that cannot connect reports that itself.
    for _ in peers() {
        let _ = served_ranks.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
    Ok(lines)
}

fn rendezvous_port(first_port: u16, rank: usize) -> u16 {
    let offset = usize::from(first_port.saturating_sub(RENDEZVOUS_PORTS.start));
    RENDEZVOUS_PORTS.start + ((offset + rank * PORT_STRIDE) % RENDEZVOUS_PORTS.len()) as u16
}

/// Listens on both ports until the process exits. The result receives a message for each peer that
/// has read all data.
fn serve(rendezvous_port: u16) -> io::Result<mpsc::Receiver<()>> {
    let listen = |port: u16| match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)) {
        Err(error) if error.kind() != ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
        }
        result => result,
    };
    let rendezvous_listener = listen(rendezvous_port)?;
    let data_listener = listen(0)?;
    let greeting = [&GREETING[..], &data_listener.local_addr()?.port().to_be_bytes()].concat();
    thread::spawn(move || {
        for mut stream in rendezvous_listener.incoming().flatten() {
            let _ = stream.write_all(&greeting);
        }
    });
    let (served_tx, served_rx) = mpsc::channel();
    thread::spawn(move || {
        for mut stream in data_listener.incoming().flatten() {
            let served_tx = served_tx.clone();
            thread::spawn(move || {
                if stream.write_all(&[0; DATA_BYTES]).and(stream.read_exact(&mut [0])).is_ok() {
                    let _ = served_tx.send(());
                }
            });
        }
    });
    Ok(served_rx)
}

fn read_from_peer(host: &str, rendezvous_port: u16) -> Result<(), String> {
    let read = |port: u16, buffer: &mut [u8]| {
        let stream = connect(host, port).and_then(|mut stream| {
            stream.set_read_timeout(Some(IO_TIMEOUT))?;
            stream.read_exact(buffer).map(|()| stream)
        });
        stream.map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => format!("{host}, port {port}: no data arrives; check the MTU"),
            _ => format!("{host}, port {port}: {error}"),
        })
    };
    let mut greeting = [0; GREETING.len() + size_of::<u16>()];
    read(rendezvous_port, &mut greeting)?;
    let [prefix @ .., high, low] = greeting;
    if prefix != GREETING {
        return Err(format!("{host}, port {rendezvous_port}: another program responds"));
    }
    let mut stream = read(u16::from_be_bytes([high, low]), &mut [0; DATA_BYTES])?;
    // This only lets the peer exit sooner.
    let _ = stream.write_all(&[0]);
    Ok(())
}

fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut result = Err(ErrorKind::NotFound.into());
    for address in (host, port).to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, IO_TIMEOUT));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_get_distinct_rendezvous_ports_and_the_first_gets_that_of_the_job() {
        let first_port = RENDEZVOUS_PORTS.end - 1;
        let ports: std::collections::BTreeSet<u16> =
            (0..32).map(|rank| rendezvous_port(first_port, rank)).collect();
        assert_eq!((ports.len(), rendezvous_port(first_port, 0)), (32, first_port));
        assert!(ports.iter().all(|port| RENDEZVOUS_PORTS.contains(port)));
    }
}
