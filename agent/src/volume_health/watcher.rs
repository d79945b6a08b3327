//! Periodically probes the mounted volumes. Here, a *probe* checks whether a volume's server
//! responds.
//!
//! Each probe is a separate process, and a volume has at most one at a time. A hung probe is left
//! running for up to `PROBE_KILL_TIMEOUT`, since its result is the first sign that the server
//! responds again. The module `server` interprets the results, and `report` formats them for the
//! coordinators.
//!
//! A volume is unmounted when its last job finishes. If its server was unresponsive then, the
//! watcher probes it by mounting and releasing it, so that the node accepts jobs with that volume
//! again only once the server responds.

use super::job_messages::{self, JobMessageTracker};
use super::report::{VolumeStatus, VolumeUses, build_mount_details, truncate_report};
use super::secret_refresh::{self, MountWithSecret};
use super::server::{ProbeOutcome, VolumeServer};
use crate::cluster::Cluster;
use crate::driver::{self, AssignmentStatus};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use yard_agent_base::paths::{Paths, assignment_tag, parse_assignment_tag};
use yard_agent_sys::wall_ms;
use yard_agent_volumes::mounts::{
    CONSUMERS_DIR, Capacity, HelperRequest, MOUNT_POINT_DIR, MOUNT_TIMEOUT, MountFailure,
    PROBE_TIMEOUT, PROBLEM_UNRESPONSIVE, RotationOutcome, SPEC_FILE, VolumeOperation,
    client_errors, mount, mount_table, release_volume, run_helper_with_options,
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
const SECRET_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long a volume with an unresponsive server is still probed after its last job has finished.
const RECOVERY_WATCH_DURATION_MAX: Duration = Duration::from_secs(3_600);
/// The interval between scans of the volumes directory.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Limits the load from many volumes: the interval between probes of one volume, and between secret
/// refreshes, is at least this duration times the number of volumes.
const INTERVAL_MIN_PER_VOLUME: Duration = Duration::from_millis(200);
/// The limit on concurrent probes, not counting hung ones. It is also the limit on the hung probes
/// of each server.
const CONCURRENT_PROBES_MAX: usize = 8;
/// A probe is killed after this long, and restarted once it has exited: a process that waits on an
/// old connection does not notice a new one.
const PROBE_KILL_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an NFS server must be unresponsive before a killed job's mount is aborted (forcibly
/// unmounted). A failover takes less time, so the new server still receives the job's last writes.
const NFS_ABORT_DELAY: Duration = Duration::from_secs(300);
/// The consumer name under which the watcher mounts a volume to probe it. It cannot collide with an
/// assignment's tag.
const WATCHER_CONSUMER: &str = "watcher";

/// The last mount request for a volume. It contains the volume's secret, so the agent keeps it only
/// in memory.
struct LastMountRequest {
    request: HelperRequest,
    requested_at: Instant,
    /// Whether any request to mount this volume has succeeded or timed out. A request that returned
    /// an error does not count.
    has_succeeded_or_timed_out: bool,
    /// Whether the mount timed out, and the watcher has not processed that yet.
    has_unprocessed_timeout: bool,
}

/// Mounts volumes for the agent's Tokio tasks. It remembers their requests for the [`Watcher`], and
/// holds the statuses that the watcher publishes.
pub(crate) struct VolumeMounter {
    /// Keyed by the volume's directory.
    last_mounts: Mutex<BTreeMap<String, LastMountRequest>>,
    /// The published status of each volume.
    status_tx: watch::Sender<Vec<VolumeStatus>>,
    proxy: Proxy,
}

impl fmt::Debug for VolumeMounter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeMounter").field("status_tx", &self.status_tx).finish_non_exhaustive()
    }
}

impl VolumeMounter {
    pub(crate) fn new(status_tx: watch::Sender<Vec<VolumeStatus>>, proxy: Proxy) -> VolumeMounter {
        let proxy = proxy.or_environment(|name| std::env::var(name).ok());
        VolumeMounter { last_mounts: Mutex::default(), status_tx, proxy }
    }

