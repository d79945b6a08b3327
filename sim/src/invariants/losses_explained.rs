//! An attempt that is lost by a machine's fault has a fault of its machines that explains it, and
//! each fault has its price: so many attempts of one task, and no more (P9).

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

/// Silence that a lease outlives.
const SHORT_US: Us = 1_500 * 1_000;
/// How long after a fault an attempt may begin that it ends: the cluster learns of it later.
const LATE_US: Us = 10 * SECOND;

/// The end of ranks that the lease of their machine did not outlive.
const EXPIRED: ExitCause = ExitCause::Lost(LostReason::LeaseExpired);

/// When attempts began, and which faults tasks have paid for.
#[derive(Debug, Default)]
pub struct LossesExplained {
    granted_us: BTreeMap<AllocationId, Us>,
    /// Machines, beginnings of faults there, and how often.
    paid: BTreeMap<(JobId, TaskIndex), Vec<(usize, Us)>>,
}

/// A machine that comes and goes may be given up, taken back and given up again in so long. A task
/// that has failed a few times waits for as long.
const AGAIN_US: Us = 4 * SECOND;

/// Attempts that a fault may take from one task by now.
fn price(harm: &MachineFault, now_us: Us) -> usize {
    let lasted_us = harm.until_us.min(now_us).saturating_sub(harm.since_us);
    let again = usize::try_from(lasted_us / AGAIN_US).unwrap_or(usize::MAX);
    match harm.kind {
        Kind::Silence => 1 + again,
        Kind::Boot | Kind::Shim | Kind::Odd | Kind::Away => 1,
        // Where all others are full, it is better than none. The first tries follow soon after each
        // other, and people who hold a job and release it cut its waits short.
        Kind::Bad => 6 + again,
    }
}

/// Whether a fault of this kind may end an attempt so.
fn may_cause(kind: Kind, cause: ExitCause) -> bool {
    let is_unprepared = cause == ExitCause::PrepareFailed(PrepareStep::Limits);
    match kind {
        Kind::Bad => is_unprepared,
        Kind::Away => cause == EXPIRED,
        Kind::Silence | Kind::Boot | Kind::Shim | Kind::Odd => !is_unprepared,
    }
}

impl Invariant for LossesExplained {
    fn name(&self) -> &'static str {
        "losses_explained"
    }

    fn see(&mut self, seen: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = seen else { return Ok(()) };
        for fact in &step.applied.events {
            match fact {
                Event::Granted { allocation, .. } => {
                    self.granted_us.insert(*allocation, truth.now_us);
                }
                // Storage that a job names is nobody's machine.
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
    /// Finds a fault that this task has not paid for yet.
    fn pay(
        &mut self,
        task: (JobId, TaskIndex),
        id: AllocationId,
        cause: ExitCause,
        truth: &GroundTruth,
    ) -> bool {
        let from_us = self.granted_us.get(&id).copied().unwrap_or(0);
        let paid = self.paid.entry(task).or_default();
        let explains = |harm: &&MachineFault| {
            let is_long = harm.kind != Kind::Silence
                || harm.until_us.min(truth.now_us) >= harm.since_us + SHORT_US;
            may_cause(harm.kind, cause)
                && is_long
                && harm.until_us.saturating_add(LATE_US) >= from_us
        };
        let of = |machine: usize| {
            let all = truth.harms.get(&machine).into_iter().flatten().filter(explains);
            all.map(move |harm| (machine, harm))
        };
        let mut open = truth.machines_of(id).flat_map(of).filter(|(machine, harm)| {
            let times = paid.iter().filter(|one| **one == (*machine, harm.from_us)).count();
            times < price(harm, truth.now_us)
        });
        // What is over first explains nothing later.
        let first = open.by_ref().min_by_key(|(_, harm)| harm.until_us);
        let first = first.map(|(machine, harm)| (machine, harm.from_us));
        paid.extend(first);
        first.is_some()
    }
}
