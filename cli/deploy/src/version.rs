//! The version of a `yard` program.

use std::fmt;
use yard_common::version::{check_peer, parse_version};

/// What `yard --version` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    /// The major, minor and patch numbers.
    pub(crate) numbers: [u32; 3],
    /// The highest feature level that the program supports; 0 if it prints none.
    pub(crate) feature_level: u32,
}

impl Version {
    /// Parses a line such as `yard 0.10.0 (feature level 17, data format 18)`.
    pub(crate) fn parse(text: &str) -> Option<Version> {
        let text = text.trim().strip_prefix("yard ")?;
        let (version, details) = text.split_once(" (feature level ").unwrap_or((text, "0,"));
        let feature_level = details.split_once(',')?.0.parse().ok()?;
        Some(Version { numbers: parse_version(version)?, feature_level })
    }

    /// Whether this version can run next to the current one.
    pub(crate) fn is_supported(self) -> bool {
        check_peer("program", &self.to_string()).is_ok()
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.numbers;
        write!(formatter, "{major}.{minor}.{patch}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_their_numbers() {
        let old = Version::parse("yard 0.9.0 (feature level 16, data format 17)\n").unwrap();
        let new = Version::parse("yard 0.10.0-rc1 (feature level 17, data format 18)").unwrap();
        assert!(old < new);
        assert_eq!((new.to_string().as_str(), new.feature_level), ("0.10.0", 17));
        assert!(Version::parse("yard 0.2.0").is_some_and(|first| first < old));
        assert_eq!(Version::parse("Segmentation fault"), None);
    }
}
