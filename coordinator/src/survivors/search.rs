//! The leader's search for surviving checkpoints, in durable storage and on the nodes.
//!
//! The attempts of the restored jobs wait until the storage is scanned and all nodes have reported,
//! or until a timeout. The search continues after that, for the nodes that return later.

use super::{StoredPart, expiry_wall_ms};
use crate::bucket_index::local_copies;
use crate::bundles::{CopyLabel, EvacuationQuota};
use crate::checkpoint_copies;
use crate::limits::{SURVIVOR_IDLE_WAIT_MS, SURVIVOR_WAIT_MS_MAX};
use crate::member::LocalCoordinator;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use yard_common::id::NodeId;
use yard_common::state::NodeState;
use yard_coordinator_files::bucket::{BucketError, ObjectIndex};
use yard_core::checkpoints::{DurableStorage, PartId, Survivor, SurvivorSearch, SurvivorVerdict};
use yard_core::command::{Actor, ClusterCommand, Command};
use yard_core::limits::DURABLE_CHECKPOINTS_MAX;
use yard_core::state::State;

/// The pause between two rounds while attempts wait.
const WAITING_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two later rounds.
const INTERVAL: Duration = Duration::from_secs(2);
/// The delay before a failed scan of the storage is repeated.
const SCAN_RETRY_DELAY: Duration = Duration::from_secs(10);

type SearchError = Box<dyn Error + Send + Sync>;

/// Decides how long attempts wait.
struct Deadline {
    started_at: Instant,
    /// When the number of awaited nodes last fell, or a capture was last in progress.
    progressed_at: Instant,
    lowest_awaited_count: usize,
}

/// Runs until `stop` is cancelled.
pub(crate) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    stop.run_until_cancelled(search(&coordinator)).await;
    // Returning early would count as a failure of the leader.
    stop.cancelled().await;
}

async fn search(coordinator: &LocalCoordinator) {
    let is_waiting =
        |state: &State| state.checkpoints.survivor_search == Some(SurvivorSearch::Running);
    let mut deadline = Deadline::new(Instant::now());
    let first_new_node = coordinator.raft.state().1.nodes.next_id();
    let mut next_scan_at = Some(Instant::now());
    let mut proposed = BTreeMap::new();
    while is_waiting(&coordinator.raft.state().1)
        || coordinator.env.wall_ms() < expiry_wall_ms(coordinator.incarnation)
    {
        if next_scan_at.is_some_and(|at| at <= Instant::now()) {
            let problem = scan_storage(coordinator).await.err().map(|error| error.to_string());
            if let Some(problem) = &problem {
                tracing::warn!(problem, "cannot search for checkpoints from before the restore");
            }
            next_scan_at = problem.is_some().then(|| Instant::now() + SCAN_RETRY_DELAY);
            coordinator.survivors.found.lock().scan_problem = problem;
        }
        // Count the nodes before the adoption, so that it includes the reports of all others.
        let awaited_count = update_awaited_nodes(coordinator, first_new_node);
        let has_adopted_all = adopt_all(coordinator, &mut proposed).await;
        let is_done = awaited_count == 0 && next_scan_at.is_none() && has_adopted_all;
        if !is_waiting(&coordinator.raft.state().1) {
            sleep(INTERVAL).await;
            continue;
        }
        if coordinator.survivors.found.lock().offers.is_capturing() {
            deadline.progressed_at = Instant::now();
        }
        if is_done || deadline.has_passed(awaited_count, Instant::now()) {
            tracing::info!(awaited_count, "restored jobs no longer wait for newer checkpoints");
            // After a failure, the next round proposes the command again.
            let _ = propose(coordinator, ClusterCommand::FinishSurvivorSearch).await;
        }
        sleep(WAITING_INTERVAL).await;
    }
    *coordinator.survivors.found.lock() = Default::default();
}

impl Deadline {
    fn new(now: Instant) -> Deadline {
        Deadline { started_at: now, progressed_at: now, lowest_awaited_count: usize::MAX }
    }

