//! Detects valid jobs whose command probably does not do what its author intends.

use crate::error::Error;
use yard_common::spec::JobSpec;
use yard_common::spec::checks::Check;
use yard_common::spec::interpreter::{self, InlineCode, Interpreter};
use yard_common::spec::run::Command;

/// Shell syntax that reads a script's arguments.
const ARGUMENT_REFERENCES: [&str; 8] =
    ["$@", "${@", "$*", "${*", "$#", "getopts", "BASH_ARGV", "$argv"];

/// The warnings about a job's command. `is_script` is whether the command is the copy of a script
/// file.
///
/// # Errors
/// If the job's `command` has several lines and would ignore the job's arguments.
pub(super) fn command_warnings(spec: &JobSpec, is_script: bool) -> Result<Vec<String>, Error> {
    let mut warnings = Vec::new();
    match &spec.command {
        Some(Command::Exec(words)) => {
            let words = words.iter().chain(&spec.args).map(|word| word.as_str());
            warnings.extend(unexpanded_placeholder_warning(&words.collect::<Vec<_>>()));
        }
        Some(Command::Shell(text)) => {
            let interpreter = interpreter_of(spec);
            let are_arguments_ignored =
                !spec.args.is_empty() && ignores_arguments(interpreter, text.as_str());
            if are_arguments_ignored
                && let Some(error) = ignored_arguments_error(spec, text.as_str())
            {
                return Err(error);
            }
            if is_script && uses_own_directory(interpreter, text.as_str()) {
                warnings.push(
                    "the script refers to files relative to its own location, but the job \
                     runs a copy of it: use paths relative to the working directory, or \
                     upload its directory with --code"
                        .into(),
                );
            }
        }
        None => {}
    }
    Ok(warnings)
}

/// The program that runs the job's shell command: the last known interpreter among the words of
/// `spec.shell`, other than `env`.
fn interpreter_of(spec: &JobSpec) -> Option<&'static Interpreter> {
    let interpreters = spec.shell_command().into_iter().filter_map(Interpreter::of);
    interpreters.rev().find(|interpreter| interpreter.name() != "env")
}

/// A warning if a placeholder, `${YARD_...}`, occurs in inline code that no local shell runs, such
/// as the argument of `python -c`. The agent does not replace placeholders in inline code, so only
/// a shell would expand them, from its environment.
fn unexpanded_placeholder_warning(words: &[&str]) -> Option<String> {
    let mut interpreters_with_placeholder = interpreter::find_inline_code(words)
        .into_iter()
        .filter(|&InlineCode { at: code_index, .. }| words[code_index].contains("${YARD_"))
        .map(|InlineCode { by: interpreter, .. }| interpreter);
    // These programs pass the code to a shell on the same node.
    let starts_local_shell = |program: &Interpreter| {
        matches!(program.name(), "env" | "su" | "runuser" | "script" | "flock")
    };
    let program = interpreters_with_placeholder
        .find(|&program| !program.is_shell() && !starts_local_shell(program))?;
    let name = program.name();
    Some(if program.inherits_environment() {
        format!(
            "${{YARD_...}} is not replaced in {name} code; read the variables from the \
             environment"
        )
    } else {
        format!(
            "${{YARD_...}} is not replaced in a command that {name} runs, and the variables \
             are not set there; write the command as one string, and quote the values for \
             the other shell"
        )
    })
}

/// Whether `text` is shell code of several lines, none of which reads the arguments. A single line
/// never ignores them, because they are appended to it.
fn ignores_arguments(interpreter: Option<&Interpreter>, text: &str) -> bool {
    let is_shell = interpreter.is_some_and(Interpreter::is_shell);
    let is_positional_parameter = |(dollar_index, _): (usize, &str)| {
        let rest = text[dollar_index + 1..].trim_start_matches('{');
        rest.starts_with(|character: char| ('1'..='9').contains(&character))
    };
    let reads_arguments = ARGUMENT_REFERENCES.iter().any(|name| text.contains(name))
        || text.match_indices('$').any(is_positional_parameter)
        || text.split_whitespace().any(|word| word.trim_end_matches(';') == "shift");
    is_shell && text.trim().contains('\n') && !reads_arguments
}

