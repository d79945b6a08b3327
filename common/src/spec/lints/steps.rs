//! Finds a step of a shell command whose failure would not fail the job.
//!
//! A shell exits with the status of its last command. So the crash of a training script is hidden
//! by any later command, by a pipe, or by `wait`. A *step* is a command that does work, unlike
//! `echo`, `cd` or `rm`; it is unrelated to the job steps of `launch: steps`. An explicit `set +e`
//! or `set +o pipefail` shows that the author intends to ignore failures, and suppresses the
//! warning.

use super::shell::{self, AndOrList, CommandList, Pipeline, Statement, Token};
use crate::spec::interpreter::{self, InlineCode, Interpreter, normalize_script};
use crate::spec::problem::escaped_excerpt;
use crate::spec::run::DEFAULT_SHELL;
use std::collections::BTreeMap;

/// The maximum number of scripts and `bash -c` texts that are analyzed for one command.
const SCRIPTS_MAX: usize = 8;
/// The maximum depth of shell function calls that are analyzed.
const CALL_DEPTH_MAX: usize = 4;
/// Programs that do none of a job's real work: they print, configure, tidy up or control the
/// script. Their failure does not mean that the job failed. This list and the following ones are
/// space-separated.
const HARMLESS_PROGRAMS: &str = ": ! [ [[ alias awk basename break cat cd chmod column continue \
    cut date declare df dirname disown du echo egrep exit export false file find free getopts \
    grep hash head hostname ibstat id ifconfig ip jobs kill let ln local locale logger ls lsblk \
    lscpu md5sum mkdir mkfifo mktemp nproc nvidia-smi pgrep pkill popd printenv printf ps pushd \
    pwd read readlink readonly realpath return rm rmdir rocm-smi sed seq set sha256sum shift \
    shopt sleep sort stat sync tail tee test top touch tr trap tree true tty type typeset ulimit \
    umask uname uniq unset uptime wc whereis which whoami yes";
/// Options with which any program only prints information.
const QUERY_OPTIONS: &str = "--version -V --help -h";
/// Tools that only print information when they run one of [`QUERY_SUBCOMMANDS`].
const TOOLS_WITH_QUERIES: &str = "pip pip3 conda mamba micromamba module ml git uv";
const QUERY_SUBCOMMANDS: &str =
    "list freeze show info avail status log diff describe rev-parse branch";
/// Programs that run the rest of their command line.
const WRAPPERS: &str = "exec env nohup command builtin";

/// Reads a script that a command names. The path is relative to the job's working directory.
pub(in crate::spec) type ReadScript<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A step whose failure can be hidden.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HiddenFailure {
    step: String,
    cause: HidingConstruct,
    /// The script that contains the step; `None` if the step is in the job's command itself.
    file: Option<String>,
    supports_pipefail: bool,
}

/// The construct that hides a step's failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HidingConstruct {
    NextCommand,
    /// `set -e` does not apply to the left side of `&&`.
    AndList,
    Pipe,
    Wait,
}

impl HiddenFailure {
    /// Whether `set -e -o pipefail` would not expose the failure.
    pub(super) fn escapes_errexit(&self) -> bool {
        matches!(self.cause, HidingConstruct::AndList | HidingConstruct::Wait)
    }

    pub(super) fn message(&self) -> String {
        let location = self.file.as_ref().map_or(String::new(), |file| format!(" in {file}"));
        let reason = match self.cause {
            HidingConstruct::NextCommand => "the shell continues with the next command",
            HidingConstruct::AndList => "set -e does not apply to a command before &&",
            HidingConstruct::Pipe => "a pipeline has the exit code of its last command",
            HidingConstruct::Wait => "`wait` without arguments exits with 0",
        };
        format!("the job can succeed even if `{}`{location} fails: {reason}", self.step)
    }

