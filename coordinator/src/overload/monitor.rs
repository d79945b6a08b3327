//! Measures how long a coordinator's work waits for a CPU. While that delay shows an overload, the
//! coordinator admits less work from agents, and postpones elections.

use super::admission::REFILL_INTERVAL;
use crate::member::LocalCoordinator;
use futures_util::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use yard_common::ErrorCode;
use yard_core::lease::grantor::STALL_THRESHOLD_MS;

/// How long an overloaded follower waits for its leader before it starts an election, as a multiple
/// of the delay of its own work. An election would make all agents reconnect, and the leader is
/// probably just as slow.
const ELECTION_WAIT_FACTOR: u32 = 4;
/// The longest time that overload postpones an election.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(5);

// Each measurement also shows the lease grantor that this process is running. The grantor treats a
// gap above `STALL_THRESHOLD_MS` as a pause of the process, so the interval must be much shorter.
const _: () = assert!(4 * REFILL_INTERVAL.as_millis() <= STALL_THRESHOLD_MS as u128);

/// Measures periodically, until `stop` is cancelled.
pub(crate) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let control = &coordinator.overload;
    let mut probe = QueueProbe::default();
    let mut had_lasting_overload = false;
    loop {
        let due_at = Instant::now() + REFILL_INTERVAL;
        if stop.run_until_cancelled(sleep_until(due_at)).await.is_none() {
            return;
        }
        let timer_delay = due_at.elapsed();
        if !coordinator.catch_up.is_done() {
            coordinator.leases.record_not_serving();
        }
        let (_, state) = coordinator.raft.state();
        let node_count = state.nodes.len();
        let queue_delay = control.agent_runtime_for(node_count).map(|runtime| probe.delay(runtime));
        let overload_delay =
            coordinator.leases.record_own_delay(timer_delay.max(queue_delay.unwrap_or_default()));
        control.set_overloaded(overload_delay.is_some());
        control.admission.refill(overload_delay.is_some(), node_count);
        let election_wait = ELECTION_WAIT_FACTOR * overload_delay.unwrap_or_default();
        coordinator.raft.postpone_elections(election_wait.min(ELECTION_WAIT_MAX));
        let has_lasting_overload = control.lasting_overload().is_some();
        if has_lasting_overload && !had_lasting_overload {
            let code = ErrorCode::CoordinatorOverloaded;
            let delay_ms = overload_delay.unwrap_or_default().as_millis();
            tracing::warn!(%code, delay_ms, "this coordinator is overloaded");
        } else if had_lasting_overload && !has_lasting_overload {
            tracing::info!("this coordinator is no longer overloaded");
        }
        had_lasting_overload = has_lasting_overload;
    }
}

/// Measures how long Tokio tasks wait in the queue of a runtime, by spawning one empty Tokio task
/// after another.
#[derive(Default)]
struct QueueProbe {
    /// When the latest Tokio task was spawned, and its handle. The task's result is the instant at
    /// which it ran.
    pending: Option<(Instant, JoinHandle<Instant>)>,
}

impl QueueProbe {
    /// How long the latest task has waited. Spawns the next one if that task has run.
    fn delay(&mut self, runtime: &Handle) -> Duration {
        let mut delay = Duration::ZERO;
        if let Some((spawned_at, task)) = &mut self.pending {
            match task.now_or_never() {
                None => return spawned_at.elapsed(),
                Some(Ok(ran_at)) => delay = ran_at.duration_since(*spawned_at),
                // The runtime has stopped.
                Some(Err(_)) => {}
            }
        }
        self.pending = Some((Instant::now(), runtime.spawn(async { Instant::now() })));
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_probe_reports_its_wait_so_far_until_its_task_has_run() {
        // A runtime without threads runs its tasks only when the test lets it.
        let busy_runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut probe = QueueProbe::default();
        assert_eq!(probe.delay(busy_runtime.handle()), Duration::ZERO);
        for waited_seconds in [1, 2] {
            tokio::time::advance(Duration::from_secs(1)).await;
            assert_eq!(probe.delay(busy_runtime.handle()), Duration::from_secs(waited_seconds));
        }
        busy_runtime.shutdown_background();
        assert_eq!(probe.delay(&Handle::current()), Duration::ZERO);
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(probe.delay(&Handle::current()), Duration::ZERO, "the task ran immediately");
    }
}
