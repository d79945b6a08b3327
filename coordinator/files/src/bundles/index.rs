//! The in-memory index of the stored bundles. The cost of an update is proportional to the size of
//! the affected bundle.
//!
//! Bundles are identified by number. A *content* is the data of one file, identified by its hash. A
//! *tree* is a file list with the contents that it names. A *label* says which output a copy is of.
//! A *store* is a directory of bundles, either of code or of output copies.

use super::bundle_file::{BundleFile, ReadFault};
use super::format::{
    self, ByteRange, CopyLabel, EvacuationMetadata, Metadata, TableOfContents, Writer,
};
use super::reader::StreamLayout;
use super::segments::SegmentEntry;
use super::space::SpaceUsage;
use super::{BundleError, StoreSettings, TreeId, damage_record};
use crate::bucket::BucketObject;
use crate::env::{DirectoryHandle, Env};
use crate::limits::{CACHED_TREES_MAX, FINISHED_JOB_RETENTION_MS};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use yard_common::id::PrincipalId;
use yard_runtime::archive::ContentId;
use yard_runtime::archive::Segment;
use yard_runtime::digest::Hash;

/// The minimum interval at which a bundle's time of last use is written to its file.
pub(super) const LAST_USE_WRITE_INTERVAL_MS: u64 = 10 * 60 * 1_000;

/// A completely written bundle.
pub(super) struct Bundle {
    pub(super) owner: PrincipalId,
    pub(super) usage: SpaceUsage,
    /// The wall-clock time of the latest use of any of its contents. For an output copy, the time
    /// at which it was first stored.
    pub(super) used_wall_ms: u64,
    /// The time of last use that is recorded in the file.
    persisted_used_wall_ms: u64,
    pub(super) file: Arc<BundleFile>,
    /// The content hashes of a code bundle. Empty for an output copy, whose contents are neither
    /// shared nor indexed.
    pub(super) content_hashes: Vec<Hash>,
    /// Present if the bundle is an output copy.
    pub(super) copy: Option<CopyInfo>,
    /// Present if the bundle is a segment.
    pub(super) segment_id: Option<Hash>,
}

/// The additional fields of a bundle that is an output copy.
pub(super) struct CopyInfo {
    pub(super) label: CopyLabel,
    /// The hash and length of the file list, which is the first content in the bundle.
    pub(super) file_list: ContentId,
    /// The id and the length of each shared segment; empty if the bundle has the data itself.
    pub(super) segments: Vec<ContentId>,
    /// Present for an evacuated copy.
    pub(super) retention: Option<EvacuationMetadata>,
    /// A damaged copy is not deleted, since it may be the last one. It no longer counts as stored,
    /// but its intact files can be read until it is replaced.
    pub(super) is_damaged: bool,
}

/// The location and last use of one content in one code bundle.
#[derive(Clone, Copy)]
pub(super) struct ContentEntry {
    pub(super) range: ByteRange,
    pub(super) used_wall_ms: u64,
}

/// The space usage of one owner, including bundles that are being written.
#[derive(Default)]
pub(super) struct OwnerAccount {
    pub(super) usage: SpaceUsage,
    /// The completely written bundles of code, in eviction order, as (time of last
    /// use / `use_granularity_ms`, bundle number). On a tie, the newer bundle is evicted first,
    /// because its trees may depend on contents of the older one.
    pub(super) eviction_order: BTreeSet<(u64, Reverse<u64>)>,
}

/// The space reserved for a bundle that is being written.
pub(super) struct Reservation {
    owner: PrincipalId,
    pub(super) usage: SpaceUsage,
}

