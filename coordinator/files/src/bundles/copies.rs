//! Finds, reads and removes *copies*, and checks that a new one fits. A copy holds a job's output,
//! its evacuated logs, a part of a checkpoint, batch scoring data, or named data.
//!
//! Each copy is one bundle, which has its data or lists its segments. A copy is identified by its
//! *label*: job, task, attempt, node and name. Its *file list* is an encoded [`Manifest`]. The
//! `used_wall_ms` of its bundle is the time when the copy was first stored, not of its last use.
//!
//! A copy's [`EvacuationMetadata`] holds its expiry and its *version*: the agent's fingerprint of
//! the files.

use super::bundle_file::BundleFile;
use super::format::{ByteRange, DATA_OFFSET};
use super::index::{Bundle, CopyInfo, Index};
use super::reader::{ContentReader, StreamLayout};
use super::space::{EvacuationQuota, SpaceUsage};
use super::stub::{MANIFEST_FILE, read_stub_file};
use super::{BundleError, BundleStore, CopyLabel, EvacuatedCopy, EvacuationMetadata};
use crate::limits::{EVACUATED_PAGE_BYTES, OUTPUT_ROWS_MAX};
use bytes::Bytes;
use minicbor::{Decode, Encode};
use prost::Message;
use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use yard_common::id::{AttemptNumber, PrincipalId};
use yard_proto::internal::{OutputCopy, OutputListing};
use yard_runtime::archive::{ContentId, EntryKind, Manifest};
use yard_runtime::digest::Hash;

/// The number of copies that are listed or removed each time the index is locked.
const COPIES_PER_LOCK_MAX: usize = 256;

/// Describes an intact copy, for the coordinator's inventory.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoredCopy {
    /// Identifies the copy.
    #[n(0)]
    pub label: CopyLabel,
    /// The owner of the job.
    #[n(1)]
    pub owner: PrincipalId,
    /// The hash of the copy's file list.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub list_hash: Hash,
    /// The copy's size on disk, including segments that it shares.
    #[n(3)]
    pub disk_bytes: u64,
    /// When the copy was first stored, in milliseconds since 1970.
    #[n(4)]
    pub stored_wall_ms: u64,
    /// Whether the copy has [`EvacuationMetadata`].
    #[n(5)]
    pub is_evacuated: bool,
    /// When the copy expires, in milliseconds since 1970.
    #[n(6)]
    pub expires_wall_ms: u64,
}

impl Index {
    pub(super) fn find_copy(&self, label: &CopyLabel) -> Option<(&Bundle, &CopyInfo)> {
        let bundle = self.bundles.get(self.copies_by_label.get(label)?)?;
        Some((bundle, bundle.copy.as_ref()?))
    }

    fn find_intact_copy(&self, label: &CopyLabel) -> Option<(&Bundle, &CopyInfo)> {
        self.find_copy(label).filter(|(_, copy)| !copy.is_damaged)
    }

    /// The copies in label order, beginning at `start`.
    pub(super) fn copies_from(
        &self,
        start: Bound<CopyLabel>,
    ) -> impl Iterator<Item = (&Bundle, &CopyInfo)> {
        let bundle_numbers =
            self.copies_by_label.range((start, Bound::Unbounded)).map(|(_, number)| number);
        let bundles = bundle_numbers.filter_map(|number| self.bundles.get(number));
        bundles.filter_map(|bundle| Some((bundle, bundle.copy.as_ref()?)))
    }

    /// The copies of outputs from the same attempt and node as `first_label`, from that label on.
    /// Excludes evacuated logs, checkpoints and batch scoring data.
    fn outputs_of(&self, first_label: &CopyLabel) -> impl Iterator<Item = (&Bundle, &CopyInfo)> {
        let assignment_of = |label: &CopyLabel| (label.job, label.task, label.attempt, label.node);
        let assignment = assignment_of(first_label);
        self.copies_from(Bound::Included(first_label.clone()))
            .take_while(move |(_, copy)| assignment_of(&copy.label) == assignment)
            .filter(|(_, copy)| copy.label.is_output())
    }
}

