//! A sorted map: a B+ tree whose nodes are shared with its clones.
//!
//! A change copies at most one node on each level, and only if a clone shares that node.

use crate::btree_node::{InsertOutcome, Node, search_leaf};
use minicbor::decode::{Decoder, Error as DecodeError};
use minicbor::encode::{Encoder, Error as EncodeError, Write};
use minicbor::{Decode, Encode};
use std::cmp::Ordering;
use std::ops::{Bound, Index, IndexMut, RangeBounds};
use std::sync::Arc;
use yard_common::id::DenseId;

/// A sorted map, cloned in constant time.
#[derive(Clone, Debug)]
pub struct OrderedMap<K, V> {
    /// `None` if the map is empty. Many maps stay empty, and so need no allocation.
    root: Option<Arc<Node<K, V>>>,
    len: usize,
}

impl<K, V> Default for OrderedMap<K, V> {
    fn default() -> Self {
        OrderedMap { root: None, len: 0 }
    }
}

impl<K: Ord + Clone, V: Clone> OrderedMap<K, V> {
    /// Number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The last leaf whose first key satisfies `is_before`, or else the first leaf. Returns its
    /// entries, and the first key of the next leaf. Most maps have a single leaf, for which this
    /// skips [`Node::find_leaf`].
    fn find_leaf(&self, is_before: &dyn Fn(&K) -> bool) -> (&[(K, V)], Option<&K>) {
        match self.root.as_deref() {
            None => (&[], None),
            Some(Node::Leaf(entries)) => (entries, None),
            Some(root) => root.find_leaf(is_before),
        }
    }

    /// The value of a key.
    #[must_use]
    pub fn get(&self, key: &K) -> Option<&V> {
        let (entries, _) = self.find_leaf(&|first_key| first_key <= key);
        let (_, value) = &entries[search_leaf(entries, key).ok()?];
        Some(value)
    }

    /// The value of the key for which `compare` returns `Equal`. `compare` must be consistent with
    /// the order of the keys.
    #[must_use]
    pub fn get_by(&self, compare: impl Fn(&K) -> Ordering) -> Option<&V> {
        let (entries, _) = self.find_leaf(&|first_key| compare(first_key).is_le());
        let index = entries.binary_search_by(|(key, _)| compare(key)).ok()?;
        let (_, value) = &entries[index];
        Some(value)
    }

    /// Whether there is such a key.
    #[must_use]
    pub fn contains(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// The value of a key, mutably. First copies the nodes on the key's path that are shared with a
    /// clone.
    #[must_use]
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        // Return early for a missing key, so that no node is copied.
        self.get(key)?;
        Arc::make_mut(self.root.as_mut()?).get_mut(key)
    }

