//! Removes packs: to make space, because they have expired, or because they are damaged.

use super::index::{Index, NOTE_MS};
use super::pack::{self, Place, Table, Writer};
use super::pack_file::{Fault, PackFile, check_hash, pieces, read_exact};
use super::space::{Request, Usage};
use super::{Packs, PacksError, TreeId, damage_record, lock};
use crate::limits::{CODE_BYTES_MAX, CODE_FILES_MAX, PACK_LIFE_MS, PACKS_URGENT_BYTES};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use yard_common::id::PrincipalId;
use yard_runtime::archive::Content;
use yard_runtime::digest::Hash;

/// How often packs are compacted for one upload. Concurrent uploads may take the space.
const COMPACTIONS_MAX: usize = 4;

/// A pack of code that is rewritten, and its contents that are kept.
struct Source {
    file: Arc<PackFile>,
    used_ms: u64,
    kept: Vec<(Hash, Place)>,
}

impl Packs {
    /// Sets the code of unfinished jobs, which is not evicted, and removes expired packs.
    pub async fn keep(&self, needed: BTreeSet<TreeId>) -> Result<(), PacksError> {
        self.blocking(move |packs| {
            packs.refresh(needed)?;
            packs.shrink()
        })
        .await
    }

    /// Marks trees as used: new ones immediately, and all of them every few minutes.
    fn refresh(&self, needed: BTreeSet<TreeId>) -> io::Result<()> {
        let wall_ms = self.env.wall_ms();
        let (is_due, trees) = self.locked(|index, _| {
            let is_due = index.refreshed_ms == 0 || index.refreshed_ms.abs_diff(wall_ms) >= NOTE_MS;
            let trees = needed.iter().filter(|tree| is_due || !index.needed.contains(tree));
            (is_due, trees.copied().collect::<Vec<TreeId>>())
        })?;
        for tree in trees {
            self.use_tree(tree)?;
        }
        self.locked(|index, _| {
            index.needed = needed;
            if is_due {
                index.refreshed_ms = wall_ms;
            }
        })
    }

    /// Removes expired packs, and evicts others if the disk has filled up: the log has priority.
    fn shrink(&self) -> Result<(), PacksError> {
        let wall_ms = self.env.wall_ms();
        self.locked(|index, _| {
            index.expire(wall_ms);
            let old = index.packs.iter().filter(|(_, pack)| {
                pack.pin().is_none() && pack.used_ms.saturating_add(PACK_LIFE_MS) < wall_ms
            });
            let old: Vec<u64> = old.map(|(number, _)| *number).collect();
            old.into_iter().for_each(|number| index.detach(number));
        })?;
        let (compact, since_ms) = self.locked(|index, folder| {
            let since_ms = index.protected_since(wall_ms);
            let request = index.request(&**folder, PrincipalId(u32::MAX), Usage::default())?;
            let urgent = Request { spared_bytes: PACKS_URGENT_BYTES, ..request };
            let plan = index.plan(request, since_ms).or_else(|_| index.plan(urgent, since_ms));
            let plan = plan.unwrap_or_default();
            plan.remove.iter().for_each(|number| index.detach(*number));
            Ok::<_, io::Error>((plan.compact, since_ms))
        })??;
        self.compact(&compact, since_ms)
    }

    /// Makes space for a pack, and begins it. Blocks.
    pub(super) fn evict_and_begin(&self, table: Table) -> Result<(u64, Writer), PacksError> {
        let owner = table.owner;
        let need = Usage::of(&table);
        let mut waiting = Some(table);
        for _ in 0..COMPACTIONS_MAX {
            let wall_ms = self.env.wall_ms();
            let (begun, compact, since_ms) = self.locked(|index, folder| {
                let request = index.request(&**folder, owner, need)?;
                let since_ms = index.protected_since(wall_ms);
                let plan = index.plan(request, since_ms).map_err(PacksError::Full)?;
                plan.remove.iter().for_each(|number| index.detach(*number));
                // Under the same lock, so that no other upload takes the space.
                let table = waiting.take_if(|_| plan.compact.is_empty());
                let begun = table.map(|table| index.create(&**folder, table, wall_ms));
                Ok::<_, PacksError>((begun, plan.compact, since_ms))
            })??;
            if let Some(begun) = begun {
                return begun;
            }
            self.compact(&compact, since_ms)?;
        }
        let table = waiting.ok_or(PacksError::Length)?;
        let wall_ms = self.env.wall_ms();
        self.locked(|index, folder| index.begin(&**folder, table, wall_ms))?
    }