/// The index of one store's directory, with the space accounting of its owners.
pub(super) struct Index {
    path: PathBuf,
    /// Opened on first use, so that a coordinator can start even if the directory is unusable.
    directory: Option<Arc<dyn DirectoryHandle>>,
    pub(super) settings: StoreSettings,
    pub(super) bundles: BTreeMap<u64, Bundle>,
    pub(super) reservations: BTreeMap<u64, Reservation>,
    pub(super) accounts: BTreeMap<PrincipalId, OwnerAccount>,
    /// The contents of code bundles, by (owner, content hash, bundle number).
    content_entries_by_key: BTreeMap<(PrincipalId, Hash, u64), ContentEntry>,
    /// The bundle number of each output copy.
    pub(super) copies_by_label: BTreeMap<CopyLabel, u64>,
    /// The shared segments of copies, by owner and id.
    pub(super) segments: BTreeMap<(PrincipalId, Hash), SegmentEntry>,
    /// The evacuated copies, as (time of expiry, bundle number).
    expiry_queue: BTreeSet<(u64, u64)>,
    /// A cache of the trees whose contents were all found, with the numbers of the bundles that
    /// store them.
    pub(super) complete_trees: BTreeMap<TreeId, BTreeSet<u64>>,
    /// For recently read trees, the *layout*: where each part of the tree's download stream is
    /// stored. Each comes with the numbers of the bundles that it refers to. Layouts are cached
    /// because a download requests each piece of a stream separately.
    cached_layouts: VecDeque<(TreeId, BTreeSet<u64>, Arc<StreamLayout>)>,
    next_bundle_number: u64,
    /// The files of removed bundles, which are deleted once the mutex around this index is
    /// released.
    pub(super) files_to_delete: Vec<String>,
    /// The files of copies that are too damaged to be identified, each with its time of expiry.
    unidentified_copies: BTreeMap<String, u64>,
    /// The wall-clock time at which the directory was scanned.
    pub(super) opened_wall_ms: u64,
    /// The code trees of unfinished jobs.
    pub(super) needed_trees: BTreeSet<TreeId>,
    /// The wall-clock time at which all of `needed_trees` were last marked as used; 0 if they never
    /// were.
    pub(super) needed_trees_touched_wall_ms: u64,
}

impl Bundle {
    /// The bundle's size, and that of the segments that it needs.
    pub(super) fn total_bytes(&self) -> u64 {
        let segments = self.copy.iter().flat_map(|copy| &copy.segments);
        segments.fold(self.usage.bytes, |sum, segment| sum.saturating_add(segment.len))
    }

    pub(super) fn evacuation_retention(&self) -> Option<&EvacuationMetadata> {
        self.copy.as_ref()?.retention.as_ref()
    }
}

impl CopyInfo {
    /// The object with the copy's data, if the bundle is a stub.
    pub(super) fn bucket_object(&self) -> Option<&BucketObject> {
        self.retention.as_ref()?.object.as_ref()
    }
}

impl Index {
    pub(super) fn new(path: PathBuf, settings: StoreSettings) -> Index {
        Index {
            path,
            directory: None,
            settings,
            bundles: BTreeMap::new(),
            reservations: BTreeMap::new(),
            accounts: BTreeMap::new(),
            content_entries_by_key: BTreeMap::new(),
            copies_by_label: BTreeMap::new(),
            expiry_queue: BTreeSet::new(),
            complete_trees: BTreeMap::new(),
            cached_layouts: VecDeque::new(),
            next_bundle_number: 1,
            files_to_delete: Vec::new(),
            unidentified_copies: BTreeMap::new(),
            opened_wall_ms: 0,
            needed_trees: BTreeSet::new(),
            needed_trees_touched_wall_ms: 0,
            segments: BTreeMap::new(),
        }
    }

    /// The final and the temporary file name of a bundle.
    pub(super) fn file_names(&self, number: u64) -> [String; 2] {
        let prefix = self.settings.file_prefix;
        [format!("{prefix}-{number}.pack"), format!("{prefix}-{number}.new")]
    }

    /// The file name of a bundle's [`damage_record`], which identifies a damaged copy after a
    /// restart.
    pub(super) fn damage_record_name(&self, number: u64) -> String {
        format!("{}-{number}.{}", self.settings.file_prefix, damage_record::EXTENSION)
    }

