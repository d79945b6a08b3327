//! The nodes of the B+ tree behind [`crate::OrderedMap`]. The *items* of a node are the key-value
//! entries of a leaf, or the children of a branch.
//!
//! **Invariant:** all leaves have the same depth, no node is empty or has more than [`FANOUT`]
//! items, and a branch has a copy of the first key of each child.

use std::sync::Arc;

/// The maximum number of items in a node. A change to a shared tree copies up to this many items on
/// each level. The number is small in tests, which need deep trees.
pub(crate) const FANOUT: usize = if cfg!(test) { 4 } else { 64 };

/// A leaf with at most this capacity is not shrunk when entries are removed.
const SMALL_LEAF_CAPACITY: usize = 8;

/// A subtree with a copy of its first key.
pub(crate) type Child<K, V> = (K, Arc<Node<K, V>>);

#[derive(Clone, Debug)]
pub(crate) enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

/// The result of an insertion into a node.
pub(crate) enum InsertOutcome<K, V> {
    /// The key existed. The field is its old value.
    Replaced(V),
    /// The key is new. The field is the node's new right sibling, if the node was split.
    Added(Option<Node<K, V>>),
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Node::Leaf(entries) => entries.len(),
            Node::Branch(children) => children.len(),
        }
    }

    fn first_key(&self) -> &K {
        match self {
            Node::Leaf(entries) => {
                let (key, _) = &entries[0];
                key
            }
            Node::Branch(children) => {
                let (key, _) = &children[0];
                key
            }
        }
    }

    pub(crate) fn into_child(self) -> Child<K, V> {
        (self.first_key().clone(), Arc::new(self))
    }

    /// Finds the leaf for a search position. `is_before` returns whether a key sorts before that
    /// position. The result is the last leaf whose first key satisfies `is_before`, or else the
    /// first leaf. Returns its entries, and the first key of the following leaf.
    pub(crate) fn find_leaf(&self, is_before: &dyn Fn(&K) -> bool) -> (&[(K, V)], Option<&K>) {
        let mut node = self;
        let mut next_leaf_key = None;
        loop {
            let children = match node {
                Node::Leaf(entries) => return (entries, next_leaf_key),
                Node::Branch(children) => children,
            };
            let index = child_index(children, is_before);
            if let Some((first_key, _)) = children.get(index + 1) {
                next_leaf_key = Some(first_key);
            }
            let (_, child) = &children[index];
            node = child;
        }
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match self {
            Node::Leaf(entries) => {
                let index = search_leaf(entries, key).ok()?;
                let (_, value) = &mut entries[index];
                Some(value)
            }
            Node::Branch(children) => {
                let index = child_index(children, &|first_key| first_key <= key);
                let (_, child) = &mut children[index];
                Arc::make_mut(child).get_mut(key)
            }
        }
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> InsertOutcome<K, V> {
        match self {
            Node::Leaf(entries) => match search_leaf(entries, &key) {
                Ok(index) => {
                    let (_, stored_value) = &mut entries[index];
                    InsertOutcome::Replaced(std::mem::replace(stored_value, value))
                }
                Err(index) => InsertOutcome::Added(
                    insert_or_split(entries, index, (key, value)).map(Node::Leaf),
                ),
            },
            Node::Branch(children) => {
                let index = child_index(children, &|first_key| *first_key <= key);
                let (first_key, child) = &mut children[index];
                if key < *first_key {
                    *first_key = key.clone();
                }
                match Arc::make_mut(child).insert(key, value) {
                    InsertOutcome::Added(Some(right_sibling)) => InsertOutcome::Added(
                        insert_or_split(children, index + 1, right_sibling.into_child())
                            .map(Node::Branch),
                    ),
                    outcome => outcome,
                }
            }
        }
    }

    /// Removes a key. This may leave the node empty.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let children = match self {
            Node::Branch(children) => children,
            Node::Leaf(entries) => {
                let (_, value) = entries.remove(search_leaf(entries, key).ok()?);
                if entries.capacity() > SMALL_LEAF_CAPACITY
                    && entries.len() * 4 < entries.capacity()
                {
                    entries.shrink_to_fit();
                }
                return Some(value);
            }
        };
        let index = child_index(children, &|first_key| first_key <= key);
        let (first_key, child) = &mut children[index];
        let value = Arc::make_mut(child).remove(key);
        if child.len() == 0 {
            children.remove(index);
            return value;
        }
        if first_key == key {
            *first_key = child.first_key().clone();
        }
        // Sparse neighbors are merged, so that removals release memory.
        for left_index in [index, index.saturating_sub(1)] {
            if let [(_, left_child), (_, right_child), ..] = &children[left_index..]
                && left_child.len() + right_child.len() <= FANOUT / 2
            {
                let (_, mut right_child) = children.remove(left_index + 1);
                let (_, left_child) = &mut children[left_index];
                match (Arc::make_mut(left_child), Arc::make_mut(&mut right_child)) {
                    (Node::Leaf(left_items), Node::Leaf(right_items)) => {
                        left_items.append(right_items);
                    }
                    (Node::Branch(left_items), Node::Branch(right_items)) => {
                        left_items.append(right_items);
                    }
                    _ => unreachable!("siblings have the same height"),
                }
            }
        }
        value
    }
}

/// The index of a key in a leaf, or else the index at which it would be inserted.
pub(crate) fn search_leaf<K: Ord, V>(entries: &[(K, V)], key: &K) -> Result<usize, usize> {
    entries.binary_search_by(|(entry_key, _)| entry_key.cmp(key))
}

/// The index of the last child whose first key satisfies `is_before`, or else 0.
fn child_index<K, V>(children: &[Child<K, V>], is_before: &dyn Fn(&K) -> bool) -> usize {
    // Fast path: most keys are inserted in ascending order, and decoding only appends.
    let last_index = children.len() - 1;
    let (last_child_key, _) = &children[last_index];
    if is_before(last_child_key) {
        return last_index;
    }
    children[..last_index].partition_point(|(first_key, _)| is_before(first_key)).saturating_sub(1)
}

/// Inserts an item. A full node is split, and its upper part is returned.
fn insert_or_split<T>(items: &mut Vec<T>, index: usize, item: T) -> Option<Vec<T>> {
    let len = items.len();
    if len < FANOUT {
        if len == items.capacity() {
            // Double the capacity, but not beyond `FANOUT`.
            items.reserve_exact(len.min(FANOUT - len));
        }
        items.insert(index, item);
        return None;
    }
    // An appended item starts a new node. With ascending keys, a split in the middle would leave
    // every node half empty.
    let split_index = if index == FANOUT { FANOUT } else { FANOUT / 2 };
    let mut upper_items = items.split_off(split_index);
    let (target_items, index) =
        if index < split_index { (items, index) } else { (&mut upper_items, index - split_index) };
    target_items.insert(index, item);
    Some(upper_items)
}
