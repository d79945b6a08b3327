//! Checks that the bucket permits the operations that the cluster needs. Services grant them
//! separately: a key that can write may be unable to list, which an upload needs only at its end.

use super::transport::{self, Transport};
use super::{Bucket, BucketError};
use crate::env::run_blocking;
use http::Method;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use std::time::Duration;
use yard_common::id::{MemberId, NodeId};

const CONTENTS: &[u8] = b"Trainyard checks its access to the bucket with this object.\n";
/// The delays before further tries of a presigned URL. The store's client retries its own requests.
const URL_RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(1)];

/// Which operations a check tries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessCheck {
    /// One write, which detects an outage or a revoked key.
    Write,
    /// Six requests: write, list, read, presigned write, presigned read, and delete.
    AllOperations,
}

/// The presigned URLs with which one node checks its access.
pub struct CheckUrls {
    /// Writes the node's test object.
    pub upload_url: String,
    /// Reads it.
    pub download_url: String,
}

impl Bucket {
    /// Checks this coordinator's access. Two checks of one coordinator must not overlap, since they
    /// use the same object. After a failure, the credentials are obtained again, so replaced or
    /// revoked ones need no restart.
    pub async fn check_access(
        &self,
        coordinator: MemberId,
        check: AccessCheck,
    ) -> Result<(), BucketError> {
        let path = self.path(&format!("checks/{}", coordinator.0));
        let mut result = self.put(&path, CONTENTS.to_vec()).await.map_err(during("writing"));
        if result.is_ok() && check == AccessCheck::AllOperations {
            result = self.check_other_operations(&path).await;
        }
        if result.is_err() {
            self.client.reset();
        }
        result
    }

    /// Presigns the test object of a node. [`Bucket::delete_node_checks`] deletes it.
    pub async fn node_check_urls(
        &self,
        coordinator: MemberId,
        node: NodeId,
    ) -> Result<CheckUrls, BucketError> {
        let path = self.node_check_path(coordinator, node);
        Ok(CheckUrls {
            upload_url: self.presign(Method::PUT, &path).await?,
            download_url: self.presign(Method::GET, &path).await?,
        })
    }

    /// Deletes the test objects of all nodes, including those of an interrupted check.
    pub async fn delete_node_checks(&self, coordinator: MemberId) -> Result<(), BucketError> {
        let prefix = format!("{}-", coordinator.0);
        let entries = self.list(&self.path("checks")).await?;
        let paths = entries.iter().map(|entry| &entry.location);
        let paths = paths.filter(|path| path.filename().is_some_and(|n| n.starts_with(&prefix)));
        futures_util::future::try_join_all(paths.map(|path| self.delete_check(path))).await?;
        Ok(())
    }

    fn node_check_path(&self, coordinator: MemberId, node: NodeId) -> Path {
        self.path(&format!("checks/{}-{}", coordinator.0, node.0))
    }

    async fn check_other_operations(&self, path: &Path) -> Result<(), BucketError> {
        let entries = self.list(&self.path("checks")).await.map_err(during("listing"))?;
        if !entries.iter().any(|entry| entry.location == *path) {
            return Err(self.unusable("a listing omits an object that was just written"));
        }
        let client = self.client().await?;
        let data = async { client.get(path).await?.bytes().await }.await;
        if data.map_err(|error| during("reading")(self.request_error(&error)))? != CONTENTS {
            return Err(self.unusable("a read returns other data than was written"));
        }
        let endpoint = self.settings.endpoint.clone();
        let transport = run_blocking(&*self.env, move || Transport::new(endpoint.as_ref())).await;
        let Transport { http, .. } = transport.map_err(|error| self.unusable(error))?;
        // Azure requires this header, and the other services ignore it.
        let upload = http.put(self.presign(Method::PUT, path).await?);
        let upload = upload.header("x-ms-blob-type", "BlockBlob").body(CONTENTS);
        self.send_presigned(upload).await.map_err(during("writing through a presigned URL"))?;
        let download = http.get(self.presign(Method::GET, path).await?);
        self.send_presigned(download).await.map_err(during("reading through a presigned URL"))?;
        self.delete_check(path).await.map_err(during("deleting"))
    }

    async fn send_presigned(&self, request: reqwest::RequestBuilder) -> Result<(), BucketError> {
        let mut delays = URL_RETRY_DELAYS.into_iter();
        loop {
            let response =
                transport::send(request.try_clone().expect("its body is no stream")).await;
            let cause = match response.map(|response| response.status()) {
                Ok(status) if status.is_success() => return Ok(()),
                Ok(status) => format!("the server responds with {status}"),
                Err(error) => error.without_url().to_string(),
            };
            let Some(delay) = delays.next() else { return Err(self.unusable(cause)) };
            tokio::time::sleep(delay).await;
        }
    }

    async fn delete_check(&self, path: &Path) -> Result<(), BucketError> {
        self.client().await?.delete(path).await.map_err(|error| self.request_error(&error))
    }
}

/// Returns a function that adds the failed operation to an error.
fn during(operation: &str) -> impl Fn(BucketError) -> BucketError {
    move |error| match error {
        BucketError::Unusable { url, cause } => {
            BucketError::Unusable { url, cause: format!("{operation} fails: {cause}") }
        }
        other => other,
    }
}
