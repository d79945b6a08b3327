//! Files that a job has written to a write-back volume, and that are not uploaded yet.
//!
//! rclone keeps a JSON *state file* for each cached file, on the agent's own disk. It records
//! whether the file is *dirty*: not uploaded yet. Only state files are read here: nothing touches
//! the mount, which may hang.

use super::kind::{list_state_files, upload_states_dir};
use super::{BIND_LIST_FILE, BindList, BindSource};
use serde_json::Value;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The uploads that a checkpoint waits for.
#[derive(Debug, Default)]
pub struct PendingUploads {
    /// The files to wait for.
    files: Vec<DirtyFile>,
    /// A file of the checkpoint that the job still has open. rclone uploads a file only once it is
    /// closed.
    pub open_checkpoint_file: Option<PathBuf>,
}

/// A cached file that is not uploaded yet.
#[derive(Debug)]
struct DirtyFile {
    state_path: PathBuf,
    /// The modification time in the state file. If that time changes, the job has rewritten the
    /// file. The value is JSON `null` if the time is unknown, or if the file is still open. A file
    /// with `null` is awaited even if it is rewritten.
    modified_at: Value,
}

impl PendingUploads {
    /// Finds the pending uploads of the assignment whose shim uses `shim_dir`. `checkpoint` is the
    /// path that the job has reported, and `list_job_pids` lists the job's processes.
    ///
    /// The reported checkpoint may be a small file that refers to other files. So files outside the
    /// checkpoint count too, unless the job keeps them open, as it does with logs.
    ///
    /// # Errors
    ///
    /// If the state files of a volume cannot be listed.
    pub fn find(
        shim_dir: &Path,
        checkpoint: Option<&Path>,
        list_job_pids: impl FnOnce() -> Vec<i32>,
    ) -> io::Result<PendingUploads> {
        let bytes = fs::read(shim_dir.join(BIND_LIST_FILE)).unwrap_or_default();
        let Ok(bind_list) = minicbor::decode::<BindList>(&bytes) else {
            return Ok(PendingUploads::default());
        };
        let mut dirty_files = Vec::new();
        for bind in bind_list.bind_mounts.iter().filter(|bind| !bind.is_read_only) {
            let BindSource::Volume(directory) = &bind.source else { continue };
            let mount_path = Path::new(&bind_list.scratch_dir).join(&bind.target);
            let state_files_dir = upload_states_dir(Path::new(directory));
            dirty_files.extend(
                find_dirty_files(&state_files_dir)?
                    .into_iter()
                    .map(|file| (mount_path.clone(), file)),
            );
        }
        let open_paths =
            if dirty_files.is_empty() { Vec::new() } else { list_open_files(&list_job_pids()) };
        Ok(PendingUploads::select(dirty_files, &open_paths, checkpoint))
    }

    /// Selects the files to wait for. In `dirty_files`, each file is paired with the path at which
    /// the job sees its volume. `open_paths` are the files that the job has open.
    fn select(
        dirty_files: Vec<(PathBuf, DirtyFile)>,
        open_paths: &[PathBuf],
        checkpoint: Option<&Path>,
    ) -> PendingUploads {
        let mut uploads = PendingUploads::default();
        for (mount_path, DirtyFile { state_path, modified_at }) in dirty_files {
            // Skip the files that `yard` itself writes, such as the record of the previous
            // checkpoint report.
            if state_path
                .file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with(".yard-"))
            {
                continue;
            }
            // The path of a state file ends with the path of its file below the mount point.
            let is_this_file = |path: &&PathBuf| {
                let relative_path = path.strip_prefix(&mount_path);
                relative_path.is_ok_and(|relative_path| {
                    relative_path.file_name().is_some() && state_path.ends_with(relative_path)
                })
            };
            match open_paths.iter().find(is_this_file) {
                Some(path) if checkpoint.is_some_and(|checkpoint| path.starts_with(checkpoint)) => {
                    uploads.open_checkpoint_file = Some(path.clone());
                    uploads.files.push(DirtyFile { state_path, modified_at: Value::Null });
                }
                Some(_) => {}
                None => uploads.files.push(DirtyFile { state_path, modified_at }),
            }
        }
        uploads
    }

    /// Returns whether all files are uploaded. A file that is found uploaded is not checked again.
    /// A file that the job has deleted or rewritten meanwhile counts as uploaded, since a file that
    /// changes every second would otherwise be awaited forever.
    pub fn poll_all_uploaded(&mut self) -> bool {
        while let Some(DirtyFile { state_path, modified_at }) = self.files.last() {
            let is_unchanged = |current_modified_at: Value| {
                current_modified_at.is_null()
                    || modified_at.is_null()
                    || current_modified_at == *modified_at
            };
            if modified_at_if_dirty(state_path).is_some_and(is_unchanged) {
                return false;
            }
            self.files.pop();
        }
        true
    }
}

