//! Finds and reads job code.
//!
//! A *content* is the data of one file, identified by its hash. A *tree* is a file list with the
//! contents that it names, and is identified by its owner and the hash of that list. A tree is
//! *complete* if all its contents are stored, even if they are spread over several bundles.

use super::bundle_file::{BundleFile, ReadFault};
use super::format::ByteRange;
use super::index::Index;
use super::reader::{ContentReader, StreamLayout};
use super::{BundleError, BundleStore, TreeId};
use crate::limits::CODE_MANIFEST_BYTES_MAX;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use yard_common::id::PrincipalId;
use yard_runtime::archive::{ContentId, Manifest};
use yard_runtime::digest::Hash;

/// How many times a read is tried. After damaged data is discarded, another bundle may still have
/// the same content.
const READ_TRIES_MAX: usize = 3;

/// Contents, grouped by the number of the bundle from which they are read.
type ContentsByBundle = BTreeMap<u64, (Arc<BundleFile>, Vec<(Hash, ByteRange)>)>;

/// Whether a verification may skip the recently verified contents of large bundles.
#[derive(Clone, Copy)]
enum VerifyMode {
    SkipRecentlyVerified,
    VerifyAll,
}

impl BundleStore {
    /// Verifies contents, and finds those that are damaged or not stored for this owner. Returns
    /// their positions in `contents`. The stored contents are marked as used, which protects them
    /// from eviction for an hour.
    pub async fn verify_and_find_missing(
        &self,
        owner: PrincipalId,
        contents: Vec<ContentId>,
    ) -> Result<Vec<u32>, BundleError> {
        self.on_blocking_thread(move |store| {
            store.with_index(|index, _| index.touch(owner, &contents, store.env.wall_ms()))?;
            store.verify_contents(owner, &contents, VerifyMode::SkipRecentlyVerified)?;
            Ok(store.with_index(|index, _| missing_positions(index, owner, &contents))?)
        })
        .await
    }

    /// Like [`BundleStore::verify_and_find_missing`], but verifies nothing and marks nothing as
    /// used.
    pub async fn find_missing(
        &self,
        owner: PrincipalId,
        contents: Vec<ContentId>,
    ) -> Result<Vec<u32>, BundleError> {
        self.on_blocking_thread(move |store| {
            Ok(store.with_index(|index, _| missing_positions(index, owner, &contents))?)
        })
        .await
    }

    /// Marks a tree as used, and returns its file list if the tree is complete.
    pub async fn touch_and_read_file_list(
        &self,
        tree: TreeId,
    ) -> Result<Option<Bytes>, BundleError> {
        self.on_blocking_thread(move |store| Ok(store.touch_tree(tree)?)).await
    }

    /// Returns the complete trees among `trees`, each with the time of its last use. Marks nothing
    /// as used.
    pub async fn find_complete_trees(
        &self,
        trees: BTreeSet<TreeId>,
    ) -> Result<Vec<(TreeId, u64)>, BundleError> {
        self.on_blocking_thread(move |store| {
            let mut complete_trees = Vec::new();
            for tree in trees {
                if let Some(used_wall_ms) = store.last_use_if_complete(tree)? {
                    complete_trees.push((tree, used_wall_ms));
                }
            }
            Ok(complete_trees)
        })
        .await
    }

    /// Whether a tree is complete. Marks nothing as used.
    pub async fn has_tree(&self, tree: TreeId) -> Result<bool, BundleError> {
        self.on_blocking_thread(move |store| Ok(store.last_use_if_complete(tree)?.is_some())).await
    }

    /// Reads a tree from the disk, discards damaged contents, and returns whether the tree is
    /// complete and intact. Marks nothing as used.
    pub async fn verify_tree(&self, tree: TreeId) -> Result<bool, BundleError> {
        self.verify_tree_with_mode(tree, VerifyMode::VerifyAll).await
    }

    /// Like [`BundleStore::verify_tree`], but skips the recently verified contents of large
    /// bundles.
    pub async fn verify_tree_unless_recent(&self, tree: TreeId) -> Result<bool, BundleError> {
        self.verify_tree_with_mode(tree, VerifyMode::SkipRecentlyVerified).await
    }

