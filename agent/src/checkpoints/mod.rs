//! Managed checkpoints on a node (docs/adr/checkpoints.md): their shared state, and access to their
//! files.
//!
//! - `directory`: an assignment's checkpoint directory, and the program that reads and writes it.
//! - `adoption`: begins to track an assignment whose ranks already run.
//! - `watch`: announces saves, and the files that follow them.
//! - `download`: reads archives in chunks, from this node, other nodes or durable storage.
//!
//! `session::checkpoints` captures and copies checkpoints. `staging::checkpoint` restores one
//! before an attempt, and delays the attempt's end until its last one is copied.

pub(crate) mod adoption;
mod directory;
pub(crate) mod download;
pub(crate) mod watch;

pub(crate) use directory::{CheckpointDirectory, report_event, run_archive_program};
pub(crate) use yard_core::checkpoints::to_cause;

use crate::checkpoint_store::{ArchiveStore, NewArchives};
use crate::cluster::{Cluster, link};
use crate::limits::CHUNK_DOWNLOADS_MAX;
use download::Progress;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot};
use tokio::time::sleep;
use yard_agent_base::paths::Paths;
use yard_convert::wire::Payload;
use yard_core::agent::AssignmentId;
use yard_core::checkpoints::{
    CheckpointEvent, NodeWork, PartEvent, PartId, PartLocation, PartRecord,
};
use yard_proto::internal::ReportCheckpointEventRequest;
use yard_runtime::digest::Hash;

/// The delay before an event is sent again, if no coordinator has accepted it.
const REPORT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The node's state of managed checkpoints, which the agent's modules share.
#[derive(Debug)]
pub(crate) struct NodeCheckpoints {
    /// The parts that this node must capture, copy or keep; `None` until the leader has sent them.
    pub(crate) work: tokio::sync::watch::Sender<Option<NodeWork>>,
    pub(crate) store: Arc<ArchiveStore>,
    /// Allows only one prefetch of an archive at a time.
    pub(crate) prefetch_permits: Semaphore,
    /// Limits the chunks that all downloads have in transit.
    download_permits: Semaphore,
    /// The progress of the restores and other downloads of assignments, by the name of their stage.
    downloads: parking_lot::Mutex<BTreeMap<(AssignmentId, String), Weak<Progress>>>,
    pub(crate) new_survivor_tx: mpsc::Sender<NewSurvivor>,
    pub(crate) new_survivor_rx: Mutex<mpsc::Receiver<NewSurvivor>>,
}

/// A part that was captured after a restore, on its way to the node's index of archives.
pub(crate) struct NewSurvivor {
    pub(crate) record: PartRecord,
    pub(crate) archive: NewArchives,
    /// Dropped once the part is in the index.
    pub(crate) done_tx: oneshot::Sender<()>,
}

impl NodeCheckpoints {
    pub(crate) fn new(paths: &Paths) -> Arc<NodeCheckpoints> {
        let store = Arc::new(ArchiveStore::new(paths.checkpoint_archives()));
        let (new_survivor_tx, new_survivor_rx) = mpsc::channel(1);
        Arc::new(NodeCheckpoints {
            work: tokio::sync::watch::Sender::new(None),
            store,
            prefetch_permits: Semaphore::new(1),
            download_permits: Semaphore::new(CHUNK_DOWNLOADS_MAX),
            downloads: parking_lot::Mutex::default(),
            new_survivor_tx,
            new_survivor_rx: Mutex::new(new_survivor_rx),
        })
    }

    /// Begins to publish the progress of an assignment's stage, until the result is dropped.
    pub(crate) fn track_download(&self, id: AssignmentId, stage: &str) -> Arc<Progress> {
        let progress = Arc::default();
        let mut downloads = self.downloads.lock();
        downloads.retain(|_, progress| progress.strong_count() > 0);
        downloads.insert((id, stage.into()), Arc::downgrade(&progress));
        progress
    }

    /// The finished and the total bytes of an assignment's stage.
    pub(crate) fn download_progress(&self, id: AssignmentId, stage: &str) -> Option<(u64, u64)> {
        let progress = self.downloads.lock().get(&(id, stage.into()))?.upgrade()?;
        let Progress { done_bytes, total_bytes } = &*progress;
        Some((done_bytes.load(Ordering::Relaxed), total_bytes.load(Ordering::Relaxed)))
    }

    /// Deletes this node's copy of an archive. Returns the event that reports its loss, unless the
    /// node is not listed as a holder.
    pub(crate) fn discard_copy(
        &self,
        node_name: &str,
        archive: &PartLocation,
        cause: &str,
    ) -> Option<PartEvent> {
        let cause = format!("node {node_name}: {cause}");
        tracing::warn!(task = %archive.id.task, cause, "cannot read a copy of a checkpoint");
        self.store.discard(&archive.hash.0);
        let holder = archive.holders.iter().find(|holder| *holder.name == *node_name)?;
        Some(PartEvent::CopyLost { holder: Some(holder.node), cause: to_cause(&cause) })
    }

    /// A part that has no durable copy yet, and for which this machine must not be deleted.
    pub(crate) fn part_blocking_deletion(&self) -> Option<PartLocation> {
        let work = self.work.borrow();
        let archive = work.as_ref()?.archives.iter().find(|archive| archive.blocks_vm_deletion)?;
        Some(archive.location.clone())
    }

    /// Whether the part `id` is being captured, and all ranks of its attempt have exited.
    pub(crate) fn have_ranks_exited(&self, id: PartId) -> bool {
        let work = self.work.borrow();
        let mut captures = work.iter().flat_map(|work| &work.captures);
        captures.any(|capture| capture.part == id && capture.have_ranks_exited)
    }

    /// The current location of a part; `None` unless `work` lists its archive.
    pub(crate) fn location_of(&self, id: PartId) -> Option<PartLocation> {
        let work = self.work.borrow();
        let archive = work.as_ref()?.archives.iter().find(|archive| archive.location.id == id)?;
        Some(archive.location.clone())
    }

    /// The shared archives of the part that precedes `id`, if this node holds it. Older ones do not
    /// count: the preceding part may be gone because one of them was found damaged.
    pub(crate) fn shared_archives_before(&self, id: PartId) -> Vec<Hash> {
        let previous = self.location_of(PartId { number: id.number.saturating_sub(1), ..id });
        previous.iter().flat_map(|part| &part.shared).map(|shared| shared.hash.0).collect()
    }

    /// Waits until `work` lists the named node as a holder of a part, and returns that location.
    pub(crate) async fn wait_until_holder(&self, id: PartId, node_name: &str) -> PartLocation {
        let mut work_rx = self.work.subscribe();
        loop {
            if let Some(location) = self.location_of(id)
                && location.holders.iter().any(|holder| &*holder.name == node_name)
            {
                return location;
            }
            work_rx.changed().await.expect("`self` owns the sender");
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
    while let Err(cause) = link::call_any_coordinator_leader_first(cluster, &call).await {
        tracing::warn!(cause, "cannot report an event of a checkpoint");
        sleep(REPORT_RETRY_DELAY).await;
    }
}

pub(crate) async fn report_part_event(cluster: &Cluster, part: PartId, event: PartEvent) {
    report(cluster, CheckpointEvent::Part(part, event)).await;
}
