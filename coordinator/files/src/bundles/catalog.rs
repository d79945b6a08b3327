//! Summarizes the copies of one user or of one attempt, for the coordinator that a user has asked.

use super::index::{Bundle, CopyInfo};
use super::{BundleError, BundleStore, CopyLabel};
use crate::limits::CATALOG_ITEMS_MAX;
use minicbor::{Decode, Encode};
use std::cmp::Reverse;
use std::ops::Bound;
use yard_common::id::PrincipalId;

/// Some of the copies on one coordinator.
#[derive(Debug, Default, Encode, Decode)]
pub struct Catalog {
    /// The largest items.
    #[n(0)]
    pub items: Vec<CatalogItem>,
    /// For a user: the disk space that counts toward the quota.
    #[n(1)]
    pub used_bytes: u64,
    /// For a user: the size of the objects in the bucket.
    #[n(2)]
    pub bucket_bytes: u64,
}

/// One copy, or in a user's catalog all copies of one job.
#[derive(Debug, Encode, Decode)]
pub struct CatalogItem {
    /// The label of the first copy.
    #[n(0)]
    pub label: CopyLabel,
    /// The size, including data that is shared or in the bucket.
    #[n(1)]
    pub size_bytes: u64,
    /// When the first copy was stored, in milliseconds since 1970.
    #[n(2)]
    pub stored_wall_ms: u64,
    /// See [`super::EvacuationMetadata::first_rank`].
    #[n(3)]
    pub first_rank: Option<u32>,
}

impl BundleStore {
    /// The jobs and the named data that a user stores.
    pub async fn catalog_of_owner(&self, owner: PrincipalId) -> Result<Catalog, BundleError> {
        self.on_blocking_thread(move |store| {
            Ok(store.with_index(|index, _| {
                let used_bytes = index.accounts.get(&owner).map_or(0, |it| it.usage.bytes);
                let mut catalog = Catalog { used_bytes, ..Catalog::default() };
                let copies = index.copies_from(Bound::Unbounded);
                for (bundle, copy) in copies.filter(|(bundle, _)| bundle.owner == owner) {
                    catalog.bucket_bytes += copy.bucket_object().map_or(0, |it| it.size_bytes);
                    let item = item_of(bundle, copy);
                    match catalog.items.last_mut() {
                        Some(last) if last.label.job == item.label.job && !item.label.is_data() => {
                            last.size_bytes += item.size_bytes;
                        }
                        _ => catalog.items.push(item),
                    }
                }
                catalog.items.sort_by_key(|item| Reverse(item.size_bytes));
                catalog.items.truncate(CATALOG_ITEMS_MAX);
                catalog
            })?)
        })
        .await
    }

    /// The outputs of the attempt in `first_label`, from that label on.
    pub async fn catalog_of_attempt(&self, first_label: CopyLabel) -> Result<Catalog, BundleError> {
        self.on_blocking_thread(move |store| {
            Ok(store.with_index(|index, _| {
                let attempt_of = |label: &CopyLabel| (label.job, label.task, label.attempt);
                let attempt = attempt_of(&first_label);
                let copies = index.copies_from(Bound::Included(first_label));
                let copies = copies.take_while(|(_, copy)| attempt_of(&copy.label) == attempt);
                let outputs = copies.filter(|(_, copy)| copy.label.is_output());
                let items = outputs.map(|(bundle, copy)| item_of(bundle, copy));
                Catalog { items: items.take(CATALOG_ITEMS_MAX).collect(), ..Catalog::default() }
            })?)
        })
        .await
    }
}

fn item_of(bundle: &Bundle, copy: &CopyInfo) -> CatalogItem {
    CatalogItem {
        label: copy.label.clone(),
        size_bytes: bundle.total_bytes() + copy.bucket_object().map_or(0, |it| it.size_bytes),
        stored_wall_ms: bundle.used_wall_ms,
        first_rank: copy.retention.as_ref().and_then(|retention| retention.first_rank),
    }
}