    /// Returns the directory. The first call scans it and builds the index.
    pub(super) fn open(&mut self, env: &dyn Env) -> io::Result<Arc<dyn DirectoryHandle>> {
        if let Some(directory) = &self.directory {
            return Ok(Arc::clone(directory));
        }
        let directory = env.open_directory(&self.path)?;
        let prefix = format!("{}-", self.settings.file_prefix);
        self.opened_wall_ms = env.wall_ms();
        for name in directory.list()? {
            // Ignore files that do not belong to this store.
            let Some((number, extension @ ("pack" | "new" | damage_record::EXTENSION))) =
                name.strip_prefix(&prefix).and_then(|rest| rest.split_once('.'))
            else {
                continue;
            };
            let Ok(number) = number.parse::<u64>() else { continue };
            self.next_bundle_number = self.next_bundle_number.max(number.saturating_add(1));
            if extension == "new" {
                tracing::info!(name, "removing an incomplete upload");
                self.files_to_delete.push(name);
                continue;
            }
            // The bundle may already be loaded: because its damage record was listed first, or by
            // an earlier scan that failed partway.
            if !self.bundles.contains_key(&number) {
                self.load_bundle(&directory, number)?;
            }
            let copy = self.bundles.get(&number).and_then(|bundle| bundle.copy.as_ref());
            if extension == damage_record::EXTENSION && !copy.is_some_and(|copy| copy.is_damaged) {
                self.files_to_delete.push(name);
            }
        }
        self.mark_incomplete_copies();
        delete_files(&*directory, std::mem::take(&mut self.files_to_delete));
        self.directory = Some(Arc::clone(&directory));
        Ok(directory)
    }

    fn load_bundle(&mut self, directory: &Arc<dyn DirectoryHandle>, number: u64) -> io::Result<()> {
        let [name, _] = self.file_names(number);
        let read_result = directory.open(&name).and_then(|file| format::read_metadata(&*file));
        match read_result.map_err(ReadFault::from) {
            Ok(Some(metadata)) => self.insert_bundle(directory, number, metadata),
            Ok(None) | Err(ReadFault::Damaged(_)) if self.settings.is_code => {
                tracing::error!(
                    name,
                    "discarding a damaged bundle: its table of contents cannot be read"
                );
                self.files_to_delete.push(name);
            }
            Ok(None) | Err(ReadFault::Damaged(_)) => {
                match damage_record::read(&**directory, &self.damage_record_name(number)) {
                    Some(metadata) => self.insert_bundle(directory, number, metadata),
                    None => self.retain_unidentified(&**directory, name),
                }
            }
            Err(ReadFault::Transient(error)) => return Err(error),
        }
        Ok(())
    }

    /// Keeps the file of an unidentified copy on the disk for as long as finished jobs are
    /// retained.
    fn retain_unidentified(&mut self, directory: &dyn DirectoryHandle, name: String) {
        tracing::error!(name, "ignoring a damaged output copy: its table cannot be read");
        let modified_at_ns = directory.open(&name).ok().and_then(|file| file.modified_ns());
        let modified_wall_ms =
            modified_at_ns.and_then(|time_ns| u64::try_from(time_ns / 1_000_000).ok());
        let expires_wall_ms = modified_wall_ms
            .unwrap_or(self.opened_wall_ms)
            .saturating_add(FINISHED_JOB_RETENTION_MS);
        self.unidentified_copies.insert(name, expires_wall_ms);
    }

    /// Begins to write a code bundle if it fits without eviction. Returns its number and writer.
    pub(super) fn begin_bundle_if_fits(
        &mut self,
        directory: &dyn DirectoryHandle,
        table: TableOfContents,
        used_wall_ms: u64,
    ) -> Result<(u64, Writer), BundleError> {
        self.check_fits(directory, table.owner, SpaceUsage::from_table(&table))?;
        self.begin_bundle(directory, table, used_wall_ms)
    }

