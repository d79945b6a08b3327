//! Chooses the numbered saves that a snapshot omits if the job sets `checkpoint.keep`.

use super::files::integrity;
use super::files::listing::{Entry, Kind};
use super::files::names::{self, NumberedEntry, mentions};
use super::files::pickle_prefix::PicklePrefix;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use yard_common::save_name::save_number;

/// How much of a text file is searched for the names of saves.
const REFERENCE_BYTES_MAX: u64 = 4 * 1024;

/// The saves of one series by their counters, each with its modification time and its entries.
type Saves<'a> = BTreeMap<Vec<u64>, (i64, Vec<NumberedEntry<'a>>)>;

/// A state file that the node would capture.
pub(super) struct Candidate<'a> {
    pub(super) name: &'a str,
    pub(super) entry: &'a Entry,
    pub(super) is_binary: bool,
}

/// The names of the files and directories to omit. Of each series, a snapshot keeps the newest
/// saves, and those that a kept file refers to: the best one, and the target of a pointer file or a
/// symlink.
pub(super) fn omitted_entries(files: &[Candidate<'_>], keep_count: u32) -> BTreeSet<String> {
    let entry_of = |name| names::numbered_entry(name, /* accepts_any_number */ true);
    // Numbered text next to binary saves holds results, such as those of each evaluation.
    let has_binary = files.iter().any(|file| file.is_binary);
    let mut series: BTreeMap<String, Saves<'_>> = BTreeMap::new();
    for file in files.iter().filter(|file| file.is_binary == has_binary) {
        let Some(entry) = entry_of(file.name) else { continue };
        let saves = series.entry(entry.series.clone()).or_default();
        let (modified_ns, entries) = saves.entry(entry.counters.clone()).or_default();
        *modified_ns = file.entry.version.modified_ns.max(*modified_ns);
        entries.push(entry);
    }
    let mut old_entries = BTreeMap::new();
    for saves in series.values() {
        let mut saves: Vec<_> = saves.iter().collect();
        saves.sort_by_key(|(counters, (modified_ns, _))| (*modified_ns, *counters));
        let old_saves = saves.iter().rev().skip(keep_count as usize);
        let entries = old_saves.flat_map(|(_, (_, entries))| entries);
        old_entries.extend(entries.map(|entry| (entry.name, entry.stem)));
    }
    for file in files {
        if old_entries.is_empty() {
            break;
        }
        let is_old = entry_of(file.name).is_some_and(|entry| old_entries.contains_key(entry.name));
        if let Some(text) = references_of(file).filter(|_| !is_old) {
            // A pointer file may have only the number.
            let number = text.trim().parse::<u64>().ok();
            let has_number = |stem: &str| number.is_some() && save_number(stem) == number;
            old_entries.retain(|_, stem| !mentions(&text, stem) && !has_number(stem));
        }
    }
    old_entries.into_keys().map(String::from).collect()
}

/// The text in which a file may name other saves.
fn references_of(file: &Candidate<'_>) -> Option<String> {
    let path = file.entry.path();
    match &file.entry.kind {
        Kind::Link(target) => Some(target.clone()),
        Kind::File if !file.is_binary => {
            let mut bytes = Vec::new();
            let opened = integrity::open_nonblocking(&path).ok()?;
            opened.take(REFERENCE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
            Some(String::from_utf8_lossy(&bytes).into())
        }
        // Lightning records the path of its best checkpoint in every other.
        Kind::File if file.name.ends_with(".ckpt") || file.name.ends_with(".ckpt/meta.pt") => {
            PicklePrefix::read(&path).ok()?.find_string("best_model_path")
        }
        Kind::File | Kind::Directory => None,
    }
}
