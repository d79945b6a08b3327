//! The file server: this node serves directories to the others by NFS, as volumes of the kind
//! `node` (docs/adr/0043).
//!
//! ```text
//!   control stream --wanted--> Keeper --settings, SIGHUP--> ganesha.nfsd    outlives the agent
//!   health, data   <--told----        <--looks------------
//! ```
//!
//! - `server` is the process, `config` its settings, and `client` asks it as another node does.
//! - `directory` says what may be served.
//!
//! **Invariants:** nothing begins or ends before the leader has said what is wanted. What is served
//! goes on being served, whatever becomes of agents. Nothing here removes a file of anybody.

mod client;
mod config;
mod directory;
mod server;
#[cfg(test)]
mod tests;

pub(crate) use directory::{check, make_ready};
pub(crate) use server::kill;

use client::{Absence, Client};
use nix::unistd::geteuid;
use server::{Server, find_program, why_it_ended, why_it_is_not_there};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use yard_agent_base::cgroup::Support;
use yard_agent_base::paths::Paths;
use yard_agent_base::process;
use yard_agent_sys::wall_ms;
use yard_common::condition::ConditionKind;
use yard_core::command::{Capability, capability};
use yard_core::launch::Export;
use yard_proto::v1;
use yard_runtime::backoff::Backoff;
use yard_runtime::shutdown::CancellationToken;

/// Between two looks while all is well, and the first after a change.
const LOOK_EVERY: Duration = Duration::from_secs(10);
const LOOK_FIRST: Duration = Duration::from_millis(50);
/// Between two looks whether a process lives that another agent has started.
const LOOK_FOUND: Duration = Duration::from_millis(500);
/// While nothing is served, somebody says so if that changes.
const IDLE: Duration = Duration::from_secs(3_600);
/// How long a server may take to begin, before it is said that it does not.
const START_MAX: Duration = Duration::from_secs(5);
/// Between two starts of a server that ends again and again, in milliseconds.
const AGAIN_MS: (u64, u64) = (500, 60_000);
/// How often it is asked again for what it does not take: a disk may have come.
const RELOAD_EVERY: Duration = Duration::from_secs(30);
/// With less room than that, nothing can be written.
const ROOM_MIN: u64 = 16 << 20;

/// What is served, and to whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) exports: Vec<Export>,
    /// Addresses and networks.
    pub(crate) clients: Vec<String>,
}

/// What others have to do with it.
#[derive(Debug)]
pub(crate) struct FileServer {
    /// None: nobody has said so since the agent began.
    pub(crate) wanted: watch::Sender<Option<Wanted>>,
    pub(crate) told: watch::Receiver<Vec<v1::ServedDirectory>>,
}

impl FileServer {
    /// Whether this node is to serve a directory.
    pub(crate) fn serves(&self, directory: &str) -> bool {
        let wanted = self.wanted.borrow();
        let mut exports = wanted.iter().flat_map(|wanted| &wanted.exports);
        exports.any(|export| *export.directory == *directory)
    }

    /// Whether it is to serve any, or has not heard yet.
    pub(crate) fn may_serve(&self) -> bool {
        self.wanted.borrow().as_ref().is_none_or(|wanted| !wanted.exports.is_empty())
    }

    /// Whether it serves any, or has served some and has not received its exports since the start.
    pub(crate) fn may_have_data(&self, paths: &Paths) -> bool {
        match &*self.wanted.borrow() {
            Some(wanted) => !wanted.exports.is_empty(),
            None => !Server::new(paths, Support::none()).settings().is_empty(),
        }
    }

    /// Checks a directory for who uses it beside the server: what is below a disk that is not
    /// mounted is no volume.
    ///
    /// # Errors
    /// For people: that it is served, and another one now.
    pub(crate) async fn check(&self, directory: &str, own: &Path) -> Result<(), String> {
        match self.serves(directory) {
            true => directory::check_soon(Path::new(directory), own).await.map(drop),
            false => Ok(()),
        }
    }
}

/// Bytes of a disk, and how many of them are free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Room {
    bytes: u64,
    free: u64,
}

/// Where the server of a node listens: behind the port of its agent. 0: nowhere, since all nodes
/// are on this machine.
fn port_of(peer_port: &Result<u16, String>) -> Result<u16, String> {
    match peer_port {
        Ok(0) => Ok(0),
        Ok(port) => port.checked_add(1).ok_or_else(|| {
            format!("the file server needs the port after {port}, which does not exist")
        }),
        Err(why) => Err(format!("the agent does not listen for other nodes: {why}")),
    }
}

/// Whether the node can serve directories to the others.
pub(crate) fn ability(peer_port: &Result<u16, String>) -> Capability {
    let found = match find_program() {
        _ if !geteuid().is_root() => Err("the agent must run as root to serve files".into()),
        Ok(_) => port_of(peer_port),
        Err(lacks) => Err(lacks.into()),
    };
    let port = found.as_ref().ok().filter(|port| **port > 0);
    Capability {
        name: capability::SERVE.into(),
        found: port.map(u16::to_string).unwrap_or_default().into(),
        lacks: found.err().map(Into::into),
    }
}

