//! Schedules the operator's burn-in test, and stores its status. `yard_health::BurnInStatus`
//! decides when the test is due.
//!
//! **Invariants:** the test starts only while the node is idle. If a job arrives during the test,
//! the next poll kills the test, so the two can overlap briefly. A requested health check is
//! complete only once no test is due.

use super::{Options, burn_in_process};
use crate::driver::DriverHandle;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use yard_agent_base::node_files::NodeFiles;
use yard_agent_sys::wall_ms;
use yard_common::condition::ConditionKind;
use yard_common::state::AssignmentState;
use yard_core::command::{Capability, Inventory, capability};
use yard_health::BurnInStatus;

const STATUS_FILE: &str = "burn-in";
/// The interval between two checks of whether the node is idle.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The burn-in test of this node. Without a configured program, it has no effect.
#[derive(Debug)]
pub(crate) struct BurnIn {
    argv: Vec<String>,
    time_limit: Duration,
    node_files: NodeFiles,
    driver: Arc<DriverHandle>,
    status: BurnInStatus,
    /// The number of the last requested health check that has completed except for its burn-in
    /// test.
    pending_check_number: Option<u32>,
    /// Whether a health check has been requested since `status` was last updated.
    is_newly_requested: bool,
    /// At most one Tokio task, which waits for the node to be idle and then runs the test.
    test_task: JoinSet<Result<(), String>>,
    is_running_tx: watch::Sender<bool>,
    is_running_rx: watch::Receiver<bool>,
}

impl BurnIn {
    /// Loads the stored status. A test that an agent restart has interrupted runs again.
    pub(crate) fn load(
        options: &Options,
        node_files: &NodeFiles,
        driver: Arc<DriverHandle>,
    ) -> Self {
        let stored_status = node_files.read(STATUS_FILE).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the status of the burn-in test; it is due");
            Some(BurnInStatus::Due { repaired_fault: None, since_wall_ms: wall_ms() })
        });
        let (is_running_tx, is_running_rx) = watch::channel(false);
        let mut burn_in = BurnIn {
            argv: options.burn_in_argv.clone(),
            time_limit: options.burn_in_timeout,
            node_files: node_files.clone(),
            driver,
            status: stored_status.unwrap_or_default(),
            pending_check_number: None,
            is_newly_requested: false,
            test_task: JoinSet::new(),
            is_running_tx,
            is_running_rx,
        };
        if burn_in.argv.is_empty() {
            burn_in.set_status(BurnInStatus::NotNeeded);
        }
        burn_in
    }

    /// Adds the test to a requested health check whose other parts have completed.
    pub(crate) fn add_to_health_check(&mut self, check_number: u32) {
        self.pending_check_number = self.pending_check_number.max(Some(check_number));
        self.is_newly_requested = true;
    }

    /// Updates the status from `inventory`, which must already have the conditions of all other
    /// checks, and starts or cancels the test. Then adds the test's condition, capability and check
    /// number to the inventory.
    pub(crate) fn update(&mut self, inventory: &mut Inventory) {
        if !self.argv.is_empty() {
            self.update_status(inventory);
            inventory.conditions.extend(self.status.condition(*self.is_running_tx.borrow()));
            add_capability(inventory);
        }
        if !self.status.is_due()
            && let Some(check_number) = self.pending_check_number.take()
        {
            inventory.completed_health_check_number =
                inventory.completed_health_check_number.max(check_number);
        }
    }

    /// Waits until the test starts, is interrupted, or finishes. If it finishes, records its
    /// outcome and writes that to disk. No other method records the outcome. Cancel-safe.
    pub(crate) async fn wait_for_change(&mut self) {
        let outcome = tokio::select! {
            Some(outcome) = self.test_task.join_next() => outcome,
            _ = self.is_running_rx.changed() => return,
        };
        self.is_running_tx.send_replace(false);
        self.set_status(match outcome.expect("the burn-in test does not panic") {
            Ok(()) => BurnInStatus::NotNeeded,
            Err(reason) => BurnInStatus::Failed { reason, since_wall_ms: wall_ms() },
        });
    }

    fn update_status(&mut self, inventory: &Inventory) {
        if std::mem::take(&mut self.is_newly_requested) {
            self.set_status(self.status.after_request(&inventory.conditions, wall_ms()));
        }
        // The test may reset GPUs and links, so ignore faults while it runs.
        if *self.is_running_tx.borrow() {
            return;
        }
        self.set_status(self.status.with_conditions(&inventory.conditions, wall_ms()));
        // Wait for the pool's setup script, which may install the test or the drivers.
        if !self.status.is_due() || inventory.has_condition(ConditionKind::Setup) {
            // Dropping the old set aborts its task.
            self.test_task = JoinSet::new();
            (self.is_running_tx, self.is_running_rx) = watch::channel(false);
        } else if self.test_task.is_empty() {
            let argv = self.argv.clone();
            let is_running_tx = self.is_running_tx.clone();
            self.test_task.spawn(run_when_idle(
                argv,
                self.time_limit,
                self.driver.clone(),
                is_running_tx,
            ));
        }
    }

    fn set_status(&mut self, status: BurnInStatus) {
        if status == self.status {
            return;
        }
        if let Err(error) = self.node_files.write(STATUS_FILE, &status) {
            tracing::warn!(%error, "cannot save the status of the burn-in test");
        }
        self.status = status;
    }
}

fn add_capability(inventory: &mut Inventory) {
    let mut capabilities = inventory.capabilities.take().unwrap_or_default().into_vec();
    let name = capability::BURN_IN.into();
    capabilities.push(Capability { name, details: "".into(), unavailable_reason: None });
    capabilities.sort_by(|left, right| left.name.cmp(&right.name));
    inventory.capabilities = Some(capabilities.into());
}

/// Runs the test once the node is idle. The leader may have placed a job just before it learned
/// that the test is due. The test is then killed, and starts again when the node is idle.
async fn run_when_idle(
    argv: Vec<String>,
    time_limit: Duration,
    driver: Arc<DriverHandle>,
    is_running_tx: watch::Sender<bool>,
) -> Result<(), String> {
    loop {
        wait_until(NodeActivity::Idle, &driver).await;
        tracing::info!(program = argv[0], "burn-in test started");
        is_running_tx.send_replace(true);
        tokio::select! {
            outcome = burn_in_process::run(&argv, time_limit) => {
                return outcome.inspect(|()| tracing::info!("burn-in test passed"));
            }
            () = wait_until(NodeActivity::Busy, &driver) => {
                tracing::info!("burn-in test interrupted by a job");
                is_running_tx.send_replace(false);
            }
        }
    }
}

/// Whether the node is idle: all of its assignments have been reaped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeActivity {
    Idle,
    Busy,
}

async fn wait_until(expected: NodeActivity, driver: &DriverHandle) {
    loop {
        tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        let is_idle = driver.statuses().await.is_ok_and(|(_, assignments)| {
            assignments.iter().all(|assignment| assignment.state == AssignmentState::Reaped)
        });
        let activity = if is_idle { NodeActivity::Idle } else { NodeActivity::Busy };
        if activity == expected {
            return;
        }
    }
}
