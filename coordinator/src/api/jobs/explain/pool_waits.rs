//! Converts what a job waits for in a managed pool to its message.

use yard_common::gpu::GPU_PARTS;
use yard_common::id::PoolId;
use yard_convert::ToProto;
use yard_core::fit::Unfit;
use yard_core::provision::{Capacity, ProviderError};
use yard_core::state::State;
use yard_proto::v1::{self, PoolWaitKind as Kind};
use yard_scheduler::{Misfit, PoolWait, WaitCause};

/// The messages of waits that were computed from `state`.
pub(crate) fn pool_waits(state: &State, waits: &[PoolWait]) -> Vec<v1::PoolWait> {
    waits.iter().filter_map(|wait| pool_wait(state, wait)).collect()
}

fn pool_wait(state: &State, PoolWait { pool, cause }: &PoolWait) -> Option<v1::PoolWait> {
    let managed = state.managed_pools.get(pool)?;
    let mut it = v1::PoolWait {
        pool: state.pools.get(*pool)?.name.to_string(),
        provider: state.principals.get(managed.settings.provider)?.name.to_string(),
        max: managed.settings.max,
        ..v1::PoolWait::default()
    };
    let text = |error: &Option<ProviderError>| {
        error.as_ref().map(|error| error.message.to_string()).unwrap_or_default()
    };
    let kind = match cause {
        WaitCause::Machines { count, requested_ms, retrying } => {
            (it.machines, it.requested_cluster_ms) = (*count, *requested_ms);
            it.error = text(retrying);
            Kind::Machines
        }
        WaitCause::Measuring(shape) => {
            it.shape = shape.to_string();
            Kind::Measuring
        }
        WaitCause::AtMax => {
            it.machines = it.max - state.order_room(*pool);
            Kind::AtMax
        }
        WaitCause::TooLarge(nodes) => {
            it.machines = *nodes;
            Kind::TooLarge
        }
        WaitCause::Backoff(backoff) => {
            it.shape = backoff.offering.shape.to_string();
            it.zone = backoff.offering.zone.as_deref().unwrap_or_default().into();
            it.error = backoff.error.message.to_string();
            it.retry_cluster_ms = Some(backoff.until_ms);
            Kind::Backoff
        }
        WaitCause::Paused => {
            (it.machines, it.retry_cluster_ms) = (managed.failures, Some(managed.paused_until_ms));
            it.waste = Some(yard_convert::pool_waste(managed, state.now_ms()));
            Kind::Paused
        }
        WaitCause::FailedOrders(gang) => {
            it.failed_orders = Some(yard_convert::failed_orders(gang, state.now_ms()));
            Kind::FailedOrders
        }
        WaitCause::OverBudget(key) => {
            it.budget = yard_convert::budget(state, *key, state.clock.wall_ms);
            Kind::OverBudget
        }
        WaitCause::NoProvider => Kind::NoProvider,
        WaitCause::Undescribed(shape, error) => {
            (it.shape, it.error) = (shape.to_string(), text(error));
            Kind::Undescribed
        }
        WaitCause::Unfit(found) => {
            (it.shape, it.misfit) = (found.shape.to_string(), Some(misfit(state, *pool, found)));
            Kind::Unfit
        }
        WaitCause::Capacity if managed.settings.capacity == Capacity::Spot => Kind::SpotOnly,
        WaitCause::Capacity => Kind::NotSpot,
        WaitCause::MissingPath => Kind::MissingPath,
    };
    it.set_kind(kind);
    Some(it)
}

fn misfit(state: &State, pool: PoolId, misfit: &Misfit) -> v1::ShapeMisfit {
    let managed = &state.managed_pools[pool];
    let facts = managed.shape_position(&misfit.shape).map(|at| &managed.shapes[at]);
    let source = facts.and_then(|facts| facts.source.as_ref()).filter(|_| misfit.is_measured);
    let mut lacks = source.into_iter().flat_map(|source| &source.lacks);
    let advice = lacks.find(|(name, _)| *name == misfit.missing).map(|(_, advice)| advice);
    let missing_gpus = state.missing_gpus(pool, &misfit.shape).filter(|missing| {
        let expected_parts = u64::from(missing.expected) * u64::from(GPU_PARTS);
        matches!(misfit.why, Unfit::GpuKind | Unfit::GpusEver)
            && misfit.requested_gpu_parts <= expected_parts
    });
    v1::ShapeMisfit {
        why: misfit.why.to_proto().into(),
        measured: misfit.is_measured,
        offers: Some((&misfit.offers).into()),
        gpus: misfit.gpus,
        gpu_model: misfit.gpu_model.to_string(),
        requested: Some((&misfit.requested).into()),
        requested_gpu_parts: misfit.requested_gpu_parts,
        missing: misfit.missing.to_string(),
        measured_machine: source.map(|source| source.name.to_string()).unwrap_or_default(),
        measured_age_ms: source
            .map_or(0, |source| state.clock.wall_ms.saturating_sub(source.wall_ms)),
        advice: advice.map(ToString::to_string).unwrap_or_default(),
        missing_gpus: missing_gpus.as_ref().map(ToProto::to_proto),
    }
}
