//! The disk of a simulated machine: an ext4 file system in a sparse file.
//!
//! Killing a machine's processes keeps the page cache, so it loses nothing. A *power cut* also
//! shuts the file system down without writing its journal, as the file system's own test suite
//! does. That drops every write that was not flushed.

use super::create_private_dir;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const DISK_BYTES: u64 = 32 << 30;
/// Calls `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`. This crate has no `unsafe` code.
const SHUT_DOWN: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack('I', 2))";
/// A write that has reached the file counts as being on the disk, so no barriers are needed.
const MOUNT_OPTIONS: &str = "loop,nobarrier,noinit_itable,discard";

/// A mounted disk. Needs root.
pub struct Disk {
    mount_point: PathBuf,
}

impl Disk {
    /// Mounts an empty disk on a new private directory.
    pub fn new(mount_point: &Path) -> Disk {
        create_private_dir(mount_point);
        let disk = Disk { mount_point: mount_point.into() };
        disk.format_and_mount();
        disk
    }

    /// Drops all unflushed writes. Afterwards, the disk is mounted again, as after a boot.
    pub fn cut_power(&self) {
        run(Command::new("/usr/bin/python3").args(["-IS", "-c", SHUT_DOWN]).arg(&self.mount_point));
        // Other mount namespaces keep the old file system alive, and it may still write its
        // superblock. So continue with a copy.
        let copy = self.mount_point.with_extension("copy");
        run(Command::new("cp").arg("--sparse=always").arg(self.image()).arg(&copy));
        self.unmount();
        fs::rename(copy, self.image()).expect("a file can be renamed");
        self.mount();
    }

    /// Replaces the disk by an empty one.
    pub fn erase(&self) {
        self.unmount();
        fs::remove_file(self.image()).expect("the disk has an image");
        self.format_and_mount();
    }

    /// Takes all free space, until the result is dropped.
    pub fn fill(&self) -> Filler {
        let filler = Filler(self.mount_point.join("filler"));
        let file = File::create(&filler.0).expect("the disk has space");
        let flags = rustix::fs::FallocateFlags::empty();
        let full = rustix::fs::fallocate(file, flags, 0, DISK_BYTES);
        assert_eq!(full, Err(rustix::io::Errno::NOSPC));
        filler
    }

    fn image(&self) -> PathBuf {
        self.mount_point.with_extension("ext4")
    }

    fn format_and_mount(&self) {
        let image = File::create(self.image()).and_then(|file| file.set_len(DISK_BYTES));
        image.expect("a file can be created");
        // These options keep the file small: nothing is initialized, and there are few backups.
        let options =
            "-qF -m 0 -O sparse_super2,^resize_inode -E lazy_itable_init,lazy_journal_init";
        run(Command::new("mkfs.ext4").args(options.split(' ')).arg(self.image()));
        self.mount();
        fs::remove_dir(self.mount_point.join("lost+found")).expect("mkfs creates it");
        let private = fs::Permissions::from_mode(0o700);
        fs::set_permissions(&self.mount_point, private).expect("the test is root");
        let root = File::open(&self.mount_point).expect("the disk is mounted");
        rustix::fs::syncfs(root).expect("the disk works");
    }

    fn mount(&self) {
        let mut mount = Command::new("mount");
        run(mount
            .args(["-t", "ext4", "-o", MOUNT_OPTIONS])
            .arg(self.image())
            .arg(&self.mount_point));
    }

    fn unmount(&self) {
        // Killed processes may still be exiting.
        let _ = Command::new("umount").arg("--lazy").arg(&self.mount_point).status();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.unmount();
    }
}

/// The file that fills a disk.
pub struct Filler(PathBuf);

impl Drop for Filler {
    fn drop(&mut self) {
        // A power cut may have removed it.
        let _ = fs::remove_file(&self.0);
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[yard_test::needs("root")]
    #[test]
    fn a_power_cut_drops_only_unflushed_writes_as_root() {
        let home = crate::world::Home::new();
        let disk = Disk::new(&home.path("disk"));
        let [flushed, unflushed] = ["disk/flushed", "disk/unflushed"].map(|name| home.path(name));
        fs::write(&unflushed, "data").unwrap();
        fs::write(&flushed, "data").unwrap();
        File::open(&flushed).unwrap().sync_all().unwrap();
        disk.cut_power();
        assert_eq!(fs::read(flushed).unwrap(), b"data");
        assert_eq!(fs::read(unflushed).unwrap_or_default(), b"");
    }
}
