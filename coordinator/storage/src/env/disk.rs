//! Files on a real disk, opened relative to the file descriptor of their directory.
//!
//! The directory is opened only once. So even if it is renamed or mounted over while the process
//! runs, all its files stay in one location.
//!
//! In this module, `fs` is `rustix::fs`, and `File` is the storage layer's trait.

use super::{DirectoryHandle, File, FileLockGuard};
use rustix::fs::{self, AtFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

/// An open directory on a real disk.
#[derive(Debug)]
pub(super) struct DiskDirectory(OwnedFd);

/// An open file on a real disk.
#[derive(Debug)]
struct DiskFile(OwnedFd);

/// A file lock. The kernel releases it when the descriptor is closed, even if the process dies.
#[derive(Debug)]
struct DiskLockGuard(#[allow(dead_code)] OwnedFd);

impl DiskDirectory {
    /// Opens the directory, creating it if needed, and restricts access to its owner.
    pub(super) fn open(path: &Path) -> io::Result<DiskDirectory> {
        std::fs::create_dir_all(path)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = DiskDirectory(fs::open(path, flags, Mode::empty())?);
        fs::fchmod(&directory.0, Mode::RWXU)?;
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            // Without this flush, a power loss could lose the new directory itself.
            fs::fsync(fs::open(parent, flags, Mode::empty())?)?;
        }
        Ok(directory)
    }

    fn open_file(&self, name: &str, extra_flags: OFlags) -> io::Result<OwnedFd> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW | extra_flags;
        Ok(fs::openat(&self.0, name, flags, Mode::RUSR | Mode::WUSR)?)
    }
}

impl FileLockGuard for DiskLockGuard {}

impl DirectoryHandle for DiskDirectory {
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile(self.open_file(name, OFlags::CREATE | OFlags::EXCL)?)))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile(self.open_file(name, OFlags::empty())?)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(fs::renameat(&self.0, from, &self.0, to)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        Ok(fs::unlinkat(&self.0, name, AtFlags::empty())?)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::Dir::read_from(&self.0)? {
            let entry = entry?;
            // Skip names that are not UTF-8: the coordinator never creates any.
            if let Ok(name) = entry.file_name().to_str()
                && name != "."
                && name != ".."
            {
                names.push(name.to_string());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(fs::fsync(&self.0)?)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stats = fs::fstatvfs(&self.0)?;
        // Without a free inode no file can be created, however many bytes are free.
        let is_out_of_inodes = stats.f_files > 0 && stats.f_favail == 0;
        let free_blocks = if is_out_of_inodes { 0 } else { stats.f_bavail };
        Ok(free_blocks.saturating_mul(stats.f_frsize))
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn FileLockGuard>> {
        let file = self.open_file(name, OFlags::CREATE)?;
        match fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Box::new(DiskLockGuard(file))),
            Err(Errno::WOULDBLOCK) => Err(io::ErrorKind::WouldBlock.into()),
            Err(error) => Err(error.into()),
        }
    }
}

impl File for DiskFile {
    fn size(&self) -> io::Result<u64> {
        let size = fs::fstat(&self.0)?.st_size;
        u64::try_from(size).map_err(io::Error::other)
    }

    fn modified_ns(&self) -> Option<i128> {
        let stat = fs::fstat(&self.0).ok()?;
        Some(i128::from(stat.st_mtime) * 1_000_000_000 + i128::from(stat.st_mtime_nsec))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut bytes_read = 0;
        while bytes_read < buffer.len() {
            match rustix::io::pread(&self.0, &mut buffer[bytes_read..], offset + bytes_read as u64)
            {
                Ok(0) => break,
                Ok(len) => bytes_read += len,
                Err(Errno::INTR) => (),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(bytes_read)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut bytes_written = 0;
        while bytes_written < bytes.len() {
            match rustix::io::pwrite(
                &self.0,
                &bytes[bytes_written..],
                offset + bytes_written as u64,
            ) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(len) => bytes_written += len,
                Err(Errno::INTR) => (),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(fs::fdatasync(&self.0)?)
    }
}