    /// Replaces packs of code with new ones that have only the contents used since a time.
    fn compact(&self, numbers: &[u64], since_ms: u64) -> Result<(), PacksError> {
        if numbers.is_empty() {
            return Ok(());
        }
        let _turn = lock(&self.rewriting);
        let mut batches: BTreeMap<PrincipalId, (Usage, Vec<Source>)> = BTreeMap::new();
        for number in numbers {
            let found = self.locked(|index, _| source(index, *number, since_ms))?;
            let Some((owner, source)) = found else { continue };
            let bytes = source.kept.iter().map(|(_, place)| place.len).sum();
            let added = Usage { packs: 0, contents: source.kept.len(), bytes };
            let (usage, batch) = batches.entry(owner).or_default();
            let total = *usage + added;
            if total.contents > CODE_FILES_MAX || total.bytes > CODE_BYTES_MAX {
                self.rewrite(owner, std::mem::take(batch), since_ms)?;
                *usage = Usage::default();
            }
            *usage += added;
            batch.push(source);
        }
        batches.into_iter().try_for_each(|(owner, (_, batch))| self.rewrite(owner, batch, since_ms))
    }

    /// Copies the intact contents that are kept to one new pack, and removes the sources.
    fn rewrite(
        &self,
        owner: PrincipalId,
        mut sources: Vec<Source>,
        since_ms: u64,
    ) -> Result<(), PacksError> {
        let all = sources.iter().flat_map(|source| &source.kept);
        let handled: BTreeSet<Hash> = all.map(|(hash, _)| *hash).collect();
        let mut lost = 0;
        for source in &mut sources {
            lost += drop_damaged(source)?;
        }
        let all = sources.iter().flat_map(|source| &source.kept);
        let contents: Vec<Content> =
            all.map(|(sha256, place)| Content { sha256: *sha256, len: place.len }).collect();
        if !contents.is_empty() {
            let used_ms = sources.iter().map(|source| source.used_ms).max().unwrap_or_default();
            let table = Table { owner, contents, label: None, pin: None };
            let (number, mut writer) =
                self.locked(|index, folder| index.create(&**folder, table, used_ms))??;
            if let Err(error) = sources.iter().try_for_each(|source| copy(source, &mut writer)) {
                self.locked(|index, _| index.detach(number))?;
                return Err(error);
            }
            self.complete(number, writer, used_ms)?;
        }
        self.locked(|index, _| {
            for number in sources.iter().map(|source| source.file.number) {
                // An upload may have begun to use another content in the meantime.
                let is_replaced = index.packs.get(&number).is_some_and(|pack| {
                    index.in_use(pack, since_ms).all(|(hash, _)| handled.contains(&hash))
                });
                if is_replaced {
                    index.detach(number);
                }
            }
        })?;
        if lost > 0 {
            self.discarded.notify_one();
        }
        Ok(())
    }

    /// Handles a failed read: discards damaged data, and returns the error for the caller. Blocks.
    pub(super) fn on_fault(&self, pack: &PackFile, fault: Fault) -> io::Error {
        let cause = match fault {
            Fault::Damaged(cause) => cause,
            Fault::Transient(error) => return error,
        };
        match self.discard(pack, &cause) {
            Ok(true) => {
                let message = format!("{} is damaged: {cause}", pack.name);
                io::Error::new(io::ErrorKind::InvalidData, message)
            }
            Ok(false) => io::Error::new(io::ErrorKind::NotFound, "the files were just removed"),
            Err(error) => error,
        }
    }

