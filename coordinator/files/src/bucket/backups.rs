//! Stores scheduled backups in the bucket, and finds them again without a cluster.
//!
//! A backup is one object, `PREFIX/CLUSTER/snapshots/INCARNATION/NAME`, so that any tool can
//! download it. It appears only when it is complete.

use super::garbage::is_lower_hex;
use super::{Bucket, BucketError, BucketSettings, BucketUrl};
use crate::backup::retention::FILE_SUFFIX;
use crate::backup::{StoredBackup, scheduled_file_name, scheduled_file_time};
use crate::env::Env;
use crate::limits::BUCKET_BACKUP_PART_BYTES;
use bytes::Bytes;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt};
use std::sync::Arc;
use thiserror::Error;
use yard_common::id::Incarnation;

/// The number of hexadecimal digits in a cluster id.
const CLUSTER_ID_DIGITS: usize = 32;

/// The upload of one backup. It must end with [`Self::finish`] or [`Self::abort`].
pub struct BackupUpload<'a> {
    bucket: &'a Bucket,
    path: Path,
    buffer: Vec<u8>,
    /// Present once the backup is larger than one part.
    multipart: Option<Box<dyn MultipartUpload>>,
}

/// A backup in a bucket, which is read from its beginning.
pub struct BackupDownload {
    /// The backup's own URL.
    pub url: String,
    /// The size of the file.
    pub size_bytes: u64,
    bucket: Bucket,
    path: Path,
    offset: u64,
}

/// Why a URL does not lead to one backup.
#[derive(Debug, Error)]
pub enum FindBackupError {
    /// The bucket cannot be read.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// The credentials are for another kind of storage.
    #[error("the configured bucket {0} belongs to another storage service")]
    OtherService(BucketUrl),
    /// Nothing is stored there.
    #[error("there is no backup at {0}")]
    NotFound(BucketUrl),
    /// The prefix is shared. The list has the newest backup of each cluster.
    #[error("{0} has backups of several clusters; the newest of each are:\n  {list}",
        list = .1.join("\n  "))]
    SeveralClusters(BucketUrl, Vec<String>),
}

impl Bucket {
    /// The scheduled backups of all incarnations of this cluster.
    pub async fn list_backups(&self) -> Result<Vec<StoredBackup>, BucketError> {
        let entries = self.list(&self.path("snapshots")).await?;
        let backups = entries.iter().filter_map(|entry| {
            let mut parts = entry.location.as_ref().rsplit('/');
            let backup = StoredBackup {
                made_wall_ms: scheduled_file_time(self.cluster_name(), parts.next()?)?,
                size_bytes: entry.size,
                incarnation: Some(Incarnation(parts.next()?.parse().ok()?)),
            };
            (self.backup_path(&backup) == entry.location).then_some(backup)
        });
        Ok(backups.collect())
    }

    /// The URL with which a restore selects this backup.
    #[must_use]
    pub fn backup_url(&self, backup: &StoredBackup) -> String {
        let prefix = self.backup_path(backup).to_string();
        BucketUrl { prefix, ..self.settings.url.clone() }.to_string()
    }

    /// Begins the upload of a backup.
    #[must_use]
    pub fn upload_backup(&self, backup: &StoredBackup) -> BackupUpload<'_> {
        let path = self.backup_path(backup);
        BackupUpload { bucket: self, path, buffer: Vec::new(), multipart: None }
    }

    /// Deletes a backup that [`Self::list_backups`] has returned.
    pub async fn delete_backup(&self, backup: &StoredBackup) -> Result<(), BucketError> {
        let result = self.client().await?.delete(&self.backup_path(backup)).await;
        result.map_err(|error| self.request_error(&error))
    }

    fn backup_path(&self, backup: &StoredBackup) -> Path {
        let incarnation = backup.incarnation.map_or(0, |incarnation| incarnation.0);
        let name = scheduled_file_name(self.cluster_name(), backup.made_wall_ms);
        self.path(&format!("snapshots/{incarnation}/{name}"))
    }

    fn cluster_name(&self) -> &str {
        self.root.filename().unwrap_or_default()
    }

    /// Another handle with the same client, for the directory `root`.
    fn with_root(&self, root: Path) -> Bucket {
        let client = self.client.clone();
        let env = Arc::clone(&self.env);
        Bucket {
            settings: self.settings.clone(),
            env,
            root,
            client,
            block_cache: Default::default(),
        }
    }

    /// The URL of the newest backup of each cluster below `root`, or of the cluster at `root`. A
    /// backup of a later incarnation is newer, even if an old coordinator has kept running.
    async fn newest_backup_urls(&self) -> Result<Vec<String>, BucketError> {
        let listing = self.client().await?.list_with_delimiter(Some(&self.root)).await;
        let mut roots = listing.map_err(|error| self.request_error(&error))?.common_prefixes;
        roots.push(self.root.clone());
        roots.retain(|root| is_lower_hex(root.filename().unwrap_or_default(), CLUSTER_ID_DIGITS));
        let mut urls = Vec::new();
        for cluster_dir in roots.into_iter().map(|root| self.with_root(root)) {
            let backups = cluster_dir.list_backups().await?;
            let newest =
                backups.iter().max_by_key(|backup| (backup.incarnation, backup.made_wall_ms));
            urls.extend(newest.map(|backup| cluster_dir.backup_url(backup)));
        }
        Ok(urls)
    }
}

