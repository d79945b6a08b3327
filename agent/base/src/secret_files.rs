//! A job's secrets on a node. They are stored only in memory, from the assignment's arrival until
//! its cleanup.
//!
//! ```text
//! /run/yard-secrets-<agent>/57-0/values   owned by the agent: the values from the coordinator
//!                               files/    owned by the job's user: one file per secret, 0400
//! ```
//!
//! `<agent>` is a hash of the agent's data directory, and `57-0` identifies the assignment.
//!
//! The agent writes `values`, and the shim passes that file to a program that writes the files as
//! the job's user.
//!
//! If `/run` is not in memory or not writable, the secrets are stored in the node's `/dev/shm`. A
//! job with a private `/dev/shm` cannot see them there. In that case, the program creates the same
//! path in the job's private `/dev/shm`, which disappears with the job's last process.
//!
//! **Invariant:** no secret is written before `statfs` has confirmed an in-memory file system.

use crate::paths::{assignment_tag, parse_assignment_tag};
use crate::tree::{self, RemoveOutcome};
use minicbor::{Decode, Encode};
use rustix::fs::statfs;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use yard_core::agent::AssignmentId;
use yard_runtime::digest::Sha256;

/// The target of this module's log lines. Log filters select it by this name.
const LOG_TARGET: &str = "yard_agent::secret_files";

/// The usual locations of in-memory file systems. The first that is in memory and writable is used.
const MOUNT_POINTS: [&str; 2] = ["/run", "/dev/shm"];
/// `TMPFS_MAGIC` and `RAMFS_MAGIC` of Linux.
const IN_MEMORY_MAGICS: [u64; 2] = [0x0102_1994, 0x8584_58f6];
/// The most tries to create a directory whose parent keeps being removed.
const CREATE_TRIES_MAX: u32 = 100;
/// The file in which the agent stores all values.
const VALUES_FILE: &str = "values";
/// The directory in which the job finds its secrets.
const FILES_DIR: &str = "files";

/// The secrets of one assignment.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct Secrets(#[n(0)] pub Vec<NamedSecret>);

/// One secret.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct NamedSecret {
    /// The name of the secret.
    #[n(0)]
    pub name: String,
    /// The secret's value.
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    pub data: Vec<u8>,
}

/// The directory that holds one assignment's secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretDirectory(PathBuf);

/// The error message for a node that cannot store secrets.
pub const NO_TMPFS_MESSAGE: &str =
    "no in-memory file system is available for secrets: mount a tmpfs at /run";

/// The directories in which the agent with this data directory may store secrets, one for each of
/// `MOUNT_POINTS`.
fn agent_directories(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let mut hash = Sha256::default();
    hash.update(data_dir.as_os_str().as_bytes());
    let data_dir_hash = yard_runtime::digest::hex(&hash.finish()[..8]);
    MOUNT_POINTS.iter().map(move |mount_point| {
        Path::new(mount_point).join(format!("yard-secrets-{data_dir_hash}"))
    })
}

/// Whether a path is on an in-memory file system.
fn is_in_memory(path: &Path) -> bool {
    statfs(path).is_ok_and(|stat| IN_MEMORY_MAGICS.contains(&(stat.f_type as u64)))
}

/// Whether this node can store secrets.
pub fn is_supported() -> bool {
    MOUNT_POINTS.iter().any(|mount_point| is_writable_memory_mount(Path::new(mount_point)))
}

fn is_writable_memory_mount(mount_point: &Path) -> bool {
    let access = rustix::fs::access(mount_point, rustix::fs::Access::WRITE_OK);
    is_in_memory(mount_point) && access.is_ok()
}

impl SecretDirectory {
    /// The directory for an assignment; `None` if the node has no writable in-memory file system.
    pub fn for_assignment(data_dir: &Path, id: AssignmentId) -> Option<SecretDirectory> {
        let mut usable_directories = agent_directories(data_dir)
            .zip(MOUNT_POINTS)
            .filter(|(_, mount_point)| is_writable_memory_mount(Path::new(mount_point)));
        usable_directories
            .next()
            .map(|(agent_directory, _)| SecretDirectory(agent_directory.join(assignment_tag(id))))
    }

    /// The file in which the job finds a secret.
    pub fn secret_path(&self, name: &str) -> PathBuf {
        self.files_dir().join(name)
    }

    /// The directory in which the job finds all its secrets.
    pub fn files_dir(&self) -> PathBuf {
        self.0.join(FILES_DIR)
    }

    /// Opens the stored values, as input for the program that writes the files.
    pub fn open_values(&self) -> io::Result<fs::File> {
        fs::File::open(self.0.join(VALUES_FILE))
    }

    /// Reads the stored values.
    pub fn read_values(&self) -> io::Result<Secrets> {
        minicbor::decode(&fs::read(self.0.join(VALUES_FILE))?).map_err(io::Error::other)
    }

    /// Stores the values. Replaces any that an agent wrote before it crashed.
    pub fn write_values(&self, values: &Secrets) -> io::Result<()> {
        self.create_directory()?;
        let path = self.0.join(VALUES_FILE);
        let _ = fs::remove_file(&path);
        let bytes = minicbor::to_vec(values).map_err(io::Error::other)?;
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(&bytes)
    }

