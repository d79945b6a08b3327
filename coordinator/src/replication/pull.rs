//! Copies one item from another coordinator to this one.
//!
//! Repairs may overlap. So a pull takes the turn of its kind, and first checks what is still
//! missing: files that several code bundles share are transferred once.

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

/// What one repair has learned about its sources.
#[derive(Default)]
pub(super) struct Pass {
    pins: Pins,
    /// The coordinators whose attempt records were merged.
    merged: BTreeSet<MemberId>,
    /// Consecutive failed calls. A coordinator that hangs must not cost a timeout for each item.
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
    pass: &mut Pass,
) -> Result<(), ReplicationError> {
    let _turn = member.replication.lanes[row.item.kind() as usize].lock().await;
    let mut outcome = Ok(());
    for from in row.holders.iter().copied() {
        if pass.is_down(from) {
            outcome = Err(ReplicationError::Peer(from, PeerError::Late));
            continue;
        }
        outcome = match &row.item {
            Item::Key(id) => secrets::fetch(member, *id).await.map(drop).map_err(Into::into),
            Item::Attempt(_, id) => attempt(member, from, (*id, row.version), pass).await,
            Item::Code(owner, tree) => {
                let used_wall_ms = (!row.need.is_required).then_some(row.used_wall_ms);
                code(member, from, (*owner, *tree), used_wall_ms).await
            }
            Item::Output(label) => output(member, from, survey, (row, label), &mut pass.pins).await,
            Item::Log(stream) => log(member, from, (row, *stream), survey.own_version(row)).await,
        };
        pass.record(from, &outcome);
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
    let _turn = member.replication.lanes[Kind::Code as usize].lock().await;
    let mut outcome = Ok(());
    for from in holders {
        outcome = code(member, *from, tree, None).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// With a time of use, the code belongs to finished jobs: it keeps that time, and evicts nothing.
async fn code(
    member: &Member,
    from: MemberId,
    (owner, tree): TreeId,
    used_wall_ms: Option<u64>,
) -> Result<(), ReplicationError> {
    let packs = &member.packs;
    if !packs.whole_trees([(owner, tree)].into()).await?.is_empty() {
        return Ok(());
    }
    let item = Item::Code(owner, tree);
    let mut archive = Archive::new(member, from, &item);
    let Head { list, contents, ranges } = archive.head().await?;
    let missing = match used_wall_ms {
        Some(_) => packs.absent(owner, contents.clone()).await?,
        None => packs.missing(owner, contents.clone()).await?,
    };
    let mut wanted = Vec::new();
    let mut wanted_ranges = Vec::new();
    for at in missing {
        wanted.push(contents[at as usize]);
        wanted_ranges.push(ranges[at as usize].clone());
    }
    let upload = match used_wall_ms {
        Some(used) => packs.begin_replica(owner, list, wanted, None, None, used).await?,
        None => packs.begin(owner, list, wanted, None).await?,
    };
    archive.copy(wanted_ranges, upload).await
}

async fn output(
    member: &Member,
    from: MemberId,
    survey: &Survey,
    (row, label): (&Row, &Label),
    pins: &mut Pins,
) -> Result<(), ReplicationError> {
    let is_evacuated = row.version == EVACUATED;
    let own = member.outputs.describe(label.clone()).await?;
    if own.is_some_and(|(_, pin, _)| pin.is_some() || !is_evacuated) {
        return Ok(());
    }
    // The job may have been removed since the survey.
    let is_wanted = member.raft.state().1.jobs.contains(label.job);
    let owner = survey.state.jobs.get(label.job).map(|job| job.owner);
    let Some(owner) = owner.filter(|_| is_wanted) else { return Ok(()) };
    let pin = if is_evacuated {
        Some(pins.get(member, from, label).await?.ok_or(ReplicationError::NoCopy(from))?)
    } else {
        None
    };
    let mut archive = Archive::new(member, from, &row.item);
    let Head { list, contents, ranges } = archive.head().await?;
    let label = Some(label.clone());
    let used = row.used_wall_ms;
    let upload = member.outputs.begin_replica(owner, list, contents, label, pin, used).await?;
    archive.copy(ranges, upload).await
}

/// Continues the local copy, whose version is `own`, up to the end that the survey has found.
async fn log(
    member: &Member,
    from: MemberId,
    (row, stream): (&Row, StreamId),
    own: u64,
) -> Result<(), ReplicationError> {
    let own = LogExtent::of_version(own);
    let wanted = LogExtent::of_version(row.version);
    let mut at = if own.head_len < wanted.head_len { own.head_len } else { own.end };
    while at < wanted.end {
        let chunk = source::read(member, from, &row.item, at).await?;
        if chunk.data.is_empty() || chunk.offset < at {
            return Err(ReplicationError::NoCopy(from));
        }
        at = chunk.offset.saturating_add(chunk.data.len() as u64);
        let piece = Piece { stream, offset: chunk.offset, data: chunk.data };
        if !member.log_replicas.take_replica(piece, row.used_wall_ms).await {
            return Err(io::Error::other("the disk for log copies is full or has failed").into());
        }
    }
    if let Some(end) = source::read(member, from, &row.item, at).await?.end {
        member.log_replicas.finish(vec![(stream, end)]).await;
    }
    Ok(())
}

/// Fetches all records of a coordinator, including those that are too old for the survey. It does
/// so only once: the record may still be absent afterwards, because its job was removed.
async fn attempt(
    member: &Member,
    from: MemberId,
    (id, version): (AllocationId, u64),
    pass: &mut Pass,
) -> Result<(), ReplicationError> {
    let own = member.attempts.record(id).map(|record| Entry::of_attempt(id, &record).version);
    if own.is_none_or(|own| own < version) && !pass.merged.contains(&from) {
        merge_attempts(member, from).await?;
        pass.merged.insert(from);
    }
    Ok(())
}

/// Fetches the names of removed nodes that the attempt records lack. The version of a record does
/// not count names, because coordinators of all releases must compute the same one.
pub(super) async fn node_names(member: &Member, survey: &Survey) {
    let Some(unnamed) = member.attempts.unnamed() else { return };
    let mut is_complete = true;
    for (id, site) in survey.sites.iter().filter(|(id, _)| **id != member.id) {
        let is_reachable = !matches!(site.presence, Presence::Unreachable { .. });
        is_complete &= is_reachable && merge_attempts(member, *id).await.is_ok();
    }
    if is_complete {
        member.attempts.names_were_fetched(unnamed);
    }
}

/// Merges all attempt records of another coordinator into those of this one.
pub(crate) async fn merge_attempts(
    member: &Member,
    from: MemberId,
) -> Result<(), ReplicationError> {
    let mut next = Some(AllocationId(0));
    while let Some(first) = next {
        let mut records;
        (records, next) = attempt_page(member, from, first).await?;
        // The records of a removed job must not come back.
        let (_, state) = member.raft.state();
        records.retain(|(_, record)| state.jobs.contains(record.job));
        member.attempts.told(records);
    }
    Ok(())
}

/// One page of another coordinator's attempt records, and where the next one begins.
pub(super) async fn attempt_page(
    member: &Member,
    from: MemberId,
    first: AllocationId,
) -> Result<(Vec<Noted>, Option<AllocationId>), ReplicationError> {
    let page = member.peers.recall(from, &address(member, from)?, first).await;
    let page = page.map_err(|error| ReplicationError::Peer(from, error))?;
    let last = page.noted.last().map(|(id, _)| *id).filter(|last| page.has_more && *last >= first);
    Ok((page.noted, last.map(|last| AllocationId(last.0 + 1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_failed_calls_rule_out_a_source() {
        let mut pass = Pass::default();
        let id = MemberId(2);
        let late = Err(ReplicationError::Peer(id, PeerError::Late));
        for answer in [Ok(()), Err(ReplicationError::NoCopy(id))] {
            (1..REPAIR_CALL_FAILURES_MAX).for_each(|_| pass.record(id, &late));
            pass.record(id, &answer);
            assert!(!pass.is_down(id));
        }
        (0..REPAIR_CALL_FAILURES_MAX).for_each(|_| pass.record(id, &late));
        assert!(pass.is_down(id) && !pass.is_down(MemberId(3)));
    }
}
