//! Finds a step of a shell command whose failure would not fail the job.
//!
//! A shell exits with the status of its last command. So a crashed training is hidden by any
//! command after it, by a pipe, or by `wait`. Commands that only print or configure are not steps,
//! and an explicit `set +e` or `set +o pipefail` shows that the author knows.

use super::shell::{self, Chain, List, Pipeline, Statement, Token};
use crate::spec::interpreter::{self, Interpreter, plain_text};
use crate::spec::problem::shown;
use std::collections::BTreeMap;

/// Scripts and `bash -c` texts that are followed from one command.
const NESTED_MAX: usize = 8;
/// Nesting of function calls that is followed.
const CALLS_MAX: usize = 4;

/// Programs whose failure does not mean that the work is undone.
const HARMLESS: &str = ": ! [ [[ alias awk basename break cat cd chmod column continue cut date \
    declare df dirname disown du echo egrep exit export false file find free getopts grep hash \
    head hostname ibstat id ifconfig ip jobs kill let ln local locale logger ls lsblk lscpu \
    md5sum mkdir mkfifo mktemp nproc nvidia-smi pgrep pkill popd printenv printf ps pushd pwd \
    read readlink readonly realpath return rm rmdir rocm-smi sed seq set sha256sum shift shopt \
    sleep sort stat sync tail tee test top touch tr trap tree true tty type typeset ulimit umask \
    uname uniq unset uptime wc whereis which whoami yes";
/// Subcommands and options that only print information.
const QUERIES: &str = "--version -V --help -h";
const QUERYING_TOOLS: &str = "pip pip3 conda mamba micromamba module ml git uv";
const QUERY_VERBS: &str = "list freeze show info avail status log diff describe rev-parse branch";
/// Programs that run the rest of their command line.
const WRAPPERS: &str = "exec env nohup command builtin";

/// Reads a script that a command names, relative to the job's working directory.
pub(in crate::spec) type ReadScript<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A step whose failure can be hidden.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hidden {
    step: String,
    by: Cause,
    /// The script that it is in, unless that is the command itself.
    file: Option<String>,
    has_pipefail: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    NextCommand,
    /// `set -e` does not apply to the left side of `&&`.
    AndList,
    Pipe,
    Wait,
}

impl Hidden {
    pub(super) fn message(&self) -> String {
        let place = self.file.as_ref().map_or(String::new(), |file| format!(" in {file}"));
        let why = match self.by {
            Cause::NextCommand => "the shell continues with the next command",
            Cause::AndList => "set -e does not apply to a command before &&",
            Cause::Pipe => "a pipeline has the exit code of its last command",
            Cause::Wait => "`wait` without arguments exits with 0",
        };
        format!("the job can succeed even if `{}`{place} fails: {why}", self.step)
    }

    pub(super) fn fix(&self) -> String {
        let what = self.file.as_deref().unwrap_or("the command");
        match (self.by, self.has_pipefail) {
            (Cause::NextCommand | Cause::Pipe, true) => format!(
                "begin {what} with `set -euo pipefail`; add `|| true` to a step that may fail"
            ),
            (Cause::NextCommand, false) => {
                format!("begin {what} with `set -eu`; add `|| true` to a step that may fail")
            }
            (Cause::Pipe, false) => format!("run {what} with bash and `set -euo pipefail`"),
            (Cause::AndList, _) => "replace the && with ; or a line break".into(),
            (Cause::Wait, _) => "save each `pid=$!`, and run `wait $pid` for each".into(),
        }
    }
}

/// The first hidden step of a program with these arguments.
pub(super) fn of_words(words: &[&str], read: ReadScript<'_>) -> Option<Hidden> {
    let words: Vec<Token> = words.iter().map(|word| Token::literal(word)).collect();
    let mut search = Search { read, nested_left: NESTED_MAX, found: None };
    search.nested(&words, None);
    search.found
}

