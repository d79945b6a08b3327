//! The attempts of a task and their ranks, with their failures.

use super::super::job_focus::{Focus, log_rank};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use std::collections::BTreeSet;
use yard_common::limits::PAGE_ROWS_MAX;
use yard_proto::v1;

/// An attempt, as far as it matters for choosing a log.
#[derive(Clone, Debug, Default)]
pub(super) struct AttemptSummary {
    pub(super) number: u32,
    pub(super) rank_count: u32,
    /// The first rank of each node, which has the node's prepare log.
    pub(super) first_ranks: Vec<u32>,
    /// `None` while the attempt runs, or if its record is missing.
    pub(super) cause: Option<v1::ExitCause>,
    /// The ranks that failed or hung, with the most likely culprit first.
    pub(super) failed_ranks: Vec<u32>,
}

impl AttemptSummary {
    /// A summary that is made without the attempt's record, which is missing or not needed.
    pub(super) fn with_one_rank(number: u32, cause: Option<v1::ExitCause>) -> AttemptSummary {
        AttemptSummary { number, rank_count: 1, first_ranks: vec![0], cause, ..Default::default() }
    }

    /// Whether `number` selects this attempt. The number 0 matches any attempt. In a list that is
    /// sorted newest first, its first match is therefore the latest attempt.
    pub(super) fn is_selected_by(&self, number: u32) -> bool {
        number == 0 || number == self.number
    }

    pub(super) fn failure(&self) -> Option<v1::ExitCause> {
        self.cause.filter(is_failure)
    }

    /// All ranks, the failed ones first.
    pub(super) fn ranks(&self) -> impl Iterator<Item = u32> {
        let failed_ranks: BTreeSet<_> = self.failed_ranks.iter().copied().collect();
        let other_ranks = (0..self.rank_count).filter(move |rank| !failed_ranks.contains(rank));
        self.failed_ranks.iter().copied().chain(other_ranks)
    }

    fn from_record(attempt: &v1::Attempt) -> AttemptSummary {
        let culprit = attempt.diagnosis.as_ref().and_then(|diagnosis| diagnosis.culprit.as_ref());
        // The API calls an attempt's per-node assignments `shares`.
        let assignments = || attempt.shares.iter();
        let mut summary = AttemptSummary {
            number: attempt.attempt,
            rank_count: assignments().map(|assignment| assignment.ranks).sum::<u32>().max(1),
            first_ranks: assignments().map(|assignment| assignment.first_rank).collect(),
            cause: attempt.cause,
            failed_ranks: only_failed_rank(attempt).into_iter().collect(),
        };
        summary.blame(culprit.and_then(|culprit| log_rank(culprit, attempt)));
        summary
    }

    /// Makes `rank` the first of the failed ranks, if the attempt has such a rank.
    fn blame(&mut self, rank: Option<u32>) {
        if let Some(rank) = rank.filter(|rank| *rank < self.rank_count) {
            self.failed_ranks.retain(|other| *other != rank);
            self.failed_ranks.insert(0, rank);
        }
    }
}

/// The recorded attempts of a task, newest first. If `focus` names a rank of one of them, that rank
/// becomes the attempt's first failed rank.
pub(super) async fn fetch(
    viewer: &AuthenticatedUser,
    job_id: u64,
    task: Option<u32>,
    focus: &Focus,
) -> Result<Vec<AttemptSummary>> {
    let request = v1::AttemptsRequest {
        job_id,
        tasks: task.map(|first| v1::TaskRange { first, len: 1 }),
        page: Some(v1::Page { size: PAGE_ROWS_MAX as u32, ..Default::default() }),
    };
    let records = viewer.client.attempts(request).await?.attempts;
    let mut attempts: Vec<_> = records.iter().map(AttemptSummary::from_record).collect();
    attempts.dedup_by_key(|attempt| attempt.number);
    let is_focus =
        |attempt: &&mut AttemptSummary| task == focus.task && attempt.is_selected_by(focus.attempt);
    if let Some(attempt) = attempts.iter_mut().find(is_focus) {
        attempt.blame(focus.rank);
    }
    Ok(attempts)
}

/// The most ranks that an attempt of the job can have.
pub(super) fn rank_count_max(job: &v1::Job) -> u32 {
    let group_ranks = |group: &v1::Group| group.nodes_max.saturating_mul(group.ranks_per_node);
    job.groups.iter().map(group_ranks).fold(0, u32::saturating_add)
}

/// The rank whose exit ended a failed attempt, if exactly one rank has the attempt's exit cause.
/// Several ranks with that cause are ambiguous: some may only have been stopped with their gang.
fn only_failed_rank(attempt: &v1::Attempt) -> Option<u32> {
    let failure = attempt.cause.filter(is_failure)?;
    let mut failed = attempt.shares.iter().filter(|assignment| assignment.exit == Some(failure));
    let assignment = failed.next()?;
    (assignment.ranks == 1 && failed.next().is_none()).then_some(assignment.first_rank)
}

fn is_failure(cause: &v1::ExitCause) -> bool {
    matches!(cause.fault(), v1::Fault::User | v1::Fault::Infra)
}