impl BundleStore {
    /// Opens the local bundle of a copy, as replication and backups need. Returns the hash of the
    /// bundle's file list, and a reader. If the copy's data is in the bucket, the bundle is only a
    /// *stub* that describes the data; [`BundleStore::open_copy`] reads the data itself.
    pub async fn open_bundle_of_copy(
        &self,
        label: CopyLabel,
    ) -> Result<Option<(Hash, Arc<ContentReader>)>, BundleError> {
        self.on_blocking_thread(move |store| store.open_bundle_of_copy_blocking(&label)).await
    }

    pub(super) fn open_bundle_of_copy_blocking(
        &self,
        label: &CopyLabel,
    ) -> Result<Option<(Hash, Arc<ContentReader>)>, BundleError> {
        let lookup = self.with_index(|index, _| {
            let (bundle, copy) = index.find_copy(label)?;
            let layout_key = (bundle.owner, copy.file_list.sha256);
            let cached_layout = index.cached_layout(layout_key, Some(bundle.file.number));
            Some((Arc::clone(&bundle.file), layout_key, copy.file_list, cached_layout))
        })?;
        let Some((bundle_file, layout_key, file_list_id, cached_layout)) = lookup else {
            return Ok(None);
        };
        // The layout maps the offsets of the copy's byte stream to ranges of the bundle's file.
        let layout = match cached_layout {
            Some(layout) => Some(layout),
            None => {
                let Some(list_bytes) = self.read_file_list_of_copy(&bundle_file, file_list_id)?
                else {
                    return Ok(None);
                };
                let mut layout = StreamLayout::new(Manifest::stream_prefix(&list_bytes));
                let contents_offset = DATA_OFFSET + file_list_id.len;
                layout.push(
                    &bundle_file,
                    ByteRange {
                        offset: contents_offset,
                        len: bundle_file.data_end_offset - contents_offset,
                    },
                );
                self.with_index(|index, _| {
                    // The copy may have been replaced meanwhile, and its segments with it.
                    let bundle = index.bundles.get(&bundle_file.number)?;
                    let mut numbers = BTreeSet::from([bundle_file.number]);
                    for segment in &bundle.copy.as_ref()?.segments {
                        match index.segment_file(bundle.owner, segment.sha256) {
                            Some(file) => {
                                numbers.insert(file.number);
                                layout.push(
                                    file,
                                    ByteRange { offset: DATA_OFFSET, len: segment.len },
                                );
                            }
                            None => layout.push_gap(segment.len),
                        }
                    }
                    let layout = Arc::new(layout);
                    index.cache_layout(layout_key, numbers, &layout);
                    Some(layout)
                })?
            }
        };
        let open = |layout| Arc::new(ContentReader { store: self.clone(), layout });
        Ok(layout.map(|layout| (file_list_id.sha256, open(layout))))
    }

    /// Removes expired copies, and fails unless an evacuated copy of `copy_bytes` would then fit.
    pub async fn check_evacuated_fits(
        &self,
        owner: PrincipalId,
        copy_bytes: u64,
        quota: EvacuationQuota,
    ) -> Result<(), BundleError> {
        self.on_blocking_thread(move |store| {
            store.with_index(|index, directory| {
                index.remove_expired(store.env.wall_ms());
                let required_usage =
                    SpaceUsage { bundle_count: 1, content_count: 1, bytes: copy_bytes };
                index.check_evacuated_fits(&**directory, owner, required_usage, quota)
            })?
        })
        .await
    }

