//! `caffe2`: each node starts its own ranks, by default one. Ranks rendezvous through files in a
//! shared directory. The job's script selects its shard by `AZ_BATCHAI_TASK_INDEX`, the variable
//! that Azure Batch AI set for this purpose.

use super::{Launcher, LauncherSettings, StartMode, SuccessRule};
use yard_common::spec::run::Launch;

pub(super) const CAFFE2: Launcher = Launcher {
    launch: Launch::Caffe2,
    success_rule: SuccessRule::EveryRank,
    starter_program: None,
    build_settings: |spec, gang| {
        LauncherSettings::new(StartMode::Ranks)
            .with_variable("AZ_BATCHAI_TASK_INDEX", "${YARD_RANK}")
            .with_network_variables(spec, gang)
    },
};
