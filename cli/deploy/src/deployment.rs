//! What all steps of a deployment share: the cluster file, the connected hosts, and the console.

use crate::cluster::{Admin, ClusterView, poll};
use crate::error::RERUN_FIX;
use crate::file::{ClusterFile, Role};
use crate::host::{self, HostState, Installation};
use crate::plan::DaemonChange;
use crate::ssh::{Connection, RemoteError};
use crate::{Console, Error, Options, Problem, parallel};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use yard_present::text::count;

/// How long coordinators that have just started may take to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The most hosts that a message names. For more, it gives only their count.
const HOSTS_NAMED_MAX: usize = 6;

/// One run of `yard deploy`. Hosts are identified by their index in `states` and `connections`.
pub(crate) struct Deployment<'a> {
    pub(crate) file: &'a ClusterFile,
    pub(crate) options: &'a Options,
    pub(crate) console: &'a Console,
    /// A private local directory, which is deleted afterwards.
    pub(crate) scratch_dir: &'a Path,
    pub(crate) states: Vec<HostState>,
    pub(crate) connections: &'a [Connection],
}

impl Deployment<'_> {
    pub(crate) fn all_hosts(&self) -> Vec<usize> {
        (0..self.states.len()).collect()
    }

    /// The hosts that had a coordinator when the deployment began.
    pub(crate) fn coordinator_hosts(&self) -> Vec<usize> {
        let mut indices = self.all_hosts();
        indices.retain(|index| self.states[*index].membership(Role::Coordinator).is_some());
        indices
    }

    /// Whether every host of the cluster file was reached and inspected.
    pub(crate) fn has_all_hosts(&self) -> bool {
        self.states.len() == self.file.hosts.len()
    }

    /// Fails unless the user has passed `--yes`, or answers `question` with the cluster's name.
    pub(crate) fn confirm(&self, question: &str) -> Result<(), Error> {
        if self.options.is_confirmed {
            Ok(())
        } else if !self.console.is_interactive {
            Err(Error::failed("cannot confirm without a terminal", "add --yes"))
        } else if (self.console.confirm)(question, &self.file.name) {
            Ok(())
        } else {
            Err(Error::failed("nothing was changed", /* fix */ ""))
        }
    }

    /// Reads the installations of these hosts again.
    pub(crate) fn observe(&mut self, indices: &[usize]) -> Result<(), Error> {
        let file_names = host::file_names(self.file);
        let installations = self.on_hosts("inspect the installation", indices, |index| {
            Installation::observe(&self.connections[index], &file_names)
        })?;
        for (index, installation) in indices.iter().zip(installations) {
            self.states[*index].installation = installation;
        }
        Ok(())
    }

    /// The flags that earlier runs have applied to each pool. If the coordinators' hosts disagree,
    /// the earliest in the file takes precedence, because a run normally writes to that host first.
    pub(crate) fn applied_pool_flags(&self) -> BTreeMap<String, Vec<String>> {
        let hosts = self.coordinator_hosts().into_iter().rev();
        hosts.flat_map(|index| self.states[index].installation.applied_pool_flags.clone()).collect()
    }

    /// Reads the cluster's state through a running coordinator. Returns the index of that
    /// coordinator's host, and the state. Returns `None` if no coordinator answers, for example
    /// because the cluster has no leader.
    pub(crate) fn read_cluster(&self) -> Option<(usize, ClusterView)> {
        let mut hosts = self.coordinator_hosts();
        hosts.retain(|index| {
            self.states[*index].installation.daemon(Role::Coordinator).running_sha256.is_some()
        });
        self.read_cluster_through(&hosts).ok()
    }

    /// Waits for a leader. Returns the first of `hosts` that answers, and the cluster's state.
    pub(crate) fn wait_for_cluster(&self, hosts: &[usize]) -> Result<(usize, ClusterView), Error> {
        poll(ELECTION_TIMEOUT, || self.read_cluster_through(hosts)).map_err(|error| {
            let fix = "see `journalctl -u yard-coordinator` on the coordinators' hosts";
            Error::failed(format!("the cluster does not respond: {error}"), fix)
        })
    }

    /// Runs shell commands on the host with this index, and returns their stdout. The commands may
    /// call the functions of `host/change.sh`.
    pub(crate) fn change(&self, index: usize, commands: &str) -> Result<String, RemoteError> {
        host::change(&self.connections[index], commands)
    }

    /// Runs a step for one host. `action` completes the sentence "cannot ...".
    pub(crate) fn on_host<R: Send>(
        &self,
        action: &str,
        index: usize,
        step: impl Fn() -> Result<R, RemoteError> + Sync,
    ) -> Result<R, Error> {
        Ok(self.on_hosts(action, &[index], |_| step())?.remove(0))
    }

    /// Runs a step for several hosts concurrently. A failure on one host does not stop the others:
    /// all failures are printed at the end, and one error is returned.
    pub(crate) fn on_hosts<R: Send>(
        &self,
        action: &str,
        indices: &[usize],
        step: impl Fn(usize) -> Result<R, RemoteError> + Sync,
    ) -> Result<Vec<R>, Error> {
        self.run_step(action, indices, |index| *index, |index| step(*index))
    }

    /// Like [`Self::on_hosts`], for the hosts of `changes`.
    pub(crate) fn on_changes<R: Send>(
        &self,
        action: &str,
        changes: &[&DaemonChange],
        step: impl Fn(&DaemonChange) -> Result<R, RemoteError> + Sync,
    ) -> Result<Vec<R>, Error> {
        self.run_step(action, changes, |change| change.host_index, |change| step(change))
    }

    /// A phrase such as "the agent on n1", "the agents on n1, n2" or "20 agents".
    pub(crate) fn describe_daemons(&self, noun: &str, changes: &[&DaemonChange]) -> String {
        let hosts: Vec<&str> =
            changes.iter().map(|change| self.states[change.host_index].display_name()).collect();
        match hosts.len() {
            1 => format!("the {noun} on {}", hosts[0]),
            ..=HOSTS_NAMED_MAX => format!("the {noun}s on {}", hosts.join(", ")),
            many => count(many as u64, noun),
        }
    }

    fn read_cluster_through(&self, hosts: &[usize]) -> Result<(usize, ClusterView), RemoteError> {
        let mut last_error = RemoteError("no coordinator is running".into());
        for index in hosts {
            match Admin::new(&self.connections[*index]).view() {
                Ok(view) => return Ok((*index, view)),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    fn run_step<T: Sync, R: Send>(
        &self,
        action: &str,
        items: &[T],
        host_of: impl Fn(&T) -> usize,
        step: impl Fn(&T) -> Result<R, RemoteError> + Sync,
    ) -> Result<Vec<R>, Error> {
        let done_count = AtomicUsize::new(0);
        let results = parallel::map(items, self.options.parallel_max, |item| {
            let result = step(item);
            let done_count = done_count.fetch_add(1, Ordering::Relaxed) + 1;
            (self.console.show_progress)(&format!("{done_count} of {} hosts", items.len()));
            result
        });
        (self.console.show_progress)("");
        let mut values = Vec::new();
        let mut problems = Vec::new();
        for (item, result) in items.iter().zip(results) {
            match result {
                Ok(value) => values.push(value),
                Err(error) => {
                    let display_name = self.states[host_of(item)].display_name();
                    problems.push(Problem::error(display_name, error.0, /* fix */ ""));
                }
            }
        }
        if problems.is_empty() {
            return Ok(values);
        }
        self.console.report(&problems);
        let hosts = match problems.as_slice() {
            [only] => only.subject.clone(),
            several => count(several.len() as u64, "host"),
        };
        Err(Error::failed(format!("cannot {action} on {hosts}"), RERUN_FIX))
    }
}