/// What is not served that should be, as conditions of the node.
pub(crate) fn conditions(
    served: &[v1::ServedDirectory],
) -> impl Iterator<Item = v1::HealthCondition> {
    let kind = ConditionKind::Volume;
    let away = served.iter().filter(|one| !one.problem.is_empty() && !one.starts);
    away.map(move |one| v1::HealthCondition {
        kind: v1::ConditionKind::from(kind).into(),
        bars: v1::Bars::from(kind.bars()).into(),
        since_wall_ms: one.since_wall_ms,
        why: format!("{} is not served to other nodes: {}", one.directory, one.problem),
        ..v1::HealthCondition::default()
    })
}

/// What keeps the server.
pub(crate) struct Keeper {
    server: Server,
    /// Where the agent has its files.
    own: PathBuf,
    port: u16,
    /// Why there is no port for it.
    lacks: Option<String>,
    client: Client,
    wanted: watch::Receiver<Option<Wanted>>,
    told: watch::Sender<Vec<v1::ServedDirectory>>,
    /// What it was to serve last, and since when.
    exports: Vec<Export>,
    since: Instant,
    running: Running,
    /// Why it ended last.
    ended: Option<String>,
    backoff: Backoff,
    /// When it may be started again, and when it read its settings last.
    next: Instant,
    reloaded: Instant,
    /// Whether there is something to serve until then.
    waits: bool,
}

/// The process of the server, as this agent knows it.
enum Running {
    No,
    /// This agent has started it.
    Child(Child),
    /// One before has, and this is when it began.
    Found(i32, u64),
}

impl Running {
    /// Waits until it has ended; for ever if there is none.
    async fn end(&mut self) {
        match self {
            Running::No => std::future::pending().await,
            Running::Child(child) => drop(child.wait().await),
            Running::Found(pid, started) => {
                while process::is_still(*pid, *started) {
                    sleep(LOOK_FOUND).await;
                }
            }
        }
    }
}

/// What is known of an export.
enum ExportState {
    Served(Room),
    /// Its directory is there, and the server is to serve it.
    Due(Absence),
    /// It cannot be served.
    Unfit(String),
}

impl Keeper {
    pub(crate) fn new(
        paths: &Paths,
        cgroups: Support,
        peer_port: &Result<u16, String>,
        wanted: watch::Receiver<Option<Wanted>>,
        told: watch::Sender<Vec<v1::ServedDirectory>>,
    ) -> Keeper {
        let (port, now) = (port_of(peer_port), Instant::now());
        let number = port.as_ref().copied().unwrap_or(0);
        Keeper {
            server: Server::new(paths, cgroups),
            own: paths.root().into(),
            port: number,
            lacks: port.err(),
            client: Client::new(number),
            wanted,
            told,
            exports: Vec::new(),
            since: now,
            running: Running::No,
            ended: None,
            backoff: Backoff::new(AGAIN_MS.0, AGAIN_MS.1),
            next: now,
            reloaded: now,
            waits: false,
        }
    }

