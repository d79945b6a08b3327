//! Decides which files of a part go into which shared archive (docs/adr/checkpoints.md). This
//! module does no I/O.
//!
//! An archive is reused only while all of its files are unchanged, so the files of one should
//! change or disappear together. The rules:
//!
//! 1. An archive of the previous capture is reused if the part still has all of its files.
//! 2. A large file gets an archive of its own.
//! 3. The other files of a numbered save form a group.
//! 4. So do the remaining files that have not changed since the previous capture.
//!
//! Small groups, and those beyond the limit, stay in the part's own archive.

use crate::checkpoints::files::listing::Version;
use crate::checkpoints::files::names;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A smaller archive would cost more in requests and flushes than it saves.
const GROUP_BYTES_MIN: u64 = 1 << 20;

/// The files of one shared archive. Hard links have the same version, and so count once.
pub(crate) type Group = BTreeSet<Version>;

/// Returns at most `count_max` groups of `files`. `reusable` has the groups whose archives the node
/// still has, and `previous` all files of the previous capture.
pub(crate) fn choose_groups(
    files: &BTreeMap<Version, String>,
    reusable: &[Group],
    previous: &BTreeSet<Version>,
    count_max: usize,
) -> Vec<Group> {
    let is_intact = |group: &&Group| group.iter().all(|version| files.contains_key(version));
    let mut groups: Vec<Group> = reusable.iter().filter(is_intact).cloned().collect();
    let reused: Group = groups.iter().flatten().copied().collect();
    let mut saves: BTreeMap<&str, Group> = BTreeMap::new();
    for (version, name) in files.iter().filter(|(version, _)| !reused.contains(version)) {
        if version.len >= GROUP_BYTES_MIN {
            groups.push(Group::from([*version]));
        } else if let Some(save) = names::numbered_entry(name, false) {
            saves.entry(save.name).or_default().insert(*version);
        }
    }
    groups.extend(saves.into_values().filter(is_large));
    groups.sort_by_cached_key(|group| Reverse(size_of(group)));
    groups.truncate(count_max.saturating_sub(1));
    let grouped: Group = groups.iter().flatten().copied().collect();
    let is_stable = |version: &Version| previous.contains(version) && !grouped.contains(version);
    let stable: Group = files.keys().copied().filter(is_stable).collect();
    groups.extend(Some(stable).filter(|stable| is_large(stable) && count_max > 0));
    groups
}

fn size_of(group: &Group) -> u64 {
    group.iter().map(|version| version.len).sum()
}

fn is_large(group: &Group) -> bool {
    size_of(group) >= GROUP_BYTES_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Groups files, which are given as (inode, size in KiB, name), and returns their inodes.
    fn inodes_after(captures: &[&[(u64, u64, &str)]], count_max: usize) -> Vec<Vec<u64>> {
        let (mut groups, mut previous) = (Vec::new(), BTreeSet::new());
        for capture in captures {
            let version = |inode, kib: u64| Version { inode, len: kib << 10, modified_ns: 0 };
            let files =
                capture.iter().map(|(inode, kib, name)| (version(*inode, *kib), name.to_string()));
            let files: BTreeMap<Version, String> = files.collect();
            groups = choose_groups(&files, &groups, &previous, count_max);
            previous = files.into_keys().collect();
        }
        groups.iter().map(|group| group.iter().map(|version| version.inode).collect()).collect()
    }

    #[test]
    fn files_that_change_together_are_grouped() {
        let first = [
            (1, 4096, "last.pt"),
            (2, 900, "step-1/a"),
            (3, 900, "step-1/b"),
            (4, 600, "samples/a"),
            (5, 600, "samples/b"),
            (6, 1, "latest"),
        ];
        assert_eq!(inodes_after(&[&first], 9), [vec![1], vec![2, 3]]);
        let second =
            [(7, 4096, "last.pt"), first[1], first[2], first[3], first[4], (8, 1, "latest")];
        assert_eq!(inodes_after(&[&first, &second], 9), [vec![7], vec![2, 3], vec![4, 5]]);
    }

    #[test]
    fn unchanged_files_beyond_the_limit_share_one_archive() {
        let files = [(1, 5000, "a"), (2, 4000, "b"), (3, 3000, "c"), (4, 2000, "d")];
        assert_eq!(inodes_after(&[&files], 2), [vec![1]]);
        assert_eq!(inodes_after(&[&files, &files], 2), [vec![1], vec![2, 3, 4]]);
        assert_eq!(inodes_after(&[&files, &files, &files], 2), [vec![2, 3, 4], vec![1]]);
    }
}
