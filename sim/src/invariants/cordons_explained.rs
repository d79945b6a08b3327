//! The cluster cordons a node only for a fault that is specific to that machine. An outage of the
//! coordinators, a partition of many nodes, or an error in a user's job does not justify a cordon.
//! This is part of property P9 in the parent module: a machine's fault is never charged to a job,
//! nor a job's to a machine.
//!
//! A node without a fault may still be cordoned in two cases:
//! - [`FAILED_JOBS_TO_CORDON`] jobs have failed on its machine by chance, and succeeded on another.
//!   That makes the machine appear broken.
//! - The watchdog has named a culprit on the node [`CULPRITS_TO_CORDON`] times.

use super::{Invariant, Observation};
use crate::clock::{Micros, US_PER_MS};
use crate::ground_truth::GroundTruth;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::id::{JobId, NodeId};
use yard_common::limits::{FAILED_JOBS_TO_CORDON, NODE_FAILURE_WINDOW_MS};
use yard_core::command::Command;
use yard_core::event::Event;
use yard_core::limits::CULPRITS_TO_CORDON;
use yard_core::watchdog::Conclusion;

/// Tracks the cordoned nodes, and where each job has failed and succeeded.
#[derive(Debug, Default)]
pub struct CordonsExplained {
    cordoned_nodes: BTreeSet<NodeId>,
    /// When a job last failed on a machine, by (machine index, job). The job itself may have been
    /// at fault.
    last_failure_at_us: BTreeMap<(usize, JobId), Micros>,
    /// The indexes of the machines on which ranks of each job have succeeded.
    successful_machines_by_job: BTreeMap<JobId, BTreeSet<usize>>,
    /// How often the watchdog has named a culprit on each node.
    culprit_counts: BTreeMap<NodeId, usize>,
}

impl CordonsExplained {
    fn count_culprit(&mut self, command: &Command) {
        let Command::Watchdog(command) = command else { return };
        let culprit = match &command.conclusion {
            Conclusion::Hung(hang) => hang.culprit.as_ref(),
            Conclusion::Diagnosed(diagnosis) => diagnosis.culprit.as_ref(),
            Conclusion::Recovered | Conclusion::Restart | Conclusion::Paced(_) => None,
        };
        if let Some(culprit) = culprit {
            *self.culprit_counts.entry(culprit.node).or_default() += 1;
        }
    }

    /// Whether enough jobs to justify a cordon have both failed on this machine since
    /// `window_starts_at_us` and succeeded on another.
    fn has_suspicious_failures(&self, machine_index: usize, window_starts_at_us: Micros) -> bool {
        let succeeded_elsewhere = |job| {
            self.successful_machines_by_job
                .get(job)
                .into_iter()
                .flatten()
                .any(|other_index| *other_index != machine_index)
        };
        let failures =
            self.last_failure_at_us.range((machine_index, JobId(0))..(machine_index + 1, JobId(0)));
        let suspicious_failures = failures.filter(|((_, job), failed_at_us)| {
            **failed_at_us >= window_starts_at_us && succeeded_elsewhere(job)
        });
        suspicious_failures.count() >= FAILED_JOBS_TO_CORDON
    }
}

impl Invariant for CordonsExplained {
    fn name(&self) -> &'static str {
        "cordons_explained"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        if let Observation::RanksEnded(execution) = observation
            && let Some(exit) = execution.exit.filter(|exit| !exit.was_stopped)
        {
            if exit.cause.is_success() {
                self.successful_machines_by_job
                    .entry(execution.job)
                    .or_default()
                    .insert(execution.machine_index);
            } else {
                self.last_failure_at_us
                    .insert((execution.machine_index, execution.job), truth.now_us);
            }
        }
        let Observation::CommandApplied(applied_command) = observation else { return Ok(()) };
        self.count_culprit(applied_command.command);
        for event in &applied_command.result.events {
            let Event::AttemptEnded { job, cause, allocation, .. } = event else { continue };
            // The `RanksEnded` case above misses these failures, because their ranks never ran or
            // were stopped.
            if matches!(
                cause,
                ExitCause::PrepareFailed(_) | ExitCause::Stalled | ExitCause::TimedOut
            ) {
                let machines = truth.machine_indexes_of(*allocation);
                self.last_failure_at_us
                    .extend(machines.map(|machine_index| ((machine_index, *job), truth.now_us)));
            }
        }
        for (id, node) in applied_command.state.nodes.iter() {
            if !node.is_cordoned {
                self.cordoned_nodes.remove(&id);
                continue;
            }
            let machine_index = id.0 as usize;
            let window_starts_at_us =
                truth.now_us.saturating_sub(NODE_FAILURE_WINDOW_MS * US_PER_MS);
            let last_fault_at_us =
                truth.local_faults_at_us.get(&machine_index).and_then(|times| times.last());
            let is_explained = truth.broken_machines.contains(&machine_index)
                || last_fault_at_us.is_some_and(|at_us| *at_us >= window_starts_at_us)
                || self.has_suspicious_failures(machine_index, window_starts_at_us)
                || self.culprit_counts.get(&id) >= Some(&CULPRITS_TO_CORDON);
            let is_newly_cordoned = self.cordoned_nodes.insert(id);
            if is_newly_cordoned && !is_explained {
                let reason = node.cordon_details.as_ref().map_or("", |cordon| &cordon.reason_key);
                return Err(format!(
                    "node {id} is cordoned, but its machine had no fault: {reason}"
                ));
            }
        }
        Ok(())
    }
}
