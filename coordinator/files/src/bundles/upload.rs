//! Writes uploads to new bundles. A bundle is one file with a file list and *contents*: the data of
//! the listed files.

use super::format::{TableOfContents, Writer};
use super::{BundleError, BundleStore};
use crate::env::run_blocking;
use bytes::Bytes;
use yard_common::id::PrincipalId;
use yard_runtime::archive::{ContentId, Manifest};

/// An upload that is being written. If it is dropped before it is finished, its file is deleted.
pub struct Upload {
    store: BundleStore,
    /// The number of the new bundle; `None` once the upload is finished.
    pub(super) bundle_number: Option<u64>,
    /// The time of last use that a replica inherits. If `None`, the time of completion is used.
    last_use_wall_ms: Option<u64>,
    /// `None` once the upload has failed or is finished.
    writer: Option<Writer>,
}

impl BundleStore {
    /// Begins an upload of code. `content_ids` has the hash and length of each content that the
    /// caller will pass to [`Upload::write`]. Evicts other code if necessary.
    pub async fn begin_upload(
        &self,
        owner: PrincipalId,
        file_list: Bytes,
        content_ids: Vec<ContentId>,
    ) -> Result<Upload, BundleError> {
        self.begin_code(TableOfContents::new(owner, content_ids), file_list, None).await
    }

    /// Begins a replica of another coordinator's code. The replica keeps the original's time of
    /// last use, and evicts nothing: otherwise replication and eviction would keep undoing each
    /// other.
    pub async fn begin_replica(
        &self,
        owner: PrincipalId,
        file_list: Bytes,
        content_ids: Vec<ContentId>,
        last_use_wall_ms: u64,
    ) -> Result<Upload, BundleError> {
        let table = TableOfContents::new(owner, content_ids);
        self.begin_code(table, file_list, Some(last_use_wall_ms)).await
    }

    async fn begin_code(
        &self,
        mut table: TableOfContents,
        file_list: Bytes,
        last_use_wall_ms: Option<u64>,
    ) -> Result<Upload, BundleError> {
        let list = file_list.clone();
        // Create the `Upload` on the blocking thread, so that its `Drop` releases the reservation
        // even if the caller is cancelled.
        let create_upload = move |store: &BundleStore| {
            let list_id = ContentId { sha256: Manifest::hash_of(&list), len: list.len() as u64 };
            table.contents.insert(0, list_id);
            let bundle = match last_use_wall_ms {
                None => store.evict_and_begin_bundle(table)?,
                Some(wall_ms) => store.with_index(|index, directory| {
                    index.begin_bundle_if_fits(&**directory, table, wall_ms)
                })??,
            };
            Ok(Upload::new(store, bundle, last_use_wall_ms))
        };
        let mut upload = self.on_blocking_thread(create_upload).await?;
        upload.write(file_list).await?;
        Ok(upload)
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
    pub(super) fn new(
        store: &BundleStore,
        (number, writer): (u64, Writer),
        last_use_wall_ms: Option<u64>,
    ) -> Upload {
        let writer = Some(writer);
        Upload { store: store.clone(), bundle_number: Some(number), last_use_wall_ms, writer }
    }

    /// Writes the next bytes of the concatenated contents.
    pub async fn write(&mut self, data: Bytes) -> Result<(), BundleError> {
        // The writer is missing if an earlier write has failed. The upload can then no longer reach
        // its announced length.
        let Some(mut writer) = self.writer.take() else { return Err(BundleError::LengthMismatch) };
        let _write_permit = self.store.write_permits.acquire().await;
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
