//! Keeps the connection of a finished request open for the next one. A download of many small
//! outputs would otherwise spend most of its time on TLS handshakes.

use crate::cluster::link;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_proto::internal::DataCall;

/// How long a connection is kept. It is short, since nothing checks that an idle one still works.
const IDLE_TIME_MAX: Duration = Duration::from_millis(500);

/// The idle clients, by coordinator and by the time at which they became idle.
#[derive(Clone, Debug, Default)]
pub(super) struct IdleClients(Arc<Mutex<BTreeMap<(u64, Instant), link::Client>>>);

impl IdleClients {
    /// Removes and returns the newest client that can serve `call`.
    pub(super) fn take(&self, call: &DataCall) -> Option<link::Client> {
        let mut clients = self.0.lock();
        let key = *clients.keys().rfind(|(member, _)| *member == call.member_id)?;
        clients.remove(&key)
    }

    /// Offers the client that has served `call` to other requests. Returns when that offer expires.
    pub(super) async fn offer(&self, call: &DataCall, client: link::Client) {
        // That client may be the persistent one, which must carry no bulk data.
        if call.has_small_response {
            return;
        }
        let key = (call.member_id, Instant::now());
        self.0.lock().insert(key, client);
        sleep(IDLE_TIME_MAX).await;
        self.0.lock().remove(&key);
    }
}