    /// All intact copies, in the order of their labels.
    pub async fn inventory(&self) -> Result<Vec<StoredCopy>, BundleError> {
        self.on_blocking_thread(|store| {
            let mut inventory: Vec<StoredCopy> = Vec::new();
            loop {
                let after_label = inventory.last().map(|last_copy| last_copy.label.clone());
                let page: Vec<StoredCopy> = store.with_index(|index, _| {
                    let copies =
                        index.copies_from(after_label.map_or(Bound::Unbounded, Bound::Excluded));
                    let intact_copies = copies.filter(|(_, copy)| !copy.is_damaged);
                    intact_copies
                        .take(COPIES_PER_LOCK_MAX)
                        .map(|(bundle, copy)| inventory_entry(bundle, copy))
                        .collect()
                })?;
                if page.is_empty() {
                    return Ok(inventory);
                }
                inventory.extend(page);
            }
        })
        .await
    }

    /// Returns an intact copy's owner, its retention if it is evacuated, and the wall-clock time at
    /// which it was first stored.
    pub async fn describe_copy(
        &self,
        label: CopyLabel,
    ) -> Result<Option<(PrincipalId, Option<EvacuationMetadata>, u64)>, BundleError> {
        self.on_blocking_thread(move |store| {
            Ok(store.with_index(|index, _| {
                let (bundle, copy) = index.find_intact_copy(&label)?;
                // For a copy, the bundle's time of last use is the time at which it was first
                // stored.
                Some((bundle.owner, copy.retention.clone(), bundle.used_wall_ms))
            })?)
        })
        .await
    }

    /// Reads a copy from the disk, and returns whether it is intact. If it is not, marks it as
    /// damaged.
    pub async fn verify_copy(&self, label: CopyLabel) -> Result<bool, BundleError> {
        self.on_blocking_thread(move |store| {
            let files: Option<Vec<_>> = store.with_index(|index, _| {
                let (bundle, copy) = index.find_intact_copy(&label)?;
                let segments = copy
                    .segments
                    .iter()
                    .map(|it| index.segment_file(bundle.owner, it.sha256).cloned());
                segments.chain([Some(Arc::clone(&bundle.file))]).collect()
            })?;
            let Some(files) = files else { return Ok(false) };
            for file in files {
                if store
                    .value_or_handle_damage(&file, super::scrub::verify_bundle(&file))?
                    .is_none()
                {
                    return Ok(false);
                }
            }
            Ok(true)
        })
        .await
    }

    /// Lists one page of the intact evacuated copies, in label order. An empty page marks the end.
    pub async fn list_evacuated(
        &self,
        after_label: Option<CopyLabel>,
    ) -> Result<Vec<EvacuatedCopy>, BundleError> {
        let read_page = move |index: &Index| {
            let mut page = Vec::new();
            let mut page_bytes = 0;
            for (bundle, copy) in
                index.copies_from(after_label.map_or(Bound::Unbounded, Bound::Excluded))
            {
                let Some(retention) = copy.retention.clone().filter(|_| !copy.is_damaged) else {
                    continue;
                };
                let other_fields_bytes_max = 256;
                page_bytes += other_fields_bytes_max + retention.output_listing.len();
                page.push(EvacuatedCopy {
                    label: copy.label.clone(),
                    owner: bundle.owner,
                    retention,
                });
                if page_bytes >= EVACUATED_PAGE_BYTES {
                    break;
                }
            }
            page
        };
        self.on_blocking_thread(move |store| Ok(store.with_index(|index, _| read_page(index))?))
            .await
    }

