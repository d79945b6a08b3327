//! Caches the connections to other coordinators, and replaces those that stop responding.
//!
//! If the network silently drops packets, for example after a router lost its connection table,
//! pings detect that only after ten seconds. Unanswered calls reveal it sooner. That matters
//! because the cluster tolerates one failure fewer while a coordinator does not receive the log.

use super::stream_pool::StreamPool;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;
use yard_common::id::MemberId;
use yard_common::limits::MEMBERS_MAX;
use yard_proto::internal::{ForwardRequest, ForwardResponse, RaftMessage};
use yard_runtime::tls::ConnectError;

/// The limit on cached connections: one for each of the six purposes and each coordinator.
const CHANNELS_MAX: usize = 6 * MEMBERS_MAX;

/// The kind of traffic on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Raft's small, urgent messages, such as votes.
    Control,
    /// Raft log entries.
    Log,
    /// Raft snapshots.
    Snapshot,
    /// Short calls outside Raft, such as forwarded commands.
    Work,
    /// Slow or large transfers, such as job code, output copies and history records.
    Code,
    /// Probes of whether a coordinator is at a given address.
    Search,
}

/// The peer of a connection, and its purpose.
pub(super) type ConnectionKey = (MemberId, Purpose);

/// The reusable streams of a connection.
#[derive(Default)]
pub(super) struct Streams {
    pub(super) appends: StreamPool<RaftMessage, RaftMessage>,
    pub(super) forwards: StreamPool<ForwardRequest, ForwardResponse>,
}

struct Known {
    address: String,
    channel: Channel,
    streams: Arc<Streams>,
    /// When the first call since the last response was made; `None` if there was no such call.
    silent_since: Option<Instant>,
}

/// The cache of connections, by peer and purpose. Clones share it.
#[derive(Clone)]
pub(super) struct Connections {
    all: Arc<Mutex<BTreeMap<ConnectionKey, Known>>>,
    /// How long calls may remain unanswered before the connection is replaced.
    silent: Duration,
}

impl Connections {
    pub(super) fn new(unresponsive_timeout: Duration) -> Connections {
        Connections { all: Arc::default(), silent: unresponsive_timeout }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<ConnectionKey, Known>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops all cached connections, so that later calls open new ones.
    pub(super) fn clear(&self) {
        self.all().clear();
    }

    /// Returns the cached connection, or calls `open` if there is none to this address.
    pub(super) fn channel(
        &self,
        key: ConnectionKey,
        address: &str,
        open: impl FnOnce() -> Result<Channel, ConnectError>,
    ) -> Result<(Channel, Arc<Streams>), ConnectError> {
        let mut cache = self.all();
        if let Some(cached) = cache.get(&key).filter(|cached| cached.address == address) {
            return Ok((cached.channel.clone(), Arc::clone(&cached.streams)));
        }
        if cache.len() >= CHANNELS_MAX {
            // Some entries belong to removed coordinators. Clear all; the others will reconnect.
            cache.clear();
        }
        let channel = open()?;
        let address = address.to_string();
        let streams = Arc::default();
        let connection = (channel.clone(), Arc::clone(&streams));
        cache.insert(key, Known { address, channel, streams, silent_since: None });
        Ok(connection)
    }

    /// Records the start of a call on a connection.
    pub(super) fn ask(&self, key: ConnectionKey) -> Question {
        if let Some(cached) = self.all().get_mut(&key) {
            cached.silent_since.get_or_insert_with(Instant::now);
        }
        Question { connections: self.clone(), end: key }
    }
}

/// A call in progress. Dropping it without [`PendingCall::mark_answered`] counts as a timeout.
#[must_use]
pub(super) struct Question {
    connections: Connections,
    end: ConnectionKey,
}

impl Question {
    /// Records that the peer responded, or that the connection failed visibly, in which case it
    /// reconnects automatically.
    pub(super) fn heard(self) {
        if let Some(cached) = self.connections.all().get_mut(&self.end) {
            cached.silent_since = None;
        }
    }
}

impl Drop for Question {
    fn drop(&mut self) {
        let mut cache = self.connections.all();
        let unanswered_since = cache.get(&self.end).and_then(|cached| cached.silent_since);
        if unanswered_since.is_some_and(|since| since.elapsed() >= self.connections.silent) {
            let (member, purpose) = self.end;
            tracing::debug!(
                %member,
                line = ?purpose,
                "coordinator connection is unresponsive; reconnecting"
            );
            // Calls that still wait on the connection keep their clones of it.
            cache.remove(&self.end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;
    use tonic::transport::Endpoint;

    const SILENT: Duration = Duration::from_secs(1);
    const END: ConnectionKey = (MemberId(2), Purpose::Log);

    /// Requests the connection, and returns whether a new one was opened.
    fn connects_anew(connections: &Connections) -> bool {
        let mut was_opened = false;
        let channel = connections.channel(END, "a:1", || {
            was_opened = true;
            Ok(Endpoint::from_static("http://a:1").connect_lazy())
        });
        channel.unwrap();
        was_opened
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_given_up_when_nothing_comes_back_for_long() {
        let connections = Connections::new(SILENT);
        assert!(connects_anew(&connections) && !connects_anew(&connections));
        let call = connections.ask(END);
        advance(SILENT / 2).await;
        drop(call);
        assert!(!connects_anew(&connections), "one late response is tolerated");
        let call = connections.ask(END);
        advance(SILENT / 2).await;
        drop(call);
        assert!(connects_anew(&connections));
        let call = connections.ask(END);
        advance(SILENT / 2).await;
        call.heard();
        advance(SILENT).await;
        let call = connections.ask(END);
        advance(SILENT / 2).await;
        drop(call);
        assert!(!connects_anew(&connections), "idle time does not count");
    }

    #[tokio::test]
    async fn another_address_is_another_connection() {
        let connections = Connections::new(SILENT);
        assert!(connects_anew(&connections));
        let open = || Ok(Endpoint::from_static("http://b:1").connect_lazy());
        connections.channel(END, "b:1", open).unwrap();
        assert!(connects_anew(&connections), "only the latest address is cached");
        connections.clear();
        assert!(connects_anew(&connections));
    }
}
