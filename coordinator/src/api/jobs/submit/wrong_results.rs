//! Refuses a job that could succeed with a wrong result: its tasks would share a path, or its
//! arguments would not reach the program. See [`yard_common::spec::checks`].

use crate::api::jobs::checkpoint_advice::{command_text, warning};
use crate::api::shared::refusal::Refusal;
use std::path::Path;
use yard_common::spec::JobSpec;
use yard_common::spec::checks::Check;
use yard_common::spec::interpreter::{Interpreter, ShellOutline, script_may_drop_arguments};
use yard_common::spec::policy::Checkpoint;
use yard_common::spec::run::Command;
use yard_common::spec::search::Pass;
use yard_common::spec::storage::Output;
use yard_common::spec::task_paths::shared_workdir;
use yard_core::job::CompiledJob;
use yard_proto::v1::Warning;

/// Refuses a job with the first of its [`problems`] whose check it does not skip.
pub(super) fn check(spec: &JobSpec, compiled: &CompiledJob) -> Result<(), Refusal> {
    for (check, Warning { field, message, fix }) in problems(spec, compiled) {
        if let Some(fix) = spec.fix_unless_skipped(check, &fix) {
            return Err(Refusal::invalid(&field, &format!("{message}; {fix}")));
        }
    }
    Ok(())
}

/// The problems of a job, each with the check that has found it.
pub(crate) fn problems(spec: &JobSpec, compiled: &CompiledJob) -> Vec<(Check, Warning)> {
    let checkpoint = spec.checkpoint.as_ref();
    let shared_directory = checkpoint.and_then(|checkpoint| {
        shared_checkpoint_directory(checkpoint, compiled, &command_text(spec))
    });
    let shared_paths = shared_directory.into_iter().chain(shared_outputs(spec, compiled));
    let unused_flag = checkpoint.and_then(|checkpoint| unused_resume_flag(spec, checkpoint));
    let unused_arguments = unused_flag.into_iter().chain(unused_parameters(spec));
    (shared_paths.map(|problem| (Check::SharedPaths, problem)))
        .chain(unused_arguments.map(|problem| (Check::Arguments, problem)))
        .collect()
}

/// The problem that the tasks of an array would all use one checkpoint directory.
fn shared_checkpoint_directory(
    checkpoint: &Checkpoint,
    compiled: &CompiledJob,
    command: &str,
) -> Option<Warning> {
    let dir = checkpoint.dir.as_str();
    let uses_task_index = command.contains("YARD_TASK_INDEX");
    let is_intended = checkpoint.per_task == Some(false) || uses_task_index;
    if compiled.array.is_none() || checkpoint.is_managed() || is_intended {
        return None;
    }
    let mut words = command.split(|c: char| c.is_whitespace() || "=\"'".contains(c));
    if !words.any(|word| word.trim_end_matches('/') == dir.trim_end_matches('/')) {
        return None;
    }
    let fix = "write $YARD_CHECKPOINT_DIR in the command instead of the path";
    let message = format!("all tasks use {dir}, so one task may resume from another's checkpoint");
    Some(warning("checkpoint.dir", message, fix))
}

const PASS_ARGUMENTS_FIX: &str = "write \"$@\" after the program's arguments";

fn unused_resume_flag(spec: &JobSpec, checkpoint: &Checkpoint) -> Option<Warning> {
    let (field, flag) = match &checkpoint.resume_flag {
        Some(flag) => ("checkpoint.resume_flag", flag.as_str()),
        None => ("checkpoint.resume_args", checkpoint.resume_args.first()?.as_str()),
    };
    may_drop_arguments(spec.command.as_ref()?).then(|| {
        let message = format!("{flag} may not reach the training program, which would not resume");
        warning(field, message, PASS_ARGUMENTS_FIX)
    })
}

fn unused_parameters(spec: &JobSpec) -> Option<Warning> {
    let parameter_passing = &spec.search.as_ref()?.pass;
    let passes_as_arguments = *parameter_passing != Pass::Env;
    let message = "the parameters may not reach the training program".into();
    (passes_as_arguments && may_drop_arguments(spec.command.as_ref()?))
        .then(|| warning("search.pass", message, PASS_ARGUMENTS_FIX))
}

/// Whether arguments that are appended to `command` may not reach the training program.
fn may_drop_arguments(command: &Command) -> bool {
    match command {
        Command::Shell(script) => script_may_drop_arguments(script.as_str()),
        // `bash -c SCRIPT` uses the first argument after the script as `$0`. Further arguments
        // reach the program only if the script passes them on.
        Command::Exec(words) => {
            match &words.iter().map(|word| word.as_str()).collect::<Vec<_>>()[..] {
                [shell, option, script, rest @ ..]
                    if is_shell_with_inline_script(shell, option) =>
                {
                    rest.is_empty() || !ShellOutline::of(script).uses_arguments
                }
                _ => false,
            }
        }
    }
}

fn is_shell_with_inline_script(program: &str, option: &str) -> bool {
    Interpreter::of(program).is_some_and(Interpreter::is_shell)
        && option.starts_with('-')
        && option.ends_with('c')
}

/// A problem for each output to whose path all tasks of an array or a search would write.
fn shared_outputs(spec: &JobSpec, compiled: &CompiledJob) -> Vec<Warning> {
    if compiled.array.as_ref().is_none_or(|array| array.tasks.len == 1) {
        return Vec::new();
    }
    // The task index separates the tasks' files only if it is part of a path, and not if it is
    // used as a seed, for example.
    let builds_task_path = command_text(spec)
        .split_whitespace()
        .any(|word| word.contains("YARD_TASK_INDEX") && word.contains('/'));
    let writes_directly_to = |path: &str| {
        let command = command_text(spec);
        command.contains(path) && !command.contains("YARD_OUTPUT_") && !builds_task_path
    };
    // Each task's files are moved away when it exits, so tasks that run one at a time are safe.
    let is_concurrent = compiled.array.as_ref().is_some_and(|array| array.running_max != Some(1));
    let workdir = shared_workdir(spec).filter(|_| is_concurrent && !compiled.has_image());
    let problems = spec.outputs.0.iter().filter_map(|(name, output)| {
        let (message, fix) = match output {
            Output::Path(path) if path.as_str().starts_with('/') && !builds_task_path => (
                format!("all tasks write to {path}, and may overwrite each other's files"),
                format!(
                    "write {{under: {path}}}, which gives each task its own directory, and make \
                     the program write to $YARD_OUTPUT_{}",
                    name.upper()
                ),
            ),
            Output::Under { under, .. } if writes_directly_to(under.as_str()) => (
                format!("the command names {under}, so all tasks may write to the same files"),
                format!("make the program write to $YARD_OUTPUT_{}", name.upper()),
            ),
            Output::Workdir(path) => {
                let path = Path::new(workdir?).join(path.as_str().trim_start_matches("./"));
                let message = format!(
                    "all tasks write to {}, so the output of one task may hold the files of \
                     another",
                    path.display()
                );
                let first_fix =
                    if spec.code.is_some() { "make workdir relative" } else { "add code: ." };
                let fix = format!(
                    "{first_fix}, which gives each task its own copy of the code; or declare \
                     outputs: [{name}], and write to $YARD_OUTPUT_{}",
                    name.upper()
                );
                (message, fix)
            }
            Output::Default | Output::Under { .. } | Output::Path(_) => return None,
        };
        Some(warning(&format!("outputs.{name}"), message, &fix))
    });
    problems.collect()
}
