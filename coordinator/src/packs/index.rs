//! What there is, and what of it may go. Whoever holds the index may read and write files.

use super::pack::{self, Label, Place, Table, Writer};
use super::{Bounds, PacksError, Part, Reader, TreeId};
use crate::env::{Env, Folder};
use crate::limits::CODE_LIST_BYTES_MAX;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use yard_common::id::{JobId, NodeId, PrincipalId};
use yard_proto::internal::OutputCopy;
use yard_runtime::archive::{Content, Kind, Manifest};
use yard_runtime::digest::Hash;

/// The last use of a pack is written down again after so long.
const NOTE_MS: u64 = 10 * 60 * 1_000;
/// Uses of code within so long count as one.
pub(super) const SAME_MS: u64 = 6 * NOTE_MS;

/// A pack, or one that is being written.
#[derive(Clone, Copy, Debug)]
struct Pack {
    owner: PrincipalId,
    bytes: u64,
    used_ms: u64,
    /// What its file says of that.
    noted_ms: u64,
    /// Whether all of it is on the disk.
    is_whole: bool,
}

pub(super) struct Index {
    path: PathBuf,
    /// Opened when it is used first: a member starts without it, too.
    folder: Option<Arc<dyn Folder>>,
    pub(super) bounds: Bounds,
    packs: BTreeMap<u64, Pack>,
    /// By owner, hash, and pack.
    places: BTreeMap<(PrincipalId, Hash, u64), Place>,
    /// What is a copy of something, and the pack that has it.
    labels: BTreeMap<Label, (TreeId, u64)>,
    next: u64,
    /// What live jobs run.
    pub(super) needed: BTreeSet<TreeId>,
    /// The nodes that still serve their outputs. A copy from any other node may be the last one.
    pub(super) serving: BTreeSet<NodeId>,
}

impl Index {
    /// The name of a pack, and the one that it has before it is whole.
    fn file_names(&self, number: u64) -> [String; 2] {
        let prefix = self.bounds.prefix;
        [format!("{prefix}-{number}.pack"), format!("{prefix}-{number}.new")]
    }

    pub(super) fn new(path: PathBuf, bounds: Bounds) -> Index {
        let (packs, places, labels, needed, serving) = Default::default();
        Index { path, folder: None, bounds, packs, places, labels, next: 1, needed, serving }
    }

    /// The folder. Looks it through the first time.
    pub(super) fn open(&mut self, env: &dyn Env) -> io::Result<Arc<dyn Folder>> {
        if let Some(folder) = &self.folder {
            return Ok(Arc::clone(folder));
        }
        let (folder, prefix) = (env.folder(&self.path)?, format!("{}-", self.bounds.prefix));
        for name in folder.list()? {
            // Whatever is not ours stays.
            let Some((number, kind)) =
                name.strip_prefix(&prefix).and_then(|rest| rest.split_once('.'))
            else {
                continue;
            };
            let Ok(number) = number.parse::<u64>() else { continue };
            self.next = self.next.max(number.saturating_add(1));
            let read = match kind {
                "pack" => pack::read(&*folder.open(&name)?)?,
                // A process ended while it wrote this.
                "new" => None,
                _ => continue,
            };
            let Some((table, used_ms)) = read else {
                tracing::warn!(name, "removing an incomplete code bundle");
                folder.remove(&name)?;
                continue;
            };
            let used_ms = used_ms.unwrap_or(env.wall_ms());
            self.put(number, &table, used_ms);
        }
        self.folder = Some(Arc::clone(&folder));
        Ok(folder)
    }

    fn put(&mut self, number: u64, table: &Table, used_ms: u64) {
        let (owner, bytes) = (table.owner, table.bytes());
        self.packs
            .insert(number, Pack { owner, bytes, used_ms, noted_ms: used_ms, is_whole: true });
        let places = table.places().map(|(hash, place)| ((owner, hash, number), place));
        self.places.extend(places);
        if let (Some(label), Some(list)) = (&table.label, table.contents.first()) {
            self.labels.insert(label.clone(), ((owner, list.sha256), number));
        }
    }

    /// The tree that is a copy of this.
    pub(super) fn labelled(&self, label: &Label) -> Option<TreeId> {
        self.labels.get(label).map(|(tree, _)| *tree)
    }

    /// The copies of what an attempt left on a node: behind the one that is named.
    pub(super) fn copies(&self, folder: &dyn Folder, label: &Label) -> Vec<OutputCopy> {
        let is_beside = |(other, _): &(&Label, _)| {
            Label { name: label.name.clone(), ..(*other).clone() } == *label
        };
        let others = self.labels.range(label..).take_while(is_beside);
        let copy = |(other, (tree, number)): (&Label, &(TreeId, u64))| {
            let (used_ms, list) = (self.packs.get(number)?.used_ms, self.list(folder, *tree)?);
            let list = Manifest::from_bytes(&list).ok()?;
            let files = list.entries().iter().filter(|entry| entry.kind != Kind::Directory);
            Some(OutputCopy {
                name: other.name.clone(),
                size_bytes: list.bytes(),
                files: u32::try_from(files.count()).unwrap_or(u32::MAX),
                until_wall_ms: used_ms.saturating_add(super::PACK_LIFE_MS),
            })
        };
        others.filter_map(copy).collect()
    }

