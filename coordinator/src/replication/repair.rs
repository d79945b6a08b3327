//! Carries out this coordinator's part of the plan: in the background, and when the leader asks.

use super::inventory::wait_for_index;
use super::item::{Item, Kind, live_code, scan, serving};
use super::plan::targets;
use super::pull::Pass;
use super::source::address;
use super::survey::{Row, Scope, Survey, survey, survey_within};
use super::{ReplicationError, lock, pull, quorum, recopy};
use crate::env::run_blocking;
use crate::limits::REPAIR_FAILURES_MAX;
use crate::member::Member;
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
pub(super) const PERIOD_MS: u64 = 5 * 60 * 1_000;
/// The pauses after repairs that have failed, or could not reach a coordinator.
pub(super) const RETRY: Backoff = Backoff::new(1_000, PERIOD_MS);
/// How often the set of coordinators is compared with that of the last repair.
const POLL: Duration = Duration::from_secs(1);
/// A repeated survey first waits this many times as long as the previous one took.
pub(super) const SURVEY_PAUSE_FACTOR: u32 = 4;

/// Repairs in the background, and applies the stores' retention, until the coordinator stops.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let work = async {
        // Until then, the state does not say what is needed.
        if member.caught_up.changes().wait_for(|is_done| *is_done).await.is_err() {
            return;
        }
        let retention = async {
            loop {
                if let Err(error) = apply_retention(&member).await {
                    tracing::warn!(%error, "cannot delete expired code and output copies");
                }
                sleep(Duration::from_millis(PERIOD_MS)).await;
            }
        };
        let ((), (), ()) = join3(retention, repair_on_changes(&member), recopy::run(&member)).await;
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = work => {}
    }
}

/// Reports to the stores what must stay, so that they can delete the rest.
async fn apply_retention(member: &Member) -> Result<(), ReplicationError> {
    let (_, state) = member.raft.state();
    let in_use = move || Ok::<_, io::Error>((live_code(&state), serving(&state)));
    let (code, nodes) = run_blocking(&*member.env, in_use).await?;
    member.packs.keep(code).await?;
    member.outputs.set_serving(nodes).await?;
    Ok(member.outputs.keep(BTreeSet::new()).await?)
}

async fn repair_on_changes(member: &Arc<Member>) {
    let code = member.packs.discarded();
    let outputs = member.outputs.discarded();
    let logs = member.log_replicas.discarded();
    let mut gaps = member.attempts.gaps();
    let mut retry = RETRY;
    let mut wakes_others = true;
    loop {
        let roster = member.raft.roster_index();
        let is_complete = repair_in_background(member, wakes_others).await;
        let pause = if is_complete {
            retry = RETRY;
            Duration::from_millis(PERIOD_MS)
        } else {
            retry.next(member.env.random())
        };
        let roster_changed = async {
            while member.raft.roster_index() == roster {
                sleep(POLL).await;
            }
        };
        wakes_others = tokio::select! {
            biased;
            () = code.notified() => true,
            () = outputs.notified() => {
                member.replication.damage.notify_one();
                true
            }
            () = logs.notified() => true,
            Ok(()) = gaps.changed() => true,
            () = roster_changed => true,
            () = sleep(pause) => true,
            // Otherwise two coordinators that cannot store an item would wake each other forever.
            () = member.replication.wake.notified() => false,
        };
    }
}

/// Returns false if the repair should soon be repeated.
async fn repair_in_background(member: &Arc<Member>, wakes_others: bool) -> bool {
    if member.raft.peers().len() < 2 {
        lock(&member.replication.problems).clear();
        return true;
    }
    let began = Instant::now();
    let survey = match survey(member).await {
        Ok(survey) => survey,
        Err(error) => {
            tracing::warn!(%error, "cannot check the replication of stored data");
            return false;
        }
    };
    let pause = began.elapsed() * SURVEY_PAUSE_FACTOR;
    let others = async {
        if wakes_others {
            wake_others(member, &survey).await;
        }
    };
    let (pulled, ()) = join(pull_share(member, &survey, None), others).await;
    let is_complete = pulled.is_ok() && survey.unreachable().next().is_none();
    drop(survey);
    sleep(pause.min(Duration::from_millis(PERIOD_MS))).await;
    is_complete
}

/// Starts a repair on the other coordinators that lack something.
async fn wake_others(member: &Arc<Member>, survey: &Survey) {
    let mut lacking = BTreeSet::new();
    for row in survey.rows.iter().filter(|row| !row.need.is_changing) {
        lacking.extend(targets(row, &survey.sites, None));
    }
    lacking.remove(&member.id);
    for id in lacking {
        let request = RepairRequest { in_background: true, ..RepairRequest::default() };
        if let Err(error) = request_repair(member, id, request).await {
            tracing::debug!(%id, %error, "cannot start a repair on a coordinator");
        }
    }
}

/// Pulls the items that the plan assigns to this coordinator. Returns the first failure.
async fn pull_share(
    member: &Member,
    survey: &Survey,
    leaving: Option<MemberId>,
) -> Result<(), ReplicationError> {
    let lanes = Kind::ALL.map(|kind| pull_kind(member, survey, leaving, kind));
    let (results, ()) = join(join_all(lanes), pull::node_names(member, survey)).await;
    results.into_iter().collect()
}