    fn has_passed(&mut self, awaited_count: usize, now: Instant) -> bool {
        if awaited_count < self.lowest_awaited_count {
            self.lowest_awaited_count = awaited_count;
            self.progressed_at = now;
        }
        now >= self.progressed_at + Duration::from_millis(SURVIVOR_IDLE_WAIT_MS)
            || now >= self.started_at + Duration::from_millis(SURVIVOR_WAIT_MS_MAX)
    }
}

/// Records and counts the nodes that have not reported yet, or whose copies cannot be read yet.
fn update_awaited_nodes(coordinator: &LocalCoordinator, first_new_node: NodeId) -> usize {
    let (_, state) = coordinator.raft.state();
    let mut found = coordinator.survivors.found.lock();
    let awaited = state.nodes.iter().filter(|(id, node)| {
        let is_readable = matches!(node.state, NodeState::Up | NodeState::Suspect);
        let has_reported = found.on_nodes.get(id).is_some_and(|report| !report.has_unsaved_parts);
        // A node whose agent has never connected has no checkpoints.
        let has_connected = node.inventory.capabilities.is_some();
        *id < first_new_node && has_connected && !(is_readable && has_reported)
    });
    found.awaited_nodes = awaited.map(|(id, _)| id).collect();
    found.awaited_nodes.len()
}

/// Finds the durable copies on this coordinator's disk, and then those in the bucket.
async fn scan_storage(coordinator: &LocalCoordinator) -> Result<(), SearchError> {
    let survivors = &coordinator.survivors;
    let copies = local_copies(coordinator).await?;
    let (_, state) = coordinator.raft.state();
    let mut stored = Vec::new();
    let mut jobs_without_records = BTreeSet::new();
    let local_labels: BTreeSet<&CopyLabel> = copies.iter().map(|copy| &copy.label).collect();
    for copy in &copies {
        let Some(id) = copy.label.checkpoint_part() else { continue };
        let storage = match copy.retention.object {
            Some(_) => DurableStorage::Bucket,
            None => DurableStorage::Coordinators,
        };
        if let Some(record) = copy.part_record() {
            if copy.shared_labels().iter().all(|label| local_labels.contains(label)) {
                stored.push(StoredPart { record, storage, indexes: Vec::new() });
            }
        } else if checkpoint_copies::is_dropped(&state, &copy.label)
            && state.may_need_part_from_before_restore(id)
        {
            jobs_without_records.insert(id.task.job);
        }
    }
    survivors.found.lock().jobs_without_records = jobs_without_records;
    survivors.found.lock().stored = stored;
    let Ok(bucket) = coordinator.output_copies.bucket() else { return Ok(()) };
    let mut entries = bucket.list_indexes().await?;
    entries.retain(|entry| {
        entry.is_checkpoint
            && entry.incarnation < coordinator.incarnation
            && !survivors.is_job_removed(&state, entry.job)
    });
    let all_indexes: Vec<_> =
        bucket.read_indexes(entries).await?.into_iter().map(Arc::new).collect();
    let by_label: BTreeMap<_, _> =
        all_indexes.iter().map(|index| (&index.copy.label, index)).collect();
    let to_part = |index: &Arc<ObjectIndex>| {
        let record = index.copy.part_record()?;
        let mut indexes = vec![Arc::clone(index)];
        for label in index.copy.shared_labels() {
            match by_label.get(&label) {
                Some(shared) => indexes.push(Arc::clone(shared)),
                None if local_labels.contains(&label) => {}
                None => return None,
            }
        }
        Some(StoredPart { record, storage: DurableStorage::Bucket, indexes })
    };
    survivors.found.lock().stored.extend(all_indexes.iter().filter_map(to_part));
    Ok(())
}

