//! Lists the checkpoints and outputs in a bucket, without a cluster.

use super::index::{ObjectIndex, parse_object_name};
use super::{Bucket, BucketError, BucketSettings};
use crate::backup::relative_path_of;
use crate::bundles::CopyLabel;
use crate::env::Env;
use object_store::path::Path;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use yard_common::id::{ClusterId, JobId};
use yard_core::checkpoints::PartRecord;

/// A checkpoint with all of its parts, or any other object.
#[derive(Clone, Debug)]
pub struct BucketItem {
    /// Its job.
    pub job: JobId,
    /// Where it is extracted to, relative to the target directory.
    pub path: PathBuf,
    /// The index of one of its objects; `None` if the object has no index.
    pub index: Option<ObjectIndex>,
    /// For a checkpoint, the record of one of its parts.
    pub record: Option<PartRecord>,
    /// Its objects, by the positions of their parts.
    pub objects: BTreeMap<u32, ListedObject>,
}

/// An object, as the bucket lists it.
#[derive(Clone, Debug)]
pub struct ListedObject {
    pub(super) name: String,
    pub(super) size_bytes: u64,
    modified_wall_ms: u64,
    /// Whether it has the size that its index gives, and no damage mark.
    is_intact: bool,
    /// For a part of a snapshot, the objects of its shared archives.
    pub(super) shared: Vec<ListedObject>,
}

impl ListedObject {
    /// A copy that was uploaded again has several objects. The one with the highest key is used.
    fn preference_key(&self) -> (bool, u64) {
        (self.is_intact, self.modified_wall_ms)
    }
}

impl BucketItem {
    /// The size of its objects.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        let shared = self.objects.values().flat_map(|object| &object.shared);
        self.objects.values().chain(shared).map(|object| object.size_bytes).sum()
    }

    /// When its last chunk was written, in milliseconds since 1970.
    #[must_use]
    pub fn stored_wall_ms(&self) -> u64 {
        self.objects.values().map(|object| object.modified_wall_ms).max().unwrap_or(0)
    }

    /// Whether all of its objects are present and intact, as far as a listing shows.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let expected_count = self.record.as_ref().map_or(1, |record| record.stored_part_count);
        self.objects.len() == expected_count as usize
            && self.objects.values().all(|object| object.is_intact)
    }
}

impl Bucket {
    /// The clusters that have a directory below the prefix of `settings`.
    pub async fn list_clusters(
        settings: BucketSettings,
        env: Arc<dyn Env>,
    ) -> Result<Vec<ClusterId>, BucketError> {
        let prefix = Path::from(settings.url.prefix.as_str());
        let any_cluster = ClusterId::from_u128(0);
        let bucket = Bucket::new(settings, any_cluster, env);
        let listing = bucket.client().await?.list_with_delimiter(Some(&prefix)).await;
        let directories = listing.map_err(|error| bucket.request_error(&error))?.common_prefixes;
        Ok(directories.iter().filter_map(|path| path.filename()?.parse().ok()).collect())
    }

    /// Lists the items of the jobs that `is_wanted` selects, by job and then from oldest to newest.
    pub async fn list_items(
        &self,
        is_wanted: impl Fn(JobId) -> bool,
    ) -> Result<Vec<BucketItem>, BucketError> {
        let mut entries = self.list_indexes().await?;
        entries.retain(|entry| is_wanted(entry.job));
        let mut indexes = BTreeMap::new();
        for index in self.read_indexes(entries).await? {
            indexes.extend(index.copy.retention.object.clone().map(|object| (object.name, index)));
        }
        let listing = self.list_objects().await?;
        let mut objects = Vec::new();
        for (name, size_bytes, modified_wall_ms) in listing.objects() {
            let job = parse_object_name(name).map(|(_, job)| job);
            let Some(job) = job.filter(|job| is_wanted(*job)) else { continue };
            let index = indexes.remove(name);
            let indexed_object =
                index.as_ref().and_then(|index| index.copy.retention.object.as_ref());
            let expected_bytes = indexed_object.map_or(size_bytes, |object| object.size_bytes);
            let is_intact = listing.has_intact(name, expected_bytes);
            let (name, shared) = (name.into(), Vec::new());
            let object = ListedObject { name, size_bytes, modified_wall_ms, is_intact, shared };
            objects.push((job, object, index));
        }
        objects.sort_by_key(|(_, object, _)| object.preference_key());
        let shared_objects: BTreeMap<CopyLabel, ListedObject> = objects
            .extract_if(.., |(_, _, index)| {
                index.as_ref().is_some_and(|index| index.copy.label.shared_archive().is_some())
            })
            .filter_map(|(_, object, index)| Some((index?.copy.label, object)))
            .collect();
        let mut items = BTreeMap::new();
        for (job, mut object, index) in objects {
            for label in index.iter().flat_map(|index| index.copy.shared_labels()) {
                let shared = shared_objects.get(&label);
                object.is_intact &= shared.is_some_and(|shared| shared.is_intact);
                object.shared.extend(shared.cloned());
            }
            add_object(&mut items, job, object, index);
        }
        let mut items: Vec<BucketItem> = items.into_values().collect();
        items.sort_by_key(|item| (item.job, item.stored_wall_ms()));
        Ok(items)
    }
}

/// Adds an object to its item, which is found by its path.
fn add_object(
    items: &mut BTreeMap<PathBuf, BucketItem>,
    job: JobId,
    object: ListedObject,
    index: Option<ObjectIndex>,
) {
    let record = index.as_ref().and_then(|index| index.copy.part_record());
    let mut path = match &index {
        Some(index) => relative_path_of(&index.copy.label),
        None => format!("{job}/unindexed/{}", object.name).into(),
    };
    if record.is_some() {
        // All parts are extracted to one directory.
        path.pop();
    }
    let position = record.as_ref().map_or(0, |record| record.id.position);
    let new_item = BucketItem { job, path: path.clone(), index, record, objects: BTreeMap::new() };
    let objects = &mut items.entry(path).or_insert(new_item).objects;
    if objects.get(&position).is_none_or(|other| other.preference_key() < object.preference_key()) {
        objects.insert(position, object);
    }
}
