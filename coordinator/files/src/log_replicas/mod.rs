//! Log replicas: the beginning and the end of each rank's stdout and stderr, kept in case its node
//! is lost. Two coordinators store the replicas of each job, outside of the Raft log.
//!
//! **Invariants.** Replicas never take the space that the Raft log needs: none are accepted while
//! the disk is nearly full. Their number, size and age are limited, and the replicas of the user
//! who stores the most are evicted first. An I/O error affects only the replica, and does not stop
//! the coordinator. Reads are verified, and a damaged replica is deleted.

mod backup;
mod blocks;
mod stream;
#[cfg(test)]
mod tests;

use crate::bundles::scrub;
use crate::env::{DirectoryHandle, Env, run_blocking};
use crate::limits::{
    FALLBACK_FREE_BYTES_MIN, LOG_READ_BYTES_MAX, LOG_REPLICA_HEAD_BYTES, LOG_REPLICA_TAIL_BYTES,
    LOG_REPLICAS_BYTES_MAX, LOG_REPLICAS_FREE_BYTES_MIN, LOG_REPLICAS_RETENTION_MS,
    LOG_REPLICAS_STREAMS_MAX, SCRUB_BYTES_PER_SECOND,
};
pub(crate) use backup::{Replica, read_replica};
use bytes::Bytes;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use stream::StoredRanges;
pub use stream::StreamEnd;
use tokio::sync::Notify;
use tokio::time::sleep;
use yard_common::id::{AttemptNumber, JobId, PrincipalId, TaskIndex};

/// The placeholder owner of jobs that no longer exist.
const REMOVED_JOB_OWNER: PrincipalId = PrincipalId(u32::MAX);

/// Identifies the stdout or stderr of a rank. Displays as its file name: `812.3.1.0.out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct StreamId {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The task of the job.
    #[n(1)]
    pub task: TaskIndex,
    /// The attempt of the task.
    #[n(2)]
    pub attempt: AttemptNumber,
    /// The rank within the attempt.
    #[n(3)]
    pub rank: u32,
    /// True for stderr, false for stdout.
    #[n(4)]
    pub is_stderr: bool,
}

impl std::fmt::Display for StreamId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let extension = if self.is_stderr { "err" } else { "out" };
        write!(f, "{}.{}.{}.{}.{extension}", self.job.0, self.task, self.attempt.0, self.rank)
    }
}

impl FromStr for StreamId {
    type Err = ();

    fn from_str(name: &str) -> Result<StreamId, ()> {
        let parts: Vec<&str> = name.split('.').collect();
        let [job, task, attempt, rank, extension] = parts[..] else { return Err(()) };
        let id = StreamId {
            job: JobId(job.parse().map_err(|_| ())?),
            task: task.parse().map_err(|_| ())?,
            attempt: AttemptNumber(attempt.parse().map_err(|_| ())?),
            rank: rank.parse().map_err(|_| ())?,
            is_stderr: extension == "err",
        };
        if id.to_string() == name { Ok(id) } else { Err(()) }
    }
}

/// A contiguous range of bytes of a log stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaPiece {
    /// The stream.
    pub stream: StreamId,
    /// The offset of `data` in the stream.
    pub offset: u64,
    /// The log text.
    pub data: Bytes,
}

/// Describes a stored replica, for the coordinator's inventory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReplicaSummary {
    /// The stream.
    #[n(0)]
    pub stream: StreamId,
    /// The number of bytes stored from the beginning of the stream.
    #[n(1)]
    pub head_len: u64,
    /// The stream offset after the last stored byte.
    #[n(2)]
    pub end_offset: u64,
    /// An upper bound on the replica's size on disk.
    #[n(3)]
    pub disk_bytes: u64,
    /// The time of the last write, in milliseconds since 1970.
    #[n(4)]
    pub written_wall_ms: u64,
}

/// The limits on all replicas together.
#[derive(Clone, Copy, Debug)]
struct ReplicaLimits {
    bytes_max: u64,
    streams_max: usize,
    retention_ms: u64,
    /// The disk space that must stay free.
    free_bytes_min: u64,
}

