//! Compiles a job's commands into argument lists.
//!
//! A list is run directly, with its placeholders expanded, except in arguments that are source
//! code. A line is passed to the job's shell, unless it must run from a file: see [`Script`].

use super::spec::{Program, Reader, Script, Word};
use yard_common::spec::JobSpec;
use yard_common::spec::interpreter::{self, Interpreter, plain_text};
use yard_common::spec::run::Command;
use yard_common::spec::text::Text;

/// Bytes of the longest argument that Linux accepts (`MAX_ARG_STRLEN`), including its NUL.
const WORD_BYTES_MAX: usize = 128 * 1024;
/// The default shell.
const DEFAULT_SHELL: [&str; 2] = ["/bin/bash", "-c"];

/// Compiles a command, with `args` appended.
pub(super) fn program(spec: &JobSpec, command: &Command, args: &[Text]) -> Program {
    let args = args.iter().map(|word| word.as_str());
    match command {
        Command::Exec(list) => {
            let words: Vec<&str> = list.iter().map(|word| word.as_str()).chain(args).collect();
            Program { words: exec(&words), script: None }
        }
        Command::Shell(line) => shell(spec, &plain_text(line.as_str()), &args.collect::<Vec<_>>()),
    }
}

/// Compiles an argument list. Placeholders are not expanded in arguments that are source code, such
/// as that of `bash -c`, so that a value never becomes code.
fn exec(words: &[&str]) -> Vec<Word> {
    let code = interpreter::code(words);
    let is_code = |index: usize| code.iter().any(|code| code.at == index);
    let word = |(index, word): (usize, &&str)| {
        if word.contains("${") && !is_code(index) {
            Word::Template((*word).into())
        } else {
            Word::Text((*word).into())
        }
    };
    words.iter().enumerate().map(word).collect()
}

/// Compiles one or more lines for the job's shell.
fn shell(spec: &JobSpec, line: &str, args: &[&str]) -> Program {
    let shell: Vec<&str> = spec.shell.iter().map(|word| word.as_str()).collect();
    let is_shell =
        shell.iter().any(|word| Interpreter::of(word).is_some_and(Interpreter::is_shell));
    let trimmed = line.trim();
    // Append the arguments to a single line as `"$@"`, so that the shell does not parse them.
    let text: Box<str> = if is_shell && !args.is_empty() && !trimmed.contains('\n') {
        format!("{trimmed} \"$@\"").into()
    } else {
        line.into()
    };
    let plain = |word: &&str| Word::Text((*word).into());
    let args = args.iter().map(plain);
    if let Some((words, extension, reader)) = script_runner(&shell, &text) {
        let words = words.into_iter().map(|word| Word::Text(word.into()));
        let words = words.chain([Word::Script]).chain(args).collect();
        return Program {
            words,
            script: Some(Script { text, extension: extension.into(), reader }),
        };
    }
    // A shell takes the first argument after the line as the script's name, `$0`.
    let name = (is_shell && args.len() > 0).then(|| Word::Text("yard".into()));
    let words = shell.iter().map(plain).chain([Word::Text(text)]).chain(name).chain(args);
    Program { words: words.collect(), script: None }
}

/// The command that runs `text` from a file, with the file's extension and reader. `None` if the
/// text is passed to its interpreter as an argument.
fn script_runner(shell: &[&str], text: &str) -> Option<(Vec<String>, &'static str, Reader)> {
    if let Some(runner) = shebang_runner(text).filter(|_| shell == DEFAULT_SHELL) {
        return Some(runner);
    }
    let (language, words) = interpreter::with_file(shell)?;
    let is_long = text.len() >= WORD_BYTES_MAX;
    let is_multiline = || text.trim_end().contains('\n');
    let is_script = match language.name() {
        // Inline code in these languages loads relative paths from the working directory. In a
        // file, they would be relative to that file.
        "perl" | "ruby" | "node" | "nodejs" | "julia" => false,
        _ => text.starts_with("#!") || !language.is_shell() && is_multiline(),
    };
    (is_script || is_long).then(|| (words, language.extension(), reader_of(language)))
}

fn reader_of(language: &Interpreter) -> Reader {
    match () {
        () if language.is_shell() => Reader::Shell,
        () if language.is_python() => Reader::Python,
        () => Reader::Other,
    }
}

