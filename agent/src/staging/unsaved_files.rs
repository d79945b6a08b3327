//! Keeps the files that a volume's client could not upload, as an output of the attempt. The
//! client's cache has their only copy, and is deleted with the mount.

use super::collect::{new_record, store_records};
use super::{StagedAssignment, mounts};
use crate::uncopied_outputs::AttemptKey;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::{fs, io};
use tokio::task::spawn_blocking;
use yard_agent_base::account::identity_of;
use yard_agent_base::output_record::DeclaredOutput;
use yard_agent_base::task_files::create_directories;
use yard_agent_volumes::mounts::cached_files_pending_upload;
use yard_common::spec::storage::UNSAVED_OUTPUT;

/// Returns a message that says where the files are, or why they are lost; `None` if there are none.
pub(super) async fn keep(staged: &StagedAssignment) -> Option<String> {
    let attempt = AttemptKey::for_assignment(staged)?;
    let writable_binds = mounts::volume_binds(staged).filter(|(bind, _)| !bind.is_read_only);
    let volume_dirs: Vec<String> = writable_binds.map(|(_, directory)| directory).collect();
    let mut record = new_record(staged);
    record.outputs.push(DeclaredOutput { name: UNSAVED_OUTPUT.into(), ..Default::default() });
    let paths = staged.context.paths.clone();
    let dropped_groups = staged.shim_input.settings.dropped_groups.clone();
    let outputs = staged.context.session.outputs.lock(attempt).await;
    let copy_and_record = move || -> io::Result<bool> {
        let files: Vec<_> =
            volume_dirs.iter().flat_map(|it| cached_files_pending_upload(it)).collect();
        if files.is_empty() {
            return Ok(false);
        }
        let identity = record.login.as_ref().map(|login| identity_of(login, &dropped_groups));
        let identity = identity.transpose().map_err(io::Error::other)?.flatten();
        let directory = paths.outputs(attempt.job, attempt.task, attempt.attempt);
        copy_files(&files, &directory, identity.map(|identity| (identity.uid, identity.gid)))?;
        store_records(&paths, vec![(record, outputs)]).map(|()| true)
    };
    match spawn_blocking(copy_and_record).await.ok()? {
        Ok(false) => None,
        Ok(true) => Some(format!(
            "the files that were not uploaded are kept: yard files get {}:{UNSAVED_OUTPUT}",
            attempt.job
        )),
        Err(error) => Some(format!("cannot keep the files that were not uploaded: {error}")),
    }
}

/// Creates the output in `outputs_dir`. Its root gets its owner last, so that the user cannot
/// change any path that is still being written.
fn copy_files(
    files: &[(PathBuf, PathBuf)],
    outputs_dir: &Path,
    owner: Option<(u32, u32)>,
) -> io::Result<()> {
    let root = outputs_dir.join(UNSAVED_OUTPUT);
    create_directories(outputs_dir, 0o711).map_err(io::Error::other)?;
    fs::set_permissions(outputs_dir, fs::Permissions::from_mode(0o711))?;
    // Fails if the directory exists: it may belong to the user already.
    fs::DirBuilder::new().create(&root)?;
    fs::set_permissions(&root, fs::Permissions::from_mode(0o700))?;
    let give_to_owner =
        |path: &Path| owner.map_or(Ok(()), |(uid, gid)| lchown(path, Some(uid), Some(gid)));
    for (source, path) in files {
        let target = root.join(path);
        fs::create_dir_all(target.parent().unwrap_or(&root))?;
        fs::copy(source, &target)?;
        target.ancestors().take_while(|ancestor| *ancestor != root).try_for_each(give_to_owner)?;
    }
    give_to_owner(&root)
}
