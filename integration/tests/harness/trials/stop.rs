//! Measures the work that a planned stop loses: the cluster stops a healthy job, which then resumes
//! from its checkpoint. The job runs `yard-witness`, which records when its ranks ran.

use super::{CHECKPOINT_NOTICE_S, Fleet};
use std::time::Duration;

/// The reason for the planned stop.
#[derive(Clone, Copy, Debug)]
pub enum StopReason {
    /// The job's node is drained.
    Drain,
    /// The job reaches its time limit, and is retried once.
    TimeLimit,
}

/// Runs a job on an idle fleet, and stops it after about `run_time`. Returns the number of training
/// steps that the next attempt has to repeat.
pub fn measure_lost_steps(fleet: &Fleet, reason: StopReason, run_time: Duration) -> u64 {
    fleet.undrain_and_await_healthy();
    let job_fields = match reason {
        StopReason::Drain => String::new(),
        StopReason::TimeLimit => {
            // The stop begins `CHECKPOINT_NOTICE_S` before the limit, so add that time, and a
            // margin of one second.
            let limit_ms = u128::from(CHECKPOINT_NOTICE_S + 1) * 1_000 + run_time.as_millis();
            format!("time_limit: {limit_ms}ms\nretry: {{on: {{timed_out: 1}}, backoff: 1s..1s}}\n")
        }
    };
    let should_ignore_sigterm = false;
    let job = fleet.submit_witness_job(&job_fields, should_ignore_sigterm);
    let rank_count = 1;
    let first_attempt = 1;
    let node = format!("n{}", fleet.await_running(job, rank_count)[0].host);
    if let StopReason::Drain = reason {
        std::thread::sleep(run_time);
        fleet.hosts.yard(&["node", "drain", &node, "--evict"]).run_ok();
    }
    let new_rank = fleet.witness.await_later_attempt(job, first_attempt, rank_count).remove(0);
    let old_rank = fleet.witness.await_end(job, first_attempt).remove(0);
    assert!(
        old_rank.last_seen_at_ms < new_rank.started_at_ms && new_rank.resumed_step > 0,
        "{reason:?}: {old_rank:?} {new_rank:?}"
    );
    let exit_code = 0;
    fleet.finish_job(job, new_rank.attempt, exit_code);
    fleet.hosts.yard(&["node", "undrain", &node]).run();
    old_rank.last_step - new_rank.resumed_step
}
