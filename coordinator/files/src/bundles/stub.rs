//! Stubs: the evacuated copies whose data is in the cluster's bucket (docs/adr/storage.md).
//!
//! A stub is an ordinary archive, so it is replicated, verified, backed up and deleted like any
//! other copy. Its files are the manifest of the real archive, the checksums of that archive's
//! blocks, and a note for `yard coordinator extract`. Its retention record names the *object*: the
//! real archive in the bucket.
//!
//! *Manifest* and *file list* mean the same. The stub has one of its own, as does the object.

use super::NewCopy;
use super::bundle_file::{BundleFile, ReadFault};
use super::format::{ByteRange, DATA_OFFSET};
use super::reader::{ContentReader, StreamLayout};
use super::space::{EvacuationQuota, Shortage};
use super::{BundleError, BundleStore, CopyLabel, EvacuationMetadata, FileList};
use crate::bucket::{Bucket, BucketError, BucketObject};
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use yard_common::id::PrincipalId;
use yard_common::id::{AttemptNumber, NodeId};
use yard_proto::BUCKET_CHUNK_BYTES;
use yard_runtime::archive::{ContentId, Entry, EntryKind, Manifest};
use yard_runtime::digest::{Hash, Sha256};

pub(super) const MANIFEST_FILE: &str = "manifest";
const CHECKSUMS_FILE: &str = "checksums";
const NOTE_FILE: &str = "IN-THE-BUCKET.txt";
/// From how many objects an upload may reuse chunks.
const SIMILAR_OBJECTS_MAX: usize = 4;

/// An archive in the bucket, with the block checksums by which reads from it are verified.
pub(super) struct RemoteData {
    object: BucketObject,
    checksums: Bytes,
}

/// The files of a new stub.
pub struct StubFiles {
    /// The encoded manifest of the archive in the bucket.
    pub manifest: Bytes,
    /// The little-endian CRC-32 of each block of that archive.
    pub checksums: Bytes,
}

impl BundleStore {
    /// Returns this store with the bucket that its stubs refer to.
    #[must_use]
    pub fn with_bucket(self, bucket: Option<Bucket>) -> BundleStore {
        BundleStore { bucket: bucket.map(Arc::new), ..self }
    }

    /// The cluster's bucket.
    pub fn bucket(&self) -> Result<&Bucket, BucketError> {
        self.bucket.as_deref().ok_or(BucketError::NotConfigured)
    }

    /// Opens an output copy, and returns the hash of its file list and a reader. Returns `None` if
    /// there is no copy. For a stub, both are those of the archive in the bucket.
    pub async fn open_copy(
        &self,
        label: CopyLabel,
    ) -> Result<Option<(Hash, Arc<ContentReader>)>, BundleError> {
        self.on_blocking_thread(move |store| {
            // This is `None` if there is no copy, or if the copy is not a stub.
            let stub = store.with_index(|index, _| {
                let (bundle, copy) = index.find_copy(&label)?;
                let object = copy.bucket_object()?.clone();
                let layout_key = (bundle.owner, object.manifest_hash);
                let cached_layout = index.cached_layout(layout_key, Some(bundle.file.number));
                Some((Arc::clone(&bundle.file), copy.file_list, object, layout_key, cached_layout))
            })?;
            let Some((file, stub_file_list_id, object, layout_key, cached_layout)) = stub else {
                return store.open_bundle_of_copy_blocking(&label);
            };
            let object_manifest_hash = object.manifest_hash;
            let layout = match cached_layout {
                Some(layout) => layout,
                None => {
                    let layout = read_layout(&file, stub_file_list_id, object);
                    let Some(layout) = store.value_or_handle_damage(&file, layout)? else {
                        return Ok(None);
                    };
                    store.with_index(|index, _| {
                        index.cache_layout(layout_key, [file.number].into(), &layout)
                    })?;
                    layout
                }
            };
            Ok(Some((
                object_manifest_hash,
                Arc::new(ContentReader { store: store.clone(), layout }),
            )))
        })
        .await
    }

