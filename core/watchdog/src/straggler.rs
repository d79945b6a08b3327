//! Finds the straggler of a synchronous gang: the rank that waits least for the others.

use crate::culprit::ranks_of_main_job_step;
use crate::evidence::Location;
use crate::fold::Observation;
use crate::probe::{NodeProbeAnswer, ProbeRequest};
use crate::rank::{RankSummary, Status};

/// The probe whose answers [`find`] needs. The interval is prime, so that the samples do not keep
/// hitting the same phase of a training step.
pub const REQUEST: ProbeRequest =
    ProbeRequest { sample_count: 30, sample_interval_ms: 67, collects_library_state: false };

/// The fewest samples from which a rank's share of waiting is estimated.
const SAMPLES_MIN: u32 = 8;
/// How much less than the median of the others a straggler waits, in percentage points.
const GAP_PERCENT_MIN: u32 = 25;
/// The square of the z-score that the gap must reach: three standard errors.
const SIGNIFICANCE_SQUARED: u64 = 9;

/// The rank that slows its gang down.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Straggler {
    /// The rank.
    pub rank: u32,
    /// The name of its node.
    pub node: String,
    /// Where it spends most of the time in which it does not wait.
    pub location: Location,
    /// The share of its time in which it waits for other ranks.
    pub waiting_percent: u32,
    /// The median of that share among the other ranks.
    pub others_waiting_percent: u32,
}

/// The straggler, if one rank waits significantly less than the others.
#[must_use]
pub fn find(probes: &[NodeProbeAnswer]) -> Option<Straggler> {
    find_in(&Observation::of(probes))
}

/// Like [`find`], for answers that are already merged into an [`Observation`].
#[must_use]
pub fn find_in(observation: &Observation) -> Option<Straggler> {
    let mut ranks = ranks_of_main_job_step(observation);
    ranks.retain(|summary| summary.status != Status::Exited);
    if observation.is_incomplete || ranks.iter().any(|summary| summary.sample_count < SAMPLES_MIN) {
        return None;
    }
    ranks.sort_by_key(|summary| waiting_percent(summary));
    let (slowest, others) = ranks.split_first()?;
    let lowest_percent = waiting_percent(slowest);
    let median_percent = waiting_percent(others.get(others.len() / 2)?);
    let gap_percent = median_percent - lowest_percent;
    // A two-proportion z-test of the slowest rank against the median.
    let mean_percent = u64::from(lowest_percent + median_percent) / 2;
    let is_significant = u64::from(gap_percent).pow(2) * u64::from(slowest.sample_count)
        >= SIGNIFICANCE_SQUARED * 2 * mean_percent * (100 - mean_percent);
    // In a large gang, some rank is far from the median by chance. So the straggler must also wait
    // less than the second-slowest rank, by at least a third of its gap to the median.
    let is_gap_after = |count: usize| {
        ranks.get(count).is_some_and(|next| {
            3 * (waiting_percent(next) - waiting_percent(ranks[count - 1])) >= gap_percent
        })
    };
    // Or all ranks of its node are that far from the others, because they share the cause.
    let is_on_same_node = |summary: &&&RankSummary| summary.node == slowest.node;
    let node_rank_count = ranks.iter().filter(is_on_same_node).count();
    let is_node_slowest = ranks.iter().take_while(is_on_same_node).count() == node_rank_count;
    let is_apart_from_next = is_gap_after(1) || is_node_slowest && is_gap_after(node_rank_count);
    (gap_percent >= GAP_PERCENT_MIN && is_significant && is_apart_from_next).then(|| Straggler {
        rank: slowest.rank,
        node: slowest.node.clone(),
        location: slowest.non_communicating_location.clone(),
        waiting_percent: lowest_percent,
        others_waiting_percent: median_percent,
    })
}

fn waiting_percent(summary: &RankSummary) -> u32 {
    summary.communicating_sample_count.saturating_mul(100) / summary.sample_count.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{all_reduce, answers, own_code, sampled};
    use crate::stack::ThreadState::Running;

    /// The straggler among ranks that wait in these numbers of 30 samples.
    fn straggler_of(waiting_counts: &[u32]) -> Option<Straggler> {
        let rank = |waiting_count: &u32| {
            sampled([
                (*waiting_count, all_reduce(212)),
                (30 - waiting_count, own_code("load", 8, Running)),
            ])
        };
        find(&answers(waiting_counts.iter().map(rank)))
    }

    #[test]
    fn rank_that_waits_least_is_the_straggler() {
        let straggler = straggler_of(&[18, 21, 3, 20]).unwrap();
        assert_eq!((straggler.rank, &*straggler.node), (2, "n2"));
        assert_eq!((straggler.waiting_percent, straggler.others_waiting_percent), (10, 66));
        assert_eq!(straggler.location.function, "load");
    }

    #[test]
    fn small_gaps_ties_and_a_single_rank_give_no_straggler() {
        for waiting_counts in [&[15, 18, 10, 16][..], &[2, 3, 20, 21, 20], &[0, 1, 2, 1], &[3]] {
            assert_eq!(straggler_of(waiting_counts), None, "{waiting_counts:?}");
        }
    }

    #[test]
    fn ranks_of_other_job_steps_are_not_compared() {
        // Rank 0 is the job's command, which never communicates. The others form a step.
        let straggler_rank = |waiting_counts: [u32; 5]| {
            let mut probes = answers(waiting_counts.map(|count| {
                sampled([(count, all_reduce(212)), (30 - count, own_code("load", 8, Running))])
            }));
            for answer in &mut probes[1..] {
                answer.probe.as_mut().unwrap().ranks[0].step = Some("0 (train)".into());
            }
            find(&probes).map(|straggler| straggler.rank)
        };
        assert_eq!(straggler_rank([0, 18, 21, 19, 20]), None);
        assert_eq!(straggler_rank([0, 18, 21, 3, 20]), Some(3));
    }

    #[test]
    fn a_larger_step_that_never_communicates_does_not_hide_the_straggler() {
        let mut probes = answers([14, 14, 14, 0, 0, 0, 0, 0, 0].map(|count| {
            sampled([(count, all_reduce(212)), (30 - count, own_code("load", 8, Running))])
        }));
        for (rank, answer) in probes.iter_mut().enumerate() {
            let step = if rank < 4 { "0 (train)" } else { "1 (serve)" };
            answer.probe.as_mut().unwrap().ranks[0].step = Some(step.into());
        }
        assert_eq!(find(&probes).map(|straggler| straggler.rank), Some(3));
    }
}
