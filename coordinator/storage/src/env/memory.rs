//! An in-memory disk for tests. It can fail at any step, and a crash can lose its unflushed writes:
//! those that no sync has made durable. A *step* is one operation that modifies or syncs a file or
//! the directory.
//!
//! The disk gives only the guarantees that POSIX requires: a file's contents are durable after the
//! file is synced, and its name after the directory is synced. A crash may keep or lose each sector
//! that was written since the last sync.
//!
//! A failed sync of a file marks the dirty data as clean, as Linux does: the data stays readable
//! until the machine crashes, but no later sync writes it. This does not apply to directory
//! entries, because file systems journal them and reject all further writes once the journal has
//! failed.

use super::{DirectoryHandle, File, FileLockGuard};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The kind of a crash, which determines how much unflushed data survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Only the process dies. All unflushed data survives in the page cache.
    Process,
    /// A power loss that loses all unflushed data.
    LoseUnflushed,
    /// A power loss that loses a random part of the unflushed sectors and names, chosen by this
    /// seed.
    LoseRandomly(u64),
}

/// A disk with a single directory. Clones refer to the same disk.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    /// The contents of all files, by inode number. A removed file stays here, as it may still be
    /// open.
    files: BTreeMap<u64, FileContents>,
    last_inode: u64,
    /// The directory's entries: the inode number for each name.
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// Changes to `names` since the directory was last synced, in order.
    unsynced_name_changes: Vec<NameChange>,
    /// For each locked file name, the epoch in which the lock was taken.
    lock_epochs: BTreeMap<String, u64>,
    /// Increases with every crash, which invalidates all handles that were opened before it.
    epoch: u64,
    step_count: u64,
    /// The step at which an injected failure occurs.
    failing_step: Option<u64>,
    /// The size of the disk. `None` means unlimited.
    capacity_bytes: Option<u64>,
    /// Whether all operations after the failing step fail too, until the next crash.
    is_failure_permanent: bool,
    /// Whether a permanent failure has occurred since the last crash.
    is_broken: bool,
    /// Whether syncs report success without making anything durable.
    should_ignore_syncs: bool,
}

#[derive(Clone, Debug, Default)]
struct FileContents {
    /// The contents as reads see them, including unflushed writes.
    current: Vec<u8>,
    durable: Vec<u8>,
    /// The ranges that the next sync makes durable, in addition to the file's length.
    dirty_ranges: Vec<Range<usize>>,
}

#[derive(Clone, Debug)]
struct NameChange {
    name: String,
    /// The file that the name now refers to. `None` means that the name was removed.
    inode: Option<u64>,
}

struct MemoryDirectory {
    disk: MemoryDisk,
    epoch: u64,
}

struct MemoryFile {
    disk: MemoryDisk,
    epoch: u64,
    inode: u64,
}

struct MemoryLockGuard {
    disk: MemoryDisk,
    epoch: u64,
    name: String,
}

/// Hashes a number with one step of the splitmix64 generator.
pub(super) fn splitmix64(value: u64) -> u64 {
    let mut hash = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ hash >> 31
}

