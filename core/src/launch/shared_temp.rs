//! `YARD_SHARED_TEMP`: a temporary directory that all nodes of a gang share, and that is removed
//! with the attempt. It is created below the nodes' *shared directory*, which not all nodes have.
//!
//! The temporary directory is created for jobs whose commands mention the variable. A shell line
//! can supply a default if the variable is unset, as in `${YARD_SHARED_TEMP:-/tmp}`. An argument
//! list cannot, so a job with the variable in an argument list runs only on nodes that have a
//! shared directory.

use super::{Gang, Variable};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Command;

/// The name of the environment variable.
pub const SHARED_TEMP_VARIABLE: &str = "YARD_SHARED_TEMP";
/// The name of the variable in scripts that were written for Azure Batch AI.
const BATCH_AI_SHARED_TEMP_VARIABLE: &str = "AZ_BATCHAI_SHARED_JOB_TEMP";

/// Whether the job can run only on nodes that have a shared directory.
pub(super) fn needs_shared_directory(spec: &JobSpec) -> bool {
    let placeholder = format!("${{{SHARED_TEMP_VARIABLE}}}");
    // `args` are appended to the ranks' commands. Variables in `args` are expanded only if such a
    // command is an argument list.
    let expands_args = rank_commands(spec).any(|command| matches!(command, Command::Exec(_)));
    let expanded_args = spec.args.iter().filter(|_| expands_args);
    let arguments = all_commands(spec).flat_map(|command| match command {
        Command::Exec(arguments) => arguments.as_slice(),
        Command::Shell(_) => &[],
    });
    arguments.chain(expanded_args).any(|argument| argument.as_str().contains(&placeholder))
}

/// The variables that hold the temporary directory's path. Empty unless the job mentions one of
/// them and the gang's nodes have a shared directory.
pub(super) fn variables(spec: &JobSpec, gang: &Gang<'_>) -> Vec<Variable> {
    let has_mention = |text: &str| {
        text.contains(SHARED_TEMP_VARIABLE) || text.contains(BATCH_AI_SHARED_TEMP_VARIABLE)
    };
    let is_in_commands = all_commands(spec).any(|command| match command {
        Command::Exec(arguments) => arguments.iter().any(|argument| has_mention(argument.as_str())),
        Command::Shell(line) => has_mention(line.as_str()),
    });
    let is_mentioned = is_in_commands || spec.args.iter().any(|arg| has_mention(arg.as_str()));
    let Some(directory) = gang.shared_directory.filter(|_| is_mentioned) else {
        return Vec::new();
    };
    let path = format!("{directory}/yard-{}", gang.allocation.0);
    vec![
        Variable::new(SHARED_TEMP_VARIABLE, path.as_str()),
        Variable::new(BATCH_AI_SHARED_TEMP_VARIABLE, path.as_str()),
    ]
}

fn all_commands(spec: &JobSpec) -> impl Iterator<Item = &Command> {
    rank_commands(spec).chain(&spec.prepare)
}

fn rank_commands(spec: &JobSpec) -> impl Iterator<Item = &Command> {
    spec.command.iter().chain(spec.roles.iter().map(|role| &role.command))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::GangNode;
    use yard_common::Amounts;

    #[test]
    fn any_use_sets_the_variable_but_only_argument_lists_require_a_shared_directory() {
        let nodes = [GangNode { group_index: 0, address: "a", rank_count: 1 }];
        let node_index = 0;
        let gang = Gang {
            shared_directory: Some("/share"),
            ..Gang::new(&nodes, node_index, Amounts::ZERO)
        };
        for (yaml, is_set, is_required) in [
            ("command: a", false, false),
            ("command: a ${YARD_SHARED_TEMP:-/x}", true, false),
            ("command: a\nprepare: b $AZ_BATCHAI_SHARED_JOB_TEMP", true, false),
            ("command: [a, '${YARD_SHARED_TEMP}/b']", true, true),
            ("command: [a]\nargs: ['--out=${YARD_SHARED_TEMP}/b']", true, true),
            ("command: a\nprepare: [b]\nargs: ['${YARD_SHARED_TEMP}']", true, false),
        ] {
            let spec = JobSpec::from_yaml(yaml).unwrap();
            let actual = variables(&spec, &gang);
            let expected = is_set.then(|| Variable::new(SHARED_TEMP_VARIABLE, "/share/yard-0"));
            assert_eq!(
                (actual.first(), needs_shared_directory(&spec)),
                (expected.as_ref(), is_required),
                "{yaml}"
            );
        }
    }
}
