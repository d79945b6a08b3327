//! The pool's setup script, which every node of the pool runs before it accepts jobs.
//!
//! ```text
//!   control stream --desired setup--> SetupRunner --> run     bash, with a cgroup and a timeout
//!   health         <--status---------             \-> output  the script's log, limited in size
//! ```
//!
//! The script runs after the coordinator has confirmed the desired revision, unless that revision
//! has already succeeded in this boot. If the agent stops or crashes during a run, the next agent
//! kills the run's processes and runs the script again. So a script can reboot the node, and then
//! runs again from its start. The number of such reboots is limited.
//!
//! **Invariants:** only one run is active at a time. A run is recorded on disk before it starts,
//! and its success is recorded before it is reported.

pub(crate) mod output;
mod reboot;
mod run;

pub(crate) use reboot::run_system_command;

use crate::fatal::FatalError;
use crate::limits::{
    SETUP_REBOOT_TIMEOUT_MS, SETUP_REBOOTS_MAX, SETUP_RETRY_DELAY_MS, SETUP_RETRY_DELAY_MS_MAX,
};
use minicbor::{Decode, Encode};
use run::{RunFailure, RunOutcome, SetupRun};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::node_files::{NodeFiles, NodeFilesError};
use yard_agent_base::paths::Paths;
use yard_agent_sys::wall_ms;
use yard_common::id::{BootId, Incarnation};
use yard_core::command::{PoolSetupScript, SetupId, SetupReport, SetupStage};
use yard_runtime::shutdown::CancellationToken;

/// The node's own settings for pool setups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetupOptions {
    /// Whether setup scripts may run on this node.
    pub is_allowed: bool,
    /// The script's `PATH`.
    pub search_path: String,
    /// The command that reboots the node when the script requests it. If empty, such a request
    /// fails the setup.
    pub reboot_command: Vec<String>,
}

impl Default for SetupOptions {
    fn default() -> SetupOptions {
        let search_path =
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_string();
        SetupOptions { is_allowed: true, search_path, reboot_command: Vec::new() }
    }
}

/// The pool's setup, as last received from the coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DesiredSetup {
    /// The cluster's incarnation when the setup was received.
    #[n(0)]
    pub(crate) incarnation: u32,
    /// The revision and hash of the setup.
    #[n(1)]
    pub(crate) id: SetupId,
    /// The script with its variables and timeout; `None` if the pool has no setup.
    #[n(2)]
    pub(crate) setup: Option<PoolSetupScript>,
    /// Name of the pool.
    #[n(3)]
    pub(crate) pool: String,
}

impl DesiredSetup {
    /// Returns the desired setup after an update from the coordinator, or `None` if the update is
    /// older than `self`. An update omits the script if `id` is unchanged.
    ///
    /// # Errors
    /// If the update names a new setup, but lacks its script.
    pub(crate) fn with_update(
        &self,
        incarnation: Incarnation,
        id: SetupId,
        setup: Option<PoolSetupScript>,
        pool: String,
    ) -> Result<Option<DesiredSetup>, &'static str> {
        let incarnation = incarnation.0;
        if (incarnation, id.revision) < (self.incarnation, self.id.revision) {
            return Ok(None);
        }
        let setup = match setup {
            None if !id.has_setup() => None,
            None if id == self.id => self.setup.clone(),
            None => return Err("the setup script is missing"),
            setup => setup,
        };
        Ok(Some(DesiredSetup { incarnation, id, setup, pool }))
    }
}

/// The desired setup, and whether a coordinator has confirmed it since the agent started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SetupTarget {
    pub(crate) desired: DesiredSetup,
    pub(crate) is_confirmed: bool,
}

/// Records that a setup succeeded in one boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SetupSuccess {
    #[n(0)]
    boot: BootId,
    #[n(1)]
    id: SetupId,
    #[n(2)]
    finished_wall_ms: u64,
}

/// The setup state that survives agent restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SetupState {
    /// The last desired setup that was received.
    #[n(0)]
    pub(crate) desired: DesiredSetup,
    #[n(1)]
    pub(crate) last_success: Option<SetupSuccess>,
    /// The number of the last run; 0 if there was none.
    #[n(2)]
    pub(crate) last_run_number: u32,
    /// Whether the last run started, and its exit has not been observed.
    #[n(3)]
    pub(crate) is_running: bool,
    /// The boot in which the last run started, if that run has neither succeeded nor failed. If the
    /// next agent starts in another boot, a reboot has interrupted the run.
    #[n(4)]
    pub(crate) unfinished_run_boot: Option<BootId>,
    /// The number of reboots that interrupted the desired revision since its last success.
    #[n(5)]
    #[cbor(default)]
    pub(crate) reboot_count: u32,
}

