//! Converts the reasons why a job waits for a managed pool to protobuf messages.
//!
//! The released protobuf names cannot change, so they differ from the scheduler's. The field
//! `machines` holds a count whose meaning depends on the kind of wait, and a `ShapeMisfit` is a
//! [`ShapeMismatch`].

use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::PoolId;
use yard_convert::ToProto;
use yard_core::fit::Unfit;
use yard_core::provision::{CapacityType, ProviderError};
use yard_core::state::State;
use yard_proto::v1::{self, PoolWaitKind as Kind};
use yard_scheduler::{PoolWait, ShapeMismatch, WaitCause};

/// Converts `waits`, which must have been computed from `state`.
pub(crate) fn pool_waits_to_proto(state: &State, waits: &[PoolWait]) -> Vec<v1::PoolWait> {
    waits.iter().filter_map(|wait| pool_wait_to_proto(state, wait)).collect()
}

fn pool_wait_to_proto(state: &State, PoolWait { pool, cause }: &PoolWait) -> Option<v1::PoolWait> {
    let managed_pool = state.managed_pools.get(pool)?;
    let mut message = v1::PoolWait {
        pool: state.pools.get(*pool)?.name.to_string(),
        provider: state.principals.get(managed_pool.settings.provider)?.name.to_string(),
        max: managed_pool.settings.machines_max,
        ..v1::PoolWait::default()
    };
    let error_text = |error: &Option<ProviderError>| {
        error.as_ref().map(|error| error.message.to_string()).unwrap_or_default()
    };
    let is_spot_pool = managed_pool.settings.capacity_type == CapacityType::Spot;
    let kind = match cause {
        WaitCause::AwaitingMachines { count, requested_at_ms, retried_error } => {
            message.machines = *count;
            message.requested_cluster_ms = *requested_at_ms;
            message.error = error_text(retried_error);
            Kind::Machines
        }
        WaitCause::MeasuringShape(shape) => {
            message.shape = shape.to_string();
            Kind::Measuring
        }
        WaitCause::PoolAtMax => {
            message.machines = message.max - state.orderable_machine_count(*pool);
            Kind::AtMax
        }
        WaitCause::GangTooLarge(node_count) => {
            message.machines = *node_count;
            Kind::TooLarge
        }
        WaitCause::Backoff(backoff) => {
            message.shape = backoff.offering.shape.to_string();
            message.zone = backoff.offering.zone.as_deref().unwrap_or_default().into();
            message.error = backoff.error.message.to_string();
            message.retry_cluster_ms = Some(backoff.until_ms);
            Kind::Backoff
        }
        WaitCause::BreakerOpen => {
            message.machines = managed_pool.consecutive_failures;
            message.retry_cluster_ms = Some(managed_pool.paused_until_ms);
            message.waste = Some(yard_convert::pool_waste_to_proto(managed_pool, state.now_ms()));
            Kind::Paused
        }
        WaitCause::FailedOrders(gang_failures) => {
            message.failed_orders =
                Some(yard_convert::failed_orders_to_proto(gang_failures, state.now_ms()));
            Kind::FailedOrders
        }
        WaitCause::OverBudget(budget_key) => {
            message.budget = yard_convert::budget_to_proto(state, *budget_key, state.clock.wall_ms);
            Kind::OverBudget
        }
        WaitCause::NoProvider => Kind::NoProvider,
        WaitCause::UnknownResources(shape, error) => {
            message.shape = shape.to_string();
            message.error = error_text(error);
            Kind::Undescribed
        }
        WaitCause::ShapeMismatch(mismatch) => {
            message.shape = mismatch.shape.to_string();
            message.misfit = Some(shape_mismatch_to_proto(state, *pool, mismatch));
            Kind::Unfit
        }
        WaitCause::CapacityTypeMismatch if is_spot_pool => Kind::SpotOnly,
        WaitCause::CapacityTypeMismatch => Kind::NotSpot,
        WaitCause::MissingPath => Kind::MissingPath,
    };
    message.set_kind(kind);
    Some(message)
}

/// Describes why a pool's shape (machine type) does not fit a job, and on which machine the shape's
/// resources were measured.
fn shape_mismatch_to_proto(
    state: &State,
    pool: PoolId,
    mismatch: &ShapeMismatch,
) -> v1::ShapeMisfit {
    let managed_pool = &state.managed_pools[pool];
    let shape_info =
        managed_pool.shape_index(&mismatch.shape).map(|index| &managed_pool.shape_infos[index]);
    let measured_machine = shape_info
        .and_then(|shape_info| shape_info.measured_machine.as_ref())
        .filter(|_| mismatch.is_measured);
    let mut missing_capabilities =
        measured_machine.into_iter().flat_map(|machine| &machine.missing_capabilities);
    let advice = missing_capabilities
        .find(|(name, _)| *name == mismatch.missing_requirement)
        .map(|(_, advice)| advice);
    // The shape's VMs may have fewer GPUs than expected. Mention this only if the expected number
    // would be enough for the job.
    let missing_gpus = state.missing_gpus(pool, &mismatch.shape).filter(|missing| {
        let expected_parts = u64::from(missing.expected_count) * u64::from(WHOLE_GPU_PARTS);
        let has_wrong_or_too_few_gpus =
            matches!(mismatch.failed_check, Unfit::GpuKind | Unfit::GpuCapacity);
        has_wrong_or_too_few_gpus && mismatch.requested_gpu_parts <= expected_parts
    });
    v1::ShapeMisfit {
        why: mismatch.failed_check.to_proto().into(),
        measured: mismatch.is_measured,
        offers: Some((&mismatch.machine_amounts).into()),
        gpus: mismatch.gpu_count,
        gpu_model: mismatch.gpu_model.to_string(),
        requested: Some((&mismatch.requested_amounts).into()),
        requested_gpu_parts: mismatch.requested_gpu_parts,
        missing: mismatch.missing_requirement.to_string(),
        measured_machine: measured_machine
            .map(|machine| machine.name.to_string())
            .unwrap_or_default(),
        measured_age_ms: measured_machine
            .map_or(0, |machine| state.clock.wall_ms.saturating_sub(machine.wall_ms)),
        advice: advice.map(ToString::to_string).unwrap_or_default(),
        missing_gpus: missing_gpus.as_ref().map(ToProto::to_proto),
    }
}
