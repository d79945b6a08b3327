//! Records the exclusions of recent uploads in the user's cache, so that `yard run` and `yard why`
//! can explain a failure on an excluded file. The cluster never learns the names of those files.

use super::select::Excluded;
use super::{CodeBundle, hash_cache};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use yard_proto::v1::CodeRef;

/// Records that are kept; the oldest are deleted.
const RECORDS_MAX: usize = 200;
/// Exclusions in one record.
const EXCLUDED_MAX: usize = 2_000;

/// The local side of one upload.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct UploadRecord {
    pub(crate) root: PathBuf,
    pub(crate) excluded: Vec<Excluded>,
}

impl UploadRecord {
    /// The record of a job's code, if it was submitted from this account recently.
    pub(crate) fn load(code: &CodeRef) -> Option<UploadRecord> {
        serde_json::from_slice(&std::fs::read(path(code)?).ok()?).ok()
    }

    /// Saves the record of an upload. A failure only costs a hint.
    pub(crate) fn save(bundle: &CodeBundle) {
        let notable = bundle.excluded.iter().filter(|one| one.is_notable());
        let excluded = notable.take(EXCLUDED_MAX).cloned().collect();
        let record = UploadRecord { root: bundle.root.clone(), excluded };
        if let (Some(path), Ok(bytes)) = (path(&bundle.code), serde_json::to_vec(&record)) {
            hash_cache::replace(&path, &bytes);
            path.parent().into_iter().for_each(prune);
        }
    }

    /// The exclusion that covers a path below the root.
    pub(crate) fn exclusion_of(&self, path: &Path) -> Option<&Excluded> {
        self.excluded.iter().find(|one| {
            if one.partial {
                // The directory itself was uploaded.
                path.parent().is_some_and(|parent| parent.starts_with(&one.path))
            } else {
                path.starts_with(&one.path)
            }
        })
    }
}

fn path(code: &CodeRef) -> Option<PathBuf> {
    let name: String = code.tree.iter().map(|byte| format!("{byte:02x}")).collect();
    Some(hash_cache::cache()?.join("uploads").join(name))
}

fn prune(directory: &Path) {
    let mut records: Vec<_> =
        std::fs::read_dir(directory).into_iter().flatten().flatten().collect();
    if records.len() <= RECORDS_MAX {
        return;
    }
    records.sort_by_cached_key(|entry| entry.metadata().and_then(|it| it.modified()).ok());
    for old in &records[..records.len() - RECORDS_MAX] {
        let _ = std::fs::remove_file(old.path());
    }
}
