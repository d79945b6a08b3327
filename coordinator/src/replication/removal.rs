//! Drains a coordinator before it is removed: the others verify and pull its items, and the leader
//! then determines what would be lost with it.

use super::item::Kind;
use super::plan::{Departure, is_last_copy, targets};
use super::repair::{SURVEY_PAUSE_FACTOR, request_repair};
use super::report::affected;
use super::survey::{Row, Survey, survey};
use super::{ReplicationError, lock};
use crate::member::Member;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::DropGuard;
use yard_common::id::MemberId;
use yard_present::text::count;
use yard_present::view::replication::affected_text;
use yard_proto::internal::RepairRequest;

/// Rounds of repairs. In the second, other coordinators step in for those that have failed.
const ROUNDS: usize = 3;
/// How long a call waits for the drain before it reports the progress.
const REPORT: Duration = Duration::from_secs(1);
/// How long an outcome is valid, and a drain that no client polls blocks other removals.
const VALID: Duration = Duration::from_secs(5);
/// How long a coordinator that answers heartbeats may fail to list its items.
const LIST: Duration = Duration::from_secs(10);
/// The pause between two tries to list them.
const LIST_AGAIN: Duration = Duration::from_millis(200);

/// The drain that is in progress. There is only one: two leaving coordinators must not rely on
/// each other's copies. The caller holds the lock on it until the removal is committed.
#[derive(Default)]
pub(crate) struct Removal(Option<Drain>);

struct Drain {
    leaving: MemberId,
    polled: Instant,
    progress: Arc<Mutex<Progress>>,
    outcome: oneshot::Receiver<(Result<Outcome, ReplicationError>, Instant)>,
    _cancel: DropGuard,
}

/// The copies that the remaining coordinators have yet to pull.
#[derive(Clone, Copy, Default)]
struct Progress {
    items: u64,
    bytes: u64,
}

/// How far a drain is.
pub(crate) enum Drained {
    /// So many copies are left to make.
    Moving { items: u64, bytes: u64 },
    /// Another coordinator is being drained.
    Busy(MemberId),
    /// Everything was moved that can be.
    Done(Outcome),
}

/// What a removal would mean now.
#[derive(Default)]
pub(crate) struct Outcome {
    /// What would be lost, and why it was not moved. Empty: nothing.
    pub(crate) losses: Vec<String>,
    /// What else the operator should know.
    pub(crate) warnings: Vec<String>,
}

impl Removal {
    /// Starts or continues the drain of a coordinator, and waits briefly for its outcome.
    pub(crate) async fn poll(
        &mut self,
        member: &Arc<Member>,
        leaving: MemberId,
    ) -> Result<Drained, ReplicationError> {
        if let Some(other) = self.0.as_ref().filter(|drain| drain.leaving != leaving) {
            if other.polled.elapsed() < VALID {
                return Ok(Drained::Busy(other.leaving));
            }
            self.0 = None;
        }
        loop {
            let drain = self.0.get_or_insert_with(|| Drain::start(member, leaving));
            let Ok(outcome) = timeout(REPORT, &mut drain.outcome).await else {
                drain.polled = Instant::now();
                let Progress { items, bytes } = *lock(&drain.progress);
                return Ok(Drained::Moving { items, bytes });
            };
            self.0 = None;
            match outcome {
                Ok((outcome, at)) if at.elapsed() < VALID => return outcome.map(Drained::Done),
                // It belongs to a command that was interrupted.
                Ok(_) => {}
                Err(_) => {
                    return Err(ReplicationError::Remote("the coordinator is stopping".into()));
                }
            }
        }
    }
}

impl Drain {
    fn start(member: &Arc<Member>, leaving: MemberId) -> Drain {
        let cancel = member.stop.child_token();
        let progress = Arc::<Mutex<Progress>>::default();
        let (done, outcome) = oneshot::channel();
        let member = Arc::clone(member);
        let shared = Arc::clone(&progress);
        tokio::spawn(cancel.clone().run_until_cancelled_owned(async move {
            let outcome = drain(&member, leaving, &shared).await;
            let _ = done.send((outcome, Instant::now()));
        }));
        Drain { leaving, polled: Instant::now(), progress, outcome, _cancel: cancel.drop_guard() }
    }
}

async fn drain(
    member: &Arc<Member>,
    leaving: MemberId,
    progress: &Mutex<Progress>,
) -> Result<Outcome, ReplicationError> {
    let mut now = survey_with(member, leaving).await?;
    if !is_reachable(&now, leaving) {
        // Nothing can be moved, and its replacement must not wait for the repair.
        let departure = departure(&now, leaving, remaining(&now, leaving));
        let lost: Vec<&Row> = now.rows.iter().filter(|row| is_last_copy(row, &departure)).collect();
        return Ok(outcome(member, &now, leaving, &lost, BTreeMap::new()));
    }
    let mut verified = BTreeSet::new();
    let mut round = 1;
    loop {
        *lock(progress) = left(&now, leaving);
        let problems = tokio::select! {
            problems = repair_all(member, &now, leaving, &mut verified) => problems,
            () = track(member, leaving, progress) => BTreeMap::new(),
        };
        let before = std::mem::replace(&mut now, survey_with(member, leaving).await?);
        let trusted = remaining(&now, leaving).intersection(&verified).copied().collect();
        let departure = departure(&now, leaving, trusted);
        let mut lost: Vec<&Row> =
            now.rows.iter().filter(|row| is_last_copy(row, &departure)).collect();
        if round == ROUNDS || (lost.is_empty() && left(&now, leaving).items == 0) {
            // A node is still sending what has changed during this round to a second coordinator.
            lost.retain(|row| {
                let old = before.row(&row.item);
                old.is_some_and(|old| old.version >= row.version || !old.unreachable.is_empty())
            });
            return Ok(outcome(member, &now, leaving, &lost, problems));
        }
        round += 1;
    }
}

