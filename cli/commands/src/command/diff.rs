//! `yard diff`: compares the specs, code, packages, images and results of two jobs. Each job is one
//! *side* of the comparison.

use crate::args::DiffArgs;
use crate::failure::Failure;
use crate::output::{print_message, print_to_stdout};
use crate::session::Session;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use yard_present::output::Format;
use yard_present::view::diff::{self, ComparisonSide, Difference};
use yard_runtime::digest::{Hash, Sha256};
use yard_sdk::inspect::read_comparison_side;

/// Files larger than this are reported as changed, but without a patch.
const PATCH_BYTES_MAX: u64 = 1 << 20;

/// Runs `yard diff`.
pub(crate) async fn diff(session: &Session, args: &DiffArgs) -> Result<u8, Failure> {
    let sides = [
        read_comparison_side(session, &args.first).await?,
        read_comparison_side(session, &args.second).await?,
    ];
    let mut differences = diff::compare(&sides);
    let [first, second] = &sides;
    let both_code_refs = first.details.code.as_ref().zip(second.details.code.as_ref());
    // `tree` is the hash that identifies the uploaded files.
    let has_different_code =
        both_code_refs.is_some_and(|(first_code, second_code)| first_code.tree != second_code.tree);
    if !args.no_code && has_different_code {
        match compare_code(session, &sides).await {
            Ok(file_differences) => differences.extend(file_differences),
            Err(failure) => {
                print_message(&format!("warning: cannot compare the files: {}", failure.message))
            }
        }
    }
    let is_table = matches!(session.format, Format::Table | Format::Wide);
    let difference_list = diff::listing(&sides, &differences, is_table);
    session.print_list(&difference_list)?;
    if is_table {
        print_to_stdout(&diff::render_patches(&differences))?;
    }
    if differences.is_empty() {
        print_message("no differences");
    }
    Ok(0)
}

/// Downloads the code of both jobs to a temporary directory, and returns the files that differ.
async fn compare_code(
    session: &Session,
    sides: &[ComparisonSide; 2],
) -> Result<Vec<Difference>, Failure> {
    let to_failure = |error: io::Error| Failure::local(&error, /* fix */ "");
    let owner_only = fs::Permissions::from_mode(0o700);
    let directory =
        tempfile::Builder::new().permissions(owner_only).tempdir().map_err(to_failure)?;
    let roots = ["a", "b"].map(|name| directory.path().join(name));
    for (job, root) in sides.iter().filter_map(|side| side.details.job.as_ref()).zip(&roots) {
        session.without_notices().job(&job.id.to_string()).await?.download("code", root).await?;
    }
    let [first_root, second_root] = &roots;
    let first_files = list_files(first_root).map_err(to_failure)?;
    let second_files = list_files(second_root).map_err(to_failure)?;
    let file_difference = |path: &PathBuf| {
        let first_entry = first_files.get(path);
        let second_entry = second_files.get(path);
        // A missing file counts as empty. A large, binary or unreadable file yields `None`, and
        // gets no patch.
        let text_for_patch = |root: &Path, entry: Option<&FileEntry>| match entry {
            None => Some(String::new()),
            Some(FileEntry::Symlink(target)) => Some(format!("symlink to {}\n", target.display())),
            Some(FileEntry::File { size_bytes: ..=PATCH_BYTES_MAX, .. }) => {
                fs::read_to_string(root.join(path)).ok().filter(|text| !text.contains('\0'))
            }
            Some(FileEntry::File { .. }) => None,
        };
        let size_bytes = |entry: &FileEntry| match entry {
            FileEntry::File { size_bytes, .. } => *size_bytes,
            FileEntry::Symlink(_) => 0,
        };
        let sizes = [first_entry.map(size_bytes), second_entry.map(size_bytes)];
        let first_text = text_for_patch(first_root.as_path(), first_entry);
        let second_text = text_for_patch(second_root.as_path(), second_entry);
        Difference::of_file(
            &path.to_string_lossy(),
            sizes,
            first_text.zip(second_text).map(Into::into),
        )
    };
    let all_paths = first_files.keys().chain(second_files.keys());
    let changed_paths: BTreeSet<&PathBuf> =
        all_paths.filter(|path| first_files.get(*path) != second_files.get(*path)).collect();
    Ok(changed_paths.into_iter().map(file_difference).collect())
}

/// The properties by which a file or symlink is compared.
#[derive(PartialEq)]
enum FileEntry {
    File { size_bytes: u64, mode: u32, hash: Hash },
    Symlink(PathBuf),
}

/// Returns all files and symlinks below `root`, by their relative paths.
fn list_files(root: &Path) -> io::Result<BTreeMap<PathBuf, FileEntry>> {
    let mut files = BTreeMap::new();
    let mut pending_directories = vec![PathBuf::new()];
    while let Some(directory) = pending_directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                pending_directories.push(path);
            } else if metadata.is_symlink() {
                files.insert(path, FileEntry::Symlink(fs::read_link(entry.path())?));
            } else {
                let size_bytes = metadata.len();
                let mode = metadata.permissions().mode();
                files.insert(
                    path,
                    FileEntry::File { size_bytes, mode, hash: hash_file(&entry.path())? },
                );
            }
        }
    }
    Ok(files)
}

fn hash_file(path: &Path) -> io::Result<Hash> {
    let mut file = BufReader::new(File::open(path)?);
    let mut hasher = Sha256::default();
    while let read_len @ 1.. = file.fill_buf()?.len() {
        hasher.update(file.buffer());
        file.consume(read_len);
    }
    Ok(hasher.finish())
}