    fn lock_last_mounts(&self) -> MutexGuard<'_, BTreeMap<String, LastMountRequest>> {
        self.last_mounts.lock()
    }

    /// Mounts a volume for an assignment, unless it is already mounted.
    ///
    /// # Errors
    /// If the mount fails or times out. The error includes the mount client's message, and a fix.
    pub(crate) async fn mount(
        &self,
        yard_executable: &Path,
        request: &HelperRequest,
    ) -> Result<(), MountFailure> {
        let mut request = request.clone();
        if let VolumeOperation::Mount(mount_request) = &mut request.operation {
            mount_request.proxy = Some(self.proxy.clone());
        }
        let requested_at = Instant::now();
        {
            let mut last_mounts = self.lock_last_mounts();
            let previous = last_mounts.get(&request.directory);
            let last_mount = LastMountRequest {
                request: request.clone(),
                requested_at,
                has_succeeded_or_timed_out: previous
                    .is_some_and(|previous| previous.has_succeeded_or_timed_out),
                has_unprocessed_timeout: previous
                    .is_some_and(|previous| previous.has_unprocessed_timeout),
            };
            last_mounts.insert(request.directory.clone(), last_mount);
        }
        // The result is `None` after a timeout.
        let mount_result = mount(yard_executable, &request).await;
        if !matches!(mount_result, Some(Err(_)))
            && let Some(last_mount) = self.lock_last_mounts().get_mut(&request.directory)
        {
            last_mount.has_succeeded_or_timed_out = true;
            last_mount.has_unprocessed_timeout = mount_result.is_none();
        }
        let timeout_error = || {
            Err(format!("no answer within {}", format_duration(MOUNT_TIMEOUT.as_millis())).into())
        };
        mount_result.unwrap_or_else(timeout_error)
    }

    /// Whether the server of a volume is unresponsive.
    pub(crate) fn is_unresponsive(&self, directory: &str) -> bool {
        self.status_tx
            .borrow()
            .iter()
            .any(|volume| volume.directory == directory && volume.is_unresponsive)
    }
}

/// A watched volume.
struct WatchedVolume {
    spec: MountSpec,
    /// The assignments that use the volume.
    uses: VolumeUses,
    server: VolumeServer,
    /// When the volume's problem last started or cleared.
    problem_changed_wall_ms: u64,
    /// When the next probe is due; during a probe, when that probe times out.
    next_action_at: Instant,
    is_probing: bool,
    /// Since when no assignment has used the volume.
    unused_since: Option<Instant>,
    job_messages: JobMessageTracker,
}

/// The parts of the agent that the watcher uses.
pub(crate) struct WatcherContext {
    pub(crate) node_name: String,
    pub(crate) paths: Paths,
    pub(crate) yard_executable: PathBuf,
    pub(crate) driver: Arc<driver::DriverHandle>,
    pub(crate) mounter: Arc<VolumeMounter>,
    pub(crate) cluster: Arc<Cluster>,
}

/// The Tokio task that probes volumes, refreshes their secrets, and publishes their status.
pub(crate) struct Watcher {
    context: WatcherContext,
    /// Keyed by the volume's directory.
    volumes: BTreeMap<String, WatchedVolume>,
    /// The running probes. Each returns its volume's directory with the outcome.
    probes: JoinSet<(String, ProbeOutcome)>,
    /// The directories of the mounts that were aborted, each with the killed assignment that was
    /// stuck on it.
    aborted_mounts: BTreeSet<(String, AssignmentId)>,
    abort_tasks: JoinSet<()>,
    /// The running secret refresh, if there is one. It returns the outcome for each volume's
    /// directory.
    secret_refresh_task: JoinSet<Vec<(String, RotationOutcome)>>,
    secret_refresh_due_at: Instant,
}