/// The first hidden step of a text that `shell` runs, unless its `#!` line names another program.
pub(super) fn of_text(shell: &[&str], text: &str, read: ReadScript<'_>) -> Option<Hidden> {
    let mut search = Search { read, nested_left: NESTED_MAX, found: None };
    search.script(&effective_shell(shell, &plain_text(text)), text, None);
    search.found
}

/// The interpreter of a text with its options, if it is a POSIX shell.
pub(super) fn effective_shell(shell: &[&str], text: &str) -> Vec<String> {
    let shebang = text.lines().next().and_then(|line| line.strip_prefix("#!"));
    let words: Vec<&str> = match shebang.filter(|_| shell == ["/bin/bash", "-c"]) {
        Some(line) => line.split_whitespace().collect(),
        None => shell.to_vec(),
    };
    words.into_iter().skip_while(|word| !is_posix(word)).map(String::from).collect()
}

pub(super) fn is_posix(program: &str) -> bool {
    Interpreter::of(program).is_some_and(|by| by.is_shell() && by.extension().ends_with("sh"))
        && !["csh", "fish"].iter().any(|other| program.ends_with(other))
}

/// Whether a program only prints or configures.
pub(super) fn is_harmless(program: &str) -> bool {
    is_in(HARMLESS, program) || program.starts_with("((")
}

fn is_in(list: &str, word: &str) -> bool {
    list.split(' ').any(|one| one == word)
}

struct Search<'a> {
    read: ReadScript<'a>,
    nested_left: usize,
    found: Option<Hidden>,
}

/// The options of a shell. None: the script has not set the option either way.
#[derive(Clone, Copy, Debug, Default)]
struct Options {
    errexit: Option<bool>,
    pipefail: Option<bool>,
}

impl Options {
    /// Applies the arguments of `set`, or of a shell.
    fn apply<'w>(&mut self, mut words: impl Iterator<Item = &'w str>) {
        while let Some(word) = words.next().filter(|word| word.starts_with(['-', '+'])) {
            let on = Some(word.starts_with('-'));
            let letters = if word.starts_with("--") { "" } else { word };
            let named = if letters.contains('o') { words.next() } else { None };
            if letters.contains('e') || named == Some("errexit") {
                self.errexit = on;
            }
            if named == Some("pipefail") {
                self.pipefail = on;
            }
        }
    }
}

/// A step whose status is the shell's current one.
#[derive(Clone, Debug)]
struct Step {
    text: String,
    errexit: Option<bool>,
    is_before_and: bool,
}

impl Search<'_> {
    fn script(&mut self, shell: &[String], text: &str, file: Option<&str>) {
        let (Some((program, arguments)), 1..) = (shell.split_first(), self.nested_left) else {
            return;
        };
        self.nested_left -= 1;
        let Some(list) = shell::parse(&plain_text(text)) else { return };
        let mut options = Options::default();
        options.apply(arguments.iter().map(String::as_str));
        if text.contains("PIPESTATUS") {
            options.pipefail.get_or_insert(false);
        }
        let has_pipefail = !matches!(program.rsplit('/').next(), Some("sh" | "dash"));
        let functions = BTreeMap::new();
        let background = None;
        let calls = 0;
        Shell { search: self, file, has_pipefail, options, functions, background, calls }
            .list(&list);
    }

    /// Follows `bash -c TEXT`, `bash FILE` and `./FILE.sh`.
    fn nested(&mut self, words: &[Token], file: Option<&str>) {
        let texts: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
        let from_shell = texts.iter().skip_while(|word| !is_posix(word));
        let shell: Vec<String> = from_shell.map(|word| (*word).to_string()).collect();
        let code = interpreter::code(&texts).into_iter().find(|code| is_posix(code.by.name()));
        if let Some(code) = code {
            return self.script(&shell, texts[code.at], file);
        }
        let path = if shell.is_empty() {
            texts.first().copied()
        } else {
            texts.iter().copied().skip_while(|word| !is_posix(word)).find(is_script_name)
        };
        let Some(path) = path.filter(|path| is_script_name(path) && self.nested_left > 0) else {
            return;
        };
        let Some(text) = (self.read)(path) else { return };
        let shell = if shell.is_empty() {
            effective_shell(&["/bin/bash", "-c"], &plain_text(&text))
        } else {
            shell
        };
        self.script(&shell, &text, Some(&shown(path)));
    }
}

