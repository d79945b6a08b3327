//! Uploads the code of a job.
//!
//! - `select` chooses the files, using `ignore_file` and `git`.
//! - `scan` builds their manifest, with hashes from `hash_cache`; `credentials` finds secrets.
//! - `report` lists uploaded and excluded files; `record` saves the exclusions for `yard why`.

mod credentials;
mod git;
mod hash_cache;
mod ignore_file;
mod record;
mod report;
mod scan;
mod select;

pub(crate) use record::UploadRecord;
pub(crate) use scan::build_bundle;
pub use scan::{CodeBundle, GeneratedFiles, scan};
pub use select::Excluded;

use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind, format_error_chain};
use crate::notice::Notice;
use std::collections::HashSet;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;
use yard_client::{ClientError, UploadSender};
use yard_proto::v1;
use yard_runtime::archive::{self, ArchiveError};
use yard_runtime::digest::Hash;

/// How many times an upload is tried before its error is returned.
const UPLOAD_TRIES_MAX: u32 = 3;
/// The most bytes in one upload message. Coordinators refuse much larger messages.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The pause before a failed upload is retried.
const UPLOAD_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The error code for "job code not uploaded or expired".
pub(crate) const BUNDLE_MISSING_ERROR: &str = "Y2016";

/// A bundle of files that exist only in memory. Each must be in a subdirectory.
///
/// # Errors
/// If a path is invalid.
pub fn bundle_from_memory(files: &GeneratedFiles) -> Result<CodeBundle, Error> {
    build_bundle(std::path::PathBuf::new(), Vec::new(), files)
}

/// Submits a job. If the cluster lacks the job's code bundle, uploads the missing files and submits
/// the job again.
///
/// # Errors
/// If the upload fails, or the cluster refuses the job.
pub async fn submit(
    cluster: &Cluster,
    mut request: v1::SubmitRequest,
    bundle: Option<&Arc<CodeBundle>>,
) -> Result<v1::SubmitResponse, Error> {
    if let Some(bundle) = bundle {
        let bundle_reference = bundle.code.clone();
        request.code = Some(bundle_reference);
        if !request.dry_run {
            UploadRecord::save(bundle);
        }
        match cluster.client.submit(request.clone()).await {
            Err(error) if is_bundle_missing(&error) => upload_with_retries(cluster, bundle).await?,
            result => return Ok(result?),
        }
    }
    Ok(cluster.client.submit(request).await?)
}

async fn upload_with_retries(cluster: &Cluster, bundle: &Arc<CodeBundle>) -> Result<(), Error> {
    let mut try_count = 1;
    loop {
        match try_upload(cluster, bundle).await {
            Err(error)
                if !matches!(error.kind, ErrorKind::Denied | ErrorKind::Invalid)
                    && try_count < UPLOAD_TRIES_MAX =>
            {
                try_count += 1;
                tokio::time::sleep(UPLOAD_RETRY_DELAY).await;
            }
            outcome => return outcome,
        }
    }
}

async fn try_upload(cluster: &Cluster, bundle: &Arc<CodeBundle>) -> Result<(), Error> {
    let upload = cluster.client.upload(bundle.manifest_bytes.clone()).await?;
    // `upload.missing` has indices into this list of the bundle's distinct file contents.
    let contents = bundle.manifest.contents();
    let missing_contents = upload.missing.iter().filter_map(|index| contents.get(*index as usize));
    let missing_bytes =
        missing_contents.clone().fold(0, |sum: u64, content| sum.saturating_add(content.len));
    cluster.emit_notice(Notice::Uploading { bytes: missing_bytes, root: bundle.root.clone() });
    let missing_hashes: HashSet<Hash> = missing_contents.map(|content| content.sha256).collect();
    let sender = upload.sender();
    let bundle = Arc::clone(bundle);
    let write_archive = move || {
        let should_send = |content: &archive::ContentId| missing_hashes.contains(&content.sha256);
        let CodeBundle { root, manifest, generated: generated_files, .. } = &*bundle;
        archive::write_contents_with_overrides(
            root,
            manifest,
            generated_files,
            should_send,
            &mut ChunkWriter(sender),
        )
    };
    let write_result = tokio::task::spawn_blocking(write_archive).await;
    let write_result = write_result.map_err(|error| Error::local(&error, /* fix */ ""))?;
    match write_result {
        // A stream error means that the upload call has ended, and `finish` reports why.
        Ok(()) | Err(ArchiveError::Stream(_)) => {}
        // A file cannot be read, or no longer matches the manifest.
        Err(error) => {
            return Err(Error::invalid(
                format_error_chain(&error),
                "submit again once the files have stopped changing",
            ));
        }
    }
    upload.finish().await?;
    Ok(())
}

/// A writer that sends its bytes as the chunks of an upload.
struct ChunkWriter(UploadSender);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        if self.0.blocking_send(bytes.to_vec().into()) {
            Ok(bytes.len())
        } else {
            Err(io::ErrorKind::BrokenPipe.into())
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether a submission was refused because the cluster lacks its code bundle.
fn is_bundle_missing(error: &ClientError) -> bool {
    let ClientError::Refused(refusal) = error else { return false };
    refusal.code.as_deref() == Some(BUNDLE_MISSING_ERROR)
}
