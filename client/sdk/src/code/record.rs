//! Records the exclusions of recent uploads in the user's cache, so that `yard run` and `yard why`
//! can explain a job that fails because a file was excluded. The names of excluded files are never
//! sent to the cluster.

use super::select::Excluded;
use super::{CodeBundle, hash_cache};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use yard_proto::v1::CodeRef;

/// The maximum number of records that are kept; the oldest are deleted.
const RECORDS_MAX: usize = 200;
const EXCLUSIONS_PER_RECORD_MAX: usize = 2_000;

/// The local directory of one upload, and the paths that were excluded from it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct UploadRecord {
    pub(crate) root: PathBuf,
    pub(crate) excluded: Vec<Excluded>,
}

impl UploadRecord {
    /// The record of a job's code, if this local user submitted it recently.
    pub(crate) fn load(code: &CodeRef) -> Option<UploadRecord> {
        serde_json::from_slice(&std::fs::read(record_path(code)?).ok()?).ok()
    }

    /// Saves the record of an upload. Errors are ignored, since a missing record only means that a
    /// hint is missing later.
    pub(crate) fn save(bundle: &CodeBundle) {
        // The notable exclusions are all but `.git` and `__pycache__`.
        let notable_exclusions = bundle.notable_exclusions.iter();
        let excluded = notable_exclusions.take(EXCLUSIONS_PER_RECORD_MAX).cloned().collect();
        let record = UploadRecord { root: bundle.root.clone(), excluded };
        if let (Some(path), Ok(bytes)) = (record_path(&bundle.code), serde_json::to_vec(&record)) {
            hash_cache::replace_file(&path, &bytes);
            if let Some(directory) = path.parent() {
                prune_records(directory);
            }
        }
    }

    /// The exclusion that covers `path`, which is relative to the root.
    pub(crate) fn exclusion_of(&self, path: &Path) -> Option<&Excluded> {
        self.excluded.iter().find(|exclusion| {
            let is_partly_uploaded = exclusion.partial;
            if is_partly_uploaded {
                // The directory exists in the upload, so only paths inside it can be missing.
                path.parent().is_some_and(|parent| parent.starts_with(&exclusion.path))
            } else {
                path.starts_with(&exclusion.path)
            }
        })
    }
}

/// The file of a record, which is named after the hash of the upload's manifest.
fn record_path(code: &CodeRef) -> Option<PathBuf> {
    let manifest_hash = &code.tree;
    let name = yard_runtime::digest::hex(manifest_hash);
    Some(hash_cache::cache_dir()?.join("uploads").join(name))
}

/// Deletes the oldest records in excess of [`RECORDS_MAX`].
fn prune_records(directory: &Path) {
    let mut records: Vec<_> =
        std::fs::read_dir(directory).into_iter().flatten().flatten().collect();
    if records.len() <= RECORDS_MAX {
        return;
    }
    records
        .sort_by_cached_key(|entry| entry.metadata().and_then(|metadata| metadata.modified()).ok());
    for old_record in &records[..records.len() - RECORDS_MAX] {
        let _ = std::fs::remove_file(old_record.path());
    }
}
