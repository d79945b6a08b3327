//! Finds `YARD_` variables that will be empty, or will not be replaced.
//!
//! In both cases a program writes its results to a path that nobody collects.

use super::shell::{self, Token};
use super::steps::{command_of, is_harmless};
use crate::spec::interpreter;
use crate::spec::job::JobFields;
use crate::spec::nearest::nearest;
use crate::spec::placeholder::{
    ENVIRONMENT_ONLY, INPUT_PREFIX, OUTPUT_PREFIX, PARAM_PREFIX, PLACEHOLDERS,
};
use crate::spec::problem::shown;

/// Variables that configure the `yard` program, and that a job may read or set for it.
const OF_CLIENT: [&str; 6] = [
    "YARD_ADDR",
    "YARD_CONTEXT",
    "YARD_CREDENTIAL",
    "YARD_CREDENTIAL_FILE",
    "YARD_LOG",
    "YARD_SERVER",
];

/// A message and its fix.
pub(super) type Finding = (String, String);

/// A `$YARD_...` in a word.
struct Reference<'a> {
    name: &'a str,
    has_braces: bool,
    /// Whether it provides for an empty value, as `${NAME:-default}` does.
    is_guarded: bool,
}

fn references(word: &str) -> impl Iterator<Item = Reference<'_>> {
    word.match_indices('$').filter_map(move |(at, _)| {
        let rest = word[at + 1..].strip_prefix('{').unwrap_or(&word[at + 1..]);
        let has_braces = word[at + 1..].starts_with('{');
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (name, after) = rest.split_at(end.unwrap_or(rest.len()));
        let is_guarded = has_braces && after.trim_start_matches(':').starts_with(['-', '+', '=']);
        let is_ours = name.starts_with("YARD_") && !word[..at].ends_with('\\');
        is_ours.then_some(Reference { name, has_braces, is_guarded })
    })
}

/// The first variable of a shell script that is empty or in single quotes.
pub(super) fn of_script(job: &JobFields, script: &str) -> Option<Finding> {
    let tokens = shell::tokens(script)?;
    let declared = declared(job);
    let assigned: Vec<&str> = tokens.iter().filter_map(assigned).collect();
    let mut used = tokens.iter().flat_map(|token| references(&token.raw));
    let empty =
        used.find_map(|it| unset(job, &declared, &it).filter(|_| !assigned.contains(&it.name)));
    empty.or_else(|| tokens.split(|token| token.is_operator).find_map(single_quoted))
}

/// The name in `NAME=value`, `for NAME` and `read NAME`.
fn assigned(token: &Token) -> Option<&str> {
    token.raw.split('=').next().filter(|name| name.starts_with("YARD_"))
}

fn single_quoted(words: &[Token]) -> Option<Finding> {
    let (program, arguments) = command_of(words).split_first()?;
    let is_path = |word: &&Token| {
        let quoted = word.raw.split_once('\'').filter(|(before, _)| !before.contains(['"', '(']));
        quoted.is_some_and(|(_, rest)| rest.starts_with("$YARD_") || rest.starts_with("${YARD_"))
            && !word.text.contains(char::is_whitespace)
    };
    let texts: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
    let may_expand = is_harmless(&program.text) || !interpreter::code(&texts).is_empty();
    let word = arguments.iter().find(is_path).filter(|_| !may_expand)?;
    let message = format!("the shell does not expand {} in single quotes", shown(&word.raw));
    Some((message, format!("use double quotes: \"{}\"", shown(&word.text))))
}

/// The variables of the job's parameters, inputs and outputs.
fn declared(job: &JobFields) -> Vec<String> {
    let each = job.array.as_ref().and_then(|array| array.each.as_ref()?.row(0));
    let of_rows = each.into_iter().flat_map(|row| row.params()).map(|(name, _)| name);
    let of_sweep = job.sweep.iter().flat_map(|sweep| sweep.params()).map(|(name, _)| name);
    let of_search = job.search.iter().flat_map(|it| it.params.iter()).map(|it| &it.variable);
    let parameters = of_rows.chain(of_sweep).chain(of_search).map(|name| (PARAM_PREFIX, name));
    let inputs = job.inputs.keys().map(|name| (INPUT_PREFIX, name));
    let outputs = job.outputs.0.keys().map(|name| (OUTPUT_PREFIX, name));
    let all = parameters.chain(inputs).chain(outputs);
    all.map(|(prefix, name)| format!("{prefix}{}", name.upper())).collect()
}

