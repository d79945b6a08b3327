//! `yard agent run`: the process of one node, from its start to its end.
//!
//! Start: the driver adopts the shims that it finds; then renewals go out, before anything else,
//! for ranks may live on the last seconds of a lease; then the rest. End on purpose: the
//! coordinator is asked to leave the node alone for a while, the shims are told, and go on.
//!
//! **Invariant:** an error of storage ends the process, and nothing that was started by it.

mod health;
mod leaving;
mod options;
mod reset;
mod samples;
mod shutdown;

pub use options::Options;

use crate::cache;
use crate::cgroup::Support;
use crate::driver::{self, Check, Driver, DriverError, StageOrder};
use crate::fatal::Fatal;
use crate::file_server::{FileServer, Keeper};
use crate::health::command::Command;
use crate::health::xids::Xids;
use crate::images;
use crate::inventory::InventoryError;
use crate::kill_all::KillAllError;
use crate::mounts::{Volumes, Watched, Watcher};
use crate::node_files::{NodeFile, NodeFiles, NodeFilesError};
use crate::path_checks::PathChecker;
use crate::paths::Paths;
use crate::peers::{Arbiter, Links, Listener};
use crate::process;
use crate::samples::Samples;
use crate::session::certificate::{self, Renewer};
use crate::session::disk_space;
use crate::session::health::{Findings, Observer, conditions_of, judged, with_setup};
use crate::session::inventory_report;
use crate::session::lease::{LeaseRenewer, NewLease, held_now, not_held, times_of};
use crate::session::link::LeaderRelay;
use crate::session::node_facts::{self, MachineInfo};
use crate::session::roster::Rosters;
use crate::session::{Delays, Shared, control, output};
use crate::setup::{self, Heard, SetupFile};
use crate::staging::{self, Trees};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use yard_common::id::NodeId;
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_core::agent::{AssignmentId, Lease};
use yard_core::command::PathResult;
use yard_core::health::ConditionTracker;
use yard_core::lease::LeaseHolder;
use yard_proto::v1;
use yard_runtime::fd_limit;
use yard_runtime::files::{FileError, FolderLock};
use yard_runtime::identity::{Identity, Principal};
use yard_runtime::sd_notify::Manager;
use yard_runtime::shutdown::{CancellationToken, Outcome, Signal, Signals, Tasks};
use yard_runtime::tls::{ClientTls, TlsError};

/// How long tasks may take to end.
const GRACE: Duration = Duration::from_secs(3);
/// Errors that wait to be told; the first ends everything.
const FATALS_MAX: usize = 8;
/// What waits to be brought or let go: each assignment once for either.
const STAGE_ORDERS_MAX: usize = 2 * NODE_ASSIGNMENTS_MAX;
/// New assignments that wait to be linked.
const LINKED_MAX: usize = 64;
/// How long the driver may take to show that it lives.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);
/// The exit code of a process whose storage failed (`EX_SOFTWARE`).
const STORAGE_EXIT: u8 = 70;
/// The exit code of a process whose directory is not that of a node: to start it again does not
/// help (`EX_DATAERR`).
pub const EXIT_DIRECTORY: u8 = 65;

