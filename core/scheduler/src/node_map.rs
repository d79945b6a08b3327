//! A map from node ids to small values, with lookups in constant time.
//!
//! A plain vector indexed by id (see [`DenseId`]) would be too large, since the ids in use have
//! large gaps: a managed pool uses a new id for each VM, and a restore skips up to a million ids.
//! Each forecast builds a new scheduler cache, and would be too slow if it allocated such vectors.

use yard_common::id::{DenseId, NodeId};

/// The number of values in one page.
const PAGE_LEN: usize = 64;

/// A map that is stored in pages of consecutive ids. A page is allocated when it is first written.
#[derive(Clone, Debug)]
pub(crate) struct NodeMap<T> {
    pages: Vec<Option<Box<[Option<T>; PAGE_LEN]>>>,
}

impl<T> Default for NodeMap<T> {
    fn default() -> Self {
        NodeMap { pages: Vec::new() }
    }
}

impl<T: Clone> NodeMap<T> {
    pub(crate) fn get(&self, id: NodeId) -> Option<&T> {
        let page = self.pages.get(id.index() / PAGE_LEN)?.as_ref()?;
        page[id.index() % PAGE_LEN].as_ref()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.pages.iter().flatten().flat_map(|page| page.iter().flatten())
    }

    /// Sets or removes the value of a node.
    pub(crate) fn set(&mut self, id: NodeId, value: Option<T>) {
        let page_index = id.index() / PAGE_LEN;
        if self.pages.len() <= page_index {
            self.pages.resize(page_index + 1, None);
        }
        let page =
            self.pages[page_index].get_or_insert_with(|| Box::new([const { None }; PAGE_LEN]));
        page[id.index() % PAGE_LEN] = value;
    }
}
