//! Relays the connection of an agent to a coordinator that the agent cannot reach directly.
//!
//! **Invariants.** A relayed connection goes only to another coordinator, at its address in the
//! Raft membership. The caller selects the leader or a coordinator id, and cannot give an address.
//! The relayed bytes are TLS between the agent and that coordinator, so the relay can neither read
//! nor change them, and need not be trusted. The number of connections is limited, per node and in
//! total. A connection is closed when either direction is idle for too long.

use super::ResponseStream;
use super::control;
use crate::limits::{RELAYS_MAX, RELAYS_PER_NODE_MAX, STREAM_QUEUE_LEN_MAX};
use crate::member::LocalCoordinator;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Status, Streaming};
use yard_common::id::{MemberId, NodeId};
use yard_proto::internal::TunnelChunk;
use yard_runtime::tls::Tunnel;

/// The maximum number of bytes that are read at a time.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// Counts the relayed connections of each node, to enforce the limits.
#[derive(Clone, Default)]
pub(crate) struct RelayLimiter(Arc<Mutex<BTreeMap<NodeId, usize>>>);

/// Counts one connection toward the limits until it is dropped.
pub(super) struct RelayPermit {
    limiter: RelayLimiter,
    node: NodeId,
}

/// Why a connection cannot be relayed.
#[derive(Debug, Error)]
pub(crate) enum RelayError {
    /// The target is this coordinator, so the agent should connect directly.
    #[error("cannot relay to this coordinator itself: connect to it directly")]
    TargetIsSelf,
    /// The target is the leader, but none is known.
    #[error("no leader is known at present; try again")]
    NoLeader,
    /// No coordinator has this id.
    #[error("there is no coordinator {0}; `yard cluster status` lists them")]
    UnknownMember(MemberId),
    /// The limit on relayed connections is reached.
    #[error("too many relayed connections; try again later, or ask another coordinator")]
    TooMany,
    /// This coordinator cannot reach the target either.
    #[error("the coordinator does not answer: {0}")]
    Unreachable(io::Error),
}

impl RelayLimiter {
    pub(super) fn try_acquire(&self, node: NodeId) -> Option<RelayPermit> {
        let mut counts = self.0.lock();
        let total_count = counts.values().sum::<usize>();
        let node_connection_count = counts.get(&node).copied().unwrap_or(0);
        if total_count >= RELAYS_MAX || node_connection_count >= RELAYS_PER_NODE_MAX {
            return None;
        }
        counts.insert(node, node_connection_count + 1);
        Some(RelayPermit { limiter: self.clone(), node })
    }
}

impl Drop for RelayPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock();
        match counts.get_mut(&self.node) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(counts.remove(&self.node)),
        }
    }
}

/// The host and port of the coordinator `target`, or of the leader if `target` is `None`.
fn target_address(
    local_coordinator: &LocalCoordinator,
    target: Option<MemberId>,
) -> Result<(String, u16), RelayError> {
    let id = target.or_else(|| local_coordinator.leader()).ok_or(RelayError::NoLeader)?;
    if id == local_coordinator.id {
        return Err(RelayError::TargetIsSelf);
    }
    let address =
        local_coordinator.address_of(id).and_then(|peer| split_host_and_port(&peer.address));
    address.ok_or(RelayError::UnknownMember(id))
}

