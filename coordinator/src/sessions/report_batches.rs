//! Proposes an agent's reports in batches, in the order of their arrival.
//!
//! Only a few batches are in flight at a time. Reports that arrive meanwhile join the next batch,
//! so that a node with many short tasks does not wait for one disk flush per task.

use crate::limits::{AGENT_SENDS_MAX, REPORT_BATCHES_MAX, REPORT_RANGES_MAX};
use crate::proposer::{Handle, ProposeError};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use std::task::Poll;
use yard_common::id::{NodeId, Sequence};
use yard_core::agent::Report;
use yard_core::command::{Actor, Command, NodeReport, Rejection, Reply};

type Outcome = Result<Result<Reply, Rejection>, ProposeError>;

/// Why reports were not accepted. The control stream then closes, and the agent sends them again on
/// the next one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BatchError {
    /// The state rejected the reports.
    #[error("reports were rejected: {0}")]
    Refused(Rejection),
    /// The reports were not committed.
    #[error("reports were not committed: {0}")]
    NotCommitted(ProposeError),
    /// The agent exceeded the limit on unacknowledged reports.
    #[error("more than {AGENT_SENDS_MAX} unacknowledged reports")]
    TooMany,
}

/// The uncommitted reports of one control stream.
pub(crate) struct Batches {
    node: NodeId,
    raft: Handle,
    waiting: Vec<Report>,
    on_the_way: FuturesOrdered<BoxFuture<'static, Outcome>>,
    /// The number of reports in each batch of `in_flight`, oldest first.
    unanswered: Vec<usize>,
}

impl Batches {
    pub(crate) fn new(node: NodeId, raft: Handle) -> Batches {
        Batches {
            node,
            raft,
            waiting: Vec::new(),
            on_the_way: FuturesOrdered::new(),
            unanswered: Vec::new(),
        }
    }

    /// Queues received reports, and proposes them as soon as another batch may be in flight.
    pub(crate) async fn take(&mut self, reports: Vec<Report>) -> Result<(), BatchError> {
        let in_flight_count: usize = self.unanswered.iter().sum();
        let unacknowledged_count = in_flight_count + self.waiting.len() + reports.len();
        if unacknowledged_count as u64 > AGENT_SENDS_MAX {
            return Err(BatchError::TooMany);
        }
        self.waiting.extend(reports);
        self.send().await;
        Ok(())
    }

    /// Whether any batch is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        !self.on_the_way.is_empty()
    }

    /// Waits for the oldest batch, and returns the sequence number up to which reports are
    /// committed. Never completes while no batch is in flight. Cancellation-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Sequence>, BatchError> {
        let Some(outcome) = self.on_the_way.next().await else {
            return std::future::pending().await;
        };
        self.unanswered.remove(0);
        let result = match outcome {
            Ok(Ok(Reply::Reported(sequence))) => Ok(Some(sequence)),
            Ok(Ok(_)) => Ok(None),
            Ok(Err(rejection)) => Err(BatchError::Refused(rejection)),
            Err(error) => Err(BatchError::NotCommitted(error)),
        };
        if result.is_ok() {
            self.send().await;
        }
        result
    }

    async fn send(&mut self) {
        while !self.waiting.is_empty() && self.on_the_way.len() < REPORT_BATCHES_MAX {
            let count = fitting(&self.waiting);
            let node = self.node;
            let reports = self.waiting.drain(..count).collect::<Vec<_>>();
            self.unanswered.push(reports.len());
            let raft = self.raft.clone();
            let propose = async move {
                let command = Command::Report(NodeReport { node, reports });
                raft.propose(Actor::Node(node), None, &command).await
            };
            let mut propose = propose.boxed();
            // Poll once now, which puts the command into the proposer's queue. So batches keep
            // their order, however the executor polls them later.
            let first_poll = std::future::poll_fn(|cx| Poll::Ready(propose.poll_unpin(cx))).await;
            self.on_the_way.push_back(match first_poll {
                Poll::Ready(outcome) => std::future::ready(outcome).boxed(),
                Poll::Pending => propose,
            });
        }
    }
}

/// How many of the first reports fit into one command; at least one.
fn fitting(reports: &[Report]) -> usize {
    let mut range_count = 0usize;
    let reports_within_limit = reports.iter().take_while(|report| {
        range_count = range_count.saturating_add(report.ranges());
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

    fn report(range_count: usize) -> Report {
        let link = ChainLink { tasks: TaskRange::one(0), attempt: AttemptNumber(1) };
        let exit = Exit { link, cause: ExitCause::Exited(1), status: None, rank: None };
        let assignment = AssignmentId { allocation: AllocationId(1), group: 0 };
        let kind = ReportKind::Exited(vec![exit; range_count]);
        Report { sequence: Sequence(1), assignment, what: kind }
    }

    #[test]
    fn a_command_has_as_many_ranges_as_the_state_takes() {
        assert_eq!(fitting(&[report(REPORT_RANGES_MAX), report(1)]), 1);
        assert_eq!(fitting(&[report(REPORT_RANGES_MAX - 1), report(1), report(1)]), 2);
        assert_eq!(fitting(&[report(1), report(1)]), 2);
        // An oversized report is proposed alone, so that the state rejects it and the queue is not
        // stuck.
        assert_eq!(fitting(&[report(REPORT_RANGES_MAX + 1), report(1)]), 1);
    }
}
