//! `yard coordinator reset`: deletes the data directory of a coordinator.
//!
//! **Invariants.**
//!
//! - The directory of a running coordinator is never deleted.
//! - If the host joins again, it gets a new coordinator id, because the other coordinators may
//!   remember a vote under the old id.
//! - Only the files that a coordinator creates are deleted.
//! - After a crash during the reset, no coordinator can start from the directory, because the
//!   certificate is deleted before the Raft log. A coordinator that started without its log would
//!   have forgotten its votes.

use crate::atomic_dir::without_trailing_slash;
use crate::data_dir::{
    AUTHORITY_LAYOUT, DATA_DIR_LAYOUT, DataDir, IDENTITY_LAYOUT, RAFT_STORAGE_LAYOUT,
};
use crate::sealing_keys::KEYS_DIR_LAYOUT;
use std::path::{Path, PathBuf};
use thiserror::Error;
use yard_common::id::{ClusterId, MemberId};
use yard_runtime::files::{self, DirectoryLock, FileError};
use yard_runtime::identity::{Identity, Principal};
use yard_runtime::ownership::{self, Layout, OwnershipError, own_entries};

/// Which coordinator a data directory belongs to, and whether it holds data of jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataDirSummary {
    /// The cluster; `None` if the certificate cannot be read.
    pub cluster: Option<ClusterId>,
    /// The coordinator; `None` if the directory has no readable coordinator certificate.
    pub member: Option<MemberId>,
    /// Whether the directory has uploaded code, or copies of outputs or logs.
    pub has_job_data: bool,
}

