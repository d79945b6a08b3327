//! Periodically probes the mounted volumes.
//!
//! Each probe is a separate process, and a volume has at most one at a time. A hung probe is
//! awaited, since its result is the first sign that the server responds again. `server` interprets
//! the results, and `report` reports them.
//!
//! A volume is unmounted when its last job finishes. If its server was unresponsive then, the
//! watcher keeps mounting it briefly, so that jobs return to the node only once the server
//! responds.

use super::keys::{self, KeyedMount};
use super::notices::{self, Notices};
use super::report::{Uses, VolumeStatus, facts, truncate_report};
use super::server::{ProbeOutcome, Server};
use crate::cluster::Cluster;
use crate::driver::{self, AssignmentStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, fs};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use yard_agent_base::paths::{Paths, from_tag, tag};
use yard_agent_sys::wall_ms;
use yard_agent_volumes::mounts::{
    Capacity, Failure, HelperRequest, MOUNT_TIMEOUT, Operation, PROBE_TIMEOUT, Rotation, SPEC_FILE,
    UNRESPONSIVE, client_errors, mount, release, run_helper_with, table,
};
use yard_agent_volumes::proxy::Proxy;
use yard_common::format_duration;
use yard_core::agent::AssignmentId;
use yard_core::launch::MountSpec;
use yard_runtime::shutdown::CancellationToken;

/// The interval between probes of a healthy volume.
const HEALTHY_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between probes of an unhealthy volume.
const UNHEALTHY_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between requests for the current secrets of mounted volumes.
const KEY_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long an unresponsive volume is still probed after its last job.
const UNUSED_RETRY_PERIOD: Duration = Duration::from_secs(3_600);
/// The interval between scans of the volumes directory.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// With many volumes, intervals grow to this duration times their number.
const INTERVAL_PER_VOLUME: Duration = Duration::from_millis(200);
/// The limit on concurrent probes that do not hang, and separately on hung probes per server.
const CONCURRENT_PROBES_MAX: usize = 8;
/// A probe is killed after this long, and restarted once it has exited: a process that waits on an
/// old connection does not notice a new one.
const PROBE_KILL_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an NFS server must be unresponsive before a killed job's mount is aborted. A server
/// that fails over returns sooner, and still receives the last writes.
const NFS_ABORT_DELAY: Duration = Duration::from_secs(300);
/// The name under which the watcher uses a volume. It collides with no assignment's tag.
const WATCHER_USER: &str = "watcher";

/// The last mount request for a volume. It contains credentials, so it is never written to disk.
struct LastMount {
    order: HelperRequest,
    since: Instant,
    /// Whether the first mount has succeeded or timed out.
    is_done: bool,
    /// Whether the mount timed out, and the watcher has not processed that yet.
    timed_out: bool,
}

/// The volume state that the watcher shares with the tasks that mount volumes.
pub(crate) struct Volumes {
    /// Keyed by the volume's directory.
    last_mounts: Mutex<BTreeMap<String, LastMount>>,
    /// The published status of each volume.
    seen: watch::Sender<Vec<VolumeStatus>>,
    proxy: Proxy,
}

impl fmt::Debug for Volumes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Volumes").field("seen", &self.seen).finish_non_exhaustive()
    }
}

impl Volumes {
    pub(crate) fn new(seen: watch::Sender<Vec<VolumeStatus>>, proxy: Proxy) -> Volumes {
        let proxy = proxy.or_environment(|name| std::env::var(name).ok());
        Volumes { last_mounts: Mutex::default(), seen, proxy }
    }

