//! Every attempt that ends with an infrastructure fault is explained by an actual fault of one of
//! its machines, and each such fault may cost a task only a limited number of attempts. Part of
//! guarantee P9 (see the parent module).

use super::{Invariant, Seen};
use crate::clock::{SECOND, Us};
use crate::ground_truth::GroundTruth;
use crate::machine_faults::{Kind, MachineFault};
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::cause::{Fault, LostReason, PrepareStep};
use yard_common::id::{AllocationId, JobId, TaskIndex};
use yard_core::event::Event;
use yard_core::feature;

/// A lease survives any shorter time in which its machine is unreachable.
const SHORT_US: Us = 1_500 * 1_000;
/// A fault may still end an attempt that is granted this long after it, because the cluster detects
/// faults late.
const LATE_US: Us = 10 * SECOND;

/// The cause of ranks that were killed because their node's lease expired.
const EXPIRED: ExitCause = ExitCause::Lost(LostReason::LeaseExpired);

/// Tracks when attempts were granted, and the faults to which their losses were attributed.
#[derive(Debug, Default)]
pub struct LossesExplained {
    granted_us: BTreeMap<AllocationId, Us>,
    /// For each task, the fault behind each of its lost attempts: its machine index and start time.
    paid: BTreeMap<(JobId, TaskIndex), Vec<(usize, Us)>>,
}

/// The shortest time between two losses of a task to one lasting fault. A flapping node can be
/// marked `Lost`, return and be marked again in this time, and it is the longest retry backoff.
const AGAIN_US: Us = 4 * SECOND;

/// The number of attempts that a fault may have cost one task by now.
fn price(fault: &MachineFault, now_us: Us) -> usize {
    let lasted_us = fault.until_us.min(now_us).saturating_sub(fault.since_us);
    let repeat_count = usize::try_from(lasted_us / AGAIN_US).unwrap_or(usize::MAX);
    match fault.kind {
        Kind::Silence => 1 + repeat_count,
        Kind::Boot | Kind::Shim | Kind::Odd | Kind::Away => 1,
        // A broken machine is still used when all others are full. The first retries follow each
        // other quickly, and holding and releasing a job shortens its backoff.
        Kind::Bad => 6 + repeat_count,
    }
}

/// Whether a fault of this kind can end an attempt with this cause.
fn may_cause(kind: Kind, cause: ExitCause) -> bool {
    let is_prepare_failure = cause == ExitCause::PrepareFailed(PrepareStep::Limits);
    match kind {
        Kind::Bad => is_prepare_failure,
        Kind::Away => cause == EXPIRED,
        Kind::Silence | Kind::Boot | Kind::Shim | Kind::Odd => !is_prepare_failure,
    }
}

impl Invariant for LossesExplained {
    fn name(&self) -> &'static str {
        "losses_explained"
    }

    fn see(&mut self, observation: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = observation else { return Ok(()) };
        for event in &step.applied.events {
            match event {
                Event::Granted { allocation, .. } => {
                    self.granted_us.insert(*allocation, truth.now_us);
                }
                // Storage that a job names does not belong to any machine.
                Event::AttemptEnded {
                    cause: ExitCause::PrepareFailed(PrepareStep::Mount), ..
                } => {}
                // Below this level, a recall applies an array task's time limit to its preparation.
                Event::AttemptEnded {
                    job,
                    cause: ExitCause::PrepareFailed(PrepareStep::Barrier),
                    ..
                } if step.state.feature_level < feature::TASK_DEADLINES
                    && step.state.jobs.get(*job).is_some_and(|job| {
                        job.plan.array.is_some() && job.plan.time_limit_ms.is_some()
                    }) => {}
                Event::AttemptEnded { job, tasks, attempt, cause, allocation }
                    if cause.fault() == Fault::Infra =>
                {
                    if *cause == EXPIRED && truth.made_late.contains(allocation) {
                        return Err(format!(
                            "{job}[{}]#{attempt} was made only to be killed: the lease of its \
                            machine had run out",
                            tasks.first
                        ));
                    }
                    for task in tasks.indices() {
                        if !self.pay((*job, task), *allocation, *cause, truth) {
                            let machines: Vec<_> = truth.machines_of(*allocation).collect();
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
    fn pay(
        &mut self,
        task: (JobId, TaskIndex),
        allocation: AllocationId,
        cause: ExitCause,
        truth: &GroundTruth,
    ) -> bool {
        let granted_at_us = self.granted_us.get(&allocation).copied().unwrap_or(0);
        let attributed = self.paid.entry(task).or_default();
        let explains_loss = |fault: &&MachineFault| {
            let is_long_enough = fault.kind != Kind::Silence
                || fault.until_us.min(truth.now_us) >= fault.since_us + SHORT_US;
            may_cause(fault.kind, cause)
                && is_long_enough
                && fault.until_us.saturating_add(LATE_US) >= granted_at_us
        };
        let faults_of = |machine_index: usize| {
            let faults =
                truth.harms.get(&machine_index).into_iter().flatten().filter(explains_loss);
            faults.map(move |fault| (machine_index, fault))
        };
        let candidates =
            truth.machines_of(allocation).flat_map(faults_of).filter(|(machine_index, fault)| {
                let loss_count = attributed
                    .iter()
                    .filter(|entry| **entry == (*machine_index, fault.from_us))
                    .count();
                loss_count < price(fault, truth.now_us)
            });
        // Use the fault that ends first, since the others may still explain later losses.
        let earliest = candidates.min_by_key(|(_, fault)| fault.until_us);
        let Some((machine_index, fault)) = earliest else { return false };
        attributed.push((machine_index, fault.from_us));
        true
    }
}
