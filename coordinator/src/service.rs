//! Starts, runs and stops a coordinator: `Options -> Service -> Handle`.

use crate::api::{self, AuthLayer};
use crate::certificate::{Certificate, ReplaceError};
use crate::data_dir::{DataDir, IncarnationError, certify, owner, read_incarnation};
use crate::env::{Env, Listener, Socket};
use crate::history::{self, History, HistoryOptions};
use crate::leader;
use crate::limits::{BACKUPS_MAX, HEADER_BYTES_MAX, STREAMS_PER_CONNECTION_MAX};
use crate::log_replicas::LogReplicas;
use crate::member::attempt_journal;
use crate::member::attempts::Attempts;
use crate::member::attempts::journal::AttemptJournal;
use crate::member::leases::{self, Leases};
use crate::member::read_index::ReadIndex;
use crate::member::recent_events::Recent;
use crate::member::{Member, catch_up, follow, forgotten};
use crate::member::{address_propagation, certificate_renewal};
use crate::packs::{self, Packs};
use crate::peers::Peers;
use crate::proposer::{self, DiskOptions, Leadership, StartError};
use crate::raft::FatalError;
use crate::secrets::{self, SealingKeys};
use crate::timeouts::Timeouts;
use crate::version::Build;
use crate::volumes::AllowedServers;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use yard_common::ErrorCode;
use yard_common::id::LeaderId;
use yard_common::spec::Features;
use yard_core::command::{Actor, Cluster, Command};
use yard_core::lease::LeaseTimes;
use yard_proto::PUBLIC_DESCRIPTORS;
use yard_runtime::identity::{Authority, Identity, IdentityError, Principal};
use yard_runtime::shutdown::{Ended, Outcome, Tasks};
use yard_runtime::tls::{Admit, Bounds, ClientTls, Incoming, ServerTls, TlsError};

/// How long a stopping leader waits for its successor to answer writes that arrived meanwhile.
const LAST_ANSWERS: Duration = Duration::from_millis(50);
/// How long calls in progress may take to finish when this coordinator stops.
const GRACE: Duration = Duration::from_secs(5);
/// How long to retry binding an address that is in use.
const ADDRESS_PATIENCE: Duration = Duration::from_secs(1);
const ADDRESS_AGAIN: Duration = Duration::from_millis(10);
/// Both the interval and the timeout of HTTP/2 pings on idle connections.
const PING: Duration = Duration::from_secs(10);
/// The exit code after a fatal error.
pub const EXIT_CODE: u8 = 70;
/// The exit code if the data directory is damaged or another coordinator's. A restart does not
/// help.
pub const EXIT_FOLDER: u8 = 65;
/// The exit code if this version is too old for the cluster. Only an upgrade helps.
pub const EXIT_VERSION: u8 = 78;

/// The settings of a coordinator.
#[derive(Clone, Debug)]
pub struct Options {
    /// The data directory, as created by [`crate::init`].
    pub folder: PathBuf,
    /// The directory of the sealing keys. It is separate, so that a copy of the data directory does
    /// not reveal secrets.
    pub keys: PathBuf,
    /// The account that the coordinator must run as; `None` allows any.
    pub user: Option<String>,
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The features that jobs may use.
    pub features: Features,
    /// Servers from which jobs may mount volumes that they describe themselves.
    pub inline_mounts: Vec<AllowedServers>,
    /// The limits on free disk space.
    pub disk: DiskOptions,
    /// The space for the outputs and logs of deleted machines, in bytes.
    pub evacuated_bytes: u64,
    /// The settings of the history database.
    pub history: HistoryOptions,
    /// The longest lease that a pool may give its nodes; the same on all coordinators.
    pub lease: LeaseTimes,
    /// The longest usual round trip between coordinators, in milliseconds; the same on all of them.
    pub round_trip_ms: u64,
    /// The version and feature level of this program.
    pub build: Build,
}

