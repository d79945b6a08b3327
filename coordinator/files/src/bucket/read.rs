//! Verified reads from objects. The bucket stores an object as *chunks*, each under its own path. A
//! chunk is fetched in smaller *blocks*, each of which has a checksum in the object's stub.

use super::{Bucket, BucketError, BucketObject};
use crate::limits::{BUCKET_CACHED_BLOCKS_MAX, BUNDLE_READ_BYTES_MAX};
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
            CachedBlock { object_name: object_name.into(), index, data: Arc::default() }
        });
        let data = Arc::clone(&block.data);
        blocks.push_front(block);
        blocks.truncate(BUCKET_CACHED_BLOCKS_MAX);
        data
    }
}

impl Bucket {
    /// Frees the memory of cached blocks.
    pub fn clear_cache(&self) {
        self.block_cache.0.lock().clear();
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
