//! An in-memory disk for tests. It loses unflushed writes in a crash, and can fail at any step. A
//! *step* is one operation that modifies or syncs a file or the directory.
//!
//! It gives only the guarantees that POSIX requires: contents are durable after the file is synced,
//! and names after the directory is synced. A crash may keep or lose each sector written since
//! then.
//!
//! A failed sync marks the dirty data as clean, as Linux does: the data stays readable until the
//! machine crashes, but no later sync writes it. This does not apply to names, because file systems
//! journal them and reject all further writes once the journal has failed.

use super::{File, Folder, Guard};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

/// The kind of a crash, which determines how much unflushed data survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Only the process dies. All unflushed data survives in the page cache.
    Process,
    /// A power loss that loses all unflushed data.
    Nothing,
    /// A power loss that loses a random part of the unflushed sectors and names, chosen by this
    /// seed.
    Some(u64),
}

/// A disk with a single directory. Clones refer to the same disk.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk(Arc<Mutex<Disk>>);

#[derive(Debug, Default)]
struct Disk {
    /// The contents of all files, by inode number. A removed file stays here, as it may still be
    /// open.
    files: BTreeMap<u64, Bytes>,
    next: u64,
    /// The directory's entries: the inode number for each name.
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// Changes to `names` since the directory was last synced, in order.
    renames: Vec<Rename>,
    /// For each locked file name, the boot id of the process that holds the lock.
    locked: BTreeMap<String, u64>,
    /// Increases with every crash, which invalidates all handles that were opened before it.
    life: u64,
    steps: u64,
    fail_at: Option<u64>,
    /// The size of the disk. `None` means unlimited.
    capacity: Option<u64>,
    /// Whether all operations after the failing step fail too, until the next crash.
    breaks: bool,
    broken: bool,
    /// Whether syncs report success without making anything durable.
    lies: bool,
}

#[derive(Clone, Debug, Default)]
struct Bytes {
    /// The contents as reads see them, including unflushed writes.
    now: Vec<u8>,
    durable: Vec<u8>,
    /// The ranges that the next sync makes durable, in addition to the file's length.
    changed: Vec<Range<usize>>,
}

#[derive(Clone, Debug)]
struct Rename {
    name: String,
    /// The file that the name now refers to. `None` means that the name was removed.
    file: Option<u64>,
}

struct MemoryFolder {
    disk: MemoryDisk,
    life: u64,
}

struct MemoryFile {
    disk: MemoryDisk,
    life: u64,
    file: u64,
}

struct MemoryGuard {
    disk: MemoryDisk,
    life: u64,
    name: String,
}

/// Hashes a number with one step of the splitmix64 generator.
pub(super) fn mix(value: u64) -> u64 {
    let mut hash = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ hash >> 31
}

impl MemoryDisk {
    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the disk's directory. The handle is valid until the next crash.
    #[must_use]
    pub fn folder(&self) -> Arc<dyn Folder> {
        Arc::new(MemoryFolder { disk: self.clone(), life: self.lock().life })
    }