fn is_script_name(word: &&str) -> bool {
    word.ends_with(".sh") || word.ends_with(".bash")
}

/// The state of one shell while its commands are followed.
struct Shell<'a, 'r> {
    search: &'a mut Search<'r>,
    file: Option<&'a str>,
    has_pipefail: bool,
    options: Options,
    /// Functions that were not called yet.
    functions: BTreeMap<String, List>,
    /// A step that runs in the background.
    background: Option<Step>,
    calls: usize,
}

impl Shell<'_, '_> {
    fn report(&mut self, step: Step, by: Cause) {
        let file = self.file.map(String::from);
        let has_pipefail = self.has_pipefail;
        self.search.found.get_or_insert(Hidden { step: step.text, by, file, has_pipefail });
    }

    /// Another command runs after a step.
    fn overwrite(&mut self, step: Step) {
        match step.errexit {
            None => self.report(step, Cause::NextCommand),
            Some(true) if step.is_before_and => self.report(step, Cause::AndList),
            Some(_) => {}
        }
    }

    /// Each of these returns the step that decides its status, if there is one.
    fn list(&mut self, list: &List) -> Option<Step> {
        let mut last = None;
        for chain in list {
            if let Some(step) = last.filter(|_| !checks_status(chain)) {
                self.overwrite(step);
            }
            last = self.chain(chain);
            if chain.in_background {
                self.background = last.take().or(self.background.take());
            }
        }
        last
    }

    fn chain(&mut self, chain: &Chain) -> Option<Step> {
        let mut first: Option<Step> = None;
        for pipeline in &chain.pipelines {
            // `a || b` handles the failure of `a`, and `a && break` is a retry.
            let leaves =
                program(pipeline).is_some_and(|it| is_in("break continue exit return", it));
            let before = first.filter(|_| !pipeline.is_fallback && !leaves);
            let step = self.pipeline(pipeline);
            first = before.map(|step| Step { is_before_and: true, ..step }).or(step);
        }
        first
    }

    fn pipeline(&mut self, pipeline: &Pipeline) -> Option<Step> {
        let mut steps: Vec<Option<Step>> =
            pipeline.commands.iter().map(|command| self.statement(command)).collect();
        let last = steps.pop().flatten();
        match (steps.into_iter().flatten().next(), self.options.pipefail) {
            (Some(step), None) => self.report(step, Cause::Pipe),
            (Some(step), Some(true)) => return Some(step),
            (Some(_), Some(false)) | (None, _) => {}
        }
        last
    }

    fn statement(&mut self, statement: &Statement) -> Option<Step> {
        match statement {
            Statement::Simple(words) => return self.simple(command_of(words)),
            Statement::Group(list) => return self.list(list),
            Statement::Subshell(list) => {
                let outer = self.options;
                let step = self.list(list);
                self.options = outer;
                let is_before_and = false;
                return step.map(|step| Step { errexit: outer.errexit, is_before_and, ..step });
            }
            Statement::Branches(_, bodies) => {
                let steps: Vec<Step> = bodies.iter().filter_map(|body| self.list(body)).collect();
                return steps.into_iter().next();
            }
            Statement::Loop(body) => self.list(body).into_iter().for_each(|it| self.overwrite(it)),
            Statement::Function(name, body) => {
                self.functions.insert(name.clone(), body.clone());
            }
        }
        None
    }

