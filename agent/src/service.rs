//! `yard agent run`: starts and stops the daemon of a node.
//!
//! At startup, the *driver*, the thread that runs the node's assignments, adopts the running shims.
//! Lease renewals begin next, because ranks may be in the last seconds of their lease; all other
//! Tokio tasks follow. At a planned stop, the agent asks the coordinators for a *maintenance
//! window*, a period in which the node is not marked `Lost`. It passes the window to the shims,
//! which keep running.
//!
//! **Invariant:** a storage error stops the agent only. Its shims and their ranks keep running.

mod health;
mod option_values;
mod options;
mod planned_stop;
pub mod power_off;
mod reset;
mod samples;
mod start;

pub use options::Options;

use crate::driver::{self, DriverError};
use crate::fatal::FatalError;
use crate::inventory::InventoryError;
use crate::kill_all::KillAllError;
use crate::session::{SessionState, certificate};
use crate::shutdown;
use futures_util::future::BoxFuture;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{mpsc, watch};
use yard_agent_base::lease_file::lease_id_if_unexpired;
use yard_agent_base::node_files::{NodeFiles, NodeFilesError, NodeIdentityFile};
use yard_common::id::NodeId;
use yard_runtime::fd_limit;
use yard_runtime::files::{DirectoryLock, FileError};
use yard_runtime::identity::{Identity, Principal};
use yard_runtime::sd_notify::ServiceManager;
use yard_runtime::shutdown::{Signal, SignalReceiver, TokioTaskOutcome, TokioTasks};
use yard_runtime::tls::TlsError;

/// How long Tokio tasks may take to stop.
const TOKIO_TASK_STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the driver may take to answer a liveness check.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code of a process whose storage failed (`EX_SOFTWARE`).
const EXIT_STORAGE_FAILED: u8 = 70;
/// The exit code if the data directory has no valid node identity, or has a shim that is too old,
/// so that a restart cannot help (`EX_DATAERR`).
pub const EXIT_INVALID_DATA_DIR: u8 = 65;

