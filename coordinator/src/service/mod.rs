//! Starts, runs and stops a coordinator. [`Options`] configure it, and a [`Handle`] controls it.

mod server;

use crate::attempts::AttemptHistory;
use crate::attempts::journal::AttemptJournal;
use crate::backup::scheduler;
use crate::bundles::{self, BundleStore};
use crate::certificate::{CertificateManager, ReplaceError};
use crate::data_dir::{
    DataDir, IncarnationError, issue_identity, read_incarnation, storage_identity_of,
};
use crate::env::{Env, ExtraRuntime, Listener, Socket};
use crate::history::{self, History, HistoryOptions};
use crate::leader;
use crate::limits::CONCURRENT_BACKUPS_MAX;
use crate::log_replicas::LogReplicas;
use crate::member::attempt_journal;
use crate::member::leases::LeaseService;
use crate::member::read_index::ReadIndexHandle;
use crate::member::recent_events::RecentEvents;
use crate::member::{LocalCoordinator, catch_up, dispatch, removed_jobs};
use crate::member::{address_propagation, certificate_renewal};
use crate::overload::{self, OverloadControl};
use crate::peers::Peers;
use crate::proposer::{self, DiskOptions, Leadership, StartError};
use crate::raft::FatalError;
use crate::sealing_keys::{self, SealingKeys};
use crate::timeouts::Timeouts;
use crate::version::BuildInfo;
use crate::volumes::InlineMountRule;
use futures_util::future::BoxFuture;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::ErrorCode;
use yard_common::id::LeaderId;
use yard_coordinator_files::bucket::{Bucket, BucketSettings};
use yard_core::command::{Actor, ClusterCommand, Command};
use yard_core::lease::LeaseTimes;
use yard_runtime::identity::{Authority, Identity, IdentityError, Principal};
use yard_runtime::shutdown::{FinishedTask, TokioTaskOutcome, TokioTasks};
use yard_runtime::tls::{ClientPolicy, ClientTls, Incoming, ListenerLimits, ServerTls, TlsError};

/// How long a stopping leader waits after handing over leadership, so forwarded writes complete.
const POST_TRANSFER_GRACE: Duration = Duration::from_millis(50);
/// How long calls in progress may take to finish when this coordinator stops.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// How long to retry binding an address that is in use.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);
const BIND_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The exit code after a fatal error.
pub const EXIT_FATAL: u8 = 70;
/// The exit code if the data directory is damaged or belongs to another coordinator. No restart
/// helps.
pub const EXIT_BAD_DATA_DIR: u8 = 65;
/// The exit code if this version is too old for the cluster. Only an upgrade helps.
pub const EXIT_VERSION_TOO_OLD: u8 = 78;

/// The settings of a coordinator.
#[derive(Clone, Debug)]
pub struct Options {
    /// The data directory, as created by [`crate::init`].
    pub data_dir: PathBuf,
    /// The directory of the sealing keys; separate, so that a copy of `data_dir` reveals no secret.
    pub keys_dir: PathBuf,
    /// The account that the coordinator must run as; `None` allows any.
    pub user: Option<String>,
    /// The address to listen on.
    pub listen: SocketAddr,
    /// Servers from which jobs may mount volumes that are defined inline in the job file.
    pub inline_mounts: Vec<InlineMountRule>,
    /// The limits on free disk space.
    pub disk: DiskOptions,
    /// The disk space that the outputs and logs of deleted machines may take, in bytes.
    pub evacuated_bytes_max: u64,
    /// The cluster's bucket, if it has one.
    pub bucket: Option<BucketSettings>,
    /// The file with the schedule of backups. It need not exist.
    pub backup_schedule_file: Option<PathBuf>,
    /// The settings of the history database.
    pub history: HistoryOptions,
    /// The longest lease that a pool may give its nodes; the same on all coordinators.
    pub longest_lease: LeaseTimes,
    /// The round-trip time between coordinators that timeouts assume; the same on all of them.
    pub round_trip_ms: u64,
    /// The version and feature level of this program.
    pub build: BuildInfo,
}

impl Options {
    /// The default settings of this version.
    #[must_use]
    pub fn new(data_dir: PathBuf, listen: SocketAddr) -> Options {
        let keys_dir = sealing_keys::default_keys_dir(&data_dir);
        Options {
            data_dir,
            keys_dir,
            user: None,
            listen,
            inline_mounts: Vec::new(),
            disk: DiskOptions::DEFAULT,
            evacuated_bytes_max: crate::limits::EVACUATED_BYTES_DEFAULT,
            bucket: None,
            backup_schedule_file: None,
            history: HistoryOptions::default(),
            longest_lease: LeaseTimes::DEFAULT,
            round_trip_ms: proposer::DEFAULT_ROUND_TRIP_MS,
            build: BuildInfo::CURRENT,
        }
    }

