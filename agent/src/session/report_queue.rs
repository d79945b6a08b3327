//! Groups a node's reports into batches for the control stream.
//!
//! Each batch costs the cluster a log entry and a scheduling round. So reports of very short tasks
//! are delayed briefly, to share a batch with later reports. Any other report is sent immediately,
//! together with all earlier ones.

use crate::limits::REPORTS_PER_BATCH_MAX;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use yard_core::agent::{Report, ReportKind};

/// The longest delay of a report.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(100);

pub(super) struct ReportQueue {
    report_rx: mpsc::Receiver<Report>,
    batch: Vec<Report>,
    /// When `batch` must be sent.
    deadline: Instant,
}

impl ReportQueue {
    pub(super) fn new(report_rx: mpsc::Receiver<Report>) -> ReportQueue {
        ReportQueue { report_rx, batch: Vec::new(), deadline: Instant::now() }
    }

    /// The next batch; `None` if the driver has closed the queue. Cancel-safe.
    pub(super) async fn next_batch(&mut self) -> Option<Vec<Report>> {
        if self.batch.is_empty() {
            self.batch.push(self.report_rx.recv().await?);
            self.deadline = Instant::now() + REPORT_DELAY_MAX;
        }
        while self.batch.len() < REPORTS_PER_BATCH_MAX {
            let next_report = if self.batch.iter().all(may_be_delayed) {
                timeout_at(self.deadline, self.report_rx.recv()).await.ok().flatten()
            } else {
                self.report_rx.try_recv().ok()
            };
            let Some(report) = next_report else { break };
            self.batch.push(report);
        }
        Some(std::mem::take(&mut self.batch))
    }
}

/// Whether a report may wait for later ones: it covers several tasks of a chain, which have all
/// started or all succeeded. Tasks share a report only if they are short, so the chain's next
/// report follows soon.
fn may_be_delayed(report: &Report) -> bool {
    match &report.kind {
        ReportKind::Started(chain) => chain.len() > 1,
        ReportKind::Exited(exits) => exits.iter().all(|exit| {
            let exited_task_count = exit.link.tasks.len;
            exit.cause.is_success() && exited_task_count > 1
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;
    use yard_common::ExitCause;
    use yard_common::id::{AllocationId, AttemptNumber, Sequence, TaskRange};
    use yard_core::agent::{AssignmentId, ChainLink, Exit};

    fn exit_report(task_count: u32, cause: ExitCause) -> ReportKind {
        let link =
            ChainLink { tasks: TaskRange::between(0, task_count), attempt: AttemptNumber(1) };
        ReportKind::Exited(vec![Exit { link, cause, actual_status: None, rank: None }])
    }

    #[tokio::test(start_paused = true)]
    async fn exits_are_delayed_only_if_short_tasks_succeeded() {
        let (sender, receiver) = mpsc::channel(8);
        let mut queue = ReportQueue::new(receiver);
        let success = ExitCause::Exited(0);
        let assignment = AssignmentId { allocation: AllocationId(1), group_index: 0 };
        for (second_kind, expected_delay) in [
            (exit_report(9, success), REPORT_DELAY_MAX),
            (exit_report(1, success), REPORT_DELAY_MAX / 2),
            (exit_report(9, ExitCause::Exited(1)), REPORT_DELAY_MAX / 2),
            (ReportKind::Reaped, REPORT_DELAY_MAX / 2),
        ] {
            let report = |kind| Report { sequence: Sequence(1), assignment, kind };
            let started_at = Instant::now();
            let reports = [exit_report(5, success), second_kind].map(report);
            sender.try_send(reports[0].clone()).unwrap();
            timeout(REPORT_DELAY_MAX / 2, queue.next_batch()).await.unwrap_err();
            sender.try_send(reports[1].clone()).unwrap();
            assert_eq!(queue.next_batch().await.unwrap(), reports);
            assert_eq!(started_at.elapsed(), expected_delay);
        }
    }
}
