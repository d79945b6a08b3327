//! Checks of paths on machines: what to look for, and what was found.
//!
//! A coordinator tells each agent what to look for: what its pool needs, and what a job did not
//! find on some machine. The agent looks every few seconds and tells what changes.

use crate::detail::{self, Detail};
use minicbor::{Decode, Encode};
use std::fmt;
use yard_common::limits::{LOOK_PATH_BYTES_MAX, LOOKS_MAX};

/// Something to look for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PathCheck {
    /// An absolute path. What has no slash is a program, and looked for in the directories in which
    /// ranks look for theirs.
    #[n(0)]
    pub path: Box<str>,
    /// The unix account that looks: root may not see what lies in a home on a share; none: the
    /// agent's own.
    #[n(1)]
    pub login: Option<Box<str>>,
    /// Whether a file system must be mounted there.
    #[n(2)]
    pub mounted: bool,
    /// Which time it is asked: an answer to an earlier one says nothing of now.
    #[n(3)]
    pub nth: u64,
}

/// What a machine found.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PathResult {
    /// What it was to look for.
    #[n(0)]
    pub look: PathCheck,
    /// What is missing; none: it is there.
    #[n(1)]
    pub lack: Option<Lack>,
    /// Since when, by the machine's clock, in milliseconds since 1970. For people.
    #[n(2)]
    pub since_wall_ms: u64,
}

/// Something that a machine lacks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Lack {
    /// The path, or the first one above it that is missing or empty: nothing below it is there.
    #[n(0)]
    pub from: Box<str>,
    /// For people: `is empty`.
    #[n(1)]
    pub why: Box<str>,
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.from.trim_end_matches('/'), self.why)
    }
}

impl Lack {
    /// A path that is not there.
    #[must_use]
    pub fn of(path: &str) -> Lack {
        Lack { from: path.into(), why: "is not there".into() }
    }

    /// Whether this path is missing with it.
    #[must_use]
    pub fn covers(&self, path: &str) -> bool {
        let rest = path.strip_prefix(&*self.from);
        rest.is_some_and(|rest| {
            rest.is_empty() || rest.starts_with('/') || self.from.ends_with('/')
        })
    }
}

/// Checks what a machine found.
///
/// # Errors
/// What is wrong with it.
pub fn check_path_results(looked: &[PathResult]) -> Result<(), Detail> {
    if looked.len() > LOOKS_MAX {
        return Err(detail::too_many(looked.len(), LOOKS_MAX));
    }
    let is_long = |one: &PathResult| {
        let lack = one.lack.as_ref().map_or(0, |lack| lack.from.len().max(lack.why.len()));
        one.look.path.len().max(lack) > LOOK_PATH_BYTES_MAX
    };
    match looked.iter().any(is_long) {
        true => Err(detail::path_too_long(LOOK_PATH_BYTES_MAX)),
        false => Ok(()),
    }
}

/// Checks the paths that the machines of a pool must have mounted.
///
/// # Errors
/// What is wrong with them.
pub fn check_needs(needs: &[String]) -> Result<(), Detail> {
    if needs.len() > LOOKS_MAX / 4 {
        return Err(detail::too_many(needs.len(), LOOKS_MAX / 4));
    }
    for path in needs {
        let fits = path.len() <= LOOK_PATH_BYTES_MAX && !path.contains(['\0', '\n']);
        let parts = path.strip_prefix('/').map(|rest| rest.split('/'));
        let plain = parts.is_some_and(|mut all| all.all(|one| !matches!(one, "" | "." | "..")));
        if !fits || !plain {
            let shown = detail::quote(path, 80);
            return Err(detail::invalid_mount_path(shown));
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
    fn what_is_missing_takes_along_what_is_below_it() {
        let share = Lack::of("/share");
        assert!(share.covers("/share") && share.covers("/share/ann/run"));
        assert!(!share.covers("/shared") && !share.covers("/"));
        assert!(Lack::of("train").covers("train") && !Lack::of("train").covers("trainer"));
    }

    #[test]
    fn needs_are_mounts() {
        let check = |paths: &[&str]| {
            check_needs(&paths.iter().map(|path| (*path).to_string()).collect::<Vec<_>>())
        };
        assert_eq!(check(&["/home", "/share/data"]), Ok(()));
        for bad in [&["share"][..], &["/"], &["/a/"], &["/a/../b"], &["/b", "/a"], &["/a", "/a"]] {
            assert!(check(bad).is_err(), "{bad:?}");
        }
    }
}
