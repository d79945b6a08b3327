//! `yard copy-public-inputs`: copies inputs from public volumes for all accounts of the node. It
//! runs as root.
//!
//! **Invariant:** a copy does not depend on the job that requested it. The copying thread has only
//! the permissions that all users have, and is chrooted into the volume: no symlink leads outside,
//! and no mount of a job is visible. An input that is not world-readable is copied only for the
//! job's account.

use super::copy::{CopyError, copy, copy_deadline, report_not_cached};
use super::{Input, InputsRequest, PRESENT, PRIVATE, PublicVolumePath};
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
use yard_agent_base::account::PUBLIC_CACHE_ID;
use yard_agent_base::cache::{Entry, ResponseWriter, read_request};
use yard_agent_sys::FsIdentityGuard;

/// Runs `yard copy-public-inputs`.
#[must_use]
pub fn main() -> ExitCode {
    umask(Mode::from_bits_truncate(0o022));
    let result = setgroups(&[]).map_err(io::Error::from).and_then(|()| {
        let (order, mut answer): (InputsRequest, ResponseWriter) = read_request()?;
        let deadline = copy_deadline(&order);
        order
            .inputs
            .iter()
            .try_for_each(|input| copy_and_answer(&order, input, deadline, &mut answer))
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("inputs: {error}");
            ExitCode::FAILURE
        }
    }
}

fn copy_and_answer(
    order: &InputsRequest,
    input: &Input,
    deadline: Instant,
    answer: &mut ResponseWriter,
) -> io::Result<()> {
    let Some(place) = input.public.as_ref().filter(|_| input.spec.cached) else {
        return answer.add(PRIVATE);
    };
    // Use a separate thread, whose root directory and file system ids disappear when it exits.
    let work = || copy_from(place, order, input, deadline);
    let copied = std::thread::scope(|scope| scope.spawn(work).join());
    match copied.unwrap_or_else(|_| Err("the copy thread panicked".into())) {
        // The entry stays locked until the answer has recorded its use.
        Ok((key, _held)) => answer.add(&key),
        Err(CopyError { is_inaccessible: true, .. }) => answer.add(PRIVATE),
        Err(CopyError { why, .. }) => {
            report_not_cached(order, input, &why);
            answer.add(PRESENT)
        }
    }
}

fn copy_from(
    place: &PublicVolumePath,
    order: &InputsRequest,
    input: &Input,
    deadline: Instant,
) -> Result<(String, Option<Entry>), CopyError> {
    let entered = enter_volume(Path::new(&place.volume), Path::new(&order.cache));
    let _everybody =
        entered.map_err(|error| CopyError { is_inaccessible: true, ..error.into() })?;
    let input = Input { path: place.path.clone(), ..input.clone() };
    let mut held = None;
    let key =
        copy(&InputsRequest { cache: ".".into(), ..order.clone() }, &input, deadline, &mut held)?;
    // Other users need access only once the copy is complete.
    fs::set_permissions(&key, Permissions::from_mode(0o711))?;
    Ok((key, held))
}

/// Chroots this thread into the volume and switches it to the unprivileged user. Its working
/// directory becomes the cache, which is outside the new root.
fn enter_volume(volume: &Path, cache: &Path) -> io::Result<Option<FsIdentityGuard>> {
    let open = |path: &Path| -> nix::Result<OwnedFd> {
        open(path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())
    };
    let volume = open(&volume.join("at"))?;
    let cache = open(cache)?;
    unshare(CloneFlags::CLONE_FS)?;
    fchdir(&volume)?;
    chroot(".")?;
    fchdir(&cache)?;
    let everybody = FsIdentityGuard::switch_to((PUBLIC_CACHE_ID, PUBLIC_CACHE_ID));
    // Neither call reports failure, but with an invalid id each returns the current one.
    let uid = setfsuid(Uid::from_raw(u32::MAX));
    let gid = setfsgid(Gid::from_raw(u32::MAX));
    if (uid.as_raw(), gid.as_raw()) == (PUBLIC_CACHE_ID, PUBLIC_CACHE_ID) {
        Ok(everybody)
    } else {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Location;
    use super::*;
    use std::os::unix::fs::{MetadataExt, chown, symlink};
    use std::path::PathBuf;
    use std::time::Duration;
    use yard_core::launch::InputSpec;

    /// A temporary directory with a fake volume and a cache.
    struct Node(tempfile::TempDir);

    impl Node {
        fn new() -> Node {
            assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
            let node = Node(tempfile::tempdir().unwrap());
            for path in ["volume/at/sets/deep", "cache", "home"] {
                fs::create_dir_all(node.path(path)).unwrap();
            }
            fs::set_permissions(node.0.path(), Permissions::from_mode(0o755)).unwrap();
            fs::write(node.path("volume/at/sets/deep/one"), "1").unwrap();
            chown(node.path("cache"), Some(PUBLIC_CACHE_ID), Some(PUBLIC_CACHE_ID)).unwrap();
            node
        }

        fn path(&self, path: &str) -> PathBuf {
            self.0.path().join(path)
        }

        fn copy(&self, path: &str) -> Result<String, CopyError> {
            let text = |path: &str| self.path(path).display().to_string();
            let place = PublicVolumePath { volume: text("volume"), path: path.into() };
            let input = Input {
                spec: InputSpec {
                    id: "sets".into(),
                    path: path.into(),
                    cached: true,
                    optional: false,
                    job: None,
                },
                path: "/where/the/job/has/it".into(),
                location: Location::OnVolume,
                alternative_path: None,
                origin: path.into(),
                public: Some(place.clone()),
            };
            let order = InputsRequest {
                node: "n1".into(),
                inputs: Vec::new(),
                cache: text("cache"),
                bytes_max: u64::MAX,
                copy_ms: None,
            };
            let deadline = Instant::now() + Duration::from_secs(60);
            let work = || copy_from(&place, &order, &input, deadline).map(|(key, _)| key);
            std::thread::scope(|scope| scope.spawn(work).join().unwrap())
        }
    }

    #[test]
    fn a_public_copy_is_world_readable_and_owned_by_the_unprivileged_user_as_root() {
        let node = Node::new();
        let key = node.copy("/sets").unwrap();
        let copied = node.path("cache").join(&key).join("sets/deep/one");
        assert_eq!(fs::read_to_string(&copied).unwrap(), "1");
        let metadata = copied.metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.mode() & 0o777), (PUBLIC_CACHE_ID, 0o444));
        let entry = node.path("cache").join(&key).metadata().unwrap();
        assert_eq!(entry.mode() & 0o777, 0o711);
        assert_eq!(node.copy("/sets"), Ok(key), "the copy is reused");
        let volume_key = node.copy("/").unwrap();
        assert!(node.path("cache").join(volume_key).join("all/sets/deep/one").exists());
        assert_eq!(nix::unistd::getcwd().unwrap(), std::env::current_dir().unwrap());
    }

    #[test]
    fn private_files_and_links_out_of_the_volume_are_not_copied_as_root() {
        let node = Node::new();
        let is_refused = |node: &Node| node.copy("/sets").unwrap_err().is_inaccessible;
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
