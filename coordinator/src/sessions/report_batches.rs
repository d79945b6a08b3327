//! Proposes an agent's reports to the Raft log in batches, in the order of their arrival.
//!
//! Only a few batches are in flight at a time. Reports that arrive meanwhile join the next batch,
//! so that a node that runs many short tasks does not wait for one disk flush per task.

use crate::limits::{REPORT_BATCHES_MAX, REPORT_RANGES_MAX, REPORTS_IN_FLIGHT_MAX};
use crate::proposer::{ProposeError, RaftHandle};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use std::task::Poll;
use yard_common::id::{NodeId, Sequence};
use yard_core::agent::Report;
use yard_core::command::{Actor, Command, NodeReportBatch, Rejection, Reply};

type ProposalResult = Result<Result<Reply, Rejection>, ProposeError>;

/// Why reports were not accepted. The control stream then closes, and the agent sends them again on
/// the next one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BatchError {
    /// The state rejected the reports.
    #[error("reports were rejected: {0}")]
    Rejected(Rejection),
    /// The proposal failed, or its outcome is unknown.
    #[error("reports were not committed: {0}")]
    ProposalFailed(ProposeError),
    /// The agent exceeded the limit on unacknowledged reports.
    #[error("more than {REPORTS_IN_FLIGHT_MAX} unacknowledged reports")]
    TooManyUnacknowledged,
}

/// The uncommitted reports of one control stream.
pub(crate) struct ReportBatcher {
    node: NodeId,
    raft: RaftHandle,
    queued: Vec<Report>,
    in_flight: FuturesOrdered<BoxFuture<'static, ProposalResult>>,
    /// The number of reports in each batch of `in_flight`, oldest first.
    in_flight_sizes: Vec<usize>,
}

impl ReportBatcher {
    pub(crate) fn new(node: NodeId, raft: RaftHandle) -> ReportBatcher {
        ReportBatcher {
            node,
            raft,
            queued: Vec::new(),
            in_flight: FuturesOrdered::new(),
            in_flight_sizes: Vec::new(),
        }
    }

    /// Queues received reports. They are proposed as soon as fewer than [`REPORT_BATCHES_MAX`]
    /// batches are in flight.
    pub(crate) async fn enqueue(&mut self, reports: Vec<Report>) -> Result<(), BatchError> {
        let in_flight_report_count: usize = self.in_flight_sizes.iter().sum();
        let unacknowledged_count = in_flight_report_count + self.queued.len() + reports.len();
        if unacknowledged_count as u64 > REPORTS_IN_FLIGHT_MAX {
            return Err(BatchError::TooManyUnacknowledged);
        }
        self.queued.extend(reports);
        self.propose_queued().await;
        Ok(())
    }

    /// Whether any batch is in flight.
    pub(crate) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Waits until the oldest batch in flight is committed, and then proposes queued reports.
    /// Returns the sequence number up to which reports are committed, if the reply has one. Never
    /// completes while no batch is in flight. Cancellation-safe.
    pub(crate) async fn next_committed(&mut self) -> Result<Option<Sequence>, BatchError> {
        let Some(outcome) = self.in_flight.next().await else {
            return std::future::pending().await;
        };
        self.in_flight_sizes.remove(0);
        let result = match outcome {
            Ok(Ok(Reply::ReportsApplied(sequence))) => Ok(Some(sequence)),
            Ok(Ok(_)) => Ok(None),
            Ok(Err(rejection)) => Err(BatchError::Rejected(rejection)),
            Err(error) => Err(BatchError::ProposalFailed(error)),
        };
        if result.is_ok() {
            self.propose_queued().await;
        }
        result
    }

    async fn propose_queued(&mut self) {
        while !self.queued.is_empty() && self.in_flight.len() < REPORT_BATCHES_MAX {
            let batch_len = next_batch_len(&self.queued);
            let node = self.node;
            let reports = self.queued.drain(..batch_len).collect::<Vec<_>>();
            self.in_flight_sizes.push(reports.len());
            let raft = self.raft.clone();
            let proposal = async move {
                let command = Command::Report(NodeReportBatch { node, reports });
                raft.propose(Actor::Node(node), None, &command).await
            };
            let mut proposal = proposal.boxed();
            // Poll once now, which puts the command into the proposer's queue. So batches keep
            // their order, however the executor polls them later.
            let first_poll = std::future::poll_fn(|cx| Poll::Ready(proposal.poll_unpin(cx))).await;
            self.in_flight.push_back(match first_poll {
                Poll::Ready(outcome) => std::future::ready(outcome).boxed(),
                Poll::Pending => proposal,
            });
        }
    }
}

/// How many of the first reports fit into one command; at least one. A command may contain at most
/// [`REPORT_RANGES_MAX`] ranges of tasks.
fn next_batch_len(reports: &[Report]) -> usize {
    let mut range_count = 0usize;
    let reports_within_limit = reports.iter().take_while(|report| {
        range_count = range_count.saturating_add(report.range_count());
        range_count <= REPORT_RANGES_MAX
    });
    reports_within_limit.count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::ExitCause;
    use yard_common::id::{AllocationId, AttemptNumber, TaskRange};
    use yard_core::agent::{AssignmentId, ChainLink, Exit, ReportKind};

    fn report_with_ranges(range_count: usize) -> Report {
        let link = ChainLink { tasks: TaskRange::one(0), attempt: AttemptNumber(1) };
        let exit = Exit { link, cause: ExitCause::Exited(1), actual_status: None, rank: None };
        let assignment = AssignmentId { allocation: AllocationId(1), group_index: 0 };
        let kind = ReportKind::Exited(vec![exit; range_count]);
        Report { sequence: Sequence(1), assignment, kind }
    }

    #[test]
    fn batch_stays_within_the_range_limit() {
        assert_eq!(
            next_batch_len(&[report_with_ranges(REPORT_RANGES_MAX), report_with_ranges(1)]),
            1
        );
        assert_eq!(
            next_batch_len(&[
                report_with_ranges(REPORT_RANGES_MAX - 1),
                report_with_ranges(1),
                report_with_ranges(1)
            ]),
            2
        );
        assert_eq!(next_batch_len(&[report_with_ranges(1), report_with_ranges(1)]), 2);
        // An oversized report is proposed alone, so that the state rejects it and the queue is not
        // stuck.
        assert_eq!(
            next_batch_len(&[report_with_ranges(REPORT_RANGES_MAX + 1), report_with_ranges(1)]),
            1
        );
    }
}
