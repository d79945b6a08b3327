//! Deletes the objects that neither a stub nor a recent backup refers to.
//!
//! An *object* is the archive of one evacuated copy, which the bucket stores as several *chunks*. A
//! *stub* is the small bundle in which the coordinators describe an object. A *pin* is an entry in
//! the bucket that names the objects of one backup.
//!
//! A garbage collection lists the objects, then the stubs, then the pins. That order makes it safe:
//!
//! - An object that gets its stub after the stubs were listed is not deleted. A collection deletes
//!   only objects that had no recent chunk when they were listed. [`Bucket::verify_upload`] refuses
//!   an upload with such a long pause, so that object never gets a stub.
//! - A backup writes its pin before it reads a stub. So if a stub is in a backup but was removed
//!   before the stubs were listed, the collection sees the backup's pin.
//!
//! **Invariant.** An entry is deleted only if its whole path has a form that the cluster writes.

use super::{Bucket, BucketError, modified_wall_ms};
use crate::limits::BUCKET_RESTORE_GRACE_MS;
use futures_util::{StreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::Incarnation;
use yard_runtime::backoff::Backoff;

/// How many entries are deleted concurrently. The library would send up to 20,000, but a new bucket
/// at Google permits about 1,000 writes per second.
const CONCURRENT_DELETIONS_MAX: usize = 500;
/// How many consecutive tries may delete nothing before a deletion fails.
const FAILED_TRIES_MAX: u32 = 4;
/// The shortest and the longest delay before failed deletions are retried.
const RETRY_DELAY_MS_MIN: u64 = 200;
const RETRY_DELAY_MS_MAX: u64 = 4_000;
/// After this many consecutive objects could not be deleted, the cause is taken to be general.
const FAILED_OBJECTS_MAX: u32 = 8;

/// The result of a garbage collection.
#[derive(Clone, Debug, Default)]
pub struct Collection {
    /// How many objects were deleted.
    pub deleted_count: usize,
    /// The size of all objects that remain.
    pub remaining_bytes: u64,
    /// The size of those that remain only because a backup refers to them.
    pub pinned_bytes: u64,
    /// Why some garbage remains.
    pub failure: Option<BucketError>,
}

/// The objects in the bucket at one time.
pub struct Listing {
    listed_wall_ms: u64,
    summaries_by_name: BTreeMap<String, ObjectSummary>,
}

#[derive(Default)]
struct ObjectSummary {
    /// When its newest chunk was written.
    modified_wall_ms: u64,
    size_bytes: u64,
    /// Whether a read has found damage in the object, and has marked it.
    has_damage_mark: bool,
}

/// Decides which unreferenced objects are deleted.
#[derive(Clone, Copy)]
pub(super) struct DeletionRule {
    pub(super) incarnation: Incarnation,
    /// The time since this incarnation's marker was created.
    pub(super) incarnation_age_ms: u64,
    /// The age below which an object is kept, because its upload may be in progress.
    pub(super) delete_after_ms: u64,
}

impl DeletionRule {
    /// Whether an unreferenced object may be deleted. Its `name` begins with the incarnation that
    /// wrote it, and `age_ms` is the age of its newest chunk.
    pub(super) fn permits(self, name: &str, age_ms: u64) -> bool {
        let ordering = incarnation_of(name).map(|incarnation| incarnation.cmp(&self.incarnation));
        let is_deletable = match ordering {
            Some(Ordering::Equal) => true,
            // The object predates a restore. It is needed again if the operator restores a newer
            // backup, or recovers the old data directories.
            Some(Ordering::Less) => self.incarnation_age_ms >= BUCKET_RESTORE_GRACE_MS,
            // The object belongs to a cluster that was restored after this one, or its name shows
            // that no cluster wrote it.
            Some(Ordering::Greater) | None => false,
        };
        is_deletable && age_ms >= self.delete_after_ms
    }
}

impl Listing {
    /// The name and the size of each object, and the time at which its newest chunk was written.
    pub(super) fn objects(&self) -> impl Iterator<Item = (&str, u64, u64)> {
        let summaries = self.summaries_by_name.iter();
        summaries.map(|(name, summary)| (&**name, summary.size_bytes, summary.modified_wall_ms))
    }

    /// Whether the listing shows an object of this size, without a damage mark.
    #[must_use]
    pub fn has_intact(&self, name: &str, size_bytes: u64) -> bool {
        let summary = self.summaries_by_name.get(name);
        summary.is_some_and(|summary| summary.size_bytes == size_bytes && !summary.has_damage_mark)
    }
}

impl Bucket {
    /// Lists all objects.
    pub async fn list_objects(&self) -> Result<Listing, BucketError> {
        let listed_wall_ms = self.env.wall_ms();
        let directory = self.path("objects");
        let mut summaries_by_name = BTreeMap::<String, ObjectSummary>::new();
        let mut entries = self.client().await?.list(Some(&directory));
        while let Some(entry) = entries.next().await {
            let entry = entry.map_err(|error| self.request_error(&error))?;
            let Some(name) = owning_object(&directory, &entry.location) else { continue };
            let summary = summaries_by_name.entry(name.into()).or_default();
            summary.modified_wall_ms = summary.modified_wall_ms.max(modified_wall_ms(&entry));
            summary.size_bytes = summary.size_bytes.saturating_add(entry.size);
            summary.has_damage_mark |= entry.location.filename() == Some("damaged");
        }
        Ok(Listing { listed_wall_ms, summaries_by_name })
    }

    /// Deletes the garbage among the listed objects. `is_referenced` must cover the stubs of all
    /// coordinators, as read after the listing.
    pub async fn delete_garbage(
        &self,
        listing: &Listing,
        incarnation: Incarnation,
        is_referenced: impl Fn(&str) -> bool,
    ) -> Result<Collection, BucketError> {
        // A restored cluster may need any object, and this incarnation does not know its stubs.
        if let Some(marker) = self.later_incarnation_marker(incarnation).await? {
            return Err(self.unusable(format!("{marker} marks a later restore of the cluster")));
        }
        let rule = DeletionRule {
            incarnation,
            incarnation_age_ms: self.incarnation_age_ms(incarnation).await?,
            delete_after_ms: self.settings.delete_after_ms,
        };
        let mut garbage = BTreeSet::new();
        for (name, summary) in &listing.summaries_by_name {
            let age_ms = listing.listed_wall_ms.saturating_sub(summary.modified_wall_ms);
            if !is_referenced(name) && rule.permits(name, age_ms) {
                garbage.insert(name.as_str());
            }
        }
        let size_of = |names: &BTreeSet<&str>| -> u64 {
            names.iter().map(|name| listing.summaries_by_name[*name].size_bytes).sum()
        };
        let unreferenced_bytes = size_of(&garbage);
        self.remove_pinned(&mut garbage).await?;
        let pinned_bytes = unreferenced_bytes - size_of(&garbage);
        let failure = self.delete_objects(&mut garbage).await.err();
        let listed_bytes: u64 = listing.summaries_by_name.values().map(|s| s.size_bytes).sum();
        Ok(Collection {
            deleted_count: garbage.len(),
            remaining_bytes: listed_bytes - size_of(&garbage),
            pinned_bytes,
            failure,
        })
    }

    /// Deletes the named objects, except those that a backup has pinned. Leaves only the deleted
    /// ones in `names`.
    pub(super) async fn delete_unpinned(
        &self,
        names: &mut BTreeSet<&str>,
    ) -> Result<(), BucketError> {
        self.remove_pinned(names).await?;
        self.delete_objects(names).await
    }

    async fn remove_pinned(&self, names: &mut BTreeSet<&str>) -> Result<(), BucketError> {
        for pin in self.thin_pins().await? {
            if names.is_empty() {
                break;
            }
            for name in String::from_utf8_lossy(&self.get(&pin.location).await?).lines() {
                names.remove(name);
            }
        }
        Ok(())
    }

    /// Continues after a failure, and returns the first. Leaves only deleted objects in `names`.
    async fn delete_objects(&self, names: &mut BTreeSet<&str>) -> Result<(), BucketError> {
        let directory = self.path("objects");
        let (mut outcome, mut failed_count) = (Ok(()), 0);
        for name in std::mem::take(names) {
            let deletion = async {
                let mut entries = self.list(&self.object_path(name)).await?;
                entries.retain(|entry| owning_object(&directory, &entry.location).is_some());
                self.delete(entries).await
            };
            let result = deletion.await;
            failed_count = if result.is_ok() { 0 } else { failed_count + 1 };
            names.extend(result.is_ok().then_some(name));
            outcome = outcome.and(result);
            if failed_count == FAILED_OBJECTS_MAX {
                break;
            }
        }
        outcome
    }

    /// The path of a marker that shows that the cluster was restored after `incarnation` began.
    pub async fn later_incarnation_marker(
        &self,
        incarnation: Incarnation,
    ) -> Result<Option<String>, BucketError> {
        let markers = self.list(&self.path("incarnations")).await?;
        let is_later = |marker: &&ObjectMeta| {
            let number = marker.location.filename().and_then(|name| name.parse().ok());
            number.is_some_and(|number| Incarnation(number) > incarnation)
        };
        Ok(markers.iter().find(is_later).map(|marker| marker.location.to_string()))
    }

    /// The age of the incarnation's marker in the bucket. Creates the marker if it does not exist.
    pub async fn incarnation_age_ms(&self, incarnation: Incarnation) -> Result<u64, BucketError> {
        let path = self.path(&format!("incarnations/{}", incarnation.0));
        match self.client().await?.head(&path).await {
            Ok(entry) => Ok(self.env.wall_ms().saturating_sub(modified_wall_ms(&entry))),
            Err(object_store::Error::NotFound { .. }) => self.put(&path, vec![]).await.map(|()| 0),
            Err(error) => Err(self.request_error(&error)),
        }
    }

    async fn get(&self, path: &Path) -> Result<bytes::Bytes, BucketError> {
        let client = self.client().await?;
        let data = async { client.get(path).await?.bytes().await }.await;
        data.map_err(|error| self.request_error(&error))
    }

    /// Deletes entries. A successful batch request may have failed entries, which the library
    /// reports without their status and does not retry.
    pub(super) async fn delete(&self, entries: Vec<ObjectMeta>) -> Result<(), BucketError> {
        let client = self.client().await?;
        let mut remaining: BTreeSet<Path> = entries.into_iter().map(|it| it.location).collect();
        let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
        let mut failed_tries = 0;
        while !remaining.is_empty() {
            let previous_count = remaining.len();
            let batch: Vec<_> = remaining.iter().take(CONCURRENT_DELETIONS_MAX).cloned().collect();
            let mut results = client.delete_stream(stream::iter(batch).map(Ok).boxed());
            let mut failure = None;
            while let Some(result) = results.next().await {
                match result {
                    Ok(path) => drop(remaining.remove(&path)),
                    Err(object_store::Error::NotFound { ref path, .. })
                        if remaining.remove(&Path::from(path.as_str())) => {}
                    Err(error) => failure = Some(self.request_error(&error)),
                }
            }
            let has_progress = remaining.len() < previous_count;
            failed_tries = if has_progress { 0 } else { failed_tries + 1 };
            if failed_tries == FAILED_TRIES_MAX {
                return Err(failure.unwrap_or_else(|| self.unusable("no deletion is confirmed")));
            }
            if failure.is_some() {
                tokio::time::sleep(backoff.next_delay(rand::random())).await;
            }
        }
        Ok(())
    }
}

/// The name of the object that an entry below `directory` belongs to; `None` for an entry that no
/// cluster has written.
pub(super) fn owning_object<'a>(directory: &Path, entry: &'a Path) -> Option<&'a str> {
    let relative_path = entry.as_ref().strip_prefix(directory.as_ref())?.strip_prefix('/')?;
    let (name, file_name) = relative_path.split_once('/')?;
    let is_chunk = file_name.len() == 8 && is_number(file_name);
    (incarnation_of(name).is_some() && (is_chunk || file_name == "damaged")).then_some(name)
}

/// The incarnation in a name; `None` unless the name has the form of [`super::object_name`].
pub(super) fn incarnation_of(name: &str) -> Option<Incarnation> {
    let (incarnation, rest) = name.strip_prefix('i')?.split_once("-w")?;
    let (workspace, rest) = rest.split_once("-j")?;
    let (job, hash) = rest.split_once('-')?;
    let is_valid =
        [incarnation, workspace, job].into_iter().all(is_number) && is_lower_hex(hash, 32);
    incarnation.parse().ok().filter(|_| is_valid).map(Incarnation)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

pub(super) fn is_lower_hex(text: &str, digit_count: usize) -> bool {
    text.len() == digit_count && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The longest interval between two consecutive values of `times_ms`. [`Bucket::verify_upload`]
/// passes the write times of an object's chunks, to find a pause in which a garbage collection
/// could have selected the object.
pub(super) fn longest_gap_ms(mut times_ms: Vec<u64>) -> u64 {
    times_ms.sort_unstable();
    times_ms.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)
}
