//! Resolves the name of a program against `PATH`.

use std::path::Path;

/// The candidate paths of a program: the name itself if it contains a slash, or else the name in
/// each absolute directory of `search_path`, a value of `PATH`.
pub fn candidate_paths(program: &str, search_path: &str) -> Vec<String> {
    if program.contains('/') {
        return vec![program.to_string()];
    }
    let directories = search_path.split(':').filter(|directory| directory.starts_with('/'));
    directories
        .map(|directory| Path::new(directory).join(program).to_string_lossy().into_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_directories_are_searched() {
        assert_eq!(candidate_paths("./x", "/bin"), ["./x"]);
        assert_eq!(candidate_paths("x", "/bin:.::/usr/bin"), ["/bin/x", "/usr/bin/x"]);
    }
}
