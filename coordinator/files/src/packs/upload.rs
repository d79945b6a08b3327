//! Writes uploads to new bundles. A bundle is one file with a file list and *contents*: the data of
//! the listed files.

use super::pack::{Table, Writer};
use super::space::{Share, Usage};
use super::{Label, Packs, PacksError, Pin};
use crate::env::run_blocking;
use bytes::Bytes;
use yard_common::id::PrincipalId;
use yard_runtime::archive::{Content, Manifest};

/// An upload that is being written. If it is dropped before it is finished, nothing remains.
pub struct Upload {
    packs: Packs,
    /// The number of the new bundle; `None` once the upload is finished.
    number: Option<u64>,
    is_pinned: bool,
    /// The time of last use that a replica inherits. If `None`, the time of completion is used.
    used_ms: Option<u64>,
    /// `None` once the upload has failed or is finished.
    writer: Option<Writer>,
}

/// How an upload gets its space.
#[derive(Clone, Copy)]
enum Admission {
    /// New data. Other bundles are evicted for it, unless it is an evacuated copy, which must
    /// instead fit into this share.
    New(Share),
    /// A replica of another coordinator's bundle, with its time of last use. Nothing is evicted.
    Replica(u64),
}

impl Packs {
    /// Begins an upload of a file list and the contents that follow it. Evicts other bundles if
    /// necessary. `label` identifies an output copy, and is `None` for code.
    pub async fn begin(
        &self,
        owner: PrincipalId,
        list: Bytes,
        contents: Vec<Content>,
        label: Option<Label>,
    ) -> Result<Upload, PacksError> {
        let table = Table { owner, contents, label, pin: None };
        self.start(table, list, Admission::New(Share::All)).await
    }

    /// Begins the upload of an evacuated copy, which must fit into its owner's share.
    pub async fn begin_evacuated(
        &self,
        owner: PrincipalId,
        list: Bytes,
        contents: Vec<Content>,
        (label, pin): (Label, Pin),
        share: Share,
    ) -> Result<Upload, PacksError> {
        let table = Table { owner, contents, label: Some(label), pin: Some(pin) };
        self.start(table, list, Admission::New(share)).await
    }

    /// Begins a replica of another coordinator's bundle. The replica keeps the original's time of
    /// last use, and evicts nothing: otherwise repair and eviction would undo each other.
    pub async fn begin_replica(
        &self,
        owner: PrincipalId,
        list: Bytes,
        contents: Vec<Content>,
        label: Option<Label>,
        pin: Option<Pin>,
        used_wall_ms: u64,
    ) -> Result<Upload, PacksError> {
        let table = Table { owner, contents, label, pin };
        self.start(table, list, Admission::Replica(used_wall_ms)).await
    }

    async fn start(
        &self,
        mut table: Table,
        list: Bytes,
        admission: Admission,
    ) -> Result<Upload, PacksError> {
        let list_bytes = list.clone();
        // Create the `Upload` on the blocking thread, so that its `Drop` releases the reservation
        // even if the caller is cancelled.
        let create_upload = move |store: &Packs| {
            let list_content =
                Content { sha256: Manifest::hash_of(&list_bytes), len: list_bytes.len() as u64 };
            table.contents.insert(0, list_content);
            let is_evacuated = table.pin.is_some();
            let (number, writer) = store.reserve(table, admission)?;
            let used_at_ms = match admission {
                Admission::New(_) => None,
                Admission::Replica(used_at_ms) => Some(used_at_ms),
            };
            let number = Some(number);
            let writer = Some(writer);
            Ok(Upload {
                packs: store.clone(),
                number,
                is_pinned: is_evacuated,
                used_ms: used_at_ms,
                writer,
            })
        };
        let mut upload = self.blocking(create_upload).await?;
        upload.write(list).await?;
        Ok(upload)
    }

    fn reserve(&self, table: Table, admission: Admission) -> Result<(u64, Writer), PacksError> {
        let now_wall_ms = self.env.wall_ms();
        match admission {
            Admission::New(_) if table.pin.is_none() => self.evict_and_begin(table),
            Admission::New(share) => self.locked(|index, directory| {
                index.expire(now_wall_ms);
                index.admit_pinned(&**directory, table.owner, Usage::of(&table), share)?;
                index.create(&**directory, table, now_wall_ms)
            })?,
            Admission::Replica(used_at_ms) => {
                self.locked(|index, directory| index.begin(&**directory, table, used_at_ms))?
            }
        }
    }

    /// Flushes a bundle, and adds it to the index. Blocks.
    pub(super) fn complete(
        &self,
        number: u64,
        writer: Writer,
        used_at_ms: u64,
    ) -> Result<(), PacksError> {
        let (directory, [final_name, temporary_name]) =
            self.locked(|index, directory| (directory.clone(), index.file_names(number)))?;
        match writer.finish(&*directory, &temporary_name, &final_name) {
            Ok(table) => Ok(self.locked(|index, _| index.commit(number, table, used_at_ms))?),
            Err(error) => {
                self.locked(|index, _| index.detach(number))?;
                Err(error)
            }
        }
    }
}

impl Upload {
    /// Writes the next bytes of the concatenated contents.
    pub async fn write(&mut self, data: Bytes) -> Result<(), PacksError> {
        let Some(mut writer) = self.writer.take() else { return Err(PacksError::Length) };
        let _write_permit =
            if self.is_pinned { self.packs.writers.acquire().await.ok() } else { None };
        let work = move || writer.write(&data).map(|()| writer);
        self.writer = Some(run_blocking(&*self.packs.env, work).await?);
        Ok(())
    }

    /// Verifies that the upload is complete, and makes it durable.
    pub async fn finish(mut self) -> Result<(), PacksError> {
        let Some(writer) = self.writer.take() else { return Err(PacksError::Length) };
        let Some(number) = self.number.take() else { return Err(PacksError::Length) };
        let used_at_ms = self.used_ms.unwrap_or_else(|| self.packs.env.wall_ms());
        self.packs.blocking(move |store| store.complete(number, writer, used_at_ms)).await
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(number) = self.number else { return };
        let store = self.packs.clone();
        let clean_up = move || drop(store.locked(|index, _| index.detach(number)));
        // The blocking work runs even though its future is dropped.
        drop(self.packs.env.blocking(Box::new(clean_up)));
    }
}
