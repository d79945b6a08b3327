//! Compiles a job's commands into argument lists.
//!
//! A job file gives a command as an argument list or as shell text. An argument list is run
//! directly, with its placeholders expanded, except in arguments that are source code. Shell text
//! is passed to the job's shell as an argument, unless it must run from a file: see [`Script`].

use super::spec::{Argument, InterpreterKind, Program, Script};
use super::strict_shell;
use yard_common::spec::JobSpec;
use yard_common::spec::interpreter::{self, Interpreter, ShellOutline, normalize_script};
use yard_common::spec::run::{Command, DEFAULT_SHELL};
use yard_common::spec::text::Text;

/// The size of the longest argument that Linux accepts (`MAX_ARG_STRLEN`), including its NUL.
const ARGUMENT_BYTES_MAX: usize = 128 * 1024;

/// How a script is run from a file.
struct ScriptInvocation {
    /// The command line that precedes the file's path.
    interpreter_command: Vec<String>,
    /// The file name extension, without a dot.
    extension: &'static str,
    interpreter_kind: InterpreterKind,
}

/// The shell text or the arguments of a command.
pub(super) fn command_texts(command: &Command) -> Vec<&str> {
    match command {
        Command::Shell(text) => vec![text.as_str()],
        Command::Exec(arguments) => arguments.iter().map(Text::as_str).collect(),
    }
}

/// Compiles a command, with `args` appended.
pub(super) fn compile_command(spec: &JobSpec, command: &Command, args: &[Text]) -> Program {
    let args = args.iter().map(|arg| arg.as_str());
    match command {
        Command::Exec(command_arguments) => {
            let arguments: Vec<&str> =
                command_arguments.iter().map(Text::as_str).chain(args).collect();
            Program { arguments: compile_argument_list(&arguments), script: None }
        }
        Command::Shell(text) => {
            compile_shell_text(spec, &normalize_script(text.as_str()), &args.collect::<Vec<_>>())
        }
    }
}

/// Compiles an argument list. Placeholders are not expanded in arguments that are source code, such
/// as that of `bash -c`, so that a value never becomes code.
fn compile_argument_list(arguments: &[&str]) -> Vec<Argument> {
    let code_arguments = interpreter::find_inline_code(arguments);
    let is_code = |index: usize| {
        code_arguments
            .iter()
            .any(|&interpreter::InlineCode { at: code_index, .. }| code_index == index)
    };
    let compile_argument = |(index, argument): (usize, &&str)| {
        if argument.contains("${") && !is_code(index) {
            Argument::Template((*argument).into())
        } else {
            Argument::Text((*argument).into())
        }
    };
    arguments.iter().enumerate().map(compile_argument).collect()
}

/// Compiles one or more lines for the job's shell.
fn compile_shell_text(spec: &JobSpec, source: &str, args: &[&str]) -> Program {
    let shell_command = spec.shell_command();
    // The job field `shell` may also name another interpreter, such as Python.
    let is_unix_shell = shell_command
        .iter()
        .any(|argument| Interpreter::of(argument).is_some_and(Interpreter::is_shell));
    let trimmed_source = source.trim();
    // If a shell runs a single line and there are arguments, append `"$@"` to the line. The command
    // then receives the arguments without the shell parsing them.
    let places_arguments =
        || trimmed_source.contains('\n') || ShellOutline::of(trimmed_source).places_arguments;
    let text: Box<str> = if is_unix_shell && !args.is_empty() && !places_arguments() {
        format!("{trimmed_source} \"$@\"").into()
    } else {
        source.into()
    };
    let prefix =
        if spec.stops_at_failure(source) { strict_shell::prefix(source) } else { String::new() };
    let text: Box<str> = (prefix + &text).into();
    let literal = |argument: &&str| Argument::Text((*argument).into());
    let args = args.iter().map(literal);
    if let Some(ScriptInvocation { interpreter_command, extension, interpreter_kind }) =
        script_invocation(&shell_command, &text)
    {
        let interpreter_arguments =
            interpreter_command.into_iter().map(|argument| Argument::Text(argument.into()));
        let arguments = interpreter_arguments.chain([Argument::Script]).chain(args).collect();
        let script = Script { text, extension: extension.into(), interpreter_kind };
        return Program { arguments, script: Some(script) };
    }
    // A shell takes the first argument after the text as the script's name, `$0`.
    let script_name = (is_unix_shell && args.len() > 0).then(|| Argument::Text("yard".into()));
    let arguments = shell_command
        .iter()
        .map(literal)
        .chain([Argument::Text(text)])
        .chain(script_name)
        .chain(args);
    Program { arguments: arguments.collect(), script: None }
}