/// The files of the volume in `directory` that are not uploaded yet, as a sorted list of paths of
/// the form `BUCKET/PATH`. The list is also empty if the state files cannot be listed, so it does
/// not prove that all files are uploaded.
#[must_use]
pub fn files_pending_upload(directory: &str) -> Vec<String> {
    let files = cached_files_pending_upload(directory).into_iter();
    let mut bucket_paths: Vec<String> =
        files.map(|(_, path)| path.to_string_lossy().into_owned()).collect();
    bucket_paths.sort();
    bucket_paths
}

/// The cached files that [`files_pending_upload`] lists, each with its `BUCKET/PATH`.
#[must_use]
pub fn cached_files_pending_upload(directory: &str) -> Vec<(PathBuf, PathBuf)> {
    let state_files_dir = upload_states_dir(Path::new(directory));
    // rclone keeps the data in a tree that mirrors that of the state files.
    let data_dir = state_files_dir.with_file_name("vfs");
    let to_paths = |file: DirtyFile| {
        let path = file.state_path.strip_prefix(&state_files_dir).ok()?;
        // The first component is the name of rclone's remote.
        Some((data_dir.join(path), path.components().skip(1).collect()))
    };
    find_dirty_files(&state_files_dir).into_iter().flatten().filter_map(to_paths).collect()
}

/// The modification time in a state file; `None` if the cached file is uploaded or deleted. The
/// time is null while rclone is rewriting the state file.
fn modified_at_if_dirty(state_path: &Path) -> Option<Value> {
    let bytes = match fs::read(state_path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        bytes => bytes.unwrap_or_default(),
    };
    let state: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    (state["Dirty"] != false).then(|| state["ModTime"].clone())
}

fn find_dirty_files(state_files_dir: &Path) -> io::Result<Vec<DirtyFile>> {
    let dirty_files = list_state_files(state_files_dir)?.into_iter().filter_map(|state_path| {
        let modified_at = modified_at_if_dirty(&state_path)?;
        Some(DirtyFile { state_path, modified_at })
    });
    Ok(dirty_files.collect())
}

/// The paths of the files that these processes have open. Reading a link in `/proc` does not touch
/// the file that it refers to, so this cannot hang.
fn list_open_files(pids: &[i32]) -> Vec<PathBuf> {
    let fd_directories = pids.iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
    fd_directories
        .flatten()
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_files_are_awaited_and_an_open_log_is_not() {
        let states_dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(states_dir.path().join("volume/bucket/ck")).unwrap();
        let state_path = |name: &str| states_dir.path().join("volume/bucket").join(name);
        let write_state = |name: &str, is_dirty: bool, modified_at: u32| {
            fs::write(
                state_path(name),
                format!(r#"{{"ModTime": "{modified_at}", "Dirty": {is_dirty}}}"#),
            )
            .unwrap();
        };
        let find_uploads = |open_path: &str| {
            let dirty_files = find_dirty_files(states_dir.path()).unwrap();
            let dirty_files = dirty_files.into_iter().map(|file| ("/data".into(), file));
            PendingUploads::select(
                dirty_files.collect(),
                &[open_path.into()],
                Some(Path::new("/data/ck")),
            )
        };
        let is_dirty = true;
        for name in ["ck/weights", "log", "metrics"] {
            write_state(name, is_dirty, 1);
        }
        assert_eq!(
            find_uploads("/data/ck/weights").open_checkpoint_file,
            Some("/data/ck/weights".into())
        );
        let mut uploads = find_uploads("/data/log");
        assert!(uploads.open_checkpoint_file.is_none() && !uploads.poll_all_uploaded());
        // The job rewrites one file, and rclone has truncated the state file of another.
        write_state("metrics", is_dirty, 2);
        fs::write(state_path("ck/weights"), "").unwrap();
        assert!(
            !uploads.poll_all_uploaded(),
            "a state file that is being rewritten proves nothing"
        );
        let is_dirty = false;
        write_state("ck/weights", is_dirty, 1);
        assert!(uploads.poll_all_uploaded());
    }
}
