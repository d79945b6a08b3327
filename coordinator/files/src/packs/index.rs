//! The in-memory index of the stored bundles. The cost of an update is proportional to the size of
//! the affected bundle.
//!
//! Bundles are identified by number. A *content* is the data of one file, identified by its hash. A
//! *tree* is a file list with the contents that it names.

use super::pack::{self, Label, Metadata, Pin, Place, Table, Writer};
use super::pack_file::{Fault, PackFile};
use super::reader::Layout;
use super::space::{Share, Usage};
use super::{Bounds, PacksError, TreeId, damage_record};
use crate::env::{Env, Folder};
use crate::limits::{ENDED_LIFE_MS, OPEN_TREES_MAX};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use yard_common::id::{NodeId, PrincipalId};
use yard_runtime::archive::Content;
use yard_runtime::digest::Hash;

/// The minimum interval at which a bundle's time of last use is written to its file.
pub(super) const NOTE_MS: u64 = 10 * 60 * 1_000;

/// A completely written bundle.
pub(super) struct Pack {
    pub(super) owner: PrincipalId,
    pub(super) usage: Usage,
    /// The time of the latest use of any of its contents.
    pub(super) used_ms: u64,
    /// The time of last use that is recorded in the file.
    noted_ms: u64,
    pub(super) file: Arc<PackFile>,
    /// The content hashes of a code bundle. Empty for an output copy, whose contents are neither
    /// shared nor indexed.
    pub(super) hashes: Vec<Hash>,
    /// Present if the bundle is an output copy.
    pub(super) copy: Option<OutputPack>,
}

/// The additional fields of a bundle that is an output copy.
pub(super) struct OutputPack {
    pub(super) label: Label,
    /// The hash and length of the file list, which is the first content in the bundle.
    pub(super) list: Content,
    pub(super) pin: Option<Pin>,
    /// A damaged copy is not deleted, since it may be the last one. It no longer counts as stored,
    /// but its intact files can be read until it is replaced.
    pub(super) is_damaged: bool,
}

/// The location and last use of one content in one code bundle.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) place: Place,
    pub(super) used_ms: u64,
}

/// The space usage of one owner, including bundles that are being written.
#[derive(Default)]
pub(super) struct Account {
    /// The usage of all bundles except evacuated copies.
    pub(super) usage: Usage,
    /// The usage of evacuated copies, which have their own limits.
    pub(super) pinned: Usage,
    /// The complete bundles except evacuated copies, in eviction order, as (time of last use
    /// divided by the use granularity, bundle number). On a tie, the newer bundle is evicted first,
    /// because its trees may depend on contents of the older one.
    pub(super) by_age: BTreeSet<(u64, Reverse<u64>)>,
}

/// The space reserved for a bundle that is being written.
pub(super) struct Reservation {
    owner: PrincipalId,
    is_pinned: bool,
    pub(super) usage: Usage,
}

pub(super) struct Index {
    path: PathBuf,
    /// Opened on first use, so that a coordinator can start even if the directory is unusable.
    folder: Option<Arc<dyn Folder>>,
    pub(super) bounds: Bounds,
    pub(super) packs: BTreeMap<u64, Pack>,
    pub(super) writing: BTreeMap<u64, Reservation>,
    pub(super) accounts: BTreeMap<PrincipalId, Account>,
    /// The contents of code bundles, by (owner, content hash, bundle number).
    entries: BTreeMap<(PrincipalId, Hash, u64), Entry>,
    /// The bundle number of each output copy.
    pub(super) labels: BTreeMap<Label, u64>,
    /// The evacuated copies, as (time of expiry, bundle number).
    expiry: BTreeSet<(u64, u64)>,
    /// A cache of the trees that were found complete, with the bundles that held them.
    pub(super) whole: BTreeMap<TreeId, BTreeSet<u64>>,
    /// The layouts of recently read trees, each with the bundles that it refers to. They are cached
    /// because a download requests each piece separately.
    layouts: VecDeque<(TreeId, BTreeSet<u64>, Arc<Layout>)>,
    next: u64,
    /// The files of removed bundles, which are deleted once the lock is released.
    pub(super) trash: Vec<String>,
    /// The files of copies that are too damaged to be identified, each with its time of expiry.
    unidentified: BTreeMap<String, u64>,
    /// When the directory was scanned.
    pub(super) opened_ms: u64,
    /// The code trees of unfinished jobs.
    pub(super) needed: BTreeSet<TreeId>,
    /// When all of `needed_trees` were last marked as used; 0 if they never were.
    pub(super) refreshed_ms: u64,
    /// The nodes that still serve their outputs. A copy from any other node may be the last one.
    pub(super) serving: BTreeSet<NodeId>,
}

