//! Reads the items of the job's `batch.items`, each as JSON. The source is a directory, a glob
//! pattern, or a manifest: a file that lists the items.

use super::glob::{GlobScan, WILDCARDS};
use super::variables::PathVariables;
use super::{error_context, io_error, report_warning};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use yard_text::item_manifest::{ManifestError, ManifestReader};

/// A callback that receives each item as JSON text.
type ItemSink<'a> = dyn FnMut(&str) -> io::Result<()> + 'a;

/// Passes each item of `batch.items` to `on_item`. `unexpanded_source` is the value of
/// `batch.items`, which may start with a variable such as `${YARD_INPUT_DATA}`. Files in the job's
/// own `output_dir` are not items.
pub(super) fn read_items(
    unexpanded_source: &str,
    output_dir: &Path,
    on_item: &mut ItemSink<'_>,
) -> io::Result<()> {
    let variables = PathVariables::from_environment();
    let source = &*variables.expand_source(unexpanded_source)?;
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
    // `**` matches only directories, so add a component that matches the files in them.
    if pattern.last() == Some(&"**") {
        pattern.push("*");
    }
    let on_match = &mut |path: &Path| {
        on_item(&variables.item_for_file(unexpanded_source, &path.to_string_lossy()))
    };
    let mut glob = GlobScan {
        components: pattern,
        excluded_dir: fs::canonicalize(output_dir)?,
        skipped_count: 0,
        on_match,
    };
    // The entries of the base directory are matched against the pattern's first component.
    let first_component_only = BTreeSet::from([0]);
    glob.scan_directory(Path::new(base_dir), first_component_only)?;
    if glob.skipped_count > 0 {
        let warning =
            format!("batch.items: skipped {} hidden entries or special files", glob.skipped_count);
        report_warning(&warning);
    }
    Ok(())
}

fn read_manifest(path: &Path, on_item: &mut ItemSink<'_>) -> io::Result<()> {
    let describe = |ManifestError { problem, fix }| {
        io_error(format!("batch.items, {}: {problem}; {fix}", path.display()))
    };
    let file = File::open(path).map_err(error_context("read", path))?;
    let mut reader = ManifestReader::new(&path.to_string_lossy(), file).map_err(describe)?;
    while let Some(item) = reader.next_item().map_err(describe)? {
        on_item(&item)?;
    }
    for warning in reader.warnings() {
        report_warning(&format!("batch.items: {warning}"));
    }
    Ok(())
}
