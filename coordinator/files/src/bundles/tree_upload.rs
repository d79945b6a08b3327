//! Receives a copy: asks only for the segments that its owner has not stored yet, makes each one
//! durable as it arrives, and writes the copy's own bundle last.

use super::format::TableOfContents;
use super::space::SpaceUsage;
use super::{BundleError, BundleStore, CopyLabel, EvacuationMetadata, EvacuationQuota, Upload};
use crate::limits::UNSHARED_COPY_BYTES_MAX;
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use yard_common::id::PrincipalId;
use yard_runtime::archive::{ContentId, Manifest, Segment, SegmentFilter};

/// A copy that is about to be stored.
pub struct NewCopy {
    /// The user whose quota the copy counts toward.
    pub owner: PrincipalId,
    /// Identifies the copy. An earlier one with this label is replaced.
    pub label: CopyLabel,
    /// `None` only for a copy that 0.26.0 or an earlier version has made.
    pub retention: Option<EvacuationMetadata>,
    /// How much of the space the owner may take.
    pub quota: EvacuationQuota,
    /// When another coordinator first stored the copy; `None` for a new one.
    pub stored_wall_ms: Option<u64>,
    /// Whether the data may be stored as shared segments, which 0.26.0 cannot read.
    pub may_share: bool,
}

/// A copy that is being received. If it is dropped, its complete segments stay for the next try.
pub struct TreeUpload {
    /// The copy's own bundle. It has the data too, unless `pins` is set.
    record: Upload,
    pins: Option<SegmentPins>,
    missing_positions: Vec<u32>,
    /// The segments at `missing_positions` that have not begun.
    pending: VecDeque<Segment>,
    /// The segment that is being written, and how many of its bytes are still to come.
    current: Option<(Upload, u64)>,
    remaining_bytes: u64,
    filter: SegmentFilter,
}

/// Keeps the segments of an upload from being deleted.
struct SegmentPins {
    store: BundleStore,
    owner: PrincipalId,
    segments: Vec<ContentId>,
}

impl BundleStore {
    /// Begins to store the tree with this manifest, which is `file_list` decoded. The space for all
    /// of its missing segments is reserved.
    pub async fn begin_tree(
        &self,
        copy: NewCopy,
        file_list: Bytes,
        manifest: Manifest,
    ) -> Result<TreeUpload, BundleError> {
        let list = file_list.clone();
        let begin = move |store: &BundleStore| store.begin_tree_blocking(copy, &list, &manifest);
        let mut upload = self.on_blocking_thread(begin).await?;
        upload.record.write(file_list).await?;
        Ok(upload)
    }

    fn begin_tree_blocking(
        &self,
        NewCopy { owner, label, retention, quota, stored_wall_ms, may_share }: NewCopy,
        file_list: &[u8],
        manifest: &Manifest,
    ) -> Result<TreeUpload, BundleError> {
        let segments = manifest.segments();
        let total_bytes = segments.last().map_or(0, |last| last.offset.saturating_add(last.len));
        let list_id =
            ContentId { sha256: Manifest::hash_of(file_list), len: file_list.len() as u64 };
        let mut table = TableOfContents::new(owner, vec![list_id]);
        (table.label, table.retention) = (Some(label), retention);
        let mut missing_positions: Vec<u32> = (0..segments.len() as u32).collect();
        let mut pins = None;
        if may_share && total_bytes > UNSHARED_COPY_BYTES_MAX {
            let ids = segments.iter().map(|it| ContentId { sha256: it.id, len: it.len });
            let ids = table.segments.insert(ids.collect());
            let mut seen_ids = BTreeSet::new();
            self.with_index(|index, _| {
                index.acquire_segments(owner, ids);
                missing_positions.retain(|position| {
                    let id = segments[*position as usize].id;
                    !index.has_intact_segment(owner, id) && seen_ids.insert(id)
                });
            })?;
            pins = Some(SegmentPins { store: self.clone(), owner, segments: ids.clone() });
        } else {
            table.contents.extend(manifest.contents());
        }
        let pending: VecDeque<Segment> =
            missing_positions.iter().map(|position| segments[*position as usize].clone()).collect();
        let segment_usage = pending.iter().filter(|_| pins.is_some()).map(|segment| {
            SpaceUsage::from_table(&TableOfContents::new(owner, segment.parts.clone()))
        });
        let extra_usage = segment_usage.fold(SpaceUsage::default(), |sum, usage| sum + usage);
        let used_wall_ms = stored_wall_ms.unwrap_or_else(|| self.env.wall_ms());
        let (number, writer) = self.with_index(|index, directory| {
            index.remove_expired(self.env.wall_ms());
            let usage = SpaceUsage::from_table(&table) + extra_usage;
            if index.check_evacuated_fits(&**directory, owner, usage, quota).is_err() {
                index.remove_unused_segments(u64::MAX);
                index.check_evacuated_fits(&**directory, owner, usage, quota)?;
            }
            let (number, writer) = index.begin_bundle(&**directory, table, used_wall_ms)?;
            index.change_reservation(number, |reserved| *reserved += extra_usage);
            Ok::<_, BundleError>((number, writer))
        })??;
        Ok(TreeUpload {
            record: Upload::new(self, (number, writer), stored_wall_ms),
            pins,
            remaining_bytes: pending.iter().fold(0, |sum, it| it.len.saturating_add(sum)),
            filter: SegmentFilter::new(&segments, &missing_positions),
            missing_positions,
            pending,
            current: None,
        })
    }
}

