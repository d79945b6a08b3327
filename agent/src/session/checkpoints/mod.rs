//! The node's **work** for managed checkpoints (docs/adr/checkpoints.md): the parts that the leader
//! asks it to capture, keep, fetch and upload. The node reports each result to the coordinators as
//! a `PartEvent`.
//!
//! - `capture`: writes a part from an assignment's checkpoint directory to an archive.
//! - `copy`: fetches replicas, and uploads durable copies.
//! - `survivors`: keeps and reports the archives that a restored cluster does not know.
//!
//! **Invariant.** Only the archives and their index are persisted. Every Tokio task here can be
//! cancelled at any point, and starts again from the work that a restarted agent receives.

mod capture;
mod copy;
mod survivors;

use super::SessionState;
use crate::checkpoints::CheckpointDirectory;
use crate::checkpoints::watch::Watcher;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use survivors::Survivors;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use yard_core::agent::AssignmentId;
use yard_core::checkpoints::{ArchiveDuty, NodeWork, PartId, UnconfirmedReplicas};
use yard_runtime::digest::Hash;
use yard_runtime::shutdown::CancellationToken;

/// How often an assignment is checked for its start.
const START_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often expired archives are deleted while the work does not change.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// One piece of work, which has its own Tokio task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Watch(AssignmentId),
    Capture(PartId),
    Copy(PartId, Hash, ArchiveDuty),
}

/// Carries out the node's work until `stop` is cancelled.
pub(crate) async fn run(session: Arc<SessionState>, stop: CancellationToken) {
    let mut work_rx = session.checkpoints.work.subscribe();
    let mut tasks: BTreeMap<Activity, AbortOnDropHandle<()>> = BTreeMap::new();
    let mut unconfirmed_replicas = UnconfirmedReplicas::default();
    let mut survivors = Survivors::start(&session);
    let protect_loans = Arc::clone(&session.checkpoints.store).protect_loans();
    let _loans_task = AbortOnDropHandle::new(tokio::spawn(protect_loans));
    let started_at = Instant::now();
    loop {
        let work = work_rx.borrow_and_update().clone();
        if let Some(work) = work {
            session.checkpoints.store.update_needs(&work);
            update_tasks(&session, &work, &mut tasks);
            let listed_hashes = work.archives.iter().flat_map(|archive| archive.location.hashes());
            let mut needed_hashes: BTreeSet<Hash> = listed_hashes.map(|hash| hash.0).collect();
            // Keep the replicas that the leader has not confirmed yet, even if the work no longer
            // lists them. The node's report of such a replica may be delayed, and still be
            // committed.
            unconfirmed_replicas.update(&work, started_at.elapsed().as_millis() as u64);
            needed_hashes.extend(unconfirmed_replicas.hashes().map(|hash| hash.0));
            needed_hashes.extend(survivors.update(&session, &work).await);
            let parts_to_capture = work.captures.iter().map(|capture| capture.part).collect();
            session.checkpoints.store.delete_unneeded(needed_hashes, &parts_to_capture).await;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            _ = timeout(CLEANUP_INTERVAL, work_rx.changed()) => {}
            change = survivors.next_change(&session) => survivors.apply(&session, change).await,
        }
    }
}

/// Starts a Tokio task for each new activity, and aborts those that the work no longer has.
fn update_tasks(
    session: &Arc<SessionState>,
    work: &NodeWork,
    tasks: &mut BTreeMap<Activity, AbortOnDropHandle<()>>,
) {
    let mut old_tasks = std::mem::take(tasks);
    for assignment in &work.assignments {
        let activity = Activity::Watch(assignment.id);
        let start = || AbortOnDropHandle::new(tokio::spawn(watch(session.clone(), assignment.id)));
        tasks.insert(activity, old_tasks.remove(&activity).unwrap_or_else(start));
    }
    for request in &work.captures {
        let activity = Activity::Capture(request.part);
        let start =
            || AbortOnDropHandle::new(tokio::spawn(capture::run(session.clone(), request.clone())));
        tasks.insert(activity, old_tasks.remove(&activity).unwrap_or_else(start));
    }
    for archive in &work.archives {
        let activity = Activity::Copy(archive.location.id, archive.location.hash.0, archive.duty);
        let start =
            || AbortOnDropHandle::new(tokio::spawn(copy::run(session.clone(), archive.clone())));
        tasks.entry(activity).or_insert_with(|| old_tasks.remove(&activity).unwrap_or_else(start));
    }
}

/// Watches the checkpoints of an assignment, once there is anything to find.
async fn watch(session: Arc<SessionState>, id: AssignmentId) {
    let SessionState { cluster, checkpoints, paths, agent_executable, .. } = &*session;
    let directory = loop {
        match CheckpointDirectory::of(paths, id, agent_executable) {
            Ok(directory) => break directory,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => {}
            Err(_) => {
                if let Err(error) = CheckpointDirectory::protect(paths, id, agent_executable) {
                    tracing::warn!(assignment = %id, %error, "cannot protect a running job");
                    sleep(CLEANUP_INTERVAL).await;
                }
            }
        }
        sleep(START_POLL_INTERVAL).await;
    };
    while !directory.needs_scans() {
        sleep(START_POLL_INTERVAL).await;
    }
    Watcher { cluster, checkpoints, directory: &directory }.run().await;
}
