//! Copies the archives of checkpoints: from other nodes to this one, and from here to durable
//! storage.
//!
//! The leader sends each node its *work*, a list that gives the node a *duty* for each archive:
//! to keep, prefetch, replicate or upload it.

use crate::checkpoint_store::piece_ranges;
use crate::checkpoints::download::{DownloadError, download_archives};
use crate::checkpoints::{NodeCheckpoints, report_part_event, to_cause};
use crate::cluster::Cluster;
use crate::session::SessionState;
use crate::session::output::{UploadFailure, upload_checkpoint_part};
use std::io::{self};
use std::sync::Arc;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use yard_common::limits::EVACUATED_LIST_BYTES_MAX;
use yard_core::checkpoints::{ArchiveDuty, ArchiveWork, PartEvent, PartLocation};
use yard_runtime::archive::StreamChecker;
use yard_runtime::backoff::Backoff;

/// The shortest delay between two tries.
const RETRY_DELAY_MS_MIN: u64 = 250;
/// The longest delay between two tries.
const RETRY_DELAY_MS_MAX: u64 = 30_000;
/// The initial backoff before a finished replication or upload is repeated, if the node's work
/// still lists it. The backoff is long, since each repetition transfers the whole archive.
const REPEAT_BACKOFF_MS_MIN: u64 = 20_000;
/// The longest backoff before such a repetition.
const REPEAT_BACKOFF_MS_MAX: u64 = 160_000;
/// How many uploads must fail before a cause that may be temporary is reported. A restart of a
/// coordinator must not raise a warning.
const FAILED_UPLOADS_BEFORE_REPORT: u32 = 5;
/// How many uploads must fail before this node verifies its own copy of the archive.
const FAILED_UPLOADS_BEFORE_VERIFICATION: u32 = 2;

/// Performs one duty for an archive.
pub(super) async fn run(session: Arc<SessionState>, work: ArchiveWork) {
    let mut next_location = Some(work.location);
    let mut backoff = Backoff::new(REPEAT_BACKOFF_MS_MIN, REPEAT_BACKOFF_MS_MAX);
    while let Some(location) = next_location {
        match work.duty {
            ArchiveDuty::Keep => return report_if_missing(&session, &location).await,
            ArchiveDuty::Prefetch => return prefetch(&session, &location).await,
            ArchiveDuty::Upload => upload(&session, &location).await,
            ArchiveDuty::Replicate => replicate(&session, &location, work.is_early_replica).await,
        }
        // The reported result normally ends the duty, which aborts this Tokio task. But the state
        // may withdraw the duty, ignore the result, and assign the duty again, all between two
        // updates of this node's work. So repeat the duty, or the checkpoint would wait for a
        // result forever.
        sleep(backoff.next_delay(rand::random())).await;
        next_location = session.checkpoints.location_of(location.id);
    }
}

async fn replicate(session: &SessionState, location: &PartLocation, is_early: bool) {
    let event = match fetch(session, location).await {
        Ok(()) if is_early => PartEvent::ReplicatedEarly(location.hash),
        Ok(()) => PartEvent::Replicated,
        Err(error) => {
            let task = location.id.task;
            tracing::warn!(%task, %error, "cannot replicate a checkpoint");
            PartEvent::ReplicationFailed
        }
    };
    report_part_event(&session.cluster, location.id, event).await;
}

/// Reports this node's copy as lost if the archive is missing, which can happen after a restore of
/// the cluster.
async fn report_if_missing(session: &SessionState, location: &PartLocation) {
    if let Some(event) = missing_copy_event(&session.cluster, &session.checkpoints, location).await
    {
        report_part_event(&session.cluster, location.id, event).await;
    }
}

/// The event that reports this node's copy as lost; `None` unless the archive is missing. Waits
/// while this node is marked `Lost`, and so is not listed as a holder.
async fn missing_copy_event(
    cluster: &Cluster,
    checkpoints: &NodeCheckpoints,
    location: &PartLocation,
) -> Option<PartEvent> {
    let location = checkpoints.wait_until_holder(location.id, &cluster.node_name).await;
    let missing = location.archives().find(|archive| {
        let result = checkpoints.store.open(&archive.hash.0);
        result.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    })?;
    checkpoints.discard_copy(&cluster.node_name, &missing, "it has no copy")
}

async fn prefetch(session: &SessionState, location: &PartLocation) {
    // A spare fetches one part at a time, since a large gang has hundreds.
    let _permit = session.checkpoints.prefetch_permits.acquire().await;
    let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
    while let Some(location) = session.checkpoints.location_of(location.id)
        && location.hashes().any(|hash| session.checkpoints.store.open(&hash.0).is_err())
        && let Err(error) = fetch(session, &location).await
    {
        tracing::warn!(task = %location.id.task, %error, "cannot prefetch a checkpoint");
        sleep(backoff.next_delay(rand::random())).await;
    }
}

/// Stores a verified and flushed copy of a part on this node.
async fn fetch(session: &SessionState, location: &PartLocation) -> Result<(), DownloadError> {
    download_archives(&session.cluster, &session.checkpoints, location, &Arc::default()).await
}

