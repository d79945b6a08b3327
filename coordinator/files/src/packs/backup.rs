//! Access to bundles (the files that store job code and output copies) for backups and restores.

use super::pack::{self, Label, Pin};
use super::{Packs, PacksError};
use crate::env::File;
use std::io;
use std::ops::Bound;
use yard_common::id::PrincipalId;
use yard_runtime::archive::Content;

impl Packs {
    /// Lists the output copies that are known to be damaged, and have not been replaced.
    pub async fn damaged(&self) -> Result<Vec<Label>, PacksError> {
        self.blocking(|store| {
            Ok(store.locked(|index, _| {
                let copies = index.copies_from(Bound::Unbounded).map(|(_, copy)| copy);
                copies.filter(|copy| copy.is_damaged).map(|copy| copy.label.clone()).collect()
            })?)
        })
        .await
    }
}

/// The table of contents of a bundle, read directly from its file without the in-memory index.
pub(crate) struct PackTable {
    pub(crate) owner: PrincipalId,
    pub(crate) label: Option<Label>,
    pub(crate) pin: Option<Pin>,
    /// The hash and length of each stored file, with its offset in the bundle.
    pub(crate) places: Vec<(Content, u64)>,
}

impl PackTable {
    /// Returns `None` if the table is damaged.
    pub(crate) fn read(file: &dyn File) -> io::Result<Option<PackTable>> {
        let Some((table, _)) = pack::read(file)? else { return Ok(None) };
        let content_offsets = table
            .places()
            .map(|(sha256, range)| (Content { sha256, len: range.len }, range.at))
            .collect();
        Ok(Some(PackTable {
            owner: table.owner,
            label: table.label,
            pin: table.pin,
            places: content_offsets,
        }))
    }
}