impl Options {
    /// The default settings of this version.
    #[must_use]
    pub fn new(data_dir: PathBuf, listen: SocketAddr) -> Options {
        let keys_dir = secrets::keys_beside(&data_dir);
        Options {
            folder: data_dir,
            keys: keys_dir,
            user: None,
            listen,
            features: features(),
            inline_mounts: Vec::new(),
            disk: DiskOptions::DEFAULT,
            evacuated_bytes: crate::limits::EVACUATED_BYTES,
            history: HistoryOptions::default(),
            lease: LeaseTimes::DEFAULT,
            round_trip_ms: proposer::ROUND_TRIP_MS,
            build: Build::CURRENT,
        }
    }

    /// Replaces the data directory. A default key directory moves along, except for a cluster from
    /// before feature level 6, whose keys remain next to the default data directory.
    #[must_use]
    pub fn in_folder(self, data_dir: PathBuf) -> Options {
        let is_default = self.keys == secrets::keys_beside(&self.folder);
        let new_default = secrets::keys_beside(&data_dir);
        let has_legacy_keys = data_dir.exists() && !new_default.exists() && self.keys.exists();
        let keys_dir = if is_default && !has_legacy_keys { new_default } else { self.keys };
        Options { folder: data_dir, keys: keys_dir, ..self }
    }
}

/// The features that jobs may use in this version.
#[must_use]
pub fn features() -> Features {
    Features::all()
}

