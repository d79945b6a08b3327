//! `diff`: compares the specs, code, packages, images and results of two jobs.

use crate::args::DiffArgs;
use crate::failure::Failure;
use crate::output::{put, say};
use crate::session::Session;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use yard_present::output::Format;
use yard_present::view::diff::{self, Difference, Side};
use yard_runtime::digest::{Hash, Sha256};
use yard_sdk::inspect::side;

/// A larger file gets no patch.
const PATCH_BYTES_MAX: u64 = 1 << 20;

pub(crate) async fn diff(session: &Session, args: &DiffArgs) -> Result<u8, Failure> {
    let sides = [side(session, &args.first).await?, side(session, &args.second).await?];
    let mut differences = diff::compare(&sides);
    let code = sides[0].details.code.as_ref().zip(sides[1].details.code.as_ref());
    if !args.no_code && code.is_some_and(|(a, b)| a.tree != b.tree) {
        match compare_code(session, &sides).await {
            Ok(files) => differences.extend(files),
            Err(failure) => say(&format!("warning: cannot compare the files: {}", failure.message)),
        }
    }
    let is_table = matches!(session.format, Format::Table | Format::Wide);
    session.list(&diff::listing(&sides, &differences, is_table))?;
    if is_table {
        put(&diff::patches(&differences))?;
    }
    if differences.is_empty() {
        say("no differences");
    }
    Ok(0)
}

async fn compare_code(session: &Session, sides: &[Side; 2]) -> Result<Vec<Difference>, Failure> {
    let failed = |error: io::Error| Failure::local(&error, "");
    let private = fs::Permissions::from_mode(0o700);
    let directory = tempfile::Builder::new().permissions(private).tempdir().map_err(failed)?;
    let roots = ["a", "b"].map(|name| directory.path().join(name));
    for (job, root) in sides.iter().filter_map(|side| side.details.job.as_ref()).zip(&roots) {
        session.job(&job.id.to_string()).await?.download("code", root).await?;
    }
    let a = list(&roots[0]).map_err(failed)?;
    let b = list(&roots[1]).map_err(failed)?;
    let difference = |path: &PathBuf| {
        let entries = [a.get(path), b.get(path)];
        let text = |at: usize| match entries[at] {
            None => Some(String::new()),
            Some(Entry::Link(target)) => Some(format!("symlink to {}\n", target.display())),
            Some(Entry::File { bytes: ..=PATCH_BYTES_MAX, .. }) => {
                fs::read_to_string(roots[at].join(path)).ok().filter(|it| !it.contains('\0'))
            }
            Some(Entry::File { .. }) => None,
        };
        let size = |entry: &Entry| if let Entry::File { bytes, .. } = entry { *bytes } else { 0 };
        Difference::of_file(
            &path.to_string_lossy(),
            entries.map(|it| it.map(size)),
            text(0).zip(text(1)).map(Into::into),
        )
    };
    let changed: BTreeSet<&PathBuf> =
        a.keys().chain(b.keys()).filter(|path| a.get(*path) != b.get(*path)).collect();
    Ok(changed.into_iter().map(difference).collect())
}

#[derive(PartialEq)]
enum Entry {
    File { bytes: u64, mode: u32, hash: Hash },
    Link(PathBuf),
}

fn list(root: &Path) -> io::Result<BTreeMap<PathBuf, Entry>> {
    let mut found = BTreeMap::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                directories.push(path);
            } else if metadata.is_symlink() {
                found.insert(path, Entry::Link(fs::read_link(entry.path())?));
            } else {
                let bytes = metadata.len();
                let mode = metadata.permissions().mode();
                found.insert(path, Entry::File { bytes, mode, hash: hash(&entry.path())? });
            }
        }
    }
    Ok(found)
}

fn hash(path: &Path) -> io::Result<Hash> {
    let mut file = BufReader::new(File::open(path)?);
    let mut hash = Sha256::default();
    while let len @ 1.. = file.fill_buf()?.len() {
        hash.update(file.buffer());
        file.consume(len);
    }
    Ok(hash.finish())
}