    /// Stores a stub for the object that `retention` names.
    pub async fn store_stub(
        &self,
        owner: PrincipalId,
        files: StubFiles,
        (label, retention): (CopyLabel, EvacuationMetadata),
        quota: EvacuationQuota,
    ) -> Result<(), BundleError> {
        let object = retention.object.as_ref().expect("a stub has an object");
        let note = format!(
            "This copy's files are in the cluster's bucket, as the object {}.\n\
             `yard coordinator extract --bucket FILE` extracts them.\n",
            object.name
        );
        let files = [
            (MANIFEST_FILE, files.manifest),
            (CHECKSUMS_FILE, files.checksums),
            (NOTE_FILE, note.into()),
        ];
        let (manifest, data_by_hash) = self.on_blocking_thread(|_| build_archive(files)).await?;
        let file_list = manifest.to_bytes().into();
        let contents = manifest.contents();
        let retention = Some(retention);
        let copy =
            NewCopy { owner, label, retention, quota, stored_wall_ms: None, may_share: false };
        let mut upload = self.begin_tree(copy, file_list, manifest).await?;
        for content in contents {
            upload.write(data_by_hash[&content.sha256].clone()).await?;
        }
        upload.finish().await
    }

    /// Fails unless an object of `size_bytes` fits into `bytes_max`, the limit for all objects
    /// together, and into the share of that limit that `quota` allows its owner. An earlier object
    /// with the same label does not count, since the new one replaces it.
    pub async fn check_object_fits(
        &self,
        (owner, label): (PrincipalId, CopyLabel),
        size_bytes: u64,
        bytes_max: u64,
        quota: EvacuationQuota,
    ) -> Result<(), BundleError> {
        let bytes_by_owner = self.object_bytes_by_owner(Some(label)).await?;
        let owner_bytes = bytes_by_owner.get(&owner).copied().unwrap_or(0);
        let total_bytes = bytes_by_owner.into_values().fold(0, u64::saturating_add);
        let owner_bytes_max = bytes_max / 2;
        let shortage = if total_bytes.saturating_add(size_bytes) > bytes_max {
            Shortage::Bucket { used_bytes: total_bytes, bytes_max, is_owner_quota: false }
        } else if quota == EvacuationQuota::Half
            && owner_bytes.saturating_add(size_bytes) > owner_bytes_max
        {
            Shortage::Bucket {
                used_bytes: owner_bytes,
                bytes_max: owner_bytes_max,
                is_owner_quota: true,
            }
        } else {
            return Ok(());
        };
        Err(BundleError::Full(shortage))
    }

    /// The block checksums in a stub; `None` if there is no intact stub with this label.
    pub async fn stub_checksums(&self, label: CopyLabel) -> Result<Option<Bytes>, BundleError> {
        self.on_blocking_thread(move |store| {
            let stub = store.with_index(|index, _| {
                let (bundle, copy) = index.find_copy(&label)?;
                copy.bucket_object().map(|_| (Arc::clone(&bundle.file), copy.file_list))
            })?;
            let Some((file, file_list_id)) = stub else { return Ok(None) };
            let checksums = read_stub_file(&file, file_list_id, CHECKSUMS_FILE);
            Ok(store.value_or_handle_damage(&file, checksums)?)
        })
        .await
    }

    /// The objects of the same task as `label` that are closest in size to `size_bytes`, and so may
    /// be earlier versions of its files. Each has the ids of its chunks.
    pub async fn similar_objects(
        &self,
        label: CopyLabel,
        size_bytes: u64,
    ) -> Result<Vec<(BucketObject, Vec<Hash>)>, BundleError> {
        self.on_blocking_thread(move |store| {
            let (attempt, node, name) = (AttemptNumber(0), NodeId(0), String::new());
            let first = CopyLabel { attempt, node, name, ..label };
            let mut stubs: Vec<_> = store.with_index(|index, _| {
                let copies = index.copies_from(Bound::Included(first));
                copies
                    .take_while(|(_, it)| (it.label.job, it.label.task) == (label.job, label.task))
                    .filter_map(|(bundle, copy)| {
                        let stub = (Arc::clone(&bundle.file), copy.file_list);
                        Some((copy.bucket_object()?.clone(), Reverse(bundle.used_wall_ms), stub))
                    })
                    .collect()
            })?;
            stubs.sort_by_key(|(object, age, _)| {
                (object.size_bytes.abs_diff(size_bytes) / BUCKET_CHUNK_BYTES, *age)
            });
            let described = stubs.into_iter().filter_map(|(object, _, (file, file_list_id))| {
                let encoded = read_stub_file(&file, file_list_id, MANIFEST_FILE).ok()?;
                let manifest = Manifest::from_bytes(&encoded).ok()?;
                Some((object, manifest.range_ids(&encoded, BUCKET_CHUNK_BYTES)))
            });
            Ok(described.take(SIMILAR_OBJECTS_MAX).collect())
        })
        .await
    }

