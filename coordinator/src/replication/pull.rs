//! Copies one item of stored data from another coordinator to this one: a sealing key, job code, an
//! output copy, a log replica or an attempt record.
//!
//! Several *repairs*, the passes that fetch the items that this coordinator lacks, may run
//! concurrently. So a pull first takes the lock of its item kind, and only then checks what is
//! still missing. That way, files that several code bundles share are transferred only once.

use super::ReplicationError;
use super::inventory::{InventoryEntry, LogExtent};
use super::item::{EVACUATED_COPY_VERSION, Item, ItemKind};
use super::keys;
use super::source::{self, ArchiveHeader, ArchiveReader, RetentionCache, coordinator_address};
use super::survey::{InventoryStatus, Survey, SurveyedItem};
use crate::attempts::AllocationEntry;
use crate::bundles::{CopyLabel, TreeId};
use crate::limits::REPLICATION_CALL_FAILURES_MAX;
use crate::log_replicas::{ReplicaPiece, StreamId};
use crate::member::LocalCoordinator;
use crate::peers::PeerError;
use crate::stored_trees;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use yard_common::id::{AllocationId, MemberId};
use yard_coordinator_files::bundles::{EvacuationQuota, NewCopy};

/// The coordinators that one repair pulls from: their failures, and data fetched from them.
#[derive(Default)]
pub(super) struct PullSources {
    /// The retention records of the sources' evacuated copies. Such a record protects its copy from
    /// eviction.
    retentions: RetentionCache,
    /// The coordinators whose attempt records were merged.
    merged_sources: BTreeSet<MemberId>,
    /// Consecutive failed calls to each source. After too many, the source is skipped, so that a
    /// hung source does not cost a timeout for every item.
    consecutive_failures: BTreeMap<MemberId, usize>,
}

impl PullSources {
    fn is_down(&self, id: MemberId) -> bool {
        self.consecutive_failures
            .get(&id)
            .is_some_and(|count| *count >= REPLICATION_CALL_FAILURES_MAX)
    }

    fn record_outcome(&mut self, id: MemberId, outcome: &Result<(), ReplicationError>) {
        let count = self.consecutive_failures.entry(id).or_default();
        *count = if matches!(outcome, Err(ReplicationError::Peer(..))) { *count + 1 } else { 0 };
    }
}

