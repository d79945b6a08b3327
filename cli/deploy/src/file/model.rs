//! The validated contents of a cluster file. All local paths are absolute.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// A validated cluster file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterFile {
    /// The cluster's name. The user's context gets this name, unless it is taken.
    pub name: String,
    /// At least one host, in the order of the file.
    pub hosts: Vec<Host>,
    /// How many hosts run a coordinator: 1, 3 or 5. It applies if the file gives that role to no
    /// host. By default, the existing coordinators are kept, or else the first host runs one.
    pub coordinator_count: Option<usize>,
    /// The administrators. By default, a new cluster gets one that is named after the SSH login.
    pub admins: Vec<User>,
    /// The other users.
    pub users: Vec<User>,
    /// Whether to create the users' Unix accounts on the nodes that lack them.
    pub create_accounts: bool,
    /// Linux builds of `yard` to install, at most one per CPU architecture. By default, the running
    /// program is installed.
    pub programs: Vec<PathBuf>,
    /// The settings of each daemon for which the file has a section.
    pub daemons: BTreeMap<Role, DaemonSettings>,
    /// The name of the provider's service, which pools refer to. The default is the name of the
    /// provider's driver.
    pub provider_name: String,
    /// Whether only root and the provider may reach the metadata service of the provider's host.
    pub restrict_metadata: bool,
    /// The pools to create.
    pub pools: Vec<Pool>,
    /// The settings of scheduled backups.
    pub backup: super::BackupSettings,
    /// How many agents are upgraded concurrently after the first one, the *canary*, has been
    /// upgraded alone. By default, a tenth of the remaining agents.
    pub upgrade_batch_size: Option<usize>,
    /// The site's HTTP proxy, if the file mentions one.
    pub proxy: Option<Proxy>,
    /// The certificates of the site's own CAs, which all hosts trust.
    pub ca_file: Option<PathBuf>,
}

impl ClusterFile {
    /// The settings of a daemon on one host: those of its section, and then the host's own.
    pub fn config_of(&self, host: &Host, role: Role) -> toml::Table {
        let mut config =
            self.daemons.get(&role).map(|daemon| daemon.config.clone()).unwrap_or_default();
        if let Some(own) = host.configs.get(&role) {
            overlay(&mut config, own);
        }
        config
    }
}

/// How the daemons reach package indexes, registries, buckets and clouds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proxy {
    /// The daemons need no proxy, even if their hosts have one.
    Direct,
    /// The daemons use a proxy.
    Through {
        /// The proxy's URL, which may contain a password.
        url: String,
        /// The hosts, domains and networks that are reached directly.
        no_proxy: Vec<String>,
    },
}

/// A daemon that a host can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Holds the cluster's state.
    Coordinator,
    /// Runs jobs.
    Agent,
    /// Serves the web pages and the REST API.
    Portal,
    /// Creates the VMs of managed pools.
    Provider,
}

impl Role {
    /// All roles, in the order in which they are installed.
    pub const ALL: [Role; 4] = [Role::Coordinator, Role::Agent, Role::Portal, Role::Provider];

    /// The name in the cluster file, which is also the daemon's subcommand.
    pub fn name(self) -> &'static str {
        match self {
            Role::Coordinator => "coordinator",
            Role::Agent => "agent",
            Role::Portal => "portal",
            Role::Provider => "provider",
        }
    }
}

/// A machine that is reached by SSH.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Host {
    /// The unique name by which messages refer to the host: its `name`, or else its SSH host. The
    /// port is appended to an SSH host that the file lists with several ports.
    pub display_name: String,
    /// How to connect, including the defaults of the file's `ssh` section.
    pub ssh: SshTarget,
    /// The daemons that it runs. By default, only an agent.
    pub roles: BTreeSet<Role>,
    /// The node name that the file sets.
    pub name: Option<String>,
    /// The host name or IP address, without a port, at which other hosts reach it. By default, it
    /// is detected.
    pub address: Option<String>,
    /// The pool that its node joins, instead of `default`.
    pub pool: Option<String>,
    /// The labels of its node, each `KEY=VALUE`.
    pub labels: Vec<String>,
    /// The settings in which its daemons differ from those of the other hosts.
    pub configs: BTreeMap<Role, toml::Table>,
}

/// The arguments of `ssh` for one host. Whatever is unset is left to the user's SSH configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SshTarget {
    /// A host name, an alias, or an IP address without brackets. It never starts with a dash.
    pub host: String,
    /// The login.
    pub user: Option<String>,
    /// The port of the SSH server.
    pub port: Option<u16>,
    /// The private key.
    pub identity_file: Option<PathBuf>,
    /// The jump hosts, as for `ssh -J`. `none` overrides the user's SSH configuration.
    pub jump: Option<String>,
    /// The SSH configuration file, as for `ssh -F`.
    pub config_file: Option<PathBuf>,
    /// Further options, each `KEY=VALUE`, as for `ssh -o`.
    pub options: Vec<String>,
}

impl SshTarget {
    /// Whether the file asks for a connection without a jump host.
    pub fn is_direct(&self) -> bool {
        self.jump.as_deref().is_some_and(|jump| jump.eq_ignore_ascii_case("none"))
    }
}

/// A user of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The user name in the cluster.
    pub name: String,
    /// The Unix account that runs the user's jobs. By default, it has the user's name.
    pub account: String,
    /// The UID of the account, if it has to be created.
    pub uid: Option<u32>,
}

/// The configuration that a daemon has on all of its hosts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DaemonSettings {
    /// The contents of its configuration file, such as `agent.toml`.
    pub config: toml::Table,
    /// Files to copy to `/etc/yard`, such as keys: the plain file name there, and the local path.
    pub files: BTreeMap<String, PathBuf>,
}

/// A pool of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    /// The pool's name.
    pub name: String,
    /// The flags of `yard pool create`, each `--FLAG` or `--FLAG=VALUE`.
    pub flags: Vec<String>,
}

/// Replaces the settings of `config` with those of `own`. Tables are merged key by key.
fn overlay(config: &mut toml::Table, own: &toml::Table) {
    for (key, value) in own {
        match (config.get_mut(key).and_then(toml::Value::as_table_mut), value.as_table()) {
            (Some(table), Some(own_table)) => overlay(table, own_table),
            _ => {
                config.insert(key.clone(), value.clone());
            }
        }
    }
}