const DEFAULT_LIMITS: ReplicaLimits = ReplicaLimits {
    bytes_max: LOG_REPLICAS_BYTES_MAX,
    streams_max: LOG_REPLICAS_STREAMS_MAX,
    retention_ms: LOG_REPLICAS_RETENTION_MS,
    free_bytes_min: LOG_REPLICAS_FREE_BYTES_MIN,
};

/// The log replicas on one coordinator. Clones share the same store.
#[derive(Clone)]
pub struct LogReplicas {
    env: Arc<dyn Env>,
    index: Arc<Mutex<ReplicaIndex>>,
    damage_signal: Arc<Notify>,
}

/// The in-memory index of the replicas. Its lock also guards reads and writes of their files.
struct ReplicaIndex {
    path: PathBuf,
    /// Opened on first use, so that a coordinator can start even if the directory is unusable.
    directory: Option<Arc<dyn DirectoryHandle>>,
    limits: ReplicaLimits,
    streams: BTreeMap<StreamId, (StoredRanges, Owner)>,
    usage_by_owner: BTreeMap<Owner, OwnerUsage>,
    total_bytes: u64,
}

/// The owner of a stream's job. `None` until it is looked up, since the files do not record it.
type Owner = Option<PrincipalId>;

/// The disk usage and eviction order of one owner's replicas.
#[derive(Default)]
struct OwnerUsage {
    bytes: u64,
    /// Each stream with the time of its last write, oldest first.
    streams_by_age: BTreeSet<(u64, StreamId)>,
}

impl LogReplicas {
    /// Creates a store for the directory at `path`, which is opened or created on first use.
    pub fn new(path: PathBuf, env: Arc<dyn Env>) -> LogReplicas {
        let index = ReplicaIndex {
            path,
            directory: None,
            limits: DEFAULT_LIMITS,
            streams: BTreeMap::new(),
            usage_by_owner: BTreeMap::new(),
            total_bytes: 0,
        };
        LogReplicas { env, index: Arc::new(Mutex::new(index)), damage_signal: Arc::default() }
    }

