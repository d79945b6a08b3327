//! Log replicas: the recent output of ranks, for when their node is gone. Two coordinators keep
//! them for each job, outside of the Raft log.
//!
//! **Invariants.** Replicas never take the space that the Raft log needs: none are accepted while
//! the disk is nearly full. Their number, size and age are limited, and the user who stores the
//! most is evicted first. A failure affects only the replica. Reads are verified, and a damaged
//! replica is deleted.

mod backup;
mod blocks;
mod stream;
#[cfg(test)]
mod tests;

use crate::env::{Env, Folder, run_blocking};
use crate::limits::{
    LOG_READ_BYTES_MAX, LOG_REPLICA_HEAD_BYTES, LOG_REPLICA_TAIL_BYTES, LOG_REPLICAS_BYTES_MAX,
    LOG_REPLICAS_LIFE_MS, LOG_REPLICAS_SPARED_BYTES, LOG_REPLICAS_STREAMS_MAX, PACKS_URGENT_BYTES,
    SCRUB_BYTES_PER_SECOND,
};
use crate::packs::scrub;
pub(crate) use backup::{Replica, read_replica};
use bytes::Bytes;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
pub use stream::End;
use stream::Extent;
use tokio::sync::Notify;
use tokio::time::sleep;
use yard_common::id::{AttemptNumber, JobId, PrincipalId, TaskIndex};

/// Stands for the owner of jobs that no longer exist.
const NO_OWNER: PrincipalId = PrincipalId(u32::MAX);

/// A stream of a rank. Displays as the name of its file: `812.3.1.0.out`.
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
    /// Within the attempt.
    #[n(3)]
    pub rank: u32,
    /// Standard error, not output.
    #[n(4)]
    pub is_err: bool,
}

impl std::fmt::Display for StreamId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = if self.is_err { "err" } else { "out" };
        write!(f, "{}.{}.{}.{}.{kind}", self.job.0, self.task, self.attempt.0, self.rank)
    }
}

impl FromStr for StreamId {
    type Err = ();

    fn from_str(name: &str) -> Result<StreamId, ()> {
        let parts: Vec<&str> = name.split('.').collect();
        let [job, task, attempt, rank, kind] = parts[..] else { return Err(()) };
        let id = StreamId {
            job: JobId(job.parse().map_err(|_| ())?),
            task: task.parse().map_err(|_| ())?,
            attempt: AttemptNumber(attempt.parse().map_err(|_| ())?),
            rank: rank.parse().map_err(|_| ())?,
            is_err: kind == "err",
        };
        if id.to_string() == name { Ok(id) } else { Err(()) }
    }
}

/// A piece of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The stream.
    pub stream: StreamId,
    /// Of its first byte.
    pub offset: u64,
    /// Its bytes.
    pub data: Bytes,
}

/// The replica of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoredStream {
    /// The stream.
    #[n(0)]
    pub stream: StreamId,
    /// Bytes that it has from the beginning of the stream.
    #[n(1)]
    pub head_len: u64,
    /// The offset after its last byte.
    #[n(2)]
    pub end_offset: u64,
    /// Its size on the disk, at most.
    #[n(3)]
    pub bytes: u64,
    /// When it was written last, in milliseconds since 1970.
    #[n(4)]
    pub written_wall_ms: u64,
}

/// How much is kept.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    bytes: u64,
    streams: usize,
    life_ms: u64,
    /// What is left free on the disk.
    spared_bytes: u64,
}

const BOUNDS: Bounds = Bounds {
    bytes: LOG_REPLICAS_BYTES_MAX,
    streams: LOG_REPLICAS_STREAMS_MAX,
    life_ms: LOG_REPLICAS_LIFE_MS,
    spared_bytes: LOG_REPLICAS_SPARED_BYTES,
};

/// The copies of a member. Clones are the same ones.
#[derive(Clone)]
pub struct LogReplicas {
    env: Arc<dyn Env>,
    book: Arc<Mutex<ReplicaIndex>>,
    discarded: Arc<Notify>,
}

/// What there is. Whoever holds it may read and write files.
struct ReplicaIndex {
    path: PathBuf,
    /// Opened when it is used first: a member starts without it, too.
    folder: Option<Arc<dyn Folder>>,
    bounds: Bounds,
    streams: BTreeMap<StreamId, (Extent, Owner)>,
    accounts: BTreeMap<Owner, Account>,
    bytes: u64,
}