    /// The number of steps (modifications and syncs) so far.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.lock().steps
    }

    /// Makes the step with this number fail, and every operation after it until the next crash.
    pub fn fail_at(&self, step: u64) {
        let mut disk = self.lock();
        disk.fail_at = Some(step);
        disk.breaks = true;
    }

    /// Makes only the step with this number fail. Later steps succeed again.
    pub fn fail_once_at(&self, step: u64) {
        let mut disk = self.lock();
        disk.fail_at = Some(step);
        disk.breaks = false;
    }

    /// Sets the size of the disk; `None` means unlimited. Existing data stays even if it exceeds
    /// the size.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// The total size of all files in the directory.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    /// Makes all later syncs report success without doing anything. This breaks every durability
    /// guarantee, and so checks that a test can detect lost writes.
    pub fn lie(&self) {
        self.lock().lies = true;
    }

    /// Simulates a crash: invalidates all open handles, releases all locks, and clears injected
    /// failures.
    pub fn crash(&self, crash: Crash) {
        let mut disk = self.lock();
        let disk = &mut *disk;
        disk.life += 1;
        disk.broken = false;
        disk.fail_at = None;
        disk.locked.clear();
        let mut random_state = match crash {
            Crash::Process => return,
            Crash::Nothing => None,
            Crash::Some(seed) => Some(seed),
        };
        let mut should_survive = || match &mut random_state {
            None => false,
            Some(seed) => {
                *seed = mix(*seed);
                *seed & 1 == 0
            }
        };
        for contents in disk.files.values_mut() {
            contents.lose(&mut should_survive);
        }
        // A file system journals name changes in order, so only a prefix of them survives.
        for Rename { name, file: inode } in disk.renames.drain(..) {
            if !should_survive() {
                break;
            }
            match inode {
                Some(inode) => disk.durable_names.insert(name, inode),
                None => disk.durable_names.remove(&name),
            };
        }
        disk.renames.clear();
        disk.names = disk.durable_names.clone();
        let linked_inodes: Vec<u64> = disk.names.values().copied().collect();
        disk.files.retain(|inode, _| linked_inodes.contains(inode));
    }

    /// The current contents of a file, or `None` if it does not exist.
    #[must_use]
    pub fn read(&self, name: &str) -> Option<Vec<u8>> {
        let disk = self.lock();
        let inode = disk.names.get(name)?;
        Some(disk.files[inode].now.clone())
    }

    /// Durably replaces or creates a file, without counting a step. Tests use it to inject damage.
    pub fn write(&self, name: &str, bytes: &[u8]) {
        let mut disk = self.lock();
        let disk = &mut *disk;
        let last_inode = &mut disk.next;
        let inode = *disk.names.entry(name.into()).or_insert_with(|| {
            *last_inode += 1;
            *last_inode
        });
        disk.durable_names.insert(name.into(), inode);
        disk.files
            .insert(inode, Bytes { now: bytes.into(), durable: bytes.into(), changed: vec![] });
    }

    /// Durably removes a file, without counting a step. Tests use it to inject damage.
    pub fn remove(&self, name: &str) {
        let mut disk = self.lock();
        disk.names.remove(name);
        disk.durable_names.remove(name);
    }

    /// The names of all files.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.lock().names.keys().cloned().collect()
    }

    /// An independent disk with the same contents and capacity, without locks or injected failures.
    #[must_use]
    pub fn copy(&self) -> MemoryDisk {
        let disk = self.lock();
        let copy = Disk {
            files: disk.files.clone(),
            next: disk.next,
            names: disk.names.clone(),
            durable_names: disk.durable_names.clone(),
            capacity: disk.capacity,
            renames: disk.renames.clone(),
            life: disk.life + 1,
            ..Disk::default()
        };
        MemoryDisk(Arc::new(Mutex::new(copy)))
    }

    /// Locks the disk for a handle that was opened under `boot_id`. Fails if the handle predates a
    /// crash or the disk is broken.
    fn enter(&self, boot_id: u64) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.lock();
        if disk.life != boot_id || disk.broken {
            return Err(io::Error::other("the disk is gone"));
        }
        Ok(disk)
    }

    /// Like `access`, but counts a step, and fails if a failure was injected for that step.
    fn step(&self, boot_id: u64) -> io::Result<MutexGuard<'_, Disk>> {
        let mut disk = self.enter(boot_id)?;
        disk.steps += 1;
        if disk.fail_at.is_some_and(|step| step <= disk.steps) {
            disk.broken = disk.breaks;
            disk.fail_at = None;
            return Err(io::Error::other("the disk fails, as the test asked"));
        }
        Ok(disk)
    }
}

impl Disk {
    fn used_bytes(&self) -> u64 {
        let linked_files = self.names.values().filter_map(|inode| self.files.get(inode));
        linked_files.map(|contents| contents.now.len() as u64).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used_bytes()))
    }
}

impl Bytes {
    /// Applies a power loss. `should_survive` decides for the length and for each unflushed sector
    /// whether it reached the disk.
    fn lose(&mut self, should_survive: &mut impl FnMut() -> bool) {
        let durable_bytes = &self.durable;
        let current_bytes = &self.now;
        // A change of the length survives or is lost atomically. Bytes never written read as zeros.
        let len = if durable_bytes.len() == current_bytes.len() || should_survive() {
            current_bytes.len()
        } else {
            durable_bytes.len()
        };
        let mut surviving_bytes = vec![0; len];
        for start in (0..len).step_by(SECTOR) {
            let end = len.min(start + SECTOR);
            let read_sector =
                |bytes: &[u8]| bytes[start.min(bytes.len())..end.min(bytes.len())].to_vec();
            let old_sector = read_sector(durable_bytes);
            let new_sector = read_sector(current_bytes);
            let sector =
                if old_sector == new_sector || should_survive() { new_sector } else { old_sector };
            surviving_bytes[start..start + sector.len()].copy_from_slice(&sector);
        }
        self.durable = surviving_bytes.clone();
        self.now = surviving_bytes;
        self.changed = Vec::new();
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.now.len() < end {
            self.now.resize(end, 0);
        }
        self.now[offset..end].copy_from_slice(bytes);
        self.changed.push(offset..end);
    }