    fn last_mounts(&self) -> MutexGuard<'_, BTreeMap<String, LastMount>> {
        // No code panics while it holds the lock.
        self.last_mounts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Mounts a volume for an assignment, unless it is already mounted.
    ///
    /// # Errors
    /// The mount client's error, and how to fix it.
    pub(crate) async fn mount(&self, program: &Path, order: &HelperRequest) -> Result<(), Failure> {
        let mut order = order.clone();
        if let Operation::Mount(request) = &mut order.task {
            request.proxy = Some(self.proxy.clone());
        }
        let since = Instant::now();
        {
            let mut last_mounts = self.last_mounts();
            let before = last_mounts.get(&order.directory);
            let (is_done, timed_out) = before
                .map_or((false, false), |last_mount| (last_mount.is_done, last_mount.timed_out));
            let last_mount = LastMount { order: order.clone(), since, is_done, timed_out };
            last_mounts.insert(order.directory.clone(), last_mount);
        }
        let mounted = mount(program, &order).await;
        if !matches!(mounted, Some(Err(_)))
            && let Some(last_mount) = self.last_mounts().get_mut(&order.directory)
        {
            last_mount.is_done = true;
            last_mount.timed_out = mounted.is_none();
        }
        let timeout_error = || {
            Err(format!("no answer within {}", format_duration(MOUNT_TIMEOUT.as_millis())).into())
        };
        mounted.unwrap_or_else(timeout_error)
    }

    /// Whether the server of a volume is unresponsive.
    pub(crate) fn is_unresponsive(&self, directory: &str) -> bool {
        self.seen
            .borrow()
            .iter()
            .any(|volume| volume.directory == directory && volume.is_unresponsive)
    }
}

/// A watched volume.
struct Volume {
    spec: MountSpec,
    uses: Uses,
    server: Server,
    /// When the server's state last changed.
    since_wall_ms: u64,
    /// When the next probe is due; during a probe, when that probe times out.
    due: Instant,
    is_probing: bool,
    /// Since when no assignment has used the volume.
    unused_since: Option<Instant>,
    notices: Notices,
}

/// The parts of the agent that the watcher uses.
pub(crate) struct Context {
    /// The node's name.
    pub(crate) name: String,
    pub(crate) paths: Paths,
    /// The `yard` executable.
    pub(crate) program: PathBuf,
    pub(crate) driver: Arc<driver::Handle>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) cluster: Arc<Cluster>,
}

/// The task that probes volumes, refreshes their keys, and publishes their status.
pub(crate) struct Watcher {
    context: Context,
    volumes: BTreeMap<String, Volume>,
    probes: JoinSet<(String, ProbeOutcome)>,
    /// The mounts that were aborted to unblock a killed assignment.
    aborted: BTreeSet<(String, AssignmentId)>,
    /// The running aborts.
    abort_tasks: JoinSet<()>,
    /// The running key refresh, if there is one, and when the next one is due.
    refresh: JoinSet<Vec<(String, Rotation)>>,
    refresh_due: Instant,
}

