//! The leader's duties: it runs the scheduler and the autoscaler, advances the cluster time,
//! detects failures, hangs and idle GPUs, diagnoses failed attempts, samples the trials of
//! searches, changes the Raft membership, and accepts the streams of agents and services.
//!
//! **Invariant.** All of this work belongs to one leader id (a Raft term and a coordinator). The
//! work starts once that leader's first entry is applied, and is stopped before any work starts
//! under another leader id.

mod autoscaling;
mod clock;
mod diagnosis;
mod failure_detection;
mod idle_gpus;
mod membership;
mod planner;
pub(crate) mod search;
mod services;
mod watchdog;

use crate::member::LocalCoordinator;
use crate::proposer::Leadership;
use crate::survivors;
use futures_util::future::maybe_done;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use yard_common::id::LeaderId;
use yard_runtime::shutdown::TokioTasks;

/// How long the leader's Tokio tasks may take to stop.
const STOP_GRACE: Duration = Duration::from_secs(5);
/// The delay before the leader's Tokio tasks are restarted, after one has exited unexpectedly.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Performs the leader's duties whenever this coordinator leads, until `stop` is cancelled.
pub(crate) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let mut leadership_rx = coordinator.raft.watch_leadership();
    loop {
        let current_leadership = *leadership_rx.borrow_and_update();
        if let Leadership::Leader { id, .. } = current_leadership {
            lead(&coordinator, id, &stop).await;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            change_result = leadership_rx.changed() => {
                if change_result.is_err() {
                    return;
                }
            }
        }
    }
}

/// Runs the leader's Tokio tasks for as long as this coordinator leads under `leader_id`.
async fn lead(coordinator: &Arc<LocalCoordinator>, leader_id: LeaderId, stop: &CancellationToken) {
    let mut leadership_rx = coordinator.raft.watch_leadership();
    // Accept the control streams of agents, and the streams of services.
    coordinator.sessions.start_accepting(leader_id);
    coordinator.service_instances.set_accepting(true);
    loop {
        let stop_token = stop.child_token();
        let mut tasks = TokioTasks::new(stop_token.clone());
        tasks.spawn("planner", planner::run(Arc::clone(coordinator), stop_token.clone()));
        tasks.spawn("clock", clock::run(Arc::clone(coordinator), stop_token.clone()));
        tasks.spawn("members", membership::run(Arc::clone(coordinator), stop_token.clone()));
        tasks.spawn(
            "failure detector",
            failure_detection::run(Arc::clone(coordinator), leader_id, stop_token.clone()),
        );
        tasks.spawn("services", services::run(Arc::clone(coordinator), stop_token.clone()));
        tasks.spawn("autoscaler", autoscaling::run(Arc::clone(coordinator), stop_token.clone()));
        tasks.spawn("idle GPUs", idle_gpus::run(Arc::clone(coordinator), stop_token.clone()));
        tasks.spawn("watchdog", watchdog::run(Arc::clone(coordinator), stop_token.clone()));
        tasks.spawn("diagnoses", diagnosis::run(Arc::clone(coordinator), stop_token.clone()));
        tasks.spawn("searches", search::run(Arc::clone(coordinator), stop_token.clone()));
        tasks.spawn(
            "survivors",
            survivors::search::run(Arc::clone(coordinator), stop_token.clone()),
        );
        let has_task_failed = tokio::select! {
            // Check this first: `stop` also ends the Tokio tasks, and that is not a failure.
            biased;
            () = wait_for_leadership_end(&mut leadership_rx, leader_id, stop) => false,
            task_exit = tasks.next_finished() => {
                tracing::error!(ended = ?task_exit, "a leader task exited unexpectedly");
                true
            }
        };
        let stop_tasks = async {
            for task_exit in tasks.stop(STOP_GRACE).await {
                tracing::warn!(ended = ?task_exit, "a leader task did not stop cleanly");
            }
        };
        let leadership_end = wait_for_leadership_end(&mut leadership_rx, leader_id, stop);
        let close_streams = || {
            coordinator.sessions.close_all();
            coordinator.service_instances.set_accepting(false);
        };
        if !stop_or_restart(has_task_failed, stop_tasks, leadership_end, close_streams).await {
            return;
        }
    }
}

