//! Files that a job has written to a write-back volume, and that its server does not have yet.
//!
//! rclone keeps a JSON file for each cached file, on the agent's own disk. Only those are read
//! here: nothing touches the mount, which may hang.

use super::{BINDS, Binds, Source, kind};
use serde_json::Value;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The uploads that a checkpoint waits for.
#[derive(Debug, Default)]
pub struct Uploads {
    /// rclone's state file for each, and the modification time that it had.
    pending: Vec<(PathBuf, Value)>,
    /// A file of the checkpoint that the job has not closed. Its upload starts only after that.
    pub still_open: Option<PathBuf>,
}

impl Uploads {
    /// Finds the pending uploads of the assignment in `shim_dir`, whose processes `pids` lists.
    ///
    /// A small reported file may refer to others, so files outside the checkpoint count too, unless
    /// the job keeps them open, as it does with logs.
    pub fn find(
        shim_dir: &Path,
        checkpoint: Option<&Path>,
        pids: impl FnOnce() -> Vec<i32>,
    ) -> Uploads {
        let bytes = fs::read(shim_dir.join(BINDS)).unwrap_or_default();
        let Ok(binds) = minicbor::decode::<Binds>(&bytes) else { return Uploads::default() };
        let mut dirty = Vec::new();
        for bind in binds.mounts.iter().filter(|bind| !bind.read_only) {
            let Source::Volume(directory) = &bind.source else { continue };
            let target = Path::new(&binds.scratch).join(&bind.target);
            let states = kind::upload_states(Path::new(directory));
            dirty.extend(dirty_files(&states).into_iter().map(|file| (target.clone(), file)));
        }
        let open = if dirty.is_empty() { Vec::new() } else { open_files(&pids()) };
        Uploads::select(dirty, &open, checkpoint)
    }

    /// `dirty` has the mount point of each file. The path of a state file ends with the path of its
    /// file below the mount point.
    fn select(
        dirty: Vec<(PathBuf, (PathBuf, Value))>,
        open: &[PathBuf],
        checkpoint: Option<&Path>,
    ) -> Uploads {
        let mut uploads = Uploads::default();
        for (target, (state, modified)) in dirty {
            // The record of the previous report is no part of a checkpoint.
            if state.file_name().is_some_and(|name| name.to_string_lossy().starts_with(".yard-")) {
                continue;
            }
            let matches_state = |path: &&PathBuf| {
                let relative = path.strip_prefix(&target);
                relative.is_ok_and(|relative| {
                    relative.file_name().is_some() && state.ends_with(relative)
                })
            };
            match open.iter().find(matches_state) {
                Some(path) if checkpoint.is_some_and(|checkpoint| path.starts_with(checkpoint)) => {
                    uploads.still_open = Some(path.clone());
                    uploads.pending.push((state, Value::Null));
                }
                Some(_) => {}
                None => uploads.pending.push((state, modified)),
            }
        }
        uploads
    }

    /// Whether all are uploaded. A file that the job has deleted or rewritten since is not waited
    /// for: one that changes every second is never uploaded.
    pub fn are_done(&mut self) -> bool {
        while let Some((state, modified)) = self.pending.last() {
            let is_same = |now: Value| now.is_null() || modified.is_null() || now == *modified;
            if modified_if_dirty(state).is_some_and(is_same) {
                return false;
            }
            self.pending.pop();
        }
        true
    }
}

/// The files of the volume in `directory` that are not uploaded yet, as sorted `BUCKET/PATH`.
#[must_use]
pub fn pending_files(directory: &str) -> Vec<String> {
    let states = kind::upload_states(Path::new(directory));
    let name = |(state, _): (PathBuf, Value)| {
        // The first component is the name of rclone's remote.
        let path: PathBuf = state.strip_prefix(&states).ok()?.components().skip(1).collect();
        Some(path.to_string_lossy().into_owned())
    };
    let mut names: Vec<String> = dirty_files(&states).into_iter().filter_map(name).collect();
    names.sort();
    names
}

/// The modification time of a file that is not uploaded; null while rclone rewrites its state.
fn modified_if_dirty(state: &Path) -> Option<Value> {
    let bytes = match fs::read(state) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        bytes => bytes.unwrap_or_default(),
    };
    let state: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    (state["Dirty"] != false).then(|| state["ModTime"].clone())
}

fn dirty_files(states: &Path) -> Vec<(PathBuf, Value)> {
    let mut directories = vec![states.to_path_buf()];
    let mut dirty = Vec::new();
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(entry.path());
            } else if let Some(modified) = modified_if_dirty(&entry.path()) {
                dirty.push((entry.path(), modified));
            }
        }
    }
    dirty
}

/// Reading a link in `/proc` does not touch the file that it names.
fn open_files(pids: &[i32]) -> Vec<PathBuf> {
    let tables = pids.iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
    tables.flatten().flatten().filter_map(|entry| fs::read_link(entry.path()).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_files_are_awaited_and_an_open_log_is_not() {
        let states = tempfile::tempdir().unwrap();
        fs::create_dir_all(states.path().join("volume/bucket/ck")).unwrap();
        let state_path = |name: &str| states.path().join("volume/bucket").join(name);
        let set = |name: &str, dirty: bool, time: u32| {
            fs::write(state_path(name), format!(r#"{{"ModTime": "{time}", "Dirty": {dirty}}}"#))
                .unwrap();
        };
        let find = |open: &str| {
            let dirty = dirty_files(states.path()).into_iter().map(|file| ("/data".into(), file));
            Uploads::select(dirty.collect(), &[open.into()], Some(Path::new("/data/ck")))
        };
        ["ck/weights", "log", "metrics"].iter().for_each(|name| set(name, true, 1));
        assert_eq!(find("/data/ck/weights").still_open, Some("/data/ck/weights".into()));
        let mut uploads = find("/data/log");
        assert!(uploads.still_open.is_none() && !uploads.are_done());
        set("metrics", true, 2);
        fs::write(state_path("ck/weights"), "").unwrap();
        assert!(!uploads.are_done(), "a state that is being rewritten proves nothing");
        set("ck/weights", false, 1);
        assert!(uploads.are_done());
    }
}
