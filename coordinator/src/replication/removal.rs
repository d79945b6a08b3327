//! Drains a coordinator of its stored items before it is removed. The other coordinators verify
//! their own copies and pull the missing ones. The leader then determines which items the removal
//! would still lose.
//!
//! A [`Survey`] collects the inventories and the status of all coordinators. It has a *row* for
//! each item: a [`SurveyedItem`], which lists the item's *holders*, the coordinators that store it.

use super::ReplicationError;
use super::item::ItemKind;
use super::plan::{Departure, is_last_copy, pull_targets};
use super::repair::{SURVEY_PAUSE_FACTOR, request_repair};
use super::report::affected_data_of_rows;
use super::survey::{Survey, SurveyedItem, survey};
use crate::member::LocalCoordinator;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::DropGuard;
use yard_common::id::MemberId;
use yard_present::text;
use yard_present::view::replication::describe_affected_secrets_and_jobs;
use yard_proto::internal::RepairRequest;

/// The maximum number of rounds in one drain. In each round, all staying coordinators pull their
/// missing items. In later rounds, other coordinators take over from those that failed.
const ROUNDS_MAX: usize = 3;
/// How long [`DrainSlot::advance_drain`] waits for the drain to finish before it reports the
/// remaining copies. This is also the shortest pause between two counts of those copies.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a drain's outcome stays valid, and how long a drain that no client polls still blocks
/// other removals.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// How long to retry the survey if the leaving coordinator answers heartbeats, but has not listed
/// its items.
const SURVEY_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between those retries.
const SURVEY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Holds the drain that is in progress, if any. There is at most one, since two leaving
/// coordinators must not rely on each other's copies. The caller keeps this struct locked until the
/// removal is committed.
#[derive(Default)]
pub(crate) struct DrainSlot {
    drain: Option<Drain>,
}

struct Drain {
    leaving: MemberId,
    last_polled_at: Instant,
    remaining_copies: Arc<Mutex<RemainingCopies>>,
    /// Receives the outcome, and the time at which the drain finished.
    outcome_rx: oneshot::Receiver<(Result<DrainOutcome, ReplicationError>, Instant)>,
    _cancel: DropGuard,
}

/// The copies that the staying coordinators have yet to pull.
#[derive(Clone, Copy, Default)]
struct RemainingCopies {
    copy_count: u64,
    bytes: u64,
}

/// The status of a drain.
pub(crate) enum DrainStatus {
    /// The drain is in progress. The fields are the number and total size of the copies that remain
    /// to be made.
    InProgress { copy_count: u64, bytes: u64 },
    /// Another coordinator is being drained.
    OtherDrainInProgress(MemberId),
    /// The drain has finished: every item that can be moved was moved.
    Done(DrainOutcome),
}

/// The consequences of removing the coordinator now.
#[derive(Default)]
pub(crate) struct DrainOutcome {
    /// Descriptions of the data that would be lost.
    pub(crate) losses: Vec<String>,
    /// Other messages for the operator, such as the reasons why data was not moved.
    pub(crate) warnings: Vec<String>,
}

impl DrainSlot {
    /// Starts or continues the drain of a coordinator, and waits briefly for its outcome.
    pub(crate) async fn advance_drain(
        &mut self,
        coordinator: &Arc<LocalCoordinator>,
        leaving: MemberId,
    ) -> Result<DrainStatus, ReplicationError> {
        if let Some(other_drain) = self.drain.as_ref().filter(|drain| drain.leaving != leaving) {
            if other_drain.last_polled_at.elapsed() < STALE_AFTER {
                return Ok(DrainStatus::OtherDrainInProgress(other_drain.leaving));
            }
            self.drain = None;
        }
        loop {
            let drain = self.drain.get_or_insert_with(|| Drain::start(coordinator, leaving));
            let Ok(outcome) = timeout(PROGRESS_INTERVAL, &mut drain.outcome_rx).await else {
                drain.last_polled_at = Instant::now();
                let remaining = *drain.remaining_copies.lock();
                return Ok(DrainStatus::InProgress {
                    copy_count: remaining.copy_count,
                    bytes: remaining.bytes,
                });
            };
            self.drain = None;
            match outcome {
                Ok((outcome, finished_at)) if finished_at.elapsed() < STALE_AFTER => {
                    return outcome.map(DrainStatus::Done);
                }
                // The outcome is stale: the user interrupted the `yard` command that started this
                // drain. Start a new drain.
                Ok(_) => {}
                Err(_) => {
                    return Err(ReplicationError::Message("the coordinator is stopping".into()));
                }
            }
        }
    }
}

