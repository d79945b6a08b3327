//! A trial in which the cluster itself stops a job that is well, and lets it go on.

use super::{Fleet, NOTICE_S};
use std::time::Duration;

/// Why it is stopped.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stop {
    /// Its host is drained.
    Drain,
    /// It reaches its time limit, after which it is to be tried once more.
    TimeLimit,
}

/// Stops a job after so long, on a fleet without jobs; how many whole steps it has to make again.
pub(crate) fn steps_lost(fleet: &Fleet, stop: Stop, after: Duration) -> u64 {
    fleet.await_whole();
    let lines = match stop {
        Stop::Drain => String::new(),
        Stop::TimeLimit => {
            let limit_ms = u128::from(NOTICE_S + 1) * 1_000 + after.as_millis();
            format!("time_limit: {limit_ms}ms\nretry: {{on: {{timed_out: 1}}, backoff: 1s..1s}}\n")
        }
    };
    let job = fleet.submit(&lines, false);
    let node = format!("n{}", fleet.await_running(job, 1)[0].host);
    if let Stop::Drain = stop {
        std::thread::sleep(after);
        fleet.hosts.yard(&["node", "drain", &node, "--evict"]).ok();
    }
    let new = fleet.witness.await_after(job, 1, 1).remove(0);
    let old = fleet.witness.await_end(job, 1).remove(0);
    assert!(old.last_ms < new.first_ms && new.resumed > 0, "{stop:?}: {old:?} {new:?}");
    fleet.finish(job, new.attempt, 0);
    fleet.hosts.yard(&["node", "undrain", &node]).run();
    old.step - new.resumed
}