impl Watcher {
    pub(crate) fn new(context: Context) -> Watcher {
        Watcher {
            context,
            volumes: BTreeMap::new(),
            probes: JoinSet::new(),
            aborted: BTreeSet::new(),
            abort_tasks: JoinSet::new(),
            refresh: JoinSet::new(),
            refresh_due: Instant::now(),
        }
    }

    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut scans = interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = scans.tick() => self.scan(),
                Some(Ok(finished)) = self.probes.join_next(), if !self.probes.is_empty() => {
                    let (directory, outcome) = finished;
                    let count = u32::try_from(self.volumes.len()).unwrap_or(u32::MAX);
                    let interval_min = INTERVAL_PER_VOLUME.saturating_mul(count);
                    let is_first_mount = self.is_first_mount(&directory);
                    if let Some(volume) = self.volumes.get_mut(&directory) {
                        volume.uses = uses_of(Path::new(&directory));
                        volume.on_probe_result(outcome, is_first_mount, interval_min);
                    }
                }
                Some(_) = self.abort_tasks.join_next(), if !self.abort_tasks.is_empty() => {}
                Some(outcomes) = self.refresh.join_next(), if !self.refresh.is_empty() => {
                    self.record_keys(outcomes.unwrap_or_default());
                }
            }
            self.start_due_probes();
            self.refresh_keys();
            if self.volumes.is_empty() && self.context.volumes.seen.borrow().is_empty() {
                continue;
            }
            // If the driver has stopped, the task that awaits it reports that.
            let Ok((_, assignments)) = self.context.driver.statuses().await else { continue };
            self.abort_mounts_of_killed_jobs(&assignments);
            self.notify_jobs(&assignments);
            self.publish(&assignments);
        }
    }

    /// Whether a volume's first mount is still in progress. The mounting task reports its own
    /// timeout.
    fn is_first_mount(&self, directory: &str) -> bool {
        self.context
            .volumes
            .last_mounts()
            .get(directory)
            .is_some_and(|last_mount| !last_mount.is_done)
    }

    /// Updates the set of watched volumes from the volumes directory.
    fn scan(&mut self) {
        let mut on_disk = read_volumes(&self.context.paths.volumes());
        let mut last_mounts = self.context.volumes.last_mounts();
        for (directory, last_mount) in
            last_mounts.iter_mut().filter(|(_, last_mount)| last_mount.timed_out)
        {
            last_mount.timed_out = false;
            let Operation::Mount(request) = &last_mount.order.task else { continue };
            let new_volume = || Volume::new(request.spec.clone(), Vec::new());
            let volume = self.volumes.entry(directory.clone()).or_insert_with(new_volume);
            volume.record(ProbeOutcome::NoResponse, last_mount.since);
        }
        self.volumes.retain(|directory, volume| {
            let entry = on_disk.remove(directory);
            volume.uses = entry.map_or_else(Vec::new, |(_, uses)| uses);
            if !volume.uses.is_empty() {
                volume.unused_since = None;
                return true;
            }
            let unused_since = volume.unused_since.get_or_insert_with(Instant::now);
            let keep = volume.is_probing && volume.server.problem().is_none()
                || volume.server.is_unresponsive()
                    && last_mounts.contains_key(directory)
                    && unused_since.elapsed() < UNUSED_RETRY_PERIOD;
            if !keep {
                last_mounts.remove(directory);
            }
            keep
        });
        let added = on_disk.into_iter().filter(|(_, (_, uses))| !uses.is_empty());
        self.volumes
            .extend(added.map(|(directory, (spec, uses))| (directory, Volume::new(spec, uses))));
        let volumes = &self.volumes;
        // Keep recent requests, whose volumes may not have been scanned yet, and drop the others.
        let is_recent = |last_mount: &LastMount| last_mount.since.elapsed() < 2 * MOUNT_TIMEOUT;
        last_mounts.retain(|directory, last_mount| {
            volumes.contains_key(directory) || is_recent(last_mount)
        });
        self.aborted.retain(|(directory, _)| volumes.contains_key(directory));
    }

    /// Starts the probes that are due, and handles those that have timed out.
    fn start_due_probes(&mut self) {
        let now = Instant::now();
        let mut active_probes = 0;
        let mut hung_probes = BTreeMap::<Option<Box<str>>, usize>::new();
        for volume in self.volumes.values().filter(|volume| volume.is_probing) {
            if volume.server.is_unresponsive() {
                *hung_probes.entry(volume.spec.answers.clone()).or_default() += 1;
            } else {
                active_probes += 1;
            }
        }
        let last_mounts = self.context.volumes.last_mounts();
        for (directory, volume) in self.volumes.iter_mut().filter(|(_, volume)| volume.due <= now) {
            let last_mount = last_mounts.get(directory);
            if volume.is_probing {
                volume.on_probe_timeout(last_mount.is_some_and(|last_mount| !last_mount.is_done));
                continue;
            }
            let too_many_hung = hung_probes
                .get(&volume.spec.answers)
                .is_some_and(|count| *count >= CONCURRENT_PROBES_MAX);
            if active_probes >= CONCURRENT_PROBES_MAX || too_many_hung {
                continue;
            }
            active_probes += 1;
            volume.is_probing = true;
            volume.due = now + PROBE_TIMEOUT;
            let program = self.context.program.clone();
            let directory = directory.clone();
            let order = last_mount.map(|last_mount| last_mount.order.clone());
            match order.filter(|_| volume.uses.is_empty()) {
                None => self.probes.spawn(async move {
                    let outcome = probe(&program, &directory).await;
                    (directory, outcome)
                }),
                Some(order) => self.probes.spawn(async move {
                    let outcome = probe_by_mounting(&program, order).await;
                    (directory, outcome)
                }),
            };
        }
    }

    /// Starts a refresh of the keys of all mounts, if one is due.
    fn refresh_keys(&mut self) {
        let now = Instant::now();
        if now < self.refresh_due || !self.refresh.is_empty() {
            return;
        }
        let keyed = self.volumes.iter().filter_map(|(directory, volume)| {
            let secret = volume.spec.secret.clone()?;
            let user = volume.uses.first()?.0;
            Some(KeyedMount { directory: directory.clone(), secret, user })
        });
        let mounts: Vec<KeyedMount> = keyed.collect();
        let interval_min =
            INTERVAL_PER_VOLUME.saturating_mul(u32::try_from(mounts.len()).unwrap_or(u32::MAX));
        self.refresh_due = now + KEY_REFRESH_INTERVAL.max(interval_min);
        if !mounts.is_empty() {
            let cluster = self.context.cluster.clone();
            let program = self.context.program.clone();
            self.refresh.spawn(async move { keys::refresh(&cluster, &program, mounts).await });
        }
    }

    fn record_keys(&mut self, outcomes: Vec<(String, Rotation)>) {
        for (directory, rotation) in outcomes {
            let Some(volume) = self.volumes.get_mut(&directory) else { continue };
            let users = volume.uses.iter().map(|(id, _)| *id).collect();
            if volume.notices.record(rotation, users) && volume.server.problem().is_none() {
                volume.since_wall_ms = wall_ms();
            }
        }
    }

    /// Writes new faults and key changes to the logs of the jobs that they affect.
    fn notify_jobs(&mut self, assignments: &[AssignmentStatus]) {
        for (directory, volume) in &mut self.volumes {
            let Volume { spec, uses, server, notices, .. } = volume;
            notices.retain(|id| uses.iter().any(|(user, _)| *user == id));
            // Calls to a server that does not respond block, and may still succeed.
            let fault = server.problem().filter(|_| !server.is_unresponsive());
            for (id, target) in uses.iter() {
                // A job that has exited may still be waiting for its uploads.
                let assignment = assignments
                    .iter()
                    .find(|assignment| assignment.id == *id && assignment.started > 0);
                let Some(assignment) = assignment else { continue };
                let errors =
                    if spec.read_only { Vec::new() } else { client_errors(directory, &tag(*id)) };
                for message in notices.take(*id, fault, &errors) {
                    notices::write(&self.context.paths, assignment, target, &message);
                }
            }
        }
    }

    /// Aborts the mounts on which killed jobs are stuck. A process that waits for a server may
    /// ignore SIGKILL: always with FUSE, and with NFS while its last writes are in flight. A mount
    /// that other jobs use is left alone, since the server may return and receive their writes.
    fn abort_mounts_of_killed_jobs(&mut self, assignments: &[AssignmentStatus]) {
        let now = Instant::now();
        for (directory, volume) in &self.volumes {
            // A client may retry a throttled read for a minute, and aborting a read loses nothing.
            let read_only = volume.spec.read_only.then_some(Duration::ZERO);
            let Some(unresponsive_for) = volume.server.unresponsive_for(now).or(read_only) else {
                continue;
            };
            for (id, _) in &volume.uses {
                let is_stuck = assignments
                    .iter()
                    .any(|assignment| assignment.id == *id && is_stuck_stopping(assignment));
                if !is_stuck
                    || self.aborted.contains(&(directory.clone(), *id))
                    || !can_abort_mount(directory, unresponsive_for)
                {
                    continue;
                }
                self.aborted.insert((directory.clone(), *id));
                let program = self.context.program.clone();
                let directory = directory.clone();
                let user = tag(*id);
                self.abort_tasks
                    .spawn(async move { release(&program, &directory, &user, true).await });
            }
        }
    }

    /// Publishes the status of all volumes, if it has changed.
    fn publish(&self, assignments: &[AssignmentStatus]) {
        let job_of = |id: AssignmentId| {
            assignments
                .iter()
                .find(|assignment| assignment.id == id)
                .map_or(0, |assignment| assignment.job.0)
        };
        let status = |(directory, volume): (&String, &Volume)| {
            volume.status(directory, &self.context.name, job_of)
        };
        let mut statuses: Vec<VolumeStatus> = self.volumes.iter().map(status).collect();
        truncate_report(&mut statuses);
        self.context.volumes.seen.send_if_modified(|published| {
            let changed = *published != statuses;
            *published = statuses;
            changed
        });
    }
}

