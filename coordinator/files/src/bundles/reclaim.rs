//! Removes bundles: to free space, because they have expired, or because they are damaged.
//!
//! A code bundle that is only partly in use is *compacted*: its *live* contents (file data), those
//! used at or after a cutoff time, are copied to a new bundle, and the old one is removed.

use super::bundle_file::{BundleFile, ReadFault, check_hash, read_exact, split_range};
use super::format::{self, ByteRange, TableOfContents, Writer};
use super::index::{Index, LAST_USE_WRITE_INTERVAL_MS};
use super::space::{SpaceRequest, SpaceUsage};
use super::{BundleError, BundleStore, TreeId, damage_record};
use crate::limits::UNFINISHED_UPLOAD_RETENTION_MS;
use crate::limits::{BUNDLE_RETENTION_MS, CODE_BYTES_MAX, CODE_FILES_MAX, FALLBACK_FREE_BYTES_MIN};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use yard_common::id::PrincipalId;
use yard_runtime::archive::ContentId;
use yard_runtime::digest::Hash;

/// How many rounds of compaction one upload may cause. One round may not suffice, because
/// concurrent uploads can take the freed space.
const COMPACTION_ROUNDS_MAX: usize = 4;

/// A code bundle that is being rewritten.
struct RewriteSource {
    file: Arc<BundleFile>,
    used_wall_ms: u64,
    /// The contents to copy to the new bundle.
    live_contents: Vec<(Hash, ByteRange)>,
}

impl BundleStore {
    /// Protects the code of unfinished jobs, `needed_trees`, from eviction. Then removes expired
    /// bundles, and evicts others if the disk is nearly full.
    pub async fn collect_garbage(&self, needed_trees: BTreeSet<TreeId>) -> Result<(), BundleError> {
        self.on_blocking_thread(move |store| {
            store.refresh_needed_trees(needed_trees)?;
            store.expire_and_evict()
        })
        .await
    }

    /// Marks the needed trees (the code of unfinished jobs) as used: new ones immediately, and all
    /// of them every few minutes.
    fn refresh_needed_trees(&self, needed_trees: BTreeSet<TreeId>) -> io::Result<()> {
        let now_wall_ms = self.env.wall_ms();
        let (is_full_refresh_due, trees_to_touch) = self.with_index(|index, _| {
            let is_full_refresh_due = index.needed_trees_touched_wall_ms == 0
                || index.needed_trees_touched_wall_ms.abs_diff(now_wall_ms)
                    >= LAST_USE_WRITE_INTERVAL_MS;
            let trees_to_touch = needed_trees
                .iter()
                .filter(|tree| is_full_refresh_due || !index.needed_trees.contains(tree));
            (is_full_refresh_due, trees_to_touch.copied().collect::<Vec<TreeId>>())
        })?;
        for tree in trees_to_touch {
            self.touch_tree(tree)?;
        }
        self.with_index(|index, _| {
            index.needed_trees = needed_trees;
            if is_full_refresh_due {
                index.needed_trees_touched_wall_ms = now_wall_ms;
            }
        })
    }

    /// Removes expired copies, and the segments of uploads that were not resumed.
    pub async fn remove_expired_copies(&self) -> Result<(), BundleError> {
        self.on_blocking_thread(|store| {
            let now_wall_ms = store.env.wall_ms();
            Ok(store.with_index(|index, _| {
                index.remove_expired(now_wall_ms);
                index.remove_unused_segments(
                    now_wall_ms.saturating_sub(UNFINISHED_UPLOAD_RETENTION_MS),
                );
            })?)
        })
        .await
    }