    /// The packs that have a content, with its places.
    fn places(&self, owner: PrincipalId, hash: Hash) -> impl Iterator<Item = (u64, Place)> {
        let all = self.places.range((owner, hash, 0)..=(owner, hash, u64::MAX));
        all.map(|((_, _, number), place)| (*number, *place))
    }

    /// Positions of the contents that are missing. What is there stays for a while from now on.
    pub(super) fn missing(
        &mut self,
        folder: &dyn Folder,
        owner: PrincipalId,
        contents: &[Content],
        wall_ms: u64,
    ) -> Vec<u32> {
        let (mut missing, mut used) = (Vec::new(), BTreeSet::new());
        for (position, content) in (0..).zip(contents) {
            match self.places(owner, content.sha256).next() {
                Some((number, _)) => drop(used.insert(number)),
                None => missing.push(position),
            }
        }
        for number in used {
            let Some(pack) = self.packs.get_mut(&number) else { continue };
            pack.used_ms = pack.used_ms.max(wall_ms);
            if pack.used_ms - pack.noted_ms >= NOTE_MS {
                pack.noted_ms = pack.used_ms;
                let [name, _] = self.file_names(number);
                // A time that is lost makes it go earlier, after a restart of this process.
                let _ = folder.open(&name).and_then(|file| pack::note_use(&*file, wall_ms));
            }
        }
        missing
    }

    /// The list of a tree, as it was uploaded. None: it is not here, or is damaged.
    pub(super) fn list(&self, folder: &dyn Folder, (owner, tree): TreeId) -> Option<Vec<u8>> {
        self.places(owner, tree).find_map(|(number, place)| {
            let len = usize::try_from(place.len).ok().filter(|len| *len <= CODE_LIST_BYTES_MAX)?;
            let mut bytes = vec![0; len];
            let [name, _] = self.file_names(number);
            let read = folder.open(&name).and_then(|file| file.read_at(place.at, &mut bytes));
            let is_whole = read.is_ok_and(|read| read == len) && Manifest::hash_of(&bytes) == tree;
            is_whole.then_some(bytes)
        })
    }

    /// What reads these contents one after the other, behind a head. None: one of them is missing.
    pub(super) fn reader(
        &self,
        folder: Arc<dyn Folder>,
        owner: PrincipalId,
        head: Vec<u8>,
        contents: &[Content],
    ) -> Option<Reader> {
        let mut len = head.len() as u64;
        let mut parts: Vec<Part> = Vec::new();
        for content in contents.iter().filter(|content| content.len > 0) {
            let (number, Place { at, .. }) = self.places(owner, content.sha256).next()?;
            let [name, _] = self.file_names(number);
            match parts.last_mut() {
                // Mostly they lie as they are read.
                Some(last) if last.name == name && last.at + last.len == at => {
                    last.len += content.len;
                }
                _ => parts.push(Part { from: len, name, at, len: content.len }),
            }
            len += content.len;
        }
        Some(Reader { folder, head: head.into(), parts, len })
    }

    /// Begins a pack, once there is room for it.
    pub(super) fn begin(
        &mut self,
        folder: &dyn Folder,
        table: Table,
        wall_ms: u64,
    ) -> Result<(u64, Writer), PacksError> {
        let (owner, bytes) = (table.owner, table.bytes());
        self.make_room(folder, owner, bytes, wall_ms)?;
        let number = self.next;
        let [_, name] = self.file_names(number);
        let writer = Writer::new(folder.create(&name)?, table, wall_ms)?;
        self.next += 1;
        let pack = Pack { owner, bytes, used_ms: wall_ms, noted_ms: wall_ms, is_whole: false };
        self.packs.insert(number, pack);
        Ok((number, writer))
    }

    /// Takes a pack in that is whole.
    pub(super) fn finish(
        &mut self,
        folder: &dyn Folder,
        number: u64,
        writer: Writer,
        wall_ms: u64,
    ) -> Result<(), PacksError> {
        let [name, temporary] = self.file_names(number);
        let table = writer.finish(folder, &temporary, &name)?;
        self.put(number, &table, wall_ms);
        Ok(())
    }

