//! Finds the files that match a pattern with `*`, `?`, `[a-z]` and `**`, sorted within each
//! directory. As in a shell, wildcards match no hidden names, and `**` follows no symlinks.
//!
//! `globset` would list other files: its `?` and `[...]` match bytes rather than characters.

use super::error_context;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub(super) const WILDCARDS: [char; 3] = ['*', '?', '['];

/// The state of one scan of a directory tree for matching files.
pub(super) struct GlobScan<'a> {
    /// The pattern, split into its path components.
    pub(super) components: Vec<&'a str>,
    /// A directory that is not scanned, as a canonical path.
    pub(super) excluded_dir: PathBuf,
    /// The number of hidden entries and special files that were skipped.
    pub(super) skipped_count: u64,
    /// Called with each matching file.
    pub(super) on_match: &'a mut dyn FnMut(&Path) -> io::Result<()>,
}

impl GlobScan<'_> {
    /// Scans a directory and its subdirectories. `component_indexes` selects the pattern components
    /// that the directory's entries may match; with `**` there can be several. Each directory is
    /// read once, so no file is found twice.
    pub(super) fn scan_directory(
        &mut self,
        directory: &Path,
        mut component_indexes: BTreeSet<usize>,
    ) -> io::Result<()> {
        // `**` may match no directory at all, so the component after it applies here too.
        for (index, component) in self.components.iter().enumerate() {
            if *component == "**" && component_indexes.contains(&index) {
                component_indexes.insert(index + 1);
            }
        }
        let mut entries = list_directory(directory).map_err(error_context("list", directory))?;
        entries.sort_unstable_by(|(left_name, _), (right_name, _)| left_name.cmp(right_name));
        for (name, file_type) in entries {
            let path = directory.join(&name);
            let name = name.to_string_lossy();
            let is_directory = file_type.is_dir() || (file_type.is_symlink() && path.is_dir());
            let mut next_indexes = BTreeSet::new();
            let mut is_skipped = false;
            for &index in &component_indexes {
                let Some(&component) = self.components.get(index) else { continue };
                if !matches_component(component, &name) {
                    continue;
                }
                let is_recursive = component == "**";
                let next_index = if is_recursive { index } else { index + 1 };
                let is_hidden = name.starts_with('.') && !component.starts_with('.');
                let is_allowed_type = file_type.is_file()
                    || file_type.is_dir()
                    || (file_type.is_symlink() && !is_recursive);
                // Only a directory can match if components remain, and only a file if none do.
                let needs_directory = next_index < self.components.len();
                if is_directory != needs_directory {
                    continue;
                }
                if is_allowed_type && !is_hidden {
                    next_indexes.insert(next_index);
                } else {
                    is_skipped = true;
                }
            }
            if next_indexes.is_empty() && is_skipped && is_directory && !name.starts_with('.') {
                return Err(io::Error::other(format!(
                    "batch.items: {} is a symlink to a directory, which ** does not follow; use a \
                     pattern with * for each level, or a manifest",
                    path.display()
                )));
            } else if next_indexes.is_empty() {
                self.skipped_count += u64::from(is_skipped);
            } else if !is_directory {
                (self.on_match)(&path)?;
            } else if fs::canonicalize(&path)? != self.excluded_dir {
                self.scan_directory(&path, next_indexes)?;
            }
        }
        Ok(())
    }
}

/// The names and types of a directory's entries. An empty path stands for the working directory.
fn list_directory(directory: &Path) -> io::Result<Vec<(OsString, fs::FileType)>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(Path::new(".").join(directory))? {
        let entry = entry?;
        entries.push((entry.file_name(), entry.file_type()?));
    }
    Ok(entries)
}

/// Whether a name matches one component of a pattern.
pub(super) fn matches_component(mut pattern: &str, mut name: &str) -> bool {
    // The pattern after the last `*`, and the part of the name that this `*` has not consumed.
    let mut last_star = None;
    while let Some(character) = name.chars().next() {
        if let Some(pattern_after_star) = pattern.strip_prefix('*') {
            pattern = pattern_after_star;
            last_star = Some((pattern, name));
        } else if let Some(remaining_pattern) = match_character(pattern, character) {
            pattern = remaining_pattern;
            name = &name[character.len_utf8()..];
        } else {
            // Backtrack: the last `*` consumes one more character.
            let Some((pattern_after_star, name_after_star)) = last_star else { return false };
            pattern = pattern_after_star;
            name = &name_after_star[name_after_star.ceil_char_boundary(1)..];
            last_star = Some((pattern, name));
        }
    }
    pattern.bytes().all(|byte| byte == b'*')
}

/// If the first element of a pattern (a literal, `?` or a `[...]` class) matches `character`,
/// returns the rest of the pattern.
fn match_character(pattern: &str, character: char) -> Option<&str> {
    let Some((class, rest)) = pattern.strip_prefix('[').and_then(|tail| tail.split_once(']'))
    else {
        return pattern.strip_prefix(['?', character]);
    };
    let negated_class = class.strip_prefix(['!', '^']);
    let mut members = negated_class.unwrap_or(class).chars();
    let mut is_member = false;
    while let Some(low) = members.next() {
        let is_range = members.as_str().len() > 1 && members.as_str().starts_with('-');
        let high = if is_range { members.nth(1)? } else { low };
        is_member |= (low..=high).contains(&character);
    }
    (is_member != negated_class.is_some()).then_some(rest)
}
