//! Symlink targets, as pure functions over paths.
//!
//! The target of a downloaded link has `..` only at its start, and no more of them than the link
//! has parent directories. Those are real directories, so no chain of such links can leave the
//! tree.

use super::split;
use std::path::{Path, PathBuf};

/// Returns the path that a link points to, relative to the root. Returns `None` if the target
/// leaves the root, or applies `..` to another symlink, which cannot be resolved lexically.
pub(super) fn destination(
    link: &str,
    target: &str,
    is_link: impl Fn(&str) -> bool,
) -> Option<String> {
    if target.starts_with('/') || target.contains('\0') {
        return None;
    }
    let mut path: Vec<&str> = parts(split(link).0).collect();
    for part in parts(target) {
        if part != ".." {
            path.push(part);
        } else if is_link(&path.join("/")) || path.pop().is_none() {
            return None;
        }
    }
    Some(path.join("/"))
}

/// Returns the target to write for a link to `destination_path`: `original` if that is safe and
/// resolves to the same path, or else the shortest relative path.
pub(super) fn target_text(link: &str, destination_path: &str, original: &str) -> String {
    let is_plain = !parts(original).skip_while(|part| *part == "..").any(|part| part == "..");
    if is_plain && destination(link, original, |_| false).as_deref() == Some(destination_path) {
        return original.to_string();
    }
    relative(Path::new(split(link).0), Path::new(destination_path)).to_string_lossy().into_owned()
}

/// Rewrites an absolute target below `root` as a relative one, for a link in `directory`, which
/// is relative to `root`. `None`: the target is not below `root`.
#[must_use]
pub fn relative_to_link(root: &Path, directory: &Path, target: &Path) -> Option<PathBuf> {
    let below_root = target.strip_prefix(root).ok().filter(|_| target.is_absolute())?;
    Some(relative(directory, below_root))
}

fn relative(directory: &Path, to: &Path) -> PathBuf {
    let directory: Vec<_> = directory.iter().filter(|part| *part != ".").collect();
    let common = directory.iter().zip(to).take_while(|(left, right)| **left == *right).count();
    let mut path: PathBuf = directory[common..].iter().map(|_| "..").collect();
    path.extend(to.iter().skip(common));
    if path.as_os_str().is_empty() { ".".into() } else { path }
}

/// The components of a path, without empty ones and `.`.
pub(super) fn parts(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.split('/').filter(|part| !matches!(*part, "" | "."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_has_a_destination_only_inside_the_root() {
        let resolve = |link, target| destination(link, target, |path| path == "here");
        assert_eq!(resolve("a/b/l", "../../blobs/x").as_deref(), Some("blobs/x"));
        assert_eq!(resolve("l", "d/../f").as_deref(), Some("f"));
        assert_eq!(resolve("a/l", "..").as_deref(), Some(""));
        for target in ["/etc/passwd", "..", "d/../../x", "here/.."] {
            assert_eq!(resolve("l", target), None, "{target}");
        }
    }

    #[test]
    fn written_targets_go_up_only_at_their_start() {
        assert_eq!(target_text("a/l", "f", "./../f"), "./../f");
        assert_eq!(target_text("a/l", "a/f", "d/../f"), "f");
        assert_eq!(target_text("n2/a/l", "a/f", "f"), "../../a/f");
    }

    #[test]
    fn absolute_targets_below_the_root_become_relative() {
        let rewrite =
            |target: &str| relative_to_link("/o/m".as_ref(), "a".as_ref(), target.as_ref());
        assert_eq!(rewrite("/o/m/w.pt"), Some("../w.pt".into()));
        assert_eq!(rewrite("/o/m/a"), Some(".".into()));
        assert_eq!((rewrite("/o/model/w.pt"), rewrite("w.pt")), (None, None));
    }
}
