//! Verified reads from objects. The bucket stores an object as *chunks*, each under its own path. A
//! chunk is fetched in smaller *blocks*, each of which has a checksum in the object's stub.

use super::{Bucket, BucketError, BucketObject};
use crate::limits::{
    BUCKET_CACHED_BLOCKS_MAX, BUCKET_READ_AHEAD_BLOCKS_MAX, BUNDLE_READ_BYTES_MAX,
};
use bytes::Bytes;
use object_store::ObjectStoreExt;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::OnceCell;
use yard_proto::{BUCKET_BLOCK_BYTES, BUCKET_CHUNK_BYTES};

/// The blocks that were read last, the most recent one first. Readers request much less than a
/// block at a time, so without this cache each block would be fetched many times.
#[derive(Default)]
pub(super) struct BlockCache(Mutex<VecDeque<CachedBlock>>);

struct CachedBlock {
    object_name: String,
    index: u64,
    /// Concurrent readers of a block share one request.
    data: Arc<OnceCell<Bytes>>,
    /// If a reader is in this block: how many blocks it has entered in a row. Otherwise 0.
    run_len: usize,
}

impl BlockCache {
    /// The cache slot of a block, which is empty until the block is fetched. Adds the slot if it is
    /// missing, and makes it the most recent one.
    fn entry(&self, object_name: &str, index: u64) -> Arc<OnceCell<Bytes>> {
        let mut blocks = self.0.lock();
        let position = blocks
            .iter()
            .position(|block| block.index == index && block.object_name == object_name);
        let block = position.and_then(|position| blocks.remove(position)).unwrap_or_else(|| {
            CachedBlock { object_name: object_name.into(), index, data: Arc::default(), run_len: 0 }
        });
        let data = Arc::clone(&block.data);
        blocks.push_front(block);
        blocks.truncate(BUCKET_CACHED_BLOCKS_MAX);
        data
    }

    /// Records that a reader has entered a cached block. Returns how many blocks to fetch ahead of
    /// it: more the longer it reads, but so few that the blocks of all readers stay in the cache.
    fn enter(&self, object_name: &str, index: u64) -> usize {
        let mut blocks = self.0.lock();
        let mut update = |index: u64, change: &dyn Fn(usize) -> usize| {
            let is_wanted =
                |block: &&mut CachedBlock| block.index == index && block.object_name == object_name;
            let block = blocks.iter_mut().find(is_wanted)?;
            let new_run_len = change(block.run_len);
            Some(std::mem::replace(&mut block.run_len, new_run_len))
        };
        let earlier_count = update(index.wrapping_sub(1), &|_| 0).unwrap_or(0);
        update(index, &|run_len| run_len.max(earlier_count + 1));
        let reader_count = blocks.iter().filter(|block| block.run_len > 0).count().max(1);
        let share = (BUCKET_CACHED_BLOCKS_MAX / 2 / reader_count).saturating_sub(1);
        earlier_count.saturating_sub(1).min(share).min(BUCKET_READ_AHEAD_BLOCKS_MAX)
    }
}

impl Bucket {
    /// Frees the memory of cached blocks.
    pub fn clear_cache(&self) {
        self.block_cache.0.lock().clear();
    }

    /// If `offset` begins a block of a sequential read, starts to fetch the following blocks. One
    /// request gets less than 100 MB/s.
    pub(crate) fn read_ahead(
        self: &Arc<Self>,
        object: &BucketObject,
        checksums: &Bytes,
        offset: u64,
    ) {
        // A read that begins within a block continues in steps that end with that block.
        if !offset.is_multiple_of(BUCKET_BLOCK_BYTES) {
            return;
        }
        let index = offset / BUCKET_BLOCK_BYTES;
        self.block_cache.entry(&object.name, index);
        let count = self.block_cache.enter(&object.name, index);
        for index in (index + 1..object.size_bytes.div_ceil(BUCKET_BLOCK_BYTES)).take(count) {
            if !self.block_cache.entry(&object.name, index).initialized() {
                let (bucket, object, checksums) =
                    (Arc::clone(self), object.clone(), checksums.clone());
                // The reader repeats a request that fails, and reports its error.
                tokio::spawn(async move {
                    bucket.read_piece(&object, &checksums, index * BUCKET_BLOCK_BYTES).await
                });
            }
        }
    }

    /// Reads from `offset` to the end of its block, but at most `BUNDLE_READ_BYTES_MAX` bytes.
    /// `offset` must be within the object. `checksums` has the little-endian CRC-32 of each block.
    pub(crate) async fn read_piece(
        &self,
        object: &BucketObject,
        checksums: &[u8],
        offset: u64,
    ) -> Result<Bytes, BucketError> {
        let index = offset / BUCKET_BLOCK_BYTES;
        let checksum = checksums.chunks_exact(size_of::<u32>()).nth(index as usize);
        let entry = self.block_cache.entry(&object.name, index);
        let block = entry.get_or_try_init(|| self.fetch_block(object, index, checksum)).await?;
        let start = (offset % BUCKET_BLOCK_BYTES) as usize;
        Ok(block.slice(start..block.len().min(start + BUNDLE_READ_BYTES_MAX)))
    }

    async fn fetch_block(
        &self,
        object: &BucketObject,
        index: u64,
        checksum: Option<&[u8]>,
    ) -> Result<Bytes, BucketError> {
        let offset = index * BUCKET_BLOCK_BYTES;
        let len = BUCKET_BLOCK_BYTES.min(object.size_bytes - offset);
        let path = self.chunk_path(&object.name, offset / BUCKET_CHUNK_BYTES);
        let start = offset % BUCKET_CHUNK_BYTES;
        let data = match self.client().await?.get_range(&path, start..start + len).await {
            Ok(data) => data,
            // The error does not prove damage: a missing bucket causes the same HTTP status as a
            // missing chunk. So `is_intact` lists the chunks. If the bucket is missing, the listing
            // fails too, and `?` returns that error.
            Err(error) if self.is_intact(object).await? => return Err(self.request_error(&error)),
            Err(_) => return Err(BucketError::Damaged(object.name.clone())),
        };
        if data.len() as u64 == len && checksum == Some(&crc32fast::hash(&data).to_le_bytes()[..]) {
            return Ok(data);
        }
        // Write an empty marker to the bucket, which shows all coordinators that the object must be
        // uploaded again.
        let marker_path = self.path(&format!("objects/{}/damaged", object.name));
        if let Err(error) = self.put(&marker_path, Vec::new()).await {
            tracing::warn!(object = object.name, %error, "cannot mark an object as damaged");
        }
        Err(BucketError::Damaged(object.name.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets readers of different objects advance together. Returns the first one's read-ahead.
    fn read_ahead_counts(reader_count: usize) -> Vec<usize> {
        let cache = BlockCache::default();
        let advance = |index| {
            let enter = |reader: usize| {
                cache.entry(&reader.to_string(), index);
                cache.enter(&reader.to_string(), index)
            };
            (0..reader_count).map(enter).collect::<Vec<_>>()[0]
        };
        (0..12).map(advance).collect()
    }

    #[test]
    fn read_ahead_grows_with_a_sequential_read_and_is_shared_among_readers() {
        assert_eq!(read_ahead_counts(1), [0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 8, 8]);
        assert_eq!(read_ahead_counts(4)[11], 3);
        assert_eq!(read_ahead_counts(16)[11], 0);
    }
}
