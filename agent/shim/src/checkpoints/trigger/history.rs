//! The saves of one node: the newest, and which files the earlier ones had. A snapshot includes
//! this history, so that a resumed attempt recognizes an interrupted save from its first save on.

use crate::checkpoints::files::listing::Version;
use crate::checkpoints::files::{integrity, names};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use yard_common::save_name::save_number;

/// A slot is expected of a save if this many earlier saves all had it.
const SHAPES_MAX: usize = 8;

/// A file is no checkpoint if the job's saves have one that is this many times larger.
const SIDE_FILE_RATIO: u64 = 10;

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct History {
    /// The files of the newest save, by name.
    #[n(0)]
    pub(crate) save: BTreeMap<String, SavedFile>,
    /// The *shapes* of earlier saves, oldest first. A shape is the set of a save's slots.
    #[n(1)]
    pub(crate) shapes: Vec<BTreeSet<String>>,
    /// The slots of text files that change between saves.
    #[n(2)]
    pub(crate) log_slots: BTreeSet<String>,
    /// How many saves the training has made since it last started from the beginning.
    #[n(3)]
    pub(crate) save_count: u64,
    /// Unused. After a rollback, 0.26.0 cannot decode a snapshot without this field.
    #[n(4)]
    previous_lens: BTreeMap<String, u64>,
    /// The file to resume from of an earlier save, with its size, if the job writes it repeatedly.
    /// It takes precedence over the much smaller files that follow, such as scores.
    #[n(5)]
    earlier_model: Option<(String, u64)>,
}

#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(crate) struct SavedFile {
    #[n(0)]
    pub(crate) version: Version,
    #[n(1)]
    pub(crate) is_binary: bool,
    /// Which burst of the save wrote the file, counted from 0.
    #[n(2)]
    pub(crate) burst_index: u32,
}

/// How the newest save compares with the earlier ones.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// No earlier save is like it.
    Unknown,
    Complete,
    /// It lacks this slot.
    Lacks(String),
}

impl History {
    pub(crate) fn has_binary_save(&self) -> bool {
        self.save.values().any(|file| file.is_binary)
    }

    pub(crate) fn save_slots(&self) -> BTreeSet<String> {
        self.save.keys().map(|name| names::slot(name)).collect()
    }

    /// The slots that all recent saves had. Older saves that share none with them do not count.
    pub(crate) fn usual_slots(&self) -> BTreeSet<String> {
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
    pub(crate) fn forget(&mut self, slot: &str) {
        self.save.retain(|name, _| names::slot(name) != slot);
        for shape in &mut self.shapes {
            shape.remove(slot);
        }
    }

    /// If `written` repeats a slot of the newest save, and so begins the next save, records the
    /// shape of the newest save and returns true. Text decides only if there is no binary file.
    pub(crate) fn finish_save_if_repeated(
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

    pub(crate) fn begin_save(&mut self, files: BTreeMap<String, SavedFile>) {
        let recurs = |name: &str| {
            let slot = names::slot(name);
            self.earlier_model.as_ref().is_some_and(|(model, _)| names::slot(model) == slot)
                || self.shapes.iter().filter(|shape| shape.contains(&slot)).count() > 1
                || save_number(name).is_some() && integrity::has_model_extension(Path::new(name))
        };
        let model = self.resume_file(|_| true).filter(|(name, _)| recurs(name));
        self.earlier_model = model.map(|(name, len)| (name.into(), len));
        self.save = files;
    }

    /// Forgets the small files that the job wrote before its first save, such as its arguments. A
    /// resumed attempt writes them again, which must not count as its first save.
    pub(crate) fn forget_startup_files(&mut self) {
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

    pub(crate) fn compare(&self) -> Comparison {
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
    pub(crate) fn resume_path(&self, exists: impl Fn(&str) -> bool) -> Option<&str> {
        let (name, _) = self.resume_file(exists)?;
        if let Some(entry) = names::numbered_entry(name, false).filter(|entry| entry.name != name) {
            return Some(entry.name);
        }
        // TensorFlow restores `ckpt-2` from `ckpt-2.index` and `ckpt-2.data-*`, and CNTK restores
        // `model` from `model` and `model.ckp`.
        let mut stems = name.rmatch_indices('.').map(|(end, _)| &name[..end]);
        let is_prefix = |stem: &&str| {
            self.save.contains_key(*stem) || self.save.contains_key(&format!("{stem}.index"))
        };
        Some(stems.find(is_prefix).unwrap_or(name))
    }

    /// The file that decides [`History::resume_path`], and its size.
    pub(crate) fn resume_file(&self, exists: impl Fn(&str) -> bool) -> Option<(&str, u64)> {
        let has_binary = self.has_binary_save();
        let files =
            self.save.iter().filter(|(name, file)| exists(name) && file.is_binary == has_binary);
        let candidates = without_exported_models(files.collect());
        let files = || candidates.iter().copied();
        let (_, len_max) =
            files().map(|(name, file)| (!is_optimizer(name), file.version.len)).max()?;
        let (name, file) = files().max_by_key(|(name, file)| {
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
        let is_better =
            |(name, len): &&(String, u64)| exists(name) && len / SIDE_FILE_RATIO > len_max;
        let earlier_model = self.earlier_model.as_ref().filter(is_better);
        Some(earlier_model.map_or((name, file.version.len), |(name, len)| (name, *len)))
    }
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