    /// Creates the directory. Retries, because the cleanup of another assignment may concurrently
    /// remove the empty parent.
    fn create_directory(&self) -> io::Result<()> {
        let mut create_result = Ok(());
        for _ in 0..CREATE_TRIES_MAX {
            self.0.parent().map_or(Ok(()), create_protected_directory)?;
            create_result = create_protected_directory(&self.0);
            if !create_result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                break;
            }
        }
        create_result
    }
}

/// Creates a directory that all users may traverse and only the agent's user may change. Rejects
/// one that another user created, since `/dev/shm` is world-writable.
fn create_protected_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o711).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        create_result => create_result?,
    }
    if is_protected_directory(path)? {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{} is not a private directory of the agent: remove it",
        path.display()
    )))
}

/// Whether a path is a directory that only the agent's user may change.
fn is_protected_directory(path: &Path) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(path)?;
    let is_owned = metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw();
    let is_writable_by_others = metadata.mode() & 0o022 != 0;
    Ok(is_owned && !is_writable_by_others)
}

/// Removes the secrets of an assignment.
pub fn remove(data_dir: &Path, id: AssignmentId) {
    let is_other_assignment = |stored_id: AssignmentId| stored_id != id;
    remove_all_except(data_dir, is_other_assignment);
}

/// Removes the secrets of all assignments except those for which `should_keep` is true. This is
/// safe even if a job has left a tree of any depth, or has replaced the agent's directory with a
/// symlink.
pub fn remove_all_except(data_dir: &Path, should_keep: impl Fn(AssignmentId) -> bool) {
    let mut always_continue = || true;
    for agent_directory in agent_directories(data_dir)
        .filter(|agent_directory| is_protected_directory(agent_directory).unwrap_or(false))
    {
        for entry in fs::read_dir(&agent_directory).into_iter().flatten().flatten() {
            let id = entry.file_name().to_str().and_then(parse_assignment_tag);
            if id.is_some_and(&should_keep) {
                continue;
            }
            if let RemoveOutcome::Failed(reason) = tree::remove(&entry.path(), &mut always_continue)
            {
                let path = entry.path();
                tracing::warn!(
                    target: LOG_TARGET,
                    place = %path.display(),
                    why = reason,
                    "cannot remove a job's secrets"
                );
            }
        }
        // Fails harmlessly if other assignments remain.
        let _ = fs::remove_dir(&agent_directory);
    }
}

/// The `secret-files DIRECTORY NAME...` program: writes the named secrets into the directory, as
/// the current user. Reads the values from standard input.
#[must_use]
pub fn write_files_main(directory: &Path, names: &[String]) -> ExitCode {
    match write_files(directory, names) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("secrets: cannot write to {}: {error}", directory.display());
            ExitCode::FAILURE
        }
    }
}

fn write_files(directory: &Path, names: &[String]) -> io::Result<()> {
    let mut bytes = Vec::new();
    io::stdin().lock().read_to_end(&mut bytes)?;
    let Secrets(values) = minicbor::decode(&bytes).map_err(io::Error::other)?;
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    if !is_in_memory(directory) {
        return Err(io::Error::other(NO_TMPFS_MESSAGE));
    }
    for NamedSecret { name, data } in values.iter().filter(|value| names.contains(&value.name)) {
        let path = directory.join(Path::new(name).file_name().unwrap_or_default());
        let _ = fs::remove_file(&path);
        OpenOptions::new().write(true).create_new(true).mode(0o400).open(path)?.write_all(data)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{Mode, OFlags, mkdirat, openat};
    use yard_common::id::AllocationId;

    #[test]
    fn secrets_are_stored_in_memory_and_removed_with_their_assignment() {
        let data_dir = tempfile::tempdir().unwrap();
        let id = AssignmentId { allocation: AllocationId(57), group_index: 0 };
        assert!(is_supported(), "this test needs a writable in-memory file system");
        let secret_dir = SecretDirectory::for_assignment(data_dir.path(), id).unwrap();
        let values = Secrets(vec![NamedSecret { name: "hub".into(), data: vec![0, 255] }]);
        secret_dir.write_values(&values).unwrap();
        secret_dir.write_values(&values).unwrap();
        assert!(secret_dir.read_values().unwrap() == values);
        let mode = secret_dir.open_values().unwrap().metadata().unwrap().mode();
        assert_eq!(mode & 0o777, 0o600);
        // The job's user may create a deep tree in the directory.
        fs::create_dir(secret_dir.files_dir()).unwrap();
        let mut directory = fs::File::open(secret_dir.files_dir()).unwrap();
        for _ in 0..5_000 {
            mkdirat(&directory, "d", Mode::RWXU).unwrap();
            directory = openat(&directory, "d", OFlags::DIRECTORY, Mode::empty()).unwrap().into();
        }
        let other_id = AssignmentId { group_index: 1, ..id };
        SecretDirectory::for_assignment(data_dir.path(), other_id)
            .unwrap()
            .write_values(&values)
            .unwrap();
        remove(data_dir.path(), id);
        assert!(!secret_dir.0.exists() && secret_dir.0.parent().unwrap().exists());
        let keep_none = |_: AssignmentId| false;
        remove_all_except(data_dir.path(), keep_none);
        assert!(!secret_dir.0.parent().unwrap().exists());
    }
}
