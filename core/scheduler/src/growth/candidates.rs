//! The machine shapes that managed pools may order for a job, regardless of current capacity or
//! failures.

use super::WaitCause;
use super::supply::assess_shapes;
use yard_common::id::PoolId;
use yard_core::fit;
use yard_core::job::{CompiledJob, TaskShape};
use yard_core::provision::{ManagedPool, ShapeChoice};
use yard_core::state::State;

/// A machine shape that a pool may order for a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CandidateShape<'a> {
    /// The pool.
    pub pool: PoolId,
    /// The pool's entry for the machine shape, with its prices.
    pub shape_choice: &'a ShapeChoice,
    /// Whether the pool has a fallback capacity type, such as on-demand for a spot pool, that the
    /// job accepts.
    pub has_fallback: bool,
    /// The most machines of the pool that the job can use at a time.
    pub machines_max: u32,
}

/// The machine shapes that fit a job, or whose resources are not known yet. They are grouped by
/// pool, and sorted by the pool's preference. `queue_pools` lists the pools that the job's queue
/// allows; empty means all.
#[must_use]
pub fn candidate_shapes<'a>(
    state: &'a State,
    job: &CompiledJob,
    queue_pools: &[PoolId],
) -> Vec<CandidateShape<'a>> {
    let running_max = job.array.as_ref().and_then(|array| array.running_max);
    let concurrent_task_count = job.tasks().len.min(running_max.unwrap_or(u32::MAX));
    let mut candidates = Vec::new();
    for (&pool, managed_pool) in state.managed_pools.iter() {
        let settings = &managed_pool.settings;
        let allowed_task_shapes = job
            .alternatives()
            .filter(|task_shape| fit::may_use_pool(task_shape, queue_pools, pool));
        let machine_shapes_by_task_shape: Vec<_> = allowed_task_shapes
            .map(|task_shape| {
                (task_shape, possibly_fitting_shape_names(state, pool, managed_pool, task_shape))
            })
            .collect();
        for choice in &settings.shapes {
            let served_task_shapes = machine_shapes_by_task_shape
                .iter()
                .filter(|(_, shape_names)| shape_names.contains(&choice.name));
            let Some(gang_nodes_max) =
                served_task_shapes.clone().map(|(task_shape, _)| nodes_max(task_shape)).max()
            else {
                continue;
            };
            let accepts_capacity = |capacity| {
                served_task_shapes
                    .clone()
                    .any(|(task_shape, _)| fit::check_spot(task_shape, capacity).is_ok())
            };
            candidates.push(CandidateShape {
                pool,
                shape_choice: choice,
                has_fallback: settings.fallback_capacity_type.is_some_and(accepts_capacity),
                machines_max: gang_nodes_max
                    .saturating_mul(concurrent_task_count)
                    .min(settings.machines_max),
            });
        }
    }
    candidates
}

/// The names of the pool's machine shapes that are not ruled out for a task shape.
fn possibly_fitting_shape_names(
    state: &State,
    pool: PoolId,
    managed_pool: &ManagedPool,
    task_shape: &TaskShape,
) -> Vec<Box<str>> {
    let assessments = assess_shapes(state, pool, managed_pool, task_shape).into_iter();
    let names = assessments.filter_map(|assessment| match assessment {
        Ok(suitable_shape) => Some(suitable_shape.name.into()),
        // The provider has reported neither the shape's resources nor an error (`None`), so the
        // shape may still fit.
        Err(WaitCause::UnknownResources(name, None)) => Some(name),
        Err(WaitCause::ShapeMismatch(mismatch)) if !mismatch.failed_check.is_permanent() => {
            Some(mismatch.shape)
        }
        Err(_) => None,
    });
    names.collect()
}

/// The maximum number of nodes of a gang: the sum of the maximums of its node groups.
fn nodes_max(task_shape: &TaskShape) -> u32 {
    task_shape.groups.iter().fold(0, |sum, group| sum.saturating_add(group.nodes_max))
}
