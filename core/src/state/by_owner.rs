//! An index of retained entries, such as finished jobs, by owner. It makes their eviction fair.
//! Each entry has a *weight*, such as its size in bytes.
//!
//! **Invariant.** Eviction takes the oldest entry of the owner with the greatest total weight. So
//! an owner that creates many entries evicts its own, and not those of lighter owners.

use crate::table::OrderedMap;
use minicbor::{Decode, Encode};

/// Weighted entries of type `T`, ordered by owner `O` and age.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OwnerIndex<O: Ord + Clone, T: Ord + Clone> {
    /// The weight of each entry, keyed by owner, creation time and entry.
    #[n(0)]
    entry_weights: OrderedMap<(O, u64, T), u64>,
    /// The total weight of each owner.
    #[n(1)]
    owner_weights: OrderedMap<O, u64>,
    /// The owners by total weight, the heaviest last.
    #[n(2)]
    owners_by_weight: OrderedMap<(u64, O), ()>,
    /// The total weight of all entries.
    #[n(3)]
    total_weight: u64,
}

impl<O: Ord + Clone, T: Ord + Clone> Default for OwnerIndex<O, T> {
    fn default() -> Self {
        OwnerIndex {
            entry_weights: OrderedMap::default(),
            owner_weights: OrderedMap::default(),
            owners_by_weight: OrderedMap::default(),
            total_weight: 0,
        }
    }
}

impl<O: Ord + Clone, T: Ord + Clone> OwnerIndex<O, T> {
    /// The number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entry_weights.len()
    }

    /// Whether there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entry_weights.is_empty()
    }

    /// The total weight of all entries.
    #[must_use]
    pub fn total_weight(&self) -> u64 {
        self.total_weight
    }

    /// The total weight of one owner's entries.
    #[must_use]
    pub fn weight_of(&self, owner: &O) -> u64 {
        self.owner_weights.get(owner).copied().unwrap_or(0)
    }

    /// All entries as (owner, creation time, entry), each with its weight.
    pub fn iter(&self) -> impl Iterator<Item = (&(O, u64, T), &u64)> {
        self.entry_weights.iter()
    }

    /// The next entry to evict, as (owner, creation time, entry): the oldest entry of the heaviest
    /// owner.
    #[must_use]
    pub fn next_to_evict(&self) -> Option<&(O, u64, T)> {
        let ((_, heaviest_owner), ()) = self.owners_by_weight.last()?;
        self.entry_weights
            .lower_bound_by(|(owner, _, _)| owner < heaviest_owner)
            .map(|(key, _)| key)
    }

    /// Adds an entry that was created at `created_at_ms`, or updates its weight.
    pub fn insert(&mut self, owner: O, created_at_ms: u64, entry: T, weight: u64) {
        let old_weight =
            self.entry_weights.insert((owner.clone(), created_at_ms, entry), weight).unwrap_or(0);
        self.update_totals(owner, old_weight, weight);
    }

    /// Removes an entry, if it exists.
    pub fn remove(&mut self, owner: O, created_at_ms: u64, entry: T) {
        if let Some(old_weight) = self.entry_weights.remove(&(owner.clone(), created_at_ms, entry))
        {
            self.update_totals(owner, old_weight, 0);
        }
    }

    /// Updates the totals after the weight of one of an owner's entries has changed.
    fn update_totals(&mut self, owner: O, old_weight: u64, new_weight: u64) {
        let old_total = self.weight_of(&owner);
        let new_total = old_total - old_weight + new_weight;
        self.total_weight = self.total_weight - old_weight + new_weight;
        self.owners_by_weight.remove(&(old_total, owner.clone()));
        if new_total == 0 {
            self.owner_weights.remove(&owner);
            return;
        }
        self.owner_weights.insert(owner.clone(), new_total);
        self.owners_by_weight.insert((new_total, owner), ());
    }

    /// Whether the totals match the entries. Used by `State::check`.
    pub(super) fn is_consistent(&self) -> bool {
        let mut rebuilt_index = Self::default();
        for ((owner, created_at_ms, entry), weight) in self.iter() {
            rebuilt_index.insert(owner.clone(), *created_at_ms, entry.clone(), *weight);
        }
        rebuilt_index == *self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Evicts entries until the total weight is at most `weight_max`, and returns them.
    fn evict_down_to(index: &mut OwnerIndex<char, u32>, weight_max: u64) -> Vec<(char, u32)> {
        let mut evicted_entries = Vec::new();
        while index.total_weight() > weight_max {
            let (owner, created_at_ms, entry) = *index.next_to_evict().unwrap();
            index.remove(owner, created_at_ms, entry);
            assert!(index.is_consistent());
            evicted_entries.push((owner, entry));
        }
        evicted_entries
    }

    #[test]
    fn the_heaviest_owner_loses_its_oldest_entry() {
        let mut index = OwnerIndex::default();
        index.insert('b', 1, 1, 1);
        for entry in 2..7 {
            index.insert('a', u64::from(entry), entry, 1);
        }
        index.insert('c', 9, 9, 1);
        assert_eq!(evict_down_to(&mut index, 4), [('a', 2), ('a', 3), ('a', 4)]);
        // Owner `a` is still the heaviest, with two entries.
        assert_eq!(evict_down_to(&mut index, 3), [('a', 5)]);
        assert_eq!((index.len(), index.total_weight()), (3, 3));
    }

    #[test]
    fn eviction_depends_on_weight_and_not_on_entry_count() {
        let mut index = OwnerIndex::default();
        for entry in 0..300 {
            index.insert('a', u64::from(entry), entry, 1);
        }
        index.insert('b', 400, 400, 1_000);
        index.insert('b', 401, 401, 1_000);
        assert_eq!(evict_down_to(&mut index, 1_300), [('b', 400)]);
        index.insert('b', 401, 401, 10);
        assert!(index.is_consistent());
        assert_eq!(evict_down_to(&mut index, 309), [('a', 0)]);
        index.remove('b', 401, 401);
        index.remove('b', 401, 401);
        assert_eq!(index.total_weight(), 299);
    }
}
