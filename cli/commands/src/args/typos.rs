//! Detects common mistakes on the command line: typographic dashes, flags of other programs, and a
//! job's command without the preceding `--`. Each error suggests a correction.

use super::{JobSourceArgs, command};
use crate::failure::Failure;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};
use std::ffi::OsString;
use yard_common::ErrorCode;
use yard_common::spec::Draft;
use yard_present::text::shell_quote;

/// The characters that chat programs and web pages substitute for `-` and `--`.
const TYPOGRAPHIC_DASHES: [char; 7] =
    ['\u{2010}', '\u{2011}', '\u{2012}', '\u{2013}', '\u{2014}', '\u{2015}', '\u{2212}'];

/// Flags of Slurm, Docker and launchers, with their equivalents in `yard`.
const FOREIGN_FLAGS: [(&str, &str); 29] = [
    ("-N", "--nodes"),
    ("-J", "--name"),
    ("--job-name", "--name"),
    ("-p", "--queue"),
    ("--partition", "--queue"),
    ("-G", "--gpus"),
    ("--gres", "--gpus"),
    ("--gpus-per-node", "--gpus"),
    ("-m", "--memory"),
    ("--mem", "--memory"),
    ("-c", "--cpus"),
    ("--cpus-per-task", "--cpus"),
    ("-t", "--time-limit"),
    ("--time", "--time-limit"),
    ("-n", "--ranks-per-node"),
    ("--ntasks", "--ranks-per-node"),
    ("--ntasks-per-node", "--ranks-per-node"),
    ("--nproc-per-node", "--ranks-per-node"),
    ("-a", "--array"),
    ("-d", "--after"),
    ("--dependency", "--after"),
    ("-D", "--workdir"),
    ("--chdir", "--workdir"),
    ("-e", "--env"),
    ("--export", "--env"),
    ("-it", "--pty"),
    ("--secrets", "--secret"),
    ("--requirements", "--python"),
    ("--pip", "--python"),
];
/// Foreign flags whose value applies to the whole job or to one process, while the value of their
/// `yard` equivalent applies to one node. The suggestion points out this difference.
const FLAGS_WITH_PER_NODE_EQUIVALENT: [&str; 4] = ["-n", "--ntasks", "-c", "--cpus-per-task"];
/// Subcommands and flags that users expect but that do not exist. Each entry has the parent
/// command, the unknown argument, and the hint to print.
const COMMON_MISTAKES: [(&str, &str, &str); 3] = [
    ("node", "resume", "yard node undrain NODE"),
    ("cluster", "backup", "yard cluster snapshot save FILE"),
    ("logs", "--failed", "find failed tasks with yard results JOB, then: yard logs 'JOB[INDEX]'"),
];

/// The role of a command-line argument before `--`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArgumentKind {
    /// The program's name or a subcommand.
    Command,
    Flag,
    /// The value of the preceding flag.
    Value,
    Positional,
}

/// Returns the kind of each argument before `--`, and the name of the innermost subcommand.
fn classify_arguments(root: &Command, arguments: &[String]) -> (Vec<ArgumentKind>, String) {
    let mut current_command = root;
    let mut kinds = vec![ArgumentKind::Command];
    let mut expects_value = false;
    for argument in arguments.iter().skip(1).take_while(|argument| *argument != "--") {
        let kind = if expects_value {
            expects_value = false;
            ArgumentKind::Value
        } else if let Some(flag) = argument.strip_prefix('-').filter(|flag| !flag.is_empty()) {
            let matches_flag = |candidate: &&Arg| match flag.strip_prefix('-') {
                Some(long_name) => candidate.get_long() == Some(&normalize_flag_name(long_name)),
                None => flag.chars().count() == 1 && candidate.get_short() == flag.chars().next(),
            };
            let definition = current_command.get_arguments().find(matches_flag);
            expects_value = definition.is_some_and(|candidate| {
                candidate.get_action().takes_values() && !candidate.is_require_equals_set()
            });
            ArgumentKind::Flag
        } else if let Some(subcommand) = current_command.find_subcommand(argument) {
            current_command = subcommand;
            ArgumentKind::Command
        } else {
            ArgumentKind::Positional
        };
        kinds.push(kind);
    }
    (kinds, current_command.get_name().to_string())
}

/// Returns the definition of all commands, with the global flags added to every subcommand.
fn command_with_global_flags() -> Command {
    let mut root = command();
    // Clap propagates global flags to the subcommands only in `build`.
    root.build();
    root
}