    /// Replaces the data directory. If `keys_dir` is the default for the current data directory, it
    /// becomes the default for `data_dir`.
    ///
    /// There is one exception. In clusters from before feature level 6, the keys did not follow
    /// such a replacement, and are still in the current `keys_dir`. So `keys_dir` is kept if both
    /// it and `data_dir` exist, but the default key directory for `data_dir` does not.
    #[must_use]
    pub fn with_data_dir(self, data_dir: PathBuf) -> Options {
        let is_default = self.keys_dir == sealing_keys::default_keys_dir(&self.data_dir);
        let new_default = sealing_keys::default_keys_dir(&data_dir);
        let has_legacy_keys = data_dir.exists() && !new_default.exists() && self.keys_dir.exists();
        let keys_dir = if is_default && !has_legacy_keys { new_default } else { self.keys_dir };
        Options { data_dir, keys_dir, ..self }
    }
}

/// Why a coordinator cannot start, or had to stop.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The certificate or the CA keys cannot be loaded.
    #[error("cannot load the coordinator's identity; was `coordinator init` run?")]
    Identity(#[from] IdentityError),
    /// The cluster incarnation cannot be read.
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
    /// The certificate belongs to a node or a user.
    #[error("the certificate in the data directory belongs to {0}, not to a coordinator")]
    NotACoordinator(Principal),
    /// TLS cannot be set up with the certificate.
    #[error("cannot use the certificate")]
    Tls(#[from] TlsError),
    /// The address is in use, or does not belong to this host.
    #[error("cannot listen on {0}")]
    Listen(SocketAddr, #[source] io::Error),
    /// The threads that serve agents cannot be started.
    #[error("cannot start the coordinator's threads")]
    Threads(#[source] io::Error),
    /// The gRPC reflection service cannot be built.
    #[error("cannot load the gRPC reflection descriptors")]
    Reflection(#[source] tonic_reflection::server::Error),
    /// The Raft log cannot be opened, or Raft cannot start.
    #[error("cannot start the coordinator")]
    Start(#[from] proposer::StartError),
    /// A disk failure, a broken invariant or a similar error, after which the process must exit.
    #[error("the coordinator stopped after a fatal error")]
    Fatal(#[source] Arc<FatalError>),
    /// One of the coordinator's Tokio tasks exited or panicked.
    #[error("the coordinator's {} task {}", .0.name, outcome_text(&.0.outcome))]
    TaskExited(FinishedTask),
}

fn outcome_text(outcome: &TokioTaskOutcome) -> String {
    match outcome {
        TokioTaskOutcome::Returned => "exited unexpectedly".into(),
        TokioTaskOutcome::Panicked(message) => format!("panicked: {message}"),
        TokioTaskOutcome::Aborted => "was aborted".into(),
    }
}

impl ServeError {
    /// The error code, which names a page in `docs/errors`.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            ServeError::Start(StartError::Storage(error)) => error.code(),
            ServeError::Start(StartError::Consensus(error)) | ServeError::Fatal(error) => {
                error.code()
            }
            ServeError::Identity(_)
            | ServeError::Incarnation(_)
            | ServeError::NotACoordinator(_)
            | ServeError::Tls(_)
            | ServeError::Listen(..)
            | ServeError::Threads(_)
            | ServeError::Reflection(_)
            | ServeError::TaskExited(_) => None,
        }
    }

    /// Whether the coordinator has stopped because the cluster was restored without it.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        matches!(self, ServeError::Fatal(error) if matches!(**error, FatalError::Superseded { .. }))
    }

    /// Whether this version is too old for the cluster; see [`EXIT_VERSION_TOO_OLD`].
    #[must_use]
    pub fn is_version_too_old(&self) -> bool {
        match self {
            ServeError::Start(StartError::Consensus(error)) | ServeError::Fatal(error) => {
                error.needs_newer_version()
            }
            ServeError::Start(StartError::Storage(_))
            | ServeError::Identity(_)
            | ServeError::Incarnation(_)
            | ServeError::NotACoordinator(_)
            | ServeError::Tls(_)
            | ServeError::Listen(..)
            | ServeError::Threads(_)
            | ServeError::Reflection(_)
            | ServeError::TaskExited(_) => false,
        }
    }

    /// Whether the data directory is damaged or belongs to another coordinator; see
    /// [`EXIT_BAD_DATA_DIR`].
    #[must_use]
    pub fn is_bad_data_dir(&self) -> bool {
        match self {
            ServeError::Start(StartError::Storage(error)) => error.is_data_directory_unusable(),
            ServeError::Start(StartError::Consensus(error)) | ServeError::Fatal(error) => {
                error.is_data_directory_unusable()
            }
            ServeError::Incarnation(IncarnationError::Malformed(_)) => true,
            ServeError::Identity(_)
            | ServeError::Incarnation(IncarnationError::File(_))
            | ServeError::NotACoordinator(_)
            | ServeError::Tls(_)
            | ServeError::Listen(..)
            | ServeError::Threads(_)
            | ServeError::Reflection(_)
            | ServeError::TaskExited(_) => false,
        }
    }
}

/// A running coordinator.
pub struct Service {
    handle: Handle,
    coordinator: Arc<LocalCoordinator>,
    raft_service: proposer::Service,
    tasks: TokioTasks,
    agent_runtime: Option<ExtraRuntime>,
}

/// Controls a running coordinator. Clones control the same one.
#[derive(Clone)]
pub struct Handle {
    coordinator: Arc<LocalCoordinator>,
    local_addr: SocketAddr,
    shutdown_requested: CancellationToken,
}

impl Handle {
    /// The address that the coordinator listens on, with the actual port if 0 was requested.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Requests a graceful shutdown; [`Service::wait`] returns when it is complete.
    pub fn shutdown(&self) {
        self.shutdown_requested.cancel();
    }

    /// Reloads the coordinator's certificate, for new connections.
    ///
    /// # Errors
    /// If the certificate cannot be read or used. The old one then stays in use.
    pub fn reload_certificate(&self) -> Result<(), ReplaceError> {
        self.coordinator.certificate.reload(self.coordinator.env.wall_ms())
    }

    /// Waits until the coordinator knows a leader and has caught up; false if it stops first.
    pub async fn wait_until_ready(&self) -> bool {
        let has_leader = |leadership: &Leadership| match leadership {
            Leadership::Leader { .. } => true,
            Leadership::Follower { leader } => leader.is_some(),
        };
        let mut caught_up_rx = self.coordinator.catch_up.subscribe();
        let mut leadership = self.coordinator.raft.watch_leadership();
        tokio::select! {
            () = self.coordinator.stop.cancelled() => false,
            result = caught_up_rx.wait_for(|is_done| *is_done) => {
                result.is_ok() && leadership.wait_for(has_leader).await.is_ok()
            }
        }
    }

    /// The handle to Raft and the replicated state, for tools and tests.
    #[must_use]
    pub fn raft(&self) -> proposer::RaftHandle {
        self.coordinator.raft.clone()
    }
}

/// The coordinator's certificate and, if it has them, the CA keys.
struct Credentials {
    identity: Identity,
    authority: Option<Authority>,
}

fn load_credentials(dir: &DataDir, env: &dyn Env) -> Result<Credentials, ServeError> {
    let mut identity = Identity::load(&dir.identity_dir)?;
    let authority =
        if dir.authority.exists() { Some(Authority::load(&dir.authority)?) } else { None };
    // Reissue a certificate that is not valid now: it expired during a long downtime, or was issued
    // while the clock was ahead.
    if let Some(authority) =
        authority.as_ref().filter(|_| !identity.certificate_info().is_valid(env.wall_ms()))
    {
        let no_address = "";
        identity = issue_identity(
            authority,
            identity.certificate_info().principal,
            no_address,
            env.wall_ms(),
        )?;
        identity.save(&dir.identity_dir)?;
    }
    Ok(Credentials { identity, authority })
}

/// Loads the coordinators' saved address changes into `peers`. Opens the attempt journal, and
/// returns it with the attempt history that was loaded from it.
fn load_attempts_and_addresses(
    dir: &DataDir,
    env: &Arc<dyn Env>,
    peers: &Peers,
) -> (AttemptJournal, AttemptHistory) {
    peers.address_changes().load(dir.address_changes.clone());
    let (journal, records) = AttemptJournal::open(dir.attempts.clone(), Arc::clone(env));
    let attempts = AttemptHistory::default();
    attempts.load_entries(records);
    (journal, attempts)
}

/// Spawns the coordinator's background Tokio tasks. The strings only label them in logs and errors.
fn spawn_background_tasks(
    coordinator: &Arc<LocalCoordinator>,
    data_dir: PathBuf,
    journal: AttemptJournal,
    tasks: &mut TokioTasks,
) {
    let stop = || coordinator.stop.clone();
    tasks.spawn("attempt journal", attempt_journal::run(Arc::clone(coordinator), journal, stop()));
    tasks.spawn("overload", overload::run(Arc::clone(coordinator), stop()));
    tasks.spawn("catching up", catch_up::run(Arc::clone(coordinator), stop()));
    tasks.spawn("leader", leader::run(Arc::clone(coordinator), stop()));
    tasks.spawn("certificate", certificate_renewal::run(Arc::clone(coordinator), stop()));
    tasks.spawn("standing", stop_when_removed(Arc::clone(coordinator), stop()));
    tasks.spawn("superseded", crate::member::superseded::run(Arc::clone(coordinator), stop()));
    tasks.spawn("replication", crate::replication::run(Arc::clone(coordinator), stop()));
    tasks.spawn("copies", removed_jobs::run(Arc::clone(coordinator), data_dir, stop()));
    tasks.spawn("scrub", scrub_stored_files(Arc::clone(coordinator), stop()));
    tasks.spawn("bucket", crate::bucket::run(Arc::clone(coordinator), stop()));
    tasks.spawn("moves", address_propagation::run(Arc::clone(coordinator), stop()));
}

/// Verifies the stored code, outputs and logs in the background, until `stop` is cancelled.
async fn scrub_stored_files(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = coordinator.code_bundles.scrub() => {}
        () = coordinator.output_copies.scrub() => {}
        () = coordinator.log_replicas.scrub() => {}
    }
}

/// Binds the listener. Returns its actual address, and the stream of TLS connections.
async fn bind_listener(
    address: SocketAddr,
    env: &dyn Env,
    tls: &Arc<ServerTls>,
) -> Result<(SocketAddr, Incoming<Box<dyn Listener>, Socket>), ServeError> {
    let listen_error = |error| ServeError::Listen(address, error);
    let listener = bind_with_retry(|| env.listen(address)).await.map_err(listen_error)?;
    let local_addr = listener.local_addr().map_err(listen_error)?;
    Ok((
        local_addr,
        Incoming::new(listener, Arc::clone(tls), ListenerLimits::after_raising_fd_limit()),
    ))
}

/// Opens the stores, and returns them in this order: log replicas, code bundles, output copies.
fn open_stores(
    dir: &DataDir,
    env: &Arc<dyn Env>,
    evacuated_bytes_max: u64,
) -> (LogReplicas, BundleStore, BundleStore) {
    let code = BundleStore::new(dir.bundles.clone(), Arc::clone(env), bundles::CODE_STORE_SETTINGS);
    let output_settings =
        bundles::OUTPUT_STORE_SETTINGS.with_evacuated_bytes_max(evacuated_bytes_max);
    let outputs = BundleStore::new(dir.outputs.clone(), Arc::clone(env), output_settings);
    (LogReplicas::new(dir.log_replicas.clone(), Arc::clone(env)), code, outputs)
}

impl Service {
    /// Starts a coordinator from its data directory, and begins to serve calls.
    ///
    /// # Errors
    /// Names the component that cannot start.
    #[expect(clippy::too_many_lines, reason = "it only constructs and connects the parts")]
    pub fn start(
        options: Options,
        env: Arc<dyn Env>,
    ) -> BoxFuture<'static, Result<Service, ServeError>> {
        Box::pin(async move {
            let dir = DataDir::new(&options.data_dir);
            let Credentials { identity, authority } = load_credentials(&dir, &*env)?;
            let storage_identity = storage_identity_of(&identity, read_incarnation(&dir)?);
            let storage_identity = storage_identity
                .ok_or(ServeError::NotACoordinator(identity.certificate_info().principal))?;
            let server_tls = ServerTls::new(&identity, ClientPolicy::AllowUnauthenticated)?;
            let client_tls = ClientTls::new(&identity)?;
            let (local_addr, incoming) = bind_listener(options.listen, &*env, &server_tls).await?;
            let agent_runtime = env.start_runtime("agents").map_err(ServeError::Threads)?;
            let agent_runtime_handle = agent_runtime.as_ref().map(ExtraRuntime::handle);
            let incarnation = storage_identity.incarnation;
            let timeouts = Timeouts::new(options.round_trip_ms);
            let peers = Arc::new(Peers::new(
                Arc::clone(&client_tls),
                Arc::clone(&env),
                incarnation,
                timeouts,
            ));
            let (log_replicas, code_bundles, output_copies) =
                open_stores(&dir, &env, options.evacuated_bytes_max);
            let cluster = identity.certificate_info().cluster;
            let bucket =
                options.bucket.map(|bucket| Bucket::new(bucket, cluster, Arc::clone(&env)));
            let (journal, attempts) = load_attempts_and_addresses(&dir, &env, &peers);
            let build = options.build;
            let raft_options = proposer::Options {
                identity: storage_identity,
                directory: dir.raft_storage.clone(),
                disk: options.disk,
                round_trip_ms: options.round_trip_ms,
                build,
            };
            let (raft_service, [history_feed, updates]) =
                proposer::Service::start_subscribed(raft_options, Arc::clone(&env), peers.clone())
                    .await?;
            let raft_handle = raft_service.handle();
            let history = History::new(
                dir.history.clone(),
                Arc::clone(&env),
                options.history,
                raft_handle.clone(),
                storage_identity.incarnation,
            );
            let (applied_index, state) = raft_handle.state();
            let (leases, promise_writer) = LeaseService::new(
                storage_identity.member,
                options.longest_lease,
                Arc::clone(&env),
                &raft_handle,
                &state,
            );
            let (read_index, read_index_fetcher) = ReadIndexHandle::new(
                raft_handle.clone(),
                Arc::clone(&peers),
                Arc::clone(&env),
                timeouts,
            );
            attempts.resync_with_state(&state);
            let stop = CancellationToken::new();
            let shutdown_requested = CancellationToken::new();
            let certificate =
                CertificateManager::new(dir, identity, server_tls, client_tls, peers.clone());
            let coordinator = Arc::new(LocalCoordinator {
                id: storage_identity.member,
                cluster: storage_identity.cluster,
                incarnation,
                timeouts,
                inline_mount_rules: options.inline_mounts,
                build,
                env,
                raft: raft_handle,
                leases,
                overload: OverloadControl::new(agent_runtime_handle.cloned()),
                recent_events: RecentEvents::new(applied_index),
                attempts,
                history,
                dry_runs: Default::default(),
                user_limits: Default::default(),
                backup_permits: Arc::new(Semaphore::new(CONCURRENT_BACKUPS_MAX)),
                backup_schedule: Default::default(),
                read_index,
                catch_up: Default::default(),
                sessions: Default::default(),
                service_instances: Default::default(),
                autoscaler_wakeup: Default::default(),
                sampler_wakeup: Default::default(),
                executable: Default::default(),
                tickets: Default::default(),
                relays: Default::default(),
                log_replicas,
                sealing_keys: SealingKeys::load(options.keys_dir),
                code_bundles,
                output_copies: output_copies.with_bucket(bucket),
                bucket_health: Default::default(),
                replication: Default::default(),
                checkpoint_trees: Default::default(),
                survivors: crate::survivors::Survivors::new(&options.data_dir),
                stragglers: Default::default(),
                copy_cleanup_wakeup: Default::default(),
                peers,
                authority,
                certificate: Arc::new(certificate),
                counters: Default::default(),
                stop: stop.clone(),
            });
            let mut tasks = TokioTasks::new(stop.clone());
            let follower = Arc::clone(&coordinator);
            tasks.spawn("follow", dispatch::run(follower, applied_index, updates, stop.clone()));
            tasks.spawn("promises", promise_writer.run(stop.clone()));
            tasks.spawn("reads", read_index_fetcher.run(stop.clone()));
            server::spawn(&coordinator, incoming, agent_runtime_handle, &mut tasks)?;
            tasks.spawn(
                "history",
                history::run(coordinator.clone(), history_feed, coordinator.stop.clone()),
            );
            let schedule_file = options.backup_schedule_file;
            tasks
                .spawn("backups", scheduler::run(coordinator.clone(), schedule_file, stop.clone()));
            spawn_background_tasks(&coordinator, options.data_dir, journal, &mut tasks);
            let handle =
                Handle { coordinator: Arc::clone(&coordinator), local_addr, shutdown_requested };
            tracing::info!(
                member = %coordinator.id,
                cluster = %coordinator.cluster,
                listen = %local_addr,
                "API is listening"
            );
            Ok(Service { handle, coordinator, raft_service, tasks, agent_runtime })
        })
    }

    /// A handle that controls this coordinator.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Waits until the coordinator has stopped, on request or after a failure. On request, a leader
    /// first transfers leadership. All files and sockets are closed when this returns.
    ///
    /// # Errors
    /// The failure that stopped it. The process must then exit, usually with [`EXIT_FATAL`].
    pub async fn wait(self) -> Result<(), ServeError> {
        let Service { handle, coordinator, raft_service, mut tasks, agent_runtime } = self;
        let raft_exit = raft_service.wait();
        tokio::pin!(raft_exit);
        let mut raft_result = None;
        let failed_task = tokio::select! {
            () = handle.shutdown_requested.cancelled() => None,
            outcome = &mut raft_exit => {
                raft_result = Some(outcome);
                None
            }
            task = tasks.next_finished() => task,
        };
        if raft_result.is_none() && failed_task.is_none() {
            tokio::select! {
                () = transfer_leadership_before_stop(&coordinator) => (),
                outcome = &mut raft_exit => raft_result = Some(outcome),
            }
        }
        coordinator.stop.cancel();
        // Raft keeps running until the Tokio tasks that use it have stopped.
        let stopping_tasks = tasks.stop(SHUTDOWN_GRACE);
        tokio::pin!(stopping_tasks);
        let unclean_tasks = match raft_result {
            Some(_) => stopping_tasks.await,
            None => tokio::select! {
                unclean_tasks = &mut stopping_tasks => unclean_tasks,
                outcome = &mut raft_exit => {
                    raft_result = Some(outcome);
                    stopping_tasks.await
                }
            },
        };
        for task in unclean_tasks {
            tracing::debug!(part = ?task, "a coordinator task did not stop cleanly");
        }
        drop(agent_runtime);
        let outcome = match raft_result {
            Some(outcome) => outcome,
            None => {
                coordinator.raft.shutdown();
                raft_exit.await
            }
        };
        outcome.map_err(ServeError::Fatal)?;
        match failed_task {
            Some(task) => Err(ServeError::TaskExited(task)),
            None => Ok(()),
        }
    }
}

/// Binds an address, and retries while it is in use. A process that was just killed holds its
/// address until its last thread has exited.
async fn bind_with_retry<T, F>(bind: impl Fn() -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let deadline = Instant::now() + BIND_TIMEOUT;
    loop {
        match bind().await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                tokio::time::sleep(BIND_RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Transfers leadership before a leader stops. If there is no successor, commits a tick instead, so
/// that the log records the current cluster time for the next start.
async fn transfer_leadership_before_stop(coordinator: &LocalCoordinator) {
    let Some(successor) = coordinator.choose_successor().await.filter(|_| coordinator.is_leader())
    else {
        if coordinator.is_leader() {
            let tick = Command::Cluster(ClusterCommand::Tick);
            let commit = coordinator.raft.propose(Actor::Leader, None, &tick);
            let _ = timeout(coordinator.timeouts.leadership_transfer(), commit).await;
        }
        return;
    };
    tracing::info!(
        member = %coordinator.id, to = %successor, "transferring leadership before shutdown"
    );
    if coordinator.raft.transfer_leadership(successor).await.is_err() {
        return;
    }
    let has_other_leader = || {
        let (_, state) = coordinator.raft.state();
        state.leader.is_some_and(|leader: LeaderId| leader.member != coordinator.id)
    };
    let mut applied_index_rx = coordinator.raft.watch_applied_index();
    let takeover = async {
        // Do not use `wait_for` with a closure that reads the state. The Tokio task that applies
        // entries holds the locks of both the watch and the state, so that could deadlock.
        while !has_other_leader() {
            if applied_index_rx.changed().await.is_err() {
                return;
            }
        }
        tokio::time::sleep(POST_TRANSFER_GRACE).await;
    };
    // Stop even after a timeout; the other coordinators then elect a leader.
    let _ = timeout(coordinator.timeouts.leadership_transfer(), takeover).await;
}

/// Stops this coordinator when a peer reports that it was removed from the cluster. The local state
/// does not show the removal, so this coordinator would otherwise start elections forever.
async fn stop_when_removed(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => return,
        reporter = coordinator.peers.wait_for_removal() => {
            coordinator.raft.stop_with_error(FatalError::Removed { reporter })
        }
    }
    stop.cancelled().await;
}

#[cfg(test)]
mod tests;
