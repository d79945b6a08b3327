//! The index of the packs in memory. A change takes time in proportion to the pack that changes.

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

/// How often the last use of a pack is written to its file, at most.
pub(super) const NOTE_MS: u64 = 10 * 60 * 1_000;

/// A complete pack.
pub(super) struct Pack {
    pub(super) owner: PrincipalId,
    pub(super) usage: Usage,
    /// The latest use of any of its contents.
    pub(super) used_ms: u64,
    /// The time of use in its file.
    noted_ms: u64,
    pub(super) file: Arc<PackFile>,
    /// For code: its contents. Those of a copy are not shared, and are not indexed.
    pub(super) hashes: Vec<Hash>,
    pub(super) copy: Option<OutputPack>,
}

/// What only the copy of an output has.
pub(super) struct OutputPack {
    pub(super) label: Label,
    /// Its file list, with which its data begins.
    pub(super) list: Content,
    pub(super) pin: Option<Pin>,
    /// A copy is not deleted for damage, since it may be the last one. It no longer counts as
    /// stored, but its intact files can be read until it is replaced.
    pub(super) is_damaged: bool,
}

/// A content of code in one pack.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) place: Place,
    pub(super) used_ms: u64,
}

/// The packs of one owner, including those that are being written.
#[derive(Default)]
pub(super) struct Account {
    pub(super) usage: Usage,
    /// Evacuated copies have their own limits.
    pub(super) pinned: Usage,
    /// The other complete packs, in the order of eviction. Of those that were used at about the
    /// same time, the newer one is first: it may depend on contents of the older one.
    pub(super) by_age: BTreeSet<(u64, Reverse<u64>)>,
}

/// The space of a pack that is being written.
pub(super) struct Reservation {
    owner: PrincipalId,
    is_pinned: bool,
    pub(super) usage: Usage,
}

pub(super) struct Index {
    path: PathBuf,
    /// Opened on first use: a coordinator can start without it.
    folder: Option<Arc<dyn Folder>>,
    pub(super) bounds: Bounds,
    pub(super) packs: BTreeMap<u64, Pack>,
    pub(super) writing: BTreeMap<u64, Reservation>,
    pub(super) accounts: BTreeMap<PrincipalId, Account>,
    /// By owner, hash and pack.
    entries: BTreeMap<(PrincipalId, Hash, u64), Entry>,
    /// The pack of each copy.
    pub(super) labels: BTreeMap<Label, u64>,
    /// The evacuated copies, by their time of expiry.
    expiry: BTreeSet<(u64, u64)>,
    /// Trees that were found complete, and the packs that held them.
    pub(super) whole: BTreeMap<TreeId, BTreeSet<u64>>,
    /// The streams that were read last, each with its packs. A download requests each piece
    /// separately.
    layouts: VecDeque<(TreeId, BTreeSet<u64>, Arc<Layout>)>,
    next: u64,
    /// The files of removed packs, which are deleted once the lock is released.
    pub(super) trash: Vec<String>,
    /// The files of copies that are too damaged to be identified, each with its time of expiry.
    unidentified: BTreeMap<String, u64>,
    /// When the directory was scanned.
    pub(super) opened_ms: u64,
    /// The code of unfinished jobs, and when all of it was last marked as used; 0: never.
    pub(super) needed: BTreeSet<TreeId>,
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
    fn usage_mut(&mut self, is_pinned: bool) -> &mut Usage {
        if is_pinned { &mut self.pinned } else { &mut self.usage }
    }
}