impl Volume {
    fn new(spec: MountSpec, uses: Uses) -> Volume {
        Volume {
            spec,
            uses,
            server: Server::new(),
            since_wall_ms: wall_ms(),
            due: Instant::now() + SCAN_INTERVAL,
            is_probing: false,
            unused_since: None,
            notices: Notices::default(),
        }
    }

    /// Records a finished probe, and schedules the next. Failures during the first mount are
    /// ignored.
    fn on_probe_result(
        &mut self,
        outcome: ProbeOutcome,
        is_first_mount: bool,
        interval_min: Duration,
    ) {
        self.is_probing = false;
        let is_healthy = matches!(outcome, ProbeOutcome::Responsive(_) | ProbeOutcome::NotMounted);
        let probe_interval =
            if is_healthy { HEALTHY_PROBE_INTERVAL } else { UNHEALTHY_PROBE_INTERVAL };
        let now = Instant::now();
        if !is_first_mount || is_healthy {
            self.record(outcome, now);
        }
        self.due = now + probe_interval.max(interval_min);
    }

    /// Marks the server unresponsive because a probe timed out, except during the first mount.
    fn on_probe_timeout(&mut self, is_first_mount: bool) {
        let now = Instant::now();
        if is_first_mount {
            self.due = now + SCAN_INTERVAL;
            return;
        }
        self.record(ProbeOutcome::NoResponse, now);
        self.due = now + 2 * PROBE_KILL_TIMEOUT;
    }