    fn simple(&mut self, words: &[Token]) -> Option<Step> {
        let (program, arguments) = words.split_first()?;
        let name = program.text.rsplit('/').next().unwrap_or_default();
        let has = |list: &str| arguments.iter().any(|word| is_in(list, &word.text));
        match name {
            "set" => self.options.apply(arguments.iter().map(|word| word.text.as_str())),
            "trap" if has("ERR") => self.options.errexit = self.options.errexit.or(Some(false)),
            "wait" if arguments.is_empty() => {
                let step = self.background.take().filter(|step| step.errexit != Some(false));
                step.into_iter().for_each(|step| self.report(step, Cause::Wait));
                return None;
            }
            _ => {}
        }
        if let Some(body) = self.functions.get_mut(name).filter(|_| self.calls < CALLS_MAX) {
            // Each body is followed once, which bounds the work.
            let body = std::mem::take(body);
            self.calls += 1;
            let step = self.list(&body);
            self.calls -= 1;
            return step.map(|step| Step { is_before_and: false, ..step });
        }
        let mut verbs = arguments.iter().take(2);
        let is_query = arguments.len() == 1 && has(QUERIES)
            || is_in(QUERYING_TOOLS, name) && verbs.any(|verb| is_in(QUERY_VERBS, &verb.text));
        // `command -v NAME` has lost its first word.
        if is_harmless(name) || is_query || name.starts_with('-') {
            return None;
        }
        self.search.nested(words, self.file);
        let raw: Vec<&str> = words.iter().map(|word| word.raw.as_str()).collect();
        let errexit = self.options.errexit;
        Some(Step { text: shown(&raw.join(" ")), errexit, is_before_and: false })
    }
}

/// A simple command without the assignments and wrappers before its program.
pub(super) fn command_of(words: &[Token]) -> &[Token] {
    let is_assignment = |word: &Token| {
        let is_name = |c: char| c.is_ascii_alphanumeric() || "_+[]".contains(c);
        word.raw.split_once('=').is_some_and(|(name, _)| name.chars().all(is_name))
    };
    let skipped = words.iter().take_while(|it| is_assignment(it) || is_in(WRAPPERS, &it.raw));
    &words[skipped.count()..]
}

fn program(pipeline: &Pipeline) -> Option<&str> {
    let Some(Statement::Simple(words)) = pipeline.commands.first() else { return None };
    Some(&command_of(words).first()?.text)
}

/// Whether a command acts on the status of the one before it, or fails anyway.
fn checks_status(chain: &Chain) -> bool {
    let Some(pipeline) = chain.pipelines.first() else { return false };
    let Some(Statement::Simple(words) | Statement::Branches(words, _)) = pipeline.commands.first()
    else {
        return false;
    };
    let reads = |word: &Token| ["$?", "${?", "PIPESTATUS"].iter().any(|it| word.raw.contains(it));
    match program(pipeline) {
        Some("echo" | "printf") => false,
        Some("exit" | "return") => words.get(1).is_none_or(|code| code.text != "0"),
        _ => words.iter().any(reads),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hidden(text: &str) -> Option<(String, Cause)> {
        let read = |path: &str| match path {
            "./run.sh" => Some("#!/bin/bash\r\ntrain\r\necho done\r\n".to_string()),
            "./strict.sh" => Some("#!/bin/bash -e\ntrain\necho done\n".to_string()),
            "./again.sh" => Some("./again.sh".to_string()),
            _ => None,
        };
        of_text(&["/bin/bash", "-c"], text, &read).map(|found| (found.step, found.by))
    }

    #[test]
    fn steps_whose_failure_is_hidden_are_found() {
        use Cause::{AndList, NextCommand, Pipe, Wait};
        for (text, step, by) in [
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
            ("set -e; train 0 & train 1 & wait", "train 1", Wait),
        ] {
            assert_eq!(hidden(text), Some((step.to_string(), by)), "{text}");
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
            "tensorboard --logdir . &\ncat list | train",
            "exec > >(tee log) 2>&1\ntrain --name 'a; b | c' # d; e",
            "[[ -f a && $b =~ (c|d) ]] && echo a; (( n = 1 )); command -v x; train",
            "bash -euo pipefail -c 'train | tee log; date'",
            "./strict.sh",
            "./again.sh",
        ] {
            assert!(text.starts_with("#!/usr") || shell::parse(text).is_some(), "{text}");
            assert_eq!(hidden(text), None, "{text}");
        }
    }
}
