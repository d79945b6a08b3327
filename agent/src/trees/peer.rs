//! Reads segments from the *peer*: another node that has the tree or is downloading it.
//!
//! A slow transfer may be the fault of the peer, of the origin, or of this node's own link. So the
//! download *probes* the origin, and leaves the peer only if the origin is much faster. A peer that
//! waits for its own peer is not probed, or one slow node would send all later ones to the origin.

use super::Tree;
use super::buffer::SegmentBuffer;
use super::coordinators::FailoverClient;
use crate::cluster::link::describe_status;
use crate::peers::{FetchError, PeerConnection};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use yard_proto::internal::{
    ContentSource, FetchSegmentRequest, FindTreePeerRequest, InputLocation,
};
use yard_runtime::archive::Segment;
use yard_runtime::shutdown::CancellationToken;

/// How much a probe reads. A smaller tree is always read from its origin.
const PROBE_BYTES: u64 = 1 << 20;
/// How many times as fast as the peer the origin must be, in two probes in a row.
const ORIGIN_SPEED_FACTOR: u64 = 4;
/// The period over which the peer's rate is measured.
const RATE_PERIOD: Duration = Duration::from_secs(3);
/// The longest delay after a probe in which the origin was not faster.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(30);
/// After how many periods without data a peer is left in any case.
const STALLED_PERIODS_MAX: u32 = 40;
/// How many peers a download tries.
const PEERS_MAX: usize = 4;
/// How long a coordinator may take to name a peer.
const FIND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long this node uses no peers after it has reached none.
const UNREACHABLE_PAUSE: Duration = Duration::from_secs(600);

/// The peers that a download has tried, the current one last.
#[derive(Default)]
pub(super) struct PeerChoice {
    peers: Vec<Arc<Peer>>,
    uses_origin: bool,
}

#[derive(Default)]
pub(super) struct Peer {
    source: ContentSource,
    idle_connections: Mutex<Vec<PeerConnection>>,
    received_bytes: AtomicU64,
    /// How often the peer has reported that it waits for its own peer or for a slot.
    wait_count: AtomicU64,
    /// Locked during a probe.
    probes: tokio::sync::Mutex<Probes>,
    is_unreachable: AtomicBool,
    left: CancellationToken,
}

#[derive(Default)]
struct Probes {
    was_origin_faster: bool,
    delay: Duration,
    pause: super::Pause,
}

impl Peer {
    pub(super) fn leave(&self, cause: &str) {
        if !self.left.is_cancelled() {
            tracing::info!(node = self.source.node_id, cause, "stopped downloading from a node");
        }
        self.left.cancel();
    }
}

impl Tree {
    /// Appends the bytes that `buffer` lacks. Returns the peer that has sent the last of them, or
    /// `None` if no peer is left.
    pub(super) async fn read_from_peers(
        &self,
        segment: &Segment,
        buffer: &SegmentBuffer,
    ) -> Option<Arc<Peer>> {
        while let Some(peer) = self.current_peer().await {
            buffer.data.send_modify(|data| data.is_waiting = true);
            let result = tokio::select! {
                result = self.receive(&peer, segment, buffer) => result,
                cause = self.wait_until_too_slow(&peer) => Err(cause.into()),
                () = peer.left.cancelled() => Err(String::new()),
            };
            buffer.data.send_modify(|data| data.is_waiting = false);
            match result {
                Ok(()) => return Some(peer),
                Err(cause) => peer.leave(&cause),
            }
        }
        None
    }

    async fn current_peer(&self) -> Option<Arc<Peer>> {
        let mut choice = self.peer.lock().await;
        let last = choice.peers.last().cloned();
        if choice.uses_origin || last.as_ref().is_some_and(|peer| !peer.left.is_cancelled()) {
            return last.filter(|_| !choice.uses_origin);
        }
        if self.stored.size_bytes >= PROBE_BYTES
            && choice.peers.len() < PEERS_MAX
            && !self.node.peer_pause.is_active()
            && let Some(source) = self.find_peer(last.map(|peer| peer.source.node_id)).await
        {
            choice.peers.push(Arc::new(Peer { source, ..Peer::default() }));
            return choice.peers.last().cloned();
        }
        choice.uses_origin = true;
        let is_unreachable = |peer: &Arc<Peer>| peer.is_unreachable.load(Ordering::Relaxed);
        if !choice.peers.is_empty() && choice.peers.iter().all(is_unreachable) {
            self.node.peer_pause.start(UNREACHABLE_PAUSE);
        }
        None
    }