/// The interpreter that the text's `#!` line names, unless the default shell can run the text.
fn shebang_runner(text: &str) -> Option<(Vec<String>, &'static str, Reader)> {
    let first = text.lines().next()?.strip_prefix("#!")?;
    let words: Vec<String> = first.split_whitespace().map(str::to_string).collect();
    let is_option = |word: &&String| word.starts_with('-') || word.contains('=');
    let mut programs = words.iter().filter(|word| !is_option(word));
    let program = programs.find(|word| word.rsplit('/').next() != Some("env"))?;
    let language = Interpreter::of(program);
    // Bash runs scripts for all of these shells.
    let is_bash_compatible =
        language.is_some_and(|language| matches!(language.name(), "bash" | "sh" | "dash" | "ash"));
    let extension = language.map_or("", Interpreter::extension);
    (!is_bash_compatible)
        .then(|| (words.clone(), extension, language.map_or(Reader::Other, reader_of)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compiled(yaml: &str) -> Program {
        let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
        program(&spec, spec.command.as_ref().unwrap(), &spec.args)
    }

    fn argv(yaml: &str) -> Vec<String> {
        let compiled = compiled(yaml);
        let extension = compiled.script.as_ref().map_or("", |script| &script.extension);
        let file = format!("/s/job.{extension}");
        let value = |name: &str| (name == "YARD_RANK").then_some("$(id) 3");
        compiled.words.iter().map(|word| word.fill(&file, value)).collect()
    }

    #[test]
    fn a_line_reaches_its_shell_untouched() {
        assert_eq!(
            argv("command: echo ${YARD_RANK} '$x'"),
            ["/bin/bash", "-c", "echo ${YARD_RANK} '$x'"]
        );
        assert_eq!(
            argv("command: echo\nargs: ['a b', '$(id)']"),
            ["/bin/bash", "-c", "echo \"$@\"", "yard", "a b", "$(id)"]
        );
    }

    #[test]
    fn args_are_appended_to_a_single_line_and_are_positional_for_several() {
        let block = argv("command: |\n  echo one\nargs: [two]");
        assert_eq!(block, ["/bin/bash", "-c", "echo one \"$@\"", "yard", "two"]);
        let lines = argv("command: |\n  echo \"$1\"\n  date\nargs: [two]");
        assert_eq!(lines, ["/bin/bash", "-c", "echo \"$1\"\ndate\n", "yard", "two"]);
        let python = argv("shell: [/usr/bin/env, python3, -c]\ncommand: print(1)\nargs: [two]");
        assert_eq!(python, ["/usr/bin/env", "python3", "-c", "print(1)", "two"]);
    }

    #[test]
    fn placeholders_in_a_list_are_expanded_once_without_a_shell() {
        let words = argv("command: [prog, '--rank=${YARD_RANK}', $HOME]\nargs: ['${YARD_RANK}']");
        assert_eq!(words, ["prog", "--rank=$(id) 3", "$HOME", "$(id) 3"]);
    }

    #[test]
    fn placeholders_in_source_code_are_not_expanded() {
        let words =
            argv("command: [bash, -c, 'echo \"${YARD_RANK}\" ${HOME} $1', x, '${YARD_RANK}']");
        assert_eq!(words, ["bash", "-c", "echo \"${YARD_RANK}\" ${HOME} $1", "x", "$(id) 3"]);
        let words = argv("command: [/usr/bin/env, python3]\nargs: [-c, 'f(\"${YARD_RANK}\")']");
        assert_eq!(words[3], "f(\"${YARD_RANK}\")");
    }

    #[test]
    fn a_script_is_run_from_a_file_by_its_own_interpreter() {
        for (yaml, words) in [
            ("command: |\n  #!/bin/bash\n  date\nargs: [a]", &["/bin/bash", "/s/job.sh", "a"][..]),
            (
                "shell: [/bin/bash, -eu, -c]\ncommand: |\n  #!/bin/bash -eu\n  date",
                &["/bin/bash", "-eu", "/s/job.sh"],
            ),
            (
                "shell: [/usr/bin/env, python3, -c]\ncommand: |\n  import os\n  f()\nargs: [a]",
                &["/usr/bin/env", "python3", "/s/job.py", "a"],
            ),
            // A script that is submitted through the API has no `shell` field.
            (
                "command: |\n  #!/usr/bin/env -S tcl x\n  f",
                &["/usr/bin/env", "-S", "tcl", "x", "/s/job."],
            ),
            ("command: |\n  #!/usr/bin/python3\n  f()", &["/usr/bin/python3", "/s/job.py"]),
            ("command: |\n  #!/bin/sh\n  f", &["/bin/bash", "/s/job.sh"]),
        ] {
            assert_eq!(argv(yaml), words, "{yaml}");
        }
        let julia =
            "shell: [/usr/bin/julia, -e]\ncommand: |\n  #!/usr/bin/julia\n  include(\"a.jl\")";
        assert_eq!(argv(julia)[..2], ["/usr/bin/julia", "-e"]);
    }

    #[test]
    fn a_line_too_long_for_an_argument_runs_from_a_file() {
        let long = format!("echo {}", "x".repeat(WORD_BYTES_MAX));
        let yaml = format!("command: {long}\nargs: [a]");
        assert_eq!(argv(&yaml), ["/bin/bash", "/s/job.sh", "a"]);
        let script = compiled(&yaml).script.unwrap();
        assert_eq!((&*script.text, script.reader), (&*format!("{long} \"$@\""), Reader::Shell));
    }

    #[test]
    fn windows_line_endings_are_normalized() {
        let words = argv("command: \"cd /tmp\\r\\ndate > r.txt\\r\\n\"");
        assert_eq!(words[2], "cd /tmp\ndate > r.txt\n");
        let script = compiled("command: \"\\uFEFF#!/bin/bash\\r\\ndate\\r\\n\"").script.unwrap();
        assert_eq!(&*script.text, "#!/bin/bash\ndate\n");
    }
}
