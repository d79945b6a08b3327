//! Observes whether the nodes of a job connect to each other. If they never do, each node trains
//! alone and the job still succeeds, so the user needs a warning.
//!
//! The first two nodes sample the kernel's TCP table until they see a connection. A connection that
//! closes between two samples stays in the table for a minute (`TIME_WAIT`), but only on the node
//! that closed it first. So each node reports [`Finding::NODES_NOT_CONNECTED`] for itself, and a
//! coordinator warns if both do. If the first rank starts all other processes, only the first node
//! samples.

use super::run::Shim;
use super::steps::Steps;
use crate::launch::{Sandbox, TaskLaunch};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use yard_agent_base::listening_ports::{TcpNetEntry, TcpState, socket_inodes_of, tcp_sockets};
use yard_agent_base::process;
use yard_agent_sys as sys;
use yard_core::launch::{Finding, StartMode};

/// The shortest interval between two samples. The interval grows with the task's run time.
const SAMPLE_INTERVAL_MS_MIN: u64 = 500;
/// The longest interval. It is shorter than `TIME_WAIT`, so that no connection is missed.
const SAMPLE_INTERVAL_MS_MAX: u64 = 20_000;
/// How long a job may run without a connection before that is reported, in milliseconds.
const REPORT_DELAY_MS: u64 = 60_000;
/// The states in which a socket has no peer.
const UNCONNECTED_STATES: [TcpState; 3] = [TcpState::SynSent, TcpState::Close, TcpState::Listen];

/// Watches one task until this node has connected to another node of the gang.
#[derive(Debug)]
pub(super) struct ConnectionWatch {
    peers: Peers,
    /// Connections on the rendezvous port that remain from an earlier job.
    stale_connections: BTreeSet<Connection>,
    started_at_ms: u64,
    /// When the next sample is taken.
    pub(super) next_sample_at_ms: u64,
    /// Whether [`Finding::NODES_NOT_CONNECTED`] has been reported.
    is_finding_raised: bool,
}

/// The data that identifies connections to the gang's other nodes in the TCP table.
#[derive(Debug)]
struct Peers {
    /// The rendezvous port, on which the first node listens; `None` if the launcher uses none.
    rendezvous_port: Option<u16>,
    addresses: Vec<IpAddr>,
    /// Whether another node runs on this host, as in `yard dev`.
    has_peer_on_same_host: bool,
}

/// One end of a TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Connection {
    local: SocketAddr,
    remote: SocketAddr,
}

impl ConnectionWatch {
    /// Creates the watch for a task that is about to start; `None` if this node takes no samples.
    pub(super) fn new(task_launch: &TaskLaunch, sandbox: &Sandbox) -> Option<ConnectionWatch> {
        let assignment = &sandbox.shim_input.assignment;
        let rendezvous_port = sandbox.launch.rendezvous_port.map(|_| task_launch.rendezvous_port());
        let should_watch = match sandbox.launch.start_mode {
            StartMode::Ranks => rendezvous_port.is_some() && assignment.node_rank < 2,
            StartMode::FirstRank => assignment.node_rank == 0,
            StartMode::Program(_) => false,
        };
        let own_node =
            assignment.this_node().filter(|_| should_watch && assignment.nodes.len() > 1)?;
        let other_nodes = (0..)
            .zip(&assignment.nodes)
            .filter(|(node_rank, _)| *node_rank != assignment.node_rank);
        let other_hosts: Vec<&str> = other_nodes.map(|(_, node)| node.address.as_str()).collect();
        let addresses: Vec<IpAddr> =
            other_hosts.iter().filter_map(|host| host.parse().ok()).collect();
        let has_peer_on_same_host = other_hosts.contains(&own_node.address.as_str())
            || addresses.iter().any(IpAddr::is_loopback);
        let peers = Peers { rendezvous_port, addresses, has_peer_on_same_host };
        let connections = read_tcp_table()?.into_iter().map(|(connection, _)| connection);
        let stale_connections =
            connections.filter(|connection| peers.is_rendezvous_with_peer(connection)).collect();
        let now_ms = sys::boot_clock_ms();
        Some(ConnectionWatch {
            peers,
            stale_connections,
            started_at_ms: now_ms,
            next_sample_at_ms: now_ms + SAMPLE_INTERVAL_MS_MIN,
            is_finding_raised: false,
        })
    }

    fn has_connected(&self) -> bool {
        let Some(table) = read_tcp_table() else { return false };
        let is_new_rendezvous = |connection: &Connection| {
            self.peers.is_rendezvous_with_peer(connection)
                && !self.stale_connections.contains(connection)
        };
        table.iter().any(|(connection, _)| is_new_rendezvous(connection))
            || self.peers.is_job_connected(&table, &job_socket_inodes())
    }
}

impl Peers {
    /// Whether a connection uses the rendezvous port, and may lead to another node.
    fn is_rendezvous_with_peer(&self, Connection { local, remote }: &Connection) -> bool {
        let has_port =
            self.rendezvous_port.is_some_and(|port| local.port() == port || remote.port() == port);
        has_port
            && (self.has_peer_on_same_host
                || local.ip() != remote.ip() && !remote.ip().is_loopback())
    }