    /// Removes expired code. If the disk is nearly full, also evicts other code, so that the Raft
    /// log has space.
    fn expire_and_evict(&self) -> Result<(), BundleError> {
        let now_wall_ms = self.env.wall_ms();
        self.with_index(|index, _| {
            let expired_bundles = index.bundles.iter().filter(|(_, bundle)| {
                bundle.used_wall_ms.saturating_add(BUNDLE_RETENTION_MS) < now_wall_ms
            });
            let expired_numbers: Vec<u64> = expired_bundles.map(|(number, _)| *number).collect();
            expired_numbers.into_iter().for_each(|number| index.remove_bundle(number));
        })?;
        let (to_compact, cutoff_wall_ms) = self.with_index(|index, directory| {
            let cutoff_wall_ms = index.eviction_cutoff_wall_ms(now_wall_ms);
            // Request no space, for no user: eviction then only restores the disk's free space.
            let no_user = PrincipalId(u32::MAX);
            let request = index.space_request(&**directory, no_user, SpaceUsage::default())?;
            // If the normal amount of free space is out of reach, aim for a smaller one.
            let fallback_request =
                SpaceRequest { free_bytes_min: FALLBACK_FREE_BYTES_MIN, ..request };
            let eviction_plan = index
                .plan_eviction(request, cutoff_wall_ms)
                .or_else(|_| index.plan_eviction(fallback_request, cutoff_wall_ms));
            let eviction_plan = eviction_plan.unwrap_or_default();
            eviction_plan.to_remove.iter().for_each(|number| index.remove_bundle(*number));
            Ok::<_, io::Error>((eviction_plan.to_compact, cutoff_wall_ms))
        })??;
        self.compact(&to_compact, cutoff_wall_ms)
    }

    /// Evicts and compacts bundles until a new one fits, and begins to write it. Returns the new
    /// bundle's number and writer. Performs blocking I/O.
    pub(super) fn evict_and_begin_bundle(
        &self,
        table: TableOfContents,
    ) -> Result<(u64, Writer), BundleError> {
        let owner = table.owner;
        let required_usage = SpaceUsage::from_table(&table);
        let mut pending_table = Some(table);
        for _ in 0..COMPACTION_ROUNDS_MAX {
            let now_wall_ms = self.env.wall_ms();
            let (begin_result, to_compact, cutoff_wall_ms) =
                self.with_index(|index, directory| {
                    let request = index.space_request(&**directory, owner, required_usage)?;
                    let cutoff_wall_ms = index.eviction_cutoff_wall_ms(now_wall_ms);
                    let eviction_plan =
                        index.plan_eviction(request, cutoff_wall_ms).map_err(BundleError::Full)?;
                    eviction_plan.to_remove.iter().for_each(|number| index.remove_bundle(*number));
                    // Create the bundle under the same lock, so that no other upload takes the
                    // space.
                    let table = pending_table.take_if(|_| eviction_plan.to_compact.is_empty());
                    let begin_result =
                        table.map(|table| index.begin_bundle(&**directory, table, now_wall_ms));
                    Ok::<_, BundleError>((begin_result, eviction_plan.to_compact, cutoff_wall_ms))
                })??;
            if let Some(begin_result) = begin_result {
                return begin_result;
            }
            self.compact(&to_compact, cutoff_wall_ms)?;
        }
        // All rounds are used up, so try once more without eviction.
        let table = pending_table.expect("the loop returns as soon as it takes the table");
        let now_wall_ms = self.env.wall_ms();
        self.with_index(|index, directory| {
            index.begin_bundle_if_fits(&**directory, table, now_wall_ms)
        })?
    }

    /// Replaces code bundles with new ones that have only the contents used since `cutoff_wall_ms`.
    /// The bundles of one owner are merged, up to the size limits of one upload.
    fn compact(&self, bundle_numbers: &[u64], cutoff_wall_ms: u64) -> Result<(), BundleError> {
        if bundle_numbers.is_empty() {
            return Ok(());
        }
        let _rewrite_guard = self.rewrite_lock.lock();
        let mut batches: BTreeMap<PrincipalId, (SpaceUsage, Vec<RewriteSource>)> = BTreeMap::new();
        for number in bundle_numbers {
            let owner_and_source =
                self.with_index(|index, _| rewrite_source(index, *number, cutoff_wall_ms))?;
            let Some((owner, source)) = owner_and_source else { continue };
            let bytes = source.live_contents.iter().map(|(_, range)| range.len).sum();
            let source_usage =
                SpaceUsage { bundle_count: 0, content_count: source.live_contents.len(), bytes };
            let (batch_usage, batch) = batches.entry(owner).or_default();
            let merged_usage = *batch_usage + source_usage;
            if merged_usage.content_count > CODE_FILES_MAX || merged_usage.bytes > CODE_BYTES_MAX {
                self.rewrite(owner, std::mem::take(batch), cutoff_wall_ms)?;
                *batch_usage = SpaceUsage::default();
            }
            *batch_usage += source_usage;
            batch.push(source);
        }
        batches
            .into_iter()
            .try_for_each(|(owner, (_, batch))| self.rewrite(owner, batch, cutoff_wall_ms))
    }

