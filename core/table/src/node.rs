//! The nodes of the B+ tree behind [`crate::Ordered`].
//!
//! **Invariant:** all leaves have the same depth, no node is empty or has more than [`FANOUT`]
//! items, and a branch has a copy of the first key of each child.

use std::sync::Arc;

/// A change under a clone copies this many items on each level. Tests need deep trees.
pub(crate) const FANOUT: usize = if cfg!(test) { 4 } else { 64 };

pub(crate) type Child<K, V> = (K, Arc<Node<K, V>>);

#[derive(Clone, Debug)]
pub(crate) enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

pub(crate) enum Inserted<K, V> {
    Replaced(V),
    /// With the node's new right sibling, if it was split.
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

    /// The last leaf whose first key `is_before`, or else the first leaf; and the key after it.
    pub(crate) fn leaf(&self, is_before: &dyn Fn(&K) -> bool) -> (&[(K, V)], Option<&K>) {
        let (mut node, mut next) = (self, None);
        loop {
            let children = match node {
                Node::Leaf(entries) => return (entries, next),
                Node::Branch(children) => children,
            };
            let at = child_index(children, is_before);
            if let Some((first, _)) = children.get(at + 1) {
                next = Some(first);
            }
            node = &children[at].1;
        }
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match self {
            Node::Leaf(entries) => {
                let at = search(entries, key).ok()?;
                Some(&mut entries[at].1)
            }
            Node::Branch(children) => {
                let at = child_index(children, &|first| first <= key);
                Arc::make_mut(&mut children[at].1).get_mut(key)
            }
        }
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Inserted<K, V> {
        match self {
            Node::Leaf(entries) => match search(entries, &key) {
                Ok(at) => Inserted::Replaced(std::mem::replace(&mut entries[at].1, value)),
                Err(at) => Inserted::Added(add(entries, at, (key, value)).map(Node::Leaf)),
            },
            Node::Branch(children) => {
                let at = child_index(children, &|first| *first <= key);
                let (first, child) = &mut children[at];
                if key < *first {
                    *first = key.clone();
                }
                match Arc::make_mut(child).insert(key, value) {
                    Inserted::Added(Some(right)) => {
                        Inserted::Added(add(children, at + 1, right.into_child()).map(Node::Branch))
                    }
                    inserted => inserted,
                }
            }
        }
    }

    /// May leave this node empty.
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
        let at = child_index(children, &|first| first <= key);
        let (first, child) = &mut children[at];
        let value = Arc::make_mut(child).remove(key);
        if child.len() == 0 {
            children.remove(at);
            return value;
        }
        if first == key {
            *first = child.first_key().clone();
        }
        // Sparse neighbors are merged, so that removals release memory.
        for left in [at, at.saturating_sub(1)] {
            if let [(_, one), (_, other), ..] = &children[left..]
                && one.len() + other.len() <= FANOUT / 2
            {
                let (_, mut right) = children.remove(left + 1);
                match (Arc::make_mut(&mut children[left].1), Arc::make_mut(&mut right)) {
                    (Node::Leaf(ours), Node::Leaf(theirs)) => ours.append(theirs),
                    (Node::Branch(ours), Node::Branch(theirs)) => ours.append(theirs),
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
    // Most keys rise, and decoding only appends.
    let last = children.len() - 1;
    if is_before(&children[last].0) {
        return last;
    }
    children[..last].partition_point(|(first, _)| is_before(first)).saturating_sub(1)
}

/// Inserts an item. Returns the upper part of a full node.
fn add<T>(items: &mut Vec<T>, at: usize, item: T) -> Option<Vec<T>> {
    let len = items.len();
    if len < FANOUT {
        if len == items.capacity() {
            items.reserve_exact(len.min(FANOUT - len));
        }
        items.insert(at, item);
        return None;
    }
    // With rising keys, a split in the middle would leave every node half empty.
    let middle = if at == FANOUT { FANOUT } else { FANOUT / 2 };
    let mut upper = items.split_off(middle);
    let (part, at) = if at < middle { (items, at) } else { (&mut upper, at - middle) };
    part.insert(at, item);
    Some(upper)
}
