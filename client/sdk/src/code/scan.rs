//! Builds the manifest of the files that are uploaded with a job.

use super::credentials;
use super::git::Revision;
use super::hash_cache::{self, HashCache};
use super::ignore_file::YARDIGNORE;
use super::select::{Excluded, SelectedEntry, Selection, select, unreadable};
use crate::error::Error;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;
use yard_common::limits::{CODE_BYTES_MAX, CODE_FILES_MAX, CODE_LIST_BYTES_MAX};
use yard_present::text;
use yard_proto::v1::CodeRef;
use yard_runtime::archive::{Content, Entry, Kind, Manifest, hash_file};
use yard_runtime::digest::Sha256;

/// How much longer than the scan git may take to name the revision.
const REVISION_TIMEOUT: Duration = Duration::from_millis(200);
/// Paths that are named when a limit is exceeded.
const NAMED: usize = 10;

/// Files that `yard` adds to an upload, by their path in it.
pub type GeneratedFiles = BTreeMap<PathBuf, Vec<u8>>;

/// The files that are uploaded with a job.
#[derive(Clone, Debug)]
pub struct CodeBundle {
    /// Empty if all files are generated.
    pub root: PathBuf,
    /// Every file, directory and symlink, with the hash of each file.
    pub manifest: Manifest,
    /// The manifest as it is sent.
    pub(crate) list: Bytes,
    /// The hash, size and revision by which a submission refers to it.
    pub code: CodeRef,
    pub(crate) generated: GeneratedFiles,
    /// The files that are left out.
    pub excluded: Vec<Excluded>,
    /// Likely mistakes, such as files that look like credentials.
    pub warnings: Vec<String>,
}

/// Lists and hashes the files of a directory, and adds generated files to them.
///
/// # Errors
/// If the directory is unreadable, has no files to upload, or exceeds a limit.
pub fn scan(root: &Path, generated: &GeneratedFiles) -> Result<CodeBundle, Error> {
    let local = |error: std::io::Error| {
        let message = format!("code: {}: {error}", root.display());
        Error::invalid(message, "give a local directory: --code DIR")
    };
    let root = root.canonicalize().map_err(local)?;
    std::fs::read_dir(&root).map_err(local)?;
    let revision = Revision::start(&root);
    let selection = select(&root)?;
    if selection.selected.is_empty() {
        let message = format!("code: {} has no files to upload", root.display());
        let fix = format!("if they are ignored, include them in {YARDIGNORE}: !train.py");
        return Err(Error::invalid(message, fix));
    }
    check(&root, &selection.selected)?;
    let entries = entries(&root, &selection.selected)?;
    let links = link_warnings(&entries, &selection);
    let Selection { selected, excluded, mut warnings } = selection;
    warnings.extend(links.into_iter().chain(credentials::warning(&root, &selected)));
    let mut bundle = CodeBundle { excluded, warnings, ..build_bundle(root, entries, generated)? };
    let omits_tracked = bundle.excluded.iter().any(|one| one.tracked);
    let finish = |it: Revision| it.finish(&bundle.manifest, omits_tracked, REVISION_TIMEOUT);
    bundle.code.revision = revision.and_then(finish).unwrap_or_default();
    Ok(bundle)
}

/// An upload of these entries of `root` and of generated files.
pub(crate) fn build_bundle(
    root: PathBuf,
    mut entries: Vec<Entry>,
    generated: &GeneratedFiles,
) -> Result<CodeBundle, Error> {
    let entry = |path: &Path, kind| Entry { path: path.as_os_str().as_bytes().to_vec(), kind };
    let mut directories: Vec<&Path> = generated.keys().filter_map(|path| path.parent()).collect();
    directories.dedup();
    entries.extend(directories.into_iter().map(|path| entry(path, Kind::Directory)));
    for (path, bytes) in generated {
        let mut hash = Sha256::default();
        hash.update(bytes);
        let content = Content { sha256: hash.finish(), len: bytes.len() as u64 };
        entries.push(entry(path, Kind::File { content, executable: false }));
    }
    let manifest = Manifest::new(entries).map_err(|error| Error::local(&error, ""))?;
    let list = manifest.to_bytes();
    if list.len() > CODE_LIST_BYTES_MAX {
        let message = format!("code: the file names in {} are too long", root.display());
        return Err(Error::invalid(message, format!("exclude some files in {YARDIGNORE}")));
    }
    let code = CodeRef {
        tree: Manifest::hash_of(&list).to_vec().into(),
        bytes: manifest.bytes(),
        files: u32::try_from(manifest.entries().len()).unwrap_or(u32::MAX),
        revision: String::new(),
    };
    let generated = generated.clone();
    let excluded = Vec::new();
    let warnings = Vec::new();
    Ok(CodeBundle { root, manifest, list: list.into(), code, generated, excluded, warnings })
}