    /// Whether one of the job's sockets, given by inode, is connected to another node. That covers
    /// programs that choose a port of their own.
    fn is_job_connected(&self, table: &[(Connection, u64)], job_inodes: &BTreeSet<u64>) -> bool {
        let job_entries = table.iter().filter(|(_, inode)| job_inodes.contains(inode));
        let job_connections: BTreeSet<Connection> =
            job_entries.map(|(connection, _)| *connection).collect();
        job_connections.iter().any(|&Connection { local, remote }| {
            let are_both_ends_in_job =
                job_connections.contains(&Connection { local: remote, remote: local });
            self.addresses.contains(&remote.ip()) && !are_both_ends_in_job
        })
    }
}

impl Shim {
    /// Takes a sample if one is due, or if the task has just exited.
    pub(super) fn sample_rank_connections(&mut self, has_task_exited: bool) {
        let Some(running_task) = &mut self.running_task else { return };
        let now_ms = sys::boot_clock_ms();
        let watch = running_task.connection_watch.as_mut();
        let Some(watch) =
            watch.filter(|watch| has_task_exited || now_ms >= watch.next_sample_at_ms)
        else {
            return;
        };
        let age_ms = now_ms - watch.started_at_ms;
        // Back off as the task gets older.
        watch.next_sample_at_ms =
            now_ms + (age_ms / 8).clamp(SAMPLE_INTERVAL_MS_MIN, SAMPLE_INTERVAL_MS_MAX);
        let has_used_other_nodes = self.remote_exec.has_used_other_nodes
            || self.steps.as_ref().is_some_and(Steps::has_used_other_nodes);
        // A finding is raised or cleared by a log line that starts with a fixed prefix. This
        // finding has no details, so the prefix is the whole line.
        let finding_line = if has_used_other_nodes || watch.has_connected() {
            let was_finding_raised = watch.is_finding_raised;
            running_task.connection_watch = None;
            was_finding_raised.then_some(Finding::NODES_NOT_CONNECTED.cleared_prefix)
        } else if !watch.is_finding_raised && age_ms >= REPORT_DELAY_MS {
            watch.is_finding_raised = true;
            Some(Finding::NODES_NOT_CONNECTED.raised_prefix)
        } else {
            // A task that failed or was stopped early may not have had the time to connect.
            let has_succeeded = running_task.failure.is_none() && !self.journal.is_stopping();
            (has_task_exited && has_succeeded && !watch.is_finding_raised)
                .then_some(Finding::NODES_NOT_CONNECTED.raised_prefix)
        };
        if let Some(finding_line) = finding_line {
            running_task.task_launch.log_finding(finding_line);
        }
    }
}

/// The connections of this host, each with its socket's inode; `None` if they cannot be read.
fn read_tcp_table() -> Option<Vec<(Connection, u64)>> {
    let canonical = |it: SocketAddr| SocketAddr::new(it.ip().to_canonical(), it.port());
    let connected = tcp_sockets()?.into_iter().filter(|it| !UNCONNECTED_STATES.contains(&it.state));
    let to_entry = |socket: TcpNetEntry| {
        let [local, remote] = [socket.local_address, socket.remote_address].map(canonical);
        (Connection { local, remote }, socket.inode)
    };
    Some(connected.map(to_entry).collect())
}

/// The inodes of the sockets that the job's processes have open.
fn job_socket_inodes() -> BTreeSet<u64> {
    let pids = process::descendants(std::process::id() as i32).into_iter();
    pids.flat_map(socket_inodes_of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    fn connection(local: &str, remote: &str) -> Connection {
        Connection { local: local.parse().unwrap(), remote: remote.parse().unwrap() }
    }

    #[test]
    fn the_tcp_table_lists_closed_connections_but_no_listeners() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let remote = listener.local_addr().unwrap();
        let client = TcpStream::connect(remote).unwrap();
        let expected = Connection { local: client.local_addr().unwrap(), remote };
        drop(client);
        drop(listener.accept().unwrap());
        let read_connections =
            || read_tcp_table().unwrap().into_iter().map(|(connection, _)| connection);
        // The kernel may skip an entry while other tests change the table.
        assert!((0..5).any(|_| read_connections().any(|connection| connection == expected)));
        assert!(read_connections().all(|connection| connection.remote.port() != 0));
    }

    #[test]
    fn only_connections_that_leave_the_node_count() {
        let addresses = vec!["10.0.0.2".parse().unwrap()];
        let peers =
            Peers { rendezvous_port: Some(20_001), addresses, has_peer_on_same_host: false };
        assert!(peers.is_rendezvous_with_peer(&connection("10.0.0.1:20001", "10.0.0.2:40000")));
        assert!(!peers.is_rendezvous_with_peer(&connection("10.0.0.1:20001", "10.0.0.1:40000")));
        let custom_port_connection = connection("10.0.0.1:29500", "10.0.0.2:40000");
        assert!(!peers.is_rendezvous_with_peer(&custom_port_connection));
        let table =
            [(custom_port_connection, 7), (connection("10.0.0.1:40000", "10.9.9.9:443"), 8)];
        assert!(peers.is_job_connected(&table, &BTreeSet::from([7])));
        assert!(!peers.is_job_connected(&table, &BTreeSet::from([8])));
    }
}
