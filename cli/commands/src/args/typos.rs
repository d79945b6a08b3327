//! Typos on the command line: dashes of a word processor, flags of other programs, a command
//! without its `--`. Each error suggests the corrected command line.

use super::{SubmissionArgs, command};
use crate::failure::Failure;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};
use std::ffi::OsString;
use yard_common::ErrorCode;
use yard_common::spec::{Draft, Features};
use yard_present::text::quoted;

/// The characters that chat programs and web pages substitute for `-` and `--`.
const DASHES: [char; 7] =
    ['\u{2010}', '\u{2011}', '\u{2012}', '\u{2013}', '\u{2014}', '\u{2015}', '\u{2212}'];

/// Flags of Slurm, Docker and launchers, with their equivalents in `yard`.
const FOREIGN: [(&str, &str); 29] = [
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
/// Foreign flags that count per job or per process, while their equivalents count per node.
const PER_NODE: [&str; 4] = ["-n", "--ntasks", "-c", "--cpus-per-task"];
/// Words that a command does not have: the command, the word, and what to use instead.
const GUESSES: [(&str, &str, &str); 3] = [
    ("node", "resume", "yard node undrain NODE"),
    ("cluster", "backup", "yard cluster snapshot save FILE"),
    ("logs", "--failed", "find failed tasks with yard results JOB, then: yard logs 'JOB[INDEX]'"),
];

/// What a word in front of `--` is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Command,
    Flag,
    /// Of the flag before it.
    Value,
    Plain,
}

/// The words up to `--`, each as what it is read as, and the command that they name.
fn kinds(root: &Command, words: &[String]) -> (Vec<Kind>, String) {
    let mut at = root;
    let mut kinds = vec![Kind::Command];
    let mut value_next = false;
    for word in words.iter().skip(1).take_while(|word| *word != "--") {
        let kind = if value_next {
            value_next = false;
            Kind::Value
        } else if let Some(flag) = word.strip_prefix('-').filter(|flag| !flag.is_empty()) {
            let is_meant = |arg: &&Arg| match flag.strip_prefix('-') {
                Some(long) => arg.get_long() == Some(&with_dashes(long)),
                None => flag.chars().count() == 1 && arg.get_short() == flag.chars().next(),
            };
            let found = at.get_arguments().find(is_meant);
            value_next = found.is_some_and(|arg| arg.get_action().takes_values());
            Kind::Flag
        } else if let Some(subcommand) = at.find_subcommand(word) {
            at = subcommand;
            Kind::Command
        } else {
            Kind::Plain
        };
        kinds.push(kind);
    }
    (kinds, at.get_name().to_string())
}

fn whole() -> Command {
    let mut root = command();
    // Flags of every command are among those of each command only then.
    root.build();
    root
}

/// A line to type.
fn line(words: &[String]) -> String {
    let program = words.first().and_then(|word| word.rsplit('/').next()).unwrap_or("yard");
    let words = words.iter().skip(1).map(|word| quoted(word));
    std::iter::once(program.into()).chain(words).collect::<Vec<_>>().join(" ")
}

/// Rewrites `--time_limit` as `--time-limit`. No flag of `yard` contains `_`.
pub(super) fn with_flag_dashes(words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut is_ours = true;
    let normalize = |word: OsString| {
        is_ours &= word != "--";
        match word.to_str().filter(|_| is_ours) {
            Some(text) if text.starts_with("--") => with_dashes(text).into(),
            _ => word,
        }
    };
    words.into_iter().map(normalize).collect()
}

fn with_dashes(flag: &str) -> String {
    match flag.split_once('=') {
        Some((flag, value)) => format!("{}={value}", flag.replace('_', "-")),
        None => flag.replace('_', "-"),
    }
}

/// Rejects flags with typographic dashes, which the parser would treat as file names.
///
/// # Errors
/// If a flag is written with a typographic dash.
pub fn check_dashes(words: &[String]) -> Result<(), Failure> {
    let is_dash = |c: char| c == '-' || DASHES.contains(&c);
    if !words.iter().any(|word| word.starts_with(is_dash) && word.contains(DASHES)) {
        return Ok(());
    }
    let (kinds, _) = kinds(&whole(), words);
    let mut meant = words.to_vec();
    let mut first = None;
    for (word, kind) in meant.iter_mut().zip(kinds) {
        let rest = word.trim_start_matches(is_dash);
        let is_flag = rest.is_empty() || rest.starts_with(|c: char| c.is_ascii_alphabetic());
        let dashes = &word[..word.len() - rest.len()];
        if matches!(kind, Kind::Command | Kind::Value) || !is_flag || !dashes.contains(DASHES) {
            continue;
        }
        let right =
            if rest.chars().count() == 1 { format!("-{rest}") } else { format!("--{rest}") };
        let typed = std::mem::replace(word, right);
        first.get_or_insert((typed, word.clone()));
        // What follows is the command's.
        if word == "--" {
            break;
        }
    }
    let Some((typed, right)) = first else { return Ok(()) };
    let message = format!("{typed} begins with a typographic dash; write {right}");
    Err(Failure::usage(message, line(&meant)))
}