impl Watcher {
    pub(crate) fn new(context: WatcherContext) -> Watcher {
        Watcher {
            context,
            volumes: BTreeMap::new(),
            probes: JoinSet::new(),
            aborted_mounts: BTreeSet::new(),
            abort_tasks: JoinSet::new(),
            secret_refresh_task: JoinSet::new(),
            secret_refresh_due_at: Instant::now(),
        }
    }

    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut scan_timer = interval(SCAN_INTERVAL);
        scan_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = scan_timer.tick() => self.scan_volumes_directory(),
                Some(Ok(probe_result)) = self.probes.join_next(), if !self.probes.is_empty() => {
                    let (directory, outcome) = probe_result;
                    let volume_count = u32::try_from(self.volumes.len()).unwrap_or(u32::MAX);
                    let interval_min = INTERVAL_MIN_PER_VOLUME.saturating_mul(volume_count);
                    let is_first_mount = self.awaits_first_mount(&directory);
                    if let Some(volume) = self.volumes.get_mut(&directory) {
                        volume.uses = read_uses(Path::new(&directory));
                        volume.on_probe_result(outcome, is_first_mount, interval_min);
                    }
                }
                Some(_) = self.abort_tasks.join_next(), if !self.abort_tasks.is_empty() => {}
                Some(outcomes) = self.secret_refresh_task.join_next(),
                    if !self.secret_refresh_task.is_empty() =>
                {
                    self.record_secret_rotations(outcomes.unwrap_or_default());
                }
            }
            self.start_or_time_out_probes();
            self.start_secret_refresh_if_due();
            if self.volumes.is_empty() && self.context.mounter.status_tx.borrow().is_empty() {
                continue;
            }
            // The call fails if the driver has stopped, which the agent's supervisor reports.
            let Ok((_, assignments)) = self.context.driver.statuses().await else { continue };
            self.abort_mounts_of_killed_jobs(&assignments);
            self.notify_jobs(&assignments);
            self.publish_statuses(&assignments);
        }
    }

    /// Whether a mount of the volume was requested, but none has succeeded or timed out yet. Failed
    /// probes are ignored until then, because [`VolumeMounter::mount`] reports its own errors and
    /// timeouts.
    fn awaits_first_mount(&self, directory: &str) -> bool {
        self.context
            .mounter
            .lock_last_mounts()
            .get(directory)
            .is_some_and(|last_mount| !last_mount.has_succeeded_or_timed_out)
    }

    /// Updates the set of watched volumes from the volumes directory, and marks the server of each
    /// mount that has timed out as unresponsive.
    fn scan_volumes_directory(&mut self) {
        let mut volumes_on_disk = read_volumes(&self.context.paths.volume_mounts());
        let mut last_mounts = self.context.mounter.lock_last_mounts();
        for (directory, last_mount) in
            last_mounts.iter_mut().filter(|(_, last_mount)| last_mount.has_unprocessed_timeout)
        {
            last_mount.has_unprocessed_timeout = false;
            let VolumeOperation::Mount(request) = &last_mount.request.operation else { continue };
            let new_volume = || WatchedVolume::new(request.spec.clone(), Vec::new());
            let volume = self.volumes.entry(directory.clone()).or_insert_with(new_volume);
            volume.record_probe(ProbeOutcome::NoResponse, last_mount.requested_at);
        }
        self.volumes.retain(|directory, volume| {
            let entry = volumes_on_disk.remove(directory);
            volume.uses = entry.map_or_else(Vec::new, |(_, uses)| uses);
            if !volume.uses.is_empty() {
                volume.unused_since = None;
                return true;
            }
            let unused_since = volume.unused_since.get_or_insert_with(Instant::now);
            let is_awaiting_probe = volume.is_probing && volume.server.problem().is_none();
            let is_awaiting_recovery = volume.server.is_unresponsive()
                && last_mounts.contains_key(directory)
                && unused_since.elapsed() < RECOVERY_WATCH_DURATION_MAX;
            let should_keep = is_awaiting_probe || is_awaiting_recovery;
            if !should_keep {
                last_mounts.remove(directory);
            }
            should_keep
        });
        let new_volumes = volumes_on_disk.into_iter().filter(|(_, (_, uses))| !uses.is_empty());
        self.volumes.extend(
            new_volumes
                .map(|(directory, (spec, uses))| (directory, WatchedVolume::new(spec, uses))),
        );
        let volumes = &self.volumes;
        // Keep recent requests, whose volumes may not have been scanned yet, and drop the others.
        let is_recent =
            |last_mount: &LastMountRequest| last_mount.requested_at.elapsed() < 2 * MOUNT_TIMEOUT;
        last_mounts.retain(|directory, last_mount| {
            volumes.contains_key(directory) || is_recent(last_mount)
        });
        self.aborted_mounts.retain(|(directory, _)| volumes.contains_key(directory));
    }

    /// Starts the probes that are due, and handles those that have timed out.
    fn start_or_time_out_probes(&mut self) {
        let now = Instant::now();
        let mut active_probe_count = 0;
        // Volumes on the same server have the same `reachability_capability`, so it identifies the
        // server.
        let mut hung_probes_by_server = BTreeMap::<Option<Box<str>>, usize>::new();
        for volume in self.volumes.values().filter(|volume| volume.is_probing) {
            if volume.server.is_unresponsive() {
                *hung_probes_by_server
                    .entry(volume.spec.reachability_capability.clone())
                    .or_default() += 1;
            } else {
                active_probe_count += 1;
            }
        }
        let last_mounts = self.context.mounter.lock_last_mounts();
        for (directory, volume) in
            self.volumes.iter_mut().filter(|(_, volume)| volume.next_action_at <= now)
        {
            let last_mount = last_mounts.get(directory);
            if volume.is_probing {
                let is_first_mount =
                    last_mount.is_some_and(|last_mount| !last_mount.has_succeeded_or_timed_out);
                volume.on_probe_timeout(is_first_mount);
                continue;
            }
            let has_too_many_hung_probes = hung_probes_by_server
                .get(&volume.spec.reachability_capability)
                .is_some_and(|count| *count >= CONCURRENT_PROBES_MAX);
            if active_probe_count >= CONCURRENT_PROBES_MAX || has_too_many_hung_probes {
                continue;
            }
            active_probe_count += 1;
            volume.is_probing = true;
            volume.next_action_at = now + PROBE_TIMEOUT;
            let yard_executable = self.context.yard_executable.clone();
            let directory = directory.clone();
            let request = last_mount.map(|last_mount| last_mount.request.clone());
            match request.filter(|_| volume.uses.is_empty()) {
                None => self.probes.spawn(async move {
                    let outcome = probe(&yard_executable, &directory).await;
                    (directory, outcome)
                }),
                Some(request) => self.probes.spawn(async move {
                    let outcome = probe_by_mounting(&yard_executable, request).await;
                    (directory, outcome)
                }),
            };
        }
    }

    /// Starts a refresh of the secrets of all mounts, if one is due.
    fn start_secret_refresh_if_due(&mut self) {
        let now = Instant::now();
        if now < self.secret_refresh_due_at || !self.secret_refresh_task.is_empty() {
            return;
        }
        let mounts_with_secret = self.volumes.iter().filter_map(|(directory, volume)| {
            let secret_name = volume.spec.secret.clone()?;
            let &(assignment, _) = volume.uses.first()?;
            Some(MountWithSecret { directory: directory.clone(), secret_name, assignment })
        });
        let mounts: Vec<MountWithSecret> = mounts_with_secret.collect();
        let interval_min =
            INTERVAL_MIN_PER_VOLUME.saturating_mul(u32::try_from(mounts.len()).unwrap_or(u32::MAX));
        self.secret_refresh_due_at = now + SECRET_REFRESH_INTERVAL.max(interval_min);
        if !mounts.is_empty() {
            let cluster = self.context.cluster.clone();
            let yard_executable = self.context.yard_executable.clone();
            self.secret_refresh_task.spawn(async move {
                secret_refresh::refresh_secrets(&cluster, &yard_executable, mounts).await
            });
        }
    }

    fn record_secret_rotations(&mut self, outcomes: Vec<(String, RotationOutcome)>) {
        for (directory, rotation) in outcomes {
            let Some(volume) = self.volumes.get_mut(&directory) else { continue };
            let assignments = volume.uses.iter().map(|(id, _)| *id).collect();
            if volume.job_messages.record_rotation(rotation, assignments)
                && volume.server.problem().is_none()
            {
                volume.problem_changed_wall_ms = wall_ms();
            }
        }
    }

    /// Writes new faults and secret rotations to the logs of the jobs that they affect. A *fault*
    /// is a problem that may make reads and writes fail.
    fn notify_jobs(&mut self, assignments: &[AssignmentStatus]) {
        for (directory, volume) in &mut self.volumes {
            let WatchedVolume { spec, uses, server, job_messages, .. } = volume;
            job_messages.retain_assignments(|id| uses.iter().any(|(using_id, _)| *using_id == id));
            // An unresponsive server is not reported as a fault: calls to it block, and may still
            // succeed.
            let fault = server.problem().filter(|_| !server.is_unresponsive());
            for (id, mount_path) in uses.iter() {
                // Include assignments whose ranks have exited: they may still be waiting for their
                // uploads.
                let assignment = assignments
                    .iter()
                    .find(|assignment| assignment.id == *id && assignment.started_count > 0);
                let Some(assignment) = assignment else { continue };
                let logged_errors = if spec.read_only {
                    Vec::new()
                } else {
                    client_errors(directory, &assignment_tag(*id))
                };
                for message in job_messages.take_new_messages(*id, fault, &logged_errors) {
                    job_messages::append_to_job_log(
                        &self.context.paths,
                        assignment,
                        mount_path,
                        &message,
                    );
                }
            }
        }
    }

    /// Aborts the mounts on which killed jobs are stuck. A process that waits for a server may
    /// ignore SIGKILL: always with FUSE, and with NFS while its last writes are in flight.
    /// The abort is a forced [`release_volume`]. That call does not unmount a volume that other
    /// jobs still use, since the server may recover and receive their writes.
    fn abort_mounts_of_killed_jobs(&mut self, assignments: &[AssignmentStatus]) {
        let now = Instant::now();
        for (directory, volume) in &self.volumes {
            // A read-only mount may be aborted even if its server responds: the mount client may
            // retry a throttled read for a minute, and aborting a read loses nothing. So it is
            // treated as if its server had just become unresponsive.
            let read_only_fallback = volume.spec.read_only.then_some(Duration::ZERO);
            let Some(unresponsive_duration) =
                volume.server.unresponsive_duration(now).or(read_only_fallback)
            else {
                continue;
            };
            for (id, _) in &volume.uses {
                let is_stuck = assignments
                    .iter()
                    .any(|assignment| assignment.id == *id && is_stuck_stopping(assignment));
                if !is_stuck
                    || self.aborted_mounts.contains(&(directory.clone(), *id))
                    || !can_abort_mount(directory, unresponsive_duration)
                {
                    continue;
                }
                self.aborted_mounts.insert((directory.clone(), *id));
                let yard_executable = self.context.yard_executable.clone();
                let directory = directory.clone();
                let assignment_tag = assignment_tag(*id);
                let should_force_unmount = true;
                self.abort_tasks.spawn(async move {
                    release_volume(
                        &yard_executable,
                        &directory,
                        &assignment_tag,
                        should_force_unmount,
                    )
                    .await
                });
            }
        }
    }

    /// Publishes the status of all volumes, if it has changed.
    fn publish_statuses(&self, assignments: &[AssignmentStatus]) {
        let job_id_of = |id: AssignmentId| {
            assignments
                .iter()
                .find(|assignment| assignment.id == id)
                .map_or(0, |assignment| assignment.job.0)
        };
        let to_status = |(directory, volume): (&String, &WatchedVolume)| {
            volume.status(directory, &self.context.node_name, job_id_of)
        };
        let mut statuses: Vec<VolumeStatus> = self.volumes.iter().map(to_status).collect();
        truncate_report(&mut statuses);
        self.context.mounter.status_tx.send_if_modified(|published| {
            let has_changed = *published != statuses;
            *published = statuses;
            has_changed
        });
    }
}

