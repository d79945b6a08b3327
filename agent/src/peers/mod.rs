//! Communication between agents:
//!
//! - *Gang links* carry the messages between the shims of a gang.
//! - Image blobs that many nodes need pass from node to node ([`mod@fetch`]).
//! - Nodes fetch the parts of managed checkpoints from each other ([`mod@fetch`]).
//! - Nodes fetch the segments of code and inputs from each other ([`crate::trees`]).
//! - A node without a lease asks other nodes whether they have none either ([`arbiters`]).
//!
//! Every agent listens on one TLS port. The nodes of a gang form a tree
//! (`yard_agent_shim::gang_tree`). For each assignment that needs a link, the agent connects to
//! the agent of the parent node, and splices that connection to a socket of its own shim. A broken
//! link is reopened, and the shims lose no messages.
//!
//! **Invariant:** a link gives access to the shim of one assignment and to nothing else. Only this
//! node's children in the gang's tree may open it ([`admission`]). The agent has their node ids
//! from the coordinator, and their certificates prove those ids, so no secret is needed.

mod admission;
mod arbiters;
mod blobs;
mod fetch;
mod link;
mod listener;
#[cfg(test)]
mod tests;

pub(crate) use arbiters::{Arbiter, poll_arbiters};
pub(crate) use fetch::{
    FetchError, KEEPALIVE_INTERVAL, PeerConnection, READ_AHEAD_PIECES, fetch_blob,
};
pub(crate) use listener::{PeerListener, ServedContent};

use crate::cluster::roster::Roster;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use yard_agent_base::paths::{Paths, parse_assignment_tag};
use yard_agent_base::shim_dir::{GANG_SOCKET, SHIM_INPUT_FILE};
use yard_agent_base::wire::{encode_frame, short_socket_path};
use yard_agent_shim::gang_tree::parent_node_rank;
use yard_agent_shim::launch::ShimInput;
use yard_agent_shim::shim::gang::ChannelMessage;
use yard_core::agent::AssignmentId;
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::ClientTls;

/// How long to wait for a shim that is about to start.
const SHIM_START_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check whether that shim has started.
const SHIM_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Maintains the gang links of this node's assignments.
#[derive(Clone, Debug)]
pub(crate) struct GangLinks {
    pub(crate) node_name: String,
    pub(crate) paths: Paths,
    pub(crate) tls: Arc<ClientTls>,
    /// The cluster's coordinators. One of them relays a link if there is no direct connection.
    pub(crate) roster_rx: watch::Receiver<Roster>,
}

impl GangLinks {
    /// Maintains a link for each existing assignment that needs one, and for each that arrives on
    /// `new_assignments`, until `stop` is cancelled.
    pub(crate) async fn run(
        self,
        mut new_assignments: mpsc::Receiver<AssignmentId>,
        stop: CancellationToken,
    ) {
        let mut tasks = JoinSet::new();
        let mut ids_with_task = BTreeSet::new();
        let start_link =
            |tasks: &mut JoinSet<AssignmentId>, ids_with_task: &mut BTreeSet<_>, id| {
                if ids_with_task.insert(id) {
                    let links = self.clone();
                    tasks.spawn(async move {
                        link::maintain_link(&links, id).await;
                        id
                    });
                }
            };
        // Link the shims that a previous agent left running.
        let entries =
            std::fs::read_dir(self.paths.shim_dirs_root()).into_iter().flatten().flatten();
        for id in entries.filter_map(|entry| parse_assignment_tag(entry.file_name().to_str()?)) {
            start_link(&mut tasks, &mut ids_with_task, id);
        }
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                Some(id) = new_assignments.recv() => start_link(&mut tasks, &mut ids_with_task, id),
                Some(result) = tasks.join_next() => match result {
                    Ok(id) => {
                        ids_with_task.remove(&id);
                    }
                    Err(error) => tracing::error!(%error, "a gang link task panicked"),
                },
            }
        }
    }
}

/// Connects to an assignment's shim for a link that a coordinator relays from the node at
/// `node_rank` (its index in the gang). Returns `None` if there is no such shim, or that node is
/// not a child of this one.
pub(crate) async fn connect_relayed_link(
    paths: &Paths,
    id: AssignmentId,
    node_rank: u32,
) -> Option<UnixStream> {
    let shim_dir = paths.shim_dir(id);
    let shim_input = read_shim_input(&shim_dir).await?;
    let is_child = parent_node_rank(node_rank) == Some(shim_input.assignment.node_rank);
    let mut shim_socket = connect_to_gang_socket(&shim_dir).await.ok().filter(|_| is_child)?;
    send_to_shim(&mut shim_socket, &ChannelMessage::PeerNodeRank(node_rank)).await.ok()?;
    Some(shim_socket)
}

/// Reads a shim's input file. Returns `None` if it is missing or invalid.
async fn read_shim_input(shim_dir: &Path) -> Option<ShimInput> {
    let bytes = tokio::fs::read(shim_dir.join(SHIM_INPUT_FILE)).await.ok()?;
    ShimInput::from_bytes(&bytes).ok()
}

/// Connects to a shim's socket for gang messages.
async fn connect_to_gang_socket(shim_dir: &Path) -> io::Result<UnixStream> {
    let directory = File::open(shim_dir)?;
    UnixStream::connect(short_socket_path(&directory, GANG_SOCKET)).await
}

/// Like [`connect_to_gang_socket`], but waits for a shim that is about to start.
async fn connect_to_starting_shim(shim_dir: &Path) -> io::Result<UnixStream> {
    let deadline = Instant::now() + SHIM_START_TIMEOUT;
    loop {
        match connect_to_gang_socket(shim_dir).await {
            Err(_) if Instant::now() < deadline => sleep(SHIM_POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Sends the shim a message that originates from the agent, such as which node is at the other end
/// of the link. A shim does not accept such messages from other nodes.
async fn send_to_shim(shim_socket: &mut UnixStream, message: &ChannelMessage) -> io::Result<()> {
    shim_socket.write_all(&encode_frame(message)).await
}
