//! The saves of one node: the newest, and which files the earlier ones had. A snapshot includes
//! this history, so that a resumed attempt recognizes an interrupted save from its first save on.

use super::listing::Version;
use super::names;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};

/// A slot is expected of a save if this many earlier saves all had it.
const SHAPES_MAX: usize = 8;

/// The size of a smaller file may vary widely between saves.
const STEADY_BYTES_MIN: u64 = 4_096;

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(super) struct History {
    /// The files of the newest save, by name.
    #[n(0)]
    pub(super) save: BTreeMap<String, SavedFile>,
    /// The *shapes* of earlier saves, oldest first. A shape is the set of a save's slots.
    #[n(1)]
    pub(super) shapes: Vec<BTreeSet<String>>,
    /// The slots of text files that change between saves.
    #[n(2)]
    pub(super) log_slots: BTreeSet<String>,
    /// How many saves the training has made since it last started from the beginning.
    #[n(3)]
    pub(super) save_count: u64,
    /// The size of the largest file of each slot in the save before the newest.
    #[n(4)]
    previous_lens: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(super) struct SavedFile {
    #[n(0)]
    pub(super) version: Version,
    #[n(1)]
    pub(super) is_binary: bool,
    /// Which burst of the save wrote the file, counted from 0.
    #[n(2)]
    pub(super) burst_index: u32,
}

/// How the newest save compares with the earlier ones.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// No earlier save is like it.
    Unknown,
    Complete,
    /// It lacks this slot.
    Lacks(String),
}

impl History {
    pub(super) fn has_binary_save(&self) -> bool {
        self.save.values().any(|file| file.is_binary)
    }

    pub(super) fn save_slots(&self) -> BTreeSet<String> {
        self.save.keys().map(|name| names::slot(name)).collect()
    }

    /// The slots that all recent saves had. Older saves that share none with them do not count.
    pub(super) fn usual_slots(&self) -> BTreeSet<String> {
        let mut shapes = self.shapes.iter().rev();
        let mut usual = shapes.next().cloned().unwrap_or_default();
        for shape in shapes {
            if usual.is_disjoint(shape) {
                break;
            }
            usual.retain(|slot| shape.contains(slot));
        }
        usual
    }

    /// Removes a slot that has turned out to be a log's.
    pub(super) fn forget(&mut self, slot: &str) {
        self.save.retain(|name, _| names::slot(name) != slot);
        for shape in &mut self.shapes {
            shape.remove(slot);
        }
    }

    /// If `written` repeats a slot of the newest save, and so begins the next save, records the
    /// shape of the newest save and returns true. Text decides only if there is no binary file.
    pub(super) fn finish_save_if_repeated(
        &mut self,
        written: &BTreeMap<String, SavedFile>,
    ) -> bool {
        let has_binary = self.has_binary_save() || written.values().any(|file| file.is_binary);
        let deciding = written.iter().filter(|(_, file)| file.is_binary || !has_binary);
        let slots: BTreeSet<String> = deciding.map(|(name, _)| names::slot(name)).collect();
        let repeated = self.save.iter().filter(|(name, _)| slots.contains(&names::slot(name)));
        let Some(first_index) = repeated.map(|(_, file)| file.burst_index).min() else {
            return false;
        };
        // Earlier bursts wrote files that are written once, such as a configuration. A file that
        // has been renamed was a temporary one.
        let is_renamed = |name: &String, file: &SavedFile| {
            !written.contains_key(name) && written.values().any(|new| new.version == file.version)
        };
        let files = self.save.iter();
        let files =
            files.filter(|(name, file)| file.burst_index >= first_index && !is_renamed(name, file));
        self.shapes.push(files.map(|(name, _)| names::slot(name)).collect());
        self.shapes.drain(..self.shapes.len().saturating_sub(SHAPES_MAX));
        true
    }

    pub(super) fn begin_save(&mut self, files: BTreeMap<String, SavedFile>) {
        let previous = std::mem::replace(&mut self.save, files);
        self.previous_lens = largest_lens(&previous);
    }

    /// Forgets the small files that the job wrote before its first save, such as its arguments. A
    /// resumed attempt writes them again, which must not count as its first save.
    pub(super) fn forget_startup_files(&mut self) {
        let Some(largest) = self.save.values().max_by_key(|file| file.version.len).copied() else {
            return;
        };
        if self.shapes.is_empty() {
            self.save.retain(|_, file| {
                file.burst_index >= largest.burst_index
                    || file.version.len * 10 >= largest.version.len
            });
        }
    }

