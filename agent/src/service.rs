//! `yard agent run`: starts and stops the daemon of a node.
//!
//! At startup, the driver adopts the running shims. Lease renewals begin next, because ranks may be
//! in the last seconds of their lease; all other Tokio tasks follow. At a planned stop, the agent
//! asks the coordinators for a *maintenance window*, a period in which the node is not marked
//! `Lost`. It passes the window to the shims, which keep running.
//!
//! **Invariant:** a storage error stops this process, but no process that it has started.

mod health;
mod options;
mod planned_stop;
pub mod power_off;
mod reset;
mod samples;
mod start;

pub use options::Options;

use crate::driver::{self, DriverError};
use crate::fatal::Fatal;
use crate::inventory::InventoryError;
use crate::kill_all::KillAllError;
use crate::session::{Shared, certificate};
use crate::shutdown;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{mpsc, watch};
use yard_agent_base::lease_file::held_now;
use yard_agent_base::node_files::{NodeFile, NodeFiles, NodeFilesError};
use yard_common::id::NodeId;
use yard_runtime::fd_limit;
use yard_runtime::files::{FileError, FolderLock};
use yard_runtime::identity::{Identity, Principal};
use yard_runtime::sd_notify::Manager;
use yard_runtime::shutdown::{Outcome, Signal, Signals, Tasks};
use yard_runtime::tls::TlsError;

/// How long Tokio tasks may take to stop.
const GRACE: Duration = Duration::from_secs(3);
/// How long the driver may take to answer a liveness check.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code of a process whose storage failed (`EX_SOFTWARE`).
const STORAGE_EXIT: u8 = 70;
/// The exit code if the data directory has no valid node identity, so that a restart cannot help
/// (`EX_DATAERR`).
pub const EXIT_DIRECTORY: u8 = 65;

