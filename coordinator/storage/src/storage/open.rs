//! Opens a coordinator's storage directory, and initializes it on first use.

use super::StorageError;
use super::frame;
use super::log::Log;
use super::promises::{self, Promises};
use super::record::{DirectoryMeta, FORMAT_VERSION, SegmentHeader, StorageIdentity, to_cbor};
use super::replay::replay;
use super::reserved_space::ReserveFile;
use super::segment::{
    Segment, SegmentSizes, check_format_and_identity, parse_segment_number, segment_file_name,
};
use super::snapshot::{self, SnapshotStore};
use super::writer::Writer;
use crate::env::{DirectoryHandle, Env, FileLockGuard, run_blocking};
use crate::limits::LOG_QUEUED_WRITES_MAX;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::mpsc;
use yard_common::id::LogIndex;
use yard_runtime::ownership;

/// The file that the process using the directory keeps locked.
const LOCK_FILE: &str = "lock";
/// The file that records which coordinator the directory belongs to.
const META_FILE: &str = "meta";
/// The suffix of files that are still being written.
pub(super) const TEMPORARY_SUFFIX: &str = ".tmp";
/// The pattern for the names of all temporary files; see [`ownership::matches`].
pub const TEMPORARY_FILE_NAMES: &str =
    "meta.tmp | promises.tmp | reserve.tmp | log-<20>.tmp | snapshot-*.tmp";

/// An open storage directory: the handles to a coordinator's log, snapshots and promises.
pub struct Store {
    /// The log and the vote.
    pub log: Log,
    /// Snapshots of the state.
    pub snapshots: SnapshotStore,
    /// Promises not to renew node leases.
    pub promises: Promises,
    /// Disk space that is reserved for the log in case the disk fills up.
    pub reserve: ReserveFile,
    /// Completes when the last clone of the log has been dropped and all writes have finished.
    /// Await it before dropping `lock_guard`.
    pub writer_exit: BoxFuture<'static, ()>,
    /// The directory lock, which keeps other processes out. Drop it last.
    pub lock_guard: Box<dyn FileLockGuard>,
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
        identity: StorageIdentity,
    ) -> Result<Store, StorageError> {
        let store = Store::open_with_sizes(env, path, identity, SegmentSizes::DEFAULT).await?;
        let snapshot_index = store
            .snapshots
            .latest_at_open()
            .map_or(LogIndex(0), |snapshot| snapshot.meta().last_included.index);
        let (last_purged, _) = store.log.purged_and_last_positions();
        // A snapshot must cover all entries that were purged from the log.
        if last_purged.is_some_and(|position| position.index > snapshot_index) {
            return Err(StorageError::Missing { file: "the last snapshot".into() });
        }
        Ok(store)
    }

    /// Whether the directory is initialized. If not, [`Store::open`] initializes it.
    #[must_use]
    pub fn is_initialized(path: &Path) -> bool {
        path.join(META_FILE).is_file()
    }

    pub(super) async fn open_with_sizes(
        env: &Arc<dyn Env>,
        path: &Path,
        identity: StorageIdentity,
        sizes: SegmentSizes,
    ) -> Result<Store, StorageError> {
        let owned_env = Arc::clone(env);
        let path = path.to_path_buf();
        run_blocking(&**env, move || open_blocking(&owned_env, &path, identity, sizes)).await
    }
}

fn open_blocking(
    env: &Arc<dyn Env>,
    path: &Path,
    identity: StorageIdentity,
    sizes: SegmentSizes,
) -> Result<Store, StorageError> {
    let path_text = path.display().to_string();
    let directory = env.open_directory(path).map_err(StorageError::io("open", &path_text))?;
    let lock_guard = directory.lock(LOCK_FILE).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => StorageError::Locked,
        _ => StorageError::io("lock", LOCK_FILE)(error),
    })?;
    let mut file_names = directory.list().map_err(StorageError::io("list", &path_text))?;
    if file_names.iter().any(|name| name == META_FILE) {
        check_meta(&*directory, &identity)?;
        for name in file_names.extract_if(.., |name| ownership::matches(TEMPORARY_FILE_NAMES, name))
        {
            directory.remove(&name).map_err(StorageError::io("remove", &name))?;
        }
    } else {
        initialize_directory(&*directory, &file_names, &identity, sizes)?;
        file_names = directory.list().map_err(StorageError::io("list", &path_text))?;
    }
    // A killed process may have created or renamed files without flushing the directory.
    directory.sync().map_err(StorageError::io("sync", &path_text))?;
    let snapshots = SnapshotStore::open(env, &directory, identity, &file_names)?;
    let promises = Promises::open(env, &directory, identity)?;
    let reserve = ReserveFile::open(&directory, &file_names)?;
    let (log, writer_loop) = open_log(env, &directory, identity, sizes, &file_names, &reserve)?;
    let writer_exit =
        env.spawn_worker("log", writer_loop).map_err(StorageError::io("start", "the writer"))?;
    Ok(Store { log, snapshots, promises, reserve, writer_exit, lock_guard })
}

