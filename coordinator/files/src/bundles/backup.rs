//! Access to bundles (the files that store job code and output copies) for recovery: lists damaged
//! copies for replication, and reads a bundle's file directly for a restore.

use super::format::{self, CopyLabel, EvacuationMetadata};
use super::{BundleError, BundleStore};
use crate::env::File;
use std::io;
use std::ops::Bound;
use yard_common::id::PrincipalId;
use yard_runtime::archive::ContentId;

impl BundleStore {
    /// Lists the output copies that are known to be damaged, and have not been replaced.
    pub async fn damaged_copies(&self) -> Result<Vec<CopyLabel>, BundleError> {
        self.on_blocking_thread(|store| {
            Ok(store.with_index(|index, _| {
                let copies = index.copies_from(Bound::Unbounded).map(|(_, copy)| copy);
                copies.filter(|copy| copy.is_damaged).map(|copy| copy.label.clone()).collect()
            })?)
        })
        .await
    }
}

/// A bundle's owner, label and content offsets. They are read directly from disk, without the
/// in-memory index.
pub(crate) struct BundleSummary {
    /// The user to whom the bundle's files belong.
    pub(crate) owner: PrincipalId,
    /// Identifies an output copy. `None` for code.
    pub(crate) label: Option<CopyLabel>,
    /// Present for an evacuated copy.
    pub(crate) retention: Option<EvacuationMetadata>,
    /// The hash and length of each stored file, with its offset in the bundle.
    pub(crate) content_offsets: Vec<(ContentId, u64)>,
    /// For a copy whose data is in other bundles: the id and the length of each segment.
    pub(crate) segments: Option<Vec<ContentId>>,
}

impl BundleSummary {
    /// The id and the offset of a copy's file list.
    pub(crate) fn file_list(&self) -> io::Result<(ContentId, u64)> {
        let first = self.content_offsets.first().copied();
        first.ok_or_else(|| io::Error::other("the copy has no file list"))
    }

    /// Reads the summary from a bundle file's table of contents. Returns `None` if the table is
    /// damaged.
    pub(crate) fn read(file: &dyn File) -> io::Result<Option<BundleSummary>> {
        let Some((table, _)) = format::read_table_and_last_use(file)? else { return Ok(None) };
        let content_offsets = table
            .content_ranges()
            .map(|(sha256, range)| (ContentId { sha256, len: range.len }, range.offset))
            .collect();
        Ok(Some(BundleSummary {
            owner: table.owner,
            label: table.label,
            retention: table.retention,
            content_offsets,
            segments: table.segments,
        }))
    }
}
