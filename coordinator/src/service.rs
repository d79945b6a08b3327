//! A member as a whole: `Options -> Service -> Handle`.

use crate::address_changes;
use crate::api::{self, AuthLayer};
use crate::certificate::{self, Certificate, ReplaceError};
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

/// How long writes that came before the next leader worked may take to be answered by it.
const LAST_ANSWERS: Duration = Duration::from_millis(50);
/// How long calls in progress may take to end when this member stops.
const GRACE: Duration = Duration::from_secs(5);
/// How long an address may be another process's before it is an error, and between two tries.
const ADDRESS_PATIENCE: Duration = Duration::from_secs(1);
const ADDRESS_AGAIN: Duration = Duration::from_millis(10);
/// Pings on connections where nothing else happens, and how long an answer may take.
const PING: Duration = Duration::from_secs(10);
/// The status with which a process ends whose member had to stop.
pub const EXIT_CODE: u8 = 70;
/// The status with which a process ends whose folder cannot be relied on, or is not its own: to
/// start it again does not help.
pub const EXIT_FOLDER: u8 = 65;
/// The status with which a process ends whose program is too old for its cluster: to start it again
/// does not help, to install a later version does.
pub const EXIT_VERSION: u8 = 78;

/// What a member needs to run. Its folder was made by [`crate::init`].
#[derive(Clone, Debug)]
pub struct Options {
    /// Its folder.
    pub folder: PathBuf,
    /// Where it has the keys that seal secrets: a folder of its own, so that whoever gets hold of
    /// the other one cannot read them.
    pub keys: PathBuf,
    /// The account that it is to run as; none: any.
    pub user: Option<String>,
    /// Where it listens.
    pub listen: SocketAddr,
    /// What jobs may ask for.
    pub features: Features,
    /// Servers from which jobs may mount volumes that they describe themselves.
    pub inline_mounts: Vec<AllowedServers>,
    /// How it treats its disk.
    pub disk: DiskOptions,
    /// The space for the outputs and logs of deleted machines, in bytes.
    pub evacuated_bytes: u64,
    /// The history database.
    pub history: HistoryOptions,
    /// The longest lease that a pool may give its nodes; the same on all members.
    pub lease: LeaseTimes,
    /// The longest usual round trip to another member, in milliseconds; the same on all members.
    pub round_trip_ms: u64,
    /// What the program understands.
    pub build: Build,
}

impl Options {
    /// A member with the defaults of this version.
    #[must_use]
    pub fn new(folder: PathBuf, listen: SocketAddr) -> Options {
        let disk = DiskOptions::DEFAULT;
        let lease = LeaseTimes::DEFAULT;
        let build = Build::CURRENT;
        let round_trip_ms = proposer::ROUND_TRIP_MS;
        let user = None;
        let features = features();
        let keys = secrets::keys_beside(&folder);
        Options {
            folder,
            keys,
            user,
            listen,
            features,
            inline_mounts: Vec::new(),
            disk,
            evacuated_bytes: crate::limits::EVACUATED_BYTES,
            history: HistoryOptions::default(),
            lease,
            round_trip_ms,
            build,
        }
    }

    /// The same in another folder, with keys beside it, unless the settings name a place for them.
    /// A cluster of before level 6 has them beside the default folder, and finds them there.
    #[must_use]
    pub fn in_folder(self, folder: PathBuf) -> Options {
        let is_beside = self.keys == secrets::keys_beside(&self.folder);
        let beside = secrets::keys_beside(&folder);
        let are_elsewhere = folder.exists() && !beside.exists() && self.keys.exists();
        let keys = if is_beside && !are_elsewhere { beside } else { self.keys };
        Options { folder, keys, ..self }
    }
}

/// What jobs may ask for in this version.
#[must_use]
pub fn features() -> Features {
    Features::all()
}

