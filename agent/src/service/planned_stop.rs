//! Handles planned stops of the agent or its node (not those of jobs), ends the maintenance window
//! after a restart, and runs the watcher of the cloud's notices. During a *maintenance window*, the
//! node is not marked `Lost`, and shims do not fence their ranks. A stopping agent saves a *pending
//! return* marker, which makes the next agent announce its return, and end the window unless ranks
//! depend on it.

use super::{RunningAgent, ServiceError, TOKIO_TASK_STOP_TIMEOUT};
use crate::cloud;
use crate::cluster::maintenance::{MaintenanceAction, request_maintenance};
use crate::fatal::FatalError;
use crate::session::SessionState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_agent_base::lease_file::lease_id_if_unexpired;
use yard_agent_sys::boot_clock_ms;
use yard_common::state::AssignmentState;
use yard_core::agent::LeaseDeadlines;
use yard_core::lease::times::maintenance_until_ms;
use yard_runtime::sd_notify::ServiceManager;
use yard_runtime::shutdown::CancellationToken;

/// The `tracing` target. It differs from the module path so that existing log filters keep
/// matching.
const LOG_TARGET: &str = "yard_agent::service::leaving";

/// How long the coordinators may take to grant a maintenance window.
const WINDOW_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the coordinators may take to end a maintenance window.
const WINDOW_END_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait, when the machine shuts down, for the cluster to request the stop of this
/// node's jobs.
const JOB_STOP_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the assignments are polled while the machine shuts down.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl RunningAgent {
    /// Stops the agent, as for a restart or an upgrade, after requesting a maintenance window. Jobs
    /// keep running.
    ///
    /// # Errors
    /// If storage fails. It is not an error if no window is granted: the node's lease and the
    /// deadlines of its ranks then apply as usual.
    pub async fn stop_for_maintenance(mut self) -> Result<(), ServiceError> {
        // Stop the Tokio task that manages maintenance first, or it could end the window that is
        // requested next.
        self.stop_maintenance_task().await;
        let request_result = self.request_maintenance_window().await;
        let stop_result = self.stop_tasks_and_driver().await;
        request_result.and(stop_result)
    }

    /// Stops the agent because the node is shutting down. The cluster stops this node's jobs, so
    /// that all nodes of each gang have time to checkpoint, and reschedules them. Returns when they
    /// have stopped, or at the latest when the maintenance window ends.
    ///
    /// # Errors
    /// If storage fails.
    pub async fn stop_for_shutdown(mut self, systemd: &ServiceManager) -> Result<(), ServiceError> {
        self.stop_maintenance_task().await;
        self.session.node_files.save_pending_maintenance_return()?;
        if let Some(cloud_settings) = &self.session.cloud {
            cloud::report_shutdown_notice(&self.session.cluster, cloud_settings).await;
        }
        let action = MaintenanceAction::AnnounceShutdown { window_ms: self.maintenance_window_ms };
        let wait_result = match request_maintenance(
            &self.session.cluster,
            action,
            WINDOW_REQUEST_TIMEOUT,
        )
        .await
        {
            Ok(()) => self.wait_until_idle(systemd).await,
            Err(error) => {
                tracing::warn!(
                    target: LOG_TARGET,
                    %error,
                    "cannot notify the coordinator that the node is shutting down"
                );
                Ok(())
            }
        };
        let stop_result = self.stop_tasks_and_driver().await;
        wait_result.and(stop_result)
    }

    /// Waits until the node has no assignments and the cluster has acknowledged their exits.
    /// Returns earlier if the cluster does not stop them, or when the maintenance window ends.
    async fn wait_until_idle(&self, systemd: &ServiceManager) -> Result<(), ServiceError> {
        let started_at = Instant::now();
        loop {
            let (_, statuses) = self.driver.statuses().await?;
            // Wait only briefly for the first stop request, because the leader may be unreachable.
            let is_stop_expected = statuses.iter().any(|status| status.is_stopping)
                || started_at.elapsed() < JOB_STOP_REQUEST_TIMEOUT;
            let has_time_left =
                started_at.elapsed() < Duration::from_millis(self.maintenance_window_ms);
            if statuses.is_empty() || !is_stop_expected || !has_time_left {
                tracing::info!(
                    target: LOG_TARGET,
                    left = statuses.len(),
                    "the node is shutting down"
                );
                return Ok(());
            }
            // Extend systemd's stop timeout: enough for the next poll, and then to stop the agent.
            systemd.extend_timeout(TOKIO_TASK_STOP_TIMEOUT + POLL_INTERVAL * 10);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests a maintenance window, and passes its deadline to the shims if any assignment is
    /// active.
    async fn request_maintenance_window(&self) -> Result<(), ServiceError> {
        let (_, statuses) = self.driver.statuses().await?;
        let is_active = |state| match state {
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => true,
            AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped => false,
        };
        let has_active_assignments = statuses.iter().any(|status| is_active(status.state));
        let requested_at_ms = boot_clock_ms();
        // First record that the next agent must announce its return, because the window may be
        // granted even if the response is lost.
        self.session.node_files.save_pending_maintenance_return()?;
        let action = MaintenanceAction::OpenWindow { window_ms: self.maintenance_window_ms };
        if let Err(error) =
            request_maintenance(&self.session.cluster, action, WINDOW_REQUEST_TIMEOUT).await
        {
            tracing::warn!(
                target: LOG_TARGET,
                %error,
                "cannot notify the coordinator that the agent is stopping"
            );
            return Ok(());
        }
        if has_active_assignments {
            let window_ends_at_ms =
                maintenance_until_ms(requested_at_ms, self.maintenance_window_ms);
            let lease = *self.session.lease.borrow();
            self.driver
                .apply_lease(LeaseDeadlines { maintenance_until_ms: window_ends_at_ms, ..lease })
                .await?;
        }
        Ok(())
    }
}

/// Announces the agent's return from a planned stop, if there was one. Then watches the cloud's
/// notices until `stop`. In the opposite order, the announcement could end a window that was
/// granted for a notice, such as a pause of the VM.
pub(super) async fn manage_maintenance(
    session: Arc<SessionState>,
    stop: CancellationToken,
) -> Result<(), FatalError> {
    if session.node_files.has_pending_maintenance_return() {
        announce_return(&session, &stop).await?;
    }
    if let Some(cloud_settings) = &session.cloud {
        let context = cloud::NoticeContext {
            cluster: &session.cluster,
            driver: &session.driver,
            file_server: &session.file_server,
            lease: &session.lease,
        };
        cloud::watch_notices(context, cloud_settings, stop).await;
    }
    Ok(())
}

/// Reports that the agent has restarted, and ends the maintenance window unless ranks depend on it.
///
/// Waits for a lease first: while the agent was down, the coordinators may have promised not to
/// renew its lease. After the report the node gets jobs immediately, and without a lease the node
/// would be marked `Lost`.
async fn announce_return(
    session: &SessionState,
    stop: &CancellationToken,
) -> Result<(), FatalError> {
    let mut lease_rx = session.lease.clone();
    tokio::select! {
        () = stop.cancelled() => return Ok(()),
        // An error means that the agent is stopping.
        wait_result = lease_rx.wait_for(|lease| lease_id_if_unexpired(lease).is_some()) => {
            if wait_result.is_err() {
                return Ok(());
            }
        }
    }
    let do_ranks_need_window = session.driver.recovered_maintenance_until_ms() > boot_clock_ms();
    // Either action announces the agent's return, and lets the node get new jobs again.
    let action = if do_ranks_need_window {
        MaintenanceAction::AnnounceReturnAndKeepWindow
    } else {
        MaintenanceAction::CancelWindow
    };
    let request_result = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        result = request_maintenance(&session.cluster, action, WINDOW_END_TIMEOUT) => result,
    };
    if let Err(error) = request_result {
        tracing::warn!(
            target: LOG_TARGET,
            %error,
            "cannot end maintenance; it continues until it expires"
        );
    }
    Ok(session.node_files.clear_pending_maintenance_return()?)
}