    /// Returns the output listing (the name and size of each output) that `query.node` uploaded
    /// with its evacuated logs; `None` if this coordinator has no such listing.
    ///
    /// `query` selects an attempt, and its name is ignored. The attempt number 0 selects all
    /// attempts of the job. The result then has only the rows that need a warning.
    pub async fn evacuated_listing(
        &self,
        query: CopyLabel,
    ) -> Result<Option<OutputListing>, BundleError> {
        let find_listing = move |index: &Index| {
            let is_whole_job = query.attempt == AttemptNumber(0);
            let is_requested = |other_label: &CopyLabel| {
                other_label.job == query.job
                    && (is_whole_job
                        || (other_label.task, other_label.attempt) == (query.task, query.attempt))
            };
            let first_label = CopyLabel { name: String::new(), ..query.clone() };
            let copies = index.copies_from(Bound::Included(first_label)).map(|(_, copy)| copy);
            let copies = copies.take_while(|copy| is_requested(&copy.label));
            let node_copies = copies.filter(|copy| {
                copy.label.node == query.node && copy.label.checkpoint_part().is_none()
            });
            let retentions = node_copies.filter_map(|copy| {
                copy.retention.as_ref().filter(|retention| !retention.output_listing.is_empty())
            });
            let mut listings = retentions
                .filter_map(|retention| OutputListing::decode(&retention.output_listing[..]).ok());
            if is_whole_job { collect_warnings(listings) } else { listings.next() }
        };
        self.on_blocking_thread(move |store| Ok(store.with_index(|index, _| find_listing(index))?))
            .await
    }

    /// Lists the intact copies of the outputs that the attempt in `label` wrote on its node. The
    /// list starts at the label's name, so pass an empty name to get all of them.
    pub async fn list_output_copies(
        &self,
        label: CopyLabel,
    ) -> Result<Vec<OutputCopy>, BundleError> {
        self.on_blocking_thread(move |store| {
            let intact_copies: Vec<_> = store.with_index(|index, _| {
                index
                    .outputs_of(&label)
                    .filter(|(_, copy)| !copy.is_damaged)
                    .map(|(bundle, copy)| {
                        let is_stub = copy.bucket_object().is_some();
                        (
                            bundle.file.clone(),
                            copy.file_list,
                            is_stub,
                            inventory_entry(bundle, copy),
                        )
                    })
                    .collect()
            })?;
            let mut copies = Vec::new();
            for (file, file_list_id, is_stub, stored_copy) in intact_copies {
                let list_bytes = if is_stub {
                    let manifest = read_stub_file(&file, file_list_id, MANIFEST_FILE);
                    store.value_or_handle_damage(&file, manifest)?
                } else {
                    store.read_file_list_of_copy(&file, file_list_id)?
                };
                let Some(list_bytes) = list_bytes else { continue };
                let Ok(manifest) = Manifest::from_bytes(&list_bytes) else { continue };
                let files =
                    manifest.entries().iter().filter(|entry| entry.kind != EntryKind::Directory);
                copies.push(OutputCopy {
                    name: stored_copy.label.name,
                    size_bytes: manifest.total_file_bytes(),
                    file_count: u32::try_from(files.count()).unwrap_or(u32::MAX),
                    expires_wall_ms: stored_copy.expires_wall_ms,
                });
            }
            Ok(copies)
        })
        .await
    }

    /// Like [`BundleStore::list_output_copies`], but returns only the output names. Includes
    /// damaged copies, since they are partly readable.
    pub async fn output_names(&self, label: CopyLabel) -> Result<Vec<String>, BundleError> {
        self.on_blocking_thread(move |store| {
            Ok(store.with_index(|index, _| {
                index.outputs_of(&label).map(|(_, copy)| copy.label.name.clone()).collect()
            })?)
        })
        .await
    }

    /// The sorted labels that a predicate accepts, including those of damaged copies. Each has the
    /// time at which the copy was first stored, in milliseconds since 1970.
    pub async fn labels_with_times(
        &self,
        predicate: fn(&CopyLabel) -> bool,
    ) -> Result<Vec<(CopyLabel, u64)>, BundleError> {
        let list_parts = move |index: &Index| -> Vec<(CopyLabel, u64)> {
            index
                .copies_from(Bound::Unbounded)
                .filter(|(_, copy)| predicate(&copy.label))
                .map(|(bundle, copy)| (copy.label.clone(), bundle.used_wall_ms))
                .collect()
        };
        self.on_blocking_thread(move |store| Ok(store.with_index(|index, _| list_parts(index))?))
            .await
    }

