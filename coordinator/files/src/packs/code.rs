//! Finds and reads job code.
//!
//! A *content* is the data of one file, identified by its hash. A *tree* is a file list with the
//! contents that it names. The contents of one tree may be spread over several bundles.

use super::index::Index;
use super::pack::Place;
use super::pack_file::{Fault, PackFile};
use super::reader::{Layout, Reader};
use super::{Packs, PacksError, TreeId};
use crate::limits::CODE_LIST_BYTES_MAX;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use yard_common::id::PrincipalId;
use yard_runtime::archive::{Content, Manifest};
use yard_runtime::digest::Hash;

/// How many times a read is tried. After damaged data is discarded, another bundle may still have
/// the same content.
const READS_MAX: usize = 3;

/// Contents, grouped by the number of the bundle from which they are read.
type ByPack = BTreeMap<u64, (Arc<PackFile>, Vec<(Hash, Place)>)>;

/// Whether a verification may rely on the result of a recent one.
#[derive(Clone, Copy)]
enum Recent {
    Trusted,
    Repeated,
}

impl Packs {
    /// Returns the indexes in `contents` of those that the owner lacks or that are damaged. The
    /// others are marked as used, which protects them from eviction for an hour.
    pub async fn missing(
        &self,
        owner: PrincipalId,
        contents: Vec<Content>,
    ) -> Result<Vec<u32>, PacksError> {
        self.blocking(move |store| {
            store.locked(|index, _| index.touch(owner, &contents, store.env.wall_ms()))?;
            store.check(owner, &contents, Recent::Trusted)?;
            Ok(store.locked(|index, _| absent(index, owner, &contents))?)
        })
        .await
    }

    /// Like [`BundleStore::verify_and_find_missing`], but verifies nothing and marks nothing as
    /// used.
    pub async fn absent(
        &self,
        owner: PrincipalId,
        contents: Vec<Content>,
    ) -> Result<Vec<u32>, PacksError> {
        self.blocking(move |store| Ok(store.locked(|index, _| absent(index, owner, &contents))?))
            .await
    }

    /// Marks a tree as used, and returns its file list if the tree is complete.
    pub async fn list(&self, tree: TreeId) -> Result<Option<Bytes>, PacksError> {
        self.blocking(move |store| Ok(store.use_tree(tree)?)).await
    }

    /// Returns the complete trees among `trees`, each with the time of its last use. Marks nothing
    /// as used.
    pub async fn whole_trees(
        &self,
        trees: BTreeSet<TreeId>,
    ) -> Result<Vec<(TreeId, u64)>, PacksError> {
        self.blocking(move |store| {
            let mut complete = Vec::new();
            for tree in trees {
                if let Some(used_at_ms) = store.last_use_if_whole(tree)? {
                    complete.push((tree, used_at_ms));
                }
            }
            Ok(complete)
        })
        .await
    }

    /// Whether a tree is complete. Marks nothing as used.
    pub async fn has_tree(&self, tree: TreeId) -> Result<bool, PacksError> {
        self.blocking(move |store| Ok(store.last_use_if_whole(tree)?.is_some())).await
    }

    /// Reads a tree from the disk, discards damaged contents, and returns whether the tree is
    /// complete and intact. Marks nothing as used.
    pub async fn verify_tree(&self, tree: TreeId) -> Result<bool, PacksError> {
        self.check_tree(tree, Recent::Repeated).await
    }

    /// Like [`BundleStore::verify_tree`], but skips large bundles that were verified recently.
    pub async fn verify_for_job(&self, tree: TreeId) -> Result<bool, PacksError> {
        self.check_tree(tree, Recent::Trusted).await
    }

    async fn check_tree(&self, tree: TreeId, mode: Recent) -> Result<bool, PacksError> {
        self.blocking(move |store| {
            let (owner, list_hash) = tree;
            let Some((list, mut contents)) = store.read_tree(tree)? else { return Ok(false) };
            contents.push(Content { sha256: list_hash, len: list.len() as u64 });
            store.check(owner, &contents, mode)?;
            Ok(store.locked(|index, _| absent(index, owner, &contents))?.is_empty())
        })
        .await
    }

    /// Opens a tree as one stream: its file list, then its contents. Returns `None` if the tree is
    /// incomplete.
    pub async fn tree(&self, tree: TreeId) -> Result<Option<Reader>, PacksError> {
        self.blocking(move |store| {
            let (owner, _) = tree;
            let mut tree_layout = store.locked(|index, _| index.cached(tree, None))?;
            if tree_layout.is_none()
                && let Some((list, contents)) = store.read_tree(tree)?
            {
                let head = Manifest::head_of(&list);
                tree_layout = store.locked(|index, _| {
                    let bundle_numbers = holders(index, tree, &contents)?;
                    let layout = layout(index, owner, head, &contents)?;
                    index.cache(tree, bundle_numbers, &layout);
                    Some(layout)
                })?;
            }
            Ok(tree_layout.map(|layout| Reader { packs: store.clone(), layout }))
        })
        .await
    }

    /// Opens the concatenation of `contents` as one stream. Returns `None` if any is missing.
    pub async fn contents(
        &self,
        owner: PrincipalId,
        contents: Vec<Content>,
    ) -> Result<Option<Reader>, PacksError> {
        self.blocking(move |store| Ok(store.reader(owner, Vec::new(), &contents)?)).await
    }

