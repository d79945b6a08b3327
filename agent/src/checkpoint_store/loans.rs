//! Protects the archives that have borrowed files (docs/adr/checkpoints.md). A *loan* is such an
//! archive while it is open.
//!
//! **Invariant.** While the cluster depends on this node's copy, the files are leased: a job that
//! opens one for writing waits until it is copied.

use super::ArchiveStore;
use super::stored::{StoredArchive, overwritten};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use yard_agent_base::disk::check_free_space;
use yard_agent_shim::checkpoints::borrowed::BORROWED_PREFIX;
use yard_common::id::TaskId;
use yard_core::checkpoints::{NodeWork, PartLocation};
use yard_runtime::digest::{Hash, hex};

/// How often the loans are reviewed while no writer waits.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);
/// If nothing reads the only copy on a node for this long, plus as much per GiB, no replica is
/// being made. A replica is flushed after its last read.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

/// The loans of a node.
#[derive(Debug, Default)]
pub(super) struct Loans {
    open: BTreeMap<Hash, Arc<StoredArchive>>,
    /// Those whose files are being copied.
    filling_hashes: BTreeSet<Hash>,
    /// The archives that the leader lists, each with its task.
    listed: BTreeMap<Hash, (Need, TaskId)>,
    /// The running tasks whose files are copied at each capture, since a loan has failed.
    copying_tasks: BTreeSet<TaskId>,
    /// Whether the signal of a broken lease is handled.
    can_lease: bool,
}

/// How much the cluster depends on this node's copy of an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// Another node and durable storage have it too.
    Expendable,
    /// Only another node has it too.
    Shared,
    /// No other node has it.
    Only,
}

impl Need {
    fn of(part: &PartLocation) -> Need {
        match (part.holders.len() > 1, part.is_durable) {
            (true, true) => Need::Expendable,
            (true, false) => Need::Shared,
            (false, _) => Need::Only,
        }
    }
}

impl Loans {
    fn need(&self, hash: &Hash) -> Need {
        self.listed.get(hash).map_or(Need::Only, |(need, _)| *need)
    }

    /// Closes a loan, if there is one. Its readers may continue.
    pub(super) fn close(&mut self, hash: &Hash) {
        self.open.remove(hash).inspect(|archive| archive.release());
    }

    /// Closes the loans of all other archives.
    pub(super) fn retain(&mut self, hashes: &BTreeSet<Hash>) {
        self.open.extract_if(.., |hash, _| !hashes.contains(hash)).for_each(|(_, it)| it.release());
    }
}

impl ArchiveStore {
    /// Whether the next capture of a task may borrow files.
    pub(crate) fn may_borrow(&self, task: TaskId) -> bool {
        let loans = self.loans.lock();
        loans.can_lease && !loans.copying_tasks.contains(&task)
    }

    /// Records which copies the cluster has.
    pub(crate) fn update_needs(&self, work: &NodeWork) {
        let mut loans = self.loans.lock();
        loans.listed.clear();
        for part in work.archives.iter().map(|archive| &archive.location) {
            for hash in part.hashes() {
                let (need, _) =
                    loans.listed.entry(hash.0).or_insert((Need::of(part), part.id.task));
                *need = Need::of(part).max(*need);
            }
        }
        loans.copying_tasks.retain(|task| work.assignments.iter().any(|it| it.task == *task));
    }

    /// Takes and releases the leases, and copies the files that need it. Runs until it is aborted.
    pub(crate) async fn protect_loans(self: Arc<Self>) {
        let Ok(mut broken_leases) = signal(SignalKind::io()) else { return };
        self.loans.lock().can_lease = true;
        loop {
            let _ = timeout(REVIEW_INTERVAL, broken_leases.recv()).await;
            for (hash, archive) in self.review_loans() {
                let store = Arc::clone(&self);
                spawn_blocking(move || store.fill(hash, &archive));
            }
        }
    }

