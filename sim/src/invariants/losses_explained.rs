//! Every attempt that ends with an infrastructure fault is explained by an actual fault of one of
//! its machines, and each such fault may cost a task only a limited number of attempts. Part of
//! property P9 in the parent module: a machine's fault is never charged to a job.
//!
//! Two losses are always violations: a node that is marked `Lost` only because the coordinators are
//! overloaded, and an attempt that is killed because its shim was created when the node's lease had
//! already expired.

use super::{Invariant, Observation};
use crate::clock::{Micros, US_PER_SECOND};
use crate::ground_truth::GroundTruth;
use crate::machine_faults::{MachineFault, MachineFaultKind};
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::cause::{Fault, LostReason, PrepareStep};
use yard_common::id::{AllocationId, JobId, TaskIndex};
use yard_core::command::{Command, NodeCommand};
use yard_core::event::Event;

/// A machine that is unreachable for less than this keeps its lease.
const HARMLESS_OUTAGE_US: Micros = 1_500 * 1_000;
/// The cluster detects faults late. So an attempt that gets its nodes up to this long after a fault
/// has ended may still be lost to that fault.
const DETECTION_DELAY_US_MAX: Micros = 10 * US_PER_SECOND;

/// A fault that ended longer ago than this cannot explain why its node is marked `Lost`, even if an
/// overload has delayed the detection.
const RECENT_FAULT_US: Micros = 40 * US_PER_SECOND;

/// The cause of ranks that were killed because their node's lease expired.
const LEASE_EXPIRED: ExitCause = ExitCause::Lost(LostReason::LeaseExpired);

/// Tracks when each attempt got its nodes, and to which fault each lost attempt was attributed.
#[derive(Debug, Default)]
pub struct LossesExplained {
    granted_at_us: BTreeMap<AllocationId, Micros>,
    /// For each task, the faults behind its lost attempts, each as (machine index, start time).
    attributed_faults: BTreeMap<(JobId, TaskIndex), Vec<(usize, Micros)>>,
}

/// The shortest time between two attempts that one task loses to the same lasting fault. In this
/// time, a flapping node can be marked `Lost`, return, and be marked again. It also equals the
/// longest retry backoff.
const REPEATED_LOSS_INTERVAL_US: Micros = 4 * US_PER_SECOND;

/// The largest number of attempts that a fault is allowed to have cost one task by now.
fn lost_attempts_max(fault: &MachineFault, now_us: Micros) -> usize {
    // Faults of one kind that follow each other closely form a series, and count as one long fault.
    let lasted_us = fault.ended_at_us.min(now_us).saturating_sub(fault.series_started_at_us);
    let repeat_count = usize::try_from(lasted_us / REPEATED_LOSS_INTERVAL_US).unwrap_or(usize::MAX);
    match fault.kind {
        MachineFaultKind::Unreachable => 1 + repeat_count,
        // Each late renewal gives a lease that expires soon afterwards.
        MachineFaultKind::Overload => 2 * (1 + repeat_count),
        MachineFaultKind::Reboot
        | MachineFaultKind::ShimCrash
        | MachineFaultKind::InvalidInventory
        | MachineFaultKind::Maintenance
        | MachineFaultKind::LeaseReplacedWithoutControlStream => 1,
        // A broken machine is still used when all others are full. The first retries follow each
        // other quickly, and a user who holds and releases a job shortens its backoff.
        MachineFaultKind::PrepareFailure => 6 + repeat_count,
    }
}

/// Whether a fault of this kind can end an attempt with this cause.
fn may_cause(kind: MachineFaultKind, cause: ExitCause) -> bool {
    let is_prepare_failure = cause == ExitCause::PrepareFailed(PrepareStep::Limits);
    match kind {
        MachineFaultKind::PrepareFailure => is_prepare_failure,
        MachineFaultKind::Maintenance
        | MachineFaultKind::Overload
        | MachineFaultKind::LeaseReplacedWithoutControlStream => cause == LEASE_EXPIRED,
        MachineFaultKind::Unreachable
        | MachineFaultKind::Reboot
        | MachineFaultKind::ShimCrash
        | MachineFaultKind::InvalidInventory => !is_prepare_failure,
    }
}

