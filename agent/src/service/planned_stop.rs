//! Planned stops of the agent or its node, and the end of the maintenance window after a restart.
//! During a *maintenance window*, the node is not marked `Lost`, and shims do not fence their
//! ranks.

use super::{GRACE, Handle, ServiceError};
use crate::cloud;
use crate::cluster::maintenance::{MaintenanceAction, request_maintenance};
use crate::fatal::Fatal;
use crate::session::Shared;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_agent_base::lease_file::held_now;
use yard_agent_sys::boot_ms;
use yard_common::state::AssignmentState;
use yard_core::agent::Lease;
use yard_core::lease::times::maintenance_until_ms;
use yard_runtime::sd_notify::Manager;
use yard_runtime::shutdown::CancellationToken;

/// The `tracing` target of this module. Log filters refer to it, so it is not the module's path.
const LOG_TARGET: &str = "yard_agent::service::leaving";

/// How long the coordinators may take to grant a maintenance window.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the coordinators may take to end a maintenance window.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cluster may take to start stopping the node's jobs when the machine shuts down.
const STOP_ORDER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the assignments are polled while the machine shuts down.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Handle {
    /// Stops the agent, as for a restart or an upgrade, after requesting a maintenance window. Jobs
    /// keep running.
    ///
    /// # Errors
    /// If storage fails. It is not an error if no window is granted: the node's lease and the
    /// deadlines of its ranks then apply as usual.
    pub async fn leave(mut self) -> Result<(), ServiceError> {
        // Stop this Tokio task first, or it could end the window that is requested next.
        self.stop_maintenance_task().await;
        let request_result = self.announce_leave().await;
        let stop_result = self.shut_down().await;
        request_result.and(stop_result)
    }

    /// Stops because the node is shutting down. The cluster stops this node's jobs, so that each
    /// whole gang has time to checkpoint, and reschedules them. Returns when they have stopped, or
    /// at the latest when the maintenance window ends.
    ///
    /// # Errors
    /// If storage fails.
    pub async fn stop_for_shutdown(mut self, systemd: &Manager) -> Result<(), ServiceError> {
        self.stop_maintenance_task().await;
        self.shared.node_files.save_away()?;
        if let Some(cloud_settings) = &self.shared.cloud {
            cloud::report_shutdown_notice(&self.shared.cluster, cloud_settings).await;
        }
        let action = MaintenanceAction::GoDown { for_ms: self.maintenance_ms };
        let drain_result =
            match request_maintenance(&self.shared.cluster, action, LEAVE_TIMEOUT).await {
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
        let stop_result = self.shut_down().await;
        drain_result.and(stop_result)
    }

    /// Waits until the node has no assignments and the cluster has acknowledged their exits.
    /// Returns earlier if the cluster does not stop them, or when the maintenance window ends.
    async fn wait_until_idle(&self, systemd: &Manager) -> Result<(), ServiceError> {
        let started_at = Instant::now();
        loop {
            let (_, statuses) = self.driver.statuses().await?;
            // Do not wait for stop requests forever: coordinators of the previous version send
            // none.
            let may_be_stopping = statuses.iter().any(|status| status.is_stopping)
                || started_at.elapsed() < STOP_ORDER_TIMEOUT;
            let has_time_left = started_at.elapsed() < Duration::from_millis(self.maintenance_ms);
            if statuses.is_empty() || !may_be_stopping || !has_time_left {
                tracing::info!(
                    target: LOG_TARGET,
                    left = statuses.len(),
                    "the node is shutting down"
                );
                return Ok(());
            }
            // Extend systemd's stop timeout: enough for the next poll, and then to stop the agent.
            systemd.needs(GRACE + POLL_INTERVAL * 10);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests a maintenance window, and passes its end to the shims if they have ranks.
    async fn announce_leave(&self) -> Result<(), ServiceError> {
        let (_, statuses) = self.driver.statuses().await?;
        let is_active = |state| match state {
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => true,
            AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped => false,
        };
        let has_ranks = statuses.iter().any(|status| is_active(status.state));
        let requested_at_ms = boot_ms();
        // First record that the next agent must end the window: it may be granted even if the
        // response is lost.
        self.shared.node_files.save_away()?;
        let action = MaintenanceAction::Leave { for_ms: self.maintenance_ms };
        if let Err(error) = request_maintenance(&self.shared.cluster, action, LEAVE_TIMEOUT).await {
            tracing::warn!(
                target: LOG_TARGET,
                %error,
                "cannot notify the coordinator that the agent is stopping"
            );
            return Ok(());
        }
        if has_ranks {
            let window_ends_at_ms = maintenance_until_ms(requested_at_ms, self.maintenance_ms);
            let lease = *self.shared.lease.borrow();
            self.driver.lease(Lease { maintenance_ms: window_ends_at_ms, ..lease }).await?;
        }
        Ok(())
    }
}

/// Ends the maintenance window of the last stop, then handles cloud notices. The order matters:
/// otherwise this could end a window that was granted for a notice, such as a pause of the VM.
pub(super) async fn manage_maintenance(
    shared: Arc<Shared>,
    stop: CancellationToken,
) -> Result<(), Fatal> {
    if shared.node_files.is_away() {
        announce_return(&shared, &stop).await?;
    }
    if let Some(cloud_settings) = &shared.cloud {
        let node = cloud::Node {
            cluster: &shared.cluster,
            driver: &shared.driver,
            file_server: &shared.file_server,
            lease: &shared.lease,
        };
        cloud::watch_notices(node, cloud_settings, stop).await;
    }
    Ok(())
}

/// Reports that the agent has restarted, and ends the maintenance window unless ranks depend on it.
/// Waits for a lease first, because the coordinators may meanwhile have promised not to renew it.
/// After the report the node gets jobs immediately, and without a lease it would be marked `Lost`.
async fn announce_return(shared: &Shared, stop: &CancellationToken) -> Result<(), Fatal> {
    let mut lease_rx = shared.lease.clone();
    tokio::select! {
        () = stop.cancelled() => return Ok(()),
        // An error means that the agent is stopping.
        wait_result = lease_rx.wait_for(|lease| held_now(lease).is_some()) => {
            if wait_result.is_err() {
                return Ok(());
            }
        }
    }
    let is_window_in_use = shared.driver.recovered_maintenance_ms() > boot_ms();
    let action = if is_window_in_use { MaintenanceAction::Back } else { MaintenanceAction::End };
    let response = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        response = request_maintenance(&shared.cluster, action, RETURN_TIMEOUT) => response,
    };
    if let Err(error) = response {
        tracing::warn!(
            target: LOG_TARGET,
            %error,
            "cannot end maintenance; it continues until it expires"
        );
    }
    Ok(shared.node_files.remove_away()?)
}
