//! Where a job can leave undeclared files outside its working directory, and which paths hold no
//! results.

use super::namespaces::TEMP_DIRECTORIES;
use super::path_outputs::path_in_image;
use crate::launch::{
    CACHE_VARIABLES, CHECKPOINT_REQUEST_FILES, LOCAL_STORE_DIR, PRIVATE_TMPDIR, Sandbox,
};
use std::path::Path;
use yard_agent_base::shim_dir::JOB_INPUTS_DIR;
use yard_agent_data::outputs::{BaseDirectory, OtherDirectory, PathInBase};
use yard_common::spec::task_paths::{
    HOME_ENTRY_PREFIX, IMAGE_ENTRY_PREFIX, INPUTS_ENTRY_PREFIX, TMP_ENTRY_PREFIX,
};

/// How many entries of an image's `PATH` are checked for installed software.
const SEARCH_PATH_ENTRIES_MAX: usize = 32;

/// The job's private `/tmp`, its image and the home directory there, and its downloaded inputs.
pub(super) fn other_directories(sandbox: &Sandbox) -> Vec<OtherDirectory> {
    let is_root =
        sandbox.launch.image.as_ref().is_some_and(|it| it.runs_as_root && !it.mounts_home);
    let home = if is_root { "/root" } else { &sandbox.account.home };
    let home = job_variable(sandbox, "HOME").unwrap_or(home);
    let has_inputs = sandbox.shim_dir.join(JOB_INPUTS_DIR).exists();
    let directories = [
        (locate(sandbox, "/tmp"), TMP_ENTRY_PREFIX),
        (locate(sandbox, "/"), IMAGE_ENTRY_PREFIX),
        (sandbox.container.as_ref().and_then(|_| locate(sandbox, home)), HOME_ENTRY_PREFIX),
        (has_inputs.then(|| in_base(BaseDirectory::Inputs, "")), INPUTS_ENTRY_PREFIX),
    ];
    let to_directory = |(location, prefix): (Option<PathInBase>, &str)| {
        Some(OtherDirectory { location: location?, entry_prefix: prefix.into() })
    };
    directories.into_iter().filter_map(to_directory).collect()
}

/// The job's `TMPDIR`, the caches that it has configured, the shim's own files in the scratch
/// directory, and the directories to which packages are installed in the image.
pub(super) fn skipped_paths(sandbox: &Sandbox) -> Vec<PathInBase> {
    let image_variable = |name: &str| {
        let mut variables = sandbox.container.iter().flat_map(|container| &container.config.env);
        variables.rfind(|(key, _)| key == name).map(|(_, value)| value.as_str())
    };
    let configured_paths = (CACHE_VARIABLES.into_iter())
        .filter_map(|name| job_variable(sandbox, name).or_else(|| image_variable(name)))
        .filter(|path| path.len() <= yard_common::limits::FILE_PATH_BYTES_MAX)
        .chain(job_variable(sandbox, "TMPDIR"))
        .chain([PRIVATE_TMPDIR]);
    let mut paths: Vec<_> = configured_paths.filter_map(|path| locate(sandbox, path)).collect();
    let own_files = CHECKPOINT_REQUEST_FILES.into_iter().chain([LOCAL_STORE_DIR, "tmp"]);
    paths.extend(own_files.map(|name| in_base(BaseDirectory::Scratch, name)));
    let Some(container) = &sandbox.container else { return paths };
    let search_path = image_variable("PATH").unwrap_or_default().split(':').map(Path::new);
    for bin in search_path.filter(|path| path.ends_with("bin")).take(SEARCH_PATH_ENTRIES_MAX) {
        let found = [bin, &bin.with_file_name("lib")]
            .map(|directory| path_in_image(&container.root.directory, directory));
        let found = found.into_iter().flatten();
        paths.extend(found.map(|path| in_base(BaseDirectory::WritableLayer, path)));
    }
    paths
}

fn job_variable<'a>(sandbox: &'a Sandbox, name: &str) -> Option<&'a str> {
    let variable = sandbox.launch.env.iter().rfind(|variable| *variable.name == *name);
    variable.map(|variable| &*variable.value)
}

/// Where an absolute path of the job is stored, if that is in its private `/tmp` or in its image.
/// The path need not exist yet.
fn locate(sandbox: &Sandbox, path: &str) -> Option<PathInBase> {
    let path = Path::new(path);
    if let Some(rest) = TEMP_DIRECTORIES.iter().find_map(|tmp| path.strip_prefix(tmp).ok()) {
        let path = Path::new("tmp").join(rest);
        return sandbox.has_private_tmp.then(|| in_base(BaseDirectory::Scratch, path));
    }
    let root = &sandbox.container.as_ref()?.root.directory;
    let path = path_in_image(root, path).or_else(|| Some(path.strip_prefix("/").ok()?.into()))?;
    Some(in_base(BaseDirectory::WritableLayer, path))
}

fn in_base(base: BaseDirectory, path: impl AsRef<Path>) -> PathInBase {
    let path = path.as_ref().components().as_path();
    PathInBase { base, path: path.to_string_lossy().into_owned() }
}