    /// Whether any copy is a stub.
    pub async fn has_stubs(&self) -> Result<bool, BundleError> {
        Ok(!self.object_bytes_by_owner(/* excluded_label */ None).await?.is_empty())
    }

    /// The names of the objects of all stubs, including damaged stubs.
    pub async fn object_names(&self) -> Result<BTreeSet<String>, BundleError> {
        self.on_blocking_thread(move |store| {
            Ok(store.with_index(|index, _| {
                let copies = index.copies_from(Bound::Unbounded);
                let objects = copies.filter_map(|(_, copy)| copy.bucket_object());
                objects.map(|object| object.name.clone()).collect::<BTreeSet<String>>()
            })?)
        })
        .await
    }

    async fn object_bytes_by_owner(
        &self,
        excluded_label: Option<CopyLabel>,
    ) -> Result<BTreeMap<PrincipalId, u64>, BundleError> {
        self.on_blocking_thread(move |store| {
            Ok(store.with_index(|index, _| {
                index.remove_expired(store.env.wall_ms());
                let mut bytes_by_owner = BTreeMap::<PrincipalId, u64>::new();
                // Named data shares the object of the output that it was made from.
                let mut seen_names = BTreeSet::new();
                for (bundle, copy) in index.copies_from(Bound::Unbounded) {
                    if let Some(object) = copy.bucket_object()
                        && excluded_label.as_ref() != Some(&copy.label)
                        && seen_names.insert(&object.name)
                    {
                        let bytes = bytes_by_owner.entry(bundle.owner).or_default();
                        *bytes = bytes.saturating_add(object.size_bytes);
                    }
                }
                bytes_by_owner
            })?)
        })
        .await
    }
}

impl RemoteData {
    /// Reads the next bytes at `offset`. The error wraps a [`BucketError`].
    pub(super) async fn read_piece(&self, store: &BundleStore, offset: u64) -> io::Result<Bytes> {
        let bucket =
            store.bucket.as_ref().ok_or(BucketError::NotConfigured).map_err(io::Error::other)?;
        bucket.read_ahead(&self.object, &self.checksums, offset);
        bucket.read_piece(&self.object, &self.checksums, offset).await.map_err(|error| {
            tracing::warn!(%error, "cannot read a copy from the bucket");
            let is_damaged = matches!(error, BucketError::Damaged(_));
            let kind = if is_damaged { io::ErrorKind::InvalidData } else { io::ErrorKind::Other };
            io::Error::new(kind, error)
        })
    }
}

/// Reads the file `name` of the stub that is stored in `bundle`.
pub(super) fn read_stub_file(
    bundle: &BundleFile,
    stub_file_list_id: ContentId,
    name: &str,
) -> Result<Bytes, ReadFault> {
    let list_range = ByteRange { offset: DATA_OFFSET, len: stub_file_list_id.len };
    let list = bundle.read_file_list(stub_file_list_id.sha256, list_range)?;
    let range = FileList::parse(&list, DATA_OFFSET + stub_file_list_id.len)
        .and_then(|list| list.byte_range(name))
        .ok_or_else(|| ReadFault::Damaged(format!("the stub has no file {name}")))?;
    bundle.read(ByteRange { offset: range.start, len: range.end - range.start })
}

/// The layout for reading `object`, built from the manifest and the checksums in its stub.
fn read_layout(
    bundle: &BundleFile,
    stub_file_list_id: ContentId,
    object: BucketObject,
) -> Result<Arc<StreamLayout>, ReadFault> {
    let prefix =
        Manifest::stream_prefix(&read_stub_file(bundle, stub_file_list_id, MANIFEST_FILE)?);
    let checksums = read_stub_file(bundle, stub_file_list_id, CHECKSUMS_FILE)?;
    let len = object.size_bytes;
    Ok(Arc::new(StreamLayout::remote(prefix, len, RemoteData { object, checksums })))
}

/// The manifest of an archive with these files, and their data.
fn build_archive(
    files: [(&str, Bytes); 3],
) -> Result<(Manifest, BTreeMap<Hash, Bytes>), BundleError> {
    let mut entries = Vec::new();
    let mut data_by_hash = BTreeMap::new();
    for (name, data) in files {
        let mut hasher = Sha256::default();
        hasher.update(&data);
        let content = ContentId { sha256: hasher.finish(), len: data.len() as u64 };
        let kind = EntryKind::File { content, executable: false };
        entries.push(Entry { path: name.into(), kind });
        data_by_hash.insert(content.sha256, data);
    }
    Ok((Manifest::new(entries).map_err(io::Error::other)?, data_by_hash))
}