    /// Like [`BundleStore::open_contents`], but the stream begins with `head`. Blocks.
    pub(super) fn reader(
        &self,
        owner: PrincipalId,
        head: Vec<u8>,
        contents: &[Content],
    ) -> io::Result<Option<Reader>> {
        let layout = self.locked(|index, _| layout(index, owner, head, contents))?;
        Ok(layout.map(|layout| Reader { packs: self.clone(), layout }))
    }

    /// Reads the file list of a tree, and returns it with the contents that it names. Blocks.
    pub(super) fn read_tree(&self, tree: TreeId) -> io::Result<Option<(Bytes, Vec<Content>)>> {
        let (owner, list_hash) = tree;
        for _ in 0..READS_MAX {
            let location = self.locked(|index, _| {
                let (bundle, range) = index.find(owner, list_hash)?;
                (range.len <= CODE_LIST_BYTES_MAX as u64).then(|| (Arc::clone(bundle), range))
            })?;
            let Some((bundle, range)) = location else { break };
            if let Some(list) = self.unless_damaged(&bundle, bundle.read_list(list_hash, range))? {
                let contents = Manifest::from_bytes(&list).ok().map(|manifest| manifest.contents());
                return Ok(contents.map(|contents| (list, contents)));
            }
        }
        Ok(None)
    }

    /// Marks the stored contents of a tree as used, and returns its file list if the tree is
    /// complete. Blocks.
    pub(super) fn use_tree(&self, tree: TreeId) -> io::Result<Option<Bytes>> {
        let (owner, list_hash) = tree;
        let Some((list, mut contents)) = self.read_tree(tree)? else { return Ok(None) };
        contents.push(Content { sha256: list_hash, len: list.len() as u64 });
        self.locked(|index, _| {
            index.touch(owner, &contents, self.env.wall_ms());
            absent(index, owner, &contents).is_empty().then_some(list)
        })
    }

    /// Returns the value of a successful read. If the read found damage, or the bundle was removed,
    /// discards the damaged data and returns `None`. Blocks.
    pub(super) fn unless_damaged<T>(
        &self,
        bundle: &PackFile,
        read_result: Result<T, Fault>,
    ) -> io::Result<Option<T>> {
        match read_result {
            Ok(value) => Ok(Some(value)),
            Err(Fault::Transient(error)) => Err(error),
            Err(fault @ Fault::Damaged(_)) => {
                drop(self.on_fault(bundle, fault));
                Ok(None)
            }
        }
    }

    /// The time of a tree's last use, if the tree is complete. Caches which trees are complete.
    fn last_use_if_whole(&self, tree: TreeId) -> io::Result<Option<u64>> {
        let (owner, list_hash) = tree;
        let (used_at_ms, is_known_complete) = self.locked(|index, _| {
            let used_at_ms = index.entries(owner, list_hash).map(|(_, entry)| entry.used_ms).max();
            let is_known_complete = index.whole.get(&tree).is_some_and(|bundle_numbers| {
                bundle_numbers.iter().all(|number| index.packs.contains_key(number))
            });
            (used_at_ms, is_known_complete)
        })?;
        if is_known_complete || used_at_ms.is_none() {
            return Ok(used_at_ms);
        }
        let Some((_, contents)) = self.read_tree(tree)? else { return Ok(None) };
        self.locked(|index, _| {
            let bundle_numbers = holders(index, tree, &contents)?;
            index.whole.insert(tree, bundle_numbers);
            used_at_ms
        })
    }

    /// Verifies the stored ones among `contents`, and discards those that are damaged.
    fn check(&self, owner: PrincipalId, contents: &[Content], mode: Recent) -> io::Result<()> {
        for _ in 0..READS_MAX {
            let by_bundle = self.locked(|index, _| {
                let mut by_bundle = ByPack::new();
                for content in contents {
                    let Some((bundle, range)) = index.locate(owner, content) else { continue };
                    let (_, ranges) = by_bundle
                        .entry(bundle.number)
                        .or_insert_with(|| (Arc::clone(bundle), Vec::new()));
                    ranges.push((content.sha256, range));
                }
                by_bundle
            })?;
            let mut is_intact = true;
            for (bundle, ranges) in by_bundle.values() {
                let result = match mode {
                    Recent::Trusted => bundle.check_unless_recent(ranges, self.env.wall_ms()),
                    Recent::Repeated => bundle.check(ranges),
                };
                is_intact &= self.unless_damaged(bundle, result)?.is_some();
            }
            if is_intact {
                break;
            }
        }
        Ok(())
    }
}

/// The indexes in `contents` of those that no bundle of the owner has.
fn absent(index: &Index, owner: PrincipalId, contents: &[Content]) -> Vec<u32> {
    let missing = (0..).zip(contents).filter(|(_, content)| index.locate(owner, content).is_none());
    missing.map(|(content_index, _)| content_index).collect()
}

/// The numbers of the bundles from which a tree is read. Returns `None` if the tree is incomplete.
fn holders(index: &Index, tree: TreeId, contents: &[Content]) -> Option<BTreeSet<u64>> {
    let (owner, list_hash) = tree;
    let content_locations = contents.iter().map(|content| index.locate(owner, content));
    let locations = content_locations.chain([index.find(owner, list_hash)]);
    locations.map(|location| location.map(|(bundle, _)| bundle.number)).collect()
}

fn layout(
    index: &Index,
    owner: PrincipalId,
    head: Vec<u8>,
    contents: &[Content],
) -> Option<Arc<Layout>> {
    let mut layout = Layout::new(head);
    for content in contents.iter().filter(|content| content.len > 0) {
        let (bundle, range) = index.locate(owner, content)?;
        layout.push(bundle, range);
    }
    Some(Arc::new(layout))
}