    pub(super) fn fix(&self) -> String {
        let script = self.file.as_deref().unwrap_or("the command");
        match (self.cause, self.supports_pipefail) {
            (HidingConstruct::NextCommand | HidingConstruct::Pipe, true) => format!(
                "begin {script} with `set -euo pipefail`; add `|| true` to a step that may fail"
            ),
            (HidingConstruct::NextCommand, false) => {
                format!("begin {script} with `set -eu`; add `|| true` to a step that may fail")
            }
            (HidingConstruct::Pipe, false) => {
                format!("run {script} with bash and `set -euo pipefail`")
            }
            (HidingConstruct::AndList, _) => {
                "replace the && with ; or, if it may fail, end the line with `|| true`".into()
            }
            (HidingConstruct::Wait, _) => {
                "save each `pid=$!`, and run `wait $pid`; for a helper, write `wait || true`".into()
            }
        }
    }
}

/// The first hidden failure in a command that is an argument list.
pub(super) fn find_hidden_failure_in_arguments(
    words: &[&str],
    read_script: ReadScript<'_>,
) -> Option<HiddenFailure> {
    let words: Vec<Token> = words.iter().map(|word| Token::literal(word)).collect();
    let mut finder =
        FailureFinder { read_script, remaining_script_count: SCRIPTS_MAX, first_failure: None };
    finder.analyze_called_script(&words, None);
    finder.first_failure
}

/// The first hidden failure in a shell text. The text is run by `shell`, or by the program of its
/// `#!` line.
pub(super) fn find_hidden_failure_in_shell_text(
    shell: &[&str],
    text: &str,
    read_script: ReadScript<'_>,
) -> Option<HiddenFailure> {
    let mut finder =
        FailureFinder { read_script, remaining_script_count: SCRIPTS_MAX, first_failure: None };
    finder.analyze_script(&effective_shell(shell, &normalize_script(text)), text, None);
    finder.first_failure
}

/// The shell that runs `text`, with its options; empty if it is not a POSIX shell. A `#!` line in
/// `text` takes effect only if `shell` is the job file's default.
pub(super) fn effective_shell(shell: &[&str], text: &str) -> Vec<String> {
    let shebang = text.lines().next().and_then(|line| line.strip_prefix("#!"));
    let words: Vec<&str> = match shebang.filter(|_| shell == DEFAULT_SHELL) {
        Some(line) => line.split_whitespace().collect(),
        None => shell.to_vec(),
    };
    words.into_iter().skip_while(|word| !is_posix_shell(word)).map(String::from).collect()
}

pub(super) fn is_posix_shell(program: &str) -> bool {
    let is_shell = Interpreter::of(program).is_some_and(|interpreter| {
        interpreter.is_shell() && interpreter.extension().ends_with("sh")
    });
    is_shell && !["csh", "fish"].iter().any(|non_posix_shell| program.ends_with(non_posix_shell))
}

/// Whether a program is one of `HARMLESS_PROGRAMS`, or is an arithmetic command, `((...))`.
pub(super) fn is_harmless_program(program: &str) -> bool {
    list_contains(HARMLESS_PROGRAMS, program) || program.starts_with("((")
}

/// Whether a space-separated list contains `word`.
fn list_contains(list: &str, word: &str) -> bool {
    list.split(' ').any(|item| item == word)
}

/// Finds the first hidden failure in the scripts that a command runs.
struct FailureFinder<'a> {
    read_script: ReadScript<'a>,
    remaining_script_count: usize,
    first_failure: Option<HiddenFailure>,
}

/// The options of a shell. `None` means that the script has neither enabled nor disabled the
/// option.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ShellOptions {
    pub(super) errexit: Option<bool>,
    pipefail: Option<bool>,
}

impl ShellOptions {
    /// Applies the arguments of `set`, or of a shell.
    pub(super) fn apply<'w>(&mut self, mut words: impl Iterator<Item = &'w str>) {
        while let Some(word) = words.next().filter(|word| word.starts_with(['-', '+'])) {
            let is_enabled = Some(word.starts_with('-'));
            let letters = if word.starts_with("--") { "" } else { word };
            let option_name = if letters.contains('o') { words.next() } else { None };
            if letters.contains('e') || option_name == Some("errexit") {
                self.errexit = is_enabled;
            }
            if option_name == Some("pipefail") {
                self.pipefail = is_enabled;
            }
        }
    }
}