/// Why an agent cannot run, or does not go on.
#[derive(Debug, Error)]
pub enum ServiceError {
    /// It is no node yet.
    #[error("{} belongs to no node; run `yard agent join` first", .0.display())]
    NotJoined(PathBuf),
    /// Another agent uses the directory.
    #[error("the directory is in use")]
    InUse(#[source] FileError),
    /// What ran under a directory that was put back cannot be ended.
    #[error("what runs here and is not known cannot be ended")]
    Clear(#[from] KillAllError),
    /// The boot has no id.
    #[error("the id of the boot cannot be read")]
    Boot(#[source] io::Error),
    /// A file of the agent's own failed.
    #[error("what the agent knows of itself cannot be read or kept")]
    NodeFiles(#[from] NodeFilesError),
    /// The certificate is of somebody else.
    #[error("the certificate is of {found}, and the node is {expected}")]
    Mixed {
        /// Of the certificate.
        found: Principal,
        /// Of the node's file.
        expected: Principal,
    },
    /// The certificate cannot be used.
    #[error("the node cannot prove who it is; join anew if its certificate has run out")]
    Tls(#[from] TlsError),
    /// The driver failed.
    #[error("the agent cannot go on")]
    Driver(#[from] DriverError),
    /// The machine cannot be described.
    #[error("the machine cannot be described")]
    Inventory(#[from] InventoryError),
    /// There can be no thread.
    #[error("no thread can be started")]
    Threads(#[source] io::Error),
    /// Signals cannot be taken over.
    #[error("signals cannot be heard")]
    Signals(#[source] io::Error),
    /// A task ended that never should.
    #[error("the task {name:?} ended: {outcome:?}")]
    Task {
        /// Which.
        name: &'static str,
        /// How.
        outcome: Outcome,
    },
}

impl ServiceError {
    /// The exit code of the process.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            ServiceError::NodeFiles(_)
            | ServiceError::Driver(DriverError::Store(_) | DriverError::Io { .. }) => STORAGE_EXIT,
            ServiceError::NotJoined(_) | ServiceError::Mixed { .. } => EXIT_DIRECTORY,
            _ => 1,
        }
    }
}

/// The agent.
#[derive(Debug)]
pub struct Service;

/// A running agent. Dropping it stops it at once, without a word to the coordinator.
#[derive(Debug)]
pub struct Handle {
    node: NodeFile,
    shared: Arc<Shared>,
    driver: Arc<driver::Handle>,
    tasks: Tasks,
    /// What speaks of maintenance while the agent works; it ends before the agent leaves.
    returning: Tasks,
    fatal: mpsc::Receiver<Fatal>,
    certificates: watch::Sender<u64>,
    maintenance_ms: u64,
    _lock: FolderLock,
}

impl Service {
    /// Starts.
    ///
    /// # Errors
    /// If the machine has not joined, another agent runs, or what it knows cannot be read.
    pub async fn start(options: Options) -> Result<Handle, ServiceError> {
        let node_files = NodeFiles::new(&options.directory);
        let node = node_files.node()?.ok_or(ServiceError::NotJoined(options.directory.clone()))?;
        let lock = FolderLock::take(node_files.folder()).map_err(ServiceError::InUse)?;
        let identity = load_identity(&node_files, &node)?;
        let seeds = [options.coordinators.clone(), node.addresses.clone()].concat();
        let rosters = Rosters::load(node_files.clone(), seeds)?;
        let cgroups = options.cgroups(&node);
        let (driver, wanted, staged) = drive(&options, &node, &cgroups).await?;
        let (sender, fatal) = mpsc::channel(FATALS_MAX);
        let mut start = Start {
            tls: ClientTls::new(&identity)?,
            tasks: Tasks::new(CancellationToken::new()),
            certificates: watch::Sender::new(0),
            fatal: sender,
            node,
            node_files,
            driver,
            lock,
            listener: options.listen_for_peers(&identity).await,
        };
        // Before anything else: ranks may live on the last seconds of their lease.
        let (leader_relay, unreached) = (watch::Sender::new(None), watch::Sender::default());
        let links = (leader_relay.subscribe(), unreached.clone());
        let (held, new_leases, arbiter) = start.renew(&rosters, links)?;
        let (asked, news) = (watch::Sender::new(start.node_files.asked()?), News::default());
        let setup = SetupFile::load(&start.node_files)?;
        let heeded = heed(&news, &asked);
        let (observer, told) = start.look(&options, &cgroups, wanted, heeded, &setup).await?;
        let (delays, late, looked, volumes, served) = news;
        let (linked, assigned) = mpsc::channel(LINKED_MAX);
        let shared = Arc::new(Shared {
            name: start.node.name.clone(),
            tls: start.tls.clone(),
            driver: start.driver.clone(),
            paths: Paths::new(&options.directory),
            program: options.program.clone(),
            samples: Samples::default(),
            trees: Arc::new(Trees::new(&Paths::new(&options.directory))),
            cache: options.cache(),
            images: options.images(&cgroups),
            visits: options.visits(&start.node, &cgroups),
            node_files: start.node_files.clone(),
            rosters,
            inventory: observer.inventory.subscribe(),
            facts: observer.facts.subscribe(),
            findings: observer.findings.clone(),
            held,
            new_leases,
            arbiter,
            certificate: start.certificates.subscribe(),
            leader_relay,
            control: watch::Sender::new(None),
            unreached: unreached.subscribe(),
            fence: watch::Sender::new(start.driver.found_fence()),
            setup: watch::Sender::new(Heard { wanted: setup.wanted.clone(), is_confirmed: false }),
            delays,
            late,
            asked,
            looks: watch::Sender::new(None),
            volumes: Volumes::new(volumes),
            file_server: FileServer { wanted: watch::Sender::new(None), told: served.subscribe() },
            cloud: options.cloud.clone(),
            linked,
        });
        start.serve_files(&shared, &cgroups, served);
        start.look_out(&shared, &options, looked);
        start.set_up(&shared, &options, cgroups, (setup, told));
        start.go_on(&shared, observer, identity, (assigned, staged));
        Ok(start.finish(shared, fatal, options.maintenance_ms))
    }
}

/// Starts the driver, with what it wants checked and staged.
async fn drive(
    options: &Options,
    node: &NodeFile,
    cgroups: &Support,
) -> Result<(Arc<driver::Handle>, mpsc::Receiver<Check>, mpsc::Receiver<StageOrder>), DriverError> {
    let (checks, wanted) = health::checks(&options.health, options.gpus_fake.is_some());
    let (stages, staged) = mpsc::channel(STAGE_ORDERS_MAX);
    let driver = Driver::start(options.driver(node, cgroups, (checks, stages))).await?;
    Ok((Arc::new(driver), wanted, staged))
}

/// What parts of the agent tell the observer of the machine.
type News = (
    watch::Sender<Delays>,
    watch::Sender<Vec<v1::LateOutput>>,
    watch::Sender<Vec<PathResult>>,
    watch::Sender<Vec<Watched>>,
    watch::Sender<Vec<v1::ServedDirectory>>,
);

/// What the observer of the machine hears of by others.
struct Heeded {
    asked: watch::Receiver<u32>,
    delays: watch::Receiver<Delays>,
    late: watch::Receiver<Vec<v1::LateOutput>>,
    looked: watch::Sender<Vec<PathResult>>,
    volumes: watch::Receiver<Vec<Watched>>,
    served: watch::Receiver<Vec<v1::ServedDirectory>>,
}

fn heed((delays, late, looked, volumes, served): &News, asked: &watch::Sender<u32>) -> Heeded {
    Heeded {
        asked: asked.subscribe(),
        delays: delays.subscribe(),
        late: late.subscribe(),
        looked: looked.clone(),
        volumes: volumes.subscribe(),
        served: served.subscribe(),
    }
}

/// A start on its way.
struct Start {
    node: NodeFile,
    node_files: NodeFiles,
    tls: Arc<ClientTls>,
    driver: Arc<driver::Handle>,
    tasks: Tasks,
    certificates: watch::Sender<u64>,
    fatal: mpsc::Sender<Fatal>,
    lock: FolderLock,
    /// Where it listens for the agents of other nodes, or why it does not; none: it needs no port.
    listener: Option<Result<Listener, String>>,
}

impl Start {
    /// Renews the lease, and hands its deadlines on.
    fn renew(
        &mut self,
        rosters: &Rosters,
        (leader_relay, unreached): (
            watch::Receiver<Option<LeaderRelay>>,
            watch::Sender<BTreeSet<String>>,
        ),
    ) -> Result<(watch::Receiver<Lease>, mpsc::Sender<NewLease>, Arbiter), ServiceError> {
        let obeyed = self.driver.found_fence();
        let kept = self.node_files.lease()?.map(|file| file.lease_at(obeyed));
        let lease = kept.unwrap_or(self.node.lease);
        let times = times_of(self.node.lease_ms);
        let held = watch::Sender::new(not_held(lease));
        let watched = held.subscribe();
        let arbiter = Arbiter::load(self.node_files.clone(), watched.clone())?;
        let (new_leases, queue) = mpsc::channel(1);
        let renewer = LeaseRenewer {
            holder: LeaseHolder::new(self.node.node, lease, times),
            tls: self.tls.clone(),
            terms: arbiter.watch(),
            roster: rosters.watch(),
            seeds: rosters.seeds().to_vec(),
            certificate: self.certificates.subscribe(),
            leader_relay,
            new_leases: queue,
            held,
            unreached,
        };
        let stop = self.tasks.token();
        self.tasks.spawn("renewals", renewer.run(stop.clone()));
        let pushed = push(self.driver.clone(), watched.clone(), stop);
        self.tasks.spawn("deadlines", told(self.fatal.clone(), pushed));
        Ok((watched, new_leases, arbiter))
    }

    /// Where other agents reach this one, or why they do not; 0: they need no port.
    fn peer_port(&self) -> Result<u16, String> {
        let of = |listener: &Result<Listener, String>| {
            listener.as_ref().map(Listener::port).map_err(String::clone)
        };
        self.listener.as_ref().map_or(Ok(0), of)
    }

    /// Serves directories of this node to others.
    fn serve_files(
        &mut self,
        shared: &Arc<Shared>,
        cgroups: &Support,
        told: watch::Sender<Vec<v1::ServedDirectory>>,
    ) {
        let (paths, port) = (&shared.paths, self.peer_port());
        let wanted = shared.file_server.wanted.subscribe();
        let keeper = Keeper::new(paths, cgroups.clone(), &port, wanted, told);
        self.tasks.spawn("file server", keeper.run(self.tasks.token()));
    }

    /// Looks at the machine, which may take its time.
    async fn look(
        &self,
        options: &Options,
        cgroups: &Support,
        wanted: mpsc::Receiver<Check>,
        Heeded { asked, delays, late, looked: seen, volumes, served }: Heeded,
        setup: &SetupFile,
    ) -> Result<(Observer, watch::Sender<setup::SetupStatus>), ServiceError> {
        let boot = self.node_files.boot(process::boot_id().map_err(ServiceError::Boot)?)?;
        let look = options.inventory(&self.node, boot, self.peer_port());
        let threads = |source| ServiceError::Threads(source);
        let probe = inventory_report::probe(&look, &options.health, options.ours(&self.node));
        let probe = probe.map_err(threads)?;
        let round = probe.watch().fresh().await;
        let gpu_nodes = round.found.numa_nodes();
        let looked = inventory_report::look(&look, cgroups, Vec::new(), gpu_nodes).await?;
        let (node, gpus) = (&self.node.name, round.finding.to_string());
        tracing::info!(node, kernel = looked.kernel, cgroups = looked.cgroups, gpus, "the machine");
        let machine = MachineInfo {
            hostname: looked.hostname,
            kernel: looked.kernel,
            cgroups: looked.cgroups,
            hardware: looked.hardware,
            memory_reserved: looked.memory_reserved,
        };
        let mut base = looked.inventory;
        let before = self.node_files.inventory()?;
        base.checked = before.as_ref().map_or(0, |before| before.checked);
        // What was found in this boot holds until it is looked for again.
        let same = before.as_ref().filter(|before| before.boot == base.boot);
        base.looked = same.and_then(|before| before.looked.clone());
        seen.send_replace(base.looked.clone().unwrap_or_default());
        let before = before.unwrap_or_else(|| base.clone());
        let told_before = conditions_of(&before, base.boot);
        let mut judge = ConditionTracker::new(options.health.rules.clone(), told_before);
        let (findings, told) = (Findings::new(), watch::Sender::new(setup.told(base.boot)));
        with_setup(&mut base, &mut findings.clone(), &told.borrow());
        let found = judged(&mut judge, &before, base.clone(), &round, &findings);
        // The last one that could be written is as good for now: a full disk must not keep an agent
        // from what runs here.
        if let Err(error) = self.node_files.save_inventory(&found) {
            tracing::warn!(%error, "the inventory is not written down");
        }
        let xids = match options.gpus_fake {
            Some(_) => Xids::none(),
            None => {
                Xids::start(&options.health, probe.release(), (self.node_files.clone(), base.boot))
                    .map_err(threads)?
            }
        };
        let observer = Observer {
            options: look,
            cgroups: cgroups.clone(),
            node_files: self.node_files.clone(),
            driver: self.driver.clone(),
            probe,
            xids,
            judge,
            wanted,
            before_jobs: options.health.before_jobs,
            command: Arc::new(Command::new(options.health.command.clone())),
            findings: watch::Sender::new(findings),
            delays,
            late,
            setup: told.subscribe(),
            looked: seen.subscribe(),
            volumes,
            served,
            asked,
            base,
            inventory: watch::Sender::new(found),
            facts: watch::Sender::new(node_facts::facts(&machine, &round)),
            machine,
            checks: JoinSet::new(),
        };
        Ok((observer, told))
    }

    /// Starts what looks for what the machine must have.
    fn look_out(
        &mut self,
        shared: &Arc<Shared>,
        options: &Options,
        told: watch::Sender<Vec<PathResult>>,
    ) {
        let looker = PathChecker {
            program: options.program.clone(),
            directories: options.job_path.clone(),
            heard: shared.looks.subscribe(),
            told,
        };
        self.tasks.spawn("looks", looker.run(self.tasks.token()));
    }

    /// Starts what does what the pool wants before the machine takes work.
    fn set_up(
        &mut self,
        shared: &Arc<Shared>,
        options: &Options,
        cgroups: Support,
        (file, told): (SetupFile, watch::Sender<setup::SetupStatus>),
    ) {
        let context = setup::SetupContext {
            options: options.setup.clone(),
            node: self.node.name.clone(),
            paths: shared.paths.clone(),
            cgroups,
            boot: shared.inventory.borrow().boot,
        };
        let runner = setup::Runner {
            context,
            node_files: self.node_files.clone(),
            file,
            heard: shared.setup.subscribe(),
            asked: shared.asked.subscribe(),
            told,
        };
        let running = runner.run(self.tasks.token());
        self.tasks.spawn("setup", crate::service::told(self.fatal.clone(), running));
    }

    /// Connects gangs with their shims on other nodes.
    fn link(&mut self, shared: &Arc<Shared>, assigned: mpsc::Receiver<AssignmentId>) {
        let (paths, stop) = (shared.paths.clone(), self.tasks.token());
        if let Some(Ok(listener)) = self.listener.take() {
            let folder = self.node_files.folder().to_path_buf();
            let renewed = (folder, self.certificates.subscribe());
            let (kept, arbiter) =
                ((shared.trees.clone(), shared.images.clone()), shared.arbiter.clone());
            let served = listener.run(paths.clone(), kept, arbiter, renewed, stop.clone());
            self.tasks.spawn("peers", served);
        }
        let (node, tls) = (shared.name.clone(), shared.tls.clone());
        let links = Links { node, paths, tls, members: shared.rosters.watch() };
        self.tasks.spawn("links", links.run(assigned, stop));
    }

    /// Starts everything else.
    fn go_on(
        &mut self,
        shared: &Arc<Shared>,
        observer: Observer,
        identity: Identity,
        (assigned, staged): (mpsc::Receiver<AssignmentId>, mpsc::Receiver<StageOrder>),
    ) {
        self.link(shared, assigned);
        let stop = self.tasks.token();
        self.tasks.spawn("stages", staging::run(shared.clone(), staged, stop.clone()));
        self.tasks.spawn("volumes", Watcher::new(shared.clone()).run(stop.clone()));
        let controlled = control::run(shared.clone(), stop.clone());
        self.tasks.spawn("control stream", told(self.fatal.clone(), controlled));
        let observed = observer.run(stop.clone());
        self.tasks.spawn("health", told(self.fatal.clone(), observed));
        let output = output::run(shared.clone(), stop.clone());
        self.tasks.spawn("output", told(self.fatal.clone(), output));
        self.tasks.spawn("disk space", disk_space::watch(shared.clone(), stop.clone()));
        self.tasks.spawn("cache", cache::tend(shared.clone(), stop.clone()));
        self.tasks.spawn("images", images::preload(shared.clone(), stop.clone()));
        self.tasks.spawn("samples", samples::take(shared.clone(), stop.clone()));
        let generation = self.certificates.clone();
        let renewer = Renewer { shared: shared.clone(), identity, generation };
        let renewed = renewer.run(stop);
        self.tasks.spawn("certificate", told(self.fatal.clone(), renewed));
    }

    /// Says that the agent is back, if it was away; then follows the notices of its cloud.
    fn returning(&self, shared: &Arc<Shared>) -> Tasks {
        let mut returning = Tasks::default();
        let back = leaving::attend(shared.clone(), returning.token());
        returning.spawn("return", told(self.fatal.clone(), back));
        returning
    }

    fn finish(
        self,
        shared: Arc<Shared>,
        fatal: mpsc::Receiver<Fatal>,
        maintenance_ms: u64,
    ) -> Handle {
        let returning = self.returning(&shared);
        let Start { node, driver, tasks, certificates, lock, .. } = self;
        let _lock = lock;
        Handle {
            node,
            shared,
            driver,
            tasks,
            returning,
            fatal,
            certificates,
            maintenance_ms,
            _lock,
        }
    }
}

fn load_identity(node_files: &NodeFiles, node: &NodeFile) -> Result<Identity, ServiceError> {
    let identity = Identity::load(node_files.folder()).map_err(NodeFilesError::from)?;
    let (found, expected) = (identity.peer().principal, Principal::Node(node.node));
    if found != expected {
        return Err(ServiceError::Mixed { found, expected });
    }
    Ok(identity)
}

/// Hands deadlines to the driver, the newest at once; and notices when the driver has ended.
async fn push(
    driver: Arc<driver::Handle>,
    mut held: watch::Receiver<Lease>,
    stop: CancellationToken,
) -> Result<(), Fatal> {
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = held.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                let lease = *held.borrow_and_update();
                driver.lease(lease).await.map_err(|_| Fatal::Driver)?;
            }
            () = driver.gone() => return Err(Fatal::Driver),
        }
    }
}

/// Runs a task, and tells its owner what it cannot go on after.
async fn told(fatal: mpsc::Sender<Fatal>, task: impl Future<Output = Result<(), Fatal>>) {
    if let Err(error) = task.await {
        // Whoever is told first ends everything.
        let _ = fatal.send(error).await;
    }
}

impl Handle {
    /// The node's number.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node.node
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.node.name
    }

    /// Whether a majority of members answers for the node now.
    #[must_use]
    pub fn holds_lease(&self) -> bool {
        held_now(&self.shared.held.borrow()).is_some()
    }

    /// Whether the driver, on which all else waits, gets to its work.
    pub async fn is_alive(&self) -> bool {
        let answered = tokio::time::timeout(SIGN_OF_LIFE, self.driver.shares()).await;
        matches!(answered, Ok(Ok(_)))
    }

    /// Waits until it cannot go on. [`Handle::abandon`] then says why.
    pub async fn ended(&mut self) -> Ended {
        loop {
            let ended = tokio::select! {
                Some(fatal) = self.fatal.recv() => return Ended(Why::Fatal(fatal)),
                Some(ended) = self.tasks.next_ended() => ended,
                Some(ended) = self.returning.next_ended() => match ended.outcome {
                    Outcome::Returned => continue,
                    Outcome::Panicked(_) | Outcome::Aborted => ended,
                },
            };
            // What a task could not go on after is told before it ends.
            if let Ok(fatal) = self.fatal.try_recv() {
                return Ended(Why::Fatal(fatal));
            }
            return Ended(Why::Task(ended.name, ended.outcome));
        }
    }

    /// Reads the certificate again, as it is on disk.
    ///
    /// # Errors
    /// If it cannot be used; the old one then stays.
    pub fn reload(&self) -> Result<(), ServiceError> {
        let identity = load_identity(&self.shared.node_files, &self.node)?;
        match certificate::use_it(&self.shared.tls, &self.certificates, &identity) {
            Err(certificate::CertificateError::Tls(error)) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Stops without a word; what runs goes on.
    ///
    /// # Errors
    /// If storage fails.
    pub async fn stop(self) -> Result<(), ServiceError> {
        self.shut_down().await
    }

    /// Stops after [`Handle::ended`], and says why it ended.
    pub async fn abandon(self, ended: Ended) -> ServiceError {
        let stopped = self.shut_down().await;
        match (ended.0, stopped) {
            (Why::Fatal(Fatal::NodeFiles(error)), _) => error.into(),
            (Why::Fatal(Fatal::Driver), Err(error)) => error,
            (Why::Fatal(Fatal::Driver), Ok(())) => DriverError::Ended.into(),
            (Why::Task(name, outcome), _) => ServiceError::Task { name, outcome },
        }
    }

    async fn end_return(&mut self) {
        for late in std::mem::take(&mut self.returning).stop(GRACE).await {
            tracing::warn!(outcome = ?late.outcome, "the return did not end");
        }
    }

    async fn shut_down(mut self) -> Result<(), ServiceError> {
        self.end_return().await;
        for late in self.tasks.stop(GRACE).await {
            tracing::warn!(task = late.name, outcome = ?late.outcome, "a task did not end");
        }
        drop(self.shared);
        let driver = Arc::into_inner(self.driver).ok_or(DriverError::Ended)?;
        Ok(driver.shutdown().await?)
    }
}

/// That an agent cannot go on.
#[derive(Debug)]
pub struct Ended(Why);

#[derive(Debug)]
enum Why {
    Fatal(Fatal),
    Task(&'static str, Outcome),
}

/// Runs an agent until it is told to stop by a signal, or cannot go on.
///
/// # Errors
/// Why it did not start, or did not go on.
pub async fn run(options: Options) -> Result<(), ServiceError> {
    let mut signals = Signals::install().map_err(ServiceError::Signals)?;
    // Jobs are killed for memory before the agent is. Who may not say so lives with it.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-900");
    // Each assignment takes some.
    fd_limit::raise();
    let manager = Manager::of_process();
    loop {
        let handle = Service::start(options.clone()).await?;
        tracing::info!(node = handle.name(), "the agent runs");
        manager.ready();
        match work(handle, &mut signals, &manager).await {
            Err(ServiceError::Driver(DriverError::Older { heard })) => {
                reset::begin(&options, heard).await?;
            }
            ended => return ended,
        }
    }
}

/// Works until it is told to stop, or cannot go on.
async fn work(
    mut handle: Handle,
    signals: &mut Signals,
    manager: &Manager,
) -> Result<(), ServiceError> {
    let mut pulse = manager.pulse();
    loop {
        tokio::select! {
            signal = signals.next() => match signal {
                Signal::Stop => {
                    manager.stopping();
                    return match shutdown::is_on_its_way().await {
                        true => handle.go_down(manager).await,
                        false => handle.leave().await,
                    };
                }
                Signal::Reload => {
                    if let Err(error) = handle.reload() {
                        tracing::warn!(%error, "the certificate is not read again");
                    }
                }
            },
            () = pulse.beat() => {
                if handle.is_alive().await {
                    manager.alive();
                }
            }
            ended = handle.ended() => return Err(handle.abandon(ended).await),
        }
    }
}
