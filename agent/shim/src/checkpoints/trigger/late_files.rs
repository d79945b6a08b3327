//! *Late files*: those that a job writes after a save, such as the result of an evaluation or the
//! shard of a slower rank. A resumed job does not write them again, so they need a further copy of
//! the same save.

use super::tracker::QUIET_MS;
use crate::checkpoints::files::integrity;
use crate::checkpoints::files::listing::Entry;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use yard_core::checkpoints::SAVE_PAUSE_MS_MAX;

/// The files of the last capture, and the changes since. A *key* stands for a name and a version.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct LateFiles {
    #[n(0)]
    captured_keys: BTreeSet<u64>,
    /// When each of the other files was first seen.
    #[n(1)]
    seen_at_ms: BTreeMap<u64, u64>,
    /// The save of the last capture, and how many further copies it has had.
    #[n(2)]
    copies: (u64, u32),
}

impl LateFiles {
    /// Records that a copy of the save with this number has these files.
    pub(crate) fn record_capture(&mut self, save: u64, keys: BTreeSet<u64>) {
        self.captured_keys = keys;
        self.copies = (save, if save == self.copies.0 { self.copies.1 + 1 } else { 0 });
    }

    pub(crate) fn is_late(&self, name: &str, entry: &Entry) -> bool {
        !self.captured_keys.contains(&key_of(name, entry))
    }

    /// Whether the late `files` need a copy now. One that is a model, or for which `is_urgent` is
    /// true, does when it is quiet. Others wait longer with each copy, so that a log causes few.
    pub(crate) fn are_due(
        &mut self,
        files: &[(&String, &Entry)],
        is_urgent: impl Fn(&str) -> bool,
        (now_ms, has_exited): (u64, bool),
    ) -> bool {
        let keys = files.iter().map(|(name, entry)| key_of(name, entry));
        let seen_at_ms = |key| self.seen_at_ms.get(&key).copied().unwrap_or(now_ms);
        self.seen_at_ms = keys.map(|key| (key, seen_at_ms(key))).collect();
        let quiet_ms = |name: &str, entry: &Entry| {
            now_ms.saturating_sub(self.seen_at_ms[&key_of(name, entry)])
        };
        let is_model = |name: &str| integrity::has_model_extension(Path::new(name));
        let longer_ms = QUIET_MS << self.copies.1.saturating_sub(2).min(16);
        let is_quiet = |&(name, entry): &(&String, &Entry)| {
            quiet_ms(name, entry)
                >= if is_model(name) || is_urgent(name) { QUIET_MS } else { longer_ms }
        };
        // The job, or its exit, may be in the middle of a write.
        let is_whole = |&(name, entry): &(&String, &Entry)| {
            let quiet_ms = quiet_ms(name, entry);
            quiet_ms >= SAVE_PAUSE_MS_MAX
                || integrity::is_complete(&entry.path()).unwrap_or(false)
                    && (quiet_ms >= QUIET_MS
                        || !is_model(name)
                        || integrity::shows_its_end(&entry.path()))
        };
        files.iter().any(|file| has_exited || is_quiet(file)) && files.iter().all(is_whole)
    }
}

/// Another program version may hash differently, which only causes one more copy.
pub(crate) fn key_of(name: &str, entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    (name, entry.version).hash(&mut hasher);
    hasher.finish()
}
