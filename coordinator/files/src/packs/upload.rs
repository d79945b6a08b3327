//! Writes new packs.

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
    /// The number of its pack; none: it is finished.
    number: Option<u64>,
    is_pinned: bool,
    /// The time of use of a replica; none: the time at which it is finished.
    used_ms: Option<u64>,
    /// None: it has failed, or is finished.
    writer: Option<Writer>,
}

/// How an upload gets its space.
#[derive(Clone, Copy)]
enum Admission {
    /// New data: other packs are evicted for it, or it is limited to a share if it is pinned.
    New(Share),
    /// A replica, with its time of use: it only takes free space.
    Replica(u64),
}

impl Packs {
    /// Begins an upload: a file list, and the contents that follow it. Evicts to make space.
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

    /// Begins an evacuated copy, which must fit into its owner's share.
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

    /// Begins a replica of another coordinator's pack. It keeps its time of use, and evicts
    /// nothing: otherwise repair and eviction would undo each other.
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
        let bytes = list.clone();
        // The upload is created on the blocking thread, so that it is dropped if the caller is.
        let begin = move |packs: &Packs| {
            let first = Content { sha256: Manifest::hash_of(&bytes), len: bytes.len() as u64 };
            table.contents.insert(0, first);
            let is_pinned = table.pin.is_some();
            let (number, writer) = packs.reserve(table, admission)?;
            let used_ms = match admission {
                Admission::New(_) => None,
                Admission::Replica(used_ms) => Some(used_ms),
            };
            let number = Some(number);
            let writer = Some(writer);
            Ok(Upload { packs: packs.clone(), number, is_pinned, used_ms, writer })
        };
        let mut upload = self.blocking(begin).await?;
        upload.write(list).await?;
        Ok(upload)
    }

    fn reserve(&self, table: Table, admission: Admission) -> Result<(u64, Writer), PacksError> {
        let wall_ms = self.env.wall_ms();
        match admission {
            Admission::New(_) if table.pin.is_none() => self.evict_and_begin(table),
            Admission::New(share) => self.locked(|index, folder| {
                index.expire(wall_ms);
                index.admit_pinned(&**folder, table.owner, Usage::of(&table), share)?;
                index.create(&**folder, table, wall_ms)
            })?,
            Admission::Replica(used_ms) => {
                self.locked(|index, folder| index.begin(&**folder, table, used_ms))?
            }
        }
    }

    /// Flushes a pack, and adds it to the index. Blocks.
    pub(super) fn complete(
        &self,
        number: u64,
        writer: Writer,
        used_ms: u64,
    ) -> Result<(), PacksError> {
        let (folder, [name, temporary]) =
            self.locked(|index, folder| (folder.clone(), index.file_names(number)))?;
        match writer.finish(&*folder, &temporary, &name) {
            Ok(table) => Ok(self.locked(|index, _| index.commit(number, table, used_ms))?),
            Err(error) => {
                self.locked(|index, _| index.detach(number))?;
                Err(error)
            }
        }
    }
}

impl Upload {
    /// Takes the next bytes.
    pub async fn write(&mut self, data: Bytes) -> Result<(), PacksError> {
        let Some(mut writer) = self.writer.take() else { return Err(PacksError::Length) };
        let _turn = if self.is_pinned { self.packs.writers.acquire().await.ok() } else { None };
        let work = move || writer.write(&data).map(|()| writer);
        self.writer = Some(run_blocking(&*self.packs.env, work).await?);
        Ok(())
    }

    /// Makes it durable.
    pub async fn finish(mut self) -> Result<(), PacksError> {
        let Some(writer) = self.writer.take() else { return Err(PacksError::Length) };
        let Some(number) = self.number.take() else { return Err(PacksError::Length) };
        let used_ms = self.used_ms.unwrap_or_else(|| self.packs.env.wall_ms());
        self.packs.blocking(move |packs| packs.complete(number, writer, used_ms)).await
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(number) = self.number else { return };
        let packs = self.packs.clone();
        let clear = move || drop(packs.locked(|index, _| index.detach(number)));
        // The job runs even though its future is dropped.
        drop(self.packs.env.blocking(Box::new(clear)));
    }
}
