//! Copies one item from another coordinator to this one.
//!
//! Repairs may overlap. So a pull takes the lock of its item kind, and then checks what is still
//! missing: files that several code bundles share are transferred only once.

use super::ReplicationError;
use super::inventory::{Entry, LogExtent};
use super::item::{EVACUATED, Item, Kind};
use super::source::{self, Archive, Head, Pins, address};
use super::survey::{Presence, Row, Survey};
use crate::limits::REPAIR_CALL_FAILURES_MAX;
use crate::log_replicas::{Piece, StreamId};
use crate::member::Member;
use crate::member::attempts::Noted;
use crate::packs::{Label, TreeId};
use crate::peers::PeerError;
use crate::secrets;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use yard_common::id::{AllocationId, MemberId};

/// The state that one repair keeps about the coordinators that it pulls from.
#[derive(Default)]
pub(super) struct Pass {
    pins: Pins,
    /// The coordinators whose attempt records were merged.
    merged: BTreeSet<MemberId>,
    /// Consecutive failed calls to each source. A hung source must not cost a timeout for every
    /// item.
    failures: BTreeMap<MemberId, usize>,
}

impl Pass {
    fn is_down(&self, id: MemberId) -> bool {
        self.failures.get(&id).is_some_and(|count| *count >= REPAIR_CALL_FAILURES_MAX)
    }

    fn record(&mut self, id: MemberId, outcome: &Result<(), ReplicationError>) {
        let count = self.failures.entry(id).or_default();
        *count = if matches!(outcome, Err(ReplicationError::Peer(..))) { *count + 1 } else { 0 };
    }
}

