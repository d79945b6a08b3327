//! Runs *repairs*, in the background and on request. In a repair, this coordinator pulls the stored
//! items that the replication plan assigns to it. This is unrelated to the repair of a gang.
//!
//! A repair starts with a *survey*, which has the status of each coordinator and a *row* for each
//! stored item. A row lists the coordinators that have a copy of the item. An item is *required* if
//! jobs cannot start without it. A *leaving* coordinator is one that is being removed.

use super::inventory::wait_for_applied_index;
use super::item::{Item, ItemKind, code_of_unfinished_jobs};
use super::plan::pull_targets;
use super::pull::PullSources;
use super::source::coordinator_address;
use super::survey::{Scope, Survey, SurveyedItem, survey, survey_with_timeout};
use super::{ReplicationError, pull, recopy};
use crate::env::run_blocking;
use crate::limits::REPLICATION_ITEM_FAILURES_MAX;
use crate::member::LocalCoordinator;
use futures_util::future::{join, join_all, join3};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use yard_common::id::{LogIndex, MemberId};
use yard_proto::internal::{RepairRequest, RepairResponse};
use yard_runtime::backoff::Backoff;

/// The time between two repairs when nothing triggers one, in milliseconds.
pub(super) const REPAIR_INTERVAL_MS: u64 = 5 * 60 * 1_000;
/// The delays after repairs that failed, or that could not reach a coordinator.
pub(super) const RETRY_BACKOFF: Backoff = Backoff::new(1_000, REPAIR_INTERVAL_MS);
/// How often to check whether the membership has changed since the last repair.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a survey, as a multiple of the time that the survey took. It limits the share of
/// time that is spent on surveys.
pub(super) const SURVEY_PAUSE_FACTOR: u32 = 4;

/// Runs three background loops until the coordinator stops. They delete expired code and output
/// copies, run repairs, and request lost copies from nodes.
pub(crate) async fn run(local: Arc<LocalCoordinator>, stop: CancellationToken) {
    let background_loops = async {
        // Before the coordinator has caught up, its state may lack items that are needed.
        if local.catch_up.subscribe().wait_for(|is_done| *is_done).await.is_err() {
            return;
        }
        let retention_loop = async {
            loop {
                if let Err(error) = apply_retention(&local).await {
                    tracing::warn!(%error, "cannot delete expired code and output copies");
                }
                sleep(Duration::from_millis(REPAIR_INTERVAL_MS)).await;
            }
        };
        let ((), (), ()) = join3(retention_loop, repair_loop(&local), recopy::run(&local)).await;
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = background_loops => {}
    }
}

/// Deletes expired code and output copies. Code that is still in use is kept.
async fn apply_retention(local: &LocalCoordinator) -> Result<(), ReplicationError> {
    let (_, state) = local.raft.state();
    let find_in_use = move || Ok::<_, io::Error>(code_of_unfinished_jobs(&state));
    local.code_bundles.collect_garbage(run_blocking(&*local.env, find_in_use).await?).await?;
    Ok(local.output_copies.remove_expired_copies().await?)
}

/// Runs a repair at the start, after damage, after a change of the membership, on request, and
/// periodically. Never returns.
async fn repair_loop(local: &Arc<LocalCoordinator>) {
    let code_damaged = local.code_bundles.damage_signal();
    let output_damaged = local.output_copies.damage_signal();
    let log_damaged = local.log_replicas.damage_signal();
    // Signals that this coordinator has missed log entries, and so may lack attempt records.
    let mut attempt_gaps_rx = local.attempts.watch_missed_data();
    let mut backoff = RETRY_BACKOFF;
    let mut should_wake_others = true;
    loop {
        let membership_index = local.raft.membership_index();
        let is_complete = run_background_repair(local, should_wake_others).await;
        let delay = if is_complete {
            backoff = RETRY_BACKOFF;
            Duration::from_millis(REPAIR_INTERVAL_MS)
        } else {
            backoff.next_delay(local.env.random())
        };
        let membership_changed = async {
            while local.raft.membership_index() == membership_index {
                sleep(MEMBERSHIP_POLL_INTERVAL).await;
            }
        };
        should_wake_others = tokio::select! {
            biased;
            () = code_damaged.notified() => true,
            () = output_damaged.notified() => {
                local.replication.damage_found.notify_one();
                true
            }
            () = log_damaged.notified() => true,
            Ok(()) = attempt_gaps_rx.changed() => true,
            () = membership_changed => true,
            () = sleep(delay) => true,
            // If another coordinator requested the repair, do not request repairs from others in
            // turn. Otherwise two coordinators that cannot store an item would wake each other
            // forever.
            () = local.replication.repair_requested.notified() => false,
        };
    }
}

