//! Refuses a destination that has entries which are not part of the download, such as the
//! files of another model. They are never deleted, since they may be the user's own.

use crate::error::{Error, ErrorKind};
use std::collections::BTreeSet;
use std::path::Path;
use yard_runtime::download::{PARTIAL_SUFFIX, join_relative};

/// The most entries that the error names. The rest are only counted.
const LISTED_ENTRIES_MAX: usize = 5;

/// Fails if there are entries below `destination` that are not among `downloaded_paths`. That
/// set must list the downloaded directories too. Any other directory counts as one entry.
pub(super) fn check(destination: &Path, downloaded_paths: &BTreeSet<String>) -> Result<(), Error> {
    let mut extra_paths = Vec::new();
    let mut pending_directories = vec![String::new()];
    while let Some(directory) = pending_directories.pop() {
        for (name, is_directory) in list(&destination.join(&directory)) {
            let path = join_relative(&directory, &name);
            if !downloaded_paths.contains(&path) {
                extra_paths.push(display_name(path, is_directory));
            } else if is_directory {
                pending_directories.push(path);
            }
        }
    }
    refuse_if_any(destination, extra_paths)
}

/// Like [`check`], for the top level of a destination that has a directory for each task. Ignores
/// every entry that is named like a task index, even if that task is not downloaded, because its
/// files cannot mix with the downloaded ones.
pub(super) fn check_task_directories(destination: &Path) -> Result<(), Error> {
    let entries = list(destination).filter(|(name, _)| name.parse::<u32>().is_err());
    let names = entries.map(|(name, is_directory)| display_name(name, is_directory));
    refuse_if_any(destination, names.collect())
}

/// The name of each entry, and whether it is a directory. Omits the files of interrupted downloads.
fn list(directory: &Path) -> impl Iterator<Item = (String, bool)> + use<> {
    let entries = directory.read_dir().into_iter().flatten().flatten().map(|entry| {
        let is_directory = entry.file_type().is_ok_and(|file_type| file_type.is_dir());
        (entry.file_name().to_string_lossy().into_owned(), is_directory)
    });
    entries.filter(|(name, _)| !name.ends_with(PARTIAL_SUFFIX))
}

fn display_name(path: String, is_directory: bool) -> String {
    if is_directory { path + "/" } else { path }
}

fn refuse_if_any(destination: &Path, mut extra_paths: Vec<String>) -> Result<(), Error> {
    if extra_paths.is_empty() {
        return Ok(());
    }
    extra_paths.sort_unstable();
    let omitted_count = extra_paths.len().saturating_sub(LISTED_ENTRIES_MAX);
    extra_paths.truncate(LISTED_ENTRIES_MAX);
    let suffix = if omitted_count > 0 { format!(" and {omitted_count} more") } else { "".into() };
    let message = format!(
        "{} contains files that are not part of this download: {}{suffix}",
        destination.display(),
        extra_paths.join(", ")
    );
    Err(Error::new(ErrorKind::Refused, message, "download to a new directory, or delete them"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_outside_the_download_are_named() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        for path in ["3/w", "3/w.yard-part", "3/old", "other/a", "other/b"] {
            std::fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            std::fs::write(root.join(path), "").unwrap();
        }
        let paths = |paths: &[&str]| paths.iter().map(ToString::to_string).collect();
        let text = check(root, &paths(&["3", "3/w"])).unwrap_err().message;
        assert!(text.ends_with("download: 3/old, other/"), "{text}");
        assert!(check(&root.join("3"), &paths(&["w", "old"])).is_ok());
        assert!(check_task_directories(root).unwrap_err().message.ends_with("download: other/"));
    }
}
