//! Faults of real processes, disks and links, under a load whose history is checked.
//!
//! Each test injects faults into three coordinators while clients call them, and records a history
//! of the calls. It then runs both checkers of `yard_integration`: the history must match the Raft
//! log, and must be linearizable. A history with too few answered calls fails the test.

mod crashes;
mod disks;
mod links;
mod random;

use crate::world::clients::ClientLoad;
use std::time::{Duration, Instant};
use yard_integration::replay::HistoryRequirements;

/// The seed of the tests that have a fixed fault schedule.
const SEED: u64 = 1;
/// A history is meaningful only with enough answered calls, and few whose outcome is unknown
/// because the client timed out. Timeouts are rare, but affect all clients together, so
/// `unknown_calls_max` allows for such bursts.
const CALL_HISTORY_REQUIREMENTS: HistoryRequirements =
    HistoryRequirements { answered_calls_min: 200, unknown_calls_max: 40 };
/// The time within which the cluster must recover after a fault.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(20);

/// Sleeps for `duration`, while the load continues and any injected fault stays in effect.
fn let_load_run_for(duration: Duration) {
    std::thread::sleep(duration);
}

/// Waits until clients get answers again, and returns how long that took.
fn await_recovery(load: &ClientLoad) -> Duration {
    let started_at = Instant::now();
    let call_count = 20;
    load.await_more_answers(call_count);
    started_at.elapsed()
}
