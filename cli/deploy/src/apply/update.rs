//! Restarts daemons with a new program or new settings, while jobs keep running.
//!
//! **Invariants.** A coordinator is stopped only while all others are healthy. A daemon that fails
//! the checks after its restart gets its previous program and settings back, and no further daemon
//! is touched.
//!
//! The test job for the coordinators is not such a check. It runs after all of them are updated, so
//! its failure stops the rollout but undoes nothing.

use super::create::{cluster_unresponsive_error, wait_for_service};
use super::scripts;
use crate::cluster::{Admin, ClusterView, Node, TestResult, poll};
use crate::error::RERUN_FIX;
use crate::file::Role;
use crate::plan::{Action, DaemonChange, membership, rollout};
use crate::ssh::RemoteError;
use crate::{Deployment, Error, shell};
use std::time::{Duration, Instant};

/// How long the cluster may take to become healthy, before and after a coordinator's restart.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an agent may take to reconnect. This leaves time to undo a failed update before the
/// node's maintenance window expires and it is marked `Lost`.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a restarted daemon must keep running.
const STABLE_TIME: Duration = Duration::from_secs(2);

/// A rolling update of a cluster.
pub(crate) struct Rollout<'a> {
    pub(crate) deployment: &'a Deployment<'a>,
    pub(crate) admin: Admin<'a>,
    /// The cluster before the first restart.
    pub(crate) view: &'a ClusterView,
    /// The user who runs the test jobs; `None` means no test jobs. One job checks the updated
    /// coordinators. Agents are tested on the first node of each batch, until one job has passed.
    pub(crate) test_user: Option<&'a str>,
}