    /// Begins to write a bundle, regardless of the limits. Returns its number and writer.
    pub(super) fn begin_bundle(
        &mut self,
        directory: &dyn DirectoryHandle,
        table: TableOfContents,
        used_wall_ms: u64,
    ) -> Result<(u64, Writer), BundleError> {
        let owner = table.owner;

        let usage = SpaceUsage::from_table(&table);
        let number = self.next_bundle_number;
        self.next_bundle_number += 1;
        let [_, temporary_name] = self.file_names(number);
        let writer = directory
            .create(&temporary_name)
            .and_then(|file| Writer::new(file, table, used_wall_ms));
        let writer = writer.inspect_err(|_| self.files_to_delete.push(temporary_name))?;
        self.accounts.entry(owner).or_default().usage += usage;
        self.reservations.insert(number, Reservation { owner, usage });
        Ok((number, writer))
    }

    /// Changes the space that is reserved for a bundle that is being written.
    pub(super) fn change_reservation(&mut self, number: u64, change: impl Fn(&mut SpaceUsage)) {
        if let Some(reservation) = self.reservations.get_mut(&number) {
            change(&mut reservation.usage);
            change(&mut self.accounts.entry(reservation.owner).or_default().usage);
        }
    }

    /// Adds a bundle that was just written, in place of its reservation.
    pub(super) fn commit_bundle(&mut self, number: u64, table: TableOfContents, used_wall_ms: u64) {
        self.release_reservation(number);
        let Some(directory) = self.directory.clone() else { return };
        let metadata = Metadata {
            table,
            last_use_wall_ms: Some(used_wall_ms),
            has_block_checksums: true,
            is_marked_damaged: false,
        };
        self.insert_bundle(&directory, number, metadata);
    }

    /// Releases the reservation of a bundle that was being written. Returns whether there was one.
    fn release_reservation(&mut self, number: u64) -> bool {
        let Some(Reservation { owner, usage }) = self.reservations.remove(&number) else {
            return false;
        };
        self.accounts.entry(owner).or_default().usage -= usage;
        true
    }

    fn insert_bundle(
        &mut self,
        directory: &Arc<dyn DirectoryHandle>,
        number: u64,
        metadata: Metadata,
    ) {
        let Metadata { table, last_use_wall_ms, has_block_checksums, is_marked_damaged } = metadata;
        let owner = table.owner;
        let usage = SpaceUsage::from_table(&table);
        let used_wall_ms = last_use_wall_ms.unwrap_or(self.opened_wall_ms);
        let [name, _] = self.file_names(number);
        let file = BundleFile::new(
            Arc::clone(directory),
            (number, name),
            table.data_bytes(),
            has_block_checksums,
        );
        let mut content_hashes = Vec::new();
        for (hash, range) in table.content_ranges().filter(|_| self.settings.is_code) {
            self.content_entries_by_key
                .insert((owner, hash, number), ContentEntry { range, used_wall_ms });
            content_hashes.push(hash);
        }
        let is_segment = !self.settings.is_code && table.label.is_none();
        let segment_id = is_segment.then(|| Segment::id_of(&table.contents));
        let segments = table.segments.unwrap_or_default();
        self.acquire_segments(owner, &segments);
        // A segment may have been found damaged during the upload.
        let is_intact = |segment: &ContentId| self.has_intact_segment(owner, segment.sha256);
        let is_incomplete = self.directory.is_some() && !segments.iter().all(is_intact);
        let label_and_file_list = table.label.zip(table.contents.first().copied());
        let copy = label_and_file_list.map(|(label, file_list)| CopyInfo {
            is_damaged: is_marked_damaged || is_incomplete,
            segments,
            label,
            file_list,
            retention: table.retention,
        });
        let label = copy.as_ref().map(|copy| copy.label.clone());
        let file = Arc::new(file);
        let bundle = Bundle {
            owner,
            usage,
            used_wall_ms,
            persisted_used_wall_ms: used_wall_ms,
            file,
            content_hashes,
            copy,
            segment_id,
        };
        let account = self.accounts.entry(owner).or_default();
        account.usage += usage;
        if let Some(retention) = bundle.evacuation_retention() {
            self.expiry_queue.insert((retention.expires_wall_ms, number));
        } else if self.settings.is_code {
            account
                .eviction_order
                .insert((used_wall_ms / self.settings.use_granularity_ms, Reverse(number)));
        }
        self.bundles.insert(number, bundle);
        if let Some(label) = label {
            self.register_copy(label, number);
        } else if let Some(id) = segment_id {
            self.register_segment((owner, id), number, is_marked_damaged);
        }
    }

