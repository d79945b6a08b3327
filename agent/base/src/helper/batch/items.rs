//! Reads the items of the job's `batch.items`, each as JSON. The source is a directory, a glob
//! pattern, or a manifest: a file with one item per line.

use super::glob::{GlobScan, WILDCARDS};
use super::variables::PathVariables;
use super::{error_context, excerpt, io_error, json, report_warning};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

const ITEM_BYTES_MAX: u64 = 1 << 20;

/// A callback that receives each item as JSON text.
type ItemSink<'a> = dyn FnMut(&str) -> io::Result<()> + 'a;

/// Passes each item of `batch.items` to `on_item`. Files in the job's own `output_dir` are not
/// items.
pub(super) fn read_items(
    portable_source: &str,
    output_dir: &Path,
    on_item: &mut ItemSink<'_>,
) -> io::Result<()> {
    let variables = PathVariables::from_environment();
    let source = &*variables.expand_source(portable_source)?;
    let (base_dir, mut pattern) = match (fs::metadata(source), source.find(WILDCARDS)) {
        (Ok(metadata), _) if !metadata.is_dir() => {
            return read_manifest(Path::new(source), on_item);
        }
        (Ok(_), _) => (source, vec!["**"]),
        (Err(_), Some(wildcard_index)) => {
            // The scan starts in the last directory before the first wildcard.
            let base_len = source[..wildcard_index].rfind('/').map_or(0, |slash| slash + 1);
            let (base_dir, pattern) = source.split_at(base_len);
            (base_dir, pattern.split('/').filter(|component| !component.is_empty()).collect())
        }
        (Err(cause), None) => {
            return Err(io_error(format!(
                "cannot read batch.items, {source}: {cause}; use an absolute path on a volume or \
                 share, a path in the job's code, or $YARD_INPUT_<ID>/PATH"
            )));
        }
    };
    if pattern.last() == Some(&"**") {
        pattern.push("*");
    }
    let on_match = &mut |path: &Path| {
        on_item(&variables.item_for_file(portable_source, &path.to_string_lossy()))
    };
    let mut glob = GlobScan {
        components: pattern,
        excluded_dir: fs::canonicalize(output_dir)?,
        skipped_count: 0,
        on_match,
    };
    // The entries of the base directory are matched against the pattern's first component.
    let component_indexes = [0].into();
    glob.scan_directory(Path::new(base_dir), component_indexes)?;
    if glob.skipped_count > 0 {
        let warning = format!(
            "batch.items: skipped {} hidden entries, special files or symlinks to directories",
            glob.skipped_count
        );
        report_warning(&warning);
    }
    Ok(())
}

fn read_manifest(path: &Path, on_item: &mut ItemSink<'_>) -> io::Result<()> {
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    let manifest_error =
        |problem: String| io_error(format!("batch.items, {}: {problem}", path.display()));
    if ["csv", "tsv", "json", "parquet", "gz", "zst", "zip"].contains(&&*extension) {
        return Err(manifest_error(format!(
            "a manifest cannot be a .{extension} file; convert it to .jsonl, or to .txt with one \
             item per line"
        )));
    }
    let mut reader = BufReader::new(File::open(path).map_err(error_context("read", path))?);
    let mut bytes = Vec::new();
    for line_number in 1..u64::MAX {
        bytes.clear();
        let read_result = (&mut reader).take(ITEM_BYTES_MAX + 1).read_until(b'\n', &mut bytes);
        match read_result.map_err(error_context("read", path))? as u64 {
            0 => break,
            1..=ITEM_BYTES_MAX => {}
            _ => {
                return Err(manifest_error(format!(
                    "line {line_number} exceeds 1 MiB; list paths instead"
                )));
            }
        }
        let line = str::from_utf8(&bytes).ok().filter(|line| !line.contains('\0'));
        let line = line.ok_or_else(|| {
            manifest_error(format!("line {line_number} is not UTF-8; convert the file"))
        })?;
        let byte_order_mark = '\u{feff}';
        let line = line.trim_start_matches(byte_order_mark).trim_end_matches(['\r', '\n']);
        let is_valid_json = || json::parse_top_level_parts(line).is_some();
        if line.trim().is_empty() {
            continue;
        } else if !["jsonl", "ndjson"].contains(&&*extension) {
            on_item(&json::quote(line))?;
        } else if is_valid_json() {
            on_item(&line.replace('\r', " "))?;
        } else {
            return Err(manifest_error(format!(
                "line {line_number} is not valid JSON: {}",
                excerpt(line)
            )));
        }
    }
    Ok(())
}
