//! The cluster's bucket, which holds the data of large evacuated copies (docs/adr/storage.md).
//!
//! The archive stream of one copy is an *object*, which is stored in *chunks* of equal size. Nodes
//! write and read the chunks through presigned URLs. The coordinators store a *stub* for each
//! object: a small bundle that describes it.
//!
//! ```text
//!   PREFIX/CLUSTER/objects/NAME/00000000, ...   the chunks of an object
//!   PREFIX/CLUSTER/objects/NAME/damaged         marks an object in which a read has found damage
//!   PREFIX/CLUSTER/backups/ID                   lists a backup's objects, so that they are kept
//!   PREFIX/CLUSTER/snapshots/INCARNATION/NAME   a scheduled backup
//!   PREFIX/CLUSTER/incarnations/NUMBER          marks the start of an incarnation
//!   PREFIX/CLUSTER/indexes/KIND/NAME            describes an object without its stub
//!   PREFIX/CLUSTER/checks/COORDINATOR[-NODE]    written to check the access to the bucket
//! ```
//!
//! **Invariants.** Each upload has its own object, so a stored object never changes. Data is
//! verified before it is returned. No error and no log line contains a presigned URL.

mod access;
mod backups;
mod client;
mod contents;
mod credentials;
mod endpoint;
mod expiring;
mod extract;
mod garbage;
mod identity;
mod index;
mod issuer;
mod pins;
mod read;
mod reply;
mod sas;
mod settings;
#[cfg(test)]
mod tests;
mod transport;

use crate::env::Env;
use crate::limits::BUCKET_ERROR_BYTES_MAX;
pub use access::{AccessCheck, CheckUrls};
pub use backups::{BackupDownload, BackupUpload, FindBackupError};
use client::{Client, LazyClient};
pub use contents::{BucketItem, ListedObject};
pub use credentials::{BucketCredentials, IdentitySettings};
pub use endpoint::BucketEndpoint;
use futures_util::TryStreamExt;
pub use garbage::{Collection, Listing};
use http::Method;
pub use identity::credentials_response;
pub use index::{IndexEntry, ObjectIndex};
use minicbor::{Decode, Encode};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt, PutPayload};
pub use settings::{BucketSettings, BucketUrl};
use std::fmt::Display;
use std::sync::Arc;
use thiserror::Error;
use yard_common::id::{ClusterId, Incarnation, JobId, WorkspaceId};
use yard_proto::BUCKET_CHUNK_BYTES;
use yard_runtime::digest::{Hash, hex};

/// The object that holds the archive stream of a copy.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BucketObject {
    /// See [`object_name`].
    #[n(0)]
    pub name: String,
    /// The length of the archive stream.
    #[n(1)]
    pub size_bytes: u64,
    /// The hash of the archive's manifest.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub manifest_hash: Hash,
}

/// Why an operation on the bucket failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BucketError {
    /// The bucket is unreachable or refuses the request. The operation may succeed later.
    #[error("cannot use the bucket {url}: {cause}")]
    Unusable {
        /// The configured URL.
        url: String,
        /// The cause.
        cause: String,
    },
    /// A copy's data is in a bucket, but this coordinator has no bucket configured.
    #[error("cannot use the bucket: the coordinator's configuration has no `bucket.url`")]
    NotConfigured,
    /// The bucket responds, but the object with this name is incomplete or has wrong data.
    #[error("the object {0} is missing or damaged in the bucket")]
    Damaged(String),
    /// An upload was idle for so long that its chunks may be deleted as garbage.
    #[error("the upload to the bucket has stalled for over half of `bucket.delete_after`")]
    Stalled,
}

/// One coordinator's access to the bucket.
pub struct Bucket {
    /// The settings from the configuration file.
    pub settings: BucketSettings,
    env: Arc<dyn Env>,
    /// The directory of this cluster.
    root: Path,
    client: LazyClient,
    block_cache: read::BlockCache,
}

/// The name of an object. `upload_hash` must be unique to one upload of one copy.
#[must_use]
pub fn object_name(
    incarnation: Incarnation,
    workspace: WorkspaceId,
    job: JobId,
    upload_hash: &Hash,
) -> String {
    format!("i{}-w{}-j{}-{:.32}", incarnation.0, workspace.0, job.0, hex(upload_hash))
}

impl BucketError {
    /// The bucket error that caused a failed read of a copy. `None` if the cause is no bucket
    /// error, or if the data is damaged.
    #[must_use]
    pub fn access_error_of(read_error: &std::io::Error) -> Option<&BucketError> {
        let cause = read_error.get_ref()?.downcast_ref::<BucketError>()?;
        (!matches!(cause, BucketError::Damaged(_))).then_some(cause)
    }
}

impl Bucket {
    /// Creates a handle for a cluster's directory in the bucket, without contacting the bucket.
    pub fn new(settings: BucketSettings, cluster: ClusterId, env: Arc<dyn Env>) -> Bucket {
        let root = Path::from(format!("{}/{cluster}", settings.url.prefix));
        Bucket { settings, env, root, client: Default::default(), block_cache: Default::default() }
    }

