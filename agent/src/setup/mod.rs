//! The setup of the pool: what an operator has every machine of a pool do before it takes work.
//!
//! ```text
//!   control stream --wanted--> Runner --> run      bash, in a group of its own, with a deadline
//!   health         <--told----        \-> output   what it wrote, bounded
//! ```
//!
//! It runs when the coordinator has said that it is wanted now, and this boot has not done it. A
//! run that an agent did not see the end of counts for nothing: what is left of it is ended, and
//! it is run again. So a script can reboot the node and continue, a limited number of times.
//!
//! **Invariants:** one run at a time. A run is on disk as begun before it begins, and as done
//! before that is told.

pub(crate) mod output;
mod reboot;
mod run;

pub(crate) use reboot::run as run_system_command;

use crate::fatal::Fatal;
use crate::limits::{SETUP_PAUSE_MS, SETUP_PAUSE_MS_MAX, SETUP_REBOOT_MS, SETUP_REBOOTS_MAX};
use minicbor::{Decode, Encode};
use run::{Failure, Outcome, Run};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use yard_agent_base::cgroup::Support;
use yard_agent_base::node_files::{NodeFiles, NodeFilesError};
use yard_agent_base::paths::Paths;
use yard_agent_sys::wall_ms;
use yard_common::id::{BootId, Incarnation};
use yard_core::command::{Setup, SetupId, SetupReport, SetupStage};
use yard_runtime::shutdown::CancellationToken;

/// What a machine's owner says of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Whether it may run here.
    pub allowed: bool,
    /// `PATH` of it.
    pub path: String,
    /// Reboots the node when the script requests it; empty: such a request is a failure.
    pub reboot_command: Vec<String>,
}

impl Default for Options {
    fn default() -> Options {
        let path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_string();
        Options { allowed: true, path, reboot_command: Vec::new() }
    }
}

/// What the pool wants, as it was heard last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DesiredSetup {
    /// The life of the cluster in which it was heard.
    #[n(0)]
    pub(crate) life: u32,
    /// Which.
    #[n(1)]
    pub(crate) id: SetupId,
    /// What to run.
    #[n(2)]
    pub(crate) setup: Option<Setup>,
    /// Name of the pool.
    #[n(3)]
    pub(crate) pool: String,
}

impl DesiredSetup {
    /// What is wanted after a word of the coordinator; none: that one knows less than we do.
    ///
    /// # Errors
    /// If the text is missing.
    pub(crate) fn after(
        &self,
        life: Incarnation,
        id: SetupId,
        setup: Option<Setup>,
        pool: String,
    ) -> Result<Option<DesiredSetup>, &'static str> {
        let life = life.0;
        if (life, id.revision) < (self.life, self.id.revision) {
            return Ok(None);
        }
        let setup = match setup {
            None if !id.is_some() => None,
            None if id == self.id => self.setup.clone(),
            None => return Err("the setup script is missing"),
            setup => setup,
        };
        Ok(Some(DesiredSetup { life, id, setup, pool }))
    }
}

/// What was heard, and whether it was heard since the agent began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SetupRequest {
    pub(crate) wanted: DesiredSetup,
    pub(crate) is_confirmed: bool,
}

/// That a boot of the machine has done one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Done {
    #[n(0)]
    boot: BootId,
    #[n(1)]
    id: SetupId,
    #[n(2)]
    at_wall_ms: u64,
}

/// What outlasts the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SetupFile {
    /// What was heard last.
    #[n(0)]
    pub(crate) wanted: DesiredSetup,
    /// What was done last.
    #[n(1)]
    pub(crate) done: Option<Done>,
    /// The number of the last run; 0: there was none.
    #[n(2)]
    pub(crate) runs: u32,
    /// Whether it was not seen to end.
    #[n(3)]
    pub(crate) is_running: bool,
    /// The boot in which a run began that has neither succeeded nor failed.
    #[n(4)]
    pub(crate) unfinished_in: Option<BootId>,
    /// Reboots that interrupted the wanted revision since its last success.
    #[n(5)]
    #[cbor(default)]
    pub(crate) reboots: u32,
}

/// What is told of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SetupStatus {
    pub(crate) report: Option<SetupReport>,
    /// Why the machine takes no work.
    pub(crate) why: Option<String>,
}

impl SetupFile {
    /// As the last agent left it.
    pub(crate) fn load(node_files: &NodeFiles) -> Result<SetupFile, NodeFilesError> {
        Ok(node_files.read("setup")?.unwrap_or_default())
    }

    pub(crate) fn save(&self, node_files: &NodeFiles) -> Result<(), NodeFilesError> {
        node_files.write("setup", self)
    }

    /// What is told before anything is heard.
    pub(crate) fn initial_status(&self, boot: BootId) -> SetupStatus {
        let done = self.done.filter(|done| done.boot == boot);
        let report = done.map(|done| SetupReport {
            id: done.id,
            stage: SetupStage::Done,
            since_wall_ms: done.at_wall_ms,
        });
        SetupStatus { report, why: None }
    }
}

