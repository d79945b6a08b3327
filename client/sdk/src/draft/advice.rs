//! What a valid job would do otherwise than its author thinks, as far as its text tells.

use crate::error::Error;
use yard_common::spec::JobSpec;
use yard_common::spec::interpreter::{self, Interpreter};
use yard_common::spec::run::Command;

/// How a shell names the words that it was started with.
const ARGUMENTS: [&str; 8] = ["$@", "${@", "$*", "${*", "$#", "getopts", "BASH_ARGV", "$argv"];

/// What to tell of a job that is taken all the same.
///
/// # Errors
/// If it would go without something that its author has typed.
pub(super) fn advice(spec: &JobSpec, is_script: bool) -> Result<Vec<String>, Error> {
    let mut warnings = Vec::new();
    match &spec.command {
        Some(Command::Exec(words)) => {
            let words = words.iter().chain(&spec.args).map(|word| word.as_str());
            warnings.extend(not_replaced(&words.collect::<Vec<_>>()));
        }
        Some(Command::Shell(text)) => {
            let by = interpreter_of(spec);
            let drops = !spec.args.is_empty() && drops_arguments(by, text.as_str());
            match (drops, is_script) {
                (false, _) => {}
                (true, true) => warnings.push(
                    "the script does not use its arguments; a shell script receives them in \
                     \"$@\""
                        .into(),
                ),
                (true, false) => return Err(dropped(spec, text.as_str())),
            }
            if is_script && looks_beside_itself(by, text.as_str()) {
                warnings.push(
                    "the script refers to files relative to its own location, but the job \
                     runs a copy of it: use paths relative to the working directory, or run \
                     the script in place, as a command after --"
                        .into(),
                );
            }
        }
        None => {}
    }
    Ok(warnings)
}

fn interpreter_of(spec: &JobSpec) -> Option<&'static Interpreter> {
    let words = spec.shell.iter().filter_map(|word| Interpreter::of(word.as_str()));
    words.rev().find(|by| by.name() != "env")
}

/// Placeholders that stay as they are where no shell reads them from the environment.
fn not_replaced(words: &[&str]) -> Option<String> {
    let code = interpreter::code(words);
    let mut open = code.iter().filter(|code| words[code.at].contains("${YARD_"));
    // These hand it to a shell of this machine.
    let has_shell =
        |by: &Interpreter| matches!(by.name(), "env" | "su" | "runuser" | "script" | "flock");
    let by = open.find(|code| !code.by.is_shell() && !has_shell(code.by))?.by;
    let name = by.name();
    Some(if by.has_environment() {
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

/// Whether a shell gets several lines of which none takes the words behind them. Behind a single
/// line they stand on it.
fn drops_arguments(by: Option<&Interpreter>, text: &str) -> bool {
    let is_shell = by.is_some_and(Interpreter::is_shell);
    let numbered = |(at, _): (usize, &str)| {
        let rest = text[at + 1..].trim_start_matches('{');
        rest.starts_with(|letter: char| ('1'..='9').contains(&letter))
    };
    let takes = ARGUMENTS.iter().any(|name| text.contains(name))
        || text.match_indices('$').any(numbered)
        || text.split_whitespace().any(|word| word.trim_end_matches(';') == "shift");
    is_shell && text.trim().contains('\n') && !takes
}

fn dropped(spec: &JobSpec, text: &str) -> Error {
    let words: Vec<&str> = spec.args.iter().map(|word| word.as_str()).collect();
    let last = text.trim().lines().last().unwrap_or_default().trim();
    let message = format!(
        "the command has several lines, and none of them uses its arguments: {}",
        words.join(" ")
    );
    Error::invalid(message, format!("write \"$@\" where they belong, such as: {last} \"$@\""))
}

/// Whether a script asks where it lies, to find something there.
fn looks_beside_itself(by: Option<&Interpreter>, text: &str) -> bool {
    let Some(by) = by else { return false };
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut lines = lines.map(|line| line.replace("${", "$").replace(['"', '}'], ""));
    match () {
        () if by.is_shell() => lines.any(|line| {
            let own = line.contains("$0") || line.contains("$BASH_SOURCE");
            own && (line.contains("dirname") || line.contains("%/*"))
        }),
        () if by.is_python() => lines.any(|line| {
            let folder = line.contains("dirname") || line.contains(".parent");
            line.contains("__file__") && folder
        }),
        () => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(yaml: &str, is_script: bool) -> Result<Vec<String>, Error> {
        advice(&JobSpec::from_yaml(yaml).unwrap(), is_script)
    }

    #[test]
    fn arguments_that_no_line_takes_are_refused_with_what_to_write() {
        let two = "command: |\n  cd src\n  python3 train.py\nargs: [--lr, '0.1']";
        let error = warnings(two, false).unwrap_err();
        assert!(error.message.ends_with("--lr 0.1"), "{}", error.message);
        assert!(error.fix.ends_with("python3 train.py \"$@\""), "{}", error.fix);
        assert_eq!(warnings(two, true).unwrap().len(), 1);
        for takes in ["f \"$@\"", "f ${1:-x}", "f $2", "while shift; do f; done"] {
            let yaml = format!("command: |\n  cd src\n  {takes}\nargs: [a]");
            assert_eq!(warnings(&yaml, false).unwrap(), [""; 0], "{takes}");
        }
        // They stand on a single line, and Python has them in any case.
        assert_eq!(warnings("command: f\nargs: [a]", false).unwrap(), [""; 0]);
        let python = "shell: [/usr/bin/python3, -c]\ncommand: |\n  import a\n  a.f()\nargs: [a]";
        assert_eq!(warnings(python, false).unwrap(), [""; 0]);
    }

    #[test]
    fn placeholders_in_programs_are_told_where_no_shell_reads_them() {
        let of = |command: &str| warnings(&format!("command: {command}"), false).unwrap();
        assert_eq!(of("[bash, -c, 'echo ${YARD_RANK}']"), [""; 0]);
        assert!(of("[python3, -c, 'print(${YARD_RANK})']")[0].contains("in python code"));
        assert!(of("[ssh, host, 'echo ${YARD_RANK}']")[0].contains("a command that ssh runs"));
        assert_eq!(of("[python3, a.py, '${YARD_RANK}']"), [""; 0]);
    }

    #[test]
    fn a_script_that_asks_where_it_lies_is_told_of_its_copy() {
        for (text, count) in [
            ("cd \"$(dirname \"$0\")\"", 1),
            ("D=${BASH_SOURCE[0]%/*}", 1),
            ("echo \"$0\"", 0),
            ("# dirname $0", 0),
        ] {
            let yaml = format!("command: |\n  #!/bin/bash\n  {text}");
            assert_eq!(warnings(&yaml, true).unwrap().len(), count, "{text}");
            assert_eq!(warnings(&yaml, false).unwrap().len(), 0, "{text}");
        }
    }
}