    /// Copies the live contents of `sources`, except damaged ones, to one new bundle. Then removes
    /// the sources, except any in which further contents have become live in the meantime.
    fn rewrite(
        &self,
        owner: PrincipalId,
        mut sources: Vec<RewriteSource>,
        cutoff_wall_ms: u64,
    ) -> Result<(), BundleError> {
        let live_contents = sources.iter().flat_map(|source| &source.live_contents);
        let copied_or_damaged_hashes: BTreeSet<Hash> =
            live_contents.map(|(hash, _)| *hash).collect();
        let mut damaged_count = 0;
        for source in &mut sources {
            damaged_count += drop_damaged_contents(source)?;
        }
        let live_contents = sources.iter().flat_map(|source| &source.live_contents);
        let contents: Vec<ContentId> = live_contents
            .map(|(sha256, range)| ContentId { sha256: *sha256, len: range.len })
            .collect();
        if !contents.is_empty() {
            let used_wall_ms =
                sources.iter().map(|source| source.used_wall_ms).max().unwrap_or_default();
            let table = TableOfContents::new(owner, contents);
            let (number, mut writer) = self.with_index(|index, directory| {
                index.begin_bundle(&**directory, table, used_wall_ms)
            })??;
            if let Err(error) =
                sources.iter().try_for_each(|source| copy_live_contents(source, &mut writer))
            {
                self.with_index(|index, _| index.remove_bundle(number))?;
                return Err(error);
            }
            self.finish_bundle(number, writer, used_wall_ms)?;
        }
        self.with_index(|index, _| {
            for number in sources.iter().map(|source| source.file.number) {
                // Keep the source if, in the meantime, an upload has begun to use one of its
                // contents that was not copied.
                let is_replaced = index.bundles.get(&number).is_some_and(|bundle| {
                    index
                        .live_contents(bundle, cutoff_wall_ms)
                        .all(|(hash, _)| copied_or_damaged_hashes.contains(&hash))
                });
                if is_replaced {
                    index.remove_bundle(number);
                }
            }
        })?;
        if damaged_count > 0 {
            self.damage_signal.notify_one();
        }
        Ok(())
    }

    /// Handles a failed read: discards damaged code or marks an output copy as damaged, and returns
    /// the error for the caller. Performs blocking I/O.
    pub(super) fn handle_read_fault(&self, file: &BundleFile, fault: ReadFault) -> io::Error {
        let cause = match fault {
            ReadFault::Damaged(cause) => cause,
            ReadFault::Transient(error) => return error,
        };
        match self.handle_damage(file, &cause) {
            Ok(was_stored) if was_stored => {
                let message = format!("{} is damaged: {cause}", file.name);
                io::Error::new(io::ErrorKind::InvalidData, message)
            }
            Ok(_) => io::Error::new(io::ErrorKind::NotFound, "the files were just removed"),
            Err(error) => error,
        }
    }

    /// Discards the damaged files of a code bundle, or marks an output copy as damaged. Returns
    /// whether the bundle was still stored.
    fn handle_damage(&self, file: &BundleFile, cause: &str) -> io::Result<bool> {
        let _rewrite_guard = self.rewrite_lock.lock();
        let number = file.number;
        let name = &file.name;
        // A store holds either code bundles or output copies.
        let is_code_store = self.with_index(|index, _| index.settings.is_code)?;
        if !is_code_store {
            return self.mark_copy_damaged(file, cause);
        }
        // With this cutoff, all contents count as in use.
        let cutoff_wall_ms = 0;
        let owner_and_source =
            self.with_index(|index, _| rewrite_source(index, number, cutoff_wall_ms))?;
        let Some((owner, source)) = owner_and_source else { return Ok(false) };
        tracing::error!(name, cause, "discarding a damaged code bundle");
        // Keep the intact contents, which may be all that other jobs need.
        if let Err(error) = self.rewrite(owner, vec![source], cutoff_wall_ms) {
            tracing::warn!(name, %error, "cannot keep the intact files of a code bundle");
        }
        self.with_index(|index, _| index.remove_bundle(number))?;
        self.damage_signal.notify_one();
        Ok(true)
    }

