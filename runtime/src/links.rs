//! Resolves and rewrites symlink targets, with pure functions over paths.
//!
//! The target of a downloaded link has `..` components only at its start, and no more of them than
//! the link has parent directories. Those parents are real directories, so no chain of such links
//! can leave the downloaded tree.

use std::path::{Path, PathBuf};

/// Returns the path that a link points to, relative to the root of the remote directory. Returns
/// `None` if the target leaves that root. Also returns `None` if a `..` in the target comes right
/// after another symlink, since that cannot be resolved from the text alone.
pub(crate) fn resolve_target(
    link_path: &str,
    target: &str,
    is_link: impl Fn(&str) -> bool,
) -> Option<String> {
    if target.starts_with('/') || target.contains('\0') {
        return None;
    }
    let (link_directory, _) = split_parent(link_path);
    let mut resolved_components: Vec<&str> = path_components(link_directory).collect();
    for component in path_components(target) {
        if component != ".." {
            resolved_components.push(component);
        } else if is_link(&resolved_components.join("/")) || resolved_components.pop().is_none() {
            return None;
        }
    }
    Some(resolved_components.join("/"))
}

/// Returns the target to write for a link that must resolve to `resolved_path`. This is
/// `original_target` if it has `..` only at its start and resolves to that path, and otherwise the
/// shortest relative path.
pub(crate) fn safe_target(link_path: &str, resolved_path: &str, original_target: &str) -> String {
    let has_inner_dot_dot = path_components(original_target)
        .skip_while(|component| *component == "..")
        .any(|component| component == "..");
    if !has_inner_dot_dot
        && resolve_target(link_path, original_target, |_| false).as_deref() == Some(resolved_path)
    {
        return original_target.to_string();
    }
    let (link_directory, _) = split_parent(link_path);
    path_between(Path::new(link_directory), Path::new(resolved_path)).to_string_lossy().into_owned()
}

/// Rewrites an absolute `target` below `root` as a path relative to `directory`, the link's parent.
/// `directory` is itself relative to `root`. Returns `None` if the target is not an absolute path
/// below `root`.
#[must_use]
pub fn make_target_relative(root: &Path, directory: &Path, target: &Path) -> Option<PathBuf> {
    let below_root = target.strip_prefix(root).ok().filter(|_| target.is_absolute())?;
    Some(path_between(directory, below_root))
}

/// Returns the relative path that leads from `directory` to `target`.
fn path_between(directory: &Path, target: &Path) -> PathBuf {
    let directory: Vec<_> = directory.iter().filter(|component| *component != ".").collect();
    let common_len =
        directory.iter().zip(target).take_while(|(left, right)| **left == *right).count();
    let mut path: PathBuf = directory[common_len..].iter().map(|_| "..").collect();
    path.extend(target.iter().skip(common_len));
    if path.as_os_str().is_empty() { ".".into() } else { path }
}

/// The components of a path, without empty ones and `.`.
pub(crate) fn path_components(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.split('/').filter(|component| !matches!(*component, "" | "."))
}

/// Splits a path into its parent directory and its last component.
pub(crate) fn split_parent(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_resolves_only_inside_the_root() {
        let resolve = |link, target| resolve_target(link, target, |path| path == "here");
        assert_eq!(resolve("a/b/l", "../../blobs/x").as_deref(), Some("blobs/x"));
        assert_eq!(resolve("l", "d/../f").as_deref(), Some("f"));
        assert_eq!(resolve("a/l", "..").as_deref(), Some(""));
        for target in ["/etc/passwd", "..", "d/../../x", "here/.."] {
            assert_eq!(resolve("l", target), None, "{target}");
        }
    }

    #[test]
    fn written_targets_have_dot_dot_only_at_their_start() {
        assert_eq!(safe_target("a/l", "f", "./../f"), "./../f");
        assert_eq!(safe_target("a/l", "a/f", "d/../f"), "f");
        assert_eq!(safe_target("n2/a/l", "a/f", "f"), "../../a/f");
    }

    #[test]
    fn absolute_targets_below_the_root_become_relative() {
        let rewrite =
            |target: &str| make_target_relative("/o/m".as_ref(), "a".as_ref(), target.as_ref());
        assert_eq!(rewrite("/o/m/w.pt"), Some("../w.pt".into()));
        assert_eq!(rewrite("/o/m/a"), Some(".".into()));
        assert_eq!((rewrite("/o/model/w.pt"), rewrite("w.pt")), (None, None));
    }
}