/// Why an agent cannot start or continue.
#[derive(Debug, Error)]
pub enum ServiceError {
    /// The machine has not joined a cluster.
    #[error("{} does not belong to a node yet; run `yard agent join` first", .0.display())]
    NotJoined(PathBuf),
    /// Another agent uses the data directory.
    #[error("the agent's directory is in use")]
    DirectoryInUse(#[source] FileError),
    /// The jobs on this node cannot be killed. The agent must kill them when it finds that its data
    /// directory was restored to an earlier state.
    #[error("cannot kill the untracked jobs on this node")]
    KillJobs(#[from] KillAllError),
    /// The boot id cannot be read.
    #[error("cannot read the boot id")]
    BootId(#[source] io::Error),
    /// One of the agent's files cannot be read or written.
    #[error("cannot read or save the node's state")]
    NodeFiles(#[from] NodeFilesError),
    /// The certificate names another principal (an identity in the cluster) than this node.
    #[error("the certificate is for {found}, but this node is {expected}")]
    PrincipalMismatch {
        /// The principal in the certificate.
        found: Principal,
        /// The principal in the node's identity file.
        expected: Principal,
    },
    /// The certificate cannot be used.
    #[error("cannot use the node's certificate; join again if it has expired")]
    Tls(#[from] TlsError),
    /// The driver failed.
    #[error("the agent cannot continue")]
    Driver(#[from] DriverError),
    /// Hardware detection failed.
    #[error("cannot detect this node's hardware")]
    Inventory(#[from] InventoryError),
    /// A thread cannot be spawned.
    #[error("cannot start a thread")]
    SpawnThread(#[source] io::Error),
    /// The signal handlers cannot be installed.
    #[error("cannot install signal handlers")]
    Signals(#[source] io::Error),
    /// A Tokio task exited unexpectedly.
    #[error("the background task {name:?} {}", describe_outcome(.outcome))]
    TokioTaskExited {
        /// The Tokio task's name.
        name: &'static str,
        /// How it exited.
        outcome: TokioTaskOutcome,
    },
}

fn describe_outcome(outcome: &TokioTaskOutcome) -> String {
    match outcome {
        TokioTaskOutcome::Returned => "exited unexpectedly".into(),
        TokioTaskOutcome::Panicked(message) => format!("panicked: {message}"),
        TokioTaskOutcome::Aborted => "was aborted".into(),
    }
}

impl ServiceError {
    /// The exit code of the process.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            ServiceError::NodeFiles(_)
            | ServiceError::Driver(DriverError::Store(_) | DriverError::Io { .. }) => {
                EXIT_STORAGE_FAILED
            }
            ServiceError::NotJoined(_)
            | ServiceError::PrincipalMismatch { .. }
            | ServiceError::Driver(DriverError::ShimTooOld { .. }) => EXIT_INVALID_DATA_DIR,
            _ => 1,
        }
    }
}

/// The agent daemon. This type has no data: [`AgentDaemon::start`] returns a [`RunningAgent`].
#[derive(Debug)]
pub struct AgentDaemon;

/// A running agent. Dropping it stops it without notifying the coordinator.
#[derive(Debug)]
pub struct RunningAgent {
    identity_file: NodeIdentityFile,
    session: Arc<SessionState>,
    driver: Arc<driver::DriverHandle>,
    /// All Tokio tasks except `maintenance_task`.
    tasks: TokioTasks,
    /// Contains only the Tokio task that ends the maintenance window of the last planned stop, and
    /// then watches for cloud notices. A planned stop must stop this task before the others, or the
    /// task could end the window that the stop requests.
    maintenance_task: TokioTasks,
    fatal_rx: mpsc::Receiver<FatalError>,
    /// Incremented with each new certificate.
    certificate_generation: watch::Sender<u64>,
    /// The length of the maintenance window to request at a planned stop.
    maintenance_window_ms: u64,
    _data_dir_lock: DirectoryLock,
}

fn load_identity(
    node_files: &NodeFiles,
    identity_file: &NodeIdentityFile,
) -> Result<Identity, ServiceError> {
    let identity = Identity::load(node_files.directory()).map_err(NodeFilesError::from)?;
    let in_certificate = identity.certificate_info().principal;
    let in_identity_file = Principal::Node(identity_file.node);
    if in_certificate != in_identity_file {
        return Err(ServiceError::PrincipalMismatch {
            found: in_certificate,
            expected: in_identity_file,
        });
    }
    Ok(identity)
}

impl RunningAgent {
    /// The node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.identity_file.node
    }

    /// The node's name.
    #[must_use]
    pub fn node_name(&self) -> &str {
        &self.identity_file.name
    }

    /// Whether the node currently holds a lease from a majority of the coordinators.
    #[must_use]
    pub fn holds_lease(&self) -> bool {
        lease_id_if_unexpired(&self.session.lease.borrow()).is_some()
    }

    /// Whether the driver responds. This checks the whole agent, since all of its Tokio tasks
    /// depend on the driver.
    pub async fn is_driver_responsive(&self) -> bool {
        let response = tokio::time::timeout(LIVENESS_TIMEOUT, self.driver.statuses()).await;
        matches!(response, Ok(Ok(_)))
    }

    /// Waits until the agent cannot continue. Pass the result to
    /// [`RunningAgent::stop_after_failure`].
    pub async fn wait_for_failure(&mut self) -> AgentFailure {
        loop {
            let exited_task = tokio::select! {
                Some(error) = self.fatal_rx.recv() => {
                    return AgentFailure(FailureCause::Fatal(error));
                }
                Some(exited_task) = self.tasks.next_finished() => exited_task,
                Some(exited_task) = self.maintenance_task.next_finished() => {
                    match exited_task.outcome {
                        // This Tokio task returns normally if there are no cloud notices to watch.
                        TokioTaskOutcome::Returned => continue,
                        TokioTaskOutcome::Panicked(_) | TokioTaskOutcome::Aborted => exited_task,
                    }
                }
            };
            // A Tokio task sends its fatal error before it exits, so prefer that error.
            if let Ok(error) = self.fatal_rx.try_recv() {
                return AgentFailure(FailureCause::Fatal(error));
            }
            return AgentFailure(FailureCause::TokioTaskExited {
                name: exited_task.name,
                outcome: exited_task.outcome,
            });
        }
    }

    /// Reloads the certificate from disk.
    ///
    /// # Errors
    /// If the certificate is unusable; the old one then stays in use.
    pub fn reload_certificate(&self) -> Result<(), ServiceError> {
        let identity = load_identity(&self.session.node_files, &self.identity_file)?;
        match certificate::activate_identity(
            &self.session.cluster.tls,
            &self.certificate_generation,
            &identity,
        ) {
            Err(certificate::CertificateError::Tls(error)) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Stops without notifying the coordinator; jobs keep running.
    ///
    /// # Errors
    /// If storage fails.
    pub async fn stop(self) -> Result<(), ServiceError> {
        self.stop_tasks_and_driver().await
    }

    /// Stops after [`RunningAgent::wait_for_failure`], and returns the error that stopped the
    /// agent.
    pub async fn stop_after_failure(self, AgentFailure(cause): AgentFailure) -> ServiceError {
        let stop_result = self.stop_tasks_and_driver().await;
        match (cause, stop_result) {
            (FailureCause::Fatal(FatalError::NodeFiles(error)), _) => error.into(),
            (FailureCause::Fatal(FatalError::DriverStopped), Err(error)) => error,
            (FailureCause::Fatal(FatalError::DriverStopped), Ok(())) => DriverError::Stopped.into(),
            (FailureCause::TokioTaskExited { name, outcome }, _) => {
                ServiceError::TokioTaskExited { name, outcome }
            }
        }
    }

    async fn stop_maintenance_task(&mut self) {
        for overdue_task in
            std::mem::take(&mut self.maintenance_task).stop(TOKIO_TASK_STOP_TIMEOUT).await
        {
            tracing::warn!(
                outcome = ?overdue_task.outcome,
                "the task that ends maintenance did not stop in time"
            );
        }
    }

    async fn stop_tasks_and_driver(mut self) -> Result<(), ServiceError> {
        self.stop_maintenance_task().await;
        for overdue_task in self.tasks.stop(TOKIO_TASK_STOP_TIMEOUT).await {
            tracing::warn!(
                task = overdue_task.name,
                outcome = ?overdue_task.outcome,
                "a background task did not stop in time"
            );
        }
        Ok(self.driver.shutdown().await?)
    }
}

/// Why a running agent cannot continue.
#[derive(Debug)]
pub struct AgentFailure(FailureCause);

#[derive(Debug)]
enum FailureCause {
    Fatal(FatalError),
    TokioTaskExited { name: &'static str, outcome: TokioTaskOutcome },
}

/// Runs an agent until a signal stops it or it fails.
///
/// # Errors
/// If it cannot start, or fails later.
pub fn run(options: Options) -> BoxFuture<'static, Result<(), ServiceError>> {
    Box::pin(async move {
        let mut signals = SignalReceiver::install().map_err(ServiceError::Signals)?;
        // The OOM killer should choose jobs before the agent. This fails without privileges.
        let _ = std::fs::write("/proc/self/oom_score_adj", "-900");
        // Each assignment needs several file descriptors.
        fd_limit::raise_soft_limit();
        let systemd = ServiceManager::from_environment();
        loop {
            let agent = AgentDaemon::start(options.clone()).await?;
            tracing::info!(node = agent.node_name(), "agent started");
            systemd.notify_ready();
            // A node that runs the coordinators' setup scripts may also download programs from
            // them.
            let trusts_coordinators = options.setup.is_allowed;
            let py_spy_download = tokio::spawn(crate::program_download::ensure_py_spy(
                Arc::clone(&agent.session.cluster),
                options.yard_executable.clone(),
                trusts_coordinators,
            ));
            let result = supervise(agent, &mut signals, &systemd).await;
            py_spy_download.abort();
            match result {
                // The data directory was restored to an earlier state. Reset it, and start again.
                Err(ServiceError::Driver(DriverError::StaleState { last_received })) => {
                    reset::run(&options, last_received).await?;
                }
                result => return result,
            }
        }
    })
}

/// Handles signals and systemd's watchdog until the agent is stopped or fails.
async fn supervise(
    mut agent: RunningAgent,
    signals: &mut SignalReceiver,
    systemd: &ServiceManager,
) -> Result<(), ServiceError> {
    let mut watchdog_timer = systemd.watchdog_timer();
    loop {
        tokio::select! {
            signal = signals.next() => match signal {
                Signal::Stop => {
                    systemd.notify_stopping();
                    let is_machine_shutting_down = shutdown::is_in_progress().await;
                    return if is_machine_shutting_down {
                        agent.stop_for_shutdown(systemd).await
                    } else {
                        agent.stop_for_maintenance().await
                    };
                }
                Signal::Reload => {
                    if let Err(error) = agent.reload_certificate() {
                        tracing::warn!(%error, "cannot reload the certificate");
                    }
                }
            },
            () = watchdog_timer.tick() => {
                if agent.is_driver_responsive().await {
                    systemd.ping_watchdog();
                }
            }
            failure = agent.wait_for_failure() => {
                return Err(agent.stop_after_failure(failure).await);
            }
        }
    }
}