impl Index {
    pub(super) fn new(path: PathBuf, bounds: Bounds) -> Index {
        Index {
            path,
            folder: None,
            bounds,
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

    /// The name of a pack, and its name before it is complete.
    pub(super) fn file_names(&self, number: u64) -> [String; 2] {
        let prefix = self.bounds.prefix;
        [format!("{prefix}-{number}.pack"), format!("{prefix}-{number}.new")]
    }

    /// The name of the [`damage_record`] of a pack.
    pub(super) fn record_name(&self, number: u64) -> String {
        format!("{}-{number}.{}", self.bounds.prefix, damage_record::EXTENSION)
    }

    /// The directory. The first call scans it.
    pub(super) fn open(&mut self, env: &dyn Env) -> io::Result<Arc<dyn Folder>> {
        if let Some(folder) = &self.folder {
            return Ok(Arc::clone(folder));
        }
        let folder = env.folder(&self.path)?;
        let prefix = format!("{}-", self.bounds.prefix);
        self.opened_ms = env.wall_ms();
        for name in folder.list()? {
            // Files of other programs stay.
            let Some((number, kind @ ("pack" | "new" | damage_record::EXTENSION))) =
                name.strip_prefix(&prefix).and_then(|rest| rest.split_once('.'))
            else {
                continue;
            };
            let Ok(number) = number.parse::<u64>() else { continue };
            self.next = self.next.max(number.saturating_add(1));
            if kind == "new" {
                tracing::info!(name, "removing an incomplete upload");
                self.trash.push(name);
                continue;
            }
            // Its record, or an earlier scan that failed, may have loaded it.
            if !self.packs.contains_key(&number) {
                self.load(&folder, number)?;
            }
            let copy = self.packs.get(&number).and_then(|pack| pack.copy.as_ref());
            if kind == damage_record::EXTENSION && !copy.is_some_and(|copy| copy.is_damaged) {
                self.trash.push(name);
            }
        }
        delete(&*folder, std::mem::take(&mut self.trash));
        self.folder = Some(Arc::clone(&folder));
        Ok(folder)
    }

    fn load(&mut self, folder: &Arc<dyn Folder>, number: u64) -> io::Result<()> {
        let [name, _] = self.file_names(number);
        let read = folder.open(&name).and_then(|file| pack::read_metadata(&*file));
        match read.map_err(Fault::from) {
            Ok(Some(found)) => self.insert(folder, number, found),
            Ok(None) | Err(Fault::Damaged(_)) if self.bounds.is_code => {
                tracing::error!(name, "discarding a damaged pack: its table cannot be read");
                self.trash.push(name);
            }
            Ok(None) | Err(Fault::Damaged(_)) => {
                match damage_record::read(&**folder, &self.record_name(number)) {
                    Some(found) => self.insert(folder, number, found),
                    None => self.set_aside(&**folder, name),
                }
            }
            Err(Fault::Transient(error)) => return Err(error),
        }
        Ok(())
    }

    /// Leaves the file of an unidentified copy on the disk for as long as any job is kept.
    fn set_aside(&mut self, folder: &dyn Folder, name: String) {
        tracing::error!(name, "ignoring a damaged output copy: its table cannot be read");
        let modified_ns = folder.open(&name).ok().and_then(|file| file.modified_ns());
        let modified_ms = modified_ns.and_then(|ns| u64::try_from(ns / 1_000_000).ok());
        let until_ms = modified_ms.unwrap_or(self.opened_ms).saturating_add(ENDED_LIFE_MS);
        self.unidentified.insert(name, until_ms);
    }

    /// Begins a pack if it fits. Evicts nothing.
    pub(super) fn begin(
        &mut self,
        folder: &dyn Folder,
        table: Table,
        used_ms: u64,
    ) -> Result<(u64, Writer), PacksError> {
        let need = Usage::of(&table);
        match table.pin {
            Some(_) => self.admit_pinned(folder, table.owner, need, Share::All)?,
            None => self.admit(folder, table.owner, need)?,
        }
        self.create(folder, table, used_ms)
    }

    /// Begins a pack, regardless of the limits.
    pub(super) fn create(
        &mut self,
        folder: &dyn Folder,
        table: Table,
        used_ms: u64,
    ) -> Result<(u64, Writer), PacksError> {
        let owner = table.owner;
        let is_pinned = table.pin.is_some();
        let usage = Usage::of(&table);
        let number = self.next;
        self.next += 1;
        let [_, name] = self.file_names(number);
        let writer = folder.create(&name).and_then(|file| Writer::new(file, table, used_ms));
        let writer = writer.inspect_err(|_| self.trash.push(name))?;
        *self.accounts.entry(owner).or_default().usage_mut(is_pinned) += usage;
        self.writing.insert(number, Reservation { owner, is_pinned, usage });
        Ok((number, writer))
    }

    /// Adds a pack that was just written.
    pub(super) fn commit(&mut self, number: u64, table: Table, used_ms: u64) {
        self.release(number);
        let Some(folder) = self.folder.clone() else { return };
        let found =
            Metadata { table, used_ms: Some(used_ms), has_checksums: true, is_marked: false };
        self.insert(&folder, number, found);
    }

    /// Ends the reservation of a pack that was being written, and returns whether there was one.
    fn release(&mut self, number: u64) -> bool {
        let Some(Reservation { owner, is_pinned, usage }) = self.writing.remove(&number) else {
            return false;
        };
        *self.accounts.entry(owner).or_default().usage_mut(is_pinned) -= usage;
        true
    }

    fn insert(&mut self, folder: &Arc<dyn Folder>, number: u64, found: Metadata) {
        let Metadata { table, used_ms, has_checksums, is_marked } = found;
        let owner = table.owner;
        let usage = Usage::of(&table);
        let used_ms = used_ms.unwrap_or(self.opened_ms);
        let [name, _] = self.file_names(number);
        let file =
            PackFile::new(Arc::clone(folder), (number, name), table.data_bytes(), has_checksums);
        let mut hashes = Vec::new();
        for (hash, place) in table.places().filter(|_| table.label.is_none()) {
            self.entries.insert((owner, hash, number), Entry { place, used_ms });
            hashes.push(hash);
        }
        let copy = table.label.zip(table.contents.first().copied());
        let copy = copy.map(|(label, list)| OutputPack {
            is_damaged: is_marked,
            label,
            list,
            pin: table.pin,
        });
        let label = copy.as_ref().map(|copy| copy.label.clone());
        let file = Arc::new(file);
        let pack = Pack { owner, usage, used_ms, noted_ms: used_ms, file, hashes, copy };
        let account = self.accounts.entry(owner).or_default();
        *account.usage_mut(pack.pin().is_some()) += usage;
        match pack.pin() {
            Some(pin) => self.expiry.insert((pin.until_wall_ms, number)),
            None => account.by_age.insert((used_ms / self.bounds.same_ms, Reverse(number))),
        };
        self.packs.insert(number, pack);
        if let Some(label) = label {
            self.set_label(label, number);
        }
    }

    /// Of two copies of one output, the intact one stays, then the evacuated, then the later one.
    fn set_label(&mut self, label: Label, number: u64) {
        let rank = |number: u64| {
            let copy = self.packs.get(&number).and_then(|pack| pack.copy.as_ref());
            (copy.map(|copy| (!copy.is_damaged, copy.pin.is_some())), number)
        };
        match self.labels.get(&label).copied() {
            Some(other) if rank(other) > rank(number) => self.detach(number),
            other => {
                other.into_iter().for_each(|other| self.detach(other));
                self.labels.insert(label, number);
            }
        }
    }

    /// Removes a pack, complete or not, and moves its file to the trash.
    pub(super) fn detach(&mut self, number: u64) {
        if self.release(number) {
            // It has its final name if the last flush failed.
            let names = self.file_names(number);
            self.trash.extend(names);
        }
        let Some(pack) = self.packs.remove(&number) else { return };
        let account = self.accounts.entry(pack.owner).or_default();
        *account.usage_mut(pack.pin().is_some()) -= pack.usage;
        account.by_age.remove(&(pack.used_ms / self.bounds.same_ms, Reverse(number)));
        if let Some(pin) = pack.pin() {
            self.expiry.remove(&(pin.until_wall_ms, number));
        }
        if let Some(copy) = &pack.copy
            && self.labels.get(&copy.label) == Some(&number)
        {
            self.labels.remove(&copy.label);
        }
        for hash in &pack.hashes {
            self.entries.remove(&(pack.owner, *hash, number));
            self.whole.remove(&(pack.owner, *hash));
        }
        self.layouts.retain(|(_, packs, _)| !packs.contains(&number));
        if pack.copy.as_ref().is_some_and(|copy| copy.is_damaged) {
            let record = self.record_name(number);
            self.trash.push(record);
        }
        self.trash.push(pack.file.name.clone());
    }

    /// Removes the evacuated and unidentified copies whose retention period is over.
    pub(super) fn expire(&mut self, wall_ms: u64) {
        let trash = &mut self.trash;
        self.unidentified.retain(|name, until_ms| {
            trash.extend((*until_ms < wall_ms).then(|| name.clone()));
            *until_ms >= wall_ms
        });
        while let Some(&(until_ms, number)) = self.expiry.first()
            && until_ms < wall_ms
        {
            self.detach(number);
        }
    }

    /// The packs that have a content. Reads use the first one.
    pub(super) fn entries(
        &self,
        owner: PrincipalId,
        hash: Hash,
    ) -> impl Iterator<Item = (u64, Entry)> {
        let all = self.entries.range((owner, hash, 0)..=(owner, hash, u64::MAX));
        all.map(|((_, _, number), entry)| (*number, *entry))
    }

    /// The pack from which a content is read, and its place there.
    pub(super) fn find(&self, owner: PrincipalId, hash: Hash) -> Option<(&Arc<PackFile>, Place)> {
        let (number, entry) = self.entries(owner, hash).next()?;
        Some((&self.packs.get(&number)?.file, entry.place))
    }

    /// Like [`Index::find`], if the length matches too.
    pub(super) fn locate(
        &self,
        owner: PrincipalId,
        content: &Content,
    ) -> Option<(&Arc<PackFile>, Place)> {
        self.find(owner, content.sha256).filter(|(_, place)| place.len == content.len)
    }

    /// Marks contents as used.
    pub(super) fn touch(&mut self, owner: PrincipalId, contents: &[Content], wall_ms: u64) {
        let mut used = BTreeSet::new();
        for Content { sha256, .. } in contents {
            let mut all = self.entries.range_mut((owner, *sha256, 0)..=(owner, *sha256, u64::MAX));
            if let Some(((_, _, number), entry)) = all.next() {
                entry.used_ms = entry.used_ms.max(wall_ms);
                used.insert(*number);
            }
        }
        let by_age = &mut self.accounts.entry(owner).or_default().by_age;
        let same_ms = self.bounds.same_ms;
        for number in used {
            let Some(pack) = self.packs.get_mut(&number) else { continue };
            by_age.remove(&(pack.used_ms / same_ms, Reverse(number)));
            pack.used_ms = pack.used_ms.max(wall_ms);
            by_age.insert((pack.used_ms / same_ms, Reverse(number)));
            if pack.used_ms - pack.noted_ms >= NOTE_MS {
                pack.noted_ms = pack.used_ms;
                // If this fails, the pack only expires earlier after a restart.
                let _ = pack.file.open().and_then(|file| pack::note_use(&*file, wall_ms));
            }
        }
    }

    /// A stream that was read recently. For a copy, it must be in this pack.
    pub(super) fn cached(&self, tree: TreeId, pack: Option<u64>) -> Option<Arc<Layout>> {
        let (_, _, layout) = self.layouts.iter().find(|(other, packs, _)| {
            *other == tree && pack.is_none_or(|pack| packs.contains(&pack))
        })?;
        Some(Arc::clone(layout))
    }

    /// Remembers a stream until one of its packs is removed.
    pub(super) fn cache(&mut self, tree: TreeId, packs: BTreeSet<u64>, layout: &Arc<Layout>) {
        self.layouts.push_front((tree, packs, Arc::clone(layout)));
        self.layouts.truncate(OPEN_TREES_MAX);
    }
}

/// Deletes the files of removed packs.
pub(super) fn delete(folder: &dyn Folder, names: Vec<String>) {
    for name in names {
        match folder.remove(&name) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(name, %error, "cannot delete a pack"),
        }
    }
}
