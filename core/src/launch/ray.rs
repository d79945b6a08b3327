//! `ray`: a Ray cluster on the gang's nodes. The first node starts the head and then the command.
//! The others run only a Ray worker, until the command exits.

use super::{Argument, Gang, Launcher, LauncherSettings, Program, StartMode, SuccessRule};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const RAY: Launcher = Launcher {
    launch: Launch::Ray,
    success_rule: SuccessRule::FirstRank,
    starter_program: None,
    build_settings,
};

/// Flags for every node. By default, Ray claims the whole machine and sends usage statistics.
const COMMON_FLAGS: &str = "--num-gpus \"$YARD_NUM_GPUS\" --disable-usage-stats";
/// Flags for the head node, followed by shell code that runs the command once the head is up.
const HEAD_FLAGS_THEN_COMMAND: &str = "--head --node-ip-address \"$YARD_MASTER_ADDR\" \
    --port \"$YARD_MASTER_PORT\" --include-dashboard=false && exec \"$0\" \"$@\"";
/// Ray ignores the token before 2.52, which also added this subcommand.
const REQUIRE_TOKEN_SUPPORT: &str = "[ \"$RAY_AUTH_MODE\" != token ] || \
    ray get-auth-token >/dev/null || { echo 'yard: any job could use this Ray cluster: install Ray \
    2.52 or later, or set RAY_AUTH_MODE: disabled in env' >&2; exit 1; }; ";
/// Flags for the worker nodes.
const WORKER_FLAGS: &str = "--address \"$RAY_ADDRESS\" --block";

/// The default size of Ray's object store, in thousandths of the assignment's memory. This value
/// and the following limits are copied from Ray's `ray_constants.py`.
const STORE_MEMORY_PERMILLE: u64 = 300;
const STORE_BYTES_MIN: u64 = 75 << 20;
const STORE_BYTES_MAX: u64 = 200_000_000_000;
/// Ray refuses to start with a larger store than this unless it fits into `/dev/shm`. A smaller one
/// may be on disk.
const STORE_ON_DISK_BYTES_MAX: u64 = 10_000_000_000;

/// Builds the commands and variables with which one node joins the Ray cluster.
fn build_settings(spec: &JobSpec, gang: &Gang<'_>) -> LauncherSettings {
    let cpus = (gang.amounts.cpu_milli / 1_000).max(1);
    let (preamble, memory_flags) = memory_settings(spec, gang.amounts.memory_bytes);
    let is_head = gang.node_index == 0;
    let check = if is_head { REQUIRE_TOKEN_SUPPORT } else { "" };
    let start_command = |role_flags: &str| {
        let script = format!(
            "{check}{preamble}ray start --num-cpus {cpus}{memory_flags} {COMMON_FLAGS} {role_flags}"
        );
        ["/bin/sh", "-c", &script].map(|argument| Argument::Text(argument.into())).to_vec()
    };
    let common_settings = LauncherSettings::new(StartMode::Ranks)
        .with_rendezvous_port()
        .with_variable("RAY_ADDRESS", gang.first_rank_address())
        .with_variable("RAY_AUTH_MODE", "token")
        .with_variable("RAY_AUTH_TOKEN", gang.token)
        .with_network_variables(spec, gang);
    if is_head {
        LauncherSettings {
            command_prefix: start_command(HEAD_FLAGS_THEN_COMMAND),
            ..common_settings
        }
    } else {
        let worker = Program { arguments: start_command(WORKER_FLAGS), script: None };
        LauncherSettings { replacement_program: Some(worker), ..common_settings }
    }
}

