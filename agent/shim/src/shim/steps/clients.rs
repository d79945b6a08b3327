//! The connections of this node's *clients*: the job's processes that start or control its steps.

use crate::launch::Sandbox;
use nix::poll::{PollFd, PollFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use yard_agent_base::shim_dir::log;
use yard_agent_base::wire::{self, FramedConnection, WireError, is_peer_trusted};
use yard_steps::limits::{CLIENT_BACKLOG_BYTES_MAX, CLIENTS_MAX, MESSAGE_BYTES_MAX};
use yard_steps::protocol::{FromNode, Request, ToNode};

pub(super) struct Clients {
    listener: UnixListener,
    job_uid: u32,
    node_count: u32,
    /// The clients, by the id of their connection.
    connected: BTreeMap<u64, Client>,
    last_id: u64,
}

struct Client {
    connection: FramedConnection,
    /// The nodes that have received its requests, and must learn when it disconnects.
    used_nodes: BTreeSet<u32>,
}

/// A request that a client on this node has sent.
pub(super) struct ClientRequest {
    pub(super) connection_id: u64,
    /// The node rank of the recipient.
    pub(super) node: u32,
    pub(super) request: Request,
}

impl Clients {
    pub(super) fn new(listener: UnixListener, sandbox: &Sandbox) -> Clients {
        Clients {
            listener,
            job_uid: sandbox.account.uid,
            node_count: sandbox.shim_input.assignment.nodes.len() as u32,
            connected: BTreeMap::new(),
            last_id: 0,
        }
    }

    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if self.connected.len() < CLIENTS_MAX {
            fds.push(PollFd::new(self.listener.as_fd(), PollFlags::POLLIN));
        }
        for Client { connection, .. } in self.connected.values() {
            let mut flags = PollFlags::POLLIN;
            flags.set(PollFlags::POLLOUT, connection.has_unsent_bytes());
            fds.push(PollFd::new(connection.fd(), flags));
        }
    }

    /// Accepts new clients, and returns the requests that have arrived. For a client that has
    /// disconnected, adds a `Disconnected` request to each node that it has used.
    pub(super) fn receive(&mut self, own_node: u32) -> Vec<ClientRequest> {
        self.accept();
        self.limit_backlog();
        let mut requests = Vec::new();
        self.connected.retain(|id, client| {
            // Ignore a failed write: the client may have sent requests before it disconnected.
            let _ = client.connection.flush();
            let Ok(messages) = client.connection.receive::<ToNode>() else {
                let nodes = client.used_nodes.iter();
                requests.extend(nodes.map(|node| ClientRequest {
                    connection_id: *id,
                    node: *node,
                    request: Request::Disconnected,
                }));
                return false;
            };
            for ToNode { node, request } in messages {
                let node = node.unwrap_or(own_node);
                if node < self.node_count {
                    client.used_nodes.insert(node);
                    requests.push(ClientRequest { connection_id: *id, node, request });
                }
            }
            true
        });
        requests
    }

    /// Sends an event to a client, unless it has disconnected.
    pub(super) fn send(&mut self, id: u64, event: &FromNode) {
        let Some(client) = self.connected.get_mut(&id) else { return };
        if let Err(error @ (WireError::TooLong(_) | WireError::SendQueueFull)) =
            client.connection.send(event)
        {
            client.disconnect(&error);
        }
    }

    fn accept(&mut self) {
        while self.connected.len() < CLIENTS_MAX
            && let Some(stream) = wire::accept(&self.listener)
        {
            if is_peer_trusted(&stream, Some(self.job_uid))
                && let Ok(connection) = FramedConnection::with_limit(stream, MESSAGE_BYTES_MAX)
            {
                self.last_id += 1;
                let client = Client { connection, used_nodes: BTreeSet::new() };
                self.connected.insert(self.last_id, client);
            }
        }
    }

    /// Disconnects the client with the most buffered bytes if all clients together exceed the
    /// limit, because the shim's memory is not charged to the job. Flow control keeps clients that
    /// follow the protocol far below the limit.
    fn limit_backlog(&mut self) {
        let backlog = |client: &Client| client.connection.buffered_len();
        if self.connected.values().map(backlog).sum::<usize>() > CLIENT_BACKLOG_BYTES_MAX
            && let Some(client) = self.connected.values_mut().max_by_key(|client| backlog(client))
        {
            client.disconnect(&WireError::SendQueueFull);
        }
    }
}

impl Client {
    /// Closes the connection. The next `receive` removes the client.
    fn disconnect(&mut self, reason: &WireError) {
        log(format_args!("shim: disconnecting the client of a step: {reason}"));
        let _ = rustix::net::shutdown(self.connection.fd(), rustix::net::Shutdown::Both);
    }
}
