//! Deep, wide and odd trees: each is removed, or what stays is reported, and whoever removes it
//! lives. None of them leads anywhere else.

use super::{Removed, remove, remove_whole, walk};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{SFlag, makedev, mknod};
use rustix::fs::{CWD, Mode, OFlags, mkdirat, openat};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;

/// What a job leaves: beneath the first directory, with the second one beside it, which is to stay.
type Make = fn(&Path, &Path);

const ODD: [(&str, Make); 17] = [
    ("nothing", |_, _| ()),
    ("16,000 directories in each other", |at, _| deep(at, 16_000, "d")),
    ("long names in each other", |at, _| deep(at, 200, &"n".repeat(255))),
    ("long names beside each other", |at, _| {
        (0..2_000).for_each(|nth| drop(File::create(at.join(format!("{nth:0255}"))).unwrap()));
    }),
    ("very many files", |at, _| wide(at, many())),
    ("directories with directories", |at, _| {
        (0..1_600).for_each(|nth| {
            fs::create_dir_all(at.join(format!("{}/{}/{nth}", nth % 7, nth % 40))).unwrap();
        });
    }),
    ("deep, with files at each step", |at, _| {
        deep(at, 300, "d");
        let mut below = at.to_path_buf();
        for _ in 0..300 {
            below.push("d");
            wide(&below, 3);
        }
    }),
    ("directories that nobody may enter", |at, _| {
        fs::create_dir_all(at.join("a/b/c")).unwrap();
        for path in ["a/b/c", "a/b", "a"] {
            set_mode(&at.join(path), 0);
        }
    }),
    ("directories that nobody may change", |at, _| {
        fs::create_dir(at.join("a")).unwrap();
        wide(&at.join("a"), 3);
        set_mode(&at.join("a"), 0o500);
        set_mode(at, 0o500);
    }),
    ("files that nobody may read", |at, _| {
        wide(at, 3);
        set_mode(&at.join("0"), 0);
    }),
    ("sockets", |at, _| drop(UnixListener::bind(at.join("s")).unwrap())),
    ("pipes", |at, _| nix::unistd::mkfifo(&at.join("p"), nix::sys::stat::Mode::empty()).unwrap()),
    ("links to what is elsewhere", |at, other| {
        symlink(other, at.join("directory")).unwrap();
        symlink(other.join("kept"), at.join("file")).unwrap();
        symlink(".", at.join("loop")).unwrap();
        symlink("/no/such/file", at.join("nowhere")).unwrap();
    }),
    ("second names of what is elsewhere", |at, other| {
        fs::hard_link(other.join("kept"), at.join("file")).unwrap();
    }),
    ("names that are no text", |at, _| {
        for name in [b"\xff\xfe".as_slice(), b"-rf", b"a\nb", b" ", b"...", b"\x1b[2J", b"*"] {
            fs::create_dir(at.join(OsStr::from_bytes(name))).unwrap();
        }
    }),
    ("a file that is larger than the disk", |at, _| {
        File::create(at.join("hole")).unwrap().set_len(1 << 40).unwrap();
    }),
    ("the same directory as a working directory", |at, _| {
        let below = at.join("a/b");
        fs::create_dir_all(&below).unwrap();
        // It has ended when this returns, and what it has deleted is still open in it until then.
        let script = "exec 3>x; rm x; cd ..; rmdir b; mkdir b";
        let mut command = std::process::Command::new("/bin/sh");
        assert!(command.args(["-c", script]).current_dir(below).status().unwrap().success());
    }),
];

/// `YARD_ALL_MOMENTS=1`: a million files, on a real disk.
fn all() -> bool {
    std::env::var_os("YARD_ALL_MOMENTS").is_some()
}

fn many() -> u32 {
    if all() { 1_000_000 } else { 5_000 }
}

fn wide(at: &Path, count: u32) {
    (0..count).for_each(|nth| drop(File::create(at.join(nth.to_string())).unwrap()));
}

/// No path is as long as this tree is deep.
fn deep(at: &Path, depth: u32, name: &str) {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut open: OwnedFd = openat(CWD, at, flags, Mode::empty()).unwrap();
    for _ in 0..depth {
        mkdirat(&open, name, Mode::RWXU).unwrap();
        open = openat(&open, name, flags, Mode::empty()).unwrap();
    }
}

fn set_mode(at: &Path, mode: u32) {
    fs::set_permissions(at, Permissions::from_mode(mode)).unwrap();
}

/// A tree, and a directory beside it with one file in it, that is to stay.
struct Place(tempfile::TempDir);

impl Place {
    fn new() -> Place {
        // Some disks take milliseconds for the removal of a directory.
        let memory = Path::new("/dev/shm");
        let directory = match memory.is_dir() && !all() {
            true => tempfile::tempdir_in(memory).unwrap(),
            false => tempfile::tempdir().unwrap(),
        };
        fs::create_dir(directory.path().join("tree")).unwrap();
        fs::create_dir(directory.path().join("other")).unwrap();
        fs::write(directory.path().join("other/kept"), "kept").unwrap();
        Place(directory)
    }

    fn at(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }

    fn check_other(&self, what: &str) {
        assert_eq!(fs::read_to_string(self.at("other/kept")).unwrap(), "kept", "{what}");
    }
}

#[test]
fn whatever_a_job_leaves_is_removed() {
    for (what, make) in ODD {
        let place = Place::new();
        make(&place.at("tree"), &place.at("other"));
        assert_eq!(remove(&place.at("tree"), &mut || true), Removed::All, "{what}");
        assert!(!place.at("tree").exists(), "{what}");
        place.check_other(what);
    }
}

