//! Files next to the directory of an output, such as `${YARD_OUTPUT_MODEL}_merged`.
//!
//! The job's user owns an attempt's directory of outputs while the ranks run. The agent takes it
//! back before it creates or changes anything in it.
//!
//! **Invariant:** after that, each entry that has the name of an output is a directory of the job's
//! user. The other entries are renamed without being opened.

use super::CollectionPlan;
use nix::unistd::geteuid;
use std::ffi::OsString;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown};
use std::path::Path;
use std::{fs, io};
use yard_agent_base::output_size::has_no_files;
use yard_agent_base::tree::remove;
use yard_common::spec::storage::UNSAVED_OUTPUT;
use yard_common::spec::task_paths::OUTPUTS_ENTRY_PREFIX;

/// Makes the agent the owner of an attempt's directory of outputs, and the only one who can change
/// its entries.
pub fn reclaim_outputs_directory(directory: &Path) -> io::Result<()> {
    lchown(directory, Some(geteuid().as_raw()), None)?;
    fs::set_permissions(directory, fs::Permissions::from_mode(0o711))
}

/// Moves the entries of the plan's destination that are not outputs to the undeclared files, and
/// re-creates the directory of each output that the job has removed. Returns the first error.
pub fn set_aside_files_beside_outputs(
    plan: &CollectionPlan,
    output_names: &[String],
) -> io::Result<()> {
    let directory = Path::new(&plan.destination);
    let undeclared_dir = directory.join(&plan.undeclared_output_name);
    let is_of_job = |uid| plan.identity.as_ref().is_none_or(|(job_uid, ..)| uid == *job_uid);
    let is_invalid = |path: &Path| {
        path.symlink_metadata().is_ok_and(|entry| !entry.is_dir() || !is_of_job(entry.uid()))
    };
    if is_invalid(&undeclared_dir) {
        fs::rename(&undeclared_dir, undeclared_dir.with_extension("1"))?;
    }
    let mut outcome = Ok(());
    for entry in fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()? {
        let (path, name) = (entry.path(), entry.file_name());
        let is_output =
            name == UNSAVED_OUTPUT || output_names.iter().any(|output| name == **output);
        if path == undeclared_dir || is_output && !is_invalid(&path) {
            continue;
        }
        if has_no_files(&path) && !is_invalid(&path) {
            remove(&path, &mut || true);
            continue;
        }
        let mut stored_name = OsString::from(OUTPUTS_ENTRY_PREFIX);
        stored_name.push(name);
        let rename = |()| fs::rename(&path, undeclared_dir.join(stored_name));
        outcome = outcome.and(plan.create_user_directory(&undeclared_dir).and_then(rename));
    }
    for name in output_names {
        outcome = outcome.and(plan.create_user_directory(&directory.join(name)));
    }
    outcome
}

impl CollectionPlan {
    /// Creates a directory of the job's user in the destination, unless the name exists.
    pub fn create_user_directory(&self, path: &Path) -> io::Result<()> {
        match (fs::DirBuilder::new().mode(0o700).create(path), &self.identity) {
            (Ok(()), Some((uid, gid, _))) => lchown(path, Some(*uid), Some(*gid)),
            (Err(error), _) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            (result, _) => result,
        }
    }
}