/// A step whose exit status is the shell's current status, `$?`.
#[derive(Clone, Debug)]
struct Step {
    text: String,
    /// The shell's `errexit` option when the step ran.
    errexit: Option<bool>,
    /// Whether `&&` follows the step, so that `errexit` does not apply to it.
    is_before_and: bool,
}

impl FailureFinder<'_> {
    /// Analyzes the script `text`. `shell` is the program that runs it, followed by its options.
    /// `file` is the file that contains the text; `None` if it is in the job's command itself.
    fn analyze_script(&mut self, shell: &[String], text: &str, file: Option<&str>) {
        let Some((program, arguments)) = shell.split_first() else { return };
        if self.remaining_script_count == 0 {
            return;
        }
        self.remaining_script_count -= 1;
        let Some(list) = shell::parse(&normalize_script(text)) else { return };
        let mut options = ShellOptions::default();
        options.apply(arguments.iter().map(String::as_str));
        // A script that reads `PIPESTATUS` handles failures in pipelines itself.
        if text.contains("PIPESTATUS") {
            options.pipefail.get_or_insert(false);
        }
        let supports_pipefail = !matches!(program.rsplit('/').next(), Some("sh" | "dash"));
        let mut state = ShellState {
            finder: self,
            file,
            supports_pipefail,
            options,
            functions: BTreeMap::new(),
            background_step: None,
            call_depth: 0,
        };
        state.visit_list(&list);
    }

    /// Analyzes the script that a command runs, if it is `bash -c TEXT`, `bash FILE` or
    /// `./FILE.sh`. `file` is the file that contains this command, if any.
    fn analyze_called_script(&mut self, words: &[Token], file: Option<&str>) {
        let texts: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
        let shell_words = texts.iter().skip_while(|word| !is_posix_shell(word));
        let shell: Vec<String> = shell_words.map(|word| (*word).to_string()).collect();
        let shell_code = interpreter::find_inline_code(&texts)
            .into_iter()
            .find(|InlineCode { by: interpreter, .. }| is_posix_shell(interpreter.name()));
        if let Some(InlineCode { at: code_index, .. }) = shell_code {
            return self.analyze_script(&shell, texts[code_index], file);
        }
        let path = if shell.is_empty() {
            texts.first().copied()
        } else {
            texts.iter().copied().skip_while(|word| !is_posix_shell(word)).find(is_script_name)
        };
        let Some(path) =
            path.filter(|path| is_script_name(path) && self.remaining_script_count > 0)
        else {
            return;
        };
        let Some(text) = (self.read_script)(path) else { return };
        let shell = if shell.is_empty() {
            effective_shell(&DEFAULT_SHELL, &normalize_script(&text))
        } else {
            shell
        };
        self.analyze_script(&shell, &text, Some(&escaped_excerpt(path)));
    }
}

fn is_script_name(word: &&str) -> bool {
    word.ends_with(".sh") || word.ends_with(".bash")
}

/// The state of one shell while its commands are analyzed. Each `visit_` method returns the step
/// that determines the exit status of its construct, if there is one.
struct ShellState<'a, 'r> {
    finder: &'a mut FailureFinder<'r>,
    file: Option<&'a str>,
    supports_pipefail: bool,
    options: ShellOptions,
    /// The body of each shell function. The first call empties it, so that it is analyzed only
    /// once.
    functions: BTreeMap<String, CommandList>,
    /// The last step that was started in the background.
    background_step: Option<Step>,
    call_depth: usize,
}

