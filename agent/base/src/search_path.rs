//! Resolves the name of a program against `PATH`.

use std::path::Path;

/// Where a program may be: itself if it is a path, else in each directory of `PATH`.
pub fn paths(program: &str, path: &str) -> Vec<String> {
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