impl BackupUpload<'_> {
    /// Appends data to the backup.
    pub async fn write(&mut self, data: &[u8]) -> Result<(), BucketError> {
        self.buffer.extend_from_slice(data);
        // Some services require that all parts but the last have the same size.
        while self.buffer.len() > BUCKET_BACKUP_PART_BYTES {
            let rest = self.buffer.split_off(BUCKET_BACKUP_PART_BYTES);
            let part = std::mem::replace(&mut self.buffer, rest);
            let to_error = |error| self.bucket.request_error(&error);
            let multipart = match &mut self.multipart {
                Some(multipart) => multipart,
                slot @ None => {
                    let client = self.bucket.client().await?;
                    slot.insert(client.put_multipart(&self.path).await.map_err(to_error)?)
                }
            };
            multipart.put_part(part.into()).await.map_err(to_error)?;
        }
        Ok(())
    }

    /// Makes the backup appear in the bucket.
    pub async fn finish(&mut self) -> Result<(), BucketError> {
        let last_part = std::mem::take(&mut self.buffer);
        let Some(multipart) = &mut self.multipart else {
            return self.bucket.put(&self.path, last_part).await;
        };
        let to_error = |error| self.bucket.request_error(&error);
        multipart.put_part(last_part.into()).await.map_err(to_error)?;
        multipart.complete().await.map(drop).map_err(to_error)
    }

    /// Discards the parts that were uploaded.
    pub async fn abort(&mut self) {
        if let Some(multipart) = &mut self.multipart
            && let Err(error) = multipart.abort().await
        {
            let error = self.bucket.request_error(&error);
            tracing::warn!(%error, "cannot discard the parts of a failed backup");
        }
    }
}

impl BackupDownload {
    /// Finds the backup at `url`, with the endpoint and credentials of `settings`. A URL of the
    /// prefix, or of a cluster's directory, selects the newest backup there.
    ///
    /// # Errors
    /// If the bucket cannot be read, or has no backup there, or has those of several clusters.
    pub async fn find(
        settings: BucketSettings,
        url: BucketUrl,
        env: Arc<dyn Env>,
    ) -> Result<BackupDownload, FindBackupError> {
        if url.service != settings.url.service {
            return Err(FindBackupError::OtherService(settings.url));
        }
        let bucket = Bucket {
            root: Path::from(url.prefix.as_str()),
            settings: BucketSettings { url: url.clone(), ..settings },
            env,
            client: Default::default(),
            block_cache: Default::default(),
        };
        let urls = if url.prefix.ends_with(FILE_SUFFIX) {
            vec![url.to_string()]
        } else {
            bucket.newest_backup_urls().await?
        };
        if urls.len() > 1 {
            return Err(FindBackupError::SeveralClusters(url, urls));
        }
        let Some(backup_url) = urls.first().and_then(|text| text.parse::<BucketUrl>().ok()) else {
            return Err(FindBackupError::NotFound(url));
        };
        let path = Path::from(backup_url.prefix.as_str());
        let size_bytes = match bucket.client().await?.head(&path).await {
            Ok(entry) => entry.size,
            Err(object_store::Error::NotFound { .. }) => {
                return Err(FindBackupError::NotFound(url));
            }
            Err(error) => return Err(bucket.request_error(&error).into()),
        };
        Ok(BackupDownload { url: backup_url.to_string(), size_bytes, bucket, path, offset: 0 })
    }

    /// The next part of the file; empty at its end.
    pub async fn next_part(&mut self) -> Result<Bytes, BucketError> {
        let end = self.size_bytes.min(self.offset + BUCKET_BACKUP_PART_BYTES as u64);
        if self.offset >= end {
            return Ok(Bytes::new());
        }
        let part = self.bucket.client().await?.get_range(&self.path, self.offset..end).await;
        let part = part.map_err(|error| self.bucket.request_error(&error))?;
        self.offset += part.len() as u64;
        Ok(part)
    }
}
