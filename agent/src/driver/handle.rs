//! Starts the driver, the thread that runs this node's assignments, and defines the handle through
//! which the rest of the agent calls it.

use super::event_loop::EventLoop;
use super::health_checks::{HealthCheckOptions, StartFailure};
use super::stages::StagingOptions;
use super::trash::CleanupFailure;
use crate::limits::DRIVER_QUEUE_LEN_MAX;
use parking_lot::Mutex;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::thread::JoinHandle;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles};
use yard_agent_base::logs::supports_holes;
use yard_agent_base::paths::Paths;
use yard_agent_base::process;
use yard_agent_base::store::StoreError;
use yard_agent_data::packages;
use yard_agent_shim::launch::{AssignmentDetails, NodeSettings};
use yard_common::id::{JobId, Sequence};
use yard_common::state::AssignmentState;
use yard_core::agent::{
    AssignmentId, Chain, DesiredSet, DesiredSetError, Fence, LeaseDeadlines, Report,
};
use yard_core::stall::StallReport;

/// The settings of a driver.
#[derive(Clone, Debug)]
pub struct DriverOptions {
    /// The absolute path of the agent's data directory.
    pub data_directory: PathBuf,
    /// The node's name.
    pub node_name: String,
    /// The `yard` executable, which is run with internal subcommands such as `shim`, `shim-dial`
    /// (which replaces `ssh` within a gang) and `sweep` (which deletes directory trees).
    pub yard_executable: PathBuf,
    /// `PATH` of jobs.
    pub job_search_path: String,
    /// The name and path of each program that mounts volumes of the kind `custom`.
    pub volume_programs: Vec<(String, String)>,
    /// The directory in which the shims of a gang find each other, if all nodes run on this host.
    pub gang_dir: Option<PathBuf>,
    /// The cgroup hierarchies to use.
    pub cgroups: CgroupSupport,
    /// Whether an agent that is root runs the jobs of users without a Unix account as root, instead
    /// of refusing them. An agent that is not root always runs such jobs as its own account.
    pub runs_jobs_as_agent: bool,
    /// Whether a CPU request is a limit: whole CPUs are then exclusive to the job, and a fractional
    /// request becomes a CPU quota. Otherwise a CPU request is only a weight.
    pub enforces_cpu_limits: bool,
    /// The Unix accounts with root privileges that jobs may run as.
    pub root_logins: Vec<String>,
    /// Names or GIDs of the Unix groups that are removed from the processes of jobs.
    pub dropped_groups: Vec<String>,
    /// Whether the machine belongs to a managed pool.
    pub is_managed: bool,
    /// Where to look up the device files of GPUs.
    pub gpu_device_files: GpuDeviceFiles,
    /// The initial fence and report sequence number of an agent that has no stored state; see
    /// `yard_core::agent::PersistentState::new`.
    pub initial_fence_and_sequence: (Fence, Sequence),
    /// Which assignments get health checks; `None` disables them.
    pub health_checks: Option<HealthCheckOptions>,
    /// The connection to the Tokio task that runs stages; `None` skips all stages.
    pub staging: Option<StagingOptions>,
    /// Where Python packages come from.
    pub packages: packages::PackageSettings,
    /// Disk space for cached packages and inputs; `None` for the default, a fraction of the disk.
    pub cache_bytes: Option<u64>,
}

impl DriverOptions {
    /// The default `PATH` of jobs.
    pub const DEFAULT_JOB_SEARCH_PATH: &'static str =
        "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
}

