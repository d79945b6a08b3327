//! Keeps jobs off old agents that would accept them, and then fail them or run them incorrectly.
//!
//! `capabilities.rs` handles the job fields that were introduced together with a capability. This
//! file handles the fields that an old agent knows, but with an earlier meaning.

use super::program::compile_command;
use super::{Argument, InterpreterKind, mpi};
use crate::command::capability;
use crate::feature;
use yard_common::id::FeatureLevel;
use yard_common::spec::JobSpec;
use yard_common::spec::run::{Command, Launch};

/// Names, or prefixes of names, of the environment variables that the agents of 0.1.0 do not set.
const VARIABLES_UNKNOWN_TO_OLD_AGENTS: [&str; 6] = [
    "YARD_MASTER_PORT",
    "YARD_ROLE_RANK",
    "YARD_RSH",
    "YARD_RESUME_",
    "YARD_SHARED_TEMP",
    "AZ_BATCHAI_SHARED_JOB_TEMP",
];
/// The longest shell line that old agents can pass as one argument, leaving space for `"$@"`.
const OLD_SHELL_LINE_BYTES_MAX: usize = 127 * 1024;

/// The capabilities that keep a job off old agents, in a cluster at this feature level.
///
/// A capability is required only once the feature level allows the cluster to enforce it. At lower
/// levels, the job is accepted as earlier versions accepted it. Multi-node MPI is the exception: it
/// never ran on the agents of 0.1.0, so it requires its capability at every level.
pub(crate) fn required_capabilities(spec: &JobSpec, level: FeatureLevel) -> Vec<&'static str> {
    let is_multi_node = spec.nodes.max() > 1;
    let is_mpi = super::find_launcher(spec.launch)
        .is_some_and(|launcher| launcher.starter_program == mpi::MPI.starter_program);
    let commands = || spec.command.iter().chain(&spec.prepare);
    let mentions = |name: &str| {
        let args = spec.args.iter().map(|arg| arg.as_str());
        commands().flat_map(command_texts).chain(args).any(|text| text.contains(name))
    };
    let has_variable = |name: &str| spec.env.keys().any(|key| key.as_str() == name);
    // The agents of 0.1.0 would ignore the virtual environment, and run the node's own Python.
    let activates_python =
        (has_variable("VIRTUAL_ENV") || has_variable("CONDA_PREFIX")) && !has_variable("PATH");
    let needs_launch_capability = is_multi_node && spec.launch == Launch::Custom
        || activates_python
        || VARIABLES_UNKNOWN_TO_OLD_AGENTS.into_iter().any(mentions)
        || commands().any(|command| is_run_differently(spec, command));
    let has_checkpoints = spec.checkpoint.is_some();
    // Each rule has a condition, the feature level from which it applies, and a capability.
    let rules = [
        (is_multi_node && is_mpi, feature::INITIAL, capability::PMI),
        // An MPICH program fails on 0.1.0 agents, even on one node. Only the node can detect MPICH,
        // so every MPI job requires the capability.
        (is_mpi, feature::CAPABILITIES, capability::PMI),
        (needs_launch_capability, feature::CAPABILITIES, capability::LAUNCH),
        // On an agent without this capability, `yard report` fails and `$YARD_RESUME_FROM` is
        // unset.
        (has_checkpoints, feature::RECOVERY, capability::CHECKPOINT),
        (
            has_checkpoints && mentions("YARD_RESUME_PREVIOUS"),
            feature::RESULTS,
            capability::CHECKPOINT_RESUME,
        ),
    ];
    let applicable_rules =
        rules.into_iter().filter(|(is_needed, level_min, _)| *is_needed && level >= *level_min);
    applicable_rules.map(|(.., capability_name)| capability_name).collect()
}

/// The shell line or the arguments of a command.
pub(super) fn command_texts(command: &Command) -> Vec<&str> {
    match command {
        Command::Shell(line) => vec![line.as_str()],
        Command::Exec(arguments) => arguments.iter().map(|argument| argument.as_str()).collect(),
    }
}

/// Whether the agents of 0.1.0 would run the command differently. They pass every shell line to the
/// shell unchanged, as one argument, and expand `${NAME}` in every element of an argument list.
fn is_run_differently(spec: &JobSpec, command: &Command) -> bool {
    match command {
        Command::Shell(line) => {
            let line = line.as_str();
            let is_other_language = || {
                let script = compile_command(spec, command, &[]).script;
                script.is_some_and(|script| script.interpreter_kind != InterpreterKind::Shell)
            };
            line.len() > OLD_SHELL_LINE_BYTES_MAX
                || line.contains(['\r', '\u{feff}'])
                || line.starts_with("#!") && is_other_language()
        }
        Command::Exec(_) => {
            let arguments = compile_command(spec, command, &spec.args).arguments;
            arguments
                .iter()
                .any(|argument| matches!(argument, Argument::Text(text) if text.contains("${")))
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::compile::{CompileContext, compile};
    use crate::feature::{self, FEATURE_LEVEL_MAX};
    use yard_common::id::FeatureLevel;
    use yard_common::spec::JobSpec;

    /// The capabilities that a job requires at a feature level, separated by spaces.
    fn capability_names(yaml: &str, level: FeatureLevel) -> String {
        let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
        let compiled = compile(&spec, &CompileContext { level, ..CompileContext::EMPTY });
        compiled.shape.selector.required_capabilities.unwrap_or_default().join(" ")
    }

    #[test]
    fn jobs_that_an_old_agent_would_fail_need_a_capability() {
        let long_line_job = format!("command: echo {}", "x".repeat(128 * 1024));
        let checkpoint_job = "checkpoint: {dir: /c}\ncommand: a";
        for (yaml, at_initial_level, at_highest_level) in [
            ("command: a\nnodes: 2\nlaunch: torch", "", ""),
            ("command: a\nlaunch: mpi", "", "launch.pmi"),
            ("command: a\nlaunch: custom", "", ""),
            ("command: \"#!/bin/bash\\na\"", "", ""),
            ("command: [a, '${YARD_RANK}']", "", ""),
            ("command: a\nnodes: 2\nlaunch: mpi", "launch.pmi", "launch.pmi"),
            ("command: a\nnodes: 2\nlaunch: horovod", "launch launch.pmi", "launch launch.pmi"),
            ("command: a\nnodes: 2\nlaunch: custom", "", "launch"),
            ("command: a $YARD_MASTER_PORT\nlaunch: torch", "", "launch"),
            ("command: \"#!/usr/bin/python3\\nf()\"", "", "launch"),
            ("command: a\nprepare: \"a\\r\\nb\"", "", "launch"),
            ("command: [bash, -c, 'echo ${HOME}']", "", "launch"),
            ("command: a\nenv: {VIRTUAL_ENV: /v}", "", "launch"),
            (&long_line_job, "", "launch"),
            (checkpoint_job, "", "checkpoint"),
            (
                &format!("{checkpoint_job} $YARD_RESUME_PREVIOUS"),
                "",
                "checkpoint checkpoint.resume launch",
            ),
        ] {
            let actual =
                [feature::INITIAL, FEATURE_LEVEL_MAX].map(|level| capability_names(yaml, level));
            assert_eq!(actual, [at_initial_level, at_highest_level], "{yaml:.80}");
        }
    }
}
