//! Uploads the code of a job.
//!
//! - `select` chooses the files, using `ignore_file` and `git`.
//! - `scan` builds their manifest, with hashes from `hash_cache`; `credentials` finds secrets.
//! - `report` lists uploaded and excluded files; `record` keeps the exclusions for `yard why`.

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
use crate::error::{Error, ErrorKind, chain};
use crate::notice::Notice;
use std::collections::HashSet;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;
use yard_client::{ClientError, UploadInputs};
use yard_proto::v1;
use yard_runtime::archive::{self, ArchiveError};
use yard_runtime::digest::Hash;

/// How often an upload that broke off is begun anew.
const TRIES: u32 = 3;
/// The size of one message. Coordinators refuse much larger ones.
const PIECE_BYTES_MAX: usize = 1 << 20;
/// Pause before that.
const AGAIN: Duration = Duration::from_millis(500);

/// Sends a submission, and first uploads the files of `shipped` that the cluster lacks.
///
/// # Errors
/// If the upload fails, or the cluster refuses the job.
pub async fn submit(
    cluster: &Cluster,
    mut request: v1::SubmitRequest,
    bundle: Option<&Arc<CodeBundle>>,
) -> Result<v1::SubmitResponse, Error> {
    if let Some(bundle) = bundle {
        request.code = Some(bundle.code.clone());
        if !request.dry_run {
            UploadRecord::save(bundle);
        }
        match cluster.client.submit(request.clone()).await {
            Err(error) if is_missing(&error) => upload(cluster, bundle).await?,
            answer => return Ok(answer?),
        }
    }
    Ok(cluster.client.submit(request).await?)
}

async fn upload(cluster: &Cluster, bundle: &Arc<CodeBundle>) -> Result<(), Error> {
    let mut tries = 1;
    loop {
        match try_upload(cluster, bundle).await {
            Err(error)
                if !matches!(error.kind, ErrorKind::Denied | ErrorKind::Invalid)
                    && tries < TRIES =>
            {
                tries += 1;
                tokio::time::sleep(AGAIN).await;
            }
            outcome => return outcome,
        }
    }
}

async fn try_upload(cluster: &Cluster, bundle: &Arc<CodeBundle>) -> Result<(), Error> {
    let upload = cluster.client.upload(bundle.list.clone()).await?;
    let contents = bundle.manifest.contents();
    let wanted = upload.missing.iter().filter_map(|at| contents.get(*at as usize));
    let bytes = wanted.clone().fold(0, |sum: u64, content| sum.saturating_add(content.len));
    cluster.notify(Notice::Uploading { bytes, root: bundle.root.clone() });
    let wanted: HashSet<Hash> = wanted.map(|content| content.sha256).collect();
    let inputs = upload.inputs();
    let bundle = Arc::clone(bundle);
    let write = move || {
        let is_wanted = |content: &archive::Content| wanted.contains(&content.sha256);
        let CodeBundle { root, manifest, generated, .. } = &*bundle;
        archive::write_with(root, manifest, generated, is_wanted, &mut Pieces(inputs))
    };
    let written = tokio::task::spawn_blocking(write).await;
    let written = written.map_err(|error| Error::local(&error, ""))?;
    match written {
        // Whoever does not take it any more says why.
        Ok(()) | Err(ArchiveError::Stream(_)) => {}
        // The list says what it was.
        Err(error) => {
            return Err(Error::invalid(
                chain(&error),
                "submit again once the files have stopped changing",
            ));
        }
    }
    upload.finish().await?;
    Ok(())
}

/// Sends what is written to it.
struct Pieces(UploadInputs);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(PIECE_BYTES_MAX)];
        if self.0.send(bytes.to_vec().into()) {
            Ok(bytes.len())
        } else {
            Err(io::ErrorKind::BrokenPipe.into())
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether a job was refused since its files are not there.
fn is_missing(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(refusal) if refusal.code.as_deref() == Some("Y2016"))
}
