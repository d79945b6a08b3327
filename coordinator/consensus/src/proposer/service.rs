//! Starts and owns the Tokio tasks of a member.

use super::Subscription;
use super::batch::Proposal;
use super::disk_monitor::DiskMonitor;
use super::handle::{HandleInner, RaftHandle};
use super::lead::{Leadership, Proposer};
use super::read_index;
use super::watchdog::DiskWatchdog;
use crate::consistency::{self, ConsistencyChecker};
use crate::disk_space::DiskSpace;
use crate::env::{Env, FileLockGuard};
use crate::limits::{
    LOG_RESERVE_BYTES, QUEUED_PROPOSALS_KIB_MAX, QUEUED_PROPOSALS_MAX, READS_WAITING_MAX,
};
use crate::raft::{self, Acks, Consensus, FatalError, FatalErrorSlot, SharedState, Transport};
use crate::storage::{Log, StorageError, StorageIdentity, Store};
use crate::version::BuildInfo;
use futures_util::future::BoxFuture;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The settings of a member.
#[derive(Clone, Debug)]
pub struct Options {
    /// The member's identity. A data directory is bound to the identity that created it.
    pub identity: StorageIdentity,
    /// The directory for the log and the snapshots.
    pub directory: PathBuf,
    /// The thresholds for a slow or full disk.
    pub disk: DiskOptions,
    /// The highest round-trip time to another member in normal operation, in milliseconds.
    pub round_trip_ms: u64,
    /// The program's version, and the commands that it supports.
    pub build: BuildInfo,
}

/// The default of [`Options::round_trip_ms`].
pub const DEFAULT_ROUND_TRIP_MS: u64 = 40;

/// How long [`Service::wait`] waits for a clean shutdown when the disk is stuck.
const STUCK_DISK_SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// The thresholds for a slow or full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskOptions {
    /// A leader whose flush takes longer than this transfers its leadership.
    pub flush_timeout_ms: u64,
    /// New work, such as a job submission, is rejected when the free space is below this value plus
    /// the size of the latest snapshot.
    pub free_bytes_min: u64,
    /// The size of the file that reserves space for the log, so that jobs can still finish while
    /// the disk is full. 0 disables the reserve.
    pub reserve_bytes: u64,
}

impl DiskOptions {
    /// The defaults, which suit a dedicated disk.
    pub const DEFAULT: DiskOptions = DiskOptions {
        flush_timeout_ms: 500,
        free_bytes_min: 64 << 20,
        reserve_bytes: LOG_RESERVE_BYTES,
    };
}