impl WatchedVolume {
    fn new(spec: MountSpec, uses: VolumeUses) -> WatchedVolume {
        WatchedVolume {
            spec,
            uses,
            server: VolumeServer::new(),
            problem_changed_wall_ms: wall_ms(),
            next_action_at: Instant::now() + SCAN_INTERVAL,
            is_probing: false,
            unused_since: None,
            job_messages: JobMessageTracker::default(),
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
            self.record_probe(outcome, now);
        }
        self.next_action_at = now + probe_interval.max(interval_min);
    }

    /// Marks the server unresponsive because a probe timed out, except during the first mount.
    fn on_probe_timeout(&mut self, is_first_mount: bool) {
        let now = Instant::now();
        if is_first_mount {
            self.next_action_at = now + SCAN_INTERVAL;
            return;
        }
        self.record_probe(ProbeOutcome::NoResponse, now);
        // The probe is still running, so postpone the next action until well after the probe would
        // be killed. `on_probe_result` schedules the next probe when this one exits.
        self.next_action_at = now + 2 * PROBE_KILL_TIMEOUT;
    }

    fn record_probe(&mut self, outcome: ProbeOutcome, now: Instant) {
        let is_used = !self.uses.is_empty();
        if self.server.record_probe(outcome, is_used, now) {
            self.problem_changed_wall_ms = wall_ms();
        }
    }

