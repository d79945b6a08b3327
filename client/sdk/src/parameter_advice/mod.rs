//! Refuses a search, a sweep or an array whose parameters would not reach its program. All tasks
//! would then train with the defaults, and noise would pick the winner.

mod sources;

use crate::Error;
use crate::code::CodeBundle;
use crate::draft::PreparedJob;
use sources::JobFiles;
use std::collections::BTreeSet;
use yard_common::spec::checks::Check;
use yard_common::spec::each::Each;
use yard_common::spec::parameter::PARAMS_VARIABLE;
use yard_common::spec::placeholder::PARAM_PREFIX;
use yard_common::spec::search::Pass;
use yard_common::spec::{ArgumentSink, JobSpec, closest_match, find_argument_sink};

const EACH_FIELD: &str = "array.each";

/// The parameter variables that occur in the text of a program.
#[derive(Debug, Default)]
struct Mentions<'a> {
    /// Whether the program reads `YARD_PARAMS`, or computes the names of variables.
    reads_all: bool,
    /// The `<NAME>` of each `YARD_PARAM_<NAME>`.
    names: BTreeSet<&'a str>,
}

/// The refusal of a job, if any. `bundle` is its uploaded code.
pub(crate) fn refusal(prepared: &PreparedJob, bundle: Option<&CodeBundle>) -> Option<Error> {
    let spec = &prepared.spec;
    // Skip a job with generated files, since one of them may be the program. That is the case for a
    // function that the Python SDK submits.
    let (field, variables) = parameter_variables(spec).filter(|_| prepared.generated.is_empty())?;
    let files = JobFiles::new(prepared, bundle);
    // The *sink* is a shell script that drops the arguments that carry the parameters.
    let sink = match spec.search.as_ref().map_or(Pass::Env, |search| search.pass) {
        // There are no such arguments, but the program may still ignore the variables.
        Pass::Env => None,
        Pass::Flags | Pass::Hydra | Pass::Argparse => {
            // Without a sink the arguments reach the program, so `?` returns no warning.
            Some(find_argument_sink(spec, &|path| files.read_named(path))?)
        }
    };
    let texts = match files.program_texts() {
        Some(texts) => texts,
        // The program's text is not available. Search only the script that drops the arguments,
        // since that script may read the variables instead.
        None => match sink.as_ref()? {
            ArgumentSink::File(path) => files.read_named(path).into_iter().collect(),
            ArgumentSink::InlineScript => vec![spec.to_json()],
        },
    };
    let mentions = find_mentions(&texts);
    // A table may have columns that only describe its rows.
    if field == EACH_FIELD && variables.iter().any(|name| mentions.names.contains(&**name)) {
        return None;
    }
    let (message, fix) = find_unread_parameters(field, &variables, sink.as_ref(), &mentions)?;
    let fix = spec.fix_unless_skipped(Check::Parameters, &fix)?;
    Some(Error::invalid(format!("{field}: {message}"), fix))
}

/// The field that declares a job's parameters, and the `<NAME>` of each `YARD_PARAM_<NAME>`.
fn parameter_variables(spec: &JobSpec) -> Option<(&'static str, Vec<String>)> {
    if let Some(search) = &spec.search {
        return Some(("search", search.params.iter().map(|it| it.variable.upper()).collect()));
    }
    if let Some(sweep) = &spec.sweep {
        return Some(("sweep", sweep.params().iter().map(|(name, _)| name.upper()).collect()));
    }
    let Each::Rows(rows) = spec.array.as_ref()?.each.as_ref()? else { return None };
    Some((EACH_FIELD, rows.first()?.params().iter().map(|(name, _)| name.upper()).collect()))
}

/// The message and the fix if the program does not read a parameter. `sink` is the script that
/// drops the arguments that carry the parameters; `None` if the search passes only variables.
fn find_unread_parameters(
    field: &str,
    variables: &[String],
    sink: Option<&ArgumentSink>,
    mentions: &Mentions<'_>,
) -> Option<(String, String)> {
    let unread: Vec<&str> = (variables.iter().map(String::as_str))
        .filter(|variable| !mentions.reads_all && !mentions.names.contains(variable))
        .collect();
    let first_unread = unread.first()?;
    let misspelling = (mentions.names.iter())
        .filter(|name| !variables.iter().any(|variable| variable == *name))
        .find_map(|name| Some((name, closest_match(name, unread.iter().copied())?)));
    if let Some((name, intended)) = misspelling {
        let message = format!("the program reads {PARAM_PREFIX}{name}, which is never set");
        return Some((message, format!("write {PARAM_PREFIX}{intended}, or rename the parameter")));
    }
    let consequence = if unread.len() == variables.len() {
        "no parameter reaches the program".to_string()
    } else {
        format!("{PARAM_PREFIX}{first_unread} has no effect")
    };
    Some(match sink {
        Some(ArgumentSink::File(path)) => (
            format!("{path} does not use its arguments, so {consequence}"),
            format!("in {path}, write \"$@\" after the program's arguments"),
        ),
        Some(ArgumentSink::InlineScript) => (
            format!("the shell text after -c does not get or use all arguments, so {consequence}"),
            "run the program without a shell, or write: bash -c 'PROGRAM \"$@\"' bash".into(),
        ),
        None => (
            format!(
                "neither the command nor its code mentions {PARAM_PREFIX}{first_unread} or \
                 {PARAMS_VARIABLE}, so {consequence}"
            ),
            if field == "search" {
                "read the variable, or add pass: flags (for --NAME=VALUE), argparse or hydra".into()
            } else {
                format!(
                    "read the variable, or pass ${{{PARAM_PREFIX}{first_unread}}} as an argument"
                )
            },
        ),
    })
}

fn find_mentions(texts: &[String]) -> Mentions<'_> {
    let mut mentions = Mentions::default();
    let common_prefix = PARAM_PREFIX.trim_end_matches('_');
    for after_prefix in texts.iter().flat_map(|text| text.split(common_prefix).skip(1)) {
        let end = after_prefix.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let suffix = &after_prefix[..end.unwrap_or(after_prefix.len())];
        match suffix.strip_prefix('_') {
            Some(name) if !suffix.ends_with('_') => {
                mentions.names.insert(name);
            }
            // `YARD_PARAMS` has the one-letter suffix `S`. A longer suffix, as in `YARD_PARAMS_LR`,
            // names an unrelated variable.
            None if suffix.len() > 1 => {}
            _ => mentions.reads_all = true,
        }
    }
    mentions
}