#[test]
fn devices_are_removed_and_not_opened_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let place = Place::new();
    // The console may hang whoever opens it.
    let made =
        mknod(&place.at("tree/c"), SFlag::S_IFCHR, nix::sys::stat::Mode::S_IRWXU, makedev(5, 1));
    made.expect("this test needs CAP_MKNOD");
    assert_eq!(remove(&place.at("tree"), &mut || true), Removed::All);
}

/// What is mounted, for as long as it is looked at.
struct Mounted<'a>(&'a Path);

impl<'a> Mounted<'a> {
    fn new(from: &Path, at: &'a Path) -> Mounted<'a> {
        mount(Some(from), at, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
        Mounted(at)
    }
}

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let _ = umount2(self.0, MntFlags::MNT_DETACH);
    }
}

/// A directory and a file of the same disk: only the mount tells them apart.
#[test]
fn what_is_mounted_in_a_tree_is_reported_and_stays_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    for (from, to) in [("other", "tree/a/b"), ("other/kept", "tree/a/f"), ("other", "tree")] {
        let place = Place::new();
        fs::create_dir_all(place.at("tree/a/b")).unwrap();
        fs::write(place.at("tree/a/f"), "").unwrap();
        fs::write(place.at("tree/more"), "").unwrap();
        let at = place.at(to);
        let mounted = Mounted::new(&place.at(from), &at);
        let removed = remove(&place.at("tree"), &mut || true);
        assert_eq!(removed, Removed::Refused("it contains a mount point".into()), "{to}");
        place.check_other(to);
        assert!(to == "tree" || !place.at("tree/more").exists(), "all else is gone");
        drop(mounted);
        assert_eq!(remove(&place.at("tree"), &mut || true), Removed::All, "{to}");
        place.check_other(to);
    }
}

#[test]
fn a_removal_is_broken_off_and_goes_on_later() {
    let place = Place::new();
    deep(&place.at("tree"), 1_000, "d");
    let mut turns = 0;
    loop {
        let mut left = 300;
        let mut goes_on = || {
            left -= 1;
            left > 0
        };
        match remove(&place.at("tree"), &mut goes_on) {
            Removed::Part => turns += 1,
            removed => break assert_eq!(removed, Removed::All),
        }
    }
    assert!(turns > 3, "{turns}");
}

#[test]
fn what_is_not_there_is_gone_and_a_file_goes_too() {
    let place = Place::new();
    assert_eq!(remove(&place.at("missing"), &mut || true), Removed::All);
    assert_eq!(remove(&place.at("missing/too"), &mut || true), Removed::All);
    symlink("other", place.at("link")).unwrap();
    for name in ["link", "tree"] {
        assert_eq!(remove(&place.at(name), &mut || true), Removed::All);
        assert!(place.at(name).symlink_metadata().is_err());
    }
    place.check_other("a link leads there");
}

#[test]
fn a_walk_has_few_directories_open() {
    let place = Place::new();
    deep(&place.at("tree"), 1_000, "d");
    let root = super::Root::of(&place.at("tree")).unwrap();
    let mut met = Vec::new();
    let mut visit = |_: super::Entry<'_>, what| {
        met.push(what);
        ControlFlow::Continue(())
    };
    assert!(walk(root.entry().enter().unwrap(), 2, &mut visit).is_continue());
    assert_eq!(
        met,
        [
            super::WalkEvent::Directory,
            super::WalkEvent::Directory,
            super::WalkEvent::Deep,
            super::WalkEvent::Left
        ]
    );
}

#[test]
fn a_directory_that_cannot_be_read_is_told() {
    let place = Place::new();
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let unread = openat(CWD, place.at("tree"), flags, Mode::empty()).unwrap();
    let mut met = Vec::new();
    let mut visit = |_: super::Entry<'_>, what| {
        met.push(what);
        ControlFlow::Continue(())
    };
    assert!(walk(unread, 2, &mut visit).is_continue());
    assert_eq!(met, [super::WalkEvent::Closed(rustix::io::Errno::BADF)]);
}

/// The directory of a daemon, which may be a disk of its own, or have one in it.
#[test]
fn the_rest_of_a_whole_goes_when_something_stays_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let place = Place::new();
    let (tree, disk) = (place.at("tree"), place.at("tree/disk"));
    wide(&tree, 20);
    fs::create_dir(&disk).unwrap();
    let mounted = Mounted::new(&place.at("other"), &disk);
    assert!(remove_whole(&tree).is_err());
    let left: Vec<_> = fs::read_dir(&tree).unwrap().map(|left| left.unwrap().path()).collect();
    assert_eq!(left, std::slice::from_ref(&disk));
    place.check_other("it is mounted there");
    remove_whole(&disk).unwrap();
    assert!(!place.at("other/kept").exists() && disk.exists(), "the disk is emptied");
    drop(mounted);
    remove_whole(&tree).unwrap();
    assert!(!tree.exists());
}

/// As on a kernel that lacks the call for it.
#[test]
fn mounts_are_told_apart_without_the_newer_call_too_as_root() {
    let place = Place::new();
    let root = super::Root::of(&place.at("tree")).unwrap();
    assert!(root.entry().enter_by_mount().is_ok());
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let (at, other) = (place.at("tree"), place.at("other"));
    let _mounted = Mounted::new(&other, &at);
    let entered = root.entry().enter_by_mount();
    assert_eq!(entered.unwrap_err(), rustix::io::Errno::XDEV);
}