    /// The labels that a predicate accepts, including those of damaged copies.
    pub async fn labels_matching(
        &self,
        predicate: fn(&CopyLabel) -> bool,
    ) -> Result<Vec<CopyLabel>, BundleError> {
        self.on_blocking_thread(move |store| {
            Ok(store.with_index(|index, _| {
                index.copies_by_label.keys().filter(|label| predicate(label)).cloned().collect()
            })?)
        })
        .await
    }

    /// Removes the copies with these labels.
    pub async fn remove_copies(&self, labels: Vec<CopyLabel>) -> Result<(), BundleError> {
        self.on_blocking_thread(move |store| {
            for label in &labels {
                store.with_index(|index, _| {
                    if let Some(number) = index.copies_by_label.get(label).copied() {
                        index.remove_bundle(number);
                    }
                })?;
            }
            Ok(())
        })
        .await
    }

    /// Removes the copies for which `should_remove` returns true, given the label and the time at
    /// which the copy was stored. Releases the lock between batches, so that other calls can
    /// proceed.
    pub async fn remove_copies_if(
        &self,
        should_remove: impl Fn(&CopyLabel, u64) -> bool + Send + 'static,
    ) -> Result<(), BundleError> {
        self.on_blocking_thread(move |store| {
            let mut start: Bound<CopyLabel> = Bound::Unbounded;
            loop {
                let last_label = store.with_index(|index, _| {
                    let batch: Vec<_> = index
                        .copies_by_label
                        .range((start, Bound::Unbounded))
                        .take(COPIES_PER_LOCK_MAX)
                        .collect();
                    let last_label = batch.last().map(|(label, _)| (*label).clone());
                    let selected_copies = batch.into_iter().filter(|(label, number)| {
                        index
                            .bundles
                            .get(*number)
                            .is_some_and(|bundle| should_remove(label, bundle.used_wall_ms))
                    });
                    let bundle_numbers: Vec<u64> =
                        selected_copies.map(|(_, number)| *number).collect();
                    bundle_numbers.into_iter().for_each(|number| index.remove_bundle(number));
                    last_label
                })?;
                let Some(last_label) = last_label else { return Ok(()) };
                start = Bound::Excluded(last_label);
            }
        })
        .await
    }

    fn read_file_list_of_copy(
        &self,
        bundle_file: &BundleFile,
        file_list_id: ContentId,
    ) -> io::Result<Option<Bytes>> {
        self.value_or_handle_damage(
            bundle_file,
            bundle_file.read_file_list(
                file_list_id.sha256,
                ByteRange { offset: DATA_OFFSET, len: file_list_id.len },
            ),
        )
    }
}

fn inventory_entry(bundle: &Bundle, copy: &CopyInfo) -> StoredCopy {
    let evacuated_expires_wall_ms =
        copy.retention.as_ref().map(|retention| retention.expires_wall_ms);
    StoredCopy {
        label: copy.label.clone(),
        owner: bundle.owner,
        list_hash: copy.file_list.sha256,
        disk_bytes: bundle.total_bytes(),
        stored_wall_ms: bundle.used_wall_ms,
        is_evacuated: evacuated_expires_wall_ms.is_some(),
        expires_wall_ms: evacuated_expires_wall_ms.unwrap_or(u64::MAX),
    }
}

/// Collects the rows that need a warning: undeclared files, and outputs that are empty or have a
/// collection error. Returns `None` if there is no listing.
fn collect_warnings(listings: impl Iterator<Item = OutputListing>) -> Option<OutputListing> {
    let mut warnings: Option<OutputListing> = None;
    for OutputListing { outputs, undeclared, .. } in listings {
        let warnings = warnings.get_or_insert_default();
        let warning_rows = outputs
            .into_iter()
            .filter(|row| row.file_count == 0 || !row.collection_error.is_empty());
        warnings.outputs.extend(warning_rows);
        warnings.undeclared.extend(undeclared);
        if warnings.outputs.len() + warnings.undeclared.len() >= OUTPUT_ROWS_MAX {
            break;
        }
    }
    warnings
}
