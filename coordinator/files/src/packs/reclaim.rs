//! Removes bundles: to free space, because they have expired, or because they are damaged.
//!
//! A code bundle that is only partly in use is *compacted*: the contents (file data) still in use
//! are copied to a new bundle, and the old one is removed.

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

/// How many rounds of compaction one upload may cause. One round may not suffice, because
/// concurrent uploads can take the freed space.
const COMPACTIONS_MAX: usize = 4;

/// A code bundle that is being rewritten.
struct Source {
    file: Arc<PackFile>,
    used_ms: u64,
    /// The contents to copy to the new bundle.
    kept: Vec<(Hash, Place)>,
}

impl Packs {
    /// Protects `needed_trees`, the code of unfinished jobs, from eviction. Then removes expired
    /// bundles, and evicts others if the disk is nearly full.
    pub async fn keep(&self, needed_trees: BTreeSet<TreeId>) -> Result<(), PacksError> {
        self.blocking(move |store| {
            store.refresh(needed_trees)?;
            store.shrink()
        })
        .await
    }

    /// Marks the needed trees as used: new ones immediately, and all of them every few minutes.
    fn refresh(&self, needed_trees: BTreeSet<TreeId>) -> io::Result<()> {
        let now_wall_ms = self.env.wall_ms();
        let (is_full_refresh_due, trees) = self.locked(|index, _| {
            let is_full_refresh_due =
                index.refreshed_ms == 0 || index.refreshed_ms.abs_diff(now_wall_ms) >= NOTE_MS;
            let trees = needed_trees
                .iter()
                .filter(|tree| is_full_refresh_due || !index.needed.contains(tree));
            (is_full_refresh_due, trees.copied().collect::<Vec<TreeId>>())
        })?;
        for tree in trees {
            self.use_tree(tree)?;
        }
        self.locked(|index, _| {
            index.needed = needed_trees;
            if is_full_refresh_due {
                index.refreshed_ms = now_wall_ms;
            }
        })
    }

    /// Removes expired bundles, and evicts others if the disk has filled up, because the Raft log
    /// has priority.
    fn shrink(&self) -> Result<(), PacksError> {
        let now_wall_ms = self.env.wall_ms();
        self.locked(|index, _| {
            index.expire(now_wall_ms);
            let expired = index.packs.iter().filter(|(_, bundle)| {
                bundle.pin().is_none() && bundle.used_ms.saturating_add(PACK_LIFE_MS) < now_wall_ms
            });
            let expired: Vec<u64> = expired.map(|(number, _)| *number).collect();
            expired.into_iter().for_each(|number| index.detach(number));
        })?;
        let (to_compact, since_wall_ms) = self.locked(|index, directory| {
            let since_wall_ms = index.protected_since(now_wall_ms);
            // An empty request on behalf of no user: it only restores the disk's free space.
            let request = index.request(&**directory, PrincipalId(u32::MAX), Usage::default())?;
            let fallback_request = Request { spared_bytes: PACKS_URGENT_BYTES, ..request };
            let plan = index
                .plan(request, since_wall_ms)
                .or_else(|_| index.plan(fallback_request, since_wall_ms));
            let plan = plan.unwrap_or_default();
            plan.remove.iter().for_each(|number| index.detach(*number));
            Ok::<_, io::Error>((plan.compact, since_wall_ms))
        })??;
        self.compact(&to_compact, since_wall_ms)
    }

    /// Evicts and compacts bundles until a new one fits, and begins to write it. Blocks.
    pub(super) fn evict_and_begin(&self, table: Table) -> Result<(u64, Writer), PacksError> {
        let owner = table.owner;
        let required = Usage::of(&table);
        let mut pending_table = Some(table);
        for _ in 0..COMPACTIONS_MAX {
            let now_wall_ms = self.env.wall_ms();
            let (created, to_compact, since_wall_ms) = self.locked(|index, directory| {
                let request = index.request(&**directory, owner, required)?;
                let since_wall_ms = index.protected_since(now_wall_ms);
                let plan = index.plan(request, since_wall_ms).map_err(PacksError::Full)?;
                plan.remove.iter().for_each(|number| index.detach(*number));
                // Create the bundle under the same lock, so that no other upload takes the space.
                let table = pending_table.take_if(|_| plan.compact.is_empty());
                let created = table.map(|table| index.create(&**directory, table, now_wall_ms));
                Ok::<_, PacksError>((created, plan.compact, since_wall_ms))
            })??;
            if let Some(created) = created {
                return created;
            }
            self.compact(&to_compact, since_wall_ms)?;
        }
        let table = pending_table.ok_or(PacksError::Length)?;
        let now_wall_ms = self.env.wall_ms();
        self.locked(|index, directory| index.begin(&**directory, table, now_wall_ms))?
    }

