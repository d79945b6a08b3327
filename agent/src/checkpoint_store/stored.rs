//! An archive on this node, which may have borrowed files (docs/adr/checkpoints.md). All of this
//! blocks.
//!
//! **Invariant.** A read returns a borrowed file's data only if the file was unchanged afterwards.

use parking_lot::{Mutex, RwLock};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use yard_agent_shim::checkpoints::borrowed::{self, BorrowedFile};
use yard_agent_sys::{FsIdentityGuard, has_unbroken_read_lease, set_read_lease};

/// An open archive.
#[derive(Debug)]
pub(crate) struct StoredArchive {
    file: Arc<File>,
    pub(crate) size_bytes: u64,
    /// In the order of their offsets. Empty once they are copied into `file`.
    borrowed: RwLock<Vec<(BorrowedFile, Arc<File>)>>,
    read_at: Mutex<Instant>,
}

impl StoredArchive {
    /// An archive without borrowed files.
    pub(super) fn whole(file: File) -> io::Result<StoredArchive> {
        let (size_bytes, read_at) = (file.metadata()?.len(), Instant::now().into());
        Ok(StoredArchive { file: file.into(), size_bytes, borrowed: RwLock::default(), read_at })
    }

    /// Opens an archive and its borrowed files. Fails if one of them has changed or moved.
    pub(super) fn with_borrowed_files(path: &Path) -> io::Result<StoredArchive> {
        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        let (size_bytes, list) = borrowed::read_list(&file)?;
        let open = |record: BorrowedFile| open_borrowed(&record).map(|it| (record, Arc::new(it)));
        let borrowed = list.into_iter().map(open).collect::<io::Result<Vec<_>>>()?.into();
        Ok(StoredArchive { size_bytes, borrowed, ..StoredArchive::whole(file)? })
    }

    /// Reads a range.
    pub(crate) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut data = vec![0; (range.end - range.start) as usize];
        self.read_exact_at(&mut data, range.start).map(|()| data)
    }

    /// Fills `buffer` with the data at `offset`.
    pub(crate) fn read_exact_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        *self.read_at.lock() = Instant::now();
        let borrowed = self.borrowed.read();
        while !buffer.is_empty() {
            let next = borrowed.iter().find(|(record, _)| record.offset + record.len > offset);
            let current = next.filter(|(record, _)| record.offset <= offset);
            let end = next.map_or(u64::MAX, |(it, _)| it.offset + current.map_or(0, |_| it.len));
            let part;
            (part, buffer) = buffer.split_at_mut((end - offset).min(buffer.len() as u64) as usize);
            if let Some((record, file)) = current {
                let result = file.read_exact_at(part, offset - record.offset);
                if record.is(file) { result? } else { return Err(overwritten()) }
            } else {
                self.file.read_exact_at(part, offset)?;
            }
            offset += part.len() as u64;
        }
        Ok(())
    }

    /// The file that has the content at `offset`, and the offset there. After reading from it,
    /// check [`StoredArchive::is_unchanged`].
    pub(crate) fn locate(&self, offset: u64) -> (Arc<File>, u64) {
        let borrowed = self.borrowed.read();
        match borrowed.iter().find(|(it, _)| (it.offset..it.offset + it.len).contains(&offset)) {
            Some((record, file)) => (Arc::clone(file), offset - record.offset),
            None => (Arc::clone(&self.file), offset),
        }
    }

    /// Whether no borrowed file has changed.
    pub(crate) fn is_unchanged(&self) -> bool {
        self.borrowed.read().iter().all(|(record, file)| record.is(file))
    }

    /// Whether a borrowed file is deleted, so that the next agent process could not open it.
    pub(super) fn has_deleted_file(&self) -> bool {
        self.borrowed.read().iter().any(|(_, it)| it.metadata().is_ok_and(|it| it.nlink() == 0))
    }

    /// The time since the last read.
    pub(super) fn idle_time(&self) -> Duration {
        self.read_at.lock().elapsed()
    }

    /// Takes the leases, and returns whether the files are protected. False if a writer waits.
    pub(super) fn lease(&self) -> bool {
        let lease = |file| has_unbroken_read_lease(file) || set_read_lease(file, true).is_ok();
        self.borrowed.read().iter().all(|(record, file)| lease(file) && record.is(file))
    }

    /// Lets the job write to the files.
    pub(super) fn release(&self) {
        self.borrowed.read().iter().for_each(|(_, file)| drop(set_read_lease(file, false)));
    }

    /// Copies the borrowed files into their holes. Only one thread may do this.
    pub(super) fn fill_holes(&self) -> io::Result<()> {
        for (record, file) in self.borrowed.read().clone() {
            let (mut source, mut destination) = (&*file, &*self.file);
            source.rewind()?;
            destination.seek(SeekFrom::Start(record.offset))?;
            io::copy(&mut source.take(record.len), &mut destination)?;
            if !record.is(&file) {
                return Err(overwritten());
            }
        }
        self.file.set_len(self.size_bytes)?;
        let files = std::mem::take(&mut *self.borrowed.write());
        files.iter().for_each(|(_, file)| drop(set_read_lease(file, false)));
        Ok(())
    }
}

/// The error of a read whose borrowed file has changed.
pub(super) fn overwritten() -> io::Error {
    io::Error::other("the job has overwritten or deleted its files")
}

/// Follows no symlink, and opens the file for reading only once it is known to be the one that the
/// job's user has read.
fn open_borrowed(record: &BorrowedFile) -> io::Result<File> {
    let (flags, resolve) = (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::NO_SYMLINKS);
    let handle = File::from(openat2(CWD, record.path(), flags, Mode::empty(), resolve)?);
    let metadata =
        Some(handle.metadata()?).filter(|_| record.is(&handle)).ok_or_else(overwritten)?;
    let _identity_guard = FsIdentityGuard::switch_to((metadata.uid(), metadata.gid()));
    // The access time shows whether the job has loaded a file.
    let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}
