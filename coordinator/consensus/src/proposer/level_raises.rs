//! The raises of the feature level that need no operator: those of a new cluster, and those of a
//! cluster that was stored below [`FEATURE_LEVEL_MIN`].

use crate::version::BuildInfo;
use yard_common::id::FeatureLevel;
use yard_core::command::{ClusterCommand, Command, FeatureLevelRaise};
use yard_core::feature::{FEATURE_LEVEL_MIN, LEVELS};
use yard_core::state::State;

/// The commands that a new leader must commit before it acts; none for most clusters.
///
/// The other coordinators are not asked. All supported versions have these levels, and an older
/// coordinator exits at the first raise, with its data intact and the version to install.
pub(super) fn raises_to_minimum(state: &State, build: &BuildInfo) -> Vec<Command> {
    if state.cluster.is_none() {
        return Vec::new();
    }
    raises_to(FEATURE_LEVEL_MIN.min(build.feature_level_max), state, build)
}

/// The commands that raise the level of `state` to `target`, one level at a time.
pub(super) fn raises_to(target: FeatureLevel, state: &State, build: &BuildInfo) -> Vec<Command> {
    let raise = |number: u32| {
        let version = LEVELS.get(number as usize).map_or(build.version, |level| level.version);
        Command::Cluster(ClusterCommand::RaiseFeatureLevel(FeatureLevelRaise {
            level: FeatureLevel(number),
            version: version.into(),
            supported_by: state.coordinators_required_for_level(),
        }))
    };
    (state.feature_level.0 + 1..=target.0).map(raise).collect()
}