/// Why a member cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The data directory cannot be opened.
    #[error("cannot open the data directory")]
    Storage(#[from] StorageError),
    /// Raft failed to start.
    #[error("cannot start Raft")]
    Consensus(#[source] Arc<FatalError>),
}

/// A running member. The owner must call [`Service::wait`].
pub struct Service {
    handle: RaftHandle,
    tasks: JoinSet<()>,
    /// Completes when the log writer has exited.
    writer_exit: BoxFuture<'static, ()>,
    /// Locks the data directory.
    directory_lock: Box<dyn FileLockGuard>,
}

impl Service {
    /// Starts a member from its data directory, which is created if necessary. A new member belongs
    /// to no cluster until [`RaftHandle::init_cluster`] creates one, or a leader adds the member.
    ///
    /// # Errors
    /// If the data directory or its contents cannot be used.
    pub async fn start(
        options: Options,
        env: Arc<dyn Env>,
        transport: Arc<dyn Transport>,
    ) -> Result<Service, StartError> {
        Service::start_with_state(options, env, transport, SharedState::new()).await
    }

    /// Like [`Service::start`], but also returns subscriptions that include the entries replayed
    /// at startup. One subscriber then controls log compaction: an entry is kept until that
    /// subscriber releases it through [`RaftHandle::compaction_delay`].
    pub async fn start_subscribed<const N: usize>(
        options: Options,
        env: Arc<dyn Env>,
        transport: Arc<dyn Transport>,
    ) -> Result<(Service, [Subscription; N]), StartError> {
        let shared_state = SharedState::new();
        shared_state.compaction_delay.block_all_compaction();
        let subscriptions = [(); N].map(|()| Subscription(shared_state.subscribe().2));
        Ok((Service::start_with_state(options, env, transport, shared_state).await?, subscriptions))
    }

    fn start_with_state(
        options: Options,
        env: Arc<dyn Env>,
        transport: Arc<dyn Transport>,
        shared_state: SharedState,
    ) -> BoxFuture<'static, Result<Service, StartError>> {
        Box::pin(async move {
            let Options { identity, directory, disk, round_trip_ms, build } = options;
            let store = Store::open(&env, &directory, identity).await?;
            let Store {
                log,
                snapshots,
                promises: lease_promises,
                reserve: reserve_file,
                writer_exit,
                lock_guard,
            } = store;
            let fatal_error = FatalErrorSlot::new();
            let stop = CancellationToken::new();
            let disk_space =
                DiskSpace::new(log.view(), reserve_file, disk.free_bytes_min, disk.reserve_bytes);
            // Raft records each member's latest acknowledgement here, for the consistency checker.
            let acks = Acks::default();
            let dependencies = raft::Dependencies {
                own_id: identity.member,
                round_trip_ms,
                env: Arc::clone(&env),
                log: log.clone(),
                snapshots,
                transport: Arc::clone(&transport),
                shared_state: shared_state.clone(),
                fatal_error: fatal_error.clone(),
                acks: acks.clone(),
                disk_space: disk_space.clone(),
                build,
            };
            let consensus = Consensus::start(dependencies).await.map_err(|error| {
                // The slot keeps only the first error. If a component has already recorded one,
                // that error is returned, since it is more precise than openraft's message.
                fatal_error.set_if_first(error);
                StartError::Consensus(fatal_error.get().expect("it was just set"))
            })?;
            let checker = ConsistencyChecker::new(consistency::Dependencies {
                own_id: identity.member,
                consensus: consensus.clone(),
                log: log.view(),
                shared_state: shared_state.clone(),
                disk_space: disk_space.clone(),
                acks,
                transport,
                env: Arc::clone(&env),
                fatal_error: fatal_error.clone(),
            });
            let (proposal_tx, proposal_rx) = mpsc::channel(QUEUED_PROPOSALS_MAX);
            let (read_tx, read_rx) = mpsc::channel(READS_WAITING_MAX);
            let (leadership_tx, leadership_rx) =
                watch::channel(Leadership::Follower { leader: None });
            let queue_capacity_kib = Arc::new(Semaphore::new(QUEUED_PROPOSALS_KIB_MAX as usize));
            let handle = RaftHandle(Arc::new(HandleInner {
                consensus,
                shared_state,
                env,
                lease_promises,
                consistency_checker: checker,
                disk_space,
                build,
                proposal_tx,
                queue_capacity_kib,
                read_tx,
                leadership_rx,
                fatal_error,
                stop,
            }));
            let mut tasks = JoinSet::new();
            spawn_request_tasks(&mut tasks, &handle, proposal_rx, leadership_tx, read_rx);
            spawn_monitoring_tasks(&mut tasks, &handle, log, disk);
            Ok(Service { handle, tasks, writer_exit, directory_lock: lock_guard })
        })
    }

    /// A handle to this member.
    #[must_use]
    pub fn handle(&self) -> RaftHandle {
        self.handle.clone()
    }

    /// Waits until the member has stopped, on request or after a fatal error. Its files are then
    /// closed, unless the disk is stuck. After a fatal error, the process should exit.
    ///
    /// # Errors
    /// The first fatal error.
    pub async fn wait(self) -> Result<(), Arc<FatalError>> {
        let fatal_error = self.handle.0.fatal_error.clone();
        // Tokio tasks that wait for a stuck disk never finish, so return without joining them, and
        // let the process exit.
        let stuck_disk_timeout = async {
            fatal_error.wait().await;
            match fatal_error.get().as_deref() {
                Some(FatalError::StuckDisk(_)) => {
                    tokio::time::sleep(STUCK_DISK_SHUTDOWN_GRACE).await
                }
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.join_and_close() => {}
            () = stuck_disk_timeout => {}
        }
        fatal_error.get().map_or(Ok(()), Err)
    }

    async fn join_and_close(mut self) {
        while let Some(join_result) = self.tasks.join_next().await {
            // When one Tokio task exits, all others must stop too.
            self.handle.0.stop.cancel();
            if let Err(error) = join_result {
                self.handle.0.fatal_error.set_if_first(FatalError::Consensus(error.to_string()));
            }
        }
        self.handle.0.consensus.shutdown().await;
        self.writer_exit.await;
        drop(self.directory_lock);
    }
}

/// Spawns the Tokio tasks that serve proposals and reads.
fn spawn_request_tasks(
    tasks: &mut JoinSet<()>,
    handle: &RaftHandle,
    proposal_rx: mpsc::Receiver<Proposal>,
    leadership_tx: watch::Sender<Leadership>,
    read_rx: mpsc::Receiver<read_index::ReadWaiter>,
) {
    let HandleInner { build, consensus, shared_state, env, disk_space, stop, .. } = &*handle.0;
    let proposer = Proposer {
        build: *build,
        consensus: consensus.clone(),
        env: Arc::clone(env),
        shared_state: shared_state.clone(),
        disk_space: disk_space.clone(),
        queue: proposal_rx,
        leadership_tx,
        stop: stop.clone(),
    };
    tasks.spawn(proposer.run());
    tasks.spawn(read_index::run(consensus.clone(), shared_state.clone(), read_rx, stop.clone()));
}

/// Spawns the Tokio tasks that monitor the member's disk, consistency and fatal errors.
fn spawn_monitoring_tasks(
    tasks: &mut JoinSet<()>,
    handle: &RaftHandle,
    log: Log,
    disk: DiskOptions,
) {
    let HandleInner {
        consensus,
        shared_state,
        env,
        consistency_checker: checker,
        disk_space,
        fatal_error,
        stop,
        ..
    } = &*handle.0;
    let disk_watchdog = DiskWatchdog {
        consensus: consensus.clone(),
        log,
        shared_state: shared_state.clone(),
        disk_space: disk_space.clone(),
        flush_timeout_ms: disk.flush_timeout_ms,
        fatal_error: fatal_error.clone(),
        stop: stop.clone(),
    };
    let free_space_monitor = DiskMonitor {
        disk_space: disk_space.clone(),
        consistency_checker: checker.clone(),
        consensus: consensus.clone(),
        env: Arc::clone(env),
        fatal_error: fatal_error.clone(),
        stop: stop.clone(),
    };
    tasks.spawn(disk_watchdog.run());
    tasks.spawn(free_space_monitor.run());
    tasks.spawn(consistency::run(checker.clone(), stop.clone()));
    tasks.spawn(consistency::run_scans(checker.clone(), stop.clone()));
    tasks.spawn(stop_on_fatal_error(consensus.clone(), fatal_error.clone(), stop.clone()));
}

/// Waits for the first fatal error, or for Raft to exit, which counts as one. When this Tokio task
/// then returns, the service stops all others.
async fn stop_on_fatal_error(
    consensus: Consensus,
    fatal_error: FatalErrorSlot,
    stop: CancellationToken,
) {
    tokio::select! {
        () = stop.cancelled() => (),
        () = fatal_error.wait() => stop.cancel(),
        reason = consensus.wait_for_exit() => {
            fatal_error.set_if_first(FatalError::Consensus(reason))
        }
    }
}