/// Whether the coordinators' overload is the only fault that has recently affected a machine.
fn is_only_fault_an_overload(machine_index: usize, truth: &GroundTruth) -> bool {
    let recent_faults = || {
        let faults = truth.fault_periods.get(&machine_index).into_iter().flatten();
        faults
            .filter(|fault| fault.ended_at_us.saturating_add(RECENT_FAULT_US) >= truth.now_us)
            // A node with this fault has lost only its control stream, and still sends heartbeats.
            // So the fault cannot explain why the node is marked `Lost`.
            .filter(|fault| fault.kind != MachineFaultKind::LeaseReplacedWithoutControlStream)
    };
    let is_overload = |fault: &MachineFault| fault.kind == MachineFaultKind::Overload;
    recent_faults().any(is_overload) && recent_faults().all(is_overload)
}

impl Invariant for LossesExplained {
    fn name(&self) -> &'static str {
        "losses_explained"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::CommandApplied(step) = observation else { return Ok(()) };
        if let Command::Node(NodeCommand::MarkLost(lost)) = step.command
            && is_only_fault_an_overload(lost.node.0 as usize, truth)
        {
            return Err(format!("node {} was marked Lost by overloaded coordinators", lost.node));
        }
        for event in &step.result.events {
            match event {
                Event::AllocationGranted { allocation, .. } => {
                    self.granted_at_us.insert(*allocation, truth.now_us);
                }
                // A failed mount is caused by the job's own storage, not by a machine.
                Event::AttemptEnded {
                    cause: ExitCause::PrepareFailed(PrepareStep::Mount), ..
                } => {}
                Event::AttemptEnded { job, tasks, attempt, cause, allocation }
                    if cause.fault() == Fault::Infra =>
                {
                    let was_shim_created_too_late =
                        truth.created_after_kill_deadline.contains(allocation);
                    if *cause == LEASE_EXPIRED && was_shim_created_too_late {
                        return Err(format!(
                            "{job}[{}]#{attempt} was prepared only to be killed: the lease of its \
                            machine had expired",
                            tasks.first
                        ));
                    }
                    for task in tasks.indices() {
                        let is_explained =
                            self.attribute_loss((*job, task), *allocation, *cause, truth);
                        if !is_explained {
                            let machines: Vec<_> = truth.machine_indexes_of(*allocation).collect();
                            return Err(format!(
                                "{job}[{task}]#{attempt} ended as {cause}, and no fault of \
                                machines {machines:?} explains it"
                            ));
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl LossesExplained {
    /// Attributes a lost attempt to a fault that explains it, and that has not yet cost the task
    /// its maximum of attempts. Returns whether there is such a fault.
    fn attribute_loss(
        &mut self,
        task: (JobId, TaskIndex),
        allocation: AllocationId,
        cause: ExitCause,
        truth: &GroundTruth,
    ) -> bool {
        let granted_at_us = self.granted_at_us.get(&allocation).copied().unwrap_or(0);
        let attributed_faults = self.attributed_faults.entry(task).or_default();
        let explains_loss = |fault: &&MachineFault| {
            let is_long_enough = fault.kind != MachineFaultKind::Unreachable
                || fault.ended_at_us.min(truth.now_us)
                    >= fault.series_started_at_us + HARMLESS_OUTAGE_US;
            may_cause(fault.kind, cause)
                && is_long_enough
                && fault.ended_at_us.saturating_add(DETECTION_DELAY_US_MAX) >= granted_at_us
        };
        let faults_of = |machine_index: usize| {
            let faults =
                truth.fault_periods.get(&machine_index).into_iter().flatten().filter(explains_loss);
            faults.map(move |fault| (machine_index, fault))
        };
        let candidates = truth.machine_indexes_of(allocation).flat_map(faults_of).filter(
            |(machine_index, fault)| {
                let loss_count = attributed_faults
                    .iter()
                    .filter(|entry| **entry == (*machine_index, fault.started_at_us))
                    .count();
                loss_count < lost_attempts_max(fault, truth.now_us)
            },
        );
        // Use the fault that ends first, since the others may still explain later losses.
        let earliest_ending_fault = candidates.min_by_key(|(_, fault)| fault.ended_at_us);
        let Some((machine_index, fault)) = earliest_ending_fault else { return false };
        attributed_faults.push((machine_index, fault.started_at_us));
        true
    }
}
