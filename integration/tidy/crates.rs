//! Lists the crates of the workspace and their sources.

use crate::repo::{self, File};

/// The directory and the `Cargo.toml` of each crate in the workspace.
pub(crate) fn manifests() -> impl Iterator<Item = (&'static str, &'static File)> {
    repo::files().iter().filter_map(|file| Some((file.path.strip_suffix("/Cargo.toml")?, file)))
}

/// The directory of the innermost crate that contains a path.
pub(crate) fn crate_directory_of(path: &str) -> Option<&'static str> {
    static DIRECTORIES: std::sync::OnceLock<Vec<&str>> = std::sync::OnceLock::new();
    let directories =
        DIRECTORIES.get_or_init(|| manifests().map(|(directory, _)| directory).collect());
    let contains_path =
        |directory: &&str| path.strip_prefix(*directory).is_some_and(|rest| rest.starts_with('/'));
    directories.iter().copied().filter(contains_path).max_by_key(|directory| directory.len())
}

/// Whether a file is a source file of the product, rather than a test, a benchmark or an example.
pub(crate) fn is_product(file: &File) -> bool {
    let is_test = file.name().ends_with("tests.rs") || file.path.contains("/tests/");
    file.has_extension("rs") && file.path.contains("/src/") && !is_test
}

/// The part of a source file above its inline test module.
pub(crate) fn without_tests(file: &File) -> &str {
    let test_module_start = |(offset, marker): (usize, &str)| {
        let line = file.text[offset + marker.len()..].lines().next()?;
        (line.contains("mod ") && line.ends_with('{')).then_some(offset + 1)
    };
    let test_module_offset =
        file.text.match_indices("\n#[cfg(test)]\n").find_map(test_module_start);
    &file.text[..test_module_offset.unwrap_or(file.text.len())]
}
