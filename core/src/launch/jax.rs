//! `jax`: each node starts its ranks, with the arguments for `jax.distributed.initialize` in
//! environment variables.
//!
//! JAX reads the address of its own coordinator, which is rank 0, automatically. The job's script
//! must pass `JAX_NUM_PROCESSES` and `JAX_PROCESS_ID` to that function.

use super::{Decides, Gang, Launcher, Starts, Wiring};
use crate::command::capability;
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const JAX: Launcher = Launcher {
    launch: Launch::Jax,
    decides: Decides::EveryRank,
    needs: &[capability::LAUNCH],
    program: None,
    wire,
};

fn wire(spec: &JobSpec, gang: &Gang<'_>) -> Wiring {
    Wiring::new(Starts::Ranks)
        .with_port()
        .set("JAX_COORDINATOR_ADDRESS", gang.first_rank_address())
        .set("JAX_NUM_PROCESSES", "${YARD_WORLD_SIZE}")
        .set("JAX_PROCESS_ID", "${YARD_RANK}")
        .with_network_variables(spec, gang)
}