    fn record(&mut self, outcome: ProbeOutcome, now: Instant) {
        if self.server.record(outcome, !self.uses.is_empty(), now) {
            self.since_wall_ms = wall_ms();
        }
    }

    fn status(
        &self,
        directory: &str,
        node: &str,
        job_of: impl Fn(AssignmentId) -> u64,
    ) -> VolumeStatus {
        let mut facts =
            facts(&self.spec, &self.uses, &self.server, self.since_wall_ms, node, job_of);
        if let Some(problem) = self.notices.problem().filter(|_| facts.problem.is_empty()) {
            facts.problem = problem.into();
        }
        VolumeStatus {
            facts,
            directory: directory.into(),
            capability: self.spec.answers.clone(),
            is_unresponsive: self.server.is_unresponsive(),
            blocks_jobs: self.server.blocks_jobs(Instant::now()),
        }
    }
}

/// Whether an assignment is stopping, and its killed processes do not exit. A process that one task
/// of a chain left behind says nothing about the next task.
fn is_stuck_stopping(assignment: &AssignmentStatus) -> bool {
    assignment.is_stopping && assignment.stuck.is_some()
}

/// Whether a killed job's mount may be aborted after the server was unresponsive for this long.
fn can_abort_mount(directory: &str, unresponsive_for: Duration) -> bool {
    let mount_point = Path::new(directory).join("at");
    let Some(entry) = table::find(&mount_point).ok().flatten() else { return false };
    // If in doubt, assume that another mount shares the connection.
    let is_shared = table::is_shared(&entry, &mount_point).unwrap_or(true);
    may_abort(&entry.kind, unresponsive_for, is_shared)
}

/// Decides by file system type. For other types, an abort would not wake the waiting processes.
fn may_abort(kind: &str, unresponsive_for: Duration, is_shared: bool) -> bool {
    // Each FUSE mount has its own connection.
    kind.starts_with("fuse")
        || kind.starts_with("nfs") && unresponsive_for >= NFS_ABORT_DELAY && !is_shared
}

/// Reads the agent's volumes and their users from disk, without accessing any mount.
fn read_volumes(base: &Path) -> BTreeMap<String, (MountSpec, Uses)> {
    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    let read = |directory: &Path| {
        let spec = minicbor::decode(&fs::read(directory.join(SPEC_FILE)).ok()?).ok()?;
        Some((spec, uses_of(directory)))
    };
    let volumes = entries(base).filter_map(|entry| {
        let directory = entry.path();
        Some((directory.to_string_lossy().into_owned(), read(&directory)?))
    });
    volumes.collect()
}