    /// Inserts a value, and returns the one that it replaces.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::with_capacity(1))));
        let root = Arc::make_mut(root);
        match root.insert(key, value) {
            InsertOutcome::Replaced(old_value) => return Some(old_value),
            InsertOutcome::Added(None) => {}
            InsertOutcome::Added(Some(right)) => {
                let left = std::mem::replace(root, Node::Leaf(Vec::new()));
                *root = Node::Branch(vec![left.into_child(), right.into_child()]);
            }
        }
        self.len += 1;
        None
    }

    /// Removes an entry, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        // Return early for a missing key, so that no node is copied.
        self.get(key)?;
        let value = Arc::make_mut(self.root.as_mut()?).remove(key);
        self.len -= 1;
        if self.len == 0 {
            self.root = None;
        }
        while let Some(Node::Branch(children)) = self.root.as_deref()
            && let [(_, only_child)] = children.as_slice()
        {
            self.root = Some(Arc::clone(only_child));
        }
        value
    }

    /// The first entry.
    #[must_use]
    pub fn first(&self) -> Option<(&K, &V)> {
        // Search for a position before all keys, which is in the first leaf.
        let (first_leaf, _) = self.find_leaf(&|_| false);
        first_leaf.first().map(entry_refs)
    }

    /// The last entry.
    #[must_use]
    pub fn last(&self) -> Option<(&K, &V)> {
        // Search for a position after all keys, which is in the last leaf.
        let (last_leaf, _) = self.find_leaf(&|_| true);
        last_leaf.last().map(entry_refs)
    }

    /// The first entry whose key does not satisfy `is_before`. The keys that satisfy it must sort
    /// before all others.
    #[must_use]
    pub fn lower_bound_by(&self, is_before: impl Fn(&K) -> bool) -> Option<(&K, &V)> {
        let (entries, next_leaf_key) = self.find_leaf(&is_before);
        let start_index = entries.partition_point(|(key, _)| is_before(key));
        Iter { map: self, entries: &entries[start_index..], next_leaf_key }.next()
    }

    /// The last entry at or before a key.
    #[must_use]
    pub fn floor(&self, key: &K) -> Option<(&K, &V)> {
        let (entries, _) = self.find_leaf(&|first_key| first_key <= key);
        let index = match search_leaf(entries, key) {
            Ok(index) => index,
            Err(index) => index.checked_sub(1)?,
        };
        Some(entry_refs(&entries[index]))
    }

    /// All entries in order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let (entries, next_leaf_key) = self.find_leaf(&|_| false);
        Iter { map: self, entries, next_leaf_key }
    }

    /// The entries within a range of keys, in order.
    pub fn range(&self, range: impl RangeBounds<K>) -> impl Iterator<Item = (&K, &V)> {
        RangeIter { inner: self.iter_from(range.start_bound()), end: range.end_bound().cloned() }
    }

    fn iter_from(&self, start: Bound<&K>) -> Iter<'_, K, V> {
        let is_before = |key: &K| match start {
            Bound::Included(start) => key < start,
            Bound::Excluded(start) => key <= start,
            Bound::Unbounded => false,
        };
        let (entries, next_leaf_key) = self.find_leaf(&is_before);
        let start_index = entries.partition_point(|(key, _)| is_before(key));
        Iter { map: self, entries: &entries[start_index..], next_leaf_key }
    }
}

fn entry_refs<K, V>((key, value): &(K, V)) -> (&K, &V) {
    (key, value)
}

struct Iter<'a, K, V> {
    map: &'a OrderedMap<K, V>,
    /// The rest of the current leaf.
    entries: &'a [(K, V)],
    /// The first key of the next leaf; `None` in the last leaf.
    next_leaf_key: Option<&'a K>,
}

impl<'a, K: Ord + Clone, V: Clone> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if let ([], Some(next_leaf_key)) = (self.entries, self.next_leaf_key) {
            (self.entries, self.next_leaf_key) =
                self.map.find_leaf(&|first_key| first_key <= next_leaf_key);
        }
        let [(key, value), rest @ ..] = self.entries else { return None };
        self.entries = rest;
        Some((key, value))
    }
}

struct RangeIter<'a, K, V> {
    inner: Iter<'a, K, V>,
    end: Bound<K>,
}

impl<'a, K: Ord + Clone, V: Clone> Iterator for RangeIter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        self.inner.next().filter(|(key, _)| match &self.end {
            Bound::Included(end) => *key <= end,
            Bound::Excluded(end) => *key < end,
            Bound::Unbounded => true,
        })
    }
}

/// Lookup by id. Panics if there is no such entry, because the caller took the id from another
/// table that must agree with this one.
impl<K: DenseId, V: Clone> Index<K> for OrderedMap<K, V> {
    type Output = V;

    fn index(&self, id: K) -> &V {
        self.get(&id).unwrap_or_else(|| panic!("no record {id}: tables disagree"))
    }
}

