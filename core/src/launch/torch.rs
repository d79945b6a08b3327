//! `torch`: each node starts its ranks, with the variables that `torch.distributed` reads.

use super::{Decides, Gang, Launcher, Starts, Wiring};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const TORCH: Launcher = Launcher {
    launch: Launch::Torch,
    decides: Decides::EveryRank,
    needs: &[],
    program: None,
    wire,
};

fn wire(spec: &JobSpec, gang: &Gang<'_>) -> Wiring {
    let options = &spec.launch_options;
    let backend = options.backend.map(|backend| backend.to_string());
    Wiring::new(Starts::Ranks)
        .with_port()
        .set("MASTER_ADDR", "${YARD_MASTER_ADDR}")
        .set("MASTER_PORT", "${YARD_MASTER_PORT}")
        .set("RANK", "${YARD_RANK}")
        .set("LOCAL_RANK", "${YARD_LOCAL_RANK}")
        .set("WORLD_SIZE", "${YARD_WORLD_SIZE}")
        .set("LOCAL_WORLD_SIZE", "${YARD_LOCAL_WORLD_SIZE}")
        .set("NODE_RANK", "${YARD_NODE_RANK}")
        .set("GROUP_RANK", "${YARD_NODE_RANK}")
        // For scripts that were written for Azure Batch AI.
        .set("AZ_BATCHAI_TASK_INDEX", "${YARD_RANK}")
        .set("AZ_BATCHAI_PYTORCH_INIT_METHOD", "tcp://${YARD_MASTER_ADDR}:${YARD_MASTER_PORT}")
        .set_if_some("AZ_BATCHAI_PYTORCH_BACKEND", backend.as_deref())
        .with_network_variables(spec, gang)
}
