//! Path checks on nodes, and their results.
//!
//! The leader sends each agent the paths to check: those that its pool requires, and those that a
//! job did not find on some node. The agent checks them every few seconds and reports changes.

use crate::detail::{self, Detail};
use minicbor::{Decode, Encode};
use std::fmt;
use yard_common::limits::{LOOK_PATH_BYTES_MAX, LOOKS_MAX};

/// A request to check that a path exists.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PathCheck {
    /// An absolute path, or a program name without a slash, which is searched in the same
    /// directories as the ranks' programs.
    #[n(0)]
    pub path: Box<str>,
    /// The Unix account that runs the check; `None` for the agent's own. Root may have no access to
    /// a home directory on a network share.
    #[n(1)]
    pub login: Option<Box<str>>,
    /// Whether a file system must be mounted at the path.
    #[n(2)]
    pub mounted: bool,
    /// Distinguishes repeated checks of a path, so that the result of an earlier one is ignored.
    #[n(3)]
    pub nth: u64,
}

/// The result of a path check.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PathResult {
    /// The check that was requested.
    #[n(0)]
    pub look: PathCheck,
    /// What is missing; `None` if the path exists.
    #[n(1)]
    pub lack: Option<Lack>,
    /// Since when the result has held, by the node's clock, in milliseconds since 1970. For display
    /// only.
    #[n(2)]
    pub since_wall_ms: u64,
}

/// A path that is missing on a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Lack {
    /// The checked path, or its first ancestor that is missing or empty. Everything below it is
    /// missing too.
    #[n(0)]
    pub from: Box<str>,
    /// A human-readable explanation, such as `is empty`.
    #[n(1)]
    pub why: Box<str>,
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.from.trim_end_matches('/'), self.why)
    }
}

impl Lack {
    /// Describes a path that does not exist.
    #[must_use]
    pub fn of(path: &str) -> Lack {
        Lack { from: path.into(), why: "is not there".into() }
    }

    /// Whether `path` is the missing path or is below it.
    #[must_use]
    pub fn covers(&self, path: &str) -> bool {
        let rest = path.strip_prefix(&*self.from);
        rest.is_some_and(|rest| {
            rest.is_empty() || rest.starts_with('/') || self.from.ends_with('/')
        })
    }
}

/// Validates the path results that an agent reports.
///
/// # Errors
/// If there are too many results, or a text is too long.
pub fn check_path_results(results: &[PathResult]) -> Result<(), Detail> {
    if results.len() > LOOKS_MAX {
        return Err(detail::too_many(results.len(), LOOKS_MAX));
    }
    let is_too_long = |result: &PathResult| {
        let lack_len = result.lack.as_ref().map_or(0, |lack| lack.from.len().max(lack.why.len()));
        result.look.path.len().max(lack_len) > LOOK_PATH_BYTES_MAX
    };
    if results.iter().any(is_too_long) {
        return Err(detail::path_too_long(LOOK_PATH_BYTES_MAX));
    }
    Ok(())
}

/// Validates the paths that a pool requires to be mounted on its nodes.
///
/// # Errors
/// If there are too many paths, one is too long or not a normalized absolute path, or they are not
/// strictly sorted.
pub fn check_needs(needs: &[String]) -> Result<(), Detail> {
    if needs.len() > LOOKS_MAX / 4 {
        return Err(detail::too_many(needs.len(), LOOKS_MAX / 4));
    }
    for path in needs {
        let is_valid_text = path.len() <= LOOK_PATH_BYTES_MAX && !path.contains(['\0', '\n']);
        let parts = path.strip_prefix('/').map(|rest| rest.split('/'));
        let is_normalized =
            parts.is_some_and(|mut parts| parts.all(|part| !matches!(part, "" | "." | "..")));
        if !is_valid_text || !is_normalized {
            let quoted = detail::quote(path, 80);
            return Err(detail::invalid_mount_path(quoted));
        }
    }
    if !needs.is_sorted_by(|a, b| a < b) {
        return Err(detail::paths_unsorted());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_path_covers_the_paths_below_it() {
        let share = Lack::of("/share");
        assert!(share.covers("/share") && share.covers("/share/ann/run"));
        assert!(!share.covers("/shared") && !share.covers("/"));
        assert!(Lack::of("train").covers("train") && !Lack::of("train").covers("trainer"));
    }

    #[test]
    fn required_mounts_must_be_normalized_absolute_and_sorted() {
        let check = |paths: &[&str]| {
            check_needs(&paths.iter().map(|path| (*path).to_string()).collect::<Vec<_>>())
        };
        assert_eq!(check(&["/home", "/share/data"]), Ok(()));
        for bad in [&["share"][..], &["/"], &["/a/"], &["/a/../b"], &["/b", "/a"], &["/a", "/a"]] {
            assert!(check(bad).is_err(), "{bad:?}");
        }
    }
}
