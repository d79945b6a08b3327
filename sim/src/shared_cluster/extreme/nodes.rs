//! Runs the attempts. The nodes obey the cluster, but many of the users' programs are as slow as
//! their settings allow. They prepare until the timeout, exit just before the time limit, keep
//! reporting that they are saving a checkpoint, or ignore the stop signal.

use super::{MINUTE_MS, SECOND_MS};
use crate::instant_cluster::InstantCluster;
use crate::rng::Rng;
use crate::shared_cluster::Recorder;
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::id::AllocationId;
use yard_core::agent::ReportKind;
use yard_core::job::CompiledJob;
use yard_core::state::{Allocation, State};

#[derive(Default)]
pub(super) struct Nodes {
    attempts: BTreeMap<AllocationId, Attempt>,
}

/// The behavior that was drawn for an attempt.
#[derive(Debug)]
struct Attempt {
    /// When its preparation ends; `None` once the attempt has started or is being stopped.
    starts_at_ms: Option<u64>,
    exits_at_ms: u64,
    exit_code: i32,
    ignores_stop: bool,
}

impl Attempt {
    fn draw(rng: &mut Rng, now_ms: u64, compiled: &CompiledJob) -> Attempt {
        let preparation_ms = match compiled.slow_preparation_marker {
            Some(_) => rng.pick(&[30 * SECOND_MS, compiled.prepare_timeout_ms]),
            None => 0,
        };
        let starts_at_ms = now_ms + preparation_ms;
        let time_limit_ms = compiled.time_limit_ms.unwrap_or(u64::MAX);
        let short_run_ms = rng.between(40 * SECOND_MS, 20 * MINUTE_MS);
        let run_ms = rng.pick(&[short_run_ms, short_run_ms, time_limit_ms - 1, u64::MAX]);
        Attempt {
            starts_at_ms: Some(starts_at_ms),
            exits_at_ms: starts_at_ms.saturating_add(run_ms),
            exit_code: rng.pick(&[0, 0, 1]),
            ignores_stop: rng.chance_permille(600),
        }
    }

    /// Brings forward the exit of an attempt that is being stopped. A running attempt that ignores
    /// the stop signal exits at the latest when its node kills it. Any other attempt exits now.
    fn observe_stop(&mut self, now_ms: u64, allocation: &Allocation, compiled: &CompiledJob) {
        let mut stops_at_ms = now_ms;
        if self.ignores_stop && self.starts_at_ms.is_none() {
            stops_at_ms = match allocation.stop_times() {
                Some(times) => times.signal_at_ms_max() + times.grace_ms(compiled.grace_ms),
                None => now_ms + compiled.grace_ms,
            };
        }
        self.starts_at_ms = None;
        self.exits_at_ms = self.exits_at_ms.min(stops_at_ms);
    }
}

/// When an attempt must report progress to extend the wait for its checkpoint; `None` if there is
/// no such wait, or it cannot be extended further.
fn progress_due_at_ms(allocation: &Allocation) -> Option<u64> {
    let wait = allocation.checkpoint_wait()?;
    (wait.expires_at_ms < wait.latest_expiry_at_ms).then(|| wait.expires_at_ms - 1)
}

impl Nodes {
    pub(super) fn next_event_at_ms(&self, state: &State) -> Option<u64> {
        let event_times = self.attempts.iter().flat_map(|(id, attempt)| {
            let progress_at_ms = progress_due_at_ms(&state.allocations[*id]);
            [attempt.starts_at_ms, Some(attempt.exits_at_ms), progress_at_ms]
        });
        event_times.flatten().min()
    }

    /// Sends the reports that are due now.
    pub(super) fn report(
        &mut self,
        cluster: &mut InstantCluster,
        rng: &mut Rng,
        recorder: &mut Recorder,
    ) {
        let now_ms = cluster.now_ms;
        let ids: Vec<AllocationId> = cluster.state.allocations.iter().map(|(id, _)| id).collect();
        for id in ids {
            let allocation = &cluster.state.allocations[id];
            let compiled = &cluster.state.jobs[allocation.job].compiled;
            let attempt = self.attempts.entry(id).or_insert_with(|| {
                let attempt = Attempt::draw(rng, now_ms, compiled);
                recorder.trace(now_ms, || format!("allocation {id}: {attempt:?}"));
                attempt
            });
            if allocation.stop_cause.is_some() {
                attempt.observe_stop(now_ms, allocation, compiled);
            }
            if attempt.starts_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_some() {
                cluster.report_start(id);
            } else if attempt.exits_at_ms <= now_ms {
                let cause = allocation.stop_cause.unwrap_or(ExitCause::Exited(attempt.exit_code));
                recorder.trace(now_ms, || format!("allocation {id} exits: {cause:?}"));
                cluster.report_exit_with(id, cause);
                self.attempts.remove(&id);
            } else if progress_due_at_ms(allocation).is_some_and(|at_ms| at_ms <= now_ms) {
                let first_node = allocation.assignments[0].node;
                cluster.report_from_nodes(id, &[first_node], &ReportKind::CheckpointProgress);
                recorder.count("checkpoint wait extended", 1);
            }
        }
    }
}
