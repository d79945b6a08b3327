//! Checks the manifest of a batch scoring job before submission, so that the job does not wait for
//! a node only to fail there. The *manifest* is the file that `batch.items` names, and that lists
//! the items to score.

use crate::code::GeneratedFiles;
use crate::error::Error;
use std::fs::File;
use std::io::Read;
use std::path::{Component, Path, PathBuf};
use yard_common::item_manifest::{ManifestError, ManifestFormat, ManifestReader};
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_common::spec::placeholder::INPUT_PREFIX;

/// Reads the job's manifest, and returns warnings about its items. If the manifest is not among the
/// uploaded files, only its extension is checked.
///
/// # Errors
/// If the job's workers would be unable to read the manifest.
pub(crate) fn check(
    spec: &JobSpec,
    code_root: Option<&Path>,
    generated_files: &GeneratedFiles,
) -> Result<Vec<String>, Error> {
    let Some(batch) = spec.batch.as_ref().filter(|batch| batch.may_have_manifest()) else {
        return Ok(Vec::new());
    };
    let items_path = batch.items.as_str();
    let uploaded_path = path_in_upload(spec, batch).filter(|_| spec.code.is_some());
    // The extension determines the format. Prefer the resolved path, because `items_path` may be
    // just the variable of a single-file input, and then has no extension.
    let name = uploaded_path.as_deref().and_then(Path::to_str).unwrap_or(items_path);
    let generated_file = uploaded_path.as_ref().and_then(|path| generated_files.get(path));
    let local_path = code_root.zip(uploaded_path.as_ref()).map(|(root, path)| root.join(path));
    let local_file = local_path.as_ref().filter(|path| path.is_file()).map(File::open);
    let path_on_this_host = local_path.as_deref().unwrap_or(Path::new(items_path));
    let read_result = match (generated_file, local_file) {
        (Some(bytes), _) => read_all(name, &bytes[..]),
        (None, Some(Ok(file))) => read_all(name, file),
        _ if path_on_this_host.is_dir() => Ok(Vec::new()),
        // Spark writes directories whose names end in `.parquet`. This path may be such a directory
        // on the nodes, so it causes only a warning.
        _ if !path_on_this_host.exists() && name.ends_with(".parquet") => Ok(vec![format!(
            "{items_path} must be a directory, whose files are the items; end the path with /, or \
             pass a Parquet file to yard.score in Python"
        )]),
        _ => {
            return ManifestFormat::of(name).map(|_| Vec::new()).map_err(|error| {
                let fix = format!("{}; for a directory, end the path with /", error.fix);
                Error::invalid(format!("batch.items, {items_path}: {}", error.problem), fix)
            });
        }
    };
    match read_result {
        Ok(warnings) => {
            Ok(warnings.iter().map(|warning| format!("batch.items: {warning}")).collect())
        }
        Err(ManifestError { problem, fix }) => {
            Err(Error::invalid(format!("batch.items, {items_path}: {problem}"), fix))
        }
    }
}

/// Reads all items, and returns the warnings about them.
fn read_all(name: &str, source: impl Read) -> Result<Vec<String>, ManifestError> {
    let mut reader = ManifestReader::new(name, source)?;
    while reader.next_item()?.is_some() {}
    Ok(reader.warnings())
}

/// The path of `batch.items` relative to the uploaded directory; `None` if it is outside of that
/// directory.
pub(crate) fn path_in_upload(spec: &JobSpec, batch: &Batch) -> Option<PathBuf> {
    let (base, rest) = match batch.split_items_variable() {
        None => (spec.workdir.as_ref().map_or("", |path| path.as_str()), batch.items.as_str()),
        Some((variable, rest)) => match variable.strip_prefix(INPUT_PREFIX) {
            // The variable is `YARD_CODE_DIR`, the root of the upload.
            None => ("", rest.trim_start_matches('/')),
            Some(uppercase_name) => {
                let (_, input) =
                    spec.inputs.iter().find(|(name, _)| name.upper() == uppercase_name)?;
                // An input that comes from another job or from named data is not part of the
                // upload.
                (
                    input.path.as_ref().filter(|_| input.job.is_none())?.as_str(),
                    rest.trim_start_matches('/'),
                )
            }
        },
    };
    let mut path = PathBuf::new();
    for component in Path::new(base).join(rest).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            Component::ParentDir => path.pop().then_some(())?,
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(path)
}