    async fn verify_tree_with_mode(
        &self,
        tree: TreeId,
        mode: VerifyMode,
    ) -> Result<bool, BundleError> {
        self.on_blocking_thread(move |store| {
            let (owner, list_hash) = tree;
            let Some((file_list, mut contents)) = store.read_file_list_of_tree(tree)? else {
                return Ok(false);
            };
            contents.push(ContentId { sha256: list_hash, len: file_list.len() as u64 });
            store.verify_contents(owner, &contents, mode)?;
            Ok(store.with_index(|index, _| missing_positions(index, owner, &contents))?.is_empty())
        })
        .await
    }

    /// Opens a tree as one stream: its file list, then its contents. Returns `None` if the tree is
    /// incomplete.
    pub async fn open_tree(&self, tree: TreeId) -> Result<Option<ContentReader>, BundleError> {
        self.on_blocking_thread(move |store| {
            let (owner, _) = tree;
            // A layout maps the stream to byte ranges of bundles.
            let mut stream_layout = store
                .with_index(|index, _| index.cached_layout(tree, /* bundle_number */ None))?;
            if stream_layout.is_none()
                && let Some((file_list, contents)) = store.read_file_list_of_tree(tree)?
            {
                let prefix = Manifest::stream_prefix(&file_list);
                stream_layout = store.with_index(|index, _| {
                    let bundle_numbers = bundles_of_tree(index, tree, &contents)?;
                    let layout = build_layout(index, owner, prefix, &contents)?;
                    index.cache_layout(tree, bundle_numbers, &layout);
                    Some(layout)
                })?;
            }
            Ok(stream_layout.map(|layout| ContentReader { store: store.clone(), layout }))
        })
        .await
    }

    /// Opens the concatenation of `contents` as one stream. Returns `None` if any is missing.
    pub async fn open_contents(
        &self,
        owner: PrincipalId,
        contents: Vec<ContentId>,
    ) -> Result<Option<ContentReader>, BundleError> {
        self.on_blocking_thread(move |store| {
            Ok(store.open_reader(owner, /* prefix */ Vec::new(), &contents)?)
        })
        .await
    }

    /// Like [`BundleStore::open_contents`], but the stream begins with `prefix`. Blocks.
    pub(super) fn open_reader(
        &self,
        owner: PrincipalId,
        prefix: Vec<u8>,
        contents: &[ContentId],
    ) -> io::Result<Option<ContentReader>> {
        let layout = self.with_index(|index, _| build_layout(index, owner, prefix, contents))?;
        Ok(layout.map(|layout| ContentReader { store: self.clone(), layout }))
    }

    /// Reads the file list of a tree, and returns it with the contents that it names. Blocks.
    pub(super) fn read_file_list_of_tree(
        &self,
        tree: TreeId,
    ) -> io::Result<Option<(Bytes, Vec<ContentId>)>> {
        let (owner, list_hash) = tree;
        for _ in 0..READ_TRIES_MAX {
            let location = self.with_index(|index, _| {
                let (bundle, range) = index.find_by_hash(owner, list_hash)?;
                (range.len <= CODE_MANIFEST_BYTES_MAX as u64).then(|| (Arc::clone(bundle), range))
            })?;
            let Some((bundle, range)) = location else { break };
            if let Some(file_list) =
                self.value_or_handle_damage(&bundle, bundle.read_file_list(list_hash, range))?
            {
                let contents =
                    Manifest::from_bytes(&file_list).ok().map(|manifest| manifest.contents());
                return Ok(contents.map(|contents| (file_list, contents)));
            }
        }
        Ok(None)
    }

    /// Marks the stored contents of a tree as used, and returns its file list if the tree is
    /// complete. Blocks.
    pub(super) fn touch_tree(&self, tree: TreeId) -> io::Result<Option<Bytes>> {
        let (owner, list_hash) = tree;
        let Some((file_list, mut contents)) = self.read_file_list_of_tree(tree)? else {
            return Ok(None);
        };
        contents.push(ContentId { sha256: list_hash, len: file_list.len() as u64 });
        self.with_index(|index, _| {
            index.touch(owner, &contents, self.env.wall_ms());
            missing_positions(index, owner, &contents).is_empty().then_some(file_list)
        })
    }

