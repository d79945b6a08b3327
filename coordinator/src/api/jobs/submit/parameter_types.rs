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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_placeholder_for_all_parameters_needs_the_feature_level() {
        for (fields, needs_level) in [
            ("command: [a, '${YARD_PARAMS}']", true),
            ("command: [a]\nargs: ['--json=${YARD_PARAMS}']", true),
            ("command: a\nprepare: [b, '${YARD_PARAMS}']", true),
            ("command: 'a \"${YARD_PARAMS}\"'", false),
        ] {
            let yaml = format!("{fields}\nsearch: {{x: [1, 2], metric: loss, goal: min}}");
            let spec = JobSpec::from_yaml(&yaml).unwrap();
            let is_refused = check_feature_level(&spec, feature::MANAGED_STORAGE).is_err();
            assert_eq!(is_refused, needs_level, "{fields}");
            assert!(check_feature_level(&spec, feature::EXPERIMENTS).is_ok(), "{fields}");
        }
    }
}