/// The setup status that the node reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SetupStatus {
    pub(crate) report: Option<SetupReport>,
    /// Why the node accepts no jobs, if the setup is the cause.
    pub(crate) unavailable_reason: Option<String>,
    /// The cause of the reported failure, if the setup has failed.
    failure_cause: Option<String>,
}

impl SetupState {
    /// Loads the state that the previous agent saved.
    pub(crate) fn load(node_files: &NodeFiles) -> Result<SetupState, NodeFilesError> {
        Ok(node_files.read("setup")?.unwrap_or_default())
    }

    pub(crate) fn save(&self, node_files: &NodeFiles) -> Result<(), NodeFilesError> {
        node_files.write("setup", self)
    }

    /// The status that follows from the stored state: the last success, if it was in this boot.
    pub(crate) fn stored_status(&self, boot: BootId) -> SetupStatus {
        let success = self.last_success.filter(|success| success.boot == boot);
        let report = success.map(|success| SetupReport {
            id: success.id,
            stage: SetupStage::Done,
            since_wall_ms: success.finished_wall_ms,
        });
        SetupStatus { report, ..SetupStatus::default() }
    }
}

/// The node's settings and identity, as a setup run needs them.
#[derive(Clone, Debug)]
pub(crate) struct SetupContext {
    pub(crate) options: SetupOptions,
    pub(crate) node_name: String,
    pub(crate) paths: Paths,
    pub(crate) cgroups: CgroupSupport,
    pub(crate) boot: BootId,
}

/// Runs the desired setup, and retries it after failures.
#[derive(Debug)]
pub(crate) struct SetupRunner {
    pub(crate) context: SetupContext,
    pub(crate) node_files: NodeFiles,
    pub(crate) state: SetupState,
    /// Receives the desired setup, and whether it is confirmed.
    pub(crate) target_rx: watch::Receiver<SetupTarget>,
    /// The sequence number of the last requested health check. Each new check retries a failed
    /// setup.
    pub(crate) requested_check_number_rx: watch::Receiver<u32>,
    /// Publishes the status.
    pub(crate) status_tx: watch::Sender<SetupStatus>,
}

/// The retry schedule after failures, with exponential backoff.
#[derive(Clone, Copy, Debug, Default)]
struct RetrySchedule {
    retry_at: Option<Instant>,
    failure_count: u32,
}

impl RetrySchedule {
    fn after_failure(self) -> RetrySchedule {
        // The count stops at this value, by which the delay has long reached its maximum.
        const FAILURE_COUNT_MAX: u32 = 16;
        let delay_ms = SETUP_RETRY_DELAY_MS
            .checked_shl(self.failure_count)
            .unwrap_or(SETUP_RETRY_DELAY_MS_MAX);
        let delay = Duration::from_millis(delay_ms.min(SETUP_RETRY_DELAY_MS_MAX));
        RetrySchedule {
            retry_at: Some(Instant::now() + delay),
            failure_count: (self.failure_count + 1).min(FAILURE_COUNT_MAX),
        }
    }
}

