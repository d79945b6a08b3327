//! Restarts daemons with a new program or new settings, while jobs keep running.
//!
//! **Invariants.** A coordinator is stopped only while all others are healthy. A daemon that fails
//! the checks after its restart gets its previous program and settings back, and no further daemon
//! is touched. No second agent gets a new program before a test job has passed with it.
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
/// On how many nodes a test job is tried, in order to find a canary.
const CANARY_CANDIDATES_MAX: usize = 3;

/// A rolling update of a cluster.
pub(crate) struct Rollout<'a> {
    pub(crate) deployment: &'a Deployment<'a>,
    pub(crate) admin: Admin<'a>,
    /// The cluster before the first restart.
    pub(crate) view: &'a ClusterView,
    /// The user who runs the test jobs; `None` means no test jobs. One job checks the updated
    /// coordinators, and another the *canary*: the first node that is updated.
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
        self.require_test_job(user, node).map_err(|error| {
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
        let Deployment { states, file, .. } = self.deployment;
        let mut batches =
            rollout::agent_batches(changes, states, self.view, file.upgrade_batch_size);
        let canary_user = match self.test_user {
            Some(user) if !batches.is_empty() => {
                self.choose_canary(user, &mut batches)?.then_some(user)
            }
            Some(_) | None => None,
        };
        for (index, batch) in batches.iter().enumerate() {
            let test_user = canary_user.filter(|_| index == 0);
            let position = format!(" ({} of {})", index + 1, batches.len());
            self.announce(batch, if test_user.is_some() { " (canary)" } else { &position });
            self.update_agent_batch(batch, test_user)?;
        }
        Ok(())
    }

    /// Moves an agent whose node passes a test job now into the first batch, which has one agent.
    /// Returns whether that canary must pass a test job after its update.
    fn choose_canary(&self, user: &str, batches: &mut [Vec<&DaemonChange>]) -> Result<bool, Error> {
        let Deployment { states, console, .. } = self.deployment;
        let nodes = self.admin.nodes().map_err(cluster_unresponsive_error)?;
        let view = ClusterView { nodes, ..ClusterView::default() };
        let passes = |host_index: usize| {
            membership::node_of(&states[host_index], &view)
                .is_some_and(|node| self.passes_baseline(user, node))
        };
        let changes = batches.concat();
        let mut candidates = changes.iter().take(CANARY_CANDIDATES_MAX);
        if let Some(position) = candidates.position(|change| passes(change.host_index)) {
            let mut slots: Vec<_> = batches.iter_mut().flatten().collect();
            (*slots[0], *slots[position]) = (changes[position], changes[0]);
            return Ok(true);
        }
        if !changes.iter().any(|change| change.changes_program) {
            console.warn("no node can run a test job, so the agents' new settings are not tested");
            return Ok(false);
        }
        // After an earlier run, a node that already has the new program can test it instead.
        let is_upgraded = |index: &usize| {
            changes.iter().all(|change| change.host_index != *index)
                && membership::node_of(&states[*index], &view).is_some_and(Node::accepts_jobs)
        };
        let upgraded_hosts = self.deployment.all_hosts().into_iter().filter(is_upgraded);
        // Otherwise the canary is tested anyway: the new program may be the repair.
        Ok(!upgraded_hosts.take(CANARY_CANDIDATES_MAX).any(passes))
    }

    /// Updates a batch of agents. With a `test_user`, each must then pass a test job.
    fn update_agent_batch(
        &self,
        batch: &[&DaemonChange],
        test_user: Option<&str>,
    ) -> Result<(), Error> {
        let states = &self.deployment.states;
        let nodes = self.admin.nodes().map_err(cluster_unresponsive_error)?;
        let before = ClusterView { nodes, ..ClusterView::default() };
        let result = self.update_batch(batch, |change, restarted_at| {
            let node = membership::node_of(&states[change.host_index], &before);
            node.map_or(Ok(()), |node| self.wait_for_node(change, node, restarted_at))?;
            let Some(user) = test_user else { return Ok(()) };
            let node = node.ok_or_else(|| untested_error("the host's node was removed"))?;
            self.require_test_job(user, node)
        });
        result.map(drop)
    }

    /// Whether a test job passes on `node` before an update. If it does not, a failure after the
    /// update would say nothing about the update.
    fn passes_baseline(&self, user: &str, node: &Node) -> bool {
        node.accepts_jobs() && self.admin.run_test_job(user, node) == TestResult::Passed
    }

    /// Runs the test job after an update. It needs no free resources, so it must run and pass.
    fn require_test_job(&self, user: &str, node: &Node) -> Result<(), RemoteError> {
        match self.admin.run_test_job(user, node) {
            TestResult::Passed => Ok(()),
            TestResult::NotRun(reason) => Err(untested_error(&reason)),
            TestResult::Failed(reason) => {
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

fn untested_error(reason: &str) -> RemoteError {
    RemoteError(format!(
        "a test job could not run:\n{reason}\nlet one node accept jobs, or pass --no-canary-test"
    ))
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
