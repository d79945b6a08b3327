//! Expands the commands of launch specs into argument lists.

use super::environment::Variables;
use yard_core::launch::Word;

/// Fills the command's arguments with the process's variables and the path of its script.
pub(super) fn words(words: &[Word], script: &str, variables: &Variables) -> Vec<String> {
    let value = |name: &str| variables.get(name).map(String::as_str);
    words.iter().map(|word| word.fill(script, value)).collect()
}
