//! Caches the connections to other coordinators, and replaces those that stop responding.
//!
//! If the network silently drops packets, for example after a router lost its connection table,
//! HTTP/2 pings detect that only after ten seconds. Unanswered calls reveal it sooner. Speed
//! matters because, while one coordinator receives no log entries, the cluster tolerates one fewer
//! failure.

use super::stream_pool::StreamPool;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;
use yard_common::id::MemberId;
use yard_common::limits::MEMBERS_MAX;
use yard_proto::internal::{ForwardRequest, ForwardResponse, RaftMessage};
use yard_runtime::tls::ConnectError;

/// The limit on cached connections: one for each of the six purposes and each coordinator.
const CONNECTIONS_MAX: usize = 6 * MEMBERS_MAX;

/// The kind of traffic on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Raft's small, urgent messages, such as votes.
    RaftControl,
    /// Raft log entries.
    RaftLog,
    /// Raft snapshots.
    Snapshot,
    /// Short calls outside Raft, such as forwarded commands.
    ShortCalls,
    /// Slow or large transfers, such as job code, output copies and history records.
    BulkTransfers,
    /// Probes of whether a coordinator is at a given address.
    AddressProbes,
}

/// The peer of a connection, and its purpose.
pub(super) type ConnectionKey = (MemberId, Purpose);

/// The reusable streams of a connection.
#[derive(Default)]
pub(super) struct Streams {
    pub(super) appends: StreamPool<RaftMessage, RaftMessage>,
    pub(super) forwards: StreamPool<ForwardRequest, ForwardResponse>,
}

struct CachedConnection {
    address: String,
    channel: Channel,
    streams: Arc<Streams>,
    /// The start of the first call since the last response; `None` if no call has started since
    /// then.
    unanswered_since: Option<Instant>,
}

/// The cache of connections, by peer and purpose. Clones share it.
#[derive(Clone)]
pub(super) struct Connections {
    cache: Arc<Mutex<BTreeMap<ConnectionKey, CachedConnection>>>,
    /// How long calls may remain unanswered before the connection is replaced.
    unresponsive_timeout: Duration,
}

impl Connections {
    pub(super) fn new(unresponsive_timeout: Duration) -> Connections {
        Connections { cache: Arc::default(), unresponsive_timeout }
    }

    fn lock_cache(&self) -> MutexGuard<'_, BTreeMap<ConnectionKey, CachedConnection>> {
        self.cache.lock()
    }

    /// Drops all cached connections, so that later calls open new ones.
    pub(super) fn clear(&self) {
        self.lock_cache().clear();
    }

    /// Returns the cached connection, or calls `open` if there is none to this address.
    pub(super) fn get_or_open(
        &self,
        key: ConnectionKey,
        address: &str,
        open: impl FnOnce() -> Result<Channel, ConnectError>,
    ) -> Result<(Channel, Arc<Streams>), ConnectError> {
        let mut cache = self.lock_cache();
        if let Some(cached) = cache.get(&key).filter(|cached| cached.address == address) {
            return Ok((cached.channel.clone(), Arc::clone(&cached.streams)));
        }
        if cache.len() >= CONNECTIONS_MAX {
            // Some entries must belong to removed coordinators. Clear all entries; those that are
            // still needed are opened again.
            cache.clear();
        }
        let channel = open()?;
        let address = address.to_string();
        let streams = Arc::default();
        let connection = (channel.clone(), Arc::clone(&streams));
        cache.insert(key, CachedConnection { address, channel, streams, unanswered_since: None });
        Ok(connection)
    }

    /// Records the start of a call on a connection.
    pub(super) fn begin_call(&self, key: ConnectionKey) -> PendingCall {
        if let Some(cached) = self.lock_cache().get_mut(&key) {
            cached.unanswered_since.get_or_insert_with(Instant::now);
        }
        PendingCall { connections: self.clone(), key }
    }
}

/// A call in progress. If it is dropped without [`PendingCall::finish_in_time`], it counts as
/// unanswered. The drop also removes the connection from the cache if its calls have been
/// unanswered for `unresponsive_timeout`, so that the next call opens a new connection.
#[must_use]
pub(super) struct PendingCall {
    connections: Connections,
    key: ConnectionKey,
}

impl PendingCall {
    /// Records that the call did not time out: the peer responded, or the connection reported an
    /// error. After such an error, tonic reconnects automatically.
    pub(super) fn finish_in_time(self) {
        if let Some(cached) = self.connections.lock_cache().get_mut(&self.key) {
            cached.unanswered_since = None;
        }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        let mut cache = self.connections.lock_cache();
        let unanswered_since = cache.get(&self.key).and_then(|cached| cached.unanswered_since);
        if unanswered_since
            .is_some_and(|since| since.elapsed() >= self.connections.unresponsive_timeout)
        {
            let (member, purpose) = self.key;
            tracing::debug!(
                %member,
                ?purpose,
                "coordinator connection is unresponsive; reconnecting"
            );
            // Calls that still wait on the connection keep their clones of it.
            cache.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;
    use tonic::transport::Endpoint;

    const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(1);
    const KEY: ConnectionKey = (MemberId(2), Purpose::RaftLog);

    /// Requests the connection, and returns whether a new one was opened.
    fn opens_new_connection(connections: &Connections) -> bool {
        let mut was_opened = false;
        let channel = connections.get_or_open(KEY, "a:1", || {
            was_opened = true;
            Ok(Endpoint::from_static("http://a:1").connect_lazy())
        });
        channel.unwrap();
        was_opened
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_connection_is_replaced() {
        let connections = Connections::new(UNRESPONSIVE_TIMEOUT);
        assert!(opens_new_connection(&connections) && !opens_new_connection(&connections));
        let call = connections.begin_call(KEY);
        advance(UNRESPONSIVE_TIMEOUT / 2).await;
        drop(call);
        assert!(
            !opens_new_connection(&connections),
            "calls have been unanswered for only half of the timeout"
        );
        let call = connections.begin_call(KEY);
        advance(UNRESPONSIVE_TIMEOUT / 2).await;
        drop(call);
        assert!(opens_new_connection(&connections));
        let call = connections.begin_call(KEY);
        advance(UNRESPONSIVE_TIMEOUT / 2).await;
        call.finish_in_time();
        advance(UNRESPONSIVE_TIMEOUT).await;
        let call = connections.begin_call(KEY);
        advance(UNRESPONSIVE_TIMEOUT / 2).await;
        drop(call);
        assert!(!opens_new_connection(&connections), "idle time does not count");
    }

    #[tokio::test]
    async fn changed_address_opens_a_new_connection() {
        let connections = Connections::new(UNRESPONSIVE_TIMEOUT);
        assert!(opens_new_connection(&connections));
        let open = || Ok(Endpoint::from_static("http://b:1").connect_lazy());
        connections.get_or_open(KEY, "b:1", open).unwrap();
        assert!(opens_new_connection(&connections), "only the latest address is cached");
        connections.clear();
        assert!(opens_new_connection(&connections));
    }
}
