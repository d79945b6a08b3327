//! Invariants of preemption: only eligible and necessary victims are preempted, the freed GPUs are
//! kept for the preempting job, a workspace is preempted for another only while it uses more than
//! its guaranteed GPUs (its *guarantee*), and reserved nodes run no other workspace's jobs. GPUs
//! are counted in *parts*, fixed fractions of a GPU.

use super::oracle::{Round, task_gpu_parts};
use super::require;
use crate::invariants::Violation;
use yard_core::command::AssignmentChoice;
use yard_core::sharing::Preemption;
use yard_core::state::{Allocation, Job};
use yard_scheduler::HoldKind;

#[derive(Default)]
pub(super) struct PreemptionChecker {
    /// The preemptions whose preempting job has not started yet.
    pending_preemptions: Vec<Preemption>,
}

impl PreemptionChecker {
    pub(super) fn check(&mut self, round: &Round<'_>) -> Result<(), Violation> {
        let state = round.state;
        let plan = &round.result.plan;
        // Pending preemptions are tracked only without reservations and quotas. With them, a
        // preempting job might not get the freed resources: in the meantime, a reservation can take
        // the nodes, or a gang that is being repaired can use up the job's quota.
        let is_start_certain =
            state.sharing.reservations.is_empty() && state.quota_table.quotas().next().is_none();
        self.pending_preemptions.retain(|preemption| {
            is_start_certain
                && !round.is_placed(preemption.job)
                && round.pending_jobs().any(|(id, _)| id == preemption.job)
        });
        for assignment in plan.placements.iter().flat_map(|placement| &placement.assignments) {
            let overlaps = |held_assignment: &AssignmentChoice| {
                let is_assigned =
                    |held_gpu| assignment.gpus.devices.positions().any(|gpu| gpu == held_gpu);
                held_assignment.node == assignment.node
                    && held_assignment.gpus.devices.positions().any(is_assigned)
            };
            let conflicting_preemption = self
                .pending_preemptions
                .iter()
                .find(|preemption| preemption.assignments.iter().any(overlaps));
            require(conflicting_preemption.is_none(), "freed_resources_held", || {
                format!("{assignment:?} takes GPUs freed by {conflicting_preemption:?}")
            })?;
        }
        self.pending_preemptions
            .extend(plan.preemptions().iter().filter(|_| is_start_certain).cloned());
        plan.preemptions().iter().try_for_each(|preemption| check_victims(round, preemption))?;
        check_first_hold(round)?;
        check_reservations(round)
    }
}

/// Whether an attempt may be preempted now: it is preemptible, and has had its minimum run time.
fn is_preemptible_now(round: &Round<'_>, allocation: &Allocation) -> bool {
    let job = &round.state.jobs[allocation.job];
    let queue = &round.state.queues[job.queue].settings;
    job.compiled.preemptible.unwrap_or(queue.preemptible)
        && allocation.granted_at_ms + queue.policy().min_run_ms <= round.now_ms
}

/// Whether the job's workspace stays within its guarantee if the job starts.
fn fits_within_guarantee(round: &Round<'_>, job: &Job) -> bool {
    round.allocated_gpu_parts(job.workspace) + task_gpu_parts(job)
        <= round.guaranteed_gpu_parts(job.workspace)
}

fn check_victims(round: &Round<'_>, preemption: &Preemption) -> Result<(), Violation> {
    let state = round.state;
    let job = &round.state.jobs[preemption.job];
    let precedence = |job: &Job| (state.queues[job.queue].settings.priority, job.compiled.priority);
    let victims = || preemption.victims.iter().map(|id| &state.allocations[*id]);
    for allocation in victims() {
        let victim = &state.jobs[allocation.job];
        let message = || format!("job {}: {preemption:?}", allocation.job);
        let is_preemption_enabled = state.queues[job.queue].settings.policy().may_preempt;
        require(
            is_preemption_enabled && is_preemptible_now(round, allocation),
            "preemption_allowed",
            message,
        )?;
        let is_other_workspace = victim.workspace != job.workspace;
        require(
            precedence(job) > precedence(victim)
                || is_other_workspace && fits_within_guarantee(round, job),
            "priority_respected",
            message,
        )?;
        // A workspace must be above its guarantee before each of its victims is preempted, in any
        // order. Check the strictest case: all of its victims but the smallest are already gone.
        let victim_jobs = victims().map(|allocation| &state.jobs[allocation.job]);
        let victim_sizes: Vec<u64> = victim_jobs
            .filter(|other| other.workspace == victim.workspace)
            .map(task_gpu_parts)
            .collect();
        let parts_of_all_but_smallest =
            victim_sizes.iter().sum::<u64>() - victim_sizes.iter().min().unwrap_or(&0);
        let is_above_guarantee = round.allocated_gpu_parts(victim.workspace)
            - parts_of_all_but_smallest
            > round.guaranteed_gpu_parts(victim.workspace);
        require(!is_other_workspace || is_above_guarantee, "guarantee_kept", message)?;
    }
    Ok(())
}

