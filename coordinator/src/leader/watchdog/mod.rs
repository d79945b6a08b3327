//! The watchdog: probes attempts that may hang, and commits the verdicts of `yard-watchdog`
//! (docs/adr/hangs.md).
//!
//! An attempt gets a *round* of probes when a node starts or stops reporting it as suspect or as
//! stalled, and when its `Watch`, the state machine in `yard-watchdog`, schedules one. A new
//! leader rebuilds its watches from the state and from the details that the nodes report.

mod round;

use super::Ticker;
use crate::limits::CONCURRENT_WATCHDOG_ROUNDS_MAX;
use crate::member::LocalCoordinator;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use round::WatchedAttempt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use yard_common::id::AllocationId;
use yard_core::state::{Allocation, State};

/// How often the attempts are checked for rounds that are due.
const TICK_INTERVAL: Duration = Duration::from_secs(2);
/// An attempt that is not suspect, hung or stalled is watched only once it has run for this long.
const WATCHED_AGE_MS_MIN: u64 = 10_000;

/// The attempts under watch. While an attempt's round is in progress, the round owns the
/// `WatchedAttempt`, and its entry here is `None`.
type Watchlist = BTreeMap<AllocationId, Option<WatchedAttempt>>;

/// Runs until `stop` is cancelled.
pub(super) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let mut ticker = Ticker::every(TICK_INTERVAL, stop);
    let mut watchlist = Watchlist::new();
    let mut rounds = FuturesUnordered::new();
    loop {
        tokio::select! {
            is_running = ticker.tick() => {
                if !is_running {
                    return;
                }
                let free_count = CONCURRENT_WATCHDOG_ROUNDS_MAX - rounds.len();
                for watched in take_due_attempts(&coordinator, &mut watchlist, free_count) {
                    rounds.push(round::run(Arc::clone(&coordinator), watched));
                }
            }
            Some(watched) = rounds.next() => {
                watchlist.insert(watched.allocation, Some(watched));
            }
        }
    }
}

/// Updates the watchlist, and takes out at most `count_max` attempts whose rounds are due.
fn take_due_attempts(
    coordinator: &LocalCoordinator,
    watchlist: &mut Watchlist,
    count_max: usize,
) -> Vec<WatchedAttempt> {
    let (_, state) = coordinator.raft.state();
    let Some(now_ms) = coordinator.raft.leader_cluster_ms() else { return Vec::new() };
    let mut suspects = BTreeSet::new();
    coordinator.sessions.for_each_node_facts(|_, details| {
        suspects.extend(details.suspects.iter().map(|suspect| AllocationId(suspect.allocation_id)));
    });
    watchlist.retain(|_, entry| {
        entry.as_ref().is_none_or(|watched| watched.running_allocation(&state).is_some())
    });
    let mut due = Vec::new();
    for (id, allocation) in state.allocations.iter() {
        let is_suspected = suspects.contains(&id);
        if !watchlist.contains_key(&id)
            && (is_suspected || needs_watch(&state, allocation, now_ms))
            && let Some(watched) = WatchedAttempt::new(&state, id, allocation)
        {
            watchlist.insert(id, Some(watched));
        }
        if let Some(Some(watched)) = watchlist.get_mut(&id) {
            watched.record_signals(is_suspected, allocation.stalled_since_ms().is_some());
            if let Some(due_at_ms) = watched.due_at_ms().filter(|due_at_ms| *due_at_ms <= now_ms) {
                // Sort suspect attempts first, so that a large array of idle tasks does not delay
                // the rounds of a training job.
                due.push((!is_suspected, due_at_ms, id));
            }
        }
    }
    due.sort_unstable();
    due.iter().take(count_max).filter_map(|(_, _, id)| watchlist.get_mut(id)?.take()).collect()
}

/// Whether an attempt that no node suspects is watched nevertheless.
fn needs_watch(state: &State, allocation: &Allocation, now_ms: u64) -> bool {
    if allocation.hang.is_some() || allocation.stalled_since_ms().is_some() {
        return true;
    }
    let is_old = |started_at_ms: u64| started_at_ms + WATCHED_AGE_MS_MIN <= now_ms;
    allocation.task_started_at_ms.is_some_and(is_old) && {
        let compiled = &state.jobs[allocation.job].compiled;
        // A large array is too costly to watch, except for the tasks that have already failed.
        let has_resume_records =
            state.jobs[allocation.job].resumes.is_some()
                && allocation.remaining_chain().tasks().next().is_some_and(|(task, _)| {
                    state.jobs[allocation.job].resume_record(task).is_some()
                });
        round::has_several_ranks(allocation, compiled)
            || compiled.stall_timeout_ms.is_some()
            || compiled.auto_resumes() && (compiled.array.is_none() || has_resume_records)
    }
}
