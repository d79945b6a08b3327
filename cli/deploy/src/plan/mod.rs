//! The decisions of a deployment: pure functions of the cluster file and of the observed state.
//!
//! - `roles` chooses coordinators and node names; `membership` compares the file with the cluster.
//! - `addresses` and `identities` find the hosts that have moved, were reinstalled or were cloned.
//! - `incarnations` finds the coordinators that a restore has replaced.
//! - `daemons` decides what happens to each daemon, `settings` merges its configuration, and `site`
//!   adds the proxy and the CA.
//! - `users` and `pools` decide on the cluster's objects.
//! - `backups` decides the schedule of backups.
//! - `rollout` orders the restarts.
//! - `tests` has examples of all of them.

pub(crate) mod addresses;
pub(crate) mod backups;
mod daemons;
pub(crate) mod identities;
pub(crate) mod incarnations;
pub(crate) mod membership;
pub(crate) mod pools;
pub(crate) mod roles;
pub(crate) mod rollout;
mod settings;
pub(crate) mod site;
#[cfg(test)]
mod tests;
pub(crate) mod users;

pub(crate) use daemons::{Action, DaemonChange, HostChoices, PlanInputs, plan_host, with_port};

use crate::file::{Role, User};
use crate::host::HostState;
use crate::preflight::NewAccount;
use std::collections::BTreeMap;

/// Everything that a deployment changes.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The program, address and node name that were chosen for each host.
    pub(crate) choices_by_host: Vec<HostChoices>,
    /// The `HOST:PORT` of the coordinators, by the index of their host.
    pub(crate) coordinator_addresses: BTreeMap<usize, String>,
    pub(crate) daemons: Vec<DaemonChange>,
    /// The enabled users of the file, after an administrator.
    pub(crate) users: Vec<User>,
    /// The administrator under whose name the changes are made.
    pub(crate) operator: String,
    /// Whether a caller without a working login is logged in as `operator`.
    pub(crate) may_log_in: bool,
    /// The coordinators whose addresses change. The rest of the plan is made again afterwards.
    pub(crate) moves: Vec<addresses::Move>,
    /// For each agent with outdated addresses, its corrected configuration, by host index. These
    /// are applied before `daemons`, whose rollout needs the nodes to be connected.
    pub(crate) repaired_agent_configs: BTreeMap<usize, String>,
    pub(crate) replaced: identities::Replaced,
    /// The Unix accounts to create, by the display name of their host.
    pub(crate) accounts: BTreeMap<String, Vec<NewAccount>>,
}

impl Plan {
    pub(crate) fn changes(&self, role: Role, action: Action) -> Vec<&DaemonChange> {
        self.daemons
            .iter()
            .filter(|change| change.role == role && change.action == action)
            .collect()
    }

    /// Whether any existing daemon gets another version of the program.
    pub(crate) fn is_upgrade(&self) -> bool {
        self.daemons.iter().any(|change| change.changes_program)
    }

    /// A line for each kind of change to the hosts, with the hosts that it applies to.
    pub(crate) fn describe(&self, states: &[HostState]) -> Vec<String> {
        let mut hosts_by_change: BTreeMap<(Role, &str), Vec<&str>> = BTreeMap::new();
        for change in &self.daemons {
            let verb = match (change.action, change.changes_program, change.changes_settings()) {
                (Action::Create, ..) => "install",
                (Action::Start, ..) => "start",
                (Action::Update, true, false) => "upgrade",
                (Action::Update, true, true) => "upgrade and reconfigure",
                (Action::Update, false, true) => "reconfigure",
                (Action::Update, false, false) => "restart",
            };
            let display_name = states[change.host_index].display_name();
            hosts_by_change.entry((change.role, verb)).or_default().push(display_name);
        }
        for index in self.repaired_agent_configs.keys() {
            let change = (Role::Agent, "correct the addresses of");
            hosts_by_change.entry(change).or_default().push(states[*index].display_name());
        }
        let mut hosts_by_account: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (display_name, accounts) in &self.accounts {
            for account in accounts {
                hosts_by_account.entry(&account.name).or_default().push(display_name);
            }
        }
        let daemon_lines = hosts_by_change.iter().map(|((role, verb), hosts)| {
            format!("{verb} the {} on {}", role.name(), hosts.join(", "))
        });
        let account_lines = (hosts_by_account.iter())
            .map(|(name, hosts)| format!("create the account {name} on {}", hosts.join(", ")));
        let move_lines =
            self.moves.iter().map(|addresses::Move { host_index, from, to, .. }| {
                let display_name = states[*host_index].display_name();
                format!("move the coordinator on {display_name} from {from} to {to}")
            });
        let repair_lines = move_lines.chain(self.replaced.describe());
        repair_lines.chain(daemon_lines).chain(account_lines).collect()
    }
}
