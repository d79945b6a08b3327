//! Placeholders: `${NAME}` in the arguments of a job's command, if that is given as a list.
//!
//! The agent replaces them in a single pass. The only names allowed are those in [`PLACEHOLDERS`],
//! and those of the job's parameters, inputs and outputs. A substituted value is never expanded
//! again, and no shell parses it.

use super::nearest::closest_match;
use super::problem::Issue;
use crate::ErrorCode;

/// The built-in variables that may be used as placeholders.
pub const PLACEHOLDERS: &[&str] = &[
    "YARD_JOB_ID",
    "YARD_JOB_NAME",
    "YARD_WORKSPACE",
    "YARD_EXPERIMENT",
    "YARD_OWNER",
    "YARD_TASK_INDEX",
    "YARD_TASK_COUNT",
    "YARD_PARAMS",
    "YARD_ATTEMPT",
    "YARD_LAST_CAUSE",
    "YARD_GPU_INDICES",
    "YARD_ROLE",
    "YARD_RANK",
    "YARD_LOCAL_RANK",
    "YARD_WORLD_SIZE",
    "YARD_LOCAL_WORLD_SIZE",
    "YARD_NODE_RANK",
    "YARD_NODE_NAME",
    "YARD_NUM_NODES",
    "YARD_NUM_GPUS",
    "YARD_HOSTS",
    "YARD_HOSTFILE",
    "YARD_MASTER_ADDR",
    "YARD_CODE_DIR",
    "YARD_GIT_REVISION",
    "YARD_LOG_DIR",
    "YARD_METRICS_SOCKET",
    "YARD_RUN_ID",
    "YARD_RUN_NAME",
    "YARD_JOB_TEMP",
    "YARD_SHARED_TEMP",
    "YARD_MOUNT_ROOT",
    "YARD_JOB_MOUNT_ROOT",
    "YARD_CHECKPOINT_DIR",
    "YARD_RESUME_FROM",
    "YARD_RESUME_STEP",
    "YARD_RESUME_PREVIOUS",
    "YARD_RESUME_PREVIOUS_STEP",
    "YARD_CHECKPOINT_REQUEST",
    "YARD_END_TIME",
    "YARD_SOCKET",
];

/// Variables that a rank has in its environment, but that cannot be used as placeholders.
pub const NON_PLACEHOLDER_VARIABLES: &[&str] = &[
    "YARD_ASSIGNMENT",
    "YARD_IMAGE_DIGEST",
    "YARD_MANAGED_NODE",
    "YARD_MASTER_PORT",
    "YARD_PYTHON_OVERLAY",
    "YARD_ROLE_RANK",
    "YARD_RSH",
    "YARD_SEARCH_METRIC",
    "YARD_SLURM_PID",
    "YARD_STEP",
    "YARD_STEP_NAME",
    "YARD_STEP_SOCKET",
];

/// The prefix of the variables for a job's parameters.
pub const PARAM_PREFIX: &str = "YARD_PARAM_";
/// The prefix of the variables for a job's inputs.
pub const INPUT_PREFIX: &str = "YARD_INPUT_";
/// The prefix of the variables for a job's outputs.
pub const OUTPUT_PREFIX: &str = "YARD_OUTPUT_";

/// A piece of an argument: literal text or a placeholder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Piece<'a> {
    /// Literal text.
    Text(&'a str),
    /// The name between `${` and `}`.
    Placeholder(&'a str),
}

/// Splits an argument into its pieces. A `${` without a `}` is literal text.
pub fn pieces(argument: &str) -> impl Iterator<Item = Piece<'_>> {
    let mut rest = argument;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let name_end = if rest.starts_with("${") { rest.find('}') } else { None };
        if let Some(end) = name_end {
            let name = &rest["${".len()..end];
            rest = &rest[end + 1..];
            return Some(Piece::Placeholder(name));
        }
        // Search past an unclosed `${` at the start, so that the piece is not empty.
        let search_start = usize::from(rest.starts_with("${"));
        let end = rest[search_start..].find("${").map_or(rest.len(), |end| end + search_start);
        let (text, after_text) = rest.split_at(end);
        rest = after_text;
        Some(Piece::Text(text))
    })
}