    /// Replaces code bundles with new ones that have only the contents used since the given time.
    fn compact(&self, numbers: &[u64], since_wall_ms: u64) -> Result<(), PacksError> {
        if numbers.is_empty() {
            return Ok(());
        }
        let _rewrite_guard = lock(&self.rewriting);
        let mut batches: BTreeMap<PrincipalId, (Usage, Vec<Source>)> = BTreeMap::new();
        for number in numbers {
            let owned_source = self.locked(|index, _| source(index, *number, since_wall_ms))?;
            let Some((owner, source)) = owned_source else { continue };
            let bytes = source.kept.iter().map(|(_, range)| range.len).sum();
            let source_usage = Usage { packs: 0, contents: source.kept.len(), bytes };
            let (batch_usage, batch) = batches.entry(owner).or_default();
            let total = *batch_usage + source_usage;
            if total.contents > CODE_FILES_MAX || total.bytes > CODE_BYTES_MAX {
                self.rewrite(owner, std::mem::take(batch), since_wall_ms)?;
                *batch_usage = Usage::default();
            }
            *batch_usage += source_usage;
            batch.push(source);
        }
        batches
            .into_iter()
            .try_for_each(|(owner, (_, batch))| self.rewrite(owner, batch, since_wall_ms))
    }

    /// Copies the intact live contents of `sources` to one new bundle, and removes the sources.
    fn rewrite(
        &self,
        owner: PrincipalId,
        mut sources: Vec<Source>,
        since_wall_ms: u64,
    ) -> Result<(), PacksError> {
        let live_contents = sources.iter().flat_map(|source| &source.kept);
        let handled_hashes: BTreeSet<Hash> = live_contents.map(|(hash, _)| *hash).collect();
        let mut damaged_count = 0;
        for source in &mut sources {
            damaged_count += drop_damaged(source)?;
        }
        let live_contents = sources.iter().flat_map(|source| &source.kept);
        let contents: Vec<Content> = live_contents
            .map(|(sha256, range)| Content { sha256: *sha256, len: range.len })
            .collect();
        if !contents.is_empty() {
            let used_at_ms = sources.iter().map(|source| source.used_ms).max().unwrap_or_default();
            let table = Table { owner, contents, label: None, pin: None };
            let (number, mut writer) =
                self.locked(|index, directory| index.create(&**directory, table, used_at_ms))??;
            if let Err(error) = sources.iter().try_for_each(|source| copy(source, &mut writer)) {
                self.locked(|index, _| index.detach(number))?;
                return Err(error);
            }
            self.complete(number, writer, used_at_ms)?;
        }
        self.locked(|index, _| {
            for number in sources.iter().map(|source| source.file.number) {
                // Keep the source if an upload has begun to use another of its contents in the
                // meantime.
                let is_replaced = index.packs.get(&number).is_some_and(|bundle| {
                    index
                        .in_use(bundle, since_wall_ms)
                        .all(|(hash, _)| handled_hashes.contains(&hash))
                });
                if is_replaced {
                    index.detach(number);
                }
            }
        })?;
        if damaged_count > 0 {
            self.discarded.notify_one();
        }
        Ok(())
    }

    /// Handles a failed read: discards damaged data, and returns the error for the caller. Blocks.
    pub(super) fn on_fault(&self, bundle: &PackFile, fault: Fault) -> io::Error {
        let cause = match fault {
            Fault::Damaged(cause) => cause,
            Fault::Transient(error) => return error,
        };
        match self.discard(bundle, &cause) {
            Ok(true) => {
                let message = format!("{} is damaged: {cause}", bundle.name);
                io::Error::new(io::ErrorKind::InvalidData, message)
            }
            Ok(false) => io::Error::new(io::ErrorKind::NotFound, "the files were just removed"),
            Err(error) => error,
        }
    }