/// Why a member cannot start.
#[derive(Debug, Error)]
pub enum ServeError {
    /// Its certificate or its authority.
    #[error("cannot load the coordinator's identity; was `coordinator init` run?")]
    Identity(#[from] IdentityError),
    /// Of which incarnation of the cluster it is.
    #[error(transparent)]
    Life(#[from] IncarnationError),
    /// The certificate is somebody else's.
    #[error("the certificate in the data directory belongs to {0}, not to a coordinator")]
    NotAMember(Principal),
    /// Connections.
    #[error("cannot use the certificate")]
    Tls(#[from] TlsError),
    /// The address is taken, or not one of this machine.
    #[error("cannot listen on {0}")]
    Listen(SocketAddr, #[source] io::Error),
    /// What tells of the calls cannot be built.
    #[error("cannot load the gRPC reflection descriptors")]
    Reflection(#[source] tonic_reflection::server::Error),
    /// The log or the consensus.
    #[error("cannot start the coordinator")]
    Start(#[from] proposer::StartError),
    /// The disk, or a broken rule: the process must end with [`EXIT_CODE`].
    #[error("the coordinator stopped after a fatal error")]
    Fatal(#[source] Arc<FatalError>),
    /// A part of the member ended by itself.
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
    /// The page that says more.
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

    /// Whether the program is too old for its cluster: the process ends with [`EXIT_VERSION`].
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

    /// Whether what is in the folder cannot be relied on: the process ends with [`EXIT_FOLDER`].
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

/// A running member.
pub struct Service {
    handle: Handle,
    member: Arc<Member>,
    raft: proposer::Service,
    tasks: Tasks,
}

/// Controls a running member. Clones are the same one.
#[derive(Clone)]
pub struct Handle {
    member: Arc<Member>,
    listen: SocketAddr,
    asked: CancellationToken,
}

impl Handle {
    /// Where it listens; the port is real even if 0 was asked for.
    #[must_use]
    pub fn listen(&self) -> SocketAddr {
        self.listen
    }

    /// Asks it to stop in order; [`Service::wait`] returns when it has.
    pub fn shutdown(&self) {
        self.asked.cancel();
    }

    /// Reads its certificate again, for connections from now on.
    ///
    /// # Errors
    /// If it cannot be read or used; the old one stays.
    pub fn reload(&self) -> Result<(), ReplaceError> {
        self.member.certificate.reload(self.member.env.wall_ms())
    }

    /// Waits until it serves: some member leads, and this one has everything that was answered
    /// before it started. False: it has stopped.
    pub async fn ready(&self) -> bool {
        let known = |now: &Leadership| match now {
            Leadership::Leader { .. } => true,
            Leadership::Follower { leader } => leader.is_some(),
        };
        let mut caught_up = self.member.caught_up.changes();
        let mut leadership = self.member.raft.leadership();
        tokio::select! {
            () = self.member.stop.cancelled() => false,
            there = caught_up.wait_for(|there| *there) => {
                there.is_ok() && leadership.wait_for(known).await.is_ok()
            }
        }
    }

    /// The replicated state below it, for tools and tests.
    #[must_use]
    pub fn raft(&self) -> proposer::Handle {
        self.member.raft.clone()
    }
}

/// What is read from the folder.
struct Opened {
    identity: Identity,
    authority: Option<Authority>,
}

fn open(dir: &DataDir, env: &dyn Env) -> Result<Opened, ServeError> {
    let mut identity = Identity::load(&dir.identity)?;
    let authority =
        if dir.authority.exists() { Some(Authority::load(&dir.authority)?) } else { None };
    // A member that was down for long comes back with a certificate that nobody believes, and so
    // does one whose clock was ahead when it made the last one.
    if let Some(authority) = authority.as_ref().filter(|_| !identity.peer().is_valid(env.wall_ms()))
    {
        identity = certify(authority, identity.peer().principal, "", env.wall_ms())?;
        identity.save(&dir.identity)?;
    }
    Ok(Opened { identity, authority })
}

/// What an earlier process of the member knew of attempts, and where it is written down.
/// Connections to other members get what was said of their addresses since.
fn remembered(dir: &DataDir, env: &Arc<dyn Env>, peers: &Peers) -> (AttemptJournal, Attempts) {
    peers.moves().load(dir.moved.clone());
    let (journal, noted) = AttemptJournal::open(dir.attempts.clone(), Arc::clone(env));
    let attempts = Attempts::default();
    attempts.remember(noted);
    (journal, attempts)
}

/// Starts what a member does of its own accord.
fn go_on(member: &Arc<Member>, folder: PathBuf, journal: AttemptJournal, tasks: &mut Tasks) {
    let stop = || member.stop.clone();
    tasks.spawn("attempt journal", attempt_journal::run(Arc::clone(member), journal, stop()));
    tasks.spawn("leases", leases::live(Arc::clone(member), stop()));
    tasks.spawn("catching up", catch_up::run(Arc::clone(member), stop()));
    tasks.spawn("leader", leader::run(Arc::clone(member), stop()));
    tasks.spawn("certificate", certificate::run(Arc::clone(member), stop()));
    tasks.spawn("standing", stand(Arc::clone(member), stop()));
    tasks.spawn("replication", crate::replication::run(Arc::clone(member), stop()));
    tasks.spawn("copies", forgotten::run(Arc::clone(member), folder, stop()));
    tasks.spawn("scrub", scrub(Arc::clone(member), stop()));
    tasks.spawn("moves", address_changes::run(Arc::clone(member), stop()));
}

/// Verifies the stored code, outputs and logs in the background, until it is stopped.
async fn scrub(member: Arc<Member>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = member.packs.scrub() => {}
        () = member.outputs.scrub() => {}
        () = member.log_replicas.scrub() => {}
    }
}

/// Opens the port, and says which it is.
async fn listen(
    at: SocketAddr,
    env: &dyn Env,
    tls: &Arc<ServerTls>,
) -> Result<(SocketAddr, Incoming<Box<dyn Listener>, Socket>), ServeError> {
    let failed = |error| ServeError::Listen(at, error);
    let listener = patiently(|| env.listen(at)).await.map_err(failed)?;
    let at = listener.local_addr().map_err(failed)?;
    Ok((at, Incoming::new(listener, Arc::clone(tls), Bounds::of_process())))
}

/// What a member keeps on its disk beside the log.
fn beside_log(
    dir: &DataDir,
    env: &Arc<dyn Env>,
    evacuated_bytes: u64,
) -> (LogReplicas, Packs, Packs) {
    let of_code = Packs::new(dir.packs.clone(), Arc::clone(env), packs::CODE);
    let bounds = packs::OUTPUTS.with_evacuated(evacuated_bytes);
    let of_outputs = Packs::new(dir.outputs.clone(), Arc::clone(env), bounds);
    (LogReplicas::new(dir.copies.clone(), Arc::clone(env)), of_code, of_outputs)
}

impl Service {
    /// Starts a member from its folder, and serves.
    ///
    /// # Errors
    /// The part that cannot start.
    #[expect(clippy::too_many_lines, reason = "it only constructs and connects the parts")]
    pub async fn start(options: Options, env: Arc<dyn Env>) -> Result<Service, ServeError> {
        let dir = DataDir::of(&options.folder);
        let Opened { identity, authority } = open(&dir, &*env)?;
        let own = owner(&identity, read_incarnation(&dir)?);
        let own = own.ok_or(ServeError::NotAMember(identity.peer().principal))?;
        let server_tls = ServerTls::new(&identity, Admit::Anyone)?;
        let client_tls = ClientTls::new(&identity)?;
        let (listen, incoming) = listen(options.listen, &*env, &server_tls).await?;
        let incarnation = own.incarnation;
        let timeouts = Timeouts::new(options.round_trip_ms);
        let peers =
            Arc::new(Peers::new(Arc::clone(&client_tls), Arc::clone(&env), incarnation, timeouts));
        let (log_replicas, packs, outputs) = beside_log(&dir, &env, options.evacuated_bytes);
        let (journal, attempts) = remembered(&dir, &env, &peers);
        let folder = dir.data.clone();
        let disk = options.disk;
        let round_trip_ms = options.round_trip_ms;
        let build = options.build;
        let data = proposer::Options { identity: own, folder, disk, round_trip_ms, build };
        let (raft, replay) =
            proposer::Service::start_subscribed(data, Arc::clone(&env), peers.clone()).await?;
        let handle = raft.handle();
        let history =
            History::new(dir.history.clone(), Arc::clone(&env), options.history, handle.clone());
        let (index, state, updates) = handle.subscribe();
        let (leases, promiser) =
            Leases::new(own.member, options.lease, Arc::clone(&env), &handle, &state);
        let (read_index, confirmer) =
            ReadIndex::new(handle.clone(), Arc::clone(&peers), Arc::clone(&env), timeouts);
        attempts.start_anew(&state);
        let stop = CancellationToken::new();
        let asked = CancellationToken::new();
        let certificate = Certificate::new(dir, identity, server_tls, client_tls, peers.clone());
        let member = Arc::new(Member {
            id: own.member,
            cluster: own.cluster,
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
            packs,
            outputs,
            replication: Default::default(),
            forgotten: Default::default(),
            peers,
            authority,
            certificate: Arc::new(certificate),
            metrics: Default::default(),
            stop: stop.clone(),
        });
        let (reporter, server) = server(&member)?;
        let mut tasks = Tasks::new(stop.clone());
        tasks.spawn("follow", follow::run(Arc::clone(&member), updates, stop.clone()));
        tasks.spawn("promises", promiser.run(stop.clone()));
        tasks.spawn("reads", confirmer.run(stop.clone()));
        tasks.spawn("health", report(Arc::clone(&member), reporter, stop.clone()));
        tasks.spawn("server", serve(server, incoming, stop));
        tasks.spawn("history", history::run(Arc::clone(&member), replay, member.stop.clone()));
        go_on(&member, options.folder, journal, &mut tasks);
        let handle = Handle { member: Arc::clone(&member), listen, asked };
        tracing::info!(member = %own.member, cluster = %own.cluster, %listen, "API is listening");
        Ok(Service { handle, member, raft, tasks })
    }

    /// A handle to it.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Waits until it has stopped: because it was asked to, or because something broke. A leader
    /// hands over first; everything is closed when this returns.
    ///
    /// # Errors
    /// What broke. The process must end with [`EXIT_CODE`] then.
    pub async fn wait(self) -> Result<(), ServeError> {
        let Service { handle, member, raft, mut tasks } = self;
        let raft = raft.wait();
        tokio::pin!(raft);
        let mut ended = None;
        let broken = tokio::select! {
            () = handle.asked.cancelled() => None,
            outcome = &mut raft => {
                ended = Some(outcome);
                None
            }
            part = tasks.next_ended() => part,
        };
        if ended.is_none() && broken.is_none() {
            tokio::select! {
                () = hand_over(&member) => (),
                outcome = &mut raft => ended = Some(outcome),
            }
        }
        member.stop.cancel();
        // The log goes on until nobody needs it any more.
        let closing = tasks.stop(GRACE);
        tokio::pin!(closing);
        let unclean = match ended {
            Some(_) => closing.await,
            None => tokio::select! {
                unclean = &mut closing => unclean,
                outcome = &mut raft => {
                    ended = Some(outcome);
                    closing.await
                }
            },
        };
        for part in unclean {
            tracing::debug!(?part, "a coordinator task did not stop cleanly");
        }
        let outcome = match ended {
            Some(outcome) => outcome,
            None => {
                member.raft.shutdown();
                raft.await
            }
        };
        outcome.map_err(ServeError::Fatal)?;
        match broken {
            Some(part) => Err(ServeError::Part(part)),
            None => Ok(()),
        }
    }
}

/// Binds an address. A process that was killed a moment ago holds it until its last thread is
/// gone.
async fn patiently<T, F>(bind: impl Fn() -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let until = Instant::now() + ADDRESS_PATIENCE;
    loop {
        match bind().await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < until => {
                tokio::time::sleep(ADDRESS_AGAIN).await;
            }
            bound => return bound,
        }
    }
}

/// A leader that stops lets another member take over first. If there is none, it writes down how
/// late it is: nobody else carries the time on.
async fn hand_over(member: &Member) {
    let Some(successor) = member.successor().await.filter(|_| member.leads()) else {
        if member.leads() {
            let tick = Command::Cluster(Cluster::Tick);
            let written = member.raft.propose(Actor::Leader, None, &tick);
            let _ = timeout(member.timeouts.hand_over(), written).await;
        }
        return;
    };
    tracing::info!(member = %member.id, to = %successor, "transferring leadership before shutdown");
    if member.raft.transfer_leadership(successor).await.is_err() {
        return;
    }
    let works = |leader: LeaderId| leader.member != member.id;
    let mut applied = member.raft.applied();
    let taken = async {
        // Never asked of the state within the watch: whoever applies holds both.
        while !member.raft.state().1.leader.is_some_and(works) {
            if applied.changed().await.is_err() {
                return;
            }
        }
        tokio::time::sleep(LAST_ANSWERS).await;
    };
    // Whether it was taken or not: this member stops now, and the others elect one.
    let _ = timeout(member.timeouts.hand_over(), taken).await;
}

type Router = tonic::transport::server::Router<
    tower::layer::util::Stack<AuthLayer, tower::layer::util::Identity>,
>;

/// The calls of a member, behind authentication.
fn server(member: &Arc<Member>) -> Result<(HealthReporter, Router), ServeError> {
    let (reporter, health) = tonic_health::server::health_reporter();
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(PUBLIC_DESCRIPTORS)
        .build_v1()
        .map_err(ServeError::Reflection)?;
    let router = Server::builder()
        .layer(AuthLayer::new(Arc::clone(member)))
        // `AuthLayer` allows it only for downloads of the program.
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
    let ended = router.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await;
    if let Err(error) = ended {
        let error: &(dyn std::error::Error + 'static) = &error;
        tracing::error!(error, "the gRPC server failed");
    }
}

/// Ends the member when another one says that it was removed: what it holds is out of date, and it
/// would stand for election for ever.
async fn stand(member: Arc<Member>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => return,
        by = member.peers.shut_out() => member.raft.fail(FatalError::Removed { by }),
    }
    stop.cancelled().await;
}

/// Says whether the member is of use.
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
            // Its other end is in the member itself.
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
    use yard_core::job::{self, Context};
    use yard_core::launch::launcher;

    #[test]
    fn what_is_taken_can_be_launched() {
        for launch in Launch::ALL.iter().copied() {
            let there = Feature::of_launch(launch).is_none_or(|feature| features().has(feature));
            assert_eq!(there, launcher(launch).is_some(), "{launch}");
        }
    }

    /// What agents of 0.1 do, which report no capabilities.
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

    /// A job that needs a feature of its nodes; none: they have no part in it.
    fn job_with(feature: Feature) -> Option<String> {
        let launches = |launch: &&Launch| Feature::of_launch(**launch) == Some(feature);
        if let Some(launch) = Launch::ALL.iter().find(launches) {
            return Some(format!("command: a\nlaunch: {launch}"));
        }
        match feature {
            Feature::Preflight => Some("command: a\npreflight: true".into()),
            // The client writes the variables into env.
            Feature::InheritEnv => None,
            // Only the scheduler reads these fields.
            Feature::Preemption | Feature::Topology => None,
            Feature::Alternatives => Some("command: a\nnodes: 2\nany_of: [{}]".into()),
            // The portal sends them.
            Feature::Notifications => None,
            // Agents of every version keep the deadline of each class.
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
        let new = features().list().filter(|feature| !OF_FIRST_AGENTS.contains(feature));
        for yaml in new.filter_map(job_with) {
            let spec = JobSpec::from_yaml(&yaml).unwrap();
            let context = Context::NONE;
            let plan = job::compile(&spec, &context);
            let needs = plan.shape.place.needs;
            assert!(needs.is_some(), "an agent of 0.1 would get this job and fail:\n{yaml}");
        }
    }

    /// Binds an address that fails so often with an error first; how often it was tried.
    async fn tried(failures: u32, kind: ErrorKind) -> (io::Result<()>, u32) {
        let tries = Cell::new(0);
        let bind = || {
            tries.set(tries.get() + 1);
            let failed = tries.get() <= failures;
            std::future::ready(if failed { Err(kind.into()) } else { Ok(()) })
        };
        (patiently(bind).await, tries.get())
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_is_about_to_be_free_is_waited_for() {
        let (bound, tries) = tried(20, ErrorKind::AddrInUse).await;
        assert!(bound.is_ok() && tries == 21);
        let begun = Instant::now();
        let (bound, _) = tried(u32::MAX, ErrorKind::AddrInUse).await;
        assert_eq!(bound.unwrap_err().kind(), ErrorKind::AddrInUse);
        assert_eq!(begun.elapsed(), ADDRESS_PATIENCE);
        let (bound, tries) = tried(1, ErrorKind::AddrNotAvailable).await;
        assert!(bound.is_err() && tries == 1, "nothing else passes by itself");
    }
}