/// Replaces each placeholder with the result of `lookup`, or with an empty string if that is
/// `None`.
pub fn expand<'v>(argument: &str, lookup: impl Fn(&str) -> Option<&'v str>) -> String {
    let mut expanded = String::new();
    for piece in pieces(argument) {
        match piece {
            Piece::Text(text) => expanded.push_str(text),
            Piece::Placeholder(name) => expanded.push_str(lookup(name).unwrap_or_default()),
        }
    }
    expanded
}

/// Checks that each placeholder in an argument is closed, and is built in or declared by the job.
pub(crate) fn check_placeholders(
    argument: &str,
    is_declared: &dyn Fn(&str) -> bool,
) -> Result<(), Issue> {
    for piece in pieces(argument) {
        match piece {
            Piece::Text(text) if text.contains("${") => {
                let fix = "close it with }, or use the string form of command for a shell";
                let message = "a placeholder ${ is not closed";
                return Err(Issue::new(ErrorCode::BadPlaceholder, message, fix));
            }
            Piece::Placeholder(name) if !PLACEHOLDERS.contains(&name) && !is_declared(name) => {
                return Err(unknown_placeholder_issue(name));
            }
            Piece::Text(_) | Piece::Placeholder(_) => {}
        }
    }
    Ok(())
}

fn unknown_placeholder_issue(name: &str) -> Issue {
    let is_declarable =
        [PARAM_PREFIX, INPUT_PREFIX, OUTPUT_PREFIX].iter().any(|prefix| name.starts_with(prefix));
    let shown_name = super::problem::escaped_excerpt(name);
    let message = if is_declarable {
        format!("the job declares nothing that sets {shown_name}")
    } else {
        format!("{shown_name} is not in the list of placeholders")
    };
    let suggestion =
        if is_declarable { None } else { closest_match(name, PLACEHOLDERS.iter().copied()) };
    let fix = match suggestion {
        Some(suggestion) => format!("write ${{{suggestion}}}"),
        // The name is probably meant for the program, like `${now:%H}` or `${model.name}` for the
        // configuration library Hydra. So explain how to escape it.
        None if !name.starts_with("YARD_") && name.contains(|c: char| c.is_lowercase()) => format!(
            "to pass it unchanged, write the command as one shell line and escape the $ with a \
             backslash: -- 'python3 train.py name=\\${{{shown_name}}}'"
        ),
        None => "use the string form of command, where a shell replaces variables".into(),
    };
    let issue = Issue::new(ErrorCode::BadPlaceholder, message, fix);
    issue.with_suggestion(suggestion.map(|name| format!("${{{name}}}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn substituted_values_are_not_expanded_again() {
        let lookup = |name: &str| (name == "YARD_RANK").then_some("${YARD_RANK}");
        assert_eq!(expand("a${YARD_RANK}b$c${", lookup), "a${YARD_RANK}b$c${");
        assert_eq!(expand("${X}", lookup), "");
    }

    #[test]
    fn unknown_placeholders_are_rejected() {
        let nothing_declared = |_: &str| false;
        assert_eq!(check_placeholders("x${YARD_RANK}", &nothing_declared), Ok(()));
        assert_eq!(check_placeholders("$HOME", &nothing_declared), Ok(()));
        let issue = check_placeholders("${YARD_RNAK}", &nothing_declared).unwrap_err();
        assert_eq!(issue.suggestion.as_deref(), Some("${YARD_RANK}"));
        for invalid in ["${HOME}", "${", "${}", "${YARD_PARAM_LR}", "a${YARD_RANK"] {
            assert_eq!(
                check_placeholders(invalid, &nothing_declared).unwrap_err().code,
                ErrorCode::BadPlaceholder,
                "{invalid}"
            );
        }
        assert_eq!(check_placeholders("${YARD_PARAM_LR}", &|name| name == "YARD_PARAM_LR"), Ok(()));
    }

    #[test]
    fn the_fix_for_a_hydra_interpolation_shows_how_to_escape_it() {
        let fix = check_placeholders("dir=${now:%H}", &|_| false).unwrap_err().fix;
        assert!(fix.ends_with("name=\\${now:%H}'"), "{fix}");
    }

    proptest! {
        #[test]
        fn joined_pieces_equal_the_argument(argument in "[${}ab]{0,20}") {
            let mut joined = String::new();
            for piece in pieces(&argument) {
                match piece {
                    Piece::Text(text) => joined.push_str(text),
                    Piece::Placeholder(name) => joined.push_str(&format!("${{{name}}}")),
                }
            }
            prop_assert_eq!(joined, argument);
        }
    }
}
