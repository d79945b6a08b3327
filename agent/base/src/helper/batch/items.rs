//! Reads the items that `batch.items` names, each as JSON.

use super::glob::{Glob, WILDCARDS};
use super::{cannot, error, excerpt, json, warn};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

const ITEM_BYTES_MAX: u64 = 1 << 20;

type Sink<'a> = dyn FnMut(&str) -> io::Result<()> + 'a;

/// Passes each item to `add`. The job's own `output` directory has no items.
pub(super) fn read(source: &str, output: &Path, add: &mut Sink<'_>) -> io::Result<()> {
    let (base, mut pattern) = match (fs::metadata(source), source.find(WILDCARDS)) {
        (Ok(metadata), _) if !metadata.is_dir() => return read_manifest(Path::new(source), add),
        (Ok(_), _) => (source, vec!["**"]),
        (Err(_), Some(wildcard)) => {
            let (base, pattern) =
                source.split_at(source[..wildcard].rfind('/').map_or(0, |slash| slash + 1));
            (base, pattern.split('/').filter(|part| !part.is_empty()).collect())
        }
        (Err(cause), None) => {
            return Err(error(format!(
                "cannot read batch.items, {source}: {cause}; use an absolute path on a volume or \
                 share, or a path in the job's code"
            )));
        }
    };
    if pattern.last() == Some(&"**") {
        pattern.push("*");
    }
    let on_match = &mut |path: &Path| add(&json::quote(&path.to_string_lossy()));
    let mut glob = Glob { pattern, excluded: fs::canonicalize(output)?, skipped: 0, on_match };
    glob.search(Path::new(base), [0].into())?;
    if glob.skipped > 0 {
        let report = format!(
            "batch.items: skipped {} hidden entries, special files or symlinks to directories",
            glob.skipped
        );
        warn(&report);
    }
    Ok(())
}

fn read_manifest(path: &Path, add: &mut Sink<'_>) -> io::Result<()> {
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    let invalid = |problem: String| error(format!("batch.items, {}: {problem}", path.display()));
    if ["csv", "tsv", "json", "parquet", "gz", "zst", "zip"].contains(&&*extension) {
        return Err(invalid(format!(
            "a manifest cannot be a .{extension} file; convert it to .jsonl, or to .txt with one \
             item per line"
        )));
    }
    let mut reader = BufReader::new(File::open(path).map_err(cannot("read", path))?);
    let mut bytes = Vec::new();
    for number in 1..u64::MAX {
        bytes.clear();
        let len = (&mut reader).take(ITEM_BYTES_MAX + 1).read_until(b'\n', &mut bytes);
        match len.map_err(cannot("read", path))? as u64 {
            0 => break,
            1..=ITEM_BYTES_MAX => {}
            _ => return Err(invalid(format!("line {number} exceeds 1 MiB; list paths instead"))),
        }
        let line = str::from_utf8(&bytes).ok().filter(|line| !line.contains('\0'));
        let line =
            line.ok_or_else(|| invalid(format!("line {number} is not UTF-8; convert the file")))?;
        let line = line.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
        if line.trim().is_empty() {
            continue;
        } else if !["jsonl", "ndjson"].contains(&&*extension) {
            add(&json::quote(line))?;
        } else if json::parts(line).is_some() {
            add(&line.replace('\r', " "))?;
        } else {
            return Err(invalid(format!("line {number} is not valid JSON: {}", excerpt(line))));
        }
    }
    Ok(())
}