    /// The signal that is notified whenever a read discards a damaged replica.
    pub fn damage_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.damage_signal)
    }

    /// Runs `work` with the locked index, on a thread that may block.
    async fn with_index<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut ReplicaIndex, &Arc<dyn DirectoryHandle>) -> io::Result<T>
        + Send
        + 'static,
    ) -> io::Result<T> {
        let index = Arc::clone(&self.index);
        let env = Arc::clone(&self.env);
        let work = move || {
            let mut index = index.lock();
            let directory = index.open(&*env)?;
            work(&mut index, &directory)
        };
        run_blocking(&*self.env, work).await
    }

    /// Stores pieces without looking up the owners of their jobs, and returns whether each piece
    /// was stored.
    pub(crate) async fn store_without_owner_lookup(&self, pieces: Vec<ReplicaPiece>) -> Vec<bool> {
        self.store_pieces(pieces, self.env.wall_ms(), |_| {}).await
    }

    /// Stores pieces, and returns whether each was stored. `owner_of` returns a job's owner, which
    /// determines the eviction order.
    pub async fn store_with_owners(
        &self,
        pieces: Vec<ReplicaPiece>,
        owner_of: impl Fn(JobId) -> Option<PrincipalId> + Send + 'static,
    ) -> Vec<bool> {
        self.store_pieces(pieces, self.env.wall_ms(), move |index| index.assign_owners(&owner_of))
            .await
    }

    /// Stores a piece of another coordinator's replica, and preserves that replica's write time.
    /// Returns whether the piece was stored.
    pub async fn store_from_peer(&self, piece: ReplicaPiece, written_wall_ms: u64) -> bool {
        self.store_pieces(vec![piece], written_wall_ms, |_| {}).await == [true]
    }

    async fn store_pieces(
        &self,
        pieces: Vec<ReplicaPiece>,
        written_wall_ms: u64,
        assign_owners: impl Fn(&mut ReplicaIndex) + Send + 'static,
    ) -> Vec<bool> {
        let now_wall_ms = self.env.wall_ms();
        let piece_count = pieces.len();
        let pending_store = self.with_index(move |index, directory| {
            assign_owners(index);
            index.ensure_free_space(&**directory, now_wall_ms)?;
            let store_piece = |piece: &ReplicaPiece| {
                index.write_piece(&**directory, piece, written_wall_ms).is_ok()
            };
            let is_piece_stored: Vec<bool> = pieces.iter().map(store_piece).collect();
            // Streams that were just created have no owner yet.
            assign_owners(index);
            index.enforce_limits(&**directory, now_wall_ms);
            Ok(is_piece_stored)
        });
        pending_store.await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot store log replicas");
            vec![false; piece_count]
        })
    }

    /// Reads the first stored piece at or after `offset`, and returns its offset and bytes. The
    /// bytes are empty at the end of the replica. Returns `None` if there is no intact replica.
    pub async fn read(&self, stream: StreamId, offset: u64) -> Option<(u64, Bytes)> {
        let damage_signal = self.damage_signal();
        let pending_read = self.with_index(move |index, directory| {
            let Some((ranges, _)) = index.streams.get(&stream).copied() else { return Ok(None) };
            let file = directory.open(&stream.to_string());
            match file.and_then(|file| ranges.read_piece(&*file, offset, LOG_READ_BYTES_MAX)) {
                Ok((offset, bytes)) => Ok(Some((offset, Bytes::from(bytes)))),
                Err(error) if is_damage(&error) => {
                    tracing::error!(%stream, %error, "discarding a damaged log replica");
                    index.remove_replica(&**directory, stream);
                    damage_signal.notify_one();
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        });
        pending_read.await.unwrap_or_else(|error| {
            tracing::warn!(%stream, %error, "cannot read a log replica");
            None
        })
    }

    /// Reads a replica, discards it if it is damaged, and returns whether it is intact.
    pub async fn verify(&self, stream: StreamId) -> bool {
        let mut next_offset = 0;
        let mut verified_bytes = 0;
        while let Some((offset, data)) = self.read(stream, next_offset).await {
            // The replica of a running rank may grow as fast as it is read. To avoid an endless
            // loop, stop after as many bytes as a replica can hold.
            if data.is_empty() || verified_bytes > LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES {
                return true;
            }
            next_offset = offset + data.len() as u64;
            verified_bytes += data.len() as u64;
        }
        false
    }

    /// Verifies all replicas at a limited rate, in an endless loop.
    pub async fn scrub(&self) {
        sleep(scrub::INITIAL_DELAY).await;
        loop {
            for replica in self.inventory().await.unwrap_or_default() {
                self.verify(replica.stream).await;
                let pause_ms = replica.disk_bytes * 1_000 / SCRUB_BYTES_PER_SECOND;
                sleep(Duration::from_millis(pause_ms.max(scrub::STEP_PAUSE_MS))).await;
            }
            sleep(scrub::PASS_PAUSE).await;
        }
    }

    /// Records the final size of each stream, provided that its replica has reached that size.
    /// Returns, for each stream, whether the size was recorded.
    pub async fn record_ends(&self, ends: Vec<(StreamId, StreamEnd)>) -> Vec<bool> {
        let stream_count = ends.len();
        let pending_results = self.with_index(move |index, directory| {
            let record_end = |(stream, end): (StreamId, StreamEnd)| {
                index
                    .streams
                    .get(&stream)
                    .is_some_and(|(ranges, _)| ranges.end_offset() == end.size)
                    && directory
                        .open(&stream.to_string())
                        .and_then(|file| end.write(&*file))
                        .is_ok()
            };
            Ok(ends.into_iter().map(record_end).collect())
        });
        pending_results.await.unwrap_or_else(|_| vec![false; stream_count])
    }

    /// The recorded end of a stream, if its replica is known to have reached it.
    pub async fn stream_end(&self, stream: StreamId) -> Option<StreamEnd> {
        let pending_read =
            self.with_index(move |index, directory| match index.streams.get(&stream) {
                Some((ranges, _)) => {
                    StreamEnd::read(&*directory.open(&stream.to_string())?, ranges.end_offset())
                }
                None => Ok(None),
            });
        pending_read.await.unwrap_or_default()
    }

    /// Describes all replicas, ordered by stream id.
    pub async fn inventory(&self) -> io::Result<Vec<ReplicaSummary>> {
        let describe =
            |(stream, (ranges, _)): (&StreamId, &(StoredRanges, Owner))| ReplicaSummary {
                stream: *stream,
                head_len: ranges.head_len,
                end_offset: ranges.end_offset(),
                disk_bytes: ranges.disk_bytes(),
                written_wall_ms: ranges.written_wall_ms,
            };
        self.with_index(move |index, _| Ok(index.streams.iter().map(describe).collect())).await
    }

    /// Removes the replicas of the jobs for which `should_remove` returns true.
    pub async fn remove_replicas_of_jobs(
        &self,
        should_remove: impl Fn(JobId) -> bool + Send + 'static,
    ) {
        let pending_removal = self.with_index(move |index, directory| {
            let streams = index.streams.keys().filter(|stream| should_remove(stream.job));
            let streams: Vec<StreamId> = streams.copied().collect();
            streams.iter().for_each(|stream| index.remove_entry(*stream));
            Ok((Arc::clone(directory), streams))
        });
        let delete_result = match pending_removal.await {
            // Delete the files without holding the lock, so that the logs of other jobs do not
            // wait.
            Ok((directory, streams)) => {
                let delete_files = move || {
                    streams.into_iter().for_each(|stream| delete_file(&*directory, stream));
                    Ok(())
                };
                run_blocking(&*self.env, delete_files).await
            }
            Err(error) => Err(error),
        };
        // `delete_file` returns no errors. But the first use of the index scans the directory, and
        // that scan can fail.
        if let Err(error) = delete_result {
            tracing::debug!(%error, "cannot scan log replicas");
        }
    }
}

impl ReplicaIndex {
    /// Returns the directory. The first call scans it and builds the index.
    fn open(&mut self, env: &dyn Env) -> io::Result<Arc<dyn DirectoryHandle>> {
        if let Some(directory) = &self.directory {
            return Ok(Arc::clone(directory));
        }
        let directory = env.open_directory(&self.path)?;
        for name in directory.list()? {
            // Ignore files that are not replicas.
            let Ok(stream) = name.parse() else { continue };
            let file = directory.open(&name)?;
            match StoredRanges::read(&*file)? {
                Some(ranges) => self.insert_entry(stream, ranges, None),
                None => {
                    tracing::warn!(name, "discarding an incomplete or damaged log replica");
                    directory.remove(&name)?;
                }
            }
        }
        self.directory = Some(Arc::clone(&directory));
        Ok(directory)
    }

    /// Looks up the owners that are not known yet.
    fn assign_owners(&mut self, owner_of: &impl Fn(JobId) -> Option<PrincipalId>) {
        let unassigned_streams =
            self.usage_by_owner.get(&None).into_iter().flat_map(|usage| &usage.streams_by_age);
        for stream in unassigned_streams.map(|(_, stream)| *stream).collect::<Vec<StreamId>>() {
            let Some((ranges, _)) = self.streams.get(&stream).copied() else { continue };
            self.insert_entry(
                stream,
                ranges,
                Some(owner_of(stream.job).unwrap_or(REMOVED_JOB_OWNER)),
            );
        }
    }

    fn insert_entry(&mut self, stream: StreamId, ranges: StoredRanges, owner: Owner) {
        self.remove_entry(stream);
        self.total_bytes += ranges.disk_bytes();
        let usage = self.usage_by_owner.entry(owner).or_default();
        usage.bytes += ranges.disk_bytes();
        usage.streams_by_age.insert((ranges.written_wall_ms, stream));
        self.streams.insert(stream, (ranges, owner));
    }

    fn remove_entry(&mut self, stream: StreamId) {
        if let Some((ranges, owner)) = self.streams.remove(&stream) {
            self.total_bytes -= ranges.disk_bytes();
            let usage = self.usage_by_owner.entry(owner).or_default();
            usage.bytes -= ranges.disk_bytes();
            usage.streams_by_age.remove(&(ranges.written_wall_ms, stream));
        }
    }

    fn write_piece(
        &mut self,
        directory: &dyn DirectoryHandle,
        piece: &ReplicaPiece,
        written_wall_ms: u64,
    ) -> io::Result<()> {
        let name = piece.stream.to_string();
        let (file, ranges, owner) = match self.streams.get(&piece.stream) {
            Some((ranges, owner)) => (directory.open(&name)?, *ranges, *owner),
            None => (directory.create(&name)?, StoredRanges::default(), None),
        };
        match ranges.write_piece(&*file, piece.offset, &piece.data, written_wall_ms) {
            Ok(ranges) => {
                self.insert_entry(piece.stream, ranges, owner);
                Ok(())
            }
            Err(error) => {
                if is_damage(&error) {
                    tracing::error!(name, %error, "discarding a damaged log replica");
                }
                // After a failed write, the file's content is unknown, so discard the replica.
                self.remove_replica(directory, piece.stream);
                Err(error)
            }
        }
    }

    fn remove_replica(&mut self, directory: &dyn DirectoryHandle, stream: StreamId) {
        self.remove_entry(stream);
        delete_file(directory, stream);
    }

    /// Removes the oldest replica of the owner with the largest `usage_metric`. Returns false if
    /// there is no replica.
    fn evict_one_replica(
        &mut self,
        directory: &dyn DirectoryHandle,
        usage_metric: fn(&OwnerUsage) -> u64,
    ) -> bool {
        let largest_usage = self.usage_by_owner.values().max_by_key(|usage| usage_metric(usage));
        let oldest_entry = largest_usage.and_then(|usage| usage.streams_by_age.first().copied());
        let Some((_, stream)) = oldest_entry else { return false };
        self.remove_replica(directory, stream);
        true
    }

    /// Removes the replicas that are expired or beyond the limits. Then evicts more until the disk
    /// has `free_bytes_min` free.
    ///
    /// Fails with `StorageFull` if evicting all replicas would not achieve that. Before it fails,
    /// it still evicts replicas until `FALLBACK_FREE_BYTES_MIN` is free, if that is possible, so
    /// that the Raft log can grow.
    fn ensure_free_space(
        &mut self,
        directory: &dyn DirectoryHandle,
        now_wall_ms: u64,
    ) -> io::Result<()> {
        self.enforce_limits(directory, now_wall_ms);
        let mut free_bytes = directory.free_bytes()?;
        let free_bytes_min = self.limits.free_bytes_min;
        let reachable_free_bytes = free_bytes.saturating_add(self.total_bytes);
        let free_space_targets = [free_bytes_min, free_bytes_min.min(FALLBACK_FREE_BYTES_MIN)];
        let target_free_bytes = free_space_targets
            .into_iter()
            .find(|target_free_bytes| *target_free_bytes <= reachable_free_bytes)
            .unwrap_or(0);
        while free_bytes < target_free_bytes
            && self.evict_one_replica(directory, |usage| usage.bytes)
        {
            free_bytes = directory.free_bytes()?;
        }
        if free_bytes < free_bytes_min { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Removes expired replicas, and evicts those beyond the limits.
    fn enforce_limits(&mut self, directory: &dyn DirectoryHandle, now_wall_ms: u64) {
        let ReplicaLimits { bytes_max, streams_max, retention_ms, .. } = self.limits;
        let is_expired = |(written_wall_ms, _): &&(u64, StreamId)| {
            written_wall_ms.saturating_add(retention_ms) < now_wall_ms
        };
        let expired_entries = self
            .usage_by_owner
            .values()
            .flat_map(|usage| usage.streams_by_age.iter().take_while(is_expired));
        let expired_streams: Vec<StreamId> = expired_entries.map(|(_, stream)| *stream).collect();
        expired_streams.into_iter().for_each(|stream| self.remove_replica(directory, stream));
        while self.total_bytes > bytes_max && self.evict_one_replica(directory, |usage| usage.bytes)
        {
        }
        while self.streams.len() > streams_max
            && self.evict_one_replica(directory, |usage| usage.streams_by_age.len() as u64)
        {
        }
    }
}

fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData)
}

fn delete_file(directory: &dyn DirectoryHandle, stream: StreamId) {
    if let Err(error) = directory.remove(&stream.to_string()) {
        tracing::debug!(%stream, %error, "cannot remove a log replica");
    }
}
