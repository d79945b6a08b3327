//! The ground truth of managed checkpoints: which archives really exist, and where.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::image::Digest;
use yard_core::checkpoints::{PartId, PartLocation};

/// Identifies the contents of an archive. A part that is captured twice has two different keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ArchiveKey {
    pub part: PartId,
    pub hash: Digest,
}

/// Where a copy is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// On the disk of the machine with this index.
    Machine(usize),
    /// In durable storage, which loses nothing.
    Durable,
}

/// The copies of all archives.
#[derive(Debug, Default)]
pub struct CheckpointCopies {
    archives_by_place: BTreeMap<Place, BTreeSet<ArchiveKey>>,
    /// The copies that a fault has ever destroyed, as opposed to those that were deleted.
    destroyed: BTreeSet<(Place, ArchiveKey)>,
    /// The archives that have had two copies at the same time, or a durable one.
    protected: BTreeSet<ArchiveKey>,
}

impl From<&PartLocation> for ArchiveKey {
    fn from(location: &PartLocation) -> ArchiveKey {
        ArchiveKey { part: location.id, hash: location.hash }
    }
}

impl CheckpointCopies {
    /// Stores a copy.
    pub fn add(&mut self, place: Place, archive: ArchiveKey) {
        self.archives_by_place.entry(place).or_default().insert(archive);
        if place == Place::Durable || self.copy_count(archive) > 1 {
            self.protected.insert(archive);
        }
    }

    /// Removes a copy because of a fault.
    pub fn destroy(&mut self, place: Place, archive: ArchiveKey) {
        self.delete_unless(place, |other_archive| *other_archive != archive);
        self.destroyed.insert((place, archive));
    }

    /// Deletes the copies in a place that are not needed.
    pub fn delete_unless(&mut self, place: Place, is_needed: impl Fn(&ArchiveKey) -> bool) {
        if let Some(archives) = self.archives_by_place.get_mut(&place) {
            archives.retain(is_needed);
        }
    }

    /// The archives that a place has now.
    #[must_use]
    pub fn archives_in(&self, place: Place) -> Vec<ArchiveKey> {
        self.archives_by_place.get(&place).into_iter().flatten().copied().collect()
    }

    /// Whether a place has a copy now.
    #[must_use]
    pub fn exists(&self, place: Place, archive: ArchiveKey) -> bool {
        self.archives_by_place.get(&place).is_some_and(|archives| archives.contains(&archive))
    }

    /// How many copies an archive has now.
    #[must_use]
    pub fn copy_count(&self, archive: ArchiveKey) -> usize {
        self.archives_by_place.values().filter(|archives| archives.contains(&archive)).count()
    }

    /// Whether a fault has ever destroyed this copy.
    #[must_use]
    pub fn was_destroyed(&self, place: Place, archive: ArchiveKey) -> bool {
        self.destroyed.contains(&(place, archive))
    }

    /// Whether an archive has had two copies at the same time, or a durable one.
    #[must_use]
    pub fn was_protected(&self, archive: ArchiveKey) -> bool {
        self.protected.contains(&archive)
    }
}
