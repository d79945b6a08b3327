//! Decides which stored items go into a backup, and reads them from any coordinator. "Plan" here
//! means that list of items, not the scheduler's plan.
//!
//! The backup's summary distinguishes *unreadable* data, which should be in the backup, from
//! *omitted* data, which is left out on request or need not be kept.
//!
//! A *survey* collects the inventories of all coordinators. Each of its *rows* is one stored item,
//! with the coordinators that have it.
//!
//! A backup has two histories: the *attempt history*, which is what the attempt journal stores, and
//! the *history database* of finished jobs, metrics, usage and audit records.

use super::{BackupPlan, code_bundles_by_priority, undecryptable_secrets};
use crate::attempts::AttemptPage;
use crate::bundles::{CopyLabel, EvacuationMetadata};
use crate::member::LocalCoordinator;
use crate::replication::{
    self, Chunk, EVACUATED_COPY_VERSION, Item, ReplicationError, RetentionCache, Survey,
    SurveyedItem,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use yard_common::id::{AllocationId, MemberId};
use yard_coordinator_files::backup::{
    BackupSummary, DataKind, FetchError, FetchedChunk, ItemKey, PlannedItem,
};
use yard_core::state::State;

/// How many times a call to another coordinator is tried before that coordinator counts as
/// unreachable.
const READ_TRIES_MAX: usize = 3;

/// The data that a client has requested in a backup.
#[derive(Clone, Debug, Default)]
pub(crate) struct BackupScope {
    /// Whether to include the uploaded code of jobs.
    pub(crate) includes_code: bool,
    /// Whether to include the copies of outputs and logs.
    pub(crate) includes_copies: bool,
    /// Whether the backup may be completed although data is missing.
    pub(crate) allows_incomplete: bool,
    /// The ids of the sealing keys in the backup; `None` if the client did not request keys.
    pub(crate) key_ids: Option<BTreeSet<u64>>,
    /// For a scheduled backup, the time in its name.
    pub(crate) scheduled_wall_ms: Option<u64>,
}

/// Plans a backup of `state`: finds the coordinators that store each item, and brings this
/// coordinator's two histories up to date.
pub(crate) async fn plan_backup(
    coordinator: &Arc<LocalCoordinator>,
    state: &State,
    scope: &BackupScope,
) -> Result<BackupPlan, ReplicationError> {
    let survey = replication::survey(coordinator).await?;
    let unreachable_coordinators = survey.unreachable_coordinators().map(|(id, _)| id).collect();
    let mut coordinator_ids: Vec<MemberId> = coordinator.raft.peers().into_keys().collect();
    // Put this coordinator first.
    coordinator_ids.sort_by_key(|id| *id != coordinator.id);
    let mut plan = BackupPlan {
        allows_incomplete: scope.allows_incomplete,
        unreachable_coordinators,
        ..BackupPlan::default()
    };
    if scope.includes_code {
        plan.code = code_items(state, &survey.rows, &coordinator_ids);
    }
    plan.summary.omits_code = !scope.includes_code;
    if let Some(key_ids) = &scope.key_ids {
        let secret_names = undecryptable_secrets(state, |id| key_ids.contains(&id));
        if !secret_names.is_empty() {
            let reason = format!("no coordinator has the key of {}", secret_names.join(", "));
            plan.summary.unreadable.add(DataKind::SealingKeys, &reason, []);
        }
    }
    let is_reachable = |id: &&MemberId| !plan.unreachable_coordinators.contains(id);
    for id in coordinator_ids.iter().filter(|id| **id != coordinator.id).filter(is_reachable) {
        fetch_histories(coordinator, *id).await;
    }
    plan.attempt_pages = attempt_pages(coordinator, state);
    let history = &coordinator.history;
    let backlog_warning = history.wait_until_recorded().await;
    plan.history_database_pages = Some(crate::history::backup::database_pages(history));
    let health = history.health();
    // Report the gaps of the history database, however old they are.
    let since_wall_ms = 0;
    for reason in health
        .concern_descriptions()
        .chain(health.gap_warning(since_wall_ms))
        .chain(backlog_warning)
    {
        plan.summary.omitted.add(DataKind::Other, &reason, []);
    }
    if scope.includes_copies {
        add_copies(&mut plan, coordinator, state, &survey).await?;
        crate::bucket::pin_for_backup(coordinator, &mut plan, scope.scheduled_wall_ms).await;
    } else {
        record_omitted_copies(&mut plan.summary, state, &survey.rows)
    }
    for mut uncopied in replication::uncopied_outputs(coordinator, &survey).await? {
        let reason = if uncopied.is_confirmed {
            "no coordinator has one, so only the nodes have these outputs"
        } else {
            "no coordinator has one. Unless they are empty, the outputs are lost, or only on \
                 nodes that cannot be queried"
        };
        uncopied.jobs_with_outputs.retain(|job| state.jobs.contains(*job));
        if !uncopied.jobs_with_outputs.is_empty() {
            plan.summary.omitted.add(DataKind::Outputs, reason, uncopied.jobs_with_outputs);
        }
    }
    Ok(plan)
}

/// Copies the parts of the attempt history and of the history database that the coordinator `id`
/// has and this coordinator lacks.
async fn fetch_histories(coordinator: &Arc<LocalCoordinator>, id: MemberId) {
    // A failure is tolerated, because this coordinator's histories are normally complete already.
    // They lack parts only shortly after it has started.
    if let Err(error) = replication::merge_attempts(coordinator, id).await {
        tracing::debug!(%id, %error, "cannot fetch the attempt history for a backup");
    }
    if let Err(error) = crate::history::pull(coordinator.as_ref(), id).await {
        tracing::debug!(%id, error, "cannot fetch the job history for a backup");
    }
}

/// The code bundles to back up. `coordinator_ids` lists every coordinator, this one first.
fn code_items(
    state: &State,
    rows: &[SurveyedItem],
    coordinator_ids: &[MemberId],
) -> Vec<PlannedItem> {
    let rows: BTreeMap<&Item, &SurveyedItem> = rows.iter().map(|row| (&row.item, row)).collect();
    let own_id = coordinator_ids.first().copied().unwrap_or(MemberId(0));
    let mut items = Vec::new();
    for ((owner, manifest_hash), jobs_using_code) in code_bundles_by_priority(state) {
        let row = rows.get(&Item::Code(owner, manifest_hash));
        let is_required = !jobs_using_code.unfinished.is_empty();
        // Skip the expired code of finished jobs, which cannot be retried anyway.
        if !is_required && row.is_none() {
            continue;
        }
        let mut sources = row.map(|row| sources_of(row, own_id)).unwrap_or_default();
        if is_required {
            // The survey is newer than the state, so it may omit the code of a job that was removed
            // since. Try the other coordinators too.
            let other_coordinators: Vec<_> =
                coordinator_ids.iter().filter(|id| !sources.contains(id)).collect();
            sources.extend(other_coordinators);
        }
        let key = ItemKey::Code(owner, manifest_hash);
        let jobs = [jobs_using_code.unfinished, jobs_using_code.finished].concat();
        items.push(PlannedItem { key, owner, retention: None, jobs, sources, is_required });
    }
    items
}

/// The coordinators to read an item from, `own_id` first. Unreachable ones are listed only if no
/// reachable one has the item.
fn sources_of(row: &SurveyedItem, own_id: MemberId) -> Vec<MemberId> {
    let mut sources =
        if row.holders.is_empty() { &row.unreachable_holders } else { &row.holders }.clone();
    sources.sort_by_key(|id| *id != own_id);
    sources
}

/// The sources whose copy agrees with the retention record `retention`: both refer to the same
/// bucket object, or neither refers to one.
///
/// One coordinator may have a stub where another has the data. A backup that took the copy from one
/// and the retention record from the other would restore the wrong files.
async fn sources_matching(
    coordinator: &LocalCoordinator,
    cache: &mut RetentionCache,
    label: &CopyLabel,
    retention: &EvacuationMetadata,
    sources: Vec<MemberId>,
) -> Result<Vec<MemberId>, ReplicationError> {
    let expected_hash = retention.object.as_ref().map(|object| object.manifest_hash);
    let mut matching_sources = Vec::new();
    for source in sources {
        let record = cache.get_or_fetch(coordinator, source, label).await?;
        let object = record.and_then(|record| record.object);
        if object.map(|object| object.manifest_hash) == expected_hash {
            matching_sources.push(source);
        }
    }
    Ok(matching_sources)
}

/// The pages of the attempt history, without the records that are newer than `state` or whose job
/// is not in `state`.
fn attempt_pages(coordinator: &LocalCoordinator, state: &State) -> Vec<AttemptPage> {
    let mut pages = Vec::new();
    let mut next_id = AllocationId(0);
    loop {
        let AttemptPage { entries: mut records, has_more } =
            coordinator.attempts.page_from(next_id);
        let continue_after_id = records.last().map(|(id, _)| *id).filter(|_| has_more);
        records.retain(|(id, record)| {
            *id < state.allocations.next_id() && state.jobs.contains(record.job)
        });
        for (_, record) in &mut records {
            record.attempt_ends.retain(|end| end.ended_at.cluster_ms <= state.clock.cluster_ms);
        }
        if !records.is_empty() {
            pages.push(AttemptPage { entries: records, has_more });
        }
        let Some(last_id) = continue_after_id else { return pages };
        next_id = AllocationId(last_id.0 + 1);
    }
}

fn backup_key(item: &Item) -> Option<ItemKey> {
    match item {
        Item::Output(label) => Some(ItemKey::Copy(label.clone())),
        Item::Log(stream) => Some(ItemKey::Log(stream.job, stream.to_string())),
        Item::Key(_) | Item::Attempt(..) | Item::Code(..) => None,
    }
}

/// Whether the row is a copy whose files no node is sure to have: it does not expire with the
/// node's, or the node is not up.
fn is_only_on_coordinators(row: &SurveyedItem, state: &State) -> bool {
    let Item::Output(label) = &row.item else { return false };
    let node = state.nodes.get(label.node);
    row.version == EVACUATED_COPY_VERSION
        || node.is_none_or(|node| node.state != yard_common::state::NodeState::Up)
}

/// Adds the copies of outputs and logs to the plan, and records in its summary which are unreadable
/// or omitted.
async fn add_copies(
    plan: &mut BackupPlan,
    coordinator: &LocalCoordinator,
    state: &State,
    survey: &Survey,
) -> Result<(), ReplicationError> {
    // An evacuated copy is backed up with its retention record, which protects it from eviction.
    let mut retention_cache = RetentionCache::default();
    for row in &survey.rows {
        let Some(key) = backup_key(&row.item) else { continue };
        let Some(id) = key.job() else { continue };
        let job = state.jobs.get(id);
        let owner = match &key {
            ItemKey::Copy(label) => crate::stored_trees::owner_of(state, label),
            ItemKey::Code(..) | ItemKey::Log(..) => job.map(|job| job.owner),
        };
        let Some(owner) = owner else { continue };
        let mut sources = sources_of(row, coordinator.id);
        let mut retention = None;
        if let Some(damaged_on) = row.damaged_holders.first().filter(|_| sources.is_empty()) {
            plan.summary.unreadable.add(
                key.data_kind(),
                &format!("damaged on coordinator {damaged_on}"),
                [id],
            );
            plan.summary.unreadable_items.insert(key);
            continue;
        }
        if let ItemKey::Copy(label) = &key
            && row.version == EVACUATED_COPY_VERSION
        {
            for source in sources.iter().filter(|id| row.holders.contains(id)) {
                if retention.is_none() {
                    retention = retention_cache.get_or_fetch(coordinator, *source, label).await?;
                }
            }
            if let Some(record) = &retention
                && coordinator.output_copies.bucket().is_ok()
            {
                let cache = &mut retention_cache;
                sources = sources_matching(coordinator, cache, label, record, sources).await?;
            }
        }

        // An unfinished job may replace a checkpoint during the backup, so the absence of that
        // checkpoint is not a failure.
        let is_replaceable = key.data_kind() == DataKind::Checkpoints
            && job.is_some_and(|job| !job.state.is_terminal());
        let is_required = is_only_on_coordinators(row, state) && !is_replaceable;
        plan.outputs_and_logs.push(PlannedItem {
            key,
            owner,
            retention,
            jobs: vec![id],
            sources,
            is_required,
        });
    }
    for log_stream in &survey.excess_logs {
        let reason = "the oldest ones exceed the limits of one coordinator";
        plan.summary.omitted.add(DataKind::Logs, reason, log_stream.usage.jobs.iter().copied());
    }
    // Put checkpoints first, so that they are read before their jobs replace them. Next come the
    // items that only the coordinators have, and then those of the latest jobs, in case a restore
    // runs out of space.
    plan.outputs_and_logs.sort_by_key(|item| {
        let is_checkpoint = item.key.data_kind() == DataKind::Checkpoints;
        (!is_checkpoint, !item.is_required, std::cmp::Reverse(item.key.job()))
    });
    record_unlisted_copies(plan, coordinator.id, survey);
    Ok(())
}

/// Records in the summary which coordinators could not list their copies.
fn record_unlisted_copies(plan: &mut BackupPlan, own_id: MemberId, survey: &Survey) {
    let unreachable_ids: Vec<String> =
        plan.unreachable_coordinators.iter().map(MemberId::to_string).collect();
    match &unreachable_ids[..] {
        [] => {}
        // One unreachable coordinator is tolerated, since every item is normally stored on two.
        [only_id] if !plan.unreachable_coordinators.contains(&own_id) => {
            let reason =
                format!("those that only the unreachable coordinator {only_id} has, if any");
            plan.summary.omitted.add(DataKind::Other, &reason, []);
        }
        _ => {
            let causes =
                survey.unreachable_coordinators().map(|(id, reason)| format!("{id} ({reason})"));
            let causes = causes.collect::<Vec<String>>().join(", ");
            let reason = format!("those of the coordinators that cannot list them: {causes}");
            plan.summary.unreadable.add(DataKind::Other, &reason, []);
        }
    }
}

/// Records in the summary which data `--no-copies` omits.
fn record_omitted_copies(summary: &mut BackupSummary, state: &State, rows: &[SurveyedItem]) {
    let reason =
        "--no-copies leaves out outputs and logs. After a restore, only the nodes have them";
    summary.omitted.add(DataKind::Other, reason, []);
    let reason = "left out with --no-copies. A restore LOSES the files that no node still has";
    let irreplaceable_rows = rows.iter().filter(|row| is_only_on_coordinators(row, state));
    for key in irreplaceable_rows.filter_map(|row| backup_key(&row.item)) {
        summary.omitted.add(key.data_kind(), reason, key.job());
    }
}

/// Reads a chunk of an item from one coordinator. A coordinator that fails repeatedly is added to
/// `unreachable`, and is not tried again.
pub(crate) async fn fetch_chunk(
    coordinator: &LocalCoordinator,
    key: &ItemKey,
    source: MemberId,
    offset: u64,
    unreachable: &mut BTreeSet<MemberId>,
) -> Result<FetchedChunk, FetchError> {
    let item = match key {
        ItemKey::Code(owner, manifest_hash) => Item::Code(*owner, *manifest_hash),
        ItemKey::Copy(label) => Item::Output(label.clone()),
        ItemKey::Log(_, stream) => Item::Log(stream.parse().map_err(|_| FetchError::Absent)?),
    };
    let tries_max = if unreachable.contains(&source) { 0 } else { READ_TRIES_MAX };
    for _ in 0..tries_max {
        match replication::read_chunk(coordinator, source, &item, offset).await {
            Ok(chunk) if !chunk.is_found => return Err(FetchError::Absent),
            Ok(Chunk { offset, data, end, .. }) => return Ok(FetchedChunk { offset, data, end }),
            Err(ReplicationError::Disk(error)) if error.kind() == io::ErrorKind::NotFound => {
                return Err(FetchError::Absent);
            }
            Err(error) => {
                tracing::warn!(from = %source, %error, "cannot read a stored item for a backup");
                if source == coordinator.id {
                    return Err(FetchError::Damaged);
                }
            }
        }
    }
    unreachable.insert(source);
    Err(FetchError::Unreachable)
}
