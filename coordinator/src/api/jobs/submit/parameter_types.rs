//! Keeps jobs with typed parameters out of a cluster whose older coordinators could not read them.

use yard_common::id::FeatureLevel;
use yard_common::spec::JobSpec;
use yard_core::feature;

pub(super) fn check_feature_level(
    spec: &JobSpec,
    level: FeatureLevel,
) -> Result<(), super::Refusal> {
    if level >= feature::EXPERIMENTS || !spec.needs_parameter_types() {
        return Ok(());
    }
    let problem = format!(
        "null, lists and quoted numbers as parameters, and pass: argparse, need feature level {}, \
         but the cluster is at level {level}; upgrade all coordinators, then run `yard cluster \
         raise-level`",
        feature::EXPERIMENTS
    );
    let field = if spec.search.is_some() { "search" } else { "sweep" };
    Err(super::Refusal::invalid(field, &problem))
}
