//! `deepspeed`: each node starts the program `deepspeed`, which starts a process for each GPU.
//!
//! By default, DeepSpeed would read the other nodes from a hostfile and reach them by `ssh`.

use super::{Decides, Gang, Launcher, Starts, Wiring};
use crate::command::capability;
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const DEEPSPEED: Launcher = Launcher {
    launch: Launch::Deepspeed,
    decides: Decides::EveryRank,
    needs: &[capability::FRAMEWORKS],
    program: None,
    wire,
};

/// The wrapper script. The host names only have to be distinct, since they are never resolved.
const LAUNCH: &str = r#"hosts=$YARD_JOB_TEMP/deepspeed.hosts
node=0
while [ "$node" -lt "$YARD_WORLD_SIZE" ]; do
    echo "node-$node slots=$each"
    node=$((node + 1))
done >"$hosts"
exec "$next" --hostfile "$hosts" --no_ssh --node_rank "$YARD_RANK" \
    --master_addr "$YARD_MASTER_ADDR" --master_port "$YARD_MASTER_PORT" "$@"
"#;

fn wire(spec: &JobSpec, gang: &Gang<'_>) -> Wiring {
    Wiring::new(Starts::Ranks)
        .with_port()
        .wrap("deepspeed", LAUNCH)
        .with_threads(spec, gang)
        .with_network_variables(spec, gang)
}
