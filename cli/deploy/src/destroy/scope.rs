//! How much of a cluster the listed hosts are, and the messages that depend on it.

use crate::cluster::ClusterView;
use crate::file::Role;
use crate::host::HostState;
use crate::plan::membership;

/// The part of a cluster that `--destroy` removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// All of it.
    Whole,
    /// Other hosts keep their daemons.
    Part {
        /// The coordinators and nodes that the file does not list, or that were not reached.
        remaining: Vec<String>,
        /// Whether a majority of the coordinators remains.
        keeps_running: bool,
    },
    /// No listed coordinator has answered, so the cluster's other hosts are unknown.
    Unknown,
}

impl Scope {
    pub(super) fn of(states: &[HostState], view: Option<&ClusterView>) -> Scope {
        let Some(view) = view else { return Scope::Unknown };
        let coordinators = membership::unlisted_coordinators(states, view);
        let keeps_running = 2 * coordinators.len() > view.status.members.len();
        let remaining = [coordinators, membership::unlisted_nodes(states, view)].concat();
        if remaining.is_empty() {
            return Scope::Whole;
        }
        Scope::Part { remaining: remaining.into_iter().map(String::from).collect(), keeps_running }
    }

    /// Whether nothing could delete the pools' VMs afterwards.
    pub(super) fn would_strand_vms(&self, states: &[HostState]) -> bool {
        let has_role = |role| states.iter().any(|state| state.membership(role).is_some());
        let keeps_running = matches!(self, Scope::Part { keeps_running: true, .. });
        has_role(Role::Coordinator) && (!keeps_running || has_role(Role::Provider))
    }

    /// The lines to print before the confirmation.
    pub(super) fn describe_losses(&self) -> Vec<String> {
        let everything = "This deletes all jobs, logs, outputs, checkpoints and secrets";
        let on_hosts = format!("{everything} that are stored on the listed hosts.");
        match self {
            Scope::Whole => vec![format!("{everything}.")],
            Scope::Unknown => vec![on_hosts],
            Scope::Part { remaining, keeps_running } => vec![
                on_hosts,
                format!(
                    "These are not in the file, and are not uninstalled: {}.",
                    remaining.join(", ")
                ),
                if *keeps_running {
                    "The cluster keeps running."
                } else {
                    "The cluster stops working, since no majority of its coordinators remains."
                }
                .into(),
            ],
        }
    }

    /// The last lines of the command. `hosts` names the hosts that it has uninstalled.
    pub(super) fn describe_result(&self, hosts: &str) -> Vec<String> {
        let removed = format!("removed Trainyard from {hosts}; your logins are kept");
        let next = match self {
            Scope::Whole => return vec!["the cluster is destroyed".into()],
            Scope::Unknown => "the cluster may still run on other hosts; if it does, remove these \
                               from it with `yard node rm` and `yard cluster remove`"
                .into(),
            Scope::Part { keeps_running: true, .. } => {
                "the cluster keeps running; remove these hosts from it with `yard node rm` and \
                 `yard cluster remove`"
                    .into()
            }
            Scope::Part { remaining, keeps_running: false } => format!(
                "the cluster has stopped, but these are still installed: {}; to remove them, list \
                 their hosts in a file for `--destroy --force`",
                remaining.join(", ")
            ),
        };
        vec![removed, next]
    }
}