impl Rollout<'_> {
    /// Updates the daemons of one role.
    pub(crate) fn update(&self, role: Role, changes: Vec<&DaemonChange>) -> Result<(), Error> {
        match role {
            Role::Coordinator => self.update_coordinators(changes),
            Role::Agent => self.update_agents(changes),
            Role::Portal | Role::Provider => changes.into_iter().try_for_each(|change| {
                self.announce(&[change], /* suffix */ "");
                self.update_batch(&[change], |_, _| wait_for_service(self.admin, role)).map(drop)
            }),
        }
    }

    fn update_coordinators(&self, changes: Vec<&DaemonChange>) -> Result<(), Error> {
        let nodes = self.view.nodes.iter().filter(|node| !self.view.is_managed(node));
        let least_busy_node =
            nodes.filter(|node| node.accepts_jobs()).min_by_key(|node| node.job_ids.len());
        let user_and_node = self.test_user.zip(least_busy_node);
        let user_and_node = user_and_node
            .filter(|(user, node)| !changes.is_empty() && self.passes_baseline(user, node));
        for change in rollout::coordinator_order(changes, &self.deployment.states, self.view) {
            self.update_coordinator(change)?;
        }
        let Some((user, node)) = user_and_node else { return Ok(()) };
        self.repeat_test_job(user, node).map(drop).map_err(|error| {
            Error::failed(format!("with the updated coordinators, {error}"), RERUN_FIX)
        })
    }

    fn update_coordinator(&self, change: &DaemonChange) -> Result<(), Error> {
        self.announce(&[change], /* suffix */ "");
        self.admin.wait_until_healthy(HEALTH_TIMEOUT).map_err(|error| {
            let message = format!("cannot restart a coordinator while {error}");
            Error::failed(message, "start that one, or remove it with `yard cluster remove`")
        })?;
        let admin_on_this_host = Admin::new(&self.deployment.connections[change.host_index]);
        self.update_batch(&[change], |_, _| admin_on_this_host.wait_until_healthy(HEALTH_TIMEOUT))
            .map(drop)
    }

    fn update_agents(&self, changes: Vec<&DaemonChange>) -> Result<(), Error> {
        let Deployment { states, file, console, .. } = self.deployment;
        let batches = rollout::agent_batches(changes, states, self.view, file.upgrade_batch_size);
        // Each batch gets a test job, until one has passed.
        let mut needs_test = self.test_user.is_some() && !batches.is_empty();
        for (index, batch) in batches.iter().enumerate() {
            let position = format!(" ({} of {})", index + 1, batches.len());
            self.announce(batch, if index == 0 && needs_test { " (canary)" } else { &position });
            let test_user = self.test_user.filter(|_| needs_test);
            let has_passed_test = self.update_agent_batch(batch, test_user)?;
            if has_passed_test {
                needs_test = false;
            }
        }
        if needs_test {
            console.warn("the agents have reconnected, but no node was free to run a test job");
        }
        Ok(())
    }

    /// Updates a batch of agents. Returns whether a test job of `test_user` has passed afterwards,
    /// on the first node of the batch.
    fn update_agent_batch(
        &self,
        batch: &[&DaemonChange],
        test_user: Option<&str>,
    ) -> Result<bool, Error> {
        let states = &self.deployment.states;
        let nodes = self.admin.nodes().map_err(cluster_unresponsive_error)?;
        let before = ClusterView { nodes, ..ClusterView::default() };
        let tested_host = &states[batch[0].host_index];
        let tested_node = membership::node_of(tested_host, &before);
        let test_user = test_user
            .filter(|user| tested_node.is_some_and(|node| self.passes_baseline(user, node)));
        let passed_by_host = self.update_batch(batch, |change, restarted_at| {
            let Some(node) = membership::node_of(&states[change.host_index], &before) else {
                return Ok(false);
            };
            self.wait_for_node(change, node, restarted_at)?;
            let test_user = test_user.filter(|_| change.host_index == batch[0].host_index);
            test_user.map_or(Ok(false), |user| self.repeat_test_job(user, node))
        })?;
        Ok(passed_by_host.contains(&true))
    }

    /// Whether a test job passes on `node` before an update. If it does not, a failure after the
    /// update would say nothing about the update.
    fn passes_baseline(&self, user: &str, node: &Node) -> bool {
        node.accepts_jobs() && self.admin.run_test_job(user, &[node]) == TestResult::Passed
    }

    /// Runs the test job after an update. Returns `true` if it has passed, and `false` if it could
    /// not run because other jobs have taken the node. Any other result is an error.
    fn repeat_test_job(&self, user: &str, node: &Node) -> Result<bool, RemoteError> {
        let has_new_jobs = || -> Result<bool, RemoteError> {
            let nodes = self.admin.nodes()?;
            let same_node = nodes.iter().filter(|current| current.id == node.id);
            Ok(same_node.flat_map(|current| &current.job_ids).any(|id| !node.job_ids.contains(id)))
        };
        match self.admin.run_test_job(user, &[node]) {
            TestResult::Passed => Ok(true),
            TestResult::NotRun(_) if has_new_jobs()? => Ok(false),
            TestResult::NotRun(reason) | TestResult::Failed(reason) => {
                Err(RemoteError(format!("a test job has failed:\n{reason}")))
            }
        }
    }

    /// Waits until a node is as healthy as it was `before` its agent was restarted.
    fn wait_for_node(
        &self,
        change: &DaemonChange,
        before: &Node,
        restarted_at: Instant,
    ) -> Result<(), RemoteError> {
        if !before.is_up() {
            return Ok(());
        }
        poll(RECONNECT_TIMEOUT, || {
            let elapsed_ms = restarted_at.elapsed().as_millis() as u64;
            let nodes = self.admin.nodes()?;
            let after = nodes.iter().find(|node| node.id == before.id);
            let after = after.ok_or_else(|| RemoteError("the node was removed".into()))?;
            let may_lose_gpus = change.changes_settings();
            rollout::check_recovered(before, after, elapsed_ms, may_lose_gpus).map_err(RemoteError)
        })
    }

    /// Updates daemons concurrently. Each must keep running and pass `verify`, or its update is
    /// undone. `verify` receives the time of the daemon's restart.
    fn update_batch<R: Send>(
        &self,
        batch: &[&DaemonChange],
        verify: impl Fn(&DaemonChange, Instant) -> Result<R, RemoteError> + Sync,
    ) -> Result<Vec<R>, Error> {
        let role = batch[0].role.name();
        let action = format!("update the {role}");
        self.deployment.on_changes(&action, batch, |change| {
            let run = |commands: &str| self.deployment.change(change.host_index, commands);
            let pid = run(&scripts::update(change))?;
            let restarted_at = Instant::now();
            std::thread::sleep(STABLE_TIME);
            let check_stable = format!("check_stable {role} {}", shell::quote(pid.trim()));
            let verify_and_commit = || -> Result<R, RemoteError> {
                run(&check_stable)?;
                let value = verify(change, restarted_at)?;
                run(&format!("{check_stable}\ncommit_update {role}"))?;
                Ok(value)
            };
            verify_and_commit().map_err(|error| match run(&format!("undo_update {role}")) {
                Ok(_) => RemoteError(format!("{error}\nthe change was undone")),
                Err(undo_error) => RemoteError(format!("{error}\ncannot undo it: {undo_error}")),
            })
        })
    }

    fn announce(&self, batch: &[&DaemonChange], suffix: &str) {
        let daemons = self.deployment.describe_daemons(batch[0].role.name(), batch);
        self.deployment.console.step(&format!("updating {daemons}{suffix}"));
    }
}

/// Starts the stopped coordinators, without which the cluster may have no leader. If a coordinator
/// fails to start and has a planned update, that update is applied immediately. Returns the indices
/// of the hosts that were updated in this way.
pub(crate) fn start_or_update_coordinators(
    deployment: &Deployment<'_>,
    changes: &[&DaemonChange],
) -> Result<Vec<usize>, Error> {
    let is_stopped = |change: &&DaemonChange| {
        let installation = &deployment.states[change.host_index].installation;
        installation.daemon(Role::Coordinator).running_sha256.is_none()
    };
    let stopped: Vec<&DaemonChange> = changes.iter().copied().filter(is_stopped).collect();
    if !stopped.is_empty() {
        let daemons = deployment.describe_daemons("coordinator", &stopped);
        deployment.console.step(&format!("starting {daemons}"));
    }
    let updated = deployment.on_changes("start the coordinator", &stopped, |change| {
        let run = |commands: &str| deployment.change(change.host_index, commands);
        match run("restart_daemon coordinator") {
            Ok(_) => Ok(None),
            Err(_) if change.action == Action::Update => {
                run(&format!("{}commit_update coordinator", scripts::update(change)))?;
                Ok(Some(change.host_index))
            }
            Err(error) => Err(error),
        }
    })?;
    Ok(updated.into_iter().flatten().collect())
}
