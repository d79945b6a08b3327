//! Tests with deep, wide and unusual trees. Each is removed, or the failure is reported, without a
//! crash and without touching files outside the tree.
//!
//! A test whose name ends in `_as_root` must be run as root.

use super::{RemoveOutcome, remove, remove_data_directory, walk};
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

/// Creates a job's leftover files. The arguments are the directory to fill, and a sibling directory
/// that must survive the removal.
type BuildTree = fn(&Path, &Path);

const UNUSUAL_TREES: [(&str, BuildTree); 17] = [
    ("an empty tree", |_, _| ()),
    ("16,000 nested directories", |path, _| create_nested_directories(path, 16_000, "d")),
    ("nested directories with long names", |path, _| {
        create_nested_directories(path, 200, &"n".repeat(255))
    }),
    ("many files with long names", |path, _| {
        (0..2_000)
            .for_each(|index| drop(File::create(path.join(format!("{index:0255}"))).unwrap()));
    }),
    ("very many files", |path, _| create_files(path, many_files_count())),
    ("many directories on three levels", |path, _| {
        (0..1_600).for_each(|index| {
            fs::create_dir_all(path.join(format!("{}/{}/{index}", index % 7, index % 40))).unwrap();
        });
    }),
    ("nested directories with files on each level", |path, _| {
        create_nested_directories(path, 300, "d");
        let mut child = path.to_path_buf();
        for _ in 0..300 {
            child.push("d");
            create_files(&child, 3);
        }
    }),
    ("directories without permissions", |path, _| {
        fs::create_dir_all(path.join("a/b/c")).unwrap();
        for relative_path in ["a/b/c", "a/b", "a"] {
            set_mode(&path.join(relative_path), 0);
        }
    }),
    ("read-only directories", |path, _| {
        fs::create_dir(path.join("a")).unwrap();
        create_files(&path.join("a"), 3);
        set_mode(&path.join("a"), 0o500);
        set_mode(path, 0o500);
    }),
    ("unreadable files", |path, _| {
        create_files(path, 3);
        set_mode(&path.join("0"), 0);
    }),
    ("sockets", |path, _| drop(UnixListener::bind(path.join("s")).unwrap())),
    ("pipes", |path, _| {
        nix::unistd::mkfifo(&path.join("p"), nix::sys::stat::Mode::empty()).unwrap()
    }),
    ("symlinks that lead out of the tree", |path, sibling| {
        symlink(sibling, path.join("directory")).unwrap();
        symlink(sibling.join("kept"), path.join("file")).unwrap();
        symlink(".", path.join("loop")).unwrap();
        symlink("/no/such/file", path.join("nowhere")).unwrap();
    }),
    ("hard links to files outside the tree", |path, sibling| {
        fs::hard_link(sibling.join("kept"), path.join("file")).unwrap();
    }),
    ("names with special or non-UTF-8 bytes", |path, _| {
        for name in [b"\xff\xfe".as_slice(), b"-rf", b"a\nb", b" ", b"...", b"\x1b[2J", b"*"] {
            fs::create_dir(path.join(OsStr::from_bytes(name))).unwrap();
        }
    }),
    ("a file that is larger than the disk", |path, _| {
        File::create(path.join("hole")).unwrap().set_len(1 << 40).unwrap();
    }),
    ("a directory that a process replaced while working in it", |path, _| {
        let child = path.join("a/b");
        fs::create_dir_all(&child).unwrap();
        // The shell keeps a deleted file open, and replaces its own working directory, before it
        // exits.
        let script = "exec 3>x; rm x; cd ..; rmdir b; mkdir b";
        let mut command = std::process::Command::new("/bin/sh");
        assert!(command.args(["-c", script]).current_dir(child).status().unwrap().success());
    }),
];

/// Whether to run the full-scale variant: a million files, on a real disk. The variable
/// `YARD_ALL_MOMENTS` selects that variant of several tests.
fn is_full_scale() -> bool {
    std::env::var_os("YARD_ALL_MOMENTS").is_some()
}

fn always_continue() -> bool {
    true
}

fn many_files_count() -> u32 {
    if is_full_scale() { 1_000_000 } else { 5_000 }
}

fn create_files(path: &Path, count: u32) {
    (0..count).for_each(|index| drop(File::create(path.join(index.to_string())).unwrap()));
}

