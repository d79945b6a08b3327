//! Commands of launch specs as processes run them.

use super::environment::Variables;
use std::path::Path;
use yard_core::launch::Word;

/// The words for a process with these variables, if the program's script is at this path.
pub(super) fn words(words: &[Word], script: &str, variables: &Variables) -> Vec<String> {
    let value = |name: &str| variables.get(name).map(String::as_str);
    words.iter().map(|word| word.fill(script, value)).collect()
}

/// Where a program may be: itself if it is a path, else in each directory of `PATH`.
pub(crate) fn paths(program: &str, path: &str) -> Vec<String> {
    if program.contains('/') {
        return vec![program.to_string()];
    }
    let directories = path.split(':').filter(|directory| directory.starts_with('/'));
    directories.map(|at| Path::new(at).join(program).to_string_lossy().into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_looked_for_in_absolute_directories() {
        assert_eq!(paths("./x", "/bin"), ["./x"]);
        assert_eq!(paths("x", "/bin:.::/usr/bin"), ["/bin/x", "/usr/bin/x"]);
    }
}