impl ShellState<'_, '_> {
    fn record_hidden_failure(&mut self, step: Step, cause: HidingConstruct) {
        let file = self.file.map(String::from);
        let supports_pipefail = self.supports_pipefail;
        self.finder.first_failure.get_or_insert(HiddenFailure {
            step: step.text,
            cause,
            file,
            supports_pipefail,
        });
    }

    /// Records a hidden failure for a step whose exit status the next command overwrites, unless
    /// `errexit` covers the step or was explicitly disabled.
    fn on_status_overwritten(&mut self, step: Step) {
        match step.errexit {
            None => self.record_hidden_failure(step, HidingConstruct::NextCommand),
            Some(true) if step.is_before_and => {
                self.record_hidden_failure(step, HidingConstruct::AndList)
            }
            Some(_) => {}
        }
    }

    fn visit_list(&mut self, list: &CommandList) -> Option<Step> {
        let mut last_step = None;
        for and_or_list in list {
            if let Some(step) = last_step.filter(|_| !preserves_previous_failure(and_or_list)) {
                self.on_status_overwritten(step);
            }
            last_step = self.visit_and_or_list(and_or_list);
            if and_or_list.is_background {
                self.background_step = last_step.take().or(self.background_step.take());
            }
        }
        last_step
    }

    fn visit_and_or_list(&mut self, and_or_list: &AndOrList) -> Option<Step> {
        let mut first_unhandled_step: Option<Step> = None;
        // A `cd` does no work, but if it fails before `&&`, the following step is skipped.
        let mut directory_change: Option<Step> = None;
        // `wait || true` ignores the failures in the background on purpose.
        if let [first, second, ..] = &and_or_list.pipelines[..]
            && first_program(first) == Some("wait")
            && second.is_fallback
        {
            self.background_step = None;
        }
        for pipeline in &and_or_list.pipelines {
            // `a || b` handles the failure of `a`. So does `a && break`, which is part of a retry
            // loop.
            let is_control_flow = first_program(pipeline)
                .is_some_and(|name| list_contains("break continue exit return", name));
            let earlier_step =
                first_unhandled_step.filter(|_| !pipeline.is_fallback && !is_control_flow);
            let step = self.visit_pipeline(pipeline);
            directory_change = directory_change.filter(|_| !pipeline.is_fallback);
            let earlier_step = earlier_step.or(directory_change.clone().filter(|_| step.is_some()));
            if self.options.errexit == Some(true) && first_program(pipeline) == Some("cd") {
                let errexit = self.options.errexit;
                directory_change = Some(Step { text: "cd".into(), errexit, is_before_and: true });
            }
            first_unhandled_step =
                earlier_step.map(|step| Step { is_before_and: true, ..step }).or(step);
        }
        first_unhandled_step
    }

    fn visit_pipeline(&mut self, pipeline: &Pipeline) -> Option<Step> {
        let mut steps: Vec<Option<Step>> =
            pipeline.statements.iter().map(|statement| self.visit_statement(statement)).collect();
        let last_step = steps.pop().flatten();
        match (steps.into_iter().flatten().next(), self.options.pipefail) {
            (Some(step), None) => self.record_hidden_failure(step, HidingConstruct::Pipe),
            (Some(step), Some(true)) => return Some(step),
            (Some(_), Some(false)) | (None, _) => {}
        }
        last_step
    }

    fn visit_statement(&mut self, statement: &Statement) -> Option<Step> {
        match statement {
            Statement::Simple(words) => {
                return self.visit_simple_command(strip_command_prefixes(words));
            }
            Statement::Group(list) => return self.visit_list(list),
            Statement::Subshell(list) => {
                let outer_options = self.options;
                let step = self.visit_list(list);
                self.options = outer_options;
                return step.map(|step| Step {
                    errexit: outer_options.errexit,
                    is_before_and: false,
                    ..step
                });
            }
            Statement::Branches(_, bodies) => {
                let steps: Vec<Step> =
                    bodies.iter().filter_map(|body| self.visit_list(body)).collect();
                return steps.into_iter().next();
            }
            Statement::Loop(body) => {
                self.visit_list(body).into_iter().for_each(|step| self.on_status_overwritten(step))
            }
            Statement::Function(name, body) => {
                self.functions.insert(name.clone(), body.clone());
            }
        }
        None
    }

