//! `torch`: each node starts its ranks, with the variables that `torch.distributed` reads.

use super::{Gang, Launcher, LauncherSettings, StartMode, SuccessRule};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const TORCH: Launcher = Launcher {
    launch: Launch::Torch,
    success_rule: SuccessRule::EveryRank,
    starter_program: None,
    build_settings,
};

fn build_settings(spec: &JobSpec, gang: &Gang<'_>) -> LauncherSettings {
    let options = &spec.launch_options;
    let backend = options.backend.map(|backend| backend.to_string());
    LauncherSettings::new(StartMode::Ranks)
        .with_rendezvous_port()
        .with_variable("MASTER_ADDR", "${YARD_MASTER_ADDR}")
        .with_variable("MASTER_PORT", "${YARD_MASTER_PORT}")
        .with_variable("RANK", "${YARD_RANK}")
        .with_variable("LOCAL_RANK", "${YARD_LOCAL_RANK}")
        .with_variable("WORLD_SIZE", "${YARD_WORLD_SIZE}")
        .with_variable("LOCAL_WORLD_SIZE", "${YARD_LOCAL_WORLD_SIZE}")
        .with_variable("NODE_RANK", "${YARD_NODE_RANK}")
        .with_variable("GROUP_RANK", "${YARD_NODE_RANK}")
        // For scripts that were written for Azure Batch AI.
        .with_variable("AZ_BATCHAI_TASK_INDEX", "${YARD_RANK}")
        .with_variable(
            "AZ_BATCHAI_PYTORCH_INIT_METHOD",
            &format!("tcp://{}", gang.first_rank_address()),
        )
        .with_optional_variable("AZ_BATCHAI_PYTORCH_BACKEND", backend.as_deref())
        .with_network_variables(spec, gang)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::{GangNode, Variable};
    use yard_common::Amounts;

    #[test]
    fn init_method_has_brackets_only_around_an_ipv6_address() {
        let spec = JobSpec::from_yaml("launch: torch\ncommand: a").unwrap();
        for (address, url) in [
            ("10.0.0.1", "tcp://${YARD_MASTER_ADDR}:${YARD_MASTER_PORT}"),
            ("fd00::1", "tcp://[${YARD_MASTER_ADDR}]:${YARD_MASTER_PORT}"),
        ] {
            let nodes = [GangNode { group_index: 0, address, rank_count: 1 }];
            let variables = build_settings(&spec, &Gang::new(&nodes, 0, Amounts::ZERO)).variables;
            let expected = Variable::new("AZ_BATCHAI_PYTORCH_INIT_METHOD", url);
            assert!(variables.contains(&expected), "{address}: {variables:?}");
        }
    }
}
