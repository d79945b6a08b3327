//! Summarizes a survey for `yard cluster status`. A survey is a table of which coordinator has
//! which stored item: it has a row ([`SurveyedItem`]) for each item, and a [`CoordinatorStatus`]
//! for each coordinator.

use super::inventory::{BUCKET_PROBLEM_KEY, HISTORY_PROBLEM_PREFIX, UNUSED_CHECKPOINTS_KEY};
use super::item::ItemKind;
use super::plan::{ReplicationHealth, replication_health};
use super::repair::SURVEY_PAUSE_FACTOR;
use super::survey::{
    CoordinatorStatus, InventoryStatus, Scope, Survey, SurveyedItem, survey_with_timeout,
};
use super::{ReplicationError, uncopied};
use crate::env::run_blocking;
use crate::limits::AFFECTED_NAMES_MAX;
use crate::member::LocalCoordinator;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use yard_common::id::{JobId, MemberId};
use yard_proto::v1;

/// A summary is cached only if its survey has at least this many rows. A smaller survey is cheap
/// enough to be repeated for every call.
const CACHED_ROWS_MIN: usize = 5_000;
/// The longest time for which a summary is reused.
const CACHE_LIFETIME_MAX: Duration = Duration::from_secs(30);

/// The last summary, with the time at which it expires. Caching keeps a polling client from making
/// a large cluster spend all its time on surveys.
#[derive(Default)]
pub(super) struct StatusCache(tokio::sync::Mutex<Option<(Instant, v1::ReplicationStatusResponse)>>);

/// Reports how well the stored data is replicated.
pub(crate) async fn replication_status(
    coordinator: &Arc<LocalCoordinator>,
) -> Result<v1::ReplicationStatusResponse, ReplicationError> {
    let requested_at = Instant::now();
    let mut cache = coordinator.replication.status_cache.0.lock().await;
    if let Some((_, status)) = cache.as_ref().filter(|(expires_at, _)| requested_at < *expires_at) {
        return Ok(status.clone());
    }
    let started_at = Instant::now();
    let survey =
        survey_with_timeout(coordinator, Scope::All, coordinator.timeouts.quick_request()).await?;
    let is_large = survey.rows.len() >= CACHED_ROWS_MIN;
    // The jobs that probably have outputs of which no coordinator has a copy.
    let uncopied_jobs = uncopied::jobs_likely_uncopied(coordinator, &survey).await?;
    let summarize = move || Ok::<_, ReplicationError>(summarize_survey(&survey, &uncopied_jobs));
    let status = run_blocking(&*coordinator.env, summarize).await?;
    // Cache the summary of a large survey, for a multiple of the time that the survey took.
    let cache_lifetime =
        if is_large { started_at.elapsed() * SURVEY_PAUSE_FACTOR } else { Duration::ZERO };
    *cache = Some((Instant::now() + cache_lifetime.min(CACHE_LIFETIME_MAX), status.clone()));
    Ok(status)
}

fn summarize_survey(
    survey: &Survey,
    uncopied_jobs: &BTreeSet<JobId>,
) -> v1::ReplicationStatusResponse {
    let summarize_kind = |kind: ItemKind| {
        let mut item_count = 0;
        let mut under_replicated_rows = vec![];
        let mut unavailable_rows = vec![];
        let mut lost_rows = vec![];
        for row in survey.rows.iter().filter(|row| row.item.kind() == kind) {
            item_count += 1;
            match replication_health(row, &survey.status_by_coordinator) {
                ReplicationHealth::Replicated => {}
                ReplicationHealth::UnderReplicated => under_replicated_rows.push(row),
                ReplicationHealth::Unavailable => unavailable_rows.push(row),
                ReplicationHealth::Lost => lost_rows.push(row),
            }
        }
        v1::StoredKind {
            name: kind.name().into(),
            noun: kind.noun().into(),
            items: item_count,
            under_replicated: Some(affected_data_of_rows(&under_replicated_rows)),
            unavailable: Some(affected_data_of_rows(&unavailable_rows)),
            lost: Some(affected_data_of_rows(&lost_rows)),
        }
    };
    let members = survey
        .status_by_coordinator
        .iter()
        .map(|(id, status)| coordinator_summary(survey, *id, status));
    v1::ReplicationStatusResponse {
        kinds: ItemKind::ALL.map(summarize_kind).into(),
        members: members.collect(),
        uncopied: Some(summarize_affected_jobs(uncopied_jobs)),
        ..v1::ReplicationStatusResponse::default()
    }
}

fn coordinator_summary(
    survey: &Survey,
    id: MemberId,
    status: &CoordinatorStatus,
) -> v1::MemberStorage {
    let is_missing = |row: &&SurveyedItem| {
        let is_required_and_available = row.usage.is_required && !row.holders.is_empty();
        is_required_and_available && status.is_reachable() && !row.holders.contains(&id)
    };
    let missing_rows: Vec<&SurveyedItem> = survey.rows.iter().filter(is_missing).collect();
    let history_problems =
        status.problems.iter().filter(|(key, _)| key.starts_with(HISTORY_PROBLEM_PREFIX));
    let mut problems = status.problems.clone();
    let bucket_problem = problems.remove(BUCKET_PROBLEM_KEY).unwrap_or_default();
    let unused_checkpoints = problems.remove(UNUSED_CHECKPOINTS_KEY).unwrap_or_default();
    v1::MemberStorage {
        member_id: id.0,
        unreachable: match &status.inventory_status {
            InventoryStatus::Unreachable { reason, .. } => reason.clone(),
            InventoryStatus::Listed => String::new(),
        },
        lacks_required: Some(affected_data_of_rows(&missing_rows)),
        problems: problems.into_values().collect(),
        bucket_problem,
        unused_checkpoints: unused_checkpoints.lines().map(String::from).collect(),
        history_problems: history_problems.map(|(_, problem)| problem.clone()).collect(),
    }
}

/// Counts jobs, and lists the ids of the first [`AFFECTED_NAMES_MAX`].
pub(crate) fn summarize_affected_jobs(jobs: &BTreeSet<JobId>) -> v1::AffectedData {
    v1::AffectedData {
        jobs: jobs.len() as u64,
        job_ids: jobs.iter().take(AFFECTED_NAMES_MAX).map(|job| job.0).collect(),
        ..v1::AffectedData::default()
    }
}

/// Counts the items in `rows`, and the jobs and secrets that depend on them. Lists the first
/// [`AFFECTED_NAMES_MAX`] jobs and secrets.
pub(super) fn affected_data_of_rows(rows: &[&SurveyedItem]) -> v1::AffectedData {
    let jobs: BTreeSet<u64> = rows.iter().flat_map(|row| &row.usage.jobs).map(|id| id.0).collect();
    let secrets: BTreeSet<&String> = rows.iter().flat_map(|row| &row.usage.secrets).collect();
    v1::AffectedData {
        items: rows.len() as u64,
        jobs: jobs.len() as u64,
        job_ids: jobs.into_iter().take(AFFECTED_NAMES_MAX).collect(),
        secrets: secrets.len() as u64,
        secret_names: secrets.into_iter().take(AFFECTED_NAMES_MAX).cloned().collect(),
    }
}