/// Pulls an item from the first of its holders that delivers it.
pub(super) async fn pull_item(
    local: &LocalCoordinator,
    survey: &Survey,
    surveyed: &SurveyedItem,
    sources: &mut PullSources,
) -> Result<(), ReplicationError> {
    let _pull_lock = local.replication.pull_locks[surveyed.item.kind() as usize].lock().await;
    let mut outcome = Ok(());
    for holder in surveyed.holders.iter().copied() {
        if sources.is_down(holder) {
            outcome = Err(ReplicationError::Peer(holder, PeerError::Timeout));
            continue;
        }
        outcome = match &surveyed.item {
            Item::Key(id) => {
                keys::fetch_and_store_key(local, *id).await.map(drop).map_err(Into::into)
            }
            Item::Attempt(_, id) => {
                pull_attempt(local, holder, (*id, surveyed.version), sources).await
            }
            Item::Code(owner, manifest_hash) => {
                let code_use = if surveyed.usage.is_required {
                    CodeUse::Required
                } else {
                    CodeUse::FinishedJobsOnly { last_used_wall_ms: surveyed.last_used_wall_ms }
                };
                pull_code(local, holder, (*owner, *manifest_hash), code_use).await
            }
            Item::Output(label) => {
                pull_output(local, holder, (surveyed, label), &mut sources.retentions).await
            }
            Item::Log(stream) => {
                pull_log(local, holder, (surveyed, *stream), survey.local_version(surveyed)).await
            }
        };
        sources.record_outcome(holder, &outcome);
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Pulls the code of a job that is being submitted.
pub(super) async fn pull_required_code(
    local: &LocalCoordinator,
    tree_id: TreeId,
    holders: &[MemberId],
) -> Result<(), ReplicationError> {
    let _pull_lock = local.replication.pull_locks[ItemKind::Code as usize].lock().await;
    let mut outcome = Ok(());
    for holder in holders {
        outcome = pull_code(local, *holder, tree_id, CodeUse::Required).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Which jobs use the code that is pulled.
#[derive(Clone, Copy)]
enum CodeUse {
    /// An unfinished job needs the code. Files that are already stored here are verified, and are
    /// pulled again if they are damaged.
    Required,
    /// Only finished jobs use the code. The copy keeps this time of last use, and evicts no other
    /// bundle.
    FinishedJobsOnly { last_used_wall_ms: u64 },
}

/// Pulls a code bundle.
async fn pull_code(
    local: &LocalCoordinator,
    from: MemberId,
    (owner, manifest_hash): TreeId,
    code_use: CodeUse,
) -> Result<(), ReplicationError> {
    let bundles = &local.code_bundles;
    if !bundles.find_complete_trees([(owner, manifest_hash)].into()).await?.is_empty() {
        return Ok(());
    }
    let item = Item::Code(owner, manifest_hash);
    let mut archive = ArchiveReader::new(local, from, &item);
    let ArchiveHeader { manifest_bytes, manifest, data_offset } = archive.read_header().await?;
    let contents = manifest.contents();
    let ranges = contents.iter().scan(data_offset, |end, content| {
        let start = std::mem::replace(end, end.saturating_add(content.len));
        Some(start..*end)
    });
    let ranges: Vec<_> = ranges.collect();
    let missing_positions = match code_use {
        CodeUse::FinishedJobsOnly { .. } => bundles.find_missing(owner, contents.clone()).await?,
        CodeUse::Required => bundles.verify_and_find_missing(owner, contents.clone()).await?,
    };
    let mut missing_contents = Vec::new();
    let mut missing_ranges = Vec::new();
    for position in missing_positions {
        missing_contents.push(contents[position as usize]);
        missing_ranges.push(ranges[position as usize].clone());
    }
    let mut upload = match code_use {
        CodeUse::FinishedJobsOnly { last_used_wall_ms } => {
            bundles
                .begin_replica(owner, manifest_bytes, missing_contents, last_used_wall_ms)
                .await?
        }
        CodeUse::Required => bundles.begin_upload(owner, manifest_bytes, missing_contents).await?,
    };
    let mut ranges = source::join_adjacent(missing_ranges);
    while let Some(data) = archive.read_next(&mut ranges).await? {
        upload.write(data).await?;
    }
    Ok(upload.finish().await?)
}

async fn pull_output(
    local: &LocalCoordinator,
    from: MemberId,
    (surveyed, label): (&SurveyedItem, &CopyLabel),
    retentions: &mut RetentionCache,
) -> Result<(), ReplicationError> {
    let is_evacuated = surveyed.version == EVACUATED_COPY_VERSION;
    let local_copy = local.output_copies.describe_copy(label.clone()).await?;
    // An existing local copy is replaced only if it is an ordinary one (it has no retention record)
    // and the source's copy is an evacuated one.
    if local_copy.is_some_and(|(_, retention, _)| retention.is_some() || !is_evacuated) {
        return Ok(());
    }
    // The job may have been removed since the survey.
    let (_, state) = local.raft.state();
    let Some(owner) = stored_trees::owner_of(&state, label) else { return Ok(()) };
    let retention = if is_evacuated {
        Some(
            retentions
                .get_or_fetch(local, from, label)
                .await?
                .ok_or(ReplicationError::NoCopy(from))?,
        )
    } else {
        None
    };
    let copy = NewCopy {
        owner,
        label: label.clone(),
        retention,
        quota: EvacuationQuota::All,
        stored_wall_ms: Some(surveyed.last_used_wall_ms),
        may_share: stored_trees::may_share_segments(&state),
    };
    pull_tree(local, from, &surveyed.item, copy).await
}

/// Stores the copy `item` of another coordinator as `copy`. Reads only the missing segments.
pub(super) async fn pull_tree(
    local: &LocalCoordinator,
    from: MemberId,
    item: &Item,
    copy: NewCopy,
) -> Result<(), ReplicationError> {
    let mut archive = ArchiveReader::new(local, from, item);
    let ArchiveHeader { manifest_bytes, manifest, data_offset } = archive.read_header().await?;
    let mut upload = local.output_copies.begin_tree(copy, manifest_bytes, manifest).await?;
    let ranges = upload.missing_ranges().into_iter();
    let ranges = ranges.map(|range| data_offset + range.start..data_offset + range.end);
    let mut ranges = source::join_adjacent(ranges.collect());
    while let Some(data) = archive.read_next(&mut ranges).await? {
        upload.write(data).await?;
    }
    Ok(upload.finish().await?)
}

/// Extends the local replica of a log stream up to the end offset that the survey found. Also
/// records the stream's final size, if the source knows it.
async fn pull_log(
    local: &LocalCoordinator,
    from: MemberId,
    (surveyed, stream): (&SurveyedItem, StreamId),
    local_version: u64,
) -> Result<(), ReplicationError> {
    let local_extent = LogExtent::from_version(local_version);
    let target_extent = LogExtent::from_version(surveyed.version);
    // A replica has a head and a tail. If the local head is incomplete, continue it. Otherwise
    // continue at the end of the tail.
    let mut offset = if local_extent.head_len < target_extent.head_len {
        local_extent.head_len
    } else {
        local_extent.end_offset
    };
    while offset < target_extent.end_offset {
        let chunk = source::read_chunk(local, from, &surveyed.item, offset).await?;
        if chunk.data.is_empty() || chunk.offset < offset {
            return Err(ReplicationError::NoCopy(from));
        }
        offset = chunk.offset.saturating_add(chunk.data.len() as u64);
        let piece = ReplicaPiece { stream, offset: chunk.offset, data: chunk.data };
        if !local.log_replicas.store_from_peer(piece, surveyed.last_used_wall_ms).await {
            return Err(io::Error::other("the disk for log copies is full or has failed").into());
        }
    }
    if let Some(end) = source::read_chunk(local, from, &surveyed.item, offset).await?.end {
        local.log_replicas.record_ends(vec![(stream, end)]).await;
    }
    Ok(())
}

/// Pulls an attempt record by merging all records of the source, including those that are too old
/// for the survey.
///
/// Each source is merged only once per repair. Otherwise every record of a removed job would cause
/// another merge: a merge skips these records, so they remain missing.
async fn pull_attempt(
    local: &LocalCoordinator,
    from: MemberId,
    (id, version): (AllocationId, u64),
    sources: &mut PullSources,
) -> Result<(), ReplicationError> {
    let local_version = local
        .attempts
        .get_record(id)
        .map(|record| InventoryEntry::for_allocation_record(id, &record).version);
    if local_version.is_none_or(|local_version| local_version < version)
        && !sources.merged_sources.contains(&from)
    {
        merge_attempts(local, from).await?;
        sources.merged_sources.insert(from);
    }
    Ok(())
}

/// Fetches the names of removed nodes that the local attempt records lack. A survey cannot detect
/// missing names: a record's version does not count them, since coordinators of all releases must
/// compute the same version.
pub(super) async fn pull_node_names(local: &LocalCoordinator, survey: &Survey) {
    let Some(last_unnamed_allocation) = local.attempts.latest_with_missing_names() else { return };
    let mut are_all_merged = true;
    let other_coordinators = survey.status_by_coordinator.iter().filter(|(id, _)| **id != local.id);
    for (id, status) in other_coordinators {
        let is_reachable = !matches!(status.inventory_status, InventoryStatus::Unreachable { .. });
        are_all_merged &= is_reachable && merge_attempts(local, *id).await.is_ok();
    }
    if are_all_merged {
        local.attempts.mark_names_fetched(last_unnamed_allocation);
    }
}

/// Merges all attempt records of another coordinator into those of this one.
pub(crate) async fn merge_attempts(
    local: &LocalCoordinator,
    from: MemberId,
) -> Result<(), ReplicationError> {
    let mut next_page_start = Some(AllocationId(0));
    while let Some(page_start) = next_page_start {
        let mut records;
        (records, next_page_start) = fetch_attempt_page(local, from, page_start).await?;
        // Do not resurrect the records of a removed job.
        let (_, state) = local.raft.state();
        records.retain(|(_, record)| state.jobs.contains(record.job));
        local.attempts.merge_entries(records);
    }
    Ok(())
}

/// Fetches one page of another coordinator's attempt records, and the start of the next page.
async fn fetch_attempt_page(
    local: &LocalCoordinator,
    from: MemberId,
    page_start: AllocationId,
) -> Result<(Vec<AllocationEntry>, Option<AllocationId>), ReplicationError> {
    let page = local
        .peers
        .read_attempt_journal(from, &coordinator_address(local, from)?, page_start)
        .await;
    let page = page.map_err(|error| ReplicationError::Peer(from, error))?;
    let last_id = page
        .entries
        .last()
        .map(|(id, _)| *id)
        .filter(|last_id| page.has_more && *last_id >= page_start);
    Ok((page.entries, last_id.map(|last_id| AllocationId(last_id.0 + 1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_down_only_after_consecutive_failed_calls() {
        let mut sources = PullSources::default();
        let id = MemberId(2);
        let timed_out = Err(ReplicationError::Peer(id, PeerError::Timeout));
        for outcome in [Ok(()), Err(ReplicationError::NoCopy(id))] {
            (1..REPLICATION_CALL_FAILURES_MAX).for_each(|_| sources.record_outcome(id, &timed_out));
            sources.record_outcome(id, &outcome);
            assert!(!sources.is_down(id));
        }
        (0..REPLICATION_CALL_FAILURES_MAX).for_each(|_| sources.record_outcome(id, &timed_out));
        assert!(sources.is_down(id) && !sources.is_down(MemberId(3)));
    }
}
