//! Local files that are installed, such as a wheel in the job's code or a library in a shared home.
//! They change under the same name, so the key of an environment needs more than their path.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use yard_runtime::digest::{Sha256, hex};

/// How the names of packages end that are files.
const ARCHIVES: [&str; 5] = [".whl", ".tar.gz", ".zip", ".tar.bz2", ".tgz"];
/// What a library that is installed in place is described by; its code is read where it lies.
const PROJECT: [&str; 3] = ["pyproject.toml", "setup.py", "setup.cfg"];

/// The files that count of a library that is installed in place.
pub(super) fn of_editable(path: &Path) -> Vec<PathBuf> {
    PROJECT.iter().map(|name| path.join(name)).collect()
}

/// What a file, or all files of a directory, are like. What is not there says nothing.
pub(super) fn state(root: &Path) -> String {
    let (mut all, mut left) = (Vec::new(), vec![root.to_path_buf()]);
    while let Some(path) = left.pop() {
        // Within a directory links are not followed: they may lead up.
        let found = if path == root { path.metadata() } else { path.symlink_metadata() };
        let Ok(found) = found else { continue };
        if found.is_dir() {
            let entries = fs::read_dir(&path).into_iter().flatten().flatten();
            let counted = entries.filter(|entry| counts(&entry.file_name().to_string_lossy()));
            left.extend(counted.map(|entry| entry.path()));
        } else {
            let (len, s, ns) = (found.len(), found.mtime(), found.mtime_nsec());
            all.push(format!("{} {len} {s}.{ns:09}", path.display()));
        }
    }
    all.sort_unstable();
    all.join("\n")
}

pub(super) fn is_archive(name: &str) -> bool {
    ARCHIVES.iter().any(|end| name.ends_with(end))
}

/// The hash of a file of the job. Its time differs in each job, and says nothing.
pub(super) fn hash(path: &Path) -> String {
    let Ok(mut file) = fs::File::open(path).map(BufReader::new) else { return String::new() };
    let mut hash = Sha256::default();
    while let Ok(bytes @ [_, ..]) = file.fill_buf() {
        hash.update(bytes);
        let len = bytes.len();
        file.consume(len);
    }
    hex(&hash.finish())
}

/// The names and hashes of the packages that `--find-links` offers: a directory, or a page in one.
pub(super) fn of_links(path: &Path) -> String {
    let directory = if path.is_file() { path.parent().unwrap_or(path) } else { path };
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files =
        entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()));
    let offered = files.filter(|(name, file)| is_archive(name) || file == path);
    let mut all: Vec<String> = offered.map(|(name, it)| format!("{name} {}", hash(&it))).collect();
    all.sort_unstable();
    all.join("\n")
}

/// The `file:` URL of an absolute path.
pub(super) fn file_url(path: &Path) -> String {
    let escaped = path.as_os_str().as_encoded_bytes().iter().map(|&byte| match byte {
        b'/' | b'-' | b'_' | b'.' => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    format!("file://{}", escaped.collect::<String>())
}

/// The path of a URL without its percent escapes.
pub(super) fn decoded(path: &str) -> String {
    let mut parts = path.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => bytes.extend([byte].into_iter().chain(part[2..].bytes())),
            None => bytes.extend("%".bytes().chain(part.bytes())),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Whether a name is of the source, and not of what a build or a tool has left there.
fn counts(name: &str) -> bool {
    let is_left = name.starts_with('.') || name.ends_with(".egg-info");
    !is_left && !matches!(name, "build" | "__pycache__")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_changes_in_a_library_counts_and_what_builds_leave_does_not() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        fs::create_dir_all(at("mylib")).unwrap();
        fs::write(at("mylib/a.py"), "1").unwrap();
        std::os::unix::fs::symlink("..", at("mylib/up")).unwrap();
        let before = state(place.path());
        for left in ["build", "mylib.egg-info", "mylib/__pycache__", ".git"] {
            fs::create_dir(at(left)).unwrap();
            fs::write(at(left).join("x"), "").unwrap();
        }
        assert_eq!(state(place.path()), before);
        fs::write(at("mylib/a.py"), "22").unwrap();
        assert_ne!(state(place.path()), before);
        assert_eq!(state(Path::new("/nowhere/mylib")), "");
    }
}
