//! The hosts of a deployment.
//!
//! - `connect` opens a connection to each host, and `installation` reads what is installed there.
//! - `upload` copies the `yard` program to the hosts.
//! - The functions of `change.sh` and `site.sh` make all other changes.
//! - `addresses` reads the addresses that the daemons have stored.

mod addresses;
mod connect;
mod installation;
mod upload;

pub(crate) use connect::{Connected, connect_all, file_names};
#[cfg(test)]
pub(crate) use installation::InstalledProgram;
pub(crate) use installation::{
    Daemon, Installation, Membership, SupersededCoordinator, directory_key,
};
pub(crate) use upload::{PROGRAMS_DIR, upload_programs};

use crate::file::{ClusterFile, Host, Role};
use crate::ssh::{Connection, RemoteError};

/// The directory in which each host records the applied settings and the progress of a deployment.
/// It must equal the variable `state` in `paths.sh`.
pub(crate) const STATE_DIR: &str = "/var/lib/yard/deploy";
/// The shell variables that name the files of a host.
pub(crate) const PATHS: &str = include_str!("paths.sh");
const FUNCTIONS: &str = concat!(
    "set -e\n",
    include_str!("paths.sh"),
    include_str!("change.sh"),
    include_str!("site.sh")
);

/// A host, and its installation before the planned changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostState {
    pub(crate) host: Host,
    pub(crate) installation: Installation,
}

impl HostState {
    pub(crate) fn display_name(&self) -> &str {
        &self.host.display_name
    }

    pub(crate) fn membership(&self, role: Role) -> Option<&Membership> {
        self.installation.daemon(role).membership.as_ref()
    }

    /// A top-level string of a daemon's settings: from the cluster file, or else from the host.
    pub(crate) fn setting(&self, file: &ClusterFile, role: Role, key: &str) -> Option<String> {
        let config = file.config_of(&self.host, role);
        let in_file = config.get(key).and_then(toml::Value::as_str).map(String::from);
        in_file.or_else(|| self.installation.daemon(role).setting(key))
    }

    /// The host's coordinator, if a restore replaces it.
    pub(crate) fn superseded_coordinator(&self) -> Option<&SupersededCoordinator> {
        self.installation.daemon(Role::Coordinator).superseded.as_ref()
    }

    /// The roles whose daemons have joined a cluster, and have not been uninstalled.
    pub(crate) fn installed_roles(&self) -> impl Iterator<Item = Role> {
        let is_active = |role: &Role| {
            self.membership(*role).is_some() && self.installation.daemon(*role).has_unit
        };
        Role::ALL.into_iter().filter(is_active)
    }
}

/// Runs shell commands on a host, and stops at the first one that fails. The commands can call the
/// functions of `change.sh`.
pub(crate) fn change(connection: &Connection, commands: &str) -> Result<String, RemoteError> {
    connection.run(&format!("{FUNCTIONS}{commands}"))
}

/// Runs shell commands that may use the variables of `paths.sh`, without waiting for other scripts.
pub(crate) fn query(connection: &Connection, commands: &str) -> Result<String, RemoteError> {
    connection.query(&format!("set -e\n{PATHS}{commands}"))
}
