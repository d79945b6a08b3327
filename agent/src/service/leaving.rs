//! Agents that stop on purpose, or with their machine, and come back.

use super::{GRACE, Handle, ServiceError};
use crate::cloud;
use crate::cluster::maintenance::{self, Ask};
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

/// How long the members may take to grant that the agent leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long they may take to take back what was granted.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cluster may take to order jobs to stop when the machine shuts down.
const STOP_ORDER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the assignments are polled while the machine shuts down.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Handle {
    /// Leaves on purpose: the coordinator is asked not to give the node up for a while, and what
    /// runs goes on.
    ///
    /// # Errors
    /// If storage fails. That nothing was granted is no error: the node then has its lease, and
    /// its ranks their deadlines.
    pub async fn leave(mut self) -> Result<(), ServiceError> {
        // First: it would take back what is said now.
        self.stop_maintenance_task().await;
        let left = self.announce_leave().await;
        let ended = self.shut_down().await;
        left.and(ended)
    }

    /// Leaves as the machine goes down: the cluster ends what runs here, so that a whole gang has
    /// the time to save its work, and has it run elsewhere. Returns when that is done, at most
    /// after the time that the agent may be away.
    ///
    /// # Errors
    /// If storage fails.
    pub async fn go_down(mut self, manager: &Manager) -> Result<(), ServiceError> {
        self.stop_maintenance_task().await;
        self.shared.node_files.save_away()?;
        if let Some(settings) = &self.shared.cloud {
            cloud::report_shutdown_notice(&self.shared.cluster, settings).await;
        }
        let go_down = Ask::GoDown { for_ms: self.maintenance_ms };
        let ended = match maintenance::ask(&self.shared.cluster, go_down, LEAVE_TIMEOUT).await {
            Ok(()) => self.wait_until_idle(manager).await,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot notify the coordinator that the node is shutting down"
                );
                Ok(())
            }
        };
        let stopped = self.shut_down().await;
        ended.and(stopped)
    }

    /// Waits until nothing runs here, and the cluster knows.
    async fn wait_until_idle(&self, manager: &Manager) -> Result<(), ServiceError> {
        let begun = Instant::now();
        loop {
            let (_, shares) = self.driver.shares().await?;
            // Coordinators of the version before end nothing.
            let is_stopping =
                shares.iter().any(|share| share.stops) || begun.elapsed() < STOP_ORDER_TIMEOUT;
            let has_time = begun.elapsed() < Duration::from_millis(self.maintenance_ms);
            if shares.is_empty() || !is_stopping || !has_time {
                let left = shares.len();
                tracing::info!(left, "the node is shutting down");
                return Ok(());
            }
            manager.needs(GRACE + POLL_INTERVAL * 10);
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn announce_leave(&self) -> Result<(), ServiceError> {
        let (_, shares) = self.driver.shares().await?;
        let runs = |state| match state {
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => true,
            AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped => false,
        };
        let has_ranks = shares.iter().any(|share| runs(share.state));
        let asked_ms = boot_ms();
        // Before: it may be granted, and the answer lost.
        self.shared.node_files.save_away()?;
        let leave = Ask::Leave { for_ms: self.maintenance_ms };
        if let Err(error) = maintenance::ask(&self.shared.cluster, leave, LEAVE_TIMEOUT).await {
            tracing::warn!(%error, "cannot notify the coordinator that the agent is stopping");
            return Ok(());
        }
        if has_ranks {
            let maintenance_ms = maintenance_until_ms(asked_ms, self.maintenance_ms);
            let held = *self.shared.held.borrow();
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
            held: &shared.held,
        };
        cloud::follow(node, settings, stop).await;
    }
    Ok(())
}

/// Says that the agent is back, and gives back what was granted if no rank counts on it. Not before
/// it holds its lease, which members may have promised away meanwhile: work comes at once, and a
/// node without a lease is given up.
async fn announce_return(shared: &Shared, stop: &CancellationToken) -> Result<(), Fatal> {
    let mut held = shared.held.clone();
    tokio::select! {
        () = stop.cancelled() => return Ok(()),
        // An error: the agent ends.
        holds = held.wait_for(|lease| held_now(lease).is_some()) => {
            if holds.is_err() {
                return Ok(());
            }
        }
    }
    let what = match shared.driver.found_maintenance_ms() > boot_ms() {
        true => Ask::Back,
        false => Ask::End,
    };
    let asked = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        asked = maintenance::ask(&shared.cluster, what, RETURN_TIMEOUT) => asked,
    };
    if let Err(error) = asked {
        tracing::warn!(%error, "cannot end maintenance; it continues until it expires");
    }
    Ok(shared.node_files.remove_away()?)
}