/// Pulls an item from the first of its holders that delivers it.
pub(super) async fn item(
    member: &Member,
    survey: &Survey,
    row: &Row,
    sources: &mut Pass,
) -> Result<(), ReplicationError> {
    let _pull_lock = member.replication.lanes[row.item.kind() as usize].lock().await;
    let mut outcome = Ok(());
    for holder in row.holders.iter().copied() {
        if sources.is_down(holder) {
            outcome = Err(ReplicationError::Peer(holder, PeerError::Late));
            continue;
        }
        outcome = match &row.item {
            Item::Key(id) => secrets::fetch(member, *id).await.map(drop).map_err(Into::into),
            Item::Attempt(_, id) => attempt(member, holder, (*id, row.version), sources).await,
            Item::Code(owner, tree) => {
                let used_wall_ms = (!row.need.is_required).then_some(row.used_wall_ms);
                code(member, holder, (*owner, *tree), used_wall_ms).await
            }
            Item::Output(label) => {
                output(member, holder, survey, (row, label), &mut sources.pins).await
            }
            Item::Log(stream) => log(member, holder, (row, *stream), survey.own_version(row)).await,
        };
        sources.record(holder, &outcome);
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Pulls the code of a job that is being submitted.
pub(super) async fn required_code(
    member: &Member,
    tree: TreeId,
    holders: &[MemberId],
) -> Result<(), ReplicationError> {
    let _pull_lock = member.replication.lanes[Kind::Code as usize].lock().await;
    let mut outcome = Ok(());
    for holder in holders {
        outcome = code(member, *holder, tree, None).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Pulls a code bundle. `used_wall_ms` is given for the code of finished jobs: the copy then keeps
/// that time of last use, and evicts no other bundle.
async fn code(
    member: &Member,
    from: MemberId,
    (owner, tree): TreeId,
    used_wall_ms: Option<u64>,
) -> Result<(), ReplicationError> {
    let bundles = &member.packs;
    if !bundles.whole_trees([(owner, tree)].into()).await?.is_empty() {
        return Ok(());
    }
    let item = Item::Code(owner, tree);
    let mut archive = Archive::new(member, from, &item);
    let Head { list: file_list, contents, ranges } = archive.head().await?;
    let missing_positions = match used_wall_ms {
        Some(_) => bundles.absent(owner, contents.clone()).await?,
        None => bundles.missing(owner, contents.clone()).await?,
    };
    let mut missing_contents = Vec::new();
    let mut missing_ranges = Vec::new();
    for position in missing_positions {
        missing_contents.push(contents[position as usize]);
        missing_ranges.push(ranges[position as usize].clone());
    }
    let upload = match used_wall_ms {
        Some(last_used_wall_ms) => {
            bundles
                .begin_replica(owner, file_list, missing_contents, None, None, last_used_wall_ms)
                .await?
        }
        None => bundles.begin(owner, file_list, missing_contents, None).await?,
    };
    archive.copy(missing_ranges, upload).await
}

async fn output(
    member: &Member,
    from: MemberId,
    survey: &Survey,
    (row, label): (&Row, &Label),
    pins: &mut Pins,
) -> Result<(), ReplicationError> {
    let is_evacuated = row.version == EVACUATED;
    let local_copy = member.outputs.describe(label.clone()).await?;
    if local_copy.is_some_and(|(_, pin, _)| pin.is_some() || !is_evacuated) {
        return Ok(());
    }
    // The job may have been removed since the survey.
    let job_exists = {
        let (_, state) = member.raft.state();
        state.jobs.contains(label.job)
    };
    let owner = survey.state.jobs.get(label.job).map(|job| job.owner);
    let Some(owner) = owner.filter(|_| job_exists) else { return Ok(()) };
    let pin = if is_evacuated {
        Some(pins.get(member, from, label).await?.ok_or(ReplicationError::NoCopy(from))?)
    } else {
        None
    };
    let mut archive = Archive::new(member, from, &row.item);
    let Head { list: file_list, contents, ranges } = archive.head().await?;
    let label = Some(label.clone());
    let last_used_wall_ms = row.used_wall_ms;
    let upload = member
        .outputs
        .begin_replica(owner, file_list, contents, label, pin, last_used_wall_ms)
        .await?;
    archive.copy(ranges, upload).await
}

/// Extends the local replica of a log stream up to the end offset that the survey found.
async fn log(
    member: &Member,
    from: MemberId,
    (row, stream): (&Row, StreamId),
    local_version: u64,
) -> Result<(), ReplicationError> {
    let local = LogExtent::of_version(local_version);
    let target = LogExtent::of_version(row.version);
    let mut offset = if local.head_len < target.head_len { local.head_len } else { local.end };
    while offset < target.end {
        let chunk = source::read(member, from, &row.item, offset).await?;
        if chunk.data.is_empty() || chunk.offset < offset {
            return Err(ReplicationError::NoCopy(from));
        }
        offset = chunk.offset.saturating_add(chunk.data.len() as u64);
        let piece = Piece { stream, offset: chunk.offset, data: chunk.data };
        if !member.log_replicas.take_replica(piece, row.used_wall_ms).await {
            return Err(io::Error::other("the disk for log copies is full or has failed").into());
        }
    }
    if let Some(end) = source::read(member, from, &row.item, offset).await?.end {
        member.log_replicas.finish(vec![(stream, end)]).await;
    }
    Ok(())
}

/// Pulls an attempt record by merging all records of the source, including those that are too old
/// for the survey. Each source is merged only once per repair, because the record stays absent if
/// its job was removed.
async fn attempt(
    member: &Member,
    from: MemberId,
    (id, version): (AllocationId, u64),
    sources: &mut Pass,
) -> Result<(), ReplicationError> {
    let local_version =
        member.attempts.record(id).map(|record| Entry::of_attempt(id, &record).version);
    if local_version.is_none_or(|local_version| local_version < version)
        && !sources.merged.contains(&from)
    {
        merge_attempts(member, from).await?;
        sources.merged.insert(from);
    }
    Ok(())
}

/// Fetches the names of removed nodes that the local attempt records lack. The version of a record
/// cannot reveal missing names, because coordinators of all releases must compute the same version.
pub(super) async fn node_names(member: &Member, survey: &Survey) {
    let Some(last_unnamed_allocation) = member.attempts.unnamed() else { return };
    let mut is_complete = true;
    for (id, site) in survey.sites.iter().filter(|(id, _)| **id != member.id) {
        let is_reachable = !matches!(site.presence, Presence::Unreachable { .. });
        is_complete &= is_reachable && merge_attempts(member, *id).await.is_ok();
    }
    if is_complete {
        member.attempts.names_were_fetched(last_unnamed_allocation);
    }
}

/// Merges all attempt records of another coordinator into those of this one.
pub(crate) async fn merge_attempts(
    member: &Member,
    from: MemberId,
) -> Result<(), ReplicationError> {
    let mut next_page = Some(AllocationId(0));
    while let Some(page_start) = next_page {
        let mut records;
        (records, next_page) = attempt_page(member, from, page_start).await?;
        // Do not resurrect the records of a removed job.
        let (_, state) = member.raft.state();
        records.retain(|(_, record)| state.jobs.contains(record.job));
        member.attempts.told(records);
    }
    Ok(())
}

/// Fetches one page of another coordinator's attempt records, and the start of the next page.
pub(super) async fn attempt_page(
    member: &Member,
    from: MemberId,
    page_start: AllocationId,
) -> Result<(Vec<Noted>, Option<AllocationId>), ReplicationError> {
    let page = member.peers.recall(from, &address(member, from)?, page_start).await;
    let page = page.map_err(|error| ReplicationError::Peer(from, error))?;
    let last_id = page
        .noted
        .last()
        .map(|(id, _)| *id)
        .filter(|last_id| page.has_more && *last_id >= page_start);
    Ok((page.noted, last_id.map(|last_id| AllocationId(last_id.0 + 1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_failed_calls_rule_out_a_source() {
        let mut sources = Pass::default();
        let id = MemberId(2);
        let timed_out = Err(ReplicationError::Peer(id, PeerError::Late));
        for answer in [Ok(()), Err(ReplicationError::NoCopy(id))] {
            (1..REPAIR_CALL_FAILURES_MAX).for_each(|_| sources.record(id, &timed_out));
            sources.record(id, &answer);
            assert!(!sources.is_down(id));
        }
        (0..REPAIR_CALL_FAILURES_MAX).for_each(|_| sources.record(id, &timed_out));
        assert!(sources.is_down(id) && !sources.is_down(MemberId(3)));
    }
}