impl MemoryDisk {
    fn lock_state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }

    /// Opens the disk's directory. The handle is valid until the next crash.
    #[must_use]
    pub fn open_directory(&self) -> Arc<dyn DirectoryHandle> {
        Arc::new(MemoryDirectory { disk: self.clone(), epoch: self.lock_state().epoch })
    }

    /// The number of steps (modifications and syncs) so far.
    #[must_use]
    pub fn step_count(&self) -> u64 {
        self.lock_state().step_count
    }

    /// Makes the step with this number fail, and also every later operation until the next crash.
    pub fn fail_from_step(&self, step: u64) {
        let mut disk = self.lock_state();
        disk.failing_step = Some(step);
        disk.is_failure_permanent = true;
    }

    /// Makes only the step with this number fail. Later steps succeed again.
    pub fn fail_once_at_step(&self, step: u64) {
        let mut disk = self.lock_state();
        disk.failing_step = Some(step);
        disk.is_failure_permanent = false;
    }

    /// Sets the size of the disk; `None` means unlimited. Existing data stays even if it exceeds
    /// the size.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock_state().capacity_bytes = bytes;
    }

    /// The total size of all files in the directory.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.lock_state().used_bytes()
    }

    /// Makes all later syncs report success without doing anything. This breaks every durability
    /// guarantee, and so checks that a test can detect lost writes.
    pub fn ignore_syncs(&self) {
        self.lock_state().should_ignore_syncs = true;
    }

    /// Simulates a crash: invalidates all open handles, releases all locks, and clears injected
    /// failures.
    pub fn crash(&self, crash: Crash) {
        let mut disk = self.lock_state();
        let disk = &mut *disk;
        disk.epoch += 1;
        disk.is_broken = false;
        disk.failing_step = None;
        disk.lock_epochs.clear();
        let mut random_state = match crash {
            Crash::Process => return,
            Crash::LoseUnflushed => None,
            Crash::LoseRandomly(seed) => Some(seed),
        };
        let mut should_survive = || match &mut random_state {
            None => false,
            Some(state) => {
                *state = splitmix64(*state);
                *state & 1 == 0
            }
        };
        for contents in disk.files.values_mut() {
            contents.apply_power_loss(&mut should_survive);
        }
        // A file system journals name changes in order, so only a prefix of them survives.
        for NameChange { name, inode } in disk.unsynced_name_changes.drain(..) {
            if !should_survive() {
                break;
            }
            match inode {
                Some(inode) => disk.durable_names.insert(name, inode),
                None => disk.durable_names.remove(&name),
            };
        }
        disk.unsynced_name_changes.clear();
        disk.names = disk.durable_names.clone();
        let linked_inodes: Vec<u64> = disk.names.values().copied().collect();
        disk.files.retain(|inode, _| linked_inodes.contains(inode));
    }

    /// The current contents of a file, or `None` if it does not exist.
    #[must_use]
    pub fn read_file(&self, name: &str) -> Option<Vec<u8>> {
        let disk = self.lock_state();
        let inode = disk.names.get(name)?;
        Some(disk.files[inode].current.clone())
    }

    /// Durably replaces or creates a file, without counting a step. Tests use it to inject damage.
    pub fn overwrite_file(&self, name: &str, bytes: &[u8]) {
        let mut disk = self.lock_state();
        let disk = &mut *disk;
        let last_inode = &mut disk.last_inode;
        let inode = *disk.names.entry(name.into()).or_insert_with(|| {
            *last_inode += 1;
            *last_inode
        });
        disk.durable_names.insert(name.into(), inode);
        disk.files.insert(
            inode,
            FileContents { current: bytes.into(), durable: bytes.into(), dirty_ranges: vec![] },
        );
    }

    /// Durably removes a file, without counting a step. Tests use it to inject damage.
    pub fn remove_file(&self, name: &str) {
        let mut disk = self.lock_state();
        disk.names.remove(name);
        disk.durable_names.remove(name);
    }

    /// The names of all files.
    #[must_use]
    pub fn file_names(&self) -> Vec<String> {
        self.lock_state().names.keys().cloned().collect()
    }

    /// An independent disk with the same contents and capacity, without locks or injected failures.
    #[must_use]
    pub fn deep_copy(&self) -> MemoryDisk {
        let disk = self.lock_state();
        let copy = DiskState {
            files: disk.files.clone(),
            last_inode: disk.last_inode,
            names: disk.names.clone(),
            durable_names: disk.durable_names.clone(),
            capacity_bytes: disk.capacity_bytes,
            unsynced_name_changes: disk.unsynced_name_changes.clone(),
            epoch: disk.epoch + 1,
            ..DiskState::default()
        };
        MemoryDisk(Arc::new(Mutex::new(copy)))
    }

    /// Locks the disk's state for a handle that was opened in `epoch`. Fails if the handle predates
    /// a crash or the disk is broken.
    fn lock_for_handle(&self, epoch: u64) -> io::Result<MutexGuard<'_, DiskState>> {
        let disk = self.lock_state();
        if disk.epoch != epoch || disk.is_broken {
            return Err(io::Error::other("the disk is gone"));
        }
        Ok(disk)
    }

    /// Like `lock_for_handle`, but counts a step, and fails if a failure was injected for that
    /// step.
    fn begin_step(&self, epoch: u64) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut disk = self.lock_for_handle(epoch)?;
        disk.step_count += 1;
        if disk.failing_step.is_some_and(|step| step <= disk.step_count) {
            disk.is_broken = disk.is_failure_permanent;
            disk.failing_step = None;
            return Err(io::Error::other("the disk fails, as the test asked"));
        }
        Ok(disk)
    }
}

impl DiskState {
    fn used_bytes(&self) -> u64 {
        let linked_files = self.names.values().filter_map(|inode| self.files.get(inode));
        linked_files.map(|contents| contents.current.len() as u64).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.capacity_bytes.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used_bytes()))
    }
}

impl FileContents {
    /// Applies a power loss. `should_survive` is called for a changed length and for each unflushed
    /// sector, and decides whether that change reached the disk.
    fn apply_power_loss(&mut self, should_survive: &mut impl FnMut() -> bool) {
        let durable_bytes = &self.durable;
        let current_bytes = &self.current;
        // A change of the length survives or is lost atomically. Bytes never written read as zeros.
        let len = if durable_bytes.len() == current_bytes.len() || should_survive() {
            current_bytes.len()
        } else {
            durable_bytes.len()
        };
        let mut surviving_bytes = vec![0; len];
        for start in (0..len).step_by(SECTOR_BYTES) {
            let end = len.min(start + SECTOR_BYTES);
            let read_sector =
                |bytes: &[u8]| bytes[start.min(bytes.len())..end.min(bytes.len())].to_vec();
            let old_sector = read_sector(durable_bytes);
            let new_sector = read_sector(current_bytes);
            let sector =
                if old_sector == new_sector || should_survive() { new_sector } else { old_sector };
            surviving_bytes[start..start + sector.len()].copy_from_slice(&sector);
        }
        self.durable = surviving_bytes.clone();
        self.current = surviving_bytes;
        self.dirty_ranges = Vec::new();
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.current.len() < end {
            self.current.resize(end, 0);
        }
        self.current[offset..end].copy_from_slice(bytes);
        self.dirty_ranges.push(offset..end);
    }