/// Opens a connection to another coordinator for a node's agent, and relays it until it closes.
pub(crate) async fn relay_connection(
    local_coordinator: &Arc<LocalCoordinator>,
    node: NodeId,
    target: Option<MemberId>,
    inbound: Streaming<TunnelChunk>,
) -> Result<ResponseStream<TunnelChunk>, RelayError> {
    let (host, port) = target_address(local_coordinator, target)?;
    let permit = local_coordinator.relays.try_acquire(node).ok_or(RelayError::TooMany)?;
    tracing::debug!(%node, host, port, "relaying a connection to another coordinator");
    let coordinator_side =
        local_coordinator.env.dial(host, port).await.map_err(RelayError::Unreachable)?;
    let (outbound_tx, outbound_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let agent_side = Tunnel::new(inbound.map(|result| result.map(|chunk| chunk.data)), outbound_tx);
    let stop = local_coordinator.stop.clone();
    let (_, state) = local_coordinator.raft.state();
    // A relayed connection carries a control stream or lease renewals. Both have regular traffic,
    // so the idle timeout of control streams applies.
    let idle_timeout = control::idle_timeout(state.nodes.len());
    let mut copy_tasks = JoinSet::new();
    // Copy in a separate Tokio task, so that data from the agent keeps flowing even while the
    // response stream is not polled. Dropping the response stream aborts that task.
    copy_tasks.spawn(async move {
        tokio::select! {
            () = stop.cancelled() => {}
            () = copy_both_ways(agent_side, coordinator_side, idle_timeout) => {}
        }
        drop(permit);
    });
    Ok(Box::pin(stream::unfold((outbound_rx, copy_tasks), |(mut outbound_rx, copy_tasks)| async {
        let data: Bytes = outbound_rx.recv().await?;
        Some((Ok::<_, Status>(TunnelChunk { data }), (outbound_rx, copy_tasks)))
    })))
}

/// Splits a `host:port` address.
fn split_host_and_port(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    // An IPv6 address is enclosed in brackets.
    let host = host.trim_start_matches('[').trim_end_matches(']');
    Some((host.to_string(), port.parse().ok()?))
}

/// Copies data in both directions, until both have reached their end, or one fails or is idle for
/// `idle_timeout`.
async fn copy_both_ways(
    agent_side: impl AsyncRead + AsyncWrite,
    coordinator_side: impl AsyncRead + AsyncWrite,
    idle_timeout: Duration,
) {
    let (from_agent, to_agent) = split(agent_side);
    let (from_coordinator, to_coordinator) = split(coordinator_side);
    // An error needs no handling: both sides see their connection close.
    let _ = tokio::try_join!(
        copy_one_way(from_agent, to_coordinator, idle_timeout),
        copy_one_way(from_coordinator, to_agent, idle_timeout)
    );
}

async fn copy_one_way(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    idle_timeout: Duration,
) -> io::Result<()> {
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    loop {
        let len = timeout(idle_timeout, from.read(&mut buffer)).await??;
        if len == 0 {
            return to.shutdown().await;
        }
        timeout(idle_timeout, to.write_all(&buffer[..len])).await??;
        to.flush().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::duplex;

    #[test]
    fn permits_are_limited_per_node_and_in_total() {
        let limiter = RelayLimiter::default();
        let acquire = |node| limiter.try_acquire(NodeId(node));
        let mut permits: Vec<_> = (0..RELAYS_PER_NODE_MAX).map(|_| acquire(1).unwrap()).collect();
        assert!(acquire(1).is_none() && acquire(2).is_some());
        permits.pop();
        assert!(acquire(1).is_some());
        drop(permits);
        assert!(limiter.0.lock().is_empty());
        let node_count = (RELAYS_MAX / RELAYS_PER_NODE_MAX) as u32;
        let requesting_nodes = (0..node_count).flat_map(|node| [node; RELAYS_PER_NODE_MAX]);
        let all_permits: Vec<_> = requesting_nodes.map(|node| acquire(node).unwrap()).collect();
        assert!(acquire(node_count).is_none(), "the total limit is {}", all_permits.len());
    }

    #[test]
    fn addresses_are_split_into_host_and_port() {
        let parse =
            |address| split_host_and_port(address).map(|(host, port)| format!("{host} {port}"));
        assert_eq!(parse("m1.lan:7100").as_deref(), Some("m1.lan 7100"));
        assert_eq!(parse("[fd00::1]:7100").as_deref(), Some("fd00::1 7100"));
        assert_eq!(parse("m1.lan"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn connection_is_relayed_until_it_is_idle() {
        let (mut agent, agent_side) = duplex(64);
        let (coordinator_side, mut leader) = duplex(64);
        let idle_timeout = Duration::from_secs(15);
        let relay_task = tokio::spawn(copy_both_ways(agent_side, coordinator_side, idle_timeout));
        let mut buffer = [0; 5];
        agent.write_all(b"hello").await.unwrap();
        leader.read_exact(&mut buffer).await.unwrap();
        leader.write_all(b"world").await.unwrap();
        agent.read_exact(&mut buffer).await.unwrap();
        assert_eq!(&buffer, b"world");
        let started_at = tokio::time::Instant::now();
        relay_task.await.unwrap();
        assert_eq!(started_at.elapsed(), idle_timeout);
        assert_eq!(leader.read(&mut buffer).await.unwrap(), 0);
    }
}