/// An error of the driver.
#[derive(Debug, Error)]
pub enum DriverError {
    /// The desired set exceeds a limit.
    #[error("invalid set of assignments")]
    InvalidDesiredSet(#[from] DesiredSetError),
    /// The persistent state cannot be read or written.
    #[error("cannot access the agent's state store")]
    Store(#[from] StoreError),
    /// An I/O operation failed.
    #[error("cannot {step}")]
    Io {
        /// The operation.
        step: &'static str,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// Another agent uses the data directory.
    #[error("{data_directory} is in use by another agent")]
    InUse {
        /// The directory.
        data_directory: PathBuf,
    },
    /// The data directory has no record of a report that the coordinator has received, or of a job
    /// that still runs; see `yard_core::agent::Action::ResetState`.
    #[error("the agent's state is out of date: its directory lacks recent jobs of this node")]
    StaleState {
        /// The sequence number of the last report that the coordinator has received.
        last_received: Sequence,
    },
    /// A job runs under a shim that this version cannot supervise.
    #[error(
        "cannot adopt assignment {id}: its shim has version {version}, and this agent needs 0.26.0 \
         or later; the job was not touched. Run the previous agent until the job has finished"
    )]
    ShimTooOld {
        /// The assignment.
        id: AssignmentId,
        /// The shim's version.
        version: String,
    },
    /// The driver has stopped.
    #[error("the agent's event loop has stopped")]
    Stopped,
}

/// The status of one assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignmentStatus {
    /// The assignment.
    pub id: AssignmentId,
    /// Its job.
    pub job: JobId,
    /// Its state.
    pub state: AssignmentState,
    /// The number of tasks that have started.
    pub started_count: u32,
    /// The number of tasks that have exited.
    pub exited_count: u32,
    /// Whether its shim is connected.
    pub is_shim_connected: bool,
    /// Whether a stop has been requested for it.
    pub is_stopping: bool,
    /// Whether it has been reported to the coordinator as stalled.
    pub is_stalled: bool,
    /// A description of its processes that were killed but have not exited. Until they do, the
    /// assignment is not reaped and keeps its resources.
    pub stuck_processes: Option<String>,
    /// The slow prepare step in progress, or the reason why the outputs wait for their copy, and
    /// its start time in UTC milliseconds.
    pub slow_prepare_step: Option<(String, u64)>,
}

/// An assignment that has been released: its files and cgroup were removed from the node, except
/// its logs and outputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleasedAssignment {
    /// The assignment.
    pub id: AssignmentId,
    /// Its job.
    pub job: JobId,
    /// Its tasks.
    pub chain: Chain,
}

/// A request to the driver's thread. Each request is documented at the method of [`DriverHandle`]
/// that sends it.
pub(super) enum Request {
    ApplyDesiredSet(DesiredSet, Vec<(AssignmentId, AssignmentDetails)>, oneshot::Sender<()>),
    ApplyLease(LeaseDeadlines),
    Connected(Sequence, mpsc::Sender<Report>),
    Disconnected,
    Acknowledged(Sequence),
    GetStatuses(oneshot::Sender<(Fence, Vec<AssignmentStatus>)>),
    TakeReleased(oneshot::Sender<Vec<ReleasedAssignment>>),
    /// See [`DriverHandle::report_gpu_fault`].
    GpuFault {
        gpu_uuids: Vec<String>,
        xid: u32,
        is_fatal: bool,
    },
    /// The ranks of the task at this chain position have stalled, or are active again.
    Stall(AssignmentId, u32, StallReport),
    /// The result of the health check before an assignment starts.
    HealthCheckResult(AssignmentId, Result<(), StartFailure>),
    /// The named stage is slow; it started at this time, in UTC milliseconds.
    SlowStage(AssignmentId, &'static str, u64),
    /// The outputs wait for their second copy, for this reason and since this time.
    CopyWait(AssignmentId, String, u64),
    /// The outputs of this many tasks of a running chain are saved.
    TasksSaved(AssignmentId, u32),
    /// The stages have fetched everything that an assignment needs, or one has failed.
    FetchResult(AssignmentId, Result<(), StartFailure>),
    /// The stages have finished saving; the messages describe the data that could not be saved.
    SaveResult(AssignmentId, Vec<String>),
    /// The stages have cleaned up after the assignment.
    StagedDataReleased(AssignmentId),
    /// Retries the removal of leftover job files.
    RetryCleanup,
    Shutdown,
}

/// The namespace of [`Driver::start`]. A running driver is used through its [`DriverHandle`].
#[derive(Debug)]
pub struct Driver;

/// The handle of a driver. Dropping it stops the driver; shims keep running.
#[derive(Debug)]
pub struct DriverHandle {
    request_tx: mpsc::Sender<Request>,
    /// A byte written to this socket wakes the driver's thread, which then reads its requests.
    wake_tx: UnixStream,
    /// Taken by the first shutdown.
    thread: Mutex<Option<DriverThread>>,
    recovered_state: RecoveredState,
    /// The settings that the node's shims receive.
    pub(crate) node_settings: NodeSettings,
    cleanup_failure_rx: watch::Receiver<Option<CleanupFailure>>,
}

#[derive(Debug)]
struct DriverThread {
    handle: JoinHandle<()>,
    result_rx: oneshot::Receiver<Result<(), DriverError>>,
}

/// State that was recovered from disk at startup.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecoveredState {
    /// The fence of the last desired set that was applied.
    pub(super) fence: Fence,
    /// The end of the maintenance window (in which the node is not marked `Lost`), by the boot
    /// clock; 0 if there is none.
    pub(super) maintenance_until_ms: u64,
}