/// How to run `text` from a file. `None` if the text is passed to its interpreter as an argument
/// instead.
fn script_invocation(shell_command: &[&str], text: &str) -> Option<ScriptInvocation> {
    if let Some(invocation) = shebang_invocation(text).filter(|_| shell_command == DEFAULT_SHELL) {
        return Some(invocation);
    }
    let (interpreter, interpreter_command) = interpreter::script_file_command(shell_command)?;
    let is_too_long = text.len() >= ARGUMENT_BYTES_MAX;
    let is_multiline = || text.trim_end().contains('\n');
    let prefers_file = match interpreter.name() {
        // Inline code in these languages loads relative paths from the working directory. In a
        // file, they would be relative to that file.
        "perl" | "ruby" | "node" | "nodejs" | "julia" => false,
        _ => text.starts_with("#!") || !interpreter.is_shell() && is_multiline(),
    };
    (prefers_file || is_too_long).then(|| ScriptInvocation {
        interpreter_command,
        extension: interpreter.extension(),
        interpreter_kind: interpreter_kind_of(interpreter),
    })
}

fn interpreter_kind_of(interpreter: &Interpreter) -> InterpreterKind {
    if interpreter.is_shell() {
        InterpreterKind::Shell
    } else if interpreter.is_python() {
        InterpreterKind::Python
    } else {
        InterpreterKind::Other
    }
}

