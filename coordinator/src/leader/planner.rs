//! The scheduling loop: it runs the scheduler over a clone of the state, where it may block, as
//! soon as something changed. One plan is on its way at a time.
//!
//! **Invariant.** A panic of the scheduler harms nothing: what it had is a clone, what comes out is
//! checked again by apply, and its cache is dropped.

use crate::env::run_blocking;
use crate::limits::PLAN_WORK_MAX;
use crate::member::Member;
use crate::proposer::ProposeError;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use yard_core::command::{Actor, Command, Reply};
use yard_core::state::State;
use yard_runtime::backoff::Backoff;
use yard_scheduler::{Budget, Cache, Cursor, Planned, Policy, plan};

/// The next round comes no sooner than so many times as long as the last one took: what changes
/// meanwhile is planned for together, and a busy cluster leaves its leader room for other work.
const REST: u32 = 2;
/// Pause after a plan that was not committed, or of which nothing was taken.
const AGAIN: Duration = Duration::from_millis(100);
/// The longest pause while jobs wait, since fair share changes their order over time.
const REORDER: Duration = Duration::from_secs(30);
/// The longest pause after a round that skipped jobs.
const REVISIT: Duration = Duration::from_secs(5);

/// What came of a round.
enum Round {
    /// Nothing to do until something changes, or until this much time has passed.
    Idle(Option<Duration>),
    /// A plan was committed: there may be more to do.
    More,
    /// It did not help; not again at once.
    Futile,
    /// The scheduler panicked.
    Broken,
    /// The member has stopped.
    Stopped,
}

/// Runs until it is stopped.
pub(super) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let mut cache = Cache::default();
    let mut cursor = Cursor::default();
    let mut applied = member.raft.applied();
    let mut broken = Backoff::new(1_000, 60_000);
    loop {
        applied.borrow_and_update();
        let began = Instant::now();
        let round = tokio::select! {
            () = stop.cancelled() => return,
            round = round(&member, &mut cache, &mut cursor) => round,
        };
        let rest_until = Instant::now() + began.elapsed() * REST;
        let mut wake = None;
        let wait = match round {
            Round::Stopped => return,
            Round::More => {
                broken.reset();
                continue;
            }
            Round::Idle(after) => {
                wake = after;
                broken.reset();
                None
            }
            Round::Futile => Some(AGAIN),
            Round::Broken => Some(broken.next(member.env.random())),
        };
        if let Some(wait) = wait {
            tokio::select! {
                () = stop.cancelled() => return,
                () = sleep(wait) => continue,
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(wake.unwrap_or_default()), if wake.is_some() => {}
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
            }
        }
        // Over long since on a cluster where little happens.
        // Timers round up to a millisecond, even those that are due.
        if Instant::now() < rest_until {
            stop.run_until_cancelled(sleep_until(rest_until)).await;
        }
    }
}

async fn round(member: &Member, cache: &mut Cache, cursor: &mut Cursor) -> Round {
    let (_, state) = member.raft.state();
    if !state.wants_nodes(state.now_ms()) {
        return Round::Idle(None);
    }
    let Some(now_ms) = member.raft.cluster_ms() else { return Round::Futile };
    if !member.raft.has_room() {
        // What starts now writes on for as long as it runs.
        return Round::Futile;
    }
    let now_ms = now_ms.max(state.now_ms());
    let began = Instant::now();
    let has_resumed = *cursor != Cursor::default();
    let Some(planned) = decide(member, cache, std::mem::take(cursor), state, now_ms).await else {
        member.metrics.plans_broken.inc();
        return Round::Broken;
    };
    member.metrics.plans.inc();
    let spent_us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
    member.metrics.plan_us.inc_by(spent_us);
    let Planned { plan, complete, wake_ms, .. } = planned;
    *cursor = planned.cursor;
    // The state may have changed for the jobs that a resumed round has skipped.
    let longest = if has_resumed { REVISIT } else { REORDER };
    let wake = wake_ms.map_or(longest, |at_ms| Duration::from_millis(at_ms - now_ms).min(longest));
    if plan.is_empty() {
        return if complete { Round::Idle(Some(wake)) } else { Round::Futile };
    }
    // Promises alone are made again with each round: they are no reason for another one.
    let starts = !plan.placements.is_empty() || !plan.stops.is_empty();
    let is_unconfirmed = plan.more_nodes.is_some() || plan.decisions.is_some();
    match member.raft.propose(Actor::Leader, None, &Command::Plan(plan)).await {
        Ok(Ok(Reply::Planned { placements })) => {
            // What scheduler and apply see differently must not be tried without end.
            let refused = !placements.is_empty() && placements.iter().all(Result::is_err);
            match (refused, starts) {
                (true, _) => Round::Futile,
                (false, true) => Round::More,
                // The reply does not say whether these parts were applied.
                (false, false) if is_unconfirmed => Round::Futile,
                (false, false) => Round::Idle(Some(wake)),
            }
        }
        Ok(Ok(_)) => Round::More,
        Ok(Err(rejection)) => {
            tracing::warn!(%rejection, "scheduling plan rejected");
            Round::Futile
        }
        Err(ProposeError::Stopped) => Round::Stopped,
        Err(error) => {
            tracing::debug!(%error, "scheduling plan not committed");
            Round::Futile
        }
    }
}

/// Runs the scheduler where it may block. None if it panicked.
async fn decide(
    member: &Member,
    cache: &mut Cache,
    cursor: Cursor,
    state: Arc<State>,
    now_ms: u64,
) -> Option<Planned> {
    let mut own = std::mem::take(cache);
    let locality = member.sessions.locality();
    let work = move || -> io::Result<(Cache, Planned)> {
        let policy = Policy { locality, cursor, ..Policy::default() };
        let budget = Budget(PLAN_WORK_MAX);
        let planned = plan(&mut own, &state, now_ms, &policy, budget);
        Ok((own, planned))
    };
    match run_blocking(&*member.env, work).await {
        Ok((own, planned)) => {
            *cache = own;
            Some(planned)
        }
        Err(error) => {
            tracing::error!(%error, "the scheduler failed; retrying without its cache");
            None
        }
    }
}