    /// Registers a bundle as the copy of an output. If the output already has a copy, one of the
    /// two is removed: an intact copy is preferred, then an evacuated one, then the newer one.
    fn register_copy(&mut self, label: CopyLabel, number: u64) {
        let preference = |number: u64| {
            let copy = self.bundles.get(&number).and_then(|bundle| bundle.copy.as_ref());
            (copy.map(|copy| (!copy.is_damaged, copy.retention.is_some())), number)
        };
        match self.copies_by_label.get(&label).copied() {
            Some(existing_number) if preference(existing_number) > preference(number) => {
                self.remove_bundle(number)
            }
            existing_number => {
                if let Some(existing_number) = existing_number {
                    self.remove_bundle(existing_number);
                }
                self.copies_by_label.insert(label, number);
            }
        }
    }

    /// Removes a bundle, complete or not, from the index, and queues its files for deletion.
    pub(super) fn remove_bundle(&mut self, number: u64) {
        if self.release_reservation(number) {
            // Delete both names: the file already has its final name if only the last flush failed.
            let names = self.file_names(number);
            self.files_to_delete.extend(names);
        }
        let Some(bundle) = self.bundles.remove(&number) else { return };
        let account = self.accounts.entry(bundle.owner).or_default();
        account.usage -= bundle.usage;
        account
            .eviction_order
            .remove(&(bundle.used_wall_ms / self.settings.use_granularity_ms, Reverse(number)));
        if let Some(retention) = bundle.evacuation_retention() {
            self.expiry_queue.remove(&(retention.expires_wall_ms, number));
        }
        if let Some(copy) = &bundle.copy
            && self.copies_by_label.get(&copy.label) == Some(&number)
        {
            self.copies_by_label.remove(&copy.label);
        }
        for hash in &bundle.content_hashes {
            self.content_entries_by_key.remove(&(bundle.owner, *hash, number));
            // The content may be a file list, whose hash identifies a tree.
            self.complete_trees.remove(&(bundle.owner, *hash));
        }
        self.cached_layouts.retain(|(_, bundle_numbers, _)| !bundle_numbers.contains(&number));
        if bundle.copy.as_ref().is_some_and(|copy| copy.is_damaged) {
            let record_name = self.damage_record_name(number);
            self.files_to_delete.push(record_name);
        }
        self.files_to_delete.push(bundle.file.name.clone());
        if let Some(copy) = &bundle.copy {
            // While the directory is being scanned, a copy that needs the segments may be yet to
            // come.
            self.release_segments(bundle.owner, &copy.segments, self.directory.is_some());
        }
    }

    /// Removes the evacuated and unidentified copies whose retention period is over.
    pub(super) fn remove_expired(&mut self, now_wall_ms: u64) {
        let files_to_delete = &mut self.files_to_delete;
        self.unidentified_copies.retain(|name, expires_wall_ms| {
            if *expires_wall_ms < now_wall_ms {
                files_to_delete.push(name.clone());
            }
            *expires_wall_ms >= now_wall_ms
        });
        while let Some(&(expires_wall_ms, number)) = self.expiry_queue.first()
            && expires_wall_ms < now_wall_ms
        {
            self.remove_bundle(number);
        }
    }

