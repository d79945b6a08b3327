//! Fetches the current secrets of mounted volumes, and passes changed ones to the programs that
//! serve those mounts.

use crate::cluster::{Cluster, link};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use yard_agent_volumes::mounts::{RotationOutcome, rotate_secret};
use yard_core::agent::AssignmentId;
use yard_proto::internal::{NamedSecret, SecretsRequest};

/// The timeout of a secret request. Without a response, each mount keeps its current secret.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A mount whose volume needs a secret.
pub(super) struct MountWithSecret {
    /// The volume's directory on this node, which identifies the mount.
    pub(super) directory: String,
    pub(super) secret_name: Box<str>,
    /// An assignment that uses the mount. Coordinators give a node only the secrets of its
    /// assignments.
    pub(super) assignment: AssignmentId,
}

/// Passes the current value of its secret to each mount. Returns the outcomes by directory. A mount
/// is skipped, and has no outcome, if its secret cannot be fetched. After a timeout, all remaining
/// mounts are skipped too.
pub(super) async fn refresh_secrets(
    cluster: &Cluster,
    agent_executable: &Path,
    mounts: Vec<MountWithSecret>,
) -> Vec<(String, RotationOutcome)> {
    let mut secrets_by_assignment: BTreeMap<AssignmentId, Option<Vec<NamedSecret>>> =
        BTreeMap::new();
    let mut outcomes = Vec::new();
    for MountWithSecret { directory, secret_name, assignment } in mounts {
        let secrets = match secrets_by_assignment.remove(&assignment) {
            Some(cached) => cached,
            None => match timeout(FETCH_TIMEOUT, fetch_secrets(cluster, assignment)).await {
                Ok(secrets) => secrets,
                Err(_) => break,
            },
        };
        if let Some(secrets) = &secrets {
            let entry = secrets.iter().find(|entry| *entry.name == *secret_name);
            let value = entry.and_then(|entry| entry.value.as_ref()).map(|value| &value.data[..]);
            let outcome = rotate_secret(agent_executable, &directory, value).await;
            outcomes.push((directory, outcome));
        }
        secrets_by_assignment.insert(assignment, secrets);
    }
    outcomes
}

/// Fetches the secrets of an assignment's volumes; `None` if the call fails, as it does once the
/// assignment has finished.
async fn fetch_secrets(cluster: &Cluster, id: AssignmentId) -> Option<Vec<NamedSecret>> {
    let allocation_id = id.allocation.0;
    let group_index = id.group_index.into();
    let request = SecretsRequest { allocation_id, group_index, volumes_only: true };
    let call = |mut client: link::Client| async move { client.secrets(request).await };
    link::call_any_coordinator_leader_first(cluster, call)
        .await
        .ok()
        .map(|response| response.secrets)
}