impl Pack {
    pub(super) fn pin(&self) -> Option<&Pin> {
        self.copy.as_ref()?.pin.as_ref()
    }
}

impl Account {
    fn usage_mut(&mut self, is_evacuated: bool) -> &mut Usage {
        if is_evacuated { &mut self.pinned } else { &mut self.usage }
    }
}

impl Index {
    pub(super) fn new(path: PathBuf, limits: Bounds) -> Index {
        Index {
            path,
            folder: None,
            bounds: limits,
            packs: BTreeMap::new(),
            writing: BTreeMap::new(),
            accounts: BTreeMap::new(),
            entries: BTreeMap::new(),
            labels: BTreeMap::new(),
            expiry: BTreeSet::new(),
            whole: BTreeMap::new(),
            layouts: VecDeque::new(),
            next: 1,
            trash: Vec::new(),
            unidentified: BTreeMap::new(),
            opened_ms: 0,
            needed: BTreeSet::new(),
            refreshed_ms: 0,
            serving: BTreeSet::new(),
        }
    }

    /// The final and the temporary file name of a bundle.
    pub(super) fn file_names(&self, number: u64) -> [String; 2] {
        let prefix = self.bounds.prefix;
        [format!("{prefix}-{number}.pack"), format!("{prefix}-{number}.new")]
    }

    /// The file name of a bundle's [`damage_record`].
    pub(super) fn record_name(&self, number: u64) -> String {
        format!("{}-{number}.{}", self.bounds.prefix, damage_record::EXTENSION)
    }

    /// Returns the directory. The first call scans it and builds the index.
    pub(super) fn open(&mut self, env: &dyn Env) -> io::Result<Arc<dyn Folder>> {
        if let Some(directory) = &self.folder {
            return Ok(Arc::clone(directory));
        }
        let directory = env.folder(&self.path)?;
        let prefix = format!("{}-", self.bounds.prefix);
        self.opened_ms = env.wall_ms();
        for name in directory.list()? {
            // Ignore files that do not belong to this store.
            let Some((number, extension @ ("pack" | "new" | damage_record::EXTENSION))) =
                name.strip_prefix(&prefix).and_then(|rest| rest.split_once('.'))
            else {
                continue;
            };
            let Ok(number) = number.parse::<u64>() else { continue };
            self.next = self.next.max(number.saturating_add(1));
            if extension == "new" {
                tracing::info!(name, "removing an incomplete upload");
                self.trash.push(name);
                continue;
            }
            // The bundle may already be loaded: through its damage record, or by a scan that
            // failed.
            if !self.packs.contains_key(&number) {
                self.load(&directory, number)?;
            }
            let copy = self.packs.get(&number).and_then(|bundle| bundle.copy.as_ref());
            if extension == damage_record::EXTENSION && !copy.is_some_and(|copy| copy.is_damaged) {
                self.trash.push(name);
            }
        }
        delete(&*directory, std::mem::take(&mut self.trash));
        self.folder = Some(Arc::clone(&directory));
        Ok(directory)
    }