/// Why a coordinator cannot start, or had to stop.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The certificate or the CA keys cannot be loaded.
    #[error("cannot load the coordinator's identity; was `coordinator init` run?")]
    Identity(#[from] IdentityError),
    /// The cluster incarnation cannot be read.
    #[error(transparent)]
    Life(#[from] IncarnationError),
    /// The certificate belongs to a node or a user.
    #[error("the certificate in the data directory belongs to {0}, not to a coordinator")]
    NotAMember(Principal),
    /// TLS cannot be set up with the certificate.
    #[error("cannot use the certificate")]
    Tls(#[from] TlsError),
    /// The address is in use, or does not belong to this host.
    #[error("cannot listen on {0}")]
    Listen(SocketAddr, #[source] io::Error),
    /// The gRPC reflection service cannot be built.
    #[error("cannot load the gRPC reflection descriptors")]
    Reflection(#[source] tonic_reflection::server::Error),
    /// The Raft log cannot be opened, or Raft cannot start.
    #[error("cannot start the coordinator")]
    Start(#[from] proposer::StartError),
    /// A disk failure or a broken invariant: the process must exit with [`EXIT_FATAL`].
    #[error("the coordinator stopped after a fatal error")]
    Fatal(#[source] Arc<FatalError>),
    /// One of the coordinator's Tokio tasks exited or panicked.
    #[error("the coordinator's {} task {}", .0.name, outcome_text(&.0.outcome))]
    Part(Ended),
}

fn outcome_text(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Returned => "exited unexpectedly".into(),
        Outcome::Panicked(message) => format!("panicked: {message}"),
        Outcome::Aborted => "was aborted".into(),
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
            | ServeError::Life(_)
            | ServeError::NotAMember(_)
            | ServeError::Tls(_)
            | ServeError::Listen(..)
            | ServeError::Reflection(_)
            | ServeError::Part(_) => None,
        }
    }

    /// Whether this version is too old for the cluster; see [`EXIT_VERSION_TOO_OLD`].
    #[must_use]
    pub fn is_of_version(&self) -> bool {
        match self {
            ServeError::Start(StartError::Consensus(error)) | ServeError::Fatal(error) => {
                error.is_of_version()
            }
            ServeError::Start(StartError::Storage(_))
            | ServeError::Identity(_)
            | ServeError::Life(_)
            | ServeError::NotAMember(_)
            | ServeError::Tls(_)
            | ServeError::Listen(..)
            | ServeError::Reflection(_)
            | ServeError::Part(_) => false,
        }
    }

    /// Whether the data directory is damaged or another coordinator's; see [`EXIT_BAD_DATA_DIR`].
    #[must_use]
    pub fn is_of_folder(&self) -> bool {
        match self {
            ServeError::Start(StartError::Storage(error)) => error.is_of_content(),
            ServeError::Start(StartError::Consensus(error)) | ServeError::Fatal(error) => {
                error.is_of_content()
            }
            ServeError::Life(IncarnationError::Unreadable(_)) => true,
            ServeError::Identity(_)
            | ServeError::Life(IncarnationError::File(_))
            | ServeError::NotAMember(_)
            | ServeError::Tls(_)
            | ServeError::Listen(..)
            | ServeError::Reflection(_)
            | ServeError::Part(_) => false,
        }
    }
}

/// A running coordinator.
pub struct Service {
    handle: Handle,
    member: Arc<Member>,
    raft: proposer::Service,
    tasks: Tasks,
}

/// Controls a running coordinator. Clones control the same one.
#[derive(Clone)]
pub struct Handle {
    member: Arc<Member>,
    listen: SocketAddr,
    asked: CancellationToken,
}

impl Handle {
    /// The address that the coordinator listens on, with the actual port if 0 was requested.
    #[must_use]
    pub fn listen(&self) -> SocketAddr {
        self.listen
    }

    /// Requests a graceful shutdown; [`Service::wait`] returns when it is complete.
    pub fn shutdown(&self) {
        self.asked.cancel();
    }

    /// Reloads the coordinator's certificate, for new connections.
    ///
    /// # Errors
    /// If the certificate cannot be read or used. The old one then stays in use.
    pub fn reload(&self) -> Result<(), ReplaceError> {
        self.member.certificate.reload(self.member.env.wall_ms())
    }

    /// Waits until the coordinator knows a leader and has caught up. Returns false if it stops
    /// first.
    pub async fn ready(&self) -> bool {
        let has_leader = |leadership: &Leadership| match leadership {
            Leadership::Leader { .. } => true,
            Leadership::Follower { leader } => leader.is_some(),
        };
        let mut caught_up = self.member.caught_up.changes();
        let mut leadership = self.member.raft.leadership();
        tokio::select! {
            () = self.member.stop.cancelled() => false,
            result = caught_up.wait_for(|is_done| *is_done) => {
                result.is_ok() && leadership.wait_for(has_leader).await.is_ok()
            }
        }
    }

    /// The coordinator's replicated state, for tools and tests.
    #[must_use]
    pub fn raft(&self) -> proposer::Handle {
        self.member.raft.clone()
    }
}

/// The coordinator's certificate and, if it has them, the CA keys.
struct Opened {
    identity: Identity,
    authority: Option<Authority>,
}

fn open(dir: &DataDir, env: &dyn Env) -> Result<Opened, ServeError> {
    let mut identity = Identity::load(&dir.identity)?;
    let authority =
        if dir.authority.exists() { Some(Authority::load(&dir.authority)?) } else { None };
    // Reissue a certificate that is not valid now: it expired during a long downtime, or was issued
    // while the clock was ahead.
    if let Some(authority) = authority.as_ref().filter(|_| !identity.peer().is_valid(env.wall_ms()))
    {
        identity = certify(authority, identity.peer().principal, "", env.wall_ms())?;
        identity.save(&dir.identity)?;
    }
    Ok(Opened { identity, authority })
}

/// Loads the attempt history from its journal, and the saved address changes into `peers`.
fn remembered(dir: &DataDir, env: &Arc<dyn Env>, peers: &Peers) -> (AttemptJournal, Attempts) {
    peers.moves().load(dir.moved.clone());
    let (journal, records) = AttemptJournal::open(dir.attempts.clone(), Arc::clone(env));
    let attempts = Attempts::default();
    attempts.remember(records);
    (journal, attempts)
}

/// Spawns the coordinator's background Tokio tasks.
fn go_on(member: &Arc<Member>, data_dir: PathBuf, journal: AttemptJournal, tasks: &mut Tasks) {
    let stop = || member.stop.clone();
    tasks.spawn("attempt journal", attempt_journal::run(Arc::clone(member), journal, stop()));
    tasks.spawn("leases", leases::live(Arc::clone(member), stop()));
    tasks.spawn("catching up", catch_up::run(Arc::clone(member), stop()));
    tasks.spawn("leader", leader::run(Arc::clone(member), stop()));
    tasks.spawn("certificate", certificate_renewal::run(Arc::clone(member), stop()));
    tasks.spawn("standing", stand(Arc::clone(member), stop()));
    tasks.spawn("replication", crate::replication::run(Arc::clone(member), stop()));
    tasks.spawn("copies", forgotten::run(Arc::clone(member), data_dir, stop()));
    tasks.spawn("scrub", scrub(Arc::clone(member), stop()));
    tasks.spawn("moves", address_propagation::run(Arc::clone(member), stop()));
}

/// Verifies the stored code, outputs and logs in the background, until `stop` is cancelled.
async fn scrub(member: Arc<Member>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = member.packs.scrub() => {}
        () = member.outputs.scrub() => {}
        () = member.log_replicas.scrub() => {}
    }
}

/// Binds the listener. Returns its actual address, and the stream of TLS connections.
async fn listen(
    address: SocketAddr,
    env: &dyn Env,
    tls: &Arc<ServerTls>,
) -> Result<(SocketAddr, Incoming<Box<dyn Listener>, Socket>), ServeError> {
    let listen_error = |error| ServeError::Listen(address, error);
    let listener = patiently(|| env.listen(address)).await.map_err(listen_error)?;
    let local_addr = listener.local_addr().map_err(listen_error)?;
    Ok((local_addr, Incoming::new(listener, Arc::clone(tls), Bounds::of_process())))
}

/// Opens the stores of log replicas, code bundles and output copies, in this order.
fn beside_log(
    dir: &DataDir,
    env: &Arc<dyn Env>,
    evacuated_bytes: u64,
) -> (LogReplicas, Packs, Packs) {
    let code = Packs::new(dir.packs.clone(), Arc::clone(env), packs::CODE);
    let limits = packs::OUTPUTS.with_evacuated(evacuated_bytes);
    let outputs = Packs::new(dir.outputs.clone(), Arc::clone(env), limits);
    (LogReplicas::new(dir.copies.clone(), Arc::clone(env)), code, outputs)
}

impl Service {
    /// Starts a coordinator from its data directory, and begins to serve calls.
    ///
    /// # Errors
    /// The component that cannot start.
    #[expect(clippy::too_many_lines, reason = "it only constructs and connects the parts")]
    pub async fn start(options: Options, env: Arc<dyn Env>) -> Result<Service, ServeError> {
        let dir = DataDir::of(&options.folder);
        let Opened { identity, authority } = open(&dir, &*env)?;
        let storage_identity = owner(&identity, read_incarnation(&dir)?);
        let storage_identity =
            storage_identity.ok_or(ServeError::NotAMember(identity.peer().principal))?;
        let server_tls = ServerTls::new(&identity, Admit::Anyone)?;
        let client_tls = ClientTls::new(&identity)?;
        let (local_addr, incoming) = listen(options.listen, &*env, &server_tls).await?;
        let incarnation = storage_identity.incarnation;
        let timeouts = Timeouts::new(options.round_trip_ms);
        let peers =
            Arc::new(Peers::new(Arc::clone(&client_tls), Arc::clone(&env), incarnation, timeouts));
        let (log_replicas, code_bundles, outputs) = beside_log(&dir, &env, options.evacuated_bytes);
        let (journal, attempts) = remembered(&dir, &env, &peers);
        let raft_dir = dir.data.clone();
        let disk = options.disk;
        let round_trip_ms = options.round_trip_ms;
        let build = options.build;
        let raft_options = proposer::Options {
            identity: storage_identity,
            folder: raft_dir,
            disk,
            round_trip_ms,
            build,
        };
        let (raft, replay) =
            proposer::Service::start_subscribed(raft_options, Arc::clone(&env), peers.clone())
                .await?;
        let handle = raft.handle();
        let history = History::new(
            dir.history.clone(),
            Arc::clone(&env),
            options.history,
            handle.clone(),
            storage_identity.incarnation,
        );
        let (index, state, updates) = handle.subscribe();
        let (leases, promise_writer) =
            Leases::new(storage_identity.member, options.lease, Arc::clone(&env), &handle, &state);
        let (read_index, confirmer) =
            ReadIndex::new(handle.clone(), Arc::clone(&peers), Arc::clone(&env), timeouts);
        attempts.start_anew(&state);
        let stop = CancellationToken::new();
        let shutdown_requested = CancellationToken::new();
        let certificate = Certificate::new(dir, identity, server_tls, client_tls, peers.clone());
        let member = Arc::new(Member {
            id: storage_identity.member,
            cluster: storage_identity.cluster,
            incarnation,
            timeouts,
            features: options.features,
            inline_mounts: options.inline_mounts,
            build,
            env,
            raft: handle,
            leases,
            recent: Recent::new(index),
            attempts,
            history,
            dry_runs: Default::default(),
            user_limits: Default::default(),
            backups: Arc::new(Semaphore::new(BACKUPS_MAX)),
            read_index,
            caught_up: Default::default(),
            sessions: Default::default(),
            instances: Default::default(),
            provisioning: Default::default(),
            searches: Default::default(),
            program: Default::default(),
            tickets: Default::default(),
            relays: Default::default(),
            log_replicas,
            sealing_keys: SealingKeys::new(options.keys),
            packs: code_bundles,
            outputs,
            replication: Default::default(),
            forgotten: Default::default(),
            peers,
            authority,
            certificate: Arc::new(certificate),
            metrics: Default::default(),
            stop: stop.clone(),
        });
        let (reporter, router) = server(&member)?;
        let mut tasks = Tasks::new(stop.clone());
        tasks.spawn("follow", follow::run(Arc::clone(&member), updates, stop.clone()));
        tasks.spawn("promises", promise_writer.run(stop.clone()));
        tasks.spawn("reads", confirmer.run(stop.clone()));
        tasks.spawn("health", report(Arc::clone(&member), reporter, stop.clone()));
        tasks.spawn("server", serve(router, incoming, stop));
        tasks.spawn("history", history::run(member.clone(), replay, member.stop.clone()));
        go_on(&member, options.folder, journal, &mut tasks);
        let handle =
            Handle { member: Arc::clone(&member), listen: local_addr, asked: shutdown_requested };
        tracing::info!(
            member = %member.id,
            cluster = %member.cluster,
            listen = %local_addr,
            "API is listening"
        );
        Ok(Service { handle, member, raft, tasks })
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
    /// The failure that stopped it. The process must then exit with [`EXIT_FATAL`].
    pub async fn wait(self) -> Result<(), ServeError> {
        let Service { handle, member, raft, mut tasks } = self;
        let raft = raft.wait();
        tokio::pin!(raft);
        let mut raft_result = None;
        let failed_task = tokio::select! {
            () = handle.asked.cancelled() => None,
            outcome = &mut raft => {
                raft_result = Some(outcome);
                None
            }
            task = tasks.next_ended() => task,
        };
        if raft_result.is_none() && failed_task.is_none() {
            tokio::select! {
                () = hand_over(&member) => (),
                outcome = &mut raft => raft_result = Some(outcome),
            }
        }
        member.stop.cancel();
        // Raft keeps running until the Tokio tasks that use it have stopped.
        let stopping_tasks = tasks.stop(GRACE);
        tokio::pin!(stopping_tasks);
        let unclean_tasks = match raft_result {
            Some(_) => stopping_tasks.await,
            None => tokio::select! {
                unclean_tasks = &mut stopping_tasks => unclean_tasks,
                outcome = &mut raft => {
                    raft_result = Some(outcome);
                    stopping_tasks.await
                }
            },
        };
        for task in unclean_tasks {
            tracing::debug!(part = ?task, "a coordinator task did not stop cleanly");
        }
        let outcome = match raft_result {
            Some(outcome) => outcome,
            None => {
                member.raft.shutdown();
                raft.await
            }
        };
        outcome.map_err(ServeError::Fatal)?;
        match failed_task {
            Some(task) => Err(ServeError::Part(task)),
            None => Ok(()),
        }
    }
}

/// Binds an address, and retries while it is in use. A process that was just killed holds its
/// address until its last thread has exited.
async fn patiently<T, F>(bind: impl Fn() -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let deadline = Instant::now() + ADDRESS_PATIENCE;
    loop {
        match bind().await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                tokio::time::sleep(ADDRESS_AGAIN).await;
            }
            result => return result,
        }
    }
}

/// Transfers leadership before a leader stops. Without a successor, the leader commits the current
/// cluster time instead, because no other coordinator will advance it.
async fn hand_over(member: &Member) {
    let Some(successor) = member.successor().await.filter(|_| member.leads()) else {
        if member.leads() {
            let tick = Command::Cluster(Cluster::Tick);
            let commit = member.raft.propose(Actor::Leader, None, &tick);
            let _ = timeout(member.timeouts.hand_over(), commit).await;
        }
        return;
    };
    tracing::info!(member = %member.id, to = %successor, "transferring leadership before shutdown");
    if member.raft.transfer_leadership(successor).await.is_err() {
        return;
    }
    let has_other_leader = || {
        let (_, state) = member.raft.state();
        state.leader.is_some_and(|leader: LeaderId| leader.member != member.id)
    };
    let mut applied = member.raft.applied();
    let takeover = async {
        // Never read the state inside `wait_for` of this watch: the Tokio task that applies entries
        // holds the locks of both, so that could deadlock.
        while !has_other_leader() {
            if applied.changed().await.is_err() {
                return;
            }
        }
        tokio::time::sleep(LAST_ANSWERS).await;
    };
    // Stop even after a timeout; the other coordinators then elect a leader.
    let _ = timeout(member.timeouts.hand_over(), takeover).await;
}

type Router = tonic::transport::server::Router<
    tower::layer::util::Stack<AuthLayer, tower::layer::util::Identity>,
>;

/// Builds the gRPC services of a coordinator, behind authentication.
fn server(member: &Arc<Member>) -> Result<(HealthReporter, Router), ServeError> {
    let (reporter, health) = tonic_health::server::health_reporter();
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(PUBLIC_DESCRIPTORS)
        .build_v1()
        .map_err(ServeError::Reflection)?;
    let router = Server::builder()
        .layer(AuthLayer::new(Arc::clone(member)))
        // `AuthLayer` allows HTTP/1 only for downloads of the executable.
        .accept_http1(true)
        .http2_keepalive_interval(Some(PING))
        .http2_keepalive_timeout(Some(PING))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .add_routes(api::routes(member))
        .add_service(health)
        .add_service(reflection);
    Ok((reporter, router))
}

async fn serve(
    router: Router,
    incoming: Incoming<Box<dyn Listener>, Socket>,
    stop: CancellationToken,
) {
    let result = router.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await;
    if let Err(error) = result {
        let error: &(dyn std::error::Error + 'static) = &error;
        tracing::error!(error, "the gRPC server failed");
    }
}

/// Stops this coordinator when another one reports that it was removed. Its state is out of date,
/// and it would otherwise start elections forever.
async fn stand(member: Arc<Member>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => return,
        by = member.peers.shut_out() => member.raft.fail(FatalError::Removed { by }),
    }
    stop.cancelled().await;
}

/// Keeps the gRPC health status in sync with the coordinator's readiness.
async fn report(member: Arc<Member>, reporter: HealthReporter, stop: CancellationToken) {
    let mut leadership = member.raft.leadership();
    let mut caught_up = member.caught_up.changes();
    loop {
        leadership.borrow_and_update();
        caught_up.borrow_and_update();
        let status =
            if member.is_ready() { ServingStatus::Serving } else { ServingStatus::NotServing };
        reporter.set_service_status("", status).await;
        tokio::select! {
            () = stop.cancelled() => return,
            changed = leadership.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            // This cannot fail, because `member` owns the sender.
            Ok(()) = caught_up.changed() => (),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::io::ErrorKind;
    use yard_common::spec::run::Launch;
    use yard_common::spec::{Feature, JobSpec};
    use yard_core::compile::{self, Context};
    use yard_core::launch::launcher;

    #[test]
    fn what_is_taken_can_be_launched() {
        for launch in Launch::ALL.iter().copied() {
            let is_accepted =
                Feature::of_launch(launch).is_none_or(|feature| features().has(feature));
            assert_eq!(is_accepted, launcher(launch).is_some(), "{launch}");
        }
    }

    /// The features of version 0.1 agents, which report no capabilities.
    const OF_FIRST_AGENTS: [Feature; 14] = [
        Feature::Arrays,
        Feature::Sweeps,
        Feature::Dependencies,
        Feature::StartTimes,
        Feature::GpuShares,
        Feature::LaunchTorch,
        Feature::LaunchMpi,
        Feature::LaunchCustom,
        Feature::LogLimits,
        Feature::LogDirs,
        Feature::Prepare,
        Feature::Stalls,
        Feature::Mig,
        Feature::GpuViews,
    ];

    /// A job file that uses `feature`; `None` if the feature needs no support from agents.
    fn job_with(feature: Feature) -> Option<String> {
        let needs_feature = |launch: &&Launch| Feature::of_launch(**launch) == Some(feature);
        if let Some(launch) = Launch::ALL.iter().find(needs_feature) {
            return Some(format!("command: a\nlaunch: {launch}"));
        }
        match feature {
            Feature::Preflight => Some("command: a\npreflight: true".into()),
            // The client writes the variables into env.
            Feature::InheritEnv => None,
            // Only the scheduler reads these fields.
            Feature::Preemption | Feature::Topology => None,
            Feature::Alternatives => Some("command: a\nnodes: 2\nany_of: [{}]".into()),
            // The portal sends notifications.
            Feature::Notifications => None,
            // Agents of every version enforce the fencing deadline of this isolation class.
            Feature::TolerantIsolation => None,
            Feature::StrictIsolation => Some("command: a\nisolation: {lease: 1m}".into()),
            Feature::MpiKinds => {
                Some("command: a\nlaunch: mpi\nlaunch_options: {mpi: mpich}".into())
            }
            Feature::Mounts => Some("command: a\nmounts: [{nfs: 'a:/b', path: /data}]".into()),
            Feature::Roles => Some("roles: [{name: a, command: a}]".into()),
            Feature::Elastic => Some("command: a\nnodes: 1..2".into()),
            Feature::Spares => Some("command: a\nspares: 1".into()),
            Feature::Secrets => Some("command: a\nsecrets: {A: b}".into()),
            Feature::Code => Some("command: a\ncode: .".into()),
            Feature::Checkpoints => Some("command: a\ncheckpoint: {dir: /a, every: 1h}".into()),
            Feature::Outputs => Some("command: a\noutputs: [a]".into()),
            Feature::Inputs => Some("command: a\ninputs: {a: /a}".into()),
            Feature::Images => Some("command: a\nimage: a".into()),
            Feature::Packages => Some("command: a\ncode: .\npython: uv.lock".into()),
            Feature::Searches => Some("command: a\nsearch: {a: [1], metric: m, goal: min}".into()),
            Feature::Batches => Some("command: a\nbatch: {items: /a, output: /b}".into()),
            Feature::Metrics => Some("command: a\ntracker: wandb".into()),
            other => panic!("write down a job with {}, or why nodes need nothing", other.name()),
        }
    }

    #[test]
    fn what_earlier_agents_lack_is_asked_for() {
        let newer_features = features().list().filter(|feature| !OF_FIRST_AGENTS.contains(feature));
        for yaml in newer_features.filter_map(job_with) {
            let spec = JobSpec::from_yaml(&yaml).unwrap();
            let context = Context::NONE;
            let compiled = compile::compile(&spec, &context);
            let capabilities = compiled.shape.place.needs;
            assert!(capabilities.is_some(), "an agent of 0.1 would get this job and fail:\n{yaml}");
        }
    }

    /// Binds with a fake that first fails `failures` times. Returns the result and the number of
    /// tries.
    async fn tried(failures: u32, kind: ErrorKind) -> (io::Result<()>, u32) {
        let tries = Cell::new(0);
        let bind = || {
            tries.set(tries.get() + 1);
            let should_fail = tries.get() <= failures;
            std::future::ready(if should_fail { Err(kind.into()) } else { Ok(()) })
        };
        (patiently(bind).await, tries.get())
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_is_about_to_be_free_is_waited_for() {
        let (result, tries) = tried(20, ErrorKind::AddrInUse).await;
        assert!(result.is_ok() && tries == 21);
        let started_at = Instant::now();
        let (result, _) = tried(u32::MAX, ErrorKind::AddrInUse).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::AddrInUse);
        assert_eq!(started_at.elapsed(), ADDRESS_PATIENCE);
        let (result, tries) = tried(1, ErrorKind::AddrNotAvailable).await;
        assert!(result.is_err() && tries == 1, "other errors are not retried");
    }
}
