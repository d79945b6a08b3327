//! `jax`: each node starts its ranks, with the arguments for `jax.distributed.initialize` in
//! environment variables.
//!
//! JAX reads `JAX_COORDINATOR_ADDRESS` automatically; its "coordinator" is rank 0, not a
//! coordinator of the cluster. The job's script must pass `JAX_NUM_PROCESSES` and `JAX_PROCESS_ID`
//! to `initialize` itself.

use super::{Gang, Launcher, LauncherSettings, StartMode, SuccessRule};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const JAX: Launcher = Launcher {
    launch: Launch::Jax,
    success_rule: SuccessRule::EveryRank,
    starter_program: None,
    build_settings,
};

/// Describes how the ranks are started and find each other. Each `${...}` is a placeholder, which
/// is filled in for each rank.
fn build_settings(spec: &JobSpec, gang: &Gang<'_>) -> LauncherSettings {
    LauncherSettings::new(StartMode::Ranks)
        .with_rendezvous_port()
        .with_variable("JAX_COORDINATOR_ADDRESS", gang.first_rank_address())
        .with_variable("JAX_NUM_PROCESSES", "${YARD_WORLD_SIZE}")
        .with_variable("JAX_PROCESS_ID", "${YARD_RANK}")
        .with_network_variables(spec, gang)
}
