//! Writes the items of a bucket as ordinary files, without a cluster. The bucket is only read.
//!
//! **Invariant.** An item gets its final path only after all of its files were verified.

use super::Bucket;
use super::contents::{BucketItem, ListedObject};
use crate::env::run_blocking;
use crate::limits::BUCKET_EXTRACTED_CHUNKS_MAX;
use bytes::{Buf, Bytes};
use futures_util::future::join;
use futures_util::{StreamExt, stream};
use object_store::ObjectStoreExt;
use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use tokio::sync::mpsc;
use yard_common::limits::EVACUATED_LIST_BYTES_MAX;
use yard_proto::BUCKET_CHUNK_BYTES;
use yard_runtime::archive::{Entry, Manifest, unpack};

impl Bucket {
    /// Extracts an item to its path below `target_dir`, and merges the parts of a checkpoint. Of
    /// several versions of a file, the merged directory gets that of the first part. Returns the
    /// directories with the other versions.
    pub async fn extract(&self, item: &BucketItem, target_dir: &Path) -> io::Result<Vec<PathBuf>> {
        if !item.is_complete() {
            return Err(io::Error::other("some of its data is missing or damaged in the bucket"));
        }
        let staging_dir = target_dir.join(".incomplete");
        let result = self.unpack_and_merge(item, &staging_dir, &target_dir.join(&item.path)).await;
        let _ = fs::remove_dir_all(&staging_dir);
        result
    }

    async fn unpack_and_merge(
        &self,
        item: &BucketItem,
        staging_dir: &Path,
        destination: &Path,
    ) -> io::Result<Vec<PathBuf>> {
        let merged_dir = staging_dir.join("merged");
        fs::create_dir_all(&merged_dir)?;
        let mut kinds_by_path = BTreeMap::new();
        let mut conflicting_parts = Vec::new();
        for (position, object) in &item.objects {
            let part_dir = staging_dir.join(position.to_string());
            let manifest = self.unpack_object(object, part_dir.clone()).await?;
            move_new_entries(&part_dir, &merged_dir)?;
            let mut has_conflict = false;
            for Entry { path, kind } in manifest.entries() {
                let merged_kind = kinds_by_path.entry(path.clone()).or_insert_with(|| kind.clone());
                has_conflict |= merged_kind != kind;
            }
            if has_conflict {
                let mut name = destination.as_os_str().to_owned();
                name.push(format!(".part-{position}"));
                conflicting_parts.push((part_dir, PathBuf::from(name)));
            } else {
                fs::remove_dir_all(&part_dir)?;
            }
        }
        destination.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::rename(merged_dir, destination)?;
        let keep_part = |(from, to): (PathBuf, PathBuf)| fs::rename(from, &to).map(|()| to);
        conflicting_parts.into_iter().map(keep_part).collect()
    }

    /// Unpacks an object with its shared archives, and verifies the SHA-256 of each file.
    async fn unpack_object(
        &self,
        object: &ListedObject,
        directory: PathBuf,
    ) -> io::Result<Manifest> {
        let (chunk_tx, chunk_rx) = mpsc::channel(1);
        let mut reads = Vec::new();
        for ListedObject { name, size_bytes, .. } in std::iter::once(object).chain(&object.shared) {
            let indices = 0..size_bytes.div_ceil(BUCKET_CHUNK_BYTES);
            reads.extend(indices.map(|index| self.read_chunk(name, index)));
        }
        let download = async move {
            let reads = stream::iter(reads);
            let mut chunks = reads.buffered(BUCKET_EXTRACTED_CHUNKS_MAX);
            while let Some(chunk) = chunks.next().await {
                if chunk_tx.send(chunk).await.is_err() {
                    break;
                }
            }
        };
        let unpack_chunks = move || {
            let reader = ChunkReader { chunk_rx, chunk: Bytes::new() };
            unpack(reader, &directory, EVACUATED_LIST_BYTES_MAX).map_err(|error| {
                let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
                io::Error::other(format!("{error}{cause}"))
            })
        };
        let ((), manifest) = join(download, run_blocking(&*self.env, unpack_chunks)).await;
        manifest
    }

    async fn read_chunk(&self, name: &str, index: u64) -> io::Result<Bytes> {
        let client = self.client().await.map_err(io::Error::other)?;
        let data = async { client.get(&self.chunk_path(name, index)).await?.bytes().await }.await;
        data.map_err(|error| io::Error::other(self.request_error(&error)))
    }
}

/// Reads the chunks that a channel delivers, on a blocking thread.
struct ChunkReader {
    chunk_rx: mpsc::Receiver<io::Result<Bytes>>,
    chunk: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.chunk_rx.blocking_recv() else { return Ok(0) };
            self.chunk = chunk?;
        }
        let len = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

/// Moves each entry of `source` that `target` lacks. Follows no symlink.
fn move_new_entries(source: &Path, target: &Path) -> io::Result<()> {
    for entry in fs::read_dir(source)?.collect::<io::Result<Vec<_>>>()? {
        let target_path = target.join(entry.file_name());
        match target_path.symlink_metadata() {
            Ok(existing) if existing.is_dir() && entry.file_type()?.is_dir() => {
                move_new_entries(&entry.path(), &target_path)?;
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs::rename(entry.path(), target_path)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
