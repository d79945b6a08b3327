//! Opens a coordinator's storage directory, and initializes it on first use.

use super::StorageError;
use super::frame;
use super::log::Log;
use super::promises::{self, Promises};
use super::record::{FORMAT, Identity, Meta, SegmentHead, to_bytes};
use super::replay::replay;
use super::reserved_space::Reserve;
use super::segment::{Segment, Sizes, check_head, name_of, number_of};
use super::snapshot::{self, Snapshots};
use super::writer::Writer;
use crate::env::{Env, Folder, Guard, run_blocking};
use crate::limits::LOG_JOBS_MAX;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use yard_common::id::LogIndex;

/// The file that the process using the directory keeps locked.
const LOCK: &str = "lock";
/// The file that records the identity of the directory's owner.
const META: &str = "meta";
/// The suffix of files that are still being written.
pub(super) const TEMPORARY: &str = ".tmp";

/// Handles to the contents of a coordinator's storage directory.
pub struct Store {
    /// The log and the vote.
    pub log: Log,
    /// Snapshots of the state.
    pub snapshots: Snapshots,
    /// Promises not to renew node leases.
    pub promises: Promises,
    /// Disk space that is reserved for the log in case the disk fills up.
    pub reserve: Reserve,
    /// Completes when the last clone of the log has been dropped and all writes have finished. The
    /// owner must await it.
    pub writer: BoxFuture<'static, ()>,
    /// The directory lock, which keeps other processes out. Drop it last.
    pub guard: Box<dyn Guard>,
}

impl Store {
    /// Opens the directory, and initializes it if it is new.
    ///
    /// # Errors
    /// If another process has locked it, if it belongs to another coordinator, if a file is damaged
    /// or missing, or on a file system error.
    pub async fn open(
        env: &Arc<dyn Env>,
        path: &Path,
        identity: Identity,
    ) -> Result<Store, StorageError> {
        let store = Store::open_with(env, path, identity, Sizes::DEFAULT).await?;
        let snapshot_index =
            store.snapshots.found().map_or(LogIndex(0), |snapshot| snapshot.meta().last.index);
        let (last_purged, _) = store.log.ends();
        // A snapshot must cover all entries that were purged from the log.
        if last_purged.is_some_and(|position| position.index > snapshot_index) {
            return Err(StorageError::Missing { file: "the last snapshot".into() });
        }
        Ok(store)
    }

    /// Whether the directory is initialized. If it is not, [`Store::open`] initializes it.
    #[must_use]
    pub fn is_made(path: &Path) -> bool {
        path.join(META).is_file()
    }

    pub(super) async fn open_with(
        env: &Arc<dyn Env>,
        path: &Path,
        identity: Identity,
        sizes: Sizes,
    ) -> Result<Store, StorageError> {
        let owned_env = Arc::clone(env);
        let path = path.to_path_buf();
        run_blocking(&**env, move || open(&owned_env, &path, identity, sizes)).await
    }
}

fn open(
    env: &Arc<dyn Env>,
    path: &Path,
    identity: Identity,
    sizes: Sizes,
) -> Result<Store, StorageError> {
    let path_text = path.display().to_string();
    let directory = env.folder(path).map_err(StorageError::io("open", &path_text))?;
    let lock_guard = directory.lock(LOCK).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => StorageError::Locked,
        _ => StorageError::io("lock", LOCK)(error),
    })?;
    let mut names = directory.list().map_err(StorageError::io("list", &path_text))?;
    if names.iter().any(|name| name == META) {
        check_meta(&*directory, &identity)?;
        for name in names.extract_if(.., |name| name.ends_with(TEMPORARY)) {
            directory.remove(&name).map_err(StorageError::io("remove", &name))?;
        }
    } else {
        create(&*directory, &names, &identity, sizes)?;
        names = directory.list().map_err(StorageError::io("list", &path_text))?;
    }
    // A killed process may have created or renamed files without flushing the directory.
    directory.sync().map_err(StorageError::io("sync", &path_text))?;
    let snapshots = Snapshots::open(env, &directory, identity, &names)?;
    let promises = Promises::open(env, &directory, identity)?;
    let reserve = Reserve::open(&directory, &names)?;
    let (log, writer_loop) = open_log(env, &directory, identity, sizes, &names, &reserve)?;
    let writer_exit =
        env.worker("log", writer_loop).map_err(StorageError::io("start", "the writer"))?;
    Ok(Store { log, snapshots, promises, reserve, writer: writer_exit, guard: lock_guard })
}