/// A correction for rejected arguments, if there is a better one than the most similar flag.
/// `is_file` says whether there is such a file.
pub fn advice(
    words: &[String],
    error: &clap::Error,
    is_file: impl Fn(&str) -> bool,
) -> Option<Failure> {
    if let Some(failure) = output_format(words, error).or_else(|| guess(words, error)) {
        return Some(failure);
    }
    let (ErrorKind::UnknownArgument, Some(ContextValue::String(unknown))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
    else {
        return None;
    };
    let (kinds, subcommand) = kinds(&whole(), words);
    let submits = matches!(subcommand.as_str(), "run" | "submit");
    let plain = |(at, kind): (usize, &Kind)| (*kind == Kind::Plain).then_some(at);
    let mut plain = kinds.iter().enumerate().filter_map(plain);
    let first = plain.next();
    let is_refused = |word: &String| match word.strip_prefix("--") {
        Some(_) => with_dashes(word).split('=').next() == Some(unknown),
        // Of several short flags in one word, one is refused.
        None => word == unknown || unknown.len() == 2 && word.starts_with(unknown),
    };
    let refused = words.iter().position(is_refused);
    let is_whole = kinds.len() == words.len();
    // The flags behind a program are its own, whatever they are called.
    let of_program = is_whole
        && first < refused
        && first.is_some_and(|first| is_program(&words[first]) && !is_file(&words[first]));
    if submits
        && !of_program
        && let Some(failure) = foreign(words, &kinds, unknown)
    {
        return Some(failure);
    }
    // An unknown flag before any program or file is no part of a command.
    if submits && refused.is_some_and(|refused| first.is_none_or(|first| refused < first)) {
        return as_field(unknown);
    }
    let is_like_ours = error.get(ContextKind::SuggestedArg).is_some();
    if !is_whole || !submits && subcommand != "exec" {
        return None;
    }
    let first = first?;
    let refused = refused?;
    let of_file = submits && is_file(&words[first]);
    let (begins, message) = match () {
        () if of_file => (refused, "put arguments for the command after --"),
        () if submits => (first, "put the command after --"),
        () => (plain.next().unwrap_or(refused).min(refused), "put the command after --"),
    };
    if begins == refused && is_like_ours {
        return None;
    }
    let mut meant = words.to_vec();
    meant.insert(begins, "--".into());
    Some(Failure::usage(format!("unexpected argument {unknown}: {message}"), line(&meant)))
}

/// The advice for a word in [`GUESSES`].
fn guess(words: &[String], error: &clap::Error) -> Option<Failure> {
    let unknown = error.get(ContextKind::InvalidSubcommand);
    let unknown = unknown.or_else(|| error.get(ContextKind::InvalidArg))?.to_string();
    let (parent, _, hint) = GUESSES.iter().find(|(_, word, _)| *word == unknown)?;
    let message = format!("yard {parent} has no {unknown}");
    (kinds(&whole(), words).1 == *parent).then(|| Failure::usage(message, *hint))
}

/// `--output model` was meant to declare an output, but the flag selects a format.
fn output_format(words: &[String], error: &clap::Error) -> Option<Failure> {
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    let submits = || matches!(kinds(&whole(), words).1.as_str(), "run" | "submit");
    let message = format!("--output selects a format, such as json or yaml, not {value}");
    let hint = format!("write --outputs {}, or put the program's flags after --", quoted(&value));
    (flag.starts_with("--output ") && submits()).then(|| Failure::usage(message, hint))
}

/// The advice for an unknown flag that is named after a field of the job file.
fn as_field(flag: &str) -> Option<Failure> {
    let field = flag.strip_prefix("--")?.replace('-', "_");
    let mut draft = Draft::empty();
    draft.set(&field, "x", flag);
    let problems = draft.validate(&Features::all()).err().unwrap_or_default();
    let is_field = problems.list().iter().all(|it| it.code != ErrorCode::UnknownField);
    let message = format!("there is no flag {flag}, but the job file has the field {field}");
    is_field.then(|| Failure::usage(message, format!("write --set {field}=VALUE")))
}

/// The line with flags of other programs by their names here.
fn foreign(words: &[String], kinds: &[Kind], unknown: &str) -> Option<Failure> {
    let find = |flag: &str| FOREIGN.iter().find(|(known, _)| *known == flag);
    let (typed, ours) = find(unknown)?;
    let mut meant = Vec::new();
    let mut is_value = false;
    for (at, word) in words.iter().enumerate() {
        let (flag, value) = word.split_once('=').map_or((&**word, None), |(f, v)| (f, Some(v)));
        // `-N2` is `-N 2`.
        let short = word.get(..2).filter(|_| !word.starts_with("--") && find(flag).is_none());
        let (flag, value) = match short.filter(|_| value.is_none() && word.len() > 2) {
            Some(short) => (short, Some(&word[2..])),
            None => (flag, value),
        };
        match find(flag).filter(|_| kinds.get(at) == Some(&Kind::Flag)) {
            Some((_, ours)) => {
                meant.push((*ours).to_string());
                meant.extend(value.map(as_ours));
                is_value = value.is_none();
            }
            None => {
                meant.push(if is_value { as_ours(word) } else { word.clone() });
                is_value = false;
            }
        }
    }
    let each = if PER_NODE.contains(typed) { ", per node" } else { "" };
    Some(Failure::usage(format!("{typed} is {ours} here{each}"), line(&meant)))
}

/// A value as ours are written: `gpu:2` of GPUs is `2`, `afterok:812` is `812`.
fn as_ours(value: &str) -> String {
    let rest = ["gpu:", "afterok:"].iter().find_map(|prefix| value.strip_prefix(prefix));
    rest.unwrap_or(value).to_string()
}

/// Whether a word that names no file was meant as a program, or as a whole command.
fn is_program(word: &str) -> bool {
    // `python3.12` has none.
    let has_extension = || {
        let extension = word.rsplit_once('.').map(|(_, extension)| extension);
        extension.is_some_and(|extension| extension.starts_with(|c: char| !c.is_ascii_digit()))
    };
    word.contains(char::is_whitespace) || !word.contains('/') && !has_extension()
}

/// The hint for a missing job file, which may have been meant as a command or a value.
pub(crate) fn missing_file(source: &SubmissionArgs, failure: &Failure) -> String {
    let file = source.file.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
    // Or it is the file of parameters.
    if file.is_empty() || !failure.message.contains(&file) {
        return failure.hint.clone();
    }
    match source.words.is_empty() {
        false if file.contains('=') => format!("a variable needs its own flag: --env {file}"),
        false => format!("put values that contain spaces in quotes; {file} was read as a job file"),
        true if is_program(&file) => {
            format!(
                "to run a command: yard run -- {}; for a job file, check the path",
                quoted(&file)
            )
        }
        true => "check the path".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;

    /// What is said of a line where only `job.yaml` and `train.py` are files.
    fn advice_for(line: &str) -> String {
        let words: Vec<String> = line.split(' ').map(String::from).collect();
        if let Err(failure) = check_dashes(&words) {
            return failure.hint;
        }
        match Cli::of("1", "1", words.iter().map(OsString::from)) {
            Ok(_) => "fine".into(),
            Err(error) => {
                let is_file = |file: &str| matches!(file, "job.yaml" | "train.py");
                advice(&words, &error, is_file).map_or("usage".into(), |failure| failure.hint)
            }
        }
    }

    #[test]
    fn a_typo_gets_the_corrected_command_line() {
        for (typed, meant) in [
            ("yard run python3 train.py", "yard run -- python3 train.py"),
            ("yard run --gpus 1 python3 a.py --lr 3", "yard run --gpus 1 -- python3 a.py --lr 3"),
            ("yard run python3 -c print(1)", "yard run -- python3 -c 'print(1)'"),
            ("yard run --gpus 2 torchrun -N 1 a.py", "yard run --gpus 2 -- torchrun -N 1 a.py"),
            ("yard run ls -la", "yard run -- ls -la"),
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
            ("yard run --time_limit 2h --dry_run -- x --a_b", "fine"),
            ("yard run --name=a_b -- x", "fine"),
            ("yard run --requirements r.txt -- x", "yard run --python r.txt -- x"),
            ("yard run --inherit-env A x", "write --set inherit_env=VALUE"),
            ("yard run --output m -- x", "write --outputs m, or put the program's flags after --"),
            ("yard node resume n1", "yard node undrain NODE"),
            ("yard cluster backup", "yard cluster snapshot save FILE"),
            ("yard logs 8 --failed", GUESSES[2].2),
            ("yard pool resume", "usage"),
            ("yard run --frobnicate A x", "usage"),
            // The parser itself suggests similar flags.
            ("yard submit --node 2 -- x", "usage"),
            ("yard ls --al-users", "usage"),
            ("yard cancel 8 --reason –later", "fine"),
        ] {
            assert_eq!(advice_for(typed), meant, "{typed}");
        }
    }

    #[test]
    fn the_hint_for_a_missing_file_depends_on_its_name() {
        let hint = |file: &str, words: &[&str]| {
            let words = words.iter().map(|word| (*word).to_string()).collect();
            let source =
                SubmissionArgs { file: Some(file.into()), words, ..SubmissionArgs::default() };
            missing_file(&source, &Failure::usage(format!("cannot open {file}"), ""))
        };
        assert!(hint("hostname", &[]).contains("yard run -- hostname;"));
        assert!(hint("python3 a.py", &[]).contains("yard run -- 'python3 a.py';"));
        assert_eq!(hint("jbo.yaml", &[]), "check the path");
        assert!(hint("B=2", &["x"]).contains("--env B=2"));
        assert!(hint("GiB", &["x"]).contains("quotes"));
    }
}
