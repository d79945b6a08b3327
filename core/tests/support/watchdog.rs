//! Builds the commands of the leader's watchdog, and runs gangs that hang or fail.

use super::*;
use yard_core::watchdog::{Conclusion, Culprit, Diagnosis, ErrorKind, Hang, WatchdogCommand};

/// The same job with `auto_resume`.
pub fn with_auto_resume(compiled: CompiledJob) -> CompiledJob {
    CompiledJob { auto_resume_marker: Some(true), ..compiled }
}

/// A rank on `node` that is stuck in its data loader.
pub fn culprit_on(node: NodeId) -> Culprit {
    Culprit { rank: 1, node, function: "load_batch".into(), file: "data.py".into(), line: 88 }
}

/// A hang at `step`, caused by a rank on `node`.
pub fn hang_at(step: u64, node: NodeId) -> Conclusion {
    let culprit = Some(culprit_on(node));
    Conclusion::Hung(Hang {
        since_ms: 1,
        step: Some(step),
        culprit,
        restart_at_ms: None,
        uncertain_marker: None,
    })
}

/// A hang that may be silent work of a rank on `node`.
pub fn uncertain_hang_at(step: Option<u64>, node: NodeId) -> Conclusion {
    let culprit = Some(culprit_on(node));
    let uncertain_marker = Some(true);
    Conclusion::Hung(Hang { since_ms: 1, step, culprit, restart_at_ms: None, uncertain_marker })
}

/// An error at `step`, caused by a rank on `node`.
pub fn error_at(kind: ErrorKind, step: u64, node: NodeId) -> Conclusion {
    let culprit = Some(culprit_on(node));
    Conclusion::Diagnosed(Diagnosis {
        kind,
        signature: 7,
        step: Some(step),
        culprit,
        ambiguous_marker: None,
    })
}

impl TestCluster {
    /// Commits a conclusion about the latest attempt of a job's first task.
    pub fn conclude(&mut self, job: JobId, allocation: AllocationId, conclusion: Conclusion) {
        let attempt = self.state.jobs[job].tasks.get(0).unwrap().attempt;
        let command =
            WatchdogCommand { job, task: 0, attempt, allocation, conclusion, evidence: None };
        self.apply_ok(Actor::Leader, Command::Watchdog(Box::new(command)));
    }

    /// The nodes of an allocation, in rank order.
    pub fn gang_nodes(&self, allocation: AllocationId) -> Vec<NodeId> {
        let assignments = &self.state.allocations[allocation].assignments;
        assignments.iter().map(|assignment| assignment.node).collect()
    }

    /// Reports that all nodes of a placed gang have started their ranks.
    pub fn start_all_ranks(&mut self, allocation: AllocationId) {
        let nodes = self.gang_nodes(allocation);
        for node in &nodes {
            self.report(*node, allocation, ReportKind::Ready);
        }
        for node in &nodes {
            self.report_started(*node, allocation, ONE_TASK);
        }
    }

    /// Reports that all ranks of a gang have exited with `cause`, and have been reaped.
    pub fn end_all_ranks(&mut self, allocation: AllocationId, cause: ExitCause) {
        let nodes = self.gang_nodes(allocation);
        for node in &nodes {
            self.report_exited(*node, allocation, cause);
        }
        for node in &nodes {
            self.report_reaped(*node, allocation);
        }
    }

    /// Commits that a running gang hangs at `step` because of `node` and must restart. Then reports
    /// that all its ranks have exited. The next attempt is not placed.
    pub fn hang_and_stop_for_restart(&mut self, allocation: AllocationId, step: u64, node: NodeId) {
        let job = self.state.allocations[allocation].job;
        self.conclude(job, allocation, hang_at(step, node));
        self.conclude(job, allocation, Conclusion::Restart);
        self.end_all_ranks(allocation, ExitCause::Stalled);
    }
}