/// Joins the arguments into a shell command line, with quotes and without the program's directory.
fn format_command_line(arguments: &[String]) -> String {
    let program = arguments.first().and_then(|path| path.rsplit('/').next()).unwrap_or("yard");
    let quoted_arguments = arguments.iter().skip(1).map(|argument| shell_quote(argument));
    std::iter::once(program.into()).chain(quoted_arguments).collect::<Vec<_>>().join(" ")
}

/// Rewrites `--time_limit` as `--time-limit` in the arguments before `--`. No flag of `yard`
/// contains `_`.
pub(super) fn normalize_flags(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut is_before_separator = true;
    let normalize = |argument: OsString| {
        is_before_separator &= argument != "--";
        match argument.to_str().filter(|_| is_before_separator) {
            Some(text) if text.starts_with("--") => normalize_flag_name(text).into(),
            _ => argument,
        }
    };
    arguments.into_iter().map(normalize).collect()
}

/// Replaces `_` by `-` in a flag's name, but not in a value after `=`.
fn normalize_flag_name(flag: &str) -> String {
    match flag.split_once('=') {
        Some((flag, value)) => format!("{}={value}", flag.replace('_', "-")),
        None => flag.replace('_', "-"),
    }
}

/// Rejects flags with typographic dashes, which the parser would treat as file names.
///
/// # Errors
/// If a flag is written with a typographic dash.
pub fn check_dashes(arguments: &[String]) -> Result<(), Failure> {
    let is_dash = |c: char| c == '-' || TYPOGRAPHIC_DASHES.contains(&c);
    if !arguments
        .iter()
        .any(|argument| argument.starts_with(is_dash) && argument.contains(TYPOGRAPHIC_DASHES))
    {
        return Ok(());
    }
    let (kinds, _) = classify_arguments(&command_with_global_flags(), arguments);
    let mut corrected = arguments.to_vec();
    let mut first_correction = None;
    for (argument, kind) in corrected.iter_mut().zip(kinds) {
        let flag_name = argument.trim_start_matches(is_dash);
        let looks_like_flag =
            flag_name.is_empty() || flag_name.starts_with(|c: char| c.is_ascii_alphabetic());
        let dashes = &argument[..argument.len() - flag_name.len()];
        if matches!(kind, ArgumentKind::Command | ArgumentKind::Value)
            || !looks_like_flag
            || !dashes.contains(TYPOGRAPHIC_DASHES)
        {
            continue;
        }
        let replacement = if flag_name.chars().count() == 1 {
            format!("-{flag_name}")
        } else {
            format!("--{flag_name}")
        };
        let original = std::mem::replace(argument, replacement);
        first_correction.get_or_insert((original, argument.clone()));
        // The arguments after `--` belong to the job's command, and stay unchanged.
        if argument == "--" {
            break;
        }
    }
    let Some((original, replacement)) = first_correction else { return Ok(()) };
    let message = format!("{original} begins with a typographic dash; write {replacement}");
    Err(Failure::usage(message, format_command_line(&corrected)))
}