    fn visit_simple_command(&mut self, words: &[Token]) -> Option<Step> {
        let (program, arguments) = words.split_first()?;
        let name = program.text.rsplit('/').next().unwrap_or_default();
        let has_argument_in =
            |list: &str| arguments.iter().any(|word| list_contains(list, &word.text));
        match name {
            "set" => self.options.apply(arguments.iter().map(|word| word.text.as_str())),
            // A script with an `ERR` trap handles failures itself, like one with `set +e`.
            "trap" if has_argument_in("ERR") => {
                self.options.errexit = self.options.errexit.or(Some(false))
            }
            "wait" if arguments.is_empty() => {
                let step = self.background_step.take().filter(|step| step.errexit != Some(false));
                step.into_iter()
                    .for_each(|step| self.record_hidden_failure(step, HidingConstruct::Wait));
                return None;
            }
            _ => {}
        }
        if let Some(body) =
            self.functions.get_mut(name).filter(|_| self.call_depth < CALL_DEPTH_MAX)
        {
            // Each body is analyzed only once, which limits the work.
            let body = std::mem::take(body);
            self.call_depth += 1;
            let step = self.visit_list(&body);
            self.call_depth -= 1;
            return step.map(|step| Step { is_before_and: false, ..step });
        }
        let mut leading_arguments = arguments.iter().take(2);
        let is_query = arguments.len() == 1 && has_argument_in(QUERY_OPTIONS)
            || list_contains(TOOLS_WITH_QUERIES, name)
                && leading_arguments
                    .any(|argument| list_contains(QUERY_SUBCOMMANDS, &argument.text));
        // The name starts with a dash if `strip_command_prefixes` has turned `command -v NAME` into
        // `-v NAME`.
        if is_harmless_program(name) || is_query || name.starts_with('-') {
            return None;
        }
        self.finder.analyze_called_script(words, self.file);
        let raw_words: Vec<&str> = words.iter().map(|word| word.raw.as_str()).collect();
        let errexit = self.options.errexit;
        Some(Step { text: escaped_excerpt(&raw_words.join(" ")), errexit, is_before_and: false })
    }
}

/// A simple command without the assignments and wrappers before its program.
pub(super) fn strip_command_prefixes(words: &[Token]) -> &[Token] {
    let prefixes =
        words.iter().take_while(|word| word.is_assignment() || list_contains(WRAPPERS, &word.raw));
    &words[prefixes.count()..]
}

/// The program of a pipeline's first command, if that is a simple command.
fn first_program(pipeline: &Pipeline) -> Option<&str> {
    let Some(Statement::Simple(words)) = pipeline.statements.first() else { return None };
    Some(&strip_command_prefixes(words).first()?.text)
}