    fn status(
        &self,
        directory: &str,
        node_name: &str,
        job_id_of: impl Fn(AssignmentId) -> u64,
    ) -> VolumeStatus {
        let mut details = build_mount_details(
            &self.spec,
            &self.uses,
            &self.server,
            self.problem_changed_wall_ms,
            node_name,
            job_id_of,
        );
        if let Some(problem) =
            self.job_messages.secret_problem().filter(|_| details.problem.is_empty())
        {
            details.problem = problem.into();
        }
        VolumeStatus {
            details,
            directory: directory.into(),
            capability_name: self.spec.reachability_capability.clone(),
            is_unresponsive: self.server.is_unresponsive(),
            blocks_jobs: self.server.blocks_jobs(Instant::now()),
        }
    }
}

/// Whether an assignment is stopping, and its killed processes do not exit. Stuck processes alone
/// are not enough: they may belong to an earlier task of a chain, while the current task still
/// needs the volume.
fn is_stuck_stopping(assignment: &AssignmentStatus) -> bool {
    assignment.is_stopping && assignment.stuck_processes.is_some()
}

/// Whether a killed job's mount may be aborted after the server was unresponsive for this long.
fn can_abort_mount(directory: &str, unresponsive_duration: Duration) -> bool {
    let mount_point = Path::new(directory).join(MOUNT_POINT_DIR);
    let Some(entry) = mount_table::find(&mount_point).ok().flatten() else { return false };
    // If in doubt, assume that another mount shares the connection.
    let is_shared =
        mount_table::has_other_mount_in_this_namespace(&entry, &mount_point).unwrap_or(true);
    is_abortable(&entry.fs_type, unresponsive_duration, is_shared)
}

