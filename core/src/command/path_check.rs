//! Path checks on nodes, and their results.
//!
//! The leader sends each agent the paths to check: those that its pool requires, and those that a
//! job did not find on some node. The agent checks them every few seconds and reports changes.

use crate::detail::{self, Detail};
use minicbor::{Decode, Encode};
use std::fmt;
use yard_common::limits::{PATH_CHECK_PATH_BYTES_MAX, PATH_CHECKS_MAX};

/// A request to check that a path exists, and optionally that a file system is mounted there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PathCheck {
    /// An absolute path, or a program name without a slash. A program is searched for in the same
    /// directories as the ranks' programs.
    #[n(0)]
    pub path: Box<str>,
    /// The login name of the Unix account that runs the check; `None` for the agent's own account.
    /// A job's account is needed where root has no access, such as to a home directory on a network
    /// share.
    #[n(1)]
    pub login: Option<Box<str>>,
    /// Whether a file system must be mounted at the path.
    #[n(2)]
    pub must_be_mounted: bool,
    /// A sequence number that distinguishes repeated checks of a path, so that the result of an
    /// earlier one is ignored.
    #[n(3)]
    pub sequence: u64,
}

/// The result of a path check.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PathResult {
    /// The check that was requested.
    #[n(0)]
    pub check: PathCheck,
    /// The path that is absent; `None` if the check passed.
    #[n(1)]
    pub absent_path: Option<AbsentPath>,
    /// When the check first had this result, by the node's clock, in milliseconds since 1970. For
    /// display only.
    #[n(2)]
    pub since_wall_ms: u64,
}

/// The cause of a failed path check: a path that is absent on a node, or an empty directory.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AbsentPath {
    /// The checked path, or an ancestor of it that is absent or empty. Everything below this path
    /// counts as absent.
    #[n(0)]
    pub path: Box<str>,
    /// A human-readable explanation, such as `is empty`.
    #[n(1)]
    pub reason: Box<str>,
}

impl fmt::Display for AbsentPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.path.trim_end_matches('/'), self.reason)
    }
}

impl AbsentPath {
    /// Describes a path that does not exist.
    #[must_use]
    pub fn not_found(path: &str) -> AbsentPath {
        AbsentPath { path: path.into(), reason: "is not there".into() }
    }

    /// Whether `path` is the absent path or is below it.
    #[must_use]
    pub fn covers(&self, path: &str) -> bool {
        let suffix = path.strip_prefix(&*self.path);
        suffix.is_some_and(|suffix| {
            suffix.is_empty() || suffix.starts_with('/') || self.path.ends_with('/')
        })
    }
}

/// Validates the path results that an agent reports.
///
/// # Errors
/// If there are too many results, or a text is too long.
pub fn validate_path_results(results: &[PathResult]) -> Result<(), Detail> {
    if results.len() > PATH_CHECKS_MAX {
        return Err(detail::too_many(results.len(), PATH_CHECKS_MAX));
    }
    let is_too_long = |result: &PathResult| {
        let absent_text_len = result
            .absent_path
            .as_ref()
            .map_or(0, |absent_path| absent_path.path.len().max(absent_path.reason.len()));
        result.check.path.len().max(absent_text_len) > PATH_CHECK_PATH_BYTES_MAX
    };
    if results.iter().any(is_too_long) {
        return Err(detail::path_too_long(PATH_CHECK_PATH_BYTES_MAX));
    }
    Ok(())
}

/// Validates the paths that a pool requires to be mounted on its nodes.
///
/// # Errors
/// If there are too many paths, one is too long or not a normalized absolute path, or they are not
/// strictly sorted.
pub fn validate_required_mounts(paths: &[String]) -> Result<(), Detail> {
    // Each required path uses one of a node's path checks. Leave most of them for the paths that
    // jobs do not find.
    let paths_max = PATH_CHECKS_MAX / 4;
    if paths.len() > paths_max {
        return Err(detail::too_many(paths.len(), paths_max));
    }
    for path in paths {
        let is_valid_text = path.len() <= PATH_CHECK_PATH_BYTES_MAX && !path.contains(['\0', '\n']);
        let components = path.strip_prefix('/').map(|rest| rest.split('/'));
        let is_normalized = components.is_some_and(|mut components| {
            components.all(|component| !matches!(component, "" | "." | ".."))
        });
        if !is_valid_text || !is_normalized {
            let quoted_path = detail::quote(path, detail::QUOTED_CHARS_MAX);
            return Err(detail::invalid_mount_path(quoted_path));
        }
    }
    if !paths.is_sorted_by(|left, right| left < right) {
        return Err(detail::paths_unsorted());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absent_path_covers_the_paths_below_it() {
        let absent_path = AbsentPath::not_found("/share");
        assert!(absent_path.covers("/share") && absent_path.covers("/share/ann/run"));
        assert!(!absent_path.covers("/shared") && !absent_path.covers("/"));
        assert!(
            AbsentPath::not_found("train").covers("train")
                && !AbsentPath::not_found("train").covers("trainer")
        );
    }

    #[test]
    fn required_mounts_must_be_normalized_absolute_and_sorted() {
        let validate = |paths: &[&str]| {
            validate_required_mounts(
                &paths.iter().map(|path| (*path).to_string()).collect::<Vec<_>>(),
            )
        };
        assert_eq!(validate(&["/home", "/share/data"]), Ok(()));
        for invalid_paths in
            [&["share"][..], &["/"], &["/a/"], &["/a/../b"], &["/b", "/a"], &["/a", "/a"]]
        {
            assert!(validate(invalid_paths).is_err(), "{invalid_paths:?}");
        }
    }
}
