//! Polls the GPU utilization of jobs whose queue has an idle rule. Only warnings and stops are
//! committed. An attempt whose utilization is unknown counts as busy.

use super::Beat;
use crate::api::samples::gpu_utilization;
use crate::member::Member;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use yard_common::id::AllocationId;
use yard_core::command::{Actor, Command};
use yard_core::sharing::{IdleGpus, SharingCommand};
use yard_core::state::{Allocation, State};

/// The pause between two polls is a tenth of the shortest idle time, within these limits.
const PAUSE_MS_MIN: u64 = 1_000;
const PAUSE_MS_MAX: u64 = 30_000;

/// Runs until it is stopped.
pub(super) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let mut beat = Beat::every(Duration::from_millis(PAUSE_MS_MIN), stop);
    let mut idle_since_ms = BTreeMap::new();
    let mut polled_ms = 0;
    while beat.next().await {
        let ((_, state), Some(now_ms)) = (member.raft.state(), member.raft.cluster_ms()) else {
            continue;
        };
        let rules = state.queues.iter().filter_map(|(_, queue)| queue.set.policy);
        let pauses =
            rules.map(|it| it.idle_gpus.warn_after_ms().map_or(PAUSE_MS_MAX, |ms| ms / 10));
        if pauses.min().is_some_and(|pause_ms| polled_ms + pause_ms.min(PAUSE_MS_MAX) <= now_ms) {
            polled_ms = now_ms;
            beat.work(poll(&member, &state, now_ms, &mut idle_since_ms)).await;
        }
    }
}

async fn poll(
    member: &Arc<Member>,
    state: &State,
    now_ms: u64,
    idle_since_ms: &mut BTreeMap<AllocationId, u64>,
) {
    let rule =
        |attempt: &Allocation| state.queues[state.jobs[attempt.job].queue].set.policy().idle_gpus;
    let watched = state.allocations.iter().filter(|(_, it)| {
        let has_rule = rule(it).warn_after_ms().is_some() || it.idle_since_ms.is_some();
        has_rule && it.cause.is_none() && it.started > it.ended
    });
    let watched: Vec<AllocationId> = watched.map(|(id, _)| id).collect();
    let utilization = gpu_utilization(member, state, &watched).await;
    let before = std::mem::take(idle_since_ms);
    for id in watched {
        let attempt = &state.allocations[id];
        let rule = rule(&state.allocations[id]);
        let is_idle = utilization.get(&id).is_some_and(|percent| *percent < rule.below_percent);
        let since_ms = before.get(&id).copied().or(attempt.idle_since_ms).unwrap_or(now_ms);
        let since_ms = is_idle.then_some(since_ms);
        idle_since_ms.extend(since_ms.map(|since_ms| (id, since_ms)));
        let is_warned = attempt.idle_since_ms.is_some();
        let Some(command) = decide(id, rule, is_warned, since_ms, now_ms) else { continue };
        if let Err(error) =
            member.raft.propose(Actor::Leader, None, &Command::Sharing(command)).await
        {
            tracing::debug!(%error, job = %attempt.job, "cannot commit the state of idle GPUs");
        }
    }
}

/// A stop always follows a committed warning.
fn decide(
    id: AllocationId,
    rule: IdleGpus,
    is_warned: bool,
    since_ms: Option<u64>,
    now_ms: u64,
) -> Option<SharingCommand> {
    let has_lasted = |ms: u64| ms > 0 && since_ms.is_some_and(|since_ms| since_ms + ms <= now_ms);
    let warns = rule.warn_after_ms().is_some_and(has_lasted);
    if warns != is_warned {
        return Some(SharingCommand::MarkIdle(id, since_ms.filter(|_| warns)));
    }
    has_lasted(rule.stop_ms).then_some(SharingCommand::StopIdle(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_precedes_the_stop_and_work_withdraws_it() {
        let id = AllocationId(1);
        let rule = IdleGpus { below_percent: 5, warn_ms: 0, stop_ms: 100 };
        assert_eq!(decide(id, rule, false, Some(0), 49), None);
        assert_eq!(
            decide(id, rule, false, Some(0), 500),
            Some(SharingCommand::MarkIdle(id, Some(0)))
        );
        assert_eq!(decide(id, rule, true, Some(0), 99), None);
        assert_eq!(decide(id, rule, true, Some(0), 100), Some(SharingCommand::StopIdle(id)));
        assert_eq!(decide(id, rule, true, None, 100), Some(SharingCommand::MarkIdle(id, None)));
        assert_eq!(
            decide(id, IdleGpus { warn_ms: 9, stop_ms: 0, ..rule }, true, Some(0), 500),
            None
        );
    }
}
