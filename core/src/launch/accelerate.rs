//! `accelerate`: each node starts `accelerate launch`, which starts a process for each GPU.
//!
//! Accelerate is configured by flags and a configuration file, not by environment variables. The
//! default file in the user's home directory is usually for a single machine, so the wrapper passes
//! another file, which only selects multi-process mode.

use super::{Gang, Launcher, LauncherSettings, StartMode, SuccessRule};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const ACCELERATE: Launcher = Launcher {
    launch: Launch::Accelerate,
    success_rule: SuccessRule::EveryRank,
    starter_program: None,
    build_settings,
};

/// The script that wraps `accelerate`. [`super::Wrapper::new`] defines `$next` as the real program,
/// and `$each` as the number of processes that it must start on this node. The distributed type is
/// set in a file, because its flag conflicts with `--use_fsdp` and similar flags. The last flag
/// keeps Accelerate from starting `pdsh` for DeepSpeed.
const WRAPPER_SCRIPT: &str = r#"[ "$1" = launch ] || exec "$next" "$@"
shift
config=$YARD_JOB_TEMP/accelerate.yaml
echo 'distributed_type: MULTI_GPU' >"$config"
exec "$next" launch --config_file "$config" \
    --num_machines "$YARD_WORLD_SIZE" --machine_rank "$YARD_RANK" \
    --num_processes "$((YARD_WORLD_SIZE * each))" \
    --main_process_ip "$YARD_MASTER_ADDR" --main_process_port "$YARD_MASTER_PORT" \
    --deepspeed_multinode_launcher standard "$@"
"#;

fn build_settings(spec: &JobSpec, gang: &Gang<'_>) -> LauncherSettings {
    LauncherSettings::new(StartMode::Ranks)
        .with_rendezvous_port()
        .with_wrapper("accelerate", WRAPPER_SCRIPT)
        .with_threads_per_process(spec, gang)
        .with_network_variables(spec, gang)
}
