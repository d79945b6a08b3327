//! Relays for agents that do not reach a member: another one carries their connections.
//!
//! **Invariants.** A connection goes to another member, at its address in the membership: to the
//! leader, or to the one whose number the caller names; a caller names no address. What it carries
//! is TLS between agent and member: this one can neither read nor change it, and is not believed
//! for it. How many there are is bounded, for each node and in all; one on which a direction is
//! silent ends.

use super::Answers;
use crate::limits::{RELAYS_MAX, RELAYS_PER_NODE_MAX, SESSION_SILENT_MS, STREAM_QUEUE_LEN_MAX};
use crate::member::Member;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Status, Streaming};
use yard_common::id::{MemberId, NodeId};
use yard_proto::internal::RelayPiece;
use yard_runtime::tls::Tunnel;

/// Agents and leaders say something several times as often, also when there is nothing to say.
const SILENT: Duration = Duration::from_millis(SESSION_SILENT_MS);
/// Bytes that are read at a time.
const PIECE_BYTES: usize = 16 * 1024;

/// Connections that are carried, by their nodes.
#[derive(Clone, Default)]
pub(crate) struct Relays(Arc<Mutex<BTreeMap<NodeId, usize>>>);

/// The place of one connection. Leaves it when dropped.
pub(super) struct RelayPermit {
    relays: Relays,
    node: NodeId,
}

/// Why a connection is not carried.
#[derive(Debug, Error)]
pub(crate) enum RelayError {
    /// Whoever is asked should be spoken to.
    #[error("cannot relay to this coordinator itself: connect to it directly")]
    Itself,
    /// Nobody to carry it to.
    #[error("no leader is known at present; try again")]
    NoLeader,
    /// Nobody of that number.
    #[error("there is no coordinator {0}; `yard cluster status` lists them")]
    NoMember(MemberId),
    /// The bound is reached.
    #[error("too many relayed connections; try again later, or ask another coordinator")]
    TooMany,
    /// It is not reached from here either.
    #[error("the coordinator does not answer: {0}")]
    Unreachable(io::Error),
}

impl Relays {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn enter(&self, node: NodeId) -> Option<RelayPermit> {
        let mut nodes = self.lock();
        let all = nodes.values().sum::<usize>();
        let own = nodes.get(&node).copied().unwrap_or(0);
        if all >= RELAYS_MAX || own >= RELAYS_PER_NODE_MAX {
            return None;
        }
        nodes.insert(node, own + 1);
        Some(RelayPermit { relays: self.clone(), node })
    }
}

impl Drop for RelayPermit {
    fn drop(&mut self) {
        let mut nodes = self.relays.lock();
        match nodes.get_mut(&self.node) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(nodes.remove(&self.node)),
        }
    }
}

/// Where a connection goes: to the member of this number, or to the leader.
fn target(member: &Member, to: Option<MemberId>) -> Result<(String, u16), RelayError> {
    let id = to.or_else(|| member.leader()).ok_or(RelayError::NoLeader)?;
    if id == member.id {
        return Err(RelayError::Itself);
    }
    let found = member.address_of(id).and_then(|found| host_and_port(&found.address));
    found.ok_or(RelayError::NoMember(id))
}

/// Opens a connection to another member for the agent of a node, and carries it until it ends.
pub(crate) async fn relay(
    member: &Arc<Member>,
    node: NodeId,
    to: Option<MemberId>,
    inbound: Streaming<RelayPiece>,
) -> Result<Answers<RelayPiece>, RelayError> {
    let (host, port) = target(member, to)?;
    let place = member.relays.enter(node).ok_or(RelayError::TooMany)?;
    tracing::debug!(%node, host, port, "relaying a connection to another coordinator");
    let far = member.env.dial(host, port).await.map_err(RelayError::Unreachable)?;
    let (out, queue) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let near = Tunnel::new(inbound.map(|piece| piece.map(|piece| piece.data)), out);
    let stop = member.stop.clone();
    let mut carrying = JoinSet::new();
    // A task of its own: one direction must not wait until the other is read. It goes with the
    // stream.
    carrying.spawn(async move {
        tokio::select! {
            () = stop.cancelled() => {}
            () = carry(near, far) => {}
        }
        drop(place);
    });
    Ok(Box::pin(stream::unfold((queue, carrying), |(mut queue, carrying)| async {
        let data: Bytes = queue.recv().await?;
        Some((Ok::<_, Status>(RelayPiece { data }), (queue, carrying)))
    })))
}

/// An address of the membership, for a dial.
fn host_and_port(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    // An IPv6 address stands in brackets.
    let host = host.trim_start_matches('[').trim_end_matches(']');
    Some((host.to_string(), port.parse().ok()?))
}

/// Carries both directions until one fails or both have ended.
async fn carry(near: impl AsyncRead + AsyncWrite, far: impl AsyncRead + AsyncWrite) {
    let (near_in, near_out) = split(near);
    let (far_in, far_out) = split(far);
    // How it ended is told to both ends by its end.
    let _ = tokio::try_join!(one_way(near_in, far_out), one_way(far_in, near_out));
}

async fn one_way(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        let len = timeout(SILENT, from.read(&mut buffer)).await??;
        if len == 0 {
            return to.shutdown().await;
        }
        timeout(SILENT, to.write_all(&buffer[..len])).await??;
        to.flush().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::duplex;

    #[test]
    fn a_node_has_few_places_and_gives_them_back() {
        let relays = Relays::default();
        let enter = |node| relays.enter(NodeId(node));
        let mut places: Vec<_> = (0..RELAYS_PER_NODE_MAX).map(|_| enter(1).unwrap()).collect();
        assert!(enter(1).is_none() && enter(2).is_some());
        places.pop();
        assert!(enter(1).is_some());
        drop(places);
        assert!(relays.lock().is_empty());
        let nodes = (RELAYS_MAX / RELAYS_PER_NODE_MAX) as u32;
        let all = (0..nodes).flat_map(|node| [node; RELAYS_PER_NODE_MAX]);
        let all: Vec<_> = all.map(|node| enter(node).unwrap()).collect();
        assert!(enter(nodes).is_none(), "{} are the most", all.len());
    }

    #[test]
    fn addresses_of_members_can_be_dialled() {
        let read = |address| host_and_port(address).map(|(host, port)| format!("{host} {port}"));
        assert_eq!(read("m1.lan:7100").as_deref(), Some("m1.lan 7100"));
        assert_eq!(read("[fd00::1]:7100").as_deref(), Some("fd00::1 7100"));
        assert_eq!(read("m1.lan"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_carried_until_it_ends_or_is_silent() {
        let (mut agent, near) = duplex(64);
        let (far, mut leader) = duplex(64);
        let carrying = tokio::spawn(carry(near, far));
        let mut word = [0; 5];
        agent.write_all(b"hello").await.unwrap();
        leader.read_exact(&mut word).await.unwrap();
        leader.write_all(b"world").await.unwrap();
        agent.read_exact(&mut word).await.unwrap();
        assert_eq!(&word, b"world");
        let began = tokio::time::Instant::now();
        carrying.await.unwrap();
        assert_eq!(began.elapsed(), SILENT);
        assert_eq!(leader.read(&mut word).await.unwrap(), 0);
    }
}
