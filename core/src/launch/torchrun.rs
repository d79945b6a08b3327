//! `torchrun`: each node starts PyTorch's own launcher, which starts a process for each GPU.
//!
//! `torchrun` reads the defaults of its flags from the environment variables `PET_*`, so `torchrun
//! train.py` needs no flags.

use super::{Gang, Launcher, LauncherSettings, StartMode, SuccessRule};
use yard_common::gpu::GpuQuantity;
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const TORCHRUN: Launcher = Launcher {
    launch: Launch::Torchrun,
    success_rule: SuccessRule::EveryRank,
    // The job's own command calls `torchrun`, so each node runs that command directly.
    starter_program: None,
    build_settings,
};

fn build_settings(spec: &JobSpec, gang: &Gang<'_>) -> LauncherSettings {
    let backend = spec.launch_options.backend.map(|backend| backend.to_string());
    let processes_per_node = match gang.resources(spec).gpu_request().count {
        GpuQuantity::Whole(_) | GpuQuantity::Mig(..) => "${YARD_NUM_GPUS}",
        GpuQuantity::None | GpuQuantity::Part(_) => "1",
    };
    // Each node starts its own rank, which is the `torchrun` process.
    LauncherSettings::new(StartMode::Ranks)
        .with_rendezvous_port()
        .with_variable("PET_NNODES", "${YARD_WORLD_SIZE}")
        .with_variable("PET_NODE_RANK", "${YARD_RANK}")
        .with_variable("PET_NPROC_PER_NODE", processes_per_node)
        .with_variable("PET_MASTER_ADDR", "${YARD_MASTER_ADDR}")
        .with_variable("PET_MASTER_PORT", "${YARD_MASTER_PORT}")
        .with_threads_per_process(spec, gang)
        .with_optional_variable("AZ_BATCHAI_PYTORCH_BACKEND", backend.as_deref())
        .with_network_variables(spec, gang)
}