async fn pull_kind(
    member: &Member,
    survey: &Survey,
    leaving: Option<MemberId>,
    kind: Kind,
) -> Result<(), ReplicationError> {
    let mut share: Vec<&Row> = Vec::new();
    for row in &survey.rows {
        if row.item.kind() == kind && targets(row, &survey.sites, leaving).contains(&member.id) {
            share.push(row);
        }
    }
    // If space runs out, the most important items have it: required ones, then last copies.
    share.sort_by_key(|row| {
        let has_other_copy = row.holders.iter().any(|id| Some(*id) != leaving);
        (!row.need.is_required, has_other_copy)
    });
    let mut pass = Pass::default();
    let mut pulled = 0;
    let mut first = None;
    // By owner: the items of a user whose quota is full must not keep those of others from moving.
    let mut failures: BTreeMap<_, usize> = BTreeMap::new();
    for row in share {
        let failures = failures.entry(row.need.owner).or_default();
        if *failures >= REPAIR_FAILURES_MAX {
            continue;
        }
        match pull::item(member, survey, row, &mut pass).await {
            Ok(()) => (pulled, *failures) = (pulled + 1, 0),
            Err(error) => {
                first.get_or_insert(error);
                *failures += 1;
            }
        }
    }
    if pulled > 0 {
        tracing::info!(kind = kind.name(), items = pulled, "replicated stored data");
    }
    let mut problems = lock(&member.replication.problems);
    let Some(error) = first else {
        problems.remove(&kind);
        return Ok(());
    };
    if problems.insert(kind, error.to_string()) != Some(error.to_string()) {
        tracing::warn!(kind = kind.name(), %error, "cannot replicate stored data; retrying");
    }
    Err(error)
}

/// Has a coordinator repair its copies, and waits for that unless it is `in_background`.
pub(super) async fn request_repair(
    member: &Arc<Member>,
    id: MemberId,
    mut request: RepairRequest,
) -> Result<RepairResponse, ReplicationError> {
    request.applied_index = member.raft.state().0.0;
    if id == member.id {
        return Ok(serve_repair(member, request).await);
    }
    match member.peers.repair(id, &address(member, id)?, request).await {
        Err(error) if error.is_unimplemented() => {
            let problem = supply(member, id).await.err().map(|error| error.to_string());
            // It cannot verify its copies, so they have to be trusted.
            Ok(RepairResponse { problem: problem.unwrap_or_default(), is_verified: true })
        }
        answer => answer.map_err(|error| ReplicationError::Peer(id, error)),
    }
}

/// Pushes the required items to a coordinator of version 0.4.0, which does not pull them.
async fn supply(member: &Member, id: MemberId) -> Result<(), ReplicationError> {
    let (_, state) = member.raft.state();
    for item in scan(member, state, Scope::Required).await?.into_keys() {
        quorum::push(member, id, &item).await?;
    }
    Ok(())
}

/// Answers a request for a repair.
pub(crate) async fn serve_repair(member: &Arc<Member>, request: RepairRequest) -> RepairResponse {
    let mut response = RepairResponse::default();
    if request.in_background {
        member.replication.wake.notify_one();
    } else if let Err(error) = repair(member, &request, &mut response.is_verified).await {
        response.problem = error.to_string();
    }
    response
}

async fn repair(
    member: &Arc<Member>,
    request: &RepairRequest,
    is_verified: &mut bool,
) -> Result<(), ReplicationError> {
    wait_for_index(member, LogIndex(request.applied_index)).await?;
    let leaving = (request.leaving_member_id != 0).then_some(MemberId(request.leaving_member_id));
    let scope = if request.required_only { Scope::Required } else { Scope::All };
    let mut survey = survey_within(member, scope, member.timeouts.search()).await?;
    if let Some(leaving) = leaving.filter(|_| request.verify) {
        crate::history::pull(member, leaving).await.map_err(ReplicationError::Remote)?;
        let is_intact = verify(member, &survey, leaving).await?;
        *is_verified = true;
        if !is_intact {
            survey = survey_within(member, scope, member.timeouts.search()).await?;
        }
    }
    // The plan assigns nothing to a coordinator without an inventory, although it may lack all.
    if let Some((_, why)) = survey.unreachable().find(|(id, _)| *id == member.id) {
        return Err(ReplicationError::Remote(why.into()));
    }
    pull_share(member, &survey, leaving).await?;
    // A required item is on a majority, so only a majority can show that it is lost.
    let answered = |id| survey.sites.get(&id).is_some_and(|site| site.is_reachable());
    let lacks = survey.rows.iter().any(|row| row.need.is_required && row.holders.is_empty());
    if lacks && !survey.state.membership.is_majority(answered) {
        Err(ReplicationError::NoQuorum)
    } else {
        Ok(())
    }
}

/// Reads the copies that this coordinator shares with a leaving one, which may be the only intact
/// ones. Damaged ones then count as missing. Returns whether everything was intact.
async fn verify(
    member: &Member,
    survey: &Survey,
    leaving: MemberId,
) -> Result<bool, ReplicationError> {
    let is_listed = survey.sites.get(&leaving).is_some_and(|site| site.is_reachable());
    let mut is_intact = true;
    for row in &survey.rows {
        if !row.holders.contains(&member.id) || (is_listed && !row.holders.contains(&leaving)) {
            continue;
        }
        is_intact &= match &row.item {
            Item::Code(owner, tree) => member.packs.verify_tree((*owner, *tree)).await?,
            Item::Output(label) => member.outputs.verify_copy(label.clone()).await?,
            Item::Log(stream) => member.log_replicas.verify(*stream).await,
            // The inventory has read the keys, and records are in memory.
            Item::Key(_) | Item::Attempt(..) => true,
        };
    }
    Ok(is_intact)
}