/// The owner of a stream's job. The files do not record it, so it may not be known yet.
type Owner = Option<PrincipalId>;

/// The replicas of one owner.
#[derive(Default)]
struct Account {
    bytes: u64,
    by_age: BTreeSet<(u64, StreamId)>,
}

impl LogReplicas {
    /// Those of a folder, which is made when the first copy comes.
    pub fn new(path: PathBuf, env: Arc<dyn Env>) -> LogReplicas {
        let (streams, accounts) = Default::default();
        let book = ReplicaIndex { path, folder: None, bounds: BOUNDS, streams, accounts, bytes: 0 };
        LogReplicas { env, book: Arc::new(Mutex::new(book)), discarded: Arc::default() }
    }

    /// Receives one notification whenever a read has discarded a damaged replica.
    pub fn discarded(&self) -> Arc<Notify> {
        Arc::clone(&self.discarded)
    }

    /// Works on the index on a thread that may block.
    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut ReplicaIndex, &Arc<dyn Folder>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let book = Arc::clone(&self.book);
        let env = Arc::clone(&self.env);
        let work = move || {
            let mut book = book.lock().unwrap_or_else(PoisonError::into_inner);
            let folder = book.open(&*env)?;
            work(&mut book, &folder)
        };
        run_blocking(&*self.env, work).await
    }

    /// Stores pieces whose owners are unknown.
    pub(crate) async fn take(&self, pieces: Vec<Piece>) -> Vec<bool> {
        self.store(pieces, self.env.wall_ms(), |_| {}).await
    }

    /// Stores pieces, and returns whether each was stored. Eviction uses the owners of the jobs.
    pub async fn take_with_owners(
        &self,
        pieces: Vec<Piece>,
        owner_of: impl Fn(JobId) -> Option<PrincipalId> + Send + 'static,
    ) -> Vec<bool> {
        self.store(pieces, self.env.wall_ms(), move |book| book.assign(&owner_of)).await
    }

    /// Stores a piece of another coordinator's replica, with the time at which that was written.
    pub async fn take_replica(&self, piece: Piece, written_wall_ms: u64) -> bool {
        self.store(vec![piece], written_wall_ms, |_| {}).await == [true]
    }

    async fn store(
        &self,
        pieces: Vec<Piece>,
        written_ms: u64,
        assign: impl Fn(&mut ReplicaIndex) + Send + 'static,
    ) -> Vec<bool> {
        let wall_ms = self.env.wall_ms();
        let len = pieces.len();
        let stored = self.with(move |book, folder| {
            assign(book);
            book.make_room(&**folder, wall_ms)?;
            let taken = |piece: &Piece| book.take(&**folder, piece, written_ms).is_ok();
            let taken: Vec<bool> = pieces.iter().map(taken).collect();
            assign(book);
            book.shrink(&**folder, wall_ms);
            Ok(taken)
        });
        stored.await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot store log replicas");
            vec![false; len]
        })
    }

    /// The first piece of a stream from an offset on, and where it begins; empty: there is no
    /// more. None: there is no intact copy.
    pub async fn read(&self, stream: StreamId, offset: u64) -> Option<(u64, Bytes)> {
        let discarded = self.discarded();
        let read = self.with(move |book, folder| {
            let Some((extent, _)) = book.streams.get(&stream).copied() else { return Ok(None) };
            let file = folder.open(&stream.to_string());
            match file.and_then(|file| extent.piece(&*file, offset, LOG_READ_BYTES_MAX)) {
                Ok((offset, bytes)) => Ok(Some((offset, Bytes::from(bytes)))),
                Err(error) if is_damage(&error) => {
                    tracing::error!(%stream, %error, "discarding a damaged log replica");
                    book.remove(&**folder, stream);
                    discarded.notify_one();
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        });
        read.await.unwrap_or_else(|error| {
            tracing::warn!(%stream, %error, "cannot read a log replica");
            None
        })
    }

    /// Reads a replica, discards it if it is damaged, and returns whether it is intact.
    pub async fn verify(&self, stream: StreamId) -> bool {
        let mut at = 0;
        let mut bytes = 0;
        while let Some((offset, data)) = self.read(stream, at).await {
            // The replica of a running rank may grow as fast as it is read.
            if data.is_empty() || bytes > LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES {
                return true;
            }
            (at, bytes) = (offset + data.len() as u64, bytes + data.len() as u64);
        }
        false
    }

    /// Verifies all replicas slowly, again and again. Never returns.
    pub async fn scrub(&self) {
        sleep(scrub::DELAY).await;
        loop {
            for stored in self.inventory().await.unwrap_or_default() {
                self.verify(stored.stream).await;
                let pause_ms = stored.bytes * 1_000 / SCRUB_BYTES_PER_SECOND;
                sleep(Duration::from_millis(pause_ms.max(scrub::STEP_MS))).await;
            }
            sleep(scrub::PAUSE).await;
        }
    }

    /// Records the ends of streams, and returns whether each replica has reached its end.
    pub async fn finish(&self, ends: Vec<(StreamId, End)>) -> Vec<bool> {
        let len = ends.len();
        let finished = self.with(move |book, folder| {
            let finish = |(stream, end): (StreamId, End)| {
                book.streams.get(&stream).is_some_and(|(extent, _)| extent.end_offset() == end.size)
                    && folder.open(&stream.to_string()).and_then(|file| end.write(&*file)).is_ok()
            };
            Ok(ends.into_iter().map(finish).collect())
        });
        finished.await.unwrap_or_else(|_| vec![false; len])
    }

    /// The end of a stream, if its replica is known to have reached it.
    pub async fn end(&self, stream: StreamId) -> Option<End> {
        let end = self.with(move |book, folder| match book.streams.get(&stream) {
            Some((extent, _)) => {
                End::read(&*folder.open(&stream.to_string())?, extent.end_offset())
            }
            None => Ok(None),
        });
        end.await.unwrap_or_default()
    }

    /// All replicas, in order.
    pub async fn inventory(&self) -> io::Result<Vec<StoredStream>> {
        let stored = |(stream, (extent, _)): (&StreamId, &(Extent, Owner))| StoredStream {
            stream: *stream,
            head_len: extent.head_len,
            end_offset: extent.end_offset(),
            bytes: extent.bytes(),
            written_wall_ms: extent.wall_ms,
        };
        self.with(move |book, _| Ok(book.streams.iter().map(stored).collect())).await
    }

    /// Removes the replicas of forgotten jobs.
    pub async fn forget(&self, is_forgotten: impl Fn(JobId) -> bool + Send + 'static) {
        let removed = self.with(move |book, folder| {
            let gone = book.streams.keys().filter(|stream| is_forgotten(stream.job));
            let gone: Vec<StreamId> = gone.copied().collect();
            gone.iter().for_each(|stream| book.drop_entry(*stream));
            Ok((Arc::clone(folder), gone))
        });
        let deleted = match removed.await {
            // Without the lock, so that the logs of other jobs do not wait.
            Ok((folder, gone)) => {
                let work = move || {
                    gone.into_iter().for_each(|stream| delete(&*folder, stream));
                    Ok(())
                };
                run_blocking(&*self.env, work).await
            }
            Err(error) => Err(error),
        };
        if let Err(error) = deleted {
            tracing::debug!(%error, "cannot scan log replicas");
        }
    }
}

impl ReplicaIndex {
    /// The directory. The first call scans it.
    fn open(&mut self, env: &dyn Env) -> io::Result<Arc<dyn Folder>> {
        if let Some(folder) = &self.folder {
            return Ok(Arc::clone(folder));
        }
        let folder = env.folder(&self.path)?;
        for name in folder.list()? {
            // Files of other programs stay.
            let Ok(stream) = name.parse() else { continue };
            let file = folder.open(&name)?;
            match Extent::read(&*file)? {
                Some(extent) => self.put(stream, extent, None),
                None => {
                    tracing::warn!(name, "discarding an incomplete or damaged log replica");
                    folder.remove(&name)?;
                }
            }
        }
        self.folder = Some(Arc::clone(&folder));
        Ok(folder)
    }

    /// Looks up the owners that are not known yet.
    fn assign(&mut self, owner_of: &impl Fn(JobId) -> Option<PrincipalId>) {
        let unknown = self.accounts.get(&None).into_iter().flat_map(|account| &account.by_age);
        for stream in unknown.map(|(_, stream)| *stream).collect::<Vec<StreamId>>() {
            let Some((extent, _)) = self.streams.get(&stream).copied() else { continue };
            self.put(stream, extent, Some(owner_of(stream.job).unwrap_or(NO_OWNER)));
        }
    }

    fn put(&mut self, stream: StreamId, extent: Extent, owner: Owner) {
        self.drop_entry(stream);
        self.bytes += extent.bytes();
        let account = self.accounts.entry(owner).or_default();
        account.bytes += extent.bytes();
        account.by_age.insert((extent.wall_ms, stream));
        self.streams.insert(stream, (extent, owner));
    }

    fn drop_entry(&mut self, stream: StreamId) {
        if let Some((extent, owner)) = self.streams.remove(&stream) {
            self.bytes -= extent.bytes();
            let account = self.accounts.entry(owner).or_default();
            account.bytes -= extent.bytes();
            account.by_age.remove(&(extent.wall_ms, stream));
        }
    }

    fn take(&mut self, folder: &dyn Folder, piece: &Piece, wall_ms: u64) -> io::Result<()> {
        let name = piece.stream.to_string();
        let (file, extent, owner) = match self.streams.get(&piece.stream) {
            Some((extent, owner)) => (folder.open(&name)?, *extent, *owner),
            None => (folder.create(&name)?, Extent::default(), None),
        };
        match extent.take(&*file, piece.offset, &piece.data, wall_ms) {
            Ok(extent) => {
                self.put(piece.stream, extent, owner);
                Ok(())
            }
            Err(error) => {
                if is_damage(&error) {
                    tracing::error!(name, %error, "discarding a damaged log replica");
                }
                // The content of the file is unknown now.
                self.remove(folder, piece.stream);
                Err(error)
            }
        }
    }

    fn remove(&mut self, folder: &dyn Folder, stream: StreamId) {
        self.drop_entry(stream);
        delete(folder, stream);
    }

    /// Removes the oldest replica of the owner who stores the most. False: there is none.
    fn evict(&mut self, folder: &dyn Folder, measure: fn(&Account) -> u64) -> bool {
        let largest = self.accounts.values().max_by_key(|account| measure(account));
        let oldest = largest.and_then(|account| account.by_age.first().copied());
        oldest.map(|(_, stream)| self.remove(folder, stream)).is_some()
    }

    /// Checks that the disk has free space for the Raft log. Evicts only if that can restore it.
    fn make_room(&mut self, folder: &dyn Folder, wall_ms: u64) -> io::Result<()> {
        self.shrink(folder, wall_ms);
        let mut free = folder.free_bytes()?;
        let spared = self.bounds.spared_bytes;
        let reachable = free.saturating_add(self.bytes);
        let goals = [spared, spared.min(PACKS_URGENT_BYTES)];
        let goal = goals.into_iter().find(|goal| *goal <= reachable).unwrap_or(0);
        while free < goal && self.evict(folder, |account| account.bytes) {
            free = folder.free_bytes()?;
        }
        if free < spared { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Removes expired replicas, and evicts those beyond the limits.
    fn shrink(&mut self, folder: &dyn Folder, wall_ms: u64) {
        let Bounds { bytes, streams, life_ms, .. } = self.bounds;
        let is_old = |(at, _): &&(u64, StreamId)| at.saturating_add(life_ms) < wall_ms;
        let old = self.accounts.values().flat_map(|own| own.by_age.iter().take_while(is_old));
        let old: Vec<StreamId> = old.map(|(_, stream)| *stream).collect();
        old.into_iter().for_each(|stream| self.remove(folder, stream));
        while self.bytes > bytes && self.evict(folder, |account| account.bytes) {}
        while self.streams.len() > streams
            && self.evict(folder, |account| account.by_age.len() as u64)
        {}
    }
}

fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData)
}

fn delete(folder: &dyn Folder, stream: StreamId) {
    if let Err(error) = folder.remove(&stream.to_string()) {
        tracing::debug!(%stream, %error, "cannot remove a log replica");
    }
}