    /// Removes a pack, whole or not.
    pub(super) fn remove(&mut self, folder: &dyn Folder, number: u64) {
        self.packs.remove(&number);
        self.places.retain(|(_, _, at), _| *at != number);
        self.labels.retain(|_, (_, at)| *at != number);
        for name in self.file_names(number) {
            match folder.remove(&name) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::warn!(name, %error, "cannot remove a code bundle"),
            }
        }
    }

    /// Removes copies of what these jobs have left.
    pub(super) fn forget(&mut self, folder: &dyn Folder, is_forgotten: impl Fn(JobId) -> bool) {
        let gone = self.labels.iter().filter(|(label, _)| is_forgotten(label.job));
        let gone: Vec<u64> = gone.map(|(_, (_, number))| *number).collect();
        gone.into_iter().for_each(|number| self.remove(folder, number));
    }

    /// Packs of what live jobs run.
    fn packs_needed(&self, folder: &dyn Folder) -> BTreeSet<u64> {
        let mut packs = BTreeSet::new();
        for tree in &self.needed {
            let list = self.list(folder, *tree).and_then(|list| Manifest::from_bytes(&list).ok());
            let contents = list.iter().flat_map(|list| list.files());
            let hashes = contents.map(|(_, content)| content.sha256).chain([tree.1]);
            packs.extend(hashes.flat_map(|hash| self.places(tree.0, hash).map(|(at, _)| at)));
        }
        packs
    }

    /// What stands in the way of so many bytes more.
    fn shortage(
        &self,
        folder: &dyn Folder,
        owner: PrincipalId,
        bytes: u64,
    ) -> io::Result<Option<Shortage>> {
        let Bounds { bytes: bytes_max, owner_bytes, packs, contents, spared_bytes, .. } =
            self.bounds;
        let is_full = self.packs.len() >= packs || self.places.len() >= contents;
        // What others are about to write is free yet.
        let begun = self.packs.values().filter(|pack| !pack.is_whole);
        let of_owner = self.packs.values().filter(|pack| pack.owner == owner);
        let sum = |sum: u64, pack: &Pack| sum.saturating_add(pack.bytes);
        let shortage = if of_owner.fold(bytes, sum) > owner_bytes {
            Some(Shortage::Owner(owner_bytes))
        } else if self.packs.values().fold(bytes, sum) > bytes_max || (is_full && bytes > 0) {
            Some(Shortage::All(bytes_max))
        } else if folder.free_bytes()? < begun.fold(spared_bytes.saturating_add(bytes), sum) {
            Some(Shortage::Disk(spared_bytes))
        } else {
            None
        };
        Ok(shortage)
    }

    /// Removes what nobody needs until so many bytes fit: what was used longest ago first.
    fn make_room(
        &mut self,
        folder: &dyn Folder,
        owner: PrincipalId,
        bytes: u64,
        wall_ms: u64,
    ) -> Result<(), PacksError> {
        let mut needed = None;
        while let Some(shortage) = self.shortage(folder, owner, bytes)? {
            let needed = needed.get_or_insert_with(|| {
                let last = self.labels.iter().filter(|(of, _)| !self.serving.contains(&of.node));
                last.map(|(_, (_, number))| *number)
                    .chain(self.packs_needed(folder))
                    .collect::<BTreeSet<u64>>()
            });
            let may_go = |(number, pack): &(&u64, &Pack)| {
                let helps = pack.owner == owner || !matches!(shortage, Shortage::Owner(_));
                helps && !needed.contains(number) && pack.is_unused(self.bounds.kept_ms, wall_ms)
            };
            // Of those that were used about the same time the younger one: it may share contents
            // with the older, which is whole without it.
            let same_ms = self.bounds.same_ms;
            let age = |(number, pack): &(&u64, &Pack)| (pack.used_ms / same_ms, Reverse(**number));
            let oldest = self.packs.iter().filter(may_go).min_by_key(age);
            let Some((number, _)) = oldest else { return Err(PacksError::Full(shortage)) };
            self.remove(folder, *number);
        }
        Ok(())
    }

    /// Removes what nobody has needed for long.
    pub(super) fn shrink(&mut self, folder: &dyn Folder, wall_ms: u64) {
        let old =
            self.packs.iter().filter(|(_, pack)| pack.is_unused(super::PACK_LIFE_MS, wall_ms));
        let old: Vec<u64> = old.map(|(number, _)| *number).collect();
        if !old.is_empty() {
            let needed = self.packs_needed(folder);
            let old = old.into_iter().filter(|number| !needed.contains(number));
            old.for_each(|number| self.remove(folder, number));
        }
        // The disk may have filled otherwise: the log goes first.
        let _ = self.make_room(folder, PrincipalId(u32::MAX), 0, wall_ms);
    }
}

impl Pack {
    fn is_unused(&self, for_ms: u64, wall_ms: u64) -> bool {
        self.used_ms.saturating_add(for_ms) < wall_ms
    }
}

/// Where there is no room, and the bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    Owner(u64),
    All(u64),
    Disk(u64),
}

impl std::fmt::Display for Shortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mib = |bytes: &u64| bytes >> 20;
        match self {
            Shortage::Owner(max) => {
                write!(
                    f,
                    "the code of your unfinished jobs and of the last hour's uploads fills \
                     your quota of {} MiB",
                    mib(max)
                )
            }
            Shortage::All(max) => {
                write!(
                    f,
                    "the code of unfinished jobs and of the last hour's uploads fills the \
                     limit of {} MiB",
                    mib(max)
                )
            }
            Shortage::Disk(max) => {
                write!(f, "less than {} MiB of a coordinator's disk would be free", mib(max))
            }
        }
    }
}
