//! Finds `YARD_` variables that will be empty, or will not be expanded.
//!
//! In both cases, a program may write its results to a wrong path, and they are then not collected
//! as outputs.

use super::shell::{self, Token};
use super::steps::{is_harmless_program, strip_command_prefixes};
use crate::spec::interpreter;
use crate::spec::job::JobFields;
use crate::spec::nearest::closest_match;
use crate::spec::placeholder::{
    INPUT_PREFIX, NON_PLACEHOLDER_VARIABLES, OUTPUT_PREFIX, PARAM_PREFIX, PLACEHOLDERS,
};
use crate::spec::problem::escaped_excerpt;

/// Variables that configure the `yard` program. A job may use them without a warning, since it may
/// run `yard` itself.
const CLIENT_VARIABLES: [&str; 6] = [
    "YARD_ADDR",
    "YARD_CONTEXT",
    "YARD_CREDENTIAL",
    "YARD_CREDENTIAL_FILE",
    "YARD_LOG",
    "YARD_SERVER",
];

/// A warning's message and its fix.
pub(super) type LintWarning = (String, String);

/// A reference to a `$YARD_...` variable in a word.
struct VariableReference<'a> {
    name: &'a str,
    has_braces: bool,
    /// Whether the reference handles an empty value, as `${NAME:-default}` does.
    handles_empty_value: bool,
}

fn find_yard_references(word: &str) -> impl Iterator<Item = VariableReference<'_>> {
    word.match_indices('$').filter_map(move |(dollar_offset, _)| {
        let rest =
            word[dollar_offset + 1..].strip_prefix('{').unwrap_or(&word[dollar_offset + 1..]);
        let has_braces = word[dollar_offset + 1..].starts_with('{');
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (name, after_name) = rest.split_at(end.unwrap_or(rest.len()));
        let handles_empty_value =
            has_braces && after_name.trim_start_matches(':').starts_with(['-', '+', '=']);
        let is_yard_reference = name.starts_with("YARD_") && !word[..dollar_offset].ends_with('\\');
        is_yard_reference.then_some(VariableReference { name, has_braces, handles_empty_value })
    })
}

/// Warns about the first variable that will be empty when a shell script runs. If there is none,
/// warns about the first variable in single quotes.
pub(super) fn lint_script(job: &JobFields, script: &str) -> Option<LintWarning> {
    let tokens = shell::tokenize(script)?;
    let declared_names = declared_variables(job);
    let assigned_names: Vec<&str> = tokens.iter().filter_map(assigned_variable).collect();
    let mut all_references = tokens.iter().flat_map(|token| find_yard_references(&token.raw));
    let unset_warning = all_references.find_map(|reference| {
        lint_unset_variable(job, &declared_names, &reference)
            .filter(|_| !assigned_names.contains(&reference.name))
    });
    unset_warning.or_else(|| tokens.split(|token| token.is_operator).find_map(lint_single_quotes))
}

/// The `YARD_` variable that a token may assign, as in `NAME=value`, `for NAME` and `read NAME`.
fn assigned_variable(token: &Token) -> Option<&str> {
    token.raw.split('=').next().filter(|name| name.starts_with("YARD_"))
}

/// Warns if a simple command has a single-quoted argument that starts with a `YARD_` variable.
/// There is no warning for shell builtins and common utilities, such as `export` or `sed`, nor for
/// a program that runs inline code, which may expand the variable itself.
fn lint_single_quotes(words: &[Token]) -> Option<LintWarning> {
    let (program, arguments) = strip_command_prefixes(words).split_first()?;
    let is_quoted_variable = |word: &&Token| {
        let split_at_quote = word
            .raw
            .split_once('\'')
            .filter(|(before_quote, _)| !before_quote.contains(['"', '(']));
        split_at_quote.is_some_and(|(_, after_quote)| {
            after_quote.starts_with("$YARD_") || after_quote.starts_with("${YARD_")
        }) && !word.text.contains(char::is_whitespace)
    };
    let texts: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
    let is_exempt =
        is_harmless_program(&program.text) || !interpreter::find_inline_code(&texts).is_empty();
    let word = arguments.iter().find(is_quoted_variable).filter(|_| !is_exempt)?;
    let message =
        format!("the shell does not expand {} in single quotes", escaped_excerpt(&word.raw));
    Some((message, format!("use double quotes: \"{}\"", escaped_excerpt(&word.text))))
}

/// The names of the variables for the job's parameters, inputs and outputs.
fn declared_variables(job: &JobFields) -> Vec<String> {
    let first_row = job.array.as_ref().and_then(|array| array.each.as_ref()?.row(0));
    let row_params = first_row.into_iter().flat_map(|row| row.params()).map(|(name, _)| name);
    let sweep_params = job.sweep.iter().flat_map(|sweep| sweep.params()).map(|(name, _)| name);
    let search_params =
        job.search.iter().flat_map(|search| search.params.iter()).map(|param| &param.variable);
    let parameters =
        row_params.chain(sweep_params).chain(search_params).map(|name| (PARAM_PREFIX, name));
    let inputs = job.inputs.keys().map(|name| (INPUT_PREFIX, name));
    let outputs = job.outputs.0.keys().map(|name| (OUTPUT_PREFIX, name));
    let prefixed_names = parameters.chain(inputs).chain(outputs);
    prefixed_names.map(|(prefix, name)| format!("{prefix}{}", name.upper())).collect()
}

