//! A job's managed checkpoints as the source of a download, such as `812:checkpoint`.
//!
//! **Invariant.** A destination never mixes the files of two checkpoints. All calls of a download
//! use one *pinned* name, which refers to the same checkpoint even after the job saves a newer one.
//! A marker file records that name until the download is complete.

use super::download::Summary;
use super::location::fetch_spec;
use super::remote::RemoteFiles;
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use yard_common::checkpoint_name::CheckpointName;
use yard_common::spec::JobSpec;
use yard_proto::v1;
use yard_runtime::download::{LocatedEntry, RemoteEntryKind, partial_file_path};

/// How many checkpoints one download tries, if the job keeps replacing them.
pub(super) const CHECKPOINT_TRIES_MAX: u32 = 4;
/// The marker's file name inside a downloaded directory. For a single file, the marker's path is
/// that file's path with this suffix.
const MARKER_NAME: &str = ".yard-checkpoint";

/// The local path of a download, with its marker file.
struct Destination<'a> {
    path: &'a Path,
    is_directory: bool,
    marker_path: PathBuf,
}

/// Returns whether `name` refers to a managed checkpoint of a job. That is so if it has the form of
/// a checkpoint name, the job has managed checkpoints, and none of its outputs has that name.
pub fn names_checkpoint(spec: &JobSpec, name: &str) -> bool {
    CheckpointName::parse(name).is_some()
        && spec.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.is_managed())
        && !spec.outputs.0.keys().any(|output_name| output_name.as_str() == name)
}

/// Like [`names_checkpoint`], for a caller that does not have the job's spec. This function fetches
/// the spec.
///
/// # Errors
/// If the name can only mean a checkpoint, but the job does not use managed checkpoints.
/// [`names_checkpoint`] returns false in that case.
pub async fn is_checkpoint(cluster: &Cluster, job_id: u64, name: &str) -> Result<bool, Error> {
    if CheckpointName::parse(name).is_none() {
        return Ok(false);
    }
    // If this version cannot parse the spec, treat the name as an ordinary path, and let the
    // coordinator resolve it.
    let Some(spec) = fetch_spec(cluster, job_id).await? else { return Ok(false) };
    if spec.outputs.0.keys().any(|output_name| output_name.as_str() == name) {
        return Ok(false);
    }
    let (message, fix) = match &spec.checkpoint {
        Some(checkpoint) if checkpoint.is_managed() => return Ok(true),
        Some(checkpoint) => (
            format!("job {job_id} saves its checkpoints in {}, not in the cluster", checkpoint.dir),
            "read them there; the cluster stores checkpoints only if checkpoint.dir is not set",
        ),
        None => (
            format!("job {job_id} has no checkpoints"),
            "add checkpoint: {format: FORMAT} or {mode: published} to its job file",
        ),
    };
    Err(Error::new(ErrorKind::NotFound, message, fix))
}

/// Lists the root of a checkpoint. The response has notes about the checkpoint, and its *pinned*
/// name, which still refers to it after the job saves a newer one.
///
/// # Errors
/// If there is no such checkpoint, or it cannot be read.
pub async fn describe(
    cluster: &Cluster,
    root: v1::FilePlace,
) -> Result<v1::ListFilesResponse, Error> {
    let page = Some(v1::Page { size: 1, ..v1::Page::default() });
    Ok(cluster.client.list_files(v1::ListFilesRequest { place: Some(root), page }).await?)
}

/// Calls `download` to write `located` to `target`. `located` is a file or directory of a
/// checkpoint. If the job replaces that checkpoint meanwhile, starts again with the newest one.
pub(super) async fn download_consistently(
    cluster: &Cluster,
    files: &RemoteFiles<'_>,
    mut located: LocatedEntry,
    target: &Path,
    download: impl AsyncFn(&LocatedEntry) -> Result<Summary, Error>,
) -> Result<Summary, Error> {
    let mut try_count = 1;
    loop {
        let destination = Destination::new(target, &located);
        // A checkpoint belongs to no node, so `files` lists a single placeholder node.
        let node_index = 0;
        destination.claim(&files.location_on_node(node_index, &located.path))?;
        let result = download(&located).await;
        if result.as_ref().is_ok_and(|summary| summary.missing.is_empty()) {
            fs::remove_file(&destination.marker_path).map_err(|error| destination.error(&error))?;
            return result;
        }
        if try_count == CHECKPOINT_TRIES_MAX || !files.is_checkpoint_replaced().await {
            return result;
        }
        cluster.emit_note("the job has replaced this checkpoint; starting again".to_string());
        destination.discard().map_err(|error| destination.error(&error))?;
        located = files.locate().await?;
        try_count += 1;
    }
}

impl<'a> Destination<'a> {
    fn new(path: &'a Path, located: &LocatedEntry) -> Destination<'a> {
        let is_directory = located.kind == RemoteEntryKind::Directory;
        let marker_path = if is_directory {
            path.join(MARKER_NAME)
        } else {
            let mut marker_path = path.as_os_str().to_owned();
            marker_path.push(MARKER_NAME);
            marker_path.into()
        };
        Destination { path, is_directory, marker_path }
    }

    /// Marks the destination as an incomplete download of `source`. A directory must be empty,
    /// unless it has that mark already.
    fn claim(&self, source: &v1::FilePlace) -> Result<(), Error> {
        let marker = format!("{}[{}]:{}", source.job_id, source.task_index, source.path);
        let old_marker = fs::read_to_string(&self.marker_path).ok();
        if old_marker.as_ref() == Some(&marker) {
            return Ok(());
        }
        if self.path.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            let content = match old_marker {
                Some(old_marker) => format!("an incomplete download of {old_marker}"),
                None => "other files".into(),
            };
            let message = format!("cannot download a checkpoint to {}", self.path.display());
            let fix = "remove the directory, or give another destination";
            return Err(Error::new(ErrorKind::Local, format!("{message}: it has {content}"), fix));
        }
        let prepare = || {
            self.discard()?;
            self.marker_path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(&self.marker_path, &marker)
        };
        prepare().map_err(|error| self.error(&error))
    }

    /// Deletes the data of an incomplete download.
    fn discard(&self) -> io::Result<()> {
        if !self.is_directory {
            return match fs::remove_file(partial_file_path(self.path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                result => result,
            };
        }
        for entry in self.path.read_dir().into_iter().flatten() {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    fn error(&self, error: &io::Error) -> Error {
        Error::local(error, format!("check that {} is writable", self.path.display()))
    }
}