/// Creates `depth` nested directories. Uses descriptors, since the path would exceed `PATH_MAX`.
fn create_nested_directories(path: &Path, depth: u32, name: &str) {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut directory: OwnedFd = openat(CWD, path, flags, Mode::empty()).unwrap();
    for _ in 0..depth {
        mkdirat(&directory, name, Mode::RWXU).unwrap();
        directory = openat(&directory, name, flags, Mode::empty()).unwrap();
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// A tree to remove, and a sibling directory with one file that must survive.
struct Fixture(tempfile::TempDir);

impl Fixture {
    fn new() -> Fixture {
        // Prefer memory, since some disks take milliseconds to remove a directory.
        let memory_dir = Path::new("/dev/shm");
        let directory = if memory_dir.is_dir() && !is_full_scale() {
            tempfile::tempdir_in(memory_dir).unwrap()
        } else {
            tempfile::tempdir().unwrap()
        };
        fs::create_dir(directory.path().join("tree")).unwrap();
        fs::create_dir(directory.path().join("sibling")).unwrap();
        fs::write(directory.path().join("sibling/kept"), "kept").unwrap();
        Fixture(directory)
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }

    fn assert_sibling_intact(&self, case: &str) {
        assert_eq!(fs::read_to_string(self.path("sibling/kept")).unwrap(), "kept", "{case}");
    }
}

#[test]
fn unusual_trees_are_removed() {
    for (case, build_tree) in UNUSUAL_TREES {
        let fixture = Fixture::new();
        build_tree(&fixture.path("tree"), &fixture.path("sibling"));
        assert_eq!(
            remove(&fixture.path("tree"), &mut always_continue),
            RemoveOutcome::Complete,
            "{case}"
        );
        assert!(!fixture.path("tree").exists(), "{case}");
        fixture.assert_sibling_intact(case);
    }
}

#[yard_test::needs("root")]
#[test]
fn removal_does_not_open_device_files_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let fixture = Fixture::new();
    // Opening the console could hang.
    let mknod_result = mknod(
        &fixture.path("tree/c"),
        SFlag::S_IFCHR,
        nix::sys::stat::Mode::S_IRWXU,
        makedev(5, 1),
    );
    mknod_result.expect("this test needs CAP_MKNOD");
    assert_eq!(remove(&fixture.path("tree"), &mut always_continue), RemoveOutcome::Complete);
}

/// A bind mount that is unmounted on drop.
struct BindMount<'a>(&'a Path);

impl<'a> BindMount<'a> {
    fn new(source: &Path, target: &'a Path) -> BindMount<'a> {
        mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
        BindMount(target)
    }
}

impl Drop for BindMount<'_> {
    fn drop(&mut self) {
        let _ = umount2(self.0, MntFlags::MNT_DETACH);
    }
}

/// The bind mounts are on the same device as the tree, so only their mount id distinguishes them.
#[yard_test::needs("root")]
#[test]
fn mount_points_in_a_tree_are_reported_and_kept_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    for (source, target) in
        [("sibling", "tree/a/b"), ("sibling/kept", "tree/a/f"), ("sibling", "tree")]
    {
        let fixture = Fixture::new();
        fs::create_dir_all(fixture.path("tree/a/b")).unwrap();
        fs::write(fixture.path("tree/a/f"), "").unwrap();
        fs::write(fixture.path("tree/more"), "").unwrap();
        let target_path = fixture.path(target);
        let bind_mount = BindMount::new(&fixture.path(source), &target_path);
        let outcome = remove(&fixture.path("tree"), &mut always_continue);
        assert_eq!(outcome, RemoveOutcome::Failed("it contains a mount point".into()), "{target}");
        fixture.assert_sibling_intact(target);
        assert!(
            target == "tree" || !fixture.path("tree/more").exists(),
            "all other entries are removed"
        );
        drop(bind_mount);
        assert_eq!(
            remove(&fixture.path("tree"), &mut always_continue),
            RemoveOutcome::Complete,
            "{target}"
        );
        fixture.assert_sibling_intact(target);
    }
}

