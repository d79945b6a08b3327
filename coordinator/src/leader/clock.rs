//! Advances the cluster time. The leader proposes a `Tick` command when a timer is due, and also
//! periodically while nothing else is written. The periodic ticks matter if all coordinators
//! restart: the log is then the only record of the cluster time.

use crate::member::LocalCoordinator;
use crate::proposer::ProposeError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use yard_core::command::{Actor, ClusterCommand, Command};

/// Pause after a tick that was not committed.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest time between two log entries. At most this much cluster time is lost if all
/// coordinators crash together.
const IDLE_TICK_INTERVAL_MS: u64 = 10_000;
/// The longest sleep. While the host is suspended, the cluster time advances but Tokio's clock does
/// not, so a long sleep would make the cluster's timers late.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Runs until `stop` is cancelled.
pub(super) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let tick = Command::Cluster(ClusterCommand::Tick);
    let mut applied_index_rx = coordinator.raft.watch_applied_index();
    loop {
        applied_index_rx.borrow_and_update();
        let (_, state) = coordinator.raft.state();
        let idle_tick_at_ms = state.now_ms().saturating_add(IDLE_TICK_INTERVAL_MS);
        let tick_at_ms = state
            .timers
            .next_due_at_ms()
            .map_or(idle_tick_at_ms, |timer_at_ms| timer_at_ms.min(idle_tick_at_ms));
        let delay = match coordinator.raft.leader_cluster_ms() {
            Some(now_ms) if tick_at_ms <= now_ms => {
                let request_id = None;
                match coordinator.raft.propose(Actor::Leader, request_id, &tick).await {
                    Ok(_) => continue,
                    Err(ProposeError::Stopped) => return,
                    Err(_) => RETRY_DELAY,
                }
            }
            Some(now_ms) => Duration::from_millis(tick_at_ms - now_ms).min(SLEEP_MAX),
            None => SLEEP_MAX,
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(delay) => (),
            change_result = applied_index_rx.changed() => {
                if change_result.is_err() {
                    return;
                }
            }
        }
    }
}