/// Runs `stop_tasks` to completion. Returns true if the Tokio tasks must be restarted: one has
/// failed, and the leadership has outlasted the restart delay. Otherwise, calls `close_streams`.
async fn stop_or_restart(
    has_task_failed: bool,
    stop_tasks: impl Future<Output = ()>,
    leadership_end: impl Future<Output = ()>,
    close_streams: impl FnOnce(),
) -> bool {
    // If the leadership ends during the restart delay, `stop_tasks` has already completed when it
    // is awaited at the end. `maybe_done` makes that safe.
    let stop_tasks = maybe_done(stop_tasks);
    tokio::pin!(stop_tasks);
    if has_task_failed {
        let restart = async {
            stop_tasks.as_mut().await;
            tokio::time::sleep(RESTART_DELAY).await;
        };
        tokio::select! {
            // Leadership may be lost while the Tokio tasks are stopping.
            () = leadership_end => {}
            () = restart => return true,
        }
    }
    // Close the streams first, so that agents find the new leader immediately, however long the
    // Tokio tasks take to stop.
    close_streams();
    stop_tasks.await;
    false
}

/// Paces a periodic loop, until `stop` is cancelled.
struct Ticker {
    ticks: Interval,
    stop: CancellationToken,
}

impl Ticker {
    fn every(period: Duration, stop: CancellationToken) -> Ticker {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ticker { ticks, stop }
    }

    /// Waits for the next tick. Returns false if `stop` is cancelled first.
    async fn tick(&mut self) -> bool {
        tokio::select! {
            () = self.stop.cancelled() => false,
            _ = self.ticks.tick() => true,
        }
    }

    /// Reschedules the next tick to occur after `pause`.
    fn reset_after(&mut self, pause: Duration) {
        self.ticks.reset_after(pause);
    }

    /// Runs `work` to completion. Returns false if `stop` is cancelled first.
    async fn run_unless_stopped(&self, work: impl Future<Output = ()>) -> bool {
        tokio::select! {
            () = self.stop.cancelled() => false,
            () = work => true,
        }
    }
}

/// Waits until the coordinator stops, or no longer leads under `leader_id`.
async fn wait_for_leadership_end(
    leadership_rx: &mut watch::Receiver<Leadership>,
    leader_id: LeaderId,
    stop: &CancellationToken,
) {
    let is_same_leader = |current: &Leadership| match current {
        Leadership::Leader { id: current_id, .. } => *current_id == leader_id,
        Leadership::Follower { .. } => false,
    };
    tokio::select! {
        () = stop.cancelled() => {}
        // An error means that Raft has stopped, which also ends the leadership.
        _ = leadership_rx.wait_for(|current| !is_same_leader(current)) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn leadership_may_end_at_any_time_after_a_task_has_failed() {
        let stop_duration = Duration::from_secs(2);
        // The leadership ends while the Tokio tasks stop, during the restart delay, and after it.
        let cases: [(Duration, bool, &[&str]); 3] = [
            (stop_duration / 2, false, &["closed", "stopped"]),
            (stop_duration + RESTART_DELAY / 2, false, &["stopped", "closed"]),
            (stop_duration + RESTART_DELAY * 2, true, &["stopped"]),
        ];
        for (leadership_duration, should_restart, expected_events) in cases {
            let events = RefCell::new(Vec::new());
            let stop_tasks = async {
                sleep(stop_duration).await;
                events.borrow_mut().push("stopped");
            };
            let close_streams = || events.borrow_mut().push("closed");
            let has_task_failed = true;
            let leadership_end = sleep(leadership_duration);
            let is_restarted =
                stop_or_restart(has_task_failed, stop_tasks, leadership_end, close_streams).await;
            assert_eq!(is_restarted, should_restart);
            assert_eq!(events.take(), expected_events);
        }
    }
}
