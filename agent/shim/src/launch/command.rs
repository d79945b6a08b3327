//! Expands the commands of launch specs into argument lists.

use super::environment::Variables;
use yard_core::launch::Argument;

/// Expands a command's arguments with the process's variables and the path of its script.
pub(super) fn expand_arguments(
    arguments: &[Argument],
    script_path: &str,
    variables: &Variables,
) -> Vec<String> {
    let value_of = |name: &str| variables.get(name).map(String::as_str);
    arguments.iter().map(|argument| argument.expand(script_path, value_of)).collect()
}