/// Where it runs.
#[derive(Clone, Debug)]
pub(crate) struct SetupContext {
    pub(crate) options: Options,
    pub(crate) node: String,
    pub(crate) paths: Paths,
    pub(crate) cgroups: Support,
    pub(crate) boot: BootId,
}

/// Runs what is wanted.
#[derive(Debug)]
pub(crate) struct Runner {
    pub(crate) context: SetupContext,
    pub(crate) node_files: NodeFiles,
    pub(crate) file: SetupFile,
    pub(crate) heard: watch::Receiver<SetupRequest>,
    /// The last check of itself that the node was asked for.
    pub(crate) asked: watch::Receiver<u32>,
    pub(crate) told: watch::Sender<SetupStatus>,
}

/// When it is tried again.
#[derive(Clone, Copy, Debug, Default)]
struct Again {
    at: Option<Instant>,
    failures: u32,
}

impl Again {
    fn after_failure(self) -> Again {
        let doubled = SETUP_PAUSE_MS.checked_shl(self.failures).unwrap_or(SETUP_PAUSE_MS_MAX);
        let pause = Duration::from_millis(doubled.min(SETUP_PAUSE_MS_MAX));
        // Beyond that the pause grows no more.
        Again { at: Some(Instant::now() + pause), failures: (self.failures + 1).min(16) }
    }
}