/// Runs one survey and repair. Returns false if the repair failed or a coordinator was unreachable.
/// In both cases the repair should be repeated soon.
async fn run_background_repair(local: &Arc<LocalCoordinator>, should_wake_others: bool) -> bool {
    let is_only_coordinator = local.raft.peers().len() < 2;
    if is_only_coordinator {
        local.replication.repair_errors.lock().clear();
        return true;
    }
    let started_at = Instant::now();
    let survey = match survey(local).await {
        Ok(survey) => survey,
        Err(error) => {
            tracing::warn!(%error, "cannot check the replication of stored data");
            return false;
        }
    };
    let pause = started_at.elapsed() * SURVEY_PAUSE_FACTOR;
    let wake_if_requested = async {
        if should_wake_others {
            wake_others(local, &survey).await;
        }
    };
    let leaving = None;
    let (pull_result, ()) =
        join(pull_assigned_items(local, &survey, leaving), wake_if_requested).await;
    let is_complete = pull_result.is_ok() && survey.unreachable_coordinators().next().is_none();
    drop(survey);
    sleep(pause.min(Duration::from_millis(REPAIR_INTERVAL_MS))).await;
    is_complete
}

/// Starts a repair on each other coordinator that has copies to pull.
async fn wake_others(local: &Arc<LocalCoordinator>, survey: &Survey) {
    let leaving = None;
    let mut target_ids = BTreeSet::new();
    for row in survey.rows.iter().filter(|row| !row.usage.is_attempt_running) {
        target_ids.extend(pull_targets(row, &survey.status_by_coordinator, leaving));
    }
    target_ids.remove(&local.id);
    for id in target_ids {
        let request = RepairRequest { in_background: true, ..RepairRequest::default() };
        if let Err(error) = request_repair(local, id, request).await {
            tracing::debug!(%id, %error, "cannot start a repair on a coordinator");
        }
    }
}

/// Pulls the items that the replication plan assigns to this coordinator. Returns the first
/// failure.
async fn pull_assigned_items(
    local: &LocalCoordinator,
    survey: &Survey,
    leaving: Option<MemberId>,
) -> Result<(), ReplicationError> {
    let pulls_by_kind =
        ItemKind::ALL.map(|kind| pull_assigned_items_of_kind(local, survey, leaving, kind));
    let (results, ()) = join(join_all(pulls_by_kind), pull::pull_node_names(local, survey)).await;
    results.into_iter().collect()
}

async fn pull_assigned_items_of_kind(
    local: &LocalCoordinator,
    survey: &Survey,
    leaving: Option<MemberId>,
    kind: ItemKind,
) -> Result<(), ReplicationError> {
    let mut assigned_rows: Vec<&SurveyedItem> = Vec::new();
    for row in &survey.rows {
        if row.item.kind() == kind
            && pull_targets(row, &survey.status_by_coordinator, leaving).contains(&local.id)
        {
            assigned_rows.push(row);
        }
    }
    // Pull the most important items first, in case space runs out: required items, then items that
    // only the leaving coordinator has.
    assigned_rows.sort_by_key(|row| {
        let has_other_copy = row.holders.iter().any(|id| Some(*id) != leaving);
        (!row.usage.is_required, has_other_copy)
    });
    let mut sources = PullSources::default();
    let mut pulled_count = 0;
    let mut first_error = None;
    // Count failures per owner, so that one user's full quota does not block the items of others.
    let mut failures_by_owner: BTreeMap<_, usize> = BTreeMap::new();
    for row in assigned_rows {
        let consecutive_failures = failures_by_owner.entry(row.usage.owner).or_default();
        if *consecutive_failures >= REPLICATION_ITEM_FAILURES_MAX {
            continue;
        }
        match pull::pull_item(local, survey, row, &mut sources).await {
            Ok(()) => {
                pulled_count += 1;
                *consecutive_failures = 0;
            }
            Err(error) => {
                first_error.get_or_insert(error);
                *consecutive_failures += 1;
            }
        }
    }
    if pulled_count > 0 {
        tracing::info!(kind = kind.name(), items = pulled_count, "replicated stored data");
    }
    let mut repair_errors = local.replication.repair_errors.lock();
    let Some(error) = first_error else {
        repair_errors.remove(&kind);
        return Ok(());
    };
    if repair_errors.insert(kind, error.to_string()) != Some(error.to_string()) {
        tracing::warn!(kind = kind.name(), %error, "cannot replicate stored data; retrying");
    }
    Err(error)
}

