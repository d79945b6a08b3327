//! The segments that copies share (docs/adr/storage.md). Each is a bundle of its own, without a
//! label, and is identified by its owner and its id.
//!
//! **Invariants.** A segment is deleted with the last copy that needs it, and never while an upload
//! relies on it. One that an interrupted upload has left stays for a while, so that the upload can
//! resume. A copy that lacks an intact segment counts as damaged.

use super::bundle_file::BundleFile;
use super::index::Index;
use std::sync::Arc;
use yard_common::id::PrincipalId;
use yard_runtime::archive::ContentId;
use yard_runtime::digest::Hash;

/// A segment that is stored or needed.
#[derive(Default)]
pub(super) struct SegmentEntry {
    bundle_number: Option<u64>,
    /// A damaged segment stays until it is replaced, since parts of it are readable.
    is_damaged: bool,
    /// How often the copies and the uploads in progress list the segment.
    reference_count: usize,
}

impl Index {
    pub(super) fn has_intact_segment(&self, owner: PrincipalId, id: Hash) -> bool {
        let entry = self.segments.get(&(owner, id));
        entry.is_some_and(|entry| entry.bundle_number.is_some() && !entry.is_damaged)
    }

    /// The file of a segment, even of a damaged one.
    pub(super) fn segment_file(&self, owner: PrincipalId, id: Hash) -> Option<&Arc<BundleFile>> {
        let number = self.segments.get(&(owner, id))?.bundle_number?;
        Some(&self.bundles.get(&number)?.file)
    }

    /// Registers a bundle as a segment. If the segment is stored already, the intact one stays.
    pub(super) fn register_segment(
        &mut self,
        key: (PrincipalId, Hash),
        number: u64,
        damaged: bool,
    ) {
        let entry = self.segments.entry(key).or_default();
        if entry.bundle_number.is_some() && !entry.is_damaged {
            return self.remove_bundle(number);
        }
        entry.is_damaged = damaged;
        if let Some(replaced_number) = entry.bundle_number.replace(number) {
            self.remove_bundle(replaced_number);
        }
    }

    pub(super) fn acquire_segments(&mut self, owner: PrincipalId, segments: &[ContentId]) {
        for segment in segments {
            self.segments.entry((owner, segment.sha256)).or_default().reference_count += 1;
        }
    }

    /// Undoes [`Index::acquire_segments`]. With `should_delete`, segments that become unused are
    /// deleted.
    pub(super) fn release_segments(
        &mut self,
        owner: PrincipalId,
        segments: &[ContentId],
        should_delete: bool,
    ) {
        for key in segments.iter().map(|segment| (owner, segment.sha256)) {
            let Some(entry) = self.segments.get_mut(&key) else { continue };
            entry.reference_count -= 1;
            if entry.reference_count == 0 && (should_delete || entry.bundle_number.is_none()) {
                self.remove_segment(key);
            }
        }
    }

    /// Deletes the unused segments that were stored at or before a time.
    pub(super) fn remove_unused_segments(&mut self, stored_wall_ms_max: u64) {
        let is_old = |number: u64| {
            self.bundles.get(&number).is_some_and(|it| it.used_wall_ms <= stored_wall_ms_max)
        };
        let unused = self.segments.iter().filter(|(_, entry)| {
            entry.reference_count == 0 && entry.bundle_number.is_some_and(is_old)
        });
        let keys: Vec<_> = unused.map(|(key, _)| *key).collect();
        keys.into_iter().for_each(|key| self.remove_segment(key));
    }

    fn remove_segment(&mut self, key: (PrincipalId, Hash)) {
        if let Some(number) = self.segments.remove(&key).and_then(|entry| entry.bundle_number) {
            self.remove_bundle(number);
        }
    }

    /// Marks a bundle as damaged if it is a segment, and with it the copies that need it. Returns
    /// whether it is one.
    pub(super) fn mark_segment_damaged(&mut self, number: u64) -> bool {
        let key = self.bundles.get(&number).and_then(|it| Some((it.owner, it.segment_id?)));
        let Some(entry) = key.and_then(|key| self.segments.get_mut(&key)) else { return false };
        if !std::mem::replace(&mut entry.is_damaged, true) {
            self.mark_incomplete_copies();
        }
        true
    }

    /// Marks the copies that lack an intact segment as damaged.
    pub(super) fn mark_incomplete_copies(&mut self) {
        let incomplete = self.bundles.iter().filter(|(_, bundle)| {
            let mut segments = bundle.copy.iter().flat_map(|copy| &copy.segments);
            segments.any(|segment| !self.has_intact_segment(bundle.owner, segment.sha256))
        });
        let numbers: Vec<u64> = incomplete.map(|(number, _)| *number).collect();
        for number in numbers {
            if let Some(copy) = self.bundles.get_mut(&number).and_then(|it| it.copy.as_mut()) {
                copy.is_damaged = true;
            }
        }
    }
}