/// Replays the log's segments. Returns the log, and the writer's loop, which the caller must run.
fn open_log(
    env: &Arc<dyn Env>,
    directory: &Arc<dyn Folder>,
    identity: Identity,
    sizes: Sizes,
    names: &[String],
    reserve: &Reserve,
) -> Result<(Log, BoxFuture<'static, ()>), StorageError> {
    let mut segment_numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
    segment_numbers.sort_unstable();
    let replayed_log = replay(&**directory, &identity, &segment_numbers, sizes.grow)?;
    let index = Arc::new(Mutex::new(replayed_log.index));
    let flush_started_at_ms = Arc::new(AtomicU64::new(0));
    let preallocated_bytes = Arc::new(AtomicU64::new(replayed_log.current.left()));
    let queued_bytes = Arc::new(AtomicU64::new(0));
    let durable_vote = Arc::new(Mutex::new(replayed_log.durable.vote));
    let writer = Writer {
        env: Arc::clone(env),
        folder: Arc::clone(directory),
        identity,
        sizes,
        index: Arc::clone(&index),
        busy_since_ms: Arc::clone(&flush_started_at_ms),
        reserve: reserve.clone(),
        left: Arc::clone(&preallocated_bytes),
        queued: Arc::clone(&queued_bytes),
        full: replayed_log.full,
        current: replayed_log.current,
        highest: replayed_log.highest,
        durable: replayed_log.durable,
        failed: None,
    };
    let (write_tx, write_rx) = mpsc::channel(LOG_JOBS_MAX);
    let env = Arc::clone(env);
    let log = Log {
        env,
        index,
        jobs: write_tx,
        busy_since_ms: flush_started_at_ms,
        left: preallocated_bytes,
        queued: queued_bytes,
        kept_vote: durable_vote,
    };
    Ok((log, writer.run(write_rx).boxed()))
}

fn check_meta(directory: &dyn Folder, identity: &Identity) -> Result<(), StorageError> {
    let file = directory.open(META).map_err(StorageError::io("open", META))?;
    let bytes = file.read_all().map_err(StorageError::io("read", META))?;
    let scan = frame::scan(META, &bytes, Some(0))?;
    let damage_error =
        |problem| StorageError::Damaged { file: META.into(), offset: 0, what: problem };
    let body_range = scan
        .bodies
        .first()
        .filter(|_| !scan.torn)
        .ok_or_else(|| damage_error("the file is truncated"))?;
    let meta: Meta = minicbor::decode(&bytes[body_range.clone()])
        .map_err(|_| damage_error("the file has an unknown format"))?;
    check_head(META, meta.format, &meta.identity, identity)
}

/// Creates the files of a new coordinator. `meta`, which marks the directory as initialized, comes
/// last.
fn create(
    directory: &dyn Folder,
    names: &[String],
    identity: &Identity,
    sizes: Sizes,
) -> Result<(), StorageError> {
    // The leftovers of an interrupted initialization may be deleted. Anything more means that an
    // initialized directory has lost its `meta`, and it must stay untouched.
    let is_leftover = |name: &String| {
        *name == LOCK || *name == promises::NAME || *name == name_of(1) || name.ends_with(TEMPORARY)
    };
    if !names.iter().all(is_leftover) || has_records(directory, names)? {
        return Err(StorageError::Missing { file: META.into() });
    }
    for name in names.iter().filter(|name| *name != LOCK) {
        directory.remove(name).map_err(StorageError::io("remove", name))?;
    }
    let header = SegmentHead {
        format: FORMAT,
        identity: *identity,
        number: 1,
        vote: None,
        purged: None,
        last: LogIndex(0),
        length: sizes.grow,
    };
    Segment::create(directory, header, 0, sizes.grow)?;
    promises::create(directory, identity, &[])?;
    let meta_bytes = to_bytes(&Meta { format: FORMAT, identity: *identity });
    snapshot::write_whole(directory, META, &[&meta_bytes], 0)
}

/// Whether the first segment has any frames after its header.
fn has_records(directory: &dyn Folder, names: &[String]) -> Result<bool, StorageError> {
    let name = name_of(1);
    if !names.contains(&name) {
        return Ok(false);
    }
    let file = directory.open(&name).map_err(StorageError::io("open", &name))?;
    let bytes = file.read_all().map_err(StorageError::io("read", &name))?;
    Ok(frame::scan(&name, &bytes, Some(0))?.bodies.len() > 1)
}