impl<K: DenseId, V: Clone> IndexMut<K> for OrderedMap<K, V> {
    fn index_mut(&mut self, id: K) -> &mut V {
        self.get_mut(&id).unwrap_or_else(|| panic!("no record {id}: tables disagree"))
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq> PartialEq for OrderedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K: Ord + Clone, V: Clone + Eq> Eq for OrderedMap<K, V> {}

impl<C, K: Ord + Clone + Encode<C>, V: Clone + Encode<C>> Encode<C> for OrderedMap<K, V> {
    /// Encodes the map as one array: `[key, value, key, value, ..]`.
    fn encode<W: Write>(
        &self,
        encoder: &mut Encoder<W>,
        ctx: &mut C,
    ) -> Result<(), EncodeError<W::Error>> {
        encoder.array(2 * self.len as u64)?;
        for (key, value) in self.iter() {
            key.encode(encoder, ctx)?;
            value.encode(encoder, ctx)?;
        }
        Ok(())
    }
}

impl<'b, C, K, V> Decode<'b, C> for OrderedMap<K, V>
where
    K: Ord + Clone + Decode<'b, C>,
    V: Clone + Decode<'b, C>,
{
    fn decode(decoder: &mut Decoder<'b>, ctx: &mut C) -> Result<Self, DecodeError> {
        // `array` returns `None` for an array of indefinite length, which `encode` never writes.
        let item_count =
            decoder.array()?.ok_or_else(|| DecodeError::message("a map must have a length"))?;
        let mut map = OrderedMap::default();
        for _ in 0..item_count / 2 {
            let key = K::decode(decoder, ctx)?;
            if map.last().is_some_and(|(last_key, _)| *last_key >= key) {
                return Err(DecodeError::message("keys of a map must rise"));
            }
            map.insert(key, V::decode(decoder, ctx)?);
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::btree_node::FANOUT;
    use std::collections::BTreeMap;
    use std::rc::Rc;

    /// Asserts the invariant that `btree_node` documents. Returns the subtree's height and first
    /// key.
    fn assert_invariant(node: &Node<u64, u64>) -> (usize, u64) {
        assert!((1..=FANOUT).contains(&node.len()));
        match node {
            Node::Leaf(entries) => {
                let (first_key, _) = entries[0];
                (1, first_key)
            }
            Node::Branch(children) => {
                let subtrees: Vec<_> =
                    children.iter().map(|(_, child)| assert_invariant(child)).collect();
                let (height, first_key) = subtrees[0];
                assert!(children.iter().map(|(key, _)| (height, *key)).eq(subtrees));
                (height + 1, first_key)
            }
        }
    }

    #[test]
    fn a_deep_tree_equals_a_btreemap_while_it_grows_and_shrinks() {
        let mut map = OrderedMap::default();
        let mut oracle = BTreeMap::new();
        let mut random_state = 1u64;
        let mut clones = Vec::new();
        let mut heights = Vec::new();
        for step in 0..8_000 {
            // A linear congruential generator, of which only the high bits are used.
            random_state = random_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let key = (random_state >> 33) % 300;
            // In the growth phase, three of four steps insert. All other steps remove.
            let is_growth_phase = step % 4_000 < 1_000;
            if is_growth_phase && random_state >> 62 > 0 {
                assert_eq!(map.insert(key, step), oracle.insert(key, step));
            } else {
                assert_eq!(map.remove(&key), oracle.remove(&key));
            }
            let lookup_key = (random_state >> 20) % 300;
            assert_eq!(map.get_mut(&lookup_key), oracle.get_mut(&lookup_key));
            assert_eq!(map.floor(&lookup_key), oracle.range(..=lookup_key).next_back());
            assert_eq!(
                map.lower_bound_by(|stored_key| *stored_key < lookup_key),
                oracle.range(lookup_key..).next()
            );
            assert_eq!((map.len(), map.last()), (oracle.len(), oracle.last_key_value()));
            let range = (Bound::Excluded(lookup_key), Bound::Included(lookup_key + 20));
            assert!(map.range(range).eq(oracle.range(range)));
            let (height, _) = map.root.as_deref().map(assert_invariant).unwrap_or_default();
            heights.push(height);
            if step % 50 == 0 {
                clones.push((map.clone(), oracle.clone()));
            }
        }
        assert!(clones.iter().all(|(map, oracle)| map.iter().eq(oracle)));
        assert!(heights.contains(&5) && heights.last() == Some(&0));
    }

    #[test]
    fn a_change_to_a_shared_map_copies_few_keys() {
        let mut map = OrderedMap::default();
        // Each copy of a key increments this reference count.
        let copy_counter = Rc::new(());
        for key in 0..20_000 {
            map.insert((key, Rc::clone(&copy_counter)), ());
        }
        let _clone = map.clone();
        let copies_before = Rc::strong_count(&copy_counter);
        map.insert((20_000, Rc::clone(&copy_counter)), ());
        assert!(Rc::strong_count(&copy_counter) - copies_before <= 10 * FANOUT);
    }
}