/// Uploads an archive, and retries until it is stored or found damaged.
async fn upload(session: &SessionState, location: &PartLocation) {
    let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
    for failure_count in 1.. {
        let UploadFailure { is_full, cause } = match upload_checkpoint_part(session, location).await
        {
            Ok(storage) => {
                return report_part_event(
                    &session.cluster,
                    location.id,
                    PartEvent::Uploaded(storage),
                )
                .await;
            }
            Err(failure) => failure,
        };
        tracing::warn!(task = %location.id.task, cause, "cannot upload a checkpoint");
        // A coordinator refuses a damaged archive, so check once whether that is the cause.
        if failure_count == FAILED_UPLOADS_BEFORE_VERIFICATION
            && !is_full
            && !verify_own_copy_or_report_loss(session, location).await
        {
            return;
        }
        if is_full || failure_count >= FAILED_UPLOADS_BEFORE_REPORT {
            let event = PartEvent::UploadFailed { is_full, cause: to_cause(&cause) };
            report_part_event(&session.cluster, location.id, event).await;
        }
        sleep(backoff.next_delay(rand::random())).await;
    }
}

/// Verifies this node's copy, and reports it as lost if it is missing or damaged. Returns whether
/// the copy is intact. A copy that is only temporarily unreadable counts as intact.
async fn verify_own_copy_or_report_loss(session: &SessionState, location: &PartLocation) -> bool {
    for archive in location.archives() {
        let (store, hash) = (Arc::clone(&session.checkpoints.store), archive.hash.0);
        let verify = move || {
            let mut checker = StreamChecker::new(hash, EVACUATED_LIST_BYTES_MAX);
            let stored = store.open(&hash)?;
            for range in piece_ranges(0..stored.size_bytes) {
                if checker.update(&stored.read(range)?).is_err() {
                    return Ok(false);
                }
            }
            io::Result::Ok(checker.is_complete())
        };
        let cause = match spawn_blocking(verify).await {
            Ok(Ok(false)) => "its copy is damaged",
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => "it has no copy",
            Ok(Ok(true) | Err(_)) | Err(_) => continue,
        };
        if let Some(event) = session.checkpoints.discard_copy(&session.node_name, &archive, cause) {
            report_part_event(&session.cluster, location.id, event).await;
        }
        return false;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::roster::RosterStore;
    use futures_util::FutureExt;
    use std::path::Path;
    use tokio::sync::watch;
    use yard_agent_base::node_files::NodeFiles;
    use yard_agent_base::paths::Paths;
    use yard_agent_sys::wall_ms;
    use yard_common::id::{AttemptNumber, ClusterId, JobId, NodeId, TaskId};
    use yard_common::image::Digest;
    use yard_core::checkpoints::{Holder, NodeWork, PartId};
    use yard_runtime::identity::{Authority, KeyWithCsr, Principal};
    use yard_runtime::tls::ClientTls;

    const THIS_NODE: NodeId = NodeId(1);
    const PEER: NodeId = NodeId(2);

    fn name_of(node: NodeId) -> String {
        format!("node-{}", node.0)
    }

    fn cluster_without_coordinators(directory: &Path) -> Arc<Cluster> {
        let authority = Authority::create(ClusterId::from_u128(7), wall_ms()).unwrap();
        let key = KeyWithCsr::new().unwrap();
        let principal = Principal::Node(THIS_NODE);
        let lifetime_ms = 3_600_000;
        let issued = authority.issue(key.der(), principal, &[], wall_ms(), lifetime_ms).unwrap();
        let identity = key.into_identity(&issued.certificate, authority.trust().clone()).unwrap();
        let tls = ClientTls::new(&identity).unwrap();
        let node_files = NodeFiles::create(directory).unwrap();
        let roster_store = RosterStore::load(node_files, Vec::new()).unwrap();
        let (_, certificate_generation_rx) = watch::channel(0);
        Cluster::new(name_of(THIS_NODE), tls, roster_store, certificate_generation_rx)
    }

    /// Sets the node's work to keeping one archive, and returns the archive's location.
    fn assign_keep_duty(checkpoints: &NodeCheckpoints, holders: &[NodeId]) -> PartLocation {
        let to_holder = |node: &NodeId| Holder {
            node: *node,
            name: name_of(*node).into(),
            address: String::new(),
            port: 1,
        };
        let task = TaskId { job: JobId(1), index: 0 };
        let location = PartLocation {
            id: PartId { task, attempt: AttemptNumber(1), number: 1, position: 0 },
            origin: THIS_NODE,
            hash: Digest([7; 32]),
            size_bytes: 1,
            holders: holders.iter().map(to_holder).collect(),
            is_durable: false,
            step: None,
            is_in_bucket: false,
            shared: Vec::new(),
            is_shared: false,
        };
        let archives = vec![ArchiveWork {
            location: location.clone(),
            duty: ArchiveDuty::Keep,
            blocks_vm_deletion: false,
            has_failed_upload: false,
            record: None,
            is_early_replica: false,
        }];
        checkpoints.work.send_replace(Some(NodeWork { archives, ..NodeWork::default() }));
        location
    }

    #[tokio::test]
    async fn lost_node_without_its_archive_reports_only_its_own_copy() {
        let directory = tempfile::tempdir().unwrap();
        let cluster = cluster_without_coordinators(directory.path());
        let checkpoints = NodeCheckpoints::new(&Paths::new(directory.path()));
        // A node that is still marked `Lost` is not listed as a holder.
        let location = assign_keep_duty(&checkpoints, &[PEER]);
        let mut event = std::pin::pin!(missing_copy_event(&cluster, &checkpoints, &location));
        assert_eq!(event.as_mut().now_or_never(), None, "the peer's copy is intact");
        assign_keep_duty(&checkpoints, &[THIS_NODE, PEER]);
        let cause = "node node-1: it has no copy".into();
        let own_loss = PartEvent::CopyLost { holder: Some(THIS_NODE), cause };
        assert_eq!(event.now_or_never(), Some(Some(own_loss)));
    }
}
