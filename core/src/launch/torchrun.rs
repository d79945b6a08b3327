//! `torchrun`: each node starts PyTorch's own launcher, which starts a process for each GPU.
//!
//! `torchrun` reads the defaults of its flags from the environment variables `PET_*`, so `torchrun
//! train.py` needs no flags.

use super::{Decides, Gang, Launcher, Starts, Wiring};
use crate::command::capability;
use yard_common::gpu::GpuCount;
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const TORCHRUN: Launcher = Launcher {
    launch: Launch::Torchrun,
    decides: Decides::EveryRank,
    needs: &[capability::LAUNCH],
    program: None,
    wire,
};

fn wire(spec: &JobSpec, gang: &Gang<'_>) -> Wiring {
    let backend = spec.launch_options.backend.map(|backend| backend.to_string());
    let processes_per_node = match gang.resources(spec).gpu_request().count {
        GpuCount::Whole(_) | GpuCount::Mig(..) => "${YARD_NUM_GPUS}",
        GpuCount::None | GpuCount::Part(_) => "1",
    };
    Wiring::new(Starts::Ranks)
        .with_port()
        .set("PET_NNODES", "${YARD_WORLD_SIZE}")
        .set("PET_NODE_RANK", "${YARD_RANK}")
        .set("PET_NPROC_PER_NODE", processes_per_node)
        .set("PET_MASTER_ADDR", "${YARD_MASTER_ADDR}")
        .set("PET_MASTER_PORT", "${YARD_MASTER_PORT}")
        .with_threads(spec, gang)
        .set_if_some("AZ_BATCHAI_PYTORCH_BACKEND", backend.as_deref())
        .with_network_variables(spec, gang)
}
