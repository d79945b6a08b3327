//! How long a hang must last before its attempt is restarted. A needless restart costs more than a
//! late one, so a hang that resembles a healthy pause gets a longer timeout.

use crate::culprit::{self, Reason};
use crate::fold::Observation;
use crate::frames::CallKind;
use crate::rank::{RankKey, RankSummary, Status};
use crate::stack::ThreadState;
use std::collections::BTreeSet;

/// The timeout if some ranks wait for another rank that is evidently idle or spinning.
pub(crate) const SHORT_RESTART_TIMEOUT_MS: u64 = 3 * 60_000;
/// The timeout for any other hang that leads to a restart. It equals PyTorch's timeout for NCCL
/// collectives.
pub(crate) const LONG_RESTART_TIMEOUT_MS: u64 = 10 * 60_000;

/// How long to wait before a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartTimeout {
    /// [`SHORT_RESTART_TIMEOUT_MS`].
    Short,
    /// [`LONG_RESTART_TIMEOUT_MS`].
    Long,
    /// The attempt is never restarted.
    Unlimited,
}

/// Whether the attempt cannot continue without help. `working_ranks` are the ranks whose stacks or
/// I/O rate show that they are working.
pub(crate) fn is_certain_hang(
    observation: &Observation,
    working_ranks: &BTreeSet<RankKey>,
) -> bool {
    let culprit = culprit::find(observation);
    match culprit {
        Some((_, Reason::Stopped)) => true,
        // The culprit is alive, but does not join the communication of the other ranks.
        Some((summary, Reason::Absent)) => {
            remaining_sleep_ms(summary)
                .is_some_and(|remaining_ms| remaining_ms > LONG_RESTART_TIMEOUT_MS)
                && !working_ranks.contains(&summary.key())
        }
        // No rank communicates, so none is blocked in a call that waits for the culprit.
        Some((_, Reason::Different)) => false,
        // Ranks in different collectives may belong to different process groups, or one of the
        // calls may be slow.
        Some((_, Reason::Mismatched)) | None => false,
        // Ranks that never leave their collectives are deadlocked if a rank has exited.
        Some((_, Reason::Exited)) => {
            let live_ranks =
                || observation.ranks.values().filter(|summary| summary.status != Status::Exited);
            let is_always_in_collective = |summary: &RankSummary| {
                summary.status == Status::Communicating(CallKind::Collective)
                    && summary.communicating_sample_count == summary.sample_count
            };
            working_ranks.is_empty()
                && !observation.is_incomplete
                && live_ranks().all(is_always_in_collective)
        }
    }
}

/// Whether the awaited rank sleeps, and so continues by itself, however late.
pub(crate) fn is_culprit_asleep(observation: &Observation) -> bool {
    matches!(culprit::find(observation), Some((summary, Reason::Absent))
        if remaining_sleep_ms(summary).is_some())
}

/// Chooses the timeout for a hang that is not certain, from the stacks alone.
pub(crate) fn choose(observation: &Observation, has_rhythm: bool) -> RestartTimeout {
    let ranks = || observation.ranks.values();
    let non_communicating_ranks =
        || ranks().filter(|summary| summary.status == Status::NotCommunicating);
    let computes = |summary: &RankSummary| {
        summary.computes_in_package_or_subprocess()
            || !summary.is_python && summary.has_running_thread
    };
    if !is_any_rank_awaited(observation) {
        // Without a rhythm, this may be a server or a notebook, which is idle on purpose.
        let may_be_healthy = !has_rhythm || non_communicating_ranks().any(computes);
        return if may_be_healthy { RestartTimeout::Unlimited } else { RestartTimeout::Long };
    }
    let may_be_slow = |summary: &RankSummary| {
        summary.computes_in_package_or_subprocess()
            || matches!(summary.thread_state, ThreadState::Storage | ThreadState::Socket)
    };
    let is_doubtful = !has_rhythm
        || ranks().any(|summary| summary.status == Status::Unknown)
        || non_communicating_ranks().any(may_be_slow);
    if is_doubtful { RestartTimeout::Long } else { RestartTimeout::Short }
}

/// Whether a rank waits for another one. A lone rank that waits for its GPU does not.
pub(crate) fn is_any_rank_awaited(observation: &Observation) -> bool {
    observation.ranks.len() > 1 && observation.ranks.values().any(RankSummary::is_communicating)
}

/// The time until the rank's sleep ends, if it sleeps and that time is known.
pub(crate) fn remaining_sleep_ms(summary: &RankSummary) -> Option<u64> {
    match summary.thread_state {
        ThreadState::Sleeping { remaining_ms } => remaining_ms,
        _ => None,
    }
}