/// Like [`script_invocation`], for the interpreter that the text's `#!` line names. `None` if there
/// is no such line, or if it names a shell that the default shell, Bash, can replace.
fn shebang_invocation(text: &str) -> Option<ScriptInvocation> {
    let shebang = text.lines().next()?.strip_prefix("#!")?;
    let interpreter_command: Vec<String> = shebang.split_whitespace().map(str::to_string).collect();
    let is_option = |argument: &&String| argument.starts_with('-') || argument.contains('=');
    let mut program_paths = interpreter_command.iter().filter(|argument| !is_option(argument));
    let interpreter_path = program_paths.find(|path| path.rsplit('/').next() != Some("env"))?;
    let interpreter = Interpreter::of(interpreter_path);
    let is_bash_compatible = interpreter
        .is_some_and(|interpreter| matches!(interpreter.name(), "bash" | "sh" | "dash" | "ash"));
    let extension = interpreter.map_or("", Interpreter::extension);
    (!is_bash_compatible).then(|| ScriptInvocation {
        interpreter_command: interpreter_command.clone(),
        extension,
        interpreter_kind: interpreter.map_or(InterpreterKind::Other, interpreter_kind_of),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compile_yaml(yaml: &str) -> Program {
        let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
        compile_command(&spec, spec.command.as_ref().unwrap(), &spec.args)
    }

    /// The expanded command line of a job. `YARD_RANK` is set to `$(id) 3`, so that a test can see
    /// that the value stays literal text.
    fn argv(yaml: &str) -> Vec<String> {
        let compiled_command = compile_yaml(yaml);
        let extension = compiled_command.script.as_ref().map_or("", |script| &script.extension);
        let script_path = format!("/s/job.{extension}");
        let value_of = |name: &str| (name == "YARD_RANK").then_some("$(id) 3");
        compiled_command
            .arguments
            .iter()
            .map(|argument| argument.expand(&script_path, value_of))
            .collect()
    }

    #[test]
    fn the_placeholders_and_args_of_a_shell_line_are_not_expanded() {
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
    fn args_are_appended_to_one_line_commands_and_are_positional_in_multiline_ones() {
        let single_line = argv("command: |\n  echo one\nargs: [two]");
        assert_eq!(single_line, ["/bin/bash", "-c", "echo one \"$@\"", "yard", "two"]);
        let own_place = argv("command: echo \"$@\" one\nargs: [two]");
        assert_eq!(own_place, ["/bin/bash", "-c", "echo \"$@\" one", "yard", "two"]);
        let several_lines = argv("command: |\n  echo \"$1\"\n  date\nargs: [two]");
        let script = strict_shell::prefix("a; b") + "echo \"$1\"\ndate\n";
        assert_eq!(several_lines, ["/bin/bash", "-c", &script, "yard", "two"]);
        let python_arguments =
            argv("shell: [/usr/bin/env, python3, -c]\ncommand: print(1)\nargs: [two]");
        assert_eq!(python_arguments, ["/usr/bin/env", "python3", "-c", "print(1)", "two"]);
    }

    #[test]
    fn args_are_appended_unless_the_shell_expands_them_in_the_line() {
        let is_appended = |line: &str| {
            let spec = JobSpec::from_yaml("command: a").unwrap();
            let text = compile_shell_text(&spec, line, &["b"]).arguments[2].expand("", |_| None);
            text.ends_with(&format!("{line} \"$@\""))
        };
        let lines = [r#"bash -c 'a "$@"' name"#, "a '$1 $@'", r#"a "it's $@""#, "a ${@:2}"];
        assert_eq!(lines.map(is_appended), [true, true, false, false]);
    }

    #[test]
    fn placeholders_in_a_list_are_expanded_once_without_a_shell() {
        let arguments =
            argv("command: [prog, '--rank=${YARD_RANK}', $HOME]\nargs: ['${YARD_RANK}']");
        assert_eq!(arguments, ["prog", "--rank=$(id) 3", "$HOME", "$(id) 3"]);
    }

    #[test]
    fn placeholders_in_source_code_are_not_expanded() {
        let arguments =
            argv("command: [bash, -c, 'echo \"${YARD_RANK}\" ${HOME} $1', x, '${YARD_RANK}']");
        assert_eq!(arguments, ["bash", "-c", "echo \"${YARD_RANK}\" ${HOME} $1", "x", "$(id) 3"]);
        let arguments = argv("command: [/usr/bin/env, python3]\nargs: [-c, 'f(\"${YARD_RANK}\")']");
        assert_eq!(arguments[3], "f(\"${YARD_RANK}\")");
    }

    #[test]
    fn a_script_is_run_from_a_file_by_its_own_interpreter() {
        for (yaml, expected) in [
            ("command: |\n  #!/bin/bash\n  date\nargs: [a]", &["/bin/bash", "/s/job.sh", "a"][..]),
            (
                "shell: [/bin/bash, -eu, -c]\ncommand: |\n  #!/bin/bash -eu\n  date",
                &["/bin/bash", "-eu", "/s/job.sh"],
            ),
            (
                "shell: [/usr/bin/env, python3, -c]\ncommand: |\n  import os\n  f()\nargs: [a]",
                &["/usr/bin/env", "python3", "/s/job.py", "a"],
            ),
            // The CLI derives `shell` from a script's `#!` line. If `shell` is not set, as in a job
            // that is submitted through the API, the `#!` line still selects the interpreter.
            (
                "command: |\n  #!/usr/bin/env -S tcl x\n  f",
                &["/usr/bin/env", "-S", "tcl", "x", "/s/job."],
            ),
            ("command: |\n  #!/usr/bin/python3\n  f()", &["/usr/bin/python3", "/s/job.py"]),
            // Bash also runs scripts that name `sh`.
            ("command: |\n  #!/bin/sh\n  f", &["/bin/bash", "/s/job.sh"]),
        ] {
            assert_eq!(argv(yaml), expected, "{yaml}");
        }
        // Julia is an exception: its code stays inline, even with a `#!` line.
        let julia =
            "shell: [/usr/bin/julia, -e]\ncommand: |\n  #!/usr/bin/julia\n  include(\"a.jl\")";
        assert_eq!(argv(julia)[..2], ["/usr/bin/julia", "-e"]);
    }

    #[test]
    fn a_line_too_long_for_an_argument_runs_from_a_file() {
        let long_line = format!("echo {}", "x".repeat(ARGUMENT_BYTES_MAX));
        let yaml = format!("command: {long_line}\nargs: [a]");
        assert_eq!(argv(&yaml), ["/bin/bash", "/s/job.sh", "a"]);
        let script = compile_yaml(&yaml).script.unwrap();
        assert_eq!(
            (&*script.text, script.interpreter_kind),
            (&*format!("{long_line} \"$@\""), InterpreterKind::Shell)
        );
    }

    #[test]
    fn windows_line_endings_are_normalized() {
        let arguments = argv("command: \"cd /tmp\\r\\ndate > r.txt\\r\\n\"");
        assert_eq!(arguments[2], strict_shell::prefix("a; b") + "cd /tmp\ndate > r.txt\n");
        let script =
            compile_yaml("command: \"\\uFEFF#!/bin/bash\\r\\ndate\\r\\n\"").script.unwrap();
        assert_eq!(&*script.text, "#!/bin/bash\ndate\n");
    }
}