    /// Keeps it until it is stopped. The server goes on.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut pause = LOOK_FIRST;
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            pause = match wanted {
                None => IDLE,
                Some(wanted) if wanted.exports.is_empty() => {
                    self.end().await;
                    IDLE
                }
                Some(wanted) => match self.tend(&wanted).await {
                    true => LOOK_EVERY,
                    false if pause < LOOK_EVERY => 2 * pause,
                    false => LOOK_FIRST,
                },
            };
            // One that has ended is started as soon as it may be.
            let until = Instant::now() + pause;
            let until = if self.waits { until.min(self.next) } else { until };
            tokio::select! {
                () = stop.cancelled() => return,
                changed = self.wanted.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    pause = LOOK_FIRST;
                }
                () = self.running.end() => {
                    self.fail(why_it_ended(&self.server.said(), self.port));
                    pause = LOOK_FIRST;
                }
                () = sleep_until(until) => {}
            }
        }
    }

    /// The server has ended, or does not begin.
    fn fail(&mut self, why: String) {
        tracing::warn!(why, "the file server is not running");
        if self.next.elapsed() > LOOK_EVERY {
            self.backoff.reset();
        }
        (self.running, self.ended, self.waits) = (Running::No, Some(why), true);
        self.next = Instant::now() + self.backoff.next(rand::random());
    }

    /// Nothing is served any more.
    async fn end(&mut self) {
        self.end_server().await;
        (self.ended, self.exports, self.waits) = (None, Vec::new(), false);
        self.publish(Vec::new());
    }

    async fn end_server(&mut self) {
        self.server.end().await;
        if let Running::Child(child) = &mut self.running {
            // One that has only begun holds no lock yet. It is gone already, as a rule.
            let _ = child.start_kill();
            let _ = child.wait().await;
        }
        self.running = Running::No;
    }

    /// Brings the server to what is wanted, and tells how it is. Whether nothing is to be done
    /// soon.
    async fn tend(&mut self, wanted: &Wanted) -> bool {
        if self.exports != wanted.exports {
            (self.exports, self.since) = (wanted.exports.clone(), Instant::now());
        }
        let pid = self.server.find();
        if let (Running::No, Some(pid)) = (&self.running, pid) {
            let started = process::stat(pid).map_or(0, |found| found.started);
            (self.running, self.ended) = (Running::Found(pid, started), None);
        }
        let mut found = Vec::new();
        for export in &wanted.exports {
            found.push(self.check_export(export, pid.is_some()).await);
        }
        if self.port > 0
            && let Err(error) = self.serve(wanted, &found, pid).await
        {
            self.fail(error.to_string());
        }
        let told = wanted.exports.iter().zip(&found);
        let told: Vec<_> = told.map(|(export, found)| self.describe(export, found)).collect();
        let is_settled = told.iter().all(|one| !one.starts);
        self.publish(told);
        is_settled
    }

    /// What is served stays, whatever becomes of its directory: only what begins is looked at.
    async fn check_export(&mut self, export: &Export, is_running: bool) -> ExportState {
        if let Some(why) = &self.lacks {
            return ExportState::Unfit(why.clone());
        }
        let absence = match is_running {
            true => match self.client.ask(&export.name).await {
                Ok(room) => return ExportState::Served(room),
                Err(absence) => absence,
            },
            false => Absence::Silent,
        };
        let directory = Path::new(&*export.directory);
        match directory::check_soon(directory, &self.own).await {
            // All nodes are on this machine.
            Ok(room) if self.port == 0 => ExportState::Served(room),
            Ok(_) => ExportState::Due(absence),
            Err(why) => ExportState::Unfit(why),
        }
    }

    /// Has a server serve what can be served.
    async fn serve(
        &mut self,
        wanted: &Wanted,
        found: &[ExportState],
        pid: Option<i32>,
    ) -> std::io::Result<()> {
        let before = self.server.settings();
        if pid.is_some() && !before.contains(&config::port(self.port)) {
            // No server changes its port.
            self.end_server().await;
        }
        let pid = pid.filter(|_| !matches!(self.running, Running::No));
        // While it runs, it loses nothing by a look: clients would lose what they have open.
        let stays = |export: &Export| pid.is_some() && before.contains(&config::name(&export.name));
        let fit = wanted.exports.iter().zip(found);
        let fit = fit.filter(|(one, found)| !matches!(found, ExportState::Unfit(_)) || stays(one));
        let fit: Vec<&Export> = fit.map(|(export, _)| export).collect();
        let settings = config::settings(&fit, &wanted.clients, self.server.home(), self.port);
        let is_new = self.server.set(&settings)?;
        self.server.shorten_log();
        let now = Instant::now();
        // What it did not take may be another file system by now.
        let is_missed = found.iter().any(|one| matches!(one, ExportState::Due(Absence::Unknown)));
        let is_due = is_missed && self.reloaded + RELOAD_EVERY < now;
        match pid {
            Some(pid) if is_new || is_due => {
                self.server.reload(pid);
                self.reloaded = now;
            }
            None if !fit.is_empty() && matches!(self.running, Running::No) && self.next <= now => {
                self.running = Running::Child(self.server.start().await?);
                (self.ended, self.since, self.reloaded, self.next) = (None, now, now, now);
                tracing::info!(port = self.port, "file server started");
            }
            Some(_) | None => {}
        }
        self.waits = !fit.is_empty() && matches!(self.running, Running::No);
        Ok(())
    }

    fn describe(&self, export: &Export, found: &ExportState) -> v1::ServedDirectory {
        let starts = matches!(found, ExportState::Due(_))
            && self.ended.is_none()
            && self.since.elapsed() < START_MAX;
        let (problem, room) = match found {
            ExportState::Served(room)
                if room.bytes > 0 && room.free < ROOM_MIN && !export.read_only =>
            {
                ("its disk is full".to_string(), *room)
            }
            ExportState::Served(room) => (String::new(), *room),
            ExportState::Unfit(why) => (why.clone(), Room::default()),
            ExportState::Due(absence) => {
                let why = match (&self.ended, absence) {
                    (Some(why), _) => why.clone(),
                    _ if starts => "the export is starting".into(),
                    (None, Absence::Silent) => "the NFS server does not respond".into(),
                    (None, Absence::Unknown) => {
                        why_it_is_not_there(&self.server.said(), &export.directory)
                    }
                };
                (why, Room::default())
            }
        };
        v1::ServedDirectory {
            name: export.name.to_string(),
            directory: export.directory.to_string(),
            problem,
            starts,
            since_wall_ms: wall_ms(),
            bytes: room.bytes,
            free_bytes: room.free,
        }
    }

    /// Tells how it is, if that is news.
    fn publish(&self, mut all: Vec<v1::ServedDirectory>) {
        self.told.send_if_modified(|told| {
            for one in &mut all {
                let before = told.iter().find(|old| old.name == one.name);
                if let Some(before) = before.filter(|old| old.problem == one.problem) {
                    one.since_wall_ms = before.since_wall_ms;
                }
            }
            let is_news = *told != all;
            *told = all;
            is_news
        });
    }
}
