//! The scheduling loop. Whenever the state changes, it runs the scheduler over a clone of the
//! state, on a blocking thread. At most one plan is in flight.
//!
//! **Invariant.** A panic of the scheduler is harmless: the scheduler works on a clone, apply
//! checks each plan again, and the scheduler's cache is dropped after a panic.

use crate::env::run_blocking;
use crate::limits::PLAN_WORK_MAX;
use crate::member::LocalCoordinator;
use crate::proposer::ProposeError;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use yard_core::command::{Actor, Command, Reply};
use yard_core::state::State;
use yard_runtime::backoff::Backoff;
use yard_scheduler::{Cache, Cursor, RoundResult, SchedulerInputs, WorkBudget, plan};

/// The minimum pause after a round whose outcome is `Idle`, as a multiple of the round's duration.
/// Changes during the pause are planned together, and the leader of a busy cluster has time for
/// other work.
const PAUSE_FACTOR: u32 = 2;
/// The delay after a round whose outcome is `RetryLater`.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest time between rounds while jobs wait, since fair share changes their precedence over
/// time.
const REORDER_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time between a resumed round and the next. A round that uses up its work budget
/// leaves a cursor. The following round *resumes* there, and so skips the jobs before the cursor.
const REVISIT_INTERVAL: Duration = Duration::from_secs(5);
/// Delays before the next round after a panic of the scheduler: from a second to a minute.
const PANIC_BACKOFF: Backoff = Backoff::new(1_000, 60_000);

/// The outcome of a scheduling round.
enum RoundOutcome {
    /// There is nothing to do until the state changes, or until this much time has passed.
    Idle(Option<Duration>),
    /// A plan has started or stopped attempts, and another round may place more.
    RunAgainNow,
    /// The round could not run or did not finish, or its plan may have had no effect. The next
    /// round follows after a delay.
    RetryLater,
    /// The scheduler panicked.
    Panicked,
    /// The coordinator has stopped.
    Stopped,
}

/// Runs until `stop` is cancelled.
pub(super) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let mut cache = Cache::default();
    let mut cursor = Cursor::default();
    let mut applied_index_rx = coordinator.raft.watch_applied_index();
    let mut panic_backoff = PANIC_BACKOFF;
    loop {
        applied_index_rx.borrow_and_update();
        let started_at = Instant::now();
        let outcome = tokio::select! {
            () = stop.cancelled() => return,
            outcome = run_round(&coordinator, &mut cache, &mut cursor) => outcome,
        };
        let paused_until = Instant::now() + started_at.elapsed() * PAUSE_FACTOR;
        let mut idle_timeout = None;
        let retry_delay = match outcome {
            RoundOutcome::Stopped => return,
            RoundOutcome::RunAgainNow => {
                panic_backoff.reset();
                continue;
            }
            RoundOutcome::Idle(timeout) => {
                idle_timeout = timeout;
                panic_backoff.reset();
                None
            }
            RoundOutcome::RetryLater => Some(RETRY_DELAY),
            RoundOutcome::Panicked => Some(panic_backoff.next_delay(coordinator.env.random())),
        };
        if let Some(retry_delay) = retry_delay {
            tokio::select! {
                () = stop.cancelled() => return,
                () = sleep(retry_delay) => continue,
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(idle_timeout.unwrap_or_default()), if idle_timeout.is_some() => {}
            change_result = applied_index_rx.changed() => {
                if change_result.is_err() {
                    return;
                }
            }
        }
        // On a quiet cluster, the pause has usually passed already. Skip the sleep then, because
        // Tokio rounds even a past deadline up to the next millisecond.
        if Instant::now() < paused_until {
            stop.run_until_cancelled(sleep_until(paused_until)).await;
        }
    }
}