impl Runner {
    /// Works until it is stopped.
    ///
    /// # Errors
    /// If the agent's files fail.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), Fatal> {
        self.end_last().await?;
        if self.file.unfinished_in.take_if(|boot| *boot != self.context.boot).is_some() {
            self.file.reboots = self.file.reboots.saturating_add(1);
            self.save().await?;
        }
        let mut again = Again::default();
        loop {
            if self.accept().await? {
                again = Again::default();
            }
            let due = self.is_due();
            let is_exhausted = due && self.file.reboots > SETUP_REBOOTS_MAX;
            let at = again.at.filter(|_| due && !is_exhausted);
            if is_exhausted {
                let (id, failure) = (self.file.wanted.id, too_many_reboots());
                if !self.has_failed(id) {
                    tracing::warn!(%id, how = failure.how, "pool setup failed");
                }
                self.report_failure(id, &failure);
            } else if due && self.context.options.allowed && at.is_none() {
                self.asked.mark_unchanged();
                match self.once(&stop).await? {
                    Outcome::Done => again = Again::default(),
                    Outcome::Failed(_) => again = again.after_failure(),
                    Outcome::Cut if stop.is_cancelled() => return Ok(()),
                    Outcome::Cut => {}
                }
                continue;
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                heard = self.heard.changed() => {
                    if heard.is_err() {
                        return Ok(());
                    }
                }
                () = sleep_until(at.unwrap_or_else(Instant::now)), if at.is_some() => {
                    again.at = None;
                }
                asked = self.asked.changed(), if at.is_some() || is_exhausted => {
                    if asked.is_err() {
                        return Ok(());
                    }
                    again.at = None;
                    self.file.reboots = 0;
                }
            }
        }
    }

    /// Ends what a run left that an agent before this one did not see the end of.
    async fn end_last(&mut self) -> Result<(), Fatal> {
        if !self.file.is_running {
            return Ok(());
        }
        tracing::warn!(run = self.file.runs, "pool setup was interrupted; running it again");
        run::end(&self.context, self.file.runs).await;
        self.file.is_running = false;
        self.save().await
    }

    /// Takes in what was heard. Returns whether something else is wanted than before.
    async fn accept(&mut self) -> Result<bool, Fatal> {
        let heard = self.heard.borrow_and_update().clone();
        let is_new = heard.wanted.id != self.file.wanted.id;
        if is_new {
            (self.file.unfinished_in, self.file.reboots) = (None, 0);
        }
        if heard.wanted != self.file.wanted {
            self.file.wanted = heard.wanted;
            self.save().await?;
        }
        if !heard.is_confirmed {
            return Ok(is_new);
        }
        if !self.file.wanted.id.is_some() {
            self.told.send_replace(SetupStatus::default());
        } else if self.is_done() {
            self.told.send_replace(self.file.initial_status(self.context.boot));
        } else if !self.context.options.allowed {
            let why = "the node's agent.toml does not allow setups".to_string();
            self.publish(SetupStage::Refused, Some(why));
        }
        Ok(is_new)
    }

    fn is_done(&self) -> bool {
        let done = self.file.done.filter(|done| done.boot == self.context.boot);
        done.is_some_and(|done| done.id == self.file.wanted.id)
    }

    fn is_due(&self) -> bool {
        let wanted = self.file.wanted.id.is_some() && self.heard.borrow().is_confirmed;
        wanted && !self.is_done()
    }

    /// Runs it once.
    async fn once(&mut self, stop: &CancellationToken) -> Result<Outcome, Fatal> {
        let DesiredSetup { id, setup: Some(setup), pool, .. } = self.file.wanted.clone() else {
            return Ok(Outcome::Cut);
        };
        self.file.runs = self.file.runs.wrapping_add(1).max(1);
        self.file.is_running = true;
        self.file.unfinished_in = Some(self.context.boot);
        self.save().await?;
        // While it is tried again, what is told is how it failed.
        if !self.has_failed(id) {
            self.publish(SetupStage::Running, Some(format!("{id} is running")));
        }
        let number = self.file.runs;
        tracing::info!(%id, run = number, "pool setup started");
        let run = Run { context: &self.context, number, setup: &setup, pool: &pool };
        let started = SystemTime::now();
        let outcome = run.finish(interrupted(self.heard.clone(), id, stop)).await;
        let outcome = self.follow_reboot(outcome, started, stop).await;
        self.file.is_running = false;
        if outcome != Outcome::Cut {
            self.file.unfinished_in = None;
        }
        if outcome == Outcome::Done {
            self.file.done = Some(Done { boot: self.context.boot, id, at_wall_ms: wall_ms() });
            self.file.reboots = 0;
        }
        self.save().await?;
        match &outcome {
            Outcome::Done => {
                tracing::info!(%id, run = number, "pool setup succeeded");
                self.told.send_replace(self.file.initial_status(self.context.boot));
            }
            Outcome::Failed(failure) => {
                let (how, output) = (failure.how.as_str(), failure.tail.as_str());
                tracing::warn!(%id, run = number, how, output, "pool setup failed");
                self.report_failure(id, failure);
            }
            Outcome::Cut => tracing::info!(%id, run = number, "pool setup was interrupted"),
        }
        Ok(outcome)
    }

    /// If the script has requested or started a reboot, waits for it instead of reporting the exit.
    async fn follow_reboot(
        &mut self,
        outcome: Outcome,
        started: SystemTime,
        stop: &CancellationToken,
    ) -> Outcome {
        let is_requested = match &outcome {
            Outcome::Cut => return outcome,
            Outcome::Done => false,
            Outcome::Failed(failure) => failure.code == Some(reboot::EXIT_CODE),
        };
        if !reboot::is_pending(started).await {
            if !is_requested {
                return outcome;
            }
            if self.file.reboots >= SETUP_REBOOTS_MAX {
                self.file.reboots += 1;
                return Outcome::Failed(too_many_reboots());
            }
            let Options { reboot_command, path, .. } = &self.context.options;
            if let Err(how) = reboot::start(reboot_command, path).await {
                return Outcome::Failed(Failure::of(how));
            }
        }
        let id = self.file.wanted.id;
        tracing::info!(%id, "pool setup is rebooting the node");
        self.publish(SetupStage::Running, Some(format!("{id} is rebooting the node")));
        let wait = Duration::from_millis(SETUP_REBOOT_MS);
        match timeout(wait, interrupted(self.heard.clone(), id, stop)).await {
            Ok(()) => Outcome::Cut,
            Err(_) => Outcome::Failed(Failure::of("a reboot that did not happen")),
        }
    }

    fn has_failed(&self, id: SetupId) -> bool {
        let report = self.told.borrow().report;
        report.is_some_and(|report| report.id == id && report.stage == SetupStage::Failed)
    }

    /// Tells how it failed. A further failure of the same kind is no news: the last line may have
    /// a time in it, and thousands of machines would tell of it for as long as it fails.
    fn report_failure(&self, id: SetupId, failure: &Failure) {
        let begin = format!("{id} failed with {}", failure.how);
        let is_known = self.told.borrow().why.as_ref().is_some_and(|why| why.starts_with(&begin));
        if self.has_failed(id) && is_known {
            return;
        }
        let why = match failure.why.as_str() {
            "" => begin,
            line => format!("{begin}: {line}"),
        };
        self.publish(SetupStage::Failed, Some(why));
    }

    fn publish(&self, stage: SetupStage, why: Option<String>) {
        let id = self.file.wanted.id;
        self.told.send_if_modified(|told| {
            let same = told.report.is_some_and(|report| (report.id, report.stage) == (id, stage));
            if same && told.why == why {
                return false;
            }
            *told = SetupStatus {
                report: Some(SetupReport { id, stage, since_wall_ms: wall_ms() }),
                why,
            };
            true
        });
    }

    async fn save(&self) -> Result<(), Fatal> {
        let (node_files, file) = (self.node_files.clone(), self.file.clone());
        let saved = tokio::task::spawn_blocking(move || file.save(&node_files)).await;
        Ok(saved.expect("writing a file does not panic")?)
    }
}

/// Waits until the agent stops, or a revision other than `id` is wanted.
async fn interrupted(
    mut heard: watch::Receiver<SetupRequest>,
    id: SetupId,
    stop: &CancellationToken,
) {
    tokio::select! {
        _ = heard.wait_for(|request| request.wanted.id != id) => {}
        () = stop.cancelled() => {}
    }
}

fn too_many_reboots() -> Failure {
    Failure::of(format!("more than {SETUP_REBOOTS_MAX} reboots; reboot only if something changed"))
}

#[cfg(test)]
mod tests;
