//! Agents that stop on purpose, or with their machine, and come back.

use super::{GRACE, Handle, ServiceError};
use crate::cloud;
use crate::fatal::Fatal;
use crate::session::Shared;
use crate::session::lease::held_now;
use crate::session::maintenance::{self, Ask};
use crate::sys::boot_ms;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_common::state::AssignmentState;
use yard_core::agent::Lease;
use yard_core::lease::times::maintenance_until_ms;
use yard_runtime::sd_notify::Manager;
use yard_runtime::shutdown::CancellationToken;

/// How long the members may take to grant that the agent leaves.
const LEAVE: Duration = Duration::from_secs(2);
/// How long they may take to take back what was granted.
const RETURN: Duration = Duration::from_secs(60);
/// How long the cluster may take to say that what runs here is to end, as the machine goes down.
const TOLD: Duration = Duration::from_secs(2);
/// Between two looks at what runs, as the machine goes down.
const LOOK: Duration = Duration::from_millis(100);

impl Handle {
    /// Leaves on purpose: the coordinator is asked not to give the node up for a while, and what
    /// runs goes on.
    ///
    /// # Errors
    /// If storage fails. That nothing was granted is no error: the node then has its lease, and
    /// its ranks their deadlines.
    pub async fn leave(mut self) -> Result<(), ServiceError> {
        // First: it would take back what is said now.
        self.end_return().await;
        let left = self.announce().await;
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
        self.end_return().await;
        self.shared.node_files.save_away()?;
        cloud::last_look(&self.shared).await;
        let go_down = Ask::GoDown { for_ms: self.maintenance_ms };
        let ended = match maintenance::ask(&self.shared, go_down, LEAVE).await {
            Ok(()) => self.await_ends(manager).await,
            Err(error) => {
                tracing::warn!(%error, "the machine goes down, and the coordinator does not know");
                Ok(())
            }
        };
        let stopped = self.shut_down().await;
        ended.and(stopped)
    }

    /// Waits until nothing runs here, and the cluster knows.
    async fn await_ends(&self, manager: &Manager) -> Result<(), ServiceError> {
        let begun = Instant::now();
        loop {
            let (_, shares) = self.driver.shares().await?;
            // Coordinators of the version before end nothing.
            let is_told = shares.iter().any(|share| share.stops) || begun.elapsed() < TOLD;
            let has_time = begun.elapsed() < Duration::from_millis(self.maintenance_ms);
            if shares.is_empty() || !is_told || !has_time {
                let left = shares.len();
                tracing::info!(left, "the machine goes down");
                return Ok(());
            }
            manager.needs(GRACE + LOOK * 10);
            sleep(LOOK).await;
        }
    }

    async fn announce(&self) -> Result<(), ServiceError> {
        let (_, shares) = self.driver.shares().await?;
        let runs = |state| match state {
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => true,
            AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped => false,
        };
        let handed = shares.iter().any(|share| runs(share.state));
        let asked_ms = boot_ms();
        // Before: it may be granted, and the answer lost.
        self.shared.node_files.save_away()?;
        let leave = Ask::Leave { for_ms: self.maintenance_ms };
        if let Err(error) = maintenance::ask(&self.shared, leave, LEAVE).await {
            tracing::warn!(%error, "the agent leaves, and the coordinator does not know");
            return Ok(());
        }
        if handed {
            let maintenance_ms = maintenance_until_ms(asked_ms, self.maintenance_ms);
            let held = *self.shared.held.borrow();
            self.driver.lease(Lease { maintenance_ms, ..held }).await?;
        }
        Ok(())
    }
}

/// Speaks of maintenance while the agent works. One after the other: what is given back at a return
/// must not be what was granted for a freeze.
pub(super) async fn attend(shared: Arc<Shared>, stop: CancellationToken) -> Result<(), Fatal> {
    if shared.node_files.is_away() {
        come_back(&shared, &stop).await?;
    }
    cloud::follow(&shared, stop).await;
    Ok(())
}

/// Says that the agent is back, and gives back what was granted if no rank counts on it. Not before
/// it holds its lease, which members may have promised away meanwhile: work comes at once, and a
/// node without a lease is given up.
async fn come_back(shared: &Shared, stop: &CancellationToken) -> Result<(), Fatal> {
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
        asked = maintenance::ask(shared, what, RETURN) => asked,
    };
    if let Err(error) = asked {
        tracing::warn!(%error, "maintenance goes on until its time is over");
    }
    Ok(shared.node_files.remove_away()?)
}