impl Driver {
    /// Loads the persistent state, adopts the existing shims, and starts the event loop.
    ///
    /// # Errors
    /// If another agent uses the directory, or the persistent state cannot be read.
    pub async fn start(options: DriverOptions) -> Result<DriverHandle, DriverError> {
        let (request_tx, request_rx) = mpsc::channel(DRIVER_QUEUE_LEN_MAX);
        let (wake_tx, wake_rx) = wake_socket_pair()?;
        let (ready_tx, ready_rx) = oneshot::channel();
        let (result_tx, result_rx) = oneshot::channel();
        let (cleanup_failure_tx, cleanup_failure_rx) = watch::channel(None);
        let run = move || match EventLoop::start(options, request_rx, wake_rx, cleanup_failure_tx) {
            Err(error) => drop(ready_tx.send(Err(error))),
            Ok(event_loop) => {
                let recovered_state = event_loop.recovered_state();
                if ready_tx.send(Ok((recovered_state, event_loop.settings.clone()))).is_ok() {
                    drop(result_tx.send(event_loop.run()));
                }
            }
        };
        let builder = std::thread::Builder::new().name("yard-driver".into());
        let handle = builder
            .spawn(run)
            .map_err(|source| DriverError::Io { step: "start the event loop thread", source })?;
        let (recovered_state, node_settings) =
            ready_rx.await.map_err(|_| DriverError::Stopped)??;
        Ok(DriverHandle {
            request_tx,
            wake_tx,
            thread: Mutex::new(Some(DriverThread { handle, result_rx })),
            recovered_state,
            node_settings,
            cleanup_failure_rx,
        })
    }
}

fn wake_socket_pair() -> Result<(UnixStream, UnixStream), DriverError> {
    let io_error = |source| DriverError::Io { step: "create the wake-up socket pair", source };
    let (wake_tx, wake_rx) = UnixStream::pair().map_err(io_error)?;
    wake_tx.set_nonblocking(true).map_err(io_error)?;
    wake_rx.set_nonblocking(true).map_err(io_error)?;
    Ok((wake_tx, wake_rx))
}

impl DriverHandle {
    /// The fence of the last desired set that was applied before this driver started.
    #[must_use]
    pub fn recovered_fence(&self) -> Fence {
        self.recovered_state.fence
    }

    /// The end of the maintenance window found at startup, by the boot clock; 0 if there was none.
    #[must_use]
    pub fn recovered_maintenance_until_ms(&self) -> u64 {
        self.recovered_state.maintenance_until_ms
    }

    async fn send(&self, request: Request) -> Result<(), DriverError> {
        self.request_tx.send(request).await.map_err(|_| DriverError::Stopped)?;
        // A full socket buffer means that a wakeup is already pending.
        let _ = (&self.wake_tx).write(&[1]);
        Ok(())
    }

    /// Applies a desired set. `details` has the launch spec and related data of each new
    /// assignment. Returns once the set is applied and persisted.
    ///
    /// # Errors
    /// If the set exceeds a limit, or the driver has stopped.
    pub async fn apply_desired_set(
        &self,
        desired: DesiredSet,
        details: Vec<(AssignmentId, AssignmentDetails)>,
    ) -> Result<(), DriverError> {
        desired.validate()?;
        let (reply_tx, reply_rx) = oneshot::channel();
        self.send(Request::ApplyDesiredSet(desired, details, reply_tx)).await?;
        reply_rx.await.map_err(|_| DriverError::Stopped)
    }