    fn sync(&mut self) {
        self.durable.resize(self.now.len(), 0);
        for range in self.changed.drain(..) {
            self.durable[range.clone()].copy_from_slice(&self.now[range]);
        }
    }
}

impl Folder for MemoryFolder {
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let mut disk = self.disk.step(self.life)?;
        if disk.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        disk.next += 1;
        let inode = disk.next;
        disk.files.insert(inode, Bytes::default());
        disk.names.insert(name.into(), inode);
        disk.renames.push(Rename { name: name.into(), file: Some(inode) });
        Ok(Arc::new(MemoryFile { disk: self.disk.clone(), life: self.life, file: inode }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let disk = self.disk.enter(self.life)?;
        let inode = *disk.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(MemoryFile { disk: self.disk.clone(), life: self.life, file: inode }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.disk.step(self.life)?;
        let inode = disk.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        disk.names.insert(to.into(), inode);
        disk.renames.push(Rename { name: to.into(), file: Some(inode) });
        disk.renames.push(Rename { name: from.into(), file: None });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.disk.step(self.life)?;
        disk.names.remove(name).ok_or(io::ErrorKind::NotFound)?;
        disk.renames.push(Rename { name: name.into(), file: None });
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.enter(self.life)?.names.keys().cloned().collect())
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.disk.step(self.life)?;
        if disk.lies {
            return Ok(());
        }
        disk.durable_names = disk.names.clone();
        disk.renames.clear();
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.disk.enter(self.life)?.free_bytes())
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn Guard>> {
        let mut disk = self.disk.enter(self.life)?;
        if disk.locked.contains_key(name) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let boot_id = self.life;
        disk.locked.insert(name.into(), boot_id);
        Ok(Box::new(MemoryGuard { disk: self.disk.clone(), life: boot_id, name: name.into() }))
    }
}

impl Guard for MemoryGuard {}

impl Drop for MemoryGuard {
    fn drop(&mut self) {
        let mut disk = self.disk.lock();
        if disk.locked.get(&self.name) == Some(&self.life) {
            disk.locked.remove(&self.name);
        }
    }
}

impl MemoryFile {
    /// Applies `modify_contents` to the file, as one step.
    fn change<T>(&self, modify_contents: impl FnOnce(&mut Bytes) -> T) -> io::Result<T> {
        let mut disk = self.disk.step(self.life)?;
        let contents = disk.files.get_mut(&self.file).ok_or(io::ErrorKind::NotFound)?;
        Ok(modify_contents(contents))
    }

    /// Marks the dirty ranges as clean without writing them, as Linux does after a failed sync.
    fn forget(&self) {
        let mut disk = self.disk.lock();
        if disk.life == self.life
            && let Some(contents) = disk.files.get_mut(&self.file)
        {
            contents.changed.clear();
        }
    }

    fn look<T>(&self, read: impl FnOnce(&[u8]) -> T) -> io::Result<T> {
        let disk = self.disk.enter(self.life)?;
        let contents = disk.files.get(&self.file).ok_or(io::ErrorKind::NotFound)?;
        Ok(read(&contents.now))
    }
}

impl File for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        self.look(|bytes| bytes.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.look(|bytes| {
            let start = bytes.len().min(usize::try_from(offset).unwrap_or(usize::MAX));
            let len = buffer.len().min(bytes.len() - start);
            buffer[..len].copy_from_slice(&bytes[start..start + len]);
            len
        })
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut disk = self.disk.step(self.life)?;
        let free_bytes = disk.free_bytes();
        let contents = disk.files.get_mut(&self.file).ok_or(io::ErrorKind::NotFound)?;
        let end = offset.saturating_add(bytes.len() as u64);
        if end.saturating_sub(contents.now.len() as u64) > free_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        contents.write(usize::try_from(offset).unwrap_or(usize::MAX), bytes);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let should_ignore_syncs = self.disk.lock().lies;
        let result = self.change(|contents| {
            if !should_ignore_syncs {
                contents.sync()
            }
        });
        if result.is_err() {
            self.forget();
        }
        result
    }
}
