//! Retry accounting when a machine is taken away: scale-in and reclaims cost no retry.
//!
//! A spot node is usually marked `Lost` before its provider reports the reclaim, and its tasks are
//! queued again by then. So they are **excused** at first. If the machine turns out to have failed
//! instead, they are charged afterwards, and a job that crashes its machines still runs out of
//! retries.

use crate::apply::Context;
use crate::command::Actor;
use crate::detail;
use crate::mutant;
use crate::provision::{Capacity, Machine, MachinePhase, Reason, RunningJobs};
use crate::retry::{Tries, Verdict, decide};
use crate::state::{Cancel, Node, State, TaskStatus};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, MachineId, TaskRange};
use yard_common::state::NodeState;

impl State {
    /// The cause with which an attempt ends: a drain that terminates its jobs cancels it. Until
    /// then its cause was `Drained`, since a cancel does not wait for a checkpoint.
    pub(in crate::apply) fn cause_after_drain(
        &mut self,
        allocation: AllocationId,
        job: JobId,
        tasks: TaskRange,
        cause: ExitCause,
    ) -> ExitCause {
        if cause != ExitCause::Drained {
            return cause;
        }
        let terminates = |machine: &Machine| {
            machine.phase >= MachinePhase::Draining
                && machine.running == Some(RunningJobs::Terminate)
        };
        let terminating =
            self.machines_under(allocation).find(|(_, machine, _)| terminates(machine));
        let Some(reason) = terminating.map(|(_, machine, _)| detail::terminated(&machine.name))
        else {
            return cause;
        };
        self.jobs[job].note_cancel(Cancel { tasks, by: Actor::Leader, reason });
        ExitCause::Cancelled
    }

    /// Whether tasks run again without using a retry. A provisional excuse is recorded on the
    /// machine.
    pub(in crate::apply) fn excuse(
        &mut self,
        allocation: AllocationId,
        job: JobId,
        tasks: TaskRange,
        cause: ExitCause,
        tries: Tries,
    ) -> bool {
        let is_planned = matches!(cause, ExitCause::Drained | ExitCause::PlannedEvent);
        if self.machines.is_empty() || !is_planned && cause != ExitCause::NodeLost {
            return false;
        }
        let mut undecided = None;
        for (id, machine, node) in self.machines_under(allocation) {
            let is_spot = machine.capacity == Capacity::Spot;
            let is_lost = node.state == NodeState::Lost;
            let is_reclaimed =
                machine.reason == Some(Reason::Reclaimed) || node.taken_ms().is_some();
            let is_free = if cause == ExitCause::Drained {
                machine.running.is_some()
            } else if cause == ExitCause::PlannedEvent {
                is_spot || is_reclaimed
            } else {
                is_lost && is_reclaimed
            };
            if is_free {
                return true;
            }
            if is_spot && is_lost && machine.phase < MachinePhase::Deleting {
                undecided = undecided.or(Some(id));
            }
        }
        let is_overdrawn = tries.infra > self.jobs[job].plan.retry.infra;
        let Some(id) = undecided.filter(|_| !is_planned && !is_overdrawn) else { return false };
        self.machines[id].excused.push((job, tasks));
        true
    }

    /// Resolves a lost machine's provisional excuses. With `charge`, the machine itself failed, and
    /// each excused task is charged a retry.
    pub(super) fn settle_excuses(&mut self, context: &mut Context, id: MachineId, charge: bool) {
        if self.machines[id].excused.is_empty() {
            return;
        }
        let excused = std::mem::take(&mut self.machines[id].excused);
        for (job, tasks) in excused.into_iter().filter(|_| charge || mutant!("reclaim_charged")) {
            for index in tasks.indices() {
                let Some(record) = self.jobs.get(job) else { break };
                let status = record.tasks.get(index).copied();
                let Some(status) = status.filter(|status| !status.phase.state().is_terminal())
                else {
                    continue;
                };
                let policy = &record.plan.retry;
                let tries =
                    match decide(self.feature_level, ExitCause::NodeLost, policy, status.tries) {
                        Verdict::Retry { tries, .. } => tries,
                        // The task may be running again. Its next loss fails it.
                        Verdict::End(_) => {
                            Tries { infra: policy.infra.saturating_add(1), ..status.tries }
                        }
                    };
                self.set_tasks(context, job, TaskRange::one(index), TaskStatus { tries, ..status });
            }
        }
    }

    /// The machines on which an allocation has shares, with their nodes.
    fn machines_under(
        &self,
        allocation: AllocationId,
    ) -> impl Iterator<Item = (MachineId, &Machine, &Node)> {
        let shares = self.allocations.get(allocation).into_iter().flat_map(|record| &record.shares);
        shares.filter_map(|share| {
            let node = self.nodes.get(share.node)?;
            Some((node.machine?, self.machine_of(node)?, node))
        })
    }
}