fn entries(root: &Path, selected: &[SelectedEntry]) -> Result<Vec<Entry>, Error> {
    let mut cache = HashCache::load(hash_cache::path_for(root));
    let mut entries = Vec::new();
    for SelectedEntry { path, metadata, .. } in selected {
        let at = root.join(path);
        let name = path.as_os_str().as_bytes();
        let failed = |error| unreadable(&at, &error);
        let kind = if metadata.is_dir() {
            Kind::Directory
        } else if metadata.is_symlink() {
            Kind::Link(std::fs::read_link(&at).map_err(failed)?.into_os_string().into_vec())
        } else {
            let content = cache.content(name, metadata, || hash_file(&at)).map_err(failed)?;
            Kind::File { content, executable: metadata.permissions().mode() & 0o111 != 0 }
        };
        entries.push(Entry { path: name.to_vec(), kind });
    }
    cache.save();
    Ok(entries)
}

/// Warnings about symlinks whose target is not uploaded.
fn link_warnings(entries: &[Entry], selection: &Selection) -> Vec<String> {
    let warning = |(entry, SelectedEntry { path, .. }): (&Entry, &SelectedEntry)| {
        let Kind::Link(to) = &entry.kind else { return None };
        let to = Path::new(std::ffi::OsStr::from_bytes(to));
        let is_excluded = |target: PathBuf| {
            selection.excluded.iter().any(|one| !one.partial && target.starts_with(&one.path))
        };
        target(path, to).is_none_or(is_excluded).then(|| {
            format!("code: {} links to {}, which is not uploaded", path.display(), to.display())
        })
    };
    entries.iter().zip(&selection.selected).filter_map(warning).collect()
}

/// Enforces the limits before any file is read.
fn check(root: &Path, selected: &[SelectedEntry]) -> Result<(), Error> {
    let len = |one: &SelectedEntry| if one.metadata.is_file() { one.metadata.len() } else { 0 };
    let bytes = selected.iter().map(len).fold(0, u64::saturating_add);
    if selected.len() <= CODE_FILES_MAX && bytes <= CODE_BYTES_MAX {
        return Ok(());
    }
    let by_bytes = bytes > CODE_BYTES_MAX;
    let mut sizes: BTreeMap<PathBuf, u64> = BTreeMap::new();
    for one in selected {
        let weight = if by_bytes { len(one) } else { 1 };
        *sizes.entry(one.path.components().take(2).collect()).or_default() += weight;
    }
    let mut sizes: Vec<(PathBuf, u64)> = sizes.into_iter().collect();
    sizes.sort_by_key(|(_, size)| std::cmp::Reverse(*size));
    let line = |(path, size): &(PathBuf, u64)| {
        if by_bytes {
            format!("\n  {} {}", text::bytes(*size), path.display())
        } else {
            format!("\n  {size} files {}", path.display())
        }
    };
    let largest: String = sizes.iter().take(NAMED).map(line).collect();
    let message = format!(
        "code: {} has {} files with {}; the limit is {CODE_FILES_MAX} files with {}. \
         The largest parts:{largest}",
        root.display(),
        selected.len(),
        text::bytes(bytes),
        text::bytes(CODE_BYTES_MAX),
    );
    let fix = format!("exclude files that the job does not need in {YARDIGNORE}");
    Err(Error::invalid(message, fix))
}

/// The target of a symlink, relative to the uploaded directory; none: it is outside.
fn target(link: &Path, to: &Path) -> Option<PathBuf> {
    let mut target = link.parent()?.to_path_buf();
    for part in to.components() {
        match part {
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