    /// A file of the newest save that is evidently cut short, since it is empty or a tenth smaller
    /// than before. If the ranks have exited, they may have been killed at any byte. `is_verified`
    /// is true for the files whose content shows that they are whole.
    pub(super) fn shrunken_file(
        &self,
        has_exited: bool,
        is_verified: impl Fn(&str) -> bool,
    ) -> Option<&String> {
        let lens = largest_lens(&self.save);
        let has_shrunk = |(name, file): &(&String, &SavedFile)| {
            let slot = names::slot(name);
            let len = lens[&slot];
            let previous_len = self.previous_lens.get(&slot).copied().unwrap_or(0);
            let is_much_smaller = previous_len >= STEADY_BYTES_MIN && len < previous_len / 10 * 9;
            // Orbax distributes its data over such files differently in each save.
            len < previous_len
                && !names::has_hash(name)
                && (len == 0
                    || file.is_binary && !is_verified(name) && (has_exited || is_much_smaller))
        };
        self.save.iter().find(has_shrunk).map(|(name, _)| name)
    }

    pub(super) fn compare(&self) -> Comparison {
        let (usual, slots) = (self.usual_slots(), self.save_slots());
        if usual.is_disjoint(&slots) {
            return Comparison::Unknown;
        }
        // Next to a file such as `last.ckpt`, programs number only their best saves.
        let has_last = self.save.iter().any(|(name, file)| file.is_binary && names::is_last(name));
        // A directory such as `checkpoint-500` is self-contained. Other files are exported models.
        let has_directory = slots.iter().any(|slot| slot.contains("checkpoint-*/"));
        let is_export = |slot: &str| {
            has_directory && !slot.contains('*') && !names::is_last(slot) && !is_optimizer(slot)
        };
        let is_optional = |slot: &str| {
            names::is_best(slot)
                || has_last && names::last_component(slot).contains('*')
                || is_export(slot)
        };
        let missing_slot = usual.difference(&slots).find(|slot| !is_optional(slot));
        missing_slot.map_or(Comparison::Complete, |slot| Comparison::Lacks(slot.clone()))
    }

    /// The file or directory of the newest save that a program is given to resume from. Only the
    /// files for which `exists` is true are considered.
    pub(super) fn resume_path(&self, exists: impl Fn(&str) -> bool) -> Option<&str> {
        let has_binary = self.has_binary_save();
        let files =
            self.save.iter().filter(|(name, file)| exists(name) && file.is_binary == has_binary);
        let candidates = without_exported_models(files.collect());
        let files = || candidates.iter().copied();
        let (_, len_max) =
            files().map(|(name, file)| (!is_optimizer(name), file.version.len)).max()?;
        let (name, _) = files().max_by_key(|(name, file)| {
            // Copies of one checkpoint differ slightly in size.
            let is_large = file.version.len >= len_max - len_max / 10;
            (
                !is_optimizer(name),
                is_large,
                !names::is_best(name),
                names::is_last(name),
                file.version.modified_ns,
            )
        })?;
        if let Some(entry) = names::numbered_entry(name, false).filter(|entry| entry.name != name) {
            return Some(entry.name);
        }
        // TensorFlow restores `ckpt-2` from `ckpt-2.index` and `ckpt-2.data-*`, and CNTK restores
        // `model` from `model` and `model.ckp`.
        let stem = name.rsplit_once('.').map(|(stem, _)| stem);
        let is_prefix = |stem: &&str| {
            self.save.contains_key(*stem) || self.save.contains_key(&format!("{stem}.index"))
        };
        Some(stem.filter(is_prefix).unwrap_or(name))
    }
}

fn largest_lens(files: &BTreeMap<String, SavedFile>) -> BTreeMap<String, u64> {
    let mut lens = BTreeMap::new();
    for (name, file) in files {
        let len: &mut u64 = lens.entry(names::slot(name)).or_default();
        *len = file.version.len.max(*len);
    }
    lens
}

fn is_optimizer(name: &str) -> bool {
    names::last_component(name).to_lowercase().contains("optim")
}

/// If a save has a numbered checkpoint, and no file such as `last.ckpt`, keeps only the numbered
/// files. The others, such as a final model, lack the state of the training.
fn without_exported_models<'a>(
    files: Vec<(&'a String, &'a SavedFile)>,
) -> Vec<(&'a String, &'a SavedFile)> {
    let entry_of = |name: &'a str| names::numbered_entry(name, false).map(|entry| entry.name);
    let numbered: Vec<_> =
        files.iter().copied().filter(|(name, _)| entry_of(name).is_some()).collect();
    let len_max = files.iter().map(|(_, file)| file.version.len).max().unwrap_or(0);
    // Small numbered files may be predictions instead.
    let is_large = numbered.iter().map(|(_, file)| file.version.len).sum::<u64>() >= len_max / 2;
    let is_named_checkpoint = numbered.iter().filter_map(|(name, _)| entry_of(name)).any(|entry| {
        ["checkpoint", "ckpt"].iter().any(|word| names::last_component(entry).starts_with(word))
    });
    let has_last = files.iter().any(|(name, _)| names::is_last(name));
    let has_only_best = numbered.iter().all(|(name, _)| names::is_best(name));
    if (is_large || is_named_checkpoint) && !has_last && !has_only_best { numbered } else { files }
}
