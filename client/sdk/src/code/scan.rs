//! Builds the manifest of the files that are uploaded with a job.

use super::credentials;
use super::git::RevisionQuery;
use super::hash_cache::{self, HashCache};
use super::ignore_file::YARDIGNORE;
use super::select::{Excluded, SelectedEntry, Selection, select, unreadable_error};
use crate::error::Error;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use yard_common::limits::{CODE_BYTES_MAX, CODE_FILES_MAX, CODE_MANIFEST_BYTES_MAX};
use yard_present::text;
use yard_proto::v1::CodeRef;
use yard_runtime::archive::{ContentId, Entry, EntryKind, Manifest, hash_file};
use yard_runtime::digest::Sha256;
use yard_runtime::download::make_target_relative;

/// The error for an exceeded limit names this many of the largest paths.
const LARGEST_PATHS_SHOWN: usize = 10;

/// The contents of the files that `yard` adds to an upload, by their path in the upload.
pub type GeneratedFiles = BTreeMap<PathBuf, Vec<u8>>;

/// The files that are uploaded with a job.
#[derive(Clone, Debug)]
pub struct CodeBundle {
    /// The local directory that is uploaded; empty if all files are generated.
    pub root: PathBuf,
    /// Every file, directory and symlink, with the hash of each file.
    pub manifest: Manifest,
    /// The encoded manifest, as it is sent to the coordinator.
    pub(crate) manifest_bytes: Bytes,
    /// Identifies this bundle in a job submission, by its hash, size and git revision.
    pub code: CodeRef,
    pub(crate) generated: GeneratedFiles,
    /// The files that are left out.
    pub excluded: Vec<Excluded>,
    /// The entries of `excluded` that are worth reporting: all but `.git` and `__pycache__`.
    pub(super) notable_exclusions: Vec<Excluded>,
    /// Likely mistakes, such as files that look like credentials.
    pub warnings: Vec<String>,
}

/// Lists and hashes the files of a directory, and adds generated files to them.
///
/// # Errors
/// If the directory is unreadable, has no files to upload, or exceeds a limit.
pub fn scan(root: &Path, generated: &GeneratedFiles) -> Result<CodeBundle, Error> {
    let invalid_root_error = |error: std::io::Error| {
        let message = format!("code: {}: {error}", root.display());
        Error::invalid(message, "give a local directory: --code DIR")
    };
    let root = root.canonicalize().map_err(invalid_root_error)?;
    std::fs::read_dir(&root).map_err(invalid_root_error)?;
    let revision_query = RevisionQuery::start(&root);
    let mut selection = select(&root)?;
    if selection.selected.is_empty() {
        let message = format!("code: {} has no files to upload", root.display());
        let fix = format!("if they are ignored, include them in {YARDIGNORE}: !train.py");
        return Err(Error::invalid(message, fix));
    }
    check_limits(&root, &selection.selected)?;
    credentials::refusal(&root, &selection.selected).map_or(Ok(()), Err)?;
    let mut entries = build_entries(&root, &selection.selected)?;
    let link_target_warnings = redirect_links(&root, &mut entries, &selection);
    // A submitted script is among the generated files, and so is uploaded even if it is ignored.
    for exclusions in [&mut selection.excluded, &mut selection.notable_exclusions] {
        exclusions.retain_mut(|exclusion| {
            exclusion.partial |= generated.keys().any(|path| path.starts_with(&exclusion.path));
            !generated.contains_key(Path::new(&exclusion.path))
        });
    }
    let Selection { excluded, notable_exclusions, mut warnings, .. } = selection;
    warnings.extend(link_target_warnings);
    let mut bundle = CodeBundle {
        excluded,
        notable_exclusions,
        warnings,
        ..build_bundle(root, entries, generated)?
    };
    // Whether `.yardignore` excludes a file that git tracks.
    let omits_tracked_file = bundle.excluded.iter().any(|exclusion| exclusion.tracked);
    let finish_query = |query: RevisionQuery| query.finish(&bundle.manifest, omits_tracked_file);
    bundle.code.revision = revision_query.and_then(finish_query).unwrap_or_default();
    Ok(bundle)
}

