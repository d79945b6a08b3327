//! Reads ranges of a tree from its *origin*: the bucket, or a coordinator.

use super::buffer::SegmentBuffer;
use super::coordinators::{FailoverClient, RETRY_TIMEOUT, with_timeout};
use super::{CallError, Tree};
use futures_util::TryStreamExt;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};
use yard_proto::internal::{BucketRange, ReadTreeRequest};

/// How long the bucket is not used after it has failed.
const BUCKET_PAUSE: Duration = Duration::from_secs(30);

impl Tree {
    /// Appends the bytes of `range` that `buffer` lacks. Retries as long as data arrives.
    pub(super) async fn read_from_origin(
        &self,
        client: &FailoverClient,
        range: Range<u64>,
        buffer: &SegmentBuffer,
        accepts_bucket: bool,
    ) -> Result<(), CallError> {
        let mut deadline = Instant::now() + RETRY_TIMEOUT;
        let mut failure_count = 0;
        while let start = range.start + buffer.len()
            && start < range.end
        {
            let request = ReadTreeRequest {
                location: Some(self.location.clone()),
                manifest_hash: self.stored.manifest_hash.clone(),
                start,
                end: range.end,
                accepts_bucket: accepts_bucket && !self.bucket_pause.is_active(),
                needs_local_copy: failure_count < self.coordinators.count(),
            };
            let result = self.read_response(client, request, buffer).await;
            let has_advanced = range.start + buffer.len() > start;
            if has_advanced {
                deadline = Instant::now() + RETRY_TIMEOUT;
            }
            let status = match result {
                Ok(()) if has_advanced => continue,
                Ok(()) => Status::unavailable("the response has no data"),
                Err(status) => status,
            };
            failure_count += 1;
            if status.code() == Code::Aborted && failure_count <= self.coordinators.count() {
                client.switch_coordinator();
            } else {
                client.prepare_retry(&status, deadline).await?;
            }
        }
        Ok(())
    }

    async fn read_response(
        &self,
        client: &FailoverClient,
        request: ReadTreeRequest,
        buffer: &SegmentBuffer,
    ) -> Result<(), Status> {
        let mut client = client.get_or_connect()?;
        let mut pieces = with_timeout(client.read_tree(request)).await?.into_inner();
        while let Some(piece) = with_timeout(pieces.message()).await? {
            buffer.push(piece.data);
            for range in piece.bucket_ranges {
                if let Err(status) = self.read_from_bucket(range, buffer).await {
                    if !self.bucket_pause.is_active() {
                        tracing::warn!(cause = status.message(), "cannot read from the bucket");
                    }
                    self.bucket_pause.start(BUCKET_PAUSE);
                    return Err(Status::unavailable(status.message()));
                }
            }
        }
        Ok(())
    }

    async fn read_from_bucket(
        &self,
        BucketRange { url, start, end }: BucketRange,
        buffer: &SegmentBuffer,
    ) -> Result<(), Status> {
        let mut response = with_timeout(self.coordinators.bucket.get(&url, start..end)).await?;
        let expected_len = buffer.len() + (end - start);
        while buffer.len() < expected_len {
            let piece = with_timeout(response.try_next()).await?;
            buffer.push(piece.ok_or_else(|| Status::unavailable("the response is incomplete"))?);
        }
        // A connection is reused only after the end of its response.
        let _ = with_timeout(response.try_next()).await;
        Ok(())
    }
}
