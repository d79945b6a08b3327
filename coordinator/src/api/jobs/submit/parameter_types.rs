//! Refuses jobs whose search or sweep parameters older coordinators cannot read, while the cluster
//! may have such coordinators. These are jobs with null, a list or a quoted number as a parameter's
//! value, with `pass: argparse`, or with the placeholder `${YARD_PARAMS}`.

use yard_common::id::FeatureLevel;
use yard_common::spec::JobSpec;
use yard_common::spec::parameter::PARAMS_VARIABLE;
use yard_common::spec::placeholder::{Piece, pieces};
use yard_common::spec::run::Command;
use yard_core::feature;

pub(super) fn check_feature_level(
    spec: &JobSpec,
    level: FeatureLevel,
) -> Result<(), super::Refusal> {
    if level >= feature::EXPERIMENTS {
        return Ok(());
    }
    let (field, message_subject) = if spec.needs_parameter_types() {
        let field = if spec.search.is_some() { "search" } else { "sweep" };
        // The final comma closes the clause ", and pass: argparse," in the message.
        (field, "null, lists and quoted numbers as parameters, and pass: argparse,")
    } else if has_params_placeholder(spec) {
        ("command", "arguments with ${YARD_PARAMS}")
    } else {
        return Ok(());
    };
    let problem = format!(
        "{message_subject} need feature level {}, but the cluster is at level {level}; upgrade \
         all coordinators, then run `yard cluster raise-level`",
        feature::EXPERIMENTS
    );
    Err(super::Refusal::invalid(field, &problem))
}

/// Whether any of the job's argument lists has `${YARD_PARAMS}`, which older versions reject as an
/// unknown placeholder. In a shell command, the same text is an ordinary variable.
fn has_params_placeholder(spec: &JobSpec) -> bool {
    let role_commands = spec.roles.iter().map(|role| &role.command);
    let commands = spec.command.iter().chain(&spec.prepare).chain(role_commands);
    let arguments = commands.flat_map(|command| match command {
        Command::Exec(arguments) => arguments.as_slice(),
        Command::Shell(_) => &[],
    });
    let mut all_pieces = arguments.chain(&spec.args).flat_map(|argument| pieces(argument.as_str()));
    all_pieces.any(|piece| piece == Piece::Placeholder(PARAMS_VARIABLE))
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