/// Adds the survivors to the state, except those in `proposed`, to which it adds them. Returns
/// false if that failed for one.
async fn adopt_all(
    coordinator: &LocalCoordinator,
    proposed: &mut BTreeMap<(PartId, u64), Survivor>,
) -> bool {
    let (_, state) = coordinator.raft.state();
    let mut survivors = coordinator.survivors.list(&state);
    survivors.retain(|survivor| {
        let verdict = state.survivor_verdict(survivor);
        matches!(verdict, SurvivorVerdict::Adoptable | SurvivorVerdict::Listed)
    });
    let mut has_adopted_all = true;
    for of_task in survivors.chunk_by(|a, b| a.record.id.task == b.record.id.task) {
        // The older ones serve as fallbacks. They come first, because the state accepts only a
        // checkpoint that is newer than all that it has known.
        for survivor in &of_task[of_task.len().saturating_sub(DURABLE_CHECKPOINTS_MAX)..] {
            let key = survivor.record.checkpoint_key();
            if proposed.get(&key) == Some(survivor) {
                continue;
            }
            if let Err(error) = adopt(coordinator, survivor).await {
                let task = survivor.record.id.task;
                tracing::warn!(%task, %error, "cannot adopt a checkpoint from before the restore");
                has_adopted_all = false;
            } else {
                proposed.insert(key, survivor.clone());
            }
        }
    }
    has_adopted_all
}

async fn adopt(coordinator: &LocalCoordinator, survivor: &Survivor) -> Result<(), SearchError> {
    let key = survivor.record.checkpoint_key();
    let is_of_checkpoint = |part: &StoredPart| part.record.checkpoint_key() == key;
    let indexes: Vec<Arc<ObjectIndex>> = {
        let found = coordinator.survivors.found.lock();
        let parts = found.stored.iter().filter(|part| is_of_checkpoint(part));
        parts.flat_map(|part| part.indexes.clone()).collect()
    };
    for index in indexes {
        let result = rebuild_stub(coordinator, &index).await;
        let bucket_error =
            result.as_ref().err().and_then(|error| error.downcast_ref::<BucketError>());
        if matches!(bucket_error, Some(BucketError::Damaged(_))) {
            // The next round tries the checkpoint without this copy.
            let mut found = coordinator.survivors.found.lock();
            found.stored.retain(|part| !part.indexes.contains(&index));
            found.damaged.push(survivor.record.clone());
        }
        result?;
    }
    propose(coordinator, ClusterCommand::AdoptCheckpoint(Box::new(survivor.clone()))).await?;
    // The state now tracks these copies. If one turns out to be lost, it must not be added again.
    coordinator.survivors.found.lock().stored.retain(|part| !is_of_checkpoint(part));
    let task = survivor.record.id.task;
    tracing::info!(%task, step = survivor.record.step(), "found a checkpoint after the restore");
    Ok(())
}

/// Stores the stub of an object, unless this coordinator has its copy.
async fn rebuild_stub(
    coordinator: &LocalCoordinator,
    index: &ObjectIndex,
) -> Result<(), SearchError> {
    let store = &coordinator.output_copies;
    let copy = index.copy.clone();
    if let Some(object) = &index.copy.retention.object
        && store.describe_copy(copy.label.clone()).await?.is_none()
    {
        let files = store.bucket()?.read_stub_files(object, &index.checksums).await?;
        let label_and_retention = (copy.label, copy.retention);
        store.store_stub(copy.owner, files, label_and_retention, EvacuationQuota::All).await?;
    }
    Ok(())
}

async fn propose(
    coordinator: &LocalCoordinator,
    command: ClusterCommand,
) -> Result<(), SearchError> {
    let outcome = coordinator.raft.propose(Actor::Leader, None, &Command::Cluster(command)).await?;
    outcome.map(drop).map_err(|rejection| rejection.to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_returning_node_extends_the_wait_up_to_a_limit() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut deadline = Deadline::new(start);
        assert!(!deadline.has_passed(9, start));
        assert!(!deadline.has_passed(8, at(SURVIVOR_IDLE_WAIT_MS - 1)));
        assert!(!deadline.has_passed(8, at(2 * SURVIVOR_IDLE_WAIT_MS - 2)));
        assert!(deadline.has_passed(8, at(2 * SURVIVOR_IDLE_WAIT_MS - 1)));
        assert!(!deadline.has_passed(7, at(SURVIVOR_WAIT_MS_MAX - 1)));
        assert!(deadline.has_passed(6, at(SURVIVOR_WAIT_MS_MAX)));
    }
}