    /// Discards the damaged files of code, or marks a copy. False: the pack was removed before.
    fn discard(&self, file: &PackFile, cause: &str) -> io::Result<bool> {
        let _turn = lock(&self.rewriting);
        let number = file.number;
        let name = &file.name;
        if !self.locked(|index, _| index.bounds.is_code)? {
            return self.mark_copy(file, cause);
        }
        let found = self.locked(|index, _| source(index, number, 0))?;
        let Some((owner, source)) = found else { return Ok(false) };
        tracing::error!(name, cause, "discarding a damaged code bundle");
        // Other jobs may need only its intact contents.
        if let Err(error) = self.rewrite(owner, vec![source], 0) {
            tracing::warn!(name, %error, "cannot keep the intact files of a code bundle");
        }
        self.locked(|index, _| index.detach(number))?;
        self.discarded.notify_one();
        Ok(true)
    }

    /// Marks a copy as damaged, in the index and on the disk. False: it was removed before.
    fn mark_copy(&self, file: &PackFile, cause: &str) -> io::Result<bool> {
        let number = file.number;
        let name = &file.name;
        let found = self.locked(|index, folder| {
            let copy = index.packs.get_mut(&number)?.copy.as_mut()?;
            if std::mem::replace(&mut copy.is_damaged, true) {
                return Some(None);
            }
            let job = copy.label.job;
            let output = &copy.label.name;
            tracing::error!(name, %job, output, cause, "an output copy is damaged");
            let pack = index.packs.get(&number)?;
            let record = damage_record::encode(pack, pack.copy.as_ref()?);
            Some(Some((Arc::clone(folder), index.record_name(number), record)))
        })?;
        let Some(new) = found else { return Ok(false) };
        let Some((folder, record_name, record)) = new else { return Ok(true) };
        // The mark needs no free space, and the record needs no readable pack.
        let marked = file.open().and_then(|file| pack::mark_damaged(&*file));
        let recorded = record.and_then(|it| damage_record::write(&*folder, &record_name, &it));
        if let Err(error) = marked.or(recorded) {
            tracing::warn!(name, %error, "cannot record that an output copy is damaged");
        }
        // A repair may have replaced the copy before its record existed.
        self.locked(|index, _| {
            if !index.packs.contains_key(&number) {
                index.trash.push(record_name);
            }
        })?;
        self.discarded.notify_one();
        Ok(true)
    }
}

fn source(index: &Index, number: u64, since_ms: u64) -> Option<(PrincipalId, Source)> {
    let pack = index.packs.get(&number)?;
    let file = Arc::clone(&pack.file);
    let kept = index.in_use(pack, since_ms).collect();
    Some((pack.owner, Source { file, used_ms: pack.used_ms, kept }))
}

/// Drops the contents that do not match their hashes, and returns their number.
fn drop_damaged(source: &mut Source) -> io::Result<usize> {
    let all = std::mem::take(&mut source.kept);
    match source.file.open().map_err(Fault::from) {
        Ok(file) => {
            for (hash, place) in &all {
                match check_hash(&*file, *hash, *place) {
                    Ok(()) => source.kept.push((*hash, *place)),
                    Err(Fault::Damaged(_)) => {}
                    Err(Fault::Transient(error)) => return Err(error),
                }
            }
        }
        Err(Fault::Damaged(_)) => {}
        Err(Fault::Transient(error)) => return Err(error),
    }
    let files = all.len() - source.kept.len();
    if files > 0 {
        tracing::error!(name = source.file.name, files, "discarded damaged files of job code");
    }
    Ok(files)
}

fn copy(source: &Source, writer: &mut Writer) -> Result<(), PacksError> {
    if source.kept.is_empty() {
        return Ok(());
    }
    let file = source.file.open()?;
    for piece in source.kept.iter().flat_map(|(_, place)| pieces(*place)) {
        match read_exact(&*file, piece) {
            Ok(data) => writer.write(&data)?,
            Err(Fault::Damaged(cause)) => return Err(io::Error::other(cause).into()),
            Err(Fault::Transient(error)) => return Err(error.into()),
        }
    }
    Ok(())
}