/// Whether a command preserves a failure of the previous command, instead of hiding it. Reading the
/// exit status preserves it, but merely printing the status does not. `exit` and `return` preserve
/// it unless their code is 0.
fn preserves_previous_failure(and_or_list: &AndOrList) -> bool {
    let Some(pipeline) = and_or_list.pipelines.first() else { return false };
    let Some(Statement::Simple(words) | Statement::Branches(words, _)) =
        pipeline.statements.first()
    else {
        return false;
    };
    let reads_status =
        |word: &Token| ["$?", "${?", "PIPESTATUS"].iter().any(|marker| word.raw.contains(marker));
    match first_program(pipeline) {
        Some("echo" | "printf") => false,
        Some("exit" | "return") => words.get(1).is_none_or(|code| code.text != "0"),
        _ => words.iter().any(reads_status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hidden_failure(text: &str) -> Option<(String, HidingConstruct)> {
        let read_script = |path: &str| match path {
            "./run.sh" => Some("#!/bin/bash\r\ntrain\r\necho done\r\n".to_string()),
            "./strict.sh" => Some("#!/bin/bash -e\ntrain\necho done\n".to_string()),
            "./again.sh" => Some("./again.sh".to_string()),
            _ => None,
        };
        find_hidden_failure_in_shell_text(&DEFAULT_SHELL, text, &read_script)
            .map(|failure| (failure.step, failure.cause))
    }

    #[test]
    fn steps_whose_failure_is_hidden_are_found() {
        use HidingConstruct::{AndList, NextCommand, Pipe, Wait};
        for (text, step, cause) in [
            (
                "python3 -c \"raise SystemExit(3)\"\necho a",
                "python3 -c \"raise SystemExit(3)\"",
                NextCommand,
            ),
            ("conda activate foo\npython3 t.py", "conda activate foo", NextCommand),
            ("A=1 train \\\n  --lr 1 > log; echo \"exit $?\"", "train --lr 1", NextCommand),
            ("cd src && train; exit 0", "train", NextCommand),
            ("train\nset -e\nevaluate", "train", NextCommand),
            ("for s in 1 2; do train $s; done", "train $s", NextCommand),
            ("if [ $RANK = 0 ]; then train; else sleep 1; fi; date", "train", NextCommand),
            ("case $1 in a) train;; *) echo;; esac\ndate", "train", NextCommand),
            ("main() {\n train\n date\n}\nmain", "train", NextCommand),
            ("python3 - <<END\nimport a; a.b()\nEND\ndate", "python3 -", NextCommand),
            ("set -e; bash -c 'train; date'", "train", NextCommand),
            ("./run.sh", "train", NextCommand),
            ("bash ./strict.sh", "train", NextCommand),
            ("train 2>&1 | tee log", "train", Pipe),
            ("set -e\n{ date; train; } |& tee log || exit 1", "train", Pipe),
            ("set -euo pipefail\nprepare && train\ndate", "prepare", AndList),
            ("set -e\ncd src && train\ndate", "cd", AndList),
            ("set -e; train 0 & train 1 & wait", "train 1", Wait),
        ] {
            assert_eq!(hidden_failure(text), Some((step.to_string(), cause)), "{text}");
        }
    }

    #[test]
    fn harmless_and_checked_commands_are_accepted() {
        for text in [
            "hostname; nvidia-smi | head -5",
            "cd src\nexport A=$(date | cut -c1)\nmkdir -p out\npython3 -V\npip list\ntrain",
            "set -euo pipefail\nconda activate a\ntrain | tee log\nevaluate",
            "set -o errexit -o pipefail; train | tee log; date",
            "#!/bin/bash -e\ntrain\nevaluate",
            "#!/usr/bin/env python3\ntrain()\nevaluate()",
            "prepare &&\n  train && evaluate",
            "prepare || exit 1\nupload || true\ntrain",
            "train\ncode=$?\nrm -r tmp\nexit $code",
            "train\nif [ $? -ne 0 ]; then exit 1; fi\nevaluate",
            "train | tee log\nexit ${PIPESTATUS[0]}",
            "if ! train; then exit 1; fi; until ready; do sleep 1; done; date",
            "for try in 1 2; do train && break; done",
            "set +e\ntrain\nevaluate",
            "set -e; serve & train; kill %1; wait || true",
            "set -e\ncd src && ls\ncd a || exit 1\ncd b && train",
            "tensorboard --logdir . &\ncat list | train",
            "exec > >(tee log) 2>&1\ntrain --name 'a; b | c' # d; e",
            "[[ -f a && $b =~ (c|d) ]] && echo a; (( n = 1 )); command -v x; train",
            "bash -euo pipefail -c 'train | tee log; date'",
            "./strict.sh",
            "./again.sh",
        ] {
            assert!(text.starts_with("#!/usr") || shell::parse(text).is_some(), "{text}");
            assert_eq!(hidden_failure(text), None, "{text}");
        }
    }
}
