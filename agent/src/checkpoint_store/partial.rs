//! Unfinished downloads: an archive, or the contents of a checkpoint that is being restored. They
//! outlive an attempt and the agent's process, so that the next download keeps their chunks.
//!
//! **Invariant.** Nothing records which chunks are finished. The next download verifies them again.

use super::{ArchiveStore, NewArchives};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;
use yard_agent_base::disk;
use yard_common::id::TaskId;
use yard_runtime::digest::{Hash, hex};

/// How long an entry is kept after its last use.
const RETENTION: Duration = Duration::from_secs(5 * 60);
const ARCHIVE_PREFIX: &str = "partial-";
const RESTORE_PREFIX: &str = "restore-";

/// When each entry was last used, by its name. The lock of an entry is held while it is in use.
#[derive(Debug, Default)]
pub(super) struct RetainedEntries(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Instant>>>>);

/// The exclusive use of an unfinished download.
pub(crate) struct Partial {
    pub(crate) path: PathBuf,
    /// Whether an earlier download has begun it.
    pub(crate) is_resumed: bool,
    last_use: OwnedMutexGuard<Instant>,
}

impl ArchiveStore {
    /// Waits until no other download of an archive is in progress, and creates its file if needed.
    pub(crate) async fn claim_archive(&self, hash: &Hash) -> io::Result<Partial> {
        let partial = self.claim(format!("{ARCHIVE_PREFIX}{}", hex(hash))).await?;
        File::options().append(true).create(true).mode(0o600).open(&partial.path)?;
        Ok(partial)
    }

    /// Like [`ArchiveStore::claim_archive`], for the directory of the contents that a position in a
    /// task's gang restores.
    pub(crate) async fn claim_restore(&self, task: TaskId, position: u32) -> io::Result<Partial> {
        let name = format!("{RESTORE_PREFIX}{}-{}-{position}", task.job.0, task.index);
        let partial = self.claim(name).await?;
        DirBuilder::new().recursive(true).mode(0o700).create(&partial.path)?;
        Ok(partial)
    }

    /// Adds a downloaded archive, and flushes it.
    pub(crate) async fn add_download(
        self: &Arc<Self>,
        partial: &Partial,
        hash: Hash,
    ) -> io::Result<()> {
        let path = self.new_temporary_path()?;
        fs::rename(&partial.path, &path)?;
        self.add_durably(path, hash).await
    }

    /// Opens the directory of a restore to the job's user. The agent then never uses it again.
    pub(crate) fn hand_over(&self, partial: &Partial) -> io::Result<NewArchives> {
        let path = self.new_temporary_path()?;
        fs::rename(&partial.path, &path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o777))?;
        Ok(NewArchives { handle: File::open(&path)?, path })
    }

    /// Keeps an archive for as long as other nodes keep reading it.
    pub(crate) fn retain_for_peers(&self, hash: &Hash) {
        self.retained.entry(hex(hash));
        self.retained.renew(&hex(hash));
    }

    /// Fails unless the disk has space for downloads of `total_bytes`, including what `partials`
    /// have already. Deletes abandoned downloads if it is short of space.
    pub(crate) fn check_space(&self, total_bytes: u64, partials: &[&Partial]) -> io::Result<()> {
        let used_bytes: u64 = partials.iter().map(|partial| partial.allocated_bytes()).sum();
        let needed_bytes = total_bytes.saturating_sub(used_bytes);
        if disk::check_free_space(&self.directory, needed_bytes).is_err() {
            for (name, last_use) in self.retained.0.lock().iter() {
                if is_download(name) && last_use.try_lock().is_ok() {
                    let path = self.directory.join(name);
                    let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
                }
            }
        }
        disk::check_free_space(&self.directory, needed_bytes)
    }

    async fn claim(&self, name: String) -> io::Result<Partial> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let path = self.directory.join(&name);
        let last_use = self.retained.entry(name).lock_owned().await;
        Ok(Partial { is_resumed: path.exists(), path, last_use })
    }
}

impl RetainedEntries {
    /// Records a use of an entry, if it is retained.
    pub(super) fn renew(&self, name: &str) {
        if let Some(Ok(mut last_use)) = self.0.lock().get(name).map(|entry| entry.try_lock()) {
            *last_use = Instant::now();
        }
    }

    /// Calls `delete` with each of `names` that is neither in use nor was used recently. A download
    /// of an earlier agent process counts as used when it is first seen.
    pub(super) fn delete_unless_retained(&self, names: Vec<String>, delete: impl Fn(&str)) {
        let mut entries = self.0.lock();
        for name in names.iter().filter(|name| is_download(name)) {
            entries.entry(name.clone()).or_insert_with(|| Arc::new(Instant::now().into()));
        }
        entries.retain(|_, entry| {
            let is_recent = entry.try_lock().is_ok_and(|last_use| last_use.elapsed() < RETENTION);
            is_recent || Arc::strong_count(entry) > 1
        });
        names.iter().filter(|name| !entries.contains_key(*name)).for_each(|name| delete(name));
    }

    fn entry(&self, name: String) -> Arc<tokio::sync::Mutex<Instant>> {
        Arc::clone(self.0.lock().entry(name).or_insert_with(|| Arc::new(Instant::now().into())))
    }
}

impl Partial {
    fn allocated_bytes(&self) -> u64 {
        let children = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let all = children.map(|child| child.metadata()).chain([self.path.metadata()]);
        all.flatten().map(|metadata| metadata.blocks() * 512).sum()
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        *self.last_use = Instant::now();
    }
}

fn is_download(name: &str) -> bool {
    name.starts_with(ARCHIVE_PREFIX) || name.starts_with(RESTORE_PREFIX)
}