/// The shell commands that precede `ray start`, and the flags that limit Ray to the assignment's
/// memory. By default, Ray assumes the node's whole memory, so the job would be killed before Ray
/// spills objects to disk.
fn memory_settings(spec: &JobSpec, memory_bytes: u64) -> (String, String) {
    if memory_bytes == 0 {
        return (String::new(), String::new());
    }
    // The flag `--object-store-memory` overrides Ray's environment variables for the store size. So
    // read those variables from the job's `env`, and apply them when computing the flag's value.
    let store_setting = |suffix: &str| {
        let name = format!("RAY_DEFAULT_OBJECT_STORE_{suffix}");
        spec.env.iter().find(|(key, _)| key.as_str() == name).map(|(_, value)| value.as_str())
    };
    let decimal_digits =
        store_setting("MEMORY_PROPORTION").and_then(|text| text.strip_prefix("0."));
    // "0.5" means 500 permille: pad or truncate the decimals to three digits.
    let permille = decimal_digits.and_then(|digits| format!("{digits:0<3.3}").parse().ok());
    let store_bytes_max = store_setting("MAX_MEMORY_BYTES").and_then(|text| text.parse().ok());
    let store_bytes = memory_bytes / 1_000 * permille.unwrap_or(STORE_MEMORY_PERMILLE);
    let store_bytes =
        store_bytes.min(store_bytes_max.unwrap_or(STORE_BYTES_MAX)).max(STORE_BYTES_MIN);
    let heap_bytes_min = STORE_BYTES_MIN;
    let heap_bytes = memory_bytes.saturating_sub(store_bytes).max(heap_bytes_min);
    if store_bytes <= STORE_ON_DISK_BYTES_MAX {
        return (
            String::new(),
            format!(" --memory {heap_bytes} --object-store-memory {store_bytes}"),
        );
    }
    // Shrink a large store to 95 % of `/dev/shm`, but not below the size that Ray allows on disk.
    let shrink_to_shm = format!(
        "store=$(($(stat -f -c '%a * %S' /dev/shm 2>/dev/null || echo 0) / 20 * 19)); \
         [ $store -gt {STORE_ON_DISK_BYTES_MAX} ] || store={STORE_ON_DISK_BYTES_MAX}; \
         [ $store -lt {store_bytes} ] || store={store_bytes}; "
    );
    (shrink_to_shm, format!(" --memory {heap_bytes} --object-store-memory $store"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::GangNode;
    use yard_common::Amounts;

    /// The shell scripts of the head and of a worker.
    fn scripts(env: &str, memory_bytes: u64) -> [String; 2] {
        let spec = JobSpec::from_yaml(&format!("launch: ray\ncommand: a\nenv: {{{env}}}")).unwrap();
        let nodes = [GangNode { group_index: 0, address: "a", rank_count: 1 }; 2];
        [0, 1].map(|node_index| {
            let gang = Gang::new(&nodes, node_index, Amounts { memory_bytes, ..Amounts::ZERO });
            let LauncherSettings { command_prefix, replacement_program, .. } =
                build_settings(&spec, &gang);
            let arguments = replacement_program.map_or(command_prefix, |program| program.arguments);
            // The script follows `/bin/sh -c`.
            arguments[2].expand("", |_| None)
        })
    }

    #[test]
    fn head_and_workers_are_limited_to_the_jobs_memory() {
        const GB: u64 = 1_000_000_000;
        let half_proportion = "RAY_DEFAULT_OBJECT_STORE_MEMORY_PROPORTION: '0.5'";
        let capped_at_1_gb = "RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES: '1000000000'";
        for (env, memory_bytes, expected) in [
            ("", 10 * GB, " --memory 7000000000 --object-store-memory 3000000000 "),
            (half_proportion, 10 * GB, " --memory 5000000000 --object-store-memory 5000000000 "),
            (capped_at_1_gb, 10 * GB, " --memory 9000000000 --object-store-memory 1000000000 "),
            ("", GB / 5, " --object-store-memory 78643200 "),
            (
                "",
                1_000 * GB,
                " || store=200000000000; ray start --num-cpus 1 --memory 800000000000 ",
            ),
        ] {
            for script in scripts(env, memory_bytes) {
                assert!(script.contains(expected), "{script}");
            }
        }
    }
}
