//! Commands of launch specs as processes run them.

use super::environment::Variables;
use yard_core::launch::Word;

/// The words for a process with these variables, if the program's script is at this path.
pub(super) fn words(words: &[Word], script: &str, variables: &Variables) -> Vec<String> {
    let value = |name: &str| variables.get(name).map(String::as_str);
    words.iter().map(|word| word.fill(script, value)).collect()
}