impl TreeUpload {
    /// The positions of the segments that must be written, in ascending order.
    #[must_use]
    pub fn missing_positions(&self) -> &[u32] {
        &self.missing_positions
    }

    /// The ranges of those segments among the contents. Valid before the first write.
    #[must_use]
    pub fn missing_ranges(&self) -> Vec<Range<u64>> {
        self.pending.iter().map(|segment| segment.offset..segment.offset + segment.len).collect()
    }

    /// Whether all missing segments have been written.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.remaining_bytes == 0
    }

    /// Writes the next bytes of the concatenated missing segments.
    pub async fn write(&mut self, mut data: Bytes) -> Result<(), BundleError> {
        let remaining_bytes = self.remaining_bytes.checked_sub(data.len() as u64);
        let remaining_bytes = remaining_bytes.ok_or(BundleError::LengthMismatch)?;
        if self.pins.is_none() && !data.is_empty() {
            self.record.write(std::mem::take(&mut data)).await?;
        }
        while !data.is_empty() {
            let (mut upload, unwritten_bytes) = match self.current.take() {
                Some(current) => current,
                None => self.begin_next_segment().await?,
            };
            let len = unwritten_bytes.min(data.len() as u64);
            upload.write(data.split_to(len as usize)).await?;
            match unwritten_bytes - len {
                0 => upload.finish().await?,
                unwritten_bytes => self.current = Some((upload, unwritten_bytes)),
            }
        }
        self.remaining_bytes = remaining_bytes;
        Ok(())
    }

    /// Like [`TreeUpload::write`], for a caller that sends all contents, and not only the missing.
    pub async fn write_unfiltered(&mut self, data: &Bytes) -> Result<(), BundleError> {
        for piece in self.filter.select(data) {
            self.write(piece).await?;
        }
        Ok(())
    }

    /// Verifies that the copy is complete, and makes it durable.
    pub async fn finish(self) -> Result<(), BundleError> {
        if !self.is_complete() {
            return Err(BundleError::LengthMismatch);
        }
        self.record.finish().await
    }

    /// Begins the bundle of the next segment, in space that the copy has reserved.
    async fn begin_next_segment(&mut self) -> Result<(Upload, u64), BundleError> {
        let next = self.pending.pop_front().zip(self.pins.as_ref().zip(self.record.bundle_number));
        let (segment, (pins, record_number)) = next.ok_or(BundleError::LengthMismatch)?;
        let table = TableOfContents::new(pins.owner, segment.parts);
        let begin = move |store: &BundleStore| {
            let usage = SpaceUsage::from_table(&table);
            let bundle = store.with_index(|index, directory| {
                index.change_reservation(record_number, |reserved| *reserved -= usage);
                index.begin_bundle(&**directory, table, store.env.wall_ms())
            })??;
            Ok(Upload::new(store, bundle, /* last_use_wall_ms */ None))
        };
        Ok((pins.store.on_blocking_thread(begin).await?, segment.len))
    }
}

impl Drop for SegmentPins {
    fn drop(&mut self) {
        let (store, owner) = (self.store.clone(), self.owner);
        let segments = std::mem::take(&mut self.segments);
        let release = move || {
            let should_delete = false;
            let _ = store
                .with_index(|index, _| index.release_segments(owner, &segments, should_delete));
        };
        // The blocking work runs even though its future is dropped.
        drop(self.store.env.spawn_blocking(Box::new(release)));
    }
}
