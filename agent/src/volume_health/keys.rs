//! Fetches the current secrets of mounted volumes, and passes changed ones to their clients.

use crate::cluster::{Cluster, link};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use yard_agent_volumes::mounts::{Rotation, rotate};
use yard_core::agent::AssignmentId;
use yard_proto::internal::{NamedSecret, SecretsRequest};

/// The timeout of a secret request. Without a response, each mount keeps its key.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A mount with a secret.
pub(super) struct KeyedMount {
    pub(super) directory: String,
    /// The name of its secret.
    pub(super) secret: Box<str>,
    /// An assignment that uses it. Coordinators give a node only the secrets of its assignments.
    pub(super) user: AssignmentId,
}

/// Updates the keys of mounts. Returns the outcomes by directory, except for mounts whose secret
/// could not be fetched.
pub(super) async fn refresh(
    cluster: &Cluster,
    program: &Path,
    mounts: Vec<KeyedMount>,
) -> Vec<(String, Rotation)> {
    let mut fetched: BTreeMap<AssignmentId, Option<Vec<NamedSecret>>> = BTreeMap::new();
    let mut outcomes = Vec::new();
    for KeyedMount { directory, secret, user } in mounts {
        let secrets = match fetched.remove(&user) {
            Some(cached) => cached,
            None => match timeout(FETCH_TIMEOUT, fetch(cluster, user)).await {
                Ok(secrets) => secrets,
                Err(_) => break,
            },
        };
        if let Some(secrets) = &secrets {
            let entry = secrets.iter().find(|entry| *entry.name == *secret);
            let value = entry.and_then(|entry| entry.value.as_ref()).map(|value| &value.data[..]);
            let outcome = rotate(program, &directory, value).await;
            outcomes.push((directory, outcome));
        }
        fetched.insert(user, secrets);
    }
    outcomes
}

/// The secrets of an assignment's volumes; none if it has finished meanwhile.
async fn fetch(cluster: &Cluster, id: AssignmentId) -> Option<Vec<NamedSecret>> {
    let allocation_id = id.allocation.0;
    let group = id.group.into();
    let request = SecretsRequest { allocation_id, group, volumes_only: true };
    let call = |mut client: link::Client| async move { client.secrets(request).await };
    link::call_on_control_connection(cluster, call).await.ok().map(|response| response.secrets)
}
