//! Writes uploads to new bundles. A bundle is one file with a file list and *contents*: the data of
//! the listed files.

use super::format::{TableOfContents, Writer};
use super::space::{EvacuationQuota, SpaceUsage};
use super::{BundleError, BundleStore, CopyLabel, EvacuationMetadata};
use crate::env::run_blocking;
use bytes::Bytes;
use yard_common::id::PrincipalId;
use yard_runtime::archive::{ContentId, Manifest};

/// An upload that is being written. If it is dropped before it is finished, its file is deleted.
pub struct Upload {
    store: BundleStore,
    /// The number of the new bundle; `None` once the upload is finished.
    bundle_number: Option<u64>,
    is_evacuated: bool,
    /// The time of last use that a replica inherits. If `None`, the time of completion is used.
    last_use_wall_ms: Option<u64>,
    /// `None` once the upload has failed or is finished.
    writer: Option<Writer>,
}

/// The rule by which an upload gets its disk space.
#[derive(Clone, Copy)]
enum SpacePolicy {
    /// New data. An evacuated copy must fit into the given quota, and evicts nothing. Any other
    /// upload ignores the quota, and evicts bundles if necessary.
    New(EvacuationQuota),
    /// A replica of another coordinator's bundle, with that bundle's time of last use. Nothing is
    /// evicted.
    Replica { last_use_wall_ms: u64 },
}

impl BundleStore {
    /// Begins an upload. `content_ids` has the hash and length of each content that the caller will
    /// pass to [`Upload::write`]. `label` identifies an output copy, and is `None` for code. Evicts
    /// other bundles if necessary.
    pub async fn begin_upload(
        &self,
        owner: PrincipalId,
        file_list: Bytes,
        content_ids: Vec<ContentId>,
        label: Option<CopyLabel>,
    ) -> Result<Upload, BundleError> {
        let table = TableOfContents { owner, contents: content_ids, label, retention: None };
        self.begin_with_space_policy(table, file_list, SpacePolicy::New(EvacuationQuota::All)).await
    }

    /// Begins the upload of an evacuated copy, which must fit into its owner's quota.
    pub async fn begin_evacuated(
        &self,
        owner: PrincipalId,
        file_list: Bytes,
        content_ids: Vec<ContentId>,
        (label, retention): (CopyLabel, EvacuationMetadata),
        quota: EvacuationQuota,
    ) -> Result<Upload, BundleError> {
        let table = TableOfContents {
            owner,
            contents: content_ids,
            label: Some(label),
            retention: Some(retention),
        };
        self.begin_with_space_policy(table, file_list, SpacePolicy::New(quota)).await
    }

    /// Begins a replica of another coordinator's bundle. The replica keeps the original's time of
    /// last use, and evicts nothing: otherwise replication and eviction would keep undoing each
    /// other.
    pub async fn begin_replica(
        &self,
        owner: PrincipalId,
        file_list: Bytes,
        content_ids: Vec<ContentId>,
        label: Option<CopyLabel>,
        retention: Option<EvacuationMetadata>,
        last_use_wall_ms: u64,
    ) -> Result<Upload, BundleError> {
        let table = TableOfContents { owner, contents: content_ids, label, retention };
        self.begin_with_space_policy(table, file_list, SpacePolicy::Replica { last_use_wall_ms })
            .await
    }

