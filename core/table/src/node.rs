//! The nodes of the B+ tree behind [`crate::Ordered`].
//!
//! **Invariant:** all leaves have the same depth, no node is empty or has more than [`FANOUT`]
//! items, and a branch has a copy of the first key of each child.

use std::sync::Arc;

/// The most items in a node. A change to a shared tree copies up to this many on each level. It is
/// small in tests, which need deep trees.
pub(crate) const FANOUT: usize = if cfg!(test) { 4 } else { 64 };

pub(crate) type Child<K, V> = (K, Arc<Node<K, V>>);

#[derive(Clone, Debug)]
pub(crate) enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

pub(crate) enum Inserted<K, V> {
    Replaced(V),
    /// The key is new. Holds the node's new right sibling, if the node was split.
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
            Node::Leaf(entries) => &entries[0].0,
            Node::Branch(children) => &children[0].0,
        }
    }

    pub(crate) fn into_child(self) -> Child<K, V> {
        (self.first_key().clone(), Arc::new(self))
    }

    /// The last leaf whose first key satisfies `is_before`, or else the first leaf. Also returns
    /// the first key of the following leaf.
    pub(crate) fn leaf(&self, is_before: &dyn Fn(&K) -> bool) -> (&[(K, V)], Option<&K>) {
        let mut node = self;
        let mut next = None;
        loop {
            let children = match node {
                Node::Leaf(entries) => return (entries, next),
                Node::Branch(children) => children,
            };
            let index = child_index(children, is_before);
            if let Some((first, _)) = children.get(index + 1) {
                next = Some(first);
            }
            node = &children[index].1;
        }
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match self {
            Node::Leaf(entries) => {
                let index = search(entries, key).ok()?;
                Some(&mut entries[index].1)
            }
            Node::Branch(children) => {
                let index = child_index(children, &|first| first <= key);
                Arc::make_mut(&mut children[index].1).get_mut(key)
            }
        }
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Inserted<K, V> {
        match self {
            Node::Leaf(entries) => match search(entries, &key) {
                Ok(index) => Inserted::Replaced(std::mem::replace(&mut entries[index].1, value)),
                Err(index) => {
                    Inserted::Added(insert_or_split(entries, index, (key, value)).map(Node::Leaf))
                }
            },
            Node::Branch(children) => {
                let index = child_index(children, &|first| *first <= key);
                let (first, child) = &mut children[index];
                if key < *first {
                    *first = key.clone();
                }
                match Arc::make_mut(child).insert(key, value) {
                    Inserted::Added(Some(right)) => Inserted::Added(
                        insert_or_split(children, index + 1, right.into_child()).map(Node::Branch),
                    ),
                    inserted => inserted,
                }
            }
        }
    }

    /// Removes a key. This may leave the node empty.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let children = match self {
            Node::Branch(children) => children,
            Node::Leaf(entries) => {
                let (_, value) = entries.remove(search(entries, key).ok()?);
                if entries.capacity() > 8 && entries.len() * 4 < entries.capacity() {
                    entries.shrink_to_fit();
                }
                return Some(value);
            }
        };
        let index = child_index(children, &|first| first <= key);
        let (first, child) = &mut children[index];
        let value = Arc::make_mut(child).remove(key);
        if child.len() == 0 {
            children.remove(index);
            return value;
        }
        if first == key {
            *first = child.first_key().clone();
        }
        // Sparse neighbors are merged, so that removals release memory.
        for left in [index, index.saturating_sub(1)] {
            if let [(_, left_child), (_, right_child), ..] = &children[left..]
                && left_child.len() + right_child.len() <= FANOUT / 2
            {
                let (_, mut right) = children.remove(left + 1);
                match (Arc::make_mut(&mut children[left].1), Arc::make_mut(&mut right)) {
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

pub(crate) fn search<K: Ord, V>(entries: &[(K, V)], key: &K) -> Result<usize, usize> {
    entries.binary_search_by(|(probe, _)| probe.cmp(key))
}

fn child_index<K, V>(children: &[Child<K, V>], is_before: &dyn Fn(&K) -> bool) -> usize {
    // Fast path: most keys are inserted in ascending order, and decoding only appends.
    let last = children.len() - 1;
    if is_before(&children[last].0) {
        return last;
    }
    children[..last].partition_point(|(first, _)| is_before(first)).saturating_sub(1)
}

/// Inserts an item. A full node is split, and its upper part is returned.
fn insert_or_split<T>(items: &mut Vec<T>, index: usize, item: T) -> Option<Vec<T>> {
    let len = items.len();
    if len < FANOUT {
        if len == items.capacity() {
            items.reserve_exact(len.min(FANOUT - len));
        }
        items.insert(index, item);
        return None;
    }
    // With ascending keys, a split in the middle would leave every node half empty.
    let middle = if index == FANOUT { FANOUT } else { FANOUT / 2 };
    let mut upper = items.split_off(middle);
    let (part, index) = if index < middle { (items, index) } else { (&mut upper, index - middle) };
    part.insert(index, item);
    Some(upper)
}