/// Asks a coordinator to repair its copies. Waits until the repair has finished, unless
/// `request.in_background` is set.
pub(super) async fn request_repair(
    local: &Arc<LocalCoordinator>,
    id: MemberId,
    mut request: RepairRequest,
) -> Result<RepairResponse, ReplicationError> {
    let (applied_index, _) = local.raft.state();
    request.applied_index = applied_index.0;
    if id == local.id {
        return Ok(serve_repair(local, request).await);
    }
    let response = local.peers.request_repair(id, &coordinator_address(local, id)?, request).await;
    response.map_err(|error| ReplicationError::Peer(id, error))
}

/// Serves a repair request.
pub(crate) async fn serve_repair(
    local: &Arc<LocalCoordinator>,
    request: RepairRequest,
) -> RepairResponse {
    let mut response = RepairResponse::default();
    if request.in_background {
        local.replication.repair_requested.notify_one();
    } else if let Err(error) =
        run_requested_repair(local, &request, &mut response.is_verified).await
    {
        response.problem = error.to_string();
    }
    response
}

/// Runs a requested repair. Sets `is_verified` once the local copies are verified, even if a later
/// step fails.
async fn run_requested_repair(
    local: &Arc<LocalCoordinator>,
    request: &RepairRequest,
    is_verified: &mut bool,
) -> Result<(), ReplicationError> {
    wait_for_applied_index(local, LogIndex(request.applied_index)).await?;
    let leaving = (request.leaving_member_id != 0).then_some(MemberId(request.leaving_member_id));
    let scope = if request.required_only { Scope::Required } else { Scope::All };
    let mut survey = survey_with_timeout(local, scope, local.timeouts.leader_request()).await?;
    if let Some(leaving) = leaving.filter(|_| request.verify) {
        // Copy the records of the leaving coordinator's history database.
        crate::history::pull(local.as_ref(), leaving).await.map_err(ReplicationError::Message)?;
        let is_intact = verify_shared_copies(local, &survey, leaving).await?;
        *is_verified = true;
        if !is_intact {
            survey = survey_with_timeout(local, scope, local.timeouts.leader_request()).await?;
        }
    }
    // Fail if the local inventory could not be listed. The plan would then assign nothing to this
    // coordinator, although it may lack every item.
    if let Some((_, reason)) = survey.unreachable_coordinators().find(|(id, _)| *id == local.id) {
        return Err(ReplicationError::Message(reason.into()));
    }
    pull_assigned_items(local, &survey, leaving).await?;
    // A required item was originally stored on a majority, so it is provably lost only if a
    // majority has responded without it.
    let has_responded =
        |id| survey.status_by_coordinator.get(&id).is_some_and(|status| status.is_reachable());
    let is_required_item_missing =
        survey.rows.iter().any(|row| row.usage.is_required && row.holders.is_empty());
    if is_required_item_missing && !survey.state.membership.is_majority(has_responded) {
        Err(ReplicationError::NoQuorum)
    } else {
        Ok(())
    }
}

/// Verifies the local copies of the items that a leaving coordinator also has, because the local
/// copy may become the only one. If the leaving coordinator is unreachable, verifies all local
/// copies. A copy that is found damaged counts as missing from then on. Returns whether all were
/// intact.
async fn verify_shared_copies(
    local: &LocalCoordinator,
    survey: &Survey,
    leaving: MemberId,
) -> Result<bool, ReplicationError> {
    let is_leaving_reachable =
        survey.status_by_coordinator.get(&leaving).is_some_and(|status| status.is_reachable());
    let mut is_intact = true;
    for row in &survey.rows {
        if !row.holders.contains(&local.id)
            || (is_leaving_reachable && !row.holders.contains(&leaving))
        {
            continue;
        }
        is_intact &= match &row.item {
            Item::Code(owner, manifest_hash) => {
                local.code_bundles.verify_tree((*owner, *manifest_hash)).await?
            }
            Item::Output(label) => local.output_copies.verify_copy(label.clone()).await?,
            Item::Log(stream) => local.log_replicas.verify(*stream).await,
            // Listing the inventory has already read the keys, and attempt records are in memory.
            Item::Key(_) | Item::Attempt(..) => true,
        };
    }
    Ok(is_intact)
}
