//! Finds a model that a job has saved where no snapshot or output preserves it.

use crate::checkpoints::files::layout::{self, file_name, is_temporary};
use crate::checkpoints::files::listing::is_generated;
use crate::checkpoints::files::{integrity, names};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Directories to which programs download their data.
const DATA_DIRECTORIES: [&str; 3] = ["cache", "data", "datasets"];

/// The extensions that only models and training state have, unlike `.npy` or `.pkl`.
const MODEL_EXTENSIONS: [&str; 7] = ["ckpt", "distcp", "keras", "pt", "pth", "safetensors", "tar"];

/// A model file below `workdir` and outside `preserved`, relative to `workdir`, that has changed
/// since `since_wall_ms`.
pub(crate) fn find_model(
    workdir: &Path,
    preserved: &[&Path],
    since_wall_ms: u64,
) -> Option<PathBuf> {
    let is_new_model = |path: &Path| {
        path.symlink_metadata().is_ok_and(|metadata| {
            let changed_ms = metadata.ctime() * 1_000 + metadata.ctime_nsec() / 1_000_000;
            metadata.is_file()
                && u64::try_from(changed_ms).is_ok_and(|at_ms| at_ms >= since_wall_ms)
                && is_model(path)
        })
    };
    let is_searched = |path: &Path| {
        let name = file_name(path);
        !name.starts_with('.')
            && !is_temporary(name)
            && !DATA_DIRECTORIES.contains(&name)
            && !is_generated(name, path)
            && !preserved.iter().any(|root| path.starts_with(root))
    };
    Some(layout::find(workdir, is_searched, is_new_model)?.strip_prefix(workdir).ok()?.into())
}

fn is_model(path: &Path) -> bool {
    let name = file_name(path);
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let has_model_name =
        names::is_state(name) || ["model", "weights"].iter().any(|word| name.contains(word));
    let is_tensorflow = extension.starts_with("data-0");
    is_tensorflow
        || (MODEL_EXTENSIONS.contains(&extension) || has_model_name)
            && integrity::is_model_file(path)
}

/// The value of `checkpoint.path` that preserves a model and the later ones.
pub(crate) fn suggested_path(model: &Path) -> String {
    let name = names::to_text(model.as_os_str());
    match name.split_once('/') {
        Some((directory, _)) if names::slot(directory) == directory => directory.into(),
        Some(_) | None => ".".into(),
    }
}
