//! Preemption takes only what it may and needs, guarantees are kept, and reserved nodes are free.

use super::oracle::{Round, size};
use super::require;
use crate::invariants::Violation;
use yard_core::command::ShareChoice;
use yard_core::sharing::Preemption;
use yard_core::state::{Allocation, Job};
use yard_scheduler::HoldKind;

#[derive(Default)]
pub(super) struct PreemptionRules {
    /// Preemptions whose job has not started since.
    underway: Vec<Preemption>,
}

impl PreemptionRules {
    pub(super) fn check(&mut self, round: &Round<'_>) -> Result<(), Violation> {
        let state = round.state;
        let plan = &round.planned.plan;
        // A reservation may take the nodes in the meantime, and a repair the quota.
        let is_certain =
            state.sharing.reservations.is_empty() && state.holdings.limits().next().is_none();
        self.underway.retain(|it| {
            is_certain && !round.starts(it.job) && round.waiting().any(|(id, _)| id == it.job)
        });
        for placed in plan.placements.iter().flat_map(|placement| &placement.shares) {
            let overlaps = |held: &ShareChoice| {
                let mut devices = held.gpus.devices.positions();
                held.node == placed.node
                    && devices.any(|at| placed.gpus.devices.positions().any(|it| it == at))
            };
            let robbed = self.underway.iter().find(|it| it.shares.iter().any(overlaps));
            require(robbed.is_none(), "freed_resources_held", || {
                format!("{placed:?} takes from {robbed:?}")
            })?;
        }
        self.underway.extend(plan.preemptions().iter().filter(|_| is_certain).cloned());
        plan.preemptions().iter().try_for_each(|preemption| check_victims(round, preemption))?;
        check_first_hold(round)?;
        check_reservations(round)
    }
}

fn is_exposed(round: &Round<'_>, attempt: &Allocation) -> bool {
    let job = &round.state.jobs[attempt.job];
    let queue = &round.state.queues[job.queue].set;
    job.plan.preemptible.unwrap_or(queue.preemptible)
        && attempt.granted_ms + queue.policy().min_run_ms <= round.now_ms
}

fn is_guaranteed(round: &Round<'_>, job: &Job) -> bool {
    round.running(job.workspace) + size(job) <= round.guarantee(job.workspace)
}

fn check_victims(round: &Round<'_>, preemption: &Preemption) -> Result<(), Violation> {
    let state = round.state;
    let job = &round.state.jobs[preemption.job];
    let rank = |job: &Job| (state.queues[job.queue].set.priority, job.plan.priority);
    let victims = || preemption.victims.iter().map(|id| &state.allocations[*id]);
    for attempt in victims() {
        let victim = &state.jobs[attempt.job];
        let what = || format!("job {}: {preemption:?}", attempt.job);
        let is_enabled = state.queues[job.queue].set.policy().preempts;
        require(is_enabled && is_exposed(round, attempt), "preemption_allowed", what)?;
        let is_foreign = victim.workspace != job.workspace;
        require(
            rank(job) > rank(victim) || is_foreign && is_guaranteed(round, job),
            "priority_respected",
            what,
        )?;
        // Only the last victim of a workspace may take it below its guarantee.
        let jobs = victims().map(|attempt| &state.jobs[attempt.job]);
        let sizes: Vec<u64> =
            jobs.filter(|it| it.workspace == victim.workspace).map(size).collect();
        let earlier = sizes.iter().sum::<u64>() - sizes.iter().min().unwrap_or(&0);
        let borrows = round.running(victim.workspace) - earlier > round.guarantee(victim.workspace);
        require(!is_foreign || borrows, "guarantee_kept", what)?;
    }
    Ok(())
}

/// The first decision of a round depends on the state alone, so it can be checked exactly.
fn check_first_hold(round: &Round<'_>) -> Result<(), Violation> {
    let first = round.planned.claims.holds.first().filter(|hold| hold.placements_before == 0);
    let Some(hold) = first.filter(|_| round.is_plain()) else { return Ok(()) };
    let state = round.state;
    let job = &round.state.jobs[hold.job];
    if hold.kind == HoldKind::Waiting && state.queues[job.queue].set.policy().preempts {
        let is_borrower =
            |attempt: &Allocation| round.guarantee(state.jobs[attempt.job].workspace) == 0;
        let could_reclaim = is_guaranteed(round, job)
            && round
                .fits(job, |_, it| it.cause.is_none() && is_exposed(round, it) && is_borrower(it));
        return require(!could_reclaim, "guarantee_kept", || {
            format!("job {} reclaims nothing", hold.job)
        });
    }
    let is_it = |it: &&Preemption| {
        let held = hold.shares.iter().map(|share| (share.node, share.gpus));
        it.job == hold.job && held.eq(it.shares.iter().map(|share| (share.node, share.gpus)))
    };
    let victims =
        round.planned.plan.preemptions().first().filter(is_it).map_or(&[][..], |it| &it.victims);
    victims.iter().try_for_each(|spared| {
        let fits =
            round.fits(job, |id, it| it.cause.is_some() || id != *spared && victims.contains(&id));
        require(!fits, "victims_needed", || {
            format!("job {} does not need allocation {spared}", hold.job)
        })
    })
}

fn check_reservations(round: &Round<'_>) -> Result<(), Violation> {
    let state = round.state;
    for (name, reservation) in state.sharing.reservations.iter() {
        let running = state.allocations.iter().filter(|(_, attempt)| attempt.cause.is_none());
        let mut nodes = running.flat_map(|(_, it)| it.nodes().map(|node| (it.job, node)));
        let intruder = nodes.find(|(job, node)| {
            reservation.window.from_ms <= round.now_ms
                && reservation.nodes.contains(node)
                && state.jobs[*job].workspace != reservation.window.workspace
        });
        require(intruder.is_none(), "reservation_exclusive", || {
            format!("{intruder:?} runs in {name}")
        })?;
    }
    Ok(())
}
