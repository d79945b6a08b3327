//! Finds the files that match a pattern with `*`, `?`, `[a-z]` and `**`, sorted within each
//! directory. Like a shell, wildcards match no hidden names, and `**` follows no symlinks.

use super::cannot;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub(super) const WILDCARDS: [char; 3] = ['*', '?', '['];

/// One search of a directory tree.
pub(super) struct Glob<'a> {
    /// The pattern, by path component.
    pub(super) pattern: Vec<&'a str>,
    /// A directory that is left out, as a canonical path.
    pub(super) excluded: PathBuf,
    /// The hidden entries, special files and symlinks to directories that were left out.
    pub(super) skipped: u64,
    /// Called with each matching file.
    pub(super) on_match: &'a mut dyn FnMut(&Path) -> io::Result<()>,
}

impl Glob<'_> {
    /// Searches a directory whose entries may match the components at these positions. Each
    /// directory is read once, so no file is found twice.
    pub(super) fn search(
        &mut self,
        directory: &Path,
        mut positions: BTreeSet<usize>,
    ) -> io::Result<()> {
        for (position, part) in self.pattern.iter().enumerate() {
            if *part == "**" && positions.contains(&position) {
                positions.insert(position + 1);
            }
        }
        let listing = fs::read_dir(Path::new(".").join(directory)).and_then(|entries| {
            entries
                .map(|entry| entry.and_then(|entry| Ok((entry.file_name(), entry.file_type()?))))
                .collect()
        });
        let mut entries: Vec<_> = listing.map_err(cannot("list", directory))?;
        entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        for (name, kind) in entries {
            let path = directory.join(&name);
            let name = name.to_string_lossy();
            let is_directory = kind.is_dir() || kind.is_symlink() && path.is_dir();
            let mut next = BTreeSet::new();
            let mut is_skipped = false;
            for &position in &positions {
                let Some(&part) = self.pattern.get(position).filter(|part| matches(part, &name))
                else {
                    continue;
                };
                let after = position + usize::from(part != "**");
                let is_usable = (!name.starts_with('.') || part.starts_with('.'))
                    && (kind.is_file() || kind.is_dir() || kind.is_symlink() && part != "**");
                if is_directory == (after < self.pattern.len()) {
                    is_skipped |= !is_usable;
                    next.extend(is_usable.then_some(after));
                }
            }
            if next.is_empty() {
                self.skipped += u64::from(is_skipped);
            } else if !is_directory {
                (self.on_match)(&path)?;
            } else if fs::canonicalize(&path)? != self.excluded {
                self.search(&path, next)?;
            }
        }
        Ok(())
    }
}

/// Whether a name matches one component of a pattern.
pub(super) fn matches(mut pattern: &str, mut name: &str) -> bool {
    // After a mismatch, the last star takes one more character.
    let mut star = None;
    while let Some(c) = name.chars().next() {
        if let Some(rest) = pattern.strip_prefix('*') {
            (pattern, star) = (rest, Some((rest, name)));
        } else if let Some(rest) = match_one(pattern, c) {
            (pattern, name) = (rest, &name[c.len_utf8()..]);
        } else {
            let Some((rest, from)) = star else { return false };
            (pattern, name) = (rest, &from[from.ceil_char_boundary(1)..]);
            star = Some((pattern, name));
        }
    }
    pattern.bytes().all(|byte| byte == b'*')
}

/// If the first element of a pattern matches `c`, returns the rest of the pattern.
fn match_one(pattern: &str, c: char) -> Option<&str> {
    let Some((class, rest)) = pattern.strip_prefix('[').and_then(|tail| tail.split_once(']'))
    else {
        return pattern.strip_prefix(['?', c]);
    };
    let negated = class.strip_prefix(['!', '^']);
    let mut members = negated.unwrap_or(class).chars();
    let mut is_member = false;
    while let Some(low) = members.next() {
        let is_range = members.as_str().len() > 1 && members.as_str().starts_with('-');
        is_member |= (low..=if is_range { members.nth(1)? } else { low }).contains(&c);
    }
    (is_member != negated.is_some()).then_some(rest)
}
