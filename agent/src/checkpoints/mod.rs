//! Managed checkpoints on a node (docs/adr/0088). The leader sends the node's **work**: the parts
//! of checkpoints to capture, keep, fetch and upload. This module carries it out, and reports the
//! results as events.
//!
//! - `store`: the archives on the node's disk.
//! - `directory`: an assignment's checkpoint directory, and the program that reads and writes it.
//! - `capture`: writes a part from that directory to an archive.
//! - `source`: reads an archive from this node, another node or durable storage.
//! - `download`: reads an archive straight from the cluster's bucket.
//! - `copy`: fetches replicas, and uploads durable copies.
//!
//! `staging::checkpoint` restores a checkpoint before an attempt, and delays the attempt's end
//! until its last one is copied.
//!
//! **Invariant.** Only the archives are persisted. Every task can be cancelled at any point, and
//! starts again from the work that a restarted agent receives.

mod capture;
mod copy;
mod directory;
mod download;
mod source;
mod store;

pub(crate) use directory::CheckpointDirectory;
pub(crate) use source::{PartReader, SourceError};
pub(crate) use store::ArchiveStore;

use crate::cluster::{Cluster, link};
use crate::session::SessionState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use yard_agent_base::paths::Paths;
use yard_common::id::TaskId;
use yard_convert::wire::Payload;
use yard_core::checkpoints::{
    ArchiveDuty, CheckpointEvent, NodeWork, PartEvent, PartId, PartLocation,
};
use yard_proto::internal::ReportCheckpointEventRequest;
use yard_runtime::digest::Hash;
use yard_runtime::shutdown::CancellationToken;

/// How long a prefetched archive is kept after the node has stopped being a spare. The node is
/// usually about to run the next attempt.
const PREFETCH_RETENTION: Duration = Duration::from_secs(10 * 60);
/// How often expired archives are deleted while the work does not change.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// The delay before an event that a coordinator has refused is sent again.
const REPORT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state that all users of managed checkpoints on a node share.
#[derive(Debug)]
pub(crate) struct NodeCheckpoints {
    /// The latest work; `None` until the leader has sent it.
    pub(crate) work: watch::Sender<Option<NodeWork>>,
    pub(crate) store: ArchiveStore,
    /// Limits the concurrent prefetches.
    prefetch_permits: Semaphore,
}

/// One piece of work, which has its own Tokio task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Capture(PartId),
    Copy(PartId, Hash, ArchiveDuty),
}

impl NodeCheckpoints {
    pub(crate) fn new(paths: &Paths) -> Arc<NodeCheckpoints> {
        let store = ArchiveStore::new(paths.checkpoint_archives());
        let prefetch_permits = Semaphore::new(1);
        Arc::new(NodeCheckpoints { work: watch::Sender::new(None), store, prefetch_permits })
    }

    /// A part that has no durable copy yet, and for which this machine must not be deleted.
    pub(crate) fn undurable_part(&self) -> Option<PartLocation> {
        let work = self.work.borrow();
        let archive = work.as_ref()?.archives.iter().find(|archive| archive.blocks_deletion)?;
        Some(archive.location.clone())
    }

    /// Whether all ranks of the attempt whose part is being captured have exited.
    fn have_ranks_exited(&self, id: PartId) -> bool {
        let work = self.work.borrow();
        let mut captures = work.iter().flat_map(|work| &work.captures);
        captures.any(|capture| capture.part == id && capture.have_ranks_exited)
    }

    /// The current location of a part that the work lists.
    fn location_of(&self, id: PartId) -> Option<PartLocation> {
        let work = self.work.borrow();
        let archive = work.as_ref()?.archives.iter().find(|archive| archive.location.id == id)?;
        Some(archive.location.clone())
    }
}

/// Carries out the node's work until `stop` is cancelled.
pub(crate) async fn run(session: Arc<SessionState>, stop: CancellationToken) {
    let mut work_rx = session.checkpoints.work.subscribe();
    let mut tasks: BTreeMap<Activity, AbortOnDropHandle<()>> = BTreeMap::new();
    let mut prefetched = PrefetchedArchives::default();
    loop {
        let work = work_rx.borrow_and_update().clone();
        if let Some(work) = work {
            update_tasks(&session, &work, &mut tasks);
            let mut needed_hashes = prefetched.update(&work);
            needed_hashes.extend(work.archives.iter().map(|archive| archive.location.hash.0));
            let captured_parts = work.captures.iter().map(|capture| capture.part).collect();
            session.checkpoints.store.delete_unneeded(needed_hashes, &captured_parts).await;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            _ = timeout(CLEANUP_INTERVAL, work_rx.changed()) => {}
        }
    }
}

/// Commits an event. Retries until a coordinator has accepted it.
pub(crate) async fn report(cluster: &Cluster, event: CheckpointEvent) {
    let event = event.to_payload().expect("the texts of an event are limited");
    let call = |mut client: link::Client| {
        let request = ReportCheckpointEventRequest { event: event.clone() };
        async move { client.report_checkpoint_event(request).await }
    };
    while let Err(cause) = link::call_on_control_connection(cluster, &call).await {
        tracing::warn!(cause, "cannot report an event of a checkpoint");
        sleep(REPORT_RETRY_DELAY).await;
    }
}

async fn report_part_event(cluster: &Cluster, part: PartId, event: PartEvent) {
    report(cluster, CheckpointEvent::Part(part, event)).await;
}

/// Shortens a message to the length that the state keeps of it.
fn to_cause(message: &str) -> Box<str> {
    message[..message.floor_char_boundary(yard_core::limits::REASON_BYTES_MAX)].into()
}

/// Starts a Tokio task for each new activity, and aborts those that the work no longer has.
fn update_tasks(
    session: &Arc<SessionState>,
    work: &NodeWork,
    tasks: &mut BTreeMap<Activity, AbortOnDropHandle<()>>,
) {
    let mut old_tasks = std::mem::take(tasks);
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

/// For each task, the archives that were last prefetched, and when the work last listed them.
#[derive(Default)]
struct PrefetchedArchives(BTreeMap<TaskId, (Instant, BTreeSet<Hash>)>);

impl PrefetchedArchives {
    /// Returns the hashes of the prefetched archives that must be kept.
    fn update(&mut self, work: &NodeWork) -> BTreeSet<Hash> {
        let mut listed: BTreeMap<TaskId, BTreeSet<Hash>> = BTreeMap::new();
        for archive in work.archives.iter().filter(|archive| archive.duty == ArchiveDuty::Prefetch)
        {
            listed.entry(archive.location.id.task).or_default().insert(archive.location.hash.0);
        }
        self.0.retain(|_, (listed_at, _)| listed_at.elapsed() < PREFETCH_RETENTION);
        self.0.extend(listed.into_iter().map(|(task, hashes)| (task, (Instant::now(), hashes))));
        self.0.values().flat_map(|(_, hashes)| hashes).copied().collect()
    }
}