/// Checks the round's first hold. If its job fits within its workspace's guarantee, and could start
/// by preempting jobs of workspaces without a guarantee, it must not just wait. If it preempts, it
/// must have no unnecessary victim. Later holds also depend on the round's earlier decisions, so
/// only the first can be checked exactly.
fn check_first_hold(round: &Round<'_>) -> Result<(), Violation> {
    let first_hold =
        round.result.withheld.holds.first().filter(|hold| hold.earlier_placement_count == 0);
    // A round is unconstrained if only precedence and free GPUs determine its plan.
    let Some(hold) = first_hold.filter(|_| round.is_unconstrained()) else { return Ok(()) };
    let state = round.state;
    let job = &round.state.jobs[hold.job];
    if hold.kind == HoldKind::Waiting && state.queues[job.queue].settings.policy().may_preempt {
        let has_no_guarantee = |allocation: &Allocation| {
            round.guaranteed_gpu_parts(state.jobs[allocation.job].workspace) == 0
        };
        let is_reclaimable = |_, allocation: &Allocation| {
            allocation.stop_cause.is_none()
                && is_preemptible_now(round, allocation)
                && has_no_guarantee(allocation)
        };
        // `Round::fits` checks whether the job fits once the selected allocations are released.
        let could_reclaim = fits_within_guarantee(round, job) && round.fits(job, is_reclaimable);
        return require(!could_reclaim, "guarantee_kept", || {
            format!("job {} does not preempt for its guarantee", hold.job)
        });
    }
    let is_for_hold = |preemption: &&Preemption| {
        let node_and_gpus = |assignment: &AssignmentChoice| (assignment.node, assignment.gpus);
        let held_gpus =
            hold.assignments.iter().map(|assignment| (assignment.node, assignment.gpus));
        preemption.job == hold.job && held_gpus.eq(preemption.assignments.iter().map(node_and_gpus))
    };
    let preemption = round.result.plan.preemptions().first().filter(is_for_hold);
    let victims = preemption.map_or(&[][..], |preemption| &preemption.victims);
    victims.iter().try_for_each(|spared_victim| {
        let fits_despite_sparing = round.fits(job, |id, allocation| {
            allocation.stop_cause.is_some() || id != *spared_victim && victims.contains(&id)
        });
        require(!fits_despite_sparing, "victims_needed", || {
            format!("job {} does not need allocation {spared_victim}", hold.job)
        })
    })
}

fn check_reservations(round: &Round<'_>) -> Result<(), Violation> {
    let state = round.state;
    for (name, reservation) in state.sharing.reservations.iter() {
        // Until `settles_at_ms`, a new reservation may still exchange its nodes for idle ones, so
        // jobs on its nodes may keep running.
        let begins_at_ms =
            reservation.window.starts_at_ms.max(reservation.settles_at_ms.unwrap_or(0));
        let running_allocations =
            state.allocations.iter().filter(|(_, allocation)| allocation.stop_cause.is_none());
        let mut job_nodes = running_allocations
            .flat_map(|(_, allocation)| allocation.nodes().map(|node| (allocation.job, node)));
        let intruder = job_nodes.find(|(job, node)| {
            begins_at_ms <= round.now_ms
                && reservation.nodes.contains(node)
                && state.jobs[*job].workspace != reservation.window.workspace
        });
        require(intruder.is_none(), "reservation_exclusive", || {
            format!("{intruder:?} runs in {name}")
        })?;
    }
    Ok(())
}