/// Replays the log's segments. Returns the log, and the writer's loop, which the caller must run.
fn open_log(
    env: &Arc<dyn Env>,
    directory: &Arc<dyn DirectoryHandle>,
    identity: StorageIdentity,
    sizes: SegmentSizes,
    file_names: &[String],
    reserve: &ReserveFile,
) -> Result<(Log, BoxFuture<'static, ()>), StorageError> {
    let mut segment_numbers: Vec<u64> =
        file_names.iter().filter_map(|name| parse_segment_number(name)).collect();
    segment_numbers.sort_unstable();
    let replayed_log = replay(&**directory, &identity, &segment_numbers, sizes.growth_step_bytes)?;
    let entry_index = Arc::new(Mutex::new(replayed_log.index));
    let flush_started_at_ms = Arc::new(AtomicU64::new(0));
    let preallocated_bytes =
        Arc::new(AtomicU64::new(replayed_log.current_segment.preallocated_bytes()));
    let queued_bytes = Arc::new(AtomicU64::new(0));
    let durable_vote = Arc::new(Mutex::new(replayed_log.durable_state.vote));
    let writer = Writer {
        env: Arc::clone(env),
        directory: Arc::clone(directory),
        identity,
        sizes,
        index: Arc::clone(&entry_index),
        flush_started_at_ms: Arc::clone(&flush_started_at_ms),
        reserve: reserve.clone(),
        preallocated_bytes: Arc::clone(&preallocated_bytes),
        queued_bytes: Arc::clone(&queued_bytes),
        closed_segments: replayed_log.closed_segments,
        current_segment: replayed_log.current_segment,
        highest_entry_index: replayed_log.highest_entry_index,
        durable_state: replayed_log.durable_state,
        write_error: None,
    };
    let (write_tx, write_rx) = mpsc::channel(LOG_QUEUED_WRITES_MAX);
    let env = Arc::clone(env);
    let log = Log {
        env,
        index: entry_index,
        write_tx,
        flush_started_at_ms,
        preallocated_bytes,
        queued_bytes,
        durable_vote,
    };
    Ok((log, writer.run(write_rx).boxed()))
}

/// Checks that the `meta` file is intact, has the supported format, and records this identity.
fn check_meta(
    directory: &dyn DirectoryHandle,
    identity: &StorageIdentity,
) -> Result<(), StorageError> {
    let file = directory.open(META_FILE).map_err(StorageError::io("open", META_FILE))?;
    let bytes = file.read_all().map_err(StorageError::io("read", META_FILE))?;
    let scan = frame::scan(META_FILE, &bytes, /* previous_crc */ Some(0))?;
    let damage_error =
        |problem| StorageError::Damaged { file: META_FILE.into(), offset: 0, problem };
    let body_range = scan
        .body_ranges
        .first()
        .filter(|_| !scan.has_torn_frame)
        .ok_or_else(|| damage_error("the file is truncated"))?;
    let meta: DirectoryMeta = minicbor::decode(&bytes[body_range.clone()])
        .map_err(|_| damage_error("the file has an unknown format"))?;
    check_format_and_identity(META_FILE, meta.format_version, &meta.identity, identity)
}

/// Creates the files of a new coordinator. `meta`, which marks the directory as initialized, comes
/// last.
fn initialize_directory(
    directory: &dyn DirectoryHandle,
    file_names: &[String],
    identity: &StorageIdentity,
    sizes: SegmentSizes,
) -> Result<(), StorageError> {
    // Without `meta`, the directory is either new or damaged. The leftovers of an interrupted
    // initialization may be deleted. Any other file, or a log record, means that an initialized
    // directory has lost its `meta`, and must stay untouched.
    let is_leftover = |name: &String| {
        *name == LOCK_FILE
            || *name == promises::PROMISES_FILE
            || *name == segment_file_name(1)
            || ownership::matches(TEMPORARY_FILE_NAMES, name)
    };
    if !file_names.iter().all(is_leftover) || has_log_records(directory, file_names)? {
        return Err(StorageError::Missing { file: META_FILE.into() });
    }
    for name in file_names.iter().filter(|name| *name != LOCK_FILE) {
        directory.remove(name).map_err(StorageError::io("remove", name))?;
    }
    let header = SegmentHeader {
        format_version: FORMAT_VERSION,
        identity: *identity,
        number: 1,
        vote: None,
        last_purged: None,
        last_index: LogIndex(0),
        length_bytes: sizes.growth_step_bytes,
    };
    let previous_crc = 0;
    Segment::create(directory, header, previous_crc, sizes.growth_step_bytes)?;
    promises::create(directory, identity, &[])?;
    let meta_bytes =
        to_cbor(&DirectoryMeta { format_version: FORMAT_VERSION, identity: *identity });
    let file_len_min = 0;
    snapshot::write_file_atomically(directory, META_FILE, &[&meta_bytes], file_len_min)
}

/// Whether the first segment has any frames after its header.
fn has_log_records(
    directory: &dyn DirectoryHandle,
    file_names: &[String],
) -> Result<bool, StorageError> {
    let segment_name = segment_file_name(1);
    if !file_names.contains(&segment_name) {
        return Ok(false);
    }
    let file = directory.open(&segment_name).map_err(StorageError::io("open", &segment_name))?;
    let bytes = file.read_all().map_err(StorageError::io("read", &segment_name))?;
    Ok(frame::scan(&segment_name, &bytes, /* previous_crc */ Some(0))?.body_ranges.len() > 1)
}