    /// Applies the deadlines of a renewed lease.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn apply_lease(&self, lease: LeaseDeadlines) -> Result<(), DriverError> {
        self.send(Request::ApplyLease(lease)).await
    }

    /// Reports that a control stream is open, and that the leader has received all reports up to
    /// `last_received`. The returned channel yields the later reports in order, and then new ones.
    /// It is closed if it fills up.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn notify_connected(
        &self,
        last_received: Sequence,
    ) -> Result<mpsc::Receiver<Report>, DriverError> {
        let capacity = crate::limits::REPORTS_IN_FLIGHT_MAX as usize;
        let (report_tx, report_rx) = mpsc::channel(capacity);
        self.send(Request::Connected(last_received, report_tx)).await?;
        Ok(report_rx)
    }

    /// Reports that the control stream has closed.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn notify_disconnected(&self) -> Result<(), DriverError> {
        self.send(Request::Disconnected).await
    }

    /// Reports that the coordinator has committed every report up to `last_acknowledged`.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn acknowledge_reports(
        &self,
        last_acknowledged: Sequence,
    ) -> Result<(), DriverError> {
        self.send(Request::Acknowledged(last_acknowledged)).await
    }

    /// The fence of the current desired set, and the status of each assignment.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn statuses(&self) -> Result<(Fence, Vec<AssignmentStatus>), DriverError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.send(Request::GetStatuses(reply_tx)).await?;
        reply_rx.await.map_err(|_| DriverError::Stopped)
    }

    /// Takes the assignments that were released since the last call, at most the latest
    /// `RELEASED_ASSIGNMENTS_MAX`.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn take_released(&self) -> Result<Vec<ReleasedAssignment>, DriverError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.send(Request::TakeReleased(reply_tx)).await?;
        reply_rx.await.map_err(|_| DriverError::Stopped)
    }

    /// Reports a slow stage, which started at `started_wall_ms`, in UTC milliseconds.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn report_slow_stage(
        &self,
        id: AssignmentId,
        stage: &'static str,
        started_wall_ms: u64,
    ) -> Result<(), DriverError> {
        self.send(Request::SlowStage(id, stage, started_wall_ms)).await
    }

    /// Reports that an assignment's data is saved, but that its outputs have had no second copy
    /// since `since_wall_ms`, in UTC milliseconds. A repeated call updates the reason.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn report_copy_wait(
        &self,
        id: AssignmentId,
        reason: String,
        since_wall_ms: u64,
    ) -> Result<(), DriverError> {
        self.send(Request::CopyWait(id, reason, since_wall_ms)).await
    }

    /// Reports that the outputs of the first `count` tasks of a running chain are saved.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn report_tasks_saved(
        &self,
        id: AssignmentId,
        count: u32,
    ) -> Result<(), DriverError> {
        self.send(Request::TasksSaved(id, count)).await
    }

    /// Reports that the stages have fetched everything that an assignment needs, or that one
    /// failed.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn report_fetch_result(
        &self,
        id: AssignmentId,
        result: Result<(), StartFailure>,
    ) -> Result<(), DriverError> {
        self.send(Request::FetchResult(id, result)).await
    }

    /// Reports that an assignment's data is saved. `loss_messages` describe the data that could not
    /// be saved. The assignment can now be reported as reaped.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn report_save_result(
        &self,
        id: AssignmentId,
        loss_messages: Vec<String>,
    ) -> Result<(), DriverError> {
        self.send(Request::SaveResult(id, loss_messages)).await
    }

    /// Reports that the stages have cleaned up after an assignment, for example by deleting its
    /// secrets.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn report_staged_data_released(&self, id: AssignmentId) -> Result<(), DriverError> {
        self.send(Request::StagedDataReleased(id)).await
    }

    /// Reports the result of the node's health check before an assignment starts. The assignment is
    /// then prepared, or fails.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn report_health_check_result(
        &self,
        id: AssignmentId,
        result: Result<(), StartFailure>,
    ) -> Result<(), DriverError> {
        self.send(Request::HealthCheckResult(id, result)).await
    }

    /// Reports a fault of these GPUs; `xid` is the error number of NVIDIA's driver. If the fault is
    /// fatal, their assignments are stopped; otherwise a later failure of those assignments is
    /// attributed to the GPU.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn report_gpu_fault(
        &self,
        gpu_uuids: Vec<String>,
        xid: u32,
        is_fatal: bool,
    ) -> Result<(), DriverError> {
        self.send(Request::GpuFault { gpu_uuids, xid, is_fatal }).await
    }

    /// Reports that the ranks of the task at this position of the chain have stalled, or are active
    /// again. Outdated reports are ignored.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn report_stall(
        &self,
        id: AssignmentId,
        position: u32,
        report: StallReport,
    ) -> Result<(), DriverError> {
        self.send(Request::Stall(id, position, report)).await
    }

    /// Watches for leftover job files that cannot be removed.
    #[must_use]
    pub fn watch_cleanup_failure(&self) -> watch::Receiver<Option<CleanupFailure>> {
        self.cleanup_failure_rx.clone()
    }

    /// Retries the removal of leftover job files, including those that were quarantined because
    /// they crashed or hung the cleanup.
    ///
    /// # Errors
    /// If the driver has stopped.
    pub async fn retry_cleanup(&self) -> Result<(), DriverError> {
        self.send(Request::RetryCleanup).await
    }

    /// Waits until the driver has stopped, for any reason.
    pub async fn wait_until_stopped(&self) {
        self.request_tx.closed().await;
    }

    /// Stops the driver, and leaves the shims running. Tokio tasks may still share this handle;
    /// their further requests fail.
    ///
    /// # Errors
    /// If the driver had already stopped with an error, or was shut down before.
    pub async fn shutdown(&self) -> Result<(), DriverError> {
        let thread = self.thread.lock().take().ok_or(DriverError::Stopped)?;
        // If the driver has already stopped, its result gives the reason.
        let _ = self.send(Request::Shutdown).await;
        let result = thread.result_rx.await.unwrap_or(Err(DriverError::Stopped));
        // The thread has sent its result, so this does not block for long.
        let _ = thread.handle.join();
        result
    }
}