fn ignored_arguments_error(spec: &JobSpec, text: &str) -> Option<Error> {
    let arguments: Vec<&str> = spec.args.iter().map(|word| word.as_str()).collect();
    let last_line = text.trim().lines().last().unwrap_or_default().trim();
    let message = format!(
        "the command has several lines, and none of them uses its arguments: {}",
        arguments.join(" ")
    );
    let fix = format!("write \"$@\" where they belong, such as: {last_line} \"$@\"");
    Some(Error::invalid(message, spec.fix_unless_skipped(Check::Arguments, &fix)?))
}

/// Whether a script determines its own directory, presumably to open files there.
fn uses_own_directory(interpreter: Option<&Interpreter>, text: &str) -> bool {
    let Some(interpreter) = interpreter else { return false };
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut lines = lines.map(|line| line.replace("${", "$").replace(['"', '}'], ""));
    if interpreter.is_shell() {
        lines.any(|line| {
            let uses_own_path = line.contains("$0") || line.contains("$BASH_SOURCE");
            uses_own_path && (line.contains("dirname") || line.contains("%/*"))
        })
    } else if interpreter.is_python() {
        lines.any(|line| {
            let takes_parent = line.contains("dirname") || line.contains(".parent");
            line.contains("__file__") && takes_parent
        })
    } else {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings_as_job_file(yaml: &str) -> Result<Vec<String>, Error> {
        let is_script = false;
        command_warnings(&JobSpec::from_yaml(yaml).unwrap(), is_script)
    }

    fn warnings_as_script(yaml: &str) -> Result<Vec<String>, Error> {
        let is_script = true;
        command_warnings(&JobSpec::from_yaml(yaml).unwrap(), is_script)
    }

    #[test]
    fn ignored_arguments_are_reported_with_a_fix() {
        let two_lines = "command: |\n  cd src\n  python3 train.py\nargs: [--lr, '0.1']";
        let error = warnings_as_job_file(two_lines).unwrap_err();
        assert!(error.message.ends_with("--lr 0.1"), "{}", error.message);
        assert!(error.fix.contains("python3 train.py \"$@\"; "), "{}", error.fix);
        assert!(warnings_as_script(two_lines).is_err());
        for line_with_arguments in ["f \"$@\"", "f ${1:-x}", "f $2", "while shift; do f; done"] {
            let yaml = format!("command: |\n  cd src\n  {line_with_arguments}\nargs: [a]");
            assert_eq!(warnings_as_job_file(&yaml).unwrap(), [""; 0], "{line_with_arguments}");
        }
        // Arguments are appended to a single line, and Python always has them in `sys.argv`.
        assert_eq!(warnings_as_job_file("command: f\nargs: [a]").unwrap(), [""; 0]);
        let python = "shell: [/usr/bin/python3, -c]\ncommand: |\n  import a\n  a.f()\nargs: [a]";
        assert_eq!(warnings_as_job_file(python).unwrap(), [""; 0]);
    }

    #[test]
    fn placeholders_in_inline_code_warn_unless_a_local_shell_expands_them() {
        let warnings_for =
            |command: &str| warnings_as_job_file(&format!("command: {command}")).unwrap();
        assert_eq!(warnings_for("[bash, -c, 'echo ${YARD_RANK}']"), [""; 0]);
        assert!(warnings_for("[python3, -c, 'print(${YARD_RANK})']")[0].contains("in python code"));
        assert!(
            warnings_for("[ssh, host, 'echo ${YARD_RANK}']")[0].contains("a command that ssh runs")
        );
        assert_eq!(warnings_for("[python3, a.py, '${YARD_RANK}']"), [""; 0]);
    }

    #[test]
    fn script_that_uses_its_own_directory_gets_a_warning() {
        for (text, warning_count) in [
            ("cd \"$(dirname \"$0\")\"", 1),
            ("D=${BASH_SOURCE[0]%/*}", 1),
            ("echo \"$0\"", 0),
            ("# dirname $0", 0),
        ] {
            let yaml = format!("command: |\n  #!/bin/bash\n  {text}");
            assert_eq!(warnings_as_script(&yaml).unwrap().len(), warning_count, "{text}");
            assert_eq!(warnings_as_job_file(&yaml).unwrap().len(), 0, "{text}");
        }
    }
}
