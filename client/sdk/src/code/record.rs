//! Records the exclusions of recent uploads in the user's cache, so that `yard run` and `yard why`
//! can explain a job that fails because a file was excluded. The names of excluded files are never
//! sent to the cluster.

use super::select::{EMPTY_SUBMODULE, Excluded};
use super::{CodeBundle, hash_cache};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use yard_common::Diagnostic;
use yard_proto::v1::CodeRef;

/// The maximum number of records that are kept; the oldest are deleted.
const RECORDS_MAX: usize = 200;
const EXCLUSIONS_PER_RECORD_MAX: usize = 2_000;

/// The local directory of one upload, and the paths that were excluded from it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct UploadRecord {
    pub(crate) root: PathBuf,
    pub(crate) excluded: Vec<Excluded>,
    /// The paths that were uploaded although their directory is excluded.
    #[serde(default)]
    pub(crate) exceptions: Vec<PathBuf>,
}

impl UploadRecord {
    pub(crate) fn of(bundle: &CodeBundle) -> UploadRecord {
        let submodules = bundle.excluded.iter().filter(|it| it.reason == EMPTY_SUBMODULE);
        let excluded = submodules.chain(&bundle.notable_exclusions).take(EXCLUSIONS_PER_RECORD_MAX);
        let excluded: Vec<Excluded> = excluded.cloned().collect();
        let partial: Vec<&Excluded> = excluded.iter().filter(|it| it.partial).collect();
        let paths = bundle.manifest.entries().iter().filter_map(|it| str::from_utf8(&it.path).ok());
        let exceptions = (paths.map(PathBuf::from))
            .filter(|path| partial.iter().any(|directory| path.starts_with(&directory.path)));
        let exceptions = exceptions.take(EXCLUSIONS_PER_RECORD_MAX).collect();
        UploadRecord { root: bundle.root.clone(), excluded, exceptions }
    }

    /// The record of a job's code, if this local user submitted it recently.
    pub(crate) fn load(code: &CodeRef) -> Option<UploadRecord> {
        serde_json::from_slice(&std::fs::read(record_path(code)?).ok()?).ok()
    }

    /// Saves the record of an upload. Errors are ignored, since a missing record only means that a
    /// hint is missing later.
    pub(crate) fn save(bundle: &CodeBundle) {
        let record = UploadRecord::of(bundle);
        if let (Some(path), Ok(bytes)) = (record_path(&bundle.code), serde_json::to_vec(&record)) {
            hash_cache::replace_file(&path, &bytes);
            if let Some(directory) = path.parent() {
                prune_records(directory);
            }
        }
    }

    /// Why the job's copy lacks `path`, which is relative to the root. `None` if the path was
    /// uploaded, or is missing on this machine too.
    pub(crate) fn explain(&self, path: &Path) -> Option<Diagnostic> {
        if let Some(hint) = self.explain_submodule(|submodule| path.starts_with(submodule)) {
            return Some(hint);
        }
        let target = self.root.join(path).canonicalize().ok()?;
        let path = path.display();
        let Ok(target) = target.strip_prefix(&self.root) else {
            let cause =
                format!("{path} was not uploaded: {} is outside the code", target.display());
            let fix = "pass --code a directory that contains it, or upload it with `yard data put`";
            // The job's copy has parent directories too.
            return (!self.root.starts_with(target)).then(|| Diagnostic::advice(cause, fix));
        };
        let is_exception = self.exceptions.iter().any(|exception| exception == target);
        let covers_target = |it: &&Excluded| !is_exception && target.starts_with(&it.path);
        let Excluded { path: excluded, reason, .. } = self.excluded.iter().find(covers_target)?;
        Some(Diagnostic::advice(
            format!("{path} was not uploaded: {reason} excludes {excluded}"),
            format!("add the line !/{} to .yardignore, and submit again", target.display()),
        ))
    }

    /// The hint for the uninitialized submodules that match, if there are any.
    pub(crate) fn explain_submodule(&self, matches: impl Fn(&str) -> bool) -> Option<Diagnostic> {
        let submodules = self.excluded.iter().filter(|it| it.reason == EMPTY_SUBMODULE);
        let paths: Vec<&str> = submodules.map(|it| &*it.path).filter(|it| matches(it)).collect();
        let cause = format!("the upload lacks the uninitialized submodule {}", paths.join(", "));
        let fix = "run `git submodule update --init --recursive`, and submit again";
        (!paths.is_empty()).then(|| Diagnostic::advice(cause, fix))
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