    fn load(&mut self, directory: &Arc<dyn Folder>, number: u64) -> io::Result<()> {
        let [name, _] = self.file_names(number);
        let read_result = directory.open(&name).and_then(|file| pack::read_metadata(&*file));
        match read_result.map_err(Fault::from) {
            Ok(Some(metadata)) => self.insert(directory, number, metadata),
            Ok(None) | Err(Fault::Damaged(_)) if self.bounds.is_code => {
                tracing::error!(name, "discarding a damaged pack: its table cannot be read");
                self.trash.push(name);
            }
            Ok(None) | Err(Fault::Damaged(_)) => {
                match damage_record::read(&**directory, &self.record_name(number)) {
                    Some(metadata) => self.insert(directory, number, metadata),
                    None => self.set_aside(&**directory, name),
                }
            }
            Err(Fault::Transient(error)) => return Err(error),
        }
        Ok(())
    }

    /// Keeps the file of an unidentified copy on the disk for as long as finished jobs are
    /// retained.
    fn set_aside(&mut self, directory: &dyn Folder, name: String) {
        tracing::error!(name, "ignoring a damaged output copy: its table cannot be read");
        let modified_at_ns = directory.open(&name).ok().and_then(|file| file.modified_ns());
        let modified_at_ms =
            modified_at_ns.and_then(|time_ns| u64::try_from(time_ns / 1_000_000).ok());
        let expires_at_ms = modified_at_ms.unwrap_or(self.opened_ms).saturating_add(ENDED_LIFE_MS);
        self.unidentified.insert(name, expires_at_ms);
    }

    /// Begins to write a bundle if it fits without eviction. Returns its number and writer.
    pub(super) fn begin(
        &mut self,
        directory: &dyn Folder,
        table: Table,
        used_at_ms: u64,
    ) -> Result<(u64, Writer), PacksError> {
        let required = Usage::of(&table);
        match table.pin {
            Some(_) => self.admit_pinned(directory, table.owner, required, Share::All)?,
            None => self.admit(directory, table.owner, required)?,
        }
        self.create(directory, table, used_at_ms)
    }

    /// Begins to write a bundle, regardless of the limits. Returns its number and writer.
    pub(super) fn create(
        &mut self,
        directory: &dyn Folder,
        table: Table,
        used_at_ms: u64,
    ) -> Result<(u64, Writer), PacksError> {
        let owner = table.owner;
        let is_evacuated = table.pin.is_some();
        let usage = Usage::of(&table);
        let number = self.next;
        self.next += 1;
        let [_, name] = self.file_names(number);
        let writer = directory.create(&name).and_then(|file| Writer::new(file, table, used_at_ms));
        let writer = writer.inspect_err(|_| self.trash.push(name))?;
        *self.accounts.entry(owner).or_default().usage_mut(is_evacuated) += usage;
        self.writing.insert(number, Reservation { owner, is_pinned: is_evacuated, usage });
        Ok((number, writer))
    }

    /// Adds a bundle that was just written, in place of its reservation.
    pub(super) fn commit(&mut self, number: u64, table: Table, used_at_ms: u64) {
        self.release(number);
        let Some(directory) = self.folder.clone() else { return };
        let metadata =
            Metadata { table, used_ms: Some(used_at_ms), has_checksums: true, is_marked: false };
        self.insert(&directory, number, metadata);
    }

    /// Releases the reservation of a bundle that was being written. Returns whether there was one.
    fn release(&mut self, number: u64) -> bool {
        let Some(Reservation { owner, is_pinned: is_evacuated, usage }) =
            self.writing.remove(&number)
        else {
            return false;
        };
        *self.accounts.entry(owner).or_default().usage_mut(is_evacuated) -= usage;
        true
    }