/// Why an agent cannot start or continue.
#[derive(Debug, Error)]
pub enum ServiceError {
    /// The machine has not joined a cluster.
    #[error("{} does not belong to a node yet; run `yard agent join` first", .0.display())]
    NotJoined(PathBuf),
    /// Another agent uses the data directory.
    #[error("the agent's directory is in use")]
    InUse(#[source] FileError),
    /// The data directory was restored to an earlier state, and the jobs on this node cannot be
    /// killed.
    #[error("cannot kill the untracked jobs on this node")]
    Clear(#[from] KillAllError),
    /// The boot id cannot be read.
    #[error("cannot read the boot id")]
    Boot(#[source] io::Error),
    /// One of the agent's files cannot be read or written.
    #[error("cannot read or save the node's state")]
    NodeFiles(#[from] NodeFilesError),
    /// The certificate belongs to another principal.
    #[error("the certificate is for {found}, but this node is {expected}")]
    PrincipalMismatch {
        /// The principal in the certificate.
        found: Principal,
        /// The principal in the node file.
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
    Threads(#[source] io::Error),
    /// The signal handlers cannot be installed.
    #[error("cannot install signal handlers")]
    Signals(#[source] io::Error),
    /// A Tokio task exited unexpectedly.
    #[error("the background task {name:?} {}", describe_outcome(.outcome))]
    Task {
        /// The task's name.
        name: &'static str,
        /// How it exited.
        outcome: Outcome,
    },
}

fn describe_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Returned => "exited unexpectedly".into(),
        Outcome::Panicked(message) => format!("panicked: {message}"),
        Outcome::Aborted => "was aborted".into(),
    }
}

impl ServiceError {
    /// The exit code of the process.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            ServiceError::NodeFiles(_)
            | ServiceError::Driver(DriverError::Store(_) | DriverError::Io { .. }) => STORAGE_EXIT,
            ServiceError::NotJoined(_) | ServiceError::PrincipalMismatch { .. } => EXIT_DIRECTORY,
            _ => 1,
        }
    }
}

/// The entry point for starting an agent: see [`Service::start`].
#[derive(Debug)]
pub struct Service;

/// A running agent. Dropping it stops it without notifying the coordinator.
#[derive(Debug)]
pub struct Handle {
    node: NodeFile,
    shared: Arc<Shared>,
    driver: Arc<driver::Handle>,
    /// All Tokio tasks except `maintenance_task`.
    tasks: Tasks,
    /// The Tokio task that manages maintenance windows. A planned stop must stop it before the
    /// others.
    maintenance: Tasks,
    fatal: mpsc::Receiver<Fatal>,
    /// Incremented with each new certificate.
    certificates: watch::Sender<u64>,
    /// The length of the maintenance window to request at a planned stop.
    maintenance_ms: u64,
    _lock: FolderLock,
}

fn load_identity(node_files: &NodeFiles, node_file: &NodeFile) -> Result<Identity, ServiceError> {
    let identity = Identity::load(node_files.directory()).map_err(NodeFilesError::from)?;
    let found = identity.peer().principal;
    let expected = Principal::Node(node_file.node);
    if found != expected {
        return Err(ServiceError::PrincipalMismatch { found, expected });
    }
    Ok(identity)
}

impl Handle {
    /// The node's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node.node
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.node.name
    }

    /// Whether the node currently holds a lease from a majority of the coordinators.
    #[must_use]
    pub fn holds_lease(&self) -> bool {
        held_now(&self.shared.lease.borrow()).is_some()
    }

    /// Whether the driver, on which all Tokio tasks depend, responds.
    pub async fn is_alive(&self) -> bool {
        let response = tokio::time::timeout(LIVENESS_TIMEOUT, self.driver.statuses()).await;
        matches!(response, Ok(Ok(_)))
    }

    /// Waits until the agent cannot continue. Pass the result to
    /// [`RunningAgent::stop_after_failure`].
    pub async fn ended(&mut self) -> Ended {
        loop {
            let exited_task = tokio::select! {
                Some(error) = self.fatal.recv() => return Ended(EndCause::Fatal(error)),
                Some(exited_task) = self.tasks.next_ended() => exited_task,
                Some(exited_task) = self.maintenance.next_ended() => match exited_task.outcome {
                    Outcome::Returned => continue,
                    Outcome::Panicked(_) | Outcome::Aborted => exited_task,
                },
            };
            // A task sends its fatal error before it exits.
            if let Ok(error) = self.fatal.try_recv() {
                return Ended(EndCause::Fatal(error));
            }
            return Ended(EndCause::Task { name: exited_task.name, outcome: exited_task.outcome });
        }
    }

    /// Reloads the certificate from disk.
    ///
    /// # Errors
    /// If the certificate is unusable; the old one then stays in use.
    pub fn reload(&self) -> Result<(), ServiceError> {
        let identity = load_identity(&self.shared.node_files, &self.node)?;
        match certificate::activate(&self.shared.cluster.tls, &self.certificates, &identity) {
            Err(certificate::CertificateError::Tls(error)) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Stops without notifying the coordinator; jobs keep running.
    ///
    /// # Errors
    /// If storage fails.
    pub async fn stop(self) -> Result<(), ServiceError> {
        self.shut_down().await
    }

    /// Stops after [`RunningAgent::wait_for_failure`], and returns the error that stopped the
    /// agent.
    pub async fn abandon(self, Ended(cause): Ended) -> ServiceError {
        let stop_result = self.shut_down().await;
        match (cause, stop_result) {
            (EndCause::Fatal(Fatal::NodeFiles(error)), _) => error.into(),
            (EndCause::Fatal(Fatal::Driver), Err(error)) => error,
            (EndCause::Fatal(Fatal::Driver), Ok(())) => DriverError::Ended.into(),
            (EndCause::Task { name, outcome }, _) => ServiceError::Task { name, outcome },
        }
    }

    async fn stop_maintenance_task(&mut self) {
        for late_task in std::mem::take(&mut self.maintenance).stop(GRACE).await {
            tracing::warn!(
                outcome = ?late_task.outcome,
                "the task that ends maintenance did not stop in time"
            );
        }
    }

    async fn shut_down(mut self) -> Result<(), ServiceError> {
        self.stop_maintenance_task().await;
        for late_task in self.tasks.stop(GRACE).await {
            tracing::warn!(
                task = late_task.name,
                outcome = ?late_task.outcome,
                "a background task did not stop in time"
            );
        }
        drop(self.shared);
        let driver = Arc::into_inner(self.driver).ok_or(DriverError::Ended)?;
        Ok(driver.shutdown().await?)
    }
}

/// Why a running agent cannot continue.
#[derive(Debug)]
pub struct Ended(EndCause);

#[derive(Debug)]
enum EndCause {
    Fatal(Fatal),
    Task { name: &'static str, outcome: Outcome },
}

/// Runs an agent until a signal stops it or it fails.
///
/// # Errors
/// If it cannot start, or fails later.
pub async fn run(options: Options) -> Result<(), ServiceError> {
    let mut signals = Signals::install().map_err(ServiceError::Signals)?;
    // The OOM killer should choose jobs before the agent. This fails without privileges.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-900");
    // Each assignment needs several file descriptors.
    fd_limit::raise();
    let systemd = Manager::of_process();
    loop {
        let agent = Service::start(options.clone()).await?;
        tracing::info!(node = agent.name(), "agent started");
        systemd.ready();
        match serve(agent, &mut signals, &systemd).await {
            Err(ServiceError::Driver(DriverError::StaleState { last_received })) => {
                reset::run(&options, last_received).await?;
            }
            result => return result,
        }
    }
}

/// Handles signals and systemd's watchdog until the agent is stopped or fails.
async fn serve(
    mut agent: Handle,
    signals: &mut Signals,
    systemd: &Manager,
) -> Result<(), ServiceError> {
    let mut watchdog_timer = systemd.pulse();
    loop {
        tokio::select! {
            signal = signals.next() => match signal {
                Signal::Stop => {
                    systemd.stopping();
                    return if shutdown::is_in_progress().await {
                        agent.stop_for_shutdown(systemd).await
                    } else {
                        agent.leave().await
                    };
                }
                Signal::Reload => {
                    if let Err(error) = agent.reload() {
                        tracing::warn!(%error, "cannot reload the certificate");
                    }
                }
            },
            () = watchdog_timer.beat() => {
                if agent.is_alive().await {
                    systemd.alive();
                }
            }
            failure = agent.ended() => return Err(agent.abandon(failure).await),
        }
    }
}