/// Returns an error that suggests a correction for the arguments that clap rejected, or `None` if
/// there is no better suggestion than clap's own. `is_file` returns whether a file exists.
pub fn suggest_correction(
    arguments: &[String],
    error: &clap::Error,
    is_file: impl Fn(&str) -> bool,
) -> Option<Failure> {
    if let Some(failure) = suggest_outputs_flag(arguments, error)
        .or_else(|| suggest_for_common_mistake(arguments, error))
    {
        return Some(failure);
    }
    let (ErrorKind::UnknownArgument, Some(ContextValue::String(unknown_argument))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
    else {
        return None;
    };
    let (kinds, subcommand) = classify_arguments(&command_with_global_flags(), arguments);
    let is_run_or_submit = matches!(subcommand.as_str(), "run" | "submit");
    let is_positional = |index: &usize| kinds[*index] == ArgumentKind::Positional;
    let mut positional_indices = (0..kinds.len()).filter(is_positional);
    let first_positional_index = positional_indices.next();
    let rejected_index = find_rejected_argument(arguments, unknown_argument);
    // `kinds` covers only the arguments before `--`.
    let has_separator = kinds.len() != arguments.len();
    // A flag after a program's name belongs to that program, even if Slurm has the same flag.
    let belongs_to_program = !has_separator
        && first_positional_index < rejected_index
        && first_positional_index.is_some_and(|index| {
            looks_like_program(&arguments[index]) && !is_file(&arguments[index])
        });
    if is_run_or_submit
        && !belongs_to_program
        && let Some(failure) = suggest_for_foreign_flag(arguments, &kinds, unknown_argument)
    {
        return Some(failure);
    }
    // An unknown flag before any program or file cannot belong to the job's command.
    let precedes_positionals =
        |index: usize| first_positional_index.is_none_or(|first_index| index < first_index);
    if is_run_or_submit && rejected_index.is_some_and(precedes_positionals) {
        return suggest_set_flag(unknown_argument);
    }
    let has_job_file =
        is_run_or_submit && first_positional_index.is_some_and(|index| is_file(&arguments[index]));
    if has_job_file && let Some(mut failure) = suggest_set_flag(unknown_argument) {
        failure.fix.push_str(", or put the program's flags after --");
        return Some(failure);
    }
    let has_clap_suggestion = error.get(ContextKind::SuggestedArg).is_some();
    if has_separator || (!is_run_or_submit && subcommand != "exec") {
        return None;
    }
    let first_positional_index = first_positional_index?;
    let rejected_index = rejected_index?;
    let (separator_index, message) = if has_job_file {
        (rejected_index, "put arguments for the command after --")
    } else if is_run_or_submit {
        (first_positional_index, "put the command after --")
    } else {
        // The first positional argument of `yard exec` is the job, and the second is the program.
        let program_index = positional_indices.next().unwrap_or(rejected_index);
        (program_index.min(rejected_index), "put the command after --")
    };
    // If clap suggests a similar flag, the argument is more likely a mistyped flag of `yard` than
    // the start of the job's arguments.
    if separator_index == rejected_index && has_clap_suggestion {
        return None;
    }
    let message = format!("unexpected argument {unknown_argument}: {message}");
    Some(Failure::usage(message, command_line_with_separator(arguments, separator_index)))
}

/// Formats the command line with `--` inserted at `index`.
fn command_line_with_separator(arguments: &[String], index: usize) -> String {
    let mut corrected = arguments.to_vec();
    corrected.insert(index, "--".into());
    format_command_line(&corrected)
}

/// Returns the index of the argument that clap reported as unknown.
fn find_rejected_argument(arguments: &[String], unknown_argument: &str) -> Option<usize> {
    arguments.iter().position(|argument| match argument.strip_prefix("--") {
        Some(_) => normalize_flag_name(argument).split('=').next() == Some(unknown_argument),
        // For combined short flags such as `-la`, clap reports only the unknown one, `-l`.
        None => {
            argument == unknown_argument
                || (unknown_argument.len() == 2 && argument.starts_with(unknown_argument))
        }
    })
}

/// Returns the correction for an unknown argument that is listed in [`COMMON_MISTAKES`].
fn suggest_for_common_mistake(arguments: &[String], error: &clap::Error) -> Option<Failure> {
    let unknown_subcommand = error.get(ContextKind::InvalidSubcommand);
    let unknown_argument =
        unknown_subcommand.or_else(|| error.get(ContextKind::InvalidArg))?.to_string();
    let (parent, _, hint) =
        COMMON_MISTAKES.iter().find(|(_, mistake, _)| *mistake == unknown_argument)?;
    let message = format!("yard {parent} has no {unknown_argument}");
    let (_, subcommand) = classify_arguments(&command_with_global_flags(), arguments);
    (subcommand == *parent).then(|| Failure::usage(message, *hint))
}

/// Suggests `--outputs` for `--output model`: the user wanted to declare an output, but `--output`
/// selects a format.
fn suggest_outputs_flag(arguments: &[String], error: &clap::Error) -> Option<Failure> {
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    let is_run_or_submit = || {
        let (_, subcommand) = classify_arguments(&command_with_global_flags(), arguments);
        matches!(subcommand.as_str(), "run" | "submit")
    };
    let message = format!("--output selects a format, such as json or yaml, not {value}");
    let hint =
        format!("write --outputs {}, or put the program's flags after --", shell_quote(&value));
    (flag.starts_with("--output ") && is_run_or_submit()).then(|| Failure::usage(message, hint))
}

/// Suggests `--set` for an unknown flag that is named after a field of the job file.
fn suggest_set_flag(flag: &str) -> Option<Failure> {
    let field = flag.strip_prefix("--")?.replace('-', "_");
    // Validation reports whether the field exists; the value does not matter.
    let mut draft = Draft::empty();
    let origin_for_errors = flag;
    draft.set(&field, "x", origin_for_errors);
    let problems = draft.validate().err().unwrap_or_default();
    let is_field =
        problems.list().iter().all(|problem| problem.error_code() != Some(ErrorCode::UnknownField));
    let message = format!("there is no flag {flag}, but the job file has the field {field}");
    is_field.then(|| Failure::usage(message, format!("write --set {field}=VALUE")))
}

/// If `unknown_flag` belongs to another program, such as Slurm, suggests the command line with all
/// such flags replaced by their `yard` equivalents.
fn suggest_for_foreign_flag(
    arguments: &[String],
    kinds: &[ArgumentKind],
    unknown_flag: &str,
) -> Option<Failure> {
    let find_foreign =
        |flag: &str| FOREIGN_FLAGS.iter().find(|(foreign_flag, _)| *foreign_flag == flag);
    let (foreign_flag, yard_flag) = find_foreign(unknown_flag)?;
    let mut corrected = Vec::new();
    let mut expects_value = false;
    for (index, argument) in arguments.iter().enumerate() {
        let (flag, value) = match argument.split_once('=') {
            Some((flag, value)) => (flag, Some(value)),
            None => (argument.as_str(), None),
        };
        // Split a short flag from an attached value: `-N2` means `-N 2`.
        let short_flag = argument
            .get(..2)
            .filter(|_| !argument.starts_with("--") && find_foreign(flag).is_none());
        let (flag, value) = match short_flag.filter(|_| value.is_none() && argument.len() > 2) {
            Some(short_flag) => (short_flag, Some(&argument[2..])),
            None => (flag, value),
        };
        match find_foreign(flag).filter(|_| kinds.get(index) == Some(&ArgumentKind::Flag)) {
            Some((_, replacement)) => {
                corrected.push((*replacement).to_string());
                corrected.extend(value.map(strip_slurm_prefix));
                expects_value = value.is_none();
            }
            None => {
                corrected.push(if expects_value {
                    strip_slurm_prefix(argument)
                } else {
                    argument.clone()
                });
                expects_value = false;
            }
        }
    }
    let per_node_note =
        if FLAGS_WITH_PER_NODE_EQUIVALENT.contains(foreign_flag) { ", per node" } else { "" };
    let message = format!("{foreign_flag} is {yard_flag} here{per_node_note}");
    Some(Failure::usage(message, format_command_line(&corrected)))
}

/// Removes Slurm's prefixes from a flag's value: `gpu:2` becomes `2`, and `afterok:812` becomes
/// `812`.
fn strip_slurm_prefix(value: &str) -> String {
    let stripped = ["gpu:", "afterok:"].iter().find_map(|prefix| value.strip_prefix(prefix));
    stripped.unwrap_or(value).to_string()
}

/// Returns whether an argument looks like a program's name or a whole shell command, rather than
/// like the path of a job file.
fn looks_like_program(argument: &str) -> bool {
    // A version suffix, as in `python3.12`, does not count as an extension.
    let has_extension = || {
        let extension = argument.rsplit_once('.').map(|(_, extension)| extension);
        extension.is_some_and(|extension| extension.starts_with(|c: char| !c.is_ascii_digit()))
    };
    argument.contains(char::is_whitespace) || (!argument.contains('/') && !has_extension())
}

/// Returns the hint for a job file that does not exist. The user may have meant the argument as a
/// command, or as the value of a flag.
pub(crate) fn missing_job_file_hint(args: &JobSourceArgs) -> String {
    let file = args.file.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
    let arguments_after_separator = &args.command;
    let has_command = !arguments_after_separator.is_empty();
    if has_command && file.contains('=') {
        format!("a variable needs its own flag: --env {file}")
    } else if has_command && args.fields.checkpoint.as_deref() == Some(".") {
        format!("to preserve only that path, write --checkpoint={file}")
    } else if has_command {
        format!("put values that contain spaces in quotes; {file} was read as a job file")
    } else if looks_like_program(&file) {
        format!(
            "to run a command: yard run -- {}; for a job file, check the path",
            shell_quote(&file)
        )
    } else {
        "check the path".into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;

    /// Returns the suggested fix for a command line. Returns `"valid"` instead if there is no
    /// error, and `"clap error"` if there is no better suggestion than clap's. Only `job.yaml` and
    /// `train.py` exist as files.
    fn suggested_fix(line: &str) -> String {
        let arguments: Vec<String> = line.split(' ').map(String::from).collect();
        if let Err(failure) = check_dashes(&arguments) {
            return failure.diagnostic.fix;
        }
        let version = "1";
        let long_version = "1";
        match Cli::parse_arguments(version, long_version, arguments.iter().map(OsString::from)) {
            Ok(_) => "valid".into(),
            Err(error) => {
                let is_file = |file: &str| matches!(file, "job.yaml" | "train.py");
                suggest_correction(&arguments, &error, is_file)
                    .map_or("clap error".into(), |failure| failure.diagnostic.fix)
            }
        }
    }

    #[test]
    fn a_typo_gets_the_corrected_command_line() {
        let failed_logs_mistake = COMMON_MISTAKES.iter().find(|(parent, ..)| *parent == "logs");
        let (_, _, failed_logs_fix) = *failed_logs_mistake.unwrap();
        for (command_line, expected_fix) in [
            ("yard run python3 train.py", "yard run -- python3 train.py"),
            ("yard run --gpus 1 python3 a.py --lr 3", "yard run --gpus 1 -- python3 a.py --lr 3"),
            ("yard run python3 -c print(1)", "yard run -- python3 -c 'print(1)'"),
            ("yard run --gpus 2 torchrun -N 1 a.py", "yard run --gpus 2 -- torchrun -N 1 a.py"),
            ("yard run ls -la", "yard run -- ls -la"),
            ("yard run --fetch python3 train.py", "yard run --fetch -- python3 train.py"),
            ("yard submit bash --login", "yard submit -- bash --login"),
            ("yard submit job.yaml --lr 3", "yard submit job.yaml -- --lr 3"),
            ("yard submit job.yaml -N 2", "yard submit job.yaml --nodes 2"),
            ("yard submit jbo.yaml -N 2", "yard submit jbo.yaml --nodes 2"),
            ("yard run train.py --batch_size=3", "yard run train.py -- --batch_size=3"),
            ("yard exec 8 ls -l", "yard exec 8 -- ls -l"),
            ("yard exec 8 ls -la", "yard exec 8 -- ls -la"),
            ("yard exec 8 nvidia-smi", "yard exec 8 -- nvidia-smi"),
            ("yard submit job.yaml –nodes 2", "yard submit job.yaml --nodes 2"),
            ("yard submit ––nodes=2 job.yaml", "yard submit --nodes=2 job.yaml"),
            ("yard submit —nodes=2 -- echo –x", "yard submit --nodes=2 -- echo '–x'"),
            ("yard submit --nodes=2 — echo —x", "yard submit --nodes=2 -- echo '—x'"),
            ("yard logs 8 –f", "yard logs 8 -f"),
            ("yard submit -N 2 job.sh", "yard submit --nodes 2 job.sh"),
            ("yard submit -N2 --mem=8G job.sh", "yard submit --nodes 2 --memory 8G job.sh"),
            ("yard submit --gres gpu:2 job.sh", "yard submit --gpus 2 job.sh"),
            ("yard run -J a -p gpu -- x -N 2", "yard run --name a --queue gpu -- x -N 2"),
            ("yard run --time_limit 2h --dry_run -- x --a_b", "valid"),
            ("yard run --name=a_b -- x", "valid"),
            ("yard run --requirements r.txt -- x", "yard run --python r.txt -- x"),
            ("yard run --inherit-env A x", "write --set inherit_env=VALUE"),
            (
                "yard submit job.yaml --auto-resume --dry-run",
                "write --set auto_resume=VALUE, or put the program's flags after --",
            ),
            ("yard run --output m -- x", "write --outputs m, or put the program's flags after --"),
            ("yard node resume n1", "yard node undrain NODE"),
            ("yard cluster backup", "yard cluster snapshot save FILE"),
            ("yard logs 8 --failed", failed_logs_fix),
            ("yard pool resume", "clap error"),
            ("yard run --frobnicate A x", "clap error"),
            // Clap itself suggests similar flags.
            ("yard submit --node 2 -- x", "clap error"),
            ("yard ls --al-users", "clap error"),
            // A flag's value may begin with a typographic dash.
            ("yard cancel 8 --reason –later", "valid"),
        ] {
            assert_eq!(suggested_fix(command_line), expected_fix, "{command_line}");
        }
    }

    #[test]
    fn the_hint_for_a_missing_file_depends_on_its_name() {
        let hint = |file: &str, command: &[&str]| {
            let command = command.iter().map(|word| (*word).to_string()).collect();
            let args =
                JobSourceArgs { file: Some(file.into()), command, ..JobSourceArgs::default() };
            missing_job_file_hint(&args)
        };
        assert!(hint("hostname", &[]).contains("yard run -- hostname;"));
        assert!(hint("python3 a.py", &[]).contains("yard run -- 'python3 a.py';"));
        assert_eq!(hint("jbo.yaml", &[]), "check the path");
        assert!(hint("B=2", &["x"]).contains("--env B=2"));
        assert!(hint("GiB", &["x"]).contains("quotes"));
    }
}