    fn insert(&mut self, directory: &Arc<dyn Folder>, number: u64, metadata: Metadata) {
        let Metadata { table, used_ms: used_at_ms, has_checksums, is_marked: is_marked_damaged } =
            metadata;
        let owner = table.owner;
        let usage = Usage::of(&table);
        let used_at_ms = used_at_ms.unwrap_or(self.opened_ms);
        let [name, _] = self.file_names(number);
        let file =
            PackFile::new(Arc::clone(directory), (number, name), table.data_bytes(), has_checksums);
        let mut hashes = Vec::new();
        for (hash, range) in table.places().filter(|_| table.label.is_none()) {
            self.entries.insert((owner, hash, number), Entry { place: range, used_ms: used_at_ms });
            hashes.push(hash);
        }
        let label_and_list = table.label.zip(table.contents.first().copied());
        let copy = label_and_list.map(|(label, list)| OutputPack {
            is_damaged: is_marked_damaged,
            label,
            list,
            pin: table.pin,
        });
        let label = copy.as_ref().map(|copy| copy.label.clone());
        let file = Arc::new(file);
        let bundle =
            Pack { owner, usage, used_ms: used_at_ms, noted_ms: used_at_ms, file, hashes, copy };
        let account = self.accounts.entry(owner).or_default();
        *account.usage_mut(bundle.pin().is_some()) += usage;
        match bundle.pin() {
            Some(pin) => self.expiry.insert((pin.until_wall_ms, number)),
            None => account.by_age.insert((used_at_ms / self.bounds.same_ms, Reverse(number))),
        };
        self.packs.insert(number, bundle);
        if let Some(label) = label {
            self.set_label(label, number);
        }
    }

    /// Registers a bundle as the copy of an output. If the output already has a copy, one of the
    /// two is removed: an intact copy is preferred, then an evacuated one, then the newer one.
    fn set_label(&mut self, label: Label, number: u64) {
        let preference = |number: u64| {
            let copy = self.packs.get(&number).and_then(|bundle| bundle.copy.as_ref());
            (copy.map(|copy| (!copy.is_damaged, copy.pin.is_some())), number)
        };
        match self.labels.get(&label).copied() {
            Some(existing) if preference(existing) > preference(number) => self.detach(number),
            existing => {
                if let Some(existing) = existing {
                    self.detach(existing);
                }
                self.labels.insert(label, number);
            }
        }
    }

    /// Removes a bundle, complete or not, from the index, and queues its files for deletion.
    pub(super) fn detach(&mut self, number: u64) {
        if self.release(number) {
            // Delete both names: the file already has its final name if only the last flush failed.
            let names = self.file_names(number);
            self.trash.extend(names);
        }
        let Some(bundle) = self.packs.remove(&number) else { return };
        let account = self.accounts.entry(bundle.owner).or_default();
        *account.usage_mut(bundle.pin().is_some()) -= bundle.usage;
        account.by_age.remove(&(bundle.used_ms / self.bounds.same_ms, Reverse(number)));
        if let Some(pin) = bundle.pin() {
            self.expiry.remove(&(pin.until_wall_ms, number));
        }
        if let Some(copy) = &bundle.copy
            && self.labels.get(&copy.label) == Some(&number)
        {
            self.labels.remove(&copy.label);
        }
        for hash in &bundle.hashes {
            self.entries.remove(&(bundle.owner, *hash, number));
            self.whole.remove(&(bundle.owner, *hash));
        }
        self.layouts.retain(|(_, bundle_numbers, _)| !bundle_numbers.contains(&number));
        if bundle.copy.as_ref().is_some_and(|copy| copy.is_damaged) {
            let record_name = self.record_name(number);
            self.trash.push(record_name);
        }
        self.trash.push(bundle.file.name.clone());
    }

    /// Removes the evacuated and unidentified copies whose retention period is over.
    pub(super) fn expire(&mut self, now_wall_ms: u64) {
        let trash = &mut self.trash;
        self.unidentified.retain(|name, expires_at_ms| {
            if *expires_at_ms < now_wall_ms {
                trash.push(name.clone());
            }
            *expires_at_ms >= now_wall_ms
        });
        while let Some(&(expires_at_ms, number)) = self.expiry.first()
            && expires_at_ms < now_wall_ms
        {
            self.detach(number);
        }
    }