impl SetupRunner {
    /// Runs until `stop` is cancelled.
    ///
    /// # Errors
    /// If the state cannot be saved.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), FatalError> {
        self.clean_up_interrupted_run().await?;
        let interrupted_boot =
            self.state.unfinished_run_boot.take_if(|boot| *boot != self.context.boot);
        if interrupted_boot.is_some() {
            self.state.reboot_count = self.state.reboot_count.saturating_add(1);
            self.save().await?;
        }
        let mut retry_schedule = RetrySchedule::default();
        loop {
            let has_setup_changed = self.store_target_and_publish_status().await?;
            if has_setup_changed {
                retry_schedule = RetrySchedule::default();
            }
            let needs_run = self.needs_run();
            let has_too_many_reboots = needs_run && self.state.reboot_count > SETUP_REBOOTS_MAX;
            let retry_at = retry_schedule.retry_at.filter(|_| needs_run && !has_too_many_reboots);
            if has_too_many_reboots {
                let id = self.state.desired.id;
                let failure = too_many_reboots_failure();
                if !self.is_reported_as_failed(id) {
                    tracing::warn!(%id, cause = failure.cause, "pool setup failed");
                }
                self.report_failure(id, &failure);
            } else if needs_run && self.context.options.is_allowed && retry_at.is_none() {
                self.requested_check_number_rx.mark_unchanged();
                match self.run_once(&stop).await? {
                    RunOutcome::Succeeded => retry_schedule = RetrySchedule::default(),
                    RunOutcome::Failed(_) => retry_schedule = retry_schedule.after_failure(),
                    RunOutcome::Interrupted if stop.is_cancelled() => return Ok(()),
                    RunOutcome::Interrupted => {}
                }
                continue;
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                changed = self.target_rx.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                }
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {
                    retry_schedule.retry_at = None;
                }
                changed = self.requested_check_number_rx.changed(),
                    if retry_at.is_some() || has_too_many_reboots =>
                {
                    if changed.is_err() {
                        return Ok(());
                    }
                    retry_schedule.retry_at = None;
                    self.state.reboot_count = 0;
                }
            }
        }
    }

    /// Kills the processes of a run whose exit the previous agent did not observe.
    async fn clean_up_interrupted_run(&mut self) -> Result<(), FatalError> {
        if !self.state.is_running {
            return Ok(());
        }
        tracing::warn!(
            run = self.state.last_run_number,
            "pool setup was interrupted; running it again"
        );
        run::kill_leftovers(&self.context, self.state.last_run_number).await;
        self.state.is_running = false;
        self.save().await
    }

    /// Stores the latest desired setup. Also publishes the status, if the setup is confirmed and
    /// the script will not run: the pool has none, it has already succeeded, or setups are not
    /// allowed. Returns whether the id of the desired setup has changed.
    async fn store_target_and_publish_status(&mut self) -> Result<bool, FatalError> {
        let target = self.target_rx.borrow_and_update().clone();
        let has_setup_changed = target.desired.id != self.state.desired.id;
        if has_setup_changed {
            self.state.unfinished_run_boot = None;
            self.state.reboot_count = 0;
        }
        if target.desired != self.state.desired {
            self.state.desired = target.desired;
            self.save().await?;
        }
        if !target.is_confirmed {
            return Ok(has_setup_changed);
        }
        if !self.state.desired.id.has_setup() {
            self.status_tx.send_replace(SetupStatus::default());
        } else if self.has_succeeded_in_this_boot() {
            self.status_tx.send_replace(self.state.stored_status(self.context.boot));
        } else if !self.context.options.is_allowed {
            let reason = "the node's agent.toml does not allow setups".to_string();
            self.publish_status(SetupStage::Refused, Some(reason));
        }
        Ok(has_setup_changed)
    }

    fn has_succeeded_in_this_boot(&self) -> bool {
        let success = self.state.last_success.filter(|success| success.boot == self.context.boot);
        success.is_some_and(|success| success.id == self.state.desired.id)
    }

    fn needs_run(&self) -> bool {
        let has_confirmed_script =
            self.state.desired.id.has_setup() && self.target_rx.borrow().is_confirmed;
        has_confirmed_script && !self.has_succeeded_in_this_boot()
    }

    /// Runs the script once, and records and reports the outcome.
    async fn run_once(&mut self, stop: &CancellationToken) -> Result<RunOutcome, FatalError> {
        let DesiredSetup { id, setup: Some(setup), pool, .. } = self.state.desired.clone() else {
            return Ok(RunOutcome::Interrupted);
        };
        self.state.last_run_number = self.state.last_run_number.wrapping_add(1).max(1);
        self.state.is_running = true;
        self.state.unfinished_run_boot = Some(self.context.boot);
        self.save().await?;
        // During a retry, keep reporting the previous failure.
        if !self.is_reported_as_failed(id) {
            self.publish_status(SetupStage::Running, Some(format!("{id} is running")));
        }
        let run_number = self.state.last_run_number;
        tracing::info!(%id, run = run_number, "pool setup started");
        let run =
            SetupRun { context: &self.context, number: run_number, setup: &setup, pool: &pool };
        let started_at = SystemTime::now();
        let outcome = run.execute(wait_for_interruption(self.target_rx.clone(), id, stop)).await;
        let outcome = self.handle_reboot(outcome, started_at, stop).await;
        self.state.is_running = false;
        if outcome != RunOutcome::Interrupted {
            self.state.unfinished_run_boot = None;
        }
        if outcome == RunOutcome::Succeeded {
            self.state.last_success =
                Some(SetupSuccess { boot: self.context.boot, id, finished_wall_ms: wall_ms() });
            self.state.reboot_count = 0;
        }
        self.save().await?;
        match &outcome {
            RunOutcome::Succeeded => {
                tracing::info!(%id, run = run_number, "pool setup succeeded");
                self.status_tx.send_replace(self.state.stored_status(self.context.boot));
            }
            RunOutcome::Failed(failure) => {
                let cause = failure.cause.as_str();
                let log_tail = failure.log_tail.as_str();
                tracing::warn!(
                    %id,
                    run = run_number,
                    cause,
                    output = log_tail,
                    "pool setup failed"
                );
                self.report_failure(id, failure);
            }
            RunOutcome::Interrupted => {
                tracing::info!(%id, run = run_number, "pool setup was interrupted")
            }
        }
        Ok(outcome)
    }

    /// Starts a reboot if the script has requested one. If a reboot is then under way, whether the
    /// agent or the script started it, waits for the reboot to stop the agent. The run fails if
    /// that wait times out. Without a reboot, returns `outcome` unchanged.
    async fn handle_reboot(
        &mut self,
        outcome: RunOutcome,
        started_at: SystemTime,
        stop: &CancellationToken,
    ) -> RunOutcome {
        let is_reboot_requested = match &outcome {
            RunOutcome::Interrupted => return outcome,
            RunOutcome::Succeeded => false,
            RunOutcome::Failed(failure) => failure.exit_code == Some(reboot::REQUEST_EXIT_CODE),
        };
        if !reboot::is_pending(started_at).await {
            if !is_reboot_requested {
                return outcome;
            }
            if self.state.reboot_count >= SETUP_REBOOTS_MAX {
                // Raise the count above the limit, so that `run` stops retrying the setup.
                self.state.reboot_count += 1;
                return RunOutcome::Failed(too_many_reboots_failure());
            }
            let SetupOptions { reboot_command, search_path, .. } = &self.context.options;
            if let Err(cause) = reboot::start(reboot_command, search_path).await {
                return RunOutcome::Failed(RunFailure::from_cause(cause));
            }
        }
        let id = self.state.desired.id;
        tracing::info!(%id, "pool setup is rebooting the node");
        self.publish_status(SetupStage::Running, Some(format!("{id} is rebooting the node")));
        let reboot_timeout = Duration::from_millis(SETUP_REBOOT_TIMEOUT_MS);
        match timeout(reboot_timeout, wait_for_interruption(self.target_rx.clone(), id, stop)).await
        {
            Ok(()) => RunOutcome::Interrupted,
            Err(_) => RunOutcome::Failed(RunFailure::from_cause("a reboot that did not happen")),
        }
    }

    fn is_reported_as_failed(&self, id: SetupId) -> bool {
        let report = self.status_tx.borrow().report;
        report.is_some_and(|report| report.id == id && report.stage == SetupStage::Failed)
    }

    /// Reports a failure, unless the previous failure had the same cause. The last line that the
    /// script printed is not compared: it may contain a timestamp, and thousands of nodes would
    /// then report every retry.
    fn report_failure(&self, id: SetupId, failure: &RunFailure) {
        let has_same_cause = self.status_tx.borrow().failure_cause.as_ref() == Some(&failure.cause);
        if self.is_reported_as_failed(id) && has_same_cause {
            return;
        }
        let prefix = format!("{id} failed with {}", failure.cause);
        let reason = match failure.last_line.as_str() {
            "" => prefix,
            line => format!("{prefix}: {line}"),
        };
        self.publish_status_and_cause(SetupStage::Failed, Some(reason), Some(&failure.cause));
    }

    fn publish_status(&self, stage: SetupStage, reason: Option<String>) {
        self.publish_status_and_cause(stage, reason, None);
    }

    fn publish_status_and_cause(
        &self,
        stage: SetupStage,
        reason: Option<String>,
        failure_cause: Option<&str>,
    ) {
        let id = self.state.desired.id;
        self.status_tx.send_if_modified(|status| {
            let is_same_stage =
                status.report.is_some_and(|report| (report.id, report.stage) == (id, stage));
            if is_same_stage && status.unavailable_reason == reason {
                return false;
            }
            *status = SetupStatus {
                report: Some(SetupReport { id, stage, since_wall_ms: wall_ms() }),
                unavailable_reason: reason,
                failure_cause: failure_cause.map(String::from),
            };
            true
        });
    }

    async fn save(&self) -> Result<(), FatalError> {
        let node_files = self.node_files.clone();
        let state = self.state.clone();
        let save_result = tokio::task::spawn_blocking(move || state.save(&node_files)).await;
        Ok(save_result.expect("writing a file does not panic")?)
    }
}

/// Waits until the agent stops, or the id of the desired setup is no longer `id`.
async fn wait_for_interruption(
    mut target_rx: watch::Receiver<SetupTarget>,
    id: SetupId,
    stop: &CancellationToken,
) {
    tokio::select! {
        _ = target_rx.wait_for(|target| target.desired.id != id) => {}
        () = stop.cancelled() => {}
    }
}

/// The failure of a script that requests too many reboots. The advice is for the script's author.
fn too_many_reboots_failure() -> RunFailure {
    RunFailure::from_cause(format!(
        "more than {SETUP_REBOOTS_MAX} reboots; reboot only if something changed"
    ))
}

#[cfg(test)]
mod tests;