    /// Each coordinator knows only the nodes that have asked it, so all nodes ask the same one.
    async fn find_peer(&self, failed_node_id: Option<u32>) -> Option<ContentSource> {
        let request = FindTreePeerRequest {
            location: Some(InputLocation {
                path: self.needed_path.clone(),
                ..self.location.clone()
            }),
            serving_name: self.node.serving_name(&self.stored.scope, &self.hash).to_vec().into(),
            failed_node_id,
        };
        let client = FailoverClient::new(&self.coordinators.cluster, self.hash[0].into());
        for _ in 0..self.coordinators.count() {
            if let Ok(mut client) = client.get_or_connect()
                && let Ok(Ok(response)) =
                    timeout(FIND_TIMEOUT, client.find_tree_peer(request.clone())).await
            {
                return response.into_inner().peer;
            }
            client.switch_coordinator();
        }
        None
    }

    async fn receive(
        &self,
        peer: &Peer,
        segment: &Segment,
        buffer: &SegmentBuffer,
    ) -> Result<(), String> {
        let request = FetchSegmentRequest {
            manifest_hash: self.stored.manifest_hash.clone(),
            scope: self.stored.scope.clone(),
            serving_name: peer.source.serving_name.clone(),
            segment_id: segment.id.to_vec().into(),
            segment_start: segment.offset,
            skipped_bytes: buffer.len(),
        };
        let describe = |error: FetchError| {
            peer.is_unreachable.store(matches!(error, FetchError::Unreachable), Ordering::Relaxed);
            error.to_string()
        };
        let idle = peer.idle_connections.lock().pop();
        let connect = || PeerConnection::new(&self.coordinators.cluster.tls, &peer.source);
        let connection = idle.map_or_else(connect, Ok).map_err(describe)?;
        let mut pieces = connection.fetch_segment(request).await.map_err(describe)?;
        while buffer.len() < segment.len {
            let piece = pieces.message().await.map_err(|status| describe_status(&status))?;
            let data = piece.ok_or("the stream closed early")?.data;
            peer.wait_count.fetch_add(data.is_empty().into(), Ordering::Relaxed);
            peer.received_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
            buffer.push(data);
        }
        peer.idle_connections.lock().push(connection);
        Ok(())
    }

    /// Runs while a segment is requested, so that no idle time counts against the peer.
    async fn wait_until_too_slow(&self, peer: &Peer) -> &'static str {
        let counters =
            || [&peer.received_bytes, &peer.wait_count].map(|it| it.load(Ordering::Relaxed));
        let mut stalled_periods = 0;
        while stalled_periods < STALLED_PERIODS_MAX {
            let [bytes_before, waits_before] = counters();
            sleep(RATE_PERIOD).await;
            let [bytes_after, waits_after] = counters();
            let bytes = bytes_after - bytes_before;
            stalled_periods = if bytes == 0 { stalled_periods + 1 } else { 0 };
            let Ok(mut probes) = peer.probes.try_lock() else { continue };
            if waits_after > waits_before || probes.pause.is_active() {
                continue;
            }
            let is_origin_faster = self.is_origin_faster(bytes).await;
            if is_origin_faster && probes.was_origin_faster {
                return "it is much slower than the origin";
            }
            probes.was_origin_faster = is_origin_faster;
            let longer_delay = (2 * probes.delay).clamp(RATE_PERIOD, PROBE_DELAY_MAX);
            probes.delay = if is_origin_faster { RATE_PERIOD / 2 } else { longer_delay };
            probes.pause.start(probes.delay);
        }
        "it sends no data"
    }

    /// Whether the origin is much faster than a peer that sends `period_bytes` in each period.
    async fn is_origin_faster(&self, period_bytes: u64) -> bool {
        let allowed_share = (PROBE_BYTES / ORIGIN_SPEED_FACTOR) as f64 / period_bytes.max(1) as f64;
        let (client, buffer) = (&self.coordinators.client, SegmentBuffer::default());
        let read = self.read_from_origin(client, 0..PROBE_BYTES, &buffer, /* bucket */ true);
        timeout(RATE_PERIOD.mul_f64(allowed_share.min(1.0)), read).await.is_ok_and(|it| it.is_ok())
    }
}