    /// The bundles that have a content, as (bundle number, entry). Reads use the first one.
    pub(super) fn entries(
        &self,
        owner: PrincipalId,
        hash: Hash,
    ) -> impl Iterator<Item = (u64, Entry)> {
        let entries = self.entries.range((owner, hash, 0)..=(owner, hash, u64::MAX));
        entries.map(|((_, _, number), entry)| (*number, *entry))
    }

    /// The bundle from which a content is read, and the content's byte range in it.
    pub(super) fn find(&self, owner: PrincipalId, hash: Hash) -> Option<(&Arc<PackFile>, Place)> {
        let (number, entry) = self.entries(owner, hash).next()?;
        Some((&self.packs.get(&number)?.file, entry.place))
    }

    /// Like [`Index::find_by_hash`], but also requires the length to match.
    pub(super) fn locate(
        &self,
        owner: PrincipalId,
        content: &Content,
    ) -> Option<(&Arc<PackFile>, Place)> {
        self.find(owner, content.sha256).filter(|(_, range)| range.len == content.len)
    }

    /// Marks contents as used.
    pub(super) fn touch(&mut self, owner: PrincipalId, contents: &[Content], now_wall_ms: u64) {
        let mut used_bundles = BTreeSet::new();
        for Content { sha256, .. } in contents {
            let mut entries =
                self.entries.range_mut((owner, *sha256, 0)..=(owner, *sha256, u64::MAX));
            if let Some(((_, _, number), entry)) = entries.next() {
                entry.used_ms = entry.used_ms.max(now_wall_ms);
                used_bundles.insert(*number);
            }
        }
        let eviction_order = &mut self.accounts.entry(owner).or_default().by_age;
        let granularity_ms = self.bounds.same_ms;
        for number in used_bundles {
            let Some(bundle) = self.packs.get_mut(&number) else { continue };
            eviction_order.remove(&(bundle.used_ms / granularity_ms, Reverse(number)));
            bundle.used_ms = bundle.used_ms.max(now_wall_ms);
            eviction_order.insert((bundle.used_ms / granularity_ms, Reverse(number)));
            if bundle.used_ms - bundle.noted_ms >= NOTE_MS {
                bundle.noted_ms = bundle.used_ms;
                // Ignore errors: the only effect is that the bundle expires earlier after a
                // restart.
                let _ = bundle.file.open().and_then(|file| pack::note_use(&*file, now_wall_ms));
            }
        }
    }

    /// The cached layout of a recently read tree. With `bundle_number`, only a layout that refers
    /// to that bundle matches.
    pub(super) fn cached(&self, tree: TreeId, bundle_number: Option<u64>) -> Option<Arc<Layout>> {
        let (_, _, layout) = self.layouts.iter().find(|(cached_tree, bundle_numbers, _)| {
            *cached_tree == tree
                && bundle_number.is_none_or(|bundle_number| bundle_numbers.contains(&bundle_number))
        })?;
        Some(Arc::clone(layout))
    }

    /// Caches the layout of a tree, at most until one of its bundles is removed.
    pub(super) fn cache(
        &mut self,
        tree: TreeId,
        bundle_numbers: BTreeSet<u64>,
        layout: &Arc<Layout>,
    ) {
        self.layouts.push_front((tree, bundle_numbers, Arc::clone(layout)));
        self.layouts.truncate(OPEN_TREES_MAX);
    }
}

/// Deletes the files of removed bundles.
pub(super) fn delete(directory: &dyn Folder, names: Vec<String>) {
    for name in names {
        match directory.remove(&name) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(name, %error, "cannot delete a pack"),
        }
    }
}