    /// Marks an output copy as damaged, in the index and on the disk. Returns whether the copy was
    /// still stored.
    fn mark_copy_damaged(&self, file: &BundleFile, cause: &str) -> io::Result<bool> {
        let number = file.number;
        let name = &file.name;
        if self.with_index(|index, _| index.mark_segment_damaged(number))? {
            tracing::error!(name, cause, "a segment of stored files is damaged");
            // Without the mark, the next read or scrub after a restart finds the damage again.
            let _ = file.open().and_then(|file| format::mark_damaged(&*file));
            self.damage_signal.notify_one();
            return Ok(true);
        }
        // The outer option is `None` if the copy was removed. The inner one has the damage record
        // to write, and is `None` if the copy is already marked.
        let record_if_stored = self.with_index(|index, directory| {
            let copy = index.bundles.get_mut(&number)?.copy.as_mut()?;
            if std::mem::replace(&mut copy.is_damaged, true) {
                return Some(None);
            }
            let job = copy.label.job;
            let output = &copy.label.name;
            tracing::error!(name, %job, output, cause, "an output copy is damaged");
            let bundle = index.bundles.get(&number)?;
            let record = damage_record::encode(bundle, bundle.copy.as_ref()?);
            Some(Some((Arc::clone(directory), index.damage_record_name(number), record)))
        })?;
        let Some(pending_record) = record_if_stored else { return Ok(false) };
        let Some((directory, record_name, record)) = pending_record else { return Ok(true) };
        // The damage is recorded twice, and either write suffices: the mark inside the bundle needs
        // no free space, and the separate record file needs no readable bundle.
        let mark_result = file.open().and_then(|file| format::mark_damaged(&*file));
        let record_result =
            record.and_then(|bytes| damage_record::write(&*directory, &record_name, &bytes));
        if let Err(error) = mark_result.or(record_result) {
            tracing::warn!(name, %error, "cannot record that an output copy is damaged");
        }
        // If an intact copy replaced this one before the record was written, the record is now
        // stale.
        self.with_index(|index, _| {
            if !index.bundles.contains_key(&number) {
                index.files_to_delete.push(record_name);
            }
        })?;
        self.damage_signal.notify_one();
        Ok(true)
    }
}

/// Returns a bundle's owner, and the bundle as the source of a rewrite. Returns `None` if the
/// bundle was removed.
fn rewrite_source(
    index: &Index,
    number: u64,
    cutoff_wall_ms: u64,
) -> Option<(PrincipalId, RewriteSource)> {
    let bundle = index.bundles.get(&number)?;
    let file = Arc::clone(&bundle.file);
    let live_contents = index.live_contents(bundle, cutoff_wall_ms).collect();
    Some((bundle.owner, RewriteSource { file, used_wall_ms: bundle.used_wall_ms, live_contents }))
}

/// Drops the live contents that do not match their hashes, and returns how many there were.
fn drop_damaged_contents(source: &mut RewriteSource) -> io::Result<usize> {
    let candidates = std::mem::take(&mut source.live_contents);
    match source.file.open().map_err(ReadFault::from) {
        Ok(file) => {
            for (hash, range) in &candidates {
                match check_hash(&*file, *hash, *range) {
                    Ok(()) => source.live_contents.push((*hash, *range)),
                    Err(ReadFault::Damaged(_)) => {}
                    Err(ReadFault::Transient(error)) => return Err(error),
                }
            }
        }
        Err(ReadFault::Damaged(_)) => {}
        Err(ReadFault::Transient(error)) => return Err(error),
    }
    let damaged_count = candidates.len() - source.live_contents.len();
    if damaged_count > 0 {
        tracing::error!(
            name = source.file.name,
            files = damaged_count,
            "discarded damaged files of job code"
        );
    }
    Ok(damaged_count)
}

fn copy_live_contents(source: &RewriteSource, writer: &mut Writer) -> Result<(), BundleError> {
    if source.live_contents.is_empty() {
        return Ok(());
    }
    let file = source.file.open()?;
    for piece in source.live_contents.iter().flat_map(|(_, range)| split_range(*range)) {
        match read_exact(&*file, piece) {
            Ok(data) => writer.write(&data)?,
            Err(ReadFault::Damaged(cause)) => return Err(io::Error::other(cause).into()),
            Err(ReadFault::Transient(error)) => return Err(error.into()),
        }
    }
    Ok(())
}
