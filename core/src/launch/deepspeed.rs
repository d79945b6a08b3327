//! `deepspeed`: each node starts the program `deepspeed`, which starts a process for each GPU.
//!
//! By default, DeepSpeed would reach the other nodes of its hostfile by `ssh`. A wrapper script
//! turns that off, and passes this node's rank instead.

use super::{Gang, Launcher, LauncherSettings, StartMode, SuccessRule};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const DEEPSPEED: Launcher = Launcher {
    launch: Launch::Deepspeed,
    success_rule: SuccessRule::EveryRank,
    starter_program: None,
    build_settings,
};

/// The script that wraps `deepspeed`. It writes a hostfile with placeholder host names, which only
/// have to be distinct, since they are never resolved. [`super::Wrapper::new`] defines two shell
/// variables for the script:
///
/// - `$next`: the real `deepspeed` program
/// - `$each`: the number of processes to start on this node
///
/// Each node's one rank is its `deepspeed` program. So `$YARD_WORLD_SIZE` is the number of nodes,
/// and `$YARD_RANK` is this node's index.
///
/// DeepSpeed overwrites `CUDA_VISIBLE_DEVICES` with the numbers of its slots. If the job can open
/// other GPUs, `--include` therefore selects its own. Of the other nodes, only the count matters.
const WRAPPER_SCRIPT: &str = r#"hosts=$YARD_JOB_TEMP/deepspeed.hosts
indices=$YARD_GPU_INDICES
for word; do
    case $word in
    -i | -e | --include* | --exclude* | --num_gpus* | --num_accelerators* | --num_nodes*)
        [ -z "$indices" ] || echo "yard: warning: with $word, deepspeed may use the GPUs of" \
            "other jobs instead of GPUs $indices; remove that flag" >&2
        indices= ;;
    *.py) break ;;
    esac
done
[ -z "$indices" ] || each=$((${indices##*,} + 1))
include=
node=0
while [ "$node" -lt "$YARD_WORLD_SIZE" ]; do
    echo "node-$node slots=$each"
    include=${include:+$include@}node-$node:$indices
    node=$((node + 1))
done >"$hosts"
if [ -n "$indices" ]; then
    export CUDA_DEVICE_ORDER=PCI_BUS_ID
    set -- --include "$include" "$@"
fi
exec "$next" --hostfile "$hosts" --no_ssh --node_rank "$YARD_RANK" \
    --master_addr "$YARD_MASTER_ADDR" --master_port "$YARD_MASTER_PORT" "$@"
"#;

/// Builds this launcher's part of the launch spec: how the ranks are started and find each other.
fn build_settings(spec: &JobSpec, gang: &Gang<'_>) -> LauncherSettings {
    LauncherSettings::new(StartMode::Ranks)
        .with_rendezvous_port()
        .with_wrapper("deepspeed", WRAPPER_SCRIPT)
        .with_threads_per_process(spec, gang)
        .with_network_variables(spec, gang)
}
