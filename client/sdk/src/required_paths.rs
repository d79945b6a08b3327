//! Refuses a job that would fail on its nodes, because its upload lacks a path that the job names.

use crate::batch_manifest::path_in_upload;
use crate::code::{CodeBundle, UploadRecord};
use crate::error::Error;
use crate::submit_context::normalize_lexically;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Command;
use yard_runtime::archive::{Entry, EntryKind};

/// Checks the paths that `spec` expects in its code.
///
/// # Errors
/// For the first path that is missing.
pub(crate) fn check(spec: &JobSpec, bundle: &CodeBundle) -> Result<(), Error> {
    let record = UploadRecord::of(bundle);
    for (field, path) in required_paths(spec) {
        let path = normalize_lexically(&path);
        let provides_path = |entry: &Entry| {
            let uploaded = Path::new(OsStr::from_bytes(&entry.path));
            // Only the node can follow a symlink.
            uploaded == path
                || matches!(entry.kind, EntryKind::Link(_)) && path.starts_with(uploaded)
        };
        let is_in_code = path.is_relative() && path.file_name().is_some();
        if !is_in_code || bundle.manifest.entries().iter().any(provides_path) {
            continue;
        }
        if let Some(hint) = record.explain(&path) {
            return Err(Error::invalid(format!("{field}: {}", hint.message), hint.fix));
        }
        // A launcher or an image's entrypoint may not read the first argument as a path.
        if field != "command" {
            let message = format!("{field}: {} is not among the uploaded files", path.display());
            return Err(Error::invalid(message, "give its path relative to the job's code"));
        }
    }
    Ok(())
}

/// The paths that must exist before the ranks start, each with its field. Relative ones are in the
/// job's code.
fn required_paths(spec: &JobSpec) -> Vec<(String, PathBuf)> {
    let workdir = Path::new(spec.workdir.as_ref().map_or("", |path| path.as_str()));
    let mut paths = vec![("workdir".to_string(), workdir.to_path_buf())];
    for (id, input) in &spec.inputs {
        let is_mounted = spec.mounts.iter().any(|mount| mount.covers(input.path_text()));
        // The coordinator refuses a URL, and lists the forms that an input can have.
        let is_path = input.producer().is_none() && !input.path_text().contains("://");
        if !input.optional && !is_mounted && input.job.is_none() && is_path {
            paths.push((format!("inputs.{id}"), input.path_text().into()));
        }
    }
    // The other paths are needed only after `prepare`, which may create them.
    if spec.prepare.is_some() {
        return paths;
    }
    if let Some(Command::Exec(words)) = &spec.command {
        let program = words.first().map(|word| word.as_str());
        let program = program.filter(|word| word.contains('/'));
        paths.extend(program.map(|program| ("command".into(), workdir.join(program))));
    }
    // The check of its input covers a manifest in an input.
    let batch = spec.batch.as_ref().filter(|batch| !batch.items.as_str().contains("YARD_INPUT_"));
    if let Some(items) = batch.and_then(|batch| path_in_upload(spec, batch)) {
        let is_literal = |part: &&OsStr| !part.to_string_lossy().contains(['*', '?', '[', '$']);
        paths.push(("batch.items".into(), items.iter().take_while(is_literal).collect()));
    }
    paths
}
