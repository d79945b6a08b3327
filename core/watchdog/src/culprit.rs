//! Finds the rank that the others wait for. If the stacks are ambiguous, no rank is named.

use crate::fold::Observation;
use crate::frames::CallKind;
use crate::rank::{RankSummary, Status};
use crate::stack::ThreadState;
use std::collections::BTreeMap;

/// Why a rank is the culprit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// It is stopped by a signal.
    Stopped,
    /// It is absent from the communication: other ranks communicate, and it does not.
    Absent,
    /// It has exited or is in `MPI_Finalize`, and all remaining ranks communicate.
    Exited,
    /// All remaining ranks communicate, and it is behind or in a different call.
    Mismatched,
    /// No rank communicates. It is the only remaining rank, or it is in a different place than the
    /// others, which may be polling a file.
    Different,
}

/// The culprit, if one stands out.
pub(crate) fn find(observation: &Observation) -> Option<(&RankSummary, Reason)> {
    let ranks = ranks_of_main_job_step(observation);
    let select = |predicate: fn(&RankSummary) -> bool| -> Vec<&RankSummary> {
        ranks.iter().copied().filter(|summary| predicate(summary)).collect()
    };
    let stopped = select(|summary| summary.is_stopped);
    let communicating = select(RankSummary::is_communicating);
    let non_communicating = select(|summary| summary.status == Status::NotCommunicating);
    let exited = select(|summary| summary.status == Status::Exited);
    let unknown = select(|summary| summary.status == Status::Unknown);
    if let Some(first) = stopped.first() {
        let is_whole_gang = stopped.len() > 1 && stopped.len() == ranks.len();
        return (!is_whole_gang).then_some((first, Reason::Stopped));
    }
    if communicating.is_empty() {
        let is_only_remaining_rank =
            non_communicating.len() == 1 && unknown.is_empty() && !observation.is_incomplete;
        let culprit = if is_only_remaining_rank {
            Some(non_communicating[0])
        } else {
            odd_one_out(&non_communicating)
        };
        return culprit.map(|summary| (summary, Reason::Different));
    }
    if !non_communicating.is_empty() {
        return absent_rank(&non_communicating, communicating.len())
            .map(|summary| (summary, Reason::Absent));
    }
    if let Some(summary) = only_lagging_rank(observation, &ranks) {
        return Some((summary, Reason::Mismatched));
    }
    // The culprit may be one of the ranks whose stacks are missing.
    if observation.is_incomplete || !unknown.is_empty() {
        return None;
    }
    if let Some(first) = exited.first().filter(|_| exited.len() <= communicating.len()) {
        return Some((first, Reason::Exited));
    }
    // A Python rank that has raised an exception waits there, instead of exiting.
    let finalizing = select(|summary| summary.location.function == "MPI_Finalize");
    if let Some(first) = finalizing.first().filter(|_| finalizing.len() * 2 <= communicating.len())
    {
        return Some((first, Reason::Exited));
    }
    // A rank that makes an extra collective call waits alone, while the others finish.
    if let [only_waiting] = communicating[..] {
        return Some((only_waiting, Reason::Mismatched));
    }
    rank_in_another_call(&communicating).map(|summary| (summary, Reason::Mismatched))
}

/// The rank that NCCL reports as behind, if there is just one. NCCL does not count sends and
/// receives, so the stages that wait for a pipeline's culprit are behind too.
fn only_lagging_rank<'a>(
    observation: &Observation,
    ranks: &[&'a RankSummary],
) -> Option<&'a RankSummary> {
    let lagging_ranks = &observation.lagging_nccl_ranks;
    let rank = lagging_ranks.first().filter(|_| lagging_ranks.len() == 1 && ranks.len() > 1)?;
    ranks.iter().copied().find(|summary| summary.rank == *rank && !waits_for_one_peer(summary))
}

/// The single rank whose call differs from the collectives in which all others wait.
///
/// A rank runs ahead of its GPU, so the place in which it blocks says nothing about the cause. And
/// the stages of a pipeline are in different calls wherever it has stopped.
fn rank_in_another_call<'a>(communicating: &[&'a RankSummary]) -> Option<&'a RankSummary> {
    let odd_rank = odd_one_out(communicating)?;
    let is_conclusive = |summary: &&RankSummary| {
        summary.rank == odd_rank.rank
            || summary.call_path_hash != odd_rank.call_path_hash && !waits_for_one_peer(summary)
    };
    let has_gpu_wait = communicating.iter().any(|summary| summary.waits_for_gpu);
    (!has_gpu_wait && communicating.iter().all(is_conclusive)).then_some(odd_rank)
}

fn waits_for_one_peer(summary: &RankSummary) -> bool {
    summary.status == Status::Communicating(CallKind::PointToPoint)
}

/// The ranks of the *main* job step: the one with the highest number of communicating ranks. In a
/// tie, a step that communicates in any sample wins, and then the largest one. Other steps run
/// other programs, such as a server, so their stacks are not comparable. For a job without steps,
/// returns all ranks.
pub(crate) fn ranks_of_main_job_step(observation: &Observation) -> Vec<&RankSummary> {
    let all_ranks: Vec<&RankSummary> = observation.ranks.values().collect();
    let steps = all_ranks.chunk_by(|first, second| first.step == second.step);
    let main_step = steps.max_by_key(|ranks| {
        let communicating = ranks.iter().filter(|summary| summary.is_communicating());
        let has_ever_communicated =
            ranks.iter().any(|summary| summary.communicating_sample_count > 0);
        (communicating.count(), has_ever_communicated, ranks.len())
    });
    main_step.unwrap_or_default().to_vec()
}

/// Chooses among the ranks that do not communicate while `communicating_count` others do.
fn absent_rank<'a>(
    non_communicating: &[&'a RankSummary],
    communicating_count: usize,
) -> Option<&'a RankSummary> {
    if let Some(summary) = odd_one_out(non_communicating) {
        return Some(summary);
    }
    // If most ranks are absent, the cause is one that they share, such as a file system.
    if non_communicating.len() > communicating_count {
        return None;
    }
    // The others wait for all of these ranks. Prefer one that is not itself waiting for a lock or a
    // peer, since such a rank may be a victim too.
    let may_be_victim = |summary: &&RankSummary| {
        matches!(summary.thread_state, ThreadState::Lock | ThreadState::Pipe | ThreadState::Socket)
    };
    non_communicating.iter().copied().min_by_key(may_be_victim)
}

/// The rank whose call path differs from the others'. With two call paths, this is the first rank
/// of the minority. With more call paths, exactly one path must have a single rank, and that rank
/// is returned. The rule is that strict because the stages of a healthy pipeline also have
/// different call paths.
fn odd_one_out<'a>(summaries: &[&'a RankSummary]) -> Option<&'a RankSummary> {
    let mut groups: BTreeMap<u64, Vec<&RankSummary>> = BTreeMap::new();
    for summary in summaries {
        groups.entry(summary.call_path_hash).or_default().push(summary);
    }
    let mut groups: Vec<Vec<&RankSummary>> = groups.into_values().collect();
    groups.sort_by_key(Vec::len);
    let [smallest, second_smallest, rest @ ..] = &groups[..] else { return None };
    let stands_out =
        smallest.len() < second_smallest.len() && (rest.is_empty() || smallest.len() == 1);
    stands_out.then_some(smallest[0])
}