/// Builds a bundle from `entries`, which are below `root`, and from the generated files, which
/// replace entries with the same path.
pub(crate) fn build_bundle(
    root: PathBuf,
    mut entries: Vec<Entry>,
    generated: &GeneratedFiles,
) -> Result<CodeBundle, Error> {
    let new_entry = |path: &Path, kind| Entry { path: path.as_os_str().as_bytes().to_vec(), kind };
    let ancestors = generated.keys().flat_map(|path| path.ancestors().skip(1));
    let directories: BTreeSet<&Path> = ancestors.filter(|path| path.parent().is_some()).collect();
    entries.retain(|entry| {
        let path = Path::new(std::ffi::OsStr::from_bytes(&entry.path));
        let is_generated_directory =
            entry.kind == EntryKind::Directory && directories.contains(path);
        !is_generated_directory && !generated.contains_key(path)
    });
    entries.extend(directories.into_iter().map(|path| new_entry(path, EntryKind::Directory)));
    for (path, bytes) in generated {
        let mut hasher = Sha256::default();
        hasher.update(bytes);
        let content = ContentId { sha256: hasher.finish(), len: bytes.len() as u64 };
        let executable = root.join(path).metadata().is_ok_and(|metadata| is_executable(&metadata));
        entries.push(new_entry(path, EntryKind::File { content, executable }));
    }
    let manifest = Manifest::new(entries).map_err(|error| Error::local(&error, ""))?;
    let manifest_bytes = manifest.to_bytes();
    if manifest_bytes.len() > CODE_MANIFEST_BYTES_MAX {
        let message = format!("code: the file names in {} are too long", root.display());
        return Err(Error::invalid(message, format!("exclude some files in {YARDIGNORE}")));
    }
    let code = CodeRef {
        // `tree` is the manifest's hash, `bytes` is the total size of the files, and `files` is the
        // number of entries.
        tree: Manifest::hash_of(&manifest_bytes).to_vec().into(),
        bytes: manifest.total_file_bytes(),
        files: u32::try_from(manifest.entries().len()).unwrap_or(u32::MAX),
        revision: String::new(),
    };
    let generated = generated.clone();
    let excluded = Vec::new();
    let warnings = Vec::new();
    Ok(CodeBundle {
        root,
        manifest,
        manifest_bytes: manifest_bytes.into(),
        code,
        generated,
        excluded,
        notable_exclusions: Vec::new(),
        warnings,
    })
}

/// The manifest entries for the selected files. Hashes the files, and updates the hash cache.
fn build_entries(root: &Path, selected: &[SelectedEntry]) -> Result<Vec<Entry>, Error> {
    let mut cache = HashCache::load(hash_cache::cache_path_for(root));
    let mut entries = Vec::new();
    for SelectedEntry { path, metadata, .. } in selected {
        let absolute_path = root.join(path);
        let path_bytes = path.as_os_str().as_bytes();
        let read_error = |error| unreadable_error(&absolute_path, &error);
        let kind = if metadata.is_dir() {
            EntryKind::Directory
        } else if metadata.is_symlink() {
            EntryKind::Link(
                std::fs::read_link(&absolute_path).map_err(read_error)?.into_os_string().into_vec(),
            )
        } else {
            let content = cache
                .get_or_hash(path_bytes, metadata, || hash_file(&absolute_path))
                .map_err(read_error)?;
            EntryKind::File { content, executable: is_executable(metadata) }
        };
        entries.push(Entry { path: path_bytes.to_vec(), kind });
    }
    cache.save();
    Ok(entries)
}

fn is_executable(metadata: &std::fs::Metadata) -> bool {
    metadata.permissions().mode() & 0o111 != 0
}