impl DriverOptions {
    /// The node settings that are passed to shims.
    pub(super) fn node_settings(&self) -> Result<NodeSettings, DriverError> {
        let path_to_string = |path: &PathBuf| path.to_string_lossy().into_owned();
        let boot_id = process::boot_id()
            .map_err(|source| DriverError::Io { step: "read the boot id", source })?;
        let settings = NodeSettings {
            node_name: self.node_name.clone(),
            data_directory: path_to_string(&self.data_directory),
            boot_id,
            job_search_path: self.job_search_path.clone(),
            yard_executable: path_to_string(&self.yard_executable),
            gang_dir: self.gang_dir.as_ref().map(path_to_string),
            cgroup_v2_root: None,
            cgroup_v2_controllers: Vec::new(),
            cgroup_v1_roots: Vec::new(),
            runs_jobs_as_agent: self.runs_jobs_as_agent,
            has_device_bpf: false,
            isolates_loopback: false,
            enforces_cpu_limits: self.enforces_cpu_limits,
            root_logins: self.root_logins.clone(),
            dropped_groups: self.dropped_groups.clone(),
            is_managed: self.is_managed,
            gpu_device_files: self.gpu_device_files.clone(),
            // If the probe fails, assume that the file system can punch holes in files. If it
            // cannot, that is detected when a log file first needs a hole.
            lacks_hole_punching: !supports_holes(&self.data_directory).unwrap_or(true),
            volume_programs: self.volume_programs.clone(),
            packages: self.packages.clone(),
            cache_bytes: self.cache_bytes,
        };
        Ok(settings.with_cgroups(&self.cgroups))
    }

    pub(super) fn paths(&self) -> Paths {
        Paths::new(&self.data_directory)
    }
}