#[test]
fn an_interrupted_removal_can_be_resumed() {
    let fixture = Fixture::new();
    create_nested_directories(&fixture.path("tree"), 1_000, "d");
    let mut interruption_count = 0;
    loop {
        let mut entries_left = 300;
        let mut should_continue = || {
            entries_left -= 1;
            entries_left > 0
        };
        match remove(&fixture.path("tree"), &mut should_continue) {
            RemoveOutcome::Interrupted => interruption_count += 1,
            outcome => break assert_eq!(outcome, RemoveOutcome::Complete),
        }
    }
    assert!(interruption_count > 3, "{interruption_count}");
}

#[test]
fn removing_a_missing_path_or_a_symlink_succeeds() {
    let fixture = Fixture::new();
    assert_eq!(remove(&fixture.path("missing"), &mut always_continue), RemoveOutcome::Complete);
    assert_eq!(remove(&fixture.path("missing/too"), &mut always_continue), RemoveOutcome::Complete);
    symlink("sibling", fixture.path("link")).unwrap();
    for name in ["link", "tree"] {
        assert_eq!(remove(&fixture.path(name), &mut always_continue), RemoveOutcome::Complete);
        assert!(fixture.path(name).symlink_metadata().is_err());
    }
    fixture.assert_sibling_intact("the target of a removed symlink");
}

#[test]
fn a_walk_stops_at_its_depth_limit() {
    let fixture = Fixture::new();
    create_nested_directories(&fixture.path("tree"), 1_000, "d");
    let root = super::WalkRoot::open(&fixture.path("tree")).unwrap();
    let depth_max = 2;
    let mut events = Vec::new();
    let mut visit = |_: super::TreeEntry<'_>, event| {
        events.push(event);
        ControlFlow::Continue(())
    };
    assert!(walk(root.entry().open_directory().unwrap(), depth_max, &mut visit).is_continue());
    assert_eq!(
        events,
        [
            super::WalkEvent::Directory,
            super::WalkEvent::Directory,
            super::WalkEvent::TooDeep,
            super::WalkEvent::DirectoryEnd
        ]
    );
}

#[test]
fn an_unreadable_directory_is_reported() {
    let fixture = Fixture::new();
    // A descriptor that was opened with `O_PATH` cannot be used to list the directory.
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let unreadable_fd = openat(CWD, fixture.path("tree"), flags, Mode::empty()).unwrap();
    let mut events = Vec::new();
    let depth_max = 2;
    let mut visit = |_: super::TreeEntry<'_>, event| {
        events.push(event);
        ControlFlow::Continue(())
    };
    assert!(walk(unreadable_fd, depth_max, &mut visit).is_continue());
    assert_eq!(events, [super::WalkEvent::Unreadable(rustix::io::Errno::BADF)]);
}

/// A daemon's data directory may be a mount point, or contain one.
#[yard_test::needs("root")]
#[test]
fn removing_a_data_directory_keeps_only_its_mount_points_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let fixture = Fixture::new();
    let tree = fixture.path("tree");
    let mount_point = fixture.path("tree/disk");
    create_files(&tree, 20);
    fs::create_dir(&mount_point).unwrap();
    let bind_mount = BindMount::new(&fixture.path("sibling"), &mount_point);
    assert!(remove_data_directory(&tree).is_err());
    let remaining_paths: Vec<_> =
        fs::read_dir(&tree).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(remaining_paths, std::slice::from_ref(&mount_point));
    fixture.assert_sibling_intact("the source of a bind mount");
    remove_data_directory(&mount_point).unwrap();
    assert!(!fixture.path("sibling/kept").exists() && mount_point.exists(), "the disk is emptied");
    drop(bind_mount);
    remove_data_directory(&tree).unwrap();
    assert!(!tree.exists());
}

/// Tests the fallback for older kernels.
#[yard_test::needs("root")]
#[test]
fn mount_points_are_detected_without_openat2_as_root() {
    let fixture = Fixture::new();
    let root = super::WalkRoot::open(&fixture.path("tree")).unwrap();
    assert!(root.entry().open_directory_by_mount_id().is_ok());
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let path = fixture.path("tree");
    let sibling = fixture.path("sibling");
    let _bind_mount = BindMount::new(&sibling, &path);
    let open_result = root.entry().open_directory_by_mount_id();
    assert_eq!(open_result.unwrap_err(), rustix::io::Errno::XDEV);
}
