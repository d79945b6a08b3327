//! What agents say to each other: links of gangs, which carry what their shims say, contents
//! that many nodes need ([`fetch()`]), and whether anybody leads ([`arbiters`]).
//!
//! Every agent listens at one port, with TLS. For each assignment of a gang that needs it, an agent
//! opens a link to the agent of the parent in the gang's tree
//! (`yard_agent_shim::shim::gang`), and joins it
//! with a socket of its own shim. A link that breaks is opened again; the shims lose nothing by it.
//!
//! **Invariant:** a link leads to the shim of one assignment and to nothing else, and only for the
//! node that is its child in the same gang ([`admission`]). The coordinator has told the agent who
//! that is; no other secret is needed.

mod admission;
mod arbiters;
mod blobs;
mod fetch;
mod link;
mod listener;
#[cfg(test)]
mod tests;

pub(crate) use arbiters::{Arbiter, poll};
pub(crate) use fetch::{FetchError, fetch, fetch_blob};
pub(crate) use listener::Listener;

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
use yard_agent_base::paths::{Paths, from_tag};
use yard_agent_base::shim_dir::{DETAIL, GANG};
use yard_agent_base::wire::{frame, short_path};
use yard_agent_shim::gang_tree::parent;
use yard_agent_shim::launch::Orders;
use yard_agent_shim::shim::gang::Message;
use yard_core::agent::AssignmentId;
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::ClientTls;

/// For how long a shim that is about to start is waited for, and how often it is looked for.
const SHIM: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(5));

/// What links need of the agent.
#[derive(Clone, Debug)]
pub(crate) struct Links {
    /// The node's name.
    pub(crate) node: String,
    pub(crate) paths: Paths,
    pub(crate) tls: Arc<ClientTls>,
    /// Members carry links where there is no other way.
    pub(crate) members: watch::Receiver<Roster>,
}

impl Links {
    /// Keeps a link for each assignment that needs one: those that are there, and those that are
    /// told. Ends when it is stopped.
    pub(crate) async fn run(
        self,
        mut assigned: mpsc::Receiver<AssignmentId>,
        stop: CancellationToken,
    ) {
        let (mut links, mut known) = (JoinSet::new(), BTreeSet::new());
        let keep = |links: &mut JoinSet<AssignmentId>, known: &mut BTreeSet<_>, id| {
            if known.insert(id) {
                let own = self.clone();
                links.spawn(async move {
                    link::keep(&own, id).await;
                    id
                });
            }
        };
        // Those that an agent before this one left running.
        let found = std::fs::read_dir(self.paths.shims()).into_iter().flatten().flatten();
        for id in found.filter_map(|entry| from_tag(entry.file_name().to_str()?)) {
            keep(&mut links, &mut known, id);
        }
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                Some(id) = assigned.recv() => keep(&mut links, &mut known, id),
                Some(ended) = links.join_next() => match ended {
                    Ok(id) => {
                        known.remove(&id);
                    }
                    Err(error) => tracing::error!(%error, "a gang link task panicked"),
                },
            }
        }
    }
}

/// A connection to the shim of an assignment for another node of its gang, whose way leads through
/// a member; none: there is no such shim.
pub(crate) async fn carried(paths: &Paths, id: AssignmentId, node_rank: u32) -> Option<UnixStream> {
    let home = paths.shim(id);
    let orders = orders(&home).await?;
    let is_child = parent(node_rank) == Some(orders.assignment.node_rank);
    let mut shim = connect(&home).await.ok().filter(|_| is_child)?;
    say(&mut shim, &Message::Neighbour(node_rank)).await.ok()?;
    Some(shim)
}

/// What the shim in a directory was told; none: it is gone, or cannot be read.
async fn orders(home: &Path) -> Option<Orders> {
    let bytes = tokio::fs::read(home.join(DETAIL)).await.ok()?;
    Orders::from_bytes(&bytes).ok()
}

/// Opens a connection to a shim, for what another node of the gang says.
async fn connect(home: &Path) -> io::Result<UnixStream> {
    let directory = File::open(home)?;
    UnixStream::connect(short_path(&directory, GANG)).await
}

/// The same for one that may be about to start.
async fn connect_soon(home: &Path) -> io::Result<UnixStream> {
    let until = Instant::now() + SHIM.0;
    loop {
        match connect(home).await {
            Err(_) if Instant::now() < until => sleep(SHIM.1).await,
            connected => return connected,
        }
    }
}

/// Says something to a shim, as only its own agent may.
async fn say(shim: &mut UnixStream, message: &Message) -> io::Result<()> {
    shim.write_all(&frame(message)).await
}