    async fn begin_with_space_policy(
        &self,
        mut table: TableOfContents,
        file_list: Bytes,
        space_policy: SpacePolicy,
    ) -> Result<Upload, BundleError> {
        let file_list_clone = file_list.clone();
        // Create the `Upload` on the blocking thread, so that its `Drop` releases the reservation
        // even if the caller is cancelled.
        let create_upload = move |store: &BundleStore| {
            let list_content = ContentId {
                sha256: Manifest::hash_of(&file_list_clone),
                len: file_list_clone.len() as u64,
            };
            table.contents.insert(0, list_content);
            let is_evacuated = table.retention.is_some();
            let (number, writer) = store.reserve_space_and_begin_bundle(table, space_policy)?;
            let last_use_wall_ms = match space_policy {
                SpacePolicy::New(_) => None,
                SpacePolicy::Replica { last_use_wall_ms } => Some(last_use_wall_ms),
            };
            let writer = Some(writer);
            Ok(Upload {
                store: store.clone(),
                bundle_number: Some(number),
                is_evacuated,
                last_use_wall_ms,
                writer,
            })
        };
        let mut upload = self.on_blocking_thread(create_upload).await?;
        upload.write(file_list).await?;
        Ok(upload)
    }

    fn reserve_space_and_begin_bundle(
        &self,
        table: TableOfContents,
        space_policy: SpacePolicy,
    ) -> Result<(u64, Writer), BundleError> {
        let now_wall_ms = self.env.wall_ms();
        match space_policy {
            SpacePolicy::New(_) if table.retention.is_none() => self.evict_and_begin_bundle(table),
            SpacePolicy::New(quota) => self.with_index(|index, directory| {
                index.remove_expired(now_wall_ms);
                index.check_evacuated_fits(
                    &**directory,
                    table.owner,
                    SpaceUsage::from_table(&table),
                    quota,
                )?;
                index.begin_bundle(&**directory, table, now_wall_ms)
            })?,
            SpacePolicy::Replica { last_use_wall_ms } => self.with_index(|index, directory| {
                index.begin_bundle_if_fits(&**directory, table, last_use_wall_ms)
            })?,
        }
    }

    /// Flushes a bundle, and adds it to the index. Blocks.
    pub(super) fn finish_bundle(
        &self,
        number: u64,
        writer: Writer,
        last_use_wall_ms: u64,
    ) -> Result<(), BundleError> {
        let (directory, [final_name, temporary_name]) =
            self.with_index(|index, directory| (directory.clone(), index.file_names(number)))?;
        match writer.finish(&*directory, &temporary_name, &final_name) {
            Ok(table) => {
                Ok(self
                    .with_index(|index, _| index.commit_bundle(number, table, last_use_wall_ms))?)
            }
            Err(error) => {
                self.with_index(|index, _| index.remove_bundle(number))?;
                Err(error)
            }
        }
    }
}

impl Upload {
    /// Writes the next bytes of the concatenated contents.
    pub async fn write(&mut self, data: Bytes) -> Result<(), BundleError> {
        // The writer is missing if an earlier write has failed. The upload can then no longer reach
        // its announced length.
        let Some(mut writer) = self.writer.take() else { return Err(BundleError::LengthMismatch) };
        let _write_permit = if self.is_evacuated {
            self.store.evacuation_write_permits.acquire().await.ok()
        } else {
            None
        };
        let write_data = move || writer.write(&data).map(|()| writer);
        self.writer = Some(run_blocking(&*self.store.env, write_data).await?);
        Ok(())
    }

    /// Verifies that the upload is complete, and makes it durable.
    pub async fn finish(mut self) -> Result<(), BundleError> {
        let Some(writer) = self.writer.take() else { return Err(BundleError::LengthMismatch) };
        let Some(number) = self.bundle_number.take() else {
            return Err(BundleError::LengthMismatch);
        };
        let last_use_wall_ms = self.last_use_wall_ms.unwrap_or_else(|| self.store.env.wall_ms());
        self.store
            .on_blocking_thread(move |store| store.finish_bundle(number, writer, last_use_wall_ms))
            .await
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(number) = self.bundle_number else { return };
        let store = self.store.clone();
        let clean_up = move || {
            // Errors are ignored, since `drop` cannot report them.
            let _ = store.with_index(|index, _| index.remove_bundle(number));
        };
        // The blocking work runs even though its future is dropped.
        drop(self.store.env.spawn_blocking(Box::new(clean_up)));
    }
}
