//! `yard run --pty FILE`: converts the command of a script or job file into a command for an exec
//! session.

use super::UncheckedJob;
use crate::error::Error;
use yard_common::spec::interpreter::{self, Interpreter, normalize_script};
use yard_common::spec::placeholder::{Piece, pieces};
use yard_common::spec::run::{Command, Launch};
use yard_common::spec::{Draft, JobSpec};
use yard_present::text::shell_quote;

/// Shell code that writes the script text `$1` to a file named `$0` in the job's scratch directory,
/// and stores that file's path in `$f`. The script runs from a file so that a debugger can list its
/// source.
const WRITE_SCRIPT_SHELL_CODE: &str =
    "f=\"$YARD_JOB_TEMP/$0\"; printf %s \"$1\" > \"$f\" || exit 1; shift; ";

impl UncheckedJob {
    /// Makes the job run `keepalive_command`, whose only purpose is to keep the job running. The
    /// job's original command will be run on a terminal, and is stored in the field
    /// [`super::PreparedJob::on_terminal`].
    pub fn set_keepalive_command(&mut self, keepalive_command: &[&str]) {
        self.keepalive_command =
            Some(keepalive_command.iter().map(|word| (*word).to_string()).collect());
    }

    /// Replaces the draft's command with the keepalive command, and returns the job's original
    /// command. Without `--pty`, changes nothing and returns an empty list.
    pub(super) fn swap_in_keepalive_command(
        &self,
        draft: &mut Draft,
        spec: &JobSpec,
    ) -> Result<Vec<String>, Error> {
        let Some(keepalive_command) = &self.keepalive_command else { return Ok(Vec::new()) };
        let original_command = exec_session_command(spec)?;
        draft.set_words(
            "command",
            &keepalive_command.iter().map(String::as_str).collect::<Vec<_>>(),
            "--pty",
        );
        draft.set_words("args", &[], "--pty");
        draft.set_text("name", spec.name(), "--pty");
        // With `custom`, the keepalive command runs only once, on the first node.
        draft.set("launch", "custom", "--pty");
        // The keepalive command is a list, and validation rejects a custom shell that no command
        // uses. So restore the default shell, unless `prepare` needs the custom one.
        if !matches!(spec.prepare, Some(Command::Shell(_))) {
            draft.set_words("shell", &["/bin/bash", "-c"], "--pty");
        }
        Ok(original_command)
    }
}

/// The program and arguments that run the job's command as its first rank would.
fn exec_session_command(spec: &JobSpec) -> Result<Vec<String>, Error> {
    let is_single_task = !spec.is_array();
    let has_launcher = !matches!(spec.launch, Launch::Plain | Launch::Custom | Launch::Steps);
    let Some(command) = spec.command.as_ref().filter(|_| is_single_task && !has_launcher) else {
        let message = "--pty runs one process, and the job has a launcher, roles or several tasks";
        return Err(Error::invalid(message, "remove those fields, or submit it without --pty"));
    };
    let args = spec.args.iter().map(|word| word.as_str());
    Ok(match command {
        Command::Exec(words) => {
            let words: Vec<&str> = words.iter().map(|word| word.as_str()).chain(args).collect();
            vec![
                "/bin/sh".into(),
                "-c".into(),
                format!("exec {}", quote_except_placeholders(&words)),
            ]
        }
        Command::Shell(text) => {
            let mut words = script_command(spec, &normalize_script(text.as_str()));
            words.extend(args.map(String::from));
            words
        }
    })
}

/// Quotes the words as a shell command line in which only placeholders are expanded. Inline code is
/// quoted as a whole.
fn quote_except_placeholders(words: &[&str]) -> String {
    let code_indexes: Vec<usize> =
        interpreter::find_inline_code(words).iter().map(|code| code.at).collect();
    let quote_piece = |piece: Piece<'_>| match piece {
        Piece::Text(text) => shell_quote(text),
        Piece::Placeholder(name) => format!("\"${{{name}}}\""),
    };
    let quote_word = |(index, word): (usize, &&str)| {
        let is_code = code_indexes.contains(&index);
        if is_code || word.is_empty() {
            shell_quote(word)
        } else {
            pieces(word).map(quote_piece).collect::<String>()
        }
    };
    words.iter().enumerate().map(quote_word).collect::<Vec<String>>().join(" ")
}

/// The program and arguments that run the script `text`: from a file if its interpreter supports
/// that, and otherwise inline.
fn script_command(spec: &JobSpec, text: &str) -> Vec<String> {
    // The job's `shell` may be any interpreter, such as Python.
    let shell = spec.shell_command();
    let is_shell = shell.iter().filter_map(|word| Interpreter::of(word)).any(Interpreter::is_shell);
    let shebang = text.lines().next().and_then(|line| line.strip_prefix("#!"));
    let extension_and_interpreter = match shebang.filter(|_| shell == ["/bin/bash", "-c"]) {
        Some(line) => Some(("", line.split_whitespace().map(String::from).collect())),
        None => interpreter::script_file_command(&shell)
            .map(|(program, words)| (program.extension(), words)),
    };
    let Some((extension, interpreter_words)) = extension_and_interpreter else {
        return shell.into_iter().chain([text]).map(String::from).collect();
    };
    let interpreter_words: Vec<String> =
        interpreter_words.iter().map(|word| shell_quote(word)).collect();
    // Python searches the script's directory for modules, but not the working directory. So add the
    // working directory to `PYTHONPATH`.
    let python_path_prefix =
        if extension == "py" { "PYTHONPATH=\"${PYTHONPATH:+$PYTHONPATH:}$PWD\" " } else { "" };
    let line = format!(
        "{WRITE_SCRIPT_SHELL_CODE}{python_path_prefix}exec {} \"$f\" \"$@\"",
        interpreter_words.join(" ")
    );
    let file_name = format!("yard-script.{extension}").trim_end_matches('.').to_string();
    // If the script is a single line of shell code, append the arguments to it, as in an ordinary
    // job.
    let text = if is_shell && !spec.args.is_empty() && !text.trim().contains('\n') {
        format!("{} \"$@\"", text.trim())
    } else {
        text.to_string()
    };
    vec!["/bin/sh".into(), "-c".into(), line, file_name, text]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the command for the job's exec session locally, and returns its standard output.
    fn run_locally(yaml: &str) -> String {
        let words = exec_session_command(&JobSpec::from_yaml(yaml).unwrap()).unwrap();
        let scratch = tempfile::tempdir().unwrap();
        let mut command = std::process::Command::new(&words[0]);
        command.args(&words[1..]).env("YARD_JOB_TEMP", scratch.path()).env("YARD_RANK", "a  b");
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    }

    #[yard_test::needs("python3")]
    #[test]
    fn every_kind_of_command_runs_with_its_arguments() {
        let argument_list =
            "command: [printf, '%s|', 'r${YARD_RANK}', $HOME]\nargs: ['', \"it's\"]";
        assert_eq!(run_locally(argument_list), "ra  b|$HOME||it's|");
        assert_eq!(run_locally("command: echo one\nargs: [two]"), "one two\n");
        assert_eq!(run_locally("command: |\n  #!/bin/sh\n  echo \"$1\"\nargs: [x]"), "x\n");
        let python = "shell: [/usr/bin/env, python3, -c]\nargs: [x]\n\
                      command: import sys; print(sys.argv[1], __file__[-3:])";
        assert_eq!(run_locally(python), "x .py\n");
        assert!(
            exec_session_command(&JobSpec::from_yaml("command: a\nlaunch: mpi").unwrap()).is_err()
        );
    }
}