/// Warns if the referenced variable will not be set in this job.
fn lint_unset_variable(
    job: &JobFields,
    declared_names: &[String],
    reference: &VariableReference<'_>,
) -> Option<LintWarning> {
    let name = reference.name;
    let built_in_names =
        || PLACEHOLDERS.iter().chain(NON_PLACEHOLDER_VARIABLES).chain(&CLIENT_VARIABLES).copied();
    let empty_variable_warning = |reason: &str, fix: String| {
        Some((format!("${} is empty: {reason}", escaped_excerpt(name)), fix))
    };
    if built_in_names().any(|known_name| known_name == name) {
        let needs_checkpoint =
            ["YARD_CHECKPOINT_", "YARD_RESUME_"].iter().any(|prefix| name.starts_with(prefix));
        return match name {
            _ if reference.handles_empty_value => None,
            _ if needs_checkpoint && job.checkpoint.is_none() => empty_variable_warning(
                "the job has no `checkpoint`",
                "add checkpoint: {format: FORMAT}, or {mode: published}".into(),
            ),
            "YARD_CODE_DIR" | "YARD_GIT_REVISION" if job.code.is_none() => {
                empty_variable_warning("the job uploads no code", "add --code . or code: .".into())
            }
            "YARD_JOB_MOUNT_ROOT" if job.mounts.is_empty() => {
                empty_variable_warning("the job has no `mounts`", "add the volume to mounts".into())
            }
            _ => None,
        };
    }
    if declared_names.iter().any(|known_name| known_name == name) {
        return None;
    }
    let prefixes_and_kinds =
        [(OUTPUT_PREFIX, "output"), (INPUT_PREFIX, "input"), (PARAM_PREFIX, "parameter")];
    let prefix_match = prefixes_and_kinds
        .iter()
        .find_map(|(prefix, kind)| Some((name.strip_prefix(prefix)?, prefix, kind)));
    let suggestion = match prefix_match {
        Some((id, prefix, _)) => {
            let ids =
                declared_names.iter().filter_map(|known_name| known_name.strip_prefix(prefix));
            closest_match(id, ids).map(|id| format!("{prefix}{id}"))
        }
        None => {
            closest_match(name, built_in_names().chain(declared_names.iter().map(String::as_str)))
                .map(String::from)
        }
    };
    let fix = match (suggestion, prefix_match) {
        (Some(suggestion), _) => format!("write ${suggestion}"),
        (None, _) if reference.handles_empty_value => return None,
        (None, Some((id, _, &"output"))) => {
            format!("add --outputs {}", escaped_excerpt(id).to_lowercase())
        }
        (None, Some((_, _, &"input"))) => "add it to inputs".into(),
        (None, Some(_)) => "add it to sweep, or to the file of --each".into(),
        (None, None) => "use a variable that docs/reference/environment.md lists".into(),
    };
    match prefix_match {
        Some((_, _, kind)) => {
            empty_variable_warning(&format!("the job declares no such {kind}"), fix)
        }
        None => empty_variable_warning("Trainyard sets no such variable", fix),
    }
}

/// Warns about a variable in an argument that no shell expands. `replaces_placeholders` is true if
/// the agent replaces `${NAME}` in that argument.
pub(super) fn lint_literal_argument(
    word: &str,
    replaces_placeholders: bool,
) -> Option<LintWarning> {
    let reference = find_yard_references(word)
        .find(|reference| !replaces_placeholders || !reference.has_braces)?;
    let name = escaped_excerpt(reference.name);
    Some(if replaces_placeholders {
        (
            format!("${name} is passed literally: in an argument list, only ${{...}} is replaced"),
            format!("write ${{{name}}}, in single quotes if you type it in a shell"),
        )
    } else {
        // The job's `command` is shell text, a script or a single line, and `word` is in `args`.
        (
            format!("${name} is passed literally: the args of a script or line are not expanded"),
            format!("read the variable in the script, or run it as: -- PROGRAM '${{{name}}}'"),
        )
    })
}

/// Warns if an argument from the command line looks as if the user's own shell had expanded an
/// unset variable in it.
pub(super) fn lint_command_line_argument(word: &str) -> Option<LintWarning> {
    let is_option = |name: &str| {
        name.contains(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| c.is_ascii_lowercase() || "-_.+".contains(c))
    };
    let message = match word.strip_suffix('=') {
        _ if word.is_empty() => "an argument is empty".to_string(),
        Some(name) if is_option(name) => {
            format!("the argument {} has no value", escaped_excerpt(word))
        }
        _ => return None,
    };
    let fix = "use single quotes and braces for a variable of the job: '${YARD_OUTPUT_MODEL}'";
    Some((format!("{message}; your own shell may have expanded a variable in it"), fix.into()))
}
