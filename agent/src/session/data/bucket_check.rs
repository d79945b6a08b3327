//! Tests this node's access to the cluster's bucket, with the client that transfers checkpoints.

use super::{DataError, Reply, ReplySender, ServeError};
use crate::bucket::BucketClient;
use bytes::Bytes;
use futures_util::StreamExt;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use yard_proto::internal::{CheckBucketUrlsRequest, CheckBucketUrlsResponse};

/// Large enough to need full-sized packets, which a wrong MTU drops.
const OBJECT_BYTES: usize = 64 << 10;
/// Longer than the client's connect timeout, and shorter than the coordinator's wait.
const TIMEOUT: Duration = Duration::from_secs(11);

/// Writes an object, and reads it back.
pub(super) async fn handle_request(
    request: CheckBucketUrlsRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let written = Bytes::from(vec![rand::random::<u8>(); OBJECT_BYTES]);
    let write_and_read = async {
        let client = BucketClient::default();
        client.put(&request.upload_url, written.clone()).await?;
        let mut pieces = client.get(&request.download_url, 0..OBJECT_BYTES as u64).await?;
        let mut read = Vec::new();
        while read.len() <= OBJECT_BYTES
            && let Some(piece) = pieces.next().await
        {
            read.extend_from_slice(&piece?);
        }
        if written == read {
            Ok(())
        } else {
            Err(Status::data_loss("the bucket returns other data than was written"))
        }
    };
    let result = timeout(TIMEOUT, write_and_read).await;
    let result = result
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("the bucket does not respond in time")));
    result.map_err(|status| DataError::io(status.message().to_string()))?;
    Ok(replies.send(Reply::BucketChecked(CheckBucketUrlsResponse {})).await?)
}