/// Makes each symlink to an uploaded path point to the job's own copy of it. Returns warnings about
/// the other symlinks, which stay as they are.
fn redirect_links(root: &Path, entries: &mut [Entry], selection: &Selection) -> Vec<String> {
    let is_uploaded = |target: &PathBuf| {
        !selection.excluded.iter().any(|exclusion| target.starts_with(&exclusion.path))
            || selection.selected.iter().any(|entry| entry.path == *target)
    };
    let mut warnings = Vec::new();
    for (entry, SelectedEntry { path, .. }) in entries.iter_mut().zip(&selection.selected) {
        let EntryKind::Link(bytes) = &mut entry.kind else { continue };
        let original = Path::new(std::ffi::OsStr::from_bytes(bytes));
        let target = match resolve_link_target(path, original) {
            Some(_) => Some(original.to_path_buf()),
            None => relative_target(root, path, original),
        };
        let leads_to_upload =
            |target: &PathBuf| resolve_link_target(path, target).filter(is_uploaded).is_some();
        match target.filter(leads_to_upload) {
            Some(target) => *bytes = target.into_os_string().into_vec(),
            None => warnings.push(format!(
                "code: {} links to {}, which is not uploaded",
                path.display(),
                original.display()
            )),
        }
    }
    warnings
}

/// Rewrites the `target` of a link so that it stays below `root`; `None` if it ends elsewhere. Only
/// the part up to `root` is resolved: it may have other symlinks, and the rest need not exist.
fn relative_target(root: &Path, link_path: &Path, target: &Path) -> Option<PathBuf> {
    let directory = link_path.parent()?;
    let target = root.join(directory).join(target);
    let ancestors: Vec<&Path> = target.ancestors().collect();
    ancestors.into_iter().rev().find_map(|ancestor| {
        let rest = target.strip_prefix(ancestor).ok()?;
        let start = ancestor.canonicalize().ok().filter(|start| start.starts_with(root))?;
        let may_leave_root = rest.components().any(|part| part == Component::ParentDir);
        make_target_relative(root, directory, &start.join(rest)).filter(|_| !may_leave_root)
    })
}

/// Enforces the limits on the number and total size of files, before any file is read.
fn check_limits(root: &Path, selected: &[SelectedEntry]) -> Result<(), Error> {
    let file_len =
        |entry: &SelectedEntry| if entry.metadata.is_file() { entry.metadata.len() } else { 0 };
    let total_bytes = selected.iter().map(file_len).fold(0, u64::saturating_add);
    if selected.len() <= CODE_FILES_MAX && total_bytes <= CODE_BYTES_MAX {
        return Ok(());
    }
    let exceeds_byte_limit = total_bytes > CODE_BYTES_MAX;
    // Group the entries by their first two path components. A group's weight is its size if the
    // byte limit is exceeded, and otherwise its number of entries.
    let mut weights: BTreeMap<PathBuf, u64> = BTreeMap::new();
    for entry in selected {
        let weight = if exceeds_byte_limit { file_len(entry) } else { 1 };
        *weights.entry(entry.path.components().take(2).collect()).or_default() += weight;
    }
    let mut weights: Vec<(PathBuf, u64)> = weights.into_iter().collect();
    weights.sort_by_key(|(_, weight)| std::cmp::Reverse(*weight));
    let format_line = |(path, weight): &(PathBuf, u64)| {
        if exceeds_byte_limit {
            format!("\n  {} {}", text::bytes(*weight), path.display())
        } else {
            format!("\n  {weight} files {}", path.display())
        }
    };
    let largest_paths: String = weights.iter().take(LARGEST_PATHS_SHOWN).map(format_line).collect();
    let message = format!(
        "code: {} has {} files with {}; the limit is {CODE_FILES_MAX} files with {}. \
         The largest parts:{largest_paths}",
        root.display(),
        selected.len(),
        text::bytes(total_bytes),
        text::bytes(CODE_BYTES_MAX),
    );
    let fix = format!(
        "exclude files that the job does not need in {YARDIGNORE}; upload a dataset or a model \
         with `yard data put NAME PATH`, exclude it too, and pass it with --data NAME"
    );
    Err(Error::invalid(message, fix))
}

/// Converts `raw_target`, the path stored in a symlink, to a path that is relative to the uploaded
/// directory. `None` if `raw_target` is absolute or leads outside of that directory.
fn resolve_link_target(link_path: &Path, raw_target: &Path) -> Option<PathBuf> {
    let mut target = link_path.parent()?.to_path_buf();
    for component in raw_target.components() {
        match component {
            Component::ParentDir => target.pop().then_some(())?,
            Component::Normal(name) => target.push(name),
            Component::CurDir => {}
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(target)
}

#[cfg(test)]
mod tests;