    fn sync(&mut self) {
        self.durable.resize(self.current.len(), 0);
        for range in self.dirty_ranges.drain(..) {
            self.durable[range.clone()].copy_from_slice(&self.current[range]);
        }
    }
}

impl DirectoryHandle for MemoryDirectory {
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let mut disk = self.disk.begin_step(self.epoch)?;
        if disk.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        disk.last_inode += 1;
        let inode = disk.last_inode;
        disk.files.insert(inode, FileContents::default());
        disk.names.insert(name.into(), inode);
        disk.unsynced_name_changes.push(NameChange { name: name.into(), inode: Some(inode) });
        Ok(Arc::new(MemoryFile { disk: self.disk.clone(), epoch: self.epoch, inode }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let disk = self.disk.lock_for_handle(self.epoch)?;
        let inode = *disk.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(MemoryFile { disk: self.disk.clone(), epoch: self.epoch, inode }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.disk.begin_step(self.epoch)?;
        let inode = disk.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        disk.names.insert(to.into(), inode);
        disk.unsynced_name_changes.push(NameChange { name: to.into(), inode: Some(inode) });
        disk.unsynced_name_changes.push(NameChange { name: from.into(), inode: None });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.disk.begin_step(self.epoch)?;
        disk.names.remove(name).ok_or(io::ErrorKind::NotFound)?;
        disk.unsynced_name_changes.push(NameChange { name: name.into(), inode: None });
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.lock_for_handle(self.epoch)?.names.keys().cloned().collect())
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.disk.begin_step(self.epoch)?;
        if disk.should_ignore_syncs {
            return Ok(());
        }
        disk.durable_names = disk.names.clone();
        disk.unsynced_name_changes.clear();
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.disk.lock_for_handle(self.epoch)?.free_bytes())
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn FileLockGuard>> {
        let mut disk = self.disk.lock_for_handle(self.epoch)?;
        if disk.lock_epochs.contains_key(name) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let epoch = self.epoch;
        disk.lock_epochs.insert(name.into(), epoch);
        Ok(Box::new(MemoryLockGuard { disk: self.disk.clone(), epoch, name: name.into() }))
    }
}

impl FileLockGuard for MemoryLockGuard {}

impl Drop for MemoryLockGuard {
    fn drop(&mut self) {
        let mut disk = self.disk.lock_state();
        if disk.lock_epochs.get(&self.name) == Some(&self.epoch) {
            disk.lock_epochs.remove(&self.name);
        }
    }
}

impl MemoryFile {
    /// Applies `modify_contents` to the file, as one step.
    fn modify<T>(&self, modify_contents: impl FnOnce(&mut FileContents) -> T) -> io::Result<T> {
        let mut disk = self.disk.begin_step(self.epoch)?;
        let contents = disk.files.get_mut(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        Ok(modify_contents(contents))
    }

    /// Marks the dirty ranges as clean without writing them, as Linux does after a failed sync.
    fn discard_dirty_ranges(&self) {
        let mut disk = self.disk.lock_state();
        if disk.epoch == self.epoch
            && let Some(contents) = disk.files.get_mut(&self.inode)
        {
            contents.dirty_ranges.clear();
        }
    }

    fn with_contents<T>(&self, read: impl FnOnce(&[u8]) -> T) -> io::Result<T> {
        let disk = self.disk.lock_for_handle(self.epoch)?;
        let contents = disk.files.get(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        Ok(read(&contents.current))
    }
}

impl File for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        self.with_contents(|bytes| bytes.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.with_contents(|bytes| {
            let start = bytes.len().min(usize::try_from(offset).unwrap_or(usize::MAX));
            let len = buffer.len().min(bytes.len() - start);
            buffer[..len].copy_from_slice(&bytes[start..start + len]);
            len
        })
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut disk = self.disk.begin_step(self.epoch)?;
        let free_bytes = disk.free_bytes();
        let contents = disk.files.get_mut(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        let end = offset.saturating_add(bytes.len() as u64);
        if end.saturating_sub(contents.current.len() as u64) > free_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        contents.write(usize::try_from(offset).unwrap_or(usize::MAX), bytes);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let should_ignore_syncs = self.disk.lock_state().should_ignore_syncs;
        let result = self.modify(|contents| {
            if !should_ignore_syncs {
                contents.sync()
            }
        });
        if result.is_err() {
            self.discard_dirty_ranges();
        }
        result
    }
}