/// Whether a mount of this file system type may be aborted. Only FUSE and NFS qualify: with other
/// types, an abort would not wake the waiting processes.
fn is_abortable(fs_type: &str, unresponsive_duration: Duration, is_shared: bool) -> bool {
    // Each FUSE mount has its own connection, so `is_shared` matters only for NFS.
    fs_type.starts_with("fuse")
        || fs_type.starts_with("nfs") && unresponsive_duration >= NFS_ABORT_DELAY && !is_shared
}

/// Reads the spec of each of the agent's volumes, and the assignments that use it, from disk.
/// Accesses no mount.
fn read_volumes(volumes_dir: &Path) -> BTreeMap<String, (MountSpec, VolumeUses)> {
    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    let read_volume = |directory: &Path| {
        let spec = minicbor::decode(&fs::read(directory.join(SPEC_FILE)).ok()?).ok()?;
        Some((spec, read_uses(directory)))
    };
    let volumes = entries(volumes_dir).filter_map(|entry| {
        let directory = entry.path();
        Some((directory.to_string_lossy().into_owned(), read_volume(&directory)?))
    });
    volumes.collect()
}

/// Reads which assignments use a volume. Each has a file in `CONSUMERS_DIR`, and that file is
/// removed before the volume is unmounted.
fn read_uses(directory: &Path) -> VolumeUses {
    let entries = fs::read_dir(directory.join(CONSUMERS_DIR)).into_iter().flatten().flatten();
    let uses = entries.filter_map(|entry| {
        let id = parse_assignment_tag(entry.file_name().to_str()?)?;
        Some((id, fs::read_to_string(entry.path()).unwrap_or_default()))
    });
    uses.collect()
}

/// Probes a volume's server, and waits until the probe process exits.
async fn probe(yard_executable: &Path, directory: &str) -> ProbeOutcome {
    let request = HelperRequest {
        directory: directory.into(),
        consumer: String::new(),
        operation: VolumeOperation::Probe,
    };
    let should_await_exit = true;
    match run_helper_with_options(yard_executable, &request, PROBE_KILL_TIMEOUT, should_await_exit)
        .await
    {
        Some(Ok(Some(capacity))) => ProbeOutcome::Responsive(capacity),
        Some(Ok(None)) => ProbeOutcome::NotMounted,
        Some(Err(MountFailure { reason, .. })) if reason != PROBLEM_UNRESPONSIVE => {
            ProbeOutcome::Problem(reason)
        }
        Some(Err(_)) | None => ProbeOutcome::NoResponse,
    }
}