/// The current users of a volume. A user's record is removed before the volume is unmounted.
fn uses_of(directory: &Path) -> Uses {
    let entries = fs::read_dir(directory.join("uses")).into_iter().flatten().flatten();
    let uses = entries.filter_map(|entry| {
        let id = from_tag(entry.file_name().to_str()?)?;
        Some((id, fs::read_to_string(entry.path()).unwrap_or_default()))
    });
    uses.collect()
}

/// Probes a volume's server, and waits until the probe process exits.
async fn probe(program: &Path, directory: &str) -> ProbeOutcome {
    let order =
        HelperRequest { directory: directory.into(), user: String::new(), task: Operation::Probe };
    match run_helper_with(program, &order, PROBE_KILL_TIMEOUT, true).await {
        Some(Ok(Some(capacity))) => ProbeOutcome::Responsive(capacity),
        Some(Ok(None)) => ProbeOutcome::NotMounted,
        Some(Err(Failure { why, .. })) if why != UNRESPONSIVE => ProbeOutcome::Problem(why),
        Some(Err(_)) | None => ProbeOutcome::NoResponse,
    }
}

/// Probes an unused volume by mounting it, and then releases it.
async fn probe_by_mounting(program: &Path, order: HelperRequest) -> ProbeOutcome {
    let order = HelperRequest { user: WATCHER_USER.into(), ..order };
    let outcome = match mount(program, &order).await {
        Some(Ok(())) => match probe(program, &order.directory).await {
            ProbeOutcome::Problem(_) => ProbeOutcome::Responsive(Capacity::default()),
            outcome => outcome,
        },
        // The server responds. The next job gets the error, or succeeds with another secret.
        Some(Err(failure)) if failure.is_job_fault => ProbeOutcome::Responsive(Capacity::default()),
        Some(Err(_)) | None => ProbeOutcome::NoResponse,
    };
    release(program, &order.directory, WATCHER_USER, outcome == ProbeOutcome::NoResponse).await;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AllocationId, JobId};
    use yard_common::state::AssignmentState;

    const ID: AssignmentId = AssignmentId { allocation: AllocationId(57), group: 0 };

    fn volume() -> Volume {
        let spec = MountSpec {
            kind: "nfs".into(),
            source: "nas:/a".into(),
            options: Vec::new(),
            secret: None,
            target: "/data".into(),
            sub: None,
            read_only: false,
            answers: None,
            public: false,
        };
        Volume::new(spec, vec![(ID, "/data".into())])
    }

    #[test]
    fn a_volume_is_healthy_during_its_first_mount() {
        let mut volume = volume();
        volume.on_probe_result(ProbeOutcome::NotMounted, true, INTERVAL_PER_VOLUME);
        volume.on_probe_timeout(true);
        volume.on_probe_result(
            ProbeOutcome::Problem("has lost its client".into()),
            true,
            INTERVAL_PER_VOLUME,
        );
        volume.on_probe_result(ProbeOutcome::NotMounted, false, INTERVAL_PER_VOLUME);
        assert_eq!(volume.server.problem(), None);
        volume.on_probe_timeout(false);
        assert_eq!(volume.server.problem(), Some(UNRESPONSIVE));
    }

    #[test]
    fn an_nfs_mount_is_aborted_only_after_a_delay() {
        let soon = Duration::from_secs(299);
        let late = Duration::from_secs(300);
        assert!(may_abort("fuse.sshfs", Duration::ZERO, true));
        assert!(may_abort("nfs", late, false) && may_abort("nfs4", late, false));
        assert!(!may_abort("nfs4", soon, false) && !may_abort("nfs4", late, true));
        assert!(!may_abort("cifs", late, false));
    }

    #[test]
    fn only_a_stopping_assignment_loses_its_volume() {
        let assignment = |is_stopping, stuck: Option<&str>| AssignmentStatus {
            id: ID,
            job: JobId(8),
            state: AssignmentState::Running,
            started: 2,
            ended: 1,
            connected: true,
            is_stopping,
            is_stalled: false,
            stuck: stuck.map(String::from),
            preparing: None,
        };
        assert!(is_stuck_stopping(&assignment(true, Some("cat"))));
        assert!(!is_stuck_stopping(&assignment(true, None)));
        assert!(!is_stuck_stopping(&assignment(false, Some("left by the task before"))));
    }
}