/// Why a variable is not set in this job, if it is not.
fn unset(job: &JobFields, declared: &[String], used: &Reference<'_>) -> Option<Finding> {
    let name = used.name;
    let built_in = || PLACEHOLDERS.iter().chain(ENVIRONMENT_ONLY).chain(&OF_CLIENT).copied();
    let finding = |why: &str, fix: String| Some((format!("${} is empty: {why}", shown(name)), fix));
    if built_in().any(|known| known == name) {
        let needs_checkpoint =
            ["YARD_CHECKPOINT_", "YARD_RESUME_"].iter().any(|it| name.starts_with(it));
        return match name {
            _ if used.is_guarded => None,
            _ if needs_checkpoint && job.checkpoint.is_none() => {
                finding("the job has no `checkpoint`", "add checkpoint: {dir: /shared/path}".into())
            }
            "YARD_CODE_DIR" if job.code.is_none() => {
                finding("the job uploads no code", "add --code . or code: .".into())
            }
            "YARD_JOB_MOUNT_ROOT" if job.mounts.is_empty() => {
                finding("the job has no `mounts`", "add the volume to mounts".into())
            }
            _ => None,
        };
    }
    if declared.iter().any(|known| known == name) {
        return None;
    }
    let kinds = [(OUTPUT_PREFIX, "output"), (INPUT_PREFIX, "input"), (PARAM_PREFIX, "parameter")];
    let kind =
        kinds.iter().find_map(|(prefix, kind)| Some((name.strip_prefix(prefix)?, prefix, kind)));
    let near = match kind {
        Some((id, prefix, _)) => {
            let ids = declared.iter().filter_map(|known| known.strip_prefix(prefix));
            nearest(id, ids).map(|id| format!("{prefix}{id}"))
        }
        None => {
            nearest(name, built_in().chain(declared.iter().map(String::as_str))).map(String::from)
        }
    };
    let fix = match (near, kind) {
        (Some(near), _) => format!("write ${near}"),
        (None, _) if used.is_guarded => return None,
        (None, Some((id, _, &"output"))) => format!("add --outputs {}", shown(id).to_lowercase()),
        (None, Some((_, _, &"input"))) => "add it to inputs".into(),
        (None, Some(_)) => "add it to sweep, or to the file of --each".into(),
        (None, None) => "use a variable that docs/reference/environment.md lists".into(),
    };
    match kind {
        Some((_, _, kind)) => finding(&format!("the job declares no such {kind}"), fix),
        None => finding("Trainyard sets no such variable", fix),
    }
}

/// A variable in an argument that no shell reads. `replaces`: whether `${NAME}` is replaced there.
pub(super) fn of_argument(word: &str, replaces: bool) -> Option<Finding> {
    let used = references(word).find(|used| !replaces || !used.has_braces)?;
    let name = shown(used.name);
    Some(if replaces {
        (
            format!("${name} is passed literally: in an argument list, only ${{...}} is replaced"),
            format!("write ${{{name}}}, in single quotes if you type it in a shell"),
        )
    } else {
        (
            format!("${name} is passed literally: the args of a script or line are not expanded"),
            format!("read the variable in the script, or run it as: -- PROGRAM '${{{name}}}'"),
        )
    })
}

/// An argument that looks like what the submitter's shell leaves of a variable that it lacks.
pub(super) fn of_typed_argument(word: &str) -> Option<Finding> {
    let is_option = |name: &str| {
        name.contains(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| c.is_ascii_lowercase() || "-_.+".contains(c))
    };
    let message = match word.strip_suffix('=') {
        _ if word.is_empty() => "an argument is empty".to_string(),
        Some(name) if is_option(name) => format!("the argument {} has no value", shown(word)),
        _ => return None,
    };
    let fix = "use single quotes and braces for a variable of the job: '${YARD_OUTPUT_MODEL}'";
    Some((format!("{message}; your own shell may have expanded a variable in it"), fix.into()))
}