/// Probes an unused volume by mounting it, and then releases it.
async fn probe_by_mounting(yard_executable: &Path, request: HelperRequest) -> ProbeOutcome {
    let request = HelperRequest { consumer: WATCHER_CONSUMER.into(), ..request };
    let outcome = match mount(yard_executable, &request).await {
        Some(Ok(())) => match probe(yard_executable, &request.directory).await {
            // The mount succeeded, so the server responds.
            ProbeOutcome::Problem(_) => ProbeOutcome::Responsive(Capacity::default()),
            outcome => outcome,
        },
        // An error that the job causes, such as a wrong secret, shows that the server responds. The
        // next job gets the same error, or succeeds with another secret.
        Some(Err(failure)) if failure.is_job_fault => ProbeOutcome::Responsive(Capacity::default()),
        Some(Err(_)) | None => ProbeOutcome::NoResponse,
    };
    let is_unresponsive = outcome == ProbeOutcome::NoResponse;
    release_volume(yard_executable, &request.directory, WATCHER_CONSUMER, is_unresponsive).await;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AllocationId, JobId};
    use yard_common::state::AssignmentState;

    const ASSIGNMENT: AssignmentId = AssignmentId { allocation: AllocationId(57), group_index: 0 };

    fn nfs_volume() -> WatchedVolume {
        let spec = MountSpec {
            kind: "nfs".into(),
            source: "nas:/a".into(),
            options: Vec::new(),
            secret: None,
            target: "/data".into(),
            subdirectory: None,
            read_only: false,
            reachability_capability: None,
            is_public: false,
        };
        WatchedVolume::new(spec, vec![(ASSIGNMENT, "/data".into())])
    }

    #[test]
    fn failed_probes_are_ignored_during_the_first_mount() {
        let mut volume = nfs_volume();
        let is_first_mount = true;
        volume.on_probe_result(ProbeOutcome::NotMounted, is_first_mount, INTERVAL_MIN_PER_VOLUME);
        volume.on_probe_timeout(is_first_mount);
        let problem = ProbeOutcome::Problem("has lost its client".into());
        volume.on_probe_result(problem, is_first_mount, INTERVAL_MIN_PER_VOLUME);
        let is_first_mount = false;
        volume.on_probe_result(ProbeOutcome::NotMounted, is_first_mount, INTERVAL_MIN_PER_VOLUME);
        assert_eq!(volume.server.problem(), None);
        volume.on_probe_timeout(is_first_mount);
        assert_eq!(volume.server.problem(), Some(PROBLEM_UNRESPONSIVE));
    }

    #[test]
    fn an_nfs_mount_is_aborted_only_after_a_delay() {
        const SHARED: bool = true;
        const EXCLUSIVE: bool = false;
        let before_delay = Duration::from_secs(299);
        let after_delay = Duration::from_secs(300);
        assert!(is_abortable("fuse.sshfs", Duration::ZERO, SHARED));
        assert!(is_abortable("nfs", after_delay, EXCLUSIVE));
        assert!(is_abortable("nfs4", after_delay, EXCLUSIVE));
        assert!(!is_abortable("nfs4", before_delay, EXCLUSIVE));
        assert!(!is_abortable("nfs4", after_delay, SHARED));
        assert!(!is_abortable("cifs", after_delay, EXCLUSIVE));
    }

    #[test]
    fn stuck_processes_count_only_while_the_assignment_is_stopping() {
        let assignment = |is_stopping, stuck_processes: Option<&str>| AssignmentStatus {
            id: ASSIGNMENT,
            job: JobId(8),
            state: AssignmentState::Running,
            started_count: 2,
            exited_count: 1,
            is_shim_connected: true,
            is_stopping,
            is_stalled: false,
            stuck_processes: stuck_processes.map(String::from),
            slow_prepare_step: None,
        };
        let stopping = |stuck_processes| assignment(true, stuck_processes);
        let running = |stuck_processes| assignment(false, stuck_processes);
        assert!(is_stuck_stopping(&stopping(Some("cat"))));
        assert!(!is_stuck_stopping(&stopping(None)));
        assert!(!is_stuck_stopping(&running(Some("left by the task before"))));
    }
}
