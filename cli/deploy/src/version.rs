//! The version of a `yard` program.

use std::fmt;

/// What `yard --version` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    /// The major, minor and patch numbers.
    pub(crate) numbers: [u32; 3],
    /// The highest feature level that the program supports.
    pub(crate) feature_level: u32,
}

impl Version {
    /// Parses a line such as `yard 0.10.0 (feature level 17, data format 18)`.
    pub(crate) fn parse(text: &str) -> Option<Version> {
        let (version, details) = text.trim().strip_prefix("yard ")?.split_once(' ')?;
        let mut numbers = version.split(['.', '-', '+']).map(|number| number.parse().ok());
        let numbers = [numbers.next()??, numbers.next()??, numbers.next()??];
        let (feature_level, _) = details.strip_prefix("(feature level ")?.split_once(',')?;
        Some(Version { numbers, feature_level: feature_level.parse().ok()? })
    }

    /// Whether this version deletes only its own files from a data directory, and can list them.
    pub(crate) fn spares_foreign_files(self) -> bool {
        self.numbers >= [0, 21, 0]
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
        assert_eq!(Version::parse("Segmentation fault"), None);
    }
}