    /// Each location of a content, as (bundle number, entry). Reads use the first one.
    pub(super) fn content_entries(
        &self,
        owner: PrincipalId,
        hash: Hash,
    ) -> impl Iterator<Item = (u64, ContentEntry)> {
        let entries = self.content_entries_by_key.range((owner, hash, 0)..=(owner, hash, u64::MAX));
        entries.map(|((_, _, number), entry)| (*number, *entry))
    }

    /// The bundle from which a content is read, and the content's byte range in it.
    pub(super) fn find_by_hash(
        &self,
        owner: PrincipalId,
        hash: Hash,
    ) -> Option<(&Arc<BundleFile>, ByteRange)> {
        let (number, entry) = self.content_entries(owner, hash).next()?;
        Some((&self.bundles.get(&number)?.file, entry.range))
    }

    /// Like [`Index::find_by_hash`], but also requires the length to match.
    pub(super) fn find_content(
        &self,
        owner: PrincipalId,
        content: &ContentId,
    ) -> Option<(&Arc<BundleFile>, ByteRange)> {
        self.find_by_hash(owner, content.sha256).filter(|(_, range)| range.len == content.len)
    }

    /// Marks contents as used. Also writes the time of last use to their bundles' files, at most
    /// once per [`LAST_USE_WRITE_INTERVAL_MS`].
    pub(super) fn touch(&mut self, owner: PrincipalId, contents: &[ContentId], now_wall_ms: u64) {
        let mut used_bundles = BTreeSet::new();
        for ContentId { sha256, .. } in contents {
            let mut entries = self
                .content_entries_by_key
                .range_mut((owner, *sha256, 0)..=(owner, *sha256, u64::MAX));
            if let Some(((_, _, number), entry)) = entries.next() {
                entry.used_wall_ms = entry.used_wall_ms.max(now_wall_ms);
                used_bundles.insert(*number);
            }
        }
        let eviction_order = &mut self.accounts.entry(owner).or_default().eviction_order;
        let granularity_ms = self.settings.use_granularity_ms;
        for number in used_bundles {
            let Some(bundle) = self.bundles.get_mut(&number) else { continue };
            eviction_order.remove(&(bundle.used_wall_ms / granularity_ms, Reverse(number)));
            bundle.used_wall_ms = bundle.used_wall_ms.max(now_wall_ms);
            eviction_order.insert((bundle.used_wall_ms / granularity_ms, Reverse(number)));
            if bundle.used_wall_ms - bundle.persisted_used_wall_ms >= LAST_USE_WRITE_INTERVAL_MS {
                bundle.persisted_used_wall_ms = bundle.used_wall_ms;
                // Ignore errors: at worst, the bundle expires earlier after a restart.
                let _ =
                    bundle.file.open().and_then(|file| format::write_last_use(&*file, now_wall_ms));
            }
        }
    }

    /// The cached layout of a recently read tree. With `bundle_number`, only a layout that refers
    /// to that bundle matches.
    pub(super) fn cached_layout(
        &self,
        tree: TreeId,
        bundle_number: Option<u64>,
    ) -> Option<Arc<StreamLayout>> {
        let (_, _, layout) =
            self.cached_layouts.iter().find(|(cached_tree, bundle_numbers, _)| {
                *cached_tree == tree
                    && bundle_number
                        .is_none_or(|bundle_number| bundle_numbers.contains(&bundle_number))
            })?;
        Some(Arc::clone(layout))
    }

    /// Caches the layout of a tree. The entry is dropped when one of its bundles is removed, or
    /// when the cache is full.
    pub(super) fn cache_layout(
        &mut self,
        tree: TreeId,
        bundle_numbers: BTreeSet<u64>,
        layout: &Arc<StreamLayout>,
    ) {
        self.cached_layouts.push_front((tree, bundle_numbers, Arc::clone(layout)));
        self.cached_layouts.truncate(CACHED_TREES_MAX);
    }
}

/// Deletes the files of removed bundles.
pub(super) fn delete_files(directory: &dyn DirectoryHandle, names: Vec<String>) {
    for name in names {
        match directory.remove(&name) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(name, %error, "cannot delete a bundle"),
        }
    }
}
