//! Decides which contents of a checkpoint a node downloads.

use std::collections::HashSet;
use yard_common::limits::SNAPSHOT_METADATA_PREFIX;
use yard_runtime::archive::{CHUNKED_BYTES_MIN, ContentId, Manifest};
use yard_runtime::digest::Hash;

/// With `restore: own`, the files of other nodes may add up to this fraction of the node's own.
const OTHER_FILES_DIVISOR: u64 = 10;

/// The contents that a node needs.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) contents: HashSet<Hash>,
    /// The files that the node does not get.
    pub(super) omitted_paths: Vec<String>,
}

/// Selects the content of each path from the first part that has it.
///
/// With `only_own`, the first part is the node's own, unless `has_own_part` is false. Of the
/// others, the node gets the smallest files, such as an index of all shards: all below 1 MiB, and
/// larger ones until they add up to a tenth of its own part.
pub(super) fn select(parts: &[&Manifest], only_own: bool, has_own_part: bool) -> Selection {
    let mut selection = Selection::default();
    let mut seen_paths = HashSet::new();
    let mut optional_files: Vec<(ContentId, &[u8])> = Vec::new();
    for (index, manifest) in parts.iter().enumerate() {
        let is_required = !only_own || has_own_part && index == 0;
        for (entry, content) in manifest.files().filter(|(entry, _)| seen_paths.insert(&entry.path))
        {
            let is_metadata = entry.path.starts_with(SNAPSHOT_METADATA_PREFIX.as_bytes())
                && !entry.path.contains(&b'/');
            if is_required || is_metadata || content.len < CHUNKED_BYTES_MIN {
                selection.contents.insert(content.sha256);
            } else {
                optional_files.push((content, &entry.path));
            }
        }
    }
    optional_files.sort_by_key(|(content, _)| content.len);
    let own_bytes = parts.first().filter(|_| has_own_part).map_or(0, |own| own.total_file_bytes());
    let mut remaining_bytes = own_bytes / OTHER_FILES_DIVISOR;
    for (content, path) in optional_files {
        if selection.contents.contains(&content.sha256) {
            continue;
        }
        if content.len <= remaining_bytes {
            remaining_bytes -= content.len;
            selection.contents.insert(content.sha256);
        } else {
            selection.omitted_paths.push(String::from_utf8_lossy(path).into());
        }
    }
    selection
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_runtime::archive::{Entry, EntryKind};

    /// A part whose files have these sizes in MiB. Files of one size are identical.
    fn part(files: &[(&str, u8)]) -> Manifest {
        let to_entry = |(path, mib): &(&str, u8)| {
            let content = ContentId { sha256: [*mib; 32], len: (u64::from(*mib) << 20).max(1) };
            Entry { path: (*path).into(), kind: EntryKind::File { content, executable: false } }
        };
        Manifest::new(files.iter().map(to_entry).collect()).unwrap()
    }

    #[test]
    fn own_omits_only_the_large_files_of_other_nodes() {
        let own = part(&[("shard-1", 100), ("state", 3)]);
        let other =
            part(&[("shard-0", 101), ("index", 9), ("config", 0), ("state", 4), ("ema", 100)]);
        let sizes_for = |only_own, has_own_part| {
            let selection = select(&[&own, &other], only_own, has_own_part);
            let mut sizes: Vec<u8> = selection.contents.iter().map(|hash| hash[0]).collect();
            sizes.sort_unstable();
            (sizes, selection.omitted_paths.len())
        };
        assert_eq!(sizes_for(false, true), (vec![0, 3, 9, 100, 101], 0));
        assert_eq!(sizes_for(true, true), (vec![0, 3, 9, 100], 1));
        assert_eq!(sizes_for(true, false), (vec![0], 5));
    }
}
