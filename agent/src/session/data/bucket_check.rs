//! Tests this node's access to the cluster's bucket, with the client that transfers checkpoints.

use super::{DataError, Reply, ReplySender, ServeError};
use crate::bucket::BucketClient;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::timeout;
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
        let mut read = Vec::new();
        let append = |piece: Bytes| {
            read.extend_from_slice(&piece);
            read.len() <= OBJECT_BYTES
        };
        client.get(&request.download_url, /* offset */ 0, append).await?;
        if written == read {
            Ok(())
        } else {
            Err("the bucket returns other data than was written".to_string())
        }
    };
    let result = timeout(TIMEOUT, write_and_read).await;
    let result = result.unwrap_or_else(|_| Err("the bucket does not respond in time".into()));
    result.map_err(DataError::io)?;
    Ok(replies.send(Reply::BucketChecked(CheckBucketUrlsResponse {})).await?)
}