    /// Discards the damaged files of a code bundle, or marks an output copy as damaged. Returns
    /// false if the bundle had already been removed.
    fn discard(&self, file: &PackFile, cause: &str) -> io::Result<bool> {
        let _rewrite_guard = lock(&self.rewriting);
        let number = file.number;
        let name = &file.name;
        if !self.locked(|index, _| index.bounds.is_code)? {
            return self.mark_copy(file, cause);
        }
        // With a cutoff time of 0, all contents count as in use.
        let owned_source = self.locked(|index, _| source(index, number, 0))?;
        let Some((owner, source)) = owned_source else { return Ok(false) };
        tracing::error!(name, cause, "discarding a damaged code bundle");
        // Keep the intact contents, which may be all that other jobs need.
        if let Err(error) = self.rewrite(owner, vec![source], 0) {
            tracing::warn!(name, %error, "cannot keep the intact files of a code bundle");
        }
        self.locked(|index, _| index.detach(number))?;
        self.discarded.notify_one();
        Ok(true)
    }

    /// Marks an output copy as damaged, in the index and on the disk. Returns false if the copy had
    /// already been removed.
    fn mark_copy(&self, file: &PackFile, cause: &str) -> io::Result<bool> {
        let number = file.number;
        let name = &file.name;
        // `None`: the copy was removed. `Some(None)`: it is already marked.
        let lookup = self.locked(|index, directory| {
            let copy = index.packs.get_mut(&number)?.copy.as_mut()?;
            if std::mem::replace(&mut copy.is_damaged, true) {
                return Some(None);
            }
            let job = copy.label.job;
            let output = &copy.label.name;
            tracing::error!(name, %job, output, cause, "an output copy is damaged");
            let bundle = index.packs.get(&number)?;
            let record = damage_record::encode(bundle, bundle.copy.as_ref()?);
            Some(Some((Arc::clone(directory), index.record_name(number), record)))
        })?;
        let Some(pending_record) = lookup else { return Ok(false) };
        let Some((directory, record_name, record)) = pending_record else { return Ok(true) };
        // Either write suffices: the mark needs no free space, and the record needs no readable
        // bundle.
        let mark_result = file.open().and_then(|file| pack::mark_damaged(&*file));
        let record_result =
            record.and_then(|bytes| damage_record::write(&*directory, &record_name, &bytes));
        if let Err(error) = mark_result.or(record_result) {
            tracing::warn!(name, %error, "cannot record that an output copy is damaged");
        }
        // If a repair replaced the copy before its record was written, the record is now stale.
        self.locked(|index, _| {
            if !index.packs.contains_key(&number) {
                index.trash.push(record_name);
            }
        })?;
        self.discarded.notify_one();
        Ok(true)
    }
}

fn source(index: &Index, number: u64, since_wall_ms: u64) -> Option<(PrincipalId, Source)> {
    let bundle = index.packs.get(&number)?;
    let file = Arc::clone(&bundle.file);
    let live_contents = index.in_use(bundle, since_wall_ms).collect();
    Some((bundle.owner, Source { file, used_ms: bundle.used_ms, kept: live_contents }))
}

/// Drops the live contents that do not match their hashes, and returns how many there were.
fn drop_damaged(source: &mut Source) -> io::Result<usize> {
    let candidates = std::mem::take(&mut source.kept);
    match source.file.open().map_err(Fault::from) {
        Ok(file) => {
            for (hash, range) in &candidates {
                match check_hash(&*file, *hash, *range) {
                    Ok(()) => source.kept.push((*hash, *range)),
                    Err(Fault::Damaged(_)) => {}
                    Err(Fault::Transient(error)) => return Err(error),
                }
            }
        }
        Err(Fault::Damaged(_)) => {}
        Err(Fault::Transient(error)) => return Err(error),
    }
    let damaged_count = candidates.len() - source.kept.len();
    if damaged_count > 0 {
        tracing::error!(
            name = source.file.name,
            files = damaged_count,
            "discarded damaged files of job code"
        );
    }
    Ok(damaged_count)
}

fn copy(source: &Source, writer: &mut Writer) -> Result<(), PacksError> {
    if source.kept.is_empty() {
        return Ok(());
    }
    let file = source.file.open()?;
    for piece in source.kept.iter().flat_map(|(_, range)| pieces(*range)) {
        match read_exact(&*file, piece) {
            Ok(data) => writer.write(&data)?,
            Err(Fault::Damaged(cause)) => return Err(io::Error::other(cause).into()),
            Err(Fault::Transient(error)) => return Err(error.into()),
        }
    }
    Ok(())
}