    /// Opens an archive with borrowed files, also one of an earlier agent process. If they have
    /// changed, that is a loss, and so `NotFound`, unless the copy is expendable.
    pub(super) fn open_loan(
        &self,
        loans: &mut Loans,
        hash: &Hash,
    ) -> io::Result<Arc<StoredArchive>> {
        let path = self.loan_path(hash);
        path.metadata()?;
        let reopen = || StoredArchive::with_borrowed_files(&path).ok().map(Arc::new);
        match loans.open.get(hash).cloned().or_else(reopen).filter(|it| it.is_unchanged()) {
            Some(archive) => Ok(Arc::clone(loans.open.entry(*hash).or_insert(archive))),
            None if loans.need(hash) == Need::Expendable => Err(overwritten()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Adds the captured archive at `path`, and returns whether its files could be leased. If not,
    /// the task's later captures copy their files.
    pub(super) fn add_loan(&self, task: TaskId, hash: Hash, path: &Path) -> io::Result<bool> {
        let archive = StoredArchive::with_borrowed_files(path).ok();
        let mut loans = self.loans.lock();
        // An archive from before a restart may be damaged, but may also be a flushed replica.
        let is_new = !self.directory.join(hex(&hash)).exists();
        let Some(archive) = archive.filter(|archive| is_new && archive.lease()) else {
            loans.copying_tasks.insert(task);
            return Ok(false);
        };
        fs::rename(path, self.loan_path(&hash))?;
        loans.close(&hash);
        loans.open.insert(hash, Arc::new(archive));
        Ok(true)
    }

    /// Deletes an archive with borrowed files, if there is one.
    pub(super) fn delete_loan(&self, hash: &Hash) {
        self.loans.lock().close(hash);
        let _ = fs::remove_file(self.loan_path(hash));
    }

    /// Returns the loans whose files must be copied now.
    fn review_loans(&self) -> Vec<(Hash, Arc<StoredArchive>)> {
        let mut loans = self.loans.lock();
        let mut due = Vec::new();
        for (hash, archive) in loans.open.clone() {
            let need = loans.need(&hash);
            if loans.filling_hashes.contains(&hash) {
                continue;
            } else if !archive.is_unchanged() {
                loans.close(&hash);
            } else if need == Need::Expendable {
                archive.release();
            } else if !archive.lease() {
                // The job saves faster than the copies are made, and must not wait each time.
                let task = loans.listed.get(&hash).map(|(_, task)| *task);
                loans.copying_tasks.extend(task);
                due.push((hash, archive));
            } else if need == Need::Only
                && (archive.has_deleted_file()
                    || archive.idle_time()
                        > IDLE_TIME_MAX * (1 + (archive.size_bytes >> 30) as u32))
                && check_free_space(&self.directory, archive.size_bytes).is_ok()
            {
                due.push((hash, archive));
            }
        }
        loans.filling_hashes.extend(due.iter().map(|(hash, _)| *hash));
        due
    }

    /// Turns a loan into an ordinary archive. After a failure, the job may overwrite its files.
    fn fill(&self, hash: Hash, archive: &Arc<StoredArchive>) {
        let result = check_free_space(&self.directory, archive.size_bytes)
            .and_then(|()| archive.fill_holes());
        let mut loans = self.loans.lock();
        loans.filling_hashes.remove(&hash);
        if !loans.open.get(&hash).is_some_and(|open| Arc::ptr_eq(open, archive)) {
            return;
        }
        loans.close(&hash);
        let rename = |()| fs::rename(self.loan_path(&hash), self.directory.join(hex(&hash)));
        if let Err(error) = result.and_then(rename) {
            tracing::warn!(%error, "cannot copy the files of a checkpoint");
        }
    }

    fn loan_path(&self, hash: &Hash) -> PathBuf {
        self.directory.join(loan_name(hash))
    }
}

/// The file name of an archive with borrowed files.
pub(super) fn loan_name(hash: &Hash) -> String {
    format!("{BORROWED_PREFIX}{}", hex(hash))
}