/// Why a data directory cannot be reset.
#[derive(Debug, Error)]
pub enum ResetError {
    /// The directory does not exist.
    #[error("directory {} does not exist", .0.display())]
    NotFound(PathBuf),
    /// The directory is not a coordinator's data directory.
    #[error("{} is not a coordinator's data directory; if you mean to delete it, do so manually",
        .0.display())]
    NotADataDir(PathBuf),
    /// The path is a symlink. Removing only the link would leave the data behind, and following it
    /// would delete files elsewhere.
    #[error("{} is a symlink; remove its target manually, and then the symlink", .0.display())]
    Symlink(PathBuf),
    /// The coordinator is running.
    #[error("the coordinator is running; stop it first")]
    Running(#[source] FileError),
    /// A file cannot be removed.
    #[error(transparent)]
    Remove(#[from] OwnershipError),
    /// A removal cannot be made durable.
    #[error(transparent)]
    Flush(FileError),
}

/// Inspects a data directory without changing it.
///
/// # Errors
/// If the directory does not exist or is not a coordinator's. Also if it is a symlink, or if its
/// subdirectory for the CAs, the certificate or the Raft log is one.
pub fn inspect_data_dir(data_dir: &Path) -> Result<DataDirSummary, ResetError> {
    let data_dir = &without_trailing_slash(data_dir);
    refuse_symlink(data_dir)?;
    if !data_dir.is_dir() {
        return Err(ResetError::NotFound(data_dir.to_path_buf()));
    }
    let dir = DataDir::new(data_dir);
    for subdirectory in [&dir.authority, &dir.identity_dir, &dir.raft_storage] {
        refuse_symlink(subdirectory)?;
    }
    // Any one of these three identifies a data directory, since an interrupted reset may have
    // deleted the other two.
    if !has_own_files(&dir.identity_dir, IDENTITY_LAYOUT)
        && !has_own_files(&dir.raft_storage, RAFT_STORAGE_LAYOUT)
        && !dir.incarnation.exists()
    {
        return Err(ResetError::NotADataDir(data_dir.to_path_buf()));
    }
    // An unreadable certificate is a reason to reset, so it is not an error.
    let identity = Identity::load(&dir.identity_dir).ok();
    let certificate_info = identity.as_ref().map(Identity::certificate_info);
    let member = certificate_info.and_then(|certificate_info| match certificate_info.principal {
        Principal::Member(member) => Some(member),
        Principal::Node(_) | Principal::User(_) => None,
    });
    let has_files =
        |path: &Path| std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
    let has_job_data =
        has_files(&dir.bundles) || has_files(&dir.outputs) || has_files(&dir.log_replicas);
    Ok(DataDirSummary {
        cluster: certificate_info.map(|certificate_info| certificate_info.cluster),
        member,
        has_job_data,
    })
}

fn has_own_files(directory: &Path, layout: Layout) -> bool {
    own_entries(directory, layout).next().is_some()
}

fn refuse_symlink(path: &Path) -> Result<(), ResetError> {
    match std::fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_symlink() => Err(ResetError::Symlink(path.to_path_buf())),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Deletes a coordinator's data directory, with its certificate, its Raft log and the CA keys. Also
/// deletes the sealing keys in `keys_dir`, because they could decrypt the secrets of any backup.
/// Foreign files are kept, with the directories that contain them.
///
/// # Errors
/// Those of [`inspect_data_dir`]. Also if `keys_dir` is a symlink, the coordinator is running, or a
/// file cannot be removed.
pub fn reset(data_dir: &Path, keys_dir: &Path) -> Result<DataDirSummary, ResetError> {
    let data_dir = &without_trailing_slash(data_dir);
    let keys_dir = &without_trailing_slash(keys_dir);
    let summary = inspect_data_dir(data_dir)?;
    refuse_symlink(keys_dir)?;
    let DataDir { authority: ca_dir, identity_dir, raft_storage, .. } = DataDir::new(data_dir);
    let _lock = if has_own_files(&raft_storage, RAFT_STORAGE_LAYOUT) {
        Some(DirectoryLock::try_acquire(&raft_storage).map_err(ResetError::Running)?)
    } else {
        None
    };
    // Delete the sealing keys first, so that the secrets in any files that a crash leaves behind
    // cannot be decrypted. Then delete the CA keys and the certificate, so that no coordinator can
    // start from those files.
    let purge = |directory: &Path, layout: Layout| {
        ownership::purge(directory, layout, &mut ownership::remove_entry)
    };
    purge(keys_dir, KEYS_DIR_LAYOUT)?;
    for (subdirectory, layout) in [(ca_dir, AUTHORITY_LAYOUT), (identity_dir, IDENTITY_LAYOUT)] {
        purge(&subdirectory, layout)?;
        let changed_directory = if subdirectory.exists() { &subdirectory } else { data_dir };
        files::flush_directory(changed_directory).map_err(ResetError::Flush)?;
    }
    purge(data_dir, DATA_DIR_LAYOUT)?;
    Ok(summary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    const FILES: [&str; 3] = ["authority/node-ca.key", "identity/identity.pem", "data/meta"];

    /// Creates a data directory with the CAs (`authority`), the certificate (`identity`) and the
    /// Raft storage (`data`).
    fn create_data_dir(root: &Path) -> PathBuf {
        let data_dir = root.join("member");
        for file in FILES.map(|name| data_dir.join(name)) {
            files::ensure_private_directory(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        data_dir
    }

    #[test]
    fn interrupted_reset_can_be_repeated() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = create_data_dir(root.path());
        fs::remove_dir_all(data_dir.join("authority")).unwrap();
        fs::remove_dir_all(data_dir.join("identity")).unwrap();
        let summary = reset(&data_dir, &root.path().join("keys")).unwrap();
        assert_eq!(summary, DataDirSummary { cluster: None, member: None, has_job_data: false });
        assert!(!data_dir.exists());
        files::ensure_private_directory(&data_dir).unwrap();
        assert!(matches!(
            reset(&data_dir, &root.path().join("keys")),
            Err(ResetError::NotADataDir(_))
        ));
        // Only the incarnation file remains, whose name on disk is `life`.
        fs::write(data_dir.join("life"), "1").unwrap();
        reset(&data_dir, &root.path().join("keys")).unwrap();
        assert!(matches!(
            reset(&data_dir, &root.path().join("keys")),
            Err(ResetError::NotFound(_))
        ));
    }

    #[test]
    fn sealing_keys_are_deleted_but_other_files_in_their_directory_stay() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = create_data_dir(root.path());
        let keys_dir = root.path().join("keys");
        fs::create_dir(&keys_dir).unwrap();
        fs::write(keys_dir.join("00000000000000aa.key"), "").unwrap();
        fs::write(keys_dir.join("tls.key"), "").unwrap();
        reset(&data_dir, &keys_dir).unwrap();
        let remaining: Vec<_> =
            fs::read_dir(&keys_dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert_eq!(remaining, [keys_dir.join("tls.key")]);
    }

    #[test]
    fn foreign_files_stay_and_do_not_make_a_data_directory() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = create_data_dir(root.path());
        let foreign_files = ["data/set.csv", "notes"].map(|name| data_dir.join(name));
        foreign_files.iter().for_each(|path| fs::write(path, "").unwrap());
        reset(&data_dir, &root.path().join("keys")).unwrap();
        assert!(foreign_files.iter().all(|path| path.exists()));
        assert!(!FILES.iter().any(|name| data_dir.join(name).exists()));
        assert!(matches!(inspect_data_dir(&data_dir), Err(ResetError::NotADataDir(_))));
    }

    #[test]
    fn symlinks_are_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = create_data_dir(root.path());
        symlink(&data_dir, root.path().join("link")).unwrap();
        for link in ["link", "link/", "link/."] {
            let result = reset(&root.path().join(link), &root.path().join("keys"));
            assert!(matches!(result, Err(ResetError::Symlink(_))), "{link}: {result:?}");
        }
        let link_target = root.path().join("kept");
        for subdirectory in ["authority", "identity", "data"] {
            fs::rename(data_dir.join(subdirectory), &link_target).unwrap();
            symlink(&link_target, data_dir.join(subdirectory)).unwrap();
            assert!(
                matches!(reset(&data_dir, &root.path().join("keys")), Err(ResetError::Symlink(_))),
                "{subdirectory}"
            );
            fs::remove_file(data_dir.join(subdirectory)).unwrap();
            fs::rename(&link_target, data_dir.join(subdirectory)).unwrap();
        }
        FILES.iter().for_each(|name| assert!(data_dir.join(name).exists(), "{name}"));
        reset(&data_dir, &root.path().join("keys")).unwrap();
    }
}
