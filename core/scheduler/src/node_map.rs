//! A map from node ids to small values, with lookups in constant time.
//!
//! Node ids have large gaps: a managed pool uses one for each VM, and a restore skips up to a
//! million. Each forecast builds a new cache, so a plain vector would cost it too much.

use yard_common::id::{Dense, NodeId};

/// Values in one page.
const PAGE: usize = 64;

/// Only the pages that have held a value are allocated.
#[derive(Clone, Debug)]
pub(crate) struct NodeMap<T> {
    pages: Vec<Option<Box<[Option<T>; PAGE]>>>,
}

impl<T> Default for NodeMap<T> {
    fn default() -> Self {
        NodeMap { pages: Vec::new() }
    }
}

impl<T: Clone> NodeMap<T> {
    pub(crate) fn get(&self, id: NodeId) -> Option<&T> {
        self.pages.get(id.index() / PAGE)?.as_ref()?[id.index() % PAGE].as_ref()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.pages.iter().flatten().flat_map(|page| page.iter().flatten())
    }

    /// Sets or removes the value of a node.
    pub(crate) fn set(&mut self, id: NodeId, value: Option<T>) {
        let page = id.index() / PAGE;
        if self.pages.len() <= page {
            self.pages.resize(page + 1, None);
        }
        self.pages[page].get_or_insert_with(|| Box::new([const { None }; PAGE]))
            [id.index() % PAGE] = value;
    }
}
