//! The segments on the node's disk. All functions block.
//!
//! Each tree is an entry of the node's cache, with a file for each segment. Trees share a segment
//! by hard links.

use super::SegmentData;
use crate::limits::CACHE_FREE_DISK_PERCENT_MIN;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_agent_base::cache::{CacheManager, trees};
use yard_agent_base::disk;
use yard_agent_base::paths::Paths;
use yard_runtime::digest::{Hash, hex};

/// How many bytes a download keeps for its peers, if the cache cannot hold all of it.
const WINDOW_BYTES: u64 = 1 << 30;
/// How many segments may be indexed before those of evicted trees are dropped.
const INDEX_LEN_MIN: usize = 10_000;

pub(super) struct SegmentCache {
    paths: Paths,
    manager: Arc<CacheManager>,
    index: Mutex<Index>,
}

#[derive(Default)]
struct Index {
    /// For each file name, an entry that had it.
    entries: HashMap<OsString, Arc<Path>>,
    /// From this length, the index is read from the disk again.
    len_max: usize,
}

impl SegmentCache {
    pub(super) fn new(paths: &Paths, manager: Arc<CacheManager>) -> SegmentCache {
        SegmentCache { paths: paths.clone(), manager, index: Mutex::default() }
    }

    /// Evicts trees if the job's copy of `needed_bytes` would not fit otherwise. Returns how many
    /// bytes the download may add to the cache.
    pub(super) fn make_space(&self, needed_bytes: u64) -> u64 {
        let free_bytes =
            |path: &Path| disk::free_bytes_above_reserve(path, CACHE_FREE_DISK_PERCENT_MIN);
        self.manager.evict_trees_while(&|| free_bytes(self.paths.root()) < needed_bytes);
        let remaining_bytes = free_bytes(&self.paths.cache()).saturating_sub(needed_bytes);
        match self.manager.budget_bytes().min(remaining_bytes) {
            // A part of the tree is not worth the eviction of all other entries.
            bytes if bytes < needed_bytes => bytes.min(WINDOW_BYTES),
            _ => u64::MAX,
        }
    }

    /// Creates a tree's entry, or postpones its eviction.
    pub(super) fn mark_used(&self, tree: &Hash) {
        let _ = trees::open_entry(&self.paths, tree);
    }

    /// Reads a segment, from any tree that has it. The data is not verified.
    pub(super) fn read_from_any_tree(&self, tree: &Hash, name: &Hash) -> Option<SegmentData> {
        self.read(tree, name).or_else(|| {
            let other_path = self.find(name)?.join(hex(name));
            let data = fs::read(&other_path).ok()?;
            if fs::hard_link(other_path, self.path_of(tree, name)).is_ok() {
                self.record(tree, name);
            }
            Some(data.into())
        })
    }

    /// Reads a segment of this tree. The data is not verified.
    pub(super) fn read(&self, tree: &Hash, name: &Hash) -> Option<SegmentData> {
        fs::read(self.path_of(tree, name)).ok().map(SegmentData::from)
    }

    /// Stores a segment, if that is possible.
    pub(super) fn write(&self, tree: &Hash, name: &Hash, data: &SegmentData) {
        let write = || -> io::Result<()> {
            let mut file = File::create(trees::open_entry(&self.paths, tree)?.join(hex(name)))?;
            data.slices(0..data.len()).iter().try_for_each(|slice| file.write_all(slice))
        };
        match write() {
            Ok(()) => self.record(tree, name),
            Err(error) => {
                tracing::debug!(%error, "cannot cache a segment");
                self.remove(tree, name);
            }
        }
    }

    pub(super) fn remove(&self, tree: &Hash, name: &Hash) {
        let _ = fs::remove_file(self.path_of(tree, name));
    }

    fn path_of(&self, tree: &Hash, name: &Hash) -> PathBuf {
        trees::entry_path(&self.paths, tree).join(hex(name))
    }

    fn record(&self, tree: &Hash, name: &Hash) {
        let entry = trees::entry_path(&self.paths, tree).into();
        self.index.lock().entries.insert(hex(name).into(), entry);
    }

    /// An entry that may have a segment.
    fn find(&self, name: &Hash) -> Option<Arc<Path>> {
        let mut index = self.index.lock();
        if index.entries.len() >= index.len_max {
            let list = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
            index.entries.clear();
            for entry in list(&trees::directory(&self.paths)) {
                let entry: Arc<Path> = entry.path().into();
                index.entries.extend(list(&entry).map(|it| (it.file_name(), Arc::clone(&entry))));
            }
            index.len_max = INDEX_LEN_MIN.max(2 * index.entries.len());
        }
        index.entries.get(&OsString::from(hex(name))).cloned()
    }
}