    /// Returns the value of a successful read. If the read found damage, discards the damaged code
    /// or marks the output copy as damaged, and returns `None`. Also returns `None` if the bundle
    /// was removed in the meantime. Blocks.
    pub(super) fn value_or_handle_damage<T>(
        &self,
        bundle: &BundleFile,
        read_result: Result<T, ReadFault>,
    ) -> io::Result<Option<T>> {
        match read_result {
            Ok(value) => Ok(Some(value)),
            Err(ReadFault::Transient(error)) => Err(error),
            Err(fault @ ReadFault::Damaged(_)) => {
                // This call handles the damage. The error that it returns is not needed.
                drop(self.handle_read_fault(bundle, fault));
                Ok(None)
            }
        }
    }

    /// The time of a tree's last use, if the tree is complete. Caches which trees are complete.
    fn last_use_if_complete(&self, tree: TreeId) -> io::Result<Option<u64>> {
        let (owner, list_hash) = tree;
        let (used_wall_ms, is_known_complete) = self.with_index(|index, _| {
            let used_wall_ms =
                index.content_entries(owner, list_hash).map(|(_, entry)| entry.used_wall_ms).max();
            let is_known_complete = index.complete_trees.get(&tree).is_some_and(|bundle_numbers| {
                bundle_numbers.iter().all(|number| index.bundles.contains_key(number))
            });
            (used_wall_ms, is_known_complete)
        })?;
        if is_known_complete || used_wall_ms.is_none() {
            return Ok(used_wall_ms);
        }
        let Some((_, contents)) = self.read_file_list_of_tree(tree)? else { return Ok(None) };
        self.with_index(|index, _| {
            let bundle_numbers = bundles_of_tree(index, tree, &contents)?;
            index.complete_trees.insert(tree, bundle_numbers);
            used_wall_ms
        })
    }

    /// Verifies those of `contents` that are stored, and discards any that are damaged. Starts over
    /// after a discard, since another bundle may have the same content.
    fn verify_contents(
        &self,
        owner: PrincipalId,
        contents: &[ContentId],
        mode: VerifyMode,
    ) -> io::Result<()> {
        for _ in 0..READ_TRIES_MAX {
            let contents_by_bundle = self.with_index(|index, _| {
                let mut contents_by_bundle = ContentsByBundle::new();
                for content in contents {
                    let Some((bundle, range)) = index.find_content(owner, content) else {
                        continue;
                    };
                    let (_, ranges) = contents_by_bundle
                        .entry(bundle.number)
                        .or_insert_with(|| (Arc::clone(bundle), Vec::new()));
                    ranges.push((content.sha256, range));
                }
                contents_by_bundle
            })?;
            let mut is_intact = true;
            for (bundle, ranges) in contents_by_bundle.values() {
                let result = match mode {
                    VerifyMode::SkipRecentlyVerified => {
                        bundle.verify_unless_recent(ranges, self.env.wall_ms())
                    }
                    VerifyMode::VerifyAll => bundle.verify(ranges),
                };
                is_intact &= self.value_or_handle_damage(bundle, result)?.is_some();
            }
            if is_intact {
                break;
            }
        }
        Ok(())
    }
}

/// The positions in `contents` of the contents that no bundle of the owner has.
fn missing_positions(index: &Index, owner: PrincipalId, contents: &[ContentId]) -> Vec<u32> {
    let missing_contents =
        (0..).zip(contents).filter(|(_, content)| index.find_content(owner, content).is_none());
    missing_contents.map(|(position, _)| position).collect()
}

/// The numbers of the bundles from which a tree is read. Returns `None` if the tree is incomplete.
fn bundles_of_tree(index: &Index, tree: TreeId, contents: &[ContentId]) -> Option<BTreeSet<u64>> {
    let (owner, list_hash) = tree;
    let content_locations = contents.iter().map(|content| index.find_content(owner, content));
    let locations = content_locations.chain([index.find_by_hash(owner, list_hash)]);
    locations.map(|location| location.map(|(bundle, _)| bundle.number)).collect()
}

fn build_layout(
    index: &Index,
    owner: PrincipalId,
    prefix: Vec<u8>,
    contents: &[ContentId],
) -> Option<Arc<StreamLayout>> {
    let mut layout = StreamLayout::new(prefix);
    for content in contents.iter().filter(|content| content.len > 0) {
        let (bundle, range) = index.find_content(owner, content)?;
        layout.push(bundle, range);
    }
    Some(Arc::new(layout))
}
