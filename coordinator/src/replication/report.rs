//! Summarizes a survey for `yard cluster status`.

use super::inventory::HISTORY_KIND;
use super::item::Kind;
use super::plan::{Health, health};
use super::repair::SURVEY_PAUSE_FACTOR;
use super::survey::{Presence, Row, Scope, Site, Survey, survey_within};
use super::{ReplicationError, uncopied};
use crate::env::run_blocking;
use crate::limits::AFFECTED_NAMES_MAX;
use crate::member::Member;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use yard_common::id::{JobId, MemberId};
use yard_proto::v1;

/// A survey of fewer items is cheap enough to be repeated for every call.
const CACHED_ROWS_MIN: usize = 5_000;
/// The longest time for which a summary is reused.
const CACHED_MAX: Duration = Duration::from_secs(30);

/// The last summary, and until when it is reused. This limits the share of time that a polling
/// client makes a large cluster spend on surveys.
#[derive(Default)]
pub(super) struct Cache(tokio::sync::Mutex<Option<(Instant, v1::ReplicationStatusResponse)>>);

/// How well the stored data is replicated.
pub(crate) async fn status(
    member: &Arc<Member>,
) -> Result<v1::ReplicationStatusResponse, ReplicationError> {
    let asked = Instant::now();
    let mut cache = member.replication.status.0.lock().await;
    if let Some((_, status)) = cache.as_ref().filter(|(until, _)| asked < *until) {
        return Ok(status.clone());
    }
    let began = Instant::now();
    let survey = survey_within(member, Scope::All, member.timeouts.answer()).await?;
    let is_large = survey.rows.len() >= CACHED_ROWS_MIN;
    let uncopied = uncopied::suspected(member, &survey).await?;
    let summarize = move || Ok::<_, ReplicationError>(summary(&survey, &uncopied));
    let status = run_blocking(&*member.env, summarize).await?;
    let pause = if is_large { began.elapsed() * SURVEY_PAUSE_FACTOR } else { Duration::ZERO };
    *cache = Some((Instant::now() + pause.min(CACHED_MAX), status.clone()));
    Ok(status)
}

fn summary(survey: &Survey, uncopied: &BTreeSet<JobId>) -> v1::ReplicationStatusResponse {
    let kind = |kind: Kind| {
        let mut items = 0;
        let mut under = vec![];
        let mut unavailable = vec![];
        let mut lost = vec![];
        for row in survey.rows.iter().filter(|row| row.item.kind() == kind) {
            items += 1;
            match health(row, &survey.sites) {
                Health::Replicated => {}
                Health::UnderReplicated => under.push(row),
                Health::Unavailable => unavailable.push(row),
                Health::Lost => lost.push(row),
            }
        }
        v1::StoredKind {
            name: kind.name().into(),
            noun: kind.noun().into(),
            items,
            under_replicated: Some(affected(&under)),
            unavailable: Some(affected(&unavailable)),
            lost: Some(affected(&lost)),
        }
    };
    let members = survey.sites.iter().map(|(id, site)| storage(survey, *id, site));
    v1::ReplicationStatusResponse {
        kinds: Kind::ALL.map(kind).into(),
        members: members.collect(),
        uncopied: Some(affected_jobs(uncopied)),
        ..v1::ReplicationStatusResponse::default()
    }
}

fn storage(survey: &Survey, id: MemberId, site: &Site) -> v1::MemberStorage {
    let lacks = |row: &&Row| {
        let exists = row.need.is_required && !row.holders.is_empty();
        exists && site.is_reachable() && !row.holders.contains(&id)
    };
    let lacking: Vec<&Row> = survey.rows.iter().filter(lacks).collect();
    let history = site.problems.iter().filter(|(kind, _)| kind.starts_with(HISTORY_KIND));
    v1::MemberStorage {
        member_id: id.0,
        unreachable: match &site.presence {
            Presence::Unreachable { why, .. } => why.clone(),
            Presence::Listed | Presence::Legacy => String::new(),
        },
        is_partly_listed: site.presence == Presence::Legacy,
        lacks_required: Some(affected(&lacking)),
        problems: site.problems.values().cloned().collect(),
        history_problems: history.map(|(_, problem)| problem.clone()).collect(),
    }
}

/// Counts jobs, and names the first of them.
pub(crate) fn affected_jobs(jobs: &BTreeSet<JobId>) -> v1::AffectedData {
    v1::AffectedData {
        jobs: jobs.len() as u64,
        job_ids: jobs.iter().take(AFFECTED_NAMES_MAX).map(|job| job.0).collect(),
        ..v1::AffectedData::default()
    }
}

/// Counts items, and names the first of their jobs and secrets.
pub(super) fn affected(rows: &[&Row]) -> v1::AffectedData {
    let jobs: BTreeSet<u64> = rows.iter().flat_map(|row| &row.need.jobs).map(|id| id.0).collect();
    let secrets: BTreeSet<&String> = rows.iter().flat_map(|row| &row.need.secrets).collect();
    v1::AffectedData {
        items: rows.len() as u64,
        jobs: jobs.len() as u64,
        job_ids: jobs.into_iter().take(AFFECTED_NAMES_MAX).collect(),
        secrets: secrets.len() as u64,
        secret_names: secrets.into_iter().take(AFFECTED_NAMES_MAX).cloned().collect(),
    }
}
