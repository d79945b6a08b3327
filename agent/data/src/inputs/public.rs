//! The program that copies inputs from public volumes, for all accounts of the node:
//! `yard copy-public-inputs`, as root.
//!
//! **Invariant:** a copy is the same whoever asks for it. It is made with the rights that everybody
//! has, and meanwhile the volume is all that there is: no link leads elsewhere, and nothing that a
//! job has mounted is seen. What not everybody may read is copied for its account alone.

use super::copy::{Problem, copy, say_why, time_limit};
use super::{Input, Order, PRIVATE, PublicPlace, THERE};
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
use yard_agent_base::account::EVERYBODY;
use yard_agent_base::cache::{Answer, Entry, take_order};
use yard_agent_sys::Disguise;

/// Runs it.
#[must_use]
pub fn main() -> ExitCode {
    umask(Mode::from_bits_truncate(0o022));
    let done = setgroups(&[]).map_err(io::Error::from).and_then(|()| {
        let (order, mut answer): (Order, Answer) = take_order()?;
        let until = time_limit(&order);
        order.inputs.iter().try_for_each(|input| one(&order, input, until, &mut answer))
    });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("inputs: {error}");
            ExitCode::FAILURE
        }
    }
}

fn one(order: &Order, input: &Input, until: Instant, answer: &mut Answer) -> io::Result<()> {
    let Some(place) = input.public.as_ref().filter(|_| input.spec.cached) else {
        return answer.add(PRIVATE);
    };
    // A thread can have a root and rights of its own, and they go with it.
    let work = || copy_from(place, order, input, until);
    let copied = std::thread::scope(|scope| scope.spawn(work).join());
    match copied.unwrap_or_else(|_| Err("the copy thread panicked".into())) {
        // Held until it is written down that it is used.
        Ok((key, _held)) => answer.add(&key),
        Err(Problem { is_closed: true, .. }) => answer.add(PRIVATE),
        Err(Problem { why, .. }) => {
            say_why(order, input, &why);
            answer.add(THERE)
        }
    }
}

fn copy_from(
    place: &PublicPlace,
    order: &Order,
    input: &Input,
    until: Instant,
) -> Result<(String, Option<Entry>), Problem> {
    let entered = enter(Path::new(&place.volume), Path::new(&order.cache));
    let _everybody = entered.map_err(|error| Problem { is_closed: true, ..error.into() })?;
    let input = Input { path: place.path.clone(), ..input.clone() };
    let mut held = None;
    let key = copy(&Order { cache: ".".into(), ..order.clone() }, &input, until, &mut held)?;
    // Before it was whole, nobody had to get in.
    fs::set_permissions(&key, Permissions::from_mode(0o711))?;
    Ok((key, held))
}

/// From now on this thread has the rights that everybody has, and its root is the volume. It works
/// in the cache, which lies outside.
fn enter(volume: &Path, cache: &Path) -> io::Result<Option<Disguise>> {
    let open = |path: &Path| -> nix::Result<OwnedFd> {
        open(path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())
    };
    let (volume, cache) = (open(&volume.join("at"))?, open(cache)?);
    unshare(CloneFlags::CLONE_FS)?;
    fchdir(&volume)?;
    chroot(".")?;
    fchdir(&cache)?;
    let everybody = Disguise::of((EVERYBODY, EVERYBODY));
    // Neither call says whether it has done anything; with no user, they say who it is.
    let (uid, gid) = (setfsuid(Uid::from_raw(u32::MAX)), setfsgid(Gid::from_raw(u32::MAX)));
    match (uid.as_raw(), gid.as_raw()) == (EVERYBODY, EVERYBODY) {
        true => Ok(everybody),
        false => Err(io::ErrorKind::PermissionDenied.into()),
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

    /// A directory in the place of a volume, and the cache.
    struct Node(tempfile::TempDir);

    impl Node {
        fn new() -> Node {
            assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
            let node = Node(tempfile::tempdir().unwrap());
            for path in ["volume/at/sets/deep", "cache", "home"] {
                fs::create_dir_all(node.at(path)).unwrap();
            }
            fs::set_permissions(node.0.path(), Permissions::from_mode(0o755)).unwrap();
            fs::write(node.at("volume/at/sets/deep/one"), "1").unwrap();
            chown(node.at("cache"), Some(EVERYBODY), Some(EVERYBODY)).unwrap();
            node
        }

        fn at(&self, path: &str) -> PathBuf {
            self.0.path().join(path)
        }

        fn copy(&self, path: &str) -> Result<String, Problem> {
            let text = |path: &str| self.at(path).display().to_string();
            let place = PublicPlace { volume: text("volume"), path: path.into() };
            let input = Input {
                spec: InputSpec {
                    id: "sets".into(),
                    path: path.into(),
                    cached: true,
                    optional: false,
                    job: None,
                },
                path: "/where/the/job/has/it".into(),
                lies: Location::OnVolume,
                other: None,
                origin: path.into(),
                public: Some(place.clone()),
            };
            let order = Order {
                node: "n1".into(),
                inputs: Vec::new(),
                cache: text("cache"),
                bytes_max: u64::MAX,
                copy_ms: None,
            };
            let until = Instant::now() + Duration::from_secs(60);
            let work = || copy_from(&place, &order, &input, until).map(|(key, _)| key);
            std::thread::scope(|scope| scope.spawn(work).join().unwrap())
        }
    }

    #[test]
    fn a_copy_is_nobodys_and_everybody_reads_it_as_root() {
        let node = Node::new();
        let key = node.copy("/sets").unwrap();
        let copied = node.at("cache").join(&key).join("sets/deep/one");
        assert_eq!(fs::read_to_string(&copied).unwrap(), "1");
        let found = copied.metadata().unwrap();
        assert_eq!((found.uid(), found.mode() & 0o777), (EVERYBODY, 0o444));
        let entry = node.at("cache").join(&key).metadata().unwrap();
        assert_eq!(entry.mode() & 0o777, 0o711);
        assert_eq!(node.copy("/sets"), Ok(key), "it is there");
        let whole = node.copy("/").unwrap();
        assert!(node.at("cache").join(whole).join("all/sets/deep/one").exists());
        assert_eq!(nix::unistd::getcwd().unwrap(), std::env::current_dir().unwrap());
    }

    #[test]
    fn nothing_is_copied_that_not_everybody_may_read_or_that_lies_elsewhere_as_root() {
        let node = Node::new();
        let closed = |node: &Node| node.copy("/sets").unwrap_err().is_closed;
        let secret = node.at("home/secret");
        fs::write(&secret, "mine").unwrap();
        let link = node.at("volume/at/sets/link");
        for target in [&*secret, Path::new("../../../home/secret")] {
            symlink(target, &link).unwrap();
            assert!(closed(&node), "{target:?}");
            fs::remove_file(&link).unwrap();
        }
        let one = node.at("volume/at/sets/deep/one");
        fs::set_permissions(&one, Permissions::from_mode(0o640)).unwrap();
        assert!(closed(&node));
        fs::set_permissions(&one, Permissions::from_mode(0o644)).unwrap();
        fs::set_permissions(node.at("volume/at/sets/deep"), Permissions::from_mode(0o750)).unwrap();
        assert!(closed(&node));
        assert_eq!(fs::read_dir(node.at("cache")).unwrap().count(), 0);
    }
}