impl Drain {
    fn start(coordinator: &Arc<LocalCoordinator>, leaving: MemberId) -> Drain {
        let cancel = coordinator.stop.child_token();
        let remaining = Arc::<Mutex<RemainingCopies>>::default();
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let coordinator = Arc::clone(coordinator);
        let shared_remaining = Arc::clone(&remaining);
        tokio::spawn(cancel.clone().run_until_cancelled_owned(async move {
            let outcome = run_drain(&coordinator, leaving, &shared_remaining).await;
            let _ = outcome_tx.send((outcome, Instant::now()));
        }));
        Drain {
            leaving,
            last_polled_at: Instant::now(),
            remaining_copies: remaining,
            outcome_rx,
            _cancel: cancel.drop_guard(),
        }
    }
}

async fn run_drain(
    coordinator: &Arc<LocalCoordinator>,
    leaving: MemberId,
    remaining: &Mutex<RemainingCopies>,
) -> Result<DrainOutcome, ReplicationError> {
    let mut current_survey = survey_including_leaving(coordinator, leaving).await?;
    if !has_answered_survey(&current_survey, leaving) {
        // Nothing can be moved from an unreachable coordinator, so skip the rounds: they would only
        // delay its replacement.
        let departure = build_departure(
            &current_survey,
            leaving,
            staying_coordinators(&current_survey, leaving),
        );
        let lost_rows: Vec<&SurveyedItem> =
            current_survey.rows.iter().filter(|row| is_last_copy(row, &departure)).collect();
        let no_problems = BTreeMap::new();
        return Ok(build_outcome(coordinator, &current_survey, leaving, &lost_rows, no_problems));
    }
    let mut verified_coordinators = BTreeSet::new();
    let mut round = 1;
    loop {
        *remaining.lock() = remaining_copies(&current_survey, leaving);
        let repairs = repair_all(coordinator, &current_survey, leaving, &mut verified_coordinators);
        let problems = tokio::select! {
            problems = repairs => problems,
            () = track_remaining_copies(coordinator, leaving, remaining) => BTreeMap::new(),
        };
        let previous_survey = std::mem::replace(
            &mut current_survey,
            survey_including_leaving(coordinator, leaving).await?,
        );
        let trusted_holders = staying_coordinators(&current_survey, leaving)
            .intersection(&verified_coordinators)
            .copied()
            .collect();
        let departure = build_departure(&current_survey, leaving, trusted_holders);
        let mut lost_rows: Vec<&SurveyedItem> =
            current_survey.rows.iter().filter(|row| is_last_copy(row, &departure)).collect();
        if round == ROUNDS_MAX
            || (lost_rows.is_empty() && remaining_copies(&current_survey, leaving).copy_count == 0)
        {
            // An item that appeared or grew during this round does not count as lost: its node is
            // still sending it to a second coordinator.
            lost_rows.retain(|row| !has_appeared_or_grown(row, &previous_survey));
            return Ok(build_outcome(coordinator, &current_survey, leaving, &lost_rows, problems));
        }
        round += 1;
    }
}

/// Whether an item is new since `previous_survey`, or has grown. A copy with more data has a higher
/// version. But that proves growth only if the previous survey reached all of the item's holders:
/// an unreachable one may have had that version already.
fn has_appeared_or_grown(row: &SurveyedItem, previous_survey: &Survey) -> bool {
    previous_survey.row(&row.item).is_none_or(|previous_row| {
        row.version > previous_row.version && previous_row.unreachable_holders.is_empty()
    })
}

/// Runs a survey, and repeats it while the leaving coordinator is alive but has not listed its
/// items.
async fn survey_including_leaving(
    coordinator: &Arc<LocalCoordinator>,
    leaving: MemberId,
) -> Result<Survey, ReplicationError> {
    let deadline = Instant::now() + SURVEY_RETRY_TIMEOUT;
    loop {
        let survey = survey(coordinator).await?;
        if has_answered_survey(&survey, leaving)
            || !answers_heartbeats(coordinator, leaving)
            || Instant::now() >= deadline
        {
            return Ok(survey);
        }
        sleep(SURVEY_RETRY_DELAY).await;
    }
}

/// Runs a repair (a pull of all missing items) on all staying coordinators, and returns their
/// errors. Each coordinator that has verified its copies is added to `verified_coordinators`.
async fn repair_all(
    coordinator: &Arc<LocalCoordinator>,
    survey: &Survey,
    leaving: MemberId,
    verified_coordinators: &mut BTreeSet<MemberId>,
) -> BTreeMap<MemberId, String> {
    let ids = staying_coordinators(survey, leaving);
    let mut repairs = Vec::new();
    for id in &ids {
        let leaving_member_id = leaving.0;
        let should_verify = !verified_coordinators.contains(id);
        let request =
            RepairRequest { leaving_member_id, verify: should_verify, ..RepairRequest::default() };
        repairs.push(request_repair(coordinator, *id, request));
    }
    let mut problems = BTreeMap::new();
    for (id, response) in ids.into_iter().zip(join_all(repairs).await) {
        if response.as_ref().is_ok_and(|response| response.is_verified) {
            verified_coordinators.insert(id);
        }
        let problem = response.map_or_else(|error| error.to_string(), |response| response.problem);
        if !problem.is_empty() {
            problems.insert(id, problem);
        }
    }
    problems
}

