//! Uploads the code of a job.
//!
//! - `select` chooses the files, using `ignore_file` and `git`.
//! - `scan` builds their manifest, with cached hashes from `known`; `credentials` finds secrets.
//! - `report` lists uploaded and excluded files; `record` keeps the exclusions for `yard why`.

mod credentials;
mod git;
mod ignore_file;
mod known;
mod record;
mod report;
mod scan;
mod select;

pub(crate) use record::UploadRecord;
pub(crate) use scan::{Generated, Shipped, bundle, scan};
#[cfg(test)]
pub(crate) use select::Excluded;

use crate::failure::{Failure, chain, exit};
use crate::output::say;
use crate::session::Session;
use crate::text;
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
/// Pause before that.
const AGAIN: Duration = Duration::from_millis(500);
/// From so many bytes on people are told that there is something to wait for.
const TOLD_BYTES: u64 = 16 << 20;

/// Submits a job, and first uploads the files of `shipped` that the cluster lacks. The outer error
/// is that of the upload.
pub(crate) async fn submit(
    session: &Session,
    mut request: v1::SubmitRequest,
    shipped: Option<&Arc<Shipped>>,
) -> Result<Result<v1::SubmitResponse, ClientError>, Failure> {
    let Some(shipped) = shipped else { return Ok(session.client.submit(request).await) };
    request.code = Some(shipped.code.clone());
    if !request.dry_run {
        UploadRecord::save(shipped);
    }
    match session.client.submit(request.clone()).await {
        Err(error) if is_missing(&error) => upload(session, shipped).await?,
        answer => return Ok(answer),
    }
    Ok(session.client.submit(request).await)
}

async fn upload(session: &Session, shipped: &Arc<Shipped>) -> Result<(), Failure> {
    let mut tries = 1;
    loop {
        match try_upload(session, shipped).await {
            Err(failure)
                if !matches!(failure.exit, exit::DENIED | exit::USAGE) && tries < TRIES =>
            {
                tries += 1;
                tokio::time::sleep(AGAIN).await;
            }
            outcome => return outcome,
        }
    }
}

async fn try_upload(session: &Session, shipped: &Arc<Shipped>) -> Result<(), Failure> {
    let upload = session.client.upload(shipped.list.clone()).await?;
    let contents = shipped.manifest.contents();
    let wanted = upload.missing.iter().filter_map(|at| contents.get(*at as usize));
    let bytes = wanted.clone().fold(0, |sum: u64, content| sum.saturating_add(content.len));
    if bytes >= TOLD_BYTES {
        say(&format!("note: uploads {} of {}", text::bytes(bytes), shipped.root.display()));
    }
    let wanted: HashSet<Hash> = wanted.map(|content| content.sha256).collect();
    let (inputs, shipped) = (upload.inputs(), Arc::clone(shipped));
    let write = move || {
        let is_wanted = |content: &archive::Content| wanted.contains(&content.sha256);
        let Shipped { root, manifest, generated, .. } = &*shipped;
        archive::write_with(root, manifest, generated, is_wanted, &mut Pieces(inputs))
    };
    let written = tokio::task::spawn_blocking(write).await;
    let written = written.map_err(|error| Failure::local(&error, ""))?;
    match written {
        // Whoever does not take it any more says why.
        Ok(()) | Err(ArchiveError::Stream(_)) => {}
        // The list says what it was.
        Err(error) => return Err(Failure::usage(chain(&error), "submit again once it is at rest")),
    }
    upload.finish().await?;
    Ok(())
}

/// Sends what is written to it.
struct Pieces(UploadInputs);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.send(bytes.to_vec().into()) {
            true => Ok(bytes.len()),
            false => Err(io::ErrorKind::BrokenPipe.into()),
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