async fn run_round(
    coordinator: &LocalCoordinator,
    cache: &mut Cache,
    cursor: &mut Cursor,
) -> RoundOutcome {
    let (_, state) = coordinator.raft.state();
    if !state.has_scheduling_work(state.now_ms()) {
        return RoundOutcome::Idle(None);
    }
    let Some(now_ms) = coordinator.raft.leader_cluster_ms() else {
        return RoundOutcome::RetryLater;
    };
    if !coordinator.raft.has_space_for_new_work() {
        // Start nothing while disk space is low: an attempt causes log writes for as long as it
        // runs.
        return RoundOutcome::RetryLater;
    }
    let now_ms = now_ms.max(state.now_ms());
    let started_at = Instant::now();
    let is_resumed_round = *cursor != Cursor::default();
    let Some(round_result) =
        run_scheduler(coordinator, cache, std::mem::take(cursor), state, now_ms).await
    else {
        coordinator.counters.scheduler_panics.inc();
        return RoundOutcome::Panicked;
    };
    coordinator.counters.scheduler_rounds.inc();
    let run_time_us = u64::try_from(started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
    coordinator.counters.scheduler_time_us.inc_by(run_time_us);
    let RoundResult { plan, is_complete, wake_at_ms, .. } = round_result;
    *cursor = round_result.cursor;
    // A resumed round skips the jobs before its cursor, and the state may have changed for them. So
    // run the next round sooner.
    let timeout_max = if is_resumed_round { REVISIT_INTERVAL } else { REORDER_INTERVAL };
    let idle_timeout = wake_at_ms
        .map_or(timeout_max, |at_ms| Duration::from_millis(at_ms - now_ms).min(timeout_max));
    if plan.is_empty() {
        return if is_complete {
            RoundOutcome::Idle(Some(idle_timeout))
        } else {
            RoundOutcome::RetryLater
        };
    }
    // Only a plan that starts or stops attempts needs an immediate next round. One that only holds
    // resources for waiting tasks does not, since every round renews those holds.
    let changes_attempts = !plan.placements.is_empty() || !plan.stops.is_empty();
    // The reply has a result for each placement, but none for these parts of the plan.
    let has_parts_without_result = plan.node_additions.is_some() || plan.policy_decisions.is_some();
    match coordinator.raft.propose(Actor::Leader, None, &Command::Plan(plan)).await {
        Ok(Ok(Reply::PlanApplied { placements })) => {
            // If apply disagrees with the scheduler, do not retry in a tight loop.
            let are_all_rejected = !placements.is_empty() && placements.iter().all(Result::is_err);
            if are_all_rejected {
                RoundOutcome::RetryLater
            } else if changes_attempts {
                RoundOutcome::RunAgainNow
            } else if has_parts_without_result {
                // Apply may have rejected those parts, so plan again after a delay.
                RoundOutcome::RetryLater
            } else {
                RoundOutcome::Idle(Some(idle_timeout))
            }
        }
        Ok(Ok(_)) => RoundOutcome::RunAgainNow,
        Ok(Err(rejection)) => {
            tracing::warn!(%rejection, "scheduling plan rejected");
            RoundOutcome::RetryLater
        }
        Err(ProposeError::Stopped) => RoundOutcome::Stopped,
        Err(error) => {
            tracing::debug!(%error, "scheduling plan not committed");
            RoundOutcome::RetryLater
        }
    }
}

/// Runs the scheduler on a blocking thread. Returns `None` if it panicked.
async fn run_scheduler(
    coordinator: &LocalCoordinator,
    cache: &mut Cache,
    cursor: Cursor,
    state: Arc<State>,
    now_ms: u64,
) -> Option<RoundResult> {
    let mut owned_cache = std::mem::take(cache);
    let locality = coordinator.sessions.locality();
    let run_plan = move || -> io::Result<(Cache, RoundResult)> {
        let inputs = SchedulerInputs { locality, cursor, ..SchedulerInputs::default() };
        let budget = WorkBudget(PLAN_WORK_MAX);
        let round_result = plan(&mut owned_cache, &state, now_ms, &inputs, budget);
        Ok((owned_cache, round_result))
    };
    match run_blocking(&*coordinator.env, run_plan).await {
        Ok((owned_cache, round_result)) => {
            *cache = owned_cache;
            Some(round_result)
        }
        Err(error) => {
            tracing::error!(%error, "the scheduler failed; retrying without its cache");
            None
        }
    }
}