/// A survey. It is repeated while the leaving coordinator is alive but has not listed its items.
async fn survey_with(member: &Arc<Member>, leaving: MemberId) -> Result<Survey, ReplicationError> {
    let until = Instant::now() + LIST;
    loop {
        let survey = survey(member).await?;
        if is_reachable(&survey, leaving) || !is_alive(member, leaving) || Instant::now() >= until {
            return Ok(survey);
        }
        sleep(LIST_AGAIN).await;
    }
}

/// Has all remaining coordinators repair their copies. Returns their problems.
async fn repair_all(
    member: &Arc<Member>,
    survey: &Survey,
    leaving: MemberId,
    verified: &mut BTreeSet<MemberId>,
) -> BTreeMap<MemberId, String> {
    let ids = remaining(survey, leaving);
    let mut repairs = Vec::new();
    for id in &ids {
        let leaving_member_id = leaving.0;
        let verify = !verified.contains(id);
        let request = RepairRequest { leaving_member_id, verify, ..RepairRequest::default() };
        repairs.push(request_repair(member, *id, request));
    }
    let mut problems = BTreeMap::new();
    for (id, answer) in ids.into_iter().zip(join_all(repairs).await) {
        verified.extend(answer.as_ref().is_ok_and(|answer| answer.is_verified).then_some(id));
        let problem = answer.map_or_else(|error| error.to_string(), |answer| answer.problem);
        problems.extend((!problem.is_empty()).then_some((id, problem)));
    }
    problems
}

/// Updates the progress until it is dropped.
async fn track(member: &Arc<Member>, leaving: MemberId, progress: &Mutex<Progress>) {
    let mut pause = REPORT;
    loop {
        sleep(pause).await;
        let began = Instant::now();
        if let Ok(survey) = survey(member).await {
            *lock(progress) = left(&survey, leaving);
        }
        pause = REPORT.max(began.elapsed() * SURVEY_PAUSE_FACTOR);
    }
}

fn left(survey: &Survey, leaving: MemberId) -> Progress {
    let mut left = Progress::default();
    for row in survey.rows.iter().filter(|row| !row.need.is_changing) {
        let copies = targets(row, &survey.sites, Some(leaving)).len() as u64;
        left.items += copies;
        left.bytes = left.bytes.saturating_add(row.bytes.saturating_mul(copies));
    }
    left
}

fn is_alive(member: &Member, id: MemberId) -> bool {
    member.raft.view().is_some_and(|view| view.standing.answers.contains(&id))
}

fn is_reachable(survey: &Survey, id: MemberId) -> bool {
    survey.sites.get(&id).is_some_and(|site| site.is_reachable())
}

/// The reachable coordinators that stay.
fn remaining(survey: &Survey, leaving: MemberId) -> BTreeSet<MemberId> {
    let others = survey.sites.iter().filter(|(id, _)| **id != leaving);
    others.filter(|(_, site)| site.is_reachable() && !site.leaves).map(|(id, _)| *id).collect()
}

fn departure(survey: &Survey, id: MemberId, trusted: BTreeSet<MemberId>) -> Departure {
    let may_have_required = !is_reachable(survey, id) && survey.state.membership.is_voter(id);
    Departure { id, may_have_required, trusted }
}

fn outcome(
    member: &Member,
    survey: &Survey,
    leaving: MemberId,
    lost: &[&Row],
    problems: BTreeMap<MemberId, String>,
) -> Outcome {
    let mut outcome = Outcome::default();
    for kind in Kind::ALL {
        let rows: Vec<&Row> = lost.iter().copied().filter(|row| row.item.kind() == kind).collect();
        if !rows.is_empty() {
            let items = count(rows.len() as u64, kind.noun());
            let of = affected(&rows);
            outcome.losses.push(format!("the last copy of {items} ({})", affected_text(&of)));
        }
    }
    let mut causes: Vec<String> = Vec::new();
    let excess: Vec<&Row> = survey.excess.iter().filter(|row| row.holders == [leaving]).collect();
    if !excess.is_empty() {
        let of = affected_text(&affected(&excess));
        causes.push(format!("the oldest log copies exceed the limits, and are not moved ({of})"));
    }
    for (id, problem) in problems {
        causes.push(format!("coordinator {id} cannot store its copies: {problem}"));
    }
    for id in survey.unlisted() {
        if id != leaving {
            causes.push(format!("coordinator {id} cannot take over copies until it is upgraded"));
        } else if !survey.state.jobs.is_empty() {
            outcome.losses.push(format!(
                "any outputs and logs that only coordinator {id} has: its version cannot list \
                 them, so upgrade it first"
            ));
        }
    }
    for (id, why) in survey.unreachable() {
        if id != leaving {
            causes.push(format!("coordinator {id} is unreachable"));
        } else if is_alive(member, id) {
            outcome.losses.push(format!("any data that only coordinator {id} has: {why}"));
        } else {
            causes.push(format!(
                "coordinator {id} is unreachable, so its data was neither checked nor moved"
            ));
        }
    }
    outcome.warnings = causes;
    outcome
}
