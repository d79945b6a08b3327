//! `yard copy-public-inputs`: makes one copy of an input, which all accounts of the node share. The
//! input must be on a *public volume*, which every user may read. The program runs as root.
//!
//! **Invariant:** a copy does not depend on the job that requested it. The copying thread has only
//! the permissions that all users have, and is chrooted into the volume: no symlink leads outside,
//! and no mount of a job is visible. An input that is not world-readable gets no public copy;
//! `yard copy-inputs` then copies it for the job's account.

use super::copy::{CopyError, copy_deadline, find_or_create_copy, report_not_cached};
use super::{Input, InputsRequest, PublicVolumePath, RESPONSE_PRIVATE, RESPONSE_READ_AT_SOURCE};
use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Uid, chroot, fchdir, setfsgid, setfsuid, setgroups};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;
use yard_agent_base::account::PUBLIC_CACHE_OWNER_ID;
use yard_agent_base::cache::{LockedEntry, ResponseWriter, read_request};
use yard_agent_sys::FsIdentityGuard;

/// Runs `yard copy-public-inputs`.
#[must_use]
pub fn main() -> ExitCode {
    umask(Mode::from_bits_truncate(0o022));
    let result = setgroups(&[]).map_err(io::Error::from).and_then(|()| {
        let (request, mut response): (InputsRequest, ResponseWriter) = read_request()?;
        let deadline = copy_deadline(&request);
        request
            .inputs
            .iter()
            .try_for_each(|input| copy_and_respond(&request, input, deadline, &mut response))
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("inputs: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Adds the input's line to the response. First copies the input, if it is on a public volume and
/// the job asks for caching.
fn copy_and_respond(
    request: &InputsRequest,
    input: &Input,
    deadline: Instant,
    response: &mut ResponseWriter,
) -> io::Result<()> {
    let Some(volume_path) =
        input.public_volume_location.as_ref().filter(|_| input.spec.should_cache)
    else {
        return response.write_line(RESPONSE_PRIVATE);
    };
    // Use a separate thread, whose root directory and file system ids disappear when it exits.
    let copy_in_thread = || copy_from_volume(volume_path, request, input, deadline);
    let thread_result = std::thread::scope(|scope| scope.spawn(copy_in_thread).join());
    match thread_result.unwrap_or_else(|_| Err("the copy thread panicked".into())) {
        // The entry stays locked until the response has recorded its use.
        Ok((key, _locked_entry)) => response.write_line(&key),
        Err(CopyError { is_inaccessible: true, .. }) => response.write_line(RESPONSE_PRIVATE),
        Err(CopyError { reason, .. }) => {
            report_not_cached(request, input, &reason);
            response.write_line(RESPONSE_READ_AT_SOURCE)
        }
    }
}

/// Finds or creates the public copy of an input. Returns its key and its locked cache entry.
/// Changes the root directory of the calling thread.
fn copy_from_volume(
    volume_path: &PublicVolumePath,
    request: &InputsRequest,
    input: &Input,
    deadline: Instant,
) -> Result<(String, Option<LockedEntry>), CopyError> {
    let enter_result =
        enter_volume(Path::new(&volume_path.volume_directory), Path::new(&request.cache_directory));
    let _identity_guard =
        enter_result.map_err(|error| CopyError { is_inaccessible: true, ..error.into() })?;
    let input = Input { path: volume_path.path.clone(), ..input.clone() };
    let mut locked_entry = None;
    let key = find_or_create_copy(
        &InputsRequest { cache_directory: ".".into(), ..request.clone() },
        &input,
        deadline,
        &mut locked_entry,
    )?;
    // Give other users access to the entry only now that the copy is complete. The working
    // directory is the cache, so the key is the entry's path.
    fs::set_permissions(&key, Permissions::from_mode(0o711))?;
    Ok((key, locked_entry))
}

/// Chroots this thread into the volume, and switches it to the unprivileged user
/// `PUBLIC_CACHE_OWNER_ID`. The thread's working directory becomes the cache, which is outside the
/// new root.
fn enter_volume(
    volume_directory: &Path,
    cache_directory: &Path,
) -> io::Result<Option<FsIdentityGuard>> {
    let open_directory = |path: &Path| -> nix::Result<OwnedFd> {
        open(path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())
    };
    // The volume's mount point is named `at`.
    let volume_fd = open_directory(&volume_directory.join("at"))?;
    let cache_fd = open_directory(cache_directory)?;
    unshare(CloneFlags::CLONE_FS)?;
    fchdir(&volume_fd)?;
    chroot(".")?;
    fchdir(&cache_fd)?;
    let identity_guard = FsIdentityGuard::switch_to((PUBLIC_CACHE_OWNER_ID, PUBLIC_CACHE_OWNER_ID));
    // `setfsuid` and `setfsgid` do not report failure, so verify the switch. With an invalid id,
    // each call only returns the current id.
    let uid = setfsuid(Uid::from_raw(u32::MAX));
    let gid = setfsgid(Gid::from_raw(u32::MAX));
    if (uid.as_raw(), gid.as_raw()) == (PUBLIC_CACHE_OWNER_ID, PUBLIC_CACHE_OWNER_ID) {
        Ok(identity_guard)
    } else {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}

/// The suffix `_as_root` of a test's name only means that the test must be run by the root user.
#[cfg(test)]
mod tests {
    use super::super::Location;
    use super::*;
    use std::os::unix::fs::{MetadataExt, chown, symlink};
    use std::path::PathBuf;
    use std::time::Duration;
    use yard_core::launch::InputSpec;

    /// A temporary directory with a fake volume and a cache.
    struct TestNode {
        directory: tempfile::TempDir,
    }

    impl TestNode {
        fn new() -> TestNode {
            assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
            let node = TestNode { directory: tempfile::tempdir().unwrap() };
            for path in ["volume/at/sets/deep", "cache", "home"] {
                fs::create_dir_all(node.path(path)).unwrap();
            }
            fs::set_permissions(node.directory.path(), Permissions::from_mode(0o755)).unwrap();
            fs::write(node.path("volume/at/sets/deep/one"), "1").unwrap();
            chown(node.path("cache"), Some(PUBLIC_CACHE_OWNER_ID), Some(PUBLIC_CACHE_OWNER_ID))
                .unwrap();
            node
        }

        fn path(&self, path: &str) -> PathBuf {
            self.directory.path().join(path)
        }

        fn copy_input(&self, path: &str) -> Result<String, CopyError> {
            let path_string = |path: &str| self.path(path).display().to_string();
            let volume_path =
                PublicVolumePath { volume_directory: path_string("volume"), path: path.into() };
            let input = Input {
                spec: InputSpec {
                    id: "sets".into(),
                    path: path.into(),
                    should_cache: true,
                    is_optional: false,
                    producer_job: None,
                    data_version: None,
                },
                path: "/where/the/job/has/it".into(),
                location: Location::OnVolume,
                alternative_path: None,
                source_id: path.into(),
                public_volume_location: Some(volume_path.clone()),
            };
            let request = InputsRequest {
                node: "n1".into(),
                inputs: Vec::new(),
                cache_directory: path_string("cache"),
                copy_bytes_max: u64::MAX,
                copy_timeout_ms: None,
            };
            let deadline = Instant::now() + Duration::from_secs(60);
            let copy_in_thread =
                || copy_from_volume(&volume_path, &request, &input, deadline).map(|(key, _)| key);
            std::thread::scope(|scope| scope.spawn(copy_in_thread).join().unwrap())
        }
    }

    #[yard_test::needs("root")]
    #[test]
    fn a_public_copy_is_world_readable_and_has_an_unprivileged_owner_tested_as_root() {
        let initial_directory = std::env::current_dir().unwrap();
        let node = TestNode::new();
        let key = node.copy_input("/sets").unwrap();
        let copied_file = node.path("cache").join(&key).join("sets/deep/one");
        assert_eq!(fs::read_to_string(&copied_file).unwrap(), "1");
        let metadata = copied_file.metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.mode() & 0o777), (PUBLIC_CACHE_OWNER_ID, 0o444));
        let entry_metadata = node.path("cache").join(&key).metadata().unwrap();
        assert_eq!(entry_metadata.mode() & 0o777, 0o711);
        assert_eq!(node.copy_input("/sets"), Ok(key), "the copy is reused");
        // The copy of a whole volume is named `all`.
        let volume_key = node.copy_input("/").unwrap();
        assert!(node.path("cache").join(volume_key).join("all/sets/deep/one").exists());
        assert_eq!(std::env::current_dir().unwrap(), initial_directory);
    }

    #[yard_test::needs("root")]
    #[test]
    fn private_files_and_links_out_of_the_volume_are_not_copied_tested_as_root() {
        let node = TestNode::new();
        let is_refused = |node: &TestNode| node.copy_input("/sets").unwrap_err().is_inaccessible;
        let secret = node.path("home/secret");
        fs::write(&secret, "mine").unwrap();
        let link = node.path("volume/at/sets/link");
        for target in [&*secret, Path::new("../../../home/secret")] {
            symlink(target, &link).unwrap();
            assert!(is_refused(&node), "{target:?}");
            fs::remove_file(&link).unwrap();
        }
        let file = node.path("volume/at/sets/deep/one");
        fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        assert!(is_refused(&node));
        fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        fs::set_permissions(node.path("volume/at/sets/deep"), Permissions::from_mode(0o750))
            .unwrap();
        assert!(is_refused(&node));
        assert_eq!(fs::read_dir(node.path("cache")).unwrap().count(), 0);
    }
}
