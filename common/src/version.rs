//! The versions of the programs that this one works with, and the refusal of older ones.

use crate::id::FeatureLevel;
use thiserror::Error;

/// The last release. Older programs are refused, and only their stored data is still read.
pub const PEER_VERSION_MIN: &str = "0.26.0";
/// The highest feature level of [`PEER_VERSION_MIN`], and the lowest at which a cluster serves
/// requests. Lower levels occur only while a stored log is replayed.
pub const FEATURE_LEVEL_MIN: FeatureLevel = FeatureLevel(31);

/// A program is older than [`PEER_VERSION_MIN`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "the {peer} has version {version}, and the oldest supported one is {PEER_VERSION_MIN}; let \
     running jobs finish, and upgrade it with `yard deploy` or by replacing its `yard`"
)]
pub struct VersionTooOld {
    peer: &'static str,
    version: String,
}

/// Checks the version of a `peer`, such as "agent".
///
/// # Errors
/// If the version is too old, or is no version.
pub fn check_peer(peer: &'static str, version: &str) -> Result<(), VersionTooOld> {
    if parse_version(version) >= parse_version(PEER_VERSION_MIN) {
        return Ok(());
    }
    Err(VersionTooOld { peer, version: version.into() })
}

/// The major, minor and patch number of a version such as `0.5.0` or `0.5.0-rc1`.
#[must_use]
pub fn parse_version(version: &str) -> Option<[u32; 3]> {
    let mut numbers = version.split(['.', '-', '+']).map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_number() {
        assert!(parse_version("0.10.0") > parse_version("0.9.3-rc1"));
        assert_eq!(parse_version("0.9.3-rc1"), Some([0, 9, 3]));
        assert_eq!([parse_version(""), parse_version("0.5")], [None, None]);
    }

    #[test]
    fn only_the_last_release_and_later_versions_are_accepted() {
        for version in [PEER_VERSION_MIN, env!("CARGO_PKG_VERSION"), "0.100.0", "1.0.0-rc1"] {
            assert_eq!(check_peer("agent", version), Ok(()));
        }
        for version in ["0.25.9", "0.3.0", ""] {
            assert!(check_peer("agent", version).is_err(), "{version}");
        }
    }
}