    /// A URL with which its holder can write one chunk of an object.
    pub async fn upload_url(&self, name: &str, chunk_index: u64) -> Result<String, BucketError> {
        self.presign(Method::PUT, &self.chunk_path(name, chunk_index)).await
    }

    /// A URL with which its holder can read one chunk of an object.
    pub async fn download_url(&self, name: &str, chunk_index: u64) -> Result<String, BucketError> {
        self.presign(Method::GET, &self.chunk_path(name, chunk_index)).await
    }

    /// Has the bucket copy a chunk of one object to another, of the same job. Each argument is an
    /// object's name and the index of a chunk. Returns whether the copy is complete.
    pub async fn copy_chunk(&self, from: (&str, u64), to: (&str, u64)) -> bool {
        let job_of = |name| garbage::incarnation_of(name).and(name.rsplit_once('-')).map(|it| it.0);
        let copy = async {
            let client = self.client().await.ok().filter(|_| job_of(from.0) == job_of(to.0))?;
            let [from, to] = [from, to].map(|(name, index)| self.chunk_path(name, index));
            client.copy(&from, &to).await.ok()?;
            // Azure may continue in the background, and shows an empty blob until then.
            client.head(&to).await.ok()
        };
        copy.await.is_some_and(|entry| entry.size > 0)
    }

    /// Whether all chunks of an object exist, and no read has found it damaged.
    pub async fn is_intact(&self, object: &BucketObject) -> Result<bool, BucketError> {
        Ok(self.is_complete(object, &self.list(&self.object_path(&object.name)).await?))
    }

    /// Checks that a new object is complete, and that no garbage collection can have selected it.
    pub async fn verify_upload(&self, object: &BucketObject) -> Result<(), BucketError> {
        let chunks = self.list(&self.object_path(&object.name)).await?;
        if !self.is_complete(object, &chunks) {
            return Err(BucketError::Damaged(object.name.clone()));
        }
        // A garbage collection selects an object whose newest chunk is older than
        // `delete_after_ms`. That can only have happened during a long pause between two chunks, or
        // after the last one. The limit is half of that age, to leave a margin.
        let times = chunks.iter().map(modified_wall_ms).chain([self.env.wall_ms()]);
        if garbage::longest_gap_ms(times.collect()) > self.settings.delete_after_ms / 2 {
            return Err(BucketError::Stalled);
        }
        Ok(())
    }

    /// Whether `entries`, which are sorted, are exactly the chunks of an object. A damage mark is
    /// an additional entry, so it makes the result false.
    fn is_complete(&self, object: &BucketObject, entries: &[ObjectMeta]) -> bool {
        let is_expected_chunk = |(index, entry): (u64, &ObjectMeta)| {
            let remaining_bytes = object.size_bytes - index * BUCKET_CHUNK_BYTES;
            entry.location == self.chunk_path(&object.name, index)
                && entry.size == remaining_bytes.min(BUCKET_CHUNK_BYTES)
        };
        entries.len() as u64 == object.size_bytes.div_ceil(BUCKET_CHUNK_BYTES)
            && (0..).zip(entries).all(is_expected_chunk)
    }

    fn path(&self, relative_path: &str) -> Path {
        self.root.parts().chain(relative_path.split('/').map(Into::into)).collect()
    }

    fn object_path(&self, name: &str) -> Path {
        self.path(&format!("objects/{name}"))
    }

    fn chunk_path(&self, name: &str, chunk_index: u64) -> Path {
        self.path(&format!("objects/{name}/{chunk_index:08}"))
    }

    async fn client(&self) -> Result<Arc<Client>, BucketError> {
        self.client.get(&self.settings, &*self.env).await.map_err(|error| self.unusable(error))
    }

    async fn presign(&self, method: Method, path: &Path) -> Result<String, BucketError> {
        self.client().await?.presign(method, path).await.map_err(|cause| self.unusable(cause))
    }

    async fn put(&self, path: &Path, data: Vec<u8>) -> Result<(), BucketError> {
        let result = self.client().await?.put(path, PutPayload::from(data)).await;
        result.map(drop).map_err(|error| self.request_error(&error))
    }

    /// The entries below a directory, sorted by path.
    async fn list(&self, directory: &Path) -> Result<Vec<ObjectMeta>, BucketError> {
        let entries = self.client().await?.list(Some(directory)).try_collect().await;
        let mut entries: Vec<ObjectMeta> = entries.map_err(|error| self.request_error(&error))?;
        entries.sort_by(|a, b| a.location.cmp(&b.location));
        Ok(entries)
    }

    fn request_error(&self, error: &object_store::Error) -> BucketError {
        self.unusable(transport::root_cause(error))
    }

    fn unusable(&self, cause: impl Display) -> BucketError {
        let mut cause = cause.to_string().replace('\n', " ");
        cause.truncate(cause.floor_char_boundary(BUCKET_ERROR_BYTES_MAX));
        BucketError::Unusable { url: self.settings.url.to_string(), cause }
    }
}

fn modified_wall_ms(entry: &ObjectMeta) -> u64 {
    u64::try_from(entry.last_modified.timestamp_millis()).unwrap_or(0)
}
