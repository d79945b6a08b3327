//! Planned stops of the agent or its node, and the end of the maintenance window after a restart.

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

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::service::leaving";

/// How long the coordinators may take to grant a maintenance window.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the coordinators may take to end a maintenance window.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cluster may take to order jobs to stop when the machine shuts down.
const STOP_ORDER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the assignments are polled while the machine shuts down.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Handle {
    /// Performs a planned stop: requests a maintenance window, during which the node is not marked
    /// `Lost`. Jobs keep running.
    ///
    /// # Errors
    /// If storage fails. It is not an error if no window is granted: the node's lease and the
    /// deadlines of its ranks then apply as usual.
    pub async fn leave(mut self) -> Result<(), ServiceError> {
        // Stop this task first, or it could end the window that is requested next.
        self.stop_maintenance_task().await;
        let announced = self.announce_leave().await;
        let stopped = self.shut_down().await;
        announced.and(stopped)
    }

    /// Stops because the node is shutting down. The cluster stops this node's jobs, so that each
    /// whole gang has time to checkpoint, and reschedules them. Returns when they have stopped, or
    /// at the latest after `maintenance_ms`.
    ///
    /// # Errors
    /// If storage fails.
    pub async fn stop_for_shutdown(mut self, manager: &Manager) -> Result<(), ServiceError> {
        self.stop_maintenance_task().await;
        self.shared.node_files.save_away()?;
        if let Some(settings) = &self.shared.cloud {
            cloud::report_shutdown_notice(&self.shared.cluster, settings).await;
        }
        let go_down = MaintenanceAction::GoDown { for_ms: self.maintenance_ms };
        let drained = match request_maintenance(&self.shared.cluster, go_down, LEAVE_TIMEOUT).await
        {
            Ok(()) => self.wait_until_idle(manager).await,
            Err(error) => {
                tracing::warn!(
                    target: LOG_TARGET,
                    %error,
                    "cannot notify the coordinator that the node is shutting down"
                );
                Ok(())
            }
        };
        let stopped = self.shut_down().await;
        drained.and(stopped)
    }

    /// Waits until the node has no assignments and the cluster has acknowledged their exits.
    async fn wait_until_idle(&self, manager: &Manager) -> Result<(), ServiceError> {
        let started_at = Instant::now();
        loop {
            let (_, statuses) = self.driver.statuses().await?;
            // Coordinators of the previous version send no stop orders.
            let is_stopping = statuses.iter().any(|status| status.is_stopping)
                || started_at.elapsed() < STOP_ORDER_TIMEOUT;
            let has_time = started_at.elapsed() < Duration::from_millis(self.maintenance_ms);
            if statuses.is_empty() || !is_stopping || !has_time {
                tracing::info!(
                    target: LOG_TARGET,
                    left = statuses.len(),
                    "the node is shutting down"
                );
                return Ok(());
            }
            manager.needs(GRACE + POLL_INTERVAL * 10);
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn announce_leave(&self) -> Result<(), ServiceError> {
        let (_, statuses) = self.driver.statuses().await?;
        let is_active = |state| match state {
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => true,
            AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped => false,
        };
        let has_ranks = statuses.iter().any(|status| is_active(status.state));
        let requested_ms = boot_ms();
        // Record this first: the window may be granted even if the response is lost.
        self.shared.node_files.save_away()?;
        let leave = MaintenanceAction::Leave { for_ms: self.maintenance_ms };
        if let Err(error) = request_maintenance(&self.shared.cluster, leave, LEAVE_TIMEOUT).await {
            tracing::warn!(
                target: LOG_TARGET,
                %error,
                "cannot notify the coordinator that the agent is stopping"
            );
            return Ok(());
        }
        if has_ranks {
            let maintenance_ms = maintenance_until_ms(requested_ms, self.maintenance_ms);
            let held = *self.shared.lease.borrow();
            self.driver.lease(Lease { maintenance_ms, ..held }).await?;
        }
        Ok(())
    }
}

/// Ends the maintenance window of the last stop, then follows cloud notices. The order matters: a
/// window that was granted for a freeze must not be ended.
pub(super) async fn manage_maintenance(
    shared: Arc<Shared>,
    stop: CancellationToken,
) -> Result<(), Fatal> {
    if shared.node_files.is_away() {
        announce_return(&shared, &stop).await?;
    }
    if let Some(settings) = &shared.cloud {
        let node = cloud::Node {
            cluster: &shared.cluster,
            driver: &shared.driver,
            file_server: &shared.file_server,
            lease: &shared.lease,
        };
        cloud::watch_notices(node, settings, stop).await;
    }
    Ok(())
}

/// Reports that the agent is back, and ends the maintenance window unless ranks depend on it. Waits
/// for a lease first, because the coordinators may meanwhile have promised not to renew it: the
/// node gets work immediately, and would be marked `Lost` without a lease.
async fn announce_return(shared: &Shared, stop: &CancellationToken) -> Result<(), Fatal> {
    let mut held = shared.lease.clone();
    tokio::select! {
        () = stop.cancelled() => return Ok(()),
        // An error means that the agent is stopping.
        acquired = held.wait_for(|lease| held_now(lease).is_some()) => {
            if acquired.is_err() {
                return Ok(());
            }
        }
    }
    let request = if shared.driver.recovered_maintenance_ms() > boot_ms() {
        MaintenanceAction::Back
    } else {
        MaintenanceAction::End
    };
    let response = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        response = request_maintenance(&shared.cluster, request, RETURN_TIMEOUT) => response,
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
