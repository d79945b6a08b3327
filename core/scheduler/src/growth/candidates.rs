//! The shapes that managed pools may order for a job, regardless of current capacity or failures.

use super::WaitCause;
use super::supply::assess;
use yard_common::id::PoolId;
use yard_core::fit;
use yard_core::job::{JobPlan, Shape};
use yard_core::provision::{ManagedPool, ShapeChoice};
use yard_core::state::State;

/// A shape that a pool may order for a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CandidateShape<'a> {
    /// The pool.
    pub pool: PoolId,
    /// The shape, with its prices.
    pub choice: &'a ShapeChoice,
    /// Whether the job accepts the pool's fallback capacity.
    pub has_fallback: bool,
    /// The most machines of the pool that the job can use at a time.
    pub machines_max: u32,
}

/// The shapes that fit a job or are not described yet, by pool and in order of preference.
#[must_use]
pub fn candidate_shapes<'a>(
    view: &'a State,
    plan: &JobPlan,
    queue_pools: &[PoolId],
) -> Vec<CandidateShape<'a>> {
    let running_max = plan.array.as_ref().and_then(|array| array.running_max);
    let tasks = plan.tasks().len.min(running_max.unwrap_or(u32::MAX));
    let mut candidates = Vec::new();
    for (&pool, managed) in view.managed_pools.iter() {
        let settings = &managed.settings;
        let allowed = plan.alternatives().filter(|gang| fit::may_use_pool(gang, queue_pools, pool));
        let gangs: Vec<_> =
            allowed.map(|gang| (gang, fitting(view, pool, managed, gang))).collect();
        for choice in &settings.shapes {
            let served = gangs.iter().filter(|(_, shapes)| shapes.contains(&choice.name));
            let Some(nodes) = served.clone().map(|(gang, _)| nodes_max(gang)).max() else {
                continue;
            };
            let accepts =
                |capacity| served.clone().any(|(gang, _)| fit::capacity(gang, capacity).is_ok());
            candidates.push(CandidateShape {
                pool,
                choice,
                has_fallback: settings.fallback.is_some_and(accepts),
                machines_max: nodes.saturating_mul(tasks).min(settings.max),
            });
        }
    }
    candidates
}

/// The names of the pool's shapes that are not ruled out for a gang.
fn fitting(view: &State, pool: PoolId, managed: &ManagedPool, gang: &Shape) -> Vec<Box<str>> {
    let assessed = assess(view, pool, managed, gang).into_iter();
    let names = assessed.filter_map(|assessed| match assessed {
        Ok(suitable) => Some(suitable.name.into()),
        Err(WaitCause::Undescribed(name, None)) => Some(name),
        Err(WaitCause::Unfit(misfit)) if !misfit.why.is_for_ever() => Some(misfit.shape),
        Err(_) => None,
    });
    names.collect()
}

fn nodes_max(gang: &Shape) -> u32 {
    gang.groups.iter().fold(0, |sum, group| sum.saturating_add(group.nodes_max))
}