/// Updates `remaining` periodically. Never returns; drop the future to stop it.
async fn track_remaining_copies(
    coordinator: &Arc<LocalCoordinator>,
    leaving: MemberId,
    remaining: &Mutex<RemainingCopies>,
) {
    let mut delay = PROGRESS_INTERVAL;
    loop {
        sleep(delay).await;
        let started_at = Instant::now();
        if let Ok(survey) = survey(coordinator).await {
            *remaining.lock() = remaining_copies(&survey, leaving);
        }
        delay = PROGRESS_INTERVAL.max(started_at.elapsed() * SURVEY_PAUSE_FACTOR);
    }
}

fn remaining_copies(survey: &Survey, leaving: MemberId) -> RemainingCopies {
    let mut remaining = RemainingCopies::default();
    for row in survey.rows.iter().filter(|row| !row.usage.is_attempt_running) {
        let copy_count =
            pull_targets(row, &survey.status_by_coordinator, Some(leaving)).len() as u64;
        remaining.copy_count += copy_count;
        remaining.bytes = remaining.bytes.saturating_add(row.size_bytes.saturating_mul(copy_count));
    }
    remaining
}

/// Whether a coordinator answers the leader's heartbeats.
fn answers_heartbeats(coordinator: &LocalCoordinator, id: MemberId) -> bool {
    coordinator
        .raft
        .leader_view()
        .is_some_and(|view| view.membership.responsive_members.contains(&id))
}

/// Whether a coordinator has responded to the survey.
fn has_answered_survey(survey: &Survey, id: MemberId) -> bool {
    survey.status_by_coordinator.get(&id).is_some_and(|status| status.is_reachable())
}

/// The reachable coordinators that are not being removed.
fn staying_coordinators(survey: &Survey, leaving: MemberId) -> BTreeSet<MemberId> {
    let others = survey.status_by_coordinator.iter().filter(|(id, _)| **id != leaving);
    others
        .filter(|(_, status)| status.is_reachable() && !status.is_leaving)
        .map(|(id, _)| *id)
        .collect()
}

fn build_departure(
    survey: &Survey,
    id: MemberId,
    trusted_holders: BTreeSet<MemberId>,
) -> Departure {
    let is_unreachable_voter =
        !has_answered_survey(survey, id) && survey.state.membership.is_voter(id);
    Departure { id, is_unreachable_voter, trusted_holders }
}

fn build_outcome(
    coordinator: &LocalCoordinator,
    survey: &Survey,
    leaving: MemberId,
    lost_rows: &[&SurveyedItem],
    problems: BTreeMap<MemberId, String>,
) -> DrainOutcome {
    let mut outcome = DrainOutcome::default();
    for kind in ItemKind::ALL {
        let rows: Vec<&SurveyedItem> =
            lost_rows.iter().copied().filter(|row| row.item.kind() == kind).collect();
        if !rows.is_empty() {
            let item_count_text = text::count(rows.len() as u64, kind.noun());
            let affected_data = affected_data_of_rows(&rows);
            outcome.losses.push(format!(
                "the last copy of {item_count_text} ({})",
                describe_affected_secrets_and_jobs(&affected_data)
            ));
        }
    }
    let mut warnings: Vec<String> = Vec::new();
    let excess_logs: Vec<&SurveyedItem> =
        survey.excess_logs.iter().filter(|row| row.holders == [leaving]).collect();
    if !excess_logs.is_empty() {
        let affected_names =
            describe_affected_secrets_and_jobs(&affected_data_of_rows(&excess_logs));
        warnings.push(format!(
            "the oldest log copies exceed the limits, and are not moved ({affected_names})"
        ));
    }
    for (id, problem) in problems {
        warnings.push(format!("coordinator {id} cannot store its copies: {problem}"));
    }
    for (id, reason) in survey.unreachable_coordinators() {
        if id != leaving {
            warnings.push(format!("coordinator {id} is unreachable"));
        } else if answers_heartbeats(coordinator, id) {
            outcome.losses.push(format!("any data that only coordinator {id} has: {reason}"));
        } else {
            warnings.push(format!(
                "coordinator {id} is unreachable, so its data was neither checked nor moved"
            ));
        }
    }
    outcome.warnings = warnings;
    outcome
}
