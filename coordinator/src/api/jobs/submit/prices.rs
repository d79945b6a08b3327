//! The hourly prices of the VMs that managed pools may order for a job. [`yard_present`] formats
//! them.

use yard_common::id::QueueId;
use yard_convert::ToProto;
use yard_core::job::CompiledJob;
use yard_core::state::State;
use yard_proto::v1;
use yard_scheduler::{CandidateShape, candidate_shapes};

/// An entry for each shape that a managed pool may order for the job. Prices are per hour, in
/// millionths of the currency unit. The *fallback* is a pool's second capacity type, such as
/// on-demand for a spot pool.
pub(super) fn vm_prices(state: &State, job: &CompiledJob, queue_id: QueueId) -> Vec<v1::VmPrice> {
    let Some(queue) = state.queues.get(queue_id) else { return Vec::new() };
    let to_price =
        |CandidateShape { pool, shape_choice, has_fallback, machines_max }| v1::VmPrice {
            pool: state.pools[pool].name.to_string(),
            shape: shape_choice.name.to_string(),
            capacity: state.capacity_type_of_pool(pool).to_proto().into(),
            price_micros: shape_choice.hourly_price_micros,
            fallback: has_fallback,
            fallback_price_micros: shape_choice.fallback_price_micros.filter(|_| has_fallback),
            vms_max: machines_max,
        };
    candidate_shapes(state, job, &queue.settings.pools).into_iter().map(to_price).collect()
}
